//! Work that need not hold up the writer: making spare segments, and unlinking what a snapshot made superfluous.
//!
//! At most one chore is out at a time, so spares appear one after another, each directory sync done before the next
//! rename.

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

/// One piece of background work. Run it on any thread and hand the outcome to [`Wal::chore_done`].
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
    /// Make the segment `id`, replacing what a former life may have left under its name.
    Spare { id: SegmentId, capacity: u64 },
    /// Unlink the segments before `start`, oldest first, and snapshot files below the one in force.
    Purge { start: SegmentId, base: Position },
}

/// What a chore has done.
#[must_use]
pub struct ChoreDone<F: Fs>(Done<F>);

enum Done<F: Fs> {
    Spare {
        spare: Spare<F>,
        /// Bytes that the disk had free behind it.
        free: u64,
    },
    /// No room for a spare, not even where the file that an earlier start left under its name was unlinked for it.
    NoRoom { unlinked: Option<SegmentId> },
    Purged {
        /// The first segment that may be left.
        start: SegmentId,
        /// The snapshot below which nothing is left; `None` where the rest had to wait.
        base: Option<Position>,
    },
    /// The file system wants space even to unlink.
    NotPurged,
    /// The system was short of something else, and nothing was done.
    PutOff,
}

impl<F: Fs> ChoreDone<F> {
    /// Whether it could not be done for want of space: call [`Wal::retry_chores`] after a while.
    pub fn no_space(&self) -> bool {
        matches!(self.0, Done::NoRoom { .. } | Done::NotPurged)
    }

    /// Whether the system was short of something else for a moment, as of file descriptors: call [`Wal::retry_chores`] soon.
    pub fn is_put_off(&self) -> bool {
        matches!(self.0, Done::PutOff)
    }
}

impl<F: Fs> Wal<F> {
    /// Background work to be done now, if there is any; `None` while a chore is out.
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

    /// Takes a chore's outcome.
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

    /// A segment may go once recovery would begin behind it: at the newest segment that holds every entry above the
    /// snapshot, and whose OPEN is durable itself. Going by an OPEN that a power cut may still take would leave a log
    /// without a beginning.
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
    /// Does the work. Want of space is an outcome, not an error.
    ///
    /// # Errors
    /// [`StoreError::Io`]; the log that gave the chore out fails with it.
    pub fn run(self) -> Result<ChoreDone<F>, StoreError> {
        self.latch.check()?;
        let done = node_file::still_of(&self.fs, &self.dir, self.disk).and_then(|_| match self.work {
            Work::Spare { id, capacity } => self.spare(id, capacity),
            Work::Purge { start, base } => self.purge(start, base),
        });
        match done {
            Err(failed) if is_shortage(&failed) => {
                let IoFailed { op, path, source, .. } = failed;
                tracing::warn!(path = %path.display(), error = %source, "cannot {op} it now; tried again soon");
                Ok(ChoreDone(Done::PutOff))
            }
            Err(failed) => Err(self.latch.fail(failed.op, &failed.path, 0, failed.source)),
            Ok(done) => Ok(ChoreDone(done)),
        }
    }

    /// Makes a spare. On a full disk the file that an earlier start left under its name makes way: at a start that may be
    /// all the room there is.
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

    /// Unlinks the file that an earlier start left under a segment's name. Returns whether there was one.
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
        let available = self.fs.available_space(&self.dir).map_err(failed("ask for the space of"))?;
        let Some(free) = available.checked_sub(capacity) else {
            return Err(failed("make a segment in")(io::ErrorKind::StorageFull.into()));
        };
        let salt = segment::salt(&self.fs).map_err(failed("draw a salt for"))?;
        let header = Header { disk: self.disk, id, salt, capacity };
        let file = segment::make(&self.fs, &self.dir, &header, &[], &self.pace)?;
        Ok(Done::Spare { spare: Spare { header, file }, free })
    }

    /// Unlinks one file after the other. While the log waits for a spare no more than one: the rest has time.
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

    /// Whether there was such a file.
    fn unlink(&self, path: &Path) -> Result<bool, IoFailed> {
        match self.fs.remove(path) {
            Ok(()) => Ok(true),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(false),
            // Where there is no space to unlink, nothing is gone.
            Err(error) if is_no_space(&error) => Err(IoFailed::before("unlink", path)(error)),
            Err(error) => Err(IoFailed::naming("unlink", path)(error)),
        }
    }
}

/// Whether the call has done nothing, for want of something that comes back. A lack of descriptors shows when a file is
/// opened, or a directory that is to be synced: nothing has been done then. What a sync or a rename has done that failed for
/// want of anything else is unknown.
fn is_shortage(failed: &IoFailed) -> bool {
    let passing = [io::ErrorKind::OutOfMemory, io::ErrorKind::Interrupted, io::ErrorKind::WouldBlock];
    lacks_descriptors(&failed.source) || !failed.directory_unknown && passing.contains(&failed.source.kind())
}
