//! The key-value pairs of the map, and the effect of each command on them.
//!
//! [`PairStore`] hides where a pair lives. A small map keeps all pairs in one in-memory tree. A map with
//! [tables](crate::kv::layers) keeps only recent changes in that tree, above older layers. Any access may then fail to
//! read a table, which is why most methods return a [`ReadResult`].
//!
//! Every write keeps three more things in step with the pairs: the exact counts of pairs and bytes, the key's TTL, and
//! the caller's *observer*, a callback that learns of each changed key. A stored key gets the log index of the writing
//! entry as its *version*.
//!
//! Other modules extend [`PairStore`] with scans, transactions and expiry.

use std::borrow::Cow;
use std::sync::Arc;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::footprint::pair_footprint;
use super::page::LEAF_PAGE_BYTES_MAX;
use super::tree::PairTree;
use super::ttl::Ttls;
use crate::codec::octets;
use crate::kv::command::Reply;
use crate::kv::command_ref::{CommandRef, MapCommandKind};
use crate::kv::disposable::Rank;
use crate::kv::internal::InternalCounts;
use crate::kv::layers::{FoundPair, ReadResult, StorageLayers};
use crate::kv::limits::Limits;
use crate::kv::overdue::HiddenKeys;
use crate::kv::query::history::{KeyChangeObserver, KeyEffect};
use crate::kv::snapshot::format::StoredPair;

/// A value and its version.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Versioned {
    /// The value, byte for byte.
    #[serde(with = "octets")]
    pub value: Bytes,
    /// The log index of the key's last change, at least 1.
    pub version: u64,
}

/// The pairs of a map and their TTLs. Clones share their data copy-on-write.
///
/// If a write fails to read a table, the store is left in an undefined state and must be discarded.
#[derive(Clone, Debug, Default)]
pub(in crate::kv) struct PairStore {
    /// All pairs of a map in memory. With `layers`, only the pairs that have changed since the last flush began.
    pub(in crate::kv) tree: PairTree,
    /// The older layers, or `None` if the map fits in memory.
    pub(in crate::kv) layers: Option<StorageLayers>,
    /// The number of pairs, in all layers.
    pub(in crate::kv) length: usize,
    /// How many of those pairs are [internal](crate::kv::internal).
    pub(in crate::kv) internal: InternalCounts,
    /// The total length of all keys and values, in all layers.
    pub(in crate::kv) bytes: u64,
    /// The TTLs. Only a key that exists has a TTL.
    pub(in crate::kv) ttls: Arc<Ttls>,
    /// The bytes of the disposable pairs of each rank that were stored since the map was loaded. This is not replicated state.
    pub(in crate::kv) disposable_bytes_stored: [u64; Rank::ALL.len()],
    /// The expired keys that reads treat as absent. This is not replicated state.
    pub(in crate::kv) hidden: Option<HiddenKeys>,
}

impl PairStore {
    /// Locates the pair of `key` without reading its value. Returns `None` if the key is absent.
    #[inline]
    pub(in crate::kv) fn find(&self, key: &[u8]) -> ReadResult<Option<FoundPair<'_>>> {
        if self.is_hidden(key)? {
            return Ok(None);
        }

