//! Reading many keys in order, a page at a time. A page is cut from one state of the map; the next page may
//! see a later one.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::codec::{self, octets, optional_octets};
use crate::kv::snapshot::format::StoredPair;
use crate::kv::store::pairs::Pairs;

/// Pairs in a page, at most, whatever was asked for.
pub const PAGE_PAIRS: u32 = 10_000;
/// A page ends where its keys and values would take more bytes than this: 1 MiB. The first pair is always in
/// it.
pub const PAGE_BYTES: u64 = 1024 * 1024;

/// Which keys to read.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Scan {
    /// Where they lie.
    pub keys: Keys,
    /// Only keys behind this one: the last key of the page before.
    #[serde(with = "optional_octets")]
    pub after: Option<Bytes>,
    /// Pairs wanted at most, 1 to [`PAGE_PAIRS`]; other numbers count as the nearer end.
    pub limit: u32,
}

impl Scan {
    /// Everything whose key begins with `prefix`, in pages as large as they may be.
    pub fn prefix(prefix: impl AsRef<[u8]>) -> Self {
        Self { keys: Keys::prefix(prefix), after: None, limit: PAGE_PAIRS }
    }

    /// Bytes of the longest key it names.
    pub fn longest_key(&self) -> usize {
        self.keys.longest().max(self.after.as_ref().map_or(0, Bytes::len))
    }

    /// Where to go on behind `page`, which this scan has found; `None` where it was the last one.
    #[must_use]
    pub fn next(self, page: &Page) -> Option<Self> {
        let last = page.pairs.last().filter(|_| page.more)?;
        Some(Self { after: Some(last.key.clone()), ..self })
    }
}

/// A stretch of the map, in the order of bytes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Keys {
    /// Keys that begin with these bytes; all keys where it is empty.
    Prefix(#[serde(with = "octets")] Bytes),
    /// Keys from `start` on and before `end`. Nothing where `end` is not behind `start`.
    Range {
        /// The first key that counts; empty: from the first key there is.
        #[serde(with = "octets")]
        start: Bytes,
        /// The first key that no longer counts; `None`: up to the last key there is.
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

/// What a scan found, keys rising.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Page {
    /// At most [`PAGE_PAIRS`] and about [`PAGE_BYTES`].
    #[serde(deserialize_with = "codec::at_most::<{ PAGE_PAIRS as usize }, _, _>")]
    pub pairs: Vec<Pair>,
    /// Whether keys of the scan lie behind the last pair here.
    pub more: bool,
}

impl Keys {
    /// All keys that begin with `prefix`.
    pub fn prefix(prefix: impl AsRef<[u8]>) -> Self {
        Self::Prefix(Bytes::copy_from_slice(prefix.as_ref()))
    }

    /// Whether `key` lies in it.
    pub fn contains(&self, key: impl AsRef<[u8]>) -> bool {
        key.as_ref() >= self.first() && self.holds(key.as_ref())
    }

    /// What all of its keys begin with.
    pub(crate) fn shared(&self) -> &[u8] {
        match self {
            Self::Prefix(prefix) => prefix,
            Self::Range { start, end } => {
                let end = end.as_deref().unwrap_or_default();
                &start[..start.iter().zip(end).take_while(|(one, other)| one == other).count()]
            }
        }
    }

    /// Bytes of the keys that bound it.
    pub(in crate::kv) fn length(&self) -> usize {
        match self {
            Self::Prefix(prefix) => prefix.len(),
            Self::Range { start, end } => start.len() + end.as_ref().map_or(0, Bytes::len),
        }
    }

    /// Bytes of the longer one.
    pub(in crate::kv) fn longest(&self) -> usize {
        match self {
            Self::Prefix(prefix) => prefix.len(),
            Self::Range { start, end } => start.len().max(end.as_ref().map_or(0, Bytes::len)),
        }
    }

    pub(in crate::kv) fn first(&self) -> &[u8] {
        match self {
            Self::Prefix(prefix) => prefix,
            Self::Range { start, .. } => start,
        }
    }

    /// Whether `key`, which is not before [`Keys::first`], is still in.
    pub(in crate::kv) fn holds(&self, key: &[u8]) -> bool {
        match self {
            Self::Prefix(prefix) => key.starts_with(prefix),
            Self::Range { end, .. } => end.as_ref().is_none_or(|end| key < &end[..]),
        }
    }
}

impl Pairs {
    /// The pairs whose keys lie there, rising.
    pub(in crate::kv) fn within<'a>(&'a self, keys: &'a Keys) -> impl Iterator<Item = StoredPair<'a>> {
        let pairs = self.tree.pages_from(keys.first()).flat_map(|page| page.pairs());
        pairs.skip_while(|pair| pair.key < keys.first()).take_while(|pair| keys.holds(pair.key))
    }

    pub(in crate::kv) fn scan(&self, scan: &Scan) -> Page {
        let limit = scan.limit.clamp(1, PAGE_PAIRS) as usize;
        let first = scan.keys.first();
        let after = scan.after.as_deref();
        let start = after.map_or(first, |after| after.max(first));
        let mut page = Page::default();
        let mut bytes = 0;
        let pairs = self.tree.pages_from(start).flat_map(|page| page.pairs().map(move |pair| (page, pair)));
        let pairs = pairs.skip_while(|(_, pair)| pair.key < start || Some(pair.key) == after);
        for (from, pair) in pairs.take_while(|(_, pair)| scan.keys.holds(pair.key)) {
            bytes += pair.key.len() as u64 + pair.value.len() as u64;
            page.more = page.pairs.len() == limit || (bytes > PAGE_BYTES && !page.pairs.is_empty());
            if page.more {
                break;
            }
            page.pairs.push(Pair {
                key: Bytes::copy_from_slice(pair.key),
                value: from.value(pair),
                version: pair.version,
            });
        }
        page
    }
}
