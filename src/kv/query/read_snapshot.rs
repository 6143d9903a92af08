//! Read snapshots: past states of the map that one member holds, so that a client can make many reads of one state.
//!
//! Unlike a Raft snapshot, a read snapshot is not a file and is not replicated. A client opens it, reads from it by its
//! [`ReadSnapshotId`], and closes it, all on the same member, which keeps it in [`ReadSnapshots`]. Such a
//! state is *held*. A client in the member's own process needs no request, and [*keeps*](KeptStates) a state instead.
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
//! A client may vanish without closing its read snapshots. The member therefore limits their number, their idle time and
//! their memory, and releases the oldest first. A later read then gets [`ReadSnapshotResponse::Gone`].
//!
//! A loop that rewrites the pairs that it reads must reach its end. So the read snapshots together may keep a whole
//! [memory share](crate::replica::tables::sizes) beyond their limit. One state never keeps more than that, although its
//! charge may grow further, because it includes what short-lived later states have kept. So nothing is released while the
//! states after the oldest are within the limit.

use std::ops::RangeInclusive;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use imbl::OrdMap;
use raftmap_storage::types::Index;
use serde::{Deserialize, Serialize};

use super::past_state::{KeptStates, PastState};
use super::scan::{Page, SCAN_PAGE_PAIRS_MAX, Scan};
use super::select::{SelectedKey, WithTtl};
use crate::codec::{self, optional_octets};
use crate::kv::command::LogTime;
use crate::kv::layers::{FrozenTree, ReadResult};
use crate::kv::machine::StateMachine;
use crate::kv::query::select::KEYS_PER_READ_MAX;
use crate::kv::store::pairs::Versioned;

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
    /// A page in ascending key order whose values are left empty.
    KeyPage(Scan),
    /// A page in ascending key order, with the TTLs of its keys.
    PageWithTtls(Scan),
    /// The values of some keys, with their TTLs.
    Ttls(
        #[serde(deserialize_with = "codec::deserialize_at_most::<KEYS_PER_READ_MAX, _, _>")] Vec<SelectedKey>,
    ),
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
    /// The requested page, with the TTLs of its keys.
    PageWithTtls {
        /// The pairs.
        page: Page,
        /// For each pair, the milliseconds that its TTL had left when the read snapshot was opened, if it has one.
        #[serde(deserialize_with = "codec::deserialize_at_most::<{ SCAN_PAGE_PAIRS_MAX as usize }, _, _>")]
        ttls_ms: Vec<Option<u64>>,
    },
    /// As `Values`, with what each TTL had left when the read snapshot was opened.
    Ttls(
        #[serde(deserialize_with = "codec::deserialize_at_most::<KEYS_PER_READ_MAX, _, _>")]
        Vec<Option<WithTtl>>,
    ),
}

/// The limits on one member's read snapshots.
#[derive(Clone, Copy, Debug)]
pub struct ReadSnapshotLimits {
    /// The maximum number of read snapshots that are held at once. Further ones are refused.
    pub count: usize,
    /// The time after its last use at which a read snapshot is released.
    pub lifetime: Duration,
    /// The memory in bytes that all read snapshots may keep alive beyond one memory share.
    pub bytes: usize,
    /// Whether that limit applies to kept states too. In the host of a shared map it does not.
    pub limits_kept_bytes: bool,
}

