//! Recovery: opens a data directory, and brings its log into a state from which the writer can continue.
//!
//! The log is a sequence of checksummed *frames* in files called *segments*. The last run may have ended in a crash, so
//! the log may have a *torn tail*: a partly written batch that was never synced or acknowledged. Recovery drops such a
//! tail. If synced bytes are lost or altered, that is *damage*, and recovery refuses the directory.
//!
//! The order of the steps matters (FORMAT.md gives the reasons):
//!
//! 1. Lock the directory, and [`create`] a log if there is none.
//! 2. Read the identity file NODE and all segment headers ([`survey_data_dir`]), and delete leftover temporary files.
//! 3. Walk the frames from the log's start to the first offset without a valid frame ([`walk_log`]), and [`replay`]
//!    them.
//! 4. Look after that offset for a *witness*, a frame that proves that the offset was synced. This tells damage from a
//!    torn tail ([`cases`]).
//! 5. Sync the files before relying on them, because a killed process leaves bytes that are visible but not durable.
//!    The last segment is left to step 7.
//! 6. Sync the snapshot and verify it.
//! 7. Copy the files that are linked from elsewhere ([`detach`]). Then rewrite the tail, zero the rest of the segment,
//!    and write a witness ([`repair`]).
//! 8. Unlink obsolete files, which is safe only after the repair.
//!
//! The steps hand on these values:
//!
//! - The *survey* ([`DataDirSurvey`]) lists the directory's files.
//! - The *walked* log ([`WalkedLog`]) is the result of reading the frames. Its `end` is the place where the log ends,
//!   and its `tail` is the segment with that place. Its `replay.state` has the last entry, the vote and the snapshot.
//! - The [`RecoveredLog`] is what the caller gets, together with the writer. Its `tail` holds the entries of that last
//!   segment.
//!
//! [`open_checking`] runs the steps. [`open`] and [`open_keeping`] call it with fewer options.
//!
//! A full segment is *sealed*, and is only read from then on. The writer continues in the last one, the *active*
//! segment. Any segments after it are *spares*: preallocated and still empty.
//!
//! Nothing up to step 6 changes what a later open would find in an existing log. Recovery is idempotent: a crash at any
//! step leads to the same log.

mod cases;
mod create;
mod detach;
mod inspect;
mod rebind;
mod repair;
mod replay;
mod survey;
mod walk;

use std::collections::VecDeque;
use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;

use crate::error::{Damage, OpenError};
use crate::fs::{DirectoryLockMode, File, Fs, LockError};
use crate::lsn::Lsn;
use crate::node_file::DataDirIdentity;
use crate::options::WalOptions;
use crate::segment::sealed::SealedSegment;
use crate::snapshot::{self, SnapshotError};
use crate::types::{DiskId, Entry, EntryMeta, HardState, Position, SnapshotId};
use crate::wal::{ActiveSegment, LiveSegment, PostponedRepair, RecoveredWalState, StaleSpare, Wal};
use crate::{aside, forgot};
use cases::TailWitness;
pub use inspect::{InspectedLog, LogCheck};
pub use rebind::rebind_if_unused;
use repair::CleanupOutcome;
pub(crate) use survey::{DataDirSurvey, survey_data_dir};
pub(crate) use walk::{WalkedLog, load_segment, walk_log};

/// The state recovered from a data directory.
#[derive(Debug)]
pub struct RecoveredLog {
    /// The directory's id.
    pub disk_id: DiskId,
    /// Whether this call created the log.
    pub fresh: bool,
    /// The current term and vote.
    pub hard_state: HardState,
    /// The current snapshot, whose file exists and has been verified.
    pub snapshot: Option<SnapshotId>,
    /// The metadata of every index above the snapshot. The first element is for the index after the snapshot, or for
    /// index 1 without a snapshot.
    pub log: Vec<EntryMeta>,
    /// The last entry, or the snapshot's position if no entry follows the snapshot.
    pub last: Position,
    /// The entries of `log` that are in the segment file still being written. They cannot be read back before that
    /// segment is sealed, so the caller must keep them in memory.
    pub tail: Vec<Entry>,
    /// The sealed segments, oldest first. They hold every entry of `log` that is not in `tail` ([`crate::find`]).
    pub sealed: Vec<Arc<SealedSegment>>,
    /// The size in bytes of the unacknowledged tail that recovery dropped.
    pub dropped_tail_bytes: u64,
}

