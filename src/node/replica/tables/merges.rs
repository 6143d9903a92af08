//! Which tables are merged, and when (size-tiered compaction).
//!
//! - A table is merged with all newer ones when these are three times its size. Tables whose keys do not overlap, as a load in key
//!   order leaves them, cost a read almost nothing, and wait until they are 24 times its size.
//! - All tables are merged when their records have one and a half times the bytes of those that are live, also on an idle node.
//!
//! Only tables up to the recorded snapshot are merged. A second merge may run beside a long one, on newer tables.

use std::ops::Range;

use raftmap_storage::table::{PairsOrTombstonesPart, Table, TableName, TombstonePolicy};
use raftmap_storage::types::{Entry, Index};

use crate::node::replica::{BackgroundJob, Replica, ReplicaHost};
use crate::node::tables::jobs::TableJob;
use crate::raft::RoleKind;

const MERGE_TIER_SIZE_RATIO: u64 = 3;
const DISJOINT_TABLES_MERGE_SIZE_RATIO: u64 = 24;
const RUNNING_MERGES_MAX: usize = 2;
/// The most bytes of the second merge, which keeps the tables few while the first runs.
const SECOND_CONCURRENT_MERGE_BYTES_MAX: u64 = 1 << 30;
/// Entries of this many bytes at once are a light load.
const LIGHT_WRITE_LOAD_BYTES: usize = 4 << 10;
/// Ticks between a failed merge and the next.
const MERGE_RETRY_TICKS: u32 = 100;

#[derive(Debug, Default)]
pub(in crate::node::replica) struct TableMerges {
    running: Vec<RunningTableMerge>,
    /// Nothing has changed since the last look at the tables.
    is_plan_current: bool,
    retry_ticks: u32,
    /// A merge of all tables is wanted, if it frees any bytes, once the snapshot at this index is recorded.
    full_merge_through: Option<Index>,
    /// The last wanted merge had no room, or has failed.
    pub(in crate::node::replica) full_merge_failed: bool,
}

#[derive(Clone, Copy, Debug)]
struct RunningTableMerge {
    name: TableName,
    /// The most bytes of its result.
    bytes: u64,
    /// The live bytes when it began.
    live_bytes: u64,
}

impl TableMerges {
    pub(super) fn invalidate_plan(&mut self) {
        self.is_plan_current = false;
    }

    pub(in crate::node::replica) fn tick(&mut self) {
        self.retry_ticks = self.retry_ticks.saturating_sub(1);
    }

    /// Whether no retry waits for ticks.
    pub(in crate::node::replica) fn has_no_retry_pending(&self) -> bool {
        self.retry_ticks == 0
    }

    pub(super) fn is_running(&self) -> bool {
        !self.running.is_empty()
    }

    pub(super) fn running_count(&self) -> usize {
        self.running.len()
    }

    /// Asks for a merge of all tables up to `index`.
    pub(in crate::node::replica) fn request_full_merge(&mut self, index: Index) {
        (self.full_merge_through, self.full_merge_failed) = (self.full_merge_through.max(Some(index)), false);
        self.invalidate_plan();
    }

    /// Whether that merge has neither ended nor been given up.
    pub(in crate::node::replica) fn is_full_merge_requested(&self) -> bool {
        self.full_merge_through.is_some()
    }
}

impl Replica {
    /// The tables that the recorded snapshot needs.
    fn tables_of_recorded_snapshot(&self) -> &[Table] {
        let tables = self.map.tables();
        &tables[..tables.partition_point(|table| table.name().through <= self.tables.recorded.index.0)]
    }

    /// The bytes of the records that a merge of all tables would drop.
    pub(super) fn superseded_bytes(&self) -> u64 {
        total_record_bytes(self.tables_of_recorded_snapshot()).saturating_sub(self.tables.recorded.live_bytes)
    }

    /// Whether the next table must wait, and so in the end the writers: merges have fallen behind.
    pub(in crate::node::replica) fn flush_waits_for_merges(&self) -> bool {
        let (tables, sizes, merges) = (self.map.tables(), &self.tables.sizes, &self.tables.merges);
        let is_outrun = |merge: &RunningTableMerge| {
            let live = merge.live_bytes.max(self.tables.recorded.live_bytes);
            let newer = &tables[tables.partition_point(|table| table.name().through <= merge.name.through)..];
            merge.name.after == 0 && total_record_bytes(newer) > live / 2 + 4 * sizes.slack_bytes
        };
        // Without room for a merge, deletes must still reach their tables.
        let most = if merges.is_running() { sizes.tables_max } else { 2 * sizes.tables_max };
        // Until a repair nothing is merged, and one more table may be needed to make room in the log.
        (tables.len() >= most || merges.running.iter().any(is_outrun)) && !self.awaits_repair()
    }

