//! Which tables are merged, and when (size-tiered compaction).
//!
//! - A table is merged with all newer ones when these are three times its size. Tables whose keys do not overlap, as a load in key
//!   order leaves them, cost a read almost nothing, and wait until they are 24 times its size.
//! - All tables are merged when the [plan](super::plan) finds enough superseded records, also on an idle node.
//!
//! Only tables up to the recorded snapshot are merged. A second merge may run beside a long one, on newer tables.

use raftmap_storage::table::{KeySpace, Table, TableName, TombstonePolicy};
use raftmap_storage::types::{Entry, Index};

use super::budget::DiskBudget;
use super::flushes::tables_through;
use super::jobs::TableJob;
use super::plan::{Contents, FullMerge, Urgency};
use super::{ReplicaView, Tables, record_bytes, unpacked_bytes};
use crate::kv::StateMachine;
use crate::node::core::backoff::Backoff;

const MERGE_TIER_SIZE_RATIO: u64 = 3;
const DISJOINT_TABLES_MERGE_SIZE_RATIO: u64 = 24;
const RUNNING_MERGES_MAX: usize = 2;
/// The most bytes of the second merge, which keeps the tables few while the first runs.
const SECOND_CONCURRENT_MERGE_BYTES_MAX: u64 = 1 << 30;
/// Entries of this many bytes at once are a light load.
const LIGHT_WRITE_LOAD_BYTES: usize = 4 << 10;

#[derive(Debug, Default)]
pub(super) struct Merges {
    running: Vec<RunningMerge>,
    /// Nothing has changed since the last look at the tables.
    is_plan_current: bool,
    /// The merges that have failed since the last one that succeeded.
    failures: Backoff,
    /// A merge of all tables is wanted, if it frees any bytes, once the snapshot at this index is recorded.
    full_merge_through: Option<Index>,
    /// The last wanted merge had no room, or has failed.
    full_merge_failed: bool,
    /// A write has lacked the space that a merge of all tables frees, and no such merge has succeeded since.
    write_lacks_space: bool,
}

#[derive(Clone, Copy, Debug)]
struct RunningMerge {
    name: TableName,
    /// The most bytes of its result.
    bytes: u64,
    /// The most bytes of records that the plan has left in its result.
    record_bytes: u64,
    /// The live bytes when it began.
    live_bytes: u64,
}

impl RunningMerge {
    /// Whether it begins with the oldest table.
    fn is_full(&self) -> bool {
        self.name.after == 0
    }
}

impl Merges {
    pub(super) fn invalidate_plan(&mut self) {
        self.is_plan_current = false;
    }

    pub(super) fn tick(&mut self) {
        self.failures.tick();
    }

    pub(super) fn has_retry_pending(&self) -> bool {
        self.failures.is_pausing()
    }

    pub(super) fn on_write_lacks_space(&mut self) {
        self.write_lacks_space = true;
        self.invalidate_plan();
    }

    pub(super) fn is_running(&self) -> bool {
        !self.running.is_empty()
    }

    /// For each running merge, the last index of its tables and the most bytes of its result.
    pub(super) fn promised_sizes(&self) -> impl Iterator<Item = (u64, u64)> {
        self.running.iter().map(|merge| (merge.name.through, merge.bytes))
    }

    pub(super) fn running_count(&self) -> usize {
        self.running.len()
    }
}

impl Tables {
    /// Whether a compaction also merges all tables: if an operator has asked for it, or they [are bloated](Self::are_bloated).
    pub fn compaction_merges(&self, map: &StateMachine, is_asked: bool, map_bytes: u64) -> bool {
        is_asked && map.has_tables() || self.are_bloated(map, map_bytes)
    }

    /// Whether the tables are far larger than a map of `map_bytes`: merges were cut short, as by a program with short runs.
    pub fn are_bloated(&self, map: &StateMachine, map_bytes: u64) -> bool {
        unpacked_bytes(map.tables()) > 3 * map_bytes + self.sizes().slack_bytes
    }

