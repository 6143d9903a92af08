//! A replica's own snapshots: when one is taken, and when it may be written.

pub(super) mod compaction;
mod install;
pub(super) mod log_growth;
mod transfers;

use std::sync::Arc;

use raftmap_storage::snapshot::SnapshotError;
use raftmap_storage::table::Table;
use raftmap_storage::types::{Index, SnapshotId};

use super::{BackgroundJob, LogGrowthPolicy, Replica, ReplicaHost};
use crate::kv::SnapshotImage;
use crate::node::core::stop::chain;
use crate::node::core::tables::budget::LOG_PEAK_RATIO;
use crate::raft::membership::configuration::Configuration;
use crate::wire::client::Refusal;

#[derive(Debug, Default)]
pub(super) struct SnapshotState {
    /// The newest snapshot published here, which is sent to lagging members.
    latest: Option<SnapshotId>,
    /// For a long log: the most bytes that a snapshot would have had since the latest.
    largest_map_bytes: u64,
    /// A snapshot whose file cannot be sent. Members that need it wait for the next one.
    damaged: Option<SnapshotId>,
    /// The image and its configuration, to be written once all entries in it are durable here.
    awaiting_durable_log: Option<(SnapshotImage, Arc<Configuration>)>,
    /// The image that a tree was frozen for, until its snapshot is written. A failed attempt is repeated with it: each new one
    /// would leave another table that no merge may take.
    frozen_image: Option<(SnapshotImage, Arc<Configuration>)>,
    /// A snapshot is being written.
    is_writing_file: bool,
    /// Ticks to wait before another try, after a snapshot failed.
    retry_ticks: u32,
    /// The last snapshot found no room on the disk, so the log cannot be compacted.
    no_space: bool,
    /// Ticks until all that found the disk full have seen the space of the files that the latest snapshot has replaced. They
    /// stand still while the next one is written.
    freed_ticks: u32,
}

/// Bytes of log between two snapshots from which on members stagger them. Less log means small snapshots, which delay nothing.
const SNAPSHOT_STAGGER_LOG_BYTES_MIN: u64 = 1 << 20;

/// Ticks between a failed snapshot and the next try.
const SNAPSHOT_RETRY_TICKS: u32 = 100;
/// Within this many ticks the replaced files are unlinked, and the log and a snapshot have tried again after a lack of space.
const FREED_TICKS: u32 = 2 * SNAPSHOT_RETRY_TICKS;

impl SnapshotState {
    pub(super) fn new(latest: Option<SnapshotId>) -> Self {
        Self { latest, ..Self::default() }
    }

    pub(super) fn tick(&mut self) {
        self.retry_ticks = self.retry_ticks.saturating_sub(1);
        if !self.is_writing() {
            self.freed_ticks = self.freed_ticks.saturating_sub(1);
        }
    }

    /// Whether a snapshot is about to replace the previous one and its log, or has done so a moment ago.
    pub(super) fn is_returning_space(&self) -> bool {
        self.is_writing() && !self.no_space || self.freed_ticks > 0
    }

    /// Whether no retry waits for ticks.
    pub(super) fn has_no_retry_pending(&self) -> bool {
        self.retry_ticks == 0
    }

    pub(super) fn lacked_space(&self) -> bool {
        self.no_space
    }

    pub(super) fn is_writing(&self) -> bool {
        self.is_writing_file || self.awaiting_durable_log.is_some()
    }

    /// The frozen tree has its table.
    pub(super) fn on_memtable_flushed(&mut self) {
        if let Some((image, _)) = &mut self.frozen_image {
            image.release_pairs();
        }
    }

    /// `merged` has replaced tables of the map. An image that waits for room to be written must not keep those open.
    pub(super) fn on_tables_merged(&mut self, merged: &Table) {
        for (image, _) in self.frozen_image.iter_mut().chain(&mut self.awaiting_durable_log) {
            image.replace_tables(merged);
        }
    }

