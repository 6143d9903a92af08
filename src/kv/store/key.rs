//! A key as the map keeps it.

use std::borrow::Borrow;
use std::cmp::Ordering;
use std::ops::Deref;
use std::sync::Arc;

/// The longest short key: a UUID as text is one.
const SHORT_MAX: usize = 30;

/// Bytes, in their order. Short ones lie in the map's nodes themselves: a write compares a dozen keys, and to
/// follow a pointer for each was a fifth of its cost. Long ones are shared, so that a node is copied quickly
/// while a snapshot is written.
#[derive(Clone, Debug)]
pub(in crate::kv) enum Key {
    Short { length: u8, bytes: [u8; SHORT_MAX] },
    Long(Arc<[u8]>),
}

impl Default for Key {
    fn default() -> Self {
        Self::copy(&[])
    }
}

/// The first 16 bytes as a number, filled up with zeros. Where two heads differ, their keys compare as they do.
#[inline]
pub(in crate::kv) fn head(key: &[u8]) -> u128 {
    u128::from_be_bytes(key.first_chunk().copied().unwrap_or_else(|| {
        let mut filled = [0; 16];
        filled[..key.len()].copy_from_slice(key);
        filled
    }))
}

impl Key {
    #[inline]
    pub(in crate::kv) fn head(&self) -> u128 {
        match self {
            Self::Short { bytes, .. } => head(bytes),
            Self::Long(bytes) => head(bytes),
        }
    }

    /// A copy of its own, which keeps nothing else in memory.
    pub(in crate::kv) fn copy(key: &[u8]) -> Self {
        let mut bytes = [0; SHORT_MAX];
        match bytes.get_mut(..key.len()) {
            Some(place) => {
                place.copy_from_slice(key);
                Self::Short { length: key.len() as u8, bytes }
            }
            None => Self::Long(key.into()),
        }
    }
}

impl Deref for Key {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        match self {
            Self::Short { length, bytes } => &bytes[..usize::from(*length)],
            Self::Long(bytes) => bytes,
        }
    }
}

impl Borrow<[u8]> for Key {
    fn borrow(&self) -> &[u8] {
        self
    }
}

impl Ord for Key {
    fn cmp(&self, other: &Self) -> Ordering {
        self[..].cmp(other)
    }
}

impl PartialOrd for Key {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl PartialEq for Key {
    fn eq(&self, other: &Self) -> bool {
        self[..] == other[..]
    }
}

impl Eq for Key {}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_of_all_lengths_are_the_bytes_they_were_made_of_and_in_their_order() {
        let plain: Vec<Vec<u8>> =
            (0..80).flat_map(|length| [0, 7, 255].map(|byte| vec![byte; length])).collect();
        for one in &plain {
            assert_eq!(&Key::copy(one)[..], one);
            for other in &plain {
                assert_eq!(Key::copy(one).cmp(&Key::copy(other)), one.cmp(other), "{one:?} {other:?}");
            }
        }
        assert_eq!(size_of::<Key>(), 32);
    }
}
