//! The system calls that take a path, each relative to a directory descriptor.

use std::fs;
use std::io;
use std::os::fd::{AsFd, BorrowedFd};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use raftmap_process::ParentOnly;
use rustix::fs::{
    AtFlags, CWD, Dir, FileType, Mode, OFlags, fstatvfs, linkat, mkdirat, openat, renameat, statat, statvfs,
    unlinkat,
};
use rustix::io::{Errno, retry_on_intr};

use super::{OsFile, OsFs, OsTemp, owner, sync};
use crate::fs::Fs;
use crate::names::temporary;

/// Where relative paths start: in an open directory, or in the current one.
#[derive(Clone, Debug)]
pub(super) struct BaseDir(Option<Arc<ParentOnly<fs::File>>>);

/// The name of a temporary file, which is unlinked when this is dropped.
#[derive(Debug)]
pub(super) struct TempName {
    base: BaseDir,
    path: PathBuf,
    is_renamed: bool,
}

impl Drop for TempName {
    fn drop(&mut self) {
        if !self.is_renamed {
            let _left_to_the_next_open = self.base.remove(&self.path);
        }
    }
}

impl From<ParentOnly<fs::File>> for BaseDir {
    fn from(dir: ParentOnly<fs::File>) -> Self {
        Self(Some(Arc::new(dir)))
    }
}

impl BaseDir {
    pub(super) const CURRENT: Self = Self(None);

    pub(super) fn of(dir: &Path) -> io::Result<Self> {
        Self::CURRENT.open_dir(dir).map(Self::from)
    }

