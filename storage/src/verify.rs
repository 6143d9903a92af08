//! Inspects a data directory that is not open, without changing it.
//!
//! [`verify`] runs the same checks as recovery, but none of its repairs, so it reports what opening the directory would
//! report. It also reads the tables in full, which opening does not. [`dump`] lists the *frames* (records) in each
//! *segment* (file) of the log, to help diagnose a damaged log.

use std::path::{Path, PathBuf};

use crate::error::OpenError;
use crate::fs::{DirectoryLockMode, Fs};
use crate::lsn::Lsn;
use crate::node_file::DataDirIdentity;
use crate::record::{self, FrameReadResult, kind_name};
use crate::recover::{self, DataDirSurvey, LogCheck, WalkedLog};
use crate::segment::SEGMENT_HEADER_LEN;
use crate::snapshot::{SnapshotError, SnapshotFileReader};
use crate::table::{self, BlockCache, Table, TableDir};
use crate::types::{HardState, Position, SnapshotId};
use crate::{kind, snapshot};

/// A file that was verified and is intact.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum VerifiedLogFile {
    /// A segment of the log.
    Segment {
        /// The file.
        path: PathBuf,
        /// The segment's role in the log.
        part: SegmentRole,
    },
    /// A snapshot file.
    Snapshot {
        /// The file.
        path: PathBuf,
        /// Whether this is the current snapshot, which the log refers to. Other snapshots are unlinked at the next
        /// open.
        in_force: bool,
    },
}

/// A table file that was verified and is intact. Only a large map has tables.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct VerifiedTableFile {
    /// The file.
    pub path: PathBuf,
    /// Whether the current snapshot needs this table. Other tables are unlinked at the next open.
    pub in_force: bool,
}

/// A segment's role in the log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SegmentRole {
    /// The segment is complete, and the log continues in the next segment.
    Sealed,
    /// The log ends in this segment.
    Tail,
    /// The segment is preallocated, and not used yet.
    Spare,
    /// The segment is left over from compaction, and is unlinked at the next open.
    Superfluous,
}

/// The contents of an intact data directory.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct VerifiedDirectorySummary {
    /// The cluster and node that the directory belongs to.
    pub identity: DataDirIdentity,
    /// The number of frames that recovery replays.
    pub frames: u64,
    /// The last entry.
    pub last: Position,
    /// The current term and vote.
    pub hard_state: HardState,
    /// The current snapshot.
    pub snapshot: Option<SnapshotId>,
    /// The size in bytes of the unacknowledged tail, which the next open drops. Such a tail is not damage.
    pub tail_bytes: u64,
}

/// Returns [`OpenError::InUse`], which names the lock's holder, if `dir` is open. Changes nothing, and waits at most
/// 250 ms.
pub fn in_use<F: Fs>(fs: &F, dir: &Path) -> Option<OpenError> {
    match recover::take_lock(fs, dir, DirectoryLockMode::Look) {
        Err(error @ OpenError::InUse { .. }) => Some(error),
        Ok(_) | Err(_) => None,
    }
}

/// Checks a directory as [`crate::open`] does, without changing it, and also reads every byte of its snapshot's tables. Calls
/// `report` for each intact segment and snapshot.
///
/// # Errors
/// The error that opening would return. In addition, [`OpenError::InUse`] if the directory is open, and
/// [`OpenError::Empty`] if it holds no log. If `dir` is not a data directory, [`OpenError::Io`] with a message that
/// names its [`PathKind`](crate::PathKind).
pub fn verify<F: Fs>(
    fs: F,
    dir: &Path,
    report: impl FnMut(VerifiedLogFile),
) -> Result<VerifiedDirectorySummary, OpenError> {
    verify_with_tables(fs, dir, report, drop)
}

