//! Salvages the readable part of a log, damaged or not. A restore uses this to take from each member's log what the
//! others have lost.
//!
//! Recovery refuses a log at its first damage, but [`salvage`] reads on. The log consists of *frames* (checksummed
//! records) in files called *segments*, and a frame's checksum is bound to its offset. So after a gap, the scan can try
//! every aligned offset until a frame verifies again. An intact log is read only up to its end.
//!
//! A gap may have held a truncation and new entries. A log with gaps is therefore split into *runs*
//! ([`ContiguousLogRun`]). The entries of one run were in the log together, in that order. For entries of different
//! runs, that is unknown. For example, if entries 1 to 5 and 9 to 12 survive, the gap may have truncated the log to 3,
//! and entry 9 would then follow a different entry 5.
//!
//! A single wrong byte in a frame's header leaves no gap, because it is [mended](crate::mend). One in a payload costs that
//! frame.
//!
//! The scan records only where each entry is. [`SalvagedLog::entry`] reads a payload on demand.
//!
//! Besides entries, the scan draws on these frames:
//!
//! - OPEN begins each segment. It states the log's last entry at that point, and where the previous segment ended. So
//!   it can reveal an entry whose own frame is lost, and can join two runs.
//! - SEAL ends a full segment, and names the next one. If that segment is missing, entries may be lost with it.
//! - TRUNCATE removes entries, and SNAPSHOT proves that the entry at its position existed.
//!
//! A place in the log is given as an *LSN*: a segment's id, and an offset in that file.

use std::collections::BTreeMap;
use std::fmt;
use std::io;
use std::panic::AssertUnwindSafe;
use std::path::{Path, PathBuf};

use bytes::Bytes;

use crate::error::{Damage, OpenError};
use crate::fs::{DirectoryLockMode, File, Fs};
use crate::lsn::{Lsn, SegmentId};
use crate::media::{self, ReadFailure};
use crate::mend::ByteFix;
use crate::node_file::{self, DataDirIdentity};
use crate::record::{self, ChecksumSeed, FrameReadResult, WalFrame, WalRecord};
use crate::recover;
use crate::segment::{self, SEGMENT_HEADER_LEN, SegmentHeader, SegmentHeaderError};
use crate::snapshot;
use crate::types::{DiskId, Entry, Index, Position, Term};

/// The readable part of a log that is not open. The value holds the directory's lock until it is dropped, and changes
/// nothing in the directory.
pub struct SalvagedLog<F: Fs> {
    fs: F,
    dir: PathBuf,
    // The results of the scan.
    /// The cluster and node from the identity file NODE, or `None` if that file is lost.
    identity: Option<DataDirIdentity>,
    /// The id of the data directory, or `None` if neither NODE nor any segment's header is readable.
    disk: Option<DiskId>,
    /// The damage for which recovery would refuse the log, if any.
    damage: Option<Damage>,
    /// The highest term in any frame.
    term: Term,
    /// The position of the last snapshot that a frame records.
    recorded_snapshot: Option<Position>,
    /// The entry at each index that is known to be in the log.
    entries: BTreeMap<Index, WrittenEntry>,
    /// The wrong bytes that the scan has located in each segment.
    fixes: BTreeMap<SegmentId, Vec<ByteFix>>,

    // The state of the scan. Its final values also tell whether entries may be lost at the log's end.
    /// The run to which the scan assigns the entries that it finds.
    run: ContiguousLogRun,
    /// The number of gaps that the scan has passed, which serves as the id of the run after each gap.
    gaps: u64,
    /// The end of the last frame found, where the next frame should begin. A frame that begins anywhere else follows a
    /// gap.
    last_frame_end: Lsn,
    /// Whether a gap that could have held entries lies after the last known entry.
    ///
    /// Such a gap sets the flag, and so does a record of an orderly stop beyond the last frame. A later entry or OPEN
    /// frame clears the flag, because it shows how far the log reached.
    has_lost_end: bool,
    /// The segment that the last SEAL frame leads to, until the scan finds that segment or a later entry or OPEN frame.
    /// If it is still set after the scan, the log's last segment is lost.
    sealed_to: Option<SegmentId>,

