//! From the tree to a table: when a map moves to tables, when its tree is frozen, and which snapshot a restart would begin from.
//!
//! A snapshot is *written* or installed, then *submitted* to the log, and *recorded* once that batch is durable. Only tables up to
//! the recorded snapshot may be merged or unlinked.

use std::collections::VecDeque;

use raftmap_storage::table::Table;
use raftmap_storage::types::Index;

use super::sizes::TableSizeLimits;
use super::{ReplicaView, Tables};
use crate::kv::{FrozenTree, StateMachine};
use crate::node::core::transfers::TableSource;
use crate::raft::{BatchNumber, TrailingLogLimits};

/// The map at each snapshot that matters.
#[derive(Debug)]
pub(super) struct Snapshots {
    /// The snapshot that is being written.
    writing: MapSummary,
    /// The newest snapshot, written or installed.
    latest: MapSummary,
    /// Its file holds all pairs, although the map has them in a table.
    is_latest_whole: bool,
    /// The snapshots whose records are on their way to the disk.
    submitted: VecDeque<(BatchNumber, MapSummary)>,
    /// The snapshot that a restart would begin from.
    recorded: MapSummary,
}

/// The map at the index of a snapshot.
#[derive(Clone, Copy, Debug)]
pub(super) struct MapSummary {
    pub(super) index: Index,
    pub(super) has_tables: bool,
    /// See [`StateMachine::bytes_after_full_merge`].
    pub(super) live_bytes: u64,
}

impl MapSummary {
    fn of(map: &StateMachine) -> Self {
        Self {
            index: map.applied_index(),
            has_tables: map.has_tables(),
            live_bytes: map.bytes_after_full_merge(),
        }
    }
}

impl Snapshots {
    pub(super) fn new(map: &StateMachine) -> Self {
        let recorded = MapSummary::of(map);
        Self {
            writing: recorded,
            latest: recorded,
            is_latest_whole: false,
            submitted: VecDeque::new(),
            recorded,
        }
    }

    pub(super) fn recorded(&self) -> MapSummary {
        self.recorded
    }

    /// Whether the newest snapshot has yet to be recorded.
    pub(super) fn awaits_record(&self) -> bool {
        self.latest.index > self.recorded.index
    }
}

impl Tables {
    /// Sets what the start has found: the bytes that the disk has for tables, and whether it has built a table from the snapshot.
    pub fn on_started(&mut self, capacity: Option<u64>, log_file_bytes: u64, has_built_table: bool) {
        self.set_capacity(capacity);
        self.disk.snapshot_capacity = capacity.map(|capacity| capacity.saturating_add(log_file_bytes));
        self.snapshots.is_latest_whole = has_built_table;
    }

    /// Whether the map has tables, or may move to them. That waits until no member needs a way back to 0.3.0.
    pub fn are_allowed(&self, map: &StateMachine, view: ReplicaView) -> bool {
        let version_allows = view.is_sole_member && view.protocol_allows_tables || view.cluster_allows_tables;
        map.has_tables() || self.move_threshold().is_some() && version_allows
    }

    /// The footprint above which a map in memory moves to tables. `None`: this node's settings keep it in memory.
    pub(super) fn move_threshold(&self) -> Option<u64> {
        let bytes = self.sizes().map_bytes;
        (self.config.max_raft_state.is_some() && bytes < u64::MAX).then_some(bytes)
    }

    /// Whether the next snapshot writes a table.
    #[inline]
    pub fn snapshot_flushes(&self, map: &StateMachine, view: ReplicaView) -> bool {
        map.has_tables() || self.is_move_due(map, view)
    }

    /// Whether a map in memory has outgrown it, and can move to tables.
    #[inline]
    pub fn is_move_due(&self, map: &StateMachine, view: ReplicaView) -> bool {
        !map.has_tables()
            && map.footprint() > self.sizes().map_bytes
            && self.are_allowed(map, view)
            && self.holds_first_table(map, view)
    }

