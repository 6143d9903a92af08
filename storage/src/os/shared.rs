//! A data directory that several processes share: how one of them becomes its host, and how the others prove their rights.
//!
//! The table in [`lock`](super::lock) says who holds which lock.

use std::fs;
use std::io;
use std::os::fd::{AsFd, BorrowedFd};
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::sync::Arc;

use rustix::fs::{AtFlags, Mode, OFlags, fcntl_getfl, fstat, statat};
use rustix::process::geteuid;

use super::base::BaseDir;
use super::file_lock::{FileLock, LockMode};
use super::holders::LockHolderRegistration;
use super::interruption::Interruption;
use super::lock::{PidFile, read_holder_pid};
use super::occupant::{self, Occupant};
use super::socket::SOCKET;
use super::{ParentOnly, PinnedDirFs, mounts};
use crate::fs::LOCK;
use crate::names::HOST_LOCK_FILE;
use crate::node_file::NODE_FILE_NAME;

/// The directory itself, below its own descriptor.
const HERE: &str = ".";

/// A data directory, as one of the processes that share it holds it.
#[derive(Clone, Debug)]
pub struct SharedDir(pub(super) PinnedDirFs);

/// A hold on `LOCK`, which tells other processes that this one may have a session and leases. Clones share it.
#[derive(Clone, Debug)]
pub struct Presence(Arc<FileLock>);

impl Presence {
    /// Lets other processes hold `LOCK` too. A host calls this before it welcomes a guest that may write.
    ///
    /// # Errors
    /// The file system has refused that.
    pub fn admit_others(&self) -> io::Result<()> {
        if self.0.try_lock(LockMode::Shared)? { Ok(()) } else { Err(io::ErrorKind::WouldBlock.into()) }
    }
}

/// The host's three locks. They are released in the order of the fields, so that the next holder of the directory finds the others
/// free.
#[derive(Debug)]
pub struct HostLock {
    /// The host's hold on `LOCK`.
    pub presence: Presence,
    _host_file: FileLock,
    _directory: FileLock,
    _listed: LockHolderRegistration,
    /// No other process held `LOCK`, so none has a session or a lease. A `LOCK` that was missing proves nothing: others may hold the
    /// deleted one.
    pub is_alone: bool,
}

/// The process may keep a clone of its presence after its node has failed, and that must not keep the next host out.
impl Drop for HostLock {
    fn drop(&mut self) {
        if Arc::strong_count(&self.presence.0) > 1 {
            let _ends_with_the_process = self.presence.admit_others();
        }
    }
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
    pub fn fs_under(&self, lock: &Arc<HostLock>, interruption: Interruption) -> PinnedDirFs {
        self.0.clone().under_host_lock(Arc::downgrade(lock), interruption)
    }

    /// Takes the directory's lock. `None`: it is held, or the map has a host. Changes nothing.
    ///
    /// # Errors
    /// The directory cannot be opened, or its file system does not lock directories.
    pub fn try_lock(&self) -> io::Result<Option<FileLock>> {
        let base = self.0.base()?;
        // With the lock of a second path to a host's files, this process would look like their host for a moment.
        if occupant::is_host_file_locked(base, Path::new(HERE)) {
            return Ok(None);
        }

        let directory = FileLock::new(base.open_dir(Path::new(HERE))?);
        Ok(directory.try_lock(LockMode::Exclusive)?.then_some(directory))
    }

    /// Adds the two lock files to the directory's lock, and creates them if necessary. `None`: another process writes to the same
    /// files, or may. `known_host` is the id of the host that this process has last reached through this directory.
    ///
    /// # Errors
    /// A file cannot be opened or locked, or its lock would not keep a second host out.
    pub fn try_host(&self, directory: FileLock, known_host: Option<u32>) -> io::Result<Option<HostLock>> {
        let base = self.0.base()?;
        let had_lock_file = statat(base.fd(), LOCK, AtFlags::empty()).is_ok();
        let host_file = PidFile::open_or_create(base, Path::new(HOST_LOCK_FILE))?;
        if !host_file.lock.try_lock(LockMode::Exclusive)? {
            return Ok(None);
        }
        mounts::check_locks_reach_other_mounts(host_file.lock.file())?;

        let lock_file = PidFile::open_or_create(base, Path::new(LOCK))?;
        let is_only_holder = lock_file.lock.try_lock(LockMode::Exclusive)?;
        if !is_only_holder {
            // The directory's lock proves that a host which came by this path has ended.
            let follows_known_host = known_host.is_some() && known_host == self.latest_writer_pid();
            let is_beside_guests = follows_known_host || !self.may_have_old_host_by_other_path();
            if !is_beside_guests || !lock_file.lock.try_lock(LockMode::Shared)? {
                return Ok(None);
            }
        }

        lock_file.write_pid(self.0.path());
        host_file.write_pid(self.0.path());
        Ok(Some(HostLock {
            presence: Presence(Arc::new(lock_file.lock)),
            _host_file: host_file.lock,
            _listed: LockHolderRegistration::new(&directory.file().metadata()?, None),
            _directory: directory,
            is_alone: had_lock_file && is_only_holder,
        }))
    }

