//! Typed views of the metrics that describe a node's memory and tables.
//!
//! A node reports its [`Metrics`] as numbers by name, so that releases with different sets of metrics can still read
//! each other's. This module gathers related metrics into [`MemoryStatus`] and [`TableStatus`].
//!
//! A map with [tables](crate::replica::tables) keeps its latest changes in an in-memory *tree*. A *flush* writes the
//! tree as a new table. A *merge* rewrites several tables as one, without their overwritten and deleted pairs. The
//! *scrub* reads all tables in the background to find damage.

use serde::Serialize;

use super::client::Metrics;

/// The gauge with the bytes of memory that a node may use.
pub(crate) const MEMORY_LIMIT_GAUGE: &str = "node_memory_bytes_now";
/// The gauge with the resident memory of a node's process, in bytes.
pub(crate) const RESIDENT_MEMORY_GAUGE: &str = "node_resident_bytes_now";
/// The gauge with the free bytes on a node's disk.
pub(crate) const DISK_FREE_GAUGE: &str = "node_disk_free_bytes_now";
/// The gauge that is 1 while a node is short of disk space.
pub(crate) const DISK_SHORT_GAUGE: &str = "node_disk_short_now";
/// The gauge that is 1 while that shortage is one of inodes.
pub(crate) const DISK_LACKS_INODES_GAUGE: &str = "node_disk_lacks_inodes_now";

/// A node's memory, from [`Metrics::memory`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize)]
#[non_exhaustive]
pub struct MemoryStatus {
    /// The memory that the node may use. `None` if no limit is known.
    pub limit_bytes: Option<u64>,
    /// The resident memory of the node's whole process, without mapped files, which the kernel can evict. Known on
    /// Linux only.
    pub resident_bytes: Option<u64>,
}

/// Declares [`TableStatus`] from a list of fields, each with the name of its counter, and the conversions in both
/// directions.
macro_rules! table_status {
    ($($(#[$doc:meta])* $field:ident: $name:literal,)*) => {
        /// The state of a node that keeps its map in tables on disk, from [`Metrics::tables`]. Events are counted since
        /// the node's start.
        #[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize)]
        #[non_exhaustive]
        pub struct TableStatus {
            $($(#[$doc])* pub $field: u64,)*
        }

        impl TableStatus {
            /// Returns each field as the name and the value of its counter.
            pub(crate) fn counters(self) -> impl Iterator<Item = (&'static str, u64)> {
                [$(($name, self.$field)),*].into_iter()
            }

            /// Reads the fields from `metrics`. A counter that the node does not report reads as 0.
            fn from_counters(metrics: &Metrics) -> Self {
                Self { $($field: metrics.counter($name).unwrap_or(0)),* }
            }
        }
    };
}

table_status! {
    /// The number of tables that the map consists of.
    count: "map_tables_now",
    /// The total size of the tables' files.
    bytes: "map_table_bytes_now",
    /// The size of the overwritten and deleted pairs in the tables, which a merge of all tables would drop.
    superseded_bytes: "map_superseded_bytes_now",
    /// An estimate of the disk space that the overwritten and deleted pairs occupy after compression.
    superseded_file_bytes: "map_superseded_file_bytes_now",
    /// The size of all other table files: those being written, and replaced tables that a reader still holds.
    transient_bytes: "map_transient_table_bytes_now",
    /// The most disk space that the output of a merge of all tables needs.
    full_merge_bytes: "map_full_merge_bytes_now",
    /// The disk's capacity for tables: the free bytes plus the bytes that tables occupy. 0 if unknown.
    room_bytes: "map_room_bytes_now",
    /// How much of `room_bytes` the tables, their merge and the log need, once the merges that can free space have run.
    /// If the leader or a quorum has less than it needs, writes that store a value are refused.
    room_needed_bytes: "map_room_needed_bytes_now",
    /// The memory used by the latest changes, which are not in a table yet.
    tree_bytes: "map_tree_bytes_now",
    /// The memory that the block cache uses.
    cache_bytes: "map_cache_bytes_now",
    /// The capacity of the block cache.
    cache_limit_bytes: "map_cache_limit_bytes_now",
    /// The memory used by TTLs.
    ttl_bytes: "map_ttl_bytes_now",
    /// The memory that TTLs may use. 0 means that they have no limit of their own.
    ttl_limit_bytes: "map_ttl_limit_bytes_now",
    /// The data blocks that reads and writes have found in the cache. Long scans and merges bypass the cache.
    cache_hits: "map_cache_hits",
    /// The data blocks that reads and writes have read from a file.
    cache_misses: "map_cache_misses",
    /// The index blocks that reads and writes have found in the cache.
    index_hits: "map_index_hits",
    /// The index blocks that reads and writes have read from a file.
    index_misses: "map_index_misses",
    /// The queries that the cache could not answer, and that went to a reader thread.
    cold_reads: "map_cold_reads",
    /// The number of tables written from memory, which happens when the node takes a snapshot.
    flushes: "map_tables_written",
    /// The number of merges that are running.
    merges_running: "map_merges_now",
    /// The number of completed merges.
    merges: "map_table_merges",
    /// The bytes that completed merges have written.
    merged_bytes: "map_merged_bytes",
    /// 1 while writes wait because merges have fallen behind, or else 0.
    writes_wait: "map_writes_wait_now",
    /// The total time for which writes have waited for merges, in milliseconds.
    writes_waited_ms: "map_writes_waited_ms",
    /// The bytes that the scrub, a background check for damage, has read in its current pass over the tables.
    scrub_done_bytes: "map_scrub_done_bytes_now",
    /// The bytes that the scrub's current pass has to read in total.
    scrub_total_bytes: "map_scrub_total_bytes_now",
    /// The intended duration of a scrub pass, in seconds.
    scrub_period_s: "map_scrub_period_s_now",
    /// The seconds since the last scrub pass ended. Before the first, the seconds for which the node has run with
    /// tables.
    scrub_age_s: "map_scrub_elapsed_s_now",
    /// The number of completed scrub passes.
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
    /// Returns the fraction of data blocks that were found in the cache, from 0 to 1. Returns `None` if no block has
    /// been needed yet.
    pub fn cache_hit_ratio(&self) -> Option<f64> {
        let all = self.cache_hits.saturating_add(self.cache_misses);
        (all > 0).then(|| self.cache_hits as f64 / all as f64)
    }
}

impl Metrics {
    /// Returns the node's memory limit and usage.
    pub fn memory(&self) -> MemoryStatus {
        MemoryStatus {
            limit_bytes: self.counter(MEMORY_LIMIT_GAUGE),
            resident_bytes: self.counter(RESIDENT_MEMORY_GAUGE),
        }
    }

    /// Returns the state of the node's tables, and of the memory and the background work that go with them. Returns
    /// `None` if the node's map is entirely in memory.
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
        let tables = TableStatus::from_counters(self);
        if tables.count > 0 { Some(tables) } else { None }
    }

    /// Returns the bytes on the node's disk that are free, or that merges will free by themselves. Unlike the free
    /// space alone, this number does not rise and fall with each merge. Returns `None` if the node does not report its
    /// free space.
    pub fn disk_free_or_reclaimable_bytes(&self) -> Option<u64> {
        let tables = self.tables().unwrap_or_default();
        let free = self.counter(DISK_FREE_GAUGE)?;
        Some(free.saturating_add(tables.superseded_file_bytes).saturating_add(tables.transient_bytes))
    }

    /// Returns the value of the counter `name`, or `None` if the node does not report it.
    fn counter(&self, name: &str) -> Option<u64> {
        self.counters.get(name).copied()
    }
}
