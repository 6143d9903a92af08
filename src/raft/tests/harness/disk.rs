//! A member's disk as the core may assume it: batches become durable in order, and a crash cuts at any frame.

use std::collections::{BTreeSet, VecDeque};

use raftmap_storage::types::{Batch, Entry, EntryMeta, HardState, Index, Position, SnapshotId, SnapshotMark};

use crate::raft::{BatchNumber, EvictedEntries, EvictedReadError, entry};

/// The durable state, which a node finds after a crash.
#[derive(Clone, Debug, Default)]
pub(crate) struct Disk {
    pub(crate) hard_state: HardState,
    pub(crate) snapshot: Option<SnapshotId>,
    /// Entries above the snapshot, each once for every index that it spans.
    pub(crate) log: Vec<Entry>,
    /// Entries that the snapshot covers and no leader replaced. They stay readable through open segments.
    pub(crate) evicted: Vec<Entry>,
    /// Evicted entries are read asynchronously: the first read returns `None`.
    pub(crate) slow: bool,
    /// The first indexes of the pending reads.
    pub(crate) reading: BTreeSet<Index>,
    /// The first indexes of the completed reads.
    pub(crate) here: BTreeSet<Index>,
}

/// The unit of an atomic write.
#[derive(Clone, Debug)]
pub(crate) enum Frame {
    HardState(HardState),
    Truncate(Position),
    Entry(Entry),
    Snapshot(SnapshotMark),
}

/// A copy of the entry for each index that it spans.
pub(crate) fn at_each_index(entry: Entry) -> impl Iterator<Item = Entry> {
    let span = entry::log_indexes_spanned(&entry.payload) as usize;
    std::iter::repeat_n(entry, span)
}

/// The frames of a batch, in the order of the file.
pub(crate) fn frames(batch: &Batch) -> Vec<Frame> {
    let mut frames = Vec::new();
    frames.extend(batch.hard_state.map(Frame::HardState));
    frames.extend(batch.truncate.map(Frame::Truncate));
    frames.extend(batch.entries.iter().cloned().map(Frame::Entry));
    frames.extend(batch.snapshot.map(Frame::Snapshot));
    frames
}

impl Disk {
    pub(crate) fn base(&self) -> Position {
        self.snapshot.map_or(Position::ZERO, |snapshot| snapshot.position)
    }

    pub(crate) fn last(&self) -> Position {
        self.log.last().map_or(self.base(), |entry| entry.position)
    }

    pub(crate) fn position_at(&self, index: Index) -> Option<Position> {
        let base = self.base();
        if index == base.index {
            return Some(base);
        }
        let offset = index.0.checked_sub(base.index.0 + 1)?;
        self.log.get(offset as usize).map(|entry| entry.position)
    }

    /// Whether this very entry, or a snapshot above it, is durable.
    pub(crate) fn holds(&self, position: Position) -> bool {
        position.index < self.base().index || self.position_at(position.index) == Some(position)
    }

    pub(crate) fn metas(&self) -> Vec<EntryMeta> {
        let meta = |(index, entry): (u64, &Entry)| {
            let payload_len = if index == entry.position.index.0 { entry.payload.len() as u32 } else { 0 };
            EntryMeta { term: entry.position.term, payload_len }
        };
        (self.base().index.0 + 1..).zip(&self.log).map(meta).collect()
    }

    /// Completes the pending reads.
    pub(crate) fn complete_reads(&mut self) {
        self.here = std::mem::take(&mut self.reading);
    }

    /// Writes a frame, holding the core to the rules of the file format.
    pub(crate) fn write(&mut self, frame: Frame) {
        match frame {
            Frame::HardState(hard_state) => {
                assert!(hard_state.term >= self.hard_state.term, "term goes back on disk");
                if hard_state.term == self.hard_state.term && self.hard_state.vote.is_some() {
                    assert_eq!(hard_state.vote, self.hard_state.vote, "vote changes within a term");
                }
                self.hard_state = hard_state;
            }
            Frame::Truncate(last) => {
                assert!(last.index < self.last().index, "truncating to {last} at {}", self.last());
                assert_eq!(self.position_at(last.index), Some(last), "truncating to an absent entry");
                self.log.truncate((last.index.0 - self.base().index.0) as usize);
            }
            Frame::Entry(entry) => {
                let (last, position) = (self.last(), entry.position);
                assert_eq!(entry::first_index(&entry), last.index.next(), "{position} behind {last}");
                assert!(position.term >= last.term, "{position} behind {last}");
                assert!(position.term <= self.hard_state.term, "{position} above the term on disk");
                assert!(entry.is_intact());
                self.log.extend(at_each_index(entry));
            }
            Frame::Snapshot(SnapshotMark { snapshot, reset }) => {
                let position = snapshot.position;
                assert!(position.index > self.base().index, "snapshot goes back to {position}");
                if reset {
                    self.log.clear();
                    self.evicted.clear();
                } else {
                    assert_eq!(self.position_at(position.index), Some(position), "snapshot not of this log");
                    let passed = (position.index.0 - self.base().index.0) as usize;
                    self.evicted.extend(self.log.drain(..passed));
                }
                self.snapshot = Some(snapshot);
            }
        }
    }
}

/// Reads from what is durable; nothing else is ever sealed.
impl EvictedEntries for Disk {
    fn read(
        &mut self,
        from: Index,
        through: Index,
        bytes_max: usize,
    ) -> Result<Option<Vec<Entry>>, EvictedReadError> {
        if self.slow && !self.here.contains(&from) {
            self.reading.insert(from);
            return Ok(None);
        }
        let first = self.base().index.0 + 1 - self.evicted.len() as u64;
        let skipped = from.0.checked_sub(first).ok_or(EvictedReadError::Missing { from })?;
        let mut bytes = 0;
        let mut entries = Vec::new();
        let all = (from.0..).zip(self.evicted.iter().chain(&self.log).skip(skipped as usize));
        for (_, entry) in all.filter(|(index, entry)| *index == entry.position.index.0) {
            bytes += entry.payload.len();
            if entry.position.index > through || (!entries.is_empty() && bytes > bytes_max) {
                break;
            }
            entries.push(entry.clone());
        }
        Ok(Some(entries))
    }
}

/// Batches between the core and its disk.
pub(crate) type Queue = VecDeque<(BatchNumber, Batch)>;
