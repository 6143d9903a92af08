//! The file system on which a node runs: the operating system's, with the data directory *pinned*, that is, held open
//! by a descriptor.
//!
//! A node runs for a long time, during which its directory may be renamed or the current directory may change. If the
//! node resolved paths anew, it could write into a directory that it has not locked. [`PinnedDirFs`] therefore resolves
//! every path inside the data directory relative to the descriptor. For example, with `/data/map` pinned, opening
//! `/data/map/NODE` calls `openat(descriptor, "NODE")`. Paths outside the directory are resolved as usual.
//!
//! Four options change the behaviour further:
//!
//! - A read-only directory has an *overlay*, which keeps all writes in memory ([`WriteOverlay`]).
//! - [`Locking`] determines how a *claim*, a call of [`Fs::claim`], locks the directory.
//! - An [`Interruption`] is a switch that makes all later calls fail, and so cancels a long recovery.
//! - A quota makes the directory behave like a small disk.
//!
//! Once a writer has claimed the directory, each change and each sync checks the writer's [`Tenure`].
//!
//! Nearly every method of [`Fs`] has the same shape here. It translates its path with [`PinnedDirFs::resolve`], and
//! then calls the overlay if there is one, or else the [`BaseDir`], which makes the system call.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, OnceLock, PoisonError, Weak};
use std::time::Duration;

use bytes::Bytes;

use super::base::BaseDir;
use super::file_lock::{FileLock, LockMode, is_blocked};
use super::holders::Stays;
use super::interruption::Interruption;
use super::lock::{self, LockRequest};
use super::overlay::{OverlayFile, WriteOverlay};
use super::shared::HostLock;
use super::tenure::Tenure;
use super::unlocked::UnlockedReading;
use super::{OsFile, OsFs, OsLock, OsTemp, mounts};
use crate::fs::{DirectoryLockMode, File, Fs, LockError, MappedFile};
use crate::kind::PathKind;
use crate::node_file::NODE_FILE_NAME;
use crate::quota::QuotaFs;

/// The operating system's file system, like [`OsFs`], but with one directory held open.
///
/// The first call that finds the directory opens it. From then on, every path that begins with the directory's path
/// leads into that same directory, even if it is renamed or if a symbolic link or the current directory changes.
#[derive(Clone)]
pub struct PinnedDirFs {
    /// The path by which callers name the directory.
    path: Arc<Path>,
    /// The directory's descriptor, once a call has opened it. Clones share it.
    opened: Arc<OnceLock<BaseDir>>,
    /// How long a writer waits for the locks, or `None` for the default.
    lock_timeout: Option<Duration>,
    /// The changes that are kept in memory. `Some` only for a read-only directory.
    overlay: Option<Arc<WriteOverlay>>,
    /// The callback that reports whether the user of this file system is still running, and so *stays* in the
    /// directory. It is set by [`Self::refuse_local_lockers_while`], and shared by all clones.
    stays: Arc<Mutex<Option<Stays>>>,
    locking: Locking,
    /// The tenure of the latest claim that has one. Clones share it.
    tenure: Arc<Mutex<Option<Tenure>>>,
    /// The switch that cancels a recovery by making calls fail. `Some` only for the host of a shared map.
    interruption: Option<Interruption>,
    quota: Option<Arc<DirectoryQuota>>,
}

/// A limit on the size of the pinned directory.
#[derive(Debug)]
struct DirectoryQuota {
    fs: QuotaFs<PinnedDirFs>,
    dir: Arc<Path>,
}

/// How [`Fs::claim`] locks the directory.
#[derive(Clone)]
enum Locking {
    /// Take the directory's locks, and wait for any other holder to release them. This is the default.
    Wait,
    /// Reuse the locks that this process has already taken as the host of a shared map, which is the process that
    /// writes the files for all that have the map open.
    Host(Weak<HostLock>),
    /// Reuse the locks that [`PinnedDirFs::lock_ahead`] has taken.
    TakenAhead(Weak<OsLock>),
    /// Take no lock, but fail if a process writes to the directory.
    None {
        /// The state of the files, which shows such a writer.
        reading: Arc<UnlockedReading>,
        /// Whether a writer still matters after the log has been read.
        has_tenure: bool,
    },
}

