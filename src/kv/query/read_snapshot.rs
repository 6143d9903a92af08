//! Read snapshots: past states of the map that one member holds, so that a client can make many reads of one state.
//!
//! Unlike a Raft snapshot, a read snapshot is not a file and is not replicated. A client opens it, reads from it by its
//! [`ReadSnapshotId`], and closes it, all on the same member, which keeps it in [`ReadSnapshots`].
//!
//! # Memory
//!
//! A read snapshot is a copy-on-write clone of the map, so opening one is cheap. As the map moves on, the clone keeps
//! two kinds of memory alive:
//!
//! - *Overwritten* pages: the parts of the map's B+tree that writes have replaced since the clone was made.
//! - *Flushed* trees. A map with LSM tables regularly *freezes* its tree (the memtable), and writes it to a table. The
//!   map then drops the tree, but an older clone still reads from it.
//!
//! For example, a tree takes the writes of entries 101 to 200, and its table is ready at entry 230. Any read snapshot
//! with an index from 100 to 230 is then charged with that tree. The tree counts once, however many read snapshots hold
//! it.
//!
//! A client may vanish without closing its read snapshots. The member therefore limits their number, their lifetime and
//! their memory, and releases the oldest first. A later read then gets [`ReadSnapshotResponse::Gone`].

use std::ops::RangeInclusive;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use imbl::OrdMap;
use raftmap_storage::types::Index;
use serde::{Deserialize, Serialize};

use super::scan::{Page, SCAN_PAGE_PAIRS_MAX, Scan};
use super::select::SelectedKey;
use super::visit::VisitedState;
use crate::codec::{self, optional_octets};
use crate::kv::layers::{FrozenTree, ReadResult};
use crate::kv::machine::StateMachine;
use crate::kv::query::select::KEYS_PER_READ_MAX;
use crate::kv::store::pairs::{PairStore, Versioned};

/// The maximum number of pairs that one request counts. A longer range takes several requests.
const PAIRS_COUNTED_PER_REQUEST_MAX: u32 = 5 * SCAN_PAGE_PAIRS_MAX;
/// The maximum number of keys that a [`Scan`] contains: the two bounds of its range, and `after`.
const KEYS_IN_SCAN_MAX: usize = 3;

/// Identifies a read snapshot. A retried [`ReadSnapshotRequest::Open`] may find a later state, and then opens a second
/// read snapshot beside the first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct ReadSnapshotId {
    /// The log index of the state that is held.
    pub index: Index,
    /// A random number chosen by the client, so that no client closes another's snapshot of the same state.
    pub token: u64,
}

/// A request about a read snapshot. Every request is safe to retry.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ReadSnapshotRequest {
    /// Holds the applied state, whose index is in the response.
    Open {
        /// See [`ReadSnapshotId::token`].
        token: u64,
    },
    /// Reads from a held state.
    Read(ReadSnapshotId, ReadSnapshotSelection),
    /// Releases a held state.
    Close(ReadSnapshotId),
}

/// The data that one request reads from a read snapshot.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ReadSnapshotSelection {
    /// The values of some keys.
    Keys(
        #[serde(deserialize_with = "codec::deserialize_at_most::<KEYS_PER_READ_MAX, _, _>")] Vec<SelectedKey>,
    ),
    /// A page in ascending key order.
    Page(Scan),
    /// A page in descending key order, of the keys below the scan's `after`.
    PageBack(Scan),
    /// The number of pairs, up to the scan's limit.
    Count(Scan),
}

/// The result of a [`ReadSnapshotRequest`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ReadSnapshotResponse {
    /// The state is held.
    Opened,
    /// Nothing was opened, because the member already holds the maximum number of read snapshots.
    TooMany,
    /// The member does not hold the read snapshot. This is also the response to closing it.
    Gone,
    /// The values of the keys in request order, with `None` for an absent key.
    Values(
        #[serde(deserialize_with = "codec::deserialize_at_most::<KEYS_PER_READ_MAX, _, _>")]
        Vec<Option<Versioned>>,
    ),
    /// The values have more bytes than one response holds.
    TooLong,
    /// The requested page.
    Page(Page),
    /// The number of pairs in the range, or in its next part.
    Counted {
        /// The number of pairs that this request counted.
        pairs: u64,
        /// The key after which the count continues, or `None` if the range has no more pairs.
        #[serde(with = "optional_octets")]
        last: Option<Bytes>,
    },
}

