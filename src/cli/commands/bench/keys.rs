//! Chooses the key for each operation of `raftmap bench`.
//!
//! The keys are numbered from 0 to `--keys` minus one. This module draws the numbers in the order that `--order`
//! selects, and the benchmark's clients format them as keys.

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

/// A source of key numbers. Each client of the benchmark has a clone.
#[derive(Clone)]
pub(super) enum BenchKeyChooser {
    /// Draws every number below `count` with equal probability.
    Uniform { count: u64 },
    /// Holds a function that turns a random word into a number with a zipfian distribution.
    Zipfian(Arc<dyn Fn(u64) -> u64 + Send + Sync>),
    /// Counts up to `count`. All clones share the counter `next`, so each number is drawn once.
    Sequential { count: u64, next: Arc<AtomicU64> },
}

impl BenchKeyChooser {
    /// Creates a chooser among `count` keys.
    pub(super) fn new(order: BenchKeyOrder, count: u64) -> Self {
        match order {
            BenchKeyOrder::Uniform => Self::Uniform { count },
            BenchKeyOrder::Zipfian => Self::Zipfian(Arc::new(zipfian::scrambled_zipfian_sampler(count))),
            BenchKeyOrder::Sequential => Self::Sequential { count, next: Arc::default() },
        }
    }

    /// Returns the number of the next key, or `None` once a sequential run has used every key.
    pub(super) fn next(&self, random: &mut SplitMix64) -> Option<u64> {
        match self {
            Self::Uniform { count } => Some(random.scaled_below(*count)),
            Self::Zipfian(sampler) => Some(sampler(random.draw())),
            Self::Sequential { count, next } => {
                let number = next.fetch_add(1, Ordering::Relaxed);
                (number < *count).then_some(number)
            }
        }
    }

    /// Returns whether a failed operation is repeated on its key. A sequential run does so, because it should leave no
    /// key unwritten.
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
