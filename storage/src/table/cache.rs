//! The block cache, which all tables of a directory share. Index blocks have a share of their own: each saves a read for a
//! thousand keys, and data blocks would push them out.

use std::hash::{BuildHasherDefault, Hasher};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use quick_cache::sync::{Cache, DefaultLifecycle};
use quick_cache::{OptionsBuilder, Weighter};

use super::TABLE_BLOCK_BYTES;
use super::buffers::{BufferPool, PooledBuffer, allocated_bytes_for};
use super::lookups::{CacheLookupCounters, CacheLookupCounts};
use super::page_cache::PageCacheTries;

/// The memory of an entry besides its bytes: its slot, its reference count, and its share of the evicted keys.
const CACHE_ENTRY_OVERHEAD_BYTES: u64 = 128;
/// A longer value is not cached.
const CACHED_VALUE_BYTES_MAX: usize = 64 << 10;
/// The number is fixed, so that the same reads leave the same blocks on every machine.
const CACHE_SHARDS: usize = 4;
/// The share of the blocks that were used more than once. The rest holds what was read ahead for a batch of writes.
const HOT_CACHE_SHARE: f64 = 0.7;

/// A table's number in this cache, and an offset in it.
type Key = (u64, u64);
type Blocks = Cache<Key, Bytes, LengthWeighter, BuildHasherDefault<KeyHasher>>;

/// What a handle points to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum BlockKind {
    Index,
    /// A data block, or a value that lies apart.
    Data,
}

/// Recently read blocks, up to a number of bytes. Clones share them. It takes no memory before its first block.
#[derive(Clone)]
pub struct BlockCache(Arc<BlockCacheState>);

struct BlockCacheState {
    capacity: AtomicU64,
    tables: AtomicU64,
    buffers: BufferPool,
    page_cache: PageCacheTries,
    /// Indexed by [`BlockKind`].
    blocks: OnceLock<Option<[Blocks; 2]>>,
    lookups: OnceLock<Box<CacheLookupCounters>>,
}

impl BlockCache {
    /// An empty cache of this many bytes.
    pub fn new(capacity: u64) -> Self {
        Self(Arc::new(BlockCacheState {
            capacity: capacity.into(),
            tables: 0.into(),
            buffers: BufferPool::default(),
            page_cache: PageCacheTries::default(),
            blocks: OnceLock::new(),
            lookups: OnceLock::new(),
        }))
    }

    /// Changes the number of bytes, and evicts what no longer fits.
    pub fn resize(&self, capacity: u64) {
        if self.0.capacity.swap(capacity, Ordering::Relaxed) != capacity {
            let blocks = self.0.blocks.get().into_iter().flatten().flatten();
            for (blocks, share) in blocks.zip(capacity_by_kind(capacity)) {
                blocks.set_capacity(share);
            }
        }
    }

    /// Makes [`DiskWaitPolicy::Cached`](super::DiskWaitPolicy::Cached) try the page cache too, or ends that.
    pub fn try_page_cache_by_default(&self, is_allowed: bool) {
        let is_default = &self.0.page_cache.is_default;
        // Readers on other threads share the cache line.
        if is_default.load(Ordering::Relaxed) != is_allowed {
            is_default.store(is_allowed, Ordering::Relaxed);
        }
    }

    pub(super) fn page_cache(&self) -> &PageCacheTries {
        &self.0.page_cache
    }

    /// The bytes that it holds.
    pub fn bytes(&self) -> u64 {
        self.0.blocks.get().into_iter().flatten().flatten().map(Blocks::weight).sum()
    }

    /// Its hits and misses so far.
    pub fn lookups(&self) -> CacheLookupCounts {
        self.0.lookups.get().map(|lookups| lookups.sum()).unwrap_or_default()
    }

    /// A number for a table that was just opened. A name would not do: a merge may replace a table under its own name.
    pub(super) fn next_table_number(&self) -> u64 {
        self.0.tables.fetch_add(1, Ordering::Relaxed)
    }

    /// A buffer for a block that is about to be read.
    pub(super) fn buffer(&self, length: usize) -> PooledBuffer {
        self.0.buffers.take(length)
    }

    #[inline]
    pub(super) fn get(&self, kind: BlockKind, key: Key) -> Option<Bytes> {
        let bytes = self.0.blocks.get()?.as_ref()?[kind as usize].get(&key)?;
        self.0.lookups.get_or_init(Box::default).hit(kind);
        Some(bytes)
    }

    /// Takes a block that was read after a miss. Long values are left to the operating system's cache.
    pub(super) fn insert(&self, kind: BlockKind, key: Key, bytes: Bytes) {
        self.0.lookups.get_or_init(Box::default).miss(kind);
        if kind == BlockKind::Data && bytes.len() > CACHED_VALUE_BYTES_MAX {
            return;
        }
        let create = || {
            let [index, data] =
                capacity_by_kind(self.0.capacity.load(Ordering::Relaxed)).map(new_block_cache);
            Some([index?, data?])
        };
        if let Some(blocks) = self.0.blocks.get_or_init(create) {
            blocks[kind as usize].insert(key, bytes);
        }
    }
}

impl std::fmt::Debug for BlockCache {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("BlockCache").field("capacity", &self.0.capacity).finish_non_exhaustive()
    }
}

/// The bytes for each [`BlockKind`].
fn capacity_by_kind(capacity: u64) -> [u64; 2] {
    [capacity / 4 * 3, capacity / 4]
}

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

#[derive(Clone)]
struct LengthWeighter;

impl Weighter<Key, Bytes> for LengthWeighter {
    fn weight(&self, _: &Key, bytes: &Bytes) -> u64 {
        allocated_bytes_for(bytes.len()) as u64 + CACHE_ENTRY_OVERHEAD_BYTES
    }
}

/// Has no random seed: the keys are our own, and the simulator repeats its runs.
#[derive(Default)]
struct KeyHasher(u64);

impl Hasher for KeyHasher {
    fn write(&mut self, bytes: &[u8]) {
        for byte in bytes.iter() {
            self.write_u64((*byte).into());
        }
    }

    fn write_u64(&mut self, number: u64) {
        let product = u128::from(self.0 ^ number ^ 0xBF58_476D_1CE4_E5B9) * 0x9E37_79B9_7F4A_7C15;
        self.0 = product as u64 ^ (product >> 64) as u64;
    }

    fn finish(&self) -> u64 {
        self.0
    }
}
