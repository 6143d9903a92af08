//! Remembers how far the searches for some keys have come, so that no table is asked twice in vain.
//!
//! A background job looks up each of its keys at least twice: first to find the block that the disk must fetch, and
//! again once that block has arrived. So the job's clone of the map keeps a [`TableSearch`] for each key, which the
//! second lookup resumes.

use std::sync::Arc;

use bytes::Bytes;
use raftmap_storage::table::{KeySpace, TableSearch};

use super::ImmutableLayers;
use crate::kv::machine::StateMachine;

/// The searches for a fixed set of keys in one list of tables, sorted by key. Each key has one for each [`KeySpace`].
#[derive(Debug, Default)]
pub(super) struct TableSearches(Vec<(Bytes, [TableSearch; KeySpace::ALL.len()])>);

impl TableSearches {
    /// Returns the search for `key`, or `None` if that key is not among the remembered ones.
    #[inline]
    pub(super) fn get(&self, space: KeySpace, key: &[u8]) -> Option<&TableSearch> {
        let at = self.0.binary_search_by(|(other, _)| other[..].cmp(key)).ok()?;
        Some(&self.0[at].1[space as usize])
    }
}

impl StateMachine {
    /// Makes this map and its future clones remember their searches for `keys`, until their tables change. The result of
    /// a lookup stays the same.
    pub(crate) fn remember_searches<'a>(&mut self, keys: impl IntoIterator<Item = &'a Bytes>) {
        let Some(layers) = &mut self.pairs.layers else { return };

        let mut keys = Vec::from_iter(keys);
        keys.sort_unstable();
        keys.dedup();
        let searches = TableSearches(keys.into_iter().map(|key| (key.clone(), Default::default())).collect());

        let ImmutableLayers { frozen, tables, last_key, .. } = &*layers.older;
        layers.older = Arc::new(ImmutableLayers {
            view: None,
            frozen: frozen.clone(),
            tables: tables.clone(),
            last_key: last_key.clone(),
            searches,
        });
    }
}
