//! Paginated scans of a range of keys.
//!
//! A [`Scan`] names a range of [`Keys`], and the map answers with one [`Page`] of pairs, limited in number and in
//! bytes. If the page says that there is more, the client sends [`Scan::next`], which continues after the page's last
//! key. The server keeps no state between pages. Each page comes from one state of the map, but the next page may see a
//! later state.
//!
//! Every kind of scan has two paths. A map that fits in memory iterates over its tree. A larger map has LSM *layers*,
//! and merges them with a [`MergedScan`]. Both paths must return the same pages, and jump over the
//! [internal keys](crate::kv::internal).

use std::borrow::Cow;
use std::ops::{Bound, RangeBounds};

use bytes::Bytes;
use raftmap_storage::table::Direction;
use serde::{Deserialize, Serialize};

use crate::codec::{self, octets, optional_octets};
use crate::kv::layers::{MergedScan, ReadResult};
use crate::kv::prefix::first_key_after_prefix;
use crate::kv::store::page::LeafPage;
use crate::kv::store::pairs::PairStore;
use crate::kv::store::tree::Located;

/// The maximum number of pairs in a page, whatever the request's limit.
pub const SCAN_PAGE_PAIRS_MAX: u32 = 10_000;
/// The maximum size of a page's keys and values: 1 MiB. The first pair is always included, whatever its size.
pub const SCAN_PAGE_BYTES_MAX: u64 = 1024 * 1024;

/// The maximum number of pairs that a new page preallocates. A scan's limit is a poor guide, because its range may hold
/// far fewer pairs.
const PREALLOCATED_PAGE_PAIRS_MAX: usize = 16;

/// A request for one page of a range of keys.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Scan {
    /// The key range.
    pub keys: Keys,
    /// Return only keys after this one, the last key of the previous page.
    #[serde(with = "optional_octets")]
    pub after: Option<Bytes>,
    /// The maximum number of pairs, clamped to between 1 and [`SCAN_PAGE_PAIRS_MAX`].
    pub limit: u32,
}

impl Scan {
    /// Creates a scan of all keys that start with `prefix`, with the largest page size.
    pub fn prefix(prefix: impl AsRef<[u8]>) -> Self {
        Self { keys: Keys::prefix(prefix), after: None, limit: SCAN_PAGE_PAIRS_MAX }
    }

    /// Returns the length in bytes of the longest key in the request.
    pub fn longest_key(&self) -> usize {
        self.keys.longest_bound_length().max(self.after.as_ref().map_or(0, Bytes::len))
    }

    /// Returns the inclusive start and the exclusive end of the part of the range that earlier pages have not covered.
    /// An end of `None` is unbounded.
    pub(in crate::kv) fn remaining_bounds(&self, direction: Direction) -> (Cow<'_, [u8]>, Option<Bytes>) {
        match direction {
            Direction::Ascending => self.keys.bounds_after(self.after.as_deref()),
            // Going down, `after` is a second upper bound, and the lower of the two applies.
            Direction::Descending => (
                self.keys.start_key().into(),
                self.keys.end_key().into_iter().chain(self.after.clone()).min(),
            ),
        }
    }

    /// Returns whether a page of this scan may have this many pairs and bytes.
    pub(in crate::kv) fn page_fits(&self, pairs: usize, bytes: u64) -> bool {
        pairs <= self.limit.clamp(1, SCAN_PAGE_PAIRS_MAX) as usize && bytes <= SCAN_PAGE_BYTES_MAX
    }

    /// Returns the scan for the page after `page`, which this scan returned, or `None` if that was the last page.
    #[must_use]
    pub fn next(self, page: &Page) -> Option<Self> {
        if !page.more {
            return None;
        }
        let last = page.pairs.last()?;
        Some(Self { after: Some(last.key.clone()), ..self })
    }
}

/// A range of keys, in byte order.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Keys {
    /// Keys with this prefix; all keys if it is empty.
    Prefix(#[serde(with = "octets")] Bytes),
    /// Keys from `start` up to but excluding `end`. Empty if `end` is not after `start`.
    Range {
        /// The inclusive lower bound. An empty key leaves the range unbounded.
        #[serde(with = "octets")]
        start: Bytes,
        /// The exclusive upper bound, or `None` if the range is unbounded.
        #[serde(with = "optional_octets")]
        end: Option<Bytes>,
    },
}

/// One key with its value.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Pair {
    /// The key.
    #[serde(with = "octets")]
    pub key: Bytes,
    /// The key's value.
    #[serde(with = "octets")]
    pub value: Bytes,
    /// The log index of the key's last change.
    pub version: u64,
}

