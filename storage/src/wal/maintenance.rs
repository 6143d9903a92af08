//! The log's background work: creating and deleting segment files without blocking the writer.
//!
//! # Terms
//!
//! A *segment* is one file of the log. Each segment is in one of these states:
//!
//! | state | meaning | field of [`Wal`] |
//! |---|---|---|
//! | *spare* | preallocated and empty; the log continues there when the active segment is full | `spares` |
//! | *active* | the writer appends to it | `active` |
//! | *live* | recovery would replay it; this includes the active segment | `live` |
//! | *kept* | no longer needed, but its file waits to be *recycled*, that is, reused as a spare | `pool` |
//! | *stale* | a spare of an earlier run, or one that this run has given up; never written | `stale_spares` |
//!
//! The usual order is spare, active, live, kept, and spare again (see [`super::recycle`]). A stale spare is either
//! replaced by a new spare of the same name, or unlinked.
//!
//! A *purge* removes the segments and snapshot files that the current snapshot has made obsolete. Its `start` is the
//! oldest segment that stays, and its `base` is the position of the current snapshot.
//!
//! For example, the segments 1, 2 and 3 begin after the entries 0, 100 and 200, and a snapshot covers the entries up
//! to 150. Recovery must replay entry 151, which is in segment 2. So `start` is 2, and the purge removes segment 1.
//!
//! # Jobs
//!
//! There are four kinds of jobs:
//!
//! - `Spare` creates a spare, from a kept segment or as a new file.
//! - `Purge` turns obsolete live segments into kept segments or unlinks them, and unlinks obsolete snapshot files.
//! - `Release` unlinks all kept segments, if the pool is over its limit or the space is needed.
//! - `Discard` unlinks one stale spare.
//!
//! Each job takes three steps:
//!
//! 1. [`Wal::next_maintenance_job`] plans the job, on the writer's thread.
//! 2. [`WalMaintenanceJob::run`] does the I/O, on any thread.
//! 3. [`Wal::finish_maintenance_job`] records the outcome, on the writer's thread.
//!
//! At most one job runs at a time, so spares appear in order and each directory sync completes before the next rename.
//!
//! # Failures
//!
//! A failed call yields an [`IoFailure`]. Its constructors take the operation and the path, and return a function that
//! takes the `io::Error`, as `map_err` needs. A failure has one of three consequences:
//!
//! - If the disk is full, the outcome is `NoSpace` for creating a spare, and `NotPurged` for unlinking a file.
//! - If another resource is short for the moment, the outcome is `PutOff`.
//! - Any other failure is fatal to the log.

use std::collections::VecDeque;
use std::io;
use std::ops::RangeInclusive;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};

use super::growth::capacity_within;
use super::recycle::{RecyclableSegment, RecyclePlan, SealedRecycleCandidate, SpareSegmentSource};
use super::{FailureLatch, NoSpaceState, SpareSegment, Wal, WalMaintenanceProgress};
use crate::error::{StoreError, is_no_space, is_out_of_file_descriptors};
use crate::fs::{File, Fs};
use crate::lsn::{Lsn, SegmentId};
use crate::segment::{self, IoFailure, SEGMENT_ID_LIMIT, SegmentHeader};
use crate::snapshot;
use crate::types::{DiskId, Position};

/// One job of the log's background maintenance, which preallocates a segment or deletes compacted files. Run it on any
/// thread, and pass the outcome to [`Wal::finish_maintenance_job`].
#[doc(alias("SegmentMaintenance"))]
#[must_use]
pub struct WalMaintenanceJob<F: Fs> {
    work: WalMaintenanceWork<F>,
    context: WalMaintenanceContext<F>,
}

