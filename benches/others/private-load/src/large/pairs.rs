//! The pairs: keys of 16 bytes in the order of their numbers, and values of 256 bytes that do not compress.
//!
//! A value begins with a stamp, which its writer chooses. The rest follows from the stamp and the key's number, so a reader can
//! check every byte.

pub type Error = Box<dyn std::error::Error + Send + Sync>;
pub type Result<T> = std::result::Result<T, Error>;
pub type Key = [u8; 16];
pub type Value = [u8; 256];

const GOLDEN: u64 = 0x9E37_79B9_7F4A_7C15;

pub fn key(mut number: u64) -> Key {
    let mut key = *b"key-000000000000";
    for digit in key[4..].iter_mut().rev() {
        (*digit, number) = (b'0' + (number % 10) as u8, number / 10);
    }
    key
}

pub fn value(number: u64, stamp: u64) -> Value {
    // The stamp is masked, or it would be the same eight bytes in every value of a load.
    let (mut value, mut random) = ([0; 256], Random(mix(number) ^ stamp));
    value[..8].copy_from_slice(&(stamp ^ mix(!number)).to_le_bytes());
    value[8..].chunks_exact_mut(8).for_each(|word| word.copy_from_slice(&random.next().to_le_bytes()));
    value
}

pub fn pair(number: u64, stamp: u64) -> (Key, Value) {
    (key(number), value(number, stamp))
}

/// Returns the stamp, if `found` is a value that was made for this number.
pub fn check(number: u64, found: Option<&[u8]>) -> Result<u64> {
    let found = found.ok_or_else(|| format!("pair {number} is absent"))?;
    let stamp = found.first_chunk().map(|word| u64::from_le_bytes(*word) ^ mix(!number));
    stamp
        .filter(|stamp| found == value(number, *stamp))
        .ok_or_else(|| format!("pair {number} has a wrong value").into())
}

/// The finalizer of SplitMix64.
pub fn mix(word: u64) -> u64 {
    let word = (word ^ word >> 30).wrapping_mul(0xBF58_476D_1CE4_E5B9);
    let word = (word ^ word >> 27).wrapping_mul(0x94D0_49BB_1331_11EB);
    word ^ word >> 31
}

/// SplitMix64.
pub struct Random(u64);

impl Random {
    /// The streams of two processes differ, so that a round does not repeat the keys of the one before.
    pub fn stream(number: u64) -> Self {
        Self(mix(u64::from(std::process::id()) << 32 | number))
    }

    pub fn next(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(GOLDEN);
        mix(self.0)
    }
}
