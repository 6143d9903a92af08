//! What the core asks its host to do, in the order in which it must be done.

use std::sync::Arc;

use raftmap_storage::types::{Batch, Entry, Index, NodeId, Position, SnapshotId, Term};

use super::membership::configuration::{Configuration, Incarnation};
use super::message::Outbound;
use super::startup_check::remembered::Loss;

/// A batch's number: counts from 1, one for each [`Batch`], reported back through `Raft::on_durable`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct BatchNumber(pub u64);

/// A read that waits for its round of confirmations; drawn by `Raft::read_index`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct ReadId(pub u64);

/// Work for the host. Carry the fields out from the first to the last.
#[derive(Debug, Default)]
pub struct Ready {
    /// 1. Send. None of them speaks of what `batch` holds: votes and acknowledgements of that follow when it
    ///    is durable.
    pub messages: Vec<Outbound>,
    /// 2. Write and sync; `None` where there is nothing to write.
    pub batch: Option<(BatchNumber, Batch)>,
    /// 3. Set when role, term or leader changed.
    pub status: Option<SoftState>,
    /// 4. Entries of ours at and above this index may have been replaced: proposals waiting there with
    ///    another term are lost to this leader (their outcome is unknown).
    pub truncated_from: Option<Index>,
    /// 5. Replace the map by this published snapshot before anything below is applied.
    pub restore: Option<SnapshotId>,
    /// 6. Another configuration counts, committed or not: whom to be connected to.
    pub configuration: Option<Arc<Configuration>>,
    /// 7. Apply, in order. Committed; not necessarily durable here yet.
    pub committed: Vec<Entry>,
    /// 8. Reads that the leader stepped down before: definitely not done, ask the next leader.
    pub reads_failed: Vec<ReadId>,
    /// 9. Reads whose round is confirmed: answer each once its index is applied.
    pub reads: Vec<(ReadId, Index)>,
    /// 10. Members whose next entry is no longer in the log: stream the latest durable snapshot to each, then
    ///     report by `Raft::snapshot_sent`.
    pub snapshots_wanted: Vec<Incarnation>,
    /// 11. Members that showed less than they once acknowledged (thesis 3.8: their disk lied or was
    ///     replaced). Their copies do not count until they are back.
    pub regressions: Vec<Regression>,
    /// 12. The leader's log is another one than ours: stop, before anything else is done.
    pub contradiction: Option<Contradiction>,
    /// 13. This disk has forgotten something: stop, before anything else is done.
    pub forgot: Option<Forgot>,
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

/// A leader without entries that are committed here. No election makes one: a log was emptied or exchanged.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Contradiction {
    /// The leader.
    pub leader: NodeId,
    /// The last entry that is committed here.
    pub committed: Position,
    /// What the leader has at or below that index.
    pub shown: Position,
}

/// Another member remembers more of this disk than is on it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Forgot {
    /// The member.
    pub by: NodeId,
    /// What is missing.
    pub loss: Loss,
}

/// A follower whose log is shorter than what it acknowledged.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Regression {
    /// The member.
    pub peer: NodeId,
    /// The highest index it ever acknowledged to this leader.
    pub acknowledged: Index,
    /// The last index it shows now.
    pub shown: Index,
}

/// Who leads, as far as this node knows.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct SoftState {
    /// This node's term.
    pub term: Term,
    /// The leader of that term, once known.
    pub leader: Option<NodeId>,
    /// What this node is.
    pub role: RoleKind,
}

/// A node's role, without what belongs to it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum RoleKind {
    /// Hears a leader, or waits for one.
    #[default]
    Follower,
    /// Asks whether it would be elected (thesis 9.6).
    PreCandidate,
    /// Asks for votes.
    Candidate,
    /// Leads.
    Leader,
}
