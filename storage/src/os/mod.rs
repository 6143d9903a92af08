//! The file system of the operating system.
//!
//! The log, the snapshots and the tables reach the disk only through the traits [`Fs`] and [`File`]. This module
//! implements the traits with system calls such as `pread`, `pwrite`, `fdatasync`, `flock` and `rename`. There are
//! three implementations of [`Fs`]:
//!
//! - [`OsFs`] resolves every path anew, as `std::fs` does.
//! - [`PinnedDirFs`] holds a data directory open, so that renaming the directory does not disturb the node that runs on
//!   it. It can also open the directory read-only.
//! - `UnnamedFileFs` creates only scratch files that have no name.
//!
//! The module also has the locks that give a data directory a single writer (`lock.rs`, `tenure/`), and the means by which several
//! processes share one map (`shared.rs`, `socket.rs`). Every descriptor is wrapped in a `ParentOnly`, which closes the
//! descriptor in a forked child.
//!
//! Only local disks are supported. On a network file system, `flock` and `fdatasync` promise less than the log needs.

mod base;
mod birth;
mod dir;
mod file_lock;
mod holders;
mod identify;
#[cfg(target_os = "linux")]
mod in_place;
mod interruption;
mod lock;
mod map;
mod mounts;
mod occupant;
mod overlay;
mod owner;
mod shared;
#[doc(hidden)]
pub mod socket;
mod space;
mod sync;
mod tenure;
mod unlocked;
mod unnamed;

use std::fs;
use std::io;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::Arc;

use base::{BaseDir, TempName};
use bytes::Bytes;
pub use dir::{PinnedDirFile, PinnedDirFs, absolute_path_if_accessible};
#[doc(hidden)]
pub use file_lock::FileLock;
#[doc(hidden)]
pub use identify::{STDIN_PATH, open_file_pipe_or_stdin, unnamed_file};
#[doc(hidden)]
pub use interruption::Interruption;
#[doc(hidden)]
pub use lock::LOCK_WAIT_MIN;
pub use lock::{OsLock, is_dir_held_by_running_node_in_process, lock_holder};
#[doc(hidden)]
pub use mounts::{copies_on_write, ephemeral_storage};
#[doc(hidden)]
pub use occupant::Occupant;
#[doc(hidden)]
pub use owner::{ChownTargetUser, check_writable};
#[doc(hidden)]
pub use raftmap_process::ParentOnly;
use rustix::process::{Resource, getrlimit};
#[doc(hidden)]
pub use shared::{Access, AccessProof, HostLock, Presence, SharedDir};
#[doc(hidden)]
pub use tenure::Tenure;
#[doc(hidden)]
pub use unnamed::UnnamedFileFs;

use crate::fs::{DirectoryLockMode, File, Fs, LockError, MappedFile};
use crate::kind::PathKind;

/// The operating system's file system. Each call resolves its path anew, whereas [`PinnedDirFs`] holds a directory
/// open.
#[derive(Clone, Copy, Debug, Default)]
pub struct OsFs;

/// An open file under its final name.
#[derive(Debug)]
pub struct OsFile(ParentOnly<fs::File>);

/// A temporary file, which has no final name yet. Dropping the value unlinks the file.
#[derive(Debug)]
pub struct OsTemp {
    file: OsFile,
    /// The temporary name, whose drop does the unlinking.
    name: TempName,
}

impl File for OsFile {
    fn len(&self) -> io::Result<u64> {
        Ok(self.0.get()?.metadata()?.len())
    }

    fn read_at(&self, buf: &mut [u8], offset: u64) -> io::Result<usize> {
        FileExt::read_at(self.0.get()?, buf, offset)
    }

    fn write_at(&self, buf: &[u8], offset: u64) -> io::Result<usize> {
        check_file_size_limit(offset)?;
        FileExt::write_at(self.0.get()?, buf, offset)
    }

    fn sync_data(&self) -> io::Result<()> {
        sync::sync_file_data(self.0.get()?)
    }

    #[cfg(target_os = "linux")]
    fn read_if_cached(&self, buf: &mut [u8], offset: u64) -> bool {
        // With `NOWAIT` the kernel returns only what is cached, so a short read means a cache miss.
        let length = buf.len();
        let flags = rustix::io::ReadWriteFlags::NOWAIT;
        let read = rustix::io::preadv2(&self.0, &mut [io::IoSliceMut::new(buf)], offset, flags);
        read == Ok(length)
    }

    #[cfg(target_os = "linux")]
    fn announce_read(&self, range: std::ops::Range<u64>) -> bool {
        // A length of 0 would extend the advice to the end of the file.
        let Some(length) = std::num::NonZeroU64::new(range.end.saturating_sub(range.start)) else {
            return true;
        };

        rustix::fs::fadvise(&self.0, range.start, Some(length), rustix::fs::Advice::WillNeed).is_ok()
    }

