//! The locks of a data directory. They make sure that its log has one writer, by whatever path processes reach it.
//!
//! Each lock is an `flock`, which the system releases when its process ends. All are taken without waiting, from left to right. A
//! process that does not get one releases the others before it pauses.
//!
//! | who | from when, until when | the directory | `RAFTMAP-HOST` | `LOCK` |
//! |---|---|---|---|---|
//! | an unshared writer | open to close | exclusive | | exclusive |
//! | the host of a [shared](super::shared) map | before its recovery, until its node has stopped | exclusive | exclusive | exclusive if it is alone at its start, until it welcomes a guest that may write; otherwise shared |
//! | a guest that may write | its first welcome to its close, also between hosts | | | shared |
//! | a read-only open | open to close | shared | | shared |
//! | a restore, or a check of the files | while it reads | exclusive | | exclusive |
//! | a guest that only reads, or an [unlocked](super::unlocked) reader | | | | |
//! | a host of 0.5.0 | as a host | exclusive | | shared |
//!
//! Each lock closes a gap that the others leave:
//!
//! - **`LOCK`** keeps an unshared writer away from all other processes, also between two hosts. It tells a new host whether any
//!   process is left that may hold a lease. Every release takes it.
//! - **`RAFTMAP-HOST`** keeps two hosts apart. The directory's lock cannot do that alone: a copy that is made of hard links has
//!   another directory, and FUSE and NFS pass only the locks of regular files on to other mounts.
//! - **The directory** keeps a second writer out after somebody has deleted a lock file as stale. It also keeps out the hosts of
//!   0.5.0, which do not know `RAFTMAP-HOST`.
//!
//! A host of 0.5.0 that comes by another path meets only `LOCK`, and so gets in beside a host that shares that lock.
//!
//! A node refuses a file system that [keeps its locks within one mount](super::mounts::check_locks_reach_other_mounts). A copy
//! that shares the log's files but not the lock files gets [files of its own](crate::recover) before it is written.

use std::fs;
use std::io;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use rustix::fs::{Mode, OFlags};
use rustix::io::Errno;

use super::base::{self, BaseDir};
use super::file_lock::{FileLock, LockMode};
use super::holders::{self, LocalLockState, LockHolderRegistration, Stays};
use super::shared::HostLock;
use super::{mounts, occupant, socket};
use crate::fs::{DirectoryLockMode, LOCK, LockError};
use crate::lock_file::{self, LockFileContent};
use crate::names::HOST_LOCK_FILE;
use crate::node_file;

/// How long a start waits for the lock. A killed process releases its locks after its memory, which takes a second at 4 GiB. This
/// crate's tests hold the lock on purpose, so they use a shorter timeout.
const LOCK_TIMEOUT: Duration = if cfg!(test) { Duration::from_secs(2) } else { Duration::from_secs(10) };
/// How long a read-only command waits for the lock. It is short because the user can repeat the command.
const INSPECTION_LOCK_TIMEOUT: Duration = Duration::from_millis(250);
/// How long a holder in this process has to begin its stop, which another thread or task may just have been told to do.
const IN_PROCESS_HOLDER_STOP_GRACE: Duration = Duration::from_millis(100);
/// The shortest wait, even if the caller wants none. A process that only looks who is there takes each lock for a moment.
pub const LOCK_WAIT_MIN: Duration = Duration::from_millis(20);
const LOCK_POLL_INTERVAL: Duration = Duration::from_millis(10);
/// How often a waiting program [knocks](socket::knock).
const KNOCK_INTERVAL: Duration = Duration::from_millis(200);

/// The lock on a directory. The OS releases it when the process exits, however it exits.
#[derive(Debug)]
pub struct OsLock {
    /// Released before the directory, so that the next holder of that finds this one free.
    _file: Option<FileLock>,
    _directory: Option<FileLock>,
    _listed: Option<LockHolderRegistration>,
    _host: Option<Arc<HostLock>>,
}

impl OsLock {
    /// What an unlocked reader holds.
    pub(super) const NONE: Self = Self { _file: None, _directory: None, _listed: None, _host: None };

    /// Keeps the locks of a shared map's host.
    pub(super) fn of_host(lock: Arc<HostLock>) -> Self {
        Self { _host: Some(lock), ..Self::NONE }
    }
}

