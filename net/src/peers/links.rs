//! A node's set of peer links, which changes at run time.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::{Arc, PoisonError, RwLock, RwLockReadGuard, RwLockWriteGuard};

use super::PeerTransportState;
use super::greet::EstablishedPeerConnection;
use super::link::{self, DesiredLinkState, LinkToPeer, PeerConnectionReceiver};

/// With this many links, a node refuses connections from further nodes that are not its peers.
const PEER_LINKS_MAX: usize = 64;

/// The links by node id. A link stays in the map while its task runs, so a peer has at most one.
#[derive(Debug, Default)]
pub(super) struct PeerLinks(RwLock<BTreeMap<u64, Arc<LinkToPeer>>>);

impl PeerLinks {
    pub(super) fn read(&self) -> RwLockReadGuard<'_, BTreeMap<u64, Arc<LinkToPeer>>> {
        self.0.read().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn get(&self, peer: u64) -> Option<Arc<LinkToPeer>> {
        self.read().get(&peer).cloned()
    }

    pub(super) fn is_connected_at(&self, addr: SocketAddr) -> bool {
        self.read().values().any(|link| link.connected_process().is_some_and(|process| process.addr == addr))
    }

    fn write(&self) -> RwLockWriteGuard<'_, BTreeMap<u64, Arc<LinkToPeer>>> {
        self.0.write().unwrap_or_else(PoisonError::into_inner)
    }
}

impl PeerTransportState {
    /// See [`PeerTransport::set_peer_addresses`](super::PeerTransport::set_peer_addresses).
    pub(super) fn set_peer_addresses(self: &Arc<Self>, mut peers: BTreeMap<u64, Vec<Arc<str>>>) {
        peers.remove(&self.node);
        let mut links = self.links.write();
        for link in links.values().filter(|link| !peers.contains_key(&link.peer)) {
            link.target.send_if_modified(|target| match target {
                DesiredLinkState::Peer(_) => {
                    *target = DesiredLinkState::Gone;
                    true
                }
                DesiredLinkState::Guest | DesiredLinkState::Gone => false,
            });
        }
        for (peer, addresses) in peers {
            let target = DesiredLinkState::Peer(addresses.into());
            match links.get(&peer) {
                Some(link) => {
                    link.target
                        .send_if_modified(|before| std::mem::replace(before, target.clone()) != target);
                }
                None => drop(self.start_link(&mut links, peer, target)),
            }
        }
    }

    /// Passes an established connection with `peer` to its link, creating the link if needed.
    ///
    /// # Errors
    /// Why the connection is refused.
    pub(super) fn hand_to_link(
        self: &Arc<Self>,
        peer: u64,
        established: EstablishedPeerConnection,
    ) -> Result<(), String> {
        let mut links = self.links.write();
        let link = match links.get(&peer) {
            Some(link) => link.clone(),
            None if links.len() >= PEER_LINKS_MAX => {
                return Err(format!("node {} has {PEER_LINKS_MAX} links already", self.node));
            }
            None => self.start_link(&mut links, peer, DesiredLinkState::Guest),
        };
        link.accepted.try_send(established).map_err(|_| "too many connections at once".into())
    }

    fn start_link(
        self: &Arc<Self>,
        links: &mut BTreeMap<u64, Arc<LinkToPeer>>,
        peer: u64,
        target: DesiredLinkState,
    ) -> Arc<LinkToPeer> {
        let (link, inbox) = LinkToPeer::new(peer, target, &self.limits);
        links.insert(peer, link.clone());
        self.tasks.spawn("link", link::run_peer_link(self.clone(), link.clone(), inbox));
        link
    }

    /// Removes a disconnected link, unless it is needed again. Returns whether it was removed, in which case its task ends.
    pub(super) fn remove_if_unused(&self, link: &LinkToPeer, inbox: &PeerConnectionReceiver) -> bool {
        let mut links = self.links.write();
        if matches!(*link.target.borrow(), DesiredLinkState::Peer(_)) {
            return false;
        }
        if inbox.is_empty() {
            links.remove(&link.peer);
            return true;
        }
        link.target.send_replace(DesiredLinkState::Guest);
        false
    }
}