    /// The map has given up the files of its tables.
    pub(super) fn on_tables_dropped(&mut self) {
        for (image, _) in self.frozen_image.iter_mut().chain(&mut self.awaiting_durable_log) {
            image.release_table_files();
        }
    }

    /// The length of the latest snapshot.
    pub(super) fn latest_bytes(&self) -> u64 {
        self.latest.map_or(0, |latest| latest.length)
    }

    /// The last index that the latest snapshot covers.
    pub(super) fn latest_index(&self) -> Index {
        self.latest.map_or(Index(0), |latest| latest.position.index)
    }

    /// Marks the latest snapshot as unsendable. A transfer of an earlier one may fail late, and says nothing about the latest.
    pub(super) fn mark_damaged(&mut self, snapshot: SnapshotId) {
        if self.latest == Some(snapshot) {
            self.damaged = self.latest;
        }
    }

    /// The size of the map that the log's bound follows.
    fn map_bytes_for_log_bound(&self) -> u64 {
        self.latest_bytes().max(self.largest_map_bytes)
    }

    pub(super) fn latest_undamaged(&self) -> Option<SnapshotId> {
        if self.latest != self.damaged { self.latest } else { None }
    }

    /// Whether none is being written, and the last one did not fail a moment ago.
    fn may_begin_snapshot(&self) -> bool {
        !self.is_writing_file && self.retry_ticks == 0
    }
}

/// Bytes of log at which a snapshot is due. The threshold is higher while the latest snapshot is being sent: its receiver needs
/// the log after it, which the next snapshot would compact.
fn snapshot_threshold_bytes(bound: u64, sends_one: bool) -> u64 {
    if sends_one { bound.saturating_add(bound / 2) } else { bound / 4 * 3 }
}

impl Replica {
    /// The log's bound, which may have grown with the latest snapshot, and is lower on a small disk. With tables it follows the tree, and there always is one.
    pub(super) fn log_bound(&self) -> Option<u64> {
        if let Some(bound) = self.tables.log_bound(&self.map) {
            return Some(bound);
        }
        let snapshot_bytes = self.snapshot.map_bytes_for_log_bound();
        let bound = self.config.log_growth.log_bound(self.config.max_raft_state?, snapshot_bytes);
        // While no snapshot fits, only the log can take the deletes that make room.
        let on_disk = if self.snapshot.no_space {
            None
        } else {
            self.tables
                .snapshot_budget(&self.map)
                .map(|budget| budget.log_bound_beside_snapshots(snapshot_bytes))
        };
        Some(on_disk.map_or(bound, |on_disk| on_disk.min(bound)))
    }

    /// Updates the log's bound after the latest snapshot has changed.
    pub(super) fn update_log_bound(&mut self) {
        self.snapshot.largest_map_bytes = 0;
        self.update_trailing_log();
        self.apply_log_bound();
    }

    /// The core takes no entries beyond twice the bound.
    pub(super) fn apply_log_bound(&mut self) {
        self.raft.set_log_bound(self.log_bound().map(|bound| bound.saturating_mul(LOG_PEAK_RATIO)));
    }

    pub(super) fn update_trailing_log(&mut self) {
        self.raft.keep_trailing_log(self.tables.trailing_log(&self.map, self.view()));
    }

    /// Lets a long log grow with the map between two snapshots. A snapshot amid a load would only copy what the log holds.
    fn grow_log_bound(&mut self) {
        if self.config.log_growth == LogGrowthPolicy::Long
            && self.tables.log_bound(&self.map).is_none()
            && self.map.pair_records_bytes() > self.snapshot.map_bytes_for_log_bound()
        {
            self.snapshot.largest_map_bytes = self.map.pair_records_bytes();
            self.apply_log_bound();
        }
    }

