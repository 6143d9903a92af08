//! The life of a large map's tables: when the tree is frozen, which snapshot is recorded, and when replaced tables are unlinked and
//! closed. [`merges`](self::merges) decides what is merged, and [`space`](self::space) what the disk has room for.

mod merges;
pub(super) mod repair;
pub(super) mod repair_requests;
pub(super) mod scrub;
mod space;
pub(super) mod status;

use std::collections::VecDeque;
use std::time::Duration;

use raftmap_storage::table::Table;
use raftmap_storage::types::Index;

use self::merges::TableMerges;
use super::{BackgroundJob, IDLE_SLEEP_TICKS_MAX, Replica, ReplicaHost};
use crate::kv::StateMachine;
use crate::node::tables::jobs::{TableEvent, TableJob};
use crate::node::tables::sizes::TableSizeLimits;
use crate::raft::BatchNumber;

/// What a replica knows of its tables, besides the map's layers.
#[derive(Debug)]
pub(super) struct TableState {
    pub(super) sizes: TableSizeLimits,
    /// The memory that the sizes were last derived from.
    memory: Option<u64>,
    /// The newest snapshot, written or installed.
    latest: MapSummaryAtSnapshot,
    /// It holds all pairs, although the map has them in a table.
    has_whole_snapshot: bool,
    /// The snapshots whose records are on their way to the disk.
    submitted: VecDeque<(BatchNumber, MapSummaryAtSnapshot)>,
    /// The snapshot that a restart would begin from.
    pub(super) recorded: MapSummaryAtSnapshot,
    /// The map as of the snapshot that is being written.
    writing: MapSummaryAtSnapshot,
    pub(super) merges: TableMerges,
    /// The tables of snapshots that came too late to be installed. Once the recorded snapshot reaches one, a sweep takes it for
    /// the replacement of the tables within its range, so the map must too.
    late_tables: Vec<Table>,
    /// Replaced tables, until no reader holds them. Closing one can take long, so a job does that.
    pub(super) retired: Vec<Table>,
    /// Since when writes have waited for their space.
    pub(super) retired_awaited_since: Option<Duration>,
    /// Whether the directory has had tables since the start.
    has_files: bool,
    pub(super) wants_sweep: bool,
    pub(super) is_sweeping: bool,
    /// Ticks until a sweep that nothing else may start: the last one has left tables, or has found no room for a merge.
    pub(super) ticks_until_sweep: Option<u32>,
    /// The bytes that the disk has for tables, if known, and when that was measured.
    pub(super) disk_space: (Option<u64>, Duration),
}

/// The map at the index of a snapshot.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct MapSummaryAtSnapshot {
    pub(super) index: Index,
    has_tables: bool,
    /// See [`StateMachine::bytes_if_merged_into_one_table`].
    pub(super) live_bytes: u64,
}

impl MapSummaryAtSnapshot {
    fn of(map: &StateMachine) -> Self {
        Self {
            index: map.applied_index(),
            has_tables: map.has_tables(),
            live_bytes: map.bytes_if_merged_into_one_table(),
        }
    }
}

impl TableState {
    /// `map` is at the recorded snapshot.
    pub(super) fn new(sizes: TableSizeLimits, map: &StateMachine) -> Self {
        let recorded = MapSummaryAtSnapshot::of(map);
        Self {
            sizes,
            memory: None,
            latest: recorded,
            has_whole_snapshot: false,
            submitted: VecDeque::new(),
            recorded,
            writing: recorded,
            merges: TableMerges::default(),
            late_tables: Vec::new(),
            retired: Vec::new(),
            retired_awaited_since: None,
            has_files: map.has_tables(),
            wants_sweep: false,
            is_sweeping: false,
            ticks_until_sweep: None,
            disk_space: (None, Duration::ZERO),
        }
    }

