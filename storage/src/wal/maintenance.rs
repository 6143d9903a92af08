//! Segment maintenance, off the writer's thread: preallocating spare segments, and purging files that a snapshot made obsolete.
//!
//! At most one maintenance job runs at a time, so spares appear in order and each directory sync completes before the next rename.

use std::collections::VecDeque;
use std::io;
use std::ops::RangeInclusive;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};

use super::growth::capacity_within;
use super::recycle::{RecyclableSegment, RecyclePlan, SealedRecycleCandidate, SpareSegmentSource};
use super::{FailureLatch, NoSpaceState, SpareSegment, Wal, WalMaintenanceProgress};
use crate::error::{StoreError, is_no_space, is_out_of_file_descriptors};
use crate::fs::Fs;
use crate::lsn::{Lsn, SegmentId};
use crate::segment::{self, IoFailure, SEGMENT_ID_LIMIT, SegmentHeader};
use crate::snapshot;
use crate::types::{DiskId, Position};

/// One job of background segment maintenance: it preallocates a segment or deletes compacted files. Run it on any thread and pass
/// the outcome to [`Wal::finish_maintenance_job`].
#[doc(alias("SegmentMaintenance"))]
#[must_use]
pub struct WalMaintenanceJob<F: Fs> {
    work: WalMaintenanceWork<F>,
    context: WalMaintenanceContext<F>,
}

/// The directory in which a maintenance job works, and what the maintenance job shares with the log.
struct WalMaintenanceContext<F: Fs> {
    fs: F,
    dir: PathBuf,
    disk: DiskId,
    held: crate::held::HeldFiles,
    latch: FailureLatch,
    progress: Arc<WalMaintenanceProgress>,
    /// Held while the maintenance job runs, even when the log is dropped meanwhile.
    _lock: Arc<Mutex<F::Lock>>,
}

enum WalMaintenanceWork<F: Fs> {
    /// Create the segment `id`, replacing any file that an earlier run left under its name.
    Spare { id: SegmentId, sizes: RangeInclusive<u64>, source: SpareSegmentSource<F> },
    /// Unlink or keep the segments before `start`, oldest first, and unlink the snapshot files below `base`.
    Purge { start: SegmentId, base: Position, keep: RecyclePlan },
    /// Unlink segments that were kept for reuse.
    Release(VecDeque<RecyclableSegment<F>>),
    /// Unlink a stale spare.
    Discard(SegmentId),
}

/// What the outstanding maintenance job does.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum WalMaintenanceKind {
    Creating,
    Deleting,
}

/// The outcome of a [`WalMaintenanceJob`].
#[must_use]
pub struct WalMaintenanceOutcome<F: Fs>(OutcomeKind<F>);

enum OutcomeKind<F: Fs> {
    Spare {
        spare: SpareSegment<F>,
        /// Free bytes on the disk afterwards.
        free: u64,
        recycled: bool,
    },
    /// No space for a spare, even after unlinking the stale spare `unlinked` of an earlier run.
    NoRoom {
        unlinked: Option<SegmentId>,
    },
    Purged {
        /// The oldest segment that may remain.
        start: SegmentId,
        /// No snapshot file below this position remains; `None` if the purge was interrupted.
        base: Option<Position>,
        kept: Vec<RecyclableSegment<F>>,
    },
    Released,
    Discarded(SegmentId),
    /// The file system needs free space even to unlink.
    NotPurged,
    /// A transient shortage of another resource; nothing was done.
    PutOff,
}

impl<F: Fs> WalMaintenanceOutcome<F> {
    /// Whether the maintenance job failed for lack of disk space: call [`Wal::retry_maintenance`] after a while.
    pub fn no_space(&self) -> bool {
        matches!(self.0, OutcomeKind::NoRoom { .. } | OutcomeKind::NotPurged)
    }

    /// Whether the job was postponed by a transient shortage, such as of file descriptors: call [`Wal::retry_maintenance`] soon.
    pub fn is_put_off(&self) -> bool {
        matches!(self.0, OutcomeKind::PutOff)
    }
}

