//! Decides when the changes in memory are written to a table, and tracks the snapshots that write them.
//!
//! A map starts in memory, where each snapshot writes all pairs to one file. Once the map outgrows its memory, or
//! [opens slowly](super::residence), it *moves* to [tables](crate::replica::tables) for good. From then on, a snapshot
//! freezes the tree and flushes it to a new table. The snapshot's own file then has no pairs.
//!
//! The methods here only decide and keep track. The replica calls them from `replica/machine/snapshots`, starts the jobs,
//! and reports each result to an `on_…` method. A `view` argument is a copy of facts about that replica. `self.sizes()`
//! are the size limits in effect: those of `self.config.sizes`, lowered to what the process and the disk allow.
//!
//! A snapshot passes through these stages:
//!
//! 1. It is *taken* from the map ([`Tables::on_snapshot_taken`]), and a job *writes* it
//!    ([`Tables::on_snapshot_written`]). Or it comes from a leader, and is *installed*
//!    ([`Tables::on_snapshot_installed`]).
//! 2. A note of the snapshot is *submitted* to the write-ahead log ([`Tables::on_snapshot_submitted`]).
//! 3. The snapshot is *recorded* once that note is durable ([`Tables::on_durable`]).
//!
//! A restart begins from the recorded snapshot, so only tables up to that snapshot may be merged or unlinked. For
//! example, while the snapshot at index 1500 is written but not yet recorded, it is the *latest* snapshot, and the one
//! at index 1000 is still the recorded snapshot. After a crash, the node would load the tables up to 1000, and replay
//! the log from there.
//!
//! Several methods request a [sweep](crate::replica::tables), to delete the tables that the recorded snapshot does not
//! need. Sizes of the map are either its *footprint*, which is what the quota counts, or its *live bytes*, the records
//! of a single table that would hold the whole map.

use std::collections::VecDeque;

use raftmap_storage::table::Table;
use raftmap_storage::types::Index;

use super::sizes::TableSizeLimits;
use super::{ReplicaView, Tables};
use crate::kv::{FrozenTree, StateMachine};
use crate::raft::{BatchNumber, TrailingLogLimits};
use crate::replica::transfers::TableSource;

/// The tree may exceed the size at which it is frozen by one part in this many, before applying entries pauses. Two
/// trees of that size, one active and one frozen, must fit into the memory that is set aside for trees.
const TREE_OVERSHOOT_DIVISOR: u64 = 2;

/// A map in memory may exceed the size at which it moves to tables by one part in this many, before applying entries
/// pauses.
const MAP_OVERSHOOT_DIVISOR: u64 = 8;

/// A flush is due once the map has shrunk by one part in this many since the latest snapshot.
const SHRINKAGE_DIVISOR: u64 = 8;

/// A map with a resident copy is flushed after this many times the usual lookups. Flushes and merges are most of what
/// its writes cost, and only the open after a crash repeats the lookups.
const RESIDENT_LOOKUPS_RATIO: u64 = 3;

/// A summary of the map for the snapshots at each stage.
#[derive(Debug)]
pub(super) struct Snapshots {
    /// The snapshot that is being written.
    writing: MapSummary,
    /// The latest snapshot, written or installed.
    latest: MapSummary,
    /// Whether the latest snapshot's file is *whole*, with all pairs in it, although the map has tables.
    ///
    /// For example, a leader with much memory sends its map as one file. This node has too little memory, so it copies
    /// the pairs to a table. The disk then holds them twice, until this node's next snapshot replaces the file.
    is_latest_whole: bool,
    /// The snapshots whose notes in the log are not durable yet, oldest first, each with the batch that has the note.
    submitted: VecDeque<(BatchNumber, MapSummary)>,
    /// The snapshot that a restart would begin from.
    recorded: MapSummary,
}

/// What is remembered of the map at the index of a snapshot.
#[derive(Clone, Copy, Debug)]
pub(super) struct MapSummary {
    /// The last log index that the snapshot covers.
    pub(super) index: Index,
    pub(super) has_tables: bool,
    /// The map's live bytes. See [`StateMachine::bytes_after_full_merge`].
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
    /// Starts with `map` as the recorded snapshot.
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

    /// Returns the summary of the snapshot that a restart would begin from.
    pub(super) fn recorded(&self) -> MapSummary {
        self.recorded
    }

    /// Returns whether the latest snapshot has yet to be recorded.
    pub(super) fn awaits_record(&self) -> bool {
        self.latest.index > self.recorded.index
    }
}

impl Tables {
    /// Records whether the node's start has copied a snapshot with all pairs to a table.
    pub fn on_started(&mut self, has_built_table: bool) {
        self.snapshots.is_latest_whole = has_built_table;
    }

