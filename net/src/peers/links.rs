//! A node's set of peer links, which changes at run time.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::{Arc, PoisonError, RwLock, RwLockReadGuard, RwLockWriteGuard};

use super::greet::EstablishedPeerConnection;
use super::link::{self, DesiredLinkState, LinkToPeer, PeerConnectionReceiver};
use super::{PeerProcess, PeerTransportState};
use crate::stream::{self, CloseCode};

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

    pub(super) fn connected_process(&self, peer: u64) -> Option<PeerProcess> {
        self.get(peer)?.connected_process()
    }

    /// Whether `peer` is connected from `addr`; with `None`, whether any node is.
    pub(super) fn is_connected_at(&self, peer: Option<u64>, addr: SocketAddr) -> bool {
        let links = self.read();
        let candidates = links.values().filter(|link| peer.is_none_or(|peer| peer == link.peer));
        candidates.filter_map(|link| link.connected_process()).any(|process| process.addr == addr)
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

    /// Passes an established connection with `peer` to its link, creating the link if needed. Without room, closes the connection.
    pub(super) fn hand_to_link(self: &Arc<Self>, peer: u64, established: EstablishedPeerConnection) {
        let connection = established.connection.clone();
        if let Err(full) = self.queue_for_link(peer, established) {
            stream::close(&connection, CloseCode::Refused, &full);
        }
    }

    fn queue_for_link(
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