/// A path, translated into the arguments for a system call.
struct ResolvedPath<'a> {
    /// The pinned directory, or the current directory for a path outside it.
    base: &'a BaseDir,
    /// The path relative to `base`.
    path: &'a Path,
    /// The overlay that must receive any change, if the path is inside a read-only directory.
    overlay: Option<&'a WriteOverlay>,
}

impl PinnedDirFs {
    /// Creates a file system that pins the directory at `path`, which need not exist yet.
    pub fn new(path: impl Into<PathBuf>) -> Self {
        let path: PathBuf = path.into();
        Self {
            path: Arc::from(path),
            opened: Arc::default(),
            lock_timeout: None,
            overlay: None,
            stays: Arc::default(),
            locking: Locking::Wait,
            tenure: Arc::default(),
            interruption: None,
            quota: None,
        }
    }

    /// Sets how long [`DirectoryLockMode::Write`] waits for another holder of the locks. The default is ten seconds.
    #[must_use]
    pub fn lock_timeout(self, timeout: Duration) -> Self {
        Self { lock_timeout: Some(timeout), ..self }
    }

    /// Limits the directory to `bytes`, as a [`QuotaFs`] around it would. That is another type, for which a whole node
    /// would be compiled again.
    #[doc(hidden)]
    #[must_use]
    pub fn quota(self, bytes: u64) -> Self {
        let quota = DirectoryQuota { fs: QuotaFs::new(self.clone(), bytes), dir: self.path.clone() };
        Self { quota: Some(Arc::new(quota)), ..self }
    }

    /// Makes the directory read-only. It is never created or changed: writes to it succeed, but stay in memory. A
    /// claim takes no lock, and its [`Tenure`] ends once a writer has opened the directory.
    #[must_use]
    pub fn read_only_with_memory_overlay(self) -> Self {
        let locking = Locking::None { reading: Arc::default(), has_tenure: true };
        Self { overlay: Some(Arc::default()), locking, ..self }
    }

    /// Registers a callback that reports whether the user of this file system is still running.
    ///
    /// While `stays` returns `true`, another attempt in this process to lock the directory fails without the usual
    /// wait. Once `stays` returns `false`, an attempt through this value stops waiting.
    #[doc(hidden)]
    pub fn refuse_local_lockers_while(&self, stays: impl Fn() -> bool + Send + Sync + 'static) {
        *self.stays.lock().unwrap_or_else(PoisonError::into_inner) = Some(Arc::new(stays));
    }

    /// Makes the file system read one moment of the directory, without locks and without a [`Tenure`]. A writer may start at
    /// any time.
    ///
    /// A recovery fails by itself if a writer starts before the whole log is read. After any other kind of reading, and
    /// after any error, the caller must check [`Self::was_overtaken`] before it trusts the result.
    #[doc(hidden)]
    #[must_use]
    pub fn unlocked(self) -> Self {
        // Without locks, a writer may unlink files at any time. An overlay must therefore keep those that were opened.
        let overlay = self.overlay.map(|_| Arc::new(WriteOverlay::keeping_opened_files()));
        Self { locking: Locking::None { reading: Arc::default(), has_tenure: false }, overlay, ..self }
    }

    /// Returns whether a writer has opened the directory since this [unlocked](Self::unlocked) reader claimed it.
    #[doc(hidden)]
    pub fn was_overtaken(&self) -> bool {
        match (&self.locking, self.base()) {
            (Locking::None { reading, .. }, Ok(base)) => reading.was_overtaken(base, Path::new(".")),
            _ => false,
        }
    }

