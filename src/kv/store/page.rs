//! Pairs in one piece of memory, in the bytes that a snapshot has them in: so a pair costs no allocation of its
//! own, a snapshot is written by copying, and whoever shares a page follows one pointer for all that is in it.

use std::cmp::Ordering;
use std::iter;
use std::ops::Range;
use std::sync::Arc;

use bytes::{BufMut, Bytes};

use super::key::Key;
use crate::kv::snapshot::format::{Pairs, StoredPair};

/// Bytes of a page, at most; a longer pair has a page of its own. Writes beside a snapshot copy each page once,
/// so longer ones make them dearer; shorter ones take more memory around them.
pub(in crate::kv) const PAGE_BYTES: usize = 1_000;

/// Pairs, keys rising.
#[derive(Clone, Debug, Default)]
pub(in crate::kv) struct Page(Arc<[u8]>);

impl Page {
    /// A copy of the records of pairs whose keys rise.
    pub(in crate::kv) fn copy(pairs: &[u8]) -> Self {
        Self(pairs.into())
    }

    /// The records before and after a pair, and its own.
    fn with(before: &[u8], pair: StoredPair<'_>, after: &[u8]) -> Self {
        let mut page: Arc<[u8]> = iter::repeat_n(0, before.len() + pair.length() + after.len()).collect();
        if let Some(mut room) = Arc::get_mut(&mut page) {
            room.put_slice(before);
            pair.put(&mut room);
            room.put_slice(after);
        }
        Self(page)
    }

    pub(in crate::kv) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(in crate::kv) fn pairs(&self) -> Pairs<'_> {
        Pairs(&self.0)
    }

    /// The first key; empty where there is none.
    pub(in crate::kv) fn first(&self) -> Key {
        Key::copy(self.pairs().next().map_or(&[], |pair| pair.key))
    }

    pub(in crate::kv) fn get(&self, key: &[u8]) -> Option<StoredPair<'_>> {
        Pairs(&self.0[self.place(key)]).next()
    }

    /// The value of a pair in this page: shared where it is most of the page, else a copy that keeps nothing else in
    /// memory.
    pub(in crate::kv) fn value(&self, pair: StoredPair<'_>) -> Bytes {
        if pair.value.len() * 2 <= self.0.len() {
            return Bytes::copy_from_slice(pair.value);
        }
        let page = Bytes::from_owner(Arc::clone(&self.0));
        let end = self.place(pair.key).end;
        page.slice(end - pair.value.len()..end)
    }

    /// Stores a pair, over the old value if that is as long and nobody shares the page. Gives back the bytes of the
    /// old value if there was one, and what did not fit: pages that belong behind this one.
    pub(in crate::kv) fn put(&mut self, pair: StoredPair<'_>) -> (Option<usize>, [Option<Self>; 2]) {
        let (place, length) = (self.place(pair.key), pair.length());
        let replaced = (pair.value.len() + place.len()).checked_sub(length).filter(|_| !place.is_empty());
        if place.len() == length
            && let Some(page) = Arc::get_mut(&mut self.0)
        {
            pair.put(&mut &mut page[place]);
            return (replaced, [None, None]);
        }
        let (before, after) = (&self.0[..place.start], &self.0[place.end..]);
        let kept = |part: &[u8]| if part.len() == self.0.len() { self.clone() } else { Self::copy(part) };
        let fits = |others: usize| others == 0 || others + length <= PAGE_BYTES;
        // Cut where the new pair stands: keys that only rise leave full pages behind, untouched.
        let (first, more) = if fits(before.len() + after.len()) {
            (Self::with(before, pair, after), [None, None])
        } else if before.len() <= after.len() && fits(before.len()) {
            (Self::with(before, pair, &[]), [Some(kept(after)), None])
        } else if before.len() > after.len() && fits(after.len()) {
            (kept(before), [Some(Self::with(&[], pair, after)), None])
        } else {
            (kept(before), [Some(Self::with(&[], pair, &[])), Some(kept(after))])
        };
        *self = first;
        (replaced, more)
    }

    /// Removes `key` if it is there.
    pub(in crate::kv) fn remove(&mut self, key: &[u8]) {
        let place = self.place(key);
        if !place.is_empty() {
            self.0 = [&self.0[..place.start], &self.0[place.end..]].concat().into();
        }
    }

    /// Where the pair of `key` stands; empty where it would stand.
    fn place(&self, key: &[u8]) -> Range<usize> {
        let mut start = 0;
        for pair in self.pairs() {
            let end = start + pair.length();
            match pair.key.cmp(key) {
                Ordering::Less => start = end,
                Ordering::Equal => return start..end,
                Ordering::Greater => break,
            }
        }
        start..start
    }
}