    /// Returns whether the map has tables, or may move to them.
    pub fn are_allowed(&self, map: &StateMachine) -> bool {
        map.has_tables() || self.move_threshold().is_some()
    }

    /// Returns the size in bytes above which a map in memory moves to tables, or `None` if this node's settings keep
    /// the map in memory.
    pub(super) fn move_threshold(&self) -> Option<u64> {
        // Only a snapshot can write a table, and a node without a log bound takes no regular snapshots.
        let takes_snapshots = self.config.max_raft_state.is_some();
        let bytes = self.sizes().map_bytes;
        if takes_snapshots && bytes < u64::MAX { Some(bytes) } else { None }
    }

    /// Returns whether the next snapshot writes a table.
    #[inline]
    pub fn snapshot_flushes(&self, map: &StateMachine, view: ReplicaView) -> bool {
        map.has_tables() || self.is_move_due(map, view)
    }

    /// Returns whether the map is in memory and within its memory share, so that no rule for tables applies. Each write
    /// asks this first, because it needs no [`ReplicaView`].
    #[inline]
    pub fn are_unneeded(&self, map: &StateMachine) -> bool {
        !map.has_tables() && map.footprint() <= self.sizes().map_bytes && !self.opens_slowly(map)
    }

    /// Returns whether the map is in memory, has outgrown that memory or opens slowly, and can move to tables.
    #[inline]
    pub fn is_move_due(&self, map: &StateMachine, view: ReplicaView) -> bool {
        if self.are_unneeded(map) || map.has_tables() || !self.are_allowed(map) {
            return false;
        }

        // A map that fits waits for the end of its replay, so that it is written as a single table.
        if map.footprint() <= self.sizes().map_bytes {
            return view.has_replayed_log;
        }
        view.disk.holds_first_table(map.bytes_after_full_merge()) || self.must_try_move(map, view)
    }

    /// Returns whether a follower must begin its move to tables on any disk, because the others keep writing. The move
    /// may fail, but the frozen map then stops this node from applying entries before its memory ends.
    fn must_try_move(&self, map: &StateMachine, view: ReplicaView) -> bool {
        view.has_other_voter && !view.is_leader && map.footprint() >= self.tree_bytes_max(map, view)
    }

    /// Returns whether the disk holds all pairs twice: in tables, and in the snapshot file from which a table was
    /// built. The next snapshot frees that file. A read-only map takes no snapshot, and returns `false`.
    pub fn has_pairs_twice(&self) -> bool {
        self.snapshots.is_latest_whole && !self.sizes().is_read_only
    }

    /// Returns the [log bound](crate::replica::log_bound) of a map with tables, in bytes, or `None` if the map is in
    /// memory. The bound follows the size of the tree, because a restart applies the whole log to the tree.
    #[inline]
    pub fn log_bound(&self, map: &StateMachine) -> Option<u64> {
        let configured = self.config.max_raft_state.unwrap_or(u64::MAX);
        map.has_tables().then(|| configured.min(self.sizes().log_bytes))
    }

    /// Returns the limits of the [trailing log](crate::replica::machine::snapshots).
    ///
    /// The Raft core normally sizes that log by the snapshot's file, which is what a follower would otherwise be sent.
    /// For a map in memory that works, and the limit in bytes here is 0. With tables the file has no pairs, and is far
    /// smaller than a transfer, so this method supplies the size.
    pub fn trailing_log(&self, map: &StateMachine, view: ReplicaView) -> TrailingLogLimits {
        let TableSizeLimits { trailing_bytes, trailing_indexes: indexes, .. } = *self.sizes();
        let bytes = if !map.has_tables() {
            0
        } else if view.is_sending_file || view.is_streaming {
            // A snapshot is being sent, and its receiver will then need all entries that were written meanwhile. If its
            // link is faster than the writes, those entries are smaller than the map. So keep as much log as the map
            // has live bytes, as far as the disk allows, and at least the usual amount.
            let budget = self.budget_or_unlimited(map, view);
            let fitting = budget.trailing_log_bytes(self.sizes().log_bytes, view.disk.files.log_bytes);
            let bytes = map.bytes_after_full_merge().min(fitting);
            if view.is_streaming && bytes > trailing_bytes {
                sometimes!("more log was kept for the receiver of a stream");
            }
            bytes.max(trailing_bytes)
        } else {
            trailing_bytes
        };

        TrailingLogLimits { bytes, indexes }
    }

    /// Returns the size of the tree at which applying entries pauses until the tree is frozen.
    pub fn tree_bytes_max(&self, map: &StateMachine, view: ReplicaView) -> u64 {
        let sizes = self.sizes();
        let usual = if map.has_tables() {
            sizes.tree_bytes + sizes.tree_bytes / TREE_OVERSHOOT_DIVISOR
        } else {
            sizes.map_bytes.saturating_add(sizes.map_bytes / MAP_OVERSHOOT_DIVISOR)
        };

        if self.is_cramped(map, view) { usual.max(self.cramped_tree_bytes_max(map, view)) } else { usual }
    }

