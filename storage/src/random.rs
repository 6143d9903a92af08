//! Seeded pseudo-random numbers, the same on every machine and in every release. Not for secrets.

/// SplitMix64 (Steele, Lea, Flood 2014). The field is the state, initially the seed.
#[derive(Clone, Debug)]
pub struct SplitMix64(pub u64);

impl SplitMix64 {
    /// The next number, all 64 bits used.
    pub fn draw(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(0x9E37_79B9_7F4A_7C15);
        let mut mixed = self.0;
        mixed = (mixed ^ (mixed >> 30)).wrapping_mul(0xBF58_476D_1CE4_E5B9);
        mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94D0_49BB_1331_11EB);
        mixed ^ (mixed >> 31)
    }

    /// A number below `bound`, as a remainder. A bound of 0 gives 0, and draws nothing.
    #[inline]
    pub fn below(&mut self, bound: u64) -> u64 {
        if bound == 0 { 0 } else { self.draw() % bound }
    }

    /// A number below `bound`, from the high bits of a draw; 0 for a bound of 0. The seeds that users give to `torture`, `demo`
    /// and `bench` keep their meaning only with this formula.
    #[inline]
    pub fn scaled_below(&mut self, bound: u64) -> u64 {
        let wide = u128::from(self.draw()) * u128::from(bound);
        (wide >> 64) as u64
    }

    /// True once in `n` times on average.
    pub fn one_in(&mut self, n: u64) -> bool {
        self.below(n) == 0
    }

    /// One of `items`. It draws even if there are none.
    pub fn pick<'a, T>(&mut self, items: &'a [T]) -> Option<&'a T> {
        items.get(self.below(items.len().max(1) as u64) as usize)
    }
}

/// Knuth's linear congruential generator, for the tests whose seeds depend on it: known bugs must be found in the first worlds of
/// the Raft core. A new test takes [`SplitMix64`].
#[cfg(any(test, feature = "model"))]
#[doc(hidden)]
#[derive(Clone, Debug)]
pub struct Lcg(pub u64);

#[cfg(any(test, feature = "model"))]
impl Lcg {
    /// One of `0..bound`. The low bits of the state are poor, and are not used.
    pub fn below(&mut self, bound: usize) -> usize {
        self.0 = self.0.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        (self.0 >> 33) as usize % bound
    }

    /// True in `chance` of a thousand times.
    pub fn per_mille(&mut self, chance: usize) -> bool {
        self.below(1_000) < chance
    }

    /// One of `items`, which must not be empty.
    pub fn pick<T: Copy>(&mut self, items: &[T]) -> T {
        items[self.below(items.len())]
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn splitmix64_matches_its_published_test_vector() {
        let mut random = SplitMix64(0);
        assert_eq!([random.draw(), random.draw()], [0xE220_A839_7B1D_CDAF, 0x6E78_9E6A_A1B9_65F4]);
    }

    /// Another formula would give every recorded seed another world.
    #[test]
    fn a_seed_always_gives_the_same_bounded_numbers() {
        let mut random = SplitMix64(0);
        assert_eq!([random.below(0), random.below(1_000), random.scaled_below(1_000)], [0, 535, 431]);
        assert_eq!(random.scaled_below(0), 0);
        let mut random = Lcg(1);
        assert_eq!([random.below(1_000), random.below(1_000)], [774, 153]);
    }
}
