//! The in-memory log: the term and length of every live entry, and the last entries with their payloads.
//!
//! ```text
//!        base          snapshot                     last
//!          |  trailing    |          live             |
//! metas:   [..............|...........................]     every index after `base`
//! tail:            [......|...........................]     the last entries, with payloads, on the heap
//! ```
//! Entries after the snapshot are live: they count in [`RaftLog::frame_bytes_above_snapshot`] and are on disk. Trailing entries, which the snapshot
//! covers, are kept for slightly lagging followers as long as they are on the heap. If a follower awaits more of them, to
//! continue after the snapshot that it is being sent, they stay readable in their segments, up to the size of a snapshot. When
//! the tail is over its limit, it evicts its oldest entry if that entry can be read from disk, or is trailing and not awaited.
//!
//! An entry that spans several indexes has its length at the last of them, and length 0 at the others: no payload is empty.
//! `base`, `snapshot` and `last` are always the end of an entry.

use std::collections::VecDeque;

use raftmap_storage::types::{Entry, EntryMeta, Index, Position, Term, frame_len};

use super::entry::{first_index, log_indexes_spanned};
use super::{EvictedEntries, EvictedReadError};

/// How much compacted log is kept for a lagging follower.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct TrailingLogLimits {
    /// The bytes of its frames.
    pub bytes: u64,
    /// The indexes that it spans.
    pub indexes: u64,
}

/// Limits on one batch of entries. The first limit reached applies, and one entry always fits.
#[derive(Clone, Copy, Debug)]
pub(super) struct EntryBatchLimits {
    /// Indexes.
    pub(super) count_max: usize,
    /// Payload bytes.
    pub(super) bytes_max: usize,
}

#[derive(Debug)]
pub(super) struct RaftLog {
    /// The entry right before `metas`. `base.index <= snapshot`.
    base: Position,
    /// The last entry covered by the newest durable or installed snapshot.
    snapshot: Index,
    metas: VecDeque<EntryMeta>,
    /// The last entries of `metas`, with their payloads.
    tail: VecDeque<Entry>,
    tail_bytes: usize,
    tail_bytes_max: usize,
    /// Entries up to here are in finished segment files, so they may leave memory: [`EvictedEntries`] reads them back.
    /// `sealed <= last`.
    sealed: Index,
    /// Frame bytes of the entries above `snapshot`.
    bytes: u64,
    /// The first entry that some follower still needs.
    awaited: Option<Index>,
    /// Frame bytes of the trailing entries.
    trailing: u64,
    /// Limit on the trailing bytes kept for a follower: sending more would take longer than another snapshot.
    trailing_max: u64,
    /// The least such limit, however short the snapshot's file is.
    trailing_max_floor: TrailingLogLimits,
    /// Entries up to this index can no longer be read from disk: the host may have deleted their segments.
    forgotten: Index,
}

impl RaftLog {
    pub(super) fn new(
        base: Position,
        metas: Vec<EntryMeta>,
        tail: Vec<Entry>,
        sealed: Index,
        tail_bytes_max: usize,
    ) -> Self {
        let bytes = metas.iter().map(meta_frame_len).sum();
        let tail_bytes = tail.iter().map(|entry| entry.payload.len()).sum();
        let metas = VecDeque::from(metas);
        let tail = VecDeque::from(tail);
        let mut log = Self {
            base,
            snapshot: base.index,
            metas,
            tail,
            tail_bytes,
            tail_bytes_max,
            sealed,
            bytes,
            awaited: None,
            trailing: 0,
            trailing_max: 0,
            trailing_max_floor: TrailingLogLimits::default(),
            forgotten: base.index,
        };
        log.sealed = sealed.min(log.last().index);
        log.evict_excess();
        log
    }

    /// The position of the last entry, or the base if the log is empty.
    pub(super) fn last(&self) -> Position {
        let index = Index(self.base.index.0 + self.metas.len() as u64);
        Position { index, term: self.metas.back().map_or(self.base.term, |meta| meta.term) }
    }

    /// The entry right before the first one that can still be sent.
    pub(super) fn base(&self) -> Position {
        self.base
    }

    /// The last entry covered by the snapshot.
    pub(super) fn snapshot_index(&self) -> Index {
        self.snapshot
    }

    /// Frame bytes of the entries above the snapshot.
    pub(super) fn frame_bytes_above_snapshot(&self) -> u64 {
        self.bytes
    }

