//! Reading a data directory without its locks, so that no program has to wait for the reader.
//!
//! The reader notes the state of the files while no process writes, reads the log, and compares. If the state is the same, it has read
//! one version of the log. If not, a program has started meanwhile and *overtaken* the reader, which then discards what it has read.
//!
//! A program that starts later cannot change the result. What remains to be loaded is named by that log and has checksums, so it is
//! either right or an error. The files that the reader holds open stay as they were: tables and snapshots are only ever unlinked.

use std::io;
use std::path::Path;
use std::sync::OnceLock;

use rustix::fs::{AtFlags, statat};

use super::base::BaseDir;
use super::lock::LockRequest;
use super::occupant::{self, Occupant};
use crate::fs::LockError;
use crate::names;

/// One reading of a directory without its locks.
#[derive(Debug, Default)]
pub(super) struct UnlockedReading {
    /// The state at which the reading began. The inner `None` stands for a directory that could not be listed.
    began_with: OnceLock<Option<DirectoryState>>,
    /// Whether the log was read from one state.
    is_log_consistent: OnceLock<bool>,
}

impl UnlockedReading {
    /// Waits as `request` would until no process writes to `dir`, and notes the state of its files.
    pub(super) fn begin(&self, base: &BaseDir, dir: &Path, request: &LockRequest) -> Result<(), LockError> {
        loop {
            // The state comes first: a writer that starts after the look at the locks then always changes it.
            let state = DirectoryState::of(base, dir).ok();
            if !Occupant::of(base, dir).writes() {
                self.began_with.get_or_init(|| state);
                return Ok(());
            }

            if !request.pause() {
                return Err(LockError::Held { pid: occupant::writer_pid(base, dir) });
            }
        }
    }

    /// Fails if the reader was overtaken before the first such call. Recovery has read the whole log when it first opens a file for
    /// writing, so that is when to call this.
    pub(super) fn confirm_log(&self, base: &BaseDir, dir: &Path) -> io::Result<()> {
        if *self.is_log_consistent.get_or_init(|| !self.was_overtaken(base, dir)) {
            return Ok(());
        }
        Err(io::Error::other("a program has opened the directory while its log was read"))
    }

    /// Whether a writer has opened `dir` since the reading began.
    pub(super) fn was_overtaken(&self, base: &BaseDir, dir: &Path) -> bool {
        self.began_with.get().is_some_and(|before| *before != DirectoryState::of(base, dir).ok())
    }
}

/// The name, length and time of the last change of each file of a data directory.
///
/// A writer changes it before it does anything else, because it records its process id in `LOCK`.
#[derive(Debug, PartialEq, Eq)]
struct DirectoryState(Vec<FileState>);

#[derive(Debug, PartialEq, Eq)]
struct FileState {
    name: String,
    length: i128,
    /// Seconds and nanoseconds.
    changed_at: (i128, i128),
}

impl DirectoryState {
    fn of(base: &BaseDir, dir: &Path) -> io::Result<Self> {
        let state_of = |name: String| {
            let found = statat(base.fd(), dir.join(&name), AtFlags::empty())?;
            let changed_at = (found.st_mtime.into(), found.st_mtime_nsec.into());
            Ok(FileState { name, length: found.st_size.into(), changed_at })
        };

        // A private map may share its directory with the files of its program.
        let own_names = base.list(dir)?.into_iter().filter(|name| names::is_reserved_name(name));
        own_names.map(state_of).collect::<io::Result<_>>().map(Self)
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
