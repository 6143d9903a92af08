//! How a node divides its memory once the map has outgrown it, and the other bounds of its tables.
//!
//! Memory has three shares, each as large as the [automatic quota](automatic_quota). A map in memory uses them for itself and two
//! copies. With tables, one is the block cache, and one holds the tree and the frozen tree. TTLs may take half of the third. The
//! trees that read snapshots and a backup keep take the rest, and at worst a part of the reserve.

use raftmap_storage::table::TABLE_BLOCK_BYTES;

use super::budget::DiskBudget;
use super::memory::ProcessShare;
use crate::kv::StateMachine;
use crate::node::core::replica::automatic_quota;

/// The share of a node that knows no limit on its memory, and finds tables in its directory.
const UNLIMITED_SHARE_BYTES: u64 = 256 << 20;
/// A larger tree makes a restart slow, and saves few merges.
const MEMTABLE_BYTES_MAX: u64 = 128 << 20;
const LOG_BYTES_WITH_TABLES_MIN: u64 = 1 << 20;
const TRAILING_LOG_BYTES_MAX: u64 = 256 << 20;
const TOLERATED_SUPERSEDED_TABLE_BYTES_MAX: u64 = 16 << 20;
/// Each concurrent cold read may hold a response of two mebibytes, and its thread a heap of its own.
const MEMORY_PER_READER_THREAD: u64 = 16 << 20;
/// The blocks that are read ahead for a batch must still be in the cache when it is applied.
const CACHE_BYTES_PER_READ_AHEAD_KEY: u64 = 64 << 10;
const TABLE_READER_THREADS_MAX: usize = 16;
/// Only Linux is told of blocks in advance. Elsewhere the reads of a job would wait for the disk in turn.
const READS_PER_JOB_MAX: usize = if cfg!(target_os = "linux") { 64 } else { 1 };
/// Each table holds a descriptor.
pub(super) const TABLES_MAX: usize = 96;
/// However many maps share their process: smaller trees would be flushed after every few writes.
const SHARE_BYTES_MIN: u64 = 768 << 10;
const MEMORY_PER_LOG_INDEX: u64 = 16;

/// The bounds of a node's tables. Sizes are in bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TableSizeLimits {
    /// The whole memory. A start fails if what must stay in memory does not fit.
    pub memory_bytes: u64,
    /// A map whose footprint exceeds this moves to tables.
    pub map_bytes: u64,
    /// The tree is frozen at this size. Applying waits at one and a half times as much.
    pub tree_bytes: u64,
    /// The tree is also frozen once its writes have looked up this many keys in tables, which bounds a restart.
    pub lookups_max: u64,
    /// The log's bound, if the configured one is higher. A restart applies the whole log to the tree.
    pub log_bytes: u64,
    /// The compacted log that a leader keeps on its disk for a member that lags, or is being sent a snapshot.
    pub trailing_bytes: u64,
    /// The log indexes that this compacted log may span. Each takes memory.
    pub trailing_indexes: u64,
    /// The size of the block cache.
    pub cache_bytes: u64,
    /// The memory of all TTLs, beyond which new ones are refused.
    pub ttl_bytes: u64,
    /// The written trees that read snapshots may keep.
    pub held_tree_bytes: u64,
    /// The size of a block.
    pub block_bytes: usize,
    /// With this many tables, snapshots wait for merges.
    pub tables_max: usize,
    /// Superseded records of this size are not worth a merge.
    pub slack_bytes: u64,
    /// The jobs for cold reads that run at once. As many threads read ahead.
    pub readers: usize,
    /// The short reads that share a job.
    pub reads_per_job: usize,
    /// A batch of entries ends once it has this many keys.
    pub batch_keys: usize,
    /// The most appends and clears in a span. A span is applied as a whole, and each of them may put a mebibyte into the tree.
    pub amplifying_writes: usize,
    /// The bytes that one step of the scrub reads.
    pub scrub_bytes: u64,
    /// Whether the sizes follow the node's memory when its limit changes.
    pub follows_memory: bool,
    /// Whether tables are merged.
    pub merges_enabled: bool,
}

impl TableSizeLimits {
    /// The sizes for a node with this much memory. Without a limit, a map never moves to tables.
    pub fn for_memory(memory: Option<u64>) -> Self {
        let share = memory.map_or(UNLIMITED_SHARE_BYTES, automatic_quota);
        Self::for_share(memory, share)
    }

