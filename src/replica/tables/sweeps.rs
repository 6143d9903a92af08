//! Decides when replaced tables are deleted.
//!
//! When a merge or a leader's snapshot replaces a table, the table is [retired](crate::replica::tables), but a backup,
//! a client's read snapshot or a transfer may still read it. Its disk space is free only once the file is both unlinked
//! and closed. Either can take long, so a [sweep](crate::replica::tables) does both in the background. The sweep also
//! measures the disk, and resizes the block cache. One sweep runs at a time.
//!
//! Writes on a full disk wait for the space of retired tables. But a reader may hold a table for ever, so after a few
//! seconds the retired tables count as *pinned*, and writes stop waiting for them.
//!
//! A sweep unlinks only tables that the *recorded* snapshot, from which a restart would begin, does not need. It is
//! either *requested*, to run at once, or *scheduled*, to run within three seconds.
//!
//! For example, a merge replaces the tables A and B while a backup reads A. Both are retired. The next sweep unlinks
//! both files, and closes B. A stays in the list, and counts as pinned after five seconds. When the backup ends,
//! another sweep closes A, and its space is free.
//!
//! # States of a table outside the map
//!
//! | state    | meaning                                          | ends when                                   |
//! |----------|--------------------------------------------------|---------------------------------------------|
//! | retired  | replaced, and still open                         | a sweep closes it                           |
//! | held     | retired, and a reader has a handle to it         | the reader drops the handle                 |
//! | pinned   | tables have been held for over five seconds      | no table is held                            |
//! | unlisted | replaced by a snapshot that is not recorded yet  | a sweep follows the record of that snapshot |
//! | late     | part of a leader's snapshot that was not used    | the recorded snapshot reaches its index     |
//!
//! # Whether space is coming
//!
//! Each of these checks includes the one before:
//!
//! 1. `Sweeps::will_free_space`: a sweep is about to free space.
//! 2. `Tables::frees_space_soon`: that, or a merge is running.
//! 3. `Tables::is_returning_space`: that, or a sweep has freed space a moment ago.

use std::time::Duration;

use raftmap_storage::table::Table;
use raftmap_storage::types::Index;

use super::jobs::TableJob;
use super::{ReplicaView, Tables, file_bytes};
use crate::kv::StateMachine;
use crate::replica::disk::own::MeasurementPlan;

/// The ticks (of 10 ms each) until a scheduled sweep runs: three seconds. Such a sweep polls for changes that no input
/// reports, such as a reader that has released a table, or space that was freed for an idle node's merge.
pub const SWEEP_DELAY_TICKS: u32 = 300;

/// The time after which retired tables that readers hold count as pinned. A job releases its tables soon, but a
/// client's read snapshot may never do so.
pub(super) const PINNED_AFTER: Duration = Duration::from_secs(5);

/// The ticks within which the log and a snapshot have both retried after a lack of space.
const NO_SPACE_RETRY_TICKS: u32 = 150;

/// The retired tables, and the schedule of the sweeps.
#[derive(Debug, Default)]
pub(super) struct Sweeps {
    /// Whether a sweep should start as soon as none is running.
    is_requested: bool,
    is_running: bool,
    /// The ticks until the scheduled sweep is requested, or `None` if no sweep is scheduled.
    delay_ticks: Option<u32>,
    /// The replaced tables that have not been given to a sweep yet. A table stays here while a reader holds it.
    retired: Vec<Table>,
    /// The time since which readers have held at least one retired table without interruption.
    held_since: Option<Duration>,
    /// Whether `held_since` was more than [`PINNED_AFTER`] ago at the last tick. A sweep may have emptied `retired`
    /// since that tick, which the method `is_pinned` takes into account.
    is_pinned: bool,
    /// The file size of the retired tables that the running sweep closes.
    closing_bytes: u64,
    /// The ticks until the log and the snapshot, if they found the disk full, have noticed the space that the last
    /// sweep has freed.
    freed_ticks: u32,
    /// The index of a leader's snapshot or a merging flush that has replaced tables, while their files await its record
    /// and then a sweep. The budget does not count those files, so a measurement would mislead.
    unlisted_until: Option<Index>,
    /// Whether a snapshot has failed since `unlisted_until` was set, so that its record may be long in coming.
    is_record_late: bool,
    /// The *late* tables: those of leaders' snapshots that arrived, but were not installed. Their files stay in the
    /// directory.
    ///
    /// Suppose that a late table covers the indexes 1 to 900, and that this node's own tables later reach 900 too. A
    /// sweep sees only file names, so it takes the late table for the output of a merge, and unlinks the node's own
    /// tables in that range. The map must therefore switch to the late table (`adopt`) before that sweep.
    late: Vec<Table>,
}

