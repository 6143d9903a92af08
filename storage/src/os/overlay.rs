//! An in-memory overlay that absorbs the writes to a read-only data directory.
//!
//! Opening a directory involves writes: recovery repairs the end of the log, and removes leftover files. A read-only
//! open must not change the disk, yet should see exactly the state that a writer would recover. It therefore runs the
//! same code, and [`PinnedDirFs`](super::PinnedDirFs) diverts every change to this overlay.
//!
//! [`WriteOverlay`] records which files were created, opened for writing or removed. An [`OverlayFile`] is
//! copy-on-write: its written pages are in memory, and all other bytes are read from the file on disk.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use bytes::Bytes;

use super::base::{BaseDir, parent_directory};
use super::{OsFile, map, sync};
use crate::fs::{File, MappedFile, read_exact_at};

/// The unit in which a file's changes are stored. A write of a single byte copies a whole page.
const OVERLAY_PAGE_BYTES: usize = 4096;
/// The size of a page, in the type of file offsets.
const PAGE_LEN: u64 = OVERLAY_PAGE_BYTES as u64;
/// The content of a page that is stored as `None`.
const ZERO_PAGE: Page = [0; OVERLAY_PAGE_BYTES];

type Page = [u8; OVERLAY_PAGE_BYTES];

/// Locks `mutex`, ignoring poison.
fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// The differences between a reader's view of a directory and the disk.
#[derive(Debug, Default)]
pub(super) struct WriteOverlay {
    /// The files that override those on disk, by their paths relative to the directory. `None` marks a removed file.
    files: Mutex<BTreeMap<PathBuf, Option<OverlayFile>>>,
    /// Whether `files` also keeps the files that were opened only for reading.
    keeps_opened_files: bool,
}

impl WriteOverlay {
    /// Creates an overlay for a reader that holds no locks. Once the reader has opened a file, the file stays in its
    /// view even if a writer unlinks it.
    pub(super) fn keeping_opened_files() -> Self {
        Self { keeps_opened_files: true, ..Self::default() }
    }

    /// Returns the sorted names of the files in `dir`, with the overlay's changes applied.
    pub(super) fn list(&self, base: &BaseDir, dir: &Path) -> io::Result<Vec<String>> {
        let mut names = base.list(dir)?;

        for (path, file) in lock(&self.files).iter().filter(|(path, _)| parent_directory(path) == dir) {
            let name = path.file_name().unwrap_or_default().to_string_lossy();
            names.retain(|other| *other != name);
            if file.is_some() {
                names.push(name.into_owned());
            }
        }

        names.sort();
        Ok(names)
    }

    /// Opens the overlay's version of a file, or else a copy-on-write view of the file on disk.
    pub(super) fn open(&self, base: &BaseDir, path: &Path, writable: bool) -> io::Result<OverlayFile> {
        let mut files = lock(&self.files);
        if let Some(changed) = files.get(path) {
            return Ok(changed.clone().ok_or(io::ErrorKind::NotFound)?);
        }

        let file = base.open(path, false)?;
        let len = file.len()?;
        let content =
            OverlayFileContent { on_disk: Some(DiskFile { file, len }), pages: BTreeMap::new(), len };
        let view = OverlayFile(Arc::new(Mutex::new(content)));

        // Later opens must see the writes through this handle.
        if writable || self.keeps_opened_files {
            files.insert(path.into(), Some(view.clone()));
        }
        Ok(view)
    }

    /// Gives the in-memory file `temp` the name `to`, replacing any file of that name.
    pub(super) fn persist(&self, temp: &OverlayFile, to: &Path) {
        lock(&self.files).insert(to.into(), Some(temp.clone()));
    }

    /// Removes a file from the reader's view. Fails if the view has no such file.
    pub(super) fn remove(&self, base: &BaseDir, path: &Path) -> io::Result<()> {
        self.open(base, path, false)?;

        // A marker is needed only to hide a file on disk.
        let mut files = lock(&self.files);
        match base.open(path, false) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => files.remove(path),
            Ok(_) | Err(_) => files.insert(path.into(), None),
        };
        Ok(())
    }
}

/// A file whose writes stay in memory. Clones share the content.
#[derive(Clone, Debug, Default)]
pub(super) struct OverlayFile(Arc<Mutex<OverlayFileContent>>);

#[derive(Default)]
struct OverlayFileContent {
    /// The file that supplies all bytes outside `pages`. `None` for a new file.
    on_disk: Option<DiskFile>,
    /// The pages that were written, by page number. `None` stands for a page of zeros, which saves memory because a new
    /// log segment is mostly zeros.
    pages: BTreeMap<u64, Option<Box<Page>>>,
    /// The file's length in bytes, including the writes.
    len: u64,
}

