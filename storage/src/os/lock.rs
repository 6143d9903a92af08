//! The data directory's lock: `flock` on the directory itself and on the file `LOCK` in it.
//!
//! `LOCK` can be deleted as "stale" and recreated while it is held, but the directory cannot be replaced without its contents.
//! Locking the file as well gives mutual exclusion with programs that lock only the file.

use std::fs;
use std::io;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use rustix::fs::{FlockOperation, Mode, OFlags, flock};
use rustix::io::Errno;

use super::ParentOnly;
use super::base::{self, BaseDir};
use super::holders::{self, LocalLockState, LockHolderRegistration, Stays};
use super::shared::HostLock;
use crate::fs::{DirectoryLockMode, LOCK, LockError};
use crate::lock_file::{self, LockFileContent};
use crate::node_file;

/// How long a start waits for the lock. A killed process releases its locks after its memory, which takes a second at 4 GiB. This
/// crate's tests hold the lock on purpose, so they use a shorter timeout.
const LOCK_TIMEOUT: Duration = if cfg!(test) { Duration::from_secs(2) } else { Duration::from_secs(10) };
/// How long a read-only command waits for the lock. It is short because the user can repeat the command.
const INSPECTION_LOCK_TIMEOUT: Duration = Duration::from_millis(250);
/// How long a holder in this process has to begin its stop, which another thread or task may just have been told to do.
const IN_PROCESS_HOLDER_STOP_GRACE: Duration = Duration::from_millis(100);
const LOCK_POLL_INTERVAL: Duration = Duration::from_millis(10);

/// The lock on a directory. The OS releases it when the process exits, however it exits.
#[derive(Debug)]
pub struct OsLock {
    /// Released before the directory, so that the next holder of that finds this one free.
    _file: Option<FlockGuard>,
    _directory: Option<FlockGuard>,
    _listed: Option<LockHolderRegistration>,
    _host: Option<Arc<HostLock>>,
}

impl OsLock {
    /// Keeps the locks of a shared map's host.
    pub(super) fn of_host(lock: Arc<HostLock>) -> Self {
        Self { _file: None, _directory: None, _listed: None, _host: Some(lock) }
    }
}

#[derive(Debug)]
struct FlockGuard {
    file: ParentOnly<fs::File>,
    /// The process that took the lock.
    pid: u32,
}

/// A child process shares the open file from its fork until its exec or exit. So a close alone may not release the lock, and an
/// unlock in the child would release the parent's.
impl Drop for FlockGuard {
    fn drop(&mut self) {
        if self.pid == std::process::id() {
            let _ends_with_the_close = flock(&self.file, FlockOperation::Unlock);
        }
    }
}

/// How a lock is to be taken.
pub(super) struct LockRequest {
    /// Whether `LOCK` is created and written.
    writes: bool,
    operation: FlockOperation,
    began: Instant,
    timeout: Duration,
    /// Whether the lock is still wanted. The wait ends when it is not.
    pub(super) stays: Option<Stays>,
}

impl LockRequest {
    /// `timeout` replaces the usual wait of a writer.
    pub(super) fn new(claim: DirectoryLockMode, timeout: Option<Duration>) -> Self {
        let (writes, timeout) = match claim {
            DirectoryLockMode::Write => (true, timeout.unwrap_or(LOCK_TIMEOUT)),
            DirectoryLockMode::Look => (false, INSPECTION_LOCK_TIMEOUT),
        };
        let operation = FlockOperation::NonBlockingLockExclusive;
        Self { writes, operation, began: Instant::now(), timeout, stays: None }
    }

    /// Beside other readers, and without a write.
    pub(super) fn shared(self) -> Self {
        Self { writes: false, operation: FlockOperation::NonBlockingLockShared, ..self }
    }
}

