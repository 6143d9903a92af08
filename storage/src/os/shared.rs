//! A data directory that several processes share.
//!
//! One process is the [host](crate::os::lock), and the others are its guests. This module has the file system's part of
//! that scheme. It never waits for a lock: the caller retries.
//!
//! A process becomes the host in two steps:
//!
//! 1. [`SharedDir::try_lock`] locks the directory itself.
//! 2. [`SharedDir::try_host`] adds the lock files `RAFTMAP-HOST`, which excludes other hosts, and `LOCK`.
//!
//! A process becomes a guest in three:
//!
//! 1. [`SharedDir::prove_access`] opens `NODE`, the file that identifies the data directory. The guest sends the
//!    descriptor to the host.
//! 2. The host calls [`SharedDir::check_proof`], and so grants the guest what the file's permissions allow.
//! 3. A guest that may write calls [`SharedDir::try_join`] to hold `LOCK` shared. That keeps out an *unshared writer*,
//!    a process that wants the directory to itself, even while there is no host.
//!
//! The three locks are held as follows ([`lock`](super::lock) has the reasons):
//!
//! | holder | directory | `RAFTMAP-HOST` | `LOCK` |
//! |---|---|---|---|
//! | a host | exclusive | exclusive | exclusive while alone, otherwise shared |
//! | a guest that may write | | | shared |
//! | an unshared writer | exclusive | | exclusive |
//! | an unmarked host (see below) | exclusive | | shared |
//!
//! The same files may also be reachable by *another path*: a copy made of hard links, or a second mount. The
//! directory's lock does not extend to that path, but the lock files do.
//!
//! Two more terms occur below. A process's *presence* is its hold on `LOCK`. By that hold, a new host learns whether
//! any process survives that may own a *client session* or a *lease* (by which a client holds its locks) in the
//! map. An *unmarked host* has found no space for `RAFTMAP-HOST`, and so can be told from a guest only by indirect
//! signs.

use std::fs;
use std::io;
use std::os::fd::{AsFd, BorrowedFd};
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use rustix::fs::{AtFlags, Mode, OFlags, fchown, fcntl_getfl, fstat, statat};
use rustix::process::{Uid, geteuid};

use super::file_lock::{FileLock, LockMode};
use super::holders::LockHolderRegistration;
use super::interruption::Interruption;
use super::lock::{LockRequest, PidFile};
use super::occupant::{self, Occupant};
use super::socket::SOCKET;
use super::tenure::{self, TenureGuard};
use super::{ParentOnly, PinnedDirFs, mounts};
use crate::error::is_no_space;
use crate::fs::{DirectoryLockMode, LOCK, LockError};
use crate::names::HOST_LOCK_FILE;
use crate::node_file::NODE_FILE_NAME;
use crate::table::{BlockCache, TableDir};
use crate::types::DiskId;

/// The path of the shared directory, relative to its own descriptor.
const HERE: &str = ".";

/// One process's handle to a data directory that several processes share.
///
/// The wrapped [`PinnedDirFs`] opens the directory once, and so keeps to it even if it is renamed. Its method `base`
/// returns that open directory, to which all paths here are relative.
#[derive(Clone, Debug)]
pub struct SharedDir(pub(super) PinnedDirFs);

/// A process's hold on `LOCK`. It tells a new host that the process is still running, and may have a client session and
/// leases in the map. Clones share the hold.
#[derive(Clone, Debug)]
pub struct Presence(Arc<FileLock>);

impl Presence {
    /// Downgrades the hold to a shared lock, so that other processes can hold `LOCK` too. A host calls this before it
    /// welcomes a guest that may write.
    ///
    /// # Errors
    /// The file system has refused the shared lock.
    pub fn admit_others(&self) -> io::Result<()> {
        let is_locked = self.0.try_lock(LockMode::Shared)?;
        if is_locked { Ok(()) } else { Err(io::ErrorKind::WouldBlock.into()) }
    }
}