/// The directory in which a job works, and the state that the job shares with the log.
struct WalMaintenanceContext<F: Fs> {
    fs: F,
    dir: PathBuf,
    /// The id of the directory, by which a job verifies that the directory has not been replaced.
    disk: DiskId,
    /// The files that the log writes again if another program deletes them, among them the directory's identity file.
    held: crate::held::HeldFiles,
    /// Records the first I/O failure of the log or of a job, after which neither does further work.
    latch: FailureLatch,
    /// Tells the job whether the writer is waiting for a spare, and tells the writer that the job is advancing.
    progress: Arc<WalMaintenanceProgress>,
    /// Keeps the directory locked while the job runs, even if the log is dropped in the meantime.
    _lock: Arc<Mutex<F::Lock>>,
}

/// What a job has to do.
enum WalMaintenanceWork<F: Fs> {
    /// Create the spare `id`, replacing any stale spare of that name. Its size in bytes lies within `sizes`.
    Spare { id: SegmentId, sizes: RangeInclusive<u64>, source: SpareSegmentSource<F> },
    /// Remove the segments before `start`, oldest first, and the snapshot files below `base`. The segments in `keep`
    /// are kept for reuse, and the other files are unlinked.
    Purge { start: SegmentId, base: Position, keep: RecyclePlan },
    /// Unlink segments that were kept for reuse.
    Release(VecDeque<RecyclableSegment<F>>),
    /// Unlink a stale spare.
    Discard(SegmentId),
}

/// Whether a running job creates a file or deletes files.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum WalMaintenanceKind {
    Creating,
    Deleting,
}

/// The outcome of a [`WalMaintenanceJob`].
#[must_use]
pub struct WalMaintenanceOutcome<F: Fs>(OutcomeKind<F>);

/// What a job has achieved, or why it could not do its work.
enum OutcomeKind<F: Fs> {
    /// A spare was created.
    Spare {
        spare: SpareSegment<F>,
        /// The free bytes on the disk after the spare was created.
        free: u64,
        /// Whether the spare reuses the file of a purged segment.
        recycled: bool,
    },
    /// The disk has no space for a spare.
    NoSpace {
        /// The stale spare that was unlinked in the attempt, if any.
        unlinked: Option<SegmentId>,
    },
    /// A purge has ended, possibly early.
    Purged {
        /// The oldest segment that may remain.
        start: SegmentId,
        /// No snapshot file below this position remains. It is `None` if the purge was interrupted.
        base: Option<Position>,
        /// The segments that were kept for reuse.
        kept: Vec<RecyclableSegment<F>>,
    },
    /// The segments that had been kept for reuse were unlinked.
    Released,
    /// This stale spare was unlinked.
    Discarded(SegmentId),
    /// A `Purge` or a `Discard` could not delete a file, because the file system needs free space even to unlink.
    NotPurged,
    /// The job was postponed by a transient shortage of another resource, such as file descriptors.
    PutOff,
}

impl<F: Fs> WalMaintenanceOutcome<F> {
    /// Returns whether the job failed for lack of disk space. If so, call [`Wal::retry_maintenance`] after a while.
    pub fn no_space(&self) -> bool {
        matches!(self.0, OutcomeKind::NoSpace { .. } | OutcomeKind::NotPurged)
    }

    /// Returns whether the job was postponed by a transient shortage, such as of file descriptors. If so, call
    /// [`Wal::retry_maintenance`] soon.
    pub fn is_put_off(&self) -> bool {
        matches!(self.0, OutcomeKind::PutOff)
    }
}

impl<F: Fs> Wal<F> {
    /// Returns the next maintenance job to run. Returns `None` if there is nothing to do now, or if the previous job
    /// has not been finished yet.
    pub fn next_maintenance_job(&mut self) -> Option<WalMaintenanceJob<F>> {
        // After a transient shortage, all jobs wait for `retry_maintenance`. After a failure, none runs again.
        if self.running_maintenance_job.is_some() || self.is_maintenance_deferred || self.latch.is_set() {
            return None;
        }

        // If the owner has asked to shrink the log, mark the unneeded files first, so that the plan deletes them.
        self.release_unneeded_files();
        let work = self.plan_maintenance()?;

        self.running_maintenance_job = Some(match work {
            WalMaintenanceWork::Spare { .. } => WalMaintenanceKind::Creating,
            WalMaintenanceWork::Purge { .. }
            | WalMaintenanceWork::Release(_)
            | WalMaintenanceWork::Discard(_) => WalMaintenanceKind::Deleting,
        });

        let context = WalMaintenanceContext {
            fs: self.fs.clone(),
            dir: self.dir.clone(),
            disk: self.disk,
            held: self.held.clone(),
            latch: self.latch.clone(),
            progress: self.progress.clone(),
            _lock: Arc::clone(&self.lock),
        };
        Some(WalMaintenanceJob { work, context })
    }