/// The limits on one member's read snapshots.
#[derive(Clone, Copy, Debug)]
pub struct ReadSnapshotLimits {
    /// The maximum number of read snapshots that are held at once. Further ones are refused.
    pub count: usize,
    /// The time after which a read snapshot is released.
    pub lifetime: Duration,
    /// The maximum memory in bytes that all read snapshots keep alive. Beyond it, the oldest are released.
    pub bytes: usize,
}

impl Default for ReadSnapshotLimits {
    fn default() -> Self {
        Self { count: 4_096, lifetime: Duration::from_secs(300), bytes: 256 << 20 }
    }
}

impl ReadSnapshotLimits {
    /// Returns these limits without those on lifetime and memory. This suits a map whose only client is in the same
    /// process, and decides for itself how long it holds a read snapshot.
    #[must_use]
    pub fn without_expiry(self) -> Self {
        Self { lifetime: Duration::MAX, bytes: usize::MAX, ..self }
    }
}

/// The read snapshots that one member holds, and the accounting of their memory.
#[derive(Debug)]
pub struct ReadSnapshots {
    limits: ReadSnapshotLimits,
    /// The states of the open read snapshots.
    held: ReadSnapshotStates,
    /// A counter that rises whenever `held` changes.
    revision: u64,
    /// The flushed trees that some read snapshot may still hold.
    written_trees: Vec<FlushedTree>,
    /// The allowance for flushed trees: so many of their bytes do not count against the memory limit.
    written_bytes_max: u64,
}

/// A tree that the map has replaced by a table, but that older states still refer to.
#[derive(Debug)]
struct FlushedTree {
    /// The log indexes of the states that hold the tree.
    indexes: RangeInclusive<u64>,
    /// The memory of the tree in bytes.
    bytes: u64,
}

/// The state that one read snapshot holds.
#[derive(Clone, Debug)]
struct HeldState {
    pairs: Arc<PairStore>,
    /// The time, by the member's clock, at which the read snapshot is released.
    expires_at: Duration,
}

/// The states of a member's read snapshots, oldest first, each with its expiry time by the member's clock. Cloning
/// copies one pointer, so the states can be handed to readers on other threads.
#[derive(Clone, Debug, Default)]
pub struct ReadSnapshotStates(OrdMap<ReadSnapshotId, HeldState>);

impl ReadSnapshotStates {
    /// Reads from the state `id`. Returns `None` if that state is not held.
    ///
    /// # Errors
    /// A table cannot be read.
    pub fn read(
        &self,
        id: ReadSnapshotId,
        read: &ReadSnapshotSelection,
    ) -> ReadResult<Option<ReadSnapshotResponse>> {
        let Some(state) = self.0.get(&id) else { return Ok(None) };
        state.pairs.serve_read_snapshot_query(read).map(Some)
    }

    /// Returns the state `id` for a scan that borrows its pairs, or `None` if that state is not held.
    pub(crate) fn state_to_visit(&self, id: ReadSnapshotId) -> Option<VisitedState<'_>> {
        self.0.get(&id).map(|state| VisitedState(&state.pairs))
    }

    /// Returns a set with only the state `id`, whose reads wait for the disk. The set is empty if `id` is `None` or is
    /// not held.
    #[must_use]
    pub fn blocking_clone_of(&self, id: Option<ReadSnapshotId>) -> Self {
        let mut states = Self::default();
        if let Some(id) = id
            && let Some(state) = self.0.get(&id)
        {
            let pairs = Arc::new(state.pairs.clone_allowing_blocking_reads());
            states.0.insert(id, HeldState { pairs, expires_at: state.expires_at });
        }
        states
    }

    /// Returns whether any held state has its log index in `indexes`.
    fn has_state_in_range(&self, indexes: &RangeInclusive<u64>) -> bool {
        let first = self.0.get_next(&ReadSnapshotId { index: Index(*indexes.start()), token: 0 });
        first.is_some_and(|(id, _)| indexes.contains(&id.index.0))
    }
}

impl ReadSnapshotRequest {
    /// Returns the read snapshot that the request refers to, or `None` if it opens one.
    pub fn id(&self) -> Option<ReadSnapshotId> {
        match self {
            Self::Open { .. } => None,
            Self::Read(id, _) | Self::Close(id) => Some(*id),
        }
    }

