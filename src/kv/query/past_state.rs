//! A past state of the map, which a [read snapshot](super::read_snapshot) keeps alive, and the reads that it serves.

use std::any::Any;
use std::fmt::Debug;
use std::panic::RefUnwindSafe;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use raftmap_storage::table::KeySpace;
use raftmap_storage::table::Table;
use raftmap_storage::types::Index;

use super::read_snapshot::{ReadSnapshotResponse, ReadSnapshotSelection};
use super::scan::{SCAN_PAGE_PAIRS_MAX, Scan};
use super::visit::VisitedState;
use crate::kv::command::LogTime;
use crate::kv::layers::ReadResult;
use crate::kv::layers::StorageLayers;
use crate::kv::machine::StateMachine;
use crate::kv::store::pairs::PairStore;
use crate::kv::store::tree::PairTree;
use crate::kv::store::ttl::{TtlLayer, Ttls};

/// The maximum number of pairs that one request counts. A longer range takes several requests.
const PAIRS_COUNTED_PER_REQUEST_MAX: u32 = 5 * SCAN_PAGE_PAIRS_MAX;

/// The pairs and the TTLs that the map had at one moment.
#[derive(Debug)]
pub struct PastState {
    pairs: PairStore,
    /// The log time of that moment, from which remaining TTLs are measured.
    time: LogTime,
}

impl PastState {
    /// Clones all of `map`.
    pub(crate) fn whole(map: &StateMachine) -> Self {
        Self { pairs: map.pairs.clone(), time: map.log_time() }
    }

    /// Clones only what reads need of `map`, so that its later writes leave less memory behind.
    pub(crate) fn lean(map: &StateMachine, time: LogTime) -> Self {
        let store = &map.pairs;
        if store.hidden.is_some() {
            return Self { pairs: store.clone(), time };
        }

        let ttls = match store.ttls.count {
            0 => Arc::clone(&store.ttls),
            count => Arc::new(Ttls {
                expiries: TtlLayer { records: store.first_expiries().clone(), ..store.ttls.expiries.clone() },
                count,
                ..Ttls::default()
            }),
        };
        let (tree, layers) = (store.first_tree().clone(), store.layers_to_read().cloned());
        Self { pairs: PairStore { tree, layers, ttls, ..*store }, time }
    }

    /// Returns a clone whose reads wait for the disk.
    #[must_use]
    pub(crate) fn blocking_clone(&self) -> Self {
        Self { pairs: self.pairs.clone_allowing_blocking_reads(), time: self.time }
    }

    /// Serves one read.
    ///
    /// # Errors
    /// A table cannot be read, or not without waiting for the disk.
    pub(crate) fn read(&self, read: &ReadSnapshotSelection) -> ReadResult<ReadSnapshotResponse> {
        self.pairs.serve_read_snapshot_query(read, self.time)
    }

    /// Returns the tables that this state keeps open.
    pub(crate) fn tables(&self) -> &[Table] {
        self.pairs.layers.as_ref().map_or(&[], StorageLayers::tables)
    }

    /// Returns the pairs for a scan that borrows them.
    pub(crate) fn state_to_visit(&self) -> VisitedState<'_> {
        VisitedState(&self.pairs)
    }

    /// Returns an upper bound of the bytes of this state's pages that `map` has replaced. Each tree of the map has a
    /// running total of such pages, so this is the growth of those totals.
    pub(super) fn overwritten_bytes(&self, map: &StateMachine) -> u64 {
        let growth = |now: &PairTree, then: &PairTree| now.retained.bytes.saturating_sub(then.retained.bytes);
        growth(map.pairs.first_tree(), self.pairs.first_tree())
            + growth(map.pairs.first_expiries(), self.pairs.first_expiries())
    }
}

/// The past states of one node's map that clients in its process keep by themselves. The clients' threads change this
/// list, so it lives outside the map's code.
pub trait KeptStates: Any + Debug + Send + Sync + RefUnwindSafe {
    /// Returns the number of states.
    fn count(&self) -> usize;
    /// Returns the state with the lowest log index.
    fn oldest(&self) -> Option<(Index, Arc<PastState>)>;
    /// Returns the state with the highest log index.
    fn newest(&self) -> Option<(Index, Arc<PastState>)>;
    /// Returns the state with the lowest log index from `first` on.
    fn first_from(&self, first: u64) -> Option<(Index, Arc<PastState>)>;
    /// Takes the oldest state away from its client. Returns whether there was one.
    fn release_oldest(&self) -> bool;
    /// Takes away the states that have not been used for `lifetime`.
    fn release_unused(&self, now: Duration, lifetime: Duration);
}