    /// Takes a writer's locks on the existing directory, unless another process or handle holds them. Returns the locks,
    /// and a file system whose claims reuse them for as long as they are kept. Several nodes can thus run on the
    /// directory one after the other, and no other process comes between them.
    ///
    /// A call that finds the directory in use is cheap, and disturbs no holder.
    ///
    /// # Errors
    /// [`LockError::Held`] if the directory is in use.
    #[doc(hidden)]
    pub fn lock_ahead(&self) -> Result<(Arc<OsLock>, Self), LockError> {
        let base = self.base().map_err(LockError::Io)?;
        if self.has_writer() {
            return Err(LockError::Held { pid: None });
        }

        let mut request = LockRequest::new(DirectoryLockMode::Write, self.lock_timeout).unless_held();
        request.stays = self.stays_callback();
        let lock = Arc::new(lock::lock_directory(base, &self.path, Path::new("."), request)?);

        let locking = Locking::TakenAhead(Arc::downgrade(&lock));
        Ok((lock, Self { locking, tenure: Arc::default(), ..self.clone() }))
    }

    /// Returns whether a process or a handle holds a writer's locks on the directory.
    #[doc(hidden)]
    pub fn has_writer(&self) -> bool {
        self.base().is_ok_and(|base| is_blocked(base, Path::new("."), LockMode::Shared))
    }

    /// Announces that the caller will try again to run the directory's node, for as long as it keeps the result. The
    /// announcement is a shared lock on the file `NODE`, and excludes nobody. Returns `None` if that lock cannot be had.
    #[doc(hidden)]
    pub fn announce_retry(&self) -> Option<FileLock> {
        FileLock::announce(self.base().ok()?, Path::new(NODE_FILE_NAME))
    }

    /// Returns whether a process or a handle keeps the result of [`Self::announce_retry`].
    #[doc(hidden)]
    pub fn is_retry_announced(&self) -> bool {
        self.base().is_ok_and(|base| is_blocked(base, Path::new(NODE_FILE_NAME), LockMode::Exclusive))
    }

    /// Returns whether the host of a shared map has the directory.
    #[doc(hidden)]
    pub fn has_host(&self) -> bool {
        self.base().is_ok_and(|base| super::occupant::is_host_file_locked(base, Path::new(".")))
    }

    /// Makes the file system reuse the locks of a shared map's host, and fail after `interruption` is triggered.
    pub(super) fn under_host_lock(self, lock: Weak<HostLock>, interruption: Interruption) -> Self {
        Self {
            locking: Locking::Host(lock),
            interruption: Some(interruption),
            tenure: Arc::default(),
            ..self
        }
    }

    /// Wraps an open file, and attaches this file system's interruption and tenure.
    fn wrap<T>(&self, backing: Backing<T>) -> PinnedDirFile<T> {
        PinnedDirFile {
            backing,
            interruption: self.interruption.clone(),
            tenure: self.tenure(),
            quota: self.quota.clone(),
        }
    }

    /// Fails if another writer has taken the directory over.
    fn confirm_change(&self) -> io::Result<()> {
        self.tenure().as_ref().map_or(Ok(()), Tenure::confirm_change)
    }

    #[doc(hidden)]
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Returns the pinned directory, opening it on first use.
    pub(super) fn base(&self) -> io::Result<&BaseDir> {
        if let Some(base) = self.opened.get() {
            return Ok(base);
        }

        // If another thread opens the directory at the same time, the first descriptor is kept.
        let base = BaseDir::of(&self.path)?;
        Ok(self.opened.get_or_init(|| base))
    }

    /// Translates `path`, and pins the directory if the path is inside it. Fails after an interruption.
    fn resolve<'a>(&'a self, path: &'a Path) -> io::Result<ResolvedPath<'a>> {
        if let Some(interruption) = &self.interruption {
            interruption.check()?;
        }

        let Ok(below) = path.strip_prefix(&self.path) else {
            return Ok(ResolvedPath { base: &BaseDir::CURRENT, path, overlay: None });
        };

        let path = if below.as_os_str().is_empty() { Path::new(".") } else { below };
        Ok(ResolvedPath { base: self.base()?, path, overlay: self.overlay.as_deref() })
    }