    /// Whether the disk is large enough for the map to move to tables. On a smaller one no delete could ever free space.
    pub(super) fn holds_first_table(&self, map: &StateMachine, view: ReplicaView) -> bool {
        self.budget_or_unlimited(map, view).holds_map(map.bytes_after_full_merge())
    }

    /// Whether the disk has the pairs twice: in tables, and in the snapshot of a leader or of a map in memory.
    pub fn has_pairs_twice(&self) -> bool {
        self.snapshots.is_latest_whole && self.sizes().merges_enabled
    }

    /// Whether a snapshot may be slowed in favour of writes. A flush may not: applying would soon wait for it.
    pub fn may_throttle_snapshot(&self, map: &StateMachine) -> bool {
        !map.has_tables() && !self.is_handing_over()
    }

    /// The log's bound, which follows the tree. `None`: the map is in memory.
    #[inline]
    pub fn log_bound(&self, map: &StateMachine) -> Option<u64> {
        let configured = self.config.max_raft_state.unwrap_or(u64::MAX);
        map.has_tables().then(|| configured.min(self.sizes().log_bytes))
    }

    /// The compacted log to keep for followers. A snapshot's file without pairs says nothing about the cost of sending it.
    ///
    /// A member catches up only by the log after its last transfer. While its link outruns the writes, less than a map is written
    /// during that.
    pub fn trailing_log(&self, map: &StateMachine, view: ReplicaView) -> TrailingLogLimits {
        let TableSizeLimits { trailing_bytes, trailing_indexes: indexes, .. } = *self.sizes();
        let bytes = if !map.has_tables() {
            0
        } else if view.is_sending_file || view.is_streaming {
            let budget = self.budget_or_unlimited(map, view);
            let fitting = budget.trailing_log_bytes(self.sizes().log_bytes, view.log_file_bytes);
            map.bytes_after_full_merge().min(fitting).max(trailing_bytes)
        } else {
            trailing_bytes
        };
        TrailingLogLimits { bytes, indexes }
    }

    /// The size of the tree at which applying waits. On a full disk a restart must still be able to apply its log.
    pub fn tree_bytes_max(&self, map: &StateMachine, view: ReplicaView) -> u64 {
        let sizes = self.sizes();
        let usual = if map.has_tables() {
            sizes.tree_bytes + sizes.tree_bytes / 2
        } else {
            sizes.map_bytes.saturating_add(sizes.map_bytes / 8)
        };
        if view.is_disk_full {
            usual.saturating_add(self.config.sizes.tree_bytes.saturating_mul(3))
        } else {
            usual
        }
    }

    /// Whether applying waits until the tree is frozen. One that a snapshot was loaded into cannot be before its next entry.
    #[inline]
    pub fn apply_awaits_freeze(&self, map: &StateMachine, view: ReplicaView) -> bool {
        self.snapshot_flushes(map, view)
            && map.active_tree_memory_bytes() >= self.tree_bytes_max(map, view)
            && map.applied_index() > self.snapshots.latest.index
    }

    /// Whether entries can be applied to the map itself: they wait neither for a block nor for a freeze.
    #[inline]
    pub fn may_apply_in_place(&self, map: &StateMachine, view: ReplicaView) -> bool {
        !map.has_tables() && !self.apply_awaits_freeze(map, view)
    }

    /// Whether the tree has the size at which it is frozen.
    pub fn is_tree_full(&self, map: &StateMachine) -> bool {
        map.active_tree_memory_bytes() >= self.sizes().tree_bytes
    }

    /// Whether a map whose [snapshot flushes](Self::snapshot_flushes) needs one, however short the log is. A snapshot also writes all
    /// sessions and TTLs, so many lookups are a reason only if the log outweighs the latest snapshot's file.
    pub fn is_flush_due(&self, map: &StateMachine, log_outweighs_snapshot: bool) -> bool {
        let sizes = self.sizes();
        let live_bytes = self.snapshots.latest.live_bytes;
        let shrunk = live_bytes.saturating_sub(map.bytes_after_full_merge());
        !map.has_tables()
            || self.is_tree_full(map)
            || map.table_lookups_since_freeze() >= sizes.lookups_max && log_outweighs_snapshot
            || shrunk > (live_bytes / 8).max(sizes.slack_bytes)
            || self.has_pairs_twice()
    }

