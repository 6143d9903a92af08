//! Read-only memory maps of files that are no longer written: sealed log segments and published snapshots.
//!
//! A map lets a file be read without keeping a descriptor open. But touching a mapped page raises `SIGBUS`, which kills
//! the application, if the disk cannot read the page or the file was truncated. So every read takes two steps:
//!
//! 1. *Populate* the range (`MADV_POPULATE_READ`). This loads the pages, and returns an error in place of the signal.
//! 2. Copy the bytes at once. No slice of the map is handed out, because its holder might touch it much later.
//!
//! Only Linux can populate a range. Other systems use positioned reads (`pread`), and so does Linux for a range that it
//! fails to populate.
#![allow(unsafe_code)] // mmap cannot be had without it; the argument stands beside the call

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::sync::Arc;

use bytes::Bytes;
#[cfg(target_os = "linux")]
use memmap2::{Advice, Mmap};
use raftmap_process::ParentOnly;
#[cfg(target_os = "linux")]
use raftmap_process::{fork::Origin, without_forks};

use crate::fs::{Inode, MappedFile};

/// The length in bytes above which a file is not mapped. Mapped pages count as the process's resident memory once they
/// have been read.
#[cfg(target_os = "linux")]
const MAPPED_FILE_LEN_MAX: u64 = 32 << 20;

/// Returns a view of the whole of `file` that uses positioned reads.
#[cfg(not(target_os = "linux"))]
pub(super) fn map_file(file: ParentOnly<File>) -> io::Result<Arc<dyn MappedFile>> {
    Ok(Arc::new(PreadFallback::new(file)?))
}

/// Maps the whole of `file`, or falls back to positioned reads. The result keeps the file readable even after it is
/// unlinked.
#[cfg(target_os = "linux")]
pub(super) fn map_file(file: ParentOnly<File>) -> io::Result<Arc<dyn MappedFile>> {
    // Under a limit on address space (`ulimit -v`), a map would use memory that the quota has promised to keys.
    let is_limited = rustix::process::getrlimit(rustix::process::Resource::As).current.is_some();
    if is_limited || file.get()?.metadata()?.len() > MAPPED_FILE_LEN_MAX {
        return Ok(Arc::new(PreadFallback::new(file)?));
    }

    // SAFETY: only sealed segments and published snapshots are mapped. The directory is locked, and no file in it is ever
    // truncated. A snapshot is never written again. A segment is written again only when it is recycled, which is done only by
    // the writer that sealed it, after the one `SealedSegment` that maps it is dropped (`wal/recycle.rs`). So the mapped bytes do
    // not change. A reader without locks may see a segment being recycled, but it only copies bytes, and checks the copy.
    let map = || unsafe { Mmap::map(&*file) };

    // A map keeps a deleted file on the disk just as a descriptor does, so no forked child may inherit it.
    let mapped = without_forks(|| map().and_then(|map| map.advise(Advice::DontFork).map(|()| map)));

    match mapped {
        Ok(map) if can_populate(&map) => Ok(Arc::new(PopulatingMmap {
            map: Some(map),
            reopener: MappedFileReopener::of(&file),
            origin: Origin::current(),
        })),
        // The kernel cannot populate, or the process cannot have another map.
        Ok(_) | Err(_) => Ok(Arc::new(PreadFallback::new(file)?)),
    }
}

/// Returns whether the kernel can populate a range of `map`, as Linux 5.14 and later can. An empty range is the probe.
///
/// qemu-user, which runs the containers of other processors, accepts any advice and ignores it. A real kernel refuses
/// advice that does not exist.
#[cfg(target_os = "linux")]
fn can_populate(map: &Mmap) -> bool {
    const UNKNOWN_ADVICE: libc::c_int = -1;
    // SAFETY: the range is empty.
    let ignores_advice = unsafe { libc::madvise(map.as_ptr().cast_mut().cast(), 0, UNKNOWN_ADVICE) } == 0;
    !ignores_advice && map.advise_range(Advice::PopulateRead, 0, 0).is_ok()
}