/// A file on disk that is open for reading.
struct DiskFile {
    file: OsFile,
    /// The file's length when it was opened.
    len: u64,
}

/// Omits the pages, which may be megabytes.
impl std::fmt::Debug for OverlayFileContent {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Content").field("len", &self.len).finish_non_exhaustive()
    }
}

impl OverlayFileContent {
    /// Fills `buf` with the bytes from `offset` on. Bytes beyond the end of the file read as zeros.
    fn read(&self, buf: &mut [u8], offset: u64) -> io::Result<()> {
        // Start with the bytes on disk.
        buf.fill(0);
        if let Some(DiskFile { file, len }) = &self.on_disk {
            let available = len.saturating_sub(offset).min(buf.len() as u64) as usize;
            read_exact_at(file, &mut buf[..available], offset)?;
        }

        // Copy each written page over the part of the buffer that it overlaps.
        let end = offset + buf.len() as u64;
        let page_numbers = offset / PAGE_LEN..end.div_ceil(PAGE_LEN);
        for (number, page) in self.pages.range(page_numbers) {
            let page_start = number * PAGE_LEN;
            let overlap_start = page_start.max(offset);
            let overlap_end = (page_start + PAGE_LEN).min(end);

            let in_buf = (overlap_start - offset) as usize..(overlap_end - offset) as usize;
            let in_page = (overlap_start - page_start) as usize..(overlap_end - page_start) as usize;
            let page = page.as_deref().unwrap_or(&ZERO_PAGE);
            buf[in_buf].copy_from_slice(&page[in_page]);
        }
        Ok(())
    }

    /// Returns the file on disk, if there is one and no page has been written over it.
    fn file_if_unchanged(&self) -> Option<&OsFile> {
        if self.pages.is_empty() { self.on_disk.as_ref().map(|on_disk| &on_disk.file) } else { None }
    }
}

impl File for OverlayFile {
    fn len(&self) -> io::Result<u64> {
        Ok(lock(&self.0).len)
    }

    fn read_at(&self, buf: &mut [u8], offset: u64) -> io::Result<usize> {
        let content = lock(&self.0);
        let length = content.len.saturating_sub(offset).min(buf.len() as u64) as usize;
        content.read(&mut buf[..length], offset.min(content.len))?;
        Ok(length)
    }

    /// Writes as much of `buf` as fits into the page at `offset`.
    fn write_at(&self, buf: &[u8], offset: u64) -> io::Result<usize> {
        let number = offset / PAGE_LEN;
        let start_in_page = (offset % PAGE_LEN) as usize;
        let length = buf.len().min(OVERLAY_PAGE_BYTES - start_in_page);
        let mut content = lock(&self.0);

        // A partial write keeps the rest of the page.
        let mut page = ZERO_PAGE;
        if length < OVERLAY_PAGE_BYTES {
            content.read(&mut page, number * PAGE_LEN)?;
        }
        page[start_in_page..start_in_page + length].copy_from_slice(&buf[..length]);

        let stored = if page == ZERO_PAGE { None } else { Some(Box::new(page)) };
        content.pages.insert(number, stored);
        content.len = content.len.max(offset + length as u64);
        Ok(length)
    }

    /// Syncs the file on disk, unless the overlay has changed the file. A killed writer can leave bytes that are not
    /// yet durable, and a reader must not show data that a power cut could still take back.
    fn sync_data(&self) -> io::Result<()> {
        let content = lock(&self.0);
        let Some(OsFile(file)) = content.file_if_unchanged() else { return Ok(()) };

        match sync::sync_file_data(file.get()?) {
            Err(error) if sync::is_read_only_mount(file, &error) => Ok(()),
            synced => synced,
        }
    }

    fn map(&self) -> io::Result<Bytes> {
        MappedFile::read(self, 0, usize::MAX)
    }

    fn mapped(self) -> io::Result<Arc<dyn MappedFile>> {
        // An unchanged file can be mapped straight from the disk.
        let unchanged = lock(&self.0).file_if_unchanged().map(|OsFile(file)| file.try_clone());
        match unchanged {
            Some(file) => map::map_file(file?),
            None => Ok(Arc::new(self)),
        }
    }
}

impl MappedFile for OverlayFile {
    fn len(&self) -> usize {
        usize::try_from(lock(&self.0).len).unwrap_or(usize::MAX)
    }