    /// Asks for a merge of all tables up to `index`. Does nothing for a map in memory.
    pub fn request_full_merge(&mut self, map: &StateMachine, index: Index) {
        if map.has_tables() {
            self.merges.full_merge_through = self.merges.full_merge_through.max(Some(index));
            self.merges.full_merge_failed = false;
            self.merges.invalidate_plan();
        }
    }

    /// Whether that merge has ended or was given up, and the tables that it has replaced are swept.
    pub fn is_full_merge_over(&self) -> bool {
        self.merges.full_merge_through.is_none() && !self.sweeps.is_pending()
    }

    /// Whether the last such merge had no room, or has failed.
    pub fn has_full_merge_failed(&self) -> bool {
        self.merges.full_merge_failed
    }

    /// The tables that the recorded snapshot needs.
    pub(super) fn recorded_tables<'a>(&self, map: &'a StateMachine) -> &'a [Table] {
        tables_through(map, self.snapshots.recorded().index)
    }

    /// What the tables of the recorded snapshot hold.
    pub(super) fn contents(&self, map: &StateMachine) -> Contents {
        Contents::of(self.recorded_tables(map), self.snapshots.recorded().live_bytes)
    }

    /// Plans a merge of all tables, for the moment when the running jobs have ended.
    fn plan_full_merge(&self, map: &StateMachine, view: ReplicaView, urgency: Urgency) -> FullMerge {
        let budget = self.budget_or_unlimited(map, view);
        let replaced = if self.sweeps.is_pinned() { budget.replaced } else { 0 };
        DiskBudget { replaced, ..budget.settled() }.plan_full_merge(self.contents(map), urgency, view)
    }

    /// The bytes of records that a merge of all tables drops once the disk is low. 0 if no such merge would begin, or the last
    /// merge has failed.
    pub fn reclaimable_bytes(&self, map: &StateMachine, view: ReplicaView) -> u64 {
        let merge = self.plan_full_merge(map, view, Urgency::LowDisk);
        if merge.is_due && merge.fits && !self.merges.failures.has_attempts() {
            merge.dropped_bytes
        } else {
            0
        }
    }

    /// An estimate of the disk space that the [reclaimable](Self::reclaimable_bytes) records take.
    pub fn reclaimable_file_bytes(&self, map: &StateMachine, view: ReplicaView) -> u64 {
        self.contents(map).file_bytes_of(self.reclaimable_bytes(map, view))
    }

    /// Whether the next table must wait, and so in the end the writers: merges have fallen behind, or one must make room first.
    pub fn flush_awaits_merges(&self, map: &StateMachine, view: ReplicaView) -> bool {
        let tables = map.tables();
        let sizes = self.sizes();
        let is_outrun = |merge: &RunningMerge| {
            let live = merge.live_bytes.max(self.snapshots.recorded().live_bytes);
            let newer = &tables[tables.partition_point(|table| table.name().through <= merge.name.through)..];
            // Runs that are killed never finish a merge, but each adds less than half the map beside it.
            let is_overdue = || {
                self.run.has_inherited(merge.name.through)
                    && self.contents(map).superseded > live + 4 * sizes.slack_bytes
            };
            merge.is_full() && (record_bytes(newer) > live / 2 + 4 * sizes.slack_bytes || is_overdue())
        };
        // Without room for a merge, deletes must still reach their tables.
        let most = if self.merges.is_running() { sizes.tables_max } else { 2 * sizes.tables_max };
        // Until a repair nothing is merged, and one more table may be needed to make room in the log.
        (tables.len() >= most
            || self.merges.running.iter().any(is_outrun)
            || self.flush_awaits_space(map, view))
            && !self.awaits_repair()
    }

    /// A flush waits for merges. The tree's growth alone may have made one due.
    pub fn on_flush_delayed(&mut self) {
        self.merges.invalidate_plan();
    }

    /// Whether the running merges are slowed after these entries: they are few and small. Their writers wait for each sync of the
    /// log, which would wait behind the merge's, and cannot outrun it.
    pub fn should_throttle_merges(&self, applied: &[Entry]) -> bool {
        self.merges.is_running()
            && self.merges.full_merge_through.is_none()
            && !self.is_handing_over()
            && applied.iter().map(|entry| entry.payload.len()).sum::<usize>() <= LIGHT_WRITE_LOAD_BYTES
    }

    pub(super) fn next_merges(&mut self, map: &StateMachine, view: ReplicaView) -> Vec<TableJob> {
        let may_merge = self.sizes().merges_enabled && !self.awaits_repair() && !self.is_deferring_work();
        if !may_merge || self.merges.has_retry_pending() || self.merges.is_plan_current {
            return Vec::new();
        }
        self.merges.is_plan_current = true;

        let urgency = self.urgency(map, view);
        let full = self.plan_full_merge(map, view, urgency);
        if !self.merges.running.iter().any(RunningMerge::is_full) {
            if full.is_due && (full.fits || self.sweeps.will_free_space()) {
                return Vec::from_iter(self.begin_full_merge(map, view, full));
            }
            self.merges.write_lacks_space = false;
            if urgency == Urgency::Requested {
                self.merges.full_merge_through = None;
                self.merges.full_merge_failed = full.is_due;
            }
        }

        let mut jobs = Vec::new();
        while self.merges.running.len() < RUNNING_MERGES_MAX
            && let Some(tier) = self.next_tier(map, view)
        {
            jobs.extend(self.begin_merge(tier, full.tombstones, unpacked_bytes(tier), record_bytes(tier)));
        }

        // No input tells an idle node that its disk has space again, or that a stream's receiver has caught up.
        let lacks_space = full.is_due || self.recorded_tables(map).len() >= self.sizes().tables_max;
        if lacks_space && !self.merges.is_running() {
            sometimes!("a merge found no room on the disk");
            self.sweeps.schedule();
        } else if view.is_streaming && full.dropped_bytes < self.contents(map).superseded {
            self.sweeps.schedule();
        }
        jobs
    }

    fn urgency(&self, map: &StateMachine, view: ReplicaView) -> Urgency {
        if self.merges.full_merge_through.is_some_and(|index| index <= self.snapshots.recorded().index) {
            Urgency::Requested
        } else if self.merges.write_lacks_space || self.is_low_on_space(map, view) {
            Urgency::LowDisk
        } else {
            Urgency::Usual { slack_bytes: self.sizes().slack_bytes }
        }
    }

    /// Begins the planned merge of all tables. `None`: it waits for a job, whose end calls for the next plan. No other merge may
    /// begin meanwhile, or there might always be one.
    fn begin_full_merge(
        &mut self,
        map: &StateMachine,
        view: ReplicaView,
        full: FullMerge,
    ) -> Option<TableJob> {
        let delays_flush = full.output_bytes > self.budget_or_unlimited(map, view).free_beside_flush();
        if self.merges.is_running() || delays_flush && self.sweeps.will_free_space() {
            return None;
        }

        let all = self.recorded_tables(map);
        self.begin_merge(all, full.tombstones, full.output_bytes, record_bytes(all) - full.dropped_bytes)
    }

    /// The tables of the next merge by size.
    fn next_tier<'a>(&self, map: &'a StateMachine, view: ReplicaView) -> Option<&'a [Table]> {
        let tables = self.recorded_tables(map);
        let busy_through = self.merges.running.iter().map(|merge| merge.name.through).max().unwrap_or(0);
        let first = tables.partition_point(|table| table.name().through <= busy_through);
        let bound = if self.merges.is_running() { SECOND_CONCURRENT_MERGE_BYTES_MAX } else { u64::MAX };
        let bytes_max = bound.min(self.budget_or_unlimited(map, view).free_beside_flush());
        let count = map.tables().len();
        let most = self.sizes().tables_max;
        let tiers = (first..tables.len().saturating_sub(1)).map(|at| &tables[at..]);
        let mut fitting = tiers.filter(|tier| unpacked_bytes(tier) <= bytes_max);
        let due = fitting.clone().find(|tier| is_tier_due(tier, count >= most / 4 * 3));
        if due.is_none() && count >= most { fitting.next_back() } else { due }
    }

    /// Begins a merge whose result has at most `bytes` on the disk, and `record_bytes` of records. `None`: there are no inputs.
    fn begin_merge(
        &mut self,
        inputs: &[Table],
        tombstones: TombstonePolicy,
        bytes: u64,
        record_bytes: u64,
    ) -> Option<TableJob> {
        let recorded = self.snapshots.recorded();
        let name = TableName { after: inputs.first()?.name().after, through: inputs.last()?.name().through };
        self.merges.running.push(RunningMerge { name, bytes, record_bytes, live_bytes: recorded.live_bytes });
        Some(TableJob::Merge { inputs: inputs.to_vec(), recorded_index: recorded.index.0, tombstones })
    }

    /// A merge of `inputs` has ended. `merged` takes their place in the map; `None`: it has failed.
    pub fn on_merged(&mut self, map: &mut StateMachine, inputs: Vec<Table>, merged: Option<Table>) {
        let through = inputs.last().map_or(0, |newest| newest.name().through);
        let merges = &mut self.merges;
        let ended: Vec<_> = merges.running.extract_if(.., |merge| merge.name.through == through).collect();
        if ended.iter().any(RunningMerge::is_full) {
            merges.full_merge_failed = merged.is_none();
            merges.write_lacks_space &= merged.is_none();
            merges.full_merge_through.take_if(|wanted| wanted.0 <= through || merged.is_none());
        }
        merges.invalidate_plan();
        if let Some(merged) = merged {
            merges.failures = Backoff::default();
            debug_assert!(
                ended.iter().all(|merge| merged.record_bytes() <= merge.record_bytes),
                "{ended:?}: {merged:?}"
            );
            let bytes = merged.file_bytes();
            if self.adopt(map, merged) {
                sometimes!("tables were merged");
                self.counters.merges += 1;
                self.counters.merged_bytes += bytes;
            }
        } else {
            merges.failures.begin_pause();
            self.sweeps.request();
        }
        // After a snapshot has replaced the map, the inputs may have no other holder.
        for input in inputs {
            if !map.tables().iter().any(|table| table.is(&input)) {
                self.sweeps.retire(input);
            }
        }
    }
}

