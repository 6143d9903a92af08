//! The errors that the Raft core returns to its [driver](crate::raft).
//!
//! [`ProposeError`], [`ChangeError`] and [`ReadIndexError`] are refusals: the request had no effect, and can often be
//! retried. [`EvictedReadError`] is a failure of the disk, after which the driver should stop the node.

use std::error::Error;

use raftmap_storage::types::{Index, NodeId, Position};

use super::entry::EntryKindError;
use super::membership::configuration::ConfigurationError;

/// Why a proposal was not appended to the log. The proposal had no effect.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ProposeError {
    /// Only the leader accepts proposals.
    #[error("not the leader: {}", describe_leader(*leader))]
    NotLeader {
        /// The leader, as far as this node knows.
        leader: Option<NodeId>,
    },
    /// Too many bytes are waiting for a quorum or for the leader's disk, or the disk is nearly full. Retry once some
    /// entries have committed.
    #[error("{bytes} bytes are waiting for a quorum or for this disk, the limit is {max}: try again")]
    Busy {
        /// The payload bytes that are not yet committed, or not yet synced on the leader.
        bytes: u64,
        /// The limit on those waiting bytes.
        max: u64,
    },
    /// The configuration is static. Retry once the leader has replaced it.
    #[error("the voters have no disk ids yet: try again")]
    StaticVoters,
    /// A leadership transfer is in progress. Retry shortly at the new leader.
    #[error("a leadership transfer is in progress: try again")]
    TransferringLeadership,
    /// The log has reached its size limit. Retry after the next compaction.
    #[error("the log holds {bytes} bytes, the limit is {max}: try again after the next snapshot")]
    LogFull {
        /// The current size of the log, in bytes.
        bytes: u64,
        /// The limit on the log's size, in bytes.
        max: u64,
    },
    /// The payload is a no-op, bootstrap or configuration entry, which only the Raft core creates.
    #[error("only commands can be proposed: the Raft core creates all other entries")]
    OwnKind,
    /// The payload is not a valid entry.
    #[error(transparent)]
    Kind(#[from] EntryKindError),
}

/// Why a membership change was refused. The change had no effect.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ChangeError {
    /// Only the leader changes the membership.
    #[error("not the leader: {}", describe_leader(*leader))]
    NotLeader {
        /// The leader, as far as this node knows.
        leader: Option<NodeId>,
    },
    /// Another change is not final yet, the leader is new, or a leadership transfer is in progress. Retry later.
    #[error("another membership change is in progress: try again")]
    UnderWay,
    /// Too few of the old or the new voters have responded recently, so the change could be neither completed nor
    /// rolled back.
    #[error(
        "no quorum of both the old and the new voters responded recently: start the voters that are down, or remove those first"
    )]
    NoMajority,
    /// The change removes the leader. The leader must first transfer leadership, and its successor then makes the
    /// change.
    #[error("the leader cannot remove itself: transfer leadership, then ask the new leader")]
    LeaderLeaves,
    /// The change is never allowed. Holds the rule that it breaks.
    #[error("invalid membership change: {0}")]
    Refused(&'static str),
    /// The configuration is invalid.
    #[error(transparent)]
    Configuration(#[from] ConfigurationError),
}

/// Why a linearizable read was not accepted. The read had no effect.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ReadIndexError {
    /// Only the leader knows the current commit index.
    #[error("not the leader: {}", describe_leader(*leader))]
    NotLeader {
        /// The leader, as far as this node knows.
        leader: Option<NodeId>,
    },
    /// The leader has not committed an entry in its term yet, which takes one round trip. Retry shortly.
    #[error("the leader has committed nothing in its term yet: try again")]
    NotReady,
    /// Too many reads are pending. Retry shortly.
    #[error("{max} reads are already pending: try again")]
    Busy {
        /// The limit on pending reads.
        max: usize,
    },
}

/// Returns the text that follows "not the leader: " in an error message.
fn describe_leader(leader: Option<NodeId>) -> String {
    leader.map_or_else(|| "the leader is unknown".into(), |leader| format!("node {leader} is"))
}

/// Why log entries that were evicted from memory could not be read back from disk. Nothing was sent or applied in their
/// place.
#[derive(Debug, thiserror::Error)]
pub enum EvictedReadError {
    /// The log on disk returned an error.
    #[error("cannot read evicted log entries from disk")]
    Store(#[source] Box<dyn Error + Send + Sync>),
    /// The log on disk returned no entries.
    #[error("entry {from} has not been compacted, but the log on disk did not return it")]
    Missing {
        /// The first index requested.
        from: Index,
    },
    /// The log on disk returned an entry whose index or term differs from the entry that was written.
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
    /// Wraps an error of the log on disk.
    pub fn from_store_error(source: impl Into<Box<dyn Error + Send + Sync>>) -> Self {
        Self::Store(source.into())
    }
}
