//! The block cache, which keeps recently read blocks in memory for all tables of a directory.
//!
//! Blocks are cached after they have been checked and decompressed. Index blocks and data blocks have separate caches,
//! with three quarters and one quarter of the capacity. An index block saves a disk read for about a thousand keys, but
//! in a common cache the far more numerous data blocks would push it out.

use std::hash::{BuildHasherDefault, Hasher};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use quick_cache::sync::{Cache, DefaultLifecycle};
use quick_cache::{OptionsBuilder, Weighter};

use super::TABLE_BLOCK_BYTES;
use super::buffers::allocated_bytes_for;
use super::lookups::{CacheLookupCounters, CacheLookupCounts};
use super::page_cache::PageCacheTries;

/// The memory that an entry needs besides its bytes: its slot, its reference count, and its part of the cache's history
/// of evicted keys.
const CACHE_ENTRY_OVERHEAD_BYTES: u64 = 128;

/// The length of the longest value that is cached. Longer values are left to the operating system's page cache.
const CACHED_VALUE_BYTES_MAX: usize = 64 << 10;

/// The number of shards of each cache. It does not depend on the processors, so that the same reads leave the same
/// blocks cached on every machine.
const CACHE_SHARDS: usize = 4;

/// The fraction of a cache that is reserved for blocks that were used more than once. The rest holds new blocks, such
/// as those read ahead for a batch of writes.
const HOT_CACHE_SHARE: f64 = 0.7;

/// Identifies a block by its table's number (see [`BlockCache::next_table_number`]) and its offset in the file.
type Key = (u64, u64);

/// The cache for one [`BlockKind`].
type Blocks = Cache<Key, Bytes, LengthWeighter, BuildHasherDefault<KeyHasher>>;

/// The kinds of blocks, which are cached and counted separately.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum BlockKind {
    Index,
    /// A data block, or a long value that is stored outside its data block.
    Data,
}

/// A cache of recently read blocks, limited to a number of bytes. Clones share the cache, which allocates nothing for
/// blocks until the first block is inserted.
#[derive(Clone)]
pub struct BlockCache(Arc<BlockCacheState>);

struct BlockCacheState {
    /// The limit in bytes for both kinds of blocks together.
    capacity: AtomicU64,
    /// The number for the next table that is opened.
    next_table_number: AtomicU64,
    /// Decides whether a miss is looked up in the operating system's page cache.
    page_cache: PageCacheTries,
    /// The caches, indexed by [`BlockKind`] and created at the first insert. If they could not be created, the cell
    /// holds `None` and nothing is cached.
    blocks: OnceLock<Option<[Blocks; 2]>>,
    /// The counters of hits and misses, created at their first use.
    lookups: OnceLock<Box<CacheLookupCounters>>,
}

impl BlockCache {
    /// Creates an empty cache that holds up to `capacity` bytes.
    pub fn new(capacity: u64) -> Self {
        Self(Arc::new(BlockCacheState {
            capacity: capacity.into(),
            next_table_number: 0.into(),
            page_cache: PageCacheTries::default(),
            blocks: OnceLock::new(),
            lookups: OnceLock::new(),
        }))
    }

    /// Changes the capacity in bytes, and evicts the blocks that no longer fit.
    pub fn resize(&self, capacity: u64) {
        let old_capacity = self.0.capacity.swap(capacity, Ordering::Relaxed);
        if old_capacity == capacity {
            return;
        }

        let Some(caches) = self.caches() else { return };
        for (cache, capacity) in caches.iter().zip(capacity_by_kind(capacity)) {
            cache.set_capacity(capacity);
        }
    }

    /// Sets whether reads with [`DiskWaitPolicy::Cached`](super::DiskWaitPolicy::Cached) also try the operating
    /// system's page cache.
    pub fn try_page_cache_by_default(&self, is_allowed: bool) {
        let is_default = &self.0.page_cache.is_default;

        // Store only on a change, because readers on other threads share the cache line.
        if is_default.load(Ordering::Relaxed) != is_allowed {
            is_default.store(is_allowed, Ordering::Relaxed);
        }
    }

    pub(super) fn page_cache(&self) -> &PageCacheTries {
        &self.0.page_cache
    }

