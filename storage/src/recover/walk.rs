//! Reads a log from its start to its end, and gathers the evidence by which recovery judges that end.
//!
//! The log is a sequence of checksummed *frames* in files called *segments*. Each used segment begins with an OPEN
//! frame, which states the log's last entry and snapshot at that point. A SEAL frame leads on to the next segment.
//! [`walk_log`] takes these steps, and changes nothing:
//!
//! 1. Find the current snapshot, from the newest segment that has an OPEN frame.
//! 2. Choose the start: the newest segment before which the snapshot covers all entries.
//! 3. [Replay](super::replay) the frames from there, up to the first offset without a valid frame. That offset is the
//!    log's *end*.
//! 4. Scan everything after the end for *witnesses*: intact frame headers, each of which records how far the log was
//!    synced when it was written (its `durable_lsn`).
//!
//! [`super::cases`] then decides whether the end is the result of a crash or of damage.
//!
//! For example, the segments 1, 2 and 3 open after the entries 0, 100 and 200, and the snapshot covers the entries up
//! to 150, its *base*. The walk starts at segment 2, and ends at offset 5000 of segment 3, the *tail* segment. That
//! place is written as the *LSN* 3:5000. If a header further on has the `durable_lsn` 3:6000, then synced bytes are
//! lost.

use std::path::PathBuf;

use crate::error::{Damage, OpenError};
use crate::fs::Fs;
use crate::lsn::{Lsn, SegmentId};
use crate::record::{self, ChecksumSeed, FrameReadResult, SEGMENT_OPEN_FRAME_LEN, WalRecord, kind_name};
use crate::segment::{self, SEGMENT_HEADER_LEN, SegmentHeader};
use crate::types::{Entry, Index, Position};

use super::replay::{NextReplayPosition, WalReplay};
use super::survey::{DataDirSurvey, read_segment};

/// The size in bytes of a sector, which a disk writes whole or not at all.
const SECTOR_BYTES: u64 = 512;

/// A log that has been read from its start to its end.
///
/// The places in it are ordered like this:
///
/// ```text
/// segment `start` ... `durable` ... `end` (in the segment `tail`) ... `at_end`, and any later frames
/// ```
///
/// `strongest_witness`, `marked_end` and `newest` are three kinds of evidence of how far the log once reached. If any
/// of them lies beyond `end`, the log has lost data.
#[derive(Debug)]
pub(crate) struct WalkedLog {
    /// The state that results from the valid frames.
    pub(crate) replay: WalReplay,
    /// The first segment that was replayed. Older segments are obsolete, and only wait to be deleted.
    pub(crate) start: SegmentId,
    /// The first LSN that holds no valid frame.
    pub(crate) end: Lsn,
    /// The LSN before which a replayed frame proves everything durable. [`super::repair`] later advances it to `end`.
    pub(crate) durable: Lsn,
    /// What was found at `end` instead of a frame.
    pub(crate) at_end: LogEndContent,
    /// The frame after `end` with the highest `durable_lsn`, if there is any frame.
    strongest_witness: Option<Witness>,
    /// Where the log ended at its last orderly stop, if a [stop mark](crate::stop_mark) records that.
    pub(crate) marked_end: Option<Lsn>,
    /// The highest segment that has a valid OPEN frame. If the log ends in an earlier segment, it is damaged.
    pub(crate) newest: SegmentId,
    /// The segment that `end` is in.
    pub(crate) tail: LoadedSegment,
    /// The segment before `tail`, if `tail` has no OPEN frame to prove that segment durable. The repair must then write
    /// its last frames again.
    pub(crate) before_tail: Option<LoadedSegment>,
}

/// An intact frame header, taken as evidence of how far the log was synced.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Witness {
    /// Everything before this LSN was synced when the frame was built.
    pub(crate) durable: Lsn,
    /// The frame's own LSN.
    pub(crate) at: Lsn,
}