/// Checks a directory like [`verify`], and also calls `report_table` for each intact table.
///
/// # Errors
/// The errors of [`verify`].
pub fn verify_with_tables<F: Fs>(
    fs: F,
    dir: &Path,
    report: impl FnMut(VerifiedLogFile),
    report_table: impl FnMut(VerifiedTableFile),
) -> Result<VerifiedDirectorySummary, OpenError> {
    verify_checking(fs, dir, LogCheck::keeping(None), report, report_table)
}

/// Checks a directory like [`verify_with_tables`], and also runs the caller's `check`.
///
/// # Errors
/// The errors of [`verify`], or the error of the check.
#[doc(hidden)]
pub fn verify_checking<F: Fs>(
    fs: F,
    dir: &Path,
    check: LogCheck<'_>,
    mut report: impl FnMut(VerifiedLogFile),
    report_table: impl FnMut(VerifiedTableFile),
) -> Result<VerifiedDirectorySummary, OpenError> {
    kind::check_directory_kind(&fs, dir)?;
    let _lock = recover::take_lock(&fs, dir, DirectoryLockMode::Look)?;
    crate::forgot::refuse_if_marked_stale(&fs, dir)?;

    // Verify the log, and report its segments.
    let survey = recover::survey_data_dir(&fs, dir)?;
    let walked = recover::walk_log(&fs, &survey, check.keep)?;
    recover::check_log_is_recoverable(&walked)?;
    report_segments(&survey, &walked, &mut report);

    // Verify the snapshots, and then the tables.
    let state = walked.replay.state;
    let roster = recover::verify_snapshot(&fs, dir, state.snapshot.as_ref())?;
    check.run(&survey, &walked, &roster)?;
    report_snapshots(&fs, &survey, state.snapshot.as_ref(), &mut report);
    let position = state.snapshot_position();
    verify_tables(&fs, &survey, state.snapshot.as_ref(), report_table)
        .map_err(|error| OpenError::from_snapshot_error(error, dir, position))?;

    Ok(VerifiedDirectorySummary {
        identity: survey.node.identity,
        frames: walked.replay.frames,
        last: state.last,
        hard_state: state.hard_state,
        snapshot: state.snapshot,
        tail_bytes: walked.bytes_after_end(),
    })
}

/// Reports each segment of an intact log with its role.
fn report_segments(survey: &DataDirSurvey, walked: &WalkedLog, report: &mut impl FnMut(VerifiedLogFile)) {
    let tail = walked.end.segment_id();
    for (&id, segment) in &survey.segments {
        let role = match id {
            _ if id < walked.start => SegmentRole::Superfluous,
            _ if id < tail => SegmentRole::Sealed,
            _ if id == tail => SegmentRole::Tail,
            _ => SegmentRole::Spare,
        };
        report(VerifiedLogFile::Segment { path: segment.path.clone(), part: role });
    }
}

/// Reports the current snapshot, which has already been verified, and every other snapshot that is intact.
///
/// Damage in a snapshot that the log does not refer to is not an error, because a crash may leave such a file.
fn report_snapshots<F: Fs>(
    fs: &F,
    survey: &DataDirSurvey,
    in_force: Option<&SnapshotId>,
    report: &mut impl FnMut(VerifiedLogFile),
) {
    for &position in &survey.snapshots {
        let path = survey.dir.join(snapshot::file_name(position));
        let in_force = in_force.is_some_and(|snapshot| snapshot.position == position);
        if in_force || snapshot::verify_file(fs, &path).is_ok() {
            report(VerifiedLogFile::Snapshot { path, in_force });
        }
    }
}

