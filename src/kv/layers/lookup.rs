//! One key through the layers, and what a write leaves in the newest.

use std::borrow::Cow;

use raftmap_storage::table::{self, DiskWaitPolicy, KeySpace, Table};

use super::{ReadResult, StorageLayers};
use crate::kv::snapshot::format::StoredPair;
use crate::kv::store::footprint::PAIR_FOOTPRINT_BYTES;
use crate::kv::store::page::LeafPage;
use crate::kv::store::pairs::Versioned;
use crate::kv::store::tree::PairTree;

/// So many keys that a clear has passed cost a restart as much as one lookup.
pub(super) const CLEARED_KEYS_PER_LOOKUP: u64 = 16;

/// A pair in some layer. Its value is read only when it is needed.
pub(in crate::kv) enum FoundPair<'a> {
    InTree(&'a LeafPage, StoredPair<'a>),
    InTable(&'a Table, table::FoundRecord, DiskWaitPolicy),
}

impl<'a> FoundPair<'a> {
    pub(in crate::kv) fn version(&self) -> u64 {
        match self {
            Self::InTree(_, pair) => pair.version,
            Self::InTable(_, found, _) => found.version,
        }
    }

    pub(in crate::kv) fn is_in_table(&self) -> bool {
        matches!(self, Self::InTable(..))
    }

    pub(in crate::kv) fn value_length(&self) -> usize {
        match self {
            Self::InTree(_, pair) => pair.value.len(),
            Self::InTable(_, found, _) => found.value_length(),
        }
    }

    pub(in crate::kv) fn value(&self) -> ReadResult<Cow<'a, [u8]>> {
        match self {
            Self::InTree(_, pair) => Ok(pair.value.into()),
            Self::InTable(table, found, access) => Ok(Vec::from(table.value(found, *access)?).into()),
        }
    }

    pub(in crate::kv) fn read_versioned(&self) -> ReadResult<Versioned> {
        let value = match self {
            Self::InTree(page, pair) => page.value(*pair),
            Self::InTable(table, found, access) => table.value(found, *access)?,
        };
        Ok(Versioned { value, version: self.version() })
    }
}

impl StorageLayers {
    /// The pair of a key that has none in the newest layer.
    pub(in crate::kv) fn find_below_newest_layer(&self, key: &[u8]) -> ReadResult<Option<FoundPair<'_>>> {
        self.find_below(KeySpace::Pairs, &self.tombstones, key)
    }

    /// The same in any key space, whose newest layer has these `tombstones`.
    pub(in crate::kv) fn find_below(
        &self,
        space: KeySpace,
        tombstones: &PairTree,
        key: &[u8],
    ) -> ReadResult<Option<FoundPair<'_>>> {
        if *key > *self.older.last_key || tombstones.get(key).is_some() {
            return Ok(None);
        }
        if let Some(frozen) = &self.older.frozen {
            if let Some((page, pair)) = frozen.tree(space.records()).get(key) {
                return Ok(Some(FoundPair::InTree(page, pair)));
            }
            if frozen.tree(space.tombstones()).get(key).is_some() {
                return Ok(None);
            }
        }
        // Tombstones matter only above a pair, so a new key costs one filter a table.
        for (at, table) in self.older.tables.iter().enumerate().rev() {
            let Some(found) = table.get(space.records(), key, self.access)? else { continue };
            for newer in &self.older.tables[at + 1..] {
                if newer.get(space.tombstones(), key, self.access)?.is_some() {
                    return Ok(None);
                }
            }
            return Ok(Some(FoundPair::InTable(table, found, self.access)));
        }
        Ok(None)
    }

    /// The tree has stored `pair`, in place of a value of its own with the length `replaced`. Returns the length of the value
    /// that the map had.
    pub(in crate::kv) fn on_pair_stored(
        &mut self,
        pair: StoredPair<'_>,
        replaced: Option<usize>,
    ) -> ReadResult<Option<usize>> {
        self.tree_bytes += table_record_bytes(pair.key, pair.value.len());
        if let Some(length) = replaced {
            self.tree_bytes -= table_record_bytes(pair.key, length);
            return Ok(replaced);
        }
        if self.tombstones.get(pair.key).is_some() {
            self.tombstones.remove(pair.key);
            self.tree_bytes -= table_record_bytes(pair.key, 0);
            return Ok(None);
        }
        let found =
            self.find_below_newest_layer(pair.key)?.map(|found| (found.value_length(), found.is_in_table()));
        if found.is_some_and(|(_, is_in_table)| is_in_table) {
            self.count_lookup();
        }
        Ok(found.map(|(length, _)| length))
    }

    /// A write has found a key in a table.
    pub(in crate::kv) fn count_lookup(&mut self) {
        self.replay_cost += CLEARED_KEYS_PER_LOOKUP;
    }

    /// The pair of `key` is removed. `in_tree` is the length of its value, if the tree had it.
    ///
    /// There is a tombstone even if no older layer has the key: another member's table may, and that member may catch up from this
    /// one's changes.
    pub(in crate::kv) fn on_pair_removed(&mut self, key: &[u8], in_tree: Option<usize>) {
        match in_tree {
            Some(length) => self.tree_bytes -= table_record_bytes(key, length),
            None => self.replay_cost += 1,
        }
        self.tombstones.put(StoredPair { key, value: &[], version: self.index });
        self.tree_bytes += table_record_bytes(key, 0);
    }
}

fn table_record_bytes(key: &[u8], value_length: usize) -> u64 {
    (key.len() + value_length) as u64 + PAIR_FOOTPRINT_BYTES
}
