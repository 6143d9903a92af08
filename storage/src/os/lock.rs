//! The locks of a data directory. They ensure that its log has a single writer, by whatever path processes reach the
//! directory.
//!
//! This file takes the locks for every process that does not share the directory: see [`lock_directory`]. The overview
//! below also covers the processes that do share it, whose code is in [`shared`](super::shared).
//!
//! # Terms
//!
//! - A *shared map* is open in several processes at once. One process, the *host*, runs the map and writes its files.
//!   The others are *guests*, which send their requests to the host over a Unix socket. The host accepts a guest with a
//!   *welcome*. When the host exits, a guest takes over.
//! - An *unshared writer* is any other process that writes the directory, such as a member of a cluster.
//! - *Another path* is a way to the same files through a different directory inode: a copy made of hard links, or a
//!   second mount of the volume.
//! - A *guest that may write* can own *leases*, by which it holds locks in the map.
//! - To *knock* is to ask a host, over its socket, to give the directory up.
//!
//! # Who holds which lock
//!
//! There are three locks: on the directory itself, and on its files `RAFTMAP-HOST` and `LOCK`. Each is an `flock`,
//! which the system releases when the process ends. A process tries the locks without blocking, from left to right in
//! this table. If one is unavailable, the process releases the others, pauses, and tries again.
//!
//! | holder | duration | directory | `RAFTMAP-HOST` | `LOCK` |
//! |---|---|---|---|---|
//! | an unshared writer | from open to close | exclusive | | exclusive |
//! | a [host](super::shared) | from before recovery until its node has stopped | exclusive | exclusive | see below |
//! | a guest that may write | from its first welcome to its close, also between hosts | | | shared |
//! | a restore, or a check of the files | while it reads | exclusive | | exclusive |
//! | a guest that only reads, or a [read-only open](super::unlocked) | | | | |
//! | a host that finds no space for `RAFTMAP-HOST` | as a host | exclusive | | shared |
//!
//! A host that is alone at its start holds `LOCK` exclusively until it welcomes a guest that may write. Otherwise a
//! host shares `LOCK` with its guests.
//!
//! # Why there are three
//!
//! Each lock closes a gap that the others leave:
//!
//! - **`LOCK`** keeps an unshared writer apart from all other processes, even while a shared map is between two hosts.
//!   It also tells a new host whether any process remains that may hold a lease.
//! - **`RAFTMAP-HOST`** keeps two hosts apart. The directory's lock alone cannot do that: a copy made of hard links has
//!   a different directory, and FUSE and NFS pass only the locks of regular files on to other mounts.
//! - **The directory** keeps a second writer out after somebody has deleted a lock file, believing it stale. It also
//!   keeps out a host without `RAFTMAP-HOST`.
//!
//! One gap remains. A host without `RAFTMAP-HOST` that comes by another path meets only `LOCK`, so it can start beside a
//! host that holds `LOCK` shared.
//!
//! Two more checks protect the log where locks cannot. Unless the locks are known to reach every mount of the
//! volume, a writer also takes a [token](super::tenure). And if a copy of the directory shares the log's files but not
//! the lock files, [recovery](crate::recover) gives the copy its own files before writing to it.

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
use super::tenure::{Tenure, TenureGuard};
use super::{mounts, occupant, socket};
use crate::fs::{DirectoryLockMode, LOCK, LockError};
use crate::lock_file::{self, LockFileContent};
use crate::names::HOST_LOCK_FILE;
use crate::node_file;

/// How long a starting node waits for the locks. A killed process releases its locks only after its memory, which takes
/// a second at 4 GiB. This crate's tests hold the locks on purpose, so they use a shorter timeout.
const LOCK_TIMEOUT: Duration = if cfg!(test) { Duration::from_secs(2) } else { Duration::from_secs(10) };
/// How long a read-only command waits for the locks. The wait is short because the user can repeat the command.
const INSPECTION_LOCK_TIMEOUT: Duration = Duration::from_millis(250);
/// How long to wait for a holder in this process that reports that it is still running. Another thread or task may just
/// have been told to stop that holder.
const IN_PROCESS_HOLDER_STOP_GRACE: Duration = Duration::from_millis(100);
/// The shortest wait for a lock, even if the caller asks for none. A process that only checks who has the directory
/// open takes each lock for a moment, and that must not make an open fail.
pub const LOCK_WAIT_MIN: Duration = Duration::from_millis(20);
/// The pause between two attempts to take the locks.
const LOCK_POLL_INTERVAL: Duration = Duration::from_millis(10);
/// How often a waiting program [knocks](socket::knock), which asks a host to release the directory.
const KNOCK_INTERVAL: Duration = Duration::from_millis(200);