    /// Whether the newest snapshot has yet to be recorded.
    pub(super) fn awaits_snapshot_record(&self) -> bool {
        self.latest.index > self.recorded.index
    }

    /// A snapshot of `map` is taken.
    pub(super) fn on_snapshot_taken(&mut self, map: &StateMachine) {
        self.writing = MapSummaryAtSnapshot::of(map);
        self.has_files |= map.has_tables();
    }

    /// That snapshot is written, and is the newest.
    pub(super) fn on_snapshot_written(&mut self) {
        (self.latest, self.has_whole_snapshot) = (self.writing, false);
    }

    /// A leader's snapshot has arrived as `map`, which may have a table of its own. That is obsolete if it has come too late.
    pub(super) fn on_snapshot_received_before_install(&mut self, map: &StateMachine) {
        self.has_files |= map.has_tables();
        self.wants_sweep |= map.has_tables();
    }

    /// `map` has replaced the replica's. Its snapshot file has all pairs, unless it was streamed.
    pub(super) fn on_snapshot_installed(&mut self, map: &StateMachine, is_streamed: bool) {
        (self.latest, self.has_whole_snapshot) =
            (MapSummaryAtSnapshot::of(map), map.has_tables() && !is_streamed);
    }

    /// `map` has arrived, and is not installed.
    pub(super) fn on_received_snapshot_discarded(&mut self, map: &StateMachine) {
        self.late_tables.extend_from_slice(map.tables());
    }

    /// The index of the recorded snapshot, if tables have its pairs.
    pub(super) fn recorded_snapshot_index_if_in_tables(&self) -> Option<Index> {
        self.recorded.has_tables.then_some(self.recorded.index)
    }

    /// The live bytes of the newest snapshot, if its file has no pairs.
    pub(super) fn latest_live_bytes_if_in_tables(&self) -> Option<u64> {
        (self.latest.has_tables && !self.has_whole_snapshot).then_some(self.latest.live_bytes)
    }

    /// This batch records the snapshot at `index`.
    pub(super) fn on_snapshot_record_submitted(&mut self, number: BatchNumber, index: Index) {
        if index == self.latest.index {
            self.submitted.push_back((number, self.latest));
        }
    }

    #[inline]
    pub(super) fn on_batch_durable(&mut self, through: BatchNumber) {
        while let Some((_, covered)) =
            self.submitted.front().copied().filter(|(number, _)| *number <= through)
        {
            self.submitted.pop_front();
            self.wants_sweep |= self.has_files;
            self.recorded = covered;
            self.merges.invalidate_plan();
        }
    }

    pub(super) fn schedule_unused_table_sweep(&mut self) {
        self.ticks_until_sweep.get_or_insert(IDLE_SLEEP_TICKS_MAX);
    }

    pub(super) fn tick(&mut self) {
        self.merges.tick();
        self.wants_sweep |= self.ticks_until_sweep.take_if(|ticks| *ticks <= 1).is_some();
        self.ticks_until_sweep = self.ticks_until_sweep.map(|ticks| ticks - 1);
    }

    /// Follows the node's memory limit.
    pub(super) fn set_memory_limit(&mut self, memory: Option<u64>) {
        if self.sizes.follows_memory
            && memory.is_some()
            && std::mem::replace(&mut self.memory, memory) != memory
        {
            let sizes =
                TableSizeLimits { readers: self.sizes.readers, ..TableSizeLimits::for_memory(memory) };
            self.wants_sweep |= self.has_files && sizes != self.sizes;
            self.sizes = sizes;
        }
    }
}

impl Replica {
    /// Sets what the start has found: the bytes that the disk has for tables, and whether it has built a table from the snapshot.
    pub fn set_initial_table_state(&mut self, room: Option<u64>, is_built: bool) {
        (self.tables.disk_space.0, self.tables.has_whole_snapshot) = (room, is_built);
    }

    pub(super) fn is_sole_member(&self) -> bool {
        self.raft.configuration().members_and_leaving_voters().count() == 1
    }

