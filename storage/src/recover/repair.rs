//! Repairs the tail of a log that recovery has accepted, and removes the files that the log no longer needs.
//!
//! The log is a sequence of *frames* (checksummed records) in files called *segments*. Recovery has read it into a
//! [`WalkedLog`]. Two places in it matter most. Each is an LSN, a segment's id with an offset:
//!
//! ```text
//!                 walked.durable          walked.end            end of the last segment
//! ... proven frames     | unproven frames     | zeros, or a torn write     |
//! ```
//!
//! A frame is *proven* if a later frame, a *witness*, records that it was synced. For the rest, the page cache may show
//! bytes that the disk does not hold after a failed sync, or zeros where the disk holds data. The repair therefore does
//! not trust that the disk matches what recovery has read. It takes these steps:
//!
//! 1. Write the unproven frames again, from memory.
//! 2. Overwrite the rest of the last segment with zeros, whatever seems to be there, and sync. A dropped frame can then
//!    never reappear.
//! 3. Only then write and sync a witness for everything before it: a SYNCED frame, or in an empty segment the OPEN
//!    frame with which every segment begins.
//!
//! Step 2 has one shortcut, for a log whose segments start small and grow. Suppose that the log is opened with a
//! segment size of 64 KiB, but its last segment has 64 MiB. Zeroing all of that would make each short run slow. So if
//! no torn write is visible, the repair zeroes only 64 KiB after the log's end. The writer zeroes the rest, from the
//! offset `unrepaired_from` on, before the log gets there.
//!
//! On a copy-on-write file system even these writes can find the disk full. The repair is then [postponed](postpone): the
//! writer takes the same steps before its first frame.
//!
//! These other fields of `walked` occur:
//!
//! - `start` is the oldest segment that recovery has needed, and `tail` is the last segment.
//! - `before_tail` is the segment before `tail`. It is present only if `tail` has no frame yet.
//! - `replay.last_content_end` is the end of the last frame other than SYNCED. If `tail` has no frame yet, that is the
//!   end of the SEAL frame that closes `before_tail`.

use std::ops::Range;

use crate::error::{OpenError, is_no_space};
use crate::fs::{File, Fs, read_exact_at, write_all_at};
use crate::lsn::Lsn;
use crate::record::{self, SegmentOpenRecord, WalRecord};
use crate::segment::{self, SEGMENT_HEADER_LEN};
use crate::snapshot;
use crate::wal::PostponedRepair;

use super::cases::TailWitness;
use super::replay::ReplayedSegment;
use super::survey::DataDirSurvey;
use super::walk::{LoadedSegment, WalkedLog};

/// Returns the offset at which the repair stops if it zeroes only about `bytes_max` bytes after the log's end. Returns
/// `None` if those bytes reach the end of the segment.
pub(super) fn unrepaired_offset(walked: &WalkedLog, bytes_max: u64) -> Option<u64> {
    // Round up to a whole page. A segment's header is one page long, so its length serves as the page size.
    let offset = walked.end.offset().saturating_add(bytes_max).next_multiple_of(SEGMENT_HEADER_LEN);
    (offset < walked.tail.header.capacity).then_some(offset)
}

/// Repairs the log's tail, and ends it with the witness `ending`. Zeroing stops at `unrepaired_from`, if that is given.
///
/// Afterwards `walked.end` is the LSN of the next frame, and everything before `walked.durable` is durable.
/// Returns what is left to the writer, if the disk is full.
pub(super) fn apply_tail_repair<F: Fs>(
    fs: &F,
    walked: &mut WalkedLog,
    ending: TailWitness,
    unrepaired_from: Option<u64>,
) -> Result<Option<PostponedRepair>, OpenError> {
    // If the last segment has no frame yet, the unproven frames are in the segment before it.
    if let Some(before) = &walked.before_tail {
        sometimes!("recovery rewrote the segment before the last");
        // That segment ends with its SEAL frame, at `last_content_end`, so there is nothing to zero.
        let from = first_unproven_offset(walked, before);
        // `true` opens the file for writing.
        let file = fs.open(&before.path, true).map_err(OpenError::io("open", &before.path))?;
        rewrite_segment_range(&file, before, from..walked.replay.last_content_end.offset())?;
        file.sync_data().map_err(OpenError::io("sync", &before.path))?;
    }

    // Rewrite the unproven frames of the last segment, and zero what follows them.
    let tail = &walked.tail;
    let file = fs.open(&tail.path, true).map_err(OpenError::io("open", &tail.path))?;
    let zeros_end = unrepaired_from.unwrap_or(tail.header.capacity);
    let unproven = first_unproven_offset(walked, tail)..walked.end.offset();
    let written = rewrite_segment_range(&file, tail, unproven).and_then(|()| {
        // `None`: there is no background job whose progress must be recorded.
        segment::fill_zeros(&file, walked.end.offset()..zeros_end, None)
            .map_err(OpenError::io("write", &tail.path))
    });
    if let Err(error) = written {
        return postpone(&file, walked, error).map(Some);
    }
    file.sync_data().map_err(OpenError::io("sync", &tail.path))?;

    // Everything before the end is durable, so a witness may say so.
    append_witness(&file, walked, ending)
}

