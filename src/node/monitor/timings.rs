//! Histograms of a node's latencies. Recording is two additions to memory, so it is always on.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use crate::node::core::effects::LatencyKind;

/// The upper bound of the first bucket. Each further bound is twice the one before, up to 8.4 s.
const FIRST_HISTOGRAM_BUCKET_MICROS: u64 = 64;
const HISTOGRAM_BOUND_COUNT: usize = 18;

/// One histogram for each kind of [`LatencyKind`]. Only the thread that runs the replica records.
#[derive(Debug, Default)]
pub struct LatencyHistograms([Histogram; 3]);

impl LatencyHistograms {
    pub(crate) fn histogram_for(&self, timed: LatencyKind) -> &Histogram {
        &self.0[timed as usize]
    }
}

#[derive(Debug, Default)]
pub(crate) struct Histogram {
    /// The last one counts what exceeds every bound.
    buckets: [AtomicU64; HISTOGRAM_BOUND_COUNT + 1],
    sum_micros: AtomicU64,
}

impl Histogram {
    pub(crate) fn record(&self, took: Duration) {
        let micros = u64::try_from(took.as_micros()).unwrap_or(u64::MAX);
        let doublings =
            u64::BITS - (micros.saturating_sub(1) / FIRST_HISTOGRAM_BUCKET_MICROS).leading_zeros();
        // With one writer no read-modify-write instruction is needed.
        let add =
            |to: &AtomicU64, more| to.store(to.load(Ordering::Relaxed).wrapping_add(more), Ordering::Relaxed);
        add(&self.buckets[HISTOGRAM_BOUND_COUNT.min(doublings as usize)], 1);
        add(&self.sum_micros, micros);
    }
}

#[cfg(any(feature = "metrics", test))]
impl Histogram {
    /// A copy, with `count` more latencies of zero.
    pub(crate) fn with_zero_latencies(&self, count: u64) -> Self {
        let copy = |counter: &AtomicU64| AtomicU64::new(counter.load(Ordering::Relaxed));
        let sum = Self { buckets: self.buckets.each_ref().map(copy), sum_micros: copy(&self.sum_micros) };
        sum.buckets[0].fetch_add(count, Ordering::Relaxed);
        sum
    }

    /// Each bound in seconds, with the number of latencies up to it. The last bound is infinite.
    pub(crate) fn cumulative_buckets(&self) -> impl Iterator<Item = (f64, u64)> {
        let bounds = (0..HISTOGRAM_BOUND_COUNT)
            .map(|at| (FIRST_HISTOGRAM_BUCKET_MICROS << at) as f64 / 1e6)
            .chain([f64::INFINITY]);
        bounds.zip(self.buckets.iter().scan(0, |sum, bucket| {
            *sum += bucket.load(Ordering::Relaxed);
            Some(*sum)
        }))
    }

    /// The sum of all latencies.
    pub(crate) fn sum_seconds(&self) -> f64 {
        self.sum_micros.load(Ordering::Relaxed) as f64 / 1e6
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_latency_is_counted_in_the_first_histogram_bucket_whose_bound_covers_it() {
        let histogram = Histogram::default();
        for took in [0, 64, 65, 128, 129, 9_000_000].map(Duration::from_micros) {
            histogram.record(took);
        }
        let all: Vec<_> = histogram.cumulative_buckets().collect();
        assert_eq!(all[..3], [(0.000_064, 2), (0.000_128, 4), (0.000_256, 5)]);
        assert_eq!(all[HISTOGRAM_BOUND_COUNT - 1..], [(8.388_608, 5), (f64::INFINITY, 6)]);
        assert_eq!(histogram.sum_seconds(), 9.000_386);
        assert_eq!(histogram.with_zero_latencies(10).cumulative_buckets().nth(1), Some((0.000_128, 14)));
    }
}
