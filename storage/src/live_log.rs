//! Reads committed entries from a log that another process is writing, without a lock.
//!
//! The writer only appends, so whatever it has synced stays readable, with two exceptions. It unlinks the *segments*
//! (the log's files) that a snapshot covers, and it may then reuse such a file for a new segment. The reader opens all
//! segments first, which defeats an unlink, and fails if a file has changed its header by the end of its read.

use std::io;
use std::path::Path;

use crate::fs::{File, Fs, read_exact_at};
use crate::lsn::SegmentId;
use crate::record::{self, ChecksumSeed, FrameReadResult, SEGMENT_OPEN_FRAME_LEN, WalRecord};
use crate::salvage::entry_from_frame;
use crate::segment::{self, SEGMENT_HEADER_LEN, SegmentHeader};
use crate::types::{Entry, Index, Position};

/// Returns the entries of the log in `dir` that follow `after`, up to and including `through`. The entry at `through`
/// must have been committed before the call.
///
/// # Errors
/// The log no longer has all those entries, is damaged, or cannot be read. Or the entries exceed `bytes_max`.
pub fn read_live_log<F: Fs>(
    fs: &F,
    dir: &Path,
    after: Position,
    through: Position,
    bytes_max: u64,
) -> io::Result<Vec<Entry>> {
    let mut found = FoundEntries { entries: Vec::new(), after, through, bytes_left: bytes_max };
    if after == through {
        return Ok(found.entries);
    }

    let segments = open_segments(fs, dir)?;
    let start = segments.iter().rposition(|segment| segment.follows <= after.index).ok_or_else(incomplete)?;

    // Read to the very end, because a later frame may have replaced an entry by one with the same position.
    let mut next = segments.get(start).map(|first| first.header.id);
    for segment in segments.into_iter().skip(start) {
        if next != Some(segment.header.id) {
            return Err(incomplete());
        }
        next = found.read_segment(&segment)?;
    }

    let is_complete = found.entries.last().is_some_and(|last| last.position == through);
    if is_complete { Ok(found.entries) } else { Err(incomplete()) }
}

fn incomplete() -> io::Error {
    io::Error::other("the log has been compacted meanwhile, or is damaged")
}

/// Opens the segments that are in use, oldest first.
fn open_segments<F: Fs>(fs: &F, dir: &Path) -> io::Result<Vec<OpenSegment<F::File>>> {
    let mut segments = Vec::new();
    for id in fs.list(dir)?.iter().filter_map(|name| segment::parse_file_name(name)) {
        match fs.open(&dir.join(segment::file_name(id)), false) {
            Ok(file) => segments.extend(OpenSegment::new(file, id)?),
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            Err(error) => return Err(error),
        }
    }
    Ok(segments)
}

/// A segment in which the log has begun to write.
struct OpenSegment<F> {
    file: F,
    header: SegmentHeader,
    /// The index of the log's last entry where this segment begins.
    follows: Index,
}

impl<F: File> OpenSegment<F> {
    /// Returns `None` unless `file` is the segment `id`, and begins with an OPEN frame.
    fn new(file: F, id: SegmentId) -> io::Result<Option<Self>> {
        let mut start = [0; (SEGMENT_HEADER_LEN + SEGMENT_OPEN_FRAME_LEN) as usize];
        read_exact_at(&file, &mut start, 0)?;

        let Ok(header) = SegmentHeader::decode(&start[..SEGMENT_HEADER_LEN as usize]) else {
            return Ok(None);
        };
        let first = record::read_frame_at(&ChecksumSeed::new(&header), &start, SEGMENT_HEADER_LEN);
        let FrameReadResult::Valid(first) = first else { return Ok(None) };
        let Ok(WalRecord::Open(open)) = first.record() else { return Ok(None) };
        Ok((header.id == id).then_some(Self { file, header, follows: open.last.index }))
    }

    /// Returns the whole file.
    fn read(&self) -> io::Result<Vec<u8>> {
        let mut bytes = vec![0; self.header.capacity.min(segment::SEGMENT_CAPACITY_MAX) as usize];
        read_exact_at(&self.file, &mut bytes, 0)?;

        // A reused file gets its new header before any new frame.
        let mut header = [0; segment::HEADER_FIELDS_LEN];
        read_exact_at(&self.file, &mut header, 0)?;
        if header == self.header.encode() { Ok(bytes) } else { Err(incomplete()) }
    }
}

/// The wanted entries among the frames so far.
struct FoundEntries {
    entries: Vec<Entry>,
    after: Position,
    through: Position,
    /// The memory that further entries may take.
    bytes_left: u64,
}

