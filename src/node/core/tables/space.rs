//! Tracks the size of a node's disk, and decides whether a flush or a write must wait for space.
//!
//! Tables are immutable, so only a merge frees space, and a *full merge* of all tables needs space for its output
//! first. A [`DiskBudget`] sets that space aside, and calls the disk *low* when nothing else is left. This module
//! builds the budget from the map and from the latest measurement, and acts on it:
//!
//! 1. On a low disk, the *flush* that writes the changes in memory to a table waits for a merge that would free space.
//! 2. A write that does not fit waits while space may soon be freed, and is refused otherwise.
//! 3. A leader also holds back writes if too many followers are low on space to leave it a quorum.
//!
//! # Terms
//!
//! - *Capacity* is the free space plus the space that the map's own files take. Unlike the free space, it does not
//!   change as the map grows.
//! - A *budget* is a capacity, together with the *claims* on it: the existing tables, the next flush, the growth of the
//!   log, and the output of a full merge.
//! - A *sweep* is the background job that deletes replaced tables, and then measures the capacity.
//! - The *reclaimable* bytes are the overwritten and deleted records that a full merge would drop, if that merge is
//!   worthwhile and fits.
//! - The *quota* limits the size of the map. By default it is a third of the capacity.
//! - `view` is a [`ReplicaView`], a few facts about the rest of the replica.
//!
//! # Three capacities
//!
//! | field of `Measurements` | the free space, plus                     | used for                     |
//! |-------------------------|------------------------------------------|------------------------------|
//! | `capacity`              | the files of the tables                  | the budget of the tables     |
//! | `directory_capacity`    | the whole data directory                 | the default quota            |
//! | `peak_capacity`         | the same, at its highest since the start | snapshots of a map in memory |

use std::time::Duration;

use raftmap_storage::table::DiskCapacity;
use raftmap_storage::types::NodeId;

use super::budget::{DiskBudget, LOG_PEAK_RATIO, with_margin};
use super::jobs::DiskQuestion;
use super::plan::Contents;
use super::{ReplicaView, Tables, file_bytes, tree_bytes, unpacked_bytes};
use crate::kv::StateMachine;
use crate::raft::membership::configuration::Configuration;
use crate::wire::table_report::MemberTableReport;

/// The age at which a measurement of the disk becomes too old to justify refusing a write. A client retries after
/// `Busy` within this time, so its retry can use the measurement that its first attempt has triggered.
pub(super) const MEASUREMENT_AGE_MAX: Duration = Duration::from_millis(500);

/// The shortest time between two refusals that have the file system settle, which costs btrfs a commit.
const SETTLING_INTERVAL: Duration = Duration::from_secs(5);

/// A disk counts as shared with other programs once it has lost one part in this many of its capacity.
const DISTURBANCE_DIVISOR: u64 = 16;

/// A disk of this many times the tables and the changes in memory is far from low.
const AMPLE_DISK_RATIO: u64 = 8;

/// The latest measurements of the disk.
#[derive(Debug, Default)]
pub(super) struct Measurements {
    /// The bytes that the disk has for tables, if known. See [`DiskBudget::capacity`].
    pub(super) capacity: Option<u64>,
    /// The time at which a sweep last measured `capacity`.
    pub(super) measured_at: Option<Duration>,
    /// The bytes that the disk has for the whole data directory. The node's own files do not change this size.
    directory_capacity: Option<u64>,
    /// The highest `directory_capacity` since the node started. The files of other programs come and go.
    peak_capacity: Option<u64>,
    /// When a refusal last had the file system settle, or `None` if none has.
    settled_at: Option<Duration>,
    /// Whether the next measurement has the file system settle.
    must_settle: bool,
}

impl Measurements {
    /// Returns what the sweep that begins now asks of the disk.
    pub(super) fn next_question(&mut self) -> DiskQuestion {
        DiskQuestion { known: self.directory_capacity, must_settle: std::mem::take(&mut self.must_settle) }
    }
}

