//! Which key each operation of a benchmark takes.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use raftmap::storage::random::SplitMix64;

use super::zipfian;

#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub(super) enum BenchKeyOrder {
    /// Every key is as likely as any other
    Uniform,
    /// A few keys, spread over the whole range, take most operations: YCSB's distribution with 0.99
    Zipfian,
    /// Every key once, in order; the run ends after the last key, or after --seconds
    Sequential,
}

/// The numbers of the keys. Clones share one sequence.
#[derive(Clone)]
pub(super) enum BenchKeyChooser {
    Uniform { count: u64 },
    Zipfian(Arc<dyn Fn(u64) -> u64 + Send + Sync>),
    Sequential { count: u64, next: Arc<AtomicU64> },
}

impl BenchKeyChooser {
    pub(super) fn new(order: BenchKeyOrder, count: u64) -> Self {
        match order {
            BenchKeyOrder::Uniform => Self::Uniform { count },
            BenchKeyOrder::Zipfian => Self::Zipfian(Arc::new(zipfian::scrambled_zipfian_sampler(count))),
            BenchKeyOrder::Sequential => Self::Sequential { count, next: Arc::default() },
        }
    }

    /// `None` at the end of a sequence.
    pub(super) fn next(&self, random: &mut SplitMix64) -> Option<u64> {
        match self {
            Self::Uniform { count } => Some(random.scaled_below(*count)),
            Self::Zipfian(number) => Some(number(random.draw())),
            Self::Sequential { count, next } => {
                Some(next.fetch_add(1, Ordering::Relaxed)).filter(|number| number < count)
            }
        }
    }

    /// Whether a failed operation is repeated on the same key, so that a load leaves no gap.
    pub(super) fn retries_same_key(&self) -> bool {
        matches!(self, Self::Sequential { .. })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sequential_key_choosers_share_one_counter_and_stop_after_the_last_key() {
        let one = BenchKeyChooser::new(BenchKeyOrder::Sequential, 3);
        let mut random = SplitMix64(1);
        let other = one.clone();
        let drawn = [&one, &other, &one, &other, &one].map(|numbers| numbers.next(&mut random));
        assert_eq!(drawn, [Some(0), Some(1), Some(2), None, None]);
    }

    #[test]
    fn the_most_popular_zipfian_key_gets_its_theoretical_share_of_draws() {
        let numbers = BenchKeyChooser::new(BenchKeyOrder::Zipfian, 1_000);
        let mut random = SplitMix64(1);
        let mut hits = [0; 1_000];
        for _ in 0..20_000 {
            hits[numbers.next(&mut random).unwrap() as usize] += 1;
        }
        // One in zeta(1,000) = 7.7.
        assert!((2_400..2_900).contains(hits.iter().max().unwrap()), "{:?}", hits.iter().max());
        for count in [1, 2, 3] {
            let numbers = BenchKeyChooser::new(BenchKeyOrder::Zipfian, count);
            assert!((0..100).all(|_| numbers.next(&mut random).unwrap() < count));
        }
    }
}
