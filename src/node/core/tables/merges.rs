//! Decides which tables are merged, and when (size-tiered compaction).
//!
//! Each flush of the changes in memory adds a table, and a read may have to search all of them. Overwritten and deleted
//! pairs also stay in the older tables, as *superseded* records. Two kinds of merge keep both costs down:
//!
//! - A merge by size takes a *tier*: one table and all newer tables. It is due when the newer tables together are three
//!   times as large as the first. Tables whose keys do not overlap, as after a load in key order, cost a read almost
//!   nothing, so they wait until the factor is 24.
//! - A *full merge* takes all tables. It is due when the [plan](super::plan) finds enough superseded records, even on
//!   an idle node.
//!
//! For example, with overlapping tables of 100, 10, 10, 10 and 10 MB, oldest first, the last four are a tier that is
//! due. Their merge leaves tables of 100 and at most 40 MB.
//!
//! Only tables up to the *recorded* snapshot, from which a restart would begin, are merged. A second merge may run
//! beside a long merge, on newer tables. If merges still fall behind, flushes wait for them, which slows the writers.

use raftmap_storage::table::{KeySpace, Table, TableName, TombstonePolicy};
use raftmap_storage::types::{Entry, Index};

use super::budget::DiskBudget;
use super::flushes::tables_through;
use super::jobs::TableJob;
use super::plan::{Contents, FullMerge, Urgency};
use super::{ReplicaView, Tables, record_bytes, unpacked_bytes};
use crate::kv::StateMachine;
use crate::node::core::backoff::Backoff;

/// A tier is due when its newer tables together are this many times as large as its oldest table.
const MERGE_TIER_SIZE_RATIO: u64 = 3;
/// The ratio at which a tier is due even if the keys of its tables do not overlap.
const DISJOINT_TABLES_MERGE_SIZE_RATIO: u64 = 24;
/// The most merges that run at once: a long merge, and a second that keeps the newer tables few meanwhile.
const RUNNING_MERGES_MAX: usize = 2;
/// The largest input of a merge that starts while another merge is running.
const SECOND_CONCURRENT_MERGE_BYTES_MAX: u64 = 1 << 30;
/// A batch of applied entries up to this total size counts as a light load of writes.
const LIGHT_WRITE_LOAD_BYTES: usize = 4 << 10;

/// The running merges, and the reasons to start or delay the next merge.
#[derive(Debug, Default)]
pub(super) struct Merges {
    running: Vec<RunningMerge>,
    /// Whether nothing has changed since the tables were last checked for due merges, so that the check can be skipped.
    is_plan_current: bool,
    /// The pause after failed merges. A successful merge resets it.
    failures: Backoff,
    /// The index up to which a full merge is requested. The merge runs once a snapshot at this index is recorded, if it
    /// frees any bytes.
    full_merge_through: Option<Index>,
    /// Whether the last requested full merge did not fit on the disk, or the last full merge has failed.
    full_merge_failed: bool,
    /// Whether a write waits for the space that a full merge would free.
    write_lacks_space: bool,
}

/// A merge whose job is running.
#[derive(Clone, Copy, Debug)]
struct RunningMerge {
    /// The name of the output, which is the range of log indexes that the inputs cover.
    name: TableName,
    /// The largest possible size of the output's file. This much disk space is promised to the merge.
    bytes: u64,
    /// The most bytes of records that the output should have, according to the plan.
    record_bytes: u64,
    /// The size of the map's live records when the merge began.
    live_bytes: u64,
}

impl RunningMerge {
    /// Returns whether the merge begins with the oldest table.
    fn is_full(&self) -> bool {
        self.name.after == 0
    }
}

impl Merges {
    /// Notes that something has changed that may make a merge due.
    pub(super) fn invalidate_plan(&mut self) {
        self.is_plan_current = false;
    }

    pub(super) fn tick(&mut self) {
        self.failures.tick();
    }

    /// Returns whether merges pause after a failure.
    pub(super) fn has_retry_pending(&self) -> bool {
        self.failures.is_pausing()
    }

    /// Notes that a write waits for disk space, which makes a full merge as urgent as on a low disk.
    pub(super) fn on_write_lacks_space(&mut self) {
        self.write_lacks_space = true;
        self.invalidate_plan();
    }

