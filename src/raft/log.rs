//! The Raft log as the core sees it: the term and length of every entry, and the payloads of the newest entries.
//!
//! Raft mostly compares terms, so the log keeps that metadata in memory for all entries. Payloads are large, so only
//! the *tail* keeps them. Older payloads are *evicted*, and read back from disk through [`EvictedEntries`] when they
//! are needed.
//!
//! ```text
//!        base          snapshot                     last
//!          |  trailing    |          live             |
//! metas:   [..............|...........................]     every index after `base`
//! tail:            [......|...........................]     the newest entries, with their payloads
//! ```
//!
//! The snapshot divides the entries into two kinds:
//!
//! - *Live* entries follow the snapshot. They count towards the log's size limit.
//! - *Trailing* entries are already covered by the snapshot. They are kept so that a lagging follower needs no
//!   snapshot.
//!
//! A trailing entry is kept while it is in the tail, or while it is *retained*: a follower still needs it, and the
//! trailing entries together are small enough to be worth sending.
//!
//! For example, the log ends at 120, the tail begins at 91, and a snapshot is taken at 100. Entries 101 to 120 are
//! live, and 91 to 100 are trailing, so `base` moves to 90. If a follower still needs entry 70, then 70 to 90 are
//! retained as well, and `base` is 69.
//!
//! # Freeing memory
//!
//! 1. *Evicting* removes the oldest payload from `tail`, once the tail exceeds its limit. The entry must be *sealed*
//!    (in a finished log file, from which it can be read back), or else be trailing and not retained.
//! 2. *Dropping* removes the oldest entry from `metas`, and advances `base`. The entry must be trailing, evicted and
//!    not retained. So every eviction is followed by an attempt to drop.
//!
//! # Entries with several indexes
//!
//! An entry with several writes [spans](super::entry) one index for each. Its length is recorded at its last index, its
//! *end*. The other indexes have length 0, which no real payload has. Here the middle entry spans 11 to 13:
//!
//! ```text
//! index:         10   11   12   13   14
//! payload_len:   40    0    0   90   25
//! ```
//!
//! `floor_entry_end(12)` is 10, and `ceil_entry_end(12)` is 13. `base`, `snapshot` and `last` are always ends.
//!
//! An entry's *frame* is its payload plus the header and padding that it has on disk.

use std::collections::VecDeque;

use raftmap_storage::types::{Entry, EntryMeta, Index, Position, Term, frame_len};

use super::entry::{first_index, log_indexes_spanned};
use super::{EvictedEntries, EvictedReadError};

/// An amount of already compacted log that a leader may keep for a lagging follower.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct TrailingLogLimits {
    /// The size of the entries on disk, in bytes.
    pub bytes: u64,
    /// The number of log indexes that the entries occupy.
    pub indexes: u64,
}

/// Limits on one batch of entries. The first limit reached applies, but a batch always has at least one entry.
#[derive(Clone, Copy, Debug)]
pub(super) struct EntryBatchLimits {
    /// The maximum number of log indexes.
    pub(super) count_max: usize,
    /// The maximum payload bytes.
    pub(super) bytes_max: usize,
}

/// The in-memory view of a node's log. The module documentation has its layout.
#[derive(Debug)]
pub(super) struct RaftLog {
    /// The position just before the first element of `metas`. `base.index <= snapshot`.
    base: Position,
    /// The last index covered by the newest durable or installed snapshot.
    snapshot: Index,
    /// The term and payload length at every index after `base`.
    metas: VecDeque<EntryMeta>,

    /// The last entries of `metas`, with their payloads.
    tail: VecDeque<Entry>,
    /// The total payload size of `tail`.
    tail_bytes: usize,
    /// The payload size above which `tail` evicts entries.
    tail_bytes_max: usize,

    /// The highest index that is in a finished log file, and so can be evicted and read back. `sealed <= last`.
    sealed: Index,

    /// The frame bytes of the live entries.
    live_bytes: u64,

    /// The first index that some follower still needs. Trailing entries from this index on may be retained. `None`
    /// retains nothing.
    retained_from: Option<Index>,
    /// The frame bytes of the trailing entries.
    trailing_bytes: u64,
    /// The limit on the trailing bytes that are retained. This is the size of the snapshot, because sending more log
    /// would take longer than sending another snapshot.
    trailing_bytes_max: u64,
    /// The amount of trailing log that may be retained even if it exceeds `trailing_bytes_max`, so that a small map
    /// does not send a snapshot for every short lag.
    trailing_max_floor: TrailingLogLimits,