    /// Returns whether applying entries must pause until the tree is frozen.
    ///
    /// Only a snapshot at a new index can freeze the tree. So a tree that was just loaded from a snapshot takes one
    /// more entry, however large it is.
    #[inline]
    pub fn apply_awaits_freeze(&self, map: &StateMachine, view: ReplicaView) -> bool {
        self.snapshot_flushes(map, view)
            && map.active_tree_memory_bytes() >= self.tree_bytes_max(map, view)
            && map.applied_index() > self.snapshots.latest.index
    }

    /// Returns whether entries can be applied directly to the map, and not to a clone. That needs a map in memory
    /// or with a resident copy, whose writes never wait for the disk, and that does not wait for a freeze.
    #[inline]
    pub fn may_apply_in_place(&self, map: &StateMachine, view: ReplicaView) -> bool {
        (!map.has_tables() || map.has_resident_copy()) && !self.apply_awaits_freeze(map, view)
    }

    /// Returns whether the tree has reached the size at which it is frozen.
    pub fn is_tree_full(&self, map: &StateMachine) -> bool {
        map.active_tree_memory_bytes() >= self.sizes().tree_bytes
    }

    /// Returns whether a map whose [snapshot flushes](Self::snapshot_flushes) needs a snapshot, however short its log
    /// is. `log_outweighs_snapshot` tells whether the log is larger than the latest snapshot's file.
    pub fn is_flush_due(&self, map: &StateMachine, view: ReplicaView, log_outweighs_snapshot: bool) -> bool {
        // The map must move to tables, or the snapshot would free disk space.
        if !map.has_tables() || self.has_pairs_twice() || self.is_merging_flush_due(map, view) {
            return true;
        }
        self.are_changes_worth_a_flush(map, log_outweighs_snapshot) && !self.holds_changes(map, view)
    }

    /// Returns whether the changes in memory should be flushed, if the disk has the space.
    fn are_changes_worth_a_flush(&self, map: &StateMachine, log_outweighs_snapshot: bool) -> bool {
        if self.is_tree_full(map) {
            return true;
        }

        // Many writes have had to look up their keys in tables. A restart would replay those writes and repeat the
        // lookups, which a flush prevents. But each snapshot also rewrites all sessions and the TTLs in memory, so wait
        // until the log is larger than the snapshot's file.
        let sizes = self.sizes();
        let lookups_max =
            sizes.lookups_max * if map.has_resident_copy() { RESIDENT_LOOKUPS_RATIO } else { 1 };
        if map.table_lookups_since_freeze() >= lookups_max && log_outweighs_snapshot {
            return true;
        }

        // The map has shrunk. Deletes take little memory, so they may never fill the tree, but a merge can free their
        // pairs only after a flush. Less than `slack_bytes` is not worth a merge.
        let live_bytes = self.snapshots.latest.live_bytes;
        let shrunk_by = live_bytes.saturating_sub(map.bytes_after_full_merge());
        shrunk_by > (live_bytes / SHRINKAGE_DIVISOR).max(sizes.slack_bytes)
    }

    /// Freezes the tree for the snapshot that is taken next. The first freeze moves the map to tables.
    pub fn freeze(&self, map: &mut StateMachine) {
        if !map.has_tables() && self.keeps_copy_after_move(map) {
            sometimes!("a map moved to tables and kept a resident copy");
            tracing::debug!(
                bytes = map.footprint(),
                "the map moves to tables on disk, so that it opens faster"
            );
            return map.freeze_keeping_resident();
        }

        if !map.has_tables() {
            sometimes!("a map moved to tables");
            tracing::info!(
                bytes = map.footprint(),
                "the map has outgrown its memory, and goes on in tables on disk"
            );
        }
        map.freeze();
    }

    /// Puts `table` into the map in place of the frozen tree, and returns that tree for a job to free. Returns `None`
    /// if a leader's snapshot has replaced the map meanwhile, so that `table` is late.
    pub fn on_flushed(&mut self, map: &mut StateMachine, table: Table) -> Option<FrozenTree> {
        self.merges.end_merging_flush(false);
        let older = map.tables().to_vec();
        let Some(frozen) = map.replace_frozen(&table) else {
            self.sweeps.keep_late(table);
            return None;
        };
        self.counters.flushes += 1;

        // The files that a merging flush has replaced must stay until its snapshot is recorded.
        if table.name() != frozen.name() {
            self.counters.merges += 1;
            self.counters.merged_bytes += table.file_bytes();
            self.sweeps.on_tables_replaced(Index(table.name().through));
            for replaced in older {
                self.sweeps.retire(replaced);
            }
        }
        Some(frozen)
    }