/// The held locks of a directory. They are released when the value is dropped, or when the process exits in any way.
#[derive(Debug)]
pub struct OsLock {
    /// The tenure of a writer or of a read-only open, which ends before its locks.
    tenure: Option<TenureGuard>,
    /// The lock file. It is released before the directory, so that the next holder of the directory
    /// finds the file free.
    _file: Option<FileLock>,
    /// The directory itself. `None` if its file system cannot lock directories, or if only a file was locked.
    _directory: Option<FileLock>,
    /// The entry in this process's list of lock holders.
    _listed: Option<LockHolderRegistration>,
    /// The locks of a shared map's host, which take the place of the other fields.
    host: Option<Arc<HostLock>>,
    /// The locks that the process has taken ahead of its node, which also take the place of the other fields.
    taken_ahead: Option<Arc<OsLock>>,
}

impl OsLock {
    /// No locks at all, as a reader holds them that must not delay any writer.
    pub(super) const NONE: Self =
        Self { tenure: None, _file: None, _directory: None, _listed: None, host: None, taken_ahead: None };

    /// Returns a value that keeps the locks of a shared map's host held.
    pub(super) fn of_host(lock: Arc<HostLock>) -> Self {
        Self { host: Some(lock), ..Self::NONE }
    }

    /// Returns a value that keeps only the `tenure` of a read-only open.
    pub(super) fn of_reader(tenure: TenureGuard) -> Self {
        Self { tenure: Some(tenure), ..Self::NONE }
    }

    /// Returns a value that keeps `lock` held.
    pub(super) fn sharing(lock: Arc<Self>) -> Self {
        Self { taken_ahead: Some(lock), ..Self::NONE }
    }

    /// Returns the tenure of a writer or of a read-only open, or `None` for any other reader.
    pub(super) fn tenure(&self) -> Option<&Tenure> {
        match (&self.host, &self.taken_ahead) {
            (Some(host), _) => Some(host.tenure.tenure()),
            (None, Some(lock)) => lock.tenure(),
            (None, None) => self.tenure.as_ref().map(TenureGuard::tenure),
        }
    }
}

/// How to take the locks of a directory, and how long to wait for them.
pub(super) struct LockRequest {
    /// Whether the caller is a writer, which creates `LOCK` and records its process id there.
    writes: bool,
    /// Whether to knock while waiting. A `raftmap` command that hosts the map only for its own work gives way to a
    /// program that knocks.
    knocks: bool,
    /// Whether the wait for a process that holds the locks may take `timeout`. Otherwise only the wait for a writer whom
    /// the locks do not reach may.
    awaits_holder: bool,
    /// The time from which `timeout` counts.
    began: Instant,
    timeout: Duration,
    /// A callback that returns whether the caller is still running. It is asked in two phases:
    ///
    /// 1. While the caller waits for the locks, this request asks. `false` means that the caller has given up, and ends
    ///    the wait.
    /// 2. While the caller holds the locks, other requests in this process ask. They see `true` as
    ///    `LocalLockState::Stays`, and then wait only briefly, because the locks are not about to be released.
    pub(super) stays: Option<Stays>,
}

impl LockRequest {
    /// Creates a request for exclusive locks. `claim` is the purpose, to write or only to look, and decides the
    /// timeout. If `timeout` is given, it replaces a writer's default wait.
    pub(super) fn new(claim: DirectoryLockMode, timeout: Option<Duration>) -> Self {
        let (writes, timeout) = match claim {
            DirectoryLockMode::Write => (true, timeout.unwrap_or(LOCK_TIMEOUT).max(LOCK_WAIT_MIN)),
            DirectoryLockMode::Look => (false, INSPECTION_LOCK_TIMEOUT),
        };

        Self { writes, knocks: writes, awaits_holder: true, began: Instant::now(), timeout, stays: None }
    }

    /// Sleeps until the next attempt, and returns `true`. Returns `false` at once if the timeout has passed.
    pub(super) fn pause(&self) -> bool {
        let left = self.timeout.saturating_sub(self.began.elapsed());
        std::thread::sleep(LOCK_POLL_INTERVAL.min(left));
        !left.is_zero()
    }