    /// The error that kept a possibly intact entry from being read. [`Self::entry`] returns only an `Option`, so the
    /// error waits here for [`Self::take_non_corruption_error`].
    ///
    /// An `io::Error` is not unwind safe, and the wrapper keeps that from spreading to this type. The error is only
    /// stored and taken, so a panic cannot leave it inconsistent.
    failure: AssertUnwindSafe<Option<OpenError>>,
    /// The entries whose payload begins with the byte `keep` that was passed to [`salvage`].
    kept: Vec<Entry>,
    /// The segment from which the last entry was read. Entries are usually read in order.
    cached: Option<LoadedSegment>,
    _lock: F::Lock,
}

/// A segment that is in memory.
struct LoadedSegment {
    id: SegmentId,
    /// The id of the data directory, unless the segment's header is damaged.
    disk: Option<DiskId>,
    /// The state with which the checksums of this segment's frame headers begin.
    seed: ChecksumSeed,
    bytes: Vec<u8>,
}

/// Identifies a part of a salvaged log that has no gaps. Its entries were in the log together.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct ContiguousLogRun(u64);

/// A log entry that is known to have been written, even if its frame is now lost or unreadable.
#[derive(Clone, Copy, Debug)]
struct WrittenEntry {
    term: Term,
    /// The run that the entry belongs to.
    run: ContiguousLogRun,
    /// The LSN of the entry's frame, or `None` if the entry cannot be read.
    at: Option<Lsn>,
}

/// Scans the log in `dir` for everything that is still readable.
///
/// Entries whose payload begins with the byte `keep` are loaded at once, see [`SalvagedLog::kept`]. A restore uses this
/// to find the cluster configurations without reading every other entry again.
///
/// # Errors
/// [`OpenError::InUse`], [`OpenError::Empty`], [`OpenError::Version`], [`OpenError::Unsupported`] and [`OpenError::Io`], never
/// [`OpenError::Damaged`].
pub fn salvage<F: Fs>(fs: F, dir: &Path, keep: u8) -> Result<SalvagedLog<F>, OpenError> {
    crate::kind::check_directory_kind(&fs, dir)?;
    let lock = recover::take_lock(&fs, dir, DirectoryLockMode::Look)?;

    let names = fs.list(dir).map_err(OpenError::io("list", dir))?;
    let ids: Vec<SegmentId> = names.iter().filter_map(|name| segment::parse_file_name(name)).collect();
    let has_snapshot = names.iter().any(|name| snapshot::parse_file_name(name).is_some());
    if ids.is_empty() && !has_snapshot {
        return Err(OpenError::Empty { path: dir.to_owned() });
    }

    // After the end of an intact log lies only an unacknowledged write. A damaged log has no known end.
    let (end, damage) = match recover::find_log_end(&fs, dir) {
        Ok(end) => (end, None),
        Err(OpenError::Damaged(damage)) => (Lsn(u64::MAX), Some(damage)),
        Err(error) => return Err(error),
    };

    let node = node_file::read_node_file(&fs, dir).ok();
    let mut log = SalvagedLog {
        fs,
        dir: dir.to_owned(),
        identity: node.map(|node| node.identity),
        disk: node.map(|node| node.disk),
        damage,
        term: Term(0),
        recorded_snapshot: None,
        entries: BTreeMap::new(),
        fixes: BTreeMap::new(),
        run: ContiguousLogRun(0),
        gaps: 0,
        last_frame_end: Lsn(0),
        has_lost_end: false,
        sealed_to: None,
        failure: AssertUnwindSafe(None),
        kept: Vec::new(),
        cached: None,
        _lock: lock,
    };

    // Scan the segments in order. A segment that cannot be loaded leaves a gap.
    for id in ids {
        let Some(mut segment) = load_segment(&log.fs, &log.dir, id)? else { continue };
        if log.sealed_to == Some(id) {
            log.sealed_to = None;
        }
        log.disk = log.disk.or(segment.disk);
        log.scan(id, &segment.seed, &mut segment.bytes, end, keep)?;
    }

    // An orderly stop leaves a file whose name records the log's end. That end may lie beyond the last frame found.
    if let Some(disk) = log.disk
        && let Some(marked_end) = crate::stop_mark::furthest_end(&names, disk)
        && marked_end > log.last_frame_end
    {
        log.has_lost_end = true;
    }
    Ok(log)
}

