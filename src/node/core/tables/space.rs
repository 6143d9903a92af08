//! The measurements of a node's disk, and the [`DiskBudget`] that follows from them and from the map.

use std::time::Duration;

use raftmap_storage::types::NodeId;

use super::budget::{DiskBudget, LOG_PEAK_RATIO, with_margin};
use super::plan::Contents;
use super::{ReplicaView, Tables, file_bytes, tree_bytes};
use crate::kv::StateMachine;
use crate::raft::membership::configuration::Configuration;
use crate::wire::table_report::MemberTableReport;

/// A write is refused for the disk only by a measurement that is at most this old. A client retries a `Busy` sooner.
pub(super) const MEASUREMENT_AGE_MAX: Duration = Duration::from_millis(500);

/// The latest measurements of the disk.
#[derive(Debug, Default)]
pub(super) struct Measurements {
    /// See [`DiskBudget::capacity`].
    pub(super) capacity: Option<u64>,
    /// When a sweep measured the capacity.
    pub(super) measured_at: Option<Duration>,
    /// The most space that the disk has had for a map in memory during this run, that map's files included. The files of other
    /// programs come and go.
    pub(super) snapshot_capacity: Option<u64>,
}

impl Tables {
    /// Records the free space that the log has found; 0 if it is not known. With tables, the sweeps measure instead.
    pub fn on_free_bytes_changed(&mut self, map: &StateMachine, free: u64) {
        if !map.has_tables() && free > 0 {
            self.set_capacity(Some(free));
            self.raise_snapshot_capacity(Some(free));
        }
    }

    /// Records that the disk has at least `capacity` bytes for the whole directory.
    pub fn raise_snapshot_capacity(&mut self, capacity: Option<u64>) {
        self.disk.snapshot_capacity = self.disk.snapshot_capacity.max(capacity);
    }

    pub(super) fn set_capacity(&mut self, capacity: Option<u64>) {
        self.disk.capacity = capacity;
        self.update_sizes();
    }

    /// The budget of this node's tables. `None`: the map is in memory, or the size of the disk is not known.
    pub fn budget(&self, map: &StateMachine, view: ReplicaView) -> Option<DiskBudget> {
        (map.has_tables() && self.disk.capacity.is_some()).then(|| self.budget_or_unlimited(map, view))
    }

    /// The budget, in which everything fits if the size of the disk is not known.
    pub(super) fn budget_or_unlimited(&self, map: &StateMachine, view: ReplicaView) -> DiskBudget {
        // A map that is much smaller than the log's bound must not be refused for a log that it may never have.
        let log_peak = self.log_bound(map).unwrap_or(0).saturating_mul(LOG_PEAK_RATIO);
        let log = log_peak.saturating_sub(view.log_file_bytes).min(map.footprint());

        let live = map.bytes_after_full_merge();
        DiskBudget {
            capacity: self.disk.capacity.unwrap_or(u64::MAX),
            tables: file_bytes(map.tables()),
            replaced: self.sweeps.retired_bytes(),
            merging: self.merges.promised_sizes().map(|(_, bytes)| bytes).sum(),
            flush: tree_bytes(map),
            log,
            // Small blocks or very long keys give tables larger indexes than the margin allows for.
            full_merge: with_margin(live).max(Contents::of(map.tables(), live).output_bytes(live)),
        }
    }

    /// The budget of a map in memory. `None`: the disk is not known, or this map writes no snapshots with all pairs.
    pub fn snapshot_budget(&self, map: &StateMachine) -> Option<DiskBudget> {
        let writes_snapshots = self.config.max_raft_state.is_some() && self.sizes().merges_enabled;
        if writes_snapshots && !map.has_tables() {
            self.disk.snapshot_capacity.map(DiskBudget::new)
        } else {
            None
        }
    }

    /// The capacity from which the default quota follows. `None`: it is not known, or the map may not move to tables.
    pub fn capacity_for_quota(&self, map: &StateMachine, view: ReplicaView) -> Option<u64> {
        if self.are_allowed(map, view) {
            DiskBudget::new(self.disk.capacity?).reported_capacity()
        } else {
            None
        }
    }

