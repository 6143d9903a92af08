//! Values that take their full length on a disk.

use raftmap::storage::random::SplitMix64;

/// Letters that do not compress. The same seed gives the same text.
pub fn noise(seed: impl Into<u64>, length: usize) -> String {
    let mut random = SplitMix64(seed.into());
    let bytes = std::iter::repeat_with(|| random.draw().to_le_bytes()).flatten();
    bytes.take(length).map(|byte| char::from(b'a' + byte % 26)).collect()
}