/// How a lock is to be taken.
pub(super) struct LockRequest {
    /// Whether `LOCK` is created and written.
    writes: bool,
    /// Whether the caller is a program, to which a command gives way.
    knocks: bool,
    mode: LockMode,
    began: Instant,
    timeout: Duration,
    /// Whether the lock must also hold against other mounts of the volume.
    pub(super) guards_a_log: bool,
    /// Whether the lock is still wanted. The wait ends when it is not.
    pub(super) stays: Option<Stays>,
}

impl LockRequest {
    /// `timeout` replaces the usual wait of a writer.
    pub(super) fn new(claim: DirectoryLockMode, timeout: Option<Duration>) -> Self {
        let (writes, timeout) = match claim {
            DirectoryLockMode::Write => (true, timeout.unwrap_or(LOCK_TIMEOUT).max(LOCK_WAIT_MIN)),
            DirectoryLockMode::Look => (false, INSPECTION_LOCK_TIMEOUT),
        };
        let mode = LockMode::Exclusive;
        Self {
            writes,
            knocks: writes,
            mode,
            began: Instant::now(),
            timeout,
            guards_a_log: false,
            stays: None,
        }
    }

    /// Sleeps until the next try, unless the timeout has passed. Returns whether to try again.
    pub(super) fn pause(&self) -> bool {
        let left = self.timeout.saturating_sub(self.began.elapsed());
        std::thread::sleep(LOCK_POLL_INTERVAL.min(left));
        !left.is_zero()
    }

    /// Beside other readers, and without a write.
    pub(super) fn shared(self) -> Self {
        Self { writes: false, mode: LockMode::Shared, guards_a_log: false, ..self }
    }
}

/// Locks the directory, then the `LOCK` file in it. The directory is `dir` below `base`, and `named` in messages.
pub(super) fn lock_directory(
    base: &BaseDir,
    named: &Path,
    dir: &Path,
    request: LockRequest,
) -> Result<OsLock, LockError> {
    let directory = base.open_dir(dir).map(FileLock::new).map_err(LockError::Io)?;
    let inode = directory.file().metadata().map_err(LockError::Io)?;
    let acquirer = LockAcquirer { base, named, dir, inode: &inode, request: &request };

    // Lock the directory before touching LOCK: a new LOCK file must not hide the current holder's process id.
    let directory = match acquirer.wait_for(&[&directory]) {
        Ok(()) => Some(directory),
        Err(LockError::Io(error)) => {
            tracing::warn!(dir = %named.display(), %error, "this file system does not lock directories: LOCK alone guards it");
            None
        }
        Err(held) => return Err(held),
    };

    let file = PidFile::open(base, &dir.join(LOCK), request.writes).map_err(LockError::Io)?;
    if let Some(file) = &file {
        acquirer.lock_and_write_pid(file, directory.as_ref())?;
    }
    Ok(OsLock {
        _file: file.map(|file| file.lock),
        _directory: directory,
        _listed: Some(LockHolderRegistration::new(&inode, request.stays)),
        _host: None,
    })
}

/// Locks only a lock file.
pub(super) fn lock_file_at(path: &Path) -> Result<OsLock, LockError> {
    let base = &BaseDir::CURRENT;
    let dir = base::parent_directory(path);
    let request = &LockRequest::new(DirectoryLockMode::Write, Some(INSPECTION_LOCK_TIMEOUT));

    let file = PidFile::open_or_create(base, path).map_err(LockError::Io)?;
    let inode = &file.lock.file().metadata().map_err(LockError::Io)?;
    let acquirer = LockAcquirer { base, named: dir, dir, inode, request };
    acquirer.lock_and_write_pid(&file, None).map_err(|error| match error {
        // The file may have any name, and all who lock it record their id.
        LockError::Held { pid } => LockError::Held { pid: read_holder_pid(base, path).or(pid) },
        LockError::Io(error) => LockError::Io(error),
    })?;
    Ok(OsLock {
        _file: Some(file.lock),
        _listed: Some(LockHolderRegistration::new(inode, None)),
        ..OsLock::NONE
    })
}

/// A lock file, in which its holder records its process id.
#[derive(Debug)]
pub(super) struct PidFile {
    pub(super) lock: FileLock,
    /// The file is certainly raftmap's, and open for writing. Any other is locked, and not written.
    takes_pid: bool,
}