    /// Records the outcome of a maintenance job, which allows the next job to start.
    ///
    /// # Errors
    /// [`StoreError::Failed`] if the log has failed.
    pub fn finish_maintenance_job(&mut self, done: WalMaintenanceOutcome<F>) -> Result<(), StoreError> {
        self.latch.check()?;
        self.running_maintenance_job = None;

        match done.0 {
            OutcomeKind::Spare { spare, free, recycled } => {
                self.stale_spares.retain(|stale| stale.id != spare.header.id);
                self.spares.push_back(spare);
                // The disk had space. Kept segments count as free, because the log can reuse them.
                self.no_space = NoSpaceState::Fine;
                self.free = free.saturating_add(self.pool.bytes());
                self.counters.segments_recycled += u64::from(recycled);

                // The disk is nearly full, so give back the space of the segments that are kept for reuse.
                if free < self.recycle_reserve() {
                    self.release_kept_segments();
                }
            }
            OutcomeKind::NoSpace { unlinked } => {
                // No further spare is tried until a purge frees space or the caller asks for a retry.
                self.stale_spares.retain(|stale| Some(stale.id) != unlinked);
                self.no_space = NoSpaceState::Wait;
                self.free = 0;
                self.release_kept_segments();
            }
            // The next two flags hold back deleting, or all jobs, until `retry_maintenance` clears them.
            OutcomeKind::NotPurged => self.unlink_lacked_space = true,
            OutcomeKind::PutOff => self.is_maintenance_deferred = true,
            OutcomeKind::Released => self.on_space_freed(),
            OutcomeKind::Discarded(id) => self.stale_spares.retain(|stale| stale.id != id),
            OutcomeKind::Purged { start, base, kept } => {
                // Forget the removed files, and put the kept segments into the pool.
                self.live.retain(|segment| segment.id >= start);
                self.snapshots_purged_below = base.unwrap_or(self.snapshots_purged_below);
                self.pool.on_purged(start, kept);
                self.on_space_freed();
            }
        }
        Ok(())
    }

    /// Allows another attempt to create a spare, if the last attempt found the disk full.
    fn on_space_freed(&mut self) {
        if self.no_space == NoSpaceState::Wait {
            sometimes!("a purge freed space for a spare segment");
            self.no_space = NoSpaceState::Retry;
        }
    }

    /// Returns the most urgent work, if there is any. The caller must run that work, because planning already hands it
    /// the kept segments that it needs, and lifts the protection of the files that it deletes.
    fn plan_maintenance(&mut self) -> Option<WalMaintenanceWork<F>> {
        // A purge comes first because it frees space, unless the writer is blocked until it gets a spare.
        let main_work = if self.progress.is_awaited() {
            self.plan_spare_segment_creation().or_else(|| self.plan_segment_purge())
        } else {
            self.plan_segment_purge().or_else(|| self.plan_spare_segment_creation())
        };

        main_work
            .or_else(|| self.plan_unlinking_surplus_segments())
            .or_else(|| self.plan_stale_spare_removal())
    }

    /// Takes all kept segments out of the pool for unlinking, if the pool is over its limit or was told to release
    /// them.
    fn plan_unlinking_surplus_segments(&mut self) -> Option<WalMaintenanceWork<F>> {
        self.pool.take_surplus().map(WalMaintenanceWork::Release)
    }

