//! The *resident copy*: all records of a map with tables, kept in memory as a cache of its layers.
//!
//! Tables let a map open at once, but a read from them takes three times as long as a read from a tree. So a map that
//! fits in memory and is used for long gets a copy of its live records, with one tree for each key space. While the
//! copy exists, every read uses only the copy, and every write changes both the copy and the newest layer. The layers
//! are flushed and merged as always, so the copy takes no part in recovery, and may be dropped at any moment.
//!
//! # Loading
//!
//! A background job builds the copy from a clone of the map, while the map goes on taking writes. Each record and each
//! tombstone has the log index of its change as its version, so a copy can catch up by taking the newer ones.
//!
//! For example, a job loads the map as of index 100. When it ends, the map has reached 180, and has flushed the changes
//! up to 150 to a table. A second job takes the changes after 100 from that table and from memory. When it ends, the
//! map is at 185, and [`StateMachine::adopt_resident_copy`] takes the last five changes from the newest layer.
//!
//! # When a copy pays
//!
//! The caller grants the map a number of reads from its tables, the *allowance*, and loads the copy once that is spent.
//! All clones of the map draw on the same allowance, because most reads run on clones.

use raftmap_storage::table::{KeySpace, MergedTableView, ReadAllowance, TablePart, TableRecord};

use super::{ReadResult, StorageLayers};
use crate::kv::machine::StateMachine;
use crate::kv::snapshot::format::StoredPair;
use crate::kv::store::builder::PairStoreBuilder;
use crate::kv::store::pairs::PairStore;
use crate::kv::store::tree::PairTree;

/// The live records of each key space, indexed by [`KeySpace`].
#[derive(Clone, Debug, Default)]
pub(in crate::kv) struct ResidentTrees([PairTree; KeySpace::ALL.len()]);

/// A resident copy that does not belong to a map, because it is being loaded or has been dropped.
#[derive(Debug, Default)]
pub struct ResidentCopy {
    trees: ResidentTrees,
    /// The copy has the effects of all entries up to this log index.
    index: u64,
}

impl ResidentTrees {
    #[inline]
    pub(in crate::kv) fn tree(&self, space: KeySpace) -> &PairTree {
        &self.0[space as usize]
    }

    #[inline]
    pub(in crate::kv) fn tree_mut(&mut self, space: KeySpace) -> &mut PairTree {
        &mut self.0[space as usize]
    }

    /// Stores a record of `part`, or removes the key if the record is a tombstone.
    fn apply(&mut self, part: TablePart, record: StoredPair<'_>) {
        let tree = self.tree_mut(part.space());
        if part.is_tombstones() {
            tree.remove(record.key);
        } else {
            tree.put(record);
        }
    }
}

impl ResidentCopy {
    /// Takes the changes of `tables` that the copy lacks. Returns `false` if it was cancelled.
    fn take_from_tables(
        &mut self,
        tables: &MergedTableView,
        is_cancelled: impl Fn() -> bool,
    ) -> ReadResult<bool> {
        self.index = tables.name().through;

        let has_only_changes = tables.name().after > 0;
        if has_only_changes {
            sometimes!("a resident copy caught up from tables");
            return tables.for_each(is_cancelled, |record| {
                self.trees.apply(record.part, stored_pair(record));
                Ok(())
            });
        }

        // The view has the whole map, in key order and without tombstones. It also has that if the copy is so far
        // behind that a merge has dropped the tombstones that it would need.
        self.trees = ResidentTrees::default();
        let mut builders = KeySpace::ALL.map(|_| PairStoreBuilder::default());
        let is_complete = tables.for_each(is_cancelled, |record| {
            builders[record.part.space() as usize].push(stored_pair(record));
            Ok(())
        })?;
        self.trees = ResidentTrees(builders.map(|builder| builder.finish().tree));
        Ok(is_complete)
    }

    /// Takes the changes that the copy lacks from the frozen tree and the newest layer of `store`. The copy must have
    /// everything that is in the tables.
    fn take_from_memory(&mut self, store: &PairStore, layers: &StorageLayers) {
        let mut after = layers.older.tables.last().map_or(0, |table| table.name().through);
        if let Some(frozen) = &layers.older.frozen {
            self.take_from_layer(frozen.trees.each_ref(), after, frozen.name.through);
            after = frozen.name.through;
        }

        let expiries = &store.ttls.expiries;
        let queue = &store.ttls.queue;
        let newest = [
            &store.tree,
            &layers.tombstones,
            &expiries.records,
            &expiries.tombstones,
            &queue.records,
            &queue.tombstones,
        ];
        self.take_from_layer(newest, after, layers.index);
    }

    /// Takes the changes that the copy lacks from one layer, which has those above the index `after` and up to
    /// `through`. `trees` are indexed by [`TablePart`].
    fn take_from_layer(&mut self, trees: [&PairTree; TablePart::ALL.len()], after: u64, through: u64) {
        // A TTL that was set before TTLs went into tables has the version 0, so versions are compared only if needed.
        let lacks_all = self.index <= after;
        if !lacks_all && self.index >= through {
            return;
        }

        for (part, tree) in TablePart::ALL.into_iter().zip(trees) {
            for (_, record) in tree.ascending(&[]) {
                if lacks_all || record.version > self.index {
                    self.trees.apply(part, record);
                }
            }
        }
        self.index = through;
    }
}