    /// Returns the bytes that the cached blocks occupy, including their overhead.
    pub fn bytes(&self) -> u64 {
        let Some(caches) = self.caches() else { return 0 };
        caches.iter().map(Blocks::weight).sum()
    }

    /// Returns the numbers of hits and misses so far.
    pub fn lookups(&self) -> CacheLookupCounts {
        self.0.lookups.get().map(|lookups| lookups.sum()).unwrap_or_default()
    }

    /// Returns a unique number that identifies a newly opened table in this cache. The table's name is not unique,
    /// because a merge may replace a table under its own name.
    pub(super) fn next_table_number(&self) -> u64 {
        self.0.next_table_number.fetch_add(1, Ordering::Relaxed)
    }

    /// Looks up a block, and counts a hit if it is cached.
    #[inline]
    pub(super) fn get(&self, kind: BlockKind, key: Key) -> Option<Bytes> {
        let bytes = self.caches()?[kind as usize].get(&key)?;
        self.0.lookups.get_or_init(Box::default).hit(kind);
        Some(bytes)
    }

    /// Counts a miss, and caches the block that was read because of it. Long values are not cached.
    pub(super) fn insert(&self, kind: BlockKind, key: Key, bytes: Bytes) {
        self.0.lookups.get_or_init(Box::default).miss(kind);
        if kind == BlockKind::Data && bytes.len() > CACHED_VALUE_BYTES_MAX {
            return;
        }

        if let Some(caches) = self.0.blocks.get_or_init(|| self.create_caches()) {
            caches[kind as usize].insert(key, bytes);
        }
    }

    /// Returns the caches, indexed by [`BlockKind`], or `None` if they have not been created.
    #[inline]
    fn caches(&self) -> Option<&[Blocks; 2]> {
        self.0.blocks.get()?.as_ref()
    }

    /// Creates the cache of each [`BlockKind`] for the current capacity.
    fn create_caches(&self) -> Option<[Blocks; 2]> {
        let capacity = self.0.capacity.load(Ordering::Relaxed);
        let [index, data] = capacity_by_kind(capacity).map(new_block_cache);
        Some([index?, data?])
    }
}

impl std::fmt::Debug for BlockCache {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("BlockCache").field("capacity", &self.0.capacity).finish_non_exhaustive()
    }
}

/// Splits `capacity` into the bytes for index blocks and the bytes for data blocks.
fn capacity_by_kind(capacity: u64) -> [u64; 2] {
    [capacity / 4 * 3, capacity / 4]
}

/// Creates the cache for one kind of block. Returns `None` if no cache can be built for `capacity` bytes.
fn new_block_cache(capacity: u64) -> Option<Blocks> {
    let count = usize::try_from(capacity / TABLE_BLOCK_BYTES as u64).ok()?.max(1);
    let mut options = OptionsBuilder::new();
    options
        .shards(CACHE_SHARDS)
        .weight_capacity(capacity)
        .estimated_items_capacity(count)
        .hot_allocation(HOT_CACHE_SHARE);

    Some(Cache::with_options(
        options.build().ok()?,
        LengthWeighter,
        Default::default(),
        DefaultLifecycle::default(),
    ))
}

/// Charges each block with the memory that it occupies.
#[derive(Clone)]
struct LengthWeighter;

impl Weighter<Key, Bytes> for LengthWeighter {
    fn weight(&self, _: &Key, bytes: &Bytes) -> u64 {
        allocated_bytes_for(bytes.len()) as u64 + CACHE_ENTRY_OVERHEAD_BYTES
    }
}

/// A fast hasher without a random seed. The keys come from no untrusted source, and the simulator needs repeatable
/// runs.
#[derive(Default)]
struct KeyHasher(u64);

impl Hasher for KeyHasher {
    fn write(&mut self, bytes: &[u8]) {
        for byte in bytes.iter() {
            self.write_u64((*byte).into());
        }
    }

    fn write_u64(&mut self, number: u64) {
        // Multiply by a large odd constant, and fold the halves of the product to mix the high bits into the low bits.
        let product = u128::from(self.0 ^ number ^ 0xBF58_476D_1CE4_E5B9) * 0x9E37_79B9_7F4A_7C15;
        self.0 = product as u64 ^ (product >> 64) as u64;
    }

    fn finish(&self) -> u64 {
        self.0
    }
}