impl PidFile {
    /// `None` if a reader finds no file.
    fn open(base: &BaseDir, path: &Path, writes: bool) -> io::Result<Option<Self>> {
        match if writes { Self::open_or_create(base, path) } else { Self::read_only(base, path) } {
            Err(error) if !writes && error.kind() == io::ErrorKind::NotFound => Ok(None),
            opened => opened.map(Some),
        }
    }

    fn read_only(base: &BaseDir, path: &Path) -> io::Result<Self> {
        Ok(Self { lock: FileLock::open_existing(base, path)?, takes_pid: false })
    }

    pub(super) fn open_or_create(base: &BaseDir, path: &Path) -> io::Result<Self> {
        let open = |flags, mode| base.open_with(path, OFlags::RDWR | flags, mode).map(FileLock::new);
        match open(OFlags::CREATE | OFlags::EXCL, Mode::from_raw_mode(0o666)) {
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {}
            created => return Ok(Self { lock: created?, takes_pid: true }),
        }

        let lock = match open(OFlags::NOFOLLOW, Mode::empty()) {
            Err(error) if Errno::from_io_error(&error) == Some(Errno::LOOP) => {
                return Self::read_only(base, path);
            }
            lock => lock?,
        };
        let takes_pid = match read_lock_content(lock.file()) {
            LockFileContent::Padded(_) => true,
            LockFileContent::Plain(_) => {
                base.open(&base::parent_directory(path).join(node_file::NODE_FILE_NAME), false).is_ok()
            }
            // Other programs have an empty `LOCK` too, but none has a file of the host's name.
            LockFileContent::Blank => path.ends_with(HOST_LOCK_FILE),
            LockFileContent::Other => false,
        };
        Ok(Self { lock, takes_pid })
    }

    /// Records this process's id. That is for information only: on a full disk the lock holds without it.
    pub(super) fn write_pid(&self, dir: &Path) {
        let content = lock_file::encode_lock_holder(std::process::id());
        if self.takes_pid
            && let Err(error) = self.lock.file().write_all_at(content.as_bytes(), 0)
        {
            tracing::warn!(dir = %dir.display(), %error, "cannot write the process id into the lock file");
        }
    }
}

/// One wait for the locks of a directory.
struct LockAcquirer<'a> {
    base: &'a BaseDir,
    /// The directory in messages.
    named: &'a Path,
    /// The directory below `base`.
    dir: &'a Path,
    /// By which holders in this process are listed.
    inode: &'a fs::Metadata,
    request: &'a LockRequest,
}

impl LockAcquirer<'_> {
    /// Adds the lock of `file` to that of the directory.
    fn lock_and_write_pid(&self, file: &PidFile, directory: Option<&FileLock>) -> Result<(), LockError> {
        self.wait_for(&Vec::from_iter(directory.into_iter().chain([&file.lock])))?;
        if self.request.guards_a_log {
            mounts::check_locks_reach_other_mounts(file.lock.file()).map_err(LockError::Io)?;
        }
        file.write_pid(self.named);
        Ok(())
    }

    /// Waits until this process has all of `locks`.
    fn wait_for(&self, locks: &[&FileLock]) -> Result<(), LockError> {
        let mut has_logged = false;
        let mut knock_at = Instant::now();
        while !self.try_lock_all(locks).map_err(LockError::Io)? {
            let local_holder = holders::local_lock_state(self.inode);
            let is_held_elsewhere = local_holder == LocalLockState::No;
            let left = self.time_left(local_holder);
            if left.is_zero() {
                let pid = if is_held_elsewhere { self.other_writer_pid() } else { Some(std::process::id()) };
                return Err(LockError::Held { pid });
            }

            if self.request.knocks && Instant::now() >= knock_at {
                socket::knock(self.base, self.named, self.dir);
                knock_at = Instant::now() + KNOCK_INTERVAL;
            }
            if is_held_elsewhere && !has_logged && self.request.timeout > LOCK_WAIT_MIN {
                has_logged = true;
                let pid = self.other_writer_pid();
                tracing::info!(dir = %self.named.display(), pid, "the directory is in use; waiting up to {left:.0?} for its holder to exit");
            }
            self.request.pause();
        }
        Ok(())
    }

    /// Takes all of `locks` or none: the guests of a shared map hold `LOCK`, and one of them needs the directory to take over.
    fn try_lock_all(&self, locks: &[&FileLock]) -> io::Result<bool> {
        // A host that comes by another path may hold no lock that excludes a reader.
        if self.request.mode == LockMode::Shared && occupant::is_host_file_locked(self.base, self.dir) {
            locks.iter().for_each(|lock| lock.unlock());
            return Ok(false);
        }

        for lock in locks {
            if !lock.try_lock(self.request.mode)? {
                locks.iter().for_each(|lock| lock.unlock());
                return Ok(false);
            }
        }
        Ok(true)
    }

    fn time_left(&self, local_holder: LocalLockState) -> Duration {
        let LockRequest { began, timeout, stays, .. } = self.request;
        if stays.as_ref().is_some_and(|stays| !stays()) {
            return Duration::ZERO;
        }
        let timeout = match local_holder {
            LocalLockState::Stays => IN_PROCESS_HOLDER_STOP_GRACE.min(*timeout),
            LocalLockState::MayRelease | LocalLockState::No => *timeout,
        };
        timeout.saturating_sub(began.elapsed())
    }

    fn other_writer_pid(&self) -> Option<u32> {
        occupant::writer_pid(self.base, self.dir)
    }
}