    pub(super) fn is_overdue(&self) -> bool {
        self.began.elapsed() >= self.timeout
    }

    /// Returns whether the caller has given up.
    pub(super) fn is_cancelled(&self) -> bool {
        self.stays.as_ref().is_some_and(|is_still_wanted| !is_still_wanted())
    }

    /// Converts the request into one that leaves the directory to a process that holds its locks.
    pub(super) fn unless_held(self) -> Self {
        Self { knocks: false, awaits_holder: false, ..self }
    }

    /// Returns how long the request may wait for a process that holds the locks.
    fn holder_timeout(&self) -> Duration {
        if self.awaits_holder { self.timeout } else { LOCK_WAIT_MIN }
    }

    /// Returns how much longer to wait, which is zero if the caller has cancelled. `local_holder` is the state of any
    /// holder in this process.
    pub(super) fn time_left(&self, local_holder: LocalLockState) -> Duration {
        if self.is_cancelled() {
            return Duration::ZERO;
        }

        // A holder in this process that keeps running will not release the locks, so a long wait is pointless.
        let timeout = match local_holder {
            LocalLockState::Stays => IN_PROCESS_HOLDER_STOP_GRACE.min(self.holder_timeout()),
            LocalLockState::MayRelease | LocalLockState::NotHeld => self.holder_timeout(),
        };
        timeout.saturating_sub(self.began.elapsed())
    }
}

/// Locks a directory, and then the `LOCK` file in it.
///
/// `base` is the directory from which paths are resolved, and `dir` is the path from there. `shown` names the same
/// directory in messages.
pub(super) fn lock_directory(
    base: &BaseDir,
    shown: &Path,
    dir: &Path,
    request: LockRequest,
) -> Result<OsLock, LockError> {
    let directory = base.open_dir(dir).map(FileLock::new).map_err(LockError::Io)?;
    let metadata = directory.file().metadata().map_err(LockError::Io)?;
    let acquirer = LockAcquirer { base, shown, dir, metadata: &metadata, request: &request };

    // Lock the directory before touching LOCK: a new LOCK file must not hide the current holder's process id.
    // An I/O error means that this file system cannot lock a directory, which is tolerated.
    let directory = match acquirer.wait_for(&[&directory]) {
        Ok(()) => Some(directory),
        Err(LockError::Io(error)) => {
            tracing::warn!(
                dir = %shown.display(),
                %error,
                "this file system does not lock directories: LOCK alone guards it"
            );
            None
        }
        Err(held) => return Err(held),
    };

    // A writer creates `LOCK`. A reader that finds none relies on the directory's lock.
    //
    // The second wait covers the directory again. If `LOCK` is busy, the wait releases the directory between its
    // attempts (see `try_lock_all`), and so must take both locks anew.
    let file = PidFile::open(base, &dir.join(LOCK), request.writes).map_err(LockError::Io)?;
    if let Some(file) = &file {
        acquirer.lock(file, directory.as_ref())?;
    }

    // Look for a writer whom the locks do not reach.
    let tenure = match &file {
        Some(file) if request.writes => {
            let tenure =
                TenureGuard::begin(base, dir, mounts::are_locks_trusted(file.lock.file()), &request)?;
            file.write_pid(shown);
            Some(tenure)
        }
        Some(_) | None => {
            drop(TenureGuard::begin_reading(base, dir, &request)?);
            None
        }
    };

    Ok(OsLock {
        tenure,
        _file: file.map(|file| file.lock),
        _directory: directory,
        _listed: Some(LockHolderRegistration::new(&metadata, request.stays)),
        ..OsLock::NONE
    })
}

/// Locks the file at `path` exclusively, creating it if necessary. The file's directory is not locked.
pub(super) fn lock_file_at(path: &Path) -> Result<OsLock, LockError> {
    let base = &BaseDir::CURRENT;
    let dir = base::parent_directory(path);
    let request = &LockRequest::new(DirectoryLockMode::Write, Some(INSPECTION_LOCK_TIMEOUT));

    let file = PidFile::open_or_create(base, path).map_err(LockError::Io)?;
    let metadata = &file.lock.file().metadata().map_err(LockError::Io)?;
    let acquirer = LockAcquirer { base, shown: dir, dir, metadata, request };
    acquirer.lock(&file, None).map_err(|error| match error {
        // The file need not be named `LOCK`, so read the holder's id from this file. Every holder records its id.
        LockError::Held { pid } => LockError::Held { pid: read_holder_pid(base, path).or(pid) },
        LockError::Io(error) => LockError::Io(error),
    })?;
    file.write_pid(dir);

    Ok(OsLock {
        _file: Some(file.lock),
        _listed: Some(LockHolderRegistration::new(metadata, None)),
        ..OsLock::NONE
    })
}