impl Sweeps {
    /// Asks for a sweep at once, or after the running one.
    pub(super) fn request(&mut self) {
        self.is_requested = true;
    }

    /// Asks for a sweep within [`SWEEP_DELAY_TICKS`].
    pub(super) fn schedule(&mut self) {
        self.delay_ticks.get_or_insert(SWEEP_DELAY_TICKS);
    }

    pub(super) fn is_requested(&self) -> bool {
        self.is_requested
    }

    pub(super) fn is_running(&self) -> bool {
        self.is_running
    }

    /// Returns whether a sweep is requested or running.
    pub(super) fn is_pending(&self) -> bool {
        self.is_requested || self.is_running
    }

    /// Advances the timers by one tick, and requests a sweep if a timer calls for one.
    pub(super) fn tick(&mut self, now: Duration) {
        self.freed_ticks = self.freed_ticks.saturating_sub(1);
        self.update_pinned(now);

        match self.delay_ticks {
            Some(0 | 1) => {
                self.delay_ticks = None;
                self.request();
            }
            Some(ticks) => self.delay_ticks = Some(ticks - 1),
            None => {}
        }
    }

    /// Tracks for how long readers have held retired tables.
    fn update_pinned(&mut self, now: Duration) {
        if self.held_count() == 0 {
            self.held_since = None;
        } else if self.held_since.is_none() {
            self.held_since = Some(now);
        }

        // Pinned tables change the space on which a merge can count. The end of a sweep leads to a new plan.
        let is_pinned = self.held_since.is_some_and(|since| now > since + PINNED_AFTER);
        if is_pinned != self.is_pinned {
            self.is_pinned = is_pinned;
            self.request();
        }
    }

    /// Returns the ticks until a sweep may be due, or `None` if only an input can make a sweep due.
    pub(super) fn ticks_until_due(&self) -> Option<u32> {
        match self.delay_ticks {
            Some(ticks) => Some(ticks),
            None if self.retired.is_empty() => None,
            // A reader on another thread does not say when it releases a retired table, so poll.
            None => Some(SWEEP_DELAY_TICKS),
        }
    }

    pub(super) fn retired(&self) -> &[Table] {
        &self.retired
    }

    /// Keeps a table that is not part of the map until a sweep can close it.
    pub(super) fn retire(&mut self, table: Table) {
        // A second clone in the list would look like a reader, and neither clone would ever be closed.
        if !self.retired.iter().any(|retired| retired.is(&table)) {
            self.retired.push(table);
            self.request();
        }
    }

    /// Returns the file size of the replaced tables that are still open.
    pub(super) fn retired_bytes(&self) -> u64 {
        file_bytes(&self.retired) + self.closing_bytes
    }

    /// Returns whether readers have held retired tables for so long that nothing should wait for their space.
    pub(super) fn is_pinned(&self) -> bool {
        self.is_pinned && !self.retired.is_empty()
    }

    /// Returns whether a sweep is about to free the space of replaced tables.
    pub(super) fn will_free_space(&self) -> bool {
        let will_close_tables = self.retired_bytes() > 0 && !self.is_pinned();
        will_close_tables || (self.has_unlisted_tables() && !self.is_record_late)
    }

    pub(super) fn has_unlisted_tables(&self) -> bool {
        self.unlisted_until.is_some()
    }

    pub(super) fn on_snapshot_failed(&mut self) {
        self.is_record_late = true;
    }

    /// Records that the snapshot at `index`, which is not recorded yet, has replaced the map's tables.
    pub(super) fn on_tables_replaced(&mut self, index: Index) {
        self.unlisted_until = Some(index);
        self.is_record_late = false;
    }

    /// Keeps a flushed table whose tree a leader's snapshot has replaced. The table of a merging flush may contain
    /// tables that the new map still uses.
    pub(super) fn keep_late(&mut self, table: Table) {
        if table.name().after == 0 { self.late.push(table) } else { self.retire(table) }
    }

    /// Returns the number of retired tables that a reader still holds.
    fn held_count(&self) -> usize {
        self.retired.iter().filter(|table| table.is_shared()).count()
    }

