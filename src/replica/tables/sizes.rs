//! The size limits of a node's tables, and how they follow from the node's memory.
//!
//! A node sets aside a reserve for the process, and divides the rest of its memory into three *memory shares*. Each is
//! as large as the [automatic quota](automatic_quota), the default limit on the map's size. A map in memory uses the
//! shares for itself and for two copies. A map with [tables](crate::replica::tables) uses them like this:
//!
//! 1. The first share is the block cache, or a private map's resident copy of its tables.
//! 2. The second holds the tree, and the frozen tree that is being flushed.
//! 3. The third holds the old trees that clients' read snapshots and a backup keep alive.
//!
//! For example, a node with 2 GiB reserves 512 MiB, and has three shares of 512 MiB. Its map moves to tables at 576
//! MiB. It then has a cache of 512 MiB, freezes its tree at 128 MiB, and has a [log bound](crate::replica::log_bound)
//! of 256 MiB.
//!
//! [`TableSizeLimits::for_memory`] computes the limits. [`TableSizeLimits::within_process`] lowers them for a map that
//! shares its process with other maps, and [`TableSizeLimits::within_disk`] for a small disk.
//!
//! Most constants below are the ratio, minimum or maximum for one field of [`TableSizeLimits`]. The fields say what is
//! limited, so read those first.

use raftmap_storage::table::TABLE_BLOCK_BYTES;

use super::QuickOpenLimits;
use super::memory::ProcessShare;
use crate::replica::disk::budget::DiskBudget;

/// The memory that is reserved for the process itself, its queues and its log. At most half of the memory is reserved.
const PROCESS_RESERVED_MEMORY_BYTES: u64 = 512 << 20;
/// The number of copies of the map that must fit in memory: the map itself, the image that a snapshot or a backup holds
/// while every pair is overwritten, and a snapshot that is being installed.
const MAP_COPIES_BUDGETED_IN_MEMORY: u64 = 3;

/// The memory share of a node that knows no limit on its memory, but finds tables in its directory.
const UNLIMITED_SHARE_BYTES: u64 = 256 << 20;

/// The smallest memory share of a map, however many maps its process has. A smaller tree would be flushed after every
/// few writes.
const SHARE_BYTES_MIN: u64 = 768 << 10;

/// A map moves to tables once it exceeds its memory share by an eighth. Clients' locks may exceed the quota, but by
/// less than that, so a map within its automatic quota stays in memory.
const MOVE_MARGIN_DIVISOR: u64 = 8;

/// The tree is frozen at a third of a memory share. The share holds the active and the frozen tree, and each may grow
/// to one and a half times that size.
const SHARE_TO_TREE_RATIO: u64 = 3;

/// The largest size at which the tree is frozen. A larger tree would make a restart slow, and save few merges.
const TREE_BYTES_MAX: u64 = 128 << 20;

/// The lookups in tables after which the tree is frozen. A restart has to repeat at most about this many.
const LOOKUPS_PER_TREE_MAX: u64 = 16_384;

/// The log bound is this many times the size of a tree, because the log holds the entries of both trees.
const LOG_TO_TREE_RATIO: u64 = 2;

/// The lowest log bound that follows from a small memory.
const LOG_BYTES_WITH_TABLES_MIN: u64 = 1 << 20;

/// The [trailing log](crate::replica::machine::snapshots) may be eight times the size of a tree.
const TRAILING_LOG_TO_TREE_RATIO: u64 = 8;

/// The largest trailing log outside a transfer.
const TRAILING_LOG_BYTES_MAX: u64 = 256 << 20;

/// The bytes of memory that are allowed for each index of the trailing log.
const MEMORY_PER_LOG_INDEX: u64 = 16;

/// The number of tables at which flushes wait for merges. Each table holds a file descriptor.
pub(super) const TABLES_MAX: usize = 96;

/// The upper limit of [`TableSizeLimits::slack_bytes`].
const SLACK_BYTES_MAX: u64 = 16 << 20;

/// The memory that a node needs for each thread that reads from tables. Each read may hold a response of two mebibytes,
/// and its thread a heap of its own.
const MEMORY_PER_READER_THREAD: u64 = 16 << 20;

/// The fewest threads that read from tables for clients, however small the memory is.
const TABLE_READER_THREADS_MIN: u64 = 2;

/// The most threads that read from tables for clients.
const TABLE_READER_THREADS_MAX: u64 = 16;

/// The most reads that share a job. Only Linux can be told of blocks in advance. Elsewhere the reads of a job would
/// wait for the disk one after another.
const READS_PER_JOB_MAX: usize = if cfg!(target_os = "linux") { 64 } else { 1 };

/// The block cache that is needed for each key in a batch of entries. The blocks that are read ahead for a batch must
/// still be in the cache when the batch is applied.
const CACHE_BYTES_PER_READ_AHEAD_KEY: u64 = 64 << 10;

