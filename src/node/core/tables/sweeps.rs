//! When replaced tables are unlinked and closed. That is a *sweep*, which also measures the disk. One runs at a time.

use std::time::Duration;

use raftmap_storage::table::Table;

use super::jobs::TableJob;
use super::{ReplicaView, Tables, file_bytes};
use crate::kv::StateMachine;

/// Ticks until a sweep looks again for what no input reports: free space, or a reader that has let go of a table.
pub const SWEEP_DELAY_TICKS: u32 = 300;

/// Writes wait this long for the space of replaced tables. A job lets go of them soon, a read snapshot perhaps never.
pub(super) const PINNED_AFTER: Duration = Duration::from_secs(5);

/// Within this many ticks the log and a snapshot have tried again after a lack of space.
const NO_SPACE_RETRY_TICKS: u32 = 150;

#[derive(Debug, Default)]
pub(super) struct Sweeps {
    is_requested: bool,
    is_running: bool,
    /// Ticks until a scheduled sweep: the last one has left tables, or has found no room for a merge.
    delay_ticks: Option<u32>,
    /// Replaced tables, until no reader holds them. Closing one can take long, so a job does that.
    retired: Vec<Table>,
    /// Since when readers have held some of them.
    held_since: Option<Duration>,
    /// That is too long ago to wait for their space.
    is_pinned: bool,
    /// The bytes of those that the running sweep closes.
    closing_bytes: u64,
    /// Ticks until all that found the disk full have seen the space that the last sweep has freed.
    freed_ticks: u32,
    /// A snapshot has replaced the map, and no sweep has unlinked the old tables. Their space counts as another program's.
    has_unlisted_tables: bool,
    /// The tables of snapshots that came too late to be installed. Once the recorded snapshot reaches one, a sweep takes it for
    /// the replacement of the tables within its range, so the map must too.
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

    /// Whether a sweep is requested or running.
    pub(super) fn is_pending(&self) -> bool {
        self.is_requested || self.is_running
    }

    pub(super) fn tick(&mut self, now: Duration) {
        self.freed_ticks = self.freed_ticks.saturating_sub(1);
        self.held_since = (self.held_count() > 0).then(|| self.held_since.unwrap_or(now));
        let is_pinned = self.held_since.is_some_and(|since| now > since + PINNED_AFTER);
        if std::mem::replace(&mut self.is_pinned, is_pinned) != is_pinned {
            self.request();
        }
        match self.delay_ticks {
            Some(..=1) => {
                self.delay_ticks = None;
                self.request();
            }
            Some(ticks) => self.delay_ticks = Some(ticks - 1),
            None => {}
        }
    }

    pub(super) fn ticks_until_due(&self) -> Option<u32> {
        // A reader on another thread does not say when it lets go of a replaced table.
        self.delay_ticks.or((!self.retired.is_empty()).then_some(SWEEP_DELAY_TICKS))
    }

    pub(super) fn retired(&self) -> &[Table] {
        &self.retired
    }

    /// Keeps a table that the map does not have, until a sweep can close it.
    pub(super) fn retire(&mut self, table: Table) {
        // Two clones in the list would each wait for the other.
        if !self.retired.iter().any(|retired| retired.is(&table)) {
            self.retired.push(table);
            self.request();
        }
    }

    /// The bytes of the replaced tables that are still open.
    pub(super) fn retired_bytes(&self) -> u64 {
        file_bytes(&self.retired) + self.closing_bytes
    }

    /// Whether readers have held replaced tables for long.
    pub(super) fn is_pinned(&self) -> bool {
        self.is_pinned && !self.retired.is_empty()
    }

    /// Whether the space of replaced tables is about to be free.
    pub(super) fn will_free_space(&self) -> bool {
        self.retired_bytes() > 0 && !self.is_pinned() || self.has_unlisted_tables
    }

    pub(super) fn on_map_replaced(&mut self) {
        self.has_unlisted_tables = true;
    }

    /// The retired tables that a reader still holds.
    fn held_count(&self) -> usize {
        self.retired.iter().filter(|table| table.is_shared()).count()
    }
}

impl Tables {
    /// `map` has arrived from a leader, and is not installed.
    pub fn on_snapshot_discarded(&mut self, map: &StateMachine) {
        self.sweeps.late.extend_from_slice(map.tables());
    }

    /// A table of such a snapshot that the recorded one has reached. The caller must [`adopt`](Self::adopt) it before the next sweep.
    pub fn take_late_table(&mut self) -> Option<Table> {
        let recorded = self.snapshots.recorded().index.0;
        let at = self.sweeps.late.iter().position(|table| table.name().through <= recorded)?;
        Some(self.sweeps.late.swap_remove(at))
    }

    /// Puts `table` in the place of the tables that it contains, and retires those. Returns `false`, and retires `table`, if the
    /// map has no use for it.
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

    /// Whether readers hold more replaced tables than the map may have tables, or have long held room that is short.
    pub fn are_too_many_held(&self, map: &StateMachine, view: ReplicaView) -> bool {
        let held = self.sweeps.held_count();
        held > self.sizes().tables_max || held > 0 && self.sweeps.is_pinned && self.is_low_on_space(map, view)
    }

    /// Whether replaced tables leave no room for a merge of all.
    pub fn retired_tables_block(&self, map: &StateMachine, view: ReplicaView) -> bool {
        !self.sweeps.retired.is_empty() && !self.budget_or_unlimited(map, view).fits_full_merge()
    }

    /// Whether a merge or a sweep is about to free space, or has done so a moment ago.
    pub fn is_returning_space(&self) -> bool {
        self.frees_space_soon() || self.sweeps.freed_ticks > 0
    }

    pub(super) fn next_sweep(&mut self) -> Option<TableJob> {
        let sweeps = &mut self.sweeps;
        let can_close_any = || sweeps.held_count() < sweeps.retired.len();
        if sweeps.is_running || !sweeps.is_requested && !can_close_any() {
            return None;
        }
        sweeps.is_requested = false;
        sweeps.is_running = true;
        let retired: Vec<Table> = sweeps.retired.extract_if(.., |table| !table.is_shared()).collect();
        sweeps.closing_bytes = file_bytes(&retired);
        sweeps.has_unlisted_tables &= self.snapshots.awaits_record();
        let recorded = self.snapshots.recorded();
        Some(TableJob::Sweep {
            recorded_index: recorded.index.0,
            needs_tables: recorded.has_tables,
            are_dropped: recorded.has_tables && self.intake.has_dropped_tables_of(recorded.index),
            retired,
            cache_bytes: self.sizes().cache_bytes,
        })
    }

    /// A sweep has ended, and has found `capacity` bytes for tables on the disk.
    pub fn on_swept(&mut self, now: Duration, capacity: Option<u64>, is_complete: bool) {
        self.sweeps.is_running = false;
        if std::mem::take(&mut self.sweeps.closing_bytes) > 0 {
            self.sweeps.freed_ticks = NO_SPACE_RETRY_TICKS;
        }
        if !is_complete {
            self.sweeps.schedule();
        }
        if !self.sweeps.has_unlisted_tables {
            self.disk.measured_at = Some(now);
            self.set_capacity(capacity);
        }
        self.merges.invalidate_plan();
    }
}