    /// Records that a snapshot of `map` has been taken, and is about to be written.
    pub fn on_snapshot_taken(&mut self, map: &StateMachine) {
        self.snapshots.writing = MapSummary::of(map);
        // `has_files` tells whether the directory has had any table since the start. Without one, nothing needs a
        // sweep.
        self.has_files |= map.has_tables();
    }

    /// Records that the snapshot that was last taken has been written, and is the latest.
    pub fn on_snapshot_written(&mut self) {
        self.snapshots.latest = self.snapshots.writing;
        self.snapshots.is_latest_whole = false;
    }

    /// Records that the snapshot that was last taken could not be written.
    pub fn on_snapshot_failed(&mut self) {
        self.merges.end_merging_flush(true);
        self.sweeps.on_snapshot_failed();
        // The usual cause is a lack of space, so measure what is left.
        if self.has_files {
            self.sweeps.request();
        }
    }

    /// Records that a leader's snapshot has arrived, and was loaded as `map`. The snapshot may have brought a table. If
    /// it has come too late to be installed, a sweep must delete the obsolete files.
    pub fn on_snapshot_received(&mut self, map: &StateMachine) {
        if map.has_tables() {
            self.has_files = true;
            self.sweeps.request();
        }
    }

    /// Records that `map`, a leader's snapshot, has replaced the replica's map. `is_streamed` tells whether the pairs
    /// came straight from the leader's tables. If not, the snapshot's file has all pairs.
    pub fn on_snapshot_installed(&mut self, map: &StateMachine, is_streamed: bool) {
        debug_assert!(
            self.sizes().quick_open.is_none(),
            "a map that may keep a resident copy has no leader but itself"
        );
        self.snapshots.latest = MapSummary::of(map);
        self.snapshots.is_latest_whole = map.has_tables() && !is_streamed;

        // The member needs no more space for a snapshot, and a sweep must delete the tables of the old map.
        self.intake.on_installed();
        self.merges.end_merging_flush(false);
        if self.has_files {
            self.sweeps.on_tables_replaced(map.applied_index());
        }
    }

    /// Records that `batch`, which was submitted to the log, has the note of the snapshot at `index`.
    pub fn on_snapshot_submitted(&mut self, batch: BatchNumber, index: Index) {
        let latest = self.snapshots.latest;
        if index == latest.index {
            self.snapshots.submitted.push_back((batch, latest));
        }
    }

    /// Records that the log has synced all batches up to `through`. The snapshots that they note are then recorded.
    #[inline]
    pub fn on_durable(&mut self, through: BatchNumber) {
        while let Some(&(batch, summary)) = self.snapshots.submitted.front()
            && batch <= through
        {
            self.snapshots.submitted.pop_front();
            self.snapshots.recorded = summary;

            // The snapshot's tables may be merged from here on, and older tables may have become obsolete.
            self.merges.invalidate_plan();
            if self.has_files {
                self.sweeps.request();
            }
        }
    }

    /// Returns this member's *base*, the index after which it can take changes in place of a whole map. That is the
    /// index of the recorded snapshot, or `None` if that snapshot has no tables.
    pub fn base(&self) -> Option<Index> {
        let recorded = self.snapshots.recorded;
        recorded.has_tables.then_some(recorded.index)
    }

    /// Returns whether the map still has the tables of the latest snapshot. A merging flush replaces them before its own
    /// snapshot is written.
    pub fn can_send_latest(&self, map: &StateMachine) -> bool {
        let latest = self.snapshots.latest;
        !latest.has_tables || !tables_through(map, latest.index).is_empty()
    }

    /// Returns the tables that a transfer of the latest snapshot reads besides the snapshot's file. `index` is the
    /// index of that snapshot. Returns `None` if the map is in memory.
    pub fn transfer_source(&self, map: &StateMachine, index: Index) -> Option<TableSource> {
        if !map.has_tables() {
            return None;
        }

        let Snapshots { latest, is_latest_whole, .. } = self.snapshots;
        let are_pairs_only_in_tables = latest.has_tables && !is_latest_whole;
        Some(TableSource {
            tables: tables_through(map, index).to_vec(),
            live_bytes: are_pairs_only_in_tables.then_some(latest.live_bytes),
        })
    }
}

/// Returns the tables that a snapshot at `index` needs, oldest first.
pub(super) fn tables_through(map: &StateMachine, index: Index) -> &[Table] {
    let tables = map.tables();
    let count = tables.partition_point(|table| table.name().through <= index.0);
    &tables[..count]
}
