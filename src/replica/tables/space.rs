//! Builds the budget of a node's disk, and finds out whether the node can free the space that it lacks.
//!
//! Only writing the map again frees space: a snapshot for a map in memory, and a *full merge* of all tables otherwise.
//! A [`DiskBudget`] sets the space for that copy aside, and calls the disk *low* when nothing else is left. A low node
//! first snapshots or merges. [`OwnDisk`] holds the measurements, and calls the node short if that cannot help.
//!
//! # Terms
//!
//! - *Capacity* is the free space plus the files that hold the map. Unlike the free space, it does not change as the map
//!   grows.
//! - A *sweep* is the background job that deletes replaced tables, and then measures the disk.
//! - The *reclaimable* bytes are the overwritten and deleted records that a full merge would drop, if that merge is
//!   worthwhile and fits.
//! - `view` is a [`ReplicaView`], a few facts about the rest of the replica.

use std::time::Duration;

use raftmap_storage::table::{DiskUsage, Table};

use super::plan::{Contents, LOW_DISK_SUPERSEDED_DIVISOR};
use super::{ReplicaView, Tables, file_bytes, tree_bytes, unpacked_bytes};
use crate::kv::StateMachine;
use crate::replica::disk::budget::{DiskBudget, LOG_CLAIM_RATIO, with_margin};
use crate::replica::disk::own::{Finding, OwnDisk};

/// A disk of this many times the tables and the changes in memory is far from low.
const AMPLE_DISK_RATIO: u64 = 8;

impl Tables {
    /// Returns what this node knows of its disk.
    #[inline]
    pub fn disk(&self) -> &OwnDisk {
        &self.disk
    }

    /// Bases the budget on `usage`, and updates the size limits that depend on it.
    pub(super) fn adopt_usage(&mut self, usage: DiskUsage, view: ReplicaView) {
        self.disk.adopt(usage, view.log_file_bytes);
        self.update_sizes();
    }

    /// Requests a sweep to measure the disk, unless one is running.
    pub fn request_measurement(&mut self) {
        if !self.sweeps.is_running() && self.sizes().merges_enabled && !self.is_deferring_work() {
            self.sweeps.request();
        }
    }

    /// Records a poll that a node without peers has answered itself. A sweep follows unless the disk is ample.
    pub fn on_poll_read(
        &mut self,
        now: Duration,
        map: &StateMachine,
        view: ReplicaView,
        read: Option<DiskUsage>,
    ) {
        self.disk.on_polled(now);
        let is_ample = self.on_disk_read(map, view, read);
        if !is_ample {
            self.request_measurement();
        }
    }

    /// Records the size and the free space that a node without peers has read itself. Returns whether the disk is ample.
    ///
    /// Such a reading misses the node's temporary files, and so is too low if anything. It replaces the last
    /// measurement only where that does no harm.
    pub fn on_disk_read(&mut self, map: &StateMachine, view: ReplicaView, read: Option<DiskUsage>) -> bool {
        self.disk.note(read);
        let Some(read) = read else { return true };

        let tables = map.tables().first().map_or(0, Table::bytes_of_all_tables_in_dir);
        let capacity = read.free.saturating_add(tables);
        let has_grown = self.disk.table_capacity().is_none_or(|known| capacity > known);
        let is_ample = is_ample(capacity, map, 0);
        if has_grown || is_ample {
            self.adopt_usage(DiskUsage { tables, snapshots: view.snapshot_bytes, ..read }, view);
            self.merges.invalidate_plan();
        }
        is_ample
    }

    /// Returns whether the disk is large enough for the map to move to tables. The disk must hold the first table and a
    /// merge of that table, or no delete could ever free space.
    pub(super) fn holds_first_table(&self, map: &StateMachine, view: ReplicaView) -> bool {
        // The move frees the map's copy in the snapshot and the log.
        let live = map.bytes_after_full_merge();
        let freed = live.min(view.snapshot_bytes + view.log_file_bytes);
        DiskBudget::new(self.table_capacity(view).saturating_add(freed)).holds_map(live)
    }

    /// Returns the free space plus the files of the tables, or about `u64::MAX` if that is unknown.
    fn table_capacity(&self, view: ReplicaView) -> u64 {
        let measured = self.disk.table_capacity().unwrap_or(u64::MAX);
        measured.saturating_sub(self.disk.log_growth(view.log_file_bytes))
    }

