//! The two kinds of keys of a large map. Both have 16 bytes, and ascend with the numbers of their pairs.

use crate::pairs::{self, Key, Value, mix};

#[derive(Clone, Copy)]
pub enum KeyKind {
    /// `key-` and twelve digits. Neighbours share most of their bytes, which flatters an index.
    Numbered,
    /// Bytes that look random, like sorted hashes. The first eight, as a number, grow by about `stride` from key to key.
    Random { stride: u64 },
}

impl KeyKind {
    /// Random keys that spread a map of `pairs` over all possible keys.
    pub fn random(pairs: u64) -> Self {
        Self::Random { stride: u64::MAX / pairs.max(1) }
    }

    pub fn key(self, number: u64) -> Key {
        match self {
            Self::Numbered => pairs::key(number),
            Self::Random { stride } => {
                let first = number * stride + mix(number) % stride;
                (u128::from(first) << 64 | u128::from(mix(first))).to_be_bytes()
            }
        }
    }

    pub fn pair(self, number: u64, stamp: u64) -> (Key, Value) {
        (self.key(number), pairs::value(number, stamp))
    }
}
