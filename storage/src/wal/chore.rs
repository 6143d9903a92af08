//! Segment maintenance, off the writer's thread: preallocating spare segments, and purging files that a snapshot made obsolete.
//!
//! At most one chore runs at a time, so spares appear in order and each directory sync completes before the next rename.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};

use super::{Latch, NoSpace, Pace, Spare, Wal};
use crate::error::{StoreError, is_no_space, lacks_descriptors};
use crate::fs::Fs;
use crate::lsn::SegmentId;
use crate::node_file;
use crate::segment::{self, Header, ID_END, IoFailed};
use crate::snapshot;
use crate::types::{DiskId, Position};

/// One job of background segment maintenance: it preallocates a segment or deletes compacted files. Run it on any thread and pass
/// the outcome to [`Wal::chore_done`].
#[doc(alias("SegmentMaintenance"))]
#[must_use]
pub struct Chore<F: Fs> {
    fs: F,
    dir: PathBuf,
    disk: DiskId,
    latch: Latch,
    pace: Arc<Pace>,
    work: Work,
    /// Held while the chore runs, even when the log is dropped meanwhile.
    _lock: Arc<Mutex<F::Lock>>,
}

enum Work {
    /// Create the segment `id`, replacing any file that an earlier run left under its name.
    Spare { id: SegmentId, capacity: u64 },
    /// Unlink the segments before `start`, oldest first, and the snapshot files below `base`.
    Purge { start: SegmentId, base: Position },
}

/// The outcome of a [`Chore`].
#[must_use]
pub struct ChoreDone<F: Fs>(Done<F>);

enum Done<F: Fs> {
    Spare {
        spare: Spare<F>,
        /// Free bytes on the disk afterwards.
        free: u64,
    },
    /// No space for a spare, even after unlinking the stale spare `unlinked` of an earlier run.
    NoRoom { unlinked: Option<SegmentId> },
    Purged {
        /// The oldest segment that may remain.
        start: SegmentId,
        /// No snapshot file below this position remains; `None` if the purge was interrupted.
        base: Option<Position>,
    },
    /// The file system needs free space even to unlink.
    NotPurged,
    /// A transient shortage of another resource; nothing was done.
    PutOff,
}

impl<F: Fs> ChoreDone<F> {
    /// Whether the chore failed for lack of disk space: call [`Wal::retry_chores`] after a while.
    pub fn no_space(&self) -> bool {
        matches!(self.0, Done::NoRoom { .. } | Done::NotPurged)
    }

    /// Whether the chore was postponed by a transient shortage, such as of file descriptors: call [`Wal::retry_chores`] soon.
    pub fn is_put_off(&self) -> bool {
        matches!(self.0, Done::PutOff)
    }
}

impl<F: Fs> Wal<F> {
    /// The next chore to run, if any; `None` while another chore is outstanding.
    pub fn next_chore(&mut self) -> Option<Chore<F>> {
        if self.chore_out || self.chores_wait || self.latch.is_set() {
            return None;
        }
        let work = match self.pace.is_awaited() {
            true => self.spare().or_else(|| self.purge()),
            false => self.purge().or_else(|| self.spare()),
        }?;
        self.chore_out = true;
        let lock = Arc::clone(&self.lock);
        Some(Chore {
            fs: self.fs.clone(),
            dir: self.dir.clone(),
            disk: self.disk,
            latch: self.latch.clone(),
            pace: self.pace.clone(),
            work,
            _lock: lock,
        })
    }

    /// Records a chore's outcome.
    ///
    /// # Errors
    /// [`StoreError::Failed`] after a failure.
    pub fn chore_done(&mut self, done: ChoreDone<F>) -> Result<(), StoreError> {
        self.latch.check()?;
        self.chore_out = false;
        match done.0 {
            Done::Spare { spare, free } => {
                self.stale.retain(|&(id, _)| id != spare.header.id);
                self.spares.push_back(spare);
                (self.no_space, self.free) = (NoSpace::Fine, free);
            }
            Done::NoRoom { unlinked } => {
                self.stale.retain(|&(id, _)| Some(id) != unlinked);
                (self.no_space, self.free) = (NoSpace::Wait, 0);
            }
            Done::NotPurged => self.purge_waits = true,
            Done::PutOff => self.chores_wait = true,
            Done::Purged { start, base } => {
                self.live.retain(|segment| segment.id >= start);
                self.swept = base.unwrap_or(self.swept);
                if self.no_space == NoSpace::Wait {
                    sometimes!("a purge made room for a spare");
                    self.no_space = NoSpace::Retry;
                }
            }
        }
        Ok(())
    }

    fn spare(&self) -> Option<Work> {
        let id = self.active.header.id.plus(1 + self.spares.len() as u64);
        let wanted = self.spares.len() < self.options.spares && self.no_space != NoSpace::Wait && id < ID_END;
        wanted.then_some(Work::Spare { id, capacity: self.options.segment_bytes })
    }

    /// A segment may be deleted once recovery would start after it: at the newest segment from which on the log has every entry
    /// above the snapshot, and whose OPEN is durable. Relying on an unsynced OPEN could leave a log without a start after a power
    /// cut.
    fn purge(&self) -> Option<Work> {
        if self.purge_waits {
            return None;
        }
        let base = self.settled.base();
        let starts = |segment: &&super::Live| segment.before <= base.index && segment.open() < self.durable;
        let start = self.live.iter().rev().find(starts)?.id;
        let wanted = self.live.front().is_some_and(|oldest| oldest.id < start) || self.swept != base;
        wanted.then_some(Work::Purge { start, base })
    }
}