    /// Returns the keys that the request lists, and its scan if it has one.
    pub fn keys_and_scan(&self) -> (&[SelectedKey], Option<&Scan>) {
        match self {
            Self::Open { .. } | Self::Close(_) => (&[], None),
            Self::Read(_, ReadSnapshotSelection::Keys(keys)) => (keys, None),
            Self::Read(
                _,
                ReadSnapshotSelection::Page(scan)
                | ReadSnapshotSelection::PageBack(scan)
                | ReadSnapshotSelection::Count(scan),
            ) => (&[], Some(scan)),
        }
    }

    /// Returns the length in bytes of the longest key in the request.
    pub fn longest_key(&self) -> usize {
        let (keys, scan) = self.keys_and_scan();
        keys.iter().map(|key| key.0.len()).chain(scan.map(Scan::longest_key)).max().unwrap_or_default()
    }

    /// Returns the approximate memory use in bytes.
    pub fn memory_bytes(&self) -> usize {
        let (keys, scan) = self.keys_and_scan();
        let key_bytes: usize = keys.iter().map(|key| size_of_val(key) + key.0.len()).sum();
        let scan_bytes = scan.map_or(0, |scan| KEYS_IN_SCAN_MAX * scan.longest_key());
        key_bytes + scan_bytes
    }
}

impl ReadSnapshots {
    /// Creates an empty set of read snapshots.
    pub fn new(limits: ReadSnapshotLimits) -> Self {
        Self {
            limits,
            held: ReadSnapshotStates::default(),
            revision: 0,
            written_trees: Vec::new(),
            written_bytes_max: 0,
        }
    }

    /// Returns a cheap clone of the states that are currently held.
    pub fn clone_held_states(&self) -> ReadSnapshotStates {
        self.held.clone()
    }

    /// Returns a number that changes whenever a read snapshot is opened or released. It tells the caller when a clone
    /// of the held states is out of date.
    pub fn open_and_release_counter(&self) -> u64 {
        self.revision
    }

    /// Returns the number of read snapshots that are held.
    pub fn count(&self) -> usize {
        self.held.0.len()
    }

    /// Returns an upper bound of the memory in bytes that the read snapshots keep alive in addition to `map`.
    pub fn retained_bytes_bound(&self, map: &StateMachine) -> u64 {
        self.retained_overwritten_bytes(map) + self.retained_flushed_tree_bytes()
    }

    /// Returns an upper bound of the overwritten pages that are kept alive, in bytes. The map's tree has a running
    /// total of such pages, `retained.bytes`, so this is the growth of that total since the oldest read snapshot was
    /// opened.
    fn retained_overwritten_bytes(&self, map: &StateMachine) -> u64 {
        let Some((_, oldest)) = self.held.0.get_min() else { return 0 };
        map.pairs.first_tree().retained.bytes.saturating_sub(oldest.pairs.tree.retained.bytes)
    }

    /// Returns the bytes of the flushed trees that some read snapshot still holds.
    fn retained_flushed_tree_bytes(&self) -> u64 {
        let held = self.written_trees.iter().filter(|tree| self.held.has_state_in_range(&tree.indexes));
        held.map(|tree| tree.bytes).sum()
    }

    /// Records that the tree `frozen` has been flushed, so that a table has replaced it in `map`. From now on, read
    /// snapshots may keep `allowance_bytes` of flushed trees in addition to their memory limit.
    pub fn on_frozen_tree_written(&mut self, frozen: &FrozenTree, map: &StateMachine, allowance_bytes: u64) {
        // The tree began after the previous freeze. Every state from then until now holds it, either as the tree that
        // takes writes or as the frozen tree.
        let indexes = frozen.name().after..=map.applied_index().0;
        self.written_trees.push(FlushedTree { indexes, bytes: frozen.memory_bytes() });

        self.written_trees.retain(|tree| self.held.has_state_in_range(&tree.indexes));
        self.written_bytes_max = allowance_bytes;
    }

    /// Releases the oldest read snapshot, and returns whether it did. Read snapshots with an unlimited lifetime are
    /// left for their client to close.
    pub fn release_oldest(&mut self) -> bool {
        if self.limits.lifetime == Duration::MAX {
            return false;
        }

        let Some((oldest, _)) = self.held.0.get_min() else { return false };
        self.release(*oldest);
        true
    }