    pub(super) fn fd(&self) -> BorrowedFd<'_> {
        self.0.as_ref().map_or(CWD, |dir| dir.as_fd())
    }

    /// Opens every file and directory of this package, so that no forked child keeps one. `mode` is for a file that the call creates.
    pub(super) fn open_with(
        &self,
        path: &Path,
        flags: OFlags,
        mode: Mode,
    ) -> io::Result<ParentOnly<fs::File>> {
        let flags = flags | OFlags::CLOEXEC | OFlags::NOCTTY;
        let opened = ParentOnly::open(|| Ok(retry_on_intr(|| openat(self.fd(), path, flags, mode))?.into()));
        opened.map_err(|error| owner::explain_permission_error(self.fd(), path, error))
    }

    pub(super) fn open(&self, path: &Path, writable: bool) -> io::Result<OsFile> {
        self.open_with(path, if writable { OFlags::RDWR } else { OFlags::RDONLY }, Mode::empty()).map(OsFile)
    }

    pub(super) fn open_dir(&self, dir: &Path) -> io::Result<ParentOnly<fs::File>> {
        self.open_with(dir, OFlags::RDONLY | OFlags::DIRECTORY, Mode::empty())
    }

    pub(super) fn create_dir_all(&self, dir: &Path) -> io::Result<()> {
        let is_dir = statat(self.fd(), dir, AtFlags::empty())
            .is_ok_and(|found| FileType::from_raw_mode(found.st_mode) == FileType::Directory);
        if !is_dir {
            // The current directory may have been deleted.
            if parent_directory(dir) != dir {
                self.create_dir_all(parent_directory(dir))?;
            }
            match mkdirat(self.fd(), dir, Mode::from_raw_mode(0o777)) {
                Ok(()) | Err(Errno::EXIST) => {}
                Err(error) => return Err(owner::explain_permission_error(self.fd(), dir, error.into())),
            }
        }
        // Sync even if the directory existed: the process that created it may have been killed before this sync.
        self.sync_parent(dir)
    }

    /// Makes the name of `dir` durable.
    pub(super) fn sync_parent(&self, dir: &Path) -> io::Result<()> {
        let parent = match self.open_dir(parent_directory(dir)) {
            // An unreadable parent was not created by this program.
            Err(error) if error.kind() == io::ErrorKind::PermissionDenied => return Ok(()),
            parent => parent?,
        };
        match sync::sync_data_and_metadata(&parent) {
            // Nor was a read-only one.
            Err(error) if sync::is_read_only_mount(&parent, &error) => Ok(()),
            synced => synced,
        }
    }

    pub(super) fn list(&self, dir: &Path) -> io::Result<Vec<String>> {
        let mut entries = self.open_dir(dir)?.convert(|dir| Ok(Dir::new(dir)?))?;
        let mut names = Vec::new();
        while let Some(entry) = entries.read().transpose()? {
            let kind = match entry.file_type() {
                // Some file systems need a stat for the file type, and the file may be gone by then.
                FileType::Unknown => {
                    match statat(entries.fd()?, entry.file_name(), AtFlags::SYMLINK_NOFOLLOW) {
                        Err(Errno::NOENT) => continue,
                        found => FileType::from_raw_mode(found?.st_mode),
                    }
                }
                kind => kind,
            };
            // Skip directories: a file system's root has `lost+found`.
            if matches!(kind, FileType::RegularFile | FileType::Symlink) {
                names.push(entry.file_name().to_string_lossy().into_owned());
            }
        }
        names.sort();
        Ok(names)
    }

    pub(super) fn temp(&self, dir: &Path) -> io::Result<OsTemp> {
        let path = unused_temp_path(dir)?;
        let file =
            self.open_with(&path, OFlags::RDWR | OFlags::CREATE | OFlags::EXCL, Mode::RUSR | Mode::WUSR)?;
        Ok(OsTemp { file: OsFile(file), name: TempName { base: self.clone(), path, is_renamed: false } })
    }

    pub(super) fn persist(&self, temp: OsTemp, to: &Path) -> io::Result<OsFile> {
        let OsTemp { file, mut name } = temp;
        renameat(name.base.fd(), &name.path, self.fd(), to)?;
        name.is_renamed = true;
        Ok(file)
    }

    pub(super) fn rename_to_temp_file(&self, from: &Path) -> io::Result<OsTemp> {
        let file = self.open(from, true)?;
        // Another name belongs to a copy of the directory, which must not change.
        if file.0.metadata()?.nlink() > 1 {
            return Err(io::ErrorKind::Unsupported.into());
        }
        let path = unused_temp_path(parent_directory(from))?;
        renameat(self.fd(), from, self.fd(), &path)?;
        Ok(OsTemp { file, name: TempName { base: self.clone(), path, is_renamed: false } })
    }

    /// Whether the file at `path` can also be reached by another name: it has a second hard link, or `path` is a symbolic link.
    pub(super) fn has_other_name(&self, path: &Path) -> bool {
        statat(self.fd(), path, AtFlags::SYMLINK_NOFOLLOW).is_ok_and(|found| {
            found.st_nlink > 1 || FileType::from_raw_mode(found.st_mode) == FileType::Symlink
        })
    }

    pub(super) fn remove(&self, path: &Path) -> io::Result<()> {
        Ok(unlinkat(self.fd(), path, AtFlags::empty())?)
    }

    pub(super) fn link(&self, from: &Path, to_base: &Self, to: &Path) -> io::Result<()> {
        Ok(linkat(self.fd(), from, to_base.fd(), to, AtFlags::empty())?)
    }

    pub(super) fn remove_dir(&self, dir: &Path) -> io::Result<()> {
        match unlinkat(self.fd(), dir, AtFlags::REMOVEDIR) {
            // The directory has foreign content: leave it.
            Err(Errno::NOTEMPTY) => Ok(()),
            removed => Ok(removed?),
        }
    }

    /// Opens the directory anew: a failure is reported once to each open file, and threads must not take it from each other.
    pub(super) fn sync_dir(&self, dir: &Path) -> io::Result<()> {
        sync::sync_data_and_metadata(&*self.open_dir(dir)?)
    }

    /// Needs no free descriptor. An open directory answers for all that is below it.
    pub(super) fn available_space(&self, dir: &Path) -> io::Result<u64> {
        let reported = self.0.as_ref().map_or_else(|| statvfs(dir), fstatvfs)?;
        // ramfs, and tmpfs without a limit, report no blocks at all: a write will find out.
        match reported.f_blocks {
            0 => Ok(u64::MAX),
            _ => Ok(reported.f_bavail.saturating_mul(reported.f_frsize)),
        }
    }
}

pub(super) fn parent_directory(path: &Path) -> &Path {
    path.parent().filter(|parent| !parent.as_os_str().is_empty()).unwrap_or(Path::new("."))
}

pub(super) fn unused_temp_path(dir: &Path) -> io::Result<PathBuf> {
    let [a, b, c, d, e, f, g, h, ..] = OsFs.entropy()?;
    Ok(dir.join(temporary::temp_file_name(u64::from_le_bytes([a, b, c, d, e, f, g, h]))))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_creation_of_directories_fails_where_not_even_the_base_is_a_directory() {
        let base = BaseDir::from(ParentOnly::open(tempfile::tempfile).unwrap());
        assert_eq!(base.create_dir_all(Path::new("a/b")).unwrap_err().kind(), io::ErrorKind::NotADirectory);
    }

    #[test]
    fn the_sync_of_a_missing_parent_is_an_error() {
        let temp = tempfile::tempdir().unwrap();
        let synced = BaseDir::CURRENT.sync_parent(&temp.path().join("missing/log"));
        assert_eq!(synced.unwrap_err().kind(), io::ErrorKind::NotFound);
    }
}