impl<F: Fs> Chore<F> {
    /// Runs the chore. Lack of disk space is an outcome, not an error.
    ///
    /// # Errors
    /// [`StoreError::Io`], which also fails the log that issued the chore.
    pub fn run(self) -> Result<ChoreDone<F>, StoreError> {
        self.latch.check()?;
        let done = node_file::still_of(&self.fs, &self.dir, self.disk).and_then(|_| match self.work {
            Work::Spare { id, capacity } => self.spare(id, capacity),
            Work::Purge { start, base } => self.purge(start, base),
        });
        match done {
            Err(failed) if is_shortage(&failed) => {
                let IoFailed { op, path, source, .. } = failed;
                tracing::warn!(path = %path.display(), error = %source, "cannot {op} this path; retrying soon");
                Ok(ChoreDone(Done::PutOff))
            }
            Err(failed) => Err(self.latch.fail(failed.op, &failed.path, 0, failed.source)),
            Ok(done) => Ok(ChoreDone(done)),
        }
    }

    /// Creates a spare. On a full disk it unlinks the stale spare of the same name and retries: at startup that may be the only
    /// space.
    fn spare(&self, id: SegmentId, capacity: u64) -> Result<Done<F>, IoFailed> {
        let mut unlinked = None;
        loop {
            match self.make_spare(id, capacity) {
                Ok(done) => return Ok(done),
                Err(failed) if !failed.lacks_space() => return Err(failed),
                Err(_) if unlinked.is_none() && self.unlink_left(id)? => unlinked = Some(id),
                Err(_) => return Ok(Done::NoRoom { unlinked }),
            }
        }
    }

    /// Unlinks the file that an earlier run left under a segment's name. Returns whether there was one.
    fn unlink_left(&self, id: SegmentId) -> Result<bool, IoFailed> {
        match self.unlink(&self.dir.join(segment::file_name(id))) {
            Ok(true) => sometimes!("a spare of a former life made way for a new one"),
            Ok(false) => return Ok(false),
            Err(failed) if failed.lacks_space() => return Ok(false),
            Err(failed) => return Err(failed),
        }
        self.fs.sync_dir(&self.dir).map_err(IoFailed::naming("sync", &self.dir))?;
        Ok(true)
    }

    fn make_spare(&self, id: SegmentId, capacity: u64) -> Result<Done<F>, IoFailed> {
        let failed = |op| IoFailed::before(op, &self.dir);
        let available = self.fs.available_space(&self.dir).map_err(failed("get the free space of"))?;
        let Some(free) = available.checked_sub(capacity) else {
            return Err(failed("make a segment in")(io::ErrorKind::StorageFull.into()));
        };
        let salt = segment::salt(&self.fs).map_err(failed("generate a salt for"))?;
        let header = Header { disk: self.disk, id, salt, capacity };
        let file = segment::make(&self.fs, &self.dir, &header, &[], &self.pace)?;
        Ok(Done::Spare { spare: Spare { header, file }, free })
    }

    /// Unlinks the files one by one. Stops early, after at least one, if the writer is waiting for a spare.
    fn purge(&self, start: SegmentId, base: Position) -> Result<Done<F>, IoFailed> {
        let names = self.fs.list(&self.dir).map_err(IoFailed::before("list", &self.dir))?;
        let passed = |name: &&String| segment::parse_file_name(name).is_some_and(|id| id < start);
        let old = |name: &&String| snapshot::parse_file_name(name).is_some_and(|at| at.index < base.index);
        let mut done = Done::Purged { start, base: Some(base) };
        for (at, name) in names.iter().filter(passed).chain(names.iter().filter(old)).enumerate() {
            if at > 0 && self.pace.is_awaited() {
                sometimes!("a purge made way for a spare");
                done = Done::Purged { start: segment::parse_file_name(name).unwrap_or(start), base: None };
                break;
            }
            match self.unlink(&self.dir.join(name)) {
                Err(failed) if failed.lacks_space() => return Ok(Done::NotPurged),
                unlinked => unlinked?,
            };
            self.pace.got_on();
        }
        self.fs.sync_dir(&self.dir).map_err(IoFailed::naming("sync", &self.dir))?;
        Ok(done)
    }

    /// Returns whether the file existed.
    fn unlink(&self, path: &Path) -> Result<bool, IoFailed> {
        match self.fs.remove(path) {
            Ok(()) => Ok(true),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(false),
            // An unlink that fails for lack of space has removed nothing.
            Err(error) if is_no_space(&error) => Err(IoFailed::before("unlink", path)(error)),
            Err(error) => Err(IoFailed::naming("unlink", path)(error)),
        }
    }
}

/// Whether the call failed on a transient shortage and had no effect. Descriptors run out only when a file or directory is
/// opened, before anything is changed. The effect of a sync or rename that failed on any other shortage is unknown.
fn is_shortage(failed: &IoFailed) -> bool {
    let passing = [io::ErrorKind::OutOfMemory, io::ErrorKind::Interrupted, io::ErrorKind::WouldBlock];
    lacks_descriptors(&failed.source) || !failed.directory_unknown && passing.contains(&failed.source.kind())
}