impl<F: Fs> SalvagedLog<F> {
    /// Returns the cluster and node that the log belongs to, or `None` if the identity file NODE is lost.
    pub fn identity(&self) -> Option<DataDirIdentity> {
        self.identity
    }

    /// Returns the id of the data directory, from NODE or else from a segment's header.
    pub fn disk(&self) -> Option<DiskId> {
        self.disk
    }

    /// Returns every index that is known to be in the log, in order. This includes entries whose frames are lost or
    /// unreadable.
    pub fn indexes(&self) -> Vec<Index> {
        self.entries.keys().copied().collect()
    }

    /// Returns the damage for which the log would not open, if any. Damage to a snapshot is not included, and is
    /// detected only when the snapshot is read.
    pub fn damage(&self) -> Option<&Damage> {
        self.damage.as_ref()
    }

    /// Returns whether damage may have destroyed entries after the [`last`](Self::last) known entry, together with
    /// every trace of their indexes.
    pub fn may_have_lost_tail_entries(&self) -> bool {
        let has_no_frame = self.last_frame_end == Lsn(0);
        self.damage.is_some() && (self.has_lost_end || self.sealed_to.is_some() || has_no_frame)
    }

    /// Takes the error for which [`entry`](Self::entry) has returned `None`, if the cause was not damage but, for
    /// example, a lack of memory.
    pub fn take_non_corruption_error(&mut self) -> Option<OpenError> {
        self.failure.take()
    }

    /// Returns the highest term found in the log.
    pub fn term(&self) -> Term {
        self.term
    }

    /// Returns the last entry up to index `limit` that is known to be in the log, even if its frame is lost or
    /// unreadable. Returns [`Position::ZERO`] if there is none.
    pub fn last(&self, limit: Index) -> Position {
        match self.entries.range(..=limit).next_back() {
            Some((&index, written)) => Position { index, term: written.term },
            None => Position::ZERO,
        }
    }

    /// Returns the term and the run of the entry at `index`, even if the entry itself cannot be read.
    pub fn place(&self, index: Index) -> Option<(Term, ContiguousLogRun)> {
        self.entries.get(&index).map(|written| (written.term, written.run))
    }

    /// Returns the entries whose payload begins with the `keep` byte that [`salvage`] was given, in order.
    pub fn kept(&self) -> &[Entry] {
        &self.kept
    }

    /// Returns the paths of the snapshot files in the directory, intact or not, newest first.
    pub fn snapshots(&self) -> Result<Vec<PathBuf>, OpenError> {
        let names = self.fs.list(&self.dir).map_err(OpenError::io("list", &self.dir))?;
        let snapshots = names.into_iter().filter(|name| snapshot::parse_file_name(name).is_some());
        Ok(snapshots.rev().map(|name| self.dir.join(name)).collect())
    }

    /// Returns the position of the snapshot from which the node would start, provided that the log is not damaged.
    pub fn recorded_snapshot(&self) -> Option<Position> {
        self.recorded_snapshot
    }