impl<F: Fs> Wal<F> {
    /// The next maintenance job to run, if any; `None` while another maintenance job is outstanding.
    pub fn next_maintenance_job(&mut self) -> Option<WalMaintenanceJob<F>> {
        if self.running_maintenance_job.is_some() || self.is_maintenance_deferred || self.latch.is_set() {
            return None;
        }
        self.release_unneeded_files();
        let work = match self.progress.is_awaited() {
            true => self.plan_spare_segment_creation().or_else(|| self.plan_segment_purge()),
            false => self.plan_segment_purge().or_else(|| self.plan_spare_segment_creation()),
        };
        let work = work
            .or_else(|| self.plan_unlinking_surplus_segments())
            .or_else(|| self.plan_stale_spare_removal())?;
        self.running_maintenance_job = Some(match work {
            WalMaintenanceWork::Spare { .. } => WalMaintenanceKind::Creating,
            WalMaintenanceWork::Purge { .. }
            | WalMaintenanceWork::Release(_)
            | WalMaintenanceWork::Discard(_) => WalMaintenanceKind::Deleting,
        });
        let lock = Arc::clone(&self.lock);
        let context = WalMaintenanceContext {
            fs: self.fs.clone(),
            dir: self.dir.clone(),
            disk: self.disk,
            held: self.held.clone(),
            latch: self.latch.clone(),
            progress: self.progress.clone(),
            _lock: lock,
        };
        Some(WalMaintenanceJob { work, context })
    }

    /// Records a maintenance job's outcome.
    ///
    /// # Errors
    /// [`StoreError::Failed`] after a failure.
    pub fn finish_maintenance_job(&mut self, done: WalMaintenanceOutcome<F>) -> Result<(), StoreError> {
        self.latch.check()?;
        self.running_maintenance_job = None;
        match done.0 {
            OutcomeKind::Spare { spare, free, recycled } => {
                self.stale.retain(|&(id, _)| id != spare.header.id);
                self.spares.push_back(spare);
                (self.no_space, self.free) = (NoSpaceState::Fine, free.saturating_add(self.pool.bytes()));
                self.counters.segments_recycled += u64::from(recycled);
                if free < self.recycle_reserve() {
                    self.release_kept_segments();
                }
            }
            OutcomeKind::NoRoom { unlinked } => {
                self.stale.retain(|&(id, _)| Some(id) != unlinked);
                self.no_space = NoSpaceState::Wait;
                self.free = 0;
                self.release_kept_segments();
            }
            OutcomeKind::NotPurged => self.purge_waits = true,
            OutcomeKind::PutOff => self.is_maintenance_deferred = true,
            OutcomeKind::Released => self.on_space_freed(),
            OutcomeKind::Discarded(gone) => self.stale.retain(|&(id, _)| id != gone),
            OutcomeKind::Purged { start, base, kept } => {
                self.live.retain(|segment| segment.id >= start);
                self.swept = base.unwrap_or(self.swept);
                self.pool.on_purged(start, kept);
                self.on_space_freed();
            }
        }
        Ok(())
    }

    fn on_space_freed(&mut self) {
        if self.no_space == NoSpaceState::Wait {
            sometimes!("a purge freed space for a spare segment");
            self.no_space = NoSpaceState::Retry;
        }
    }

    fn plan_unlinking_surplus_segments(&mut self) -> Option<WalMaintenanceWork<F>> {
        self.pool.take_surplus().map(WalMaintenanceWork::Release)
    }

    fn plan_spare_segment_creation(&mut self) -> Option<WalMaintenanceWork<F>> {
        let id = self.active.header.id.plus(1 + self.spares.len() as u64);
        let wanted = self.spares.len() < self.options.spares
            && self.no_space != NoSpaceState::Wait
            && id < SEGMENT_ID_LIMIT;
        (wanted && self.wants_spare()).then(|| {
            let sizes = self.next_capacity();
            WalMaintenanceWork::Spare { id, source: self.pool.take_spare_source(*sizes.end()), sizes }
        })
    }

    /// Every open would read a stale spare that no new one replaces.
    fn plan_stale_spare_removal(&self) -> Option<WalMaintenanceWork<F>> {
        if self.wants_spare() || self.purge_waits {
            return None;
        }
        let &(id, _) = self.stale.iter().max()?;
        Some(WalMaintenanceWork::Discard(id))
    }

