//! Joins all layers of a map into one table, for a disk that has no space for the tombstones in memory.
//!
//! An ordinary flush writes the frozen tree as one more table. A *merging flush* writes the live records of that tree
//! and of all tables, and so needs only as much space as the map has left.

use raftmap_storage::table::{
    KeySpace, MergedTableView, Table, TableName, TablePart, TableRecord, TombstonePolicy,
};

use super::{FrozenTree, ImmutableLayers, ReadResult};
use crate::kv::machine::StateMachine;
use crate::kv::store::tree::PairTree;

/// How a snapshot writes its frozen tree.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FlushKind {
    /// As one more table.
    Changes {
        /// The flush fails unless it leaves this many bytes of the disk free.
        spare_bytes: u64,
    },
    /// Together with all tables, as one table that replaces them.
    Merging {
        /// The flush fails unless it leaves this many bytes of the disk free.
        spare_bytes: u64,
    },
}

impl FlushKind {
    /// The flush on a disk that has enough space.
    pub const PLAIN: Self = Self::Changes { spare_bytes: 0 };
}

impl StateMachine {
    /// Freezes the active tree like [`freeze`](Self::freeze). A tree that is frozen already becomes part of the new one.
    pub fn freeze_all(&mut self) {
        let earlier = self.frozen().cloned();
        self.set_frozen(None);
        self.freeze();

        if let Some(earlier) = earlier
            && let Some(mut frozen) = self.frozen().cloned()
        {
            // With one owner, the trees change without copying their pages.
            self.set_frozen(None);
            frozen.absorb(&earlier);
            self.set_frozen(Some(frozen));
        }
    }

    /// Lets the merging flush of the tree that was just frozen write the resident copy, and so read no table. Does nothing
    /// if the map has no such copy.
    pub fn freeze_resident_copy(&mut self) {
        let Some((resident, frozen)) = self.pairs.resident().zip(self.frozen()) else { return };

        let trees = TablePart::ALL.map(|part| {
            if part.is_tombstones() { PairTree::default() } else { resident.tree(part.space()).clone() }
        });
        let name = TableName { after: 0, ..frozen.name };
        let whole = FrozenTree { name, trees, bytes: 0, floor: frozen.floor.clone(), whole: None };
        self.set_frozen(Some(FrozenTree { whole: Some(whole.into()), ..frozen.clone() }));
    }

    fn set_frozen(&mut self, frozen: Option<FrozenTree>) {
        if let Some(layers) = &mut self.pairs.layers {
            layers.older = ImmutableLayers::new(frozen, layers.older.tables.clone());
        }
    }
}

impl FrozenTree {
    /// Adds the records and tombstones of an `earlier` tree, for the keys that this tree does not have.
    fn absorb(&mut self, earlier: &Self) {
        self.bytes += earlier.bytes;
        for space in KeySpace::ALL {
            for part in [space.records(), space.tombstones()] {
                for (_, record) in earlier.tree(part).ascending(&[]) {
                    if !self.has_changed(space, record.key) {
                        self.trees[part as usize].put(record);
                    }
                }
            }

            // A map's first table has no tombstones.
            if self.name.after == 0 {
                self.trees[space.tombstones() as usize] = PairTree::default();
            }
        }
    }

    /// Returns whether this tree has a record or a tombstone for `key`.
    fn has_changed(&self, space: KeySpace, key: &[u8]) -> bool {
        self.tree(space.records()).get(key).is_some() || self.tree(space.tombstones()).get(key).is_some()
    }

    /// Passes the live records of this tree and of the `tables` below it to `take`, by key space and then by key. Blocks
    /// on the disk.
    ///
    /// # Errors
    /// A table cannot be read, or `take` has failed.
    pub fn for_each_live_record(
        &self,
        tables: &[Table],
        mut take: impl FnMut(TableRecord<'_>) -> ReadResult<()>,
    ) -> ReadResult<()> {
        if let Some(whole) = &self.whole {
            return whole.records().try_for_each(take);
        }

        let mut newer =
            self.records().filter(|record| record.part == record.part.space().records()).peekable();

        if let Some(older) = MergedTableView::merged(tables, TombstonePolicy::DropAll) {
            let merge_in = |old: TableRecord<'_>| {
                while let Some(new) =
                    newer.next_if(|new| (new.part as u8, new.key) < (old.part as u8, old.key))
                {
                    take(new)?;
                }
                if self.has_changed(old.part.space(), old.key) { Ok(()) } else { take(old) }
            };
            older.for_each(|| false, merge_in)?;
        }
        newer.try_for_each(take)
    }
}