    /// Slows the running merges after a few small entries were applied. Their writers wait for each sync of the log, which would
    /// wait behind the merge's, and cannot outrun it.
    pub(in crate::node::replica) fn throttle_merges(&self, applied: &[Entry], host: &mut impl ReplicaHost) {
        let is_light =
            || applied.iter().map(|entry| entry.payload.len()).sum::<usize>() <= LIGHT_WRITE_LOAD_BYTES;
        if self.tables.merges.is_running() && !self.tables.merges.is_full_merge_requested() && is_light() {
            host.request_snapshot_or_merge_pause();
        }
    }

    pub(super) fn start_merges(&mut self, host: &mut impl ReplicaHost) {
        let (may_merge, merges) =
            (self.tables.sizes.merges_enabled && !self.awaits_repair(), &mut self.tables.merges);
        if !may_merge || merges.retry_ticks > 0 || std::mem::replace(&mut merges.is_plan_current, true) {
            return;
        }
        let recorded = self.tables.recorded;
        let is_wanted = self.tables.merges.full_merge_through.is_some_and(|index| index <= recorded.index);
        let superseded = self.superseded_bytes();
        // A leader stops writes for that, but a follower must merge while it still can.
        let is_pressed = self.soft_state.role != RoleKind::Leader && self.lacks_space_for_full_merge();
        let kept = if self.transfers.has_streams() { self.tombstone_bytes_in_oldest_table() } else { 0 };
        if kept > 0 {
            self.tables.schedule_unused_table_sweep();
        }
        let is_due = superseded.saturating_sub(kept)
            > recorded.live_bytes / 2 + self.tables.sizes.slack_bytes
            || is_pressed && superseded > recorded.live_bytes / 16
            || is_wanted && superseded > 0;
        let tombstones = if is_wanted { TombstonePolicy::DropAll } else { self.tombstones_to_keep() };
        let is_merging_all = self.tables.merges.running.iter().any(|merge| merge.name.after == 0);
        if is_due && !is_merging_all {
            // No other merge begins meanwhile, or there might always be one.
            if self.tables.merges.is_running()
                || self.start_merge(0..self.tables_of_recorded_snapshot().len(), tombstones, host)
            {
                return;
            }
        }
        if is_wanted && !is_merging_all {
            (self.tables.merges.full_merge_through, self.tables.merges.full_merge_failed) =
                (None, superseded > 0);
        }
        while self.tables.merges.running.len() < RUNNING_MERGES_MAX
            && let Some(range) = self.next_tier_to_merge()
            && self.start_merge(range, tombstones, host)
        {}
        // Nothing tells an idle node that its disk has room again.
        if !self.tables.merges.is_running()
            && (is_due || self.tables_of_recorded_snapshot().len() >= self.tables.sizes.tables_max)
        {
            self.tables.schedule_unused_table_sweep();
        }
    }

    fn tombstone_bytes_in_oldest_table(&self) -> u64 {
        self.map
            .tables()
            .first()
            .map_or(0, |oldest| oldest.record_bytes_of(PairsOrTombstonesPart::Tombstones))
    }

    /// A member that catches up needs the tombstones since it left, but less than this one needs its disk. One that is sent a
    /// stream needs those since its snapshot, or it would be sent the whole map again and again.
    fn tombstones_to_keep(&self) -> TombstonePolicy {
        let few = self.tables.recorded.live_bytes / 8 + self.tables.sizes.slack_bytes / 4;
        if self.is_sole_member() || self.lacks_space_for_full_merge() {
            TombstonePolicy::DropAll
        } else if self.tombstone_bytes_in_oldest_table() <= few || self.transfers.has_streams() {
            TombstonePolicy::KeepAll
        } else {
            TombstonePolicy::KeepRecent
        }
    }