    fn read(&self, offset: usize, length: usize) -> io::Result<Bytes> {
        let mut bytes = vec![0; length.min(MappedFile::len(self).saturating_sub(offset))];
        read_exact_at(self, &mut bytes, offset as u64)?;
        Ok(bytes.into())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fs::write_all_at;

    #[test]
    fn overlay_writes_are_visible_to_reads_but_never_reach_the_disk() {
        let dir = tempfile::tempdir().unwrap();
        let on_disk: Vec<u8> = (0..10_000_u32).map(|at| (at % 251 + 1) as u8).collect();
        std::fs::write(dir.path().join("file"), &on_disk).unwrap();
        let overlay = WriteOverlay::default();
        let base = BaseDir::of(dir.path()).unwrap();
        let path = Path::new("file");
        let file = overlay.open(&base, path, true).unwrap();
        let mut expected = on_disk.clone();
        for (offset, length, byte) in
            [(5, 1, 9), (4_000, 5_000, 0), (4_095, 2, 7), (9_990, 20, 8), (20_000, 3, 6)]
        {
            write_all_at(&file, &vec![byte; length], offset as u64).unwrap();
            expected.resize(expected.len().max(offset + length), 0);
            expected[offset..offset + length].fill(byte);
            let mapped = overlay.open(&base, path, false).unwrap().mapped().unwrap();
            assert_eq!(file.map().unwrap(), expected);
            assert_eq!(mapped.read(4_090, 5_000).unwrap(), expected[4_090..9_090]);
        }
        overlay.persist(&OverlayFile::default(), Path::new("new"));
        overlay.remove(&base, path).unwrap();
        assert_eq!(overlay.list(&base, Path::new(".")).unwrap(), ["new"]);
        assert_eq!(overlay.remove(&base, path).unwrap_err().kind(), io::ErrorKind::NotFound);
        assert_eq!(base.list(Path::new(".")).unwrap(), ["file"]);
        assert_eq!(std::fs::read(dir.path().join("file")).unwrap(), on_disk);
    }

    #[test]
    fn the_removal_of_a_file_that_is_only_in_memory_leaves_no_record() {
        let dir = tempfile::tempdir().unwrap();
        let overlay = WriteOverlay::default();
        let base = BaseDir::of(dir.path()).unwrap();
        let path = Path::new("new");
        let file = OverlayFile::default();
        write_all_at(&file, b"abc", 2).unwrap();
        overlay.persist(&file, path);
        assert_eq!(overlay.open(&base, path, false).unwrap().map().unwrap(), b"\0\0abc".as_slice());
        overlay.remove(&base, path).unwrap();
        assert!(lock(&overlay.files).is_empty());
    }

    #[test]
    fn a_removed_file_stays_hidden_although_its_name_on_the_disk_cannot_be_opened() {
        let dir = tempfile::tempdir().unwrap();
        let overlay = WriteOverlay::default();
        let base = BaseDir::of(dir.path()).unwrap();
        let path = Path::new("loop");
        std::os::unix::fs::symlink(path, dir.path().join(path)).unwrap();
        overlay.persist(&OverlayFile::default(), path);
        overlay.remove(&base, path).unwrap();
        assert!(overlay.list(&base, Path::new(".")).unwrap().is_empty());
    }

    #[test]
    fn a_file_that_is_only_read_is_not_kept_in_the_overlay() {
        let dir = tempfile::tempdir().unwrap();
        std::fs::write(dir.path().join("file"), "frames").unwrap();
        let overlay = WriteOverlay::default();
        let base = BaseDir::of(dir.path()).unwrap();
        let file = overlay.open(&base, Path::new("file"), false).unwrap();
        assert_eq!(file.map().unwrap(), b"frames".as_slice());
        assert!(lock(&overlay.files).is_empty());
    }

    /// A pipe stands for a file whose sync fails.
    #[cfg(target_os = "linux")]
    #[test]
    fn a_sync_reaches_the_disk_only_while_the_file_is_unchanged() {
        let pipe = OsFile(raftmap_process::ParentOnly::adopt(
            std::os::fd::OwnedFd::from(io::pipe().unwrap().0).into(),
        ));
        let content = OverlayFileContent {
            on_disk: Some(DiskFile { file: pipe, len: 0 }),
            ..OverlayFileContent::default()
        };
        let file = OverlayFile(Arc::new(Mutex::new(content)));
        assert_eq!(file.sync_data().unwrap_err().kind(), io::ErrorKind::InvalidInput);
        write_all_at(&file, b"changed", 0).unwrap();
        file.sync_data().unwrap();
    }
}