    /// Plans the next spare, if the log needs one and is not waiting for disk space.
    fn plan_spare_segment_creation(&mut self) -> Option<WalMaintenanceWork<F>> {
        // The spares have consecutive ids, which follow the active segment's.
        let id = self.active.header.id.plus(1 + self.spares.len() as u64);
        let may_create = self.spares.len() < self.options.spares
            && self.no_space != NoSpaceState::Wait
            && id < SEGMENT_ID_LIMIT;
        if !may_create || !self.wants_spare() {
            return None;
        }

        // The source is a kept segment, which leaves the pool here, or else a new file.
        let sizes = self.next_capacity();
        let source = self.pool.take_spare_source(*sizes.end());
        Some(WalMaintenanceWork::Spare { id, sizes, source })
    }

    /// Plans to unlink the newest stale spare, if no new spare is about to replace it. Otherwise every later open would
    /// have to read the file.
    fn plan_stale_spare_removal(&self) -> Option<WalMaintenanceWork<F>> {
        if self.wants_spare() || self.unlink_lacked_space {
            return None;
        }

        let id = self.stale_spares.iter().map(|stale| stale.id).max()?;
        Some(WalMaintenanceWork::Discard(id))
    }

    /// Plans a purge, if the current snapshot has made any file obsolete.
    fn plan_segment_purge(&self) -> Option<WalMaintenanceWork<F>> {
        if self.unlink_lacked_space {
            return None;
        }
        let start = self.oldest_segment_to_keep(self.durable)?;

        // Stop protecting these files against deletion, or the log would write them again after the purge.
        self.release_segments_before(start);
        Some(WalMaintenanceWork::Purge {
            start,
            base: self.settled.snapshot_position(),
            keep: self.plan_segment_recycling(start),
        })
    }

    /// Returns the oldest segment that recovery needs once everything before `durable` is synced. Returns `None` if a
    /// purge would then have no file to remove.
    ///
    /// Recovery starts at the newest segment from which on the log has every entry above the snapshot. The OPEN frame
    /// that begins this segment must be durable. Otherwise a power cut could lose that frame, and leave a log without a
    /// start.
    pub(super) fn oldest_segment_to_keep(&self, durable: Lsn) -> Option<SegmentId> {
        // `settled` is the log's state as far as it is durable, and `before` is the last index before a segment.
        let base = self.settled.snapshot_position();
        let can_start_log = |segment: &&super::LiveSegment| {
            segment.before <= base.index && segment.open_record_lsn() < durable
        };
        let start = self.live.iter().rev().find(can_start_log)?.id;

        let has_obsolete_segments = self.live.front().is_some_and(|oldest| oldest.id < start);
        let has_obsolete_snapshots = self.snapshots_purged_below != base;
        (has_obsolete_segments || has_obsolete_snapshots).then_some(start)
    }
}

impl<F: Fs> WalMaintenanceJob<F> {
    /// Runs the maintenance job. Lack of disk space is an outcome, not an error.
    ///
    /// # Errors
    /// [`StoreError::Io`], which also fails the log that issued the maintenance job.
    pub fn run(self) -> Result<WalMaintenanceOutcome<F>, StoreError> {
        self.context.run(self.work)
    }
}

impl<F: Fs> WalMaintenanceContext<F> {
    /// Does the work. A transient shortage postpones the job, and any other error fails the log.
    fn run(&self, work: WalMaintenanceWork<F>) -> Result<WalMaintenanceOutcome<F>, StoreError> {
        self.latch.check()?;
        // Never create or unlink files in another directory that an operator has put at this path.
        let done = self.held.check_same_directory(&self.fs, &self.dir, self.disk).and_then(|()| match work {
            WalMaintenanceWork::Spare { id, sizes, source } => self.provide_spare_segment(id, &sizes, source),
            WalMaintenanceWork::Purge { start, base, keep } => self.purge(start, base, keep),
            WalMaintenanceWork::Release(kept) => self.unlink_recyclable_segments(kept),
            WalMaintenanceWork::Discard(id) => self.unlink_stale_spare(id),
        });

        match done {
            Err(failed) if is_transient_shortage(&failed) => {
                let IoFailure { op, path, source, .. } = failed;
                tracing::warn!(
                    path = %path.display(),
                    error = %source,
                    "cannot {op} this path; retrying soon"
                );
                Ok(WalMaintenanceOutcome(OutcomeKind::PutOff))
            }
            Err(failed) => Err(self.latch.fail(failed.op, &failed.path, 0, failed.source)),
            Ok(done) => Ok(WalMaintenanceOutcome(done)),
        }
    }