    /// Whether the log may grow beyond its configured bound: the disk has room for the next snapshot. That may be twice as large
    /// as the latest, or larger by a whole log of new keys.
    fn may_grow_log(&self) -> bool {
        let next = |latest: u64| latest.saturating_add(latest.max(self.log_bound().unwrap_or(0)));
        self.snapshot.map_bytes_for_log_bound() == 0
            || self.disk.free_bytes > next(self.snapshot.map_bytes_for_log_bound())
    }

    /// The log's bound, without its growth if the disk may lack room for that.
    fn affordable_log_bound(&self) -> Option<u64> {
        match self.may_grow_log() {
            true => self.log_bound(),
            false => self.log_bound().min(self.config.max_raft_state),
        }
    }

    /// Takes a snapshot when the log nears its bound, and has it written once all in it is durable here.
    pub(super) fn maybe_snapshot(&mut self, host: &mut impl ReplicaHost) {
        self.grow_log_bound();
        self.advance_space_reclaiming_compaction(host);
        if self.tables.is_deferring_work() {
            if !self.is_blocked_on_snapshot() {
                return;
            }
            self.tables.allow_work();
        }
        if self.snapshot.awaiting_durable_log.is_none()
            && (self.is_snapshot_due() || self.compaction_needs_snapshot())
        {
            self.take_snapshot(host);
        }
        let durable = self.raft.durable_index();
        let taken = self.snapshot.awaiting_durable_log.take_if(|(image, _)| {
            let index = image.applied().index;
            index <= durable && self.membership.prepare_for_snapshot(index, host)
        });
        if let Some((image, configuration)) = taken {
            self.snapshot.is_writing_file = true;
            host.start_job(BackgroundJob::WriteSnapshot { image, configuration });
        }
    }

    /// Whether the log, the memory or the disk is full.
    fn is_blocked_on_snapshot(&self) -> bool {
        !self.raft.has_room_for_entries()
            || self.tables.is_move_due(&self.map, self.view())
            || self.tables.apply_awaits_freeze(&self.map, self.view())
    }

    fn take_snapshot(&mut self, host: &mut impl ReplicaHost) {
        let may_freeze =
            !self.backlog.has_running_job() && !self.tables.flush_awaits_merges(&self.map, self.view());
        let must_freeze = self.map.frozen().is_none() && self.tables.is_tree_full(&self.map);
        if self.snapshot.frozen_image.is_some() && !(may_freeze && must_freeze) {
            return self.snapshot.awaiting_durable_log.clone_from(&self.snapshot.frozen_image);
        }
        // A snapshot that is only written again keeps its form.
        if self.tables.snapshot_flushes(&self.map, self.view())
            && self.map.applied_index() > self.snapshot.latest_index()
        {
            if !may_freeze {
                return self.tables.on_flush_delayed();
            }
            self.withdraw_lent_map(host);
            if self.map.tables().is_empty() {
                // Its first table ends a sole member's way back, so the next ones may as well have the newest format.
                self.raft.skip_upgrade_wait(crate::raft::Version::V5);
            }
            self.tables.freeze(&mut self.map);
        }
        self.tables.on_snapshot_taken(&self.map);
        self.snapshot.awaiting_durable_log = Some(self.image_with_configuration());
        self.snapshot.frozen_image =
            self.snapshot.awaiting_durable_log.clone().filter(|(image, _)| image.own_frozen_tree().is_some());
    }

    /// Slows the snapshot that is being written, in favour of writes, while the log is below its bound and no member waits.
    pub(super) fn throttle_snapshot_writing(&self, host: &mut impl ReplicaHost) {
        let has_time = || {
            let is_awaited = self.transfers.has_waiting() || self.raft.sends_snapshot();
            let bound = self.affordable_log_bound().or(self.config.max_raft_state);
            !is_awaited
                && !self.is_disk_full()
                && bound.is_some_and(|bound| self.raft.raft_state_bytes() < bound)
        };
        if self.snapshot.is_writing_file && self.tables.may_throttle_snapshot(&self.map) && has_time() {
            host.request_background_pause();
        }
    }

