//! The tests' seeded random numbers, independent of the cores' timers.

/// A linear congruential generator; its low bits are poor and are not used.
pub(in crate::raft::tests) struct TestRng(pub(in crate::raft::tests) u64);

impl TestRng {
    /// One of `0..bound`.
    pub(in crate::raft::tests) fn below(&mut self, bound: usize) -> usize {
        self.0 = self.0.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        ((self.0 >> 33) % bound as u64) as usize
    }

    pub(in crate::raft::tests) fn per_mille(&mut self, chance: usize) -> bool {
        self.below(1000) < chance
    }
}
