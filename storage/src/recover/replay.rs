//! Replays the log's frames: accumulates the log's state, and checks that each frame may follow the previous one.

use bytes::Bytes;

use crate::lsn::{Lsn, SegmentId};
use crate::record::{self, SegmentOpenRecord, WalFrame, WalRecord};
use crate::segment::SegmentHeader;
use crate::segment::sealed::EntryOffsetTable;
use crate::state::LogState;
use crate::types::{Entry, EntryMeta, Index, Position, SnapshotMark};

/// Everything replayed so far.
#[derive(Debug, Default)]
pub(crate) struct WalReplay {
    pub(crate) state: LogState,
    /// The segments walked, oldest first.
    pub(crate) segments: Vec<ReplayedSegment>,
    /// Highest durable_lsn seen: everything before it was synced.
    pub(crate) durable: Lsn,
    /// End of the last frame that is not SYNCED.
    pub(crate) last_content_end: Lsn,
    /// The last segment has a SNAPSHOT record.
    pub(crate) holds_snapshot: bool,
    pub(crate) frames: u64,
    /// Entries whose payload begins with this byte are collected in `kept`.
    keep: Option<u8>,
    /// The collected entries above the snapshot, in order.
    pub(crate) kept: Vec<Entry>,
    /// An entry has spanned several indexes.
    pub(crate) has_spans: bool,
    /// Metadata of the replayed indexes, contiguous from `first`. Those before the first replayed segment are not included.
    metas: Vec<EntryMeta>,
    /// For each of `metas`, whether its entry ends at that index.
    ends: Vec<bool>,
    first: Index,
}

/// One segment, replayed.
#[derive(Debug)]
pub(crate) struct ReplayedSegment {
    pub(crate) id: SegmentId,
    /// The log's last index at the start of the segment.
    pub(crate) before: Index,
    pub(crate) table: EntryOffsetTable,
}

/// Where the log continues after a frame.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum NextReplayPosition {
    Frame,
    Segment(SegmentId),
}

impl WalReplay {
    /// A replay that collects the entries whose payload begins with `keep`.
    pub(crate) fn collecting_entries_tagged(keep: Option<u8>) -> Self {
        Self { keep, ..Self::default() }
    }

    /// Applies the frame at `offset` of the segment with `header`. An error names the violated rule: frames with valid checksums
    /// that contradict each other are damage, not a torn write.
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
                if self.keep.is_some_and(|keep| payload.first() == Some(&keep)) {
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

    /// Checks the rules for every frame: OPEN comes first and only first, durable_lsn never decreases or exceeds the frame's own
    /// LSN, and the space reserved for SYNCED and SEAL is free.
    fn check_frame_sequence(
        &self,
        header: &SegmentHeader,
        at: Lsn,
        frame: &WalFrame<'_>,
        record: &WalRecord<'_>,
    ) -> Result<(), String> {
        let first = self.segments.last().is_none_or(|segment| segment.id != header.id);
        if first != matches!(record, WalRecord::Open(_)) {
            return Err("OPEN is the first frame of a segment, and no other is".to_owned());
        }
        if frame.durable < self.durable || frame.durable > at {
            return Err(format!("durable_lsn {} at {at}, after {}", frame.durable, self.durable));
        }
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
        if matches!(record, WalRecord::Synced) && frame.durable != at {
            return Err(format!("SYNCED at {at} has durable_lsn {}", frame.durable));
        }
        Ok(())
    }

    fn apply_segment_open(&mut self, at: Lsn, open: &SegmentOpenRecord, durable: Lsn) -> Result<(), String> {
        if durable != open.previous {
            return Err(format!("OPEN has durable_lsn {durable}, the prior SEAL ends at {}", open.previous));
        }
        let declared = LogState { last: open.last, hard_state: open.hard_state, snapshot: open.snapshot };
        if self.segments.is_empty() {
            // The log begins here: there is nothing to compare with.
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

    fn append(
        &mut self,
        position: Position,
        extra_indexes: u8,
        payload_len: u32,
        offset: u64,
    ) -> Result<(), String> {
        self.state.append(position, extra_indexes)?;
        self.has_spans |= extra_indexes > 0;
        let term = position.term;
        let inner = self.metas.len() + usize::from(extra_indexes);
        self.metas.resize(inner, EntryMeta { term, payload_len: 0 });
        self.metas.push(EntryMeta { term, payload_len });
        self.ends.resize(inner, false);
        self.ends.push(true);
        self.current_offset_table()?.push(record::indexes_of_entry(position, extra_indexes), offset);
        Ok(())
    }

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

    /// The offset table of the current segment. Its OPEN came first, see [`WalReplay::check_frame_sequence`].
    fn current_offset_table(&mut self) -> Result<&mut EntryOffsetTable, String> {
        let segment = self.segments.last_mut().ok_or("no OPEN before it")?;
        Ok(&mut segment.table)
    }

    /// Checks that the entry at `position.index`, if it was replayed, has `position.term` and ends there.
    fn check_replayed_position(&self, position: Position) -> Result<(), String> {
        let at = position.index.0.checked_sub(self.first.0).and_then(|at| usize::try_from(at).ok());
        match at.and_then(|at| self.metas.get(at).zip(self.ends.get(at))) {
            Some((meta, _)) if meta.term != position.term => {
                Err(format!("{position} where the log has term {}", meta.term))
            }
            Some((_, false)) => Err(format!("{position} in the middle of an entry")),
            Some(_) | None => Ok(()),
        }
    }

    /// Checks, after the last frame, that every entry above the snapshot was replayed.
    pub(crate) fn check_complete(&self) -> Result<(), String> {
        let base = self.state.snapshot_position().index;
        let last = self.state.last.index;
        match last.0.checked_sub(base.0) == Some(self.live_entries().len() as u64) {
            true => Ok(()),
            false => Err(format!("of the entries above {base} up to {last} some are missing")),
        }
    }

    /// The entries above the snapshot.
    pub(crate) fn live_entries(&self) -> &[EntryMeta] {
        let skip = self.state.snapshot_position().index.next().0.saturating_sub(self.first.0) as usize;
        self.metas.get(skip..).unwrap_or_default()
    }
}