    /// All members have the same log, and would write their snapshots at the same moments. So some take their first one earlier,
    /// and stay ahead from then on.
    fn staggered_snapshot_threshold(&self, due: u64) -> u64 {
        if self.snapshot.latest.is_some() || due < SNAPSHOT_STAGGER_LOG_BYTES_MIN {
            return due;
        }
        due - due / 3 * (self.raft.rank_by_id() as u64 % 3)
    }

    /// The current map, and the configuration at its applied index: a later configuration may still be truncated.
    pub(super) fn image_with_configuration(&self) -> (SnapshotImage, Arc<Configuration>) {
        (self.map.snapshot_image(), self.configuration_at(self.map.applied().index))
    }

    /// The configuration at an index that this log covers.
    pub(super) fn configuration_at(&self, index: Index) -> Arc<Configuration> {
        self.raft.configuration_at(index).unwrap_or_else(|| self.raft.configuration()).clone()
    }

    fn is_snapshot_due(&self) -> bool {
        if self.transfers.has_waiting()
            && self.snapshot.may_begin_snapshot()
            && self.snapshot_can_seed(self.map.applied().index)
        {
            return true;
        }
        let is_missing = |beyond| self.snapshot.latest_index() <= beyond && beyond < self.map.applied_index();
        if self.transfers.repair_index().is_some_and(is_missing) {
            return self.snapshot.may_begin_snapshot();
        }
        if self.tables.snapshot_flushes(&self.map, self.view()) {
            let near = self.log_bound().is_some_and(|bound| self.is_log_near_bound(bound, bound));
            let outweighs_snapshot = self.raft.raft_state_bytes() > self.snapshot.latest_bytes();
            return self.may_take_snapshot()
                && (near
                    || self.snapshot.frozen_image.is_some()
                    || self.tables.is_flush_due(&self.map, outweighs_snapshot));
        }
        let Some(least) = self.config.max_raft_state else { return false };
        // The bound of a long log is known only once the log is replayed.
        if self.config.log_growth == LogGrowthPolicy::Long
            && self.map.applied_index() < self.recovered_last_index
            && !self.is_disk_full()
        {
            return false;
        }
        let bound = self.affordable_log_bound().unwrap_or(least);
        self.is_log_near_bound(bound, least.min(bound)) && self.may_take_snapshot()
    }

    /// Whether the log nears `bound`, which has grown from `least`.
    fn is_log_near_bound(&self, bound: u64, least: u64) -> bool {
        let most =
            self.staggered_snapshot_threshold(snapshot_threshold_bytes(bound, self.raft.sends_snapshot()));
        // On a full disk a snapshot pays as soon as a segment may go.
        let most = if self.raft.is_disk_full() { least / 4 } else { most };
        let frames = self.config.log_bytes_max.saturating_add((bound - least).saturating_mul(2));
        let near = self.raft.raft_state_bytes() >= most || self.disk.log_bytes >= frames;
        // After a snapshot that found no room, keep retrying: nothing else shows that there is room again.
        near || self.snapshot.no_space
    }

    fn may_take_snapshot(&self) -> bool {
        let latest = self.snapshot.latest_index();
        // Until a written snapshot is recorded in the log, its entries are still here: another snapshot would compact no more.
        self.snapshot.may_begin_snapshot()
            && self.map.applied().index > latest
            && self.raft.snapshot_index() >= latest
    }

    fn compaction_needs_snapshot(&self) -> bool {
        let is_missing =
            |through| self.snapshot.latest_index() < through && through <= self.map.applied().index;
        !self.snapshot.is_writing_file && self.compaction.awaited_snapshot_index().is_some_and(is_missing)
    }