/// One page of a scan's results, in the scan's key order.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Page {
    /// The pairs: at most [`SCAN_PAGE_PAIRS_MAX`] of them, with about [`SCAN_PAGE_BYTES_MAX`] bytes at most.
    #[serde(deserialize_with = "codec::deserialize_at_most::<{ SCAN_PAGE_PAIRS_MAX as usize }, _, _>")]
    pub pairs: Vec<Pair>,
    /// Whether the range has more keys after this page.
    pub more: bool,
}

impl Page {
    /// Merges the first pages of two sets of keys into the first page of all those keys, with at most `limit` pairs.
    pub(in crate::kv) fn merge(mut self, other: Self, direction: Direction, limit: u32) -> Self {
        if other.pairs.is_empty() {
            return self;
        }
        let order = |one: &Bytes, other: &Bytes| match direction {
            Direction::Ascending => one.cmp(other),
            Direction::Descending => other.cmp(one),
        };

        // Keys are missing beyond the end of a page that has more.
        let ends = [&self, &other].into_iter().filter(|page| page.more).filter_map(|page| page.pairs.last());
        let horizon = ends.map(|last| last.key.clone()).min_by(order);
        self.pairs.extend(other.pairs);
        self.pairs.sort_by(|one, other| order(&one.key, &other.key));

        let mut bytes = 0;
        let fitting = self.pairs.iter().take(limit.min(SCAN_PAGE_PAIRS_MAX) as usize).take_while(|pair| {
            bytes += (pair.key.len() + pair.value.len()) as u64;
            bytes <= SCAN_PAGE_BYTES_MAX && horizon.as_ref().is_none_or(|last| order(&pair.key, last).is_le())
        });
        let length = fitting.count().max(1);

        self.more = horizon.is_some() || length < self.pairs.len();
        self.pairs.truncate(length);
        self
    }
}

impl Keys {
    /// Returns the range of all keys that begin with `prefix`.
    pub fn prefix(prefix: impl AsRef<[u8]>) -> Self {
        Self::Prefix(Bytes::copy_from_slice(prefix.as_ref()))
    }

    /// Returns the range of all keys.
    pub fn all() -> Self {
        Self::prefix("")
    }

    /// Returns the range of the keys within `bounds`, such as `"a".."c"` or `"m"..`.
    pub fn range<K: AsRef<[u8]>>(bounds: impl RangeBounds<K>) -> Self {
        // The next possible key after any key is that key followed by a zero byte.
        let same = |key: &K| key.as_ref().to_vec().into();
        let next = |key: &K| [key.as_ref(), &[0]].concat().into();

        let start = match bounds.start_bound() {
            Bound::Included(key) => same(key),
            Bound::Excluded(key) => next(key),
            Bound::Unbounded => Bytes::new(),
        };
        let end = match bounds.end_bound() {
            Bound::Included(key) => Some(next(key)),
            Bound::Excluded(key) => Some(same(key)),
            Bound::Unbounded => None,
        };

        Self::Range { start, end }
    }

    /// Returns whether `key` is in the range.
    pub fn contains(&self, key: impl AsRef<[u8]>) -> bool {
        key.as_ref() >= self.start_key() && self.is_before_end(key.as_ref())
    }

    /// Returns a prefix that all keys in the range share.
    pub(crate) fn common_prefix(&self) -> &[u8] {
        match self {
            Self::Prefix(prefix) => prefix,
            Self::Range { start, end } => {
                let end = end.as_deref().unwrap_or_default();
                let length = start.iter().zip(end).take_while(|(one, other)| one == other).count();
                &start[..length]
            }
        }
    }

    /// Returns the total length of the bounds in bytes.
    pub(crate) fn bounds_length(&self) -> usize {
        match self {
            Self::Prefix(prefix) => prefix.len(),
            Self::Range { start, end } => start.len() + end.as_ref().map_or(0, Bytes::len),
        }
    }

    /// Returns the length of the longer bound in bytes.
    pub(in crate::kv) fn longest_bound_length(&self) -> usize {
        match self {
            Self::Prefix(prefix) => prefix.len(),
            Self::Range { start, end } => start.len().max(end.as_ref().map_or(0, Bytes::len)),
        }
    }

    /// Returns the inclusive lower bound.
    pub(crate) fn start_key(&self) -> &[u8] {
        match self {
            Self::Prefix(prefix) => prefix,
            Self::Range { start, .. } => start,
        }
    }

    /// Returns the exclusive upper bound, or `None` if the range is unbounded.
    pub(crate) fn end_key(&self) -> Option<Bytes> {
        match self {
            Self::Prefix(prefix) => first_key_after_prefix(prefix),
            Self::Range { end, .. } => end.clone(),
        }
    }