    /// Measures the disk now and then if the map has half the quota that this disk allows. The disk may then limit the whole
    /// cluster, and no write would show a follower that it has space again.
    pub(super) fn watch_disk(&mut self, map: &StateMachine, view: ReplicaView) {
        let is_near = |capacity| map.footprint() > DiskBudget::new(capacity).quota() / 2;
        if !view.is_sole_member && self.capacity_for_quota(map, view).is_some_and(is_near) {
            self.sweeps.schedule();
        }
    }

    pub(super) fn is_low_on_space(&self, map: &StateMachine, view: ReplicaView) -> bool {
        self.budget(map, view).is_some_and(DiskBudget::is_low)
    }

    /// Whether a running merge or a sweep is about to free space.
    pub(super) fn frees_space_soon(&self) -> bool {
        self.merges.is_running() || self.sweeps.will_free_space()
    }

    /// Whether the next flush must wait for space. If no job can make space, the table is written: it may hold the deletes that
    /// let a merge fit.
    pub(super) fn flush_awaits_space(&self, map: &StateMachine, view: ReplicaView) -> bool {
        let Some(budget) = self.budget(map, view) else { return false };
        if !budget.fits_flush() && self.frees_space_soon() {
            return true;
        }

        // The table would take the space of the merge that is due.
        budget.is_low() && self.reclaimable_bytes(map, view) > 0
    }

    /// Whether the latest measurement is recent enough to refuse a write. If it is not, the disk is measured.
    pub fn confirm_measurement(&mut self, now: Duration) -> bool {
        let is_fresh = self.disk.measured_at.is_some_and(|at| now.saturating_sub(at) < MEASUREMENT_AGE_MAX);
        if !is_fresh && !self.sweeps.is_running() {
            self.sweeps.request();
        }
        is_fresh
    }

    /// Begins to make space for a write that does not fit. Returns whether the write is to wait for that, instead of being refused.
    pub fn make_space_for_write(&mut self, now: Duration, map: &StateMachine, view: ReplicaView) -> bool {
        let is_fresh = self.confirm_measurement(now);
        if !is_fresh || self.frees_space_soon() {
            return true;
        }

        // A long write does not fit even before the disk is low, so nothing else may have made this merge due.
        if self.reclaimable_bytes(map, view) > 0 {
            self.merges.on_write_lacks_space();
            return true;
        }

        // A stream lets go of the replaced tables that it holds. Another reader may never do so.
        if self.sweeps.is_pinned() {
            return view.is_streaming;
        }

        // A flush may show that more records are superseded.
        let is_flushing =
            view.is_writing_snapshot || self.snapshots.awaits_record() || self.sweeps.is_running();
        is_flushing && !view.is_disk_full
    }

    /// The follower for whose lack of space this leader has no quorum, and its budget once it has merged. Without that quorum not
    /// even deletes would be committed for long. A voter that is not connected counts as one without space. If the quorum has
    /// space and only waits for a voter that is behind, the returned budget is empty, so that writes wait for a while.
    pub fn follower_without_space(
        &self,
        map: &StateMachine,
        view: ReplicaView,
        configuration: &Configuration,
        report_of: impl Fn(NodeId) -> MemberTableReport,
        is_connected: impl Fn(NodeId) -> bool,
        is_behind: impl Fn(NodeId) -> bool,
    ) -> Option<(NodeId, DiskBudget)> {
        let capacity_if_low = |voter: NodeId| {
            let report = report_of(voter);
            report.is_low_on_space.then_some(report.disk_space.unwrap_or(0))
        };
        let voters = configuration.voters().chain(configuration.outgoing());
        let (capacity, id) = voters.filter_map(|voter| Some((capacity_if_low(voter.id)?, voter.id))).max()?;

        // The end of a connection may be noticed seconds later, so a voter must also keep up.
        let has_space = |voter: NodeId| is_connected(voter) && capacity_if_low(voter).is_none();
        if configuration.is_quorum(|voter| has_space(voter.id) && !is_behind(voter.id)) {
            return None;
        }
        if configuration.is_quorum(|voter| has_space(voter.id)) {
            return Some((id, DiskBudget::new(capacity)));
        }

        let log_bound = self.sizes().within_disk(capacity).log_bytes;
        Some((id, self.budget_or_unlimited(map, view).under_load(capacity, log_bound)))
    }
}
