//! Seeded pseudo-random numbers, for election timeouts, simulations, tests and load generators.
//!
//! A seed gives the same numbers on every machine and in every release, so a recorded seed always reproduces its run.
//! The numbers are predictable, and must not be used for secrets.

/// The SplitMix64 generator (Steele, Lea, Flood 2014). The field is the state, which starts as the seed.
#[derive(Clone, Debug)]
pub struct SplitMix64(pub u64);

impl SplitMix64 {
    /// Returns the next number, from the full range of `u64`.
    pub fn draw(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(0x9E37_79B9_7F4A_7C15);
        let mut mixed = self.0;
        mixed = (mixed ^ (mixed >> 30)).wrapping_mul(0xBF58_476D_1CE4_E5B9);
        mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94D0_49BB_1331_11EB);
        mixed ^ (mixed >> 31)
    }

    /// Returns a number below `bound`, as the remainder of a draw. A bound of 0 gives 0, and draws nothing.
    #[inline]
    pub fn below(&mut self, bound: u64) -> u64 {
        if bound == 0 { 0 } else { self.draw() % bound }
    }

    /// Returns a number below `bound`, from the high bits of a draw. A bound of 0 gives 0.
    ///
    /// The seeds that users give to the commands `torture`, `demo` and `bench` keep their meaning only with this
    /// formula.
    #[inline]
    pub fn scaled_below(&mut self, bound: u64) -> u64 {
        let wide = u128::from(self.draw()) * u128::from(bound);
        (wide >> 64) as u64
    }

    /// Returns `true` once in `n` calls on average.
    pub fn one_in(&mut self, n: u64) -> bool {
        self.below(n) == 0
    }

    /// Returns a random element of `items`, or `None` if it is empty. The generator advances in either case.
    pub fn pick<'a, T>(&mut self, items: &'a [T]) -> Option<&'a T> {
        items.get(self.below(items.len().max(1) as u64) as usize)
    }
}

/// Knuth's linear congruential generator. The field is the state, which starts as the seed.
///
/// Some tests of the Raft core depend on this exact sequence, because their first seeds must find known bugs. New tests
/// should use [`SplitMix64`].
#[cfg(any(test, feature = "model"))]
#[doc(hidden)]
#[derive(Clone, Debug)]
pub struct Lcg(pub u64);

#[cfg(any(test, feature = "model"))]
impl Lcg {
    /// Returns a number in `0..bound`. The low bits of the state are not very random, so they are not used.
    pub fn below(&mut self, bound: usize) -> usize {
        self.0 = self.0.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        (self.0 >> 33) as usize % bound
    }

    /// Returns `true` in `chance` of a thousand calls on average.
    pub fn per_mille(&mut self, chance: usize) -> bool {
        self.below(1_000) < chance
    }

    /// Returns a random element of `items`, which must not be empty.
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