    /// Returns a callback that reports whether the user of this file system is still running, or `None` if
    /// [`Self::refuse_local_lockers_while`] has not been called.
    fn stays_callback(&self) -> Option<Stays> {
        // The registered callback may be replaced later, so each call looks up the current one.
        let registered = self.stays.clone();
        let current = move || registered.lock().unwrap_or_else(PoisonError::into_inner).clone();

        let is_registered = current().is_some();
        if !is_registered {
            return None;
        }
        let callback: Stays = Arc::new(move || current().is_some_and(|stays| stays()));
        Some(callback)
    }

    /// Creates the pinned directory, makes its name durable, and opens it.
    fn create(&self) -> io::Result<()> {
        match (self.opened.get(), &self.overlay) {
            // A read-only directory is never created.
            (_, Some(_)) => {}
            (None, None) => {
                // Where the file system refuses that, root creates them as its own.
                let _may_be_refused =
                    super::ChownTargetUser::of(&self.path).map(|user| user.create_directories());
                BaseDir::CURRENT.create_dir_all(&self.path)?;
            }
            // The directory is already open. Creating it again after a move would leave an empty one at its old path.
            (Some(_), None) => match BaseDir::CURRENT.sync_parent(&self.path) {
                // The parent has been moved. Whoever moved it is responsible for making the new name durable.
                Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                synced => synced?,
            },
        }

        self.base().map(drop)
    }
}

impl std::fmt::Debug for PinnedDirFs {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("OsDir").field("path", &self.path).finish_non_exhaustive()
    }
}

impl Fs for PinnedDirFs {
    type File = PinnedDirFile<OsFile>;
    type Temp = PinnedDirFile<OsTemp>;
    type Lock = OsLock;

    fn create_dir_all(&self, dir: &Path) -> io::Result<()> {
        if *dir == *self.path {
            return self.create();
        }

        let ResolvedPath { base, path, overlay } = self.resolve(dir)?;
        match overlay {
            Some(_) => Err(io::ErrorKind::ReadOnlyFilesystem.into()),
            None => base.create_dir_all(path),
        }
    }

    fn list(&self, dir: &Path) -> io::Result<Vec<String>> {
        let ResolvedPath { base, path, overlay } = self.resolve(dir)?;
        match overlay {
            Some(overlay) => overlay.list(base, path),
            None => base.list(path),
        }
    }

    fn open(&self, path: &Path, writable: bool) -> io::Result<Self::File> {
        // Recovery opens a file for writing only after it has read the whole log. That is the moment for an unlocked
        // reader to check that no writer has interfered.
        if writable && let Locking::None { reading, .. } = &self.locking {
            reading.confirm_log(self.base()?, Path::new("."))?;
        }

        let ResolvedPath { base, path, overlay } = self.resolve(path)?;
        let backing = match overlay {
            Some(overlay) => Backing::InMemory(overlay.open(base, path, writable)?),
            None => Backing::OnDisk(base.open(path, writable)?),
        };

        // Check after the open, which may have found the file of a successor.
        if writable && let Some(tenure) = self.tenure() {
            tenure.confirm()?;
        }
        Ok(self.wrap(backing))
    }

    fn temp(&self, dir: &Path) -> io::Result<Self::Temp> {
        let ResolvedPath { base, path, overlay } = self.resolve(dir)?;
        let backing = match overlay {
            Some(_) => Backing::InMemory(OverlayFile::default()),
            None => Backing::OnDisk(base.temp(path)?),
        };
        Ok(self.wrap(backing))
    }

    fn persist(&self, temp: Self::Temp, to: &Path) -> io::Result<Self::File> {
        let ResolvedPath { base, path, overlay } = self.resolve(to)?;
        self.confirm_change()?;
        let backing = match (temp.backing, overlay) {
            (Backing::OnDisk(temp), None) => Backing::OnDisk(base.persist(temp, path)?),
            (Backing::InMemory(temp), Some(overlay)) => {
                overlay.persist(&temp, path);
                Backing::InMemory(temp)
            }
            // A file cannot move between the disk and the overlay.
            (Backing::OnDisk(_), Some(_)) | (Backing::InMemory(_), None) => {
                return Err(io::ErrorKind::CrossesDevices.into());
            }
        };
        Ok(self.wrap(backing))
    }