/// The three locks of a host. They are released in the order of the fields, so that the next holder of the directory
/// finds the two lock files free.
#[derive(Debug)]
pub struct HostLock {
    /// Keeps out the writers whom the locks do not reach.
    pub(super) tenure: TenureGuard,
    /// The host's hold on `LOCK`.
    pub presence: Presence,
    /// The exclusive lock on `RAFTMAP-HOST`. `None` if the disk was too full to create that file.
    _host_file: Option<FileLock>,
    /// The exclusive lock on the directory.
    _directory: FileLock,
    /// The entry in this process's list of lock holders.
    _listed: LockHolderRegistration,
    /// Whether no other process held `LOCK` at the host's start, so that none can have a session or a lease. This is
    /// `false` if `LOCK` was missing, because other processes may still hold the deleted file, and after a writer
    /// on another mount that may only be paused. It tells nothing of leases that are held on other mounts: see
    /// [`Tenure::is_settled`](super::Tenure::is_settled).
    pub is_alone: bool,
    /// Whether the other holders of `LOCK` can take over. A host that serves only its own process clears this.
    pub serves_guests: bool,
}

impl HostLock {
    /// Returns whether a process on another mount may have taken the directory over, and made a socket of its own.
    pub fn may_be_replaced(&self) -> bool {
        self.tenure.tenure().confirm().is_err()
    }
}

/// A clone of the presence may outlive the host's locks, as it does after the host's node has failed. That clone keeps
/// `LOCK` held, and an exclusive hold would keep the next host out. So if a clone exists, the drop downgrades the hold
/// to a shared one.
impl Drop for HostLock {
    fn drop(&mut self) {
        // Guests hold `LOCK`. They have leases, so they must take over before a process that cannot see them.
        if self.serves_guests {
            self.tenure.bequeath_if(|| matches!(self.presence.0.try_lock(LockMode::Exclusive), Ok(false)));
        }

        if Arc::strong_count(&self.presence.0) > 1 {
            let _ends_with_the_process = self.presence.admit_others();
        }
    }
}

/// What a process may do with a map, according to the permissions of its files.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Access {
    /// The process may only read.
    Read,
    /// The process may read and write.
    Write,
}

/// An open descriptor of the `NODE` file, which a guest sends to the host to prove its rights.
#[derive(Debug)]
pub struct AccessProof {
    file: ParentOnly<fs::File>,
    /// The access for which the file was opened.
    pub access: Access,
    /// The id of the user who owns the file.
    pub owner: u32,
    /// The id of the user who gets the files that this process creates.
    creator: u32,
}

impl AccessProof {
    /// Returns whether this process may become the host. Its new files must go to the owner of the others, who would
    /// otherwise be locked out. So it must run as that owner, or as root in that owner's directory.
    pub fn allows_hosting(&self) -> bool {
        self.access == Access::Write && self.owner == self.creator
    }
}

impl AsFd for AccessProof {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.file.as_fd()
    }
}

impl SharedDir {
    /// Creates a handle to the directory at `path`, which need not exist yet. The first call that finds the directory
    /// keeps it open.
    pub fn new(path: &Path) -> Self {
        Self(PinnedDirFs::new(path))
    }

    /// Returns the file system through which the directory's files are reached.
    pub fn fs(&self) -> &PinnedDirFs {
        &self.0
    }

    /// Returns the directory's tables, for a guest that only reads them.
    pub fn tables(&self, disk: DiskId, cache: BlockCache) -> TableDir<PinnedDirFs> {
        TableDir::new(self.0.clone(), self.0.path(), disk, cache)
    }

    /// Opens the directory anew, for the [ledger](raftmap_process::shared_memory) of its views.
    ///
    /// # Errors
    /// The directory cannot be opened.
    pub fn open_ledger(&self) -> io::Result<ParentOnly<fs::File>> {
        self.0.base()?.open_dir(Path::new(HERE))
    }

    /// Returns whether the kernel itself is known to keep the directory's locks, so that they last as long as their process.
    pub fn is_plainly_local(&self) -> bool {
        let directory = self.0.base().and_then(|base| base.open_dir(".".as_ref()));
        directory.is_ok_and(|directory| super::mounts::is_plainly_local(&directory))
    }