    /// Returns the inclusive start and the exclusive end of the part of the range that is above `after`.
    fn bounds_after(&self, after: Option<&[u8]>) -> (Cow<'_, [u8]>, Option<Bytes>) {
        let start: Cow<'_, [u8]> = match after {
            // The next possible key is `after` followed by a zero byte.
            Some(after) if after >= self.start_key() => Cow::Owned([after, &[0]].concat()),
            Some(_) | None => Cow::Borrowed(self.start_key()),
        };
        (start, self.end_key())
    }

    /// Returns whether `key`, which must not be before [`Keys::start_key`], is in the range.
    pub(in crate::kv) fn is_before_end(&self, key: &[u8]) -> bool {
        match self {
            Self::Prefix(prefix) => key.starts_with(prefix),
            Self::Range { end, .. } => end.as_ref().is_none_or(|end| key < &end[..]),
        }
    }
}

impl PairStore {
    /// Returns the pairs of the in-memory tree that are in the range and above `after`, in ascending order.
    fn ascending<'a>(&'a self, keys: &'a Keys, after: Option<&'a [u8]>) -> impl Iterator<Item = Located<'a>> {
        let pairs =
            self.first_tree().ascending(after.map_or(keys.start_key(), |after| after.max(keys.start_key())));
        pairs
            .skip_while(move |(_, pair)| Some(pair.key) == after)
            .take_while(|(_, pair)| keys.is_before_end(pair.key))
    }

    /// Calls `visit` with each key that is in the range and above `after`, and with its version, in ascending order.
    /// Stops when `visit` returns `false`.
    pub(in crate::kv) fn for_each_key(
        &self,
        keys: &Keys,
        after: Option<&[u8]>,
        mut visit: impl FnMut(&[u8], u64) -> bool,
    ) -> ReadResult<()> {
        let mut failure = Ok(());
        self.for_each_key_with_hidden(keys, after, |key, version| match self.is_hidden(key) {
            Ok(is_hidden) => is_hidden || visit(key, version),
            Err(error) => {
                failure = Err(error);
                false
            }
        })?;
        failure
    }

    fn for_each_key_with_hidden(
        &self,
        keys: &Keys,
        after: Option<&[u8]>,
        mut visit: impl FnMut(&[u8], u64) -> bool,
    ) -> ReadResult<()> {
        let parts = self.parts_around_internal(keys, Direction::Ascending);
        let mut wants_more = true;
        for part in parts.as_ref().map_or(std::slice::from_ref(keys), |parts| parts) {
            if wants_more {
                self.for_each_stored_key(part, after, |key, version| {
                    wants_more = visit(key, version);
                    wants_more
                })?;
            }
        }
        Ok(())
    }

    /// As [`Self::for_each_key`], but does not jump over internal keys.
    fn for_each_stored_key(
        &self,
        keys: &Keys,
        after: Option<&[u8]>,
        mut visit: impl FnMut(&[u8], u64) -> bool,
    ) -> ReadResult<()> {
        let Some(pairs) = self.layered_pairs() else {
            // `all` stops at the first `false`.
            self.ascending(keys, after).all(|(_, pair)| visit(pair.key, pair.version));
            return Ok(());
        };

        let (start, end) = keys.bounds_after(after);
        let mut pairs = MergedScan::new(pairs, (&start, end.as_deref()), Direction::Ascending)?;
        while let Some((key, version)) = pairs.current_key()? {
            let wants_more = visit(key, version);
            if !wants_more {
                break;
            }
            pairs.advance()?;
        }
        Ok(())
    }

    /// Returns the next page of `scan`, in ascending key order.
    pub(in crate::kv) fn scan(&self, scan: &Scan) -> ReadResult<Page> {
        self.visible_page(scan, |scan| {
            self.page_around_internal(scan, Direction::Ascending, Self::scan_stored)
        })
    }

    /// As [`Self::scan`], but does not jump over internal keys.
    pub(in crate::kv) fn scan_stored(&self, scan: &Scan) -> ReadResult<Page> {
        let after = scan.after.as_deref();
        let Some(pairs) = self.layered_pairs() else {
            return Ok(fill_page(self.ascending(&scan.keys, after), scan.limit));
        };

        let (start, end) = scan.keys.bounds_after(after);
        fill_page_from_layers(
            MergedScan::of_applied_state(pairs, (&start, end.as_deref()), Direction::Ascending)?,
            scan.limit,
        )
    }

    /// Returns the next page of `scan` with all values left empty.
    pub(in crate::kv) fn scan_keys(&self, scan: &Scan) -> ReadResult<Page> {
        let limit = scan.limit.clamp(1, SCAN_PAGE_PAIRS_MAX) as usize;

        // Collect all keys in one buffer, so that the page needs one allocation for them.
        let mut key_bytes = Vec::new();
        let mut ends_and_versions = Vec::new();
        let mut more = false;
        self.for_each_key(&scan.keys, scan.after.as_deref(), |key, version| {
            let is_too_long = (key_bytes.len() + key.len()) as u64 > SCAN_PAGE_BYTES_MAX;
            if ends_and_versions.len() == limit || is_too_long {
                more = true;
                return false;
            }

            key_bytes.extend_from_slice(key);
            ends_and_versions.push((key_bytes.len(), version));
            true
        })?;

        // Slice the keys out of the buffer. Each begins where the previous key ends.
        let key_bytes = Bytes::from(key_bytes);
        let mut pairs = Vec::with_capacity(ends_and_versions.len());
        let mut start = 0;
        for (end, version) in ends_and_versions {
            pairs.push(Pair { key: key_bytes.slice(start..end), value: Bytes::new(), version });
            start = end;
        }

        Ok(Page { pairs, more })
    }

    /// Returns the next page of `scan` in descending key order, which holds keys below `scan.after`.
    pub(in crate::kv) fn scan_back(&self, scan: &Scan) -> ReadResult<Page> {
        self.visible_page(scan, |scan| {
            self.page_around_internal(scan, Direction::Descending, Self::scan_stored_back)
        })
    }

    /// As [`Self::scan_back`], but does not jump over internal keys.
    fn scan_stored_back(&self, scan: &Scan) -> ReadResult<Page> {
        let (start, end) = scan.remaining_bounds(Direction::Descending);
        let start = &*start;
        let end = end.as_deref();

        let Some(pairs) = self.layered_pairs() else {
            return Ok(fill_page(
                self.first_tree().descending(end).take_while(|(_, pair)| pair.key >= start),
                scan.limit,
            ));
        };

        fill_page_from_layers(
            MergedScan::of_applied_state(pairs, (start, end), Direction::Descending)?,
            scan.limit,
        )
    }
}

