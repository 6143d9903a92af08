//! A disk quota for a directory, which works on any file system.
//!
//! [`QuotaFs`] wraps another [`Fs`]. At the limit, a write that would extend a file fails as it would on a full disk.
//! This serves machines where several directories share a disk and the system offers no quotas, and tests of full
//! disks.
//!
//! There is no running total. Whenever a file grows, the lengths of all files in its directory are added up. So other
//! programs' files count too, and deleting them frees space at once. The sum is rarely needed, because the log writes
//! into preallocated files.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;

use crate::aside::DAMAGED;
use crate::fs::{DirectoryLockMode, File, Fs, LockError, MappedFile};
use crate::kind::PathKind;

/// A file system that limits the size of each directory.
#[derive(Clone, Copy, Debug)]
pub struct QuotaFs<F> {
    inner: F,
    /// The quota of each directory, in bytes.
    bytes: u64,
}

impl<F: Fs> QuotaFs<F> {
    /// Wraps `inner`, and limits the sum of the file lengths in each directory to `bytes`.
    pub fn new(inner: F, bytes: u64) -> Self {
        Self { inner, bytes }
    }

    /// Returns the bytes by which the files in `dir` may still grow. The files of a damaged log that were moved into a
    /// subdirectory count too.
    fn bytes_left(&self, dir: &Path) -> io::Result<u64> {
        let aside = match self.bytes_used(&dir.join(DAMAGED)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => 0,
            taken => taken?,
        };
        Ok(self.bytes.saturating_sub(self.bytes_used(dir)?).saturating_sub(aside))
    }

    /// Returns the sum of the file lengths in `dir`, without its subdirectories.
    fn bytes_used(&self, dir: &Path) -> io::Result<u64> {
        let mut taken = 0_u64;
        for name in self.inner.list(dir)? {
            match self.inner.open(&dir.join(name), false).and_then(|file| file.len()) {
                Ok(length) => taken = taken.saturating_add(length),
                // The file was deleted after the listing, or belongs to another user.
                Err(error)
                    if matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::PermissionDenied) => {}
                Err(error) => return Err(error),
            }
        }
        Ok(taken)
    }

    /// Writes the part of `buf` that fits to a `file` in `dir`, and fails only if nothing fits, as a real disk does.
    pub(crate) fn write_within(
        &self,
        dir: &Path,
        file: &dyn File,
        buf: &[u8],
        offset: u64,
    ) -> io::Result<usize> {
        let length = file.len()?;
        let end = offset.saturating_add(buf.len() as u64);
        if end <= length {
            return file.write_at(buf, offset);
        }

        let limit = length.saturating_add(self.bytes_left(dir)?);
        let allowed = usize::try_from(limit.saturating_sub(offset)).unwrap_or(usize::MAX);
        if allowed == 0 && !buf.is_empty() {
            return Err(io::ErrorKind::StorageFull.into());
        }
        file.write_at(&buf[..allowed.min(buf.len())], offset)
    }

    /// Wraps the `file` at `path`, so that the quota of its directory applies to it.
    fn limit_file<T>(&self, file: T, path: &Path) -> QuotaFile<T, F> {
        let dir = path.parent().unwrap_or(Path::new(".")).to_owned();
        QuotaFile { file, fs: self.clone(), dir }
    }
}

/// A file whose growth is limited by its directory's quota.
#[derive(Debug)]
pub struct QuotaFile<T, F> {
    file: T,
    fs: QuotaFs<F>,
    /// The directory whose quota applies.
    dir: PathBuf,
}

impl<T: File, F: Fs> File for QuotaFile<T, F> {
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
        self.fs.write_within(&self.dir, &self.file, buf, offset)
    }

    fn sync_data(&self) -> io::Result<()> {
        self.file.sync_data()
    }

    fn exempt_from_copy_on_write(&self) -> bool {
        self.file.exempt_from_copy_on_write()
    }

    fn read_if_cached(&self, buf: &mut [u8], offset: u64) -> bool {
        self.file.read_if_cached(buf, offset)
    }

    fn announce_read(&self, range: std::ops::Range<u64>) -> bool {
        self.file.announce_read(range)
    }

    fn evict_from_page_cache(&self, range: std::ops::Range<u64>) {
        self.file.evict_from_page_cache(range);
    }

    fn inode(&self) -> Option<crate::fs::Inode> {
        self.file.inode()
    }

    fn map(&self) -> io::Result<Bytes> {
        self.file.map()
    }

    fn mapped(self) -> io::Result<Arc<dyn MappedFile>> {
        self.file.mapped()
    }
}

impl<F: Fs> Fs for QuotaFs<F> {
    type File = QuotaFile<F::File, F>;
    type Temp = QuotaFile<F::Temp, F>;
    type Lock = F::Lock;

    fn create_dir_all(&self, dir: &Path) -> io::Result<()> {
        self.inner.create_dir_all(dir)
    }

    fn list(&self, dir: &Path) -> io::Result<Vec<String>> {
        self.inner.list(dir)
    }

    fn open(&self, path: &Path, writable: bool) -> io::Result<Self::File> {
        Ok(self.limit_file(self.inner.open(path, writable)?, path))
    }

    fn temp(&self, dir: &Path) -> io::Result<Self::Temp> {
        Ok(QuotaFile { file: self.inner.temp(dir)?, fs: self.clone(), dir: dir.to_owned() })
    }

    fn persist(&self, temp: Self::Temp, to: &Path) -> io::Result<Self::File> {
        Ok(self.limit_file(self.inner.persist(temp.file, to)?, to))
    }

