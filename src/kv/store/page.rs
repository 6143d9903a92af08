//! A page holds pairs contiguously, in the snapshot record format. A pair needs no allocation of its own, a snapshot is written
//! by copying, and sharing a page takes one pointer.

use std::cmp::Ordering;
use std::iter;
use std::ops::Range;
use std::sync::Arc;

use bytes::{BufMut, Bytes};

use crate::kv::snapshot::format::{PairRecordIter, StoredPair};

/// The maximum page size; a longer pair gets its own page. Writes during a snapshot copy each page once, so larger pages make
/// them more expensive; smaller pages have more memory overhead.
pub(in crate::kv) const LEAF_PAGE_BYTES_MAX: usize = 1_000;

const CACHE_LINE_BYTES: usize = 64;
/// The reference counts of a page, and the allocator's own header.
const PAGE_ALLOCATION_OVERHEAD_BYTES: usize = 32;

/// Pair records in ascending key order.
#[derive(Clone, Debug, Default)]
pub(in crate::kv) struct LeafPage(Arc<[u8]>);

impl LeafPage {
    /// Copies pair records, which must be in ascending key order.
    pub(in crate::kv) fn from_records(pairs: &[u8]) -> Self {
        Self(pairs.into())
    }

    /// A page of these pairs, which must be in ascending key order.
    pub(in crate::kv) fn from_pairs(pairs: &[StoredPair<'_>]) -> Self {
        let mut page: Arc<[u8]> =
            iter::repeat_n(0, pairs.iter().map(StoredPair::record_bytes).sum()).collect();
        if let Some(mut room) = Arc::get_mut(&mut page) {
            for pair in pairs.iter() {
                pair.encode(&mut room);
            }
        }
        Self(page)
    }

    /// A page of the records `before`, then `pair`, then the records `after`.
    fn with_pair_between(before: &[u8], pair: StoredPair<'_>, after: &[u8]) -> Self {
        let mut page: Arc<[u8]> =
            iter::repeat_n(0, before.len() + pair.record_bytes() + after.len()).collect();
        if let Some(mut room) = Arc::get_mut(&mut page) {
            room.put_slice(before);
            pair.encode(&mut room);
            room.put_slice(after);
        }
        Self(page)
    }

    /// A page of these records, then those of `next`.
    pub(in crate::kv) fn concat(&self, next: &Self) -> Self {
        Self([self.records(), next.records()].concat().into())
    }

    pub(in crate::kv) fn records(&self) -> &[u8] {
        &self.0
    }

    /// The reference count.
    pub(in crate::kv) fn reference_count(&self) -> usize {
        Arc::strong_count(&self.0)
    }

    /// The bytes that it has allocated.
    pub(in crate::kv) fn memory_bytes(&self) -> u64 {
        (self.0.len() + PAGE_ALLOCATION_OVERHEAD_BYTES) as u64
    }

    /// Whether both are the same allocation.
    pub(in crate::kv) fn is_same_allocation(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.0, &other.0)
    }

    /// Reads each cache line; of a long pair only the start, from which the processor reads ahead by itself. The result means
    /// nothing.
    pub(in crate::kv) fn prefetch(&self) -> usize {
        let start = &self.0[..self.0.len().min(LEAF_PAGE_BYTES_MAX)];
        let last = start.last().copied().unwrap_or_default();
        start.iter().step_by(CACHE_LINE_BYTES).fold(last, |sum, byte| sum ^ byte).into()
    }

    pub(in crate::kv) fn pairs(&self) -> PairRecordIter<'_> {
        PairRecordIter(&self.0)
    }

    /// Empty where there is none.
    pub(in crate::kv) fn first_key(&self) -> &[u8] {
        self.pairs().next().map_or(&[], |pair| pair.key)
    }

    /// Empty where there is none.
    pub(in crate::kv) fn last_key(&self) -> &[u8] {
        self.pairs().last().map_or(&[], |pair| pair.key)
    }

    pub(in crate::kv) fn get(&self, key: &[u8]) -> Option<StoredPair<'_>> {
        PairRecordIter(&self.0[self.record_range(key)]).next()
    }

    /// The value of a pair in this page: shared if it is most of the page, otherwise copied so as not to keep the page alive.
    pub(in crate::kv) fn value(&self, pair: StoredPair<'_>) -> Bytes {
        if pair.value.len() * 2 <= self.0.len() {
            return Bytes::copy_from_slice(pair.value);
        }
        let page = Bytes::from_owner(Arc::clone(&self.0));
        let end = self.record_range(pair.key).end;
        page.slice(end - pair.value.len()..end)
    }

    /// The records without a copy, for a scan to slice. `None` for the page of a long pair: its key must not keep it alive.
    pub(in crate::kv) fn records_as_shared_bytes(&self) -> Option<Bytes> {
        (self.0.len() <= LEAF_PAGE_BYTES_MAX).then(|| Bytes::from_owner(Arc::clone(&self.0)))
    }

    /// Stores a pair, in place if the old value has the same length and the page is not shared. Returns the old value's length,
    /// if any, and the pages split off, which belong after this one.
    pub(in crate::kv) fn put(&mut self, pair: StoredPair<'_>) -> (Option<usize>, [Option<Self>; 2]) {
        let range = self.record_range(pair.key);
        let length = pair.record_bytes();
        let replaced =
            if range.is_empty() { None } else { (pair.value.len() + range.len()).checked_sub(length) };
        if range.len() == length
            && let Some(page) = Arc::get_mut(&mut self.0)
        {
            pair.encode(&mut &mut page[range]);
            return (replaced, [None, None]);
        }
        let before = &self.0[..range.start];
        let after = &self.0[range.end..];
        let kept =
            |part: &[u8]| if part.len() == self.0.len() { self.clone() } else { Self::from_records(part) };
        let fits = |others: usize| others == 0 || others + length <= LEAF_PAGE_BYTES_MAX;
        // Split at the new pair, so that inserts in ascending order leave full pages untouched.
        let (first, more) = if fits(before.len() + after.len()) {
            (Self::with_pair_between(before, pair, after), [None, None])
        } else if before.len() <= after.len() && fits(before.len()) {
            (Self::with_pair_between(before, pair, &[]), [Some(kept(after)), None])
        } else if before.len() > after.len() && fits(after.len()) {
            (kept(before), [Some(Self::with_pair_between(&[], pair, after)), None])
        } else {
            (kept(before), [Some(Self::with_pair_between(&[], pair, &[])), Some(kept(after))])
        };
        *self = first;
        (replaced, more)
    }

    pub(in crate::kv) fn remove(&mut self, key: &[u8]) {
        let range = self.record_range(key);
        if !range.is_empty() {
            self.0 = [&self.0[..range.start], &self.0[range.end..]].concat().into();
        }
    }

    /// The records below `first` and those above `last`, unless others lie between them.
    pub(in crate::kv) fn records_before_and_after(
        &self,
        first: &[u8],
        last: &[u8],
    ) -> Option<(&[u8], &[u8])> {
        let (before, after) = self.0.split_at(self.record_range(first).start);
        PairRecordIter(after).next().is_none_or(|next| next.key > last).then_some((before, after))
    }

    /// The byte range of the record of `key`; if it is absent, an empty range at the insertion point.
    fn record_range(&self, key: &[u8]) -> Range<usize> {
        let mut start = 0;
        for pair in self.pairs() {
            let end = start + pair.record_bytes();
            match pair.key.cmp(key) {
                Ordering::Less => start = end,
                Ordering::Equal => return start..end,
                Ordering::Greater => break,
            }
        }
        start..start
    }
}