    /// Provides the spare `id`, by recycling a purged segment or by creating a new file.
    ///
    /// On a full disk this reuses or unlinks the stale spare of the same name, because at startup that file may
    /// hold the only usable space.
    fn provide_spare_segment(
        &self,
        id: SegmentId,
        sizes: &RangeInclusive<u64>,
        source: SpareSegmentSource<F>,
    ) -> Result<OutcomeKind<F>, IoFailure> {
        // First use the kept file, if the plan has one. Dropping an unusable kept file unlinks it.
        match source {
            SpareSegmentSource::New => {}
            SpareSegmentSource::Replacing(kept) => drop(kept),
            SpareSegmentSource::Recycled(kept) => match self.recycle(id, kept) {
                // The failed attempt has unlinked the file, which may free the space for a new file.
                Err(failed) if failed.lacks_space() => {}
                // The rename (the operation "name") found no file. An operator has deleted the kept file, whose
                // temporary name makes it look like garbage.
                Err(failed) if failed.op == "name" && failed.source.kind() == io::ErrorKind::NotFound => {}
                // Success or any other failure ends the job. The two cases above go on to a new file.
                done => return done,
            },
        }

        // Create a new file. Only a full disk leads on to the next step.
        match self.make_spare(id, sizes) {
            Err(failed) if failed.lacks_space() => {}
            done => return done,
        }

        // The disk is full. Write the stale spare anew, for the blocks of an unlinked file may never come back.
        let path = self.dir.join(segment::file_name(id));
        let has_freed_space = match self.retire(&path)? {
            Some(stale) => match self.rewrite_stale_spare(id, sizes, stale) {
                Err(failed) if failed.lacks_space() => true,
                done => return done,
            },
            None => self.unlink_stale_spare_for_space(id)?,
        };
        if !has_freed_space {
            return Ok(OutcomeKind::NoSpace { unlinked: None });
        }
        match self.make_spare(id, sizes) {
            Err(failed) if failed.lacks_space() => Ok(OutcomeKind::NoSpace { unlinked: Some(id) }),
            done => done,
        }
    }

    /// Makes the spare `id` in the file of a `stale` one, which has just lost its name. A failure unlinks that file.
    fn rewrite_stale_spare(
        &self,
        id: SegmentId,
        sizes: &RangeInclusive<u64>,
        stale: F::Temp,
    ) -> Result<OutcomeKind<F>, IoFailure> {
        sometimes!("a spare segment of an earlier run was reused");
        let failed = |op| IoFailure::without_effect(op, &self.dir);
        self.fs.sync_dir(&self.dir).map_err(IoFailure::on_directory_change("sync", &self.dir))?;
        let capacity = stale.len().map_err(failed("measure a segment in"))?;
        if capacity < *sizes.start() {
            return Err(failed("make a segment in")(io::ErrorKind::StorageFull.into()));
        }

        let free = self.free_bytes()?;
        let salt = segment::random_checksum_salt(&self.fs).map_err(failed("generate a salt for"))?;
        let header = SegmentHeader { disk: self.disk, id, salt, capacity };
        let file = segment::create_segment_in(&self.fs, &self.dir, &header, &[], &self.progress, stale)?;
        Ok(OutcomeKind::Spare { spare: SpareSegment { header, file }, free, recycled: false })
    }