/// The process that last locked `dir` for writing, according to the lock file. It may have exited, or have another id in this PID
/// namespace: use this only for diagnostics and tests.
pub fn lock_holder(dir: &Path) -> Option<u32> {
    read_holder_pid(&BaseDir::CURRENT, &dir.join(LOCK))
}

/// Whether a node of this process has `dir` open, and is not stopping.
#[doc(hidden)]
pub fn is_dir_held_by_running_node_in_process(dir: &Path) -> bool {
    dir.metadata().is_ok_and(|inode| holders::local_lock_state(&inode) == LocalLockState::Stays)
}

pub(super) fn read_holder_pid(base: &BaseDir, path: &Path) -> Option<u32> {
    match read_lock_content(&base.open(path, false).ok()?.0) {
        LockFileContent::Padded(pid) | LockFileContent::Plain(pid) => Some(pid),
        LockFileContent::Blank | LockFileContent::Other => None,
    }
}

fn read_lock_content(file: &fs::File) -> LockFileContent {
    let mut bytes = [0; lock_file::LOCK_FILE_LEN + 1];
    file.read_at(&mut bytes, 0).map_or(LockFileContent::Other, |read| LockFileContent::of(&bytes[..read]))
}

#[cfg(test)]
mod tests {
    use rustix::fs::{FlockOperation, flock};

    use super::*;
    use crate::fs::Fs;
    use crate::os::{OsFs, PinnedDirFs};

    fn lock_without_waiting(dir: &Path) -> Result<OsLock, LockError> {
        lock_directory(
            &BaseDir::CURRENT,
            dir,
            dir,
            LockRequest::new(DirectoryLockMode::Write, Some(Duration::ZERO)),
        )
    }

    /// Older versions lock only the lock file, and still run during a rolling upgrade.
    #[test]
    fn the_directory_lock_and_an_old_releases_file_lock_exclude_each_other() {
        let temp = tempfile::tempdir().unwrap();
        let file = fs::File::create(temp.path().join(LOCK)).unwrap();
        let theirs = || flock(&file, FlockOperation::NonBlockingLockExclusive);
        let held = lock_without_waiting(temp.path()).unwrap();
        assert_eq!(theirs(), Err(Errno::WOULDBLOCK));
        drop(held);
        theirs().unwrap();
        assert!(matches!(OsFs.claim(temp.path(), DirectoryLockMode::Look), Err(LockError::Held { .. })));
    }

    /// A killed process releases its locks after its memory.
    #[test]
    fn a_lock_claim_waits_for_a_holder_that_is_exiting() {
        let temp = tempfile::tempdir().unwrap();
        let held = lock_without_waiting(temp.path()).unwrap();
        assert!(matches!(lock_without_waiting(temp.path()), Err(LockError::Held { .. })));
        std::thread::scope(|scope| {
            scope.spawn(move || {
                std::thread::sleep(IN_PROCESS_HOLDER_STOP_GRACE + 10 * LOCK_POLL_INTERVAL);
                drop(held);
            });
            PinnedDirFs::new(temp.path())
                .lock_timeout(Duration::MAX)
                .claim(temp.path(), DirectoryLockMode::Write)
                .unwrap();
        });
    }

