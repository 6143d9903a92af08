//! Bulk-loads the pairs of a map from a snapshot.
//!
//! A snapshot lists its pairs in key order, so no pair needs a search of the B+tree. The builder packs the pairs into
//! *pages*, the leaves of the tree, one page after another. At the end it builds the branches above the pages, bottom
//! up.

use std::fmt;

use super::key::CompactKey;
use super::page::{LEAF_PAGE_BYTES_MAX, LeafPage};
use super::pairs::PairStore;
use super::separators;
use super::tree::PairTree;
use crate::kv::snapshot::format::StoredPair;

/// Bulk-loads pairs in ascending key order: fills pages one by one, then builds the tree over them.
#[derive(Default)]
pub(in crate::kv) struct PairStoreBuilder {
    /// The number and the total size of the pairs so far. The tree stays empty until `finish`.
    pairs: PairStore,
    /// The finished pages, each with the key that separates it from the page before.
    pages: Vec<(CompactKey, LeafPage)>,
    /// The records of the page being filled.
    filling: Vec<u8>,
    /// The key of the last pair, by which the caller checks the order.
    last_key: Vec<u8>,
}

/// Prints counts only.
impl fmt::Debug for PairStoreBuilder {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Builder").field("keys", &self.pairs.length).finish_non_exhaustive()
    }
}

impl PairStoreBuilder {
    pub(in crate::kv) fn pair_count(&self) -> u64 {
        self.pairs.length as u64
    }

    /// Returns the key of the last pair, or an empty key before the first pair.
    pub(in crate::kv) fn last_key(&self) -> &[u8] {
        &self.last_key
    }

    /// Adds a pair whose key is after [`PairStoreBuilder::last_key`].
    pub(in crate::kv) fn push(&mut self, pair: StoredPair<'_>) {
        if self.filling.len() + pair.record_bytes() > LEAF_PAGE_BYTES_MAX {
            self.end_page();
        }

        pair.encode(&mut self.filling);
        self.count_without_storing(pair);
    }

    /// Counts a pair like [`PairStoreBuilder::push`], but does not keep it. This is for a pair that the caller writes
    /// to an LSM table instead.
    pub(in crate::kv) fn count_without_storing(&mut self, pair: StoredPair<'_>) {
        self.pairs.length += 1;
        self.pairs.internal.add(pair.key, 1);
        self.pairs.bytes += (pair.key.len() + pair.value.len()) as u64;

        self.last_key.clear();
        self.last_key.extend_from_slice(pair.key);
    }

    /// Finishes the page that is being filled, unless it is empty.
    fn end_page(&mut self) {
        if !self.filling.is_empty() {
            let page = LeafPage::from_records(&self.filling);
            let before = self.pages.last().map_or(&[][..], |(_, page)| page.last_key());
            self.pages.push((separators::shortest_separator_between(before, page.first_key()), page));
            self.filling.clear();
        }
    }

    /// Builds the tree over the pages, and returns the pairs.
    pub(in crate::kv) fn finish(mut self) -> PairStore {
        self.end_page();
        PairStore { tree: PairTree::build(self.pages), ..self.pairs }
    }
}