impl StateMachine {
    /// Serves a read of the kind that read snapshots offer, but from the map's current state.
    ///
    /// # Errors
    /// A table cannot be read.
    pub fn serve_read_snapshot_query(
        &self,
        read: &ReadSnapshotSelection,
    ) -> ReadResult<ReadSnapshotResponse> {
        self.pairs.serve_read_snapshot_query(read, self.log_time())
    }

    /// Makes the map count the pages that its writes leave to past states, of which `newest` is the latest.
    #[inline]
    pub(super) fn count_pages_left_to(&mut self, newest: Option<&PastState>) {
        let store = &mut self.pairs;
        store
            .first_tree_mut()
            .retained
            .set_newest_snapshot_tree(newest.map(|state| state.pairs.first_tree()));

        // A change of the TTLs copies them if the map is lent, so look first.
        let expiries = newest.map(|state| state.pairs.first_expiries());
        if !store.first_expiries().retained.is_newest_snapshot_tree(expiries) {
            store.first_expiries_mut().retained.set_newest_snapshot_tree(expiries);
        }
    }
}

impl PairStore {
    /// Returns the tree that has the newest expiry times, as [`first_tree`](Self::first_tree) has the newest pairs.
    fn first_expiries(&self) -> &PairTree {
        self.resident().map_or(&self.ttls.expiries.records, |resident| resident.tree(KeySpace::Expiries))
    }

    fn first_expiries_mut(&mut self) -> &mut PairTree {
        match self.layers.as_mut().and_then(|layers| layers.resident.as_mut()) {
            Some(resident) => resident.tree_mut(KeySpace::Expiries),
            None => &mut Arc::make_mut(&mut self.ttls).expiries.records,
        }
    }

    /// Serves `read`, with remaining TTLs measured from `now`.
    fn serve_read_snapshot_query(
        &self,
        read: &ReadSnapshotSelection,
        now: LogTime,
    ) -> ReadResult<ReadSnapshotResponse> {
        Ok(match read {
            ReadSnapshotSelection::Keys(keys) => self
                .get_each(keys, |_, found| Ok(found))?
                .map_or(ReadSnapshotResponse::TooLong, ReadSnapshotResponse::Values),
            ReadSnapshotSelection::Ttls(keys) => self
                .get_each_with_ttl(keys, now)?
                .map_or(ReadSnapshotResponse::TooLong, ReadSnapshotResponse::Ttls),
            ReadSnapshotSelection::Page(scan) => ReadSnapshotResponse::Page(self.scan(scan)?),
            ReadSnapshotSelection::PageBack(scan) => ReadSnapshotResponse::Page(self.scan_back(scan)?),
            ReadSnapshotSelection::Count(scan) => self.count_pairs(scan)?,
            ReadSnapshotSelection::KeyPage(scan) => ReadSnapshotResponse::Page(self.scan_keys(scan)?),
            ReadSnapshotSelection::PageWithTtls(scan) => {
                let page = self.scan(scan)?;
                let ttl_ms = |key| Ok(self.expiry(key)?.map(|end| end.0.saturating_sub(now.0)));
                let ttls_ms = page.pairs.iter().map(|pair| ttl_ms(&pair.key)).collect::<ReadResult<_>>()?;
                ReadSnapshotResponse::PageWithTtls { page, ttls_ms }
            }
        })
    }

    /// Counts the pairs in the range of `scan`, up to its limit.
    fn count_pairs(&self, scan: &Scan) -> ReadResult<ReadSnapshotResponse> {
        let limit = scan.limit.clamp(1, PAIRS_COUNTED_PER_REQUEST_MAX);

        // Look at one key beyond the limit, to learn whether the range has more.
        let mut seen: u32 = 0;
        let mut last = None;
        self.for_each_key(&scan.keys, scan.after.as_deref(), |key, _| {
            seen += 1;
            if seen == limit {
                last = Some(Bytes::copy_from_slice(key));
            }
            seen <= limit
        })?;

        let has_more = seen > limit;
        Ok(ReadSnapshotResponse::Counted {
            pairs: seen.min(limit).into(),
            last: if has_more { last } else { None },
        })
    }
}
