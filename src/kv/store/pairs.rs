//! The key-value pairs, and the effect of each command on them.

use std::fmt;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::key::Key;
use super::page::{PAGE_BYTES, Page};
use super::separators;
use super::tree::Tree;
use super::ttl::Ttls;
use crate::codec::octets;
use crate::kv::command::{LogTime, Reply};
use crate::kv::limits::Limits;
use crate::kv::query::history::{Effect, Observer};
use crate::kv::snapshot::format::StoredPair;
use crate::kv::write::{Change, Verb};

/// A value and its version.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Versioned {
    /// The value, byte for byte.
    #[serde(with = "octets")]
    pub value: Bytes,
    /// Log index of the last change, at least 1.
    pub version: u64,
}

#[derive(Clone, Debug, Default)]
pub(in crate::kv) struct Pairs {
    pub(in crate::kv) tree: Tree,
    /// Number of pairs.
    pub(in crate::kv) length: usize,
    /// Bytes of all keys and values.
    pub(in crate::kv) bytes: u64,
    /// Holds existing keys only.
    pub(in crate::kv) ttls: Ttls,
}

impl Pairs {
    pub(in crate::kv) fn find(&self, key: &[u8]) -> Option<StoredPair<'_>> {
        self.tree.page(key)?.get(key)
    }

    pub(in crate::kv) fn get(&self, key: &[u8]) -> Option<Versioned> {
        let page = self.tree.page(key)?;
        // The search and the copy would each wait for their cache misses in turn.
        std::hint::black_box(page.touch());
        let found = page.get(key)?;
        Some(Versioned { value: page.value(found), version: found.version })
    }

    /// Executes one change for the entry at index `version`.
    pub(in crate::kv) fn execute(
        &mut self,
        change: Change<'_>,
        version: u64,
        limits: &Limits,
        observer: &mut impl Observer,
    ) -> Reply {
        if let Err(error) = change.check(limits) {
            return Reply::OutsideLimits(error);
        }
        let Change { verb, key, value } = change;
        match verb {
            Verb::Put => {
                self.store(key, value, version, observer);
                self.let_live(key, None);
                Reply::Put { version }
            }
            Verb::Append => self.append(key, value, version, limits, observer),
            Verb::Delete => Reply::Delete { existed: self.remove(key, observer) },
            Verb::CompareAndPut { version: expected } => {
                let current = self.find(key).map_or(0, |found| found.version);
                if current != expected {
                    return Reply::Mismatch { current };
                }
                self.store(key, value, version, observer);
                self.let_live(key, None);
                Reply::Swapped { version }
            }
        }
    }

    pub(in crate::kv) fn store(
        &mut self,
        key: &[u8],
        value: &[u8],
        version: u64,
        observer: &mut impl Observer,
    ) {
        self.put(key, value, version);
        observer(key, Effect::Stored(value));
    }

    /// Returns whether the key existed.
    pub(in crate::kv) fn remove(&mut self, key: &[u8], observer: &mut impl Observer) -> bool {
        let existed = self.delete(key);
        if existed {
            observer(key, Effect::Removed);
        }
        existed
    }

    pub(in crate::kv) fn put(&mut self, key: &[u8], value: &[u8], version: u64) {
        self.bytes += value.len() as u64;
        match self.tree.put(StoredPair { key, value, version }) {
            Some(replaced) => self.bytes -= replaced as u64,
            None => {
                self.bytes += key.len() as u64;
                self.length += 1;
            }
        }
    }

    /// Stores pairs without a TTL, whose keys ascend. New pairs that fill a page go into the tree together.
    pub(in crate::kv) fn put_ascending(&mut self, pairs: &[(&[u8], &[u8])], version: u64) {
        let pairs: Vec<_> = pairs.iter().map(|&(key, value)| StoredPair { key, value, version }).collect();
        // `pairs[next..end]` are the next pairs that fit into a page, and have `bytes`.
        let (mut next, mut end, mut bytes) = (0, 0, 0);
        while let Some(first) = pairs.get(next) {
            while let Some(pair) =
                pairs.get(end).filter(|pair| end == next || bytes + pair.length() <= PAGE_BYTES)
            {
                (end, bytes) = (end + 1, bytes + pair.length());
            }
            let page = &pairs[next..end];
            if self.tree.put_page(page) {
                self.length += page.len();
                self.bytes += page.iter().map(|pair| (pair.key.len() + pair.value.len()) as u64).sum::<u64>();
                (next, bytes) = (end, 0);
            } else {
                self.put(first.key, first.value, version);
                self.let_live(first.key, None);
                (next, bytes) = (next + 1, bytes - first.length());
            }
        }
    }

    fn append(
        &mut self,
        key: &[u8],
        tail: &[u8],
        version: u64,
        limits: &Limits,
        observer: &mut impl Observer,
    ) -> Reply {
        let head = self.find(key).map_or(&[][..], |found| found.value);
        let length = head.len() as u64 + tail.len() as u64;
        if let Err(error) = limits.check_value(length) {
            return Reply::OutsideLimits(error);
        }
        let value = [head, tail].concat();
        self.store(key, &value, version, observer);
        Reply::Append { version, length }
    }

    pub(in crate::kv) fn delete(&mut self, key: &[u8]) -> bool {
        let Some(found) = self.find(key) else { return false };
        self.bytes -= key.len() as u64 + found.value.len() as u64;
        self.length -= 1;
        self.tree.remove(key);
        self.let_live(key, None);
        true
    }

    /// Sets the expiry time of an existing key; `None`, the common case, removes its TTL.
    pub(in crate::kv) fn let_live(&mut self, key: &[u8], end: Option<LogTime>) {
        if end.is_some() || !self.ttls.is_empty() {
            self.ttls.set(key, end);
        }
    }

    /// Removes up to `most` expired pairs.
    pub(in crate::kv) fn remove_expired(&mut self, now: LogTime, most: usize, observer: &mut impl Observer) {
        for _ in 0..most {
            let Some((_, key)) = self.ttls.next().filter(|(end, _)| *end <= now).cloned() else { return };
            sometimes!("a key went by itself");
            self.delete(&key);
            observer(&key, Effect::Expired);
        }
    }
}

