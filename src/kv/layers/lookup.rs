//! Looks up a single key in the LSM layers, and updates the newest layer's tombstones and counters as keys are written.
//!
//! The layers are the active tree, which takes all writes, a frozen tree that is being flushed, and the tables on disk.
//! A lookup asks them from newest to oldest, and stops at the first that has either the key or a
//! [tombstone](crate::kv::layers). The caller has already searched the active tree's pairs.
//!
//! A write changes only the active tree. It must still look the key up in the older layers, because the map tracks its
//! exact number of pairs and bytes. Each write also updates two counters, by which the node decides when to flush the
//! active tree:
//!
//! - `tree_bytes` is the memory of the active tree's pairs and tombstones.
//! - `replay_cost` estimates the table reads that a restart would repeat, as it rebuilds the active tree from the log.
//!
//! A layer has three [key spaces](crate::kv::layers). Each has its own records and tombstones.

use std::borrow::Cow;

use bytes::Bytes;
use raftmap_storage::table::{self, DiskWaitPolicy, KeySpace, Table, TableSearch};

use super::{ReadResult, StorageLayers};
use crate::kv::snapshot::format::StoredPair;
use crate::kv::store::footprint::PAIR_FOOTPRINT_BYTES;
use crate::kv::store::page::LeafPage;
use crate::kv::store::pairs::Versioned;
use crate::kv::store::tree::PairTree;

/// What one table lookup adds to `replay_cost`. A key that is removed from an older layer adds only 1, because a step
/// that clears a range reads its keys sequentially.
pub(super) const CLEARED_KEYS_PER_LOOKUP: u64 = 16;

/// A pair that a lookup has found in some layer. Its value is read only when it is needed.
pub(in crate::kv) enum FoundPair<'a> {
    /// The pair is in memory, in this page of the active tree, the frozen tree or the resident copy.
    Tree(&'a LeafPage, StoredPair<'a>),
    /// The pair is in a guest's view, with this value and version.
    View(&'a [u8], u64),
    /// The pair is in this table. The policy says whether reading the value may wait for the disk.
    Table(&'a Table, table::FoundRecord, DiskWaitPolicy),
}

impl<'a> FoundPair<'a> {
    pub(in crate::kv) fn version(&self) -> u64 {
        match self {
            Self::Tree(_, pair) => pair.version,
            Self::View(_, version) => *version,
            Self::Table(_, found, _) => found.version,
        }
    }

    pub(in crate::kv) fn is_in_table(&self) -> bool {
        matches!(self, Self::Table(..))
    }

    /// Returns the length of the value in bytes, without reading the value.
    pub(in crate::kv) fn value_length(&self) -> usize {
        match self {
            Self::Tree(_, pair) => pair.value.len(),
            Self::View(value, _) => value.len(),
            Self::Table(_, found, _) => found.value_length(),
        }
    }

    /// Returns the value: borrowed from a tree, or copied from a table.
    pub(in crate::kv) fn value(&self) -> ReadResult<Cow<'a, [u8]>> {
        match self {
            Self::Tree(_, pair) => Ok(pair.value.into()),
            Self::View(value, _) => Ok((*value).into()),
            Self::Table(table, found, access) => Ok(Vec::from(table.value(found, *access)?).into()),
        }
    }

    /// Returns the value and its version, in a form that outlives the map.
    pub(in crate::kv) fn read_versioned(&self) -> ReadResult<Versioned> {
        let value = match self {
            Self::Tree(page, pair) => page.value(*pair),
            Self::View(value, _) => Bytes::copy_from_slice(value),
            Self::Table(table, found, access) => table.value(found, *access)?,
        };
        Ok(Versioned { value, version: self.version() })
    }
}

