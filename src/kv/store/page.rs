//! The leaves of the map's B+tree, which are called *pages*.
//!
//! A page is one reference-counted allocation that holds a few pairs back to back, in key order. Each pair is a
//! *record* in the snapshot format: a header with the lengths and the version, then the key and the value. This has
//! three benefits. A pair needs no allocation of its own, a snapshot is written by copying pages, and clones of the map
//! share a page through one pointer. All pages lie in [one heap](raftmap_process::heap), whichever thread makes them.
//!
//! A page has no index and no spare capacity. A lookup is a linear search, and a write builds a new page unless it can
//! overwrite a record of the same length in an unshared page. Pages are small, so both are cheap.

use std::cmp::Ordering;
use std::ops::Range;

use bytes::{BufMut, Bytes};
use raftmap_process::heap::SharedBytes;

use crate::kv::snapshot::format::{PairRecordIter, StoredPair};

/// The maximum size of a page in bytes. A longer pair gets a page of its own. Writes during a snapshot copy each page
/// once, so larger pages make them more expensive, while smaller pages have more memory overhead.
pub(in crate::kv) const LEAF_PAGE_BYTES_MAX: usize = 1_000;

/// The stride in bytes at which a page is prefetched.
const CACHE_LINE_BYTES: usize = 64;
/// The bytes that a page allocates beyond its records: the header with its reference count, and the allocator's own.
const PAGE_ALLOCATION_OVERHEAD_BYTES: usize = 32;

/// Pair records in ascending key order.
#[derive(Clone, Debug, Default)]
pub(in crate::kv) struct LeafPage(SharedBytes);

impl LeafPage {
    /// Copies pair records, which must be in ascending key order.
    pub(in crate::kv) fn from_records(pairs: &[u8]) -> Self {
        Self(SharedBytes::concat(pairs, &[]))
    }

    /// Creates a page of `pairs`, which must be in ascending key order.
    pub(in crate::kv) fn from_pairs(pairs: &[StoredPair<'_>]) -> Self {
        // Allocate the page at its final size and fill it in place, which saves a copy. A new page is never shared.
        let mut page = SharedBytes::zeroed(pairs.iter().map(StoredPair::record_bytes).sum());
        if let Some(mut unwritten) = page.get_mut() {
            for pair in pairs.iter() {
                pair.encode(&mut unwritten);
            }
        }
        Self(page)
    }

    /// Creates a page of the records `before`, then `pair`, then the records `after`.
    fn with_pair_between(before: &[u8], pair: StoredPair<'_>, after: &[u8]) -> Self {
        let mut page = SharedBytes::zeroed(before.len() + pair.record_bytes() + after.len());
        if let Some(mut unwritten) = page.get_mut() {
            unwritten.put_slice(before);
            pair.encode(&mut unwritten);
            unwritten.put_slice(after);
        }
        Self(page)
    }

    /// Returns a page of this page's records, followed by those of `next`.
    pub(in crate::kv) fn concat(&self, next: &Self) -> Self {
        Self(SharedBytes::concat(self.records(), next.records()))
    }

    /// Returns the encoded records.
    pub(in crate::kv) fn records(&self) -> &[u8] {
        &self.0
    }

    /// Returns the number of references to the page's allocation.
    pub(in crate::kv) fn reference_count(&self) -> usize {
        self.0.reference_count()
    }

    /// Returns the bytes that the page has allocated.
    pub(in crate::kv) fn memory_bytes(&self) -> u64 {
        (self.0.len() + PAGE_ALLOCATION_OVERHEAD_BYTES) as u64
    }

    /// Returns whether both pages are the same allocation.
    pub(in crate::kv) fn is_same_allocation(&self, other: &Self) -> bool {
        self.0.is_same_allocation(&other.0)
    }

    /// Loads the page into the processor's cache, by reading a byte of each cache line. Of an oversized page only the
    /// start is read, from which the processor reads ahead by itself.
    ///
    /// The result is meaningless. The caller passes it to `black_box`, so that the reads are not optimized away.
    pub(in crate::kv) fn prefetch(&self) -> usize {
        let start = &self.0[..self.0.len().min(LEAF_PAGE_BYTES_MAX)];
        let last = start.last().copied().unwrap_or_default();
        start.iter().step_by(CACHE_LINE_BYTES).fold(last, |sum, byte| sum ^ byte).into()
    }

    /// Returns the pairs in key order.
    pub(in crate::kv) fn pairs(&self) -> PairRecordIter<'_> {
        PairRecordIter(&self.0)
    }