/// Opens the log in `dir`, and creates it if there is none. This locks the directory, verifies the log and its
/// snapshot, and repairs the log's tail.
///
/// # Errors
/// See [`OpenError`]. No acknowledged data was modified, whatever the error.
pub fn open<F: Fs>(
    fs: F,
    dir: &Path,
    identity: DataDirIdentity,
    options: WalOptions,
) -> Result<(Wal<F>, RecoveredLog), OpenError> {
    open_checking(fs, dir, identity, options, LogCheck::keeping(None))
        .map(|(wal, recovered, _)| (wal, recovered))
}

/// Opens the log like [`open`], and also returns every entry above the snapshot whose payload begins with the byte
/// `keep`. The entries come in order and with their payloads, including those in sealed segments. raftmap uses this for
/// its cluster configurations.
///
/// # Errors
/// The errors of [`open`].
pub fn open_keeping<F: Fs>(
    fs: F,
    dir: &Path,
    identity: DataDirIdentity,
    options: WalOptions,
    keep: u8,
) -> Result<(Wal<F>, RecoveredLog, Vec<Entry>), OpenError> {
    open_checking(fs, dir, identity, options, LogCheck::keeping(Some(keep)))
}

/// Opens the log like [`open_keeping`], and lets `check` refuse the directory before the log is repaired. Returns the
/// writer, the recovered state, and the entries that `check` asks to collect.
///
/// # Errors
/// The errors of [`open`], or the error of the check.
#[doc(hidden)]
pub fn open_checking<F: Fs>(
    fs: F,
    dir: &Path,
    identity: DataDirIdentity,
    options: WalOptions,
    check: LogCheck<'_>,
) -> Result<(Wal<F>, RecoveredLog, Vec<Entry>), OpenError> {
    // Entries whose payload begins with the byte `keep` are cluster configurations, which the walk collects.
    let keep = check.keep;
    options.validate()?;
    fs.create_dir_all(dir).map_err(OpenError::io("make", dir))?;
    let lock = take_lock(&fs, dir, DirectoryLockMode::Write)?;

    // Warn of a *fleeting* file system, which may lose even synced data, such as one in memory.
    if let Some(why) = fs.fleeting(dir) {
        tracing::error!(
            dir = %dir.display(),
            why,
            "acknowledged writes may be lost in a power cut or a restart: use a directory on a durable disk"
        );
    }

    // A node moves a damaged log into a subdirectory before it is rebuilt. Finish that move if it was interrupted.
    aside::resume_quarantine(&fs, dir)?;
    // A node leaves the marker file FORGOT when a peer remembers votes or entries that this log lacks. Refuse such a
    // directory.
    forgot::refuse_if_marked_stale(&fs, dir)?;
    let names = fs.list(dir).map_err(OpenError::io("list", dir))?;
    let fresh = create::create_if_absent(&fs, dir, &names, identity, &options)?;

    // Take an inventory of the files.
    let survey = if fresh { survey_data_dir(&fs, dir)? } else { survey::survey_files(&fs, dir, names)? };
    survey.check_identity(identity)?;
    survey.remove_temp_files(&fs)?;

    // Read the log, and choose the witness frame that will end it.
    let walked = walk_log(&fs, &survey, keep)?;
    let ending = cases::decide_tail_repair(&walked)?;

    // Make what is visible durable. Verify the log's snapshot, which yields the snapshot's encoded cluster
    // configuration (`roster`).
    survey.sync_all_but(&fs, walked.tail.id)?;
    survey.sync_snapshot(&fs, walked.replay.state.snapshot.as_ref())?;
    let roster = verify_snapshot(&fs, dir, walked.replay.state.snapshot.as_ref())?;
    check.run(&survey, &walked, &roster)?;

    // The directory is accepted, and may be changed from here on.
    let mut repaired = repair_log(&fs, &survey, walked, ending, options.segment_bytes)?;
    let recovered = build_recovered(&fs, &survey, &repaired.walked, fresh, repaired.dropped_tail_bytes)?;
    let kept = std::mem::take(&mut repaired.walked.replay.kept);

    let wal = resume_wal(fs, options, &survey, repaired, lock)?;
    Ok((wal, recovered, kept))
}