    fn meta(&self, index: Index) -> Option<&EntryMeta> {
        let offset = index.0.checked_sub(self.base.index.0)?.checked_sub(1)?;
        self.metas.get(usize::try_from(offset).ok()?)
    }

    /// The term at `index`; `None` after the end and before the base.
    pub(super) fn term_at(&self, index: Index) -> Option<Term> {
        if index == self.base.index {
            return Some(self.base.term);
        }
        self.meta(index).map(|meta| meta.term)
    }

    pub(super) fn position_at(&self, index: Index) -> Option<Position> {
        self.term_at(index).map(|term| Position { index, term })
    }

    /// Whether the entry at this position is in this log.
    pub(super) fn holds(&self, position: Position) -> bool {
        self.term_at(position.index) == Some(position.term)
            && !self.entry_continues_after_index(position.index)
    }

    /// Whether the entry at `index` also spans the next index.
    pub(super) fn entry_continues_after_index(&self, index: Index) -> bool {
        self.meta(index).is_some_and(|meta| meta.payload_len == 0)
    }

    /// The highest index up to `index` at which an entry ends.
    pub(super) fn floor_entry_end(&self, mut index: Index) -> Index {
        while self.entry_continues_after_index(index) {
            index = index.prev();
        }
        index
    }

    /// The last index of the entry that spans `index`.
    fn ceil_entry_end(&self, mut index: Index) -> Index {
        while self.entry_continues_after_index(index) {
            index = index.next();
        }
        index
    }

    /// Payload bytes of the entries in `from..=through`.
    pub(super) fn payload_bytes(&self, from: Index, through: Index) -> u64 {
        let first = from.max(self.base.index.next()).0;
        (first..=through.min(self.last().index).0)
            .filter_map(|index| self.meta(Index(index)))
            .map(|meta| u64::from(meta.payload_len))
            .sum()
    }

    /// The first index of the term at `index`. Terms never decrease, so a binary search finds it.
    pub(super) fn first_of_term(&self, index: Index) -> Option<Index> {
        let term = self.term_at(index)?;
        if term == self.base.term {
            return Some(self.base.index);
        }
        let earlier = self.metas.partition_point(|meta| meta.term < term);
        Some(Index(self.base.index.0 + earlier as u64 + 1))
    }

    /// The last index whose term is not above `term`.
    pub(super) fn last_index_up_to_term(&self, term: Term) -> Index {
        let count = self.metas.partition_point(|meta| meta.term <= term);
        Index(self.base.index.0 + count as u64)
    }

    pub(super) fn append(&mut self, entry: Entry) {
        let last = self.last();
        assert!(first_index(&entry) == last.index.next(), "appending {} after {last}", entry.position);
        assert!(entry.position.term >= last.term, "appending {} after {last}", entry.position);
        let payload_len = u32::try_from(entry.payload.len()).unwrap_or(u32::MAX); // frames are far smaller
        let meta = EntryMeta { term: entry.position.term, payload_len };
        self.bytes += meta_frame_len(&meta);
        self.tail_bytes += entry.payload.len();
        let earlier = log_indexes_spanned(&entry.payload) as usize - 1;
        self.metas.extend(std::iter::repeat_n(EntryMeta { payload_len: 0, ..meta }, earlier));
        self.metas.push_back(meta);
        self.tail.push_back(entry);
        self.evict_excess();
    }

    /// Makes `last` the last index.
    pub(super) fn truncate(&mut self, last: Index) {
        assert!(last >= self.snapshot, "truncating to {last}, below the snapshot at {}", self.snapshot);
        assert!(!self.entry_continues_after_index(last), "truncating to {last}, in the middle of an entry");
        while self.last().index > last {
            self.bytes -= self.metas.pop_back().as_ref().map_or(0, meta_frame_len);
        }
        while self.tail.back().is_some_and(|entry| entry.position.index > last) {
            self.tail_bytes -= self.tail.pop_back().map_or(0, |entry| entry.payload.len());
        }
        self.sealed = self.sealed.min(last);
    }

    /// Compacts the log for a snapshot of `length` bytes at `snapshot`. Entries up to there stay only while on the heap or
    /// awaited.
    pub(super) fn compact(&mut self, snapshot: Index, length: u64) {
        assert!(snapshot <= self.last().index, "snapshot at {snapshot} after the end {}", self.last());
        for index in self.snapshot.next().0..=snapshot.0 {
            let frame = self.meta(Index(index)).map_or(0, meta_frame_len);
            self.bytes -= frame;
            self.trailing += frame;
        }
        self.snapshot = self.snapshot.max(snapshot);
        self.trailing_max = length;
        self.trim_memory();
    }