impl Tables {
    /// Records the free bytes that the log has found on the disk, where 0 means unknown. The value is ignored once the
    /// map has tables, because a sweep then measures the disk after each flush.
    pub fn on_free_bytes_changed(&mut self, map: &StateMachine, free: u64, log_file_bytes: u64) {
        // The log of a read-only map is written to memory.
        if map.has_tables() || free == 0 || !self.sizes().merges_enabled {
            return;
        }

        // Capacity is the free space plus the tables. This map has no tables, so the two are equal.
        self.set_capacity(Some(free));

        // The log knows neither of a snapshot that is being written, nor of space that shows late.
        let estimate = free.saturating_add(log_file_bytes);
        match self.disk.directory_capacity {
            Some(known) if DiskCapacity::has_changed(known, estimate) => self.sweeps.request(),
            Some(_) => {}
            None => self.set_directory_capacity(Some(estimate)),
        }
    }

    /// Records the bytes that the disk has for the whole data directory. `None` keeps the last measurement.
    pub fn set_directory_capacity(&mut self, capacity: Option<u64>) {
        self.disk.directory_capacity = capacity.or(self.disk.directory_capacity);
        self.disk.peak_capacity = self.disk.peak_capacity.max(capacity);
    }

    /// Returns the bytes that the disk has for the whole data directory, unless other programs have taken some of them
    /// since the start.
    pub fn undisturbed_capacity(&self) -> Option<u64> {
        let peak = self.disk.peak_capacity?;
        self.disk.directory_capacity.filter(|capacity| *capacity >= peak - peak / DISTURBANCE_DIVISOR)
    }

    /// Returns whether the disk is large enough for the map to move to tables. The disk must hold the first table and a
    /// merge of that table, or no delete could ever free space.
    pub(super) fn holds_first_table(&self, map: &StateMachine) -> bool {
        // The move frees the map's copy in the snapshot and the log.
        let live = map.bytes_after_full_merge();
        let free = self.disk.capacity.unwrap_or(u64::MAX);
        let after_move =
            free.saturating_add(live).min(self.disk.directory_capacity.unwrap_or(free).max(free));
        DiskBudget::new(after_move).holds_map(live)
    }

    /// Records the bytes that the disk has for tables, and updates the size limits that depend on them.
    pub(super) fn set_capacity(&mut self, capacity: Option<u64>) {
        self.disk.capacity = capacity;
        self.update_sizes();
    }

    /// Returns the budget of this node's disk, or `None` if the map is in memory or the size of the disk is unknown.
    pub fn budget(&self, map: &StateMachine, view: ReplicaView) -> Option<DiskBudget> {
        if !map.has_tables() || self.disk.capacity.is_none() {
            return None;
        }
        Some(self.budget_or_unlimited(map, view))
    }

    /// Returns the budget of this node's disk. If the size of the disk is unknown, everything fits into the budget.
    pub(super) fn budget_or_unlimited(&self, map: &StateMachine, view: ReplicaView) -> DiskBudget {
        // The log may grow to twice its size limit (`log_bound`), so claim what its files still lack of that peak. But
        // claim at most the size of the map (`footprint`): a small map must not have writes refused for a log that it
        // may never have.
        let log_peak = self.log_bound(map).unwrap_or(0).saturating_mul(LOG_PEAK_RATIO);
        let log = log_peak.saturating_sub(view.log_file_bytes).min(map.footprint());

        let live = map.bytes_after_full_merge();
        DiskBudget {
            capacity: self.disk.capacity.unwrap_or(u64::MAX),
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
            log,
            // The output of a full merge is the live records plus their indexes. A fixed margin usually covers the
            // indexes. Small blocks or very long keys need more, which the existing tables show.
            full_merge: with_margin(live).max(Contents::of(map.tables(), live).output_bytes(live)),
        }
    }

