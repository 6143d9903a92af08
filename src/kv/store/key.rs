//! An owned key that needs no allocation if it is short.
//!
//! The map's B+tree uses [`CompactKey`] for the separator keys in its branches. The keys of the pairs themselves are
//! stored in the tree's leaves, next to their values.

use std::borrow::Borrow;
use std::cmp::Ordering;
use std::ops::Deref;
use std::sync::Arc;

/// The maximum length in bytes of a key that is stored inline. With its length and the enum's tag, a key takes 32
/// bytes.
const INLINE_KEY_BYTES_MAX: usize = 30;

/// A key or a part of a key, ordered by its bytes.
#[derive(Clone, Debug)]
pub(in crate::kv) enum CompactKey {
    /// A key in the first `length` of `bytes`. It is stored inline, so that a comparison follows no pointer.
    Short { length: u8, bytes: [u8; INLINE_KEY_BYTES_MAX] },
    /// A longer key. It is reference-counted, so that a branch is cheap to copy while a snapshot shares the tree.
    Long(Arc<[u8]>),
}

impl Default for CompactKey {
    fn default() -> Self {
        Self::copy(&[])
    }
}

impl CompactKey {
    /// Returns an owned copy of `key`, which keeps no larger buffer alive.
    pub(in crate::kv) fn copy(key: &[u8]) -> Self {
        let mut bytes = [0; INLINE_KEY_BYTES_MAX];
        match bytes.get_mut(..key.len()) {
            Some(place) => {
                place.copy_from_slice(key);
                Self::Short { length: key.len() as u8, bytes }
            }
            None => Self::Long(key.into()),
        }
    }
}

impl Deref for CompactKey {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        match self {
            Self::Short { length, bytes } => &bytes[..usize::from(*length)],
            Self::Long(bytes) => bytes,
        }
    }
}

impl Borrow<[u8]> for CompactKey {
    fn borrow(&self) -> &[u8] {
        self
    }
}

impl Ord for CompactKey {
    fn cmp(&self, other: &Self) -> Ordering {
        self[..].cmp(other)
    }
}

impl PartialOrd for CompactKey {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl PartialEq for CompactKey {
    fn eq(&self, other: &Self) -> bool {
        self[..] == other[..]
    }
}

impl Eq for CompactKey {}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn inline_and_heap_keys_of_all_lengths_keep_their_bytes_and_their_order() {
        let plain: Vec<Vec<u8>> =
            (0..80).flat_map(|length| [0, 7, 255].map(|byte| vec![byte; length])).collect();
        for one in &plain {
            assert_eq!(&CompactKey::copy(one)[..], one);
            for other in &plain {
                assert_eq!(
                    CompactKey::copy(one).cmp(&CompactKey::copy(other)),
                    one.cmp(other),
                    "{one:?} {other:?}"
                );
            }
        }
        assert_eq!(size_of::<CompactKey>(), 32);
    }
}