    #[cfg(target_os = "linux")]
    fn evict_from_page_cache(&self, range: std::ops::Range<u64>) {
        // The kernel caches a file in folios (runs of pages), and keeps every folio that reaches beyond the range. So
        // widen the range to the size of the largest folios, which are aligned to that size.
        const FOLIO_BYTES_MAX: u64 = 2 << 20;
        let start = range.start - range.start % FOLIO_BYTES_MAX;
        let end = range.end.next_multiple_of(FOLIO_BYTES_MAX);

        if let Some(length) = std::num::NonZeroU64::new(end.saturating_sub(start))
            && !range.is_empty()
        {
            let _only_advice =
                rustix::fs::fadvise(&self.0, start, Some(length), rustix::fs::Advice::DontNeed);
        }
    }

    fn birth(&self) -> Option<crate::fs::Birth> {
        birth::birth(self.0.get().ok()?)
    }

    fn inode(&self) -> Option<crate::fs::Inode> {
        map::inode(self.0.get().ok()?)
    }

    fn map(&self) -> io::Result<Bytes> {
        let mapped = map::map_file(self.0.try_clone()?)?;
        mapped.read(0, mapped.len())
    }

    fn mapped(self) -> io::Result<Arc<dyn MappedFile>> {
        map::map_file(self.0)
    }
}

impl File for OsTemp {
    fn birth(&self) -> Option<crate::fs::Birth> {
        self.file.birth()
    }

    fn len(&self) -> io::Result<u64> {
        self.file.len()
    }

    fn read_at(&self, buf: &mut [u8], offset: u64) -> io::Result<usize> {
        self.file.read_at(buf, offset)
    }

    fn write_at(&self, buf: &[u8], offset: u64) -> io::Result<usize> {
        self.file.write_at(buf, offset)
    }

    fn sync_data(&self) -> io::Result<()> {
        self.file.sync_data()
    }

    #[cfg(target_os = "linux")]
    fn exempt_from_copy_on_write(&self) -> bool {
        in_place::try_exempt(&self.file.0)
    }

    fn map(&self) -> io::Result<Bytes> {
        self.file.map()
    }

    /// Maps the file. The temporary name stays as long as the map, so that the file counts as the directory's own.
    fn mapped(self) -> io::Result<Arc<dyn MappedFile>> {
        Ok(Arc::new(MappedTemp { map: self.file.mapped()?, _name: self.name }))
    }
}

/// The map of a temporary file. Dropping the value unlinks the file.
struct MappedTemp {
    map: Arc<dyn MappedFile>,
    _name: TempName,
}

impl MappedFile for MappedTemp {
    fn len(&self) -> usize {
        self.map.len()
    }

    fn read(&self, offset: usize, length: usize) -> io::Result<Bytes> {
        self.map.read(offset, length)
    }
}

/// Rejects a write that starts at or beyond the process's file size limit (`ulimit -f`).
///
/// The kernel would answer that write with `SIGXFSZ`, which kills the application, even if the write lies within the
/// file's current length. The limit may be lowered at any time, so it is read anew for every write.
fn check_file_size_limit(offset: u64) -> io::Result<()> {
    match getrlimit(Resource::Fsize).current {
        Some(limit) if offset >= limit => {
            let what = format!("no file may have more than {limit} bytes here (`ulimit -f`)");
            Err(io::Error::new(io::ErrorKind::FileTooLarge, what))
        }
        Some(_) | None => Ok(()),
    }
}

impl Fs for OsFs {
    type File = OsFile;
    type Temp = OsTemp;
    type Lock = OsLock;

    fn create_dir_all(&self, dir: &Path) -> io::Result<()> {
        BaseDir::CURRENT.create_dir_all(dir)
    }

    fn list(&self, dir: &Path) -> io::Result<Vec<String>> {
        BaseDir::CURRENT.list(dir)
    }

    fn open(&self, path: &Path, writable: bool) -> io::Result<OsFile> {
        BaseDir::CURRENT.open(path, writable)
    }

    fn temp(&self, dir: &Path) -> io::Result<OsTemp> {
        // The temporary file remembers its path, which must stay valid if the current directory changes.
        BaseDir::CURRENT.temp(&absolute_path_if_accessible(dir))
    }

    fn persist(&self, temp: OsTemp, to: &Path) -> io::Result<OsFile> {
        BaseDir::CURRENT.persist(temp, to)
    }

    fn retire(&self, path: &Path) -> io::Result<OsTemp> {
        BaseDir::CURRENT.rename_to_temp_file(&absolute_path_if_accessible(path))
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        BaseDir::CURRENT.remove(path)
    }

    fn link(&self, from: &Path, to: &Path) -> io::Result<()> {
        BaseDir::CURRENT.link(from, &BaseDir::CURRENT, to)
    }

    fn remove_dir(&self, dir: &Path) -> io::Result<()> {
        BaseDir::CURRENT.remove_dir(dir)
    }

    fn sync_dir(&self, dir: &Path) -> io::Result<()> {
        BaseDir::CURRENT.sync_dir(dir)
    }

