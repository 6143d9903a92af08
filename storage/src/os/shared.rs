//! The locks of a data directory that several processes share.
//!
//! | process | the directory's `flock` | that of `LOCK` |
//! |---|---|---|
//! | the host | exclusive | shared |
//! | a guest that may write | | shared |
//! | an unshared writer | exclusive | exclusive |
//!
//! So no unshared writer gets in between two hosts, and a new host can tell whether anybody is left of the earlier ones.

use std::fs;
use std::io;
use std::os::fd::{AsFd, BorrowedFd};
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::sync::Arc;

use rustix::fs::{AtFlags, FlockOperation, Mode, OFlags, fcntl_getfl, flock, fstat, statat};
use rustix::io::Errno;
use rustix::process::geteuid;

use super::ParentOnly;
use super::PinnedDirFs;
use super::holders::LockHolderRegistration;
use super::lock::{self, PidFile};
use crate::fs::LOCK;
use crate::node_file::NODE_FILE_NAME;

/// A data directory, as one of the processes that share it holds it.
#[derive(Clone, Debug)]
pub struct SharedDir(pub(super) PinnedDirFs);

/// An `flock` that ends with this process, whatever it has forked.
#[derive(Debug)]
pub struct SharedDirLock {
    file: ParentOnly<fs::File>,
    pid: u32,
}

impl SharedDirLock {
    /// `None`: another open file has a lock that conflicts.
    fn try_new(file: ParentOnly<fs::File>, operation: FlockOperation) -> io::Result<Option<Self>> {
        Ok(try_flock(&file, operation)?.then(|| Self { file, pid: std::process::id() }))
    }
}

/// A child that is about to `exec` shares the open file, so a close alone may not release the lock.
impl Drop for SharedDirLock {
    fn drop(&mut self) {
        if self.pid == std::process::id() {
            let _ends_with_the_close = flock(&*self.file, FlockOperation::Unlock);
        }
    }
}

fn try_flock(file: &fs::File, operation: FlockOperation) -> io::Result<bool> {
    match flock(file, operation) {
        Ok(()) => Ok(true),
        Err(Errno::WOULDBLOCK | Errno::INTR) => Ok(false),
        Err(error) => Err(error.into()),
    }
}

/// The host's two locks.
#[derive(Debug)]
pub struct HostLock {
    /// Released before the directory, so that the next holder of that finds this one free.
    _file: SharedDirLock,
    _directory: SharedDirLock,
    _listed: LockHolderRegistration,
    /// No other process held `LOCK`, so none has a session or a lease. A `LOCK` that was missing proves nothing: others may hold the
    /// deleted one.
    pub is_alone: bool,
}

/// What a process may do with a map, as far as its files say.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Access {
    /// It may only read.
    Read,
    /// It may also write.
    Write,
}

/// An open `NODE`, which a guest shows to the host as the proof of its rights.
#[derive(Debug)]
pub struct AccessProof {
    file: ParentOnly<fs::File>,
    /// What it was opened for.
    pub access: Access,
    /// The user who owns it.
    pub owner: u32,
}

impl AccessProof {
    /// Whether this process may host. The files of any other user would lock the owner out.
    pub fn allows_hosting(&self) -> bool {
        self.access == Access::Write && self.owner == geteuid().as_raw()
    }
}

impl AsFd for AccessProof {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.file.as_fd()
    }
}

impl SharedDir {
    /// The directory at `path`, which need not exist yet. The first call that finds it holds on to it.
    pub fn new(path: &Path) -> Self {
        Self(PinnedDirFs::new(path))
    }

    /// The directory's files.
    pub fn fs(&self) -> &PinnedDirFs {
        &self.0
    }

    /// The files for the host's node. Its claim of the directory keeps `lock` held, and fails once that is dropped.
    pub fn fs_under(&self, lock: &Arc<HostLock>) -> PinnedDirFs {
        self.0.clone().under_host_lock(Arc::downgrade(lock))
    }