    /// Returns the budget for the snapshots and the log of a map in memory. Returns `None` if the size of the disk is
    /// unknown, or if the map writes no snapshots with all pairs.
    #[inline]
    pub fn snapshot_budget(&self, map: &StateMachine) -> Option<DiskBudget> {
        self.snapshot_capacity(map).filter(|_| self.sizes().merges_enabled).map(DiskBudget::new)
    }

    /// Returns the capacity of [`snapshot_budget`](Self::snapshot_budget). A read-only map returns what a writer would
    /// have.
    #[inline]
    pub fn snapshot_capacity(&self, map: &StateMachine) -> Option<u64> {
        let has_snapshots = self.config.max_raft_state.is_some() || !self.sizes().merges_enabled;
        if has_snapshots && !map.has_tables() { self.disk.peak_capacity } else { None }
    }

    /// Returns the rounded capacity from which the default quota is derived. Returns `None` if the capacity is unknown,
    /// or if the map may not move to tables.
    pub fn capacity_for_quota(&self, map: &StateMachine, view: ReplicaView) -> Option<u64> {
        if !self.are_allowed(map, view) {
            return None;
        }

        // A map that is too large for its memory, and cannot leave it, must not count on the space of its log.
        let for_tables = self.disk.capacity?;
        let is_kept_in_memory =
            !map.has_tables() && map.footprint() > self.sizes().map_bytes && !self.holds_first_table(map);
        let disk = match self.disk.directory_capacity {
            Some(capacity) if !is_kept_in_memory => {
                DiskBudget::new(capacity).beside_log(self.config.log_floor_bytes)
            }
            Some(_) | None => DiskBudget::new(for_tables),
        };
        disk.reported_capacity()
    }

    /// Schedules a measurement of the disk if the map of a cluster exceeds half the quota that this disk allows.
    ///
    /// A small disk on one follower can limit the quota of the whole cluster. The leader then refuses writes, so the
    /// follower has no flush or merge after which it would measure. It must poll to notice that an operator has freed
    /// space.
    pub(super) fn watch_disk(&mut self, map: &StateMachine, view: ReplicaView) {
        if view.is_sole_member {
            return;
        }
        let Some(capacity) = self.capacity_for_quota(map, view) else { return };

        let quota = DiskBudget::new(capacity).quota();
        if map.footprint() > quota / 2 {
            self.sweeps.schedule();
        }
    }

    /// Returns whether every flush and merge fits by far. This cheap check spares the usual write a budget.
    pub(super) fn is_disk_ample(&self, map: &StateMachine) -> bool {
        let stored = unpacked_bytes(map.tables()) + tree_bytes(map);
        self.disk.capacity.is_none_or(|capacity| capacity / AMPLE_DISK_RATIO > stored)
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
        budget.is_low() && self.reclaimable_bytes(map, view) > 0
    }

    /// Returns whether the latest measurement of the disk is recent enough to justify refusing a write. If it is not,
    /// requests a sweep to measure again, unless a sweep is already running.
    pub fn confirm_measurement(&mut self, now: Duration) -> bool {
        let is_fresh = self.disk.measured_at.is_some_and(|at| now.saturating_sub(at) < MEASUREMENT_AGE_MAX);
        if !is_fresh && !self.sweeps.is_running() {
            self.sweeps.request();
            if self.disk.settled_at.is_none_or(|at| now >= at + SETTLING_INTERVAL) {
                self.disk.settled_at = Some(now);
                self.disk.must_settle = true;
            }
        }
        is_fresh
    }

