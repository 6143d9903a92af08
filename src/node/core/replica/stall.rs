//! Why a member cannot apply entries. It says so in `status`, at `/readyz`, in its log and in a metric.
//!
//! A damaged table or a refused snapshot is reported at once. Any other cause may pass in a moment, so it counts only once entries
//! have waited for [`STALL_TICKS`], and the member has applied none of them.

use raftmap_storage::types::Index;

use super::{Replica, ReplicaHost};
use crate::config::RAFT_TICK;
use crate::kv::FrozenTree;

/// Five seconds, by when the clients' calls begin to fail. They are counted in ticks, so a process that was paused has not stalled.
pub(in crate::node) const STALL_TICKS: u32 = 500;

/// What keeps a member from applying entries. Each cause has another remedy.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum StallCause {
    /// A table is damaged.
    Damage,
    /// The disk has no space for a leader's snapshot, for a merge, for a table or for the log.
    Space,
    /// The process has no free file descriptor.
    Descriptors,
    /// The next flush waits for merges.
    Merges,
    /// A snapshot or a table is being written, and the memory or the log is full until then.
    Snapshot,
    /// Another read or write is slow, hangs, or fails again and again.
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

/// Notices that entries wait.
#[derive(Debug, Default)]
pub(super) struct StallWatch {
    /// The applied index at the latest tick.
    applied: Index,
    /// The ticks for which entries have waited at that index.
    waited_ticks: u32,
    /// The cause at the latest tick, once they have waited for [`STALL_TICKS`].
    cause: Option<StallCause>,
}

impl Replica {
    /// For each tick.
    pub(super) fn watch_for_stall(&mut self, host: &impl ReplicaHost) {
        let applied = self.map.applied_index();
        if !self.has_waiting_entries(host) || applied != self.stall_watch.applied {
            self.stall_watch = StallWatch { applied, ..StallWatch::default() };
            return;
        }

        self.stall_watch.waited_ticks = self.stall_watch.waited_ticks.saturating_add(1);
        if self.stall_watch.waited_ticks >= STALL_TICKS {
            self.stall_watch.cause = Some(self.cause_of_waiting(host));
        }
        if self.stall_watch.waited_ticks == STALL_TICKS {
            tracing::warn!("{}", self.stall_message(host).unwrap_or_default());
        }
    }

    /// Whether entries wait for this node: to be applied, or even to be appended.
    fn has_waiting_entries(&self, host: &impl ReplicaHost) -> bool {
        let applied = self.map.applied_index();
        if applied < self.raft.commit_index() {
            return true;
        }

        // A member with a full disk stays ready as long as it lacks no committed entry.
        if self.is_disk_full() {
            return self.raft.is_outrun();
        }

        // A follower that cannot create its next segment takes no entries.
        if self.raft.is_outrun() && host.lacks_descriptors() {
            return true;
        }

        // A log that only uncommitted entries fill waits for a quorum, and not for this node.
        !self.raft.has_room_for_entries() && applied > self.raft.snapshot_index()
    }

    /// Whether entries have waited for [`STALL_TICKS`].
    pub(super) fn is_stalled(&self) -> bool {
        self.stall_watch.cause.is_some()
    }

    fn cause_of_waiting(&self, host: &impl ReplicaHost) -> StallCause {
        if self.is_disk_full() {
            StallCause::Space
        } else if host.lacks_descriptors() {
            StallCause::Descriptors
        } else if self.snapshot.is_writing() {
            StallCause::Snapshot
        } else if self.tables.flush_awaits_merges(&self.map, self.view()) {
            StallCause::Merges
        } else {
            StallCause::Disk
        }
    }

    /// What this node waits for, if that is a repair or room on its disk.
    pub(super) fn tables_wait_message(&self) -> Option<String> {
        let damage = if self.tables.awaits_repair() { self.tables.damage_message(self.view()) } else { None };
        let room = self.tables.room_message(&self.map, self.view());
        damage.into_iter().chain(room).reduce(|damage, room| format!("{damage}; {room}"))
    }

    /// Why this node applies no entries, with the figures and the remedy. `None`: it does apply them.
    pub(super) fn stall_message(&self, host: &impl ReplicaHost) -> Option<String> {
        if let Some(message) = self.tables_wait_message() {
            return Some(message);
        }
        let cause = self.stall_watch.cause?;

        let tables = self.tables.status(&self.map, self.view());
        let mebibytes = |bytes: u64| bytes.div_ceil(1 << 20);
        let why = match cause {
            StallCause::Space => format!(
                "its disk has {} MiB free, and no room for more log or for {} MiB of changes; free some space",
                host.free_bytes().unwrap_or(0) >> 20,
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
        let committed = self.raft.commit_index();
        Some(format!(
            "this node has applied no entry for {seconds} s, and is at {applied} of {committed}: {why}"
        ))
    }

    /// A gauge for each cause, which is 1 for the cause that holds.
    pub(super) fn stall_gauges(&self) -> impl Iterator<Item = (&'static str, u64)> {
        let cause = if self.tables.awaits_repair() && self.tables.is_damaged() {
            Some(StallCause::Damage)
        } else if self.tables_wait_message().is_some() {
            Some(StallCause::Space)
        } else {
            self.stall_watch.cause
        };
        StallCause::GAUGES.into_iter().map(move |(each, name)| (name, u64::from(cause == Some(each))))
    }
}