fn stored_pair(TableRecord { key, value, version, .. }: TableRecord<'_>) -> StoredPair<'_> {
    StoredPair { key, value, version }
}

impl PairStore {
    /// Returns the resident copy, if the map has one.
    #[inline]
    pub(in crate::kv) fn resident(&self) -> Option<&ResidentTrees> {
        self.layers.as_ref()?.resident.as_ref()
    }

    /// Returns the tree in which a read of pairs begins. It has all pairs, unless [`layered_pairs`](Self::layered_pairs)
    /// returns some layers.
    #[inline]
    pub(in crate::kv) fn first_tree(&self) -> &PairTree {
        self.resident().map_or(&self.tree, |resident| resident.tree(KeySpace::Pairs))
    }

    /// Returns the [first tree](Self::first_tree) for a change of its bookkeeping.
    pub(in crate::kv) fn first_tree_mut(&mut self) -> &mut PairTree {
        match self.layers.as_mut().and_then(|layers| layers.resident.as_mut()) {
            Some(resident) => resident.tree_mut(KeySpace::Pairs),
            None => &mut self.tree,
        }
    }

    /// Returns the layers that a read needs after the [first tree](Self::first_tree), if any.
    #[inline]
    pub(in crate::kv) fn layers_to_read(&self) -> Option<&StorageLayers> {
        self.layers.as_ref().filter(|layers| layers.resident.is_none())
    }
}

impl StateMachine {
    /// Returns whether the map has tables and a resident copy of them. No read or write then needs the disk.
    #[inline]
    pub fn has_resident_copy(&self) -> bool {
        self.pairs.resident().is_some()
    }

    /// Returns whether this map could have a resident copy: it has written a table, and its TTLs go into tables.
    pub fn can_load_resident_copy(&self) -> bool {
        !self.tables().is_empty()
    }

    /// Returns whether every pair that was stored since the last freeze sorts after all older pairs.
    pub fn has_only_appended_since_freeze(&self) -> bool {
        let Some(layers) = &self.pairs.layers else { return false };
        self.pairs.tree.ascending(&[]).next().is_some_and(|(_, first)| *first.key > *layers.older.last_key)
    }

    /// Grants this map and its clones a new allowance of so many reads from the tables.
    pub fn allow_table_reads(&mut self, reads: u64) {
        if let Some(layers) = &self.pairs.layers {
            layers.allowance.grant(reads);
        }
    }

    /// Returns whether the reads from the tables have spent the allowance.
    #[inline]
    pub fn has_spent_table_reads(&self) -> bool {
        self.pairs.layers.as_ref().is_some_and(|layers| layers.allowance.is_spent())
    }

    /// Freezes a map in memory like [`freeze`](Self::freeze), and keeps its records as the resident copy.
    pub fn freeze_keeping_resident(&mut self) {
        let PairStore { tree, ttls, .. } = &self.pairs;
        let trees = ResidentTrees([tree, &ttls.expiries.records, &ttls.queue.records].map(PairTree::clone));

        self.freeze();
        if let Some(layers) = &mut self.pairs.layers {
            layers.resident = Some(trees);
        }
    }

    /// Brings `copy` up to this map's state, and waits for the disk. `copy` is empty, or holds an earlier state of this
    /// map, which [can load a copy](Self::can_load_resident_copy). Returns `None` once `is_cancelled` returns `true`.
    ///
    /// # Errors
    /// A table cannot be read.
    pub fn load_resident_copy(
        &self,
        mut copy: ResidentCopy,
        is_cancelled: impl Fn() -> bool,
    ) -> ReadResult<Option<ResidentCopy>> {
        let Some(layers) = &self.pairs.layers else { return Ok(None) };

        if let Some(tables) = MergedTableView::changes_since(self.tables(), copy.index) {
            let is_complete = copy.take_from_tables(&tables, is_cancelled)?;
            if !is_complete {
                return Ok(None);
            }
        }

        copy.take_from_memory(&self.pairs, layers);
        Ok(Some(copy))
    }

    /// Returns whether `copy` lacks no entry that this map has applied.
    pub fn is_copy_current(&self, copy: &ResidentCopy) -> bool {
        copy.index == self.applied_index().0
    }

    /// Returns whether all changes that `copy` lacks are still in memory.
    pub fn can_adopt_resident_copy(&self, copy: &ResidentCopy) -> bool {
        self.tables().last().is_some_and(|newest| newest.name().through <= copy.index)
    }

    /// Makes `copy` this map's resident copy, without reading the disk. The caller must have checked
    /// [`can_adopt_resident_copy`](Self::can_adopt_resident_copy).
    pub fn adopt_resident_copy(&mut self, mut copy: ResidentCopy) {
        let Some(layers) = &self.pairs.layers else { return };
        copy.take_from_memory(&self.pairs, layers);

        // Later read snapshots hold the copy, so the running total of the memory that they retain continues there.
        copy.trees.tree_mut(KeySpace::Pairs).retained = self.pairs.tree.retained.clone();
        if let Some(layers) = &mut self.pairs.layers {
            layers.resident = Some(copy.trees);
        }
    }

    /// Removes the resident copy, if there is one, so that reads use the layers again.
    pub fn take_resident_copy(&mut self) -> Option<ResidentCopy> {
        let trees = self.pairs.layers.as_mut()?.resident.take()?;

        // A read snapshot may keep the whole copy alive.
        self.pairs.tree.retained = trees.tree(KeySpace::Pairs).retained.clone();
        self.pairs.tree.retained.bytes += self.footprint();
        Some(ResidentCopy { trees, index: self.applied_index().0 })
    }

    /// Returns this map for a reader that holds it for long, such as a snapshot. The result reads the layers, because
    /// each write would otherwise have to copy a page of the resident copy. Its reads spend no allowance.
    #[must_use]
    pub fn without_resident_copy(mut self) -> Self {
        if let Some(layers) = &mut self.pairs.layers {
            layers.resident = None;
            layers.allowance = ReadAllowance::default();
        }
        self
    }
}
