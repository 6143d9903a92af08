//! A summary of a Raft node's state, for status pages, metrics and tests.
//!
//! `Raft::status` copies these values out of the node. A leader adds what it knows about each follower.

use raftmap_storage::types::{Index, NodeId, Position, Term};

use super::core::RaftCore;
use super::ready::RoleKind;
use super::role::progress::{FollowerProgress, ReplicationMode};

/// The state of a Raft node at one moment.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RaftStatus {
    /// The id of this node.
    pub id: NodeId,
    /// The node's current term.
    pub term: Term,
    /// The node's current role.
    pub role: RoleKind,
    /// The leader of the current term, once known.
    pub leader: Option<NodeId>,
    /// The last entry of the node's log.
    pub last: Position,
    /// The highest index known to be committed.
    pub committed: Index,
    /// The highest index that has been applied to the map.
    pub applied: Index,
    /// The highest index that is durable on this node.
    pub durable: Index,
    /// The last index that the newest durable or installed snapshot covers, or 0 if there is no snapshot.
    pub snapshot: Index,
    /// The bytes on disk of the entries above the snapshot, plus one record of the term and vote.
    pub raft_state_bytes: u64,
    /// The number of messages dropped as invalid since the node started.
    pub dropped: u64,
    /// The log index of the newest cluster configuration.
    pub configuration: Index,
    /// The other members, in order of their ids. Empty unless this node leads.
    pub peers: Vec<PeerStatus>,
}

/// What a leader knows of another member.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PeerStatus {
    /// The id of the member.
    pub id: NodeId,
    /// The highest index known to be durable on the member.
    pub matched: Index,
    /// The first index to send to the member next.
    pub next: Index,
    /// How the leader currently replicates to the member.
    pub state: PeerReplicationState,
    /// Whether the member has responded since the leader last checked its quorum, which it does once per election
    /// timeout.
    pub recent_active: bool,
    /// The milliseconds since the member was last heard, or `None` if it has not been heard in this term.
    pub heard_ms: Option<u64>,
}

/// How a leader replicates to another member.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PeerReplicationState {
    /// The leader sends one append at a time, until it finds where the two logs match.
    Probe,
    /// The logs match, and the leader pipelines appends.
    Replicate,
    /// The member is waiting for a snapshot.
    Snapshot,
}

impl PeerStatus {
    /// Summarizes the leader's `progress` record for member `id`.
    pub(super) fn new(core: &RaftCore, id: NodeId, progress: &FollowerProgress) -> Self {
        let state = match progress.replication_mode() {
            ReplicationMode::Probe { .. } => PeerReplicationState::Probe,
            ReplicationMode::Replicate => PeerReplicationState::Replicate,
            ReplicationMode::Snapshot(_) => PeerReplicationState::Snapshot,
        };

        let matched = progress.matched();
        let next = progress.next();
        let heard_ms = progress.heard_at().map(|at| core.now.saturating_sub(at) * core.config.tick_ms);
        Self { id, matched, next, state, recent_active: progress.recent_active, heard_ms }
    }
}