    /// A runtime cannot end while one of its blocking threads waits.
    #[test]
    fn the_wait_for_a_lock_ends_when_its_caller_cancels() {
        let temp = tempfile::tempdir().unwrap();
        let _held = lock_without_waiting(temp.path()).unwrap();
        let dir = PinnedDirFs::new(temp.path()).lock_timeout(Duration::MAX);
        dir.refuse_local_lockers_while(|| false);
        assert!(matches!(dir.claim(temp.path(), DirectoryLockMode::Write), Err(LockError::Held { .. })));
    }

    #[test]
    fn a_lock_holder_with_the_same_pid_in_another_container_is_not_taken_for_this_process() {
        let temp = tempfile::tempdir().unwrap();
        drop(lock_without_waiting(temp.path()).unwrap());
        let theirs = fs::File::open(temp.path()).unwrap();
        flock(&theirs, FlockOperation::LockExclusive).unwrap();
        assert!(matches!(lock_without_waiting(temp.path()), Err(LockError::Held { pid: None })));
    }

    #[test]
    fn only_a_lock_file_of_raftmap_gets_the_process_id() {
        let is_written = |content: &str, has_log: bool| {
            let temp = tempfile::tempdir().unwrap();
            fs::write(temp.path().join(LOCK), content).unwrap();
            if has_log {
                fs::write(temp.path().join(node_file::NODE_FILE_NAME), "").unwrap();
            }
            drop(lock_without_waiting(temp.path()).unwrap());
            fs::read_to_string(temp.path().join(LOCK)).unwrap() != content
        };
        assert!(is_written(&lock_file::encode_lock_holder(0), false) && is_written("17\n", true));
        assert!(!is_written("17\n", false) && !is_written("", true) && !is_written("held by cron\n", true));
    }

    #[test]
    fn a_lock_file_in_a_missing_directory_is_an_io_error() {
        let temp = tempfile::tempdir().unwrap();
        let refused = lock_file_at(&temp.path().join("missing").join(LOCK));
        assert!(matches!(refused, Err(LockError::Io(error)) if error.kind() == io::ErrorKind::NotFound));
    }

    #[test]
    fn the_process_id_in_the_lock_file_is_reported_for_a_writer_but_not_for_a_reader() {
        let other = std::process::id() + 1;
        for (operation, expected) in
            [(FlockOperation::LockExclusive, Some(other)), (FlockOperation::LockShared, None)]
        {
            let temp = tempfile::tempdir().unwrap();
            fs::write(temp.path().join(LOCK), lock_file::encode_lock_holder(other)).unwrap();
            let theirs = fs::File::open(temp.path()).unwrap();
            flock(&theirs, operation).unwrap();
            let refused = lock_without_waiting(temp.path());
            assert!(matches!(refused, Err(LockError::Held { pid }) if pid == expected), "{refused:?}");
        }
    }

    /// Locks `path` through a descriptor with these flags, and tries to write the process id.
    fn lock_file_opened_with(path: &Path, flags: OFlags) -> Result<PidFile, LockError> {
        let base = &BaseDir::CURRENT;
        let request = &LockRequest::new(DirectoryLockMode::Write, Some(Duration::ZERO));
        let lock = FileLock::new(base.open_with(path, flags, Mode::empty()).unwrap());
        let file = PidFile { lock, takes_pid: true };
        let inode = &path.metadata().unwrap();
        LockAcquirer { base, named: path, dir: path, inode, request }.lock_and_write_pid(&file, None)?;
        Ok(file)
    }

    #[test]
    fn a_lock_holds_although_the_process_id_cannot_be_written() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let _held = lock_file_opened_with(file.path(), OFlags::RDONLY).unwrap();
        assert_eq!(flock(file.as_file(), FlockOperation::NonBlockingLockShared), Err(Errno::WOULDBLOCK));
        assert!(fs::read(file.path()).unwrap().is_empty());
    }

    #[cfg(target_os = "linux")]
    #[test]
    fn a_file_that_cannot_be_locked_is_an_io_error_instead_of_a_held_lock() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let refused = lock_file_opened_with(file.path(), OFlags::PATH);
        assert!(
            matches!(refused, Err(LockError::Io(error)) if Errno::from_io_error(&error) == Some(Errno::BADF))
        );
    }
}