    fn retire(&self, path: &Path) -> io::Result<Self::Temp> {
        let ResolvedPath { base, path, overlay } = self.resolve(path)?;
        if overlay.is_some() {
            return Err(io::ErrorKind::Unsupported.into());
        }
        self.confirm_change()?;
        Ok(self.wrap(Backing::OnDisk(base.rename_to_temp_file(path)?)))
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        let ResolvedPath { base, path, overlay } = self.resolve(path)?;
        self.confirm_change()?;
        match overlay {
            Some(overlay) => overlay.remove(base, path),
            None => base.remove(path),
        }
    }

    fn link(&self, from: &Path, to: &Path) -> io::Result<()> {
        let from = self.resolve(from)?;
        let to = self.resolve(to)?;
        if from.overlay.is_some() || to.overlay.is_some() {
            return Err(io::ErrorKind::ReadOnlyFilesystem.into());
        }
        self.confirm_change()?;
        from.base.link(from.path, to.base, to.path)
    }

    fn remove_dir(&self, dir: &Path) -> io::Result<()> {
        let ResolvedPath { base, path, overlay } = self.resolve(dir)?;
        match overlay {
            Some(_) => Ok(()),
            None => base.remove_dir(path),
        }
    }

    fn sync_dir(&self, dir: &Path) -> io::Result<()> {
        let ResolvedPath { base, path, overlay } = self.resolve(dir)?;
        match overlay {
            Some(_) => Ok(()),
            None => base.sync_dir(path),
        }
    }

    fn lock(&self, path: &Path) -> Result<OsLock, LockError> {
        match self.overlay {
            Some(_) => Err(LockError::Io(io::ErrorKind::ReadOnlyFilesystem.into())),
            None => OsFs.lock(path),
        }
    }

    fn claim(&self, dir: &Path, claim: DirectoryLockMode) -> Result<OsLock, LockError> {
        let ResolvedPath { base, path, .. } = self.resolve(dir).map_err(LockError::Io)?;
        let mut request = LockRequest::new(claim, self.lock_timeout);
        if claim == DirectoryLockMode::Write {
            request.stays = self.stays_callback();
        }

        let lock = match &self.locking {
            // The host has the locks already, unless it has stopped and released them.
            Locking::Host(lock) => match lock.upgrade() {
                Some(lock) => Ok(OsLock::of_host(lock)),
                None => Err(LockError::Held { pid: None }),
            },
            Locking::TakenAhead(lock) => {
                lock.upgrade().map(OsLock::sharing).ok_or(LockError::Held { pid: None })
            }
            Locking::None { reading, has_tenure } => {
                let tenure = reading.begin(base, path, &request)?;
                Ok(if *has_tenure {
                    OsLock::of_reader(tenure.until_change_of(reading.clone()))
                } else {
                    OsLock::NONE
                })
            }
            Locking::Wait => lock::lock_directory(base, dir, path, request),
        }?;

        if let Some(tenure) = lock.tenure() {
            *self.tenure.lock().unwrap_or_else(PoisonError::into_inner) = Some(tenure.clone());
        }
        Ok(lock)
    }