    /// Durably unlinks the stale spare `id`, to free its space. Returns whether a file was unlinked.
    fn unlink_stale_spare_for_space(&self, id: SegmentId) -> Result<bool, IoFailure> {
        match self.unlink(&self.dir.join(segment::file_name(id))) {
            Ok(true) => {}
            Ok(false) => return Ok(false),
            Err(failed) if failed.lacks_space() => return Ok(false),
            Err(failed) => return Err(failed),
        }

        self.fs.sync_dir(&self.dir).map_err(IoFailure::on_directory_change("sync", &self.dir))?;
        Ok(true)
    }

    /// Durably unlinks the stale spare `id`, which no new spare will replace.
    fn unlink_stale_spare(&self, id: SegmentId) -> Result<OutcomeKind<F>, IoFailure> {
        match self.unlink(&self.dir.join(segment::file_name(id))) {
            Err(failed) if failed.lacks_space() => return Ok(OutcomeKind::NotPurged),
            gone => gone?,
        };

        self.fs.sync_dir(&self.dir).map_err(IoFailure::on_directory_change("sync", &self.dir))?;
        Ok(OutcomeKind::Discarded(id))
    }

    /// Creates the spare `id` as a new file, with one of `sizes` that depends on the free disk space.
    fn make_spare(&self, id: SegmentId, sizes: &RangeInclusive<u64>) -> Result<OutcomeKind<F>, IoFailure> {
        let failed = |op| IoFailure::without_effect(op, &self.dir);
        let free = crate::free_space_for(&self.fs, &self.dir, *sizes.end())
            .map_err(failed("get the free space of"))?;
        let capacity = capacity_within(sizes, free);
        let Some(free) = free.checked_sub(capacity) else {
            return Err(failed("make a segment in")(io::ErrorKind::StorageFull.into()));
        };

        let salt = segment::random_checksum_salt(&self.fs).map_err(failed("generate a salt for"))?;
        let header = SegmentHeader { disk: self.disk, id, salt, capacity };
        let file = segment::create_segment(&self.fs, &self.dir, &header, &[], &self.progress)?;
        Ok(OutcomeKind::Spare { spare: SpareSegment { header, file }, free, recycled: false })
    }

    /// Turns a kept segment into the spare `id`, by giving its file a new header and a new name.
    fn recycle(
        &self,
        id: SegmentId,
        RecyclableSegment { used, file }: RecyclableSegment<F>,
    ) -> Result<OutcomeKind<F>, IoFailure> {
        let free = self.free_bytes()?;
        let header = SegmentHeader { id, ..used.header };
        let file = segment::recycle_segment(&self.fs, &self.dir, &header, file)?;
        sometimes!("a purged segment was recycled");
        Ok(OutcomeKind::Spare { spare: SpareSegment { header, file }, free, recycled: true })
    }

    fn free_bytes(&self) -> Result<u64, IoFailure> {
        self.fs
            .available_space(&self.dir)
            .map_err(IoFailure::without_effect("get the free space of", &self.dir))
    }

    /// Durably unlinks segments that were kept for reuse. Each is a temporary file, so dropping it unlinks it.
    fn unlink_recyclable_segments(
        &self,
        kept: VecDeque<RecyclableSegment<F>>,
    ) -> Result<OutcomeKind<F>, IoFailure> {
        for file in kept {
            drop(file);
            self.progress.record_step();
        }

        self.fs.sync_dir(&self.dir).map_err(IoFailure::on_directory_change("sync", &self.dir))?;
        Ok(OutcomeKind::Released)
    }