    /// Decides what happens to a write that does not fit on the disk. Returns `true` if the write should wait, because
    /// space may soon be free, and `false` if it should be refused.
    ///
    /// May also request a sweep to measure the disk again, or a full merge to free space.
    pub fn make_space_for_write(&mut self, now: Duration, map: &StateMachine, view: ReplicaView) -> bool {
        // A new measurement or a running job may yet find space.
        let is_fresh = self.confirm_measurement(now);
        if !is_fresh || self.frees_space_soon() || self.is_merging_flush_due(map, view) {
            return true;
        }

        // A full merge would free space. Ask for it, because a large write may not fit even though the disk is not low,
        // and then nothing else makes the merge due.
        if self.reclaimable_bytes(map, view) > 0 {
            self.merges.on_write_lacks_space();
            return true;
        }

        // Readers have held replaced tables open for seconds (the tables are *pinned*). If this node is sending tables
        // to a member (`is_streaming`), that transfer will end and release them. A client's reader may never do so.
        if self.sweeps.is_pinned() {
            return view.is_streaming;
        }

        // A flush that is under way may reveal more overwritten records for a merge to drop. A flush writes a snapshot,
        // and then waits until the log has recorded that snapshot. A running sweep is waited for too.
        let is_flushing =
            view.is_writing_snapshot || self.snapshots.awaits_record() || self.sweeps.is_running();
        is_flushing && !view.is_disk_full
    }

    /// Checks whether too many followers are low on space for this leader to keep a quorum. Without a quorum that has
    /// space, even deletes would soon stop committing. A voter that is not connected counts as having no space.
    ///
    /// | situation                                               | result                                    |
    /// |---------------------------------------------------------|-------------------------------------------|
    /// | no voter is low, or a quorum has space and keeps up     | `None`: writes go on                      |
    /// | a quorum has space, but only with a voter that is behind | a follower and an empty budget           |
    /// | no quorum has space                                     | a follower and its budget under full load |
    ///
    /// The follower is the low voter with the largest disk, and the budget has that disk's capacity. The caller
    /// compares the budget's needed bytes with its capacity. If they fit, as they do in an empty budget, writes wait
    /// for a while before they are refused.
    ///
    /// The closures describe a voter:
    ///
    /// - `report_of` returns its latest report of its disk.
    /// - `is_connected` returns whether this leader has a connection to it.
    /// - `is_behind` returns whether it has yet to acknowledge the log up to this leader's snapshot.
    pub fn follower_without_space(
        &self,
        map: &StateMachine,
        view: ReplicaView,
        configuration: &Configuration,
        report_of: impl Fn(NodeId) -> MemberTableReport,
        is_connected: impl Fn(NodeId) -> bool,
        is_behind: impl Fn(NodeId) -> bool,
    ) -> Option<(NodeId, DiskBudget)> {
        let (id, capacity) = largest_low_voter(configuration, &report_of)?;
        let has_space = |voter: NodeId| is_connected(voter) && !report_of(voter).is_low_on_space;

        // A lost connection may go unnoticed for seconds, so a voter must also keep up to count here.
        if configuration.is_quorum(|voter| has_space(voter.id) && !is_behind(voter.id)) {
            return None;
        }

        // The voter that is behind may yet catch up. A budget without claims makes writes wait for that.
        if configuration.is_quorum(|voter| has_space(voter.id)) {
            return Some((id, DiskBudget::new(capacity)));
        }

        // The follower must hold the merged map, the output of its next merge, and its log.
        let log_bound = self.sizes().within_disk(capacity).log_bytes;
        Some((id, self.budget_or_unlimited(map, view).under_load(capacity, log_bound)))
    }
}

/// Returns the voter with the largest disk among the voters that report low space, and the capacity of that disk. This
/// voter is the closest to having enough space. A report without a capacity counts as 0.
fn largest_low_voter(
    configuration: &Configuration,
    report_of: &impl Fn(NodeId) -> MemberTableReport,
) -> Option<(NodeId, u64)> {
    let voters = configuration.voters().chain(configuration.outgoing());
    let low_voters = voters.filter(|voter| report_of(voter.id).is_low_on_space);
    let (capacity, id) =
        low_voters.map(|voter| (report_of(voter.id).disk_space.unwrap_or(0), voter.id)).max()?;
    Some((id, capacity))
}
