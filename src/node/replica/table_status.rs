//! What a replica reports of its tables.

use std::time::Duration;

use raftmap_storage::table::Table;

use super::Replica;
use super::table_space::file_bytes_for;
use crate::wire::footprint::TableStatus;

/// The time for which writes have waited for merges.
#[derive(Debug, Default)]
pub(super) struct MergeWait {
    total: Duration,
    /// The last tick, if they waited then.
    since: Option<Duration>,
}

impl Replica {
    fn writes_wait_for_merges(&self) -> bool {
        self.map.has_tables() && self.is_tree_full() && self.waits_for_merges()
    }

    /// Call it at each tick.
    pub(super) fn time_merge_wait(&mut self, now: Duration) {
        let since = self.writes_wait_for_merges().then_some(now);
        let wait = &mut self.counts.merge_wait;
        wait.total +=
            std::mem::replace(&mut wait.since, since).map_or(Duration::ZERO, |it| now.saturating_sub(it));
    }

    /// The counts are zero for a map in memory.
    pub(super) fn table_status(&self) -> TableStatus {
        let (tables, sizes, counts) = (self.map.tables(), &self.tables.sizes, &self.counts);
        let Some(cache) = tables.first().map(Table::cache) else { return TableStatus::default() };
        let (bytes, lookups) = (self.table_bytes(), cache.lookups());
        let in_directory = tables.first().map_or(0, Table::directory_bytes);
        TableStatus {
            count: tables.len() as u64,
            bytes,
            superseded_bytes: self.superseded_bytes(),
            transient_bytes: in_directory.saturating_sub(bytes),
            full_merge_bytes: file_bytes_for(self.map.live_record_bytes()),
            tree_bytes: self.map.tree_bytes() + self.map.frozen().map_or(0, |frozen| frozen.bytes()),
            cache_bytes: cache.bytes(),
            cache_limit_bytes: sizes.cache_bytes,
            ttl_bytes: self.map.ttl_bytes(),
            ttl_limit_bytes: sizes.ttl_bytes,
            cache_hits: lookups.data_hits,
            cache_misses: lookups.data_misses,
            index_hits: lookups.index_hits,
            index_misses: lookups.index_misses,
            cold_reads: counts.cold_reads,
            flushes: counts.tables_written,
            merges_running: self.tables.merges.running_count() as u64,
            merges: counts.merges,
            merged_bytes: counts.merged_bytes,
            writes_wait: self.writes_wait_for_merges().into(),
            writes_waited_ms: counts.merge_wait.total.as_millis() as u64,
        }
    }
}