/// What was found after the last valid frame.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum LogEndContent {
    /// Zeros: nothing seems to have been written.
    Zero,
    /// An invalid frame.
    Bad {
        /// The number of the frame's kind, if the header is intact.
        kind: Option<u8>,
        /// The position in the frame's header, if the header is intact.
        position: Option<Position>,
        /// A description of the check that failed.
        what: &'static str,
    },
}

/// A segment that has been read into memory. The repair writes back from this copy, never from a second read.
#[derive(Debug)]
pub(crate) struct LoadedSegment {
    pub(crate) id: SegmentId,
    pub(crate) path: PathBuf,
    pub(crate) header: SegmentHeader,
    /// The state with which the checksums of this segment's frame headers begin.
    pub(crate) seed: ChecksumSeed,
    /// The whole file, including the header block.
    pub(crate) bytes: Vec<u8>,
}

impl LoadedSegment {
    /// Returns the size of the torn write that begins at `offset`, where the valid frames end. That is the distance to
    /// the last non-zero byte that was written to this segment, or 0 if there is none.
    pub(crate) fn written_bytes_after(&self, offset: u64) -> u64 {
        let mut end = self.bytes.len() as u64;

        // A *recycled* file was an older segment before. It ends with a mark, and still holds bytes of its earlier use,
        // which must not count. So search only as far as the bytes are certainly new, to the later of two places:
        //
        // - the end of the last frame that has an intact header;
        // - the end of the sector in which the last valid frame ends, because that sector was written whole.
        if self.bytes.ends_with(&segment::REUSED_SEGMENT_STALE_TAIL_MARK) {
            let last_frame_end = record::last_intact_header_end(&self.seed, &self.bytes, offset).unwrap_or(0);
            end = end.min(last_frame_end.max(offset.next_multiple_of(SECTOR_BYTES)));
        }

        // Most of the rest is zeros: skip them in blocks, and then byte by byte.
        let mut rest = self.bytes.get(offset as usize..end as usize).unwrap_or_default();
        while let Some(shorter) = rest.strip_suffix(&[0; record::ZERO_BLOCK_BYTES]) {
            rest = shorter;
        }
        match rest.iter().rposition(|&byte| byte != 0) {
            Some(last_written) => last_written as u64 + 1,
            None => 0,
        }
    }

    /// Returns the intact frame header from `offset` on that has the highest `durable_lsn`.
    fn strongest_witness_from(&self, offset: u64) -> Option<Witness> {
        let (durable, header_offset) = record::highest_durable_lsn(&self.seed, &self.bytes, offset)?;
        Some(Witness { durable, at: self.id.at(header_offset) })
    }
}

/// Reads the whole log without changing anything, and collects the entries whose payload begins with the byte `keep`.
pub(crate) fn walk_log<F: Fs>(
    fs: &F,
    survey: &DataDirSurvey,
    keep: Option<u8>,
) -> Result<WalkedLog, OpenError> {
    let newest = newest_opened_segment(survey)?;
    let newest_loaded = load_segment(fs, survey, newest)?;
    let start = first_segment_to_replay(fs, survey, &newest_loaded)?;
    check_obsolete_segments_are_sealed(fs, survey, start)?;

    // Replay segment after segment. The newest segment is already in memory, and is not read twice.
    let mut cached = Some(newest_loaded);
    let mut replay = WalReplay::collecting_entries_tagged(keep);
    let mut before_tail = None;
    let mut id = start;
    let (tail, offset, at_end) = loop {
        let segment = match cached.take_if(|loaded| loaded.id == id) {
            Some(loaded) => loaded,
            None => load_segment(fs, survey, id)?,
        };
        match walk_segment(&mut replay, &segment)? {
            SegmentEnd::Sealed(next) => {
                before_tail = Some(segment);
                id = next;
            }
            SegmentEnd::At(offset, at_end) => break (segment, offset, at_end),
        }
    };

    // Everything before the first replayed frame counts as durable, even if no frame says so.
    let end = tail.id.at(offset);
    let durable = replay.durable.max(start.at(SEGMENT_HEADER_LEN));

    // The first frame of a segment, its OPEN, lies at `SEGMENT_HEADER_LEN`. If the log ends later, the last segment has
    // that frame, which proves all of the previous segment durable. The repair then has no use for the previous
    // segment.
    if offset != SEGMENT_HEADER_LEN {
        before_tail = None;
    }

    let strongest_witness = find_strongest_witness(fs, survey, &tail, offset)?;
    Ok(WalkedLog {
        replay,
        start,
        end,
        durable,
        at_end,
        strongest_witness,
        marked_end: survey.marked_end,
        newest,
        tail,
        before_tail,
    })
}