    /// Whether a host of 0.5.0 may be writing to these files through another directory or mount, if somebody holds `LOCK`.
    ///
    /// Such a host shares `LOCK` as a guest does, and its lock of the directory does not show here. So this is `true` for as long
    /// as it has not removed its socket, unless the directory's lock would show every host.
    pub fn may_have_old_host_by_other_path(&self) -> bool {
        let Ok(base) = self.0.base() else { return false };
        let has_socket = statat(base.fd(), SOCKET, AtFlags::SYMLINK_NOFOLLOW).is_ok();
        let has_other_path = base.has_other_name(Path::new(LOCK)) || mounts::may_be_mounted_twice(base.fd());
        has_socket && has_other_path && !occupant::has_latest_writer_taken_host_file(base, Path::new(HERE))
    }

    /// Takes `LOCK` beside the other processes. `None`: an unshared writer holds it, or a host that has welcomed nobody.
    ///
    /// # Errors
    /// The file cannot be opened or locked.
    pub fn try_join(&self) -> io::Result<Option<Presence>> {
        let lock = FileLock::open_existing(self.0.base()?, Path::new(LOCK))?;
        Ok(lock.try_lock(LockMode::Shared)?.then(|| Presence(Arc::new(lock))))
    }

    /// What tells this directory from all others on this machine.
    pub fn device_and_inode(&self) -> Option<[u64; 2]> {
        let found = fstat(self.0.base().ok()?.fd()).ok()?;
        #[allow(clippy::unnecessary_cast, reason = "these types differ between systems")]
        Some([found.st_dev as u64, found.st_ino as u64])
    }

    /// Who has the directory open now. Changes nothing.
    pub fn occupant(&self) -> Occupant {
        self.0.base().map_or(Occupant::Nobody, |base| Occupant::of(base, Path::new(HERE)))
    }

    /// The process that has last locked the directory for writing. It may have ended, or have another id in this PID namespace.
    pub fn latest_writer_pid(&self) -> Option<u32> {
        read_holder_pid(self.0.base().ok()?, Path::new(LOCK))
    }

    /// Whether running processes may hold the sessions and leases that the map has. Changes nothing.
    pub fn may_have_clients(&self) -> bool {
        let was_hosted = |base: &BaseDir| occupant::has_latest_writer_taken_host_file(base, Path::new(HERE));
        match self.occupant() {
            Occupant::Host | Occupant::HostByOtherPath | Occupant::Guests => true,
            // Readers hold `LOCK` as guests do, and so hide them.
            Occupant::Readers => self.0.base().is_ok_and(was_hosted),
            Occupant::UnsharedWriter | Occupant::Nobody => false,
        }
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
        dir.try_host(dir.try_lock().unwrap()?, None).unwrap()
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
        assert!(dir.try_join().unwrap().is_none(), "a host that is alone holds LOCK exclusively");
        first.presence.admit_others().unwrap();
        let guest = dir.try_join().unwrap().unwrap();
        assert_eq!(dir.occupant(), Occupant::Host);
        drop(first);
        assert!(unshared().is_err());
        assert_eq!(dir.occupant(), Occupant::Guests);
        assert!(!host(&dir).unwrap().is_alone);
        drop(guest);
        let reader = PinnedDirFs::new(temp.path()).read_only_with_memory_overlay();
        let reading = reader.claim(temp.path(), DirectoryLockMode::Write).unwrap();
        assert_eq!(dir.occupant(), Occupant::Readers);
        drop(reading);
        assert!(host(&dir).unwrap().is_alone);
        let _writer = unshared().unwrap();
        assert!(dir.try_join().unwrap().is_none());
        assert_eq!(dir.occupant(), Occupant::UnsharedWriter);
    }

    #[test]
    fn the_presence_of_a_host_that_has_failed_keeps_no_other_host_out() {
        let temp = tempfile::tempdir().unwrap();
        let dir = SharedDir::new(temp.path());
        let _presence = host(&dir).unwrap().presence.clone();
        assert!(!host(&dir).unwrap().is_alone);
    }

    /// A second directory with hard links to the files of `dir`.
    fn linked_copy(dir: &Path) -> tempfile::TempDir {
        let copy = tempfile::tempdir().unwrap();
        for file in fs::read_dir(dir).unwrap().map(Result::unwrap) {
            fs::hard_link(file.path(), copy.path().join(file.file_name())).unwrap();
        }
        copy
    }

    #[test]
    fn a_host_with_guests_keeps_out_a_host_that_comes_by_another_path() {
        let temp = tempfile::tempdir().unwrap();
        let first = host(&SharedDir::new(temp.path())).unwrap();
        first.presence.admit_others().unwrap();
        let copy = linked_copy(temp.path());
        let other_path = SharedDir::new(copy.path());

        assert!(host(&other_path).is_none());
        assert_eq!(other_path.occupant(), Occupant::HostByOtherPath);
        drop(first);
        assert!(host(&other_path).is_some());
    }

    #[test]
    fn a_host_of_the_last_release_keeps_out_a_host_that_comes_by_another_path() {
        let temp = tempfile::tempdir().unwrap();
        let dir = SharedDir::new(temp.path());
        fs::write(temp.path().join(LOCK), crate::lock_file::encode_lock_holder(1)).unwrap();
        let (directory, _presence) = (dir.try_lock().unwrap(), dir.try_join().unwrap());
        let _listener = dir.listen().unwrap();
        let copy = linked_copy(temp.path());
        assert!(host(&SharedDir::new(copy.path())).is_none());

        // Its own guests see its end by the directory's lock, and take over. A guest of an earlier host cannot tell.
        drop(directory);
        let take_over =
            |known_host| dir.try_host(dir.try_lock().unwrap().unwrap(), Some(known_host)).unwrap();
        assert!(take_over(2).is_none() && take_over(1).is_some());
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