impl Default for ReadSnapshotLimits {
    fn default() -> Self {
        Self { count: 4_096, lifetime: Duration::from_secs(300), bytes: 256 << 20, limits_kept_bytes: true }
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
    held: OrdMap<ReadSnapshotId, HeldState>,
    kept: Option<Arc<dyn KeptStates>>,
    /// A counter that rises whenever `held` changes.
    revision: u64,
    /// The flushed trees that some read snapshot may still hold.
    written_trees: Vec<FlushedTree>,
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
    state: Arc<PastState>,
    /// The time, by the member's clock, of the latest request for this state.
    used_at: Duration,
}

/// A member's read snapshots, as readers on other threads see them. Cloning copies two pointers. The default has no
/// states, and belongs to no member.
#[derive(Clone, Debug, Default)]
pub struct ReadSnapshotStates {
    /// The held states, oldest first.
    held: OrdMap<ReadSnapshotId, HeldState>,
    /// The member's list of kept states.
    kept: Option<Arc<dyn KeptStates>>,
}

impl ReadSnapshotStates {
    /// Reads from the state `id`. Returns `None` if that state is not held, or for a read of no keys. By such a read a
    /// client reports that it still uses the state, which the member itself must learn.
    ///
    /// # Errors
    /// A table cannot be read.
    pub fn read(
        &self,
        id: ReadSnapshotId,
        read: &ReadSnapshotSelection,
    ) -> ReadResult<Option<ReadSnapshotResponse>> {
        let is_report = matches!(read, ReadSnapshotSelection::Keys(keys) if keys.is_empty());
        self.state(id).filter(|_| !is_report).map(|state| state.read(read)).transpose()
    }

    /// Returns the state `id` for a read, or `None` if that state is not held.
    pub(crate) fn state(&self, id: ReadSnapshotId) -> Option<&PastState> {
        self.held.get(&id).map(|held| &*held.state)
    }

    /// Returns a set with only the state `id`, whose reads wait for the disk. The set is empty if `id` is `None` or is
    /// not held.
    #[must_use]
    pub fn blocking_clone_of(&self, id: Option<ReadSnapshotId>) -> Self {
        let mut states = Self::default();
        if let Some(id) = id
            && let Some(held) = self.held.get(&id)
        {
            states.held.insert(id, HeldState { state: Arc::new(held.state.blocking_clone()), ..*held });
        }
        states
    }

    /// Returns the list of kept states, if this set comes from a member in this process.
    pub(crate) fn kept_states(&self) -> Option<&dyn KeptStates> {
        self.kept.as_deref()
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
        self.selection().map_or((&[], None), ReadSnapshotSelection::keys_and_scan)
    }

    /// Returns the length in bytes of the longest key in the request.
    pub fn longest_key(&self) -> usize {
        self.selection().map_or(0, ReadSnapshotSelection::longest_key)
    }

    /// Returns the approximate memory use in bytes.
    pub fn memory_bytes(&self) -> usize {
        self.selection().map_or(0, ReadSnapshotSelection::memory_bytes)
    }

    fn selection(&self) -> Option<&ReadSnapshotSelection> {
        match self {
            Self::Open { .. } | Self::Close(_) => None,
            Self::Read(_, read) => Some(read),
        }
    }
}

impl ReadSnapshotSelection {
    /// Returns the listed keys, and the scan if there is one.
    pub(crate) fn keys_and_scan(&self) -> (&[SelectedKey], Option<&Scan>) {
        match self {
            Self::Keys(keys) | Self::Ttls(keys) => (keys, None),
            Self::Page(scan)
            | Self::PageBack(scan)
            | Self::Count(scan)
            | Self::KeyPage(scan)
            | Self::PageWithTtls(scan) => (&[], Some(scan)),
        }
    }

    /// Returns the length in bytes of the longest key.
    pub(crate) fn longest_key(&self) -> usize {
        let (keys, scan) = self.keys_and_scan();
        keys.iter().map(|key| key.0.len()).chain(scan.map(Scan::longest_key)).max().unwrap_or_default()
    }

    /// Returns the approximate memory use in bytes.
    pub(crate) fn memory_bytes(&self) -> usize {
        let (keys, scan) = self.keys_and_scan();
        let key_bytes: usize = keys.iter().map(|key| size_of_val(key) + key.0.len()).sum();
        let scan_bytes = scan.map_or(0, |scan| KEYS_IN_SCAN_MAX * scan.longest_key());
        key_bytes + scan_bytes
    }
}

impl ReadSnapshots {
    /// Creates an empty set of read snapshots. `kept` is the list for the clients in this process, if there are any.
    pub fn new(limits: ReadSnapshotLimits, kept: Option<Arc<dyn KeptStates>>) -> Self {
        Self { limits, held: OrdMap::new(), kept, revision: 0, written_trees: Vec::new() }
    }

    /// Returns a cheap clone of the states that are currently held.
    pub fn clone_held_states(&self) -> ReadSnapshotStates {
        ReadSnapshotStates { held: self.held.clone(), kept: self.kept.clone() }
    }

