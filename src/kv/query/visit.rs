//! A scan that lends each pair to a closure, and so copies nothing and touches no reference count.
//!
//! An ordinary scan returns a page of owned pairs. A client in the same process as the map can do better, and read the
//! pairs where they are stored. Each call of [`Visit::run`] passes about one page's worth of pairs to the closure, and
//! remembers the last key. The client calls it again until the range is exhausted or the closure breaks off.

use std::ops::ControlFlow;

use bytes::Bytes;
use raftmap_storage::table::Direction;

use super::scan::{Keys, Pair, SCAN_PAGE_BYTES_MAX, Scan};
use crate::kv::layers::{MergedScan, ReadResult};
use crate::kv::store::pairs::PairStore;
use crate::kv::store::tree::Located;

/// A pair that is lent to a closure: see [`Pairs::visit`](crate::results::Pairs::visit).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct PairRef<'a> {
    /// The key.
    pub key: &'a [u8],
    /// The key's value.
    pub value: &'a [u8],
    /// The log index of the key's last change.
    pub version: u64,
}

impl<'a> From<&'a Pair> for PairRef<'a> {
    fn from(pair: &'a Pair) -> Self {
        Self { key: &pair.key, value: &pair.value, version: pair.version }
    }
}

/// An opaque reference to the pairs of one state of the map, on which a [`Visit`] can run.
#[derive(Clone, Copy)]
pub(crate) struct VisitedState<'a>(pub(in crate::kv) &'a PairStore);

/// A visit of a range of keys that is in progress.
pub(crate) struct Visit {
    /// The range and the page size. `after` is the last key that was visited.
    pub(crate) scan: Scan,
    pub(crate) direction: Direction,
    /// Whether the closure receives empty values, which saves reading them from tables.
    pub(crate) omits_values: bool,
}

/// Why a call of [`Visit::run`] has ended.
pub(crate) enum VisitEnd<B> {
    /// The closure broke off with this result.
    Broken(B),
    /// The range has no more pairs.
    Exhausted,
    /// A page's worth of pairs or bytes was visited. The range may have more.
    PageFull,
}

/// The pairs and bytes that one call of [`Visit::run`] may still visit.
struct PageBudget {
    pairs: u32,
    bytes: u64,
}