impl FoundEntries {
    /// Goes through the frames of `segment`. Returns the id of the next segment, or `None` if the frames end in this one.
    fn read_segment(&mut self, segment: &OpenSegment<impl File>) -> io::Result<Option<SegmentId>> {
        let bytes = segment.read()?;
        let seed = ChecksumSeed::new(&segment.header);

        let mut offset = SEGMENT_HEADER_LEN;
        while let FrameReadResult::Valid(frame) = record::read_frame_at(&seed, &bytes, offset) {
            offset += frame.len();
            match frame.record().map_err(io::Error::other)? {
                WalRecord::Entry { position, .. } => {
                    if self.after.index < position.index && position.index <= self.through.index {
                        self.push(entry_from_frame(&frame))?;
                    }
                }
                WalRecord::Truncate(last) => {
                    let kept = self.entries.partition_point(|entry| entry.position.index <= last.index);
                    self.entries.truncate(kept);
                }
                WalRecord::Snapshot(mark) if mark.reset => self.entries.clear(),
                WalRecord::Seal { next } => return Ok(Some(next)),
                WalRecord::Open(_) | WalRecord::HardState(_) | WalRecord::Snapshot(_) | WalRecord::Synced => {
                }
            }
        }

        // A frame behind a damaged one may have replaced an entry. A write during the read looks the same.
        match record::last_intact_header_end(&seed, &bytes, offset + 1) {
            Some(_) => Err(incomplete()),
            None => Ok(None),
        }
    }

    fn push(&mut self, entry: Entry) -> io::Result<()> {
        let bytes = (size_of::<Entry>() + entry.payload.len()) as u64;
        self.bytes_left = self.bytes_left.checked_sub(bytes).ok_or(io::ErrorKind::OutOfMemory)?;
        self.entries.push(entry);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;
    use crate::model::ModelFs;
    use crate::types::{Batch, ClusterId, HardState, NodeId, Term};
    use crate::{DataDirIdentity, Wal, WalOptions};

    const DIR: &str = "/data";

    fn entries(indexes: std::ops::RangeInclusive<u64>, byte: u8) -> Vec<Entry> {
        indexes.map(|index| Entry::new(Position::new(index, 1), Bytes::from(vec![byte; 100]))).collect()
    }

    /// Returns an open log of several segments. It has replaced its entries from 40 on, within one term.
    fn log() -> (ModelFs, Wal<ModelFs>) {
        let fs = ModelFs::new(1);
        let identity = DataDirIdentity { cluster: ClusterId([1; 16]), node: NodeId(1) };
        let options = WalOptions { segment_bytes: 8192, payload_max: 600, spares: 1, batch_bytes: 2048 };
        let (mut wal, _) = crate::open(fs.clone(), Path::new(DIR), identity, options).unwrap();

        let hard_state = Some(HardState { term: Term(1), vote: None });
        wal.push(1, Batch { hard_state, entries: entries(1..=90, 1), ..Batch::default() }).unwrap();
        let truncate = Some(Position::new(39, 1));
        wal.push(2, Batch { truncate, entries: entries(40..=100, 2), ..Batch::default() }).unwrap();
        while wal.queued() {
            let _synced = wal.sync().unwrap();
            while let Some(job) = wal.next_maintenance_job() {
                wal.finish_maintenance_job(job.run().unwrap()).unwrap();
            }
        }
        (fs, wal)
    }

    fn read(fs: &ModelFs, after: u64, through: u64, bytes_max: u64) -> Option<Vec<Entry>> {
        read_live_log(fs, Path::new(DIR), Position::new(after, 1), Position::new(through, 1), bytes_max).ok()
    }

    fn path_of(id: u64) -> std::path::PathBuf {
        Path::new(DIR).join(segment::file_name(SegmentId(id)))
    }

    #[test]
    fn an_open_log_gives_exactly_the_wanted_entries_as_they_were_written_last() {
        let (fs, _wal) = log();
        let all = [entries(1..=39, 1), entries(40..=100, 2)].concat();
        for (after, through) in [(0, 100), (10, 50), (60, 61), (95, 100), (7, 7)] {
            assert_eq!(read(&fs, after, through, u64::MAX).unwrap(), all[after as usize..through as usize]);
        }
        assert_eq!(read(&fs, 10, 101, u64::MAX), None);
        assert_eq!(read(&fs, 10, 50, 1_000), None);
    }

    #[test]
    fn a_lost_or_damaged_segment_never_gives_a_replaced_entry() {
        let (fs, _wal) = log();
        for id in 1..=4 {
            let [lost, damaged] = [(); 2].map(|()| fs.fork_after_process_kill());
            lost.remove(&path_of(id)).unwrap();
            damaged.flip(&path_of(id), 5_000, 0);
            assert_eq!([lost, damaged].map(|fs| read(&fs, 10, 50, u64::MAX)), [None, None], "segment {id}");
        }
    }

    #[test]
    fn damage_in_the_last_segment_is_not_taken_for_the_end_of_the_log() {
        let (fs, _wal) = log();
        let last = open_segments(&fs, Path::new(DIR)).unwrap().pop().unwrap();
        fs.flip(&path_of(last.header.id.0), (SEGMENT_HEADER_LEN + SEGMENT_OPEN_FRAME_LEN) as usize, 0);
        assert_eq!(read(&fs, 10, 50, u64::MAX), None);
    }

    #[test]
    fn a_file_that_is_reused_after_it_was_opened_is_refused() {
        let (fs, _wal) = log();
        let first = open_segments(&fs, Path::new(DIR)).unwrap().remove(0);
        assert!(first.read().is_ok());

        let reused = SegmentHeader { id: SegmentId(99), ..first.header };
        fs.open(&path_of(1), true).unwrap().write_at(&reused.encode(), 0).unwrap();
        assert!(first.read().is_err());
    }
}