    /// Serves a request against `map`, the member's applied state. Returns the log index of the state that the response
    /// is about, and the response.
    ///
    /// # Errors
    /// A table cannot be read.
    pub fn serve(
        &mut self,
        now: Duration,
        map: &mut StateMachine,
        request: &ReadSnapshotRequest,
    ) -> ReadResult<(Index, ReadSnapshotResponse)> {
        Ok(match request {
            ReadSnapshotRequest::Open { .. } if self.held.0.len() >= self.limits.count => {
                (map.applied_index(), ReadSnapshotResponse::TooMany)
            }
            ReadSnapshotRequest::Open { token } => {
                let id = self.open(now, map, *token);
                (id.index, ReadSnapshotResponse::Opened)
            }
            ReadSnapshotRequest::Read(id, read) => {
                (id.index, self.held.read(*id, read)?.unwrap_or(ReadSnapshotResponse::Gone))
            }
            ReadSnapshotRequest::Close(id) => {
                self.release(*id);
                self.enforce_memory_limit(map);
                (id.index, ReadSnapshotResponse::Gone)
            }
        })
    }

    /// Holds the current state of `map` as a new read snapshot, and returns its id.
    fn open(&mut self, now: Duration, map: &mut StateMachine, token: u64) -> ReadSnapshotId {
        let id = ReadSnapshotId { index: map.applied_index(), token };

        // A read snapshot needs the TTLs only to hide expired keys.
        let pairs = match map.pairs.hidden {
            Some(_) => map.pairs.clone(),
            None => PairStore {
                tree: map.pairs.first_tree().clone(),
                layers: map.pairs.layers_to_read().cloned(),
                internal_length: map.pairs.internal_length,
                ..PairStore::default()
            },
        };

        // From now on, the map counts the pages that its writes leave to this read snapshot.
        map.pairs.first_tree_mut().retained.set_newest_snapshot_tree(Some(pairs.first_tree()));

        let expires_at = now.saturating_add(self.limits.lifetime);
        self.held.0.insert(id, HeldState { pairs: Arc::new(pairs), expires_at });
        self.revision += 1;
        id
    }

    /// Releases the read snapshots whose lifetime has ended by `now`.
    pub fn release_expired(&mut self, now: Duration) {
        let expired = self.held.0.iter().filter(|(_, state)| state.expires_at <= now).map(|(id, _)| *id);
        for id in expired.collect::<Vec<_>>() {
            self.release(id);
        }
    }

    /// Releases the read snapshot `id`, if it is held.
    fn release(&mut self, id: ReadSnapshotId) {
        let released = self.held.0.remove(&id);
        if released.is_some() {
            self.revision += 1;
        }
    }

    /// Releases the oldest read snapshots until the rest keep no more memory alive than the limit allows.
    pub fn enforce_memory_limit(&mut self, map: &mut StateMachine) {
        while self.exceeds_memory_limit(map)
            && let Some((oldest, _)) = self.held.0.get_min()
        {
            self.release(*oldest);
        }

        // The map counts overwritten pages by comparing with the newest read snapshot, which may have been released
        // here or since the last call.
        let newest = self.held.0.get_max().map(|(_, state)| state.pairs.first_tree());
        map.pairs.first_tree_mut().retained.set_newest_snapshot_tree(newest);
    }

    /// Returns whether the read snapshots keep too much memory alive. Flushed trees have an allowance of their own.
    #[inline]
    fn exceeds_memory_limit(&self, map: &StateMachine) -> bool {
        let overwritten = self.retained_overwritten_bytes(map);
        let flushed = self.retained_flushed_tree_bytes().saturating_sub(self.written_bytes_max);
        overwritten + flushed > self.limits.bytes as u64
    }

    /// Releases all read snapshots. Call this when the map is replaced, because each would keep the whole old map
    /// alive.
    pub fn clear(&mut self) {
        self.held = ReadSnapshotStates::default();
        self.revision += 1;
        self.written_trees.clear();
    }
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
        self.pairs.serve_read_snapshot_query(read)
    }
}

impl PairStore {
    fn serve_read_snapshot_query(&self, read: &ReadSnapshotSelection) -> ReadResult<ReadSnapshotResponse> {
        Ok(match read {
            ReadSnapshotSelection::Keys(keys) => self
                .get_each(keys, |_, found| Ok(found))?
                .map_or(ReadSnapshotResponse::TooLong, ReadSnapshotResponse::Values),
            ReadSnapshotSelection::Page(scan) => ReadSnapshotResponse::Page(self.scan(scan)?),
            ReadSnapshotSelection::PageBack(scan) => ReadSnapshotResponse::Page(self.scan_back(scan)?),
            ReadSnapshotSelection::Count(scan) => self.count_pairs(scan)?,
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
