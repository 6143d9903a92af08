//! Decides which tables are merged, and when (size-tiered compaction).
//!
//! Each flush of the changes in memory adds a table, and a read may have to search all of them. Overwritten and deleted
//! pairs also stay in the older tables, as *superseded* records. Two kinds of merge keep both costs down:
//!
//! - A merge by size takes a [*tier*](super::tiers): one table and all newer tables. It is due when the newer tables
//!   together are several times as large as the first.
//! - A [full merge](crate::replica::tables) is due when the [plan](super::plan) finds enough superseded records, even
//!   on an idle node.
//!
//! Only tables up to the [recorded](crate::replica::tables) snapshot are merged. A second merge may run beside a long
//! merge, on newer tables. If merges still fall behind, flushes wait for them, which slows the writers.
//!
//! The disk's [budget](crate::replica::disk) says which merges fit, and whether the disk is low.
//!
//! A node without other members leaves a damaged table and the older tables as they are, and merges only the newer
//! ones.
//!
//! # Terms
//!
//! - *Live* records are those that are still part of the map.
//! - The *slack* is an amount of superseded records that is never worth a merge, so that a small map is not merged all
//!   the time.
//! - A table has three sizes: its *file* bytes on the disk, its *unpacked* bytes (the file without compression), and
//!   its *record* bytes (the unpacked bytes without the indexes). Merges reserve unpacked bytes, because their output
//!   may compress badly.
//! - `view` is a [`ReplicaView`], a few facts about the rest of the replica.
//!
//! # When merges begin
//!
//! [`Tables::next_merges`] checks which merges are due. It skips the check until [`Merges::invalidate_plan`] says that
//! something has changed, such as the end of a merge or a [sweep](crate::replica::tables).
//!
//! [`Tables::request_full_merge`] asks for a full merge ahead of time, for a compaction or to make space for a leader's
//! snapshot. A successful full merge clears the request. The check clears it too if the merge would gain too little or
//! does not fit, so that no caller waits for ever.

use raftmap_storage::table::{Table, TableName, TombstonePolicy};
use raftmap_storage::types::{Entry, Index};

use super::flushes::tables_through;
use super::jobs::TableJob;
use super::plan::{Contents, FullMerge, Urgency};
use super::tiers::due_tiers;
use super::{ReplicaView, Tables, is_in_map, record_bytes, unpacked_bytes};
use crate::kv::StateMachine;
use crate::replica::backoff::Backoff;
use crate::replica::disk::budget::DiskBudget;

/// From this many quarters of the limit on tables, the map is *crowded*, and tiers are due earlier.
const CROWDED_QUARTERS: usize = 3;
/// The most merges that run at once: a long merge, and a second that keeps the newer tables few meanwhile.
const RUNNING_MERGES_MAX: usize = 2;
/// The largest input of a merge that starts while another merge is running.
const SECOND_CONCURRENT_MERGE_BYTES_MAX: u64 = 1 << 30;
/// A batch of applied entries up to this total size counts as a light load of writes.
const LIGHT_WRITE_LOAD_BYTES: usize = 4 << 10;
/// Tables count as bloated at this many times the size of the map. Regular merges keep them well below that.
const BLOATED_TABLES_TO_MAP_RATIO: u64 = 3;
/// Beside a running full merge, this many times the usual slack is allowed before flushes wait.
const RUNNING_MERGE_SLACK_RATIO: u64 = 4;
/// While no merge is running, the map may have this many times its usual limit of tables.
const TABLES_WITHOUT_MERGE_RATIO: usize = 2;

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
    /// The disk space that is promised to a [merging flush](super::cramped), while one is under way.
    merging_flush_bytes: Option<u64>,
}

/// A merge whose job is running.
#[derive(Clone, Copy, Debug)]
struct RunningMerge {
    /// The name of the output: the inputs cover the log indexes above `name.after`, up to and including `name.through`.
    name: TableName,
    /// The largest possible size of the output's file. This much disk space is promised to the merge.
    bytes: u64,
    /// The most record bytes that the output should have. Only a debug assertion reads this.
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

