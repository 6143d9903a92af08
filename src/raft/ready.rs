//! The output of the Raft core: the work that its [driver](crate::raft) must carry out.
//!
//! The core never sends, writes or applies anything itself. It collects that work in a [`Ready`], which the driver
//! takes with `Raft::ready` after it has passed in some inputs. The driver later reports the results back as further
//! inputs, for example that a batch is durable. The other types here are the parts of a `Ready`.

use std::sync::Arc;

use raftmap_storage::types::{Batch, Entry, Index, NodeId, Position, SnapshotId, Term};

use super::OtherHistory;
use super::membership::configuration::{Configuration, Incarnation};
use super::message::Outbound;
use super::startup_check::remembered::DetectedDataLoss;

/// The sequence number of a [`Batch`] of disk writes, counted from 1. The driver passes it to `Raft::on_durable` once
/// the batch is synced.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct BatchNumber(pub u64);

/// The id of a linearizable read that waits for a quorum to confirm the leader. `Raft::read_index` assigns it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct ReadId(pub u64);

/// A bundle of work for the driver. The driver first checks the last two fields, which stop the node, and then carries
/// out the other fields from first to last.
#[derive(Debug, Default)]
pub struct Ready {
    /// The messages to send. None of them depends on `batch`: the votes and acknowledgements for that batch follow once
    /// it is durable.
    pub messages: Vec<Outbound>,
    /// The changes to write to the log and sync, if any.
    pub batch: Option<(BatchNumber, Batch)>,
    /// The node's new term, role and leader, if any of them has changed.
    pub status: Option<SoftState>,
    /// The lowest index whose entry may have been replaced, if any. The outcome of the proposals that wait at or above
    /// this index with another term is unknown.
    pub truncated_from: Option<Index>,
    /// A snapshot from the leader, from which the map must be restored before any further entry is applied.
    pub restore: Option<SnapshotId>,
    /// The new cluster configuration, committed or not, if it has changed. The driver connects to its members.
    pub configuration: Option<Arc<Configuration>>,
    /// The committed entries to apply, in order. They may not be durable on this node yet.
    pub committed: Vec<Entry>,
    /// The reads that failed because the leader stepped down. They had no effect, and can be retried at the next
    /// leader.
    pub reads_failed: Vec<ReadId>,
    /// The reads that a quorum has confirmed. Each may be answered once the index beside it is applied.
    pub reads: Vec<(ReadId, Index)>,
    /// The members whose next entry is no longer in the log. The driver sends the latest durable snapshot to each, and
    /// then calls `Raft::on_snapshot_transfer_result`.
    pub snapshots_wanted: Vec<Incarnation>,
    /// The members whose log is shorter than what they acknowledged, because their disk lost synced data or was
    /// replaced (thesis 3.8). They do not count towards a quorum until they have caught up.
    pub regressions: Vec<FollowerLogRegression>,
    /// Set if the leader's log contradicts this node's committed entries. The driver must stop before doing anything
    /// else.
    pub contradiction: Option<LeaderLacksEntries>,
    /// Set if a leader has another history than this node. The driver must stop before doing anything else.
    pub other_history: Option<OtherHistory>,
    /// Set if this node's data directory is stale or has lost data. The driver must stop before doing anything else.
    pub forgot: Option<StaleDirectoryReport>,
}

impl Ready {
    /// Returns whether there is nothing to do.
    pub(super) fn is_empty(&self) -> bool {
        // Name every field, so that the compiler rejects a new field that is not checked here.
        let Self {
            messages,
            batch,
            status,
            truncated_from,
            restore,
            configuration,
            committed,
            reads_failed,
            reads,
            snapshots_wanted,
            regressions,
            contradiction,
            other_history,
            forgot,
        } = self;

        messages.is_empty()
            && batch.is_none()
            && status.is_none()
            && truncated_from.is_none()
            && restore.is_none()
            && configuration.is_none()
            && committed.is_empty()
            && reads_failed.is_empty()
            && reads.is_empty()
            && snapshots_wanted.is_empty()
            && regressions.is_empty()
            && contradiction.is_none()
            && other_history.is_none()
            && forgot.is_none()
    }
}

/// Evidence that a leader lacks entries that are committed on this node. No election can cause this, so a log must have
/// been emptied or swapped.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LeaderLacksEntries {
    /// The id of the leader.
    pub leader: NodeId,
    /// The last entry that is committed on this node.
    pub committed: Position,
    /// The position in the leader's log that contradicts the committed entries.
    pub shown: Position,
}

/// Evidence that a peer remembers state of this node that this node's data directory no longer has.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct StaleDirectoryReport {
    /// The peer that remembers the state.
    pub by: NodeId,
    /// The state that is missing.
    pub loss: DetectedDataLoss,
}

/// A follower whose log is shorter than what it acknowledged.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FollowerLogRegression {
    /// The id of the follower.
    pub peer: NodeId,
    /// The highest index that the follower has acknowledged to this leader.
    pub acknowledged: Index,
    /// The highest index at which the follower's log may still match the leader's.
    pub shown: Index,
}

/// A node's term and role, and the leader as far as the node knows.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct SoftState {
    /// This node's term.
    pub term: Term,
    /// The leader of that term, once known.
    pub leader: Option<NodeId>,
    /// This node's role.
    pub role: RoleKind,
}

/// A node's role, without the role's state.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum RoleKind {
    /// Follows a leader, or waits for one.
    #[default]
    Follower,
    /// Runs a pre-vote (thesis 9.6).
    PreCandidate,
    /// Requests votes.
    Candidate,
    /// Leads its term.
    Leader,
}