    fn retire(&self, path: &Path) -> io::Result<Self::Temp> {
        Ok(self.limit_file(self.inner.retire(path)?, path))
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        self.inner.remove(path)
    }

    fn link(&self, from: &Path, to: &Path) -> io::Result<()> {
        self.inner.link(from, to)
    }

    fn remove_dir(&self, dir: &Path) -> io::Result<()> {
        self.inner.remove_dir(dir)
    }

    fn sync_dir(&self, dir: &Path) -> io::Result<()> {
        self.inner.sync_dir(dir)
    }

    fn lock(&self, path: &Path) -> Result<Self::Lock, LockError> {
        self.inner.lock(path)
    }

    fn claim(&self, dir: &Path, claim: DirectoryLockMode) -> Result<Self::Lock, LockError> {
        self.inner.claim(dir, claim)
    }

    fn tenure(&self) -> Option<crate::os::Tenure> {
        self.inner.tenure()
    }

    fn fleeting(&self, dir: &Path) -> Option<String> {
        self.inner.fleeting(dir)
    }

    fn hidden_quota(&self, dir: &Path) -> Option<String> {
        self.inner.hidden_quota(dir)
    }

    fn has_other_name(&self, path: &Path) -> bool {
        self.inner.has_other_name(path)
    }

    fn is_copied_on_write(&self, path: &Path) -> bool {
        self.inner.is_copied_on_write(path)
    }

    fn path_kind(&self, path: &Path) -> io::Result<Option<PathKind>> {
        self.inner.path_kind(path)
    }

    fn available_space(&self, dir: &Path) -> io::Result<u64> {
        Ok(self.inner.available_space(dir)?.min(self.bytes_left(dir)?))
    }

    fn disk_size(&self, dir: &Path) -> io::Result<u64> {
        Ok(self.inner.disk_size(dir)?.min(self.bytes))
    }

    fn is_out_of_inodes(&self, dir: &Path) -> bool {
        self.inner.is_out_of_inodes(dir)
    }

    fn unused_space(&self, dir: &Path, growing: &[&str]) -> io::Result<u64> {
        Ok(self.inner.unused_space(dir, growing)?.min(self.bytes_left(dir)?))
    }

    fn settle_space(&self, dir: &Path, patience: std::time::Duration) {
        self.inner.settle_space(dir, patience);
    }

    fn entropy(&self) -> io::Result<[u8; 16]> {
        self.inner.entropy()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fs::write_all_at;
    use crate::os::OsFs;

    #[test]
    fn files_stop_growing_at_the_directory_quota_and_resume_when_space_is_freed() {
        let dir = tempfile::tempdir().unwrap();
        let fs = QuotaFs::new(OsFs, 100);
        let path = dir.path().join("a");
        let ballast = dir.path().join("ballast");
        let file = fs.persist(fs.temp(dir.path()).unwrap(), &path).unwrap();
        std::fs::write(&ballast, [0; 60]).unwrap();
        assert_eq!(fs.available_space(dir.path()).unwrap(), 40);
        // As on a real disk, the part that fits is written.
        assert_eq!(file.write_at(&[1; 50], 0).unwrap(), 40);
        assert_eq!(file.write_at(&[1; 10], 40).unwrap_err().kind(), io::ErrorKind::StorageFull);
        // Overwrites are allowed, and a temporary file counts too.
        assert_eq!(file.write_at(&[2; 40], 0).unwrap(), 40);
        let temp = fs.temp(dir.path()).unwrap();
        assert_eq!(temp.write_at(&[1], 0).unwrap_err().kind(), io::ErrorKind::StorageFull);
        std::fs::remove_file(&ballast).unwrap();
        write_all_at(&temp, &[1; 30], 0).unwrap();
        let error = write_all_at(&file, &[3; 60], 40).unwrap_err();
        assert_eq!((error.kind(), file.len().unwrap()), (io::ErrorKind::StorageFull, 70));
        drop(temp);
        write_all_at(&file, &[3; 30], 70).unwrap();
        assert_eq!(fs.available_space(dir.path()).unwrap(), 0);
    }

    #[test]
    fn a_directory_already_over_its_quota_allows_overwrites_but_no_growth() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("a");
        std::fs::write(&path, [7; 200]).unwrap();
        let fs = QuotaFs::new(OsFs, 100);
        let file = fs.open(&path, true).unwrap();
        assert_eq!((fs.available_space(dir.path()).unwrap(), file.len().unwrap()), (0, 200));
        assert_eq!(file.write_at(&[8; 10], 190).unwrap(), 10);
        assert!(file.write_at(&[8; 10], 200).is_err());
        // An empty write always succeeds.
        assert_eq!((file.write_at(&[], 300).unwrap(), file.len().unwrap()), (0, 200));
    }

    #[test]
    fn the_quota_ignores_a_vanished_file_but_reports_other_open_errors() {
        let dir = tempfile::tempdir().unwrap();
        let fs = QuotaFs::new(OsFs, 100);
        std::fs::write(dir.path().join("a"), [7; 60]).unwrap();
        // A listed name without a file, as after a concurrent unlink.
        std::os::unix::fs::symlink("nothing", dir.path().join("gone")).unwrap();
        assert_eq!(fs.available_space(dir.path()).unwrap(), 40);
        std::os::unix::fs::symlink("around", dir.path().join("around")).unwrap();
        assert!(fs.available_space(dir.path()).is_err(), "a link that leads to itself");
    }
}
