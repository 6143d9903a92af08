//! Gets a map out of a disk on which its tables cannot be merged.
//!
//! The [budget](crate::replica::disk::budget) keeps space free for a merge of all tables, but another program may take that space. The
//! disk is then *cramped*. Deletes shrink the output of that merge, but each leaves a tombstone, and flushing the
//! tombstones would use up what is still free. So on a cramped disk:
//!
//! 1. The changes stay in memory for longer, and a flush leaves a little space free.
//! 2. As soon as the rest of the map fits the free space, a *merging flush* writes all tables and the changes in memory
//!    as one table, without tombstones. That table replaces all others.
//! 3. If the memory fills up first, the leader refuses writes. It does so well before any member must stop applying
//!    entries, because a read waits for all committed entries.
//!
//! For example, a map has 100 MB of tables, and 3 MB are free. The tombstones of its keys would take 10 MB. They stay
//! in memory, and once 97 % of the keys are deleted, a merging flush writes the rest.
//!
//! The limits here are multiples of the configured size of the [tree](crate::replica::tables).

use super::plan::{Contents, Urgency};
use super::{ReplicaView, Tables, tree_bytes};
use crate::kv::{FlushKind, StateMachine};
use crate::replica::disk::budget::LOW_DISK_SUPERSEDED_DIVISOR;

/// On a cramped disk, the changes are flushed once they are this many trees.
const TREES_BEFORE_FLUSH: u64 = 3;
/// Writes are refused once the unflushed changes are this many trees.
const TREES_BEFORE_REFUSAL: u64 = 6;
/// Applying entries pauses at this many trees. The difference is for the writes that are in the log already.
const TREES_BEFORE_PAUSE: u64 = 8;
/// The blocks that a flush leaves free, so that the file system can still create the files of an emptied map.
const SPARE_BLOCKS: u64 = 64;
/// Those blocks take at most one part in this many of the disk.
const SPARE_DISK_DIVISOR: u64 = 64;
/// The usual size of a session in a snapshot's file, in bytes.
const SESSION_BYTES: u64 = 128;

/// What becomes of a member's further changes, from the best case to the worst.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum ChangeOutlook {
    /// They are flushed and merged as usual.
    #[default]
    Flushed,
    /// They are held in memory, because the disk is cramped.
    Held,
    /// Neither the disk nor the memory can take them.
    Refused,
}

impl Tables {
    /// Returns whether the map has tables, and its disk is full or has no space for the smallest merge of them all.
    pub(super) fn is_cramped(&self, map: &StateMachine, view: ReplicaView) -> bool {
        if !map.has_tables() || self.sizes().is_read_only {
            return false;
        }
        view.is_disk_full || !self.smallest_merge_fits(map, view)
    }

    /// Returns whether a merge of all tables that keeps no tombstone fits once the running jobs have ended.
    pub fn smallest_merge_fits(&self, map: &StateMachine, view: ReplicaView) -> bool {
        if self.is_disk_ample(map) {
            return true;
        }
        let budget = self.budget_or_unlimited(map, view).settled();
        budget.plan_full_merge(self.contents(map), Urgency::Requested, view).fits
    }

    /// Returns what becomes of further changes to the map.
    pub fn change_outlook(&self, map: &StateMachine, view: ReplicaView) -> ChangeOutlook {
        if !self.is_cramped(map, view) {
            ChangeOutlook::Flushed
        } else if self.unflushed_bytes(map) < self.trees(TREES_BEFORE_REFUSAL) {
            ChangeOutlook::Held
        } else {
            ChangeOutlook::Refused
        }
    }

    /// Returns whether a flush that would otherwise be due is put off, to keep the free space for a merging flush.
    pub(super) fn holds_changes(&self, map: &StateMachine, view: ReplicaView) -> bool {
        map.active_tree_memory_bytes() < self.trees(TREES_BEFORE_FLUSH) && self.is_cramped(map, view)
    }

    /// Returns the size of the active tree at which applying entries pauses on a cramped disk.
    pub(super) fn cramped_tree_bytes_max(&self, map: &StateMachine, view: ReplicaView) -> u64 {
        let active = map.active_tree_memory_bytes();

        // No other voter could serve the reads, so the whole log is applied. The refusals keep it from growing.
        if !view.has_other_voter && (view.is_disk_full || self.has_too_many_tables(map)) {
            return active + self.trees(1);
        }
        self.trees(TREES_BEFORE_PAUSE).saturating_sub(self.unflushed_bytes(map) - active)
    }