    /// Returns the file system for the host's node. When the node locks the directory
    /// ([`Fs::claim`](crate::fs::Fs::claim)), it gets a reference to `lock`, or an error if `lock` has been dropped.
    /// `interruption` can cancel the node's recovery.
    pub fn fs_under(&self, lock: &Arc<HostLock>, interruption: Interruption) -> PinnedDirFs {
        self.0.clone().under_host_lock(Arc::downgrade(lock), interruption)
    }

    /// Tries to lock the directory, which is the first step to becoming the host. Returns `None` if the directory is
    /// locked or the map has a host. Changes no file.
    ///
    /// # Errors
    /// The directory cannot be opened, or its file system does not lock directories.
    pub fn try_lock(&self) -> io::Result<Option<FileLock>> {
        let base = self.0.base()?;

        // A host that came by another path has not locked this directory. Locking it would succeed, and for a moment
        // make this process look like that host.
        if occupant::is_host_file_locked(base, Path::new(HERE)) {
            return Ok(None);
        }

        let directory = FileLock::new(base.open_dir(Path::new(HERE))?);
        let is_locked = directory.try_lock(LockMode::Exclusive)?;
        Ok(is_locked.then_some(directory))
    }

    /// Completes the host's locks: adds the two lock files to the lock from [`Self::try_lock`], and creates them if
    /// necessary. Returns `None` if another process writes to the same files, or might do so.
    ///
    /// `known_host` is the process id of the last host that the caller reached through this directory, if any.
    ///
    /// # Errors
    /// A file cannot be opened or locked, or [`io::ErrorKind::ResourceBusy`] if a process on another mount writes.
    pub fn try_host(&self, directory: FileLock, known_host: Option<u32>) -> io::Result<Option<HostLock>> {
        self.try_host_waiting(directory, known_host, Duration::ZERO, || true)
    }

    /// Returns whether [`Self::try_host`] may block for seconds, because it needs the owner's token.
    pub fn may_wait_to_host(&self, directory: &FileLock) -> bool {
        !mounts::are_locks_trusted(directory.file())
            || self.0.base().is_ok_and(|base| tenure::is_recorded(base, Path::new(HERE)))
    }

    /// Does the work of [`Self::try_host`], but waits up to `timeout` for a writer on another mount, as long as
    /// `is_wanted` returns `true`.
    ///
    /// # Errors
    /// As [`Self::try_host`].
    pub fn try_host_waiting(
        &self,
        directory: FileLock,
        known_host: Option<u32>,
        timeout: Duration,
        is_wanted: impl Fn() -> bool + Send + Sync + 'static,
    ) -> io::Result<Option<HostLock>> {
        let base = self.0.base()?;
        // Look before the file is created below: `is_alone` must be `false` if `LOCK` was missing.
        let had_lock_file = statat(base.fd(), LOCK, AtFlags::empty()).is_ok();

        // Exclude every other host, by whatever path it comes. Without space for the file, go on as an unmarked host.
        let host_file = match PidFile::open_or_create(base, Path::new(HOST_LOCK_FILE)) {
            Err(error) if is_no_space(&error) && !base.has_other_name(Path::new(LOCK)) => None,
            opened => Some(opened?),
        };
        let is_only_host = match &host_file {
            Some(file) => file.lock.try_lock(LockMode::Exclusive)?,
            None => true,
        };
        if !is_only_host {
            return Ok(None);
        }

        // An exclusive `LOCK` shows that this process is alone. Other holders may be guests, with which it can share
        // the lock, or an unmarked host that came by another path.
        let lock_file = PidFile::open_or_create(base, Path::new(LOCK))?;
        let is_only_holder = lock_file.lock.try_lock(LockMode::Exclusive)?;
        if !is_only_holder {
            if !self.are_lock_holders_guests(known_host) {
                return Ok(None);
            }
            let is_shared = lock_file.lock.try_lock(LockMode::Shared)?;
            if !is_shared {
                return Ok(None);
            }
        }

        let mut request = LockRequest::new(DirectoryLockMode::Write, Some(timeout));
        request.stays = Some(Arc::new(is_wanted));
        let is_trusted = mounts::are_locks_trusted(directory.file());
        let tenure =
            TenureGuard::begin(base, Path::new(HERE), is_trusted, &request).map_err(|error| match error {
                LockError::Held { .. } => io::ErrorKind::ResourceBusy.into(),
                LockError::Io(error) => error,
            })?;

        // Record the same id in both files. Other processes conclude from this that the host has taken `RAFTMAP-HOST`.
        lock_file.write_pid(self.0.path());
        if let Some(host_file) = &host_file {
            host_file.write_pid(self.0.path());
        }
        Ok(Some(HostLock {
            presence: Presence(Arc::new(lock_file.lock)),
            _host_file: host_file.map(|file| file.lock),
            _listed: LockHolderRegistration::new(&directory.file().metadata()?, None),
            _directory: directory,
            is_alone: had_lock_file && is_only_holder && !tenure.follows_silent_writer(),
            tenure,
            serves_guests: true,
        }))
    }