    /// Reads the entry that spans `index`. Returns `None` if the entry is unknown or is not intact.
    pub fn entry(&mut self, index: Index) -> Option<Entry> {
        let at = self.entries.get(&index)?.at?;
        let segment = self.cached_segment(at.segment_id())?;
        match record::read_frame_at(&segment.seed, &segment.bytes, at.offset()) {
            FrameReadResult::Valid(frame)
                if record::indexes_of_entry(frame.position, frame.extra_indexes).contains(&index.0) =>
            {
                Some(entry_from_frame(&frame))
            }
            FrameReadResult::Valid(_) | FrameReadResult::Zero | FrameReadResult::Bad { .. } => None,
        }
    }

    /// Returns the segment `id`, and loads it unless it is cached. Returns `None` if it cannot be loaded.
    fn cached_segment(&mut self, id: SegmentId) -> Option<&LoadedSegment> {
        let is_cached = self.cached.as_ref().is_some_and(|segment| segment.id == id);
        if !is_cached {
            let mut segment = match load_segment(&self.fs, &self.dir, id) {
                Ok(segment) => segment?,
                Err(error) => {
                    *self.failure = Some(error);
                    return None;
                }
            };
            self.fixes.get(&id).into_iter().flatten().for_each(|fix| fix.apply(&mut segment.bytes, 0));
            self.cached = Some(segment);
        }

        self.cached.as_ref()
    }

    /// Records every frame of the segment `id` that begins before the LSN `end`, and skips the damage between the
    /// frames. `bytes` is the whole file, and `seed` starts the checksum of each of its frame headers.
    fn scan(
        &mut self,
        id: SegmentId,
        seed: &ChecksumSeed,
        bytes: &mut [u8],
        end: Lsn,
        keep: u8,
    ) -> Result<(), OpenError> {
        let mut offset = SEGMENT_HEADER_LEN;
        while id.at(offset) < end && offset < bytes.len() as u64 {
            // Recovery has stopped at the first damage, so it may not have seen a frame of a later format. Such a
            // frame can be recognized only where a frame must begin.
            let follows_frame = id.at(offset) == self.last_frame_end;
            if follows_frame && self.damage.is_some() && record::is_later_frame(seed, bytes, offset) {
                return Err(OpenError::newer_frame_format_error(&self.dir.join(segment::file_name(id))));
            }

            let is_frame_due = follows_frame || offset == SEGMENT_HEADER_LEN;
            if is_frame_due
                && self.damage.is_some()
                && let Some(fix) = mend_frame(seed, bytes, offset)
            {
                self.fixes.entry(id).or_default().push(fix);
            }

            // Record what lies at `offset`. Each arm then gives the number of bytes to advance by.
            let rest = bytes.get(offset as usize..).unwrap_or_default();
            offset += match record::read_frame_at(seed, bytes, offset) {
                FrameReadResult::Valid(frame) => {
                    self.advance_over_frame(id.at(offset), frame.len(), frame.record().ok());
                    self.record_frame(id.at(offset), &frame, keep);
                    frame.len()
                }
                // Only the payload is damaged. The header is intact, so the entry's position and length are reliable.
                FrameReadResult::Bad { kind: Some(record::KIND_ENTRY), position: Some(position), .. } => {
                    let len = record::frame_len_in_header(rest) as u64;
                    self.advance_over_frame(id.at(offset), len, None);
                    self.record_entry_replacing_suffix(position, record::extra_indexes_in_header(rest), None);
                    len
                }
                // The unused part of a segment is zeros: skip them in blocks.
                FrameReadResult::Zero if rest.starts_with(&[0; record::ZERO_BLOCK_BYTES]) => {
                    record::ZERO_BLOCK_BYTES as u64
                }
                // This is a gap, or the last few zeros. Try the next offset at which a frame could begin.
                FrameReadResult::Zero | FrameReadResult::Bad { .. } => FRAME_SCAN_STEP_BYTES,
            };
        }
        Ok(())
    }