/// Fills a page from a scan over LSM layers, with the same limits as [`fill_page`].
fn fill_page_from_layers(mut pairs: MergedScan<'_>, limit: u32) -> ReadResult<Page> {
    let limit = limit.clamp(1, SCAN_PAGE_PAIRS_MAX) as usize;
    let mut bytes = 0;
    let mut page = Vec::with_capacity(limit.min(PREALLOCATED_PAGE_PAIRS_MAX));

    while page.len() < limit
        && let Some(pair) = pairs.current_pair()?
    {
        bytes += pair.key.len() as u64 + pair.value.len() as u64;
        if bytes > SCAN_PAGE_BYTES_MAX && !page.is_empty() {
            break;
        }

        page.push(pair);
        pairs.advance()?;
    }

    Ok(Page { pairs: page, more: !pairs.is_at_end() })
}

/// Fills a page with up to `limit` pairs from the in-memory tree.
///
/// The tree stores its pairs in leaves ([`LeafPage`]). The returned keys and values are slices of those leaves, so each
/// leaf costs one allocation and its pairs cost none.
fn fill_page<'a>(pairs: impl Iterator<Item = Located<'a>>, limit: u32) -> Page {
    let limit = limit.clamp(1, SCAN_PAGE_PAIRS_MAX) as usize;
    let mut bytes = 0;
    let mut page = Page { pairs: Vec::with_capacity(limit.min(PREALLOCATED_PAGE_PAIRS_MAX)), more: false };

    // The leaf of the previous pair, and its records as shared bytes. An oversized leaf is not shared.
    let mut current: Option<(&LeafPage, Option<Bytes>)> = None;

    for (leaf, pair) in pairs {
        // The first pair is included whatever its size.
        bytes += pair.key.len() as u64 + pair.value.len() as u64;
        let is_too_long = bytes > SCAN_PAGE_BYTES_MAX && !page.pairs.is_empty();
        if page.pairs.len() == limit || is_too_long {
            page.more = true;
            break;
        }

        // Share each leaf once, when the scan enters it.
        current.take_if(|(previous, _)| previous.records().as_ptr() != leaf.records().as_ptr());
        let (_, shared) = current.get_or_insert_with(|| (leaf, leaf.records_as_shared_bytes()));

        let (key, value) = match shared {
            Some(records) => (records.slice_ref(pair.key), records.slice_ref(pair.value)),
            None => (Bytes::copy_from_slice(pair.key), leaf.value(pair)),
        };
        page.pairs.push(Pair { key, value, version: pair.version });
    }

    page
}