/// Verifies the tables that `snapshot` needs, and reports every table that is intact.
///
/// Damage in a table that the snapshot does not need is not an error, because no start reads that table.
fn verify_tables<F: Fs>(
    fs: &F,
    survey: &DataDirSurvey,
    snapshot: Option<&SnapshotId>,
    mut report: impl FnMut(VerifiedTableFile),
) -> Result<(), SnapshotError> {
    let tables = TableDir::new(fs.clone(), &survey.dir, survey.node.disk, BlockCache::new(0));
    let names = tables.list()?;

    let mut needed = Vec::new();
    if let Some(snapshot) = snapshot {
        let first_chunk =
            SnapshotFileReader::open_verified(fs, &survey.dir, snapshot)?.content().next().transpose()?;
        if first_chunk.is_some_and(|chunk| table::snapshot_needs_tables(&chunk)) {
            needed = tables.open_snapshot_tables(snapshot.position.index.0)?;
        }
    }
    needed.iter().try_for_each(Table::verify)?;

    for name in names {
        let in_force = needed.iter().any(|table| table.name() == name);
        let is_intact = in_force || tables.open(name).and_then(|table| table.verify()).is_ok();
        if is_intact {
            report(VerifiedTableFile { path: survey.dir.join(name.to_string()), in_force });
        }
    }
    Ok(())
}

/// One line of a dump.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum DumpLine {
    /// A segment begins.
    Segment {
        /// The file.
        path: PathBuf,
        /// The segment's number.
        id: u64,
        /// The size of the file in bytes.
        capacity: u64,
    },
    /// A frame with valid checksums, not checked against its neighbours.
    Frame {
        /// The frame's LSN.
        at: Lsn,
        /// The name of the frame's kind. `SPAN` is an entry that has all indexes after the previous entry, up to
        /// `position`.
        kind: &'static str,
        /// The entry that the frame refers to, or 0@0 if there is none.
        position: Position,
        /// The size of the payload in bytes.
        payload_len: u64,
        /// Everything before this LSN was synced when the frame was built.
        durable: Lsn,
    },
    /// The segment has no more valid frames.
    End {
        /// The LSN at which the valid frames end.
        at: Lsn,
        /// Why the bytes there are not a frame. It is `None` for zeros, for the end of the file, and for bytes left
        /// from the earlier use of a recycled file.
        what: Option<&'static str>,
    },
}

/// Calls `show` for every frame of every segment, in order, up to the first invalid frame of each. Changes nothing.
///
/// # Errors
/// The errors of [`verify`] that concern the directory, its identity file, segment headers and later formats. A damaged
/// frame is shown, and is not an error.
pub fn dump<F: Fs>(fs: F, dir: &Path, mut show: impl FnMut(DumpLine)) -> Result<(), OpenError> {
    kind::check_directory_kind(&fs, dir)?;
    let _lock = recover::take_lock(&fs, dir, DirectoryLockMode::Look)?;
    let survey = recover::survey_data_dir(&fs, dir)?;

    for &id in survey.segments.keys() {
        let segment = recover::load_segment(&fs, &survey, id)?;
        show(DumpLine::Segment { path: segment.path.clone(), id: id.0, capacity: segment.header.capacity });

        let mut offset = SEGMENT_HEADER_LEN;
        let what = loop {
            match record::read_frame_at(&segment.seed, &segment.bytes, offset) {
                FrameReadResult::Valid(frame) => {
                    show(DumpLine::Frame {
                        at: id.at(offset),
                        kind: if frame.extra_indexes > 0 { "SPAN" } else { kind_name(frame.kind) },
                        position: frame.position,
                        payload_len: frame.payload.len() as u64,
                        durable: frame.durable,
                    });
                    offset += frame.len();
                }
                FrameReadResult::Zero => break None,
                FrameReadResult::Bad { .. }
                    if record::is_later_frame(&segment.seed, &segment.bytes, offset) =>
                {
                    break Some("a record of a later format");
                }
                FrameReadResult::Bad { what, .. } => {
                    let is_left_from_earlier_use = segment.written_bytes_after(offset) == 0;
                    break if is_left_from_earlier_use { None } else { Some(what) };
                }
            }
        };
        show(DumpLine::End { at: id.at(offset), what });
    }
    Ok(())
}
