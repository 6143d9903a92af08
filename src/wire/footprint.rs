//! What a node's memory and its tables hold. Both travel as counters by name, so releases that know other names still read them.

use serde::Serialize;

use super::client::Metrics;

/// The gauge with the memory that a node may use.
pub(crate) const MEMORY_LIMIT_GAUGE: &str = "node_memory_bytes_now";
/// The gauge with the memory that its process has.
pub(crate) const RESIDENT_MEMORY_GAUGE: &str = "node_resident_bytes_now";
/// The gauge with the free space on its disk.
pub(crate) const DISK_FREE_GAUGE: &str = "node_disk_free_bytes_now";

/// A node's memory, from [`Metrics::memory`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize)]
#[non_exhaustive]
pub struct MemoryStatus {
    /// The memory that the node may use. `None`: no limit is known, or its release is older than 0.4.0.
    pub limit_bytes: Option<u64>,
    /// The resident memory of its whole process, without mapped files, which the kernel can evict. Known on Linux only.
    pub resident_bytes: Option<u64>,
}

/// Declares each field of [`TableStatus`] beside the name of its counter.
macro_rules! table_status {
    ($($(#[$doc:meta])* $field:ident: $name:literal,)*) => {
        /// A node whose map is larger than its memory, from [`Metrics::tables`]. Events are counted since the node's start.
        #[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize)]
        #[non_exhaustive]
        pub struct TableStatus {
            $($(#[$doc])* pub $field: u64,)*
        }

        impl TableStatus {
            pub(crate) fn counters(self) -> impl Iterator<Item = (&'static str, u64)> {
                [$(($name, self.$field)),*].into_iter()
            }

            fn from_counters(metrics: &Metrics) -> Self {
                Self { $($field: metrics.counter($name).unwrap_or(0)),* }
            }
        }
    };
}

table_status! {
    /// The tables that the map consists of.
    count: "map_tables_now",
    /// The size of their files.
    bytes: "map_table_bytes_now",
    /// Their overwritten and deleted pairs, which a merge of all tables drops.
    superseded_bytes: "map_superseded_bytes_now",
    /// An estimate of the disk space that those take, with compression. 0 from a release before 0.6.0.
    superseded_file_bytes: "map_superseded_file_bytes_now",
    /// Other table files: those being written, and replaced ones that a reader still holds.
    transient_bytes: "map_transient_table_bytes_now",
    /// The space that a merge of all tables needs for its result, at most.
    full_merge_bytes: "map_full_merge_bytes_now",
    /// The space that the disk has for tables: what is free, and what they take. 0: it is not known.
    room_bytes: "map_room_bytes_now",
    /// The space that the tables, their merge and the log need of that, once the merges that can make room have done so. Without
    /// it on the leader or on a quorum, writes that store a value are refused.
    room_needed_bytes: "map_room_needed_bytes_now",
    /// The memory of the latest changes, which no table has yet.
    tree_bytes: "map_tree_bytes_now",
    /// The memory of the block cache.
    cache_bytes: "map_cache_bytes_now",
    /// The size of the block cache.
    cache_limit_bytes: "map_cache_limit_bytes_now",
    /// The memory of the TTLs.
    ttl_bytes: "map_ttl_bytes_now",
    /// The memory of the TTLs beyond which new ones are refused. Locks have a headroom beyond that.
    ttl_limit_bytes: "map_ttl_limit_bytes_now",
    /// Blocks of pairs that reads and writes have found in the cache. Long scans and merges bypass it.
    cache_hits: "map_cache_hits",
    /// Blocks of pairs that they have read from a file.
    cache_misses: "map_cache_misses",
    /// Index blocks that they have found in the cache.
    index_hits: "map_index_hits",
    /// Index blocks that they have read from a file.
    index_misses: "map_index_misses",
    /// Queries that the cache could not answer, and that went to a reader thread.
    cold_reads: "map_cold_reads",
    /// Tables that snapshots have written.
    flushes: "map_tables_written",
    /// Merges that are running.
    merges_running: "map_merges_now",
    /// Complete merges.
    merges: "map_table_merges",
    /// The bytes that those have written.
    merged_bytes: "map_merged_bytes",
    /// 1 while writes wait because merges have fallen behind, or else 0.
    writes_wait: "map_writes_wait_now",
    /// For how many milliseconds they have waited in all.
    writes_waited_ms: "map_writes_waited_ms",
    /// The bytes that the scrub has read of its current pass over the tables.
    scrub_done_bytes: "map_scrub_done_bytes_now",
    /// The bytes of that pass.
    scrub_total_bytes: "map_scrub_total_bytes_now",
    /// The seconds that a pass is to take.
    scrub_period_s: "map_scrub_period_s_now",
    /// The seconds since a pass has ended, or else since the node has run with tables.
    scrub_age_s: "map_scrub_elapsed_s_now",
    /// Complete passes.
    scrub_passes: "map_scrub_passes",
    /// The bytes that the scrub has read in all.
    scrubbed_bytes: "map_scrubbed_bytes",
    /// 1 while a table is known to be damaged, or else 0.
    damaged: "map_damaged_now",
    /// 1 while the node waits for another member to replace its damaged tables, or else 0.
    awaits_repair: "map_awaits_repair_now",
    /// How often damage was found.
    damage_found: "map_damage_found",
    /// How often damaged tables were replaced.
    repairs: "map_repairs",
}

impl TableStatus {
    /// The share of the blocks of pairs that were found in the cache, from 0 to 1. `None`: none was needed yet.
    pub fn cache_hit_ratio(&self) -> Option<f64> {
        let all = self.cache_hits.saturating_add(self.cache_misses);
        (all > 0).then(|| self.cache_hits as f64 / all as f64)
    }
}

impl Metrics {
    /// The node's memory.
    pub fn memory(&self) -> MemoryStatus {
        MemoryStatus {
            limit_bytes: self.counter(MEMORY_LIMIT_GAUGE),
            resident_bytes: self.counter(RESIDENT_MEMORY_GAUGE),
        }
    }

    /// The node's tables, and the memory and the work that go with them. `None`: its map is in memory.
    ///
    /// ```
    /// # fn main() -> raftmap::Result<()> { let dir = tempfile::tempdir()?;
    /// let map = raftmap::blocking::Map::open(dir.path())?;
    /// if let Some(node) = map.node() {
    ///     assert_eq!(node.metrics()?.tables(), None); // a small map has none
    /// }
    /// # Ok(()) }
    /// ```
    pub fn tables(&self) -> Option<TableStatus> {
        Some(TableStatus::from_counters(self)).filter(|tables| tables.count > 0)
    }

    /// The space on the node's disk that is free, or that merges give back by themselves. Unlike the free space alone, it does
    /// not rise and fall with each merge. `None`: the node does not report its free space.
    pub fn disk_free_or_reclaimable_bytes(&self) -> Option<u64> {
        let tables = self.tables().unwrap_or_default();
        let superseded = self.counter("map_superseded_file_bytes_now").unwrap_or(tables.superseded_bytes);
        Some(self.counter(DISK_FREE_GAUGE)?.saturating_add(superseded).saturating_add(tables.transient_bytes))
    }

    fn counter(&self, name: &str) -> Option<u64> {
        self.counters.get(name).copied()
    }
}
