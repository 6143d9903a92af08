//! The randomized election timer.
//!
//! If all followers timed out together, they would split the vote again and again. So each wait gets a new random
//! timeout (thesis 3.4). The timer counts ticks, and the random numbers come from a seed, so a simulation can repeat a
//! run exactly.

use raftmap_storage::random::SplitMix64;

/// A seeded generator of random numbers. It is good enough to keep members from campaigning at the same time, but not
/// for secrets.
#[derive(Clone, Debug)]
pub(super) struct RaftRng(SplitMix64);

impl RaftRng {
    pub(super) fn new(seed: u64) -> Self {
        Self(SplitMix64(seed))
    }

    fn next(&mut self) -> u64 {
        self.0.draw()
    }

    /// Draws an *origin*, the 32 bytes that identify a new cluster's history. It is as unique as this node's seed.
    pub(super) fn random_cluster_origin(&mut self) -> [u8; 32] {
        let mut origin = [0; 32];
        for part in origin.chunks_mut(8) {
            part.copy_from_slice(&self.next().to_le_bytes());
        }
        origin
    }

    /// Draws 64 bits that are as unique as this node's seed.
    pub(super) fn random_id(&mut self) -> u64 {
        self.next()
    }

    /// Draws a number from `min..=max`.
    fn between(&mut self, (min, max): (u32, u32)) -> u32 {
        let choices = u64::from(max.saturating_sub(min)) + 1;
        min.saturating_add((self.next() % choices) as u32)
    }
}

/// A timer that counts ticks up to a random timeout. Each wait uses a new timer.
#[derive(Clone, Debug)]
pub(super) struct ElectionTimer {
    /// The ticks since the wait began.
    elapsed: u32,
    /// The number of ticks after which the timer fires.
    timeout: u32,
}

impl ElectionTimer {
    /// Starts a timer whose timeout is drawn from `range`, which gives the minimum and the maximum ticks, inclusive.
    pub(super) fn new(random: &mut RaftRng, range: (u32, u32)) -> Self {
        Self { elapsed: 0, timeout: random.between(range) }
    }

    /// Starts a timer that fires at the next tick, for a node that alone is a quorum and need not wait.
    pub(super) fn at_once() -> Self {
        Self { elapsed: 0, timeout: 1 }
    }

    /// Counts one tick, and returns whether the timeout has been reached.
    pub(super) fn tick(&mut self) -> bool {
        self.elapsed = self.elapsed.saturating_add(1);
        self.elapsed >= self.timeout
    }

    /// Returns the ticks until the timer fires.
    pub(super) fn remaining_ticks(&self) -> u32 {
        self.timeout.saturating_sub(self.elapsed)
    }

    /// Returns the ticks since the wait began.
    pub(super) fn elapsed(&self) -> u32 {
        self.elapsed
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn election_timeouts_cover_their_range_and_differ_by_seed() {
        let drawn = |seed| {
            let mut random = RaftRng::new(seed);
            (0..200).map(|_| random.between((10, 20))).collect::<Vec<_>>()
        };
        let first = drawn(1);
        assert_eq!(first, drawn(1), "equal seeds draw equally");
        assert_ne!(first, drawn(2));
        assert_eq!(first.iter().min(), Some(&10));
        assert_eq!(first.iter().max(), Some(&20));
    }

    #[test]
    fn the_election_timer_fires_at_its_timeout() {
        let mut timer = ElectionTimer::new(&mut RaftRng::new(0), (3, 3));
        assert_eq!([timer.tick(), timer.tick(), timer.tick()], [false, false, true]);
    }
}
