//! Replays the frames of a log to rebuild its state, and checks that each frame may follow the previous frame.
//!
//! A *frame* is one record of the log on disk, in a file called a *segment* ([`crate::record`] lists the kinds). The
//! [walk](super::walk) verifies each frame's checksums, and then passes the frame to [`WalReplay::apply`]. A crash can
//! only cut the sequence of frames short. Frames with valid checksums that contradict each other are therefore damage.
//!
//! The rules for terms, indexes and snapshots are in [`LogState`], which the writer uses too. This module adds the
//! rules for the frames' layout, and collects what the node needs at startup: the term and size of each entry, and its
//! offset in its segment.
//!
//! An entry may *span* several consecutive indexes, and its position is the last of them. The replay keeps one element
//! for each index. After an entry of 20 bytes at index 5, and one of 90 bytes that spans 6 to 8, it has:
//!
//! | index                    | 5 (`first`) | 6     | 7     | 8    |
//! |--------------------------|-------------|-------|-------|------|
//! | `payload_len` in `metas` | 20          | 0     | 0     | 90   |
//! | `ends`                   | true        | false | false | true |
//!
//! Three kinds of frames give the log its layout. OPEN begins each segment, and repeats the log's state. SEAL ends a
//! full segment, and names the next. SYNCED follows a sync. Every frame also has a `durable_lsn`: the place in the log
//! (an *LSN*) before which everything was synced when the frame was built.

use bytes::Bytes;

use crate::lsn::{Lsn, SegmentId};
use crate::record::{self, SegmentOpenRecord, WalFrame, WalRecord};
use crate::segment::SegmentHeader;
use crate::segment::sealed::EntryOffsetTable;
use crate::state::LogState;
use crate::types::{Entry, EntryMeta, Index, Position, SnapshotMark};

/// The state that results from all frames replayed so far.
#[derive(Debug, Default)]
pub(crate) struct WalReplay {
    /// The log's last entry, term, vote and snapshot.
    pub(crate) state: LogState,
    /// The replayed segments, oldest first.
    pub(crate) segments: Vec<ReplayedSegment>,
    /// The highest `durable_lsn` of any replayed frame. Everything before this LSN was synced.
    pub(crate) durable: Lsn,
    /// The end of the last frame other than SYNCED. A SYNCED frame only records a sync, and has no content.
    pub(crate) last_content_end: Lsn,
    /// Whether the last segment has a SNAPSHOT frame.
    pub(crate) holds_snapshot: bool,
    /// The number of replayed frames.
    pub(crate) frames: u64,
    /// Entries whose payload begins with this byte are collected in `kept`.
    keep: Option<u8>,
    /// The collected entries above the snapshot, in order.
    pub(crate) kept: Vec<Entry>,
    /// The metadata of consecutive indexes, starting at `first`. Indexes before the first replayed segment are not
    /// included.
    metas: Vec<EntryMeta>,
    /// For each element of `metas`, whether an entry ends at that index. It is `false` at the earlier indexes of an
    /// entry that spans several.
    ends: Vec<bool>,
    /// The index that `metas[0]` belongs to.
    first: Index,
}

/// What the replay has learned about one segment.
#[derive(Debug)]
pub(crate) struct ReplayedSegment {
    pub(crate) id: SegmentId,
    /// The log's last index at the start of the segment.
    pub(crate) before: Index,
    /// The offsets of the segment's entries.
    pub(crate) table: EntryOffsetTable,
}

/// Where the log continues after a frame.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum NextReplayPosition {
    /// At the next frame of the same segment.
    Frame,
    /// At the start of the given segment, because the frame was a SEAL.
    Segment(SegmentId),
}

impl WalReplay {
    /// Creates a replay that collects the entries whose payload begins with the byte `keep`.
    pub(crate) fn collecting_entries_tagged(keep: Option<u8>) -> Self {
        Self { keep, ..Self::default() }
    }