/// A memory map that populates each range before touching it.
#[cfg(target_os = "linux")]
struct PopulatingMmap {
    /// `None` only during the drop.
    map: Option<Mmap>,
    /// The means to open the file again if populating fails. `None` if the file's path is unknown.
    reopener: Option<MappedFileReopener>,
    /// The process that created the map. A forked child does not inherit the map, and may use its addresses for
    /// something else.
    origin: Origin,
}

#[cfg(target_os = "linux")]
impl Drop for PopulatingMmap {
    fn drop(&mut self) {
        // In a forked child, unmapping these addresses could destroy an unrelated map.
        if self.origin.is_ancestor() {
            std::mem::forget(self.map.take());
        }
    }
}

#[cfg(target_os = "linux")]
impl MappedFile for PopulatingMmap {
    fn len(&self) -> usize {
        self.map.as_ref().map_or(0, |map| map.len())
    }

    fn read(&self, offset: usize, length: usize) -> io::Result<Bytes> {
        self.origin.check_is_current()?;
        let Some(map) = &self.map else { return Ok(Bytes::new()) };

        let end = offset.saturating_add(length).min(self.len());
        let offset = offset.min(end);
        let error = match map.advise_range(Advice::PopulateRead, offset, end - offset) {
            Ok(()) => return Ok(Bytes::copy_from_slice(&map[offset..end])),
            Err(error) => error,
        };

        // Populating has failed, possibly just for lack of memory. Only a read of the file tells whether the bytes are
        // lost.
        match self.reopener.as_ref().and_then(MappedFileReopener::reopen) {
            Some(file) => PreadFallback { file, length: self.len() }.read(offset, length),
            // EFAULT means that touching the range would have raised SIGBUS.
            None if error.raw_os_error() == Some(rustix::io::Errno::FAULT.raw_os_error()) => {
                Err(io::Error::other("the disk cannot read it, or the file was cut short"))
            }
            None => Err(error),
        }
    }

    fn inode(&self) -> Option<Inode> {
        self.reopener.as_ref().map(|reopener| reopener.inode)
    }
}

/// The path and the inode of a mapped file, by which it can be opened again. No descriptor stays open meanwhile.
#[cfg(target_os = "linux")]
struct MappedFileReopener {
    path: std::path::PathBuf,
    inode: Inode,
}

#[cfg(target_os = "linux")]
impl MappedFileReopener {
    /// Looks up the path and the inode of `file`. Returns `None` if either is unavailable.
    fn of(file: &File) -> Option<Self> {
        let path = std::fs::read_link(format!("/proc/self/fd/{}", std::os::fd::AsRawFd::as_raw_fd(file)));
        Some(Self { path: path.ok()?, inode: inode(file)? })
    }

    /// Opens the file again. Returns `None` if the open fails, or if the path leads to a different file.
    fn reopen(&self) -> Option<ParentOnly<File>> {
        let file = ParentOnly::open(|| File::open(&self.path)).ok()?;
        let is_same_file = inode(&file) == Some(self.inode);
        is_same_file.then_some(file)
    }
}

/// Returns the device and inode numbers of `file`.
pub(super) fn inode(file: &File) -> Option<Inode> {
    use std::os::unix::fs::MetadataExt;
    file.metadata().ok().map(|found| (found.dev(), found.ino()))
}

/// A substitute for a memory map. It uses positioned reads, at the cost of one open descriptor per file.
struct PreadFallback {
    file: ParentOnly<File>,
    /// The file's length in bytes when the view was created.
    length: usize,
}

impl PreadFallback {
    fn new(file: ParentOnly<File>) -> io::Result<Self> {
        let length = usize::try_from(file.get()?.metadata()?.len()).map_err(io::Error::other)?;
        Ok(Self { file, length })
    }
}

impl MappedFile for PreadFallback {
    fn len(&self) -> usize {
        self.length
    }

    fn read(&self, offset: usize, length: usize) -> io::Result<Bytes> {
        let mut bytes = vec![0; length.min(self.length.saturating_sub(offset))];
        self.file.get()?.read_exact_at(&mut bytes, offset as u64)?;
        Ok(bytes.into())
    }