/// Leaves the repair to the writer, if a write to the last segment `file` has failed with `error` for lack of space.
/// Otherwise returns that error.
fn postpone(file: &impl File, walked: &WalkedLog, error: OpenError) -> Result<PostponedRepair, OpenError> {
    let tail = &walked.tail;
    let offset = first_unproven_offset(walked, tail);
    let frames = tail.bytes.get(offset as usize..walked.end.offset() as usize).unwrap_or_default();
    if !matches!(error, OpenError::NoSpace { .. }) || frames.is_empty() {
        return Err(error);
    }

    // The node will rely on the unproven frames, so read them back from the disk.
    let mut on_disk = vec![0; frames.len()];
    file.sync_data().map_err(OpenError::io("sync", &tail.path))?;
    file.evict_from_page_cache(offset..walked.end.offset());
    read_exact_at(file, &mut on_disk, offset).map_err(OpenError::io("read", &tail.path))?;
    if on_disk != frames {
        return Err(error);
    }
    Ok(PostponedRepair { offset, frames: on_disk, is_witness: walked.is_wholly_proven() })
}

/// Writes and syncs the witness `ending` at the log's end, and advances `walked` past it. `file` is the last
/// segment.
fn append_witness(
    file: &impl File,
    walked: &mut WalkedLog,
    ending: TailWitness,
) -> Result<Option<PostponedRepair>, OpenError> {
    let tail = &walked.tail;
    let end = walked.end;
    // `witnessed` is the LSN before which the new frame declares everything synced.
    let (record, witnessed) = match ending {
        // The last frames are intact, but have no witness yet.
        TailWitness::Attest => (WalRecord::Synced, end),
        // An OPEN frame attests to the end of the previous segment, because its own segment holds nothing yet.
        TailWitness::Open => (WalRecord::Open(next_open_record(walked)), walked.replay.last_content_end),
        // The log already ends with a witness.
        TailWitness::Keep => {
            walked.durable = end;
            return Ok(None);
        }
    };

    let mut frame = Vec::new();
    record::encode_wal_frame(&record, witnessed, &tail.seed, end.offset(), &mut frame);
    if let Err(error) = write_all_at(file, &frame, end.offset()) {
        return postpone(file, walked, OpenError::io("write", &tail.path)(error)).map(Some);
    }
    file.sync_data().map_err(OpenError::io("sync", &tail.path))?;

    // Account for the new frame as if recovery had read it. An OPEN frame adds its segment to the replayed ones.
    if let WalRecord::Open(open) = record {
        let before = open.last.index;
        walked.replay.segments.push(ReplayedSegment { id: tail.id, before, table: Default::default() });
        // The flag says whether the last replayed segment has a SNAPSHOT frame, and this new segment has none.
        walked.replay.holds_snapshot = false;
    }
    walked.end = Lsn(end.0 + frame.len() as u64);
    walked.durable = walked.end;
    Ok(None)
}

/// Returns the offset in `segment` from which on no witness proves that the bytes are durable.
fn first_unproven_offset(walked: &WalkedLog, segment: &LoadedSegment) -> u64 {
    match walked.durable.segment_id() == segment.id {
        true => walked.durable.offset(),
        false => SEGMENT_HEADER_LEN,
    }
}

/// Returns the OPEN record for a segment that follows the last replayed frame. The record repeats the log's state, so
/// that a later recovery can start at that segment.
fn next_open_record(walked: &WalkedLog) -> SegmentOpenRecord {
    let state = walked.replay.state;
    SegmentOpenRecord {
        previous: walked.replay.last_content_end,
        last: state.last,
        hard_state: state.hard_state,
        snapshot: state.snapshot,
    }
}

/// Writes `range` of the in-memory copy of `segment` back to its file, without syncing.
fn rewrite_segment_range(
    file: &impl File,
    segment: &LoadedSegment,
    range: Range<u64>,
) -> Result<(), OpenError> {
    let bytes = segment.bytes.get(range.start as usize..range.end as usize).unwrap_or_default();
    write_all_at(file, bytes, range.start).map_err(OpenError::io("write", &segment.path))
}

/// Unlinks the segments before the log's start, oldest first, and the snapshots that the log does not refer to.
///
/// Call this only after the log's end has its witness. Until then, a crash could leave a shorter log that still needs
/// those files. Some file systems need space even to unlink, and the result is then [`CleanupOutcome::Partial`].
pub(super) fn remove_obsolete_files<F: Fs>(
    fs: &F,
    survey: &DataDirSurvey,
    walked: &WalkedLog,
) -> Result<CleanupOutcome, OpenError> {
    let segments = survey.segments.range(..walked.start).map(|(_, segment)| segment.path.clone());
    let current = walked.replay.state.snapshot.map(|snapshot| snapshot.position);
    let others = survey.snapshots.iter().filter(|&&position| Some(position) != current);
    let snapshots = others.map(|&position| survey.dir.join(snapshot::file_name(position)));

    let mut removed = false;
    let mut outcome = CleanupOutcome::Complete;
    for path in segments.chain(snapshots) {
        match fs.remove(&path) {
            Err(error) if is_no_space(&error) => {
                tracing::warn!(
                    path = %path.display(),
                    "no space to unlink obsolete files; trying again later"
                );
                outcome = CleanupOutcome::Partial;
                break;
            }
            gone => gone.map_err(OpenError::io("unlink", &path))?,
        }
        sometimes!("recovery removed what a purge had left");
        removed = true;
    }

    if removed {
        fs.sync_dir(&survey.dir).map_err(OpenError::io("sync", &survey.dir))?;
    }
    Ok(outcome)
}

/// Whether all obsolete files were deleted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum CleanupOutcome {
    Complete,
    /// The disk was too full to unlink, so some obsolete files remain.
    Partial,
}