impl StorageLayers {
    /// Looks up a key that has no pair in the active tree.
    pub(in crate::kv) fn find_below_newest_layer(&self, key: &[u8]) -> ReadResult<Option<FoundPair<'_>>> {
        if let Some(record) = self.find_in_view(key)? {
            return Ok(record.value.map(|value| FoundPair::View(value, record.version)));
        }
        self.find_below(KeySpace::Pairs, &self.tombstones, key)
    }

    /// Looks up a key of any key space (the pairs, or their TTLs) that has no record in the newest layer. `tombstones`
    /// are the newest layer's tombstones for that key space.
    pub(in crate::kv) fn find_below(
        &self,
        space: KeySpace,
        tombstones: &PairTree,
        key: &[u8],
    ) -> ReadResult<Option<FoundPair<'_>>> {
        if let Some(resident) = &self.resident {
            return Ok(resident.tree(space).get(key).map(|(page, pair)| FoundPair::Tree(page, pair)));
        }

        // The key is above everything in the older layers, or the newest layer has removed it.
        if *key > *self.older.last_key || tombstones.get(key).is_some() {
            return Ok(None);
        }

        if let Some(frozen) = &self.older.frozen {
            if let Some((page, pair)) = frozen.tree(space.records()).get(key) {
                return Ok(Some(FoundPair::Tree(page, pair)));
            }
            if frozen.tree(space.tombstones()).get(key).is_some() {
                return Ok(None);
            }
        }

        // Find the newest table with a record, and only then ask the newer tables for a tombstone. An absent key thus
        // costs one Bloom filter per table instead of two.
        self.allowance.spend();
        let tables = &self.older.tables;
        let new_search = TableSearch::default();
        let search = self.older.searches.get(space, key).unwrap_or(&new_search);
        let newest = match search.find_newest(tables, space.records(), key, self.access) {
            Err(error) if error.is_damage() && self.is_removed_above_damage(space, key)? => None,
            newest => newest?,
        };
        let Some((position, found)) = newest else { return Ok(None) };

        for newer in &tables[position + 1..] {
            if newer.get(space.tombstones(), key, self.access)?.is_some() {
                return Ok(None);
            }
        }
        Ok(Some(FoundPair::Table(&tables[position], found, self.access)))
    }

    /// Returns whether a table that is newer than the damaged record of `key` has a tombstone for it.
    #[cold]
    fn is_removed_above_damage(&self, space: KeySpace, key: &[u8]) -> ReadResult<bool> {
        for table in self.older.tables.iter().rev() {
            if table.get(space.tombstones(), key, self.access)?.is_some() {
                return Ok(true);
            }
            if table.get(space.records(), key, self.access)?.is_some() {
                break;
            }
        }
        Ok(false)
    }

    /// Accounts for a pair that was just stored in the active tree. `replaced` is the length of the value that the
    /// active tree held for the key, if any.
    ///
    /// Returns the length of the key's previous value in any layer, or `None` if the key is new to the map.
    pub(in crate::kv) fn on_pair_stored(
        &mut self,
        pair: StoredPair<'_>,
        replaced: Option<usize>,
    ) -> ReadResult<Option<usize>> {
        self.tree_bytes += layer_memory_bytes(pair.key, pair.value.len());
        let resident = self.resident.as_mut().map(|resident| resident.tree_mut(KeySpace::Pairs).put(pair));

        // The active tree held the previous value.
        if let Some(length) = replaced {
            self.tree_bytes -= layer_memory_bytes(pair.key, length);
            return Ok(replaced);
        }

        // The key was removed since the last freeze, which hides any value in the older layers.
        if self.tombstones.get(pair.key).is_some() {
            self.tombstones.remove(pair.key);
            self.tree_bytes -= layer_memory_bytes(pair.key, 0);
            return Ok(None);
        }

        // Otherwise an older layer may hold the previous value. The resident copy has told that already, but a restart
        // would have to look it up.
        if let Some(previous) = resident {
            if previous.is_some() {
                self.count_lookup();
            }
            return Ok(previous);
        }
        let Some(found) = self.find_below_newest_layer(pair.key)? else { return Ok(None) };
        let length = found.value_length();
        if found.is_in_table() {
            self.count_lookup();
        }
        Ok(Some(length))
    }

    /// Adds to `replay_cost` that a write has found its key in a table. A restart would repeat that lookup.
    pub(in crate::kv) fn count_lookup(&mut self) {
        self.replay_cost += CLEARED_KEYS_PER_LOOKUP;
    }

    /// Leaves a tombstone for a removed pair. `active_value_length` is the length of the value if the active tree held
    /// the pair, and `None` if an older layer held it.
    ///
    /// The tombstone is needed even if no older layer has the key. Another member's tables may have the key, and that
    /// member may catch up from this member's changes.
    pub(in crate::kv) fn on_pair_removed(&mut self, key: &[u8], active_value_length: Option<usize>) {
        match active_value_length {
            Some(length) => self.tree_bytes -= layer_memory_bytes(key, length),
            None if self.resident.is_some() => self.count_lookup(),
            None => self.replay_cost += 1,
        }
        if let Some(resident) = &mut self.resident {
            resident.tree_mut(KeySpace::Pairs).remove(key);
        }

        // A tombstone's version is the index of the current entry.
        self.tombstones.put(StoredPair { key, value: &[], version: self.index });
        self.tree_bytes += layer_memory_bytes(key, 0);
    }
}

/// Returns the memory in bytes that is charged for a pair or a tombstone in the newest layer.
fn layer_memory_bytes(key: &[u8], value_length: usize) -> u64 {
    (key.len() + value_length) as u64 + PAIR_FOOTPRINT_BYTES
}