    /// Returns whether the next snapshot should be a merging flush, and can begin now.
    pub fn is_merging_flush_due(&self, map: &StateMachine, view: ReplicaView) -> bool {
        // A merging flush also repairs a map that has a resident copy, because it then reads no table.
        let repairs = view.is_sole_member && self.may_rewrite_from_copy(map);
        if !repairs && (!map.has_tables() || self.is_disk_ample(map) || self.unmergeable_count(map, view) > 0)
        {
            return false;
        }
        let has_changes =
            map.tables().last().is_none_or(|newest| newest.name().through < map.applied_index().0);
        let is_busy =
            self.frees_space_soon() || self.sweeps.has_unlisted_tables() || view.is_writing_snapshot;
        // A repair need not wait for the pause after the merge that has found the damage.
        let is_allowed = self.may_merge(view) || (repairs && !self.merges.keep_failing());
        if !has_changes || is_busy || !is_allowed {
            return false;
        }

        let budget = self.budget_or_unlimited(map, view);
        let output = merged_bytes(map);
        if output + self.snapshot_file_bytes(map) > budget.free() {
            return false;
        }

        if repairs {
            return true;
        }

        // A flush has not fitted, and the whole map is smaller.
        if view.is_disk_full && map.frozen().is_some_and(|frozen| output < frozen.memory_bytes()) {
            return true;
        }

        // An ordinary merge runs beside flushes, and can keep the tombstones for a member that is catching up.
        let has_better_way =
            self.reclaimable_bytes(map, view) > 0 || (view.is_streaming && !self.is_cramped(map, view));
        let live = map.bytes_after_full_merge();
        let deleted = self.snapshots.recorded().live_bytes.saturating_sub(live);
        let gains_enough = self.contents(map).superseded + deleted > live / LOW_DISK_SUPERSEDED_DIVISOR;
        if !gains_enough || has_better_way {
            return false;
        }

        // A cramped disk need not be low: the budget counts on a flush of the deletes, which are being held back.
        if !budget.is_low() && self.is_cramped(map, view) {
            sometimes!("a merging flush was due on a cramped disk that was not low");
            return true;
        }
        budget.is_low()
    }

    /// Freezes all changes in memory for a merging flush, which the next snapshot's job does.
    pub fn begin_merging_flush(&mut self, map: &mut StateMachine) {
        sometimes!("a flush merged all tables");
        map.freeze_all();
        if self.is_damaged() {
            map.freeze_resident_copy();
        }
        self.merges.on_merging_flush_begun(merged_bytes(map));
    }

    /// Returns how the snapshot's job that starts now writes the frozen tree.
    pub fn flush_kind(&self, map: &StateMachine, view: ReplicaView) -> FlushKind {
        if self.merges.merging_flush_bytes().is_some() {
            return FlushKind::Merging { spare_bytes: self.snapshot_file_bytes(map) };
        }
        if !self.is_cramped(map, view) {
            return FlushKind::PLAIN;
        }

        // This snapshot's file must fit, and later that of the merging flush.
        let capacity = self.budget_or_unlimited(map, view).capacity;
        let blocks = (SPARE_BLOCKS * self.sizes().block_bytes as u64).min(capacity / SPARE_DISK_DIVISOR);
        FlushKind::Changes { spare_bytes: blocks + 2 * self.snapshot_file_bytes(map) }
    }

    /// Returns the memory of the changes that await a flush. A map that is moving to tables is frozen whole, and counts
    /// like any other flush.
    fn unflushed_bytes(&self, map: &StateMachine) -> u64 {
        if map.tables().is_empty() {
            return tree_bytes(map).min(map.active_tree_memory_bytes() + self.trees(TREES_BEFORE_FLUSH));
        }
        tree_bytes(map)
    }

    /// Estimates the disk space of a snapshot's file, without any pairs.
    pub(super) fn snapshot_file_bytes(&self, map: &StateMachine) -> u64 {
        map.sessions_len() as u64 * SESSION_BYTES + 2 * self.sizes().block_bytes as u64
    }

    /// Returns the bytes of `count` trees, of the size that the memory allows.
    fn trees(&self, count: u64) -> u64 {
        self.config.sizes.tree_bytes.saturating_mul(count)
    }
}

/// Estimates the uncompressed size of one table that holds all of `map`.
fn merged_bytes(map: &StateMachine) -> u64 {
    let live = map.bytes_after_full_merge();
    Contents::of(map.tables(), live).output_bytes(live)
}