    pub(super) fn is_running(&self) -> bool {
        !self.running.is_empty()
    }

    /// Returns, for each running merge, the last log index of its tables and the disk space that is promised to its
    /// output.
    pub(super) fn promised_sizes(&self) -> impl Iterator<Item = (u64, u64)> {
        self.running.iter().map(|merge| (merge.name.through, merge.bytes))
    }

    pub(super) fn running_count(&self) -> usize {
        self.running.len()
    }
}

impl Tables {
    /// Returns whether a compaction of the data directory should include a full merge. It should if an operator has
    /// asked for the compaction (`is_asked`), or if the tables [are bloated](Self::are_bloated) for a map of
    /// `map_bytes`.
    pub fn compaction_merges(&self, map: &StateMachine, is_asked: bool, map_bytes: u64) -> bool {
        is_asked && map.has_tables() || self.are_bloated(map, map_bytes)
    }

    /// Returns whether the tables are far larger than a map of `map_bytes` needs. That happens when merges are cut
    /// short again and again, as in a program that runs only briefly.
    pub fn are_bloated(&self, map: &StateMachine, map_bytes: u64) -> bool {
        unpacked_bytes(map.tables()) > 3 * map_bytes + self.sizes().slack_bytes
    }

    /// Requests a merge of all tables, once a snapshot at `index` is recorded. Does nothing for a map in memory.
    pub fn request_full_merge(&mut self, map: &StateMachine, index: Index) {
        if map.has_tables() {
            self.merges.full_merge_through = self.merges.full_merge_through.max(Some(index));
            self.merges.full_merge_failed = false;
            self.merges.invalidate_plan();
        }
    }

    /// Returns whether the requested full merge has ended or was given up, and the replaced tables have been swept from
    /// the disk.
    pub fn is_full_merge_over(&self) -> bool {
        self.merges.full_merge_through.is_none() && !self.sweeps.is_pending()
    }

    /// Returns whether the requested full merge did not fit on the disk, or has failed.
    pub fn has_full_merge_failed(&self) -> bool {
        self.merges.full_merge_failed
    }