    /// Freezes the tree for the snapshot that is taken next.
    pub fn freeze(&self, map: &mut StateMachine) {
        if !map.has_tables() {
            sometimes!("a map moved to tables");
            tracing::info!(
                bytes = map.footprint(),
                "the map has outgrown its memory, and goes on in tables on disk"
            );
        }
        map.freeze();
    }

    /// Puts `table` in the place of the frozen tree, and returns that. `None`: a snapshot has replaced the map meanwhile.
    pub fn on_flushed(&mut self, map: &mut StateMachine, table: Table) -> Option<FrozenTree> {
        let frozen = map.replace_frozen(&table);
        match frozen {
            Some(_) => self.counters.flushes += 1,
            None => self.sweeps.retire(table),
        }
        frozen
    }

    /// A snapshot of `map` is taken.
    pub fn on_snapshot_taken(&mut self, map: &StateMachine) {
        self.snapshots.writing = MapSummary::of(map);
        self.has_files |= map.has_tables();
    }

    /// That snapshot is written, and is the newest.
    pub fn on_snapshot_written(&mut self) {
        self.snapshots.latest = self.snapshots.writing;
        self.snapshots.is_latest_whole = false;
    }

    /// A leader's snapshot has arrived as `map`, which may have a table of its own. That is obsolete if it has come too late.
    pub fn on_snapshot_received(&mut self, map: &StateMachine) {
        if map.has_tables() {
            self.has_files = true;
            self.sweeps.request();
        }
    }

    /// `map` has replaced the replica's. Its snapshot file has all pairs, unless it was streamed.
    pub fn on_snapshot_installed(&mut self, map: &StateMachine, is_streamed: bool) {
        self.snapshots.latest = MapSummary::of(map);
        self.snapshots.is_latest_whole = map.has_tables() && !is_streamed;
        self.intake.on_installed();
        if self.has_files {
            self.sweeps.on_map_replaced();
        }
    }

    /// This batch records the snapshot at `index`.
    pub fn on_snapshot_submitted(&mut self, batch: BatchNumber, index: Index) {
        let latest = self.snapshots.latest;
        if index == latest.index {
            self.snapshots.submitted.push_back((batch, latest));
        }
    }

    /// The log has synced all batches up to this one.
    #[inline]
    pub fn on_durable(&mut self, through: BatchNumber) {
        while let Some(&(batch, summary)) = self.snapshots.submitted.front()
            && batch <= through
        {
            self.snapshots.submitted.pop_front();
            self.snapshots.recorded = summary;
            self.merges.invalidate_plan();
            if self.has_files {
                self.sweeps.request();
            }
        }
    }

    /// The index of the recorded snapshot, if tables have its pairs.
    pub fn base(&self) -> Option<Index> {
        let recorded = self.snapshots.recorded;
        recorded.has_tables.then_some(recorded.index)
    }

    /// What a transfer of the latest snapshot, which is at `index`, reads besides its file. `None`: the map is in memory.
    pub fn transfer_source(&self, map: &StateMachine, index: Index) -> Option<TableSource> {
        let Snapshots { latest, is_latest_whole, .. } = self.snapshots;
        map.has_tables().then(|| TableSource {
            tables: tables_through(map, index).to_vec(),
            live_bytes: (latest.has_tables && !is_latest_whole).then_some(latest.live_bytes),
        })
    }
}

/// The tables that a snapshot at `index` needs.
pub(super) fn tables_through(map: &StateMachine, index: Index) -> &[Table] {
    let tables = map.tables();
    &tables[..tables.partition_point(|table| table.name().through <= index.0)]
}