    fn inode(&self) -> Option<Inode> {
        inode(self.file.get().ok()?)
    }
}

#[cfg(test)]
mod tests {
    use std::os::fd::AsRawFd;

    use super::*;

    /// Both ways of reading a file of `length` bytes that count up.
    fn both(length: usize) -> (File, Vec<Arc<dyn MappedFile>>) {
        let file = tempfile::tempfile().unwrap();
        let bytes: Vec<u8> = (0..length).map(|at| at as u8).collect();
        file.write_all_at(&bytes, 0).unwrap();
        let again = || ParentOnly::open(|| file.try_clone()).unwrap();
        let maps = vec![map_file(again()).unwrap(), Arc::new(PreadFallback::new(again()).unwrap())];
        (file, maps)
    }

    #[test]
    fn a_mapped_read_stops_at_the_end_of_the_file() {
        for map in both(10_000).1 {
            assert_eq!(map.len(), 10_000);
            assert_eq!(map.read(4_095, 3).unwrap(), [0xFF, 0, 1].as_slice());
            assert_eq!(map.read(9_998, 100).unwrap().len(), 2);
            assert!(map.read(10_000, 1).unwrap().is_empty() && map.read(usize::MAX, 1).unwrap().is_empty());
        }
    }

    /// At a segment rotation the process may have no free descriptor.
    #[test]
    fn positioned_reads_reuse_the_open_file_descriptor() {
        let file = tempfile::tempfile().unwrap();
        let open = file.as_raw_fd();
        assert_eq!(PreadFallback::new(ParentOnly::adopt(file)).unwrap().file.as_raw_fd(), open);
    }

    #[cfg(target_os = "linux")]
    #[test]
    fn a_mapped_file_is_not_reopened_after_another_file_takes_its_name() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("segment");
        let file = File::create(&path).unwrap();
        let named = MappedFileReopener::of(&file).unwrap();
        assert!(named.reopen().is_some());
        std::fs::remove_file(&path).unwrap();
        File::create(&path).unwrap();
        assert!(named.reopen().is_none());
    }

    /// Touching the truncated range of the map would kill this process.
    #[test]
    fn reading_a_truncated_mapped_file_is_an_error_instead_of_sigbus() {
        // The rest of the file's last page reads as zeros, and a page may have 64 KiB.
        let (file, maps) = both(200_000);
        let earlier: Vec<Bytes> = maps.iter().map(|map| map.read(131_072, 2).unwrap()).collect();
        file.set_len(5_000).unwrap();
        assert_eq!(earlier, [[0, 1].as_slice(); 2], "bytes that were read before stay readable");
        for map in maps {
            assert_eq!(map.read(0, 100).unwrap().len(), 100);
            assert!(map.read(100_000, 100).is_err());
        }
    }

    /// Whether a file of `length` bytes is read through the address space, as the kernel lists it.
    #[cfg(target_os = "linux")]
    fn takes_address_space(length: u64) -> bool {
        let file = tempfile::NamedTempFile::new().unwrap();
        file.as_file().write_all_at(b"end", length - 3).unwrap();
        let map = map_file(ParentOnly::open(|| file.reopen()).unwrap()).unwrap();
        assert_eq!(map.read(map.len() - 3, 10).unwrap(), b"end".as_slice());
        let name = file.path().file_name().unwrap().to_str().unwrap();
        std::fs::read_to_string("/proc/self/maps").unwrap().contains(name)
    }

    #[cfg(target_os = "linux")]
    #[test]
    fn a_long_file_is_read_without_a_map() {
        assert!(!takes_address_space(MAPPED_FILE_LEN_MAX + 1));
    }

    #[cfg(target_os = "linux")]
    #[test]
    fn a_file_is_read_without_a_map_under_a_limit_on_address_space() {
        let test = "os::map::tests::a_file_is_read_without_a_map_under_a_limit_on_address_space";
        crate::os::tests::run_under_limit(test, rustix::process::Resource::As, 1 << 46, || {
            assert!(!takes_address_space(100));
        });
    }
}
