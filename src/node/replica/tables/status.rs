//! What a replica reports of its tables.

use std::time::Duration;

use super::space::table_file_bytes_for;
use crate::node::replica::Replica;
use crate::wire::footprint::TableStatus;

/// The time for which writes have waited for merges.
#[derive(Debug, Default)]
pub(in crate::node::replica) struct MergeWriteStallTimer {
    total: Duration,
    /// The last tick, if they waited then.
    since: Option<Duration>,
}

impl Replica {
    fn writes_wait_for_merges(&self) -> bool {
        self.map.has_tables() && self.apply_waits_for_memtable_freeze() && self.flush_waits_for_merges()
    }

    /// Call it at each tick.
    pub(in crate::node::replica) fn accumulate_merge_wait(&mut self, now: Duration) {
        let since = self.writes_wait_for_merges().then_some(now);
        let wait = &mut self.counters.merge_wait;
        wait.total +=
            std::mem::replace(&mut wait.since, since).map_or(Duration::ZERO, |it| now.saturating_sub(it));
    }

    /// A map in memory has no sizes, but may have counts from before a snapshot replaced it.
    pub(in crate::node::replica) fn table_status(&self) -> TableStatus {
        let (tables, sizes, counts) = (self.map.tables(), &self.tables.sizes, &self.counters);
        let counted = TableStatus {
            cold_reads: counts.cold_reads,
            flushes: counts.tables_written,
            merges: counts.merges,
            merged_bytes: counts.merged_bytes,
            writes_waited_ms: counts.merge_wait.total.as_millis() as u64,
            scrub_passes: counts.scrub_passes,
            scrubbed_bytes: counts.scrubbed_bytes,
            damage_found: counts.damage_found,
            repairs: counts.repairs,
            ..TableStatus::default()
        };
        let Some(table) = tables.first() else { return counted };
        let (bytes, cache, scrub) = (self.table_bytes(), table.cache(), self.scrub_progress());
        let lookups = cache.lookups();
        TableStatus {
            count: tables.len() as u64,
            bytes,
            superseded_bytes: self.superseded_bytes(),
            transient_bytes: table.bytes_of_all_tables_in_dir().saturating_sub(bytes),
            full_merge_bytes: table_file_bytes_for(self.map.bytes_if_merged_into_one_table()),
            tree_bytes: self.map.active_tree_memory_bytes()
                + self.map.frozen().map_or(0, |frozen| frozen.memory_bytes()),
            cache_bytes: cache.bytes(),
            cache_limit_bytes: sizes.cache_bytes,
            ttl_bytes: self.map.ttl_bytes(),
            ttl_limit_bytes: self.ttl_memory_limit(sizes.ttl_bytes),
            cache_hits: lookups.data_hits,
            cache_misses: lookups.data_misses,
            index_hits: lookups.index_hits,
            index_misses: lookups.index_misses,
            merges_running: self.tables.merges.running_count() as u64,
            writes_wait: self.writes_wait_for_merges().into(),
            scrub_done_bytes: scrub.done_bytes,
            scrub_total_bytes: scrub.total_bytes,
            scrub_period_s: scrub.period.as_secs(),
            scrub_age_s: scrub.age.as_secs(),
            damaged: self.damage().is_some().into(),
            awaits_repair: self.awaits_repair().into(),
            ..counted
        }
    }
}
