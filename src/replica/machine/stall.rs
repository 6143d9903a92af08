//! Explains why a node has *stalled*: entries wait for it, but it applies none.
//!
//! The explanation names the cause and its remedy. It appears in `status`, at `/readyz`, in the node's diagnostic log,
//! and as a metric.
//!
//! A damaged [table](crate::replica::tables), or a snapshot that was refused for lack of disk space, is reported at
//! once. Any other cause may be temporary, so it is reported only after [`STALL_TICKS`] without an applied entry.
//!
//! A node whose log *hangs* acknowledges no entry, so it learns of no commit, and nothing seems to wait for it. Such a
//! node has stalled once a write to its log has waited for [`STALL_TICKS`].
//!
//! A node is *outrun* if the leader has committed entries beyond the end of its log.

use std::time::Duration;

use raftmap_storage::types::Index;

use super::{Replica, ReplicaEnvironment};
use crate::kv::FrozenTree;
use crate::raft::Raft;
use crate::replica::disk::DiskState;
use crate::replica::tables::ChangeOutlook;
use crate::replica::ticks::RAFT_TICK;
use crate::wire::client::Refusal;
use crate::wire::health::MemberHealth;

/// The ticks without progress after which a node has stalled. They amount to five seconds, by when the clients' calls
/// begin to fail. Counting ticks means that a process that was merely paused has not stalled.
pub(crate) const STALL_TICKS: u32 = 500;

/// The explanation of a node whose log hangs.
pub(crate) const HANGING_LOG_MESSAGE: &str =
    "this node's disk hangs: a write to its log has not finished within five seconds; check the disk";
/// The line in the diagnostic log that ends [`HANGING_LOG_MESSAGE`].
pub(crate) const ANSWERING_LOG_MESSAGE: &str = "this node's disk answers again";

/// What keeps a node from applying entries. Each cause has a different remedy.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum StallCause {
    /// A table is damaged.
    Damage,
    /// The disk has no space for a leader's snapshot, for a merge, for a table or for the log.
    Space,
    /// The process has no free file descriptor.
    Descriptors,
    /// The changes in memory cannot be flushed until tables have been merged.
    Merges,
    /// A snapshot or a table is being written, and the memory or the log is full until then.
    Snapshot,
    /// Some other read or write of the disk is slow, hangs, or keeps failing.
    Disk,
}

impl StallCause {
    /// Each cause, and the name of its gauge.
    const GAUGES: [(Self, &'static str); 6] = [
        (Self::Damage, "node_stalled_by_damage_now"),
        (Self::Space, "node_stalled_by_space_now"),
        (Self::Descriptors, "node_stalled_by_descriptors_now"),
        (Self::Merges, "node_stalled_by_merges_now"),
        (Self::Snapshot, "node_stalled_by_snapshot_now"),
        (Self::Disk, "node_stalled_by_disk_now"),
    ];
}

/// Tracks how long entries have waited without progress.
#[derive(Debug, Default)]
pub(super) struct StallWatch {
    /// The applied index at the latest tick.
    applied: Index,
    /// The ticks for which entries have waited at that index.
    waited_ticks: u32,
    /// The cause at the latest tick. `None` until entries have waited for [`STALL_TICKS`].
    cause: Option<StallCause>,
    /// Whether the log hung at the latest tick.
    is_log_hanging: bool,
}

impl StallWatch {
    /// Returns why the node has stalled, or `None` if it has not. A hanging log explains any other wait.
    fn cause(&self) -> Option<StallCause> {
        if self.is_log_hanging { Some(StallCause::Disk) } else { self.cause }
    }

    /// Returns whether entries, or a write to the log, have waited for [`STALL_TICKS`].
    pub(super) fn is_stalled(&self) -> bool {
        self.cause().is_some()
    }

    /// Notes whether the log hangs, and logs when that begins and ends.
    fn watch_log(&mut self, raft: &Raft, effects: &impl ReplicaEnvironment) {
        let is_overdue = raft.has_awaited_sync_for(STALL_TICKS);
        // A write also waits for a segment file that cannot be created, which has another remedy.
        let is_hanging = is_overdue && !raft.is_disk_full() && !effects.lacks_descriptors();

        match (self.is_log_hanging, is_hanging) {
            (false, true) => tracing::warn!("{HANGING_LOG_MESSAGE}"),
            (true, false) => tracing::info!("{ANSWERING_LOG_MESSAGE}"),
            (false, false) | (true, true) => {}
        }
        self.is_log_hanging = is_hanging;
    }
}

impl Replica {
    /// Counts a tick without progress, or resets the count. Logs a warning when the node has just stalled.
    pub(super) fn watch_for_stall(&mut self, effects: &impl ReplicaEnvironment) {
        self.stall_watch.watch_log(&self.raft, effects);

        let applied = self.map.applied_index();
        if !self.has_waiting_entries(effects) || applied != self.stall_watch.applied {
            self.stall_watch = StallWatch { applied, waited_ticks: 0, cause: None, ..self.stall_watch };
            return;
        }

        self.stall_watch.waited_ticks = self.stall_watch.waited_ticks.saturating_add(1);
        if self.stall_watch.waited_ticks >= STALL_TICKS {
            self.stall_watch.cause = Some(self.cause_of_waiting(effects));
        }
        if self.stall_watch.waited_ticks == STALL_TICKS && !self.stall_watch.is_log_hanging {
            tracing::warn!("{}", self.stall_message().unwrap_or_default());
        }
    }