    /// The index up to which the driver, the code that performs the I/O, was allowed to delete the log's files. No
    /// entry up to this index can be read back, so none can be retained.
    deletable_through: Index,
}

impl RaftLog {
    /// Creates the log from restored state. `base` is the snapshot's position, and `metas` describes every index after
    /// it.
    pub(super) fn new(
        base: Position,
        metas: Vec<EntryMeta>,
        tail: Vec<Entry>,
        sealed: Index,
        tail_bytes_max: usize,
    ) -> Self {
        let live_bytes = metas.iter().map(meta_frame_len).sum();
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
            live_bytes,
            retained_from: None,
            trailing_bytes: 0,
            trailing_bytes_max: 0,
            trailing_max_floor: TrailingLogLimits::default(),
            deletable_through: base.index,
        };

        log.sealed = sealed.min(log.last().index);
        log.evict_excess();
        log
    }

    /// Returns the position of the last entry, or the base if the log is empty.
    pub(super) fn last(&self) -> Position {
        let index = Index(self.base.index.0 + self.metas.len() as u64);
        Position { index, term: self.metas.back().map_or(self.base.term, |meta| meta.term) }
    }

    /// Returns the position just before the first entry that can still be sent to a follower.
    pub(super) fn base(&self) -> Position {
        self.base
    }

    /// Returns the last index that the snapshot covers.
    pub(super) fn snapshot_index(&self) -> Index {
        self.snapshot
    }

    /// Returns the size on disk of the entries above the snapshot.
    pub(super) fn frame_bytes_above_snapshot(&self) -> u64 {
        self.live_bytes
    }

    /// Returns the metadata at `index`, or `None` if `index` is after the end or not after the base.
    fn meta(&self, index: Index) -> Option<&EntryMeta> {
        let offset = index.0.checked_sub(self.base.index.0)?.checked_sub(1)?;
        self.metas.get(usize::try_from(offset).ok()?)
    }

    /// Returns the term at `index`, or `None` if `index` is before the base or after the end.
    pub(super) fn term_at(&self, index: Index) -> Option<Term> {
        if index == self.base.index {
            return Some(self.base.term);
        }
        self.meta(index).map(|meta| meta.term)
    }

    /// Returns the position at `index`, or `None` if `index` is before the base or after the end.
    pub(super) fn position_at(&self, index: Index) -> Option<Position> {
        self.term_at(index).map(|term| Position { index, term })
    }

    /// Returns whether this log has an entry that ends at the index of `position`, with the same term.
    pub(super) fn holds(&self, position: Position) -> bool {
        self.term_at(position.index) == Some(position.term)
            && !self.entry_continues_after_index(position.index)
    }

    /// Returns whether the entry at `index` also spans the next index.
    pub(super) fn entry_continues_after_index(&self, index: Index) -> bool {
        self.meta(index).is_some_and(|meta| meta.payload_len == 0)
    }

    /// Rounds `index` down to the nearest index at which an entry ends.
    pub(super) fn floor_entry_end(&self, mut index: Index) -> Index {
        while self.entry_continues_after_index(index) {
            index = index.prev();
        }
        index
    }

    /// Rounds `index` up to the nearest index at which an entry ends.
    fn ceil_entry_end(&self, mut index: Index) -> Index {
        while self.entry_continues_after_index(index) {
            index = index.next();
        }
        index
    }

    /// Returns the payload bytes of the entries in `from..=through`.
    pub(super) fn payload_bytes(&self, from: Index, through: Index) -> u64 {
        let first = from.max(self.base.index.next()).0;
        (first..=through.min(self.last().index).0)
            .filter_map(|index| self.meta(Index(index)))
            .map(|meta| u64::from(meta.payload_len))
            .sum()
    }

    /// Returns the first known index that has the same term as `index`, or `None` if `index` is not in the log.
    pub(super) fn first_of_term(&self, index: Index) -> Option<Index> {
        let term = self.term_at(index)?;
        if term == self.base.term {
            return Some(self.base.index);
        }

        // Terms never decrease, so a binary search finds the start of the term.
        let earlier = self.metas.partition_point(|meta| meta.term < term);
        Some(Index(self.base.index.0 + earlier as u64 + 1))
    }

    /// Returns the last index whose term is at most `term`, or the base if the log has no such entry.
    pub(super) fn last_index_up_to_term(&self, term: Term) -> Index {
        let count = self.metas.partition_point(|meta| meta.term <= term);
        Index(self.base.index.0 + count as u64)
    }

    /// Appends an entry, which must directly follow the last entry and must not have a lower term.
    pub(super) fn append(&mut self, entry: Entry) {
        let last = self.last();
        assert!(first_index(&entry) == last.index.next(), "appending {} after {last}", entry.position);
        assert!(entry.position.term >= last.term, "appending {} after {last}", entry.position);

        let payload_len = u32::try_from(entry.payload.len()).unwrap_or(u32::MAX); // frames are far smaller
        let meta = EntryMeta { term: entry.position.term, payload_len };
        self.live_bytes += meta_frame_len(&meta);
        self.tail_bytes += entry.payload.len();

        // Only the entry's last index carries its length.
        let earlier_indexes = log_indexes_spanned(&entry.payload) as usize - 1;
        self.metas.extend(std::iter::repeat_n(EntryMeta { payload_len: 0, ..meta }, earlier_indexes));
        self.metas.push_back(meta);
        self.tail.push_back(entry);

        self.evict_excess();
    }

    /// Removes the entries above `last`, which must be the end of an entry and not below the snapshot.
    pub(super) fn truncate(&mut self, last: Index) {
        assert!(last >= self.snapshot, "truncating to {last}, below the snapshot at {}", self.snapshot);
        assert!(!self.entry_continues_after_index(last), "truncating to {last}, in the middle of an entry");

        while self.last().index > last {
            self.live_bytes -= self.metas.pop_back().as_ref().map_or(0, meta_frame_len);
        }

        while self.tail.back().is_some_and(|entry| entry.position.index > last) {
            self.tail_bytes -= self.tail.pop_back().map_or(0, |entry| entry.payload.len());
        }

        self.sealed = self.sealed.min(last);
    }

    /// Compacts the log for a snapshot of `length` bytes at index `snapshot`. The live entries up to that index become
    /// trailing entries.
    pub(super) fn compact(&mut self, snapshot: Index, length: u64) {
        assert!(snapshot <= self.last().index, "snapshot at {snapshot} after the end {}", self.last());

        for index in self.snapshot.next().0..=snapshot.0 {
            let frame = self.meta(Index(index)).map_or(0, meta_frame_len);
            self.live_bytes -= frame;
            self.trailing_bytes += frame;
        }

        self.snapshot = self.snapshot.max(snapshot);
        self.trailing_bytes_max = length;
        self.trim_memory();
    }

    /// Sets the first index that some follower still needs, or `None` to retain nothing for followers.
    pub(super) fn set_retained_from(&mut self, first_needed: Option<Index>) {
        self.retained_from = first_needed;
        self.trim_memory();
    }

    /// Records that one more follower needs the entries starting at `from`.
    pub(super) fn lower_retained_from(&mut self, from: Index) {
        self.retained_from = Some(self.retained_from.map_or(from, |retained_from| retained_from.min(from)));
    }

    /// Gives up reading back the trailing entries that no follower needs. Returns the index up to which the driver may
    /// delete the log's files.
    ///
    /// For example, with the snapshot at 100 and a follower that needs entry 70, the files up to 69 may go. The result
    /// never decreases, because deleted files do not come back.
    pub(super) fn release_unneeded_evicted_entries(&mut self) -> Index {
        let unneeded_through = match self.retained_from {
            Some(first_needed) => first_needed.prev().min(self.snapshot),
            None => self.snapshot,
        };
        self.deletable_through = self.deletable_through.max(unneeded_through).max(self.base.index);
        self.deletable_through
    }

    /// Returns whether the trailing entry at `index` must stay readable after it is evicted from memory.
    fn is_retained(&self, index: Index) -> bool {
        let Some(first_needed) = self.retained_from else { return false };
        if index < first_needed || index <= self.deletable_through {
            return false;
        }

        // Retain the entry if the trailing entries are no larger than the snapshot, or are within the allowance for
        // small maps. Otherwise the follower is better served by another snapshot.
        let floor = self.trailing_max_floor;
        let trailing_indexes = self.snapshot.0 - self.base.index.0;
        let is_within_floor = self.trailing_bytes <= floor.bytes && trailing_indexes <= floor.indexes;
        self.trailing_bytes <= self.trailing_bytes_max || is_within_floor
    }

    /// Frees the memory that is no longer needed after a limit or the snapshot has changed.
    fn trim_memory(&mut self) {
        self.drop_unneeded_trailing_entries();
        self.evict_excess();
    }

    /// Drops the metadata of the oldest trailing entries, as long as they are neither in the tail nor retained.
    fn drop_unneeded_trailing_entries(&mut self) {
        while self.base.index < self.snapshot {
            let oldest = self.base.index.next();
            let is_in_tail = self.first_in_memory_index() <= oldest;
            if is_in_tail || self.is_retained(self.ceil_entry_end(oldest)) {
                return;
            }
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

        self.live_bytes = 0;
        self.tail_bytes = 0;
        self.trailing_bytes = 0;
        self.deletable_through = snapshot.index;
    }

    /// Records that the entries up to `through` are sealed, and so can be evicted and read back.
    pub(super) fn mark_evictable_through(&mut self, through: Index) {
        self.sealed = self.sealed.max(through.min(self.last().index));
        self.evict_excess();
    }

    /// Sets the amount of trailing log that may be retained even if the snapshot is smaller.
    pub(super) fn set_trailing_max_floor(&mut self, limits: TrailingLogLimits) {
        if self.trailing_max_floor != limits {
            self.trailing_max_floor = limits;
            let base = self.base;
            self.trim_memory();
            if self.base != base {
                sometimes!("a trailing log was trimmed because its limit fell");
            }
        }
    }

    /// Sets the payload size above which the tail evicts entries.
    pub(super) fn set_tail_bytes_max(&mut self, bytes: usize) {
        self.tail_bytes_max = bytes;
        self.evict_excess();
    }

    /// Returns the first index of the tail, or the index after the log's end if the tail is empty.
    fn first_in_memory_index(&self) -> Index {
        self.tail.front().map_or_else(|| self.last().index.next(), first_index)
    }

    /// Returns the entries of the tail, starting with the entry that contains index `from`.
    fn tail_from(&self, from: Index) -> impl Iterator<Item = &Entry> {
        self.tail.range(self.tail.partition_point(|entry| entry.position.index < from)..)
    }

    /// Drops the metadata at every index of the oldest trailing entry, and advances the base past that entry.
    fn drop_first_entry(&mut self) {
        while let Some(meta) = self.metas.pop_front() {
            self.trailing_bytes -= meta_frame_len(&meta);
            self.base = Position { index: self.base.index.next(), term: meta.term };

            // Only an entry's last index has a length.
            if meta.payload_len > 0 {
                return;
            }
        }
    }

    /// Evicts the oldest entries from the tail, until the tail is within its limit or its oldest entry must stay.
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

    /// Returns whether the entry that ends at `index` may leave memory, because it can be read back or is no longer
    /// needed.
    fn may_evict(&self, index: Index) -> bool {
        index <= self.sealed || (index <= self.snapshot && !self.is_retained(index))
    }

    /// Returns the entries of the tail from `from` to the end. Entries that have not been submitted to the disk are
    /// always in the tail.
    pub(super) fn in_memory_entries_from(&self, from: Index) -> Vec<Entry> {
        self.tail_from(from).cloned().collect()
    }

    /// Returns the checksum of the entry that contains `index`, if that entry is in memory.
    pub(super) fn checksum_in_memory(&self, index: Index) -> Option<u32> {
        let entry = self.tail.get(self.tail.partition_point(|entry| entry.position.index < index))?;
        (super::entry::first_index(entry) <= index).then_some(entry.payload_crc)
    }

    /// Reads the entry that contains index `from`, and as many of the following entries up to `through` as the limits
    /// allow. Returns `None` while the entries are being read back from disk.
    ///
    /// `from` must be after the base and not after the end.
    pub(super) fn read(
        &self,
        from: Index,
        through: Index,
        EntryBatchLimits { count_max, bytes_max }: EntryBatchLimits,
        evicted: &mut dyn EvictedEntries,
    ) -> Result<Option<Vec<Entry>>, EvictedReadError> {
        // Apply the limit on the count, but always include the whole first entry.
        let last_within_count = Index(from.0.saturating_add(count_max as u64).saturating_sub(1));
        let through = through.min(last_within_count).max(self.ceil_entry_end(from));

        // A single call reads either from disk or from memory. A read from disk goes on into the tail's sealed entries,
        // because new entries evict those meanwhile. A reader that stopped before the tail might never reach it.
        let tail_start = self.first_in_memory_index();
        if from < tail_start {
            return self.read_evicted(from, through.min(self.sealed), bytes_max, evicted);
        }

        let mut bytes = 0;
        let batch = self.tail_from(from).take_while(|entry| {
            let is_first = bytes == 0;
            bytes += entry.payload.len().max(1);
            is_first || (bytes <= bytes_max && entry.position.index <= through)
        });
        Ok(Some(batch.cloned().collect()))
    }

    /// Reads evicted entries in `from..=through` back from disk, and checks them. Returns `None` while the read is
    /// pending.
    fn read_evicted(
        &self,
        from: Index,
        through: Index,
        bytes_max: usize,
        evicted: &mut dyn EvictedEntries,
    ) -> Result<Option<Vec<Entry>>, EvictedReadError> {
        let Some(mut entries) = evicted.read(from, through, bytes_max)? else { return Ok(None) };
        sometimes!("entries were read back from a segment");

        // Keep the entries up to `through`, and at least one.
        let wanted = entries.iter().take_while(|entry| entry.position.index <= through).count();
        entries.truncate(wanted.max(1));

        self.check_read(from, &entries)?;
        if entries.is_empty() {
            return Err(EvictedReadError::Missing { from });
        }
        Ok(Some(entries))
    }

    /// Checks that `entries`, which were read starting at `from`, are consecutive and have the indexes and terms in
    /// `metas`. An entry that differs must never be sent or applied.
    fn check_read<'a>(
        &self,
        from: Index,
        entries: impl IntoIterator<Item = &'a Entry>,
    ) -> Result<(), EvictedReadError> {
        // `from` may lie inside an entry. That entry begins just after the end of the entry before it.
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
        // The indexes are in order: `base <= snapshot <= last`, and `sealed <= last`.
        assert!(self.base.index <= self.snapshot && self.snapshot <= last.index, "{self:?}");
        assert!(self.sealed <= last.index.max(self.snapshot), "sealed {} beyond the end", self.sealed);

        // The tail starts with an entry of this log, and everything before it can be read back. The messages call the
        // tail "the heap".
        let heap = self.first_in_memory_index();
        assert!(heap.prev() <= self.sealed.max(self.base.index), "{heap} is the first on the heap, {self:?}");
        let first = self.tail.front().map(|entry| entry.position);
        assert!(first.is_none_or(|first| self.holds(first)), "{first:?} is the first on the heap");

        // No boundary lies inside an entry.
        let boundaries = [self.snapshot, heap.prev(), last.index];
        assert!(!boundaries.iter().any(|end| self.entry_continues_after_index(*end)), "{self:?}");

        // The tail reaches the end of the log, and the last term is the highest.
        let newest = self.tail.back().map(|entry| entry.position);
        assert!(newest.is_none_or(|newest| newest == last), "{newest:?} is the newest, and the end {last}");
        let before = self.term_at(last.index.prev());
        assert!(before.is_none_or(|before| before <= last.term), "{last} after an entry of term {before:?}");

        // The tail exceeds its limit only if its oldest entry must stay.
        if self.tail_bytes > self.tail_bytes_max {
            let can_evict = first.is_some_and(|first| self.may_evict(first.index));
            assert!(!can_evict, "the tail is over its bound");
        }
    }

    /// Panics if the log is inconsistent anywhere, or if a byte counter differs from the entries that it counts.
    pub(super) fn check_invariants(&self) {
        self.check_boundary_invariants();

        let live = self.metas.iter().skip((self.snapshot.0 - self.base.index.0) as usize);
        assert_eq!(self.live_bytes, live.map(meta_frame_len).sum::<u64>(), "bytes of live entries");
        let trailing = self.metas.iter().take((self.snapshot.0 - self.base.index.0) as usize);
        assert_eq!(
            self.trailing_bytes,
            trailing.map(meta_frame_len).sum::<u64>(),
            "bytes of trailing entries"
        );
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

/// Returns the bytes on disk that one index accounts for. An entry with several indexes counts at the last of them.
fn meta_frame_len(meta: &EntryMeta) -> u64 {
    if meta.payload_len == 0 { 0 } else { frame_len(u64::from(meta.payload_len)) }
}