    /// Returns whether the processes that share `LOCK` can only be guests. The caller must hold the directory's lock
    /// and `RAFTMAP-HOST`. `known_host` is as in [`Self::try_host`].
    ///
    /// Those two locks rule out every host but one: an unmarked host that came by another path.
    fn are_lock_holders_guests(&self, known_host: Option<u32>) -> bool {
        // Suppose that the caller was a guest of process 7, and `LOCK` still names 7 as the latest writer. Process 7
        // came by this path, and so held this directory's lock. The caller holds that lock now, so 7 has stopped
        // hosting. And no other host has started since, because it would have written its own id.
        if known_host.is_some() && known_host == self.latest_writer_pid() {
            return true;
        }
        !self.may_have_unmarked_host_by_other_path()
    }

    /// Returns whether a process that holds `LOCK` might be an unmarked host, writing through another path.
    ///
    /// Such a host holds no `RAFTMAP-HOST`. It shares `LOCK` as a guest does, and its lock on another directory
    /// is invisible here. So the result is `true` if all of three signs are present:
    ///
    /// - The host's socket exists.
    /// - The files may have another path.
    /// - The two lock files do not name the same process, as they would if the latest writer were a newer host.
    pub fn may_have_unmarked_host_by_other_path(&self) -> bool {
        let Ok(base) = self.0.base() else { return false };

        let has_socket = statat(base.fd(), SOCKET, AtFlags::SYMLINK_NOFOLLOW).is_ok();
        let has_other_path = base.has_other_name(Path::new(LOCK)) || mounts::may_be_mounted_twice(base.fd());
        has_socket && has_other_path && !occupant::has_latest_writer_taken_host_file(base, Path::new(HERE))
    }

    /// Tries to take `LOCK` shared, as a guest. Returns `None` if it is held exclusively: by an unshared writer, or by
    /// a host that has not yet welcomed a guest that may write.
    ///
    /// # Errors
    /// The file cannot be opened or locked.
    pub fn try_join(&self) -> io::Result<Option<Presence>> {
        let lock = FileLock::open_existing(self.0.base()?, Path::new(LOCK))?;
        let is_locked = lock.try_lock(LockMode::Shared)?;
        Ok(is_locked.then(|| Presence(Arc::new(lock))))
    }

    /// Returns the directory's device and inode numbers, which distinguish it from all other directories on this
    /// machine.
    pub fn device_and_inode(&self) -> Option<[u64; 2]> {
        let found = fstat(self.0.base().ok()?.fd()).ok()?;
        #[allow(clippy::unnecessary_cast, reason = "these types differ between systems")]
        Some([found.st_dev as u64, found.st_ino as u64])
    }

    /// Returns who has the directory open at this moment. Changes no file.
    pub fn occupant(&self) -> Occupant {
        let Ok(base) = self.0.base() else { return Occupant::Nobody };
        Occupant::of(base, Path::new(HERE))
    }