    /// Returns the lowest key, or an empty key if the page is empty.
    pub(in crate::kv) fn first_key(&self) -> &[u8] {
        self.pairs().next().map_or(&[], |pair| pair.key)
    }

    /// Returns the highest key, or an empty key if the page is empty.
    pub(in crate::kv) fn last_key(&self) -> &[u8] {
        self.pairs().last().map_or(&[], |pair| pair.key)
    }

    /// Returns the pair of `key`, if the page has it.
    pub(in crate::kv) fn get(&self, key: &[u8]) -> Option<StoredPair<'_>> {
        PairRecordIter(&self.0[self.record_range(key)]).next()
    }

    /// Returns the value of `pair`, which must be in this page. A value that makes up most of the page shares the
    /// page's memory. A smaller value is copied, so that it does not keep the page alive.
    pub(in crate::kv) fn value(&self, pair: StoredPair<'_>) -> Bytes {
        if pair.value.len() * 2 <= self.0.len() {
            return Bytes::copy_from_slice(pair.value);
        }

        // The value is the last field of its record.
        let page = Bytes::from_owner(self.0.clone());
        let end = self.record_range(pair.key).end;
        page.slice(end - pair.value.len()..end)
    }

    /// Returns the records without copying them, so that a scan can slice keys and values from them. Returns `None` for
    /// an oversized page, whose long value a mere key must not keep alive.
    pub(in crate::kv) fn records_as_shared_bytes(&self) -> Option<Bytes> {
        (self.0.len() <= LEAF_PAGE_BYTES_MAX).then(|| Bytes::from_owner(self.0.clone()))
    }

    /// Stores a pair, and splits the page if it would become too long.
    ///
    /// Returns the length of the replaced value, if any, and up to two new pages, which belong after this page in
    /// order.
    pub(in crate::kv) fn put(&mut self, pair: StoredPair<'_>) -> (Option<usize>, [Option<Self>; 2]) {
        let range = self.record_range(pair.key);
        let length = pair.record_bytes();

        // The old record has the same key, so the two records differ in length only by their values.
        let replaced =
            if range.is_empty() { None } else { (pair.value.len() + range.len()).checked_sub(length) };

        // A record of the same length is overwritten in place, unless a clone of the map shares the page.
        if range.len() == length
            && let Some(page) = self.0.get_mut()
        {
            pair.encode(&mut &mut page[range]);
            return (replaced, [None, None]);
        }

        // Otherwise rebuild the page. If it must be split, split it at the new pair, so that inserts in ascending
        // order leave full pages untouched.
        let before = &self.0[..range.start];
        let after = &self.0[range.end..];
        let fits_with = |others: usize| others == 0 || others + length <= LEAF_PAGE_BYTES_MAX;
        let (first, more) = if fits_with(before.len() + after.len()) {
            // [before pair after]
            (Self::with_pair_between(before, pair, after), [None, None])
        } else if before.len() <= after.len() && fits_with(before.len()) {
            // [before pair] [after]
            (Self::with_pair_between(before, pair, &[]), [Some(self.page_of_part(after)), None])
        } else if before.len() > after.len() && fits_with(after.len()) {
            // [before] [pair after]
            (self.page_of_part(before), [Some(Self::with_pair_between(&[], pair, after)), None])
        } else {
            // [before] [pair] [after]
            (
                self.page_of_part(before),
                [Some(Self::with_pair_between(&[], pair, &[])), Some(self.page_of_part(after))],
            )
        };

        *self = first;
        (replaced, more)
    }

    /// Returns a page of `part`, a slice of this page's records. If that is all of them, nothing is copied.
    #[inline]
    fn page_of_part(&self, part: &[u8]) -> Self {
        if part.len() == self.0.len() { self.clone() } else { Self::from_records(part) }
    }

    /// Removes the pair of `key`, if the page has it.
    pub(in crate::kv) fn remove(&mut self, key: &[u8]) {
        let range = self.record_range(key);
        if !range.is_empty() {
            self.0 = SharedBytes::concat(&self.0[..range.start], &self.0[range.end..]);
        }
    }

    /// Splits the records into those below `first` and those above `last`. Returns `None` if any record lies between
    /// the two keys, inclusive.
    pub(in crate::kv) fn records_before_and_after(
        &self,
        first: &[u8],
        last: &[u8],
    ) -> Option<(&[u8], &[u8])> {
        let (before, after) = self.0.split_at(self.record_range(first).start);
        let has_record_between = PairRecordIter(after).next().is_some_and(|next| next.key <= last);
        if has_record_between { None } else { Some((before, after)) }
    }

    /// Returns the byte range of the record of `key`. If the key is absent, returns an empty range at the point where
    /// its record would be inserted.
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