impl PageBudget {
    /// Passes one pair to `visit`, and charges it to the budget. Returns the reason to stop, or `None` to go on.
    #[inline]
    fn spend<B>(
        &mut self,
        pair: PairRef<'_>,
        visit: &mut impl FnMut(PairRef<'_>) -> ControlFlow<B>,
    ) -> Option<VisitEnd<B>> {
        if let ControlFlow::Break(result) = visit(pair) {
            return Some(VisitEnd::Broken(result));
        }

        self.pairs = self.pairs.saturating_sub(1);
        self.bytes = self.bytes.saturating_sub((pair.key.len() + pair.value.len()) as u64);
        (self.pairs == 0 || self.bytes == 0).then_some(VisitEnd::PageFull)
    }
}

impl Visit {
    /// Like [`Self::run`], for a state that hides expired keys. That is rare, so the pairs are copied.
    fn visit_visible_page<B>(
        &mut self,
        store: &PairStore,
        mut visit: impl FnMut(PairRef<'_>) -> ControlFlow<B>,
    ) -> ReadResult<VisitEnd<B>> {
        let page = match self.direction {
            Direction::Ascending => store.scan(&self.scan)?,
            Direction::Descending => store.scan_back(&self.scan)?,
        };
        for pair in &page.pairs {
            self.scan.after = Some(pair.key.clone());
            let value = if self.omits_values { &[][..] } else { &pair.value };
            if let ControlFlow::Break(result) = visit(PairRef { value, ..pair.into() }) {
                return Ok(VisitEnd::Broken(result));
            }
        }
        Ok(if page.more { VisitEnd::PageFull } else { VisitEnd::Exhausted })
    }

    /// Passes the next pairs of the range to `visit`, up to one page's worth.
    ///
    /// # Errors
    /// Fails if a table cannot be read. Another call then resumes after the last pair that was visited.
    pub(crate) fn run<B>(
        &mut self,
        VisitedState(store): VisitedState<'_>,
        mut visit: impl FnMut(PairRef<'_>) -> ControlFlow<B>,
    ) -> ReadResult<VisitEnd<B>> {
        let (mut keys, mut rest) = match store.parts_around_internal(&self.scan.keys, self.direction) {
            Some([first, second]) => (first, Some(second)),
            None => (self.scan.keys.clone(), None),
        };
        loop {
            match (self.run_part(store, keys, &mut visit)?, rest.take()) {
                (VisitEnd::Exhausted, Some(second)) => keys = second,
                (ended, _) => return Ok(ended),
            }
        }
    }

    /// As [`Self::run`], for the part `keys` of the range.
    fn run_part<B>(
        &mut self,
        store: &PairStore,
        keys: Keys,
        visit: impl FnMut(PairRef<'_>) -> ControlFlow<B>,
    ) -> ReadResult<VisitEnd<B>> {
        // The bounds borrow from the scan, so take a copy that stays unchanged while `self.scan.after` moves on.
        let scan = Scan { keys, after: self.scan.after.clone(), limit: self.scan.limit };
        let budget = PageBudget { pairs: scan.limit, bytes: SCAN_PAGE_BYTES_MAX };
        if store.hidden.is_some() {
            return self.visit_visible_page(store, visit);
        }
        let (start, end) = scan.remaining_bounds(self.direction);

        // A map that fits in memory is a single tree. Only a larger map has LSM layers.
        let Some(layers) = store.layered_pairs() else {
            return Ok(match self.direction {
                Direction::Ascending => {
                    let is_before_end =
                        |(_, pair): &Located<'_>| end.as_deref().is_none_or(|end| pair.key < end);
                    let tree = store.first_tree();
                    if self.omits_values {
                        self.visit_tree(tree.ascending(&start).take_while(is_before_end), budget, visit)
                    } else {
                        let pairs = tree.ascending_with_prefetch(&start);
                        self.visit_tree(pairs.take_while(is_before_end), budget, visit)
                    }
                }
                Direction::Descending => {
                    let is_in_range = |(_, pair): &Located<'_>| *pair.key >= *start;
                    self.visit_tree(
                        store.first_tree().descending(end.as_deref()).take_while(is_in_range),
                        budget,
                        visit,
                    )
                }
            });
        };

        // A larger map merges its LSM layers. Record the progress even if that fails halfway.
        let pairs = MergedScan::of_applied_state(layers, (&start, end.as_deref()), self.direction)?;
        let mut last_key = None;
        let ended = self.visit_layers(pairs, budget, &mut last_key, visit);
        self.scan.after = last_key.map(Bytes::from).or(scan.after.clone());
        ended
    }

    /// Visits pairs of the in-memory tree, and records the last key unless the range is exhausted.
    fn visit_tree<'a, B>(
        &mut self,
        mut pairs: impl Iterator<Item = Located<'a>>,
        mut budget: PageBudget,
        mut visit: impl FnMut(PairRef<'_>) -> ControlFlow<B>,
    ) -> VisitEnd<B> {
        // Visit pairs until one of them ends this call. Each item is a leaf of the tree and a pair in it.
        let ended = pairs.find_map(|(_, pair)| {
            let value = if self.omits_values { &[] } else { pair.value };
            let reason = budget.spend(PairRef { key: pair.key, value, version: pair.version }, &mut visit)?;
            Some((reason, pair.key))
        });

        let Some((reason, last_key)) = ended else { return VisitEnd::Exhausted };
        self.scan.after = Some(Bytes::copy_from_slice(last_key));
        reason
    }

    /// Visits the pairs of a scan over LSM layers. Keeps `last_key` at the last key visited, reusing its allocation.
    fn visit_layers<B>(
        &self,
        mut pairs: MergedScan<'_>,
        mut budget: PageBudget,
        last_key: &mut Option<Vec<u8>>,
        mut visit: impl FnMut(PairRef<'_>) -> ControlFlow<B>,
    ) -> ReadResult<VisitEnd<B>> {
        loop {
            let pair = if self.omits_values {
                pairs.current_key()?.map(|(key, version)| PairRef { key, value: &[], version })
            } else {
                pairs.current_pair_ref()?
            };
            let Some(pair) = pair else { return Ok(VisitEnd::Exhausted) };

            pair.key.clone_into(last_key.get_or_insert_default());
            if let Some(reason) = budget.spend(pair, &mut visit) {
                return Ok(reason);
            }
            pairs.advance()?;
        }
    }
}