    /// Sets the first index that some follower still needs; `None` if no follower lags.
    pub(super) fn set_retained_from(&mut self, awaited: Option<Index>) {
        self.awaited = awaited;
        self.trim_memory();
    }

    /// Records that one more follower needs the entries from `from` on.
    pub(super) fn lower_retained_from(&mut self, from: Index) {
        self.awaited = Some(self.awaited.map_or(from, |awaited| awaited.min(from)));
    }

    /// Returns the index up to which no entry will be read back from disk any more.
    pub(super) fn release_unneeded_evicted_entries(&mut self) -> Index {
        let unused = self.awaited.map_or(self.snapshot, |awaited| awaited.prev().min(self.snapshot));
        self.forgotten = self.forgotten.max(unused).max(self.base.index);
        self.forgotten
    }

    /// Whether the trailing entry at `index` must stay readable after it is evicted from the heap.
    fn is_retained(&self, index: Index) -> bool {
        let TrailingLogLimits { bytes, indexes } = self.trailing_max_floor;
        let is_within_floor = self.trailing <= bytes && self.snapshot.0 - self.base.index.0 <= indexes;
        self.awaited.is_some_and(|awaited| index >= awaited)
            && index > self.forgotten
            && (self.trailing <= self.trailing_max || is_within_floor)
    }

    fn trim_memory(&mut self) {
        self.drop_unneeded_trailing_entries();
        self.evict_excess();
    }

    /// Drops the trailing entries that are neither on the heap nor awaited.
    fn drop_unneeded_trailing_entries(&mut self) {
        while self.base.index < self.snapshot
            && self.first_in_memory_index() > self.base.index.next()
            && !self.is_retained(self.ceil_entry_end(self.base.index.next()))
        {
            self.drop_first_entry();
        }
    }

    /// Drops every entry, because a snapshot from the leader does not match this log.
    pub(super) fn reset(&mut self, snapshot: Position) {
        self.metas.clear();
        self.tail.clear();
        self.base = snapshot;
        self.snapshot = snapshot.index;
        self.sealed = snapshot.index;
        self.bytes = 0;
        self.tail_bytes = 0;
        self.trailing = 0;
        self.forgotten = snapshot.index;
    }

    /// Entries up to `through` can be read back from now on.
    pub(super) fn mark_evictable_through(&mut self, through: Index) {
        self.sealed = self.sealed.max(through.min(self.last().index));
        self.evict_excess();
    }

    pub(super) fn set_trailing_max_floor(&mut self, limits: TrailingLogLimits) {
        if std::mem::replace(&mut self.trailing_max_floor, limits) != limits {
            self.trim_memory();
        }
    }

    pub(super) fn set_tail_bytes_max(&mut self, bytes: usize) {
        self.tail_bytes_max = bytes;
        self.evict_excess();
    }

    /// The first index of the tail, or the next index if the tail is empty.
    fn first_in_memory_index(&self) -> Index {
        self.tail.front().map_or_else(|| self.last().index.next(), first_index)
    }

    /// The entries on the heap, from the one that spans `from`.
    fn tail_from(&self, from: Index) -> impl Iterator<Item = &Entry> {
        self.tail.range(self.tail.partition_point(|entry| entry.position.index < from)..)
    }

    fn drop_first_entry(&mut self) {
        while let Some(meta) = self.metas.pop_front() {
            self.trailing -= meta_frame_len(&meta);
            self.base = Position { index: self.base.index.next(), term: meta.term };
            if meta.payload_len > 0 {
                return;
            }
        }
    }

    fn evict_excess(&mut self) {
        while self.tail_bytes > self.tail_bytes_max {
            let Some(first) = self.tail.front() else { return };
            if !self.may_evict(first.position.index) {
                return;
            }
            self.tail_bytes -= first.payload.len();
            self.tail.pop_front();
            self.drop_unneeded_trailing_entries();
        }
    }

    fn may_evict(&self, index: Index) -> bool {
        index <= self.sealed || (index <= self.snapshot && !self.is_retained(index))
    }

    /// The entries on the heap from `from` to the end. Entries not yet submitted to the disk are always on the heap.
    pub(super) fn in_memory_entries_from(&self, from: Index) -> Vec<Entry> {
        self.tail_from(from).cloned().collect()
    }