    /// Whether the map has tables, or may move to them. That waits until no member needs a way back to 0.3.0.
    pub(super) fn may_have_tables(&self) -> bool {
        let is_allowed = || {
            self.is_sole_member() && self.raft.max_protocol().has_tables()
                || self.raft.newest_irrevocable_configuration().cluster_version.has_tables()
        };
        self.map.has_tables()
            || self.config.max_raft_state.is_some() && self.tables.sizes.map_bytes < u64::MAX && is_allowed()
    }

    /// Whether the next snapshot writes a table.
    #[inline]
    pub(super) fn next_snapshot_writes_table(&self) -> bool {
        let footprint = self.map.footprint();
        self.map.has_tables()
            || footprint > self.tables.sizes.map_bytes
                && self.may_have_tables()
                && self.has_space_for_first_table()
    }

    /// The size of the tree at which applying waits. On a full disk a restart must still be able to apply its log.
    pub(super) fn memtable_bytes_that_stall_apply(&self) -> u64 {
        let TableSizeLimits { map_bytes, tree_bytes, .. } = self.tables.sizes;
        let usual = if self.map.has_tables() {
            tree_bytes + tree_bytes / 2
        } else {
            map_bytes.saturating_add(map_bytes / 8)
        };
        if self.is_disk_full() { usual.saturating_add(tree_bytes.saturating_mul(3)) } else { usual }
    }

    /// Whether applying waits until the tree is frozen. One that a snapshot was loaded into cannot be before its next entry.
    #[inline]
    pub(super) fn apply_waits_for_memtable_freeze(&self) -> bool {
        self.next_snapshot_writes_table()
            && self.map.active_tree_memory_bytes() >= self.memtable_bytes_that_stall_apply()
            && self.map.applied_index() > self.tables.latest.index
    }

    /// Whether the map needs a snapshot, however short the log is.
    pub(super) fn is_flush_due(&self) -> bool {
        let (sizes, latest) = (&self.tables.sizes, self.tables.latest);
        let shrunk = latest.live_bytes.saturating_sub(self.map.bytes_if_merged_into_one_table());
        // A snapshot also writes all sessions and TTLs, which is worth it only after as much log.
        let outweighs_snapshot = self.raft.raft_state_bytes() > self.snapshot.latest_bytes();
        !self.map.has_tables()
            || self.map.active_tree_memory_bytes() >= sizes.tree_bytes
            || self.map.table_lookups_since_freeze() >= sizes.lookups_max && outweighs_snapshot
            || shrunk > (latest.live_bytes / 8).max(sizes.slack_bytes)
            // The snapshot of a leader or of a map in memory takes the space of the pairs a second time.
            || self.tables.has_whole_snapshot && sizes.merges_enabled
    }

    /// Freezes the tree for the snapshot that is taken next.
    pub(super) fn freeze_memtable(&mut self, host: &mut impl ReplicaHost) {
        if !self.map.has_tables() {
            sometimes!("a map moved to tables");
            tracing::info!(
                bytes = self.map.footprint(),
                "the map has outgrown its memory, and goes on in tables on disk"
            );
        }
        self.withdraw_lent_map(host);
        self.map.freeze();
    }