    /// Returns the budget for the tables, or `None` if the map is in memory or the disk is unknown.
    pub fn budget(&self, map: &StateMachine, view: ReplicaView) -> Option<DiskBudget> {
        if !map.has_tables() || self.disk.table_capacity().is_none() {
            return None;
        }
        Some(self.budget_or_unlimited(map, view))
    }

    /// Returns the budget for the tables. If the disk is unknown, everything fits into the budget.
    pub(super) fn budget_or_unlimited(&self, map: &StateMachine, view: ReplicaView) -> DiskBudget {
        let live = map.bytes_after_full_merge();
        DiskBudget {
            capacity: self.table_capacity(view),
            tables: file_bytes(map.tables()),
            // Tables that a merge or a snapshot has replaced take space until a sweep closes them.
            replaced: self.sweeps.retired_bytes(),
            merging: self
                .merges
                .promised_sizes()
                .map(|(_, bytes)| bytes)
                .chain(self.merges.merging_flush_bytes())
                .sum(),
            // The changes in memory, which the next flushes will write.
            flush: tree_bytes(map),
            log: log_claim(map, view, view.log_file_bytes),
            // The output of a full merge is the live records plus their indexes. A fixed margin usually covers the
            // indexes. Small blocks or very long keys need more, which the existing tables show.
            full_merge: with_margin(live).max(Contents::of(map.tables(), live).output_bytes(live)),
        }
    }

    /// Returns the budget that keeps space for another copy of the map, whether that is in tables or in memory. Returns
    /// `None` if the disk is unknown, or if the node writes no copies.
    pub fn reserve(&self, map: &StateMachine, view: ReplicaView) -> Option<DiskBudget> {
        if !self.sizes().merges_enabled || self.disk.table_capacity().is_none() {
            return None;
        }
        if map.has_tables() {
            return self.budget(map, view);
        }

        // The latest snapshot stands for the tables, and the next for their merge. After that one has been written, the
        // disk must hold a copy again. The margins let the same budget cover the map's first table.
        self.config.max_raft_state?;
        let copy = with_margin(map.bytes_after_full_merge()) + self.snapshot_file_bytes(map);
        Some(DiskBudget {
            capacity: self.table_capacity(view).saturating_add(self.disk.snapshot_file_bytes()),
            tables: view.snapshot_bytes,
            flush: copy.saturating_sub(view.snapshot_bytes),
            log: log_claim(map, view, view.log_file_bytes),
            full_merge: copy,
            ..DiskBudget::default()
        })
    }

    /// Returns whether every flush and merge fits by far. This cheap check spares the usual write a budget.
    #[inline]
    pub fn is_disk_ample(&self, map: &StateMachine) -> bool {
        self.is_disk_ample_beside(map, 0)
    }

    /// Returns the same for a map that is about to grow by `growth_bytes`.
    #[inline]
    pub fn is_disk_ample_beside(&self, map: &StateMachine, growth_bytes: u64) -> bool {
        self.disk.table_capacity().is_none_or(|capacity| is_ample(capacity, map, growth_bytes))
    }

    /// Returns whether the map has tables, and its disk is low.
    pub(super) fn is_low_on_space(&self, map: &StateMachine, view: ReplicaView) -> bool {
        self.budget(map, view).is_some_and(DiskBudget::is_low)
    }

    /// Returns whether a running merge or a sweep is about to free space.
    pub(super) fn frees_space_soon(&self) -> bool {
        self.merges.is_running()
            || self.merges.merging_flush_bytes().is_some()
            || self.sweeps.will_free_space()
    }

    /// Returns whether the next flush must wait for disk space. If no job can free space, the flush goes ahead, because
    /// its table may hold the deletes that let a merge fit.
    pub(super) fn flush_awaits_space(&self, map: &StateMachine, view: ReplicaView) -> bool {
        let Some(budget) = self.budget(map, view) else { return false };

        // The table does not fit yet, but a job is about to free space.
        if !budget.fits_flush() && self.frees_space_soon() {
            return true;
        }

        // Merge first, because the table would take the space that the merge needs.
        budget.is_low() && self.is_full_merge_worth_a_wait(map, view)
    }

    /// Returns whether a map in memory should take its snapshot early: its disk is low, and the snapshot fits and would
    /// free enough of the log and of the last snapshot.
    pub fn is_snapshot_due_for_space(&self, map: &StateMachine, view: ReplicaView) -> bool {
        let Some(budget) = self.reserve(map, view).filter(|_| !map.has_tables()) else { return false };

        let live = map.bytes_after_full_merge();
        let gain = view.log_entry_bytes + self.snapshots.recorded().live_bytes.saturating_sub(live);
        let fits = live + self.snapshot_file_bytes(map) <= budget.free();
        budget.is_low() && fits && gain > live / LOW_DISK_SUPERSEDED_DIVISOR
    }

