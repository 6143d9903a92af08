//! Paginated scans in key order. Each page comes from one state of the map; the next page may see a later state.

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

/// The most pairs for which a page has room from the start: the limit of a scan says little about its range.
const PREALLOCATED_PAGE_PAIRS_MAX: usize = 16;

/// Which keys to read.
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
    /// A scan of all keys that start with `prefix`, with the largest page size.
    pub fn prefix(prefix: impl AsRef<[u8]>) -> Self {
        Self { keys: Keys::prefix(prefix), after: None, limit: SCAN_PAGE_PAIRS_MAX }
    }

    /// The length of the longest key in the request.
    pub fn longest_key(&self) -> usize {
        self.keys.longest_bound_length().max(self.after.as_ref().map_or(0, Bytes::len))
    }

    /// The first key of what is left of the range, and the first key after that.
    pub(super) fn remaining_bounds(&self, direction: Direction) -> (Cow<'_, [u8]>, Option<Bytes>) {
        match direction {
            Direction::Ascending => self.keys.bounds_after(self.after.as_deref()),
            Direction::Descending => (
                self.keys.start_key().into(),
                self.keys.end_key().into_iter().chain(self.after.clone()).min(),
            ),
        }
    }

    /// The scan for the page after `page`, which this scan returned; `None` if that was the last page.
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
        /// The inclusive lower bound; empty: unbounded.
        #[serde(with = "octets")]
        start: Bytes,
        /// The exclusive upper bound; `None`: unbounded.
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
    /// Its value.
    #[serde(with = "octets")]
    pub value: Bytes,
    /// Log index of its last change.
    pub version: u64,
}

/// One page of a scan's results, in ascending key order.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Page {
    /// At most [`SCAN_PAGE_PAIRS_MAX`] and about [`SCAN_PAGE_BYTES_MAX`].
    #[serde(deserialize_with = "codec::deserialize_at_most::<{ SCAN_PAGE_PAIRS_MAX as usize }, _, _>")]
    pub pairs: Vec<Pair>,
    /// Whether the range has more keys after this page.
    pub more: bool,
}

impl Keys {
    /// All keys that begin with `prefix`.
    pub fn prefix(prefix: impl AsRef<[u8]>) -> Self {
        Self::Prefix(Bytes::copy_from_slice(prefix.as_ref()))
    }

    /// All keys.
    pub fn all() -> Self {
        Self::prefix("")
    }