/// The lowest value of [`TableSizeLimits::batch_keys`].
const BATCH_KEYS_MIN: u64 = 64;

/// The highest value of [`TableSizeLimits::batch_keys`].
const BATCH_KEYS_MAX: u64 = 1_024;

/// A log entry may hold one *amplifying write* for every 4 MiB of the tree. These are `append` and `clear`: short
/// commands that may each put a mebibyte into the tree. One entry thus fills at most about a quarter of the tree.
const TREE_BYTES_PER_AMPLIFYING_WRITE: u64 = 4 << 20;

/// The lowest value of [`TableSizeLimits::amplifying_writes`].
const AMPLIFYING_WRITES_MIN: u64 = 2;

/// The highest value of [`TableSizeLimits::amplifying_writes`].
const AMPLIFYING_WRITES_MAX: u64 = 16;

/// The bytes that the scrub reads at once. It needs as much memory for them.
const SCRUB_STEP_BYTES: u64 = 1 << 20;

/// Turns off a limit that other code multiplies, where `u64::MAX` would overflow. In contrast, `map_bytes` and
/// `memory_bytes` are turned off with `u64::MAX`.
const NO_LIMIT: u64 = u64::MAX / 16;

/// Returns the default quota for a map in memory, on a node that may use `memory` bytes.
pub fn automatic_quota(memory: u64) -> u64 {
    (memory - PROCESS_RESERVED_MEMORY_BYTES.min(memory / 2)) / MAP_COPIES_BUDGETED_IN_MEMORY
}

/// The size limits of a node's tables. Sizes are in bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TableSizeLimits {
    /// The node's whole memory. A start fails if what must stay in memory does not fit.
    pub memory_bytes: u64,
    /// A map that is larger than this moves from memory to tables. `u64::MAX` if the map never moves.
    pub map_bytes: u64,
    /// The tree is frozen at this size. Applying entries pauses at one and a half times this size.
    pub tree_bytes: u64,
    /// The tree is also frozen once its writes have looked up this many keys in tables. A restart repeats these
    /// lookups, so this bounds its duration.
    pub lookups_max: u64,
    /// The log bound, unless the configured bound is lower. A restart applies the whole log to the tree.
    pub log_bytes: u64,
    /// The size of the trailing log: obsolete entries that a leader keeps on its disk for a member that lags, or is
    /// being sent a snapshot.
    pub trailing_bytes: u64,
    /// The most log indexes that the trailing log may span. Each index takes memory.
    pub trailing_indexes: u64,
    /// The size of the block cache.
    pub cache_bytes: u64,
    /// The memory that old trees may take. A client's read snapshot keeps the tree of its moment alive, even after that
    /// tree has been written to a table.
    pub held_tree_bytes: u64,
    /// The size of a block in a table.
    pub block_bytes: usize,
    /// With this many tables, flushes wait for the running merges.
    pub tables_max: usize,
    /// Overwritten and deleted records up to this total size are not worth a merge.
    pub slack_bytes: u64,
    /// The most jobs that read from tables for clients at once. The same number of threads reads ahead.
    pub readers: usize,
    /// The most short reads that share a job.
    pub reads_per_job: usize,
    /// A batch of entries to apply ends once it has this many keys.
    pub batch_keys: usize,
    /// The most `append` and `clear` commands that share one log entry. An entry is applied as a whole, and each of
    /// these short commands may put a mebibyte into the tree.
    pub amplifying_writes: usize,
    /// The bytes that one step of the scrub, the background check for damage, reads.
    pub scrub_bytes: u64,
    /// Whether the sizes follow the node's memory when its limit changes.
    pub follows_memory: bool,
    /// Whether the map is read-only, and so neither flushes nor merges.
    pub is_read_only: bool,
    /// The limits that keep an open short. `None` for a member of a cluster, which moves to tables only for memory.
    pub quick_open: Option<QuickOpenLimits>,
}

impl TableSizeLimits {
    /// Returns the limits for a node with `memory` bytes. With `None`, the memory is unlimited, and a map never moves
    /// to tables.
    pub fn for_memory(memory: Option<u64>) -> Self {
        let share = memory.map_or(UNLIMITED_SHARE_BYTES, automatic_quota);
        Self::for_share(memory, share)
    }