    fn lock(&self, path: &Path) -> Result<OsLock, LockError> {
        lock::lock_file_at(path)
    }

    fn claim(&self, dir: &Path, claim: DirectoryLockMode) -> Result<OsLock, LockError> {
        // The path serves both to open the directory and to name it in messages.
        lock::lock_directory(&BaseDir::CURRENT, dir, dir, lock::LockRequest::new(claim, None))
    }

    fn pinned_to(&self, dir: &Path) -> Option<PinnedDirFs> {
        Some(PinnedDirFs::new(dir))
    }

    fn fleeting(&self, dir: &Path) -> Option<String> {
        let dir = BaseDir::CURRENT.open_dir(dir).ok()?;
        mounts::volatile_storage_reason(&dir)
    }

    fn hidden_quota(&self, dir: &Path) -> Option<String> {
        let dir = BaseDir::CURRENT.open_dir(dir).ok()?;
        mounts::hidden_quota(&dir)
    }

    fn has_other_name(&self, path: &Path) -> bool {
        BaseDir::CURRENT.has_other_name(path)
    }

    fn path_kind(&self, path: &Path) -> io::Result<Option<PathKind>> {
        identify::identify_path_by_content(path)
    }

    fn available_space(&self, dir: &Path) -> io::Result<u64> {
        BaseDir::CURRENT.available_space(dir)
    }

    fn disk_size(&self, dir: &Path) -> io::Result<u64> {
        BaseDir::CURRENT.disk_size(dir)
    }

    fn is_out_of_inodes(&self, dir: &Path) -> bool {
        BaseDir::CURRENT.is_out_of_inodes(dir)
    }

    fn unused_space(&self, dir: &Path, growing: &[&str]) -> io::Result<u64> {
        BaseDir::CURRENT.unused_space(dir, growing)
    }

    fn settle_space(&self, dir: &Path, patience: std::time::Duration) {
        BaseDir::CURRENT.settle_space(dir, patience);
    }

    fn entropy(&self) -> io::Result<[u8; 16]> {
        let mut bytes = [0; 16];
        getrandom::fill(&mut bytes).map_err(io::Error::other)?;
        Ok(bytes)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_hard_linked_segment_is_not_recycled() {
        let dir = tempfile::tempdir().unwrap();
        let [segment, copy] = ["segment", "copy"].map(|name| dir.path().join(name));
        fs::write(&segment, "frames").unwrap();
        fs::hard_link(&segment, &copy).unwrap();
        assert_eq!(OsFs.retire(&segment).err().map(|error| error.kind()), Some(io::ErrorKind::Unsupported));
        fs::remove_file(copy).unwrap();
        assert!(OsFs.retire(&segment).is_ok() && !segment.exists());
    }

    /// Runs `check` under a limit. A limit holds for all threads, so the test of this name is run again in a process of its own.
    pub(super) fn run_under_limit(test: &str, resource: Resource, limit: u64, check: impl FnOnce()) {
        const INSIDE: &str = "RAFTMAP_TEST_HAS_ITS_OWN_PROCESS";
        if std::env::var_os(INSIDE).is_none() {
            let mut command = std::process::Command::new(std::env::current_exe().unwrap());
            let output = command.args(["--exact", test]).env(INSIDE, "1").output().unwrap();
            assert!(output.status.success(), "{output:?}");
            assert!(String::from_utf8_lossy(&output.stdout).contains("1 passed"), "{output:?}");
            return;
        }
        let before = getrlimit(resource);
        let current = Some(before.maximum.map_or(limit, |maximum| maximum.min(limit)));
        rustix::process::setrlimit(resource, rustix::process::Rlimit { current, ..before }).unwrap();
        check();
        // A coverage profile is written at exit.
        rustix::process::setrlimit(resource, before).unwrap();
    }

    #[test]
    fn a_write_is_refused_from_the_file_size_limit_on() {
        let test = "os::tests::a_write_is_refused_from_the_file_size_limit_on";
        run_under_limit(test, Resource::Fsize, 100, || {
            let file = OsFile(ParentOnly::open(tempfile::tempfile).unwrap());
            assert_eq!(file.write_at(b"x", 99).unwrap(), 1);
            for offset in [100, 101] {
                let error = file.write_at(b"x", offset).unwrap_err();
                assert_eq!(error.kind(), io::ErrorKind::FileTooLarge);
                assert!(error.to_string().contains("more than 100 bytes"), "{error}");
            }
            assert_eq!(file.len().unwrap(), 100);
        });
    }

    #[test]
    fn an_eviction_of_any_range_from_the_page_cache_loses_no_bytes() {
        let file = OsFile(ParentOnly::open(tempfile::tempfile).unwrap());
        crate::fs::write_all_at(&file, &[7; 8192], 0).unwrap();
        for (start, end) in [(0, 8192), (4096, 4096), (4096, 0), (4096, 1 << 20)] {
            file.evict_from_page_cache(start..end);
            assert_eq!(file.map().unwrap(), [7; 8192].as_slice(), "{start}..{end}");
        }
    }
}