    /// The keys within `bounds`, such as `"a".."c"` or `"m"..`.
    pub fn range<K: AsRef<[u8]>>(bounds: impl RangeBounds<K>) -> Self {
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

    /// Whether `key` is in the range.
    pub fn contains(&self, key: impl AsRef<[u8]>) -> bool {
        key.as_ref() >= self.start_key() && self.is_before_end(key.as_ref())
    }

    /// A prefix common to all keys in the range.
    pub(crate) fn common_prefix(&self) -> &[u8] {
        match self {
            Self::Prefix(prefix) => prefix,
            Self::Range { start, end } => {
                let end = end.as_deref().unwrap_or_default();
                &start[..start.iter().zip(end).take_while(|(one, other)| one == other).count()]
            }
        }
    }

    /// The total length of the bounds.
    pub(crate) fn bounds_length(&self) -> usize {
        match self {
            Self::Prefix(prefix) => prefix.len(),
            Self::Range { start, end } => start.len() + end.as_ref().map_or(0, Bytes::len),
        }
    }

    /// The length of the longer bound.
    pub(in crate::kv) fn longest_bound_length(&self) -> usize {
        match self {
            Self::Prefix(prefix) => prefix.len(),
            Self::Range { start, end } => start.len().max(end.as_ref().map_or(0, Bytes::len)),
        }
    }

    pub(crate) fn start_key(&self) -> &[u8] {
        match self {
            Self::Prefix(prefix) => prefix,
            Self::Range { start, .. } => start,
        }
    }

    /// The first key after the range; `None` if there is none.
    pub(crate) fn end_key(&self) -> Option<Bytes> {
        match self {
            Self::Prefix(prefix) => first_key_after_prefix(prefix),
            Self::Range { end, .. } => end.clone(),
        }
    }

    /// The first key that is in the range and above `after`, and the first key after the range.
    fn bounds_after(&self, after: Option<&[u8]>) -> (Cow<'_, [u8]>, Option<Bytes>) {
        let next = after.filter(|after| *after >= self.start_key()).map(|after| [after, &[0]].concat());
        (next.map_or(self.start_key().into(), Cow::Owned), self.end_key())
    }

    /// Whether `key`, which must not be before [`Keys::start_key`], is in the range.
    pub(in crate::kv) fn is_before_end(&self, key: &[u8]) -> bool {
        match self {
            Self::Prefix(prefix) => key.starts_with(prefix),
            Self::Range { end, .. } => end.as_ref().is_none_or(|end| key < &end[..]),
        }
    }
}

impl PairStore {
    /// The pairs of the tree that are in the range and above `after`.
    fn ascending<'a>(&'a self, keys: &'a Keys, after: Option<&'a [u8]>) -> impl Iterator<Item = Located<'a>> {
        let pairs = self.tree.ascending(after.map_or(keys.start_key(), |after| after.max(keys.start_key())));
        pairs
            .skip_while(move |(_, pair)| Some(pair.key) == after)
            .take_while(|(_, pair)| keys.is_before_end(pair.key))
    }

    /// Passes to `visit` each key in the range and above `after`, in ascending order and with its version, until it returns `false`.
    pub(in crate::kv) fn for_each_key(
        &self,
        keys: &Keys,
        after: Option<&[u8]>,
        mut visit: impl FnMut(&[u8], u64) -> bool,
    ) -> ReadResult<()> {
        let Some(pairs) = self.layered_pairs() else {
            self.ascending(keys, after).all(|(_, pair)| visit(pair.key, pair.version));
            return Ok(());
        };
        let (start, end) = keys.bounds_after(after);
        let mut pairs = MergedScan::new(pairs, (&start, end.as_deref()), Direction::Ascending)?;
        while pairs.current_key()?.is_some_and(|(key, version)| visit(key, version)) {
            pairs.advance()?;
        }
        Ok(())
    }

    pub(in crate::kv) fn scan(&self, scan: &Scan) -> ReadResult<Page> {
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

    /// A page whose values are left empty.
    pub(in crate::kv) fn scan_keys(&self, scan: &Scan) -> ReadResult<Page> {
        let limit = scan.limit.clamp(1, SCAN_PAGE_PAIRS_MAX) as usize;
        let mut key_bytes = Vec::new();
        let mut ends_and_versions = Vec::new();
        let mut more = false;
        self.for_each_key(&scan.keys, scan.after.as_deref(), |key, version| {
            let is_too_long = (key_bytes.len() + key.len()) as u64 > SCAN_PAGE_BYTES_MAX;
            more = ends_and_versions.len() == limit || is_too_long;
            if !more {
                key_bytes.extend_from_slice(key);
                ends_and_versions.push((key_bytes.len(), version));
            }
            !more
        })?;
        let key_bytes = Bytes::from(key_bytes);
        let mut start = 0;
        let pair = |(end, version)| Pair {
            key: key_bytes.slice(std::mem::replace(&mut start, end)..end),
            value: Bytes::new(),
            version,
        };
        Ok(Page { pairs: ends_and_versions.into_iter().map(pair).collect(), more })
    }

    /// A page in descending key order, of the keys below `scan.after`.
    pub(in crate::kv) fn scan_back(&self, scan: &Scan) -> ReadResult<Page> {
        let (start, end) = scan.remaining_bounds(Direction::Descending);
        let start = &*start;
        let end = end.as_deref();
        let Some(pairs) = self.layered_pairs() else {
            return Ok(fill_page(
                self.tree.descending(end).take_while(|(_, pair)| pair.key >= start),
                scan.limit,
            ));
        };
        fill_page_from_layers(
            MergedScan::of_applied_state(pairs, (start, end), Direction::Descending)?,
            scan.limit,
        )
    }
}

/// The page that [`fill_page`] gives for the same pairs.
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

/// Keys and values are slices of the stored pages: a stored page costs one allocation, and its pairs none.
fn fill_page<'a>(pairs: impl Iterator<Item = Located<'a>>, limit: u32) -> Page {
    let limit = limit.clamp(1, SCAN_PAGE_PAIRS_MAX) as usize;
    let mut bytes = 0;
    let mut page = Page { pairs: Vec::with_capacity(limit.min(PREALLOCATED_PAGE_PAIRS_MAX)), more: false };
    let mut current: Option<(&LeafPage, Option<Bytes>)> = None;
    for (from, pair) in pairs {
        bytes += pair.key.len() as u64 + pair.value.len() as u64;
        page.more = page.pairs.len() == limit || (bytes > SCAN_PAGE_BYTES_MAX && !page.pairs.is_empty());
        if page.more {
            break;
        }
        current.take_if(|(stored, _)| stored.records().as_ptr() != from.records().as_ptr());
        let (key, value) = match current.get_or_insert_with(|| (from, from.records_as_shared_bytes())) {
            (_, Some(records)) => (records.slice_ref(pair.key), records.slice_ref(pair.value)),
            (_, None) => (Bytes::copy_from_slice(pair.key), from.value(pair)),
        };
        page.pairs.push(Pair { key, value, version: pair.version });
    }
    page
}