    /// Returns the limits for a node with `memory` bytes in all, and a memory share of `share` bytes.
    fn for_share(memory: Option<u64>, share: u64) -> Self {
        let tree_bytes = (share / SHARE_TO_TREE_RATIO).min(TREE_BYTES_MAX);
        let map_bytes = match memory {
            Some(_) => share + share / MOVE_MARGIN_DIVISOR,
            None => u64::MAX,
        };

        let memory_bytes = memory.unwrap_or(u64::MAX);
        let readers = memory_bytes / MEMORY_PER_READER_THREAD;
        let batch_keys = share / CACHE_BYTES_PER_READ_AHEAD_KEY;
        let amplifying_writes = tree_bytes / TREE_BYTES_PER_AMPLIFYING_WRITE;

        Self {
            memory_bytes,
            map_bytes,
            tree_bytes,
            lookups_max: LOOKUPS_PER_TREE_MAX,
            log_bytes: (LOG_TO_TREE_RATIO * tree_bytes).max(LOG_BYTES_WITH_TABLES_MIN),
            trailing_bytes: (TRAILING_LOG_TO_TREE_RATIO * tree_bytes).min(TRAILING_LOG_BYTES_MAX),
            trailing_indexes: share / MEMORY_PER_LOG_INDEX,
            cache_bytes: share,
            held_tree_bytes: share,
            block_bytes: TABLE_BLOCK_BYTES,
            tables_max: TABLES_MAX,
            slack_bytes: tree_bytes.min(SLACK_BYTES_MAX),
            readers: readers.clamp(TABLE_READER_THREADS_MIN, TABLE_READER_THREADS_MAX) as usize,
            reads_per_job: READS_PER_JOB_MAX,
            batch_keys: batch_keys.clamp(BATCH_KEYS_MIN, BATCH_KEYS_MAX) as usize,
            amplifying_writes: amplifying_writes.clamp(AMPLIFYING_WRITES_MIN, AMPLIFYING_WRITES_MAX) as usize,
            scrub_bytes: SCRUB_STEP_BYTES,
            follows_memory: memory.is_some(),
            is_read_only: false,
            quick_open: None,
        }
    }

    /// Returns these limits, lowered to the part of its process that a map may use beside other maps.
    ///
    /// `self` has the limits of a map that is alone. With four maps, for example, each gets the cache and the tree that
    /// a quarter of the memory share allows.
    #[must_use]
    pub fn within_process(self, process: ProcessShare) -> Self {
        // File descriptors limit the number of tables, however the memory is divided.
        let with_table_limit = Self { tables_max: self.tables_max.min(process.tables_max), ..self };
        if process.maps == 1 {
            return with_table_limit;
        }

        // Compute the limits of all maps together, and from them the limits for one equal part. The size of a memory
        // share is not stored, but `cache_bytes` always equals it.
        let all_maps = Self::for_memory(Some(process.memory_bytes.min(self.memory_bytes)));
        let equal_part = Self::for_share(None, (all_maps.cache_bytes / process.maps).max(SHARE_BYTES_MIN));

        // A read-only map cannot flush, so only its cache can shrink.
        let cache_bytes = self.cache_bytes.min(equal_part.cache_bytes);
        if self.is_read_only {
            return Self { cache_bytes, ..with_table_limit };
        }

        // The move to tables is permanent, so a map is held to its part only once all maps together are too large
        // (`is_crowded`). A map that never moves stays that way.
        let map_bytes = if self.map_bytes == u64::MAX {
            u64::MAX
        } else if process.is_crowded {
            all_maps.map_bytes / process.maps
        } else {
            all_maps.map_bytes
        };

        Self {
            map_bytes,
            cache_bytes,
            tree_bytes: self.tree_bytes.min(equal_part.tree_bytes),
            log_bytes: self.log_bytes.min(equal_part.log_bytes),
            held_tree_bytes: self.held_tree_bytes.min(equal_part.held_tree_bytes),
            slack_bytes: self.slack_bytes.min(equal_part.slack_bytes),
            batch_keys: self.batch_keys.min(equal_part.batch_keys),
            amplifying_writes: self.amplifying_writes.min(equal_part.amplifying_writes),
            ..with_table_limit
        }
    }

    /// Returns these limits, lowered to suit a disk with `capacity` bytes for tables.
    #[must_use]
    pub fn within_disk(self, capacity: u64) -> Self {
        // The size of the tree follows the log bound, and must not round down to 0.
        let log_bytes = DiskBudget::new(capacity).log_bound().max(LOG_TO_TREE_RATIO);
        let tree_bytes = log_bytes / LOG_TO_TREE_RATIO;

        Self {
            tree_bytes: self.tree_bytes.min(tree_bytes),
            log_bytes: self.log_bytes.min(log_bytes),
            trailing_bytes: self.trailing_bytes.min(log_bytes),
            slack_bytes: self.slack_bytes.min(tree_bytes),
            ..self
        }
    }

    /// Returns these limits for a map that keeps any tables that it has, but never moves from memory to tables.
    #[must_use]
    pub fn without_moving_to_tables(self) -> Self {
        Self { map_bytes: u64::MAX, follows_memory: false, ..self }
    }

    /// Returns these limits for a read-only map. Whatever such a map writes to its directory stays in memory, so a
    /// flush or a merge would free nothing.
    #[must_use]
    pub fn read_only(self) -> Self {
        Self {
            tree_bytes: NO_LIMIT,
            lookups_max: NO_LIMIT,
            log_bytes: NO_LIMIT,
            slack_bytes: NO_LIMIT,
            is_read_only: true,
            ..self.without_moving_to_tables()
        }
    }
}
