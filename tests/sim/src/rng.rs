//! Seeded random numbers. Each purpose has its own generator, so that disabling a fault does not change what the others draw.

use std::ops::{Deref, DerefMut};
use std::time::Duration;

use raftmap_storage::random::SplitMix64;

/// The generators that all parts of a world share.
#[derive(Debug)]
pub struct WorldRngs {
    /// Draws the delays of threads and connections, and the chunks of snapshot transfers.
    pub scheduling: SimRng,
    /// Draws the effects of crashes, and the seeds of new and copied disks.
    pub disk: SimRng,
    /// Draws the durations of disk operations.
    pub latency: SimRng,
    /// Draws the delays and failures of table jobs, and the damage to tables.
    pub tables: SimRng,
    /// Draws the details of the fault that is being injected. Each scheduled fault replaces this generator by its own.
    pub fault: SimRng,
    /// Draws the later consequences of faults: restarts, crash loops and repairs.
    pub follow_up: SimRng,
}

impl WorldRngs {
    pub fn new(seed: u64) -> Self {
        Self {
            scheduling: SimRng::new(seed, "schedule"),
            disk: SimRng::new(seed, "disks"),
            latency: SimRng::new(seed, "disk times"),
            tables: SimRng::new(seed, "table jobs"),
            fault: SimRng::new(seed, "nemesis"),
            follow_up: SimRng::new(seed, "aftermath"),
        }
    }
}

/// A generator for one purpose.
#[derive(Debug)]
pub struct SimRng(SplitMix64);

impl Deref for SimRng {
    type Target = SplitMix64;

    fn deref(&self) -> &SplitMix64 {
        &self.0
    }
}

impl DerefMut for SimRng {
    fn deref_mut(&mut self) -> &mut SplitMix64 {
        &mut self.0
    }
}

impl SimRng {
    /// The generator of `purpose` in the world of `seed`.
    pub fn new(seed: u64, purpose: &str) -> Self {
        let mut hasher = blake3::Hasher::new();
        hasher.update(&seed.to_le_bytes()).update(purpose.as_bytes());
        let digest: [u8; 32] = *hasher.finalize().as_bytes();
        Self(SplitMix64(digest.iter().take(8).fold(0, |seed, byte| seed << 8 | u64::from(*byte))))
    }

    /// An index below `length`.
    pub fn index_below(&mut self, length: usize) -> usize {
        self.below(length as u64) as usize
    }

    /// A number from `low` to `high`, both included.
    pub fn between(&mut self, low: u64, high: u64) -> u64 {
        low + self.below(high - low + 1)
    }

    /// Returns `true` with a probability of `parts` thousandths.
    pub fn chance_per_mille(&mut self, parts: u64) -> bool {
        self.below(1_000) < parts
    }

    pub fn pick<T: Copy>(&mut self, from: &[T]) -> T {
        from[self.index_below(from.len())]
    }

    /// A duration from `low` to `high`, in whole microseconds. Short durations are favoured, so that every order of magnitude
    /// occurs.
    pub fn duration_between(&mut self, low: Duration, high: Duration) -> Duration {
        let (low, high) = (low.as_micros().max(1) as u64, high.as_micros().max(1) as u64);
        let doublings = (high / low).max(1).ilog2();
        let top = (low << self.below(u64::from(doublings) + 1)).saturating_mul(2).min(high);
        Duration::from_micros(self.between(low.min(top), top))
    }

    /// A random order of the numbers below `count`.
    pub fn permutation(&mut self, count: usize) -> Vec<usize> {
        let mut order: Vec<usize> = (0..count).collect();
        for at in (1..count).rev() {
            order.swap(at, self.index_below(at + 1));
        }
        order
    }
}