/// Bulk-loads pairs in ascending key order: fills pages one by one, then builds the tree over them.
#[derive(Default)]
pub(in crate::kv) struct Builder {
    /// Everything except the tree.
    pairs: Pairs,
    /// Finished pages, each with its separator from the page before.
    pages: Vec<(Key, Page)>,
    /// The records of the page being filled.
    filling: Vec<u8>,
    last_key: Vec<u8>,
}

/// Prints counts only.
impl fmt::Debug for Builder {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Builder").field("keys", &self.pairs.length).finish_non_exhaustive()
    }
}

impl Builder {
    pub(in crate::kv) fn length(&self) -> u64 {
        self.pairs.length as u64
    }

    /// Empty before the first pair.
    pub(in crate::kv) fn last_key(&self) -> &[u8] {
        &self.last_key
    }

    /// Adds a pair whose key is after [`Builder::last_key`].
    pub(in crate::kv) fn push(&mut self, pair: StoredPair<'_>) {
        if self.filling.len() + pair.length() > PAGE_BYTES {
            self.end_page();
        }
        pair.put(&mut self.filling);
        self.pairs.length += 1;
        self.pairs.bytes += (pair.key.len() + pair.value.len()) as u64;
        self.last_key.clear();
        self.last_key.extend_from_slice(pair.key);
    }

    fn end_page(&mut self) {
        if !self.filling.is_empty() {
            let page = Page::copy(&self.filling);
            let before = self.pages.last().map_or(&[][..], |(_, page)| page.last_key());
            self.pages.push((separators::between(before, page.first_key()), page));
            self.filling.clear();
        }
    }

    pub(in crate::kv) fn finish(mut self) -> Pairs {
        self.end_page();
        Pairs { tree: Tree::build(self.pages), ..self.pairs }
    }
}
