//! The peer table: what this node knows about each other node id.
//!
//! The table holds each peer's connection state, its latest handshake, why it was last refused, and the data directory
//! that it last used. Admission reads the table to check new handshakes, and `connections` updates it on each network
//! event.
//!
//! Each data directory has a random *disk id*. A node id together with a disk id is an *incarnation*, so a node whose
//! disk was wiped comes back as a new incarnation. Times are ticks of 10 ms since the start of this node's
//! [run](crate::replica::machine::private).

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;

use raftmap_storage::types::{DiskId, NodeId};

use super::files::{PeerStartRecord, PeerStartRecords};
use super::peer_errors::RecentErrors;
use crate::raft::Incarnation;
use crate::raft::membership::configuration::{Address, Configuration, MEMBERS_MAX};
use crate::wire::cluster::CommittedEntryFingerprint;
use crate::wire::hello::MemberHello;

/// The size of the table at which peers that are neither members nor connected are dropped, so that stray nodes cannot
/// make the table grow without bound.
const TRACKED_PEERS_MAX: usize = 4 * MEMBERS_MAX;

/// A handshake received from a peer, with the connection on which it arrived.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PeerHandshake {
    /// The peer's node id, taken from its certificate.
    pub id: NodeId,
    /// The socket address at the other end of the connection.
    pub socket: SocketAddr,
    /// The address that this node dialled, or `None` if the peer opened the connection.
    pub dialled_address: Option<Address>,
    /// The peer's handshake.
    pub handshake: Arc<MemberHello>,
}

impl PeerHandshake {
    /// Returns the peer's hello.
    pub fn hello(&self) -> &MemberHello {
        &self.handshake
    }

    /// Returns the peer's node id and disk id.
    pub fn incarnation(&self) -> Incarnation {
        Incarnation { id: self.id, disk: self.hello().disk }
    }
}

/// What this node knows of one other node id.
#[derive(Clone, Debug, Default)]
pub(super) struct Peer {
    /// The peer's latest incarnation that had a log. The file `PEERS` keeps this record across restarts.
    pub(super) last_start: Option<PeerStartRecord>,
    /// The latest disk size that the peer has reported, with the id of its data directory. A peer reports it before it has a log,
    /// and so before it has a start record, and does not repeat it.
    pub(super) reported_disk_space: Option<(DiskId, u64)>,
    /// The latest handshake that was admitted in this run. It stays after the peer has disconnected.
    pub(super) contact: Option<PeerHandshake>,
    pub(super) connection: ConnectionState,
    /// The refusal of the peer's latest handshake. Cleared when the peer connects.
    pub(super) last_refusal: Option<RecordedRefusal>,
    /// The errors that were last logged about the peer.
    pub(super) errors: RecentErrors,
    /// Whether the peer has confirmed, on this connection, that it has this node's [commit mark](super::commit_mark):
    /// an entry that this node knew to be committed before its restart.
    pub(super) has_confirmed_mark: bool,
    /// The commit mark that the peer has asked this node to confirm, while the entry is being read from disk.
    pub(super) mark_to_compare: Option<CommittedEntryFingerprint>,
}

/// The consequence of a refusal for the node that refuses.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum HandshakeRefusalCause {
    /// The peer differs in its certificate authority or settings. This has no consequence for this node.
    Incompatible,
    /// The peer belongs to another cluster. This node logs an error.
    OtherCluster,
    /// The peer may belong to another cluster, whose other members could not be told apart from this cluster's members.
    /// This node stops.
    Indistinguishable,
    /// This node started a new cluster, or led alone, because no peer responded, and the peer proves that decision
    /// wrong. This node is fenced.
    Fenced,
    /// The peer's cluster was restored from a backup of this node's cluster. This node is fenced once it has no leader.
    Successor,
    /// The peer is connected to another process of this node's data directory. This node is *suspended*: it takes no
    /// part in Raft.
    SecondProcess,
    /// This node is already suspended, and leaves the peer to the other process. This has no further consequence.
    Suspended,
    /// This node has no log, and was dialled by a cluster that does not list it as a member.
    Uninvited,
}

/// Why and when a peer's handshake was refused.
#[derive(Clone, Copy, Debug)]
pub(super) struct RecordedRefusal {
    pub(super) cause: HandshakeRefusalCause,
    /// The socket address of the refused process. Several processes may run under one node id.
    pub(super) socket: SocketAddr,
    pub(super) tick: u64,
}

/// The state of the connection to a peer.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum ConnectionState {
    /// The peer is not connected.
    #[default]
    Down,
    /// The peer is connected and admitted.
    Up,
    /// This node has closed the connection. Messages that are still queued from the peer are dropped.
    ClosedByUs,
}

impl Peer {
    /// Returns the peer's handshake, or `None` if the peer is not connected.
    pub(super) fn handshake_if_connected(&self) -> Option<&PeerHandshake> {
        if self.connection == ConnectionState::Up { self.contact.as_ref() } else { None }
    }

    /// Returns the bytes of memory that the peer may use, according to its latest handshake in this run or an earlier
    /// run.
    pub(super) fn memory_limit(&self) -> Option<u64> {
        match &self.contact {
            Some(contact) => contact.hello().memory,
            None => self.last_start?.memory,
        }
    }

    /// Returns whether the peer's latest handshake was refused for `cause`.
    pub(super) fn is_refused_for(&self, cause: HandshakeRefusalCause) -> bool {
        self.last_refusal.is_some_and(|refusal| refusal.cause == cause)
    }
}

/// The known peers, by node id.
#[derive(Clone, Debug, Default)]
pub(super) struct PeerTable(BTreeMap<NodeId, Peer>);

impl PeerTable {
    /// Creates a table from the records in `PEERS`. No peer is connected yet.
    pub(super) fn new(last_starts: PeerStartRecords) -> Self {
        let mut peers = BTreeMap::new();
        for (id, last_start) in last_starts {
            peers.insert(id, Peer { last_start: Some(last_start), ..Peer::default() });
        }
        Self(peers)
    }

    pub(super) fn get(&self, id: NodeId) -> Option<&Peer> {
        self.0.get(&id)
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = (NodeId, &Peer)> {
        self.0.iter().map(|(id, peer)| (*id, peer))
    }

    /// Returns the handshakes of all connected peers.
    pub(super) fn connected(&self) -> impl Iterator<Item = &PeerHandshake> {
        self.0.values().filter_map(Peer::handshake_if_connected)
    }

    /// Returns the record of a peer, and adds it if there is none. Connected peers are never dropped to make way, but
    /// the transport bounds their number.
    pub(super) fn get_or_insert(&mut self, id: NodeId, configuration: &Configuration) -> &mut Peer {
        if self.0.len() >= TRACKED_PEERS_MAX && !self.0.contains_key(&id) {
            self.0.retain(|id, peer| {
                configuration.member(*id).is_some() || peer.handshake_if_connected().is_some()
            });
        }

        self.0.entry(id).or_default()
    }

    /// Returns the content for `PEERS`: the incarnations of the members, or of all peers while the log is empty.
    pub(super) fn last_peer_start_records(&self, configuration: &Configuration) -> PeerStartRecords {
        let members = self
            .iter()
            .filter(|(id, _)| configuration.members.is_empty() || configuration.member(*id).is_some());
        members.filter_map(|(id, peer)| Some((id, peer.last_start?))).take(MEMBERS_MAX).collect()
    }
}