/// Returns the highest segment that has a valid OPEN frame. An undamaged log ends in that segment, or at the start of
/// the next.
fn newest_opened_segment(survey: &DataDirSurvey) -> Result<SegmentId, OpenError> {
    let newest = survey.segments.iter().rev().find(|(_, segment)| segment.open.is_some());
    if let Some((&id, _)) = newest {
        return Ok(id);
    }

    let path = match survey.segments.first_key_value() {
        Some((_, oldest)) => oldest.path.clone(),
        None => survey.dir.join(segment::file_name(SegmentId::FIRST)),
    };
    let what = "no segment of this used directory begins with a valid OPEN";
    Err(OpenError::damaged(&path, SEGMENT_HEADER_LEN, what))
}

/// The part of the log that lies beyond the current snapshot, as the newest segment shows it.
struct LogExtent {
    /// The last index that the snapshot covers, or 0 without a snapshot.
    base: Index,
    /// The offset in the newest segment at which its valid frames of known kinds end.
    end: u64,
}

/// Scans the newest segment for the current snapshot, which is named by its OPEN frame or by a later SNAPSHOT frame,
/// and for the end of its valid frames.
fn log_extent(survey: &DataDirSurvey, newest: &LoadedSegment) -> LogExtent {
    let open = survey.segments.get(&newest.id).and_then(|segment| segment.open);
    let mut base = match open.and_then(|open| open.snapshot) {
        Some(snapshot) => snapshot.position.index,
        None => Index(0),
    };

    let mut offset = SEGMENT_HEADER_LEN;
    while let FrameReadResult::Valid(frame) = record::read_frame_at(&newest.seed, &newest.bytes, offset) {
        let Ok(record) = frame.record() else { break };
        if let WalRecord::Snapshot(mark) = record {
            base = base.max(mark.snapshot.position.index);
        }
        offset += frame.len();
    }

    LogExtent { base, end: offset }
}

/// Returns the segment at which the replay starts: the newest segment before which the snapshot covers all entries.
fn first_segment_to_replay<F: Fs>(
    fs: &F,
    survey: &DataDirSurvey,
    newest: &LoadedSegment,
) -> Result<SegmentId, OpenError> {
    // `open.last` is the last entry before a segment. If the snapshot covers it, no older segment is needed.
    let LogExtent { base, end } = log_extent(survey, newest);
    for (&id, segment) in survey.segments.range(..=newest.id).rev() {
        if let Some(open) = segment.open
            && open.last.index <= base
        {
            return Ok(id);
        }
    }

    // No segment can start the log. There are four possible causes, each with its own error.
    //
    // 1. The frame at `end` has a format that only a later release can read.
    if record::is_later_frame(&newest.seed, &newest.bytes, end) {
        return Err(OpenError::newer_frame_format_error(&newest.path));
    }

    // 2. The valid frames end before the synced bytes do, so damage may hide a newer SNAPSHOT frame. Start in this
    //    segment, so that the walk reports that damage.
    if let Some(witness) = find_strongest_witness(fs, survey, newest, end)?
        && witness.durable > newest.id.at(end)
    {
        return Ok(newest.id);
    }

    // 3. The OPEN frame of an older segment is damaged.
    let unopened = survey.segments.range(..newest.id).rev().find(|(_, segment)| segment.open.is_none());
    if let Some((_, segment)) = unopened {
        let what = "the segment does not begin with a valid OPEN, and no older segment can start the log";
        return Err(OpenError::damaged(&segment.path, SEGMENT_HEADER_LEN, what));
    }

    // 4. The segment before the oldest one is gone.
    let oldest = survey.segments.first_key_value().map_or(newest.id, |(&id, _)| id);
    let path = survey.dir.join(segment::file_name(SegmentId(oldest.0.saturating_sub(1))));
    let what = format!(
        "missing: the snapshot covers entries up to {base} only, and the oldest segment left is {oldest}"
    );
    Err(OpenError::damaged(&path, 0, what))
}