    /// Returns whether a job that frees space is running, or is about to begin on a low disk.
    pub(super) fn is_freeing_space(&self, map: &StateMachine, view: ReplicaView) -> bool {
        if self.frees_space_soon() || self.is_merging_flush_due(map, view) {
            return true;
        }
        if self.reclaimable_bytes(map, view) > 0 {
            return true;
        }

        // Readers have held replaced tables open for seconds (the tables are *pinned*). If this node is sending tables
        // to a member (`is_streaming`), that transfer will end and release them. A client's reader may never do so.
        if self.sweeps.is_pinned() {
            return view.is_streaming;
        }

        // A snapshot frees the log, and a flush may reveal more overwritten records for a merge to drop. But under
        // load some flush is always under way, and none helps once no merge fits.
        let has_snapshot = view.is_writing_snapshot
            || self.snapshots.awaits_record()
            || view.has_new_snapshot
            || self.is_snapshot_due_for_space(map, view);
        has_snapshot && !view.is_disk_full && self.smallest_merge_fits(map, view)
    }

    /// Judges the disk anew. `is_log_full` tells whether the node can take no more entries.
    pub fn judge_disk(&mut self, now: Duration, map: &StateMachine, view: ReplicaView, is_log_full: bool) {
        let mut finding = self.examine_budget(map, view);
        if is_log_full || view.is_disk_full {
            // After deletes, a merging flush may be about to replace the flush that has failed.
            let is_helped = !is_log_full && finding != Finding::Lacks && self.is_freeing_space(map, view);
            finding = if is_helped { Finding::FitsSoon } else { Finding::Failed { is_full: is_log_full } };
        }

        self.disk.judge(now, finding);
        if self.disk.awaits_confirmation() {
            self.request_measurement();
        }
    }

    /// Returns the size of the replaced snapshots and of the files that the log keeps for reuse, which a purge of the log
    /// deletes. Returns 0 for a map in memory, whose capacity includes them.
    pub fn leftover_bytes(&self, map: &StateMachine, view: ReplicaView) -> u64 {
        if map.has_tables() { self.disk.snapshot_file_bytes().saturating_sub(view.snapshot_bytes) } else { 0 }
    }

    /// Finds out whether the disk is low, and whether the node's own jobs will change that.
    fn examine_budget(&self, map: &StateMachine, view: ReplicaView) -> Finding {
        let Some(budget) = self.reserve(map, view).filter(|budget| budget.is_low()) else {
            return Finding::Fits;
        };

        let leftovers = self.leftover_bytes(map, view);
        if budget.needed() < budget.capacity.saturating_add(leftovers) {
            return Finding::FitsSoon;
        }

        // At best, the jobs leave one copy of the map and an empty log.
        let live = map.bytes_after_full_merge();
        let mut at_best = DiskBudget {
            capacity: budget.capacity.saturating_add(view.log_file_bytes),
            tables: budget.full_merge,
            log: log_claim(map, view, 0),
            full_merge: budget.full_merge,
            ..DiskBudget::default()
        };
        if map.has_tables() {
            at_best.capacity = at_best.capacity.saturating_add(self.disk.snapshot_file_bytes());
            at_best.tables = Contents::of(map.tables(), live).file_bytes_of(live);
        } else if let Some(size) = self.disk.size() {
            // The next snapshot lowers the log bound of a map that has grown.
            at_best.log =
                at_best.log.min(LOG_CLAIM_RATIO * DiskBudget::new(size).log_bound_beside_snapshots(live));
        }
        if !at_best.is_low() && self.is_freeing_space(map, view) { Finding::FitsSoon } else { Finding::Lacks }
    }
}

/// Returns the space to set aside for the growth of a log whose files have `file_bytes`. That is at most the size of the
/// map, because a small map must not have writes refused for a log that it may never have.
fn log_claim(map: &StateMachine, view: ReplicaView, file_bytes: u64) -> u64 {
    view.log_file_bytes_max.saturating_sub(file_bytes).min(map.footprint())
}

/// Returns whether `capacity` is far more than `map` needs, even after it has grown by `growth_bytes`.
#[inline]
fn is_ample(capacity: u64, map: &StateMachine, growth_bytes: u64) -> bool {
    capacity / AMPLE_DISK_RATIO > unpacked_bytes(map.tables()) + tree_bytes(map) + growth_bytes
}
