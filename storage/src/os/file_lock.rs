//! A single `flock` on an open file or directory.
//!
//! This is the building block of a data directory's locks. The module [`lock`](super::lock) explains which locks each
//! kind of process holds.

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

/// An open file, and the lock that it may hold. The lock ends when the value is dropped or its process exits, even if
/// the process has forked children.
///
/// The lock belongs to the open file, so two values in one process exclude each other as two processes do.
#[derive(Debug)]
pub struct FileLock {
    file: ParentOnly<fs::File>,
}

impl FileLock {
    /// Wraps an open file, without locking it.
    pub(super) fn new(file: ParentOnly<fs::File>) -> Self {
        Self { file }
    }

    /// Opens an existing file or directory for reading, without locking it.
    pub(super) fn open_existing(base: &BaseDir, path: &Path) -> io::Result<Self> {
        // Without `NONBLOCK`, the open would hang if somebody had put a named pipe at this path.
        base.open_with(path, OFlags::RDONLY | OFlags::NONBLOCK, Mode::empty()).map(Self::new)
    }

    /// Takes a shared lock on a file that others lock exclusively only to [probe](is_blocked) it. Such a lock excludes
    /// nobody, and shows that its holder exists. Returns `None` if the lock cannot be had.
    pub(super) fn announce(base: &BaseDir, path: &Path) -> Option<Self> {
        /// A probe blocks the lock for a moment.
        const ATTEMPTS: u32 = 20;

        let lock = Self::open_existing(base, path).ok()?;
        for _ in 0..ATTEMPTS {
            if lock.try_lock(LockMode::Shared).ok()? {
                return Some(lock);
            }
            std::thread::sleep(std::time::Duration::from_millis(1));
        }
        None
    }

    pub(super) fn file(&self) -> &fs::File {
        &self.file
    }

    /// Tries to take the lock without waiting, and returns whether it succeeded. If this value holds the lock in the
    /// other mode, that lock is released even if the attempt fails.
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

/// Unlocks explicitly. A child process shares the open file until it calls `exec`, so closing the file alone might not
/// release the lock.
impl Drop for FileLock {
    fn drop(&mut self) {
        self.unlock();
    }
}

/// Returns whether another open file holds a lock on `path` that conflicts with `mode`. A file that cannot be opened
/// counts as unlocked.
///
/// The only way to find out is to take the lock for a moment. Every process that wants the lock must therefore tolerate
/// a brief refusal.
pub(super) fn is_blocked(base: &BaseDir, path: &Path, mode: LockMode) -> bool {
    let probed = match probe_lock(base, path, OFlags::RDONLY, mode) {
        // NFS grants an exclusive lock only to a file that is open for writing.
        Err(error) if Errno::from_io_error(&error) == Some(Errno::BADF) => {
            probe_lock(base, path, OFlags::RDWR, mode)
        }
        probed => probed,
    };
    matches!(probed, Ok(false))
}

/// Opens `path` with the `access` flags, and returns whether it can be locked in `mode`. The lock is released at once.
fn probe_lock(base: &BaseDir, path: &Path, access: OFlags, mode: LockMode) -> io::Result<bool> {
    let file = base.open_with(path, access | OFlags::NONBLOCK, Mode::empty())?;
    FileLock::new(file).try_lock(mode)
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