/// Refuses a directory in which an older copy of the log ends before the segment `start`. A segment of this log becomes
/// obsolete only after its SEAL, so one that has none was put back among newer files.
fn check_obsolete_segments_are_sealed<F: Fs>(
    fs: &F,
    survey: &DataDirSurvey,
    start: SegmentId,
) -> Result<(), OpenError> {
    let is_obsolete = |id: SegmentId| id < start && survey.segments.contains_key(&id);
    for &id in survey.segments.keys().filter(|id| is_obsolete(**id) && !is_obsolete(id.plus(1))) {
        // Damage to an obsolete segment does no harm.
        let Ok(segment) = load_segment(fs, survey, id) else { continue };
        let mut offset = SEGMENT_HEADER_LEN;
        let mut is_sealed = false;
        while let FrameReadResult::Valid(frame) = record::read_frame_at(&segment.seed, &segment.bytes, offset)
        {
            is_sealed |= matches!(frame.record(), Ok(WalRecord::Seal { .. }));
            offset += frame.len();
        }

        if !is_sealed && segment.strongest_witness_from(offset).is_none() {
            let what = format!(
                "an older log ends here, and a newer one begins in segment {start}: the files are from different moments; \
                 copy a data directory only into an empty one; to go on with the newer data instead, delete the segments \
                 before {}",
                segment::file_name(start)
            );
            return Err(OpenError::damaged(&segment.path, offset, what));
        }
    }
    Ok(())
}

/// Loads a whole segment that the survey has found.
pub(crate) fn load_segment<F: Fs>(
    fs: &F,
    survey: &DataDirSurvey,
    id: SegmentId,
) -> Result<LoadedSegment, OpenError> {
    let path = survey.segment(id)?.path.clone();
    let (header, bytes) = read_segment(fs, &path, id)?;
    Ok(LoadedSegment { id, path, header, seed: ChecksumSeed::new(&header), bytes })
}

/// How the valid frames of one segment end.
enum SegmentEnd {
    /// With a SEAL frame: the log continues in the given segment.
    Sealed(SegmentId),
    /// At the given offset, which holds the given content instead of a valid frame.
    At(u64, LogEndContent),
}

/// Replays the valid frames of one segment, and returns how they end.
fn walk_segment(replay: &mut WalReplay, segment: &LoadedSegment) -> Result<SegmentEnd, OpenError> {
    // A frame that a later release has written is unreadable here, but is neither torn nor damaged.
    let has_newer_format = |offset| record::is_later_frame(&segment.seed, &segment.bytes, offset);
    let mut offset = SEGMENT_HEADER_LEN;
    loop {
        let frame = match record::read_frame_at(&segment.seed, &segment.bytes, offset) {
            FrameReadResult::Valid(frame) => frame,
            FrameReadResult::Zero => return Ok(SegmentEnd::At(offset, LogEndContent::Zero)),
            FrameReadResult::Bad { .. } if has_newer_format(offset) => {
                return Err(OpenError::newer_frame_format_error(&segment.path));
            }
            FrameReadResult::Bad { kind, position, what } => {
                return Ok(SegmentEnd::At(offset, LogEndContent::Bad { kind, position, what }));
            }
        };

        match replay.apply(&segment.header, offset, &frame) {
            Ok(NextReplayPosition::Frame) => offset += frame.len(),
            Ok(NextReplayPosition::Segment(id)) => return Ok(SegmentEnd::Sealed(id)),
            Err(_) if has_newer_format(offset) => {
                return Err(OpenError::newer_frame_format_error(&segment.path));
            }
            // The checksums are valid, so a crash cannot explain this frame.
            Err(what) => {
                let entry = (frame.kind == record::KIND_ENTRY).then_some(frame.position);
                let what = format!("{} frame does not follow: {what}", kind_name(frame.kind));
                return Err(OpenError::Damaged(Damage { path: segment.path.clone(), offset, entry, what }));
            }
        }
    }
}