    /// Takes the directory's lock. `None`: it is held. Changes nothing.
    ///
    /// # Errors
    /// The directory cannot be opened, or its file system does not lock directories.
    pub fn try_lock(&self) -> io::Result<Option<SharedDirLock>> {
        let base = self.0.base()?;
        let directory = base.open_dir(Path::new("."))?;
        SharedDirLock::try_new(directory, FlockOperation::NonBlockingLockExclusive)
    }

    /// Adds `LOCK` to the directory's lock, and creates that file if necessary. `None`: an unshared writer holds it.
    ///
    /// # Errors
    /// The file cannot be opened or locked.
    pub fn try_host(&self, directory: SharedDirLock) -> io::Result<Option<HostLock>> {
        let base = self.0.base()?;
        let was_there = statat(base.fd(), LOCK, AtFlags::empty()).is_ok();
        let PidFile { file, takes_pid } = PidFile::open_or_create(base, Path::new(LOCK))?;
        let is_alone = was_there && try_flock(&file, FlockOperation::NonBlockingLockExclusive)?;
        let Some(file) = SharedDirLock::try_new(file, FlockOperation::NonBlockingLockShared)? else {
            return Ok(None);
        };
        if takes_pid && let Err(error) = lock::write_pid(&file.file) {
            tracing::warn!(%error, "cannot write the process id into the lock file");
        }
        let listed = LockHolderRegistration::new(&directory.file.metadata()?, None);
        Ok(Some(HostLock { _file: file, _directory: directory, _listed: listed, is_alone }))
    }

    /// Takes `LOCK` beside the other processes. `None`: an unshared writer holds it, or a new host is looking who is left.
    ///
    /// # Errors
    /// The file cannot be opened or locked.
    pub fn try_join(&self) -> io::Result<Option<SharedDirLock>> {
        let base = self.0.base()?;
        let file = base.open_with(Path::new(LOCK), OFlags::RDONLY | OFlags::NONBLOCK, Mode::empty())?;
        SharedDirLock::try_new(file, FlockOperation::NonBlockingLockShared)
    }

    /// Whether processes that may write have outlived their host, so that one of them may be about to take over. Changes nothing.
    pub fn has_guests(&self) -> bool {
        // Read-only opens hold both locks shared.
        let has_readers = || {
            !self.is_free(".", FlockOperation::NonBlockingLockExclusive)
                && self.is_free(".", FlockOperation::NonBlockingLockShared)
        };
        !self.is_free(LOCK, FlockOperation::NonBlockingLockExclusive) && !has_readers()
    }

    /// Whether a process holds the locks of a host, whether or not it listens. Changes nothing.
    pub fn has_host(&self) -> bool {
        !self.is_free(".", FlockOperation::NonBlockingLockShared)
            && self.is_free(LOCK, FlockOperation::NonBlockingLockShared)
    }

    /// Whether no lock on `name` conflicts with `operation`.
    fn is_free(&self, name: &str, operation: FlockOperation) -> bool {
        let file = self.0.base().and_then(|base| {
            base.open_with(Path::new(name), OFlags::RDONLY | OFlags::NONBLOCK, Mode::empty())
        });
        !matches!(file.and_then(|file| SharedDirLock::try_new(file, operation)), Ok(None))
    }

    /// Opens `NODE` for `wanted`, or for reading if this process may not write it.
    ///
    /// # Errors
    /// There is no map, or this process may not even read it.
    pub fn prove_access(&self, wanted: Access) -> io::Result<AccessProof> {
        let mode = if wanted == Access::Write { OFlags::RDWR } else { OFlags::RDONLY };
        // The directory may be another user's, who chooses what has that name.
        let flags = mode | OFlags::NOFOLLOW | OFlags::NONBLOCK;
        match self.0.base()?.open_with(Path::new(NODE_FILE_NAME), flags, Mode::empty()) {
            Ok(file) => Ok(AccessProof { owner: file.metadata()?.uid(), file, access: wanted }),
            Err(error) if wanted == Access::Write && is_refusal_to_write(&error) => {
                self.prove_access(Access::Read)
            }
            Err(error) => Err(error),
        }
    }