    /// Returns a number that changes whenever a read snapshot is opened or released. It tells the caller when a clone
    /// of the held states is out of date.
    pub fn open_and_release_counter(&self) -> u64 {
        self.revision
    }

    /// Returns the number of read snapshots that are held or kept.
    pub fn count(&self) -> usize {
        self.held.len() + self.kept.as_deref().map_or(0, KeptStates::count)
    }

    /// Returns an upper bound of the memory in bytes that the read snapshots keep alive in addition to `map`.
    pub fn retained_bytes_bound(&self, map: &StateMachine) -> u64 {
        self.retained_bytes_from(0, map, self.kept.as_deref())
    }

    /// Returns an upper bound of the bytes that the states from the log index `first` on keep alive, of those that are held
    /// or in `kept`.
    fn retained_bytes_from(&self, first: u64, map: &StateMachine, kept: Option<&dyn KeptStates>) -> u64 {
        let Some((_, oldest)) = self.first_state_from(first, kept) else { return 0 };
        let flushed = self.written_trees.iter().filter(|tree| self.holds_tree_from(first, tree, kept));
        oldest.overwritten_bytes(map) + flushed.map(|tree| tree.bytes).sum::<u64>()
    }

    /// Returns whether a state from the log index `first` on refers to `tree`.
    fn holds_tree_from(&self, first: u64, tree: &FlushedTree, kept: Option<&dyn KeptStates>) -> bool {
        let state = self.first_state_from(first.max(*tree.indexes.start()), kept);
        state.is_some_and(|(index, _)| tree.indexes.contains(&index.0))
    }

    /// Returns the oldest state from the log index `first` on, of those that are held or in `kept`.
    fn first_state_from(&self, first: u64, kept: Option<&dyn KeptStates>) -> Option<(Index, Arc<PastState>)> {
        let held = self.held.get_next(&ReadSnapshotId { index: Index(first), token: 0 });
        let held = held.map(|(id, held)| (id.index, Arc::clone(&held.state)));
        held.into_iter().chain(kept.and_then(|kept| kept.first_from(first))).min_by_key(|(index, _)| *index)
    }

    /// Records that the tree `frozen` has been flushed, so that a table has replaced it in `map`.
    pub fn on_frozen_tree_written(&mut self, frozen: &FrozenTree, map: &StateMachine) {
        // The tree began after the previous freeze. Every state from then until now holds it, either as the tree that
        // takes writes or as the frozen tree.
        let indexes = frozen.name().after..=map.applied_index().0;
        self.written_trees.push(FlushedTree { indexes, bytes: frozen.memory_bytes() });

        let mut trees = std::mem::take(&mut self.written_trees);
        trees.retain(|tree| self.holds_tree_from(0, tree, self.kept.as_deref()));
        self.written_trees = trees;
    }

    /// Releases the oldest read snapshot, and returns whether it did. Read snapshots with an unlimited lifetime are
    /// left for their client to close.
    pub fn release_oldest(&mut self) -> bool {
        self.limits.lifetime != Duration::MAX && self.release_oldest_state(true)
    }

    /// Releases the oldest held state, or the oldest of all if `includes_kept`. Returns whether there was one.
    fn release_oldest_state(&mut self, includes_kept: bool) -> bool {
        let list = self.kept.as_deref().filter(|_| includes_kept);
        let kept = list.and_then(KeptStates::oldest).map(|(index, _)| index);
        match self.held.get_min() {
            Some((id, _)) if kept.is_none_or(|kept| id.index <= kept) => {
                self.release(*id);
                true
            }
            Some(_) | None => list.is_some_and(KeptStates::release_oldest),
        }
    }