/// A log whose tail has been repaired, so that the writer can continue it.
struct RepairedLog {
    walked: WalkedLog,
    /// The size in bytes of the torn tail that the repair dropped.
    dropped_tail_bytes: u64,
    /// The offset at which the repair stopped zeroing the last segment, if it stopped before the end.
    unrepaired_from: Option<u64>,
    /// What a full disk has kept the repair from writing.
    postponed: Option<PostponedRepair>,
    cleanup: CleanupOutcome,
}

/// Repairs the tail of an accepted log, and then removes the obsolete files (steps 7 and 8). `segment_bytes` is
/// the segment size with which the log is opened.
fn repair_log<F: Fs>(
    fs: &F,
    survey: &DataDirSurvey,
    mut walked: WalkedLog,
    ending: TailWitness,
    segment_bytes: u64,
) -> Result<RepairedLog, OpenError> {
    // The repair zeroes what follows the log's end, so that no dropped frame can reappear. If nothing was torn, it may
    // stop early to save time. The writer then zeroes the rest, from the offset `unrepaired_from` on.
    let dropped_tail_bytes = walked.bytes_after_end();
    let unrepaired_from =
        if dropped_tail_bytes == 0 { repair::unrepaired_offset(&walked, segment_bytes) } else { None };

    let dir = &survey.dir;
    detach::detach_linked_files(fs, dir, &walked)?;
    detach::exempt_tail_from_copy_on_write(fs, dir, &walked)?;
    let postponed = repair::apply_tail_repair(fs, &mut walked, ending, unrepaired_from)?;
    let cleanup = match postponed {
        Some(_) => CleanupOutcome::Partial,
        None => repair::remove_obsolete_files(fs, survey, &walked)?,
    };

    if dropped_tail_bytes > 0 {
        tracing::info!(
            dir = %dir.display(),
            "tail of {dropped_tail_bytes} unsynced bytes dropped"
        );
    }
    Ok(RepairedLog { walked, dropped_tail_bytes, unrepaired_from, postponed, cleanup })
}

/// Returns the LSN at which the log ends, without changing anything. The caller must have locked the directory.
pub(crate) fn find_log_end<F: Fs>(fs: &F, dir: &Path) -> Result<Lsn, OpenError> {
    let walked = walk_log(fs, &survey_data_dir(fs, dir)?, None)?;
    check_log_is_recoverable(&walked).map(|()| walked.end)
}

/// Checks that a log which has been read is intact. The error is the same that [`open`] would return.
pub(crate) fn check_log_is_recoverable(walked: &WalkedLog) -> Result<(), OpenError> {
    cases::decide_tail_repair(walked).map(|_| ())
}

/// Locks the directory. If it is in use, the error names the holder.
pub(crate) fn take_lock<F: Fs>(fs: &F, dir: &Path, claim: DirectoryLockMode) -> Result<F::Lock, OpenError> {
    fs.claim(dir, claim).map_err(|error| match error {
        LockError::Held { pid } => OpenError::InUse { path: dir.to_owned(), pid },
        LockError::Io(source) => OpenError::io("lock", dir)(source),
    })
}

/// Verifies that the log's snapshot exists and is intact, since the entries that it covers are gone. Returns the
/// snapshot's encoded cluster configuration, which is empty if there is none.
pub(crate) fn verify_snapshot<F: Fs>(
    fs: &F,
    dir: &Path,
    snapshot: Option<&SnapshotId>,
) -> Result<Bytes, OpenError> {
    let Some(id) = snapshot else { return Ok(Bytes::new()) };
    let found = snapshot::verify_snapshot_with_details(fs, dir, id);
    found
        .map(|found| found.opaque.roster)
        .map_err(|error| OpenError::from_snapshot_error(error, dir, id.position))
}

impl OpenError {
    /// Converts a failure to read the log's snapshot at `position`, or one of that snapshot's tables, into the error
    /// that opening `dir` reports.
    #[doc(hidden)]
    pub fn from_snapshot_error(error: SnapshotError, dir: &Path, position: Position) -> Self {
        let damaged =
            |path, offset, what: String| Self::Damaged(Damage { path, offset, entry: Some(position), what });

        match error {
            SnapshotError::Damaged { path, offset, what } => damaged(path, offset, what.to_owned()),
            SnapshotError::Unreadable { path, offset, source } => {
                damaged(path, offset, format!("cannot be read: {source}"))
            }
            SnapshotError::Missing { path } if path.ends_with(snapshot::file_name(position)) => {
                damaged(path, 0, "the snapshot that the log refers to is missing".to_owned())
            }
            SnapshotError::Missing { path } => damaged(
                path,
                0,
                "the snapshot needs tables for these log indexes, and they are missing".to_owned(),
            ),
            SnapshotError::Io { op, path, source } => Self::Io { op, path, source },
            SnapshotError::Unsupported { path, what } => Self::Unsupported { path, what },
            SnapshotError::NoSpace { .. } => Self::NoSpace { path: dir.to_owned() },
            // These errors arise only when a snapshot is written.
            other @ (SnapshotError::Mismatch { .. }
            | SnapshotError::TooLarge { .. }
            | SnapshotError::TooManyMembers { .. }
            | SnapshotError::Exists { .. }
            | SnapshotError::Failed { .. }) => {
                damaged(dir.join(snapshot::file_name(position)), 0, other.to_string())
            }
        }
    }
}