    fn for_share(memory: Option<u64>, share: u64) -> Self {
        let tree_bytes = (share / 3).min(MEMTABLE_BYTES_MAX);
        Self {
            memory_bytes: memory.unwrap_or(u64::MAX),
            // The eighth is more than the headroom: a map within its automatic quota stays in memory.
            map_bytes: memory.map_or(u64::MAX, |_| share + share / 8),
            tree_bytes,
            lookups_max: 16_384,
            log_bytes: (2 * tree_bytes).max(LOG_BYTES_WITH_TABLES_MIN),
            trailing_bytes: (8 * tree_bytes).min(TRAILING_LOG_BYTES_MAX),
            trailing_indexes: share / MEMORY_PER_LOG_INDEX,
            cache_bytes: share,
            ttl_bytes: share / 2,
            held_tree_bytes: share,
            block_bytes: TABLE_BLOCK_BYTES,
            tables_max: TABLES_MAX,
            slack_bytes: tree_bytes.min(TOLERATED_SUPERSEDED_TABLE_BYTES_MAX),
            readers: memory.map_or(TABLE_READER_THREADS_MAX, |it| {
                (it / MEMORY_PER_READER_THREAD).clamp(2, TABLE_READER_THREADS_MAX as u64) as usize
            }),
            reads_per_job: READS_PER_JOB_MAX,
            batch_keys: (share / CACHE_BYTES_PER_READ_AHEAD_KEY).clamp(64, 1_024) as usize,
            amplifying_writes: (tree_bytes >> 22).clamp(2, 16) as usize,
            scrub_bytes: 1 << 20,
            follows_memory: memory.is_some(),
            merges_enabled: true,
        }
    }

    /// These sizes for a map with this share of its process.
    #[must_use]
    pub fn within_process(self, share: ProcessShare) -> Self {
        let whole = Self { tables_max: self.tables_max.min(share.tables_max), ..self };
        if share.maps == 1 {
            return whole;
        }
        let common = Self::for_memory(Some(share.memory_bytes.min(self.memory_bytes)));
        let part = Self::for_share(None, (common.cache_bytes / share.maps).max(SHARE_BYTES_MIN));
        let cache_bytes = self.cache_bytes.min(part.cache_bytes);
        if !self.merges_enabled {
            return Self { cache_bytes, ..whole };
        }
        let map_bytes = if share.is_crowded { common.map_bytes / share.maps } else { common.map_bytes };
        let ttl_bytes =
            common.ttl_bytes.saturating_sub(share.others_ttl_bytes).max(common.ttl_bytes / share.maps);
        Self {
            map_bytes: if self.map_bytes == u64::MAX { u64::MAX } else { map_bytes },
            ttl_bytes: self.ttl_bytes.min(ttl_bytes),
            cache_bytes,
            tree_bytes: self.tree_bytes.min(part.tree_bytes),
            log_bytes: self.log_bytes.min(part.log_bytes),
            held_tree_bytes: self.held_tree_bytes.min(part.held_tree_bytes),
            slack_bytes: self.slack_bytes.min(part.slack_bytes),
            batch_keys: self.batch_keys.min(part.batch_keys),
            amplifying_writes: self.amplifying_writes.min(part.amplifying_writes),
            ..whole
        }
    }

    /// These sizes on a disk with this `capacity` for tables. The log holds two trees, so neither size may round to 0.
    #[must_use]
    pub fn within_disk(self, capacity: u64) -> Self {
        let log_bytes = DiskBudget::new(capacity).log_bound().max(2);
        Self {
            tree_bytes: self.tree_bytes.min(log_bytes / 2),
            log_bytes: self.log_bytes.min(log_bytes),
            trailing_bytes: self.trailing_bytes.min(log_bytes),
            slack_bytes: self.slack_bytes.min(log_bytes / 2),
            ..self
        }
    }

    /// These sizes for a map that goes on with the tables that it has, but never moves to them.
    #[must_use]
    pub fn without_moving_to_tables(self) -> Self {
        Self { map_bytes: u64::MAX, follows_memory: false, ..self }
    }

    /// These sizes for a directory whose writes stay in memory, where writing a table would free none.
    #[must_use]
    pub fn read_only(self) -> Self {
        // Far beyond any size, and small enough to be multiplied.
        let [tree_bytes, lookups_max, log_bytes, slack_bytes] = [u64::MAX / 16; 4];
        Self {
            tree_bytes,
            lookups_max,
            log_bytes,
            slack_bytes,
            merges_enabled: false,
            ..self.without_moving_to_tables()
        }
    }
}

/// The memory that TTLs may have, given half a share. A map that would fit in memory may have as many as it could have there.
/// `None`: they go into tables.
pub fn ttl_memory_limit(map: &StateMachine, half_share: u64) -> Option<u64> {
    let pairs = map.footprint().saturating_sub(map.ttl_bytes());
    (!map.allows_ttls_in_tables()).then(|| half_share.max(half_share.saturating_mul(2).saturating_sub(pairs)))
}
