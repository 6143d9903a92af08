//! Reports the state of a node's [tables](crate::replica::tables).
//!
//! There are two audiences. Other members get a short [`MemberTableReport`], from which a leader decides what snapshot
//! to send, and whether a quorum has disk space for more writes. Operators get a [`TableStatus`] with all metrics.

use std::time::Duration;

use super::{ReplicaView, Tables, file_bytes, tree_bytes};
use crate::kv::StateMachine;
use crate::wire::footprint::TableStatus;
use crate::wire::table_report::MemberTableReport;

/// Counts of what has happened since the node started. They serve only as metrics.
#[derive(Debug, Default)]
pub(super) struct Counters {
    /// The tables that were written from memory.
    pub(super) flushes: u64,
    /// The merges whose output the map has adopted.
    pub(super) merges: u64,
    /// The total file size of those outputs.
    pub(super) merged_bytes: u64,
    /// The bytes that the scrub, the background check for damage, has read.
    pub(super) scrubbed_bytes: u64,
    /// The passes over all tables that the scrub has completed.
    pub(super) scrub_passes: u64,
    /// How often an intact map was found to be damaged.
    pub(super) damage_found: u64,
    /// How often a damaged table was replaced.
    pub(super) repairs: u64,
    /// The total time for which writes have waited for merges.
    merge_wait: Duration,
    /// The time of the last tick, if writes were waiting for merges at that tick.
    waiting_since: Option<Duration>,
}

impl Tables {
    /// Returns whether writes are stalled: the changes in memory must be flushed before more are applied, and that
    /// flush waits for a merge.
    fn writes_await_merges(&self, map: &StateMachine, view: ReplicaView) -> bool {
        map.has_tables() && self.apply_awaits_freeze(map, view) && self.flush_awaits_merges(map, view)
    }

    /// Adds the time since the last tick to the wait for merges, if writes were waiting then. Called once per tick.
    pub(super) fn count_merge_wait(&mut self, now: Duration, map: &StateMachine, view: ReplicaView) {
        if let Some(since) = self.counters.waiting_since {
            self.counters.merge_wait += now.saturating_sub(since);
        }
        self.counters.waiting_since = self.writes_await_merges(map, view).then_some(now);
    }

    /// Returns the report that this node sends to the other members. `is_low_on_space` is what it tells them of its disk.
    pub fn report(&self, map: &StateMachine, view: ReplicaView, is_low_on_space: bool) -> MemberTableReport {
        // The base is the log index after which this member can take changes. A base of 0 asks for the whole map.
        let can_take_changes = map.has_tables()
            && self.damage().is_none()
            && !self.awaits_repair()
            && !self.wants_whole_map(map);
        let base = if can_take_changes { self.base().unwrap_or_default().0 } else { 0 };

        // A map that has moved to tables stays there, however small it becomes.
        let map_bytes = if map.has_tables() { Some(0) } else { self.move_threshold() };

        let sets_quota = self.are_allowed(map);
        MemberTableReport {
            base,
            map_bytes,
            disk_space: view.disk.size.filter(|_| sets_quota),
            is_low_on_space,
            damaged_at: self.awaits_repair().then(|| map.applied_index().0),
        }
    }

    /// Returns the two log indexes that name the file of a damaged table, or nothing if no table is known to be damaged.
    pub fn damaged_table_gauges(&self, map: &StateMachine) -> impl Iterator<Item = (&'static str, u64)> {
        let known = self.damage().filter(|_| self.is_damaged()).map(|damage| damage.location.table);
        let gauges = known.or(self.suspect_table(map)).map(|name| {
            [("tables_damaged_after_now", name.after), ("tables_damaged_through_now", name.through)]
        });
        gauges.into_iter().flatten()
    }

    /// Returns the metrics of the tables, except the count of reads that needed the disk, which the replica keeps.
    ///
    /// For a map in memory all sizes are 0. Its counters may be higher, if it had tables before a leader's snapshot
    /// replaced it.
    pub fn status(&self, map: &StateMachine, view: ReplicaView) -> TableStatus {
        let counters = &self.counters;
        let counted = TableStatus {
            flushes: counters.flushes,
            merges: counters.merges,
            merged_bytes: counters.merged_bytes,
            writes_waited_ms: counters.merge_wait.as_millis() as u64,
            scrub_passes: counters.scrub_passes,
            scrubbed_bytes: counters.scrubbed_bytes,
            damage_found: counters.damage_found,
            repairs: counters.repairs,
            ..TableStatus::default()
        };

        // All tables share one block cache and one directory, so any table can report on them.
        let Some(table) = map.tables().first() else { return counted };

        let bytes = file_bytes(map.tables());
        let lookups = table.cache().lookups();
        let scrub = self.scrub_progress(map);
        let budget = self.budget(map, view);
        let contents = self.contents(map);
        // The disk space of the overwritten and deleted records that a merge of all tables would drop.
        let reclaimable = self.reclaimable_file_bytes(map, view);

        TableStatus {
            count: map.tables().len() as u64,
            bytes,
            superseded_bytes: contents.superseded,
            superseded_file_bytes: contents.file_bytes_of(contents.superseded),
            transient_bytes: table.bytes_of_all_tables_in_dir().saturating_sub(bytes),
            full_merge_bytes: self.budget_or_unlimited(map, view).full_merge,
            room_bytes: budget.map_or(0, |budget| budget.capacity),
            room_needed_bytes: budget.map_or(0, |budget| budget.needed().saturating_sub(reclaimable)),
            tree_bytes: tree_bytes(map),
            cache_bytes: table.cache().bytes(),
            cache_limit_bytes: self.cache_bytes(map),
            ttl_bytes: 0,
            ttl_limit_bytes: 0,
            cache_hits: lookups.data_hits,
            cache_misses: lookups.data_misses,
            index_hits: lookups.index_hits,
            index_misses: lookups.index_misses,
            merges_running: self.merges.running_count() as u64,
            writes_wait: self.writes_await_merges(map, view).into(),
            scrub_done_bytes: scrub.done_bytes,
            scrub_total_bytes: scrub.total_bytes,
            scrub_period_s: scrub.period.as_secs(),
            scrub_age_s: scrub.age.as_secs(),
            damaged: (self.is_damaged() || (!view.has_other_voter && self.suspect_table(map).is_some()))
                .into(),
            awaits_repair: self.awaits_repair().into(),
            ..counted
        }
    }

    /// Describes the repair or the disk space that this node's tables wait for. Returns `None` if they wait for
    /// neither.
    pub fn wait_message(&self, map: &StateMachine, view: ReplicaView) -> Option<String> {
        let damage = if self.awaits_repair() { self.damage_message(view) } else { None };
        let disk_wait = self.disk_wait_message(map, view);

        match (damage, disk_wait) {
            (Some(damage), Some(disk_wait)) => Some(format!("{damage}; {disk_wait}")),
            (damage, disk_wait) => damage.or(disk_wait),
        }
    }
}