/// Builds the state that is returned to the caller, and maps the sealed segments for reading. `fresh` says whether the
/// log was just created.
fn build_recovered<F: Fs>(
    fs: &F,
    survey: &DataDirSurvey,
    walked: &WalkedLog,
    fresh: bool,
    dropped_tail_bytes: u64,
) -> Result<RecoveredLog, OpenError> {
    let state = walked.replay.state;

    // Every replayed segment but the last is sealed. Its `table` has the offsets of its entries.
    let mut sealed = Vec::new();
    for segment in walked.replay.segments.iter().filter(|segment| segment.id != walked.end.segment_id()) {
        let found = survey.segment(segment.id)?;
        let file = fs.open(&found.path, false).map_err(OpenError::io("open", &found.path))?;
        let map = file.mapped().map_err(OpenError::io("map", &found.path))?;
        let path = found.path.clone();
        let table = segment.table.clone();
        sealed.push(Arc::new(SealedSegment::new(path, segment.id, found.seed(), table, map)));
    }

    Ok(RecoveredLog {
        disk_id: survey.node.disk,
        fresh,
        hard_state: state.hard_state,
        snapshot: state.snapshot,
        log: walked.replay.live_entries().to_vec(),
        last: state.last,
        tail: walked.tail_entries(state.snapshot_position().index)?,
        sealed,
        dropped_tail_bytes,
    })
}

/// Creates the writer for a repaired log.
fn resume_wal<F: Fs>(
    fs: F,
    options: WalOptions,
    survey: &DataDirSurvey,
    repaired: RepairedLog,
    lock: F::Lock,
) -> Result<Wal<F>, OpenError> {
    let RepairedLog { walked, unrepaired_from, postponed, cleanup, .. } = repaired;

    // The writer decides from this list which segments a snapshot has made obsolete.
    let mut live = VecDeque::new();
    for segment in &walked.replay.segments {
        let bytes = survey.segment(segment.id)?.header.capacity;
        live.push_back(LiveSegment { id: segment.id, bytes, before: segment.before });
    }

    // The segment in which the log ends becomes the active segment.
    let WalkedLog { replay, end, durable, tail, .. } = walked;
    let found = survey.segment(tail.id)?;
    let table = replay.segments.last().map(|segment| segment.table.clone()).unwrap_or_default();
    let active = ActiveSegment {
        header: found.header,
        path: found.path.clone(),
        file: fs.open(&found.path, true).map_err(OpenError::io("open", &found.path))?,
        seed: found.seed(),
        offset: end.offset(),
        table,
        // The size of the largest frame that the writer has appended, which is none so far.
        largest: 0,
        holds_snapshot: replay.holds_snapshot,
        unrepaired_from,
    };

    // Later segments are spares of an earlier run. Their names may exist only in the cache, so they are not used.
    let later_segments = survey.segments.range(tail.id.plus(1)..);
    let stale_spares =
        later_segments.map(|(&id, later)| StaleSpare { id, bytes: later.header.capacity }).collect();

    // If recovery could not delete all obsolete files, tell the writer that no snapshot file was deleted. Its first
    // cleanup then tries again.
    let snapshots_purged_below = match cleanup {
        CleanupOutcome::Complete => replay.state.snapshot_position(),
        CleanupOutcome::Partial => Position::ZERO,
    };

    let mut wal = Wal::resume(RecoveredWalState {
        fs,
        dir: survey.dir.clone(),
        options,
        node: survey.node,
        active,
        live,
        stale_spares,
        state: replay.state,
        durable,
        snapshots_purged_below,
        lock,
    });
    if let Some(repair) = postponed {
        wal.resume_repair(repair);
    }
    Ok(wal)
}
