//! Reports what the map needs of the [disk](crate::replica::disk) and what it can free, and says what waits for space.
//!
//! The *reclaimable* bytes are the overwritten and deleted records that a merge of all tables would drop, if that merge
//! is worthwhile and fits.

use super::plan::Contents;
use super::{ReplicaView, Tables, file_bytes, tree_bytes, unpacked_bytes};
use crate::kv::StateMachine;
use crate::replica::disk::budget::DiskBudget;
use crate::replica::disk::finding::Relief;
use crate::replica::disk::space::{MapNeeds, is_ample};

impl Tables {
    /// Returns the disk space that `map` takes, and that it needs to be written again.
    pub fn needs(&self, map: &StateMachine) -> MapNeeds {
        let live = map.bytes_after_full_merge();
        let contents = Contents::of(map.tables(), live);
        let merges = self.merges.promised_sizes().map(|(_, bytes)| bytes);
        MapNeeds {
            has_tables: map.has_tables(),
            is_rewritten: !self.sizes().is_read_only
                && (map.has_tables() || self.config.max_raft_state.is_some()),
            footprint: map.footprint(),
            live,
            deleted: self.snapshots.recorded().live_bytes.saturating_sub(live),
            snapshot_overhead: self.snapshot_file_bytes(map),
            tables: file_bytes(map.tables()),
            replaced: self.sweeps.retired_bytes(),
            merging: merges.chain(self.merges.merging_flush_bytes()).sum(),
            changes: tree_bytes(map),
            merged_unpacked: contents.output_bytes(live),
            merged_packed: contents.file_bytes_of(live),
        }
    }

    /// Returns whether the jobs on the tables can free disk space.
    pub fn relief(&self, map: &StateMachine, view: ReplicaView) -> Relief {
        if self.frees_space_soon()
            || self.is_merging_flush_due(map, view)
            || self.reclaimable_bytes(map, view) > 0
        {
            return Relief::Coming;
        }

        // Readers have held replaced tables open for seconds. A transfer to a member will end and release them, but a
        // client's reader may never do so.
        if self.sweeps.is_pinned() {
            return if view.is_streaming { Relief::Coming } else { Relief::Unlikely };
        }

        // A snapshot frees the log, and a flush may reveal more overwritten records for a merge to drop. But under
        // load some flush is always under way, and none helps once no merge fits.
        if view.is_disk_full || !self.smallest_merge_fits(map, view) {
            Relief::Unlikely
        } else if self.snapshots.awaits_record() {
            Relief::Coming
        } else {
            Relief::WithSnapshot
        }
    }

    /// Sets the measured capacity of the disk for tables, on which the size limits and the merges depend.
    pub fn set_disk_capacity(&mut self, capacity: Option<u64>) {
        self.disk_capacity = capacity;
        self.update_sizes();
        self.merges.invalidate_plan();
    }

    /// Requests a sweep to measure the disk, unless one is running.
    pub fn request_measurement(&mut self, view: ReplicaView) {
        if !self.sweeps.is_running() && !self.sizes().is_read_only && !view.is_deferring_work {
            self.sweeps.request();
        }
    }

    /// Returns the budget for the tables, or `None` if the map is in memory or the disk is unknown.
    pub fn budget(&self, map: &StateMachine, view: ReplicaView) -> Option<DiskBudget> {
        if !map.has_tables() || view.disk.capacity.is_none() {
            return None;
        }
        Some(self.budget_or_unlimited(map, view))
    }

    /// Returns the budget for the tables. If the disk is unknown, everything fits into the budget.
    pub(super) fn budget_or_unlimited(&self, map: &StateMachine, view: ReplicaView) -> DiskBudget {
        view.disk.table_budget(self.needs(map))
    }

    /// Returns whether every flush and merge fits by far.
    #[inline]
    pub fn is_disk_ample(&self, map: &StateMachine) -> bool {
        self.is_disk_ample_beside(map, 0)
    }

    /// Returns the same for a map that is about to grow by `growth_bytes`.
    #[inline]
    pub fn is_disk_ample_beside(&self, map: &StateMachine, growth_bytes: u64) -> bool {
        self.disk_capacity.is_none_or(|capacity| is_ample(capacity, unpacked_map_bytes(map) + growth_bytes))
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
}

/// Returns the size of the map's tables without compression, plus its changes in memory.
#[inline]
pub fn unpacked_map_bytes(map: &StateMachine) -> u64 {
    unpacked_bytes(map.tables()) + tree_bytes(map)
}