    /// Compacts a log without a bound, which ignores snapshots otherwise, if the latest one covers `through`.
    pub(super) fn compact_unbounded_log(&mut self, through: Index) {
        let covers =
            |latest: &SnapshotId| (through..=self.raft.durable_index()).contains(&latest.position.index);
        if let (None, Some(latest)) = (self.log_bound(), self.snapshot.latest.filter(covers)) {
            self.raft.snapshot_published(latest);
        }
    }

    pub(super) fn on_snapshot_written(
        &mut self,
        result: Result<SnapshotId, SnapshotError>,
        host: &mut impl ReplicaHost,
    ) {
        self.snapshot.is_writing_file = false;
        let no_space = matches!(result, Err(SnapshotError::NoSpace { .. }));
        // The log can do without the snapshot of a compaction. If it needs one, the next attempt reports the disk as full.
        let is_needed = self.snapshot.no_space
            || self.map.frozen().is_some()
            || self.compaction.awaited_snapshot_index().is_none();
        self.snapshot.no_space = no_space && is_needed;
        if self.snapshot.no_space {
            self.apply_log_bound();
        }
        self.maybe_drop_trailing_log();
        match result {
            Ok(snapshot) => {
                self.snapshot.frozen_image = None;
                // If nothing was applied since, the same file was written again.
                if let Some(spoiled) = self.snapshot.damaged.take()
                    && self.snapshot.latest == Some(spoiled)
                    && spoiled.position == snapshot.position
                {
                    self.snapshot.latest = Some(snapshot);
                    return;
                }
                // A leader's newer snapshot may have come in between.
                if snapshot.position.index <= self.snapshot.latest_index() {
                    sometimes!("a snapshot was overtaken by a newer one");
                    return;
                }
                self.snapshot.latest = Some(snapshot);
                self.snapshot.freed_ticks = FREED_TICKS;
                self.tables.on_snapshot_written();
                self.update_log_bound();
                // Without a bound the log is never compacted: the snapshot is only for other members to catch up.
                if self.log_bound().is_some() {
                    self.raft.snapshot_published(snapshot);
                }
            }
            Err(error) => {
                tracing::warn!(error = chain(&error), "no snapshot could be written; trying again");
                self.snapshot.retry_ticks = SNAPSHOT_RETRY_TICKS;
                self.abort_compaction(if no_space { Refusal::NoSpace } else { Refusal::Busy }, host);
            }
        }
    }

    /// On a full disk, drops the entries that are kept for followers, which can be sent a snapshot instead.
    pub(super) fn maybe_drop_trailing_log(&mut self) {
        if self.is_disk_full() {
            self.drop_trailing_log();
        }
    }

    /// Drops the entries that the snapshot covers: followers that need them get the snapshot.
    pub(super) fn drop_trailing_log(&mut self) {
        self.raft.release_trailing_log();
        self.evicted.drop_segments_through(self.raft.release_unneeded_evicted_entries());
    }

    /// Whether an empty log could start from a snapshot at `index`. Once configurations have disk ids, the snapshot's must have
    /// them too, or the receiver could mistake an earlier incarnation of its node id for itself.
    /// And once the cluster version allows tables, the snapshot's must too if a member needs them to load it.
    pub(super) fn snapshot_can_seed(&self, index: Index) -> bool {
        let version = self.configuration_at(index).cluster_version;
        let is_too_large = || {
            self.raft.newest_irrevocable_configuration().cluster_version.allows_tables()
                && !self.transfers.fits_all_memories(self.map.footprint())
        };
        (version.has_dynamic_membership()
            || self.raft.configuration().cluster_version.has_static_membership())
            && (version.allows_tables() || !is_too_large())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_snapshot_threshold_rises_during_a_transfer_and_does_not_overflow() {
        assert_eq!(
            [snapshot_threshold_bytes(8_000, false), snapshot_threshold_bytes(8_000, true)],
            [6_000, 12_000]
        );
        assert_eq!(snapshot_threshold_bytes(u64::MAX, true), u64::MAX);
    }
}
