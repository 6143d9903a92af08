//! Seeded random numbers for reproducible runs. Not for secrets.

use std::hash::{BuildHasher, Hasher, RandomState};

use raftmap::storage::random::SplitMix64;

#[derive(Clone, Debug)]
pub(crate) struct SeededRandom(SplitMix64);

impl SeededRandom {
    pub(crate) fn new(seed: u64) -> Self {
        Self(SplitMix64(seed))
    }

    /// An independent stream of the same seed, one for each `number`.
    pub(crate) fn branch(seed: u64, number: u64) -> Self {
        Self::new(Self::new(seed).next() ^ Self::new(!number).next())
    }

    pub(crate) fn next(&mut self) -> u64 {
        self.0.draw()
    }

    /// A number below `bound`; 0 where `bound` is 0. The bias is below `bound / 2^64`.
    pub(crate) fn below(&mut self, bound: u64) -> u64 {
        let wide = u128::from(self.next()) * u128::from(bound);
        (wide >> 64) as u64
    }
}

/// A random seed that is short enough to retype.
pub(crate) fn random_seed() -> u64 {
    RandomState::new().build_hasher().finish() % 1_000_000_000
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bounded_random_numbers_cover_their_range_and_stay_within() {
        let mut random = SeededRandom::branch(7, 1);
        let mut seen = [false; 5];
        for _ in 0..200 {
            seen[random.below(5) as usize] = true;
        }
        assert_eq!(seen, [true; 5]);
        assert_eq!(random.below(0), 0);
    }

    #[test]
    fn random_streams_differ_by_seed_and_by_branch_number() {
        assert_ne!(SeededRandom::branch(1, 0).next(), SeededRandom::branch(1, 1).next());
        assert_ne!(SeededRandom::branch(1, 0).next(), SeededRandom::branch(2, 0).next());
    }
}
