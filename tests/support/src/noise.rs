//! Values that take their full length on a disk.

use raftmap::storage::random::SplitMix64;

/// Letters that do not compress. The same seed gives the same text.
pub fn noise(seed: impl Into<u64>, length: usize) -> String {
    draw_letters(SplitMix64(seed.into()), length)
}

/// Not generic, so that it is compiled with this crate, which is optimised, and not with the calling suite.
fn draw_letters(mut random: SplitMix64, length: usize) -> String {
    let mut letters = String::with_capacity(length + size_of::<u64>());
    while letters.len() < length {
        for byte in random.draw().to_le_bytes() {
            letters.push(char::from(b'a' + byte % 26));
        }
    }
    letters.truncate(length);
    letters
}