    fn tenure(&self) -> Option<Tenure> {
        self.tenure.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    fn fleeting(&self, dir: &Path) -> Option<String> {
        let ResolvedPath { base, path, overlay } = self.resolve(dir).ok()?;
        // A read-only open has no writes to lose.
        if overlay.is_some() {
            return None;
        }

        let dir = base.open_dir(path).ok()?;
        mounts::volatile_storage_reason(&dir)
    }

    fn hidden_quota(&self, dir: &Path) -> Option<String> {
        let ResolvedPath { base, path, .. } = self.resolve(dir).ok()?;
        let dir = base.open_dir(path).ok()?;
        mounts::hidden_quota(&dir)
    }

    fn has_other_name(&self, path: &Path) -> bool {
        let Ok(ResolvedPath { base, path, overlay }) = self.resolve(path) else { return false };
        // With an overlay no write reaches the file, so its other names do not matter.
        overlay.is_none() && base.has_other_name(path)
    }

    #[cfg(target_os = "linux")]
    fn is_copied_on_write(&self, path: &Path) -> bool {
        use super::in_place::{is_btrfs, is_exempt};

        let Ok(ResolvedPath { base, path, overlay: None }) = self.resolve(path) else { return false };
        is_btrfs(base.fd()) && base.open(path, false).is_ok_and(|file| !is_exempt(&file.0))
    }

    fn path_kind(&self, path: &Path) -> io::Result<Option<PathKind>> {
        OsFs.path_kind(path)
    }

    fn available_space(&self, dir: &Path) -> io::Result<u64> {
        if let Some(quota) = &self.quota {
            return quota.fs.available_space(dir);
        }

        let ResolvedPath { base, path, overlay } = self.resolve(dir)?;
        match overlay {
            Some(_) => Ok(u64::MAX),
            None => base.available_space(path),
        }
    }

    fn disk_size(&self, dir: &Path) -> io::Result<u64> {
        if let Some(quota) = &self.quota {
            return quota.fs.disk_size(dir);
        }

        let ResolvedPath { base, path, .. } = self.resolve(dir)?;
        base.disk_size(path)
    }

    fn is_out_of_inodes(&self, dir: &Path) -> bool {
        self.resolve(dir).is_ok_and(|ResolvedPath { base, path, .. }| base.is_out_of_inodes(path))
    }

    fn unused_space(&self, dir: &Path, growing: &[&str]) -> io::Result<u64> {
        if let Some(quota) = &self.quota {
            return quota.fs.unused_space(dir, growing);
        }

        // A read-only directory writes to memory, but reports on its real disk.
        let ResolvedPath { base, path, .. } = self.resolve(dir)?;
        base.unused_space(path, growing)
    }

    fn settle_space(&self, dir: &Path, patience: std::time::Duration) {
        if let Ok(ResolvedPath { base, path, overlay: None }) = self.resolve(dir) {
            base.settle_space(path, patience);
        }
    }

    fn entropy(&self) -> io::Result<[u8; 16]> {
        OsFs.entropy()
    }
}

/// An open file of a [`PinnedDirFs`]. `T` is the type of a file on disk, either temporary or named.
#[derive(Debug)]
pub struct PinnedDirFile<T> {
    backing: Backing<T>,
    /// The tenure under which the file was opened, if any.
    tenure: Option<Tenure>,
    /// The switch that makes reads of the mapped file fail, if the file system has one.
    interruption: Option<Interruption>,
    quota: Option<Arc<DirectoryQuota>>,
}

/// Where a file's writes go: to the disk, or to the overlay of a read-only directory.
#[derive(Debug)]
enum Backing<T> {
    OnDisk(T),
    InMemory(OverlayFile),
}

impl<T: File> PinnedDirFile<T> {
    fn file(&self) -> &dyn File {
        match &self.backing {
            Backing::OnDisk(file) => file,
            Backing::InMemory(file) => file,
        }
    }
}

impl<T: File> File for PinnedDirFile<T> {
    fn birth(&self) -> Option<crate::fs::Birth> {
        self.file().birth()
    }

    fn len(&self) -> io::Result<u64> {
        self.file().len()
    }

    fn read_at(&self, buf: &mut [u8], offset: u64) -> io::Result<usize> {
        self.file().read_at(buf, offset)
    }

    fn write_at(&self, buf: &[u8], offset: u64) -> io::Result<usize> {
        self.tenure.as_ref().map_or(Ok(()), Tenure::check_write)?;
        match &self.quota {
            Some(quota) => quota.fs.write_within(&quota.dir, self.file(), buf, offset),
            None => self.file().write_at(buf, offset),
        }
    }