    /// Applies the frame at `offset` of the segment with `header`, and returns where the log continues. An error
    /// describes the rule that the frame violates.
    pub(crate) fn apply(
        &mut self,
        header: &SegmentHeader,
        offset: u64,
        frame: &WalFrame<'_>,
    ) -> Result<NextReplayPosition, String> {
        let at = header.id.at(offset);
        let record = frame.record()?;
        self.check_frame_sequence(header, at, frame, &record)?;

        let mut next = NextReplayPosition::Frame;
        match record {
            WalRecord::Open(open) => self.apply_segment_open(at, &open, frame.durable)?,
            WalRecord::HardState(hard_state) => self.state.set_hard_state(hard_state)?,
            WalRecord::Truncate(to) => self.truncate(to)?,
            WalRecord::Entry { position, extra_indexes, payload, payload_crc } => {
                self.append(position, extra_indexes, payload.len() as u32, offset)?;
                if let Some(keep) = self.keep
                    && payload.first() == Some(&keep)
                {
                    let payload = Bytes::copy_from_slice(payload);
                    self.kept.push(Entry { position, payload, payload_crc });
                }
            }
            WalRecord::Snapshot(mark) => self.apply_snapshot_mark(&mark)?,
            WalRecord::Synced => {}
            WalRecord::Seal { next: id } => {
                if id != header.id.plus(1) {
                    return Err(format!("SEAL leads from segment {} to {id}", header.id));
                }
                next = NextReplayPosition::Segment(id);
            }
        }

        self.durable = frame.durable;
        self.frames += 1;
        match record {
            WalRecord::Synced => {}
            WalRecord::Open(_)
            | WalRecord::HardState(_)
            | WalRecord::Truncate(_)
            | WalRecord::Entry { .. }
            | WalRecord::Snapshot(_)
            | WalRecord::Seal { .. } => self.last_content_end = Lsn(at.0 + frame.len()),
        }

        Ok(next)
    }

    /// Checks the layout rules that hold for the frame at the LSN `at`, whatever its content.
    fn check_frame_sequence(
        &self,
        header: &SegmentHeader,
        at: Lsn,
        frame: &WalFrame<'_>,
        record: &WalRecord<'_>,
    ) -> Result<(), String> {
        // OPEN is the first frame of each segment, and occurs nowhere else.
        let is_first_in_segment = self.segments.last().is_none_or(|segment| segment.id != header.id);
        let is_open = matches!(record, WalRecord::Open(_));
        if is_first_in_segment != is_open {
            return Err("OPEN is the first frame of a segment, and no other is".to_owned());
        }

        // `durable_lsn` never decreases, and a frame cannot attest to bytes after itself.
        if frame.durable < self.durable || frame.durable > at {
            return Err(format!("durable_lsn {} at {at}, after {}", frame.durable, self.durable));
        }

        // The writer always leaves space to end the segment with SYNCED and SEAL.
        let reserve = match record {
            WalRecord::Seal { .. } => 0,
            WalRecord::Synced => record::SEAL_FRAME_LEN,
            WalRecord::Open(_)
            | WalRecord::HardState(_)
            | WalRecord::Truncate(_)
            | WalRecord::Entry { .. }
            | WalRecord::Snapshot(_) => record::SEGMENT_END_RESERVE_BYTES,
        };
        if at.offset() + frame.len() + reserve > header.capacity {
            return Err("a frame in the space reserved for SYNCED and SEAL".to_owned());
        }

        // SYNCED is written directly after a sync, so it attests to everything before it.
        if matches!(record, WalRecord::Synced) && frame.durable != at {
            return Err(format!("SYNCED at {at} has durable_lsn {}", frame.durable));
        }

        Ok(())
    }

    /// Begins a new segment with the OPEN record at the LSN `at`. `durable` is the `durable_lsn` of that frame.
    fn apply_segment_open(&mut self, at: Lsn, open: &SegmentOpenRecord, durable: Lsn) -> Result<(), String> {
        // `open.previous` is the end of the previous segment, which is synced before this frame is built.
        if durable != open.previous {
            return Err(format!("OPEN has durable_lsn {durable}, the prior SEAL ends at {}", open.previous));
        }

        // The record repeats the log's state, which must agree with what the replay has found so far.
        let declared = LogState { last: open.last, hard_state: open.hard_state, snapshot: open.snapshot };
        if self.segments.is_empty() {
            // The replay begins here, so the record is authoritative.
            self.state = declared;
            self.first = open.last.index.next();
        } else if declared != self.state || open.previous != self.last_content_end {
            return Err("OPEN differs from the log before it".to_owned());
        }

        self.holds_snapshot = false;
        let before = open.last.index;
        self.segments.push(ReplayedSegment {
            id: at.segment_id(),
            before,
            table: EntryOffsetTable::default(),
        });
        Ok(())
    }

