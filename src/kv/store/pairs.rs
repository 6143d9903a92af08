//! The key-value pairs, and the effect of each command on them.

use std::borrow::Cow;
use std::sync::Arc;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::page::LEAF_PAGE_BYTES_MAX;
use super::tree::PairTree;
use super::ttl::Ttls;
use crate::codec::octets;
use crate::kv::command::Reply;
use crate::kv::command_ref::{CommandRef, MapCommandKind};
use crate::kv::layers::{FoundPair, ReadResult, StorageLayers};
use crate::kv::limits::Limits;
use crate::kv::query::history::{KeyChangeObserver, KeyEffect};
use crate::kv::snapshot::format::StoredPair;

/// A value and its version.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Versioned {
    /// The value, byte for byte.
    #[serde(with = "octets")]
    pub value: Bytes,
    /// Log index of the last change, at least 1.
    pub version: u64,
}

/// After a change has failed to read a table, the pairs are in no defined state.
#[derive(Clone, Debug, Default)]
pub(in crate::kv) struct PairStore {
    /// All pairs; with `layers`, those that have changed since the last freeze.
    pub(in crate::kv) tree: PairTree,
    pub(in crate::kv) layers: Option<StorageLayers>,
    /// Number of pairs.
    pub(in crate::kv) length: usize,
    /// Bytes of all keys and values.
    pub(in crate::kv) bytes: u64,
    /// Holds existing keys only.
    pub(in crate::kv) ttls: Arc<Ttls>,
}