    /// Returns whether the occupant has opened another directory, which shares its files with this one by links.
    #[doc(hidden)]
    pub fn is_held_through_link(&self) -> bool {
        self.0.base().is_ok_and(|base| occupant::is_held_through_link(base, Path::new(HERE)))
    }

    /// Returns the id of the process that last locked the directory for writing. That process may have ended, or have
    /// another id in this PID namespace. Returns `None` for a process that came through another mount.
    pub fn latest_writer_pid(&self) -> Option<u32> {
        occupant::latest_writer_pid(self.0.base().ok()?, Path::new(HERE))
    }

    /// Returns whether a process on another mount has the owner's token, so that [`Self::try_host`] must wait.
    #[doc(hidden)]
    pub fn is_held_elsewhere(&self) -> bool {
        self.0.base().is_ok_and(|base| tenure::is_held_elsewhere(base, Path::new(HERE)))
    }

    /// Returns whether the client sessions and leases in the map may belong to processes that are still running.
    /// Changes no file.
    pub fn may_have_clients(&self) -> bool {
        match self.occupant() {
            Occupant::Host | Occupant::HostByOtherPath | Occupant::Guests => true,
            Occupant::UnsharedWriter | Occupant::Nobody => self.may_have_clients_elsewhere(),
        }
    }

    /// Returns whether the leases in the map may belong to processes on another mount, of which the locks tell nothing.
    fn may_have_clients_elsewhere(&self) -> bool {
        self.0.base().is_ok_and(|base| tenure::may_have_clients_elsewhere(base, Path::new(HERE)))
    }

    /// Opens `NODE` as proof of the `wanted` access. Falls back to read access if this process may not write the file.
    ///
    /// # Errors
    /// There is no map, or this process may not even read it.
    pub fn prove_access(&self, wanted: Access) -> io::Result<AccessProof> {
        let mode = if wanted == Access::Write { OFlags::RDWR } else { OFlags::RDONLY };
        // The directory may belong to another user, who could put a symbolic link or a named pipe there.
        let flags = mode | OFlags::NOFOLLOW | OFlags::NONBLOCK;

        let base = self.0.base()?;
        match base.open_with(Path::new(NODE_FILE_NAME), flags, Mode::empty()) {
            Ok(file) => {
                // In a container, root may lack the right to give files away. Asking for no change shows that.
                let may_give =
                    |(uid, _): &(Uid, _)| wanted == Access::Write && fchown(&file, Some(*uid), None).is_ok();
                let creator = base.represented_user().filter(may_give).map_or_else(geteuid, |(uid, _)| uid);
                Ok(AccessProof {
                    owner: file.metadata()?.uid(),
                    creator: creator.as_raw(),
                    file,
                    access: wanted,
                })
            }
            Err(error) if wanted == Access::Write && is_refusal_to_write(&error) => {
                self.prove_access(Access::Read)
            }
            Err(error) => Err(error),
        }
    }

    /// Returns the access that a guest's descriptor proves. Returns `None` if the descriptor is not for this
    /// directory's `NODE`, or cannot be read.
    pub fn check_proof(&self, proof: BorrowedFd<'_>) -> Option<Access> {
        let theirs = fstat(proof).ok()?;
        let ours = statat(self.0.base().ok()?.fd(), NODE_FILE_NAME, AtFlags::SYMLINK_NOFOLLOW).ok()?;
        // The device and inode numbers identify the file, whatever its path.
        if theirs.st_dev != ours.st_dev || theirs.st_ino != ours.st_ino {
            return None;
        }

        // Anybody can open a file with `O_PATH`, without any permission. A read fails on that kind of descriptor.
        rustix::io::pread(proof, &mut [0], 0).ok()?;

        let access_mode = fcntl_getfl(proof).ok()? & OFlags::RWMODE;
        Some(if access_mode == OFlags::RDWR { Access::Write } else { Access::Read })
    }
}

/// Returns whether an open failed with `error` because writing is not permitted.
fn is_refusal_to_write(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::PermissionDenied | io::ErrorKind::ReadOnlyFilesystem)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fs::Fs;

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