    fn sync_data(&self) -> io::Result<()> {
        self.file().sync_data()?;
        self.tenure.as_ref().map_or(Ok(()), Tenure::confirm)
    }

    fn exempt_from_copy_on_write(&self) -> bool {
        self.file().exempt_from_copy_on_write()
    }

    fn read_if_cached(&self, buf: &mut [u8], offset: u64) -> bool {
        self.file().read_if_cached(buf, offset)
    }

    fn announce_read(&self, range: std::ops::Range<u64>) -> bool {
        self.file().announce_read(range)
    }

    fn evict_from_page_cache(&self, range: std::ops::Range<u64>) {
        self.file().evict_from_page_cache(range);
    }

    fn inode(&self) -> Option<crate::fs::Inode> {
        self.file().inode()
    }

    fn map(&self) -> io::Result<Bytes> {
        self.file().map()
    }

    fn mapped(self) -> io::Result<Arc<dyn MappedFile>> {
        let mapped = match self.backing {
            Backing::OnDisk(file) => file.mapped()?,
            Backing::InMemory(file) => file.mapped()?,
        };

        Ok(match self.interruption {
            Some(interruption) => interruption.guard(mapped),
            None => mapped,
        })
    }
}

/// Makes `path` absolute, so that it names the same file after a change of the current directory. The path stays
/// relative if this process may not search the directories above the current one, as can happen after `sudo -u`.
#[doc(hidden)]
pub fn absolute_path_if_accessible(path: &Path) -> PathBuf {
    if path.is_absolute() {
        return path.into();
    }

    let is_reachable = std::env::current_dir().is_ok_and(|current| current.exists());
    if is_reachable && let Ok(absolute) = std::path::absolute(path) {
        return absolute;
    }
    path.into()
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn only_paths_in_the_pinned_directory_follow_its_rename() {
        let temp = tempfile::tempdir().unwrap();
        let [dir, moved, outside] = ["log", "moved", "outside"].map(|name| temp.path().join(name));
        let pinned = PinnedDirFs::new(&dir);
        pinned.create_dir_all(&dir).unwrap();
        fs::rename(&dir, &moved).unwrap();
        pinned.create_dir_all(&dir.join("below")).unwrap();
        pinned.create_dir_all(&outside).unwrap();
        assert!(moved.join("below").is_dir() && outside.is_dir() && !dir.exists());
    }

    #[test]
    fn a_pinned_directory_is_not_created_again_after_its_parent_has_moved() {
        let temp = tempfile::tempdir().unwrap();
        let (parent, dir) = (temp.path().join("parent"), temp.path().join("parent/log"));
        let pinned = PinnedDirFs::new(&dir);
        pinned.create_dir_all(&dir).unwrap();
        fs::rename(&parent, temp.path().join("moved")).unwrap();
        pinned.create_dir_all(&dir).unwrap();
        assert!(!parent.exists());
        // Only a missing parent is excused.
        fs::write(&parent, "").unwrap();
        assert_eq!(pinned.create_dir_all(&dir).unwrap_err().kind(), io::ErrorKind::NotADirectory);
    }

    #[test]
    fn a_claim_fails_despite_an_endless_timeout_if_a_holder_in_this_process_stays() {
        let temp = tempfile::tempdir().unwrap();
        let holder = PinnedDirFs::new(temp.path());
        holder.refuse_local_lockers_while(|| true);
        let _held = holder.claim(temp.path(), DirectoryLockMode::Write).unwrap();
        let second = PinnedDirFs::new(temp.path()).lock_timeout(Duration::MAX);
        let refused = second.claim(temp.path(), DirectoryLockMode::Write);
        assert!(matches!(refused, Err(LockError::Held { pid }) if pid == Some(std::process::id())));
    }

    #[test]
    fn a_relative_path_is_made_absolute_if_the_current_directory_is_reachable() {
        let path = Path::new("data/log");
        let current = std::env::current_dir().unwrap();
        let expected = if current.exists() { current.join(path) } else { path.into() };
        assert_eq!(absolute_path_if_accessible(path), expected);
    }
}