/// Locks the directory, then the `LOCK` file in it. The directory is `dir` below `base`, and `named` in messages.
pub(super) fn lock_directory(
    base: &BaseDir,
    named: &Path,
    dir: &Path,
    request: LockRequest,
) -> Result<OsLock, LockError> {
    // Lock the directory before touching LOCK: a new LOCK file must not hide the current holder's process id.
    let directory = base.open_dir(dir).map_err(LockError::Io)?;
    let inode = directory.metadata().map_err(LockError::Io)?;
    let wait =
        DirectoryLockAcquirer { base, named, lock_file: &dir.join(LOCK), inode: &inode, request: &request };
    let directory = match wait.lock(directory, None) {
        Err(LockError::Io(error)) => {
            tracing::warn!(dir = %named.display(), %error, "this file system does not lock directories: LOCK alone guards it");
            None
        }
        locked => Some(locked?),
    };
    let opened = PidFile::open(base, wait.lock_file, request.writes).map_err(LockError::Io)?;
    let file = opened.map(|opened| wait.lock_and_write_pid(opened, directory.as_ref())).transpose()?;
    Ok(OsLock {
        _file: file,
        _directory: directory,
        _listed: Some(LockHolderRegistration::new(&inode, request.stays)),
        _host: None,
    })
}

/// Locks only a lock file.
pub(super) fn lock_file_at(path: &Path) -> Result<OsLock, LockError> {
    let base = &BaseDir::CURRENT;
    let request = &LockRequest::new(DirectoryLockMode::Write, Some(INSPECTION_LOCK_TIMEOUT));
    let opened = PidFile::open_or_create(base, path).map_err(LockError::Io)?;
    let inode = opened.file.metadata().map_err(LockError::Io)?;
    let file = DirectoryLockAcquirer {
        base,
        named: base::parent_directory(path),
        lock_file: path,
        inode: &inode,
        request,
    }
    .lock_and_write_pid(opened, None)?;
    Ok(OsLock {
        _file: Some(file),
        _directory: None,
        _listed: Some(LockHolderRegistration::new(&inode, None)),
        _host: None,
    })
}

pub(super) struct PidFile {
    pub(super) file: ParentOnly<fs::File>,
    /// The file is certainly raftmap's, and open for writing. Any other is locked, and not written.
    pub(super) takes_pid: bool,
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
        Ok(Self { file: base.open(path, false)?.0, takes_pid: false })
    }

    pub(super) fn open_or_create(base: &BaseDir, path: &Path) -> io::Result<Self> {
        let create = OFlags::RDWR | OFlags::CREATE | OFlags::EXCL;
        match base.open_with(path, create, Mode::from_raw_mode(0o666)) {
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {}
            created => return Ok(Self { file: created?, takes_pid: true }),
        }
        let file = match base.open_with(path, OFlags::RDWR | OFlags::NOFOLLOW, Mode::empty()) {
            Err(error) if Errno::from_io_error(&error) == Some(Errno::LOOP) => {
                return Self::read_only(base, path);
            }
            file => file?,
        };
        let takes_pid = match read_lock_content(&file) {
            LockFileContent::Padded(_) => true,
            LockFileContent::Plain(_) => {
                base.open(&base::parent_directory(path).join(node_file::NODE_FILE_NAME), false).is_ok()
            }
            LockFileContent::Blank | LockFileContent::Other => false,
        };
        Ok(Self { file, takes_pid })
    }
}

struct DirectoryLockAcquirer<'a> {
    base: &'a BaseDir,
    named: &'a Path,
    lock_file: &'a Path,
    /// By which holders in this process are listed.
    inode: &'a fs::Metadata,
    request: &'a LockRequest,
}

