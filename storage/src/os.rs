//! The [`Fs`] implementation for the operating system: pread and pwrite, fdatasync, flock, rename.
//!
//! Local disks only: `flock` and `fdatasync` over a network file system promise less than the log needs.

mod lock;
mod map;
mod mounts;

use std::fs;
use std::io;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;
pub use lock::{OsLock, lock_holder};
use rustix::fs::{StatVfsMountFlags, statvfs};
use rustix::process::{Resource, getrlimit};
use tempfile::NamedTempFile;

use crate::fs::{Claim, File, Fs, LockError, Mapped};

fn is_read_only(dir: &Path) -> bool {
    statvfs(dir).is_ok_and(|told| told.f_flag.contains(StatVfsMountFlags::RDONLY))
}

/// The host's file system.
#[derive(Clone, Copy, Debug, Default)]
pub struct OsFs;

/// An open file under its final name.
#[derive(Debug)]
pub struct OsFile(fs::File);

/// A file that has no final name yet; unlinked when dropped.
#[derive(Debug)]
pub struct OsTemp(NamedTempFile);

impl File for OsFile {
    fn len(&self) -> io::Result<u64> {
        Ok(self.0.metadata()?.len())
    }

    fn read_at(&self, buf: &mut [u8], offset: u64) -> io::Result<usize> {
        FileExt::read_at(&self.0, buf, offset)
    }

    fn write_at(&self, buf: &[u8], offset: u64) -> io::Result<usize> {
        within_limit(offset)?;
        FileExt::write_at(&self.0, buf, offset)
    }

    fn sync_data(&self) -> io::Result<()> {
        self.0.sync_data()
    }

    fn map(&self) -> io::Result<Bytes> {
        whole(&self.0)
    }

    fn mapped(self) -> io::Result<Arc<dyn Mapped>> {
        map::map(self.0)
    }
}

impl File for OsTemp {
    fn len(&self) -> io::Result<u64> {
        Ok(self.0.as_file().metadata()?.len())
    }

    fn read_at(&self, buf: &mut [u8], offset: u64) -> io::Result<usize> {
        FileExt::read_at(self.0.as_file(), buf, offset)
    }

    fn write_at(&self, buf: &[u8], offset: u64) -> io::Result<usize> {
        within_limit(offset)?;
        FileExt::write_at(self.0.as_file(), buf, offset)
    }

    fn sync_data(&self) -> io::Result<()> {
        self.0.as_file().sync_data()
    }

    fn map(&self) -> io::Result<Bytes> {
        whole(self.0.as_file())
    }
}

fn whole(file: &fs::File) -> io::Result<Bytes> {
    let mapped = map::map(file.try_clone()?)?;
    mapped.read(0, mapped.len())
}

/// Rejects a write that starts at or beyond the process's file size limit: it would raise SIGXFSZ, which kills the application.
fn within_limit(offset: u64) -> io::Result<()> {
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
        let parent = match dir.parent() {
            Some(parent) if !parent.as_os_str().is_empty() => parent,
            Some(_) | None => Path::new("."),
        };
        if !dir.is_dir() {
            self.create_dir_all(parent)?;
            match fs::create_dir(dir) {
                Err(error) if error.kind() != io::ErrorKind::AlreadyExists => return Err(error),
                Ok(()) | Err(_) => {}
            }
        }
        // Sync even if the directory existed: the process that created it may have been killed before this sync.
        match self.sync_dir(parent) {
            // An unreadable parent was not created by this program.
            Err(error) if error.kind() == io::ErrorKind::PermissionDenied => Ok(()),
            // Nor was a read-only one: squashfs and erofs have nothing to sync, and reject the call.
            Err(error) if error.kind() == io::ErrorKind::InvalidInput && is_read_only(parent) => Ok(()),
            synced => synced,
        }
    }

    fn list(&self, dir: &Path) -> io::Result<Vec<String>> {
        let mut names = Vec::new();
        for entry in fs::read_dir(dir)? {
            let entry = entry?;
            let kind = match entry.file_type() {
                Ok(kind) => kind,
                // Some file systems need a stat for the file type, and the file may be gone by then.
                Err(error) if error.kind() == io::ErrorKind::NotFound => continue,
                Err(error) => return Err(error),
            };
            // Skip directories: a file system's root has `lost+found`.
            if kind.is_file() || kind.is_symlink() {
                names.push(entry.file_name().to_string_lossy().into_owned());
            }
        }
        names.sort();
        Ok(names)
    }

    fn open(&self, path: &Path, writable: bool) -> io::Result<OsFile> {
        Ok(OsFile(fs::OpenOptions::new().read(true).write(writable).open(path)?))
    }

    fn temp(&self, dir: &Path) -> io::Result<OsTemp> {
        Ok(OsTemp(tempfile::Builder::new().prefix("tmp-").tempfile_in(dir)?))
    }

    fn persist(&self, temp: OsTemp, to: &Path) -> io::Result<OsFile> {
        Ok(OsFile(temp.0.persist(to).map_err(|failed| failed.error)?))
    }

    fn retire(&self, path: &Path) -> io::Result<OsTemp> {
        let (dir, name) = path.parent().zip(path.file_name()).ok_or(io::ErrorKind::InvalidInput)?;
        let OsFile(file) = self.open(path, true)?;
        // Another name belongs to somebody's copy, which must not change.
        if file.metadata()?.nlink() > 1 {
            return Err(io::ErrorKind::Unsupported.into());
        }
        // A rename replaces its target, so the old name is part of the new one: no other temporary file has it.
        let renamed =
            tempfile::Builder::new().prefix("tmp-").suffix(name).make_in(dir, |to| fs::rename(path, to))?;
        Ok(OsTemp(NamedTempFile::from_parts(file, renamed.into_temp_path())))
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        fs::remove_file(path)
    }

    fn link(&self, from: &Path, to: &Path) -> io::Result<()> {
        fs::hard_link(from, to)
    }

    fn remove_dir(&self, dir: &Path) -> io::Result<()> {
        match fs::remove_dir(dir) {
            // The directory has foreign content: leave it.
            Err(error) if error.kind() == io::ErrorKind::DirectoryNotEmpty => Ok(()),
            removed => removed,
        }
    }

    fn sync_dir(&self, dir: &Path) -> io::Result<()> {
        fs::File::open(dir)?.sync_all()
    }

    fn lock(&self, path: &Path) -> Result<OsLock, LockError> {
        lock::file(path)
    }

    fn claim(&self, dir: &Path, claim: Claim) -> Result<OsLock, LockError> {
        lock::directory(dir, claim)
    }

    fn fleeting(&self, dir: &Path) -> Option<String> {
        mounts::fleeting(dir)
    }

    fn available_space(&self, dir: &Path) -> io::Result<u64> {
        let told = statvfs(dir)?;
        // ramfs, and tmpfs without a limit, report no blocks at all: a write will find out.
        match told.f_blocks {
            0 => Ok(u64::MAX),
            _ => Ok(told.f_bavail.saturating_mul(told.f_frsize)),
        }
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
    fn a_file_with_a_second_name_is_not_retired() {
        let dir = tempfile::tempdir().unwrap();
        let [segment, copy] = ["segment", "copy"].map(|name| dir.path().join(name));
        fs::write(&segment, "frames").unwrap();
        fs::hard_link(&segment, &copy).unwrap();
        assert_eq!(OsFs.retire(&segment).err().map(|error| error.kind()), Some(io::ErrorKind::Unsupported));
        fs::remove_file(copy).unwrap();
        assert!(OsFs.retire(&segment).is_ok() && !segment.exists());
    }
}