        match (self.first_tree().get(key), self.layers_to_read()) {
            (Some((page, pair)), _) => Ok(Some(FoundPair::Tree(page, pair))),
            (None, Some(layers)) => layers.find_below_newest_layer(key),
            (None, None) => Ok(None),
        }
    }

    /// Returns the version of `key`, or 0 if the key is absent.
    pub(in crate::kv) fn version(&self, key: &[u8]) -> ReadResult<u64> {
        Ok(self.find(key)?.map_or(0, |found| found.version()))
    }

    /// Returns the value of `key`, which is borrowed if it is in memory.
    pub(in crate::kv) fn value(&self, key: &[u8]) -> ReadResult<Option<Cow<'_, [u8]>>> {
        self.find(key)?.map(|found| found.value()).transpose()
    }

    /// Returns the value and the version of `key`, in a form that outlives the store.
    pub(in crate::kv) fn get(&self, key: &[u8]) -> ReadResult<Option<Versioned>> {
        if self.is_hidden(key)? {
            return Ok(None);
        }

        if let Some(page) = self.first_tree().page_for(key) {
            // Load the whole page at once. Otherwise the search and the copy would wait for each cache miss in turn.
            std::hint::black_box(page.prefetch());
            if let Some(found) = page.get(key) {
                return Ok(Some(Versioned { value: page.value(found), version: found.version }));
            }
        }

        let Some(layers) = self.layers_to_read() else { return Ok(None) };
        let Some(found) = layers.find_below_newest_layer(key)? else { return Ok(None) };
        found.read_versioned().map(Some)
    }

    /// Executes a command for the entry at index `version`. A put removes the key's TTL, but an append keeps it.
    pub(in crate::kv) fn execute_command(
        &mut self,
        command: CommandRef<'_>,
        version: u64,
        limits: &Limits,
        observer: &mut impl KeyChangeObserver,
    ) -> ReadResult<Reply> {
        if let Err(error) = command.check(limits) {
            return Ok(Reply::OutsideLimits(error));
        }

        let CommandRef { verb, key, value } = command;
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

    /// Stores a pair and tells `observer`, leaving the key's TTL as it is. Returns whether the key existed.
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

    /// Removes a pair and its TTL, and tells `observer` if the key existed. Returns whether it existed.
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

    /// Stores a pair, leaving the key's TTL as it is. Returns whether the key existed.
    pub(in crate::kv) fn put(&mut self, key: &[u8], value: &[u8], version: u64) -> ReadResult<bool> {
        let pair = StoredPair { key, value, version };
        let replaced = self.tree.put(pair);
        self.count_stored_pair(pair, replaced)
    }

    /// Updates the counts for a pair that was just stored in the tree. `replaced` is the length of the value that the
    /// tree held for the key, if any. Returns whether the key existed in any layer.
    #[inline]
    fn count_stored_pair(&mut self, pair: StoredPair<'_>, mut replaced: Option<usize>) -> ReadResult<bool> {
        // If the tree did not have the key, an older layer may.
        if let Some(layers) = &mut self.layers {
            replaced = layers.on_pair_stored(pair, replaced)?;
        }

        if let Some(rank) = Rank::of(pair.key, pair.value) {
            self.disposable_bytes_stored[rank as usize] += pair_footprint(pair.key, pair.value);
        }

        self.bytes += pair.value.len() as u64;
        match replaced {
            Some(replaced) => self.bytes -= replaced as u64,
            None => {
                self.bytes += pair.key.len() as u64;
                self.length += 1;
                self.internal.add(pair.key, 1);
            }
        }

        Ok(replaced.is_some())
    }

    /// Stores keys and values that are in ascending key order, and removes their TTLs. Where possible, inserts a whole
    /// page (a leaf of the tree) at a time.
    pub(in crate::kv) fn put_ascending(&mut self, pairs: &[(&[u8], &[u8])], version: u64) -> ReadResult<()> {
        let pairs: Vec<_> = pairs.iter().map(|&(key, value)| StoredPair { key, value, version }).collect();
        // Slide a window over the pairs, which holds the next pairs that fit into one page.
        let mut window_start = 0;
        let mut window_end = 0;
        let mut window_bytes = 0;
        while let Some(first) = pairs.get(window_start) {
            // Extend the window. It always takes its first pair, however long that is.
            while let Some(pair) = pairs.get(window_end)
                && (window_end == window_start || window_bytes + pair.record_bytes() <= LEAF_PAGE_BYTES_MAX)
            {
                window_end += 1;
                window_bytes += pair.record_bytes();
            }

            // Insert the window as a page. The tree refuses that if, for example, an existing key lies among the new
            // keys. Then insert only the first pair, and try again with the window moved on.
            let page = &pairs[window_start..window_end];
            let is_inserted = self.tree.try_insert_page(page);
            if is_inserted {
                for pair in page {
                    let has_existed = self.count_stored_pair(*pair, None)?;
                    self.set_expiry(pair.key, has_existed, None)?;
                }
                window_start = window_end;
                window_bytes = 0;
            } else {
                let has_existed = self.put(first.key, first.value, version)?;
                self.set_expiry(first.key, has_existed, None)?;
                window_start += 1;
                window_bytes -= first.record_bytes();
            }
        }

        Ok(())
    }

    /// Appends `tail` to the value of `key`, unless the result would be too long. An absent key counts as empty.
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

    /// Removes a pair and its TTL. Returns whether the key existed.
    pub(in crate::kv) fn delete(&mut self, key: &[u8]) -> ReadResult<bool> {
        let has_existed = self.remove_pair(key)?;
        self.set_expiry(key, has_existed, None)?;
        Ok(has_existed)
    }

    /// Removes a pair, and leaves its TTL for the caller to remove. Returns whether the key existed.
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

    /// Removes a pair that is known to exist with a value of `length` bytes, without reading any table.
    /// `may_be_in_tree` is `false` if the caller found the pair in a table, which saves a search of the tree.
    pub(in crate::kv) fn remove_existing_pair(&mut self, key: &[u8], length: usize, may_be_in_tree: bool) {
        self.bytes -= (key.len() + length) as u64;
        self.length -= 1;
        self.internal.add(key, -1);

        // With layers, a pair in memory may be in the *frozen* tree instead: the previous tree, which is being written
        // to a table and never changes.
        let is_in_tree = may_be_in_tree && (self.layers.is_none() || self.tree.get(key).is_some());
        if is_in_tree {
            self.tree.remove(key);
        }

        // A *tombstone*, the record of a removal, hides the key in the older layers.
        if let Some(layers) = &mut self.layers {
            layers.on_pair_removed(key, is_in_tree.then_some(length));
        }
    }
}