    /// A segment may be deleted once recovery would start after it: at the newest segment from which on the log has every entry
    /// above the snapshot, and whose OPEN is durable. Relying on an unsynced OPEN could leave a log without a start after a power
    /// cut.
    fn plan_segment_purge(&self) -> Option<WalMaintenanceWork<F>> {
        if self.purge_waits {
            return None;
        }
        let start = self.oldest_segment_to_keep(self.durable)?;
        self.release_segments_before(start);
        Some(WalMaintenanceWork::Purge {
            start,
            base: self.settled.snapshot_position(),
            keep: self.plan_segment_recycling(start),
        })
    }

    /// The oldest segment to keep once all before `durable` is durable, if any file is obsolete then.
    pub(super) fn oldest_segment_to_keep(&self, durable: Lsn) -> Option<SegmentId> {
        let base = self.settled.snapshot_position();
        let starts = |segment: &&super::LiveSegment| {
            segment.before <= base.index && segment.open_record_lsn() < durable
        };
        let start = self.live.iter().rev().find(starts)?.id;
        let wanted = self.live.front().is_some_and(|oldest| oldest.id < start) || self.swept != base;
        wanted.then_some(start)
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
    fn run(&self, work: WalMaintenanceWork<F>) -> Result<WalMaintenanceOutcome<F>, StoreError> {
        self.latch.check()?;
        let done = self.held.check_same_directory(&self.fs, &self.dir, self.disk).and_then(|()| match work {
            WalMaintenanceWork::Spare { id, sizes, source } => self.provide_spare_segment(id, &sizes, source),
            WalMaintenanceWork::Purge { start, base, keep } => self.purge(start, base, keep),
            WalMaintenanceWork::Release(kept) => self.unlink_recyclable_segments(kept),
            WalMaintenanceWork::Discard(id) => self.unlink_stale_spare(id),
        });
        match done {
            Err(failed) if is_transient_shortage(&failed) => {
                let IoFailure { op, path, source, .. } = failed;
                tracing::warn!(path = %path.display(), error = %source, "cannot {op} this path; retrying soon");
                Ok(WalMaintenanceOutcome(OutcomeKind::PutOff))
            }
            Err(failed) => Err(self.latch.fail(failed.op, &failed.path, 0, failed.source)),
            Ok(done) => Ok(WalMaintenanceOutcome(done)),
        }
    }

    /// Creates a spare. On a full disk it unlinks the stale spare of the same name and retries: at startup that may be the only
    /// space.
    fn provide_spare_segment(
        &self,
        id: SegmentId,
        sizes: &RangeInclusive<u64>,
        source: SpareSegmentSource<F>,
    ) -> Result<OutcomeKind<F>, IoFailure> {
        match source {
            SpareSegmentSource::New => {}
            SpareSegmentSource::Replacing(kept) => drop(kept),
            SpareSegmentSource::Recycled(kept) => match self.recycle(id, kept) {
                // The file is unlinked now, which may be the space for a new one.
                Err(failed) if failed.lacks_space() => {}
                // An operator has deleted what looked like a leftover.
                Err(failed) if failed.op == "name" && failed.source.kind() == io::ErrorKind::NotFound => {}
                done => return done,
            },
        }
        let mut unlinked = None;
        loop {
            match self.make_spare(id, sizes) {
                Ok(done) => return Ok(done),
                Err(failed) if !failed.lacks_space() => return Err(failed),
                Err(_) if unlinked.is_none() && self.unlink_leftover(id)? => unlinked = Some(id),
                Err(_) => return Ok(OutcomeKind::NoRoom { unlinked }),
            }
        }
    }

    /// Unlinks the file that an earlier run left under a segment's name. Returns whether there was one.
    fn unlink_leftover(&self, id: SegmentId) -> Result<bool, IoFailure> {
        match self.unlink(&self.dir.join(segment::file_name(id))) {
            Ok(true) => sometimes!("a spare segment of an earlier run was unlinked"),
            Ok(false) => return Ok(false),
            Err(failed) if failed.lacks_space() => return Ok(false),
            Err(failed) => return Err(failed),
        }
        self.fs.sync_dir(&self.dir).map_err(IoFailure::on_directory_change("sync", &self.dir))?;
        Ok(true)
    }

    fn unlink_stale_spare(&self, id: SegmentId) -> Result<OutcomeKind<F>, IoFailure> {
        match self.unlink(&self.dir.join(segment::file_name(id))) {
            Err(failed) if failed.lacks_space() => return Ok(OutcomeKind::NotPurged),
            gone => gone?,
        };
        self.fs.sync_dir(&self.dir).map_err(IoFailure::on_directory_change("sync", &self.dir))?;
        Ok(OutcomeKind::Discarded(id))
    }

    fn make_spare(&self, id: SegmentId, sizes: &RangeInclusive<u64>) -> Result<OutcomeKind<F>, IoFailure> {
        let failed = |op| IoFailure::without_effect(op, &self.dir);
        let free = self.free_bytes()?;
        let capacity = capacity_within(sizes, free);
        let Some(free) = free.checked_sub(capacity) else {
            return Err(failed("make a segment in")(io::ErrorKind::StorageFull.into()));
        };
        let salt = segment::random_checksum_salt(&self.fs).map_err(failed("generate a salt for"))?;
        let header = SegmentHeader { disk: self.disk, id, salt, capacity };
        let file = segment::create_segment(&self.fs, &self.dir, &header, &[], &self.progress)?;
        Ok(OutcomeKind::Spare { spare: SpareSegment { header, file }, free, recycled: false })
    }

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

    /// Unlinks or keeps the files one by one. Stops early, after at least one, if the writer is waiting for a spare. Kept files
    /// reach the pool only after the directory sync: a crash must not bring back the old name of a file with a new header.
    fn purge(
        &self,
        start: SegmentId,
        base: Position,
        mut keep: RecyclePlan,
    ) -> Result<OutcomeKind<F>, IoFailure> {
        if !keep.segments.is_empty() && self.free_bytes()? < keep.free_min {
            keep.segments.clear();
        }
        let names = self.fs.list(&self.dir).map_err(IoFailure::without_effect("list", &self.dir))?;
        let passed = |name: &&String| segment::parse_file_name(name).is_some_and(|id| id < start);
        let old = |name: &&String| snapshot::parse_file_name(name).is_some_and(|at| at.index < base.index);
        let mut reached = start;
        let mut swept = Some(base);
        let mut kept = Vec::new();
        for (at, name) in names.iter().filter(passed).chain(names.iter().filter(old)).enumerate() {
            let id = segment::parse_file_name(name);
            if at > 0 && self.progress.is_awaited() {
                sometimes!("a purge was interrupted for a spare segment");
                reached = id.unwrap_or(start);
                swept = None;
                break;
            }
            let used = keep.segments.iter().find(|used| Some(used.header.id) == id);
            match self.keep_or_unlink(&self.dir.join(name), used) {
                Err(failed) if failed.lacks_space() => return Ok(OutcomeKind::NotPurged),
                file => kept.extend(file?),
            }
            self.progress.record_step();
        }
        self.fs.sync_dir(&self.dir).map_err(IoFailure::on_directory_change("sync", &self.dir))?;
        Ok(OutcomeKind::Purged { start: reached, base: swept, kept })
    }

    /// Keeps the file if it is `used` and can be renamed.
    fn keep_or_unlink(
        &self,
        path: &Path,
        used: Option<&SealedRecycleCandidate>,
    ) -> Result<Option<RecyclableSegment<F>>, IoFailure> {
        if let Some(used) = used {
            match self.fs.retire(path) {
                Ok(file) => return Ok(Some(RecyclableSegment { used: used.clone(), file })),
                // These failures have renamed nothing.
                Err(error) if is_no_space(&error) || is_out_of_file_descriptors(&error) => {}
                Err(error)
                    if matches!(error.kind(), io::ErrorKind::Unsupported | io::ErrorKind::NotFound) => {}
                Err(error) => return Err(IoFailure::on_directory_change("rename", path)(error)),
            }
        }
        self.unlink(path).map(|_| None)
    }

    /// Returns whether the file existed.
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

/// Whether the call failed on a transient shortage and had no effect. Descriptors run out only when a file or directory is
/// opened, before anything is changed. The effect of a sync or rename that failed on any other shortage is unknown.
pub(super) fn is_transient_shortage(failed: &IoFailure) -> bool {
    let passing = [io::ErrorKind::OutOfMemory, io::ErrorKind::Interrupted, io::ErrorKind::WouldBlock];
    is_out_of_file_descriptors(&failed.source)
        || !failed.directory_unknown && passing.contains(&failed.source.kind())
}