    /// What a guest's descriptor proves. `None`: it is not this directory's `NODE`, or was not opened for reading.
    pub fn check_proof(&self, proof: BorrowedFd<'_>) -> Option<Access> {
        let theirs = fstat(proof).ok()?;
        let ours = statat(self.0.base().ok()?.fd(), NODE_FILE_NAME, AtFlags::SYMLINK_NOFOLLOW).ok()?;
        if theirs.st_dev != ours.st_dev || theirs.st_ino != ours.st_ino {
            return None;
        }
        // A descriptor of `O_PATH` needs no permission, and cannot be read.
        rustix::io::pread(proof, &mut [0], 0).ok()?;
        let is_writable = fcntl_getfl(proof).ok()? & OFlags::RWMODE == OFlags::RDWR;
        Some(if is_writable { Access::Write } else { Access::Read })
    }
}

fn is_refusal_to_write(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::PermissionDenied | io::ErrorKind::ReadOnlyFilesystem)
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::fs::{DirectoryLockMode, Fs};

    fn host(dir: &SharedDir) -> Option<HostLock> {
        dir.try_host(dir.try_lock().unwrap()?).unwrap()
    }

    #[test]
    fn a_guest_keeps_an_unshared_writer_out_and_the_next_host_sees_it() {
        let temp = tempfile::tempdir().unwrap();
        let dir = SharedDir::new(temp.path());
        let unshared = || {
            PinnedDirFs::new(temp.path())
                .lock_timeout(Duration::ZERO)
                .claim(temp.path(), DirectoryLockMode::Write)
        };
        let first = host(&dir).unwrap();
        assert!(!first.is_alone, "a new LOCK proves nothing");
        assert!(host(&dir).is_none());
        let guest = dir.try_join().unwrap().unwrap();
        drop(first);
        assert!(unshared().is_err());
        assert!(dir.has_guests());
        assert!(!host(&dir).unwrap().is_alone);
        drop(guest);
        let reader = PinnedDirFs::new(temp.path()).read_only_with_memory_overlay();
        let reading = reader.claim(temp.path(), DirectoryLockMode::Write).unwrap();
        assert!(!dir.has_guests());
        drop(reading);
        assert!(host(&dir).unwrap().is_alone);
        let _writer = unshared().unwrap();
        assert!(dir.try_join().unwrap().is_none());
    }

    #[test]
    fn an_unshared_writer_that_waits_for_a_guest_lets_a_host_in() {
        let temp = tempfile::tempdir().unwrap();
        let dir = SharedDir::new(temp.path());
        drop(host(&dir));
        let guest = dir.try_join().unwrap().unwrap();
        std::thread::scope(|scope| {
            let writer = scope.spawn(|| {
                PinnedDirFs::new(temp.path())
                    .lock_timeout(Duration::MAX)
                    .claim(temp.path(), DirectoryLockMode::Write)
            });
            std::thread::sleep(Duration::from_millis(100));
            let has_hosted = (0..1_000).any(|_| {
                std::thread::sleep(Duration::from_millis(1));
                host(&dir).is_some()
            });
            drop(guest);
            writer.join().unwrap().unwrap();
            assert!(has_hosted);
        });
    }

    #[test]
    fn only_a_readable_descriptor_of_this_node_file_proves_anything() {
        let temp = tempfile::tempdir().unwrap();
        let node = temp.path().join(NODE_FILE_NAME);
        fs::write(&node, "node").unwrap();
        let dir = SharedDir::new(temp.path());
        for access in [Access::Read, Access::Write] {
            assert_eq!(dir.check_proof(dir.prove_access(access).unwrap().as_fd()), Some(access));
        }
        assert_eq!(dir.check_proof(tempfile::tempfile().unwrap().as_fd()), None);
        #[cfg(target_os = "linux")]
        assert_eq!(
            dir.check_proof(rustix::fs::open(&node, OFlags::PATH, Mode::empty()).unwrap().as_fd()),
            None
        );
    }
}
