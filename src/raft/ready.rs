//! What the core asks its host to do, in the order in which it must be done.

use std::sync::Arc;

use raftmap_storage::types::{Batch, Entry, Index, NodeId, Position, SnapshotId, Term};

use super::membership::configuration::{Configuration, Incarnation};
use super::message::Outbound;
use super::startup_check::remembered::DetectedDataLoss;

/// A batch's number: counts from 1, one for each [`Batch`], reported back through `Raft::on_durable`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct BatchNumber(pub u64);

/// The id of a linearizable read that awaits confirmation by a quorum; assigned by `Raft::read_index`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct ReadId(pub u64);

/// Work for the host. Carry the fields out from the first to the last.
#[derive(Debug, Default)]
pub struct Ready {
    /// 1. Send. No message depends on `batch`: the votes and acknowledgements for it follow once it is durable.
    pub messages: Vec<Outbound>,
    /// 2. Write and sync; `None` where there is nothing to write.
    pub batch: Option<(BatchNumber, Batch)>,
    /// 3. Set when role, term or leader changed.
    pub status: Option<SoftState>,
    /// 4. Entries at and above this index may have been replaced. The outcome of proposals waiting there with another term is
    ///    unknown.
    pub truncated_from: Option<Index>,
    /// 5. Replace the map by this published snapshot before anything below is applied.
    pub restore: Option<SnapshotId>,
    /// 6. The new configuration, committed or not: connect to its members.
    pub configuration: Option<Arc<Configuration>>,
    /// 7. Apply, in order. Committed; not necessarily durable here yet.
    pub committed: Vec<Entry>,
    /// 8. Reads that failed because the leader stepped down. They had no effect: retry at the next leader.
    pub reads_failed: Vec<ReadId>,
    /// 9. Reads whose round is confirmed: answer each once its index is applied.
    pub reads: Vec<(ReadId, Index)>,
    /// 10. Members whose next entry is no longer in the log: stream the latest durable snapshot to each, then
    ///     report by `Raft::on_snapshot_transfer_result`.
    pub snapshots_wanted: Vec<Incarnation>,
    /// 11. Members whose log is shorter than what they acknowledged (thesis 3.8: their disk lost synced data or was replaced).
    ///     They do not count towards a quorum until they have caught up.
    pub regressions: Vec<FollowerLogRegression>,
    /// 12. The leader's log contradicts our committed entries: stop, before doing anything else.
    pub contradiction: Option<LeaderLacksEntries>,
    /// 13. This node's data directory is stale or has lost data: stop, before doing anything else.
    pub forgot: Option<StaleDirectoryReport>,
}

impl Ready {
    /// Whether there is nothing to do. A new field does not compile until it has its line here.
    pub(super) fn is_empty(&self) -> bool {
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
            && forgot.is_none()
    }
}

/// A leader lacks entries that are committed here. No election can cause this: a log was emptied or swapped.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LeaderLacksEntries {
    /// The leader.
    pub leader: NodeId,
    /// The last entry that is committed here.
    pub committed: Position,
    /// What the leader has at or below that index.
    pub shown: Position,
}

/// A peer remembers state of this node that its data directory no longer has.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct StaleDirectoryReport {
    /// The peer.
    pub by: NodeId,
    /// What is missing.
    pub loss: DetectedDataLoss,
}

/// A follower whose log is shorter than what it acknowledged.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FollowerLogRegression {
    /// The member.
    pub peer: NodeId,
    /// The highest index it ever acknowledged to this leader.
    pub acknowledged: Index,
    /// The last index it shows now.
    pub shown: Index,
}

/// A node's term and role, and the leader as far as it knows.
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