    /// Returns whether merges have failed twice in a row.
    pub(super) fn keep_failing(&self) -> bool {
        self.failures.has_retried()
    }

    pub(super) fn is_running(&self) -> bool {
        !self.running.is_empty()
    }

    /// Returns, for each running merge, the last log index of its tables and the disk space that is promised to its
    /// output.
    pub(super) fn promised_sizes(&self) -> impl Iterator<Item = (u64, u64)> {
        self.running.iter().map(|merge| (merge.name.through, merge.bytes))
    }

    /// Returns the disk space that is promised to a merging flush, or `None` if none is under way.
    pub(super) fn merging_flush_bytes(&self) -> Option<u64> {
        self.merging_flush_bytes
    }

    pub(super) fn on_merging_flush_begun(&mut self, bytes: u64) {
        self.merging_flush_bytes = Some(bytes);
    }

    /// Ends the merging flush, if one is under way. A failure makes all merges pause.
    pub(super) fn end_merging_flush(&mut self, has_failed: bool) {
        let Some(_promised) = self.merging_flush_bytes.take() else { return };
        if has_failed {
            self.failures.begin_pause();
        } else {
            self.failures = Backoff::default();
        }
        self.invalidate_plan();
    }

    pub(super) fn running_count(&self) -> usize {
        self.running.len()
    }

    /// Updates the requests for a full merge after a full merge of the tables up to `through` has ended.
    fn on_full_merge_ended(&mut self, through: u64, has_succeeded: bool) {
        self.full_merge_failed = !has_succeeded;
        if has_succeeded {
            // A request for a later index still needs its own merge.
            self.full_merge_through.take_if(|requested| requested.0 <= through);
        } else {
            self.full_merge_through = None;
        }
    }
}

impl Tables {
    /// Returns whether a compaction of the data directory should merge all tables. That is so in two cases:
    ///
    /// - An operator has asked for the compaction (`is_asked`), and the map has tables.
    /// - The tables [are bloated](Self::are_bloated) for a map of `map_bytes`.
    pub fn compaction_merges(&self, map: &StateMachine, is_asked: bool, map_bytes: u64) -> bool {
        (is_asked && map.has_tables()) || self.are_bloated(map, map_bytes)
    }