/// A lock file, in which its holder records its process id.
#[derive(Debug)]
pub(super) struct PidFile {
    pub(super) lock: FileLock,
    /// Whether the process id may be written: the file is certainly raftmap's, and is open for writing. A file that may
    /// belong to another program is locked, but never written.
    takes_pid: bool,
}

impl PidFile {
    /// Opens the lock file for a writer if `writes` is set, and otherwise for a reader. Returns `None` if a reader
    /// finds no file.
    fn open(base: &BaseDir, path: &Path, writes: bool) -> io::Result<Option<Self>> {
        if writes {
            return Self::open_or_create(base, path).map(Some);
        }

        match Self::read_only(base, path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            opened => opened.map(Some),
        }
    }

    /// Opens an existing lock file that will be locked but not written.
    fn read_only(base: &BaseDir, path: &Path) -> io::Result<Self> {
        Ok(Self { lock: FileLock::open_existing(base, path)?, takes_pid: false })
    }

    /// Opens the lock file for a writer, creating it if necessary. The file is not locked yet.
    pub(super) fn open_or_create(base: &BaseDir, path: &Path) -> io::Result<Self> {
        let open = |flags, mode| base.open_with(path, OFlags::RDWR | flags, mode).map(FileLock::new);

        // A file that this call creates is certainly raftmap's.
        match open(OFlags::CREATE | OFlags::EXCL, Mode::from_raw_mode(0o666)) {
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {}
            created => return Ok(Self { lock: created?, takes_pid: true }),
        }

        // Never write through a symbolic link, which could lead to any file.
        let lock = match open(OFlags::NOFOLLOW, Mode::empty()) {
            Err(error) if Errno::from_io_error(&error) == Some(Errno::LOOP) => {
                return Self::read_only(base, path);
            }
            lock => lock?,
        };

        let takes_pid = Self::is_raftmap_file(base, path, lock.file());
        Ok(Self { lock, takes_pid })
    }

    /// Returns whether the existing lock file at `path`, opened as `file`, is certainly raftmap's. The user may have
    /// named another program's directory by mistake.
    fn is_raftmap_file(base: &BaseDir, path: &Path, file: &fs::File) -> bool {
        match read_lock_content(file) {
            LockFileContent::Padded(_) => true,
            // Early releases wrote a bare id, as many programs do. A `NODE` file beside it shows a data directory.
            LockFileContent::Plain(_) => {
                let node_path = base::parent_directory(path).join(node_file::NODE_FILE_NAME);
                base.open(&node_path, false).is_ok()
            }
            // Other programs have an empty `LOCK` too, but no other program has a `RAFTMAP-HOST`.
            LockFileContent::Blank => path.ends_with(HOST_LOCK_FILE),
            LockFileContent::Other => false,
        }
    }

    /// Records this process's id, if the file is raftmap's. The id is for information only, so a failure, as on a full
    /// disk, is merely logged.
    pub(super) fn write_pid(&self, dir: &Path) {
        let content = lock_file::encode_lock_holder(std::process::id());
        if self.takes_pid
            && let Err(error) = self.lock.file().write_all_at(content.as_bytes(), 0)
        {
            tracing::warn!(
                dir = %dir.display(),
                %error,
                "cannot write the process id into the lock file"
            );
        }
    }
}

/// The context of one wait for the locks of a directory.
struct LockAcquirer<'a> {
    base: &'a BaseDir,
    /// The directory's path as shown in messages.
    shown: &'a Path,
    /// The directory's path relative to `base`.
    dir: &'a Path,
    /// The metadata of the locked directory or file, by whose inode holders in this process are looked up.
    metadata: &'a fs::Metadata,
    request: &'a LockRequest,
}

