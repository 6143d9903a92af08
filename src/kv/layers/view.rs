//! The map in a [view](raftmap_storage::view): what its host puts into one, and the map that a guest makes of one.
//!
//! In a guest's map, the view takes the place of the active and the frozen tree. That map has no TTLs and no sessions.

use raftmap_storage::table::{Direction, DiskWaitPolicy, Table, TablePart};
use raftmap_storage::types::Index;
use raftmap_storage::view::{Published, View, ViewCursor, ViewRecord};

use super::{MergedScan, ReadResult, StorageLayers};
use crate::kv::limits::Limits;
use crate::kv::machine::StateMachine;
use crate::kv::store::footprint::PAIR_FOOTPRINT_BYTES;
use crate::kv::store::tree::PairTree;

/// A scan of a view steps over each removed key, as at the head of a queue. The host does not, so beyond this many its answer
/// is cheaper.
const REMOVED_KEYS_MAX: u32 = 1_024;

impl StorageLayers {
    /// Returns the tables, oldest first.
    pub(in crate::kv) fn tables(&self) -> &[Table] {
        &self.older.tables
    }

    /// Returns what the view has of `key`, if the map has a view.
    #[inline]
    pub(super) fn find_in_view(&self, key: &[u8]) -> ReadResult<Option<ViewRecord<'_>>> {
        self.older.view.as_ref().map_or(Ok(None), |view| view.get(key, self.index))
    }

    /// Returns a cursor over `range` in `view`. Only a scan that may block passes any number of removed keys.
    pub(super) fn cursor_in<'a>(
        &self,
        view: &'a View,
        range: (&'a [u8], Option<&'a [u8]>),
        direction: Direction,
    ) -> ReadResult<ViewCursor<'a>> {
        let removed_max = if self.access == DiskWaitPolicy::Blocking { u32::MAX } else { REMOVED_KEYS_MAX };
        view.cursor(range, direction, self.index, removed_max)
    }
}

impl StateMachine {
    /// Returns the map of a guest, which reads `view` above its `tables`. It has no state until [`Self::at_state`].
    pub(crate) fn of_view(view: View, tables: Vec<Table>) -> Self {
        let mut map = Self::new(Limits::default());
        let mut layers = StorageLayers::above_tables(tables, 0);
        if let Some(older) = std::sync::Arc::get_mut(&mut layers.older) {
            older.view = Some(view);
        }
        layers.access = DiskWaitPolicy::PageCached;
        map.pairs.layers = Some(layers);
        map
    }

    /// Returns a guest's map in another `state` of its view.
    #[must_use]
    pub(crate) fn at_state(&self, state: Published) -> Self {
        let mut map = self.without_sessions();
        map.applied.index = Index(state.index);
        map.pairs.length = state.pairs as usize;
        map.pairs.internal.all = state.internal_pairs as usize;
        if let Some(layers) = &mut map.pairs.layers {
            layers.index = state.index;
        }
        map
    }

    /// Returns whether this is the map of a guest.
    #[inline]
    pub(crate) fn is_of_view(&self) -> bool {
        self.pairs.layers.as_ref().is_some_and(|layers| layers.older.view.is_some())
    }

    /// Returns this state as a view publishes it, or `None` while the map hides keys that a view would show.
    pub(crate) fn to_published(&self, deadline_ms: u64) -> Option<Published> {
        self.pairs.hidden.is_none().then_some(Published {
            index: self.applied.index.0,
            deadline_ms,
            pairs: self.pairs.length as u64,
            internal_pairs: self.pairs.internal.all as u64,
        })
    }

    /// Returns the number of all pairs, and the bytes of their keys and values.
    pub(crate) fn size_of_all_pairs(&self) -> (u64, u64) {
        (self.pairs.length as u64, self.pairs.bytes)
    }

    /// Passes all pairs to `take`, in key order, until that returns `false`.
    pub(crate) fn for_each_pair(&self, mut take: impl FnMut(ViewRecord<'_>) -> bool) -> ReadResult<()> {
        let Some(layers) = self.pairs.layered_pairs() else {
            records_of(self.pairs.first_tree(), true).all(take);
            return Ok(());
        };

        let mut pairs = MergedScan::of_applied_state(layers, (&[], None), Direction::Ascending)?;
        while let Some(pair) = pairs.current_pair_ref()?
            && take(ViewRecord { key: pair.key, value: Some(pair.value), version: pair.version })
        {
            pairs.advance()?;
        }
        Ok(())
    }

    /// Returns the pairs and tombstones that are in no table yet. Of those with one key, the newer comes later.
    pub(crate) fn records_above_tables(&self) -> impl Iterator<Item = ViewRecord<'_>> {
        let frozen = self.frozen().into_iter().flat_map(|frozen| {
            records_of(frozen.tree(TablePart::Pairs), true)
                .chain(records_of(frozen.tree(TablePart::Tombstones), false))
        });
        let tombstones = self.pairs.layers.iter().flat_map(|layers| records_of(&layers.tombstones, false));
        frozen.chain(records_of(&self.pairs.tree, true)).chain(tombstones)
    }

    /// Returns at least the number of [those records](Self::records_above_tables), without visiting them.
    pub(crate) fn records_above_tables_max(&self) -> u64 {
        let frozen_bytes = self.frozen().map_or(0, |frozen| frozen.memory_bytes());
        (self.active_tree_memory_bytes() + frozen_bytes) / PAIR_FOOTPRINT_BYTES
    }
}

fn records_of(tree: &PairTree, has_values: bool) -> impl Iterator<Item = ViewRecord<'_>> {
    let pairs = tree.ascending(&[]).map(|(_, pair)| pair);
    pairs.map(move |pair| ViewRecord {
        key: pair.key,
        value: has_values.then_some(pair.value),
        version: pair.version,
    })
}
