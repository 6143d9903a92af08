//! The in-memory representation of a key.

use std::borrow::Borrow;
use std::cmp::Ordering;
use std::ops::Deref;
use std::sync::Arc;

/// The longest short key: a UUID as text is one.
const INLINE_KEY_BYTES_MAX: usize = 30;

/// A key or a part of one, ordered by its bytes. Short keys are stored inline, so that a comparison follows no pointer. Long keys
/// are shared, so that nodes are cheap to copy during a snapshot.
#[derive(Clone, Debug)]
pub(in crate::kv) enum CompactKey {
    Short { length: u8, bytes: [u8; INLINE_KEY_BYTES_MAX] },
    Long(Arc<[u8]>),
}

impl Default for CompactKey {
    fn default() -> Self {
        Self::copy(&[])
    }
}

impl CompactKey {
    /// An owned copy, which keeps no larger buffer alive.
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