    /// Returns the tables that the recorded snapshot needs, oldest first. Only these tables may be merged.
    pub(super) fn recorded_tables<'a>(&self, map: &'a StateMachine) -> &'a [Table] {
        tables_through(map, self.snapshots.recorded().index)
    }

    /// Returns the sizes of what the tables of the recorded snapshot hold.
    pub(super) fn contents(&self, map: &StateMachine) -> Contents {
        Contents::of(self.recorded_tables(map), self.snapshots.recorded().live_bytes)
    }

    /// Plans a full merge for the moment when the running jobs have ended.
    fn plan_full_merge(&self, map: &StateMachine, view: ReplicaView, urgency: Urgency) -> FullMerge {
        let budget = self.budget_or_unlimited(map, view);

        // Replaced tables will be closed by then, unless readers have pinned them.
        let replaced = if self.sweeps.is_pinned() { budget.replaced } else { 0 };
        DiskBudget { replaced, ..budget.settled() }.plan_full_merge(self.contents(map), urgency, view)
    }

    /// Returns the bytes of records that a full merge would drop if the disk were low on space. Returns 0 if that merge
    /// would gain too little or would not fit, or if the last merge has failed.
    pub fn reclaimable_bytes(&self, map: &StateMachine, view: ReplicaView) -> u64 {
        let merge = self.plan_full_merge(map, view, Urgency::LowDisk);
        if merge.is_due && merge.fits && !self.merges.failures.has_attempts() {
            merge.dropped_bytes
        } else {
            0
        }
    }

    /// Estimates the disk space that the [reclaimable](Self::reclaimable_bytes) records take.
    pub fn reclaimable_file_bytes(&self, map: &StateMachine, view: ReplicaView) -> u64 {
        self.contents(map).file_bytes_of(self.reclaimable_bytes(map, view))
    }

    /// Returns whether the next flush must wait, because merges have fallen behind, or because a merge must free disk
    /// space first. The writers then have to wait too, once the changes fill the memory.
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

    /// Notes that a flush waits for merges. The growth of the changes in memory alone may have made a merge due, so the
    /// tables are checked again.
    pub fn on_flush_delayed(&mut self) {
        self.merges.invalidate_plan();
    }

    /// Returns whether the running merges should be slowed, given the entries that were just `applied`.
    ///
    /// Under a light load, each write waits for its own sync of the log, which would queue behind the merge's writes.
    /// Such a load is also too slow to outrun a slowed merge. A merge runs at full speed if it was requested, or if the
    /// process is closing a shared map.
    pub fn should_throttle_merges(&self, applied: &[Entry]) -> bool {
        self.merges.is_running()
            && self.merges.full_merge_through.is_none()
            && !self.is_handing_over()
            && applied.iter().map(|entry| entry.payload.len()).sum::<usize>() <= LIGHT_WRITE_LOAD_BYTES
    }

    /// Returns the merges that are due, and counts them as running.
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

    /// Returns how urgently a full merge is needed.
    fn urgency(&self, map: &StateMachine, view: ReplicaView) -> Urgency {
        if self.merges.full_merge_through.is_some_and(|index| index <= self.snapshots.recorded().index) {
            Urgency::Requested
        } else if self.merges.write_lacks_space || self.is_low_on_space(map, view) {
            Urgency::LowDisk
        } else {
            Urgency::Usual { slack_bytes: self.sizes().slack_bytes }
        }
    }

    /// Begins the planned full merge. Returns `None` if the merge must wait for a running job, whose end leads to a new
    /// plan.
    fn begin_full_merge(
        &mut self,
        map: &StateMachine,
        view: ReplicaView,
        full: FullMerge,
    ) -> Option<TableJob> {
        // Wait for the other merges. Also wait for a sweep that frees space, if the merge would take the space of the
        // next flush.
        let delays_flush = full.output_bytes > self.budget_or_unlimited(map, view).free_beside_flush();
        if self.merges.is_running() || delays_flush && self.sweeps.will_free_space() {
            return None;
        }

        let all = self.recorded_tables(map);
        self.begin_merge(all, full.tombstones, full.output_bytes, record_bytes(all) - full.dropped_bytes)
    }

    /// Returns the inputs of the next merge by size, or `None` if no tier is both due and fits on the disk.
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

    /// Counts a merge of `inputs` as running, and returns its job, or `None` if there are no inputs. The output will
    /// have at most `bytes` on the disk, and `record_bytes` of records.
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

    /// Records the end of the merge of `inputs`. The output, `merged`, takes their place in the map. It is `None` if
    /// the merge has failed.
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

/// Returns whether the oldest table of `tier` is worth merging with the newer tables. `is_crowded` tells whether the
/// map is close to its limit on the number of tables.
fn is_tier_due(tier: &[Table], is_crowded: bool) -> bool {
    let Some((oldest, newer)) = tier.split_first() else { return false };
    let own = oldest.unpacked_bytes();
    // A small table before much larger ones is not worth rewriting them.
    let is_even = || newer.iter().all(|table| table.unpacked_bytes() <= own * (MERGE_TIER_SIZE_RATIO + 1));
    unpacked_bytes(newer) >= own * DISJOINT_TABLES_MERGE_SIZE_RATIO && is_even()
        || unpacked_bytes(newer) >= own * MERGE_TIER_SIZE_RATIO
            && (is_crowded || three_key_ranges_overlap(tier))
}

/// Returns whether some key lies within three of the key ranges of `tables`, so that a read has to search several
/// tables. The keys of TTLs count too, because a `touch` changes only those.
fn three_key_ranges_overlap(tables: &[Table]) -> bool {
    [KeySpace::Pairs, KeySpace::Expiries].into_iter().any(|space| three_key_ranges_overlap_in(space, tables))
}

/// Returns whether three key ranges overlap within one key space. Each table has one range for its records, and one for
/// its tombstones.
fn three_key_ranges_overlap_in(space: KeySpace, tables: &[Table]) -> bool {
    let ranges: Vec<_> = tables
        .iter()
        .flat_map(|table| [space.records(), space.tombstones()].map(|part| table.key_range(part)))
        .flatten()
        .collect();

    // If ranges have any key in common, then the first key of one of them is such a key.
    ranges
        .iter()
        .any(|(key, _)| ranges.iter().filter(|(first, last)| first <= key && key <= last).count() >= 3)
}
