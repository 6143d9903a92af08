//! Counts the block cache's hits and misses, for metrics.
//!
//! Every read of a table counts, so a single set of counters would make the reading threads contend for one cache line.
//! The counters are therefore split into *stripes*. Each thread updates its own stripe, and the totals are summed on
//! request.

use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};

use super::cache::BlockKind;

/// The number of stripes. Threads are assigned to them round-robin, and share a stripe only if there are more threads
/// than stripes.
const COUNTER_STRIPES: usize = 16;

/// How often a block was found in the block cache, and how often it was read from its file instead. A long value that
/// is stored outside its block counts as a data block. A long scan bypasses the cache, and is not counted.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct CacheLookupCounts {
    /// The number of index blocks found in the cache.
    pub index_hits: u64,
    /// The number of index blocks read from a file.
    pub index_misses: u64,
    /// The number of data blocks found in the cache.
    pub data_hits: u64,
    /// The number of data blocks read from a file.
    pub data_misses: u64,
}

/// The live counters of one block cache.
#[derive(Default)]
pub(super) struct CacheLookupCounters([CounterStripe; COUNTER_STRIPES]);

/// One stripe of counters, indexed by [`BlockKind`]. The alignment gives each stripe its own cache line.
#[derive(Default)]
#[repr(align(128))]
struct CounterStripe {
    hits: [AtomicU64; 2],
    misses: [AtomicU64; 2],
}

impl CacheLookupCounters {
    /// Counts a block that was found in the cache.
    #[inline]
    pub(super) fn hit(&self, kind: BlockKind) {
        self.own_stripe().hits[kind as usize].fetch_add(1, Ordering::Relaxed);
    }

    /// Counts a block that had to be read from its file.
    pub(super) fn miss(&self, kind: BlockKind) {
        self.own_stripe().misses[kind as usize].fetch_add(1, Ordering::Relaxed);
    }

    /// Returns the totals of all stripes.
    pub(super) fn sum(&self) -> CacheLookupCounts {
        let index = BlockKind::Index as usize;
        let data = BlockKind::Data as usize;

        let mut counts = CacheLookupCounts::default();
        for stripe in &self.0 {
            counts.index_hits += stripe.hits[index].load(Ordering::Relaxed);
            counts.index_misses += stripe.misses[index].load(Ordering::Relaxed);
            counts.data_hits += stripe.hits[data].load(Ordering::Relaxed);
            counts.data_misses += stripe.misses[data].load(Ordering::Relaxed);
        }
        counts
    }

    /// Returns the stripe of the calling thread, assigning one at the thread's first call.
    #[inline]
    fn own_stripe(&self) -> &CounterStripe {
        static THREADS: AtomicUsize = AtomicUsize::new(0);
        thread_local!(static STRIPE: usize = THREADS.fetch_add(1, Ordering::Relaxed) % COUNTER_STRIPES);

        // A thread that is exiting may have lost its thread-local variables. Any stripe will do then.
        &self.0[STRIPE.try_with(|stripe| *stripe).unwrap_or(0)]
    }
}
