//! The status of a Raft core, for operators and tests.

use raftmap_storage::types::{Index, NodeId, Position, Term};

use super::core::RaftCore;
use super::ready::RoleKind;
use super::role::progress::{FollowerProgress, ReplicationMode};

/// The state of a Raft core at one moment.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RaftStatus {
    /// This node.
    pub id: NodeId,
    /// Its term.
    pub term: Term,
    /// Its role.
    pub role: RoleKind,
    /// The leader of that term, once known.
    pub leader: Option<NodeId>,
    /// The last entry of its log.
    pub last: Position,
    /// The highest index known to be committed.
    pub committed: Index,
    /// The highest index the host has applied.
    pub applied: Index,
    /// The highest index that is durable here.
    pub durable: Index,
    /// The last index covered by the last durable or installed snapshot; 0 if there is none.
    pub snapshot: Index,
    /// Bytes of the frames above that snapshot, plus one hard state.
    pub raft_state_bytes: u64,
    /// Messages dropped as invalid since the start.
    pub dropped: u64,
    /// The index of the newest configuration.
    pub configuration: Index,
    /// The other members, in order of their ids; empty unless this node leads.
    pub peers: Vec<PeerStatus>,
}

/// What a leader knows of another member.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PeerStatus {
    /// The member.
    pub id: NodeId,
    /// Highest index known to be durable there.
    pub matched: Index,
    /// First index to send next.
    pub next: Index,
    /// Its replication mode.
    pub state: PeerReplicationState,
    /// Heard since the last quorum check.
    pub recent_active: bool,
    /// Milliseconds since it was heard; `None`: never in this term.
    pub heard_ms: Option<u64>,
}

/// How a leader sends to another member.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PeerReplicationState {
    /// One append at a time, until one matches.
    Probe,
    /// Appends are pipelined.
    Replicate,
    /// Waits for a snapshot.
    Snapshot,
}

impl PeerStatus {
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
