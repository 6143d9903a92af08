//! A node's set of links, which changes while the node runs.
//!
//! A *link* is the state and the task that serve the connections with one other node (see the `link` module). Each link
//! has a [`DesiredLinkState`], its *target*, which this module sets:
//!
//! - `Peer`: the node has listed the other node among its peers. The link dials whenever it has no connection.
//! - `Guest`: the other node has connected without being listed. The link ends with its connection.
//! - `Gone`: the other node was removed from the peers. The link closes its connection, and ends.
//!
//! New connections reach a link's task through a channel, its *inbox*. A connection is put into an inbox, and a link is
//! removed, only under the write lock of the set. So no connection is ever handed to a task that has ended.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::{Arc, RwLockReadGuard, RwLockWriteGuard};

use raftmap_process::wait::PollingRwLock;
use rustls::pki_types::CertificateDer;

use super::greet::EstablishedPeerConnection;
use super::link::{self, DesiredLinkState, LinkToPeer, PeerConnectionReceiver};
use super::{PeerProcess, PeerTransportState};
use crate::stream::{self, CloseCode};

/// The number of links at which a node refuses connections from further nodes that are not its peers. Peers always get
/// a link.
const PEER_LINKS_MAX: usize = 64;

/// The links by node id. A link stays in the map while its task runs, so a peer has at most one.
#[derive(Debug, Default)]
pub(super) struct PeerLinks(PollingRwLock<BTreeMap<u64, Arc<LinkToPeer>>>);

impl PeerLinks {
    /// Locks the set for reading.
    pub(super) fn read(&self) -> RwLockReadGuard<'_, BTreeMap<u64, Arc<LinkToPeer>>> {
        self.0.read()
    }

    /// Returns all links, so that the caller can use them without holding the lock.
    pub(super) fn all(&self) -> Vec<Arc<LinkToPeer>> {
        self.read().values().cloned().collect()
    }

    /// Returns the link to `peer`, if there is one.
    pub(super) fn get(&self, peer: u64) -> Option<Arc<LinkToPeer>> {
        self.read().get(&peer).cloned()
    }

    /// Returns the process that is connected as `peer`, if any.
    pub(super) fn connected_process(&self, peer: u64) -> Option<PeerProcess> {
        self.get(peer)?.connected_process()
    }

    /// Returns whether `peer` is connected from `addr`. If `peer` is `None`, returns whether any node is.
    pub(super) fn is_connected_at(&self, peer: Option<u64>, addr: SocketAddr) -> bool {
        let links = self.read();
        let candidates = links.values().filter(|link| peer.is_none_or(|peer| peer == link.peer));
        candidates.filter_map(|link| link.connected_process()).any(|process| process.addr == addr)
    }

    fn write(&self) -> RwLockWriteGuard<'_, BTreeMap<u64, Arc<LinkToPeer>>> {
        self.0.write()
    }
}

impl PeerTransportState {
    /// Returns whether this node or a connected one runs with `certificate`. Guests count, because a joining node has no
    /// peers yet.
    pub(crate) fn is_used_by_member(&self, certificate: &CertificateDer<'_>) -> bool {
        let mut peers = self.links.all().into_iter().filter_map(|link| link.running_certificate());
        self.trust.own_certificate() == *certificate
            || peers.any(|peer| peer.chain.first() == Some(certificate))
    }

    /// Replaces the set of peers and their addresses. See [`PeerTransport::set`](super::PeerTransport::set).
    pub(super) fn set_peer_addresses(self: &Arc<Self>, mut peers: BTreeMap<u64, Vec<Arc<str>>>) {
        peers.remove(&self.node);
        let mut links = self.links.write();

        // Retire the links of former peers. Guests were never listed, and stay.
        for link in links.values().filter(|link| !peers.contains_key(&link.peer)) {
            link.target.send_if_modified(|target| match target {
                DesiredLinkState::Peer(_) => {
                    *target = DesiredLinkState::Gone;
                    true
                }
                DesiredLinkState::Guest | DesiredLinkState::Gone => false,
            });
        }

        // Update or start the link of each peer. An unchanged target must not wake the link, which would restart its
        // dial.
        for (peer, addresses) in peers {
            let target = DesiredLinkState::Peer(addresses.into());
            let Some(link) = links.get(&peer) else {
                self.start_link(&mut links, peer, target);
                continue;
            };

            link.target.send_if_modified(|current| {
                let is_changed = *current != target;
                *current = target;
                is_changed
            });
        }
    }

    /// Passes an established connection with `peer` to its link, creating the link if needed. Closes the connection if
    /// there are too many links, or if the link's inbox is full.
    pub(super) fn hand_to_link(self: &Arc<Self>, peer: u64, established: EstablishedPeerConnection) {
        let connection = established.connection.clone();
        let queued = self.queue_for_link(peer, established);
        if let Err(reason) = queued {
            stream::close(&connection, CloseCode::Refused, &reason);
        }
    }

    /// Puts a connection into the inbox of the link to `peer`. The error is the reason for refusing the connection.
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

    /// Creates a link, adds it to the locked set `links`, and starts its task.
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
        if link.is_peer() {
            return false;
        }

        if inbox.is_empty() {
            links.remove(&link.peer);
            return true;
        }

        // A connection has arrived in the meantime. Serve it as that of a guest.
        link.target.send_replace(DesiredLinkState::Guest);
        false
    }
}