    /// Reads the entry that spans `from`, and those after it that end by `through` and are within the limits. `from` must be
    /// after the base and not after the end. `None` while they are being read from disk.
    pub(super) fn read(
        &self,
        from: Index,
        through: Index,
        EntryBatchLimits { count_max, bytes_max }: EntryBatchLimits,
        evicted: &mut dyn EvictedEntries,
    ) -> Result<Option<Vec<Entry>>, EvictedReadError> {
        let heap = self.first_in_memory_index();
        let through = through.min(Index(from.0.saturating_add(count_max as u64).saturating_sub(1)));
        let through = through.max(self.ceil_entry_end(from));
        if from < heap {
            let through = through.min(heap.prev());
            let Some(mut entries) = evicted.read(from, through, bytes_max)? else { return Ok(None) };
            sometimes!("entries were read back from a segment");
            let wanted = entries.iter().take_while(|entry| entry.position.index <= through).count();
            entries.truncate(wanted.max(1));
            self.check_read(from, &entries)?;
            return if entries.is_empty() {
                Err(EvictedReadError::Missing { from })
            } else {
                Ok(Some(entries))
            };
        }
        let mut bytes = 0;
        let within = |entry: &&Entry| {
            let first = bytes == 0;
            bytes += entry.payload.len().max(1);
            first || bytes <= bytes_max && entry.position.index <= through
        };
        Ok(Some(self.tail_from(from).take_while(within).cloned().collect()))
    }

    /// Checks entries read from disk against the in-memory metadata. Entries that differ must never be sent or applied.
    fn check_read<'a>(
        &self,
        from: Index,
        entries: impl IntoIterator<Item = &'a Entry>,
    ) -> Result<(), EvictedReadError> {
        let mut index = self.floor_entry_end(from.prev()).next();
        for entry in entries {
            if first_index(entry) != index
                || self.position_at(self.ceil_entry_end(index)) != Some(entry.position)
            {
                return Err(EvictedReadError::Mismatch { wanted: index, found: entry.position });
            }
            index = entry.position.index.next();
        }
        Ok(())
    }

    /// Panics if the ends of the log are inconsistent. Takes constant time.
    pub(super) fn check_boundary_invariants(&self) {
        let last = self.last();
        assert!(self.base.index <= self.snapshot && self.snapshot <= last.index, "{self:?}");
        assert!(self.sealed <= last.index.max(self.snapshot), "sealed {} beyond the end", self.sealed);
        let heap = self.first_in_memory_index();
        assert!(heap.prev() <= self.sealed.max(self.base.index), "{heap} is the first on the heap, {self:?}");
        let first = self.tail.front().map(|entry| entry.position);
        assert!(first.is_none_or(|first| self.holds(first)), "{first:?} is the first on the heap");
        assert!(
            ![self.snapshot, heap.prev(), last.index]
                .iter()
                .any(|end| self.entry_continues_after_index(*end)),
            "{self:?}"
        );
        let newest = self.tail.back().map(|entry| entry.position);
        assert!(newest.is_none_or(|newest| newest == last), "{newest:?} is the newest, and the end {last}");
        let before = self.term_at(last.index.prev());
        assert!(before.is_none_or(|before| before <= last.term), "{last} after an entry of term {before:?}");
        let may_go = first.is_some_and(|first| self.may_evict(first.index));
        assert!(self.tail_bytes <= self.tail_bytes_max || !may_go, "the tail is over its bound");
    }

    /// Panics when the counters have drifted from what they count.
    pub(super) fn check_invariants(&self) {
        self.check_boundary_invariants();
        let live = self.metas.iter().skip((self.snapshot.0 - self.base.index.0) as usize);
        assert_eq!(self.bytes, live.map(meta_frame_len).sum::<u64>(), "bytes of live entries");
        let trailing = self.metas.iter().take((self.snapshot.0 - self.base.index.0) as usize);
        assert_eq!(self.trailing, trailing.map(meta_frame_len).sum::<u64>(), "bytes of trailing entries");
        let tail_bytes = self.tail.iter().map(|entry| entry.payload.len()).sum::<usize>();
        assert_eq!(self.tail_bytes, tail_bytes, "payload bytes on the heap");
        let mut term = self.base.term;
        for meta in &self.metas {
            assert!(meta.term >= term, "terms of the log go back from {term} to {}", meta.term);
            term = meta.term;
        }
        let checked = self.check_read(self.first_in_memory_index(), &self.tail);
        assert!(checked.is_ok(), "heap against records: {checked:?}");
    }
}

fn meta_frame_len(meta: &EntryMeta) -> u64 {
    if meta.payload_len == 0 { 0 } else { frame_len(u64::from(meta.payload_len)) }
}