impl LockAcquirer<'_> {
    /// Waits until both `directory` and `file` are locked.
    fn lock(&self, file: &PidFile, directory: Option<&FileLock>) -> Result<(), LockError> {
        match directory {
            Some(directory) => self.wait_for(&[directory, &file.lock]),
            None => self.wait_for(&[&file.lock]),
        }
    }

    /// Waits until this process holds all of `locks`. Fails with [`LockError::Held`] if the time runs out first.
    fn wait_for(&self, locks: &[&FileLock]) -> Result<(), LockError> {
        let mut has_logged = false;
        let mut knock_at = Instant::now();

        while !Self::try_lock_all(locks).map_err(LockError::Io)? {
            // How long a wait is worthwhile depends on whether the holder is in this process.
            let local_holder = holders::local_lock_state(self.metadata);
            let is_held_elsewhere = local_holder == LocalLockState::NotHeld;
            let left = self.request.time_left(local_holder);
            if left.is_zero() {
                let pid = if is_held_elsewhere { self.other_writer_pid() } else { Some(std::process::id()) };
                return Err(LockError::Held { pid });
            }

            if self.request.knocks && Instant::now() >= knock_at {
                socket::knock(self.base, self.shown, self.dir);
                knock_at = Instant::now() + KNOCK_INTERVAL;
            }

            // Explain the delay once, unless the caller has asked not to wait.
            if is_held_elsewhere && !has_logged && self.request.holder_timeout() > LOCK_WAIT_MIN {
                has_logged = true;
                let pid = self.other_writer_pid();
                tracing::info!(
                    dir = %self.shown.display(),
                    pid,
                    "the directory is in use; waiting up to {left:.0?} for its holder to exit"
                );
            }

            self.request.pause();
        }
        Ok(())
    }

    /// Takes all of `locks` or none, and returns whether they were taken.
    ///
    /// Keeping the directory while waiting for `LOCK` would stall a shared map: its guests hold `LOCK`, and one of them
    /// needs the directory to take over as host.
    fn try_lock_all(locks: &[&FileLock]) -> io::Result<bool> {
        for lock in locks {
            let is_locked = lock.try_lock(LockMode::Exclusive)?;
            if !is_locked {
                unlock_all(locks);
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Returns the id of the other process that writes to the directory, if it is known.
    fn other_writer_pid(&self) -> Option<u32> {
        occupant::writer_pid(self.base, self.dir)
    }
}

/// Releases whichever of `locks` are held.
fn unlock_all(locks: &[&FileLock]) {
    for lock in locks {
        lock.unlock();
    }
}

/// Returns the id of the process that last locked `dir` for writing, according to the lock file. That process may have
/// exited, or have another id in this PID namespace, so use the result only for diagnostics and tests.
pub fn lock_holder(dir: &Path) -> Option<u32> {
    read_holder_pid(&BaseDir::CURRENT, &dir.join(LOCK))
}

/// Returns whether a node of this process has `dir` open and is not stopping.
#[doc(hidden)]
pub fn is_dir_held_by_running_node_in_process(dir: &Path) -> bool {
    dir.metadata().is_ok_and(|metadata| holders::local_lock_state(&metadata) == LocalLockState::Stays)
}

/// Returns the process id in the lock file at `path`, or `None` if the file is unreadable or holds no id.
pub(super) fn read_holder_pid(base: &BaseDir, path: &Path) -> Option<u32> {
    let opened = FileLock::open_existing(base, path).ok()?;
    match read_lock_content(opened.file()) {
        LockFileContent::Padded(pid) | LockFileContent::Plain(pid) => Some(pid),
        LockFileContent::Blank | LockFileContent::Other => None,
    }
}

/// Reads and classifies a lock file. An unreadable file counts as another program's.
fn read_lock_content(file: &fs::File) -> LockFileContent {
    // The extra byte reveals a file that is too long to be raftmap's.
    let mut bytes = [0; lock_file::LOCK_FILE_LEN + 1];
    match file.read_at(&mut bytes, 0) {
        Ok(length) => LockFileContent::of(&bytes[..length]),
        Err(_) => LockFileContent::Other,
    }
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

    /// Early releases lock only the lock file, and one may still be running on the directory.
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

    #[cfg(target_os = "linux")]
    #[test]
    fn a_named_pipe_in_place_of_the_lock_file_names_no_holder() {
        use rustix::fs::{CWD, FileType, mknodat};

        let temp = tempfile::tempdir().unwrap();
        mknodat(CWD, temp.path().join(LOCK), FileType::Fifo, Mode::RUSR | Mode::WUSR, 0).unwrap();
        assert_eq!(lock_holder(temp.path()), None);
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
        let metadata = &path.metadata().unwrap();
        LockAcquirer { base, shown: path, dir: path, metadata, request }.lock(&file, None)?;
        file.write_pid(path);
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
