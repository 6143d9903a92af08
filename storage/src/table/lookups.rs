//! Counts the block cache's hits and misses. Each thread has counters on a cache line of its own, so readers do not contend for them.

use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};

use super::cache::BlockKind;

/// Threads take the stripes in turn, and share one only beyond this many.
const COUNTER_STRIPES: usize = 16;

/// How often a block was found in the cache, and how often it was read from its file instead. A value that lies apart from its
/// key counts as a data block. A long scan bypasses the cache, and counts as neither.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct CacheLookupCounts {
    /// Index blocks that were found.
    pub index_hits: u64,
    /// Index blocks that were read.
    pub index_misses: u64,
    /// Data blocks that were found.
    pub data_hits: u64,
    /// Data blocks that were read.
    pub data_misses: u64,
}

#[derive(Default)]
pub(super) struct CacheLookupCounters([CounterStripe; COUNTER_STRIPES]);

/// Indexed by [`BlockKind`].
#[derive(Default)]
#[repr(align(128))]
struct CounterStripe {
    hits: [AtomicU64; 2],
    misses: [AtomicU64; 2],
}

impl CacheLookupCounters {
    #[inline]
    pub(super) fn hit(&self, kind: BlockKind) {
        self.own_stripe().hits[kind as usize].fetch_add(1, Ordering::Relaxed);
    }

    pub(super) fn miss(&self, kind: BlockKind) {
        self.own_stripe().misses[kind as usize].fetch_add(1, Ordering::Relaxed);
    }

    pub(super) fn sum(&self) -> CacheLookupCounts {
        let sum = |of: fn(&CounterStripe) -> &[AtomicU64; 2], kind: BlockKind| {
            self.0.iter().map(|stripe| of(stripe)[kind as usize].load(Ordering::Relaxed)).sum()
        };
        CacheLookupCounts {
            index_hits: sum(|it| &it.hits, BlockKind::Index),
            index_misses: sum(|it| &it.misses, BlockKind::Index),
            data_hits: sum(|it| &it.hits, BlockKind::Data),
            data_misses: sum(|it| &it.misses, BlockKind::Data),
        }
    }

    #[inline]
    fn own_stripe(&self) -> &CounterStripe {
        static THREADS: AtomicUsize = AtomicUsize::new(0);
        thread_local!(static STRIPE: usize = THREADS.fetch_add(1, Ordering::Relaxed) % COUNTER_STRIPES);
        &self.0[STRIPE.try_with(|stripe| *stripe).unwrap_or(0)]
    }
}
