//! Reads a data directory without taking its locks, so that no program has to wait for the reader.
//!
//! Every read-only open reads this way. The reader is optimistic, like the reader of a seqlock:
//!
//! 1. [`UnlockedReading::begin`] waits until no process writes, and notes the state of the files.
//! 2. Recovery reads the log.
//! 3. [`UnlockedReading::confirm_log`] compares the state. If it is unchanged, the reader has seen a single version of
//!    the log. Otherwise a writer has started meanwhile and *overtaken* the reader, which discards what it has read.
//!
//! A writer that starts after step 3 cannot falsify the result. What remains to be loaded is named by the log and has
//! checksums, so loading it gives either the right data or an error. Tables and snapshots are never modified, only
//! unlinked, so the files that the reader holds open stay as they were. A program's open goes on answering
//! calls, so its [tenure](super::tenure) keeps comparing the state.
//!
//! *Recovery* is the code that reads and repairs the log at every open. An unlocked reader runs it too, with all its
//! writes kept in memory. In this file, `base` is an open directory, and `dir` is the data directory's path relative to
//! it.

use std::io;
use std::path::Path;
use std::sync::OnceLock;

use rustix::fs::{AtFlags, statat};

use super::base::BaseDir;
use super::holders::{self, LocalLockState};
use super::lock::LockRequest;
use super::occupant::{self, Occupant};
use super::tenure::{self, TenureGuard};
use crate::fs::{LOCK, LockError};
use crate::names;

/// The state of one attempt to read a directory without its locks.
#[derive(Debug, Default)]
pub(super) struct UnlockedReading {
    /// The directory's state when the reading began. Unset before [`Self::begin`], and set to `None` if the directory
    /// could not be listed.
    began_with: OnceLock<Option<DirectoryState>>,
    /// The verdict of the first [`Self::confirm_log`]: whether the directory stayed unchanged while the log was read.
    is_log_consistent: OnceLock<bool>,
}

impl UnlockedReading {
    /// Waits until no process writes to `dir`, for at most the timeout of `request`, and notes the state of the files.
    pub(super) fn begin(
        &self,
        base: &BaseDir,
        dir: &Path,
        request: &LockRequest,
    ) -> Result<TenureGuard, LockError> {
        loop {
            // Note the state before probing the locks. A writer that the probe misses starts later, and therefore
            // changes the noted state.
            let mut state = DirectoryState::of(base, dir).ok();
            if !Occupant::of(base, dir).writes() {
                let tenure = TenureGuard::begin_reading(base, dir, request)?;

                // Waiting for a writer on another mount also renews what this mount has cached of the state.
                if tenure::is_recorded(base, dir) || !tenure::are_locks_trusted(base, dir) {
                    state = DirectoryState::of(base, dir).ok();
                    if Occupant::of(base, dir).writes() {
                        continue;
                    }
                }
                self.began_with.get_or_init(|| state);
                return Ok(tenure);
            }

            let metadata = base.open_dir(dir).and_then(|opened| opened.metadata()).map_err(LockError::Io)?;
            let local_holder = holders::local_lock_state(&metadata);
            if request.time_left(local_holder).is_zero() {
                let own_pid = (local_holder != LocalLockState::NotHeld).then(std::process::id);
                return Err(LockError::Held { pid: own_pid.or_else(|| occupant::writer_pid(base, dir)) });
            }
            request.pause();
        }
    }

    /// Fails if a writer overtook the reader before the first call of this method. Later calls repeat that verdict.
    ///
    /// Call this whenever recovery opens a file for writing. The first time that it does, it has read the whole log.
    pub(super) fn confirm_log(&self, base: &BaseDir, dir: &Path) -> io::Result<()> {
        let is_consistent = *self.is_log_consistent.get_or_init(|| !self.was_overtaken(base, dir));
        if is_consistent {
            return Ok(());
        }
        Err(io::Error::other("a program has opened the directory while its log was read"))
    }

    /// Returns whether a writer has opened `dir` since the reading began.
    pub(super) fn was_overtaken(&self, base: &BaseDir, dir: &Path) -> bool {
        let Some(before) = self.began_with.get() else { return false };
        before.as_ref().is_none_or(|state| !state.is_current(base, dir))
    }
}

/// The name, length and modification time of each of raftmap's files in a data directory.
///
/// A writer records its process id in `LOCK` before it does anything else, so the state changes as soon as a writer
/// starts.
#[derive(Debug)]
struct DirectoryState(Vec<FileState>);

/// What `stat` reports about one file. The numbers are `i128`, which holds the types of every platform.
#[derive(Debug, PartialEq, Eq)]
struct FileState {
    name: String,
    length: i128,
    /// The modification time, as seconds and nanoseconds.
    changed_at: (i128, i128),
}

impl FileState {
    fn of(base: &BaseDir, dir: &Path, name: &str) -> io::Result<Self> {
        let found = statat(base.fd(), dir.join(name), AtFlags::empty())?;
        let changed_at = (found.st_mtime.into(), found.st_mtime_nsec.into());
        Ok(Self { name: name.into(), length: found.st_size.into(), changed_at })
    }
}

impl DirectoryState {
    /// Reads the current state of `dir`, a path relative to `base`.
    fn of(base: &BaseDir, dir: &Path) -> io::Result<Self> {
        // The directory may also contain the application's own files, whose changes do not matter.
        let names = base.list(dir)?.into_iter().filter(|name| names::is_reserved_name(name));
        names.map(|name| FileState::of(base, dir, &name)).collect::<io::Result<_>>().map(Self)
    }

    /// Returns whether the files are unchanged, and no writer has created `LOCK`. This needs no descriptor, of which the
    /// process may have none left.
    fn is_current(&self, base: &BaseDir, dir: &Path) -> bool {
        let find = |name| FileState::of(base, dir, name).ok();
        let had_lock_file = self.0.iter().any(|file| file.name == LOCK);
        self.0.iter().all(|file| find(&file.name).as_ref() == Some(file))
            && (had_lock_file || find(LOCK).is_none())
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::fs::{DirectoryLockMode, Fs};
    use crate::os::PinnedDirFs;

    #[test]
    fn an_unlocked_reader_keeps_no_writer_out_and_notices_one() {
        let temp = tempfile::tempdir().unwrap();
        let fs = || PinnedDirFs::new(temp.path()).lock_timeout(Duration::ZERO);
        let reader = fs().unlocked();
        let _reading = reader.claim(temp.path(), DirectoryLockMode::Look).unwrap();
        std::fs::write(temp.path().join("the program's own"), "").unwrap();
        assert!(!reader.was_overtaken());

        let _writing = fs().claim(temp.path(), DirectoryLockMode::Write).unwrap();
        assert!(reader.was_overtaken());
        assert!(reader.open(&temp.path().join(crate::fs::LOCK), true).is_err(), "recovery must not go on");
        assert!(matches!(
            fs().unlocked().claim(temp.path(), DirectoryLockMode::Look),
            Err(LockError::Held { .. })
        ));
    }
}