    /// Serves a request against `map`, the member's applied state, whose present log time is `log_time`. Returns the
    /// log index of the state that the response is about, and the response.
    ///
    /// # Errors
    /// A table cannot be read.
    pub fn serve(
        &mut self,
        now: Duration,
        log_time: LogTime,
        map: &mut StateMachine,
        request: &ReadSnapshotRequest,
    ) -> ReadResult<(Index, ReadSnapshotResponse)> {
        Ok(match request {
            ReadSnapshotRequest::Open { .. } if self.held.len() >= self.limits.count => {
                (map.applied_index(), ReadSnapshotResponse::TooMany)
            }
            ReadSnapshotRequest::Open { token } => {
                let id = self.open(now, log_time, map, *token);
                (id.index, ReadSnapshotResponse::Opened)
            }
            ReadSnapshotRequest::Read(id, read) => {
                let response = self.held.get_mut(id).map(|held| {
                    held.used_at = now;
                    held.state.read(read)
                });
                (id.index, response.transpose()?.unwrap_or(ReadSnapshotResponse::Gone))
            }
            ReadSnapshotRequest::Close(id) => {
                self.release(*id);
                self.prepare_for_writes(map);
                (id.index, ReadSnapshotResponse::Gone)
            }
        })
    }

    /// Holds the current state of `map` as a new read snapshot, and returns its id.
    fn open(&mut self, now: Duration, time: LogTime, map: &mut StateMachine, token: u64) -> ReadSnapshotId {
        let id = ReadSnapshotId { index: map.applied_index(), token };
        let state = Arc::new(PastState::lean(map, time.max(map.log_time())));
        map.count_pages_left_to(Some(&state));

        self.held.insert(id, HeldState { state, used_at: now });
        self.revision += 1;
        id
    }

    /// Releases the read snapshots that have not been used for their lifetime.
    pub fn release_expired(&mut self, now: Duration) {
        let lifetime = self.limits.lifetime;
        let expired = self.held.iter().filter(|(_, held)| now.saturating_sub(held.used_at) >= lifetime);
        for id in expired.map(|(id, _)| *id).collect::<Vec<_>>() {
            self.release(id);
        }
        if let Some(kept) = &self.kept {
            kept.release_unused(now, lifetime);
        }
    }

    /// Releases the read snapshot `id`, if it is held.
    fn release(&mut self, id: ReadSnapshotId) {
        let released = self.held.remove(&id);
        if released.is_some() {
            self.revision += 1;
        }
    }

    /// Releases the oldest read snapshots until the rest keep no more memory alive than the limit allows.
    /// `share_bytes` is the node's memory share.
    pub fn enforce_memory_limit(&mut self, map: &mut StateMachine, share_bytes: u64) {
        while self.exceeds_memory_limit(map, share_bytes)
            && self.release_oldest_state(self.limits.limits_kept_bytes)
        {}
        self.prepare_for_writes(map);
    }

    /// Makes `map` count the pages that its next writes leave to read snapshots. It finds them by comparing with the
    /// newest state, which a client may have kept or dropped since the last call.
    pub fn prepare_for_writes(&self, map: &mut StateMachine) {
        let held = self.held.get_max().map(|(id, held)| (id.index, Arc::clone(&held.state)));
        let kept = self.kept.as_deref().and_then(KeptStates::newest);
        let newest = held.into_iter().chain(kept).max_by_key(|(index, _)| *index);
        map.count_pages_left_to(newest.as_ref().map(|(_, state)| &**state));
    }

    /// Returns whether the read snapshots keep too much memory alive.
    #[inline]
    fn exceeds_memory_limit(&self, map: &StateMachine, share_bytes: u64) -> bool {
        let kept = self.kept.as_deref().filter(|_| self.limits.limits_kept_bytes);
        let Some((oldest, _)) = self.first_state_from(0, kept) else { return false };
        let limit = self.limits.bytes as u64;
        self.retained_bytes_from(oldest.0, map, kept) > limit.saturating_add(share_bytes)
            && self.retained_bytes_from(oldest.0 + 1, map, kept) > limit
    }

    /// Releases all read snapshots. Call this when the map is replaced, because each would keep the whole old map
    /// alive.
    pub fn clear(&mut self) {
        self.held.clear();
        while self.kept.as_deref().is_some_and(KeptStates::release_oldest) {}
        self.revision += 1;
        self.written_trees.clear();
    }
}

impl Drop for ReadSnapshots {
    /// Takes the kept states away, so that no forgotten snapshot keeps the files of a closed map open.
    fn drop(&mut self) {
        self.clear();
    }
}