    /// Advances the scan over the frame of `len` bytes at `at`, and starts a new run if there is a gap before that
    /// frame. `record` is the frame's content, or `None` if it cannot be decoded.
    fn advance_over_frame(&mut self, at: Lsn, len: u64, record: Option<WalRecord<'_>>) {
        // An OPEN frame is in another file than the frame before it, and so states where that frame ended.
        let follows = match record {
            Some(WalRecord::Open(open)) => open.previous == self.last_frame_end,
            _ => at == self.last_frame_end,
        };

        // A gap no longer than a SYNCED frame, which has no payload, cannot have held an entry. If it was a TRUNCATE, the
        // next entry has the same effect.
        let is_short =
            at.0.checked_sub(self.last_frame_end.0).is_some_and(|bytes| bytes <= record::SYNCED_FRAME_LEN);
        if !follows && !is_short {
            self.has_lost_end = true;
            self.gaps += 1;
            self.run = ContiguousLogRun(self.gaps);
        }

        self.last_frame_end = Lsn(at.0 + len);
    }

    /// Applies the valid frame at `at` to the salvaged state.
    fn record_frame(&mut self, at: Lsn, frame: &WalFrame<'_>, keep: u8) {
        match frame.record() {
            Ok(WalRecord::Open(open)) => {
                self.term = self.term.max(open.hard_state.term);
                self.truncate(open.last.index);

                // Two logs that share an entry agree on everything before it (Log Matching), and so do two runs of one
                // log. If the segment follows a known entry, it therefore continues that entry's run.
                if let Some(written) = self.entries.get(&open.last.index)
                    && written.term == open.last.term
                {
                    self.run = written.run;
                }

                if let Some(snapshot) = open.snapshot {
                    self.recorded_snapshot = Some(snapshot.position);
                    self.note_position(snapshot.position);
                }
                self.note_position(open.last);

                // OPEN states the log's last entry, so no later entry can be lost in an earlier gap.
                self.has_lost_end = false;
                self.sealed_to = None;
            }
            Ok(WalRecord::HardState(hard_state)) => self.term = self.term.max(hard_state.term),
            Ok(WalRecord::Truncate(to)) => self.truncate(to.index),
            Ok(WalRecord::Entry { position, extra_indexes, payload, .. }) => {
                self.record_entry_replacing_suffix(position, extra_indexes, Some(at));
                if payload.first() == Some(&keep) {
                    self.kept.push(entry_from_frame(frame));
                }
            }
            Ok(WalRecord::Snapshot(mark)) => {
                // A snapshot from the leader may have replaced the whole log.
                if mark.reset {
                    self.truncate(Index(0));
                }
                self.recorded_snapshot = Some(mark.snapshot.position);
                self.note_position(mark.snapshot.position);
            }
            Ok(WalRecord::Seal { next }) => self.sealed_to = Some(next),
            Ok(WalRecord::Synced) | Err(_) => {}
        }
    }

    /// Records an entry whose frame is at `at`, or is unreadable if that is `None`. The entry has the index of
    /// `position`, and the `extra_indexes` before it.
    ///
    /// The entry replaces all entries from its first index on, because the TRUNCATE frame before it may be lost.
    fn record_entry_replacing_suffix(&mut self, position: Position, extra_indexes: u8, at: Option<Lsn>) {
        let indexes = record::indexes_of_entry(position, extra_indexes);
        self.truncate(Index(*indexes.start()).prev());
        self.term = self.term.max(position.term);

        let written = WrittenEntry { term: position.term, run: self.run, at };
        self.entries.extend(indexes.map(|index| (Index(index), written)));

        self.has_lost_end = false;
        self.sealed_to = None;
    }

    /// Records that an entry existed at `position`, even if its frame was not found.
    fn note_position(&mut self, position: Position) {
        if position == Position::ZERO {
            return;
        }

        // An entry that is already known with this term may be readable, and stays.
        let unreadable = WrittenEntry { term: position.term, run: self.run, at: None };
        let known = self.entries.entry(position.index).or_insert(unreadable);
        if known.term != position.term {
            *known = unreadable;
        }
    }