    /// Returns whether a sweep should start: none is running, and a sweep was requested or could close a table.
    fn is_due(&self) -> bool {
        if self.is_running {
            return false;
        }
        self.is_requested || self.held_count() < self.retired.len()
    }
}

impl Tables {
    /// Keeps the tables of `map`, a leader's snapshot that has arrived but will not be installed.
    pub fn on_snapshot_discarded(&mut self, map: &StateMachine) {
        self.sweeps.late.extend_from_slice(map.tables());
    }

    /// Returns a table of a discarded snapshot, if the recorded snapshot has reached that table's last index. The
    /// caller must [`adopt`](Self::adopt) the table before the next sweep.
    pub fn take_late_table(&mut self) -> Option<Table> {
        let recorded = self.snapshots.recorded().index.0;
        let at = self.sweeps.late.iter().position(|table| table.name().through <= recorded)?;
        Some(self.sweeps.late.swap_remove(at))
    }

    /// Puts `table` into the map in place of the tables whose ranges it contains, and retires those tables. If the map
    /// has no use for `table`, retires `table` itself and returns `false`.
    pub fn adopt(&mut self, map: &mut StateMachine, table: Table) -> bool {
        let Some(replaced) = map.replace_tables(&table) else {
            self.sweeps.retire(table);
            return false;
        };

        for table in replaced {
            self.sweeps.retire(table);
        }
        true
    }

    /// Returns whether readers hold too many retired tables, so that the replica should release a client's read
    /// snapshot.
    pub fn are_too_many_held(&self, map: &StateMachine, view: ReplicaView) -> bool {
        // Each held table takes a file descriptor.
        let held = self.sweeps.held_count();
        if held > self.sizes().tables_max {
            return true;
        }

        // Pinned tables take space that the disk needs.
        held > 0 && self.sweeps.is_pinned && self.is_low_on_space(map, view)
    }

    /// Returns whether retired tables may be in the way: there are some, and a merge of all tables does not fit on the
    /// disk.
    pub fn retired_tables_block(&self, map: &StateMachine, view: ReplicaView) -> bool {
        !self.sweeps.retired.is_empty() && !self.budget_or_unlimited(map, view).fits_full_merge()
    }

    /// Returns whether a merge or a sweep is about to free disk space, or has done so a moment ago. A full disk is then
    /// temporary.
    pub fn is_returning_space(&self) -> bool {
        self.frees_space_soon() || self.sweeps.freed_ticks > 0
    }

    /// Returns the next sweep and counts it as running, or returns `None` if no sweep is due.
    pub(super) fn next_sweep(
        &mut self,
        map: &StateMachine,
        plan_measurement: impl FnOnce(bool) -> MeasurementPlan,
    ) -> Option<TableJob> {
        if !self.sweeps.is_due() {
            return None;
        }
        let is_ample = self.is_disk_ample(map);
        let sweeps = &mut self.sweeps;
        sweeps.is_requested = false;
        sweeps.is_running = true;

        // Give the job the tables that no reader holds.
        let retired: Vec<Table> = sweeps.retired.extract_if(.., |table| !table.is_shared()).collect();
        sweeps.closing_bytes = file_bytes(&retired);

        // Once a snapshot is recorded, this sweep unlinks the tables that it has replaced.
        let recorded = self.snapshots.recorded();
        sweeps.unlisted_until.take_if(|index| *index <= recorded.index);

        let MeasurementPlan { is_low, patience } = plan_measurement(!retired.is_empty() && !is_ample);
        Some(TableJob::Sweep {
            recorded_index: recorded.index.0,
            needs_tables: recorded.has_tables,
            are_dropped: recorded.has_tables && self.intake.has_dropped_tables_of(recorded.index),
            is_low,
            retired,
            cache_bytes: self.cache_bytes(map),
            patience,
        })
    }

    /// Records the end of a sweep. `is_complete` tells whether it has unlinked all obsolete tables.
    pub fn on_swept(&mut self, is_complete: bool) {
        self.sweeps.is_running = false;
        if self.sweeps.closing_bytes > 0 {
            self.sweeps.closing_bytes = 0;
            self.sweeps.freed_ticks = NO_SPACE_RETRY_TICKS;
        }
        if !is_complete {
            self.sweeps.schedule();
        }
        self.merges.invalidate_plan();
    }

    /// Returns whether the files of a replaced map are still on the disk, although [`Self::needs`] does not count them.
    pub fn has_unlisted_tables(&self) -> bool {
        self.sweeps.has_unlisted_tables()
    }
}