    /// Refuses the waiting requests if a lack of descriptors has blocked them for too long. Called at each tick.
    pub(super) fn watch_descriptors(&mut self, now: Duration, effects: &mut impl ReplicaEnvironment) {
        let applied = self.map.applied_index();
        let is_waiting =
            applied < self.raft.last_index() || !self.raft.can_hold_more_entries() || self.shutdown.is_some();
        self.descriptors.tick(now, is_waiting.then_some(applied), || effects.lacks_descriptors());

        if self.descriptors.has_timed_out() {
            self.pending.fail_writes_from(Index(0), effects);
            self.pending.fail_unapplied_reads(&Refusal::NoDescriptors, effects);
        }
    }

    /// Returns whether entries wait for this node, either to be applied or to be appended.
    fn has_waiting_entries(&self, effects: &impl ReplicaEnvironment) -> bool {
        let applied = self.map.applied_index();
        if applied < self.raft.commit_index() {
            return true;
        }

        // A node with a full disk stalls only once the leader has committed entries that this node lacks.
        if self.is_disk_full() {
            return self.raft.is_outrun();
        }

        // A follower without a free descriptor cannot create its next segment file, so it accepts no entries.
        if self.raft.is_outrun() && effects.lacks_descriptors() {
            return true;
        }

        // A full log stalls this node only if a snapshot could shorten it. Otherwise the log waits for a quorum.
        !self.raft.can_hold_more_entries() && applied > self.raft.snapshot_index()
    }

    /// Returns whether this node can keep up with writes.
    pub(super) fn health(&self, effects: &impl ReplicaEnvironment) -> MemberHealth {
        let disk = &self.disk;
        if disk.state() == DiskState::Full {
            return MemberHealth::Full;
        }

        let may_not_vote = disk.free_bytes().is_some_and(|free| effects.may_lack_space_to_vote(free));
        let lacks_space = disk.state() == DiskState::Short || may_not_vote;
        let is_stuck = self.stall_watch.is_stalled() || lacks_space || self.descriptors.has_timed_out();
        match self.tables.change_outlook(&self.map, self.view()) {
            ChangeOutlook::Held | ChangeOutlook::Refused => MemberHealth::Impaired,
            ChangeOutlook::Flushed if is_stuck => MemberHealth::Impaired,
            ChangeOutlook::Flushed => MemberHealth::Sound,
        }
    }

    /// Returns the most likely reason why entries wait.
    fn cause_of_waiting(&self, effects: &impl ReplicaEnvironment) -> StallCause {
        if self.is_disk_full() {
            StallCause::Space
        } else if effects.lacks_descriptors() {
            StallCause::Descriptors
        } else if self.snapshot.is_writing() {
            StallCause::Snapshot
        } else if self.tables.flush_awaits_merges(&self.map, self.view()) {
            StallCause::Merges
        } else {
            StallCause::Disk
        }
    }

    /// Describes why this node applies no entries, with the figures and the remedy. Returns `None` if it has not
    /// stalled.
    pub(super) fn stall_message(&self) -> Option<String> {
        if let Some(message) = self.tables.wait_message(&self.map, self.view()) {
            return Some(message);
        }
        if self.stall_watch.is_log_hanging {
            return Some(HANGING_LOG_MESSAGE.into());
        }
        let cause = self.stall_watch.cause?;

        let tables = self.tables.status(&self.map, self.view());
        let mebibytes = |bytes: u64| bytes.div_ceil(1 << 20);
        let why = match cause {
            StallCause::Space if self.disk.lacks_inodes() => {
                "its disk has no free inodes, and takes no new file; delete other programs' files".into()
            }
            StallCause::Space => format!(
                "its disk has {} MiB free, and no room for more log or for {} MiB of changes; free some space",
                self.disk.free_bytes().unwrap_or(0) >> 20,
                mebibytes(self.map.active_tree_memory_bytes().max(tables.tree_bytes))
            ),
            StallCause::Descriptors => {
                "its process has no free file descriptor; raise `ulimit -n`, or close files".into()
            }
            StallCause::Merges => format!(
                "it waits for a merge of its {} tables, of {} MiB, on a disk that has {} MiB for them; a merge of all takes up to \
                 {} MiB more; if that lasts, free some space, or use a faster disk",
                tables.count,
                mebibytes(tables.bytes),
                tables.room_bytes >> 20,
                mebibytes(tables.full_merge_bytes)
            ),
            StallCause::Snapshot => format!(
                "it writes {} MiB of its map to the disk, and its memory or its log is full until then; if that lasts, check the \
                 disk",
                mebibytes(self.map.frozen().map_or(self.map.active_tree_memory_bytes(), FrozenTree::memory_bytes))
            ),
            StallCause::Damage | StallCause::Disk => {
                "a read or a write of its disk is slow, hangs or fails; its log names any error; check the disk".into()
            }
        };

        let seconds = RAFT_TICK.saturating_mul(self.stall_watch.waited_ticks).as_secs();
        let applied = self.map.applied_index();
        // A follower that takes no entries learns no commit index either, so it cannot say how far it is behind.
        Some(format!("this node has applied no entry for {seconds} s, since index {applied}: {why}"))
    }

    /// Returns the name and value of each cause's gauge. The value is 1 for the current cause, and 0 for the others.
    pub(super) fn stall_gauges(&self) -> impl Iterator<Item = (&'static str, u64)> {
        let cause = if self.tables.awaits_repair() && self.tables.is_damaged() {
            Some(StallCause::Damage)
        } else if self.tables.wait_message(&self.map, self.view()).is_some() {
            Some(StallCause::Space)
        } else {
            self.stall_watch.cause()
        };
        StallCause::GAUGES.into_iter().map(move |(each, name)| (name, u64::from(cause == Some(each))))
    }
}
