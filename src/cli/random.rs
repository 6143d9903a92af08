//! Seeded random numbers, with which `bench` and `torture` make their runs reproducible. They are not fit for secrets.

use std::hash::{BuildHasher, Hasher, RandomState};

use raftmap::storage::random::SplitMix64;

/// Returns the generator with the given `number` for a run's `seed`. Each part of a run, such as a client, takes its
/// own number, so that its draws do not depend on those of the other parts.
pub(crate) fn random_stream(seed: u64, number: u64) -> SplitMix64 {
    SplitMix64(SplitMix64(seed).draw() ^ SplitMix64(!number).draw())
}

/// Returns a random seed of at most nine digits, which is short enough to retype.
pub(crate) fn random_seed() -> u64 {
    RandomState::new().build_hasher().finish() % 1_000_000_000
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bounded_random_numbers_cover_their_range_and_stay_within() {
        let mut random = random_stream(7, 1);
        let mut seen = [false; 5];
        for _ in 0..200 {
            seen[random.scaled_below(5) as usize] = true;
        }
        assert_eq!(seen, [true; 5]);
        assert_eq!(random.scaled_below(0), 0);
    }

    #[test]
    fn random_streams_differ_by_seed_and_by_number() {
        assert_ne!(random_stream(1, 0).draw(), random_stream(1, 1).draw());
        assert_ne!(random_stream(1, 0).draw(), random_stream(2, 0).draw());
    }
}
