//! Errors of the Raft core: refused requests, and failures to read evicted entries back.

use std::error::Error;

use raftmap_storage::types::{Index, NodeId, Position};

use super::entry::EntryKindError;
use super::membership::configuration::ConfigurationError;

/// Why a proposal was not appended to the log. It had no effect.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ProposeError {
    /// Only the leader accepts proposals.
    #[error("not the leader: {}", describe_leader(*leader))]
    NotLeader {
        /// The leader, as far as this node knows.
        leader: Option<NodeId>,
    },
    /// Backpressure: too many bytes are uncommitted. Retry once some have committed.
    #[error("{bytes} bytes are waiting for a quorum or for this disk, the limit is {max}: try again")]
    Busy {
        /// Payload bytes proposed and not committed.
        bytes: u64,
        /// The limit on uncommitted bytes.
        max: u64,
    },
    /// A leadership transfer is in progress. Retry shortly at the new leader.
    #[error("a leadership transfer is in progress: try again")]
    TransferringLeadership,
    /// The log has reached its size limit. Retry after the next compaction.
    #[error("the log holds {bytes} bytes, the limit is {max}: try again after the next snapshot")]
    LogFull {
        /// Bytes of Raft state.
        bytes: u64,
        /// The limit on the log's size, in bytes.
        max: u64,
    },
    /// Only the core creates no-op, bootstrap and configuration entries.
    #[error("only commands can be proposed: the Raft core creates all other entries")]
    OwnKind,
    /// Not an entry that every member could read.
    #[error(transparent)]
    Kind(#[from] EntryKindError),
}

/// Why a membership change was refused. It had no effect.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ChangeError {
    /// Only the leader changes the membership.
    #[error("not the leader: {}", describe_leader(*leader))]
    NotLeader {
        /// The leader, as far as this node knows.
        leader: Option<NodeId>,
    },
    /// Another change is not final yet, the leader is new, or a leadership transfer is in progress. Retry.
    #[error("another membership change is in progress: try again")]
    UnderWay,
    /// Too few of the old or the new voters responded recently: the change could be neither completed nor rolled back.
    #[error(
        "no quorum of both the old and the new voters responded recently: start the voters that are down, or remove those first"
    )]
    NoMajority,
    /// The change removes the leader. It must transfer leadership first, and the next leader makes the change.
    #[error("the leader cannot remove itself: transfer leadership, then ask the new leader")]
    LeaderLeaves,
    /// The change is never allowed.
    #[error("invalid membership change: {0}")]
    Refused(&'static str),
    /// The configuration is invalid.
    #[error(transparent)]
    Configuration(#[from] ConfigurationError),
}

/// Why a linearizable read was not accepted. It had no effect.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ReadIndexError {
    /// Only a leader knows the commit index.
    #[error("not the leader: {}", describe_leader(*leader))]
    NotLeader {
        /// The leader, as far as this node knows.
        leader: Option<NodeId>,
    },
    /// The leader has not committed an entry in its term yet, which takes one round trip. Retry.
    #[error("the leader has committed nothing in its term yet: try again")]
    NotReady,
    /// Too many reads are pending. Retry.
    #[error("{max} reads are already pending: try again")]
    Busy {
        /// The limit on pending reads.
        max: usize,
    },
}

fn describe_leader(leader: Option<NodeId>) -> String {
    leader.map_or_else(|| "the leader is unknown".into(), |leader| format!("node {leader} is"))
}

/// Evicted entries could not be read back. Nothing was sent or applied in their place.
#[derive(Debug, thiserror::Error)]
pub enum EvictedReadError {
    /// The store returned an error.
    #[error("cannot read evicted log entries from disk")]
    Store(#[source] Box<dyn Error + Send + Sync>),
    /// The store returned no entries.
    #[error("entry {from} has not been compacted, but the log on disk did not return it")]
    Missing {
        /// The first index requested.
        from: Index,
    },
    /// The store returned an entry that differs from the one written.
    #[error(
        "the store returned entry {found} for index {wanted}: the log on disk differs from the one in memory"
    )]
    Mismatch {
        /// The index requested.
        wanted: Index,
        /// The position of the entry returned.
        found: Position,
    },
}

impl EvictedReadError {
    /// Wraps an error of the store.
    pub fn from_store_error(source: impl Into<Box<dyn Error + Send + Sync>>) -> Self {
        Self::Store(source.into())
    }
}
