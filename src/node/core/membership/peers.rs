//! The peer table: each peer's connection state, latest handshake and previous data directory.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;

use raftmap_storage::types::NodeId;

use super::admission::HandshakeRefusalCause;
use super::files::{PeerStartRecord, PeerStartRecords};
use crate::raft::Incarnation;
use crate::raft::membership::configuration::{Address, Configuration, MEMBERS_MAX};
use crate::wire::cluster::CommittedEntryFingerprint;
use crate::wire::handshake::{Handshake, HandshakeExtension};
use crate::wire::hello::MemberHello;

/// Maximum size of the table. At the limit, peers that are neither members nor connected are dropped.
const TRACKED_PEERS_MAX: usize = 4 * MEMBERS_MAX;

/// One handshake of a peer.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PeerHandshake {
    /// The peer's node id, by its certificate.
    pub id: NodeId,
    /// The socket address at the other end of the connection.
    pub socket: SocketAddr,
    /// The address that this node dialled. `None`: the connection is inbound.
    pub dialled_address: Option<Address>,
    /// The peer's handshake.
    pub handshake: Arc<Handshake>,
}

impl PeerHandshake {
    /// The part of the handshake that every version sends.
    pub fn hello(&self) -> &MemberHello {
        &self.handshake.hello
    }

    /// The part that members of version 0.3.0 add.
    pub fn extension(&self) -> Option<&HandshakeExtension> {
        self.handshake.extension.as_ref()
    }

    /// The peer's node id and disk id.
    pub fn incarnation(&self) -> Incarnation {
        Incarnation { id: self.id, disk: self.hello().disk }
    }
}

/// What this node knows of one other node id.
#[derive(Clone, Debug, Default)]
pub(super) struct Peer {
    /// Its latest incarnation that had a log. `PEERS` keeps this across restarts.
    pub(super) last_start: Option<PeerStartRecord>,
    /// `last_start` was met before both sides had a cluster id, and may yet turn out to be of another cluster.
    pub(super) is_unconfirmed: bool,
    /// The latest handshake that was admitted in this run.
    pub(super) contact: Option<PeerHandshake>,
    pub(super) connection: ConnectionState,
    /// Why its latest handshake was refused, and at which tick. Cleared when it connects.
    pub(super) last_refusal: Option<(HandshakeRefusalCause, u64)>,
    /// The socket address of the process whose handshake caused `last_refusal`. Several processes may run under one node id.
    pub(super) last_refused_socket: Option<SocketAddr>,
    /// The latest error that was logged about it, and at which tick.
    pub(super) last_error: Option<(String, u64)>,
    /// The error before that: two processes that take turns under one id cause two.
    pub(super) previous_error: Option<(String, u64)>,
    /// The peer has confirmed this node's commit mark on this connection.
    pub(super) has_confirmed_mark: bool,
    /// The mark that the peer asked to confirm, while its entry is read from disk.
    pub(super) mark_to_compare: Option<CommittedEntryFingerprint>,
}

/// The state of the connection to a peer.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum ConnectionState {
    #[default]
    Down,
    Up,
    /// This node has closed it: messages that are still queued from it are dropped.
    ClosedByUs,
}

impl Peer {
    /// Its handshake, while it is connected.
    pub(super) fn handshake_if_connected(&self) -> Option<&PeerHandshake> {
        if self.connection == ConnectionState::Up { self.contact.as_ref() } else { None }
    }

    /// The memory that it may use, by its latest handshake in this run or an earlier one.
    pub(super) fn memory_limit(&self) -> Option<u64> {
        match &self.contact {
            Some(contact) => contact.extension()?.memory,
            None => self.last_start?.memory,
        }
    }

    /// Whether it ran version 0.3.0 or later when it was last met.
    pub(super) fn supports_quota(&self) -> bool {
        self.contact
            .as_ref()
            .map_or_else(|| self.memory_limit().is_some(), |contact| contact.extension().is_some())
    }

    pub(super) fn is_refused_for(&self, cause: HandshakeRefusalCause) -> bool {
        self.last_refusal.is_some_and(|(found, _)| found == cause)
    }
}

#[derive(Clone, Debug, Default)]
pub(super) struct PeerTable(BTreeMap<NodeId, Peer>);

impl PeerTable {
    pub(super) fn new(last_starts: PeerStartRecords) -> Self {
        let peer = |(id, last_start)| (id, Peer { last_start: Some(last_start), ..Peer::default() });
        Self(last_starts.into_iter().map(peer).collect())
    }

    pub(super) fn get(&self, id: NodeId) -> Option<&Peer> {
        self.0.get(&id)
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = (NodeId, &Peer)> {
        self.0.iter().map(|(id, peer)| (*id, peer))
    }

    /// The handshakes of all peers that are connected.
    pub(super) fn connected(&self) -> impl Iterator<Item = &PeerHandshake> {
        self.0.values().filter_map(Peer::handshake_if_connected)
    }

    /// The row of a peer, which is added if there is none. The transport bounds how many are connected.
    pub(super) fn get_or_insert(&mut self, id: NodeId, configuration: &Configuration) -> &mut Peer {
        if self.0.len() >= TRACKED_PEERS_MAX && !self.0.contains_key(&id) {
            self.0.retain(|id, peer| {
                configuration.member(*id).is_some() || peer.handshake_if_connected().is_some()
            });
        }
        self.0.entry(id).or_default()
    }

    /// The content of `PEERS`: the incarnations of the members, or of all peers while the log is empty.
    pub(super) fn last_peer_start_records(&self, configuration: &Configuration) -> PeerStartRecords {
        let members = self
            .iter()
            .filter(|(id, _)| configuration.members.is_empty() || configuration.member(*id).is_some());
        members.filter_map(|(id, peer)| Some((id, peer.last_start?))).take(MEMBERS_MAX).collect()
    }
}
