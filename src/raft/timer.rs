//! The election timer and the small generator that its timeouts are drawn from.

use raftmap_storage::random::SplitMix64;

/// Good enough to keep members from campaigning at the same time. Not for secrets.
#[derive(Clone, Debug)]
pub(super) struct RaftRng(SplitMix64);

impl RaftRng {
    pub(super) fn new(seed: u64) -> Self {
        Self(SplitMix64(seed))
    }

    fn next(&mut self) -> u64 {
        self.0.draw()
    }

    /// Draws a unique origin: the seeds come from all members' entropy.
    pub(super) fn random_cluster_origin(&mut self) -> [u8; 32] {
        let mut origin = [0; 32];
        for part in origin.chunks_mut(8) {
            part.copy_from_slice(&self.next().to_le_bytes());
        }
        origin
    }

    /// One of `min..=max`.
    fn between(&mut self, (min, max): (u32, u32)) -> u32 {
        let choices = u64::from(max.saturating_sub(min)) + 1;
        min.saturating_add((self.next() % choices) as u32)
    }
}

/// Counts ticks up to a timeout, which is drawn again for every wait so that split votes do not repeat (thesis 3.4).
#[derive(Clone, Debug)]
pub(super) struct ElectionTimer {
    elapsed: u32,
    timeout: u32,
}

impl ElectionTimer {
    pub(super) fn new(random: &mut RaftRng, range: (u32, u32)) -> Self {
        Self { elapsed: 0, timeout: random.between(range) }
    }

    /// Fires at the next tick: a node that alone is a quorum need not wait.
    pub(super) fn at_once() -> Self {
        Self { elapsed: 0, timeout: 1 }
    }

    /// Counts one tick; whether the time is up.
    pub(super) fn tick(&mut self) -> bool {
        self.elapsed = self.elapsed.saturating_add(1);
        self.elapsed >= self.timeout
    }

    /// Ticks until the time is up.
    pub(super) fn remaining_ticks(&self) -> u32 {
        self.timeout.saturating_sub(self.elapsed)
    }

    /// Ticks since the wait began.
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