/// Whether the first of these tables is worth a merge with the others. `is_crowded`: the map nears its most tables.
fn is_tier_due(tier: &[Table], is_crowded: bool) -> bool {
    let Some((oldest, newer)) = tier.split_first() else { return false };
    let own = oldest.unpacked_bytes();
    // A small table before much larger ones is not worth rewriting them.
    let is_even = || newer.iter().all(|table| table.unpacked_bytes() <= own * (MERGE_TIER_SIZE_RATIO + 1));
    unpacked_bytes(newer) >= own * DISJOINT_TABLES_MERGE_SIZE_RATIO && is_even()
        || unpacked_bytes(newer) >= own * MERGE_TIER_SIZE_RATIO
            && (is_crowded || three_key_ranges_overlap(tier))
}

/// Whether some key lies within the key ranges of three of these tables. A touch changes only the expiries.
fn three_key_ranges_overlap(tables: &[Table]) -> bool {
    [KeySpace::Pairs, KeySpace::Expiries].into_iter().any(|space| three_key_ranges_overlap_in(space, tables))
}

fn three_key_ranges_overlap_in(space: KeySpace, tables: &[Table]) -> bool {
    let ranges: Vec<_> = tables
        .iter()
        .flat_map(|table| [space.records(), space.tombstones()].map(|part| table.key_range(part)))
        .flatten()
        .collect();
    ranges
        .iter()
        .any(|(key, _)| ranges.iter().filter(|(first, last)| first <= key && key <= last).count() >= 3)
}