    /// The tables of the next merge by size.
    fn next_tier_to_merge(&self) -> Option<Range<usize>> {
        let (tables, running) = (self.tables_of_recorded_snapshot(), &self.tables.merges.running);
        let busy_through = running.iter().map(|merge| merge.name.through).max().unwrap_or(0);
        let first = tables.partition_point(|table| table.name().through <= busy_through);
        let bytes_max = if running.is_empty() { u64::MAX } else { SECOND_CONCURRENT_MERGE_BYTES_MAX }
            .min(self.free_bytes_for_merges());
        let (count, most) = (self.map.tables().len(), self.tables.sizes.tables_max);
        let fitting = (first..tables.len().saturating_sub(1))
            .filter(|at| total_file_bytes(&tables[*at..]) <= bytes_max);
        let is_due = |at: &usize| {
            let (own, newer) = (tables[*at].file_bytes(), total_file_bytes(&tables[at + 1..]));
            // A small table before much larger ones is not worth rewriting them.
            let is_even = || {
                tables[at + 1..].iter().all(|table| table.file_bytes() <= own * (MERGE_TIER_SIZE_RATIO + 1))
            };
            newer >= own * DISJOINT_TABLES_MERGE_SIZE_RATIO && is_even()
                || newer >= own * MERGE_TIER_SIZE_RATIO
                    && (count >= most / 4 * 3 || three_key_ranges_overlap(&tables[*at..]))
        };
        let oldest =
            fitting.clone().find(is_due).or_else(|| fitting.clone().next_back().filter(|_| count >= most));
        oldest.map(|at| at..tables.len())
    }

    /// Returns `false` if the disk has no room for the result.
    fn start_merge(
        &mut self,
        range: Range<usize>,
        tombstones: TombstonePolicy,
        host: &mut impl ReplicaHost,
    ) -> bool {
        let (inputs, recorded) = (self.tables_of_recorded_snapshot()[range].to_vec(), self.tables.recorded);
        let Some((oldest, newest)) = inputs.first().zip(inputs.last()) else { return false };
        let name = TableName { after: oldest.name().after, through: newest.name().through };
        let mut bytes = total_file_bytes(&inputs);
        if name.after == 0 && name.through == recorded.index.0 && tombstones == TombstonePolicy::DropAll {
            bytes = bytes.min(super::space::table_file_bytes_for(recorded.live_bytes));
        }
        if bytes > self.free_bytes_for_merges() {
            sometimes!("a merge found no room on the disk");
            return false;
        }
        self.tables.merges.running.push(RunningTableMerge { name, bytes, live_bytes: recorded.live_bytes });
        host.start_job(BackgroundJob::Tables(TableJob::Merge {
            inputs,
            recorded_index: recorded.index.0,
            tombstones,
        }));
        true
    }

    /// The bytes that neither a table nor the result of a running merge takes.
    fn free_bytes_for_merges(&self) -> u64 {
        let promised: u64 = self.tables.merges.running.iter().map(|merge| merge.bytes).sum();
        let taken = self.table_bytes() + total_file_bytes(&self.tables.retired) + promised;
        self.tables.disk_space.0.map_or(u64::MAX, |room| room.saturating_sub(taken))
    }

    pub(super) fn on_merge_finished(
        &mut self,
        inputs: Vec<Table>,
        merged: Option<Table>,
        host: &mut impl ReplicaHost,
    ) {
        let through = inputs.last().map_or(0, |newest| newest.name().through);
        let merges = &mut self.tables.merges;
        let ended: Vec<_> = merges.running.extract_if(.., |merge| merge.name.through == through).collect();
        if ended.iter().any(|merge| merge.name.after == 0) {
            merges.full_merge_failed = merged.is_none();
            merges.full_merge_through.take_if(|wanted| wanted.0 <= through || merged.is_none());
        }
        merges.invalidate_plan();
        if let Some(merged) = merged {
            self.withdraw_lent_map(host);
            let replaced = self.map.replace_tables(&merged);
            if replaced.is_some() {
                sometimes!("tables were merged");
                self.counters.merges += 1;
                self.counters.merged_bytes += merged.file_bytes();
            }
            self.retire_tables(replaced.unwrap_or_else(|| vec![merged]));
        } else {
            (merges.retry_ticks, self.tables.wants_sweep) = (MERGE_RETRY_TICKS, true);
        }
        // After a snapshot has replaced the map, the inputs may have no other holder.
        let is_used =
            |input: &Table| self.map.tables().iter().chain(&self.tables.retired).any(|it| it.is(input));
        self.retire_tables(inputs.into_iter().filter(|input| !is_used(input)).collect::<Vec<_>>());
    }
}

fn total_file_bytes(tables: &[Table]) -> u64 {
    tables.iter().map(Table::file_bytes).sum()
}

fn total_record_bytes(tables: &[Table]) -> u64 {
    tables.iter().map(Table::record_bytes).sum()
}

/// Whether some key lies within the key ranges of three of these tables.
fn three_key_ranges_overlap(tables: &[Table]) -> bool {
    let ranges: Vec<_> = tables
        .iter()
        .flat_map(|table| {
            [PairsOrTombstonesPart::Pairs, PairsOrTombstonesPart::Tombstones]
                .map(|part| table.key_range(part))
        })
        .flatten()
        .collect();
    ranges
        .iter()
        .any(|(key, _)| ranges.iter().filter(|(first, last)| first <= key && key <= last).count() >= 3)
}