impl PairStore {
    #[inline]
    pub(in crate::kv) fn find(&self, key: &[u8]) -> ReadResult<Option<FoundPair<'_>>> {
        match (self.tree.get(key), &self.layers) {
            (Some((page, pair)), _) => Ok(Some(FoundPair::InTree(page, pair))),
            (None, Some(layers)) => layers.find_below_newest_layer(key),
            (None, None) => Ok(None),
        }
    }

    /// The version of `key`; 0 if it is absent.
    pub(in crate::kv) fn version(&self, key: &[u8]) -> ReadResult<u64> {
        Ok(self.find(key)?.map_or(0, |found| found.version()))
    }

    pub(in crate::kv) fn value(&self, key: &[u8]) -> ReadResult<Option<Cow<'_, [u8]>>> {
        self.find(key)?.map(|found| found.value()).transpose()
    }

    pub(in crate::kv) fn get(&self, key: &[u8]) -> ReadResult<Option<Versioned>> {
        if let Some(page) = self.tree.page_for(key) {
            // The search and the copy would each wait for their cache misses in turn.
            std::hint::black_box(page.prefetch());
            if let Some(found) = page.get(key) {
                return Ok(Some(Versioned { value: page.value(found), version: found.version }));
            }
        }
        let Some(layers) = &self.layers else { return Ok(None) };
        layers.find_below_newest_layer(key)?.map(|found| found.read_versioned()).transpose()
    }

    /// Executes one change for the entry at index `version`.
    pub(in crate::kv) fn execute_command(
        &mut self,
        change: CommandRef<'_>,
        version: u64,
        limits: &Limits,
        observer: &mut impl KeyChangeObserver,
    ) -> ReadResult<Reply> {
        if let Err(error) = change.check(limits) {
            return Ok(Reply::OutsideLimits(error));
        }
        let CommandRef { verb, key, value } = change;
        Ok(match verb {
            MapCommandKind::Put => {
                let has_existed = self.put_and_notify(key, value, version, observer)?;
                self.set_expiry(key, has_existed, None)?;
                Reply::Put { version }
            }
            MapCommandKind::Append => self.append(key, value, version, limits, observer)?,
            MapCommandKind::Delete => Reply::Delete { existed: self.delete_and_notify(key, observer)? },
            MapCommandKind::CompareAndPut { version: expected } => {
                let current = self.version(key)?;
                if current != expected {
                    return Ok(Reply::Mismatch { current });
                }
                let has_existed = self.put_and_notify(key, value, version, observer)?;
                self.set_expiry(key, has_existed, None)?;
                Reply::Swapped { version }
            }
        })
    }

    /// Returns whether the key existed.
    pub(in crate::kv) fn put_and_notify(
        &mut self,
        key: &[u8],
        value: &[u8],
        version: u64,
        observer: &mut impl KeyChangeObserver,
    ) -> ReadResult<bool> {
        let has_existed = self.put(key, value, version)?;
        observer(key, KeyEffect::Stored(value));
        Ok(has_existed)
    }

    /// Returns whether the key existed.
    pub(in crate::kv) fn delete_and_notify(
        &mut self,
        key: &[u8],
        observer: &mut impl KeyChangeObserver,
    ) -> ReadResult<bool> {
        let existed = self.delete(key)?;
        if existed {
            observer(key, KeyEffect::Removed);
        }
        Ok(existed)
    }

    pub(in crate::kv) fn put(&mut self, key: &[u8], value: &[u8], version: u64) -> ReadResult<bool> {
        let pair = StoredPair { key, value, version };
        let replaced = self.tree.put(pair);
        self.count_stored_pair(pair, replaced)
    }

    /// Counts a pair that the tree has stored, in place of a value of its own with the length `replaced`. Returns whether the map
    /// had the key.
    #[inline]
    fn count_stored_pair(&mut self, pair: StoredPair<'_>, mut replaced: Option<usize>) -> ReadResult<bool> {
        if let Some(layers) = &mut self.layers {
            replaced = layers.on_pair_stored(pair, replaced)?;
        }
        self.bytes += pair.value.len() as u64;
        match replaced {
            Some(replaced) => self.bytes -= replaced as u64,
            None => {
                self.bytes += pair.key.len() as u64;
                self.length += 1;
            }
        }
        Ok(replaced.is_some())
    }

    /// Stores pairs without a TTL, whose keys ascend. Pairs that are new to the tree and fill a page go into it together.
    pub(in crate::kv) fn put_ascending(&mut self, pairs: &[(&[u8], &[u8])], version: u64) -> ReadResult<()> {
        let pairs: Vec<_> = pairs.iter().map(|&(key, value)| StoredPair { key, value, version }).collect();
        // `pairs[next..end]` are the next pairs that fit into a page, and have `bytes`.
        let mut next = 0;
        let mut end = 0;
        let mut bytes = 0;
        while let Some(first) = pairs.get(next) {
            while let Some(pair) = pairs
                .get(end)
                .filter(|pair| end == next || bytes + pair.record_bytes() <= LEAF_PAGE_BYTES_MAX)
            {
                end += 1;
                bytes += pair.record_bytes();
            }
            let page = &pairs[next..end];
            if self.tree.try_insert_page(page) {
                for pair in page {
                    let has_existed = self.count_stored_pair(*pair, None)?;
                    self.set_expiry(pair.key, has_existed, None)?;
                }
                next = end;
                bytes = 0;
            } else {
                let has_existed = self.put(first.key, first.value, version)?;
                self.set_expiry(first.key, has_existed, None)?;
                next += 1;
                bytes -= first.record_bytes();
            }
        }
        Ok(())
    }

    fn append(
        &mut self,
        key: &[u8],
        tail: &[u8],
        version: u64,
        limits: &Limits,
        observer: &mut impl KeyChangeObserver,
    ) -> ReadResult<Reply> {
        let head = self.value(key)?.unwrap_or_default();
        let length = head.len() as u64 + tail.len() as u64;
        if let Err(error) = limits.check_value(length) {
            return Ok(Reply::OutsideLimits(error));
        }
        let value = [&head, tail].concat();
        self.put_and_notify(key, &value, version, observer)?;
        Ok(Reply::Append { version, length })
    }

    pub(in crate::kv) fn delete(&mut self, key: &[u8]) -> ReadResult<bool> {
        let has_existed = self.remove_pair(key)?;
        self.set_expiry(key, has_existed, None).map(|()| has_existed)
    }

    /// As [`delete`](Self::delete), and leaves the key's TTL to the caller.
    pub(super) fn remove_pair(&mut self, key: &[u8]) -> ReadResult<bool> {
        let Some(found) = self.find(key)? else { return Ok(false) };
        let length = found.value_length();
        let is_in_table = found.is_in_table();
        if let Some(layers) = self.layers.as_mut()
            && is_in_table
        {
            layers.count_lookup();
        }
        self.remove_existing_pair(key, length, !is_in_table);
        Ok(true)
    }

    /// Removes a pair whose value has `length`, without a lookup in a table.
    pub(in crate::kv) fn remove_existing_pair(&mut self, key: &[u8], length: usize, may_be_in_tree: bool) {
        self.bytes -= (key.len() + length) as u64;
        self.length -= 1;
        let is_in_tree = may_be_in_tree && (self.layers.is_none() || self.tree.get(key).is_some());
        if is_in_tree {
            self.tree.remove(key);
        }
        if let Some(layers) = &mut self.layers {
            layers.on_pair_removed(key, is_in_tree.then_some(length));
        }
    }
}