impl DirectoryLockAcquirer<'_> {
    /// flock belongs to the open file, not to the process, so a second open in this process is refused like any other.
    ///
    /// `directory` is released during each pause: the guests of a shared map hold `LOCK`, and one of them needs it to take over.
    fn lock(
        &self,
        file: ParentOnly<fs::File>,
        directory: Option<&FlockGuard>,
    ) -> Result<FlockGuard, LockError> {
        let LockRequest { operation, began, timeout, .. } = *self.request;
        let lock_directory =
            |operation| directory.map_or(Ok(()), |directory| flock(&directory.file, operation));
        let mut has_logged = false;
        while let Err(error) = lock_directory(operation).and_then(|()| flock(&file, operation)) {
            let _ends_with_the_close = lock_directory(FlockOperation::Unlock);
            if error != Errno::WOULDBLOCK && error != Errno::INTR {
                return Err(LockError::Io(error.into()));
            }
            let hold = holders::local_lock_state(self.inode);
            let timeout = if hold == LocalLockState::Stays {
                timeout.min(IN_PROCESS_HOLDER_STOP_GRACE)
            } else {
                timeout
            };
            let left = timeout.saturating_sub(began.elapsed());
            if left.is_zero() || self.request.stays.as_ref().is_some_and(|stays| !stays()) {
                let pid = if hold == LocalLockState::No {
                    self.other_holder_pid(file)
                } else {
                    Some(std::process::id())
                };
                return Err(LockError::Held { pid });
            }
            if hold == LocalLockState::No && !std::mem::replace(&mut has_logged, true) {
                let pid = read_holder_pid(self.base, self.lock_file);
                tracing::info!(dir = %self.named.display(), pid, "the directory is in use; waiting up to {left:.0?} for its holder to exit");
            }
            std::thread::sleep(LOCK_POLL_INTERVAL.min(left));
        }
        Ok(FlockGuard { file, pid: std::process::id() })
    }

    /// The id in the lock file, unless it would mislead: readers do not write theirs, and this process's own id stands for a
    /// process in another PID namespace.
    fn other_holder_pid(&self, file: ParentOnly<fs::File>) -> Option<u32> {
        if flock(&file, FlockOperation::NonBlockingLockShared).is_ok() {
            drop(FlockGuard { file, pid: std::process::id() });
            return None;
        }
        read_holder_pid(self.base, self.lock_file).filter(|pid| *pid != std::process::id())
    }

    /// Also writes the process id, for information only: on a full disk the lock holds without it.
    fn lock_and_write_pid(
        &self,
        opened: PidFile,
        directory: Option<&FlockGuard>,
    ) -> Result<FlockGuard, LockError> {
        let locked = self.lock(opened.file, directory)?;
        if opened.takes_pid
            && let Err(error) = write_pid(&locked.file)
        {
            tracing::warn!(dir = %self.named.display(), %error, "cannot write the process id into the lock file");
        }
        Ok(locked)
    }
}

pub(super) fn write_pid(lock_file: &fs::File) -> io::Result<()> {
    lock_file.write_all_at(lock_file::encode_lock_holder(std::process::id()).as_bytes(), 0)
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

fn read_holder_pid(base: &BaseDir, path: &Path) -> Option<u32> {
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

    /// Simulates a fork: other descriptors of the same open files.
    fn forked(lock: &OsLock) -> Vec<FlockGuard> {
        let inherit =
            |locked: &FlockGuard| FlockGuard { file: locked.file.try_clone().unwrap(), pid: locked.pid + 1 };
        lock._file.iter().chain(&lock._directory).map(inherit).collect()
    }

    #[test]
    fn a_forked_child_does_not_keep_the_lock() {
        let temp = tempfile::tempdir().unwrap();
        let _child = forked(&lock_without_waiting(temp.path()).unwrap());
        lock_without_waiting(temp.path()).unwrap();
    }

    #[test]
    fn a_forked_child_does_not_release_the_lock() {
        let temp = tempfile::tempdir().unwrap();
        let parent = lock_without_waiting(temp.path()).unwrap();
        drop(forked(&parent));
        assert!(matches!(lock_without_waiting(temp.path()), Err(LockError::Held { .. })));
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
    fn lock_file_opened_with(path: &Path, flags: OFlags) -> Result<FlockGuard, LockError> {
        let base = &BaseDir::CURRENT;
        let request = &LockRequest::new(DirectoryLockMode::Write, Some(Duration::ZERO));
        let file = base.open_with(path, flags, Mode::empty()).unwrap();
        let inode = &path.metadata().unwrap();
        DirectoryLockAcquirer { base, named: path, lock_file: path, inode, request }
            .lock_and_write_pid(PidFile { file, takes_pid: true }, None)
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