    /// Appends the entry at `offset` of the current segment. It spans `extra_indexes` indexes before `position`.
    fn append(
        &mut self,
        position: Position,
        extra_indexes: u8,
        payload_len: u32,
        offset: u64,
    ) -> Result<(), String> {
        self.state.append(position, extra_indexes)?;

        // The payload's size is recorded at the entry's last index, and 0 at the earlier indexes.
        let term = position.term;
        let last_slot = self.metas.len() + usize::from(extra_indexes);
        self.metas.resize(last_slot, EntryMeta { term, payload_len: 0 });
        self.metas.push(EntryMeta { term, payload_len });
        self.ends.resize(last_slot, false);
        self.ends.push(true);

        self.current_offset_table()?.push(record::indexes_of_entry(position, extra_indexes), offset);
        Ok(())
    }

    /// Removes the entries after `to`.
    fn truncate(&mut self, to: Position) -> Result<(), String> {
        self.check_replayed_position(to)?;
        self.state.truncate(to)?;

        self.metas.truncate(to.index.next().0.saturating_sub(self.first.0) as usize);
        self.ends.truncate(self.metas.len());
        // After a truncation to before the first replayed entry, `metas` starts at the next entry appended.
        self.first = self.first.min(to.index.next());

        self.kept.retain(|entry| entry.position.index <= to.index);
        self.current_offset_table()?.truncate(to.index);
        Ok(())
    }

    /// Makes a snapshot the current snapshot. A mark with `reset` also discards all entries.
    fn apply_snapshot_mark(&mut self, mark: &SnapshotMark) -> Result<(), String> {
        if !mark.reset {
            self.check_replayed_position(mark.snapshot.position)?;
        }
        self.state.apply_snapshot_mark(mark)?;

        self.holds_snapshot = true;
        self.kept.retain(|entry| entry.position.index > mark.snapshot.position.index);

        if mark.reset {
            self.metas.clear();
            self.ends.clear();
            self.kept.clear();
            self.first = self.state.last.index.next();
            self.current_offset_table()?.clear();
        }
        Ok(())
    }

    /// Returns the offset table of the current segment. [`WalReplay::check_frame_sequence`] has ensured that an OPEN
    /// frame began that segment.
    fn current_offset_table(&mut self) -> Result<&mut EntryOffsetTable, String> {
        let segment = self.segments.last_mut().ok_or("no OPEN before it")?;
        Ok(&mut segment.table)
    }

    /// Checks that the entry at `position.index`, if it was replayed, has `position.term` and ends there.
    fn check_replayed_position(&self, position: Position) -> Result<(), String> {
        let Some((meta, is_entry_end)) = self.replayed_index(position.index) else { return Ok(()) };
        if meta.term != position.term {
            return Err(format!("{position} where the log has term {}", meta.term));
        }
        if !is_entry_end {
            return Err(format!("{position} in the middle of an entry"));
        }
        Ok(())
    }

    /// Returns the metadata of `index` and whether an entry ends there, or `None` if the index was not replayed.
    fn replayed_index(&self, index: Index) -> Option<(EntryMeta, bool)> {
        let slot = usize::try_from(index.0.checked_sub(self.first.0)?).ok()?;
        Some((*self.metas.get(slot)?, *self.ends.get(slot)?))
    }

    /// Checks, after the last frame, that every entry above the snapshot was replayed.
    pub(crate) fn check_complete(&self) -> Result<(), String> {
        let base = self.state.snapshot_position().index;
        let last = self.state.last.index;
        let replayed = self.live_entries().len() as u64;
        if last.0.checked_sub(base.0) != Some(replayed) {
            return Err(format!("of the entries above {base} up to {last} some are missing"));
        }
        Ok(())
    }

    /// Returns the metadata of the indexes above the snapshot.
    pub(crate) fn live_entries(&self) -> &[EntryMeta] {
        let skip = self.state.snapshot_position().index.next().0.saturating_sub(self.first.0) as usize;
        self.metas.get(skip..).unwrap_or_default()
    }
}