    /// Forgets the entries above `last`.
    fn truncate(&mut self, last: Index) {
        if self.entries.last_key_value().is_some_and(|(index, _)| *index > last) {
            self.entries.split_off(&last.next());
            self.kept.retain(|entry| entry.position.index <= last);
        }
    }
}

/// The bytes by which the scan advances through a gap. Frames begin only at multiples of this.
const FRAME_SCAN_STEP_BYTES: u64 = crate::types::FRAME_ALIGN;

/// Mends the frame at `offset` of the segment `bytes`, if exactly one change of a byte makes it valid. Returns that change.
fn mend_frame(seed: &ChecksumSeed, bytes: &mut [u8], offset: u64) -> Option<ByteFix> {
    let mut fixes = record::possible_fixes(seed, bytes, offset);
    fixes.retain(|fix| {
        fix.apply(bytes, 0);
        let read = record::read_frame_at(seed, bytes, offset);
        let is_valid = matches!(read, FrameReadResult::Valid(frame) if frame.record().is_ok());
        fix.apply(bytes, 0);
        is_valid
    });

    let [fix] = fixes[..] else { return None };
    fix.apply(bytes, 0);
    Some(fix)
}

pub(crate) fn entry_from_frame(frame: &WalFrame<'_>) -> Entry {
    let position = frame.position;
    let payload_crc = frame.payload_crc;
    Entry { position, payload: Bytes::copy_from_slice(frame.payload), payload_crc }
}

/// Loads a segment, with zeros in place of lost sectors. Returns `None` if the file is lost, or both its header and
/// its first frame. The frames cannot be verified without one of these.
fn load_segment<F: Fs>(fs: &F, dir: &Path, id: SegmentId) -> Result<Option<LoadedSegment>, OpenError> {
    let path = dir.join(segment::file_name(id));
    let mut bytes = match fs.open(&path, false).and_then(|file| read_lossy(&file)) {
        Ok(bytes) => bytes,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        Err(error) => match ReadFailure::from(error) {
            // The file system has lost the inode.
            ReadFailure::Media(_) if fs.open(&path, false).is_err() => return Ok(None),
            ReadFailure::Media(error) | ReadFailure::Other(error) => {
                return Err(OpenError::io("read", &path)(error));
            }
        },
    };

    let Some(block) = bytes.get_mut(..SEGMENT_HEADER_LEN as usize) else { return Ok(None) };
    // The rest of the header block is padding: ignore damage there.
    block[segment::HEADER_FIELDS_LEN..].fill(0);
    Ok(match SegmentHeader::decode(block) {
        Ok(header) if header.id == id => {
            Some(LoadedSegment { id, disk: Some(header.disk), seed: ChecksumSeed::new(&header), bytes })
        }
        Err(SegmentHeaderError::Bad(_)) => {
            ChecksumSeed::of_first_frame(id, &bytes).map(|seed| LoadedSegment { id, disk: None, seed, bytes })
        }
        Ok(_) | Err(SegmentHeaderError::Version(_) | SegmentHeaderError::Later) => None,
    })
}

/// Reads the whole file, with zeros in place of lost sectors. Returns no bytes if the file is too long to be a segment.
fn read_lossy(file: &impl File) -> io::Result<Vec<u8>> {
    let length = file.len()?;
    if length > segment::SEGMENT_CAPACITY_MAX {
        return Ok(Vec::new());
    }

    let mut bytes = vec![0; length as usize];
    media::read_with_zeros_for_lost_sectors(file, &mut bytes, 0)?;
    Ok(bytes)
}

impl<F: Fs> fmt::Debug for SalvagedLog<F> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut out = f.debug_struct("Salvaged");
        out.field("dir", &self.dir).field("term", &self.term).field("damage", &self.damage);
        out.finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests;
