//! One `flock` on an open file or directory. [`lock`](super::lock) says which of them each kind of process holds.

use std::fs;
use std::io;
use std::path::Path;

use rustix::fs::{FlockOperation, Mode, OFlags, flock};
use rustix::io::Errno;

use super::ParentOnly;
use super::base::BaseDir;

/// Whether other open files may have the same lock at the same time.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum LockMode {
    Shared,
    Exclusive,
}

/// An open file, and the lock that it may hold. The lock ends with this value or with its process, whatever that process has
/// forked.
///
/// The lock belongs to the open file, so two values in one process exclude each other as two processes do.
#[derive(Debug)]
pub struct FileLock {
    file: ParentOnly<fs::File>,
}

impl FileLock {
    /// Takes an open file, and does not lock it yet.
    pub(super) fn new(file: ParentOnly<fs::File>) -> Self {
        Self { file }
    }

    /// Opens an existing file or directory for reading, and does not lock it yet.
    pub(super) fn open_existing(base: &BaseDir, path: &Path) -> io::Result<Self> {
        // Without `NONBLOCK`, the open would wait if somebody has put a pipe there.
        base.open_with(path, OFlags::RDONLY | OFlags::NONBLOCK, Mode::empty()).map(Self::new)
    }

    pub(super) fn file(&self) -> &fs::File {
        &self.file
    }

    /// Takes the lock without waiting, and returns whether that has succeeded. A lock of the other mode is given up either way.
    pub(super) fn try_lock(&self, mode: LockMode) -> io::Result<bool> {
        let operation = match mode {
            LockMode::Shared => FlockOperation::NonBlockingLockShared,
            LockMode::Exclusive => FlockOperation::NonBlockingLockExclusive,
        };
        match flock(self.file.get()?, operation) {
            Ok(()) => Ok(true),
            Err(Errno::WOULDBLOCK | Errno::INTR) => Ok(false),
            Err(error) => Err(error.into()),
        }
    }

    /// Releases the lock. In a forked child, which does not have the file, this does nothing.
    pub(super) fn unlock(&self) {
        if let Ok(file) = self.file.get() {
            let _ends_with_the_close = flock(file, FlockOperation::Unlock);
        }
    }
}

/// A child that is about to `exec` shares the open file, so a close alone may not release the lock.
impl Drop for FileLock {
    fn drop(&mut self) {
        self.unlock();
    }
}

/// Whether another open file has a lock on `path` that conflicts with `mode`. A file that cannot be opened counts as free.
///
/// The only way to find out is to take the lock for a moment, which every process that wants it must tolerate.
pub(super) fn is_blocked(base: &BaseDir, path: &Path, mode: LockMode) -> bool {
    let try_lock = |access| {
        FileLock::new(base.open_with(path, access | OFlags::NONBLOCK, Mode::empty())?).try_lock(mode)
    };
    let locked = match try_lock(OFlags::RDONLY) {
        // NFS grants an exclusive lock only to a file that is open for writing.
        Err(error) if Errno::from_io_error(&error) == Some(Errno::BADF) => try_lock(OFlags::RDWR),
        locked => locked,
    };
    matches!(locked, Ok(false))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_child_that_has_not_yet_called_exec_does_not_keep_the_lock() {
        let temp = tempfile::tempdir().unwrap();
        let is_locked = || is_blocked(&BaseDir::CURRENT, temp.path(), LockMode::Shared);
        let lock = FileLock::open_existing(&BaseDir::CURRENT, temp.path()).unwrap();
        assert!(lock.try_lock(LockMode::Exclusive).unwrap() && is_locked());

        let _inherited = lock.file().try_clone().unwrap();
        drop(lock);
        assert!(!is_locked());
    }
}