    /// Returns whether the tables are far larger than a map of `map_bytes` needs. That happens when merges are cut
    /// short again and again, as in a program that runs only briefly.
    pub fn are_bloated(&self, map: &StateMachine, map_bytes: u64) -> bool {
        let sizes = self.sizes();
        let slack_bytes = sizes.quick_open.map_or(sizes.slack_bytes, |limits| limits.bloat_slack_bytes);
        let is_mergeable = self.damage().is_none_or(|damage| damage.is_missing);
        is_mergeable && unpacked_bytes(map.tables()) > BLOATED_TABLES_TO_MAP_RATIO * map_bytes + slack_bytes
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

    /// Works out whether a full merge is due, what it would write and free, and whether it would fit once the running
    /// jobs have ended. Starts nothing.
    fn plan_full_merge(&self, map: &StateMachine, view: ReplicaView, urgency: Urgency) -> FullMerge {
        let budget = self.budget_or_unlimited(map, view);

        // `settled` assumes that no merge is running and that all replaced tables are closed. But replaced tables that
        // a reader has held for seconds (*pinned* tables) may stay open, so their space remains taken.
        let replaced = if self.sweeps.is_pinned() { budget.replaced } else { 0 };
        let merge =
            DiskBudget { replaced, ..budget.settled() }.plan_full_merge(self.contents(map), urgency, view);
        FullMerge { is_due: merge.is_due && self.unmergeable_count(map, view) == 0, ..merge }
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

    /// Returns whether a full merge would free space on a low disk, and has failed at most once. The log may have taken
    /// its space for a moment, and the flushes during its pause would take that space for good.
    pub(super) fn is_full_merge_worth_a_wait(&self, map: &StateMachine, view: ReplicaView) -> bool {
        let merge = self.plan_full_merge(map, view, Urgency::LowDisk);
        let is_worth_it =
            merge.is_due && merge.fits && merge.dropped_bytes > 0 && !self.merges.failures.has_retried();
        if is_worth_it && self.merges.failures.has_attempts() {
            sometimes!("a flush waited for the retry of a failed merge");
        }
        is_worth_it
    }

    /// Estimates the disk space that the [reclaimable](Self::reclaimable_bytes) records take.
    pub fn reclaimable_file_bytes(&self, map: &StateMachine, view: ReplicaView) -> u64 {
        self.contents(map).file_bytes_of(self.reclaimable_bytes(map, view))
    }

    /// Returns whether the next flush must wait, because merges have fallen behind, or because a merge must free disk
    /// space first. The writers then have to wait too, once the changes fill the memory.
    pub fn flush_awaits_merges(&self, map: &StateMachine, view: ReplicaView) -> bool {
        // A node that waits for a leader to replace its damaged tables merges nothing, so waiting would not help. It
        // may also need one more table before it can compact its log.
        if self.awaits_repair() {
            return false;
        }

        if self.has_too_many_tables(map) {
            return true;
        }

        // A full merge is running, and the writes since its start have outrun it.
        if self.merges.running.iter().any(|merge| merge.is_full() && self.has_fallen_behind(map, merge)) {
            return true;
        }

        self.flush_awaits_space(map, view)
    }

    /// Returns whether no further table may be written before a merge.
    pub(super) fn has_too_many_tables(&self, map: &StateMachine) -> bool {
        // If no merge is running, the reason may be that no merge fits on the disk. Only more deletes can make a merge
        // smaller, so the limit is higher then.
        let usual_max = self.sizes().tables_max;
        let tables_max =
            if self.merges.is_running() { usual_max } else { TABLES_WITHOUT_MERGE_RATIO * usual_max };
        map.tables().len() >= tables_max
    }

    /// Returns whether the map has more tables than it may keep file descriptors for, and is able to merge them.
    pub fn must_free_descriptors(&self, map: &StateMachine) -> bool {
        map.tables().len() >= self.process_share.tables_max && !self.sizes().is_read_only
    }

    /// Returns whether a running merge frees descriptors that the tables of earlier runs take beyond the map's share.
    pub fn is_freeing_inherited_descriptors(&self, map: &StateMachine) -> bool {
        map.tables().len() > self.process_share.tables_max
            && self.merges.running.iter().any(|merge| self.has_inherited(merge.name.through))
    }

    /// Returns whether so many tables lie below a damaged one that the newer tables have no place to be merged in.
    pub fn is_crowded_by_damage(&self, map: &StateMachine, view: ReplicaView) -> bool {
        let unmergeable = self.unmergeable_count(map, view);
        unmergeable > 0 && unmergeable + 1 >= TABLES_WITHOUT_MERGE_RATIO * self.sizes().tables_max
    }

    /// Returns whether a merge may begin. None does in a read-only map, in one that awaits repair, or in a private map that has
    /// not been written to since it was opened.
    pub(super) fn may_merge(&self, view: ReplicaView) -> bool {
        let is_paused = self.merges.has_retry_pending() || self.merges.merging_flush_bytes.is_some();
        !self.sizes().is_read_only && !self.awaits_repair() && !view.is_deferring_work && !is_paused
    }

    /// Returns whether the writes have outrun `merge`, a running full merge, so that they must wait for its end.
    fn has_fallen_behind(&self, map: &StateMachine, merge: &RunningMerge) -> bool {
        // Measure against the larger of the map when the merge began and the map in the recorded snapshot.
        let live_bytes = merge.live_bytes.max(self.snapshots.recorded().live_bytes);
        let slack_bytes = RUNNING_MERGE_SLACK_RATIO * self.sizes().slack_bytes;

        // The tables that were flushed after the merge's inputs hold more than half a map, which may already make the
        // next full merge due.
        let tables = map.tables();
        let first_newer = tables.partition_point(|table| table.name().through <= merge.name.through);
        if record_bytes(&tables[first_newer..]) > live_bytes / 2 + slack_bytes {
            return true;
        }

        // A program that is killed again and again never finishes the merge, yet may add less than half a map between
        // two kills. So if all inputs were written before this start of the node (`has_inherited`), limit the
        // superseded records in all tables as well.
        self.has_inherited(merge.name.through) && self.contents(map).superseded > live_bytes + slack_bytes
    }

    /// Notes that a flush waits for merges. The growth of the changes in memory alone may have made a merge due, so the
    /// tables are checked again.
    pub fn on_flush_delayed(&mut self) {
        self.merges.invalidate_plan();
    }

    /// Returns whether the running merges should be slowed, given the entries that were just `applied`.
    ///
    /// Under a light load, each write waits for its own sync of the log, which would queue behind the merge's writes.
    /// Such a load is also too slow to outrun a slowed merge. A merge runs at full speed if it was requested.
    pub fn should_throttle_merges(&self, applied: &[Entry]) -> bool {
        self.merges.is_running()
            && self.merges.full_merge_through.is_none()
            && applied.iter().map(|entry| entry.payload.len()).sum::<usize>() <= LIGHT_WRITE_LOAD_BYTES
    }

    /// Returns the merges that are due, and counts them as running.
    ///
    /// 1. If a full merge is due and can fit, only that merge may begin.
    /// 2. Otherwise a request for a full merge is given up, unless a full merge is running.
    /// 3. Merges by size begin.
    /// 4. If a merge has to wait for the disk or for another member, a later check is scheduled.
    pub(super) fn next_merges(&mut self, map: &StateMachine, view: ReplicaView) -> Vec<TableJob> {
        if self.merges.is_plan_current || !self.may_merge(view) {
            return Vec::new();
        }
        self.merges.is_plan_current = true;

        // Step 1. While the full merge waits for a running job, no other merge may begin, or there might always be a
        // job to wait for.
        let urgency = self.urgency(map, view);
        let full = self.plan_full_merge(map, view, urgency);
        let is_full_merge_running = self.merges.running.iter().any(RunningMerge::is_full);
        if !is_full_merge_running {
            if full.is_due && (full.fits || self.sweeps.will_free_space()) {
                return Vec::from_iter(self.begin_full_merge(map, view, full));
            }

            // Step 2. A requested merge counts as failed only if it was due and did not fit, or if a table is damaged.
            if urgency == Urgency::Requested {
                self.merges.full_merge_through = None;
                self.merges.full_merge_failed = full.is_due || self.unmergeable_count(map, view) > 0;
            }
        }

        // Step 3.
        let mut jobs = Vec::new();
        while self.merges.running.len() < RUNNING_MERGES_MAX
            && let Some(tier) = self.next_tier(map, view)
        {
            jobs.extend(self.begin_merge(tier, full.tombstones, unpacked_bytes(tier), record_bytes(tier)));
        }

        // Step 4.
        self.schedule_next_plan(map, view, full);
        jobs
    }

    /// Arranges another check for due merges in a few seconds, by scheduling a sweep. No event tells an idle node that
    /// another program has freed disk space, or that a member has caught up, so the node has to poll.
    fn schedule_next_plan(&mut self, map: &StateMachine, view: ReplicaView, full: FullMerge) {
        let needs_merge = full.is_due || self.recorded_tables(map).len() >= self.sizes().tables_max;
        if needs_merge && !self.merges.is_running() && self.unmergeable_count(map, view) == 0 {
            // The disk may have space again later.
            sometimes!("a merge found no room on the disk");
            self.sweeps.schedule();
        } else if view.is_streaming && full.dropped_bytes < self.contents(map).superseded {
            // Tombstones are kept for a member that is being sent these tables, and can be dropped once it has caught
            // up.
            self.sweeps.schedule();
        }
    }

    /// Returns how urgently a full merge is needed.
    fn urgency(&self, map: &StateMachine, view: ReplicaView) -> Urgency {
        if self.merges.full_merge_through.is_some_and(|index| index <= self.snapshots.recorded().index) {
            Urgency::Requested
        } else if self.is_low_on_space(map, view) {
            Urgency::LowDisk
        } else {
            Urgency::Usual { slack_bytes: self.sizes().slack_bytes }
        }
    }

    /// Begins the merge that `full` describes. Returns `None` if the merge must wait for a running job. The end of that
    /// job leads to a new check.
    fn begin_full_merge(
        &mut self,
        map: &StateMachine,
        view: ReplicaView,
        full: FullMerge,
    ) -> Option<TableJob> {
        // Wait for the other merges. If the output would take the space that the next flush needs, also wait for a
        // sweep that is about to free space.
        let delays_flush = full.output_bytes > self.budget_or_unlimited(map, view).free_beside_flush();
        if self.merges.is_running() || (delays_flush && self.sweeps.will_free_space()) {
            return None;
        }

        let all = self.recorded_tables(map);
        self.begin_merge(all, full.tombstones, full.output_bytes, record_bytes(all) - full.dropped_bytes)
    }

    /// Returns the inputs of the next merge by size, or `None` if no tier is both due and fits on the disk.
    fn next_tier<'a>(&self, map: &'a StateMachine, view: ReplicaView) -> Option<&'a [Table]> {
        // A tier begins after the inputs of the running merges, and after a damaged table.
        let tables = self.recorded_tables(map);
        let busy_through = self.merges.running.iter().map(|merge| merge.name.through).max().unwrap_or(0);
        let first_idle = tables.partition_point(|table| table.name().through <= busy_through);
        let idle = tables.get(first_idle.max(self.unmergeable_count(map, view))..)?;

        // The output must fit on the disk, and a second merge must be short.
        let bound = if self.merges.is_running() { SECOND_CONCURRENT_MERGE_BYTES_MAX } else { u64::MAX };
        let bytes_max = bound.min(self.budget_or_unlimited(map, view).free_beside_flush());
        let fits = |tier: &&[Table]| unpacked_bytes(tier) <= bytes_max;

        // Take the largest tier that is due. From three quarters of the limit on tables, tiers are due earlier.
        let table_count = map.tables().len();
        let tables_max = self.sizes().tables_max;
        let is_crowded = table_count >= tables_max / 4 * CROWDED_QUARTERS;
        let due = due_tiers(idle, is_crowded).find(fits);

        // Tables beyond the map's descriptors go in one merge. Merging them in pairs would rewrite each many times.
        let excess = table_count.saturating_sub(self.process_share.tables_max);
        if excess > 0
            && let Some(newest) = idle.windows(excess + 2).next_back().filter(fits)
        {
            return due.filter(|due| due.len() > newest.len()).or(Some(newest));
        }

        // At the limit, merge the two newest tables even though they are not due.
        let is_at_limit = table_count >= tables_max;
        due.or_else(|| idle.windows(2).next_back().filter(|pair| is_at_limit && fits(pair)))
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
        // A running merge is identified by the last log index of its inputs.
        let through = inputs.last().map_or(0, |newest| newest.name().through);
        let merges = &mut self.merges;
        let ended: Vec<_> = merges.running.extract_if(.., |merge| merge.name.through == through).collect();
        if ended.iter().any(RunningMerge::is_full) {
            merges.on_full_merge_ended(through, merged.is_some());
        }
        merges.invalidate_plan();

        if let Some(merged) = merged {
            merges.failures = Backoff::default();
            debug_assert!(
                ended.iter().all(|merge| merged.record_bytes() <= merge.record_bytes),
                "{ended:?}: {merged:?}"
            );

            let bytes = merged.file_bytes();
            // `adopt` puts the output in the place of its inputs, and returns `false` if the map has no use for it.
            let is_adopted = self.adopt(map, merged);
            if is_adopted {
                sometimes!("tables were merged");
                self.counters.merges += 1;
                self.counters.merged_bytes += bytes;
            }
        } else {
            // The usual cause is a lack of space, so measure the disk before the next attempt.
            merges.failures.begin_pause();
            self.sweeps.request();
        }

        // If a leader's snapshot has replaced the map meanwhile, these may be the last handles of the inputs. Closing
        // them can take long, so leave that to a sweep.
        for input in inputs {
            if !is_in_map(map, &input) {
                self.sweeps.retire(input);
            }
        }
    }
}