    /// Removes the segments before `start` and the snapshot files below `base`, one by one. The segments in `keep` are
    /// renamed for reuse, and the other files are unlinked.
    ///
    /// If the writer is waiting for a spare, the purge stops early, but only after it has removed at least one file.
    fn purge(
        &self,
        start: SegmentId,
        base: Position,
        mut keep: RecyclePlan,
    ) -> Result<OutcomeKind<F>, IoFailure> {
        // A nearly full disk keeps nothing.
        if !keep.segments.is_empty() && self.free_bytes()? < keep.free_min {
            keep.segments.clear();
        }

        let names = self.fs.list(&self.dir).map_err(IoFailure::without_effect("list", &self.dir))?;
        let obsolete_segments =
            names.iter().filter(|name| segment::parse_file_name(name).is_some_and(|id| id < start));
        let obsolete_snapshots = names
            .iter()
            .filter(|name| snapshot::parse_file_name(name).is_some_and(|at| at.index < base.index));

        // These two describe a complete purge, unless the loop stops early.
        let mut oldest_remaining = start;
        let mut purged_base = Some(base);
        let mut kept = Vec::new();
        for (removed_count, name) in obsolete_segments.chain(obsolete_snapshots).enumerate() {
            let segment_id = segment::parse_file_name(name);
            if removed_count > 0 && self.progress.is_awaited() {
                sometimes!("a purge was interrupted for a spare segment");
                oldest_remaining = segment_id.unwrap_or(start);
                purged_base = None;
                break;
            }

            let candidate = keep.segments.iter().find(|candidate| Some(candidate.header.id) == segment_id);
            match self.keep_or_unlink(&self.dir.join(name), candidate) {
                Err(failed) if failed.lacks_space() => return Ok(OutcomeKind::NotPurged),
                file => kept.extend(file?),
            }
            self.progress.record_step();
        }

        // Kept files may be reused only after this sync. Otherwise a crash could bring back the old name of a file that
        // already has a new header.
        self.fs.sync_dir(&self.dir).map_err(IoFailure::on_directory_change("sync", &self.dir))?;
        Ok(OutcomeKind::Purged { start: oldest_remaining, base: purged_base, kept })
    }

    /// Removes the file at `path` from the log. If the file is a candidate for reuse and can be renamed to a temporary
    /// name, it is returned. Otherwise it is unlinked.
    fn keep_or_unlink(
        &self,
        path: &Path,
        candidate: Option<&SealedRecycleCandidate>,
    ) -> Result<Option<RecyclableSegment<F>>, IoFailure> {
        // Only a new file can be exempted from copy-on-write, so a file that has missed that is not used again.
        if let Some(used) = candidate
            && !self.fs.is_copied_on_write(path)
            && let Some(file) = self.retire(path)?
        {
            return Ok(Some(RecyclableSegment { used: used.clone(), file }));
        }

        self.unlink(path).map(|_| None)
    }

    /// Renames a file to a temporary name, and opens it for writing. Returns `None` after a failure that has renamed
    /// nothing.
    fn retire(&self, path: &Path) -> Result<Option<F::Temp>, IoFailure> {
        match self.fs.retire(path) {
            Ok(file) => Ok(Some(file)),
            Err(error) if is_no_space(&error) || is_out_of_file_descriptors(&error) => Ok(None),
            Err(error) if matches!(error.kind(), io::ErrorKind::Unsupported | io::ErrorKind::NotFound) => {
                Ok(None)
            }
            Err(error) => Err(IoFailure::on_directory_change("rename", path)(error)),
        }
    }

    /// Unlinks a file without syncing the directory, and returns whether the file existed.
    fn unlink(&self, path: &Path) -> Result<bool, IoFailure> {
        match self.fs.remove(path) {
            Ok(()) => Ok(true),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(false),
            // An unlink that fails for lack of space has removed nothing.
            Err(error) if is_no_space(&error) => Err(IoFailure::without_effect("unlink", path)(error)),
            Err(error) => Err(IoFailure::on_directory_change("unlink", path)(error)),
        }
    }
}

/// Returns whether a call failed because of a transient shortage and can safely be retried.
///
/// File descriptors run out only when a file or directory is opened, before the call has changed anything. After any
/// other shortage, the effect of a sync or rename is unknown.
pub(super) fn is_transient_shortage(failed: &IoFailure) -> bool {
    if is_out_of_file_descriptors(&failed.source) {
        return true;
    }

    let is_transient = matches!(
        failed.source.kind(),
        io::ErrorKind::OutOfMemory | io::ErrorKind::Interrupted | io::ErrorKind::WouldBlock
    );
    is_transient && !failed.directory_unknown
}