/// Scans `tail` from `offset` on, and all later segments, for the frame with the highest `durable_lsn`.
fn find_strongest_witness<F: Fs>(
    fs: &F,
    survey: &DataDirSurvey,
    tail: &LoadedSegment,
    offset: u64,
) -> Result<Option<Witness>, OpenError> {
    let mut strongest = tail.strongest_witness_from(offset);

    for (&id, _) in survey.segments.range(tail.id.plus(1)..) {
        let later = load_segment(fs, survey, id)?;
        let Some(witness) = later.strongest_witness_from(SEGMENT_HEADER_LEN) else { continue };
        if strongest.is_none_or(|earlier| witness.durable >= earlier.durable) {
            strongest = Some(witness);
        }
    }
    Ok(strongest)
}

impl WalkedLog {
    /// Returns a frame which proves that the log was synced beyond its end, if there is such a frame.
    pub(crate) fn witness_of_lost_bytes(&self) -> Option<Witness> {
        self.strongest_witness.filter(|witness| witness.durable > self.end)
    }

    /// Returns whether a witness proves every frame with content durable, so that only SYNCED frames lie between the
    /// last proven sync and the end.
    pub(crate) fn is_wholly_proven(&self) -> bool {
        self.replay.last_content_end <= self.durable
    }

    /// Returns the size in bytes of the torn write after the log's end.
    pub(crate) fn bytes_after_end(&self) -> u64 {
        self.tail.written_bytes_after(self.end.offset())
    }

    /// Returns the entries above the index `base` in the last segment, with copies of their payloads.
    pub(crate) fn tail_entries(&self, base: Index) -> Result<Vec<Entry>, OpenError> {
        let table = match self.replay.segments.last() {
            Some(segment) if segment.id == self.tail.id => &segment.table,
            // The last segment has no frame yet.
            Some(_) | None => return Ok(Vec::new()),
        };

        let above_base = table.entries().filter(|&(index, _)| index > base);
        above_base.map(|(index, offset)| self.copy_tail_entry(index, offset)).collect()
    }

    /// Copies the entry that ends at `index` from `offset` of the last segment.
    fn copy_tail_entry(&self, index: Index, offset: u64) -> Result<Entry, OpenError> {
        match record::read_frame_at(&self.tail.seed, &self.tail.bytes, offset) {
            FrameReadResult::Valid(frame) if frame.position.index == index => Ok(Entry {
                position: frame.position,
                payload: bytes::Bytes::copy_from_slice(frame.payload),
                payload_crc: frame.payload_crc,
            }),
            // The replay found this frame valid, in the same memory.
            FrameReadResult::Valid(_) | FrameReadResult::Zero | FrameReadResult::Bad { .. } => {
                Err(OpenError::damaged(&self.tail.path, offset, "changed in memory while it was read"))
            }
        }
    }
}

// Even the smallest valid segment is longer than its header and its OPEN frame.
const _: () = assert!(SEGMENT_HEADER_LEN + SEGMENT_OPEN_FRAME_LEN < segment::SEGMENT_CAPACITY_MIN);