    pub(super) fn on_table_event(&mut self, now: Duration, event: TableEvent, host: &mut impl ReplicaHost) {
        match event {
            TableEvent::Flushed(table) => self.on_table_flushed(table, host),
            TableEvent::Applied(result) => self.backlog.on_job_finished(result),
            TableEvent::Read(ticket, result) => self.on_cold_read_finished(now, ticket, result, host),
            TableEvent::GrowthMeasured(ticket, result) => {
                self.on_cold_quota_check_finished(now, ticket, result, host)
            }
            TableEvent::Merged(inputs, merged) => self.on_merge_finished(inputs, merged, host),
            TableEvent::Scrubbed(result) => self.on_scrub_step_finished(result, host),
            TableEvent::Damaged(damage, result) => {
                match damage.is_missing {
                    true => _ = self.record_damage_if_table_is_live(damage, host),
                    false => self.on_needed_block_damaged(damage, host),
                }
                result.into_iter().for_each(|result| self.on_table_event(now, *result, host));
            }
            TableEvent::Swept { disk_space, is_complete } => {
                if !is_complete {
                    self.tables.schedule_unused_table_sweep();
                }
                (self.tables.is_sweeping, self.tables.disk_space) = (false, (disk_space, now));
                self.tables.merges.invalidate_plan();
                self.update_quota();
                self.broadcast_table_report_if_changed(host);
            }
        }
    }

    fn on_table_flushed(&mut self, table: Table, host: &mut impl ReplicaHost) {
        // Or the end of the loan would free the tree on this thread.
        self.withdraw_lent_map(host);
        let Some(frozen) = self.map.replace_frozen(&table) else { return self.retire_tables([table]) };
        self.snapshot.on_memtable_flushed();
        self.counters.tables_written += 1;
        self.read_snapshots.on_frozen_tree_written(&frozen, &self.map, self.tables.sizes.held_tree_bytes);
        host.start_job(BackgroundJob::Tables(TableJob::DropTree(frozen)));
    }

    pub(super) fn retire_tables(&mut self, tables: impl IntoIterator<Item = Table>) {
        for table in tables {
            // Two clones in the list would each wait for the other.
            if !self.tables.retired.iter().any(|retired| retired.is(&table)) {
                self.tables.retired.push(table);
                self.tables.wants_sweep = true;
            }
        }
    }

    /// Starts the merges and the sweep that are due.
    #[inline]
    pub(super) fn start_table_maintenance(&mut self, host: &mut impl ReplicaHost) {
        if self.tables.has_files || self.tables.wants_sweep {
            self.update_repair_state(host);
            self.adopt_tables_of_late_received_snapshots(host);
            self.maybe_sweep_unused_tables(host);
            self.start_merges(host);
        }
    }

    fn adopt_tables_of_late_received_snapshots(&mut self, host: &mut impl ReplicaHost) {
        let recorded = self.tables.recorded.index.0;
        while let Some(at) = self.tables.late_tables.iter().position(|table| table.name().through <= recorded)
        {
            let table = self.tables.late_tables.swap_remove(at);
            self.withdraw_lent_map(host);
            let replaced = self.map.replace_tables(&table);
            self.retire_tables(replaced.unwrap_or_else(|| vec![table]));
        }
    }

    fn maybe_sweep_unused_tables(&mut self, host: &mut impl ReplicaHost) {
        let held = |tables: &TableState| tables.retired.iter().filter(|table| table.is_shared()).count();
        if held(&self.tables) > self.tables.sizes.tables_max && self.read_snapshots.release_oldest() {
            sometimes!("a read snapshot held too many tables");
        }
        let tables = &mut self.tables;
        if tables.is_sweeping || !tables.wants_sweep && held(tables) == tables.retired.len() {
            return;
        }
        let retired = tables.retired.extract_if(.., |table| !table.is_shared()).collect();
        tables.retired_awaited_since.take_if(|_| tables.retired.is_empty());
        let (MapSummaryAtSnapshot { index, has_tables, .. }, cache_bytes) =
            (tables.recorded, tables.sizes.cache_bytes);
        host.start_job(BackgroundJob::Tables(TableJob::Sweep {
            recorded_index: index.0,
            needs_tables: has_tables,
            retired,
            cache_bytes,
        }));
        (tables.wants_sweep, tables.is_sweeping) = (false, true);
    }

    /// The bytes of the table files.
    pub(super) fn table_bytes(&self) -> u64 {
        self.map.tables().iter().map(Table::file_bytes).sum()
    }
}
