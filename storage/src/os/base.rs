//! The system calls that take a path, each made relative to a base directory.
//!
//! Both real file systems are built on [`BaseDir`]. [`OsFs`] uses the current directory as its base.
//! [`PinnedDirFs`](super::PinnedDirFs) uses an open descriptor of the data directory, so its calls (`openat`,
//! `renameat` and so on) reach that directory even after a rename. Most methods here implement the method of the same
//! name in [`Fs`].

use std::fs;
use std::io;
use std::os::fd::{AsFd, BorrowedFd};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use raftmap_process::ParentOnly;
use rustix::fs::{
    AtFlags, CWD, Dir, FileType, Gid, Mode, OFlags, StatVfs, Uid, chownat, fchown, fstatvfs, linkat, mkdirat,
    openat, renameat, statat, statvfs, unlinkat,
};
use rustix::io::{Errno, retry_on_intr};

use super::{OsFile, OsFs, OsTemp, owner, sync};
use crate::fs::Fs;
use crate::names::temporary;

/// The directory at which relative paths start: an open directory, or the current directory for `None`.
#[derive(Clone, Debug)]
pub(super) struct BaseDir(Option<Arc<ParentOnly<fs::File>>>);

/// The name of a temporary file. Dropping the value unlinks the file, unless it has been renamed.
#[derive(Debug)]
pub(super) struct TempName {
    base: BaseDir,
    /// The file's path relative to `base`.
    path: PathBuf,
    /// Whether the file has received its final name, and so must be kept.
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
    /// The process's current directory, whichever that is at the time of a call.
    pub(super) const CURRENT: Self = Self(None);

    /// Opens `dir` as a base.
    pub(super) fn of(dir: &Path) -> io::Result<Self> {
        Self::CURRENT.open_dir(dir).map(Self::from)
    }

    /// Returns the descriptor to pass to the `*at` system calls.
    pub(super) fn fd(&self) -> BorrowedFd<'_> {
        match &self.0 {
            Some(dir) => dir.as_fd(),
            None => CWD,
        }
    }

    /// Returns the user and the group to whom root gives what it creates here, if this is another user's data directory.
    pub(super) fn represented_user(&self) -> Option<(Uid, Gid)> {
        owner::represented_user(self.0.as_ref()?.as_fd())
    }

    /// Returns whether this process is root, and this is another user's data directory.
    pub(super) fn is_foreign_to_root(&self) -> bool {
        self.0.as_ref().is_some_and(|dir| owner::is_root_in_foreign_directory(dir.as_fd()))
    }

    /// Gives the socket or directory that this process has just created at `path` to the user that it represents.
    pub(super) fn give_to_represented_user(&self, path: &Path) {
        if let Some((uid, gid)) = self.represented_user() {
            let _may_be_refused = chownat(self.fd(), path, Some(uid), Some(gid), AtFlags::SYMLINK_NOFOLLOW);
        }
    }

    /// Opens a file or directory. `mode` gives the permissions of a file that the call creates.
    ///
    /// This package opens its files through this method, which ensures that no child process keeps the descriptor, and
    /// that a refused access names the file's owner.
    pub(super) fn open_with(
        &self,
        path: &Path,
        flags: OFlags,
        mode: Mode,
    ) -> io::Result<ParentOnly<fs::File>> {
        let mut flags = flags | OFlags::CLOEXEC | OFlags::NOCTTY;
        let user = if flags.contains(OFlags::CREATE | OFlags::EXCL) { self.represented_user() } else { None };
        // The directory's owner could otherwise make root write to any file.
        if flags.intersects(OFlags::RDWR | OFlags::WRONLY) && self.is_foreign_to_root() {
            flags |= OFlags::NOFOLLOW;
        }

        let opened = ParentOnly::open(|| {
            let descriptor = retry_on_intr(|| openat(self.fd(), path, flags, mode))?;
            if let Some((uid, gid)) = user {
                let _may_be_refused = fchown(&descriptor, Some(uid), Some(gid));
            }
            Ok(fs::File::from(descriptor))
        });
        opened.map_err(|error| owner::explain_permission_error(self.fd(), path, error))
    }

    /// Opens an existing file, for reading only unless `writable` is set.
    pub(super) fn open(&self, path: &Path, writable: bool) -> io::Result<OsFile> {
        let flags = if writable { OFlags::RDWR } else { OFlags::RDONLY };
        self.open_with(path, flags, Mode::empty()).map(OsFile)
    }

    pub(super) fn open_dir(&self, dir: &Path) -> io::Result<ParentOnly<fs::File>> {
        self.open_with(dir, OFlags::RDONLY | OFlags::DIRECTORY, Mode::empty())
    }

    /// Creates `dir` and any missing parents, and makes the name of each durable.
    pub(super) fn create_dir_all(&self, dir: &Path) -> io::Result<()> {
        let is_dir = statat(self.fd(), dir, AtFlags::empty())
            .is_ok_and(|found| FileType::from_raw_mode(found.st_mode) == FileType::Directory);
        if !is_dir {
            // The recursion ends at `.`, which is its own parent, and may be missing if it has been deleted.
            let parent = parent_directory(dir);
            if parent != dir {
                self.create_dir_all(parent)?;
            }

            // Another process may create the directory at the same time.
            match mkdirat(self.fd(), dir, Mode::from_raw_mode(0o777)) {
                Ok(()) => self.give_to_represented_user(dir),
                Err(Errno::EXIST) => {}
                Err(error) => return Err(owner::explain_permission_error(self.fd(), dir, error.into())),
            }
        }

        // Sync even if the directory existed: the process that created it may have been killed before this sync.
        self.sync_parent(dir)
    }

    /// Makes the name of `dir` durable by syncing its parent.
    pub(super) fn sync_parent(&self, dir: &Path) -> io::Result<()> {
        let parent = match self.open_dir(parent_directory(dir)) {
            // This program cannot have created a directory in a parent that it may not read.
            Err(error) if error.kind() == io::ErrorKind::PermissionDenied => return Ok(()),
            parent => parent?,
        };

        match sync::sync_data_and_metadata(&parent) {
            // Nor can it have created a directory on a read-only mount.
            Err(error) if sync::is_read_only_mount(&parent, &error) => Ok(()),
            synced => synced,
        }
    }

    /// Returns the sorted names of the regular files and symbolic links in `dir`.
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

            // Skip subdirectories, such as the `lost+found` at the root of a file system.
            if matches!(kind, FileType::RegularFile | FileType::Symlink) {
                names.push(entry.file_name().to_string_lossy().into_owned());
            }
        }

        names.sort();
        Ok(names)
    }

    /// Creates an empty temporary file in `dir` that only its owner can access.
    pub(super) fn temp(&self, dir: &Path) -> io::Result<OsTemp> {
        let path = unused_temp_path(dir)?;
        let flags = OFlags::RDWR | OFlags::CREATE | OFlags::EXCL;
        let file = self.open_with(&path, flags, Mode::RUSR | Mode::WUSR)?;
        Ok(OsTemp { file: OsFile(file), name: TempName { base: self.clone(), path, is_renamed: false } })
    }

    /// Renames a temporary file to its final name `to`.
    pub(super) fn persist(&self, temp: OsTemp, to: &Path) -> io::Result<OsFile> {
        let OsTemp { file, mut name } = temp;
        renameat(name.base.fd(), &name.path, self.fd(), to)?;
        name.is_renamed = true;
        super::space::trim(&file.0);
        Ok(file)
    }

    /// Gives the file at `from` a temporary name and opens it for writing, so that it can be reused. Fails with
    /// `Unsupported` if the file has another name.
    pub(super) fn rename_to_temp_file(&self, from: &Path) -> io::Result<OsTemp> {
        let file = self.open(from, true)?;

        // The other link may belong to a copy of the directory, which must not change.
        if file.0.metadata()?.nlink() > 1 || self.has_other_name(from) {
            return Err(io::ErrorKind::Unsupported.into());
        }

        let path = unused_temp_path(parent_directory(from))?;
        renameat(self.fd(), from, self.fd(), &path)?;
        Ok(OsTemp { file, name: TempName { base: self.clone(), path, is_renamed: false } })
    }

    /// Returns whether the file at `path` can also be reached by another name: it has a second hard link, or `path` is
    /// a symbolic link.
    pub(super) fn has_other_name(&self, path: &Path) -> bool {
        let Ok(found) = statat(self.fd(), path, AtFlags::SYMLINK_NOFOLLOW) else { return false };
        found.st_nlink > 1 || FileType::from_raw_mode(found.st_mode) == FileType::Symlink
    }

    pub(super) fn remove(&self, path: &Path) -> io::Result<()> {
        Ok(unlinkat(self.fd(), path, AtFlags::empty())?)
    }

    /// Creates a hard link to `from`, at the path `to` relative to `to_base`.
    pub(super) fn link(&self, from: &Path, to_base: &Self, to: &Path) -> io::Result<()> {
        Ok(linkat(self.fd(), from, to_base.fd(), to, AtFlags::empty())?)
    }

    /// Removes `dir` if it is empty.
    pub(super) fn remove_dir(&self, dir: &Path) -> io::Result<()> {
        match unlinkat(self.fd(), dir, AtFlags::REMOVEDIR) {
            // Somebody else has put files there, so leave the directory.
            Err(Errno::NOTEMPTY) => Ok(()),
            removed => Ok(removed?),
        }
    }

    /// Syncs `dir` through a newly opened descriptor. The system reports a failed sync only once per open file, so
    /// threads that shared a descriptor could miss each other's failures.
    pub(super) fn sync_dir(&self, dir: &Path) -> io::Result<()> {
        sync::sync_data_and_metadata(&*self.open_dir(dir)?)
    }

    /// Returns the bytes that may still be written in `dir`, or `u64::MAX` if there is no known limit.
    ///
    /// The call opens nothing, so it works when the process is out of descriptors. If the base is an open directory,
    /// its file system is measured in place of `dir`.
    pub(super) fn available_space(&self, dir: &Path) -> io::Result<u64> {
        self.disk_bytes(dir, |reported| reported.f_bavail)
    }

    /// Returns the size of the disk, which is measured as in [`available_space`](Self::available_space).
    pub(super) fn disk_size(&self, dir: &Path) -> io::Result<u64> {
        self.disk_bytes(dir, |reported| reported.f_blocks)
    }

    /// Returns whether the disk has no free inode. A file system without a fixed number, such as btrfs, reports none at all.
    pub(super) fn is_out_of_inodes(&self, dir: &Path) -> bool {
        self.disk_report(dir).is_ok_and(|reported| reported.f_files > 0 && reported.f_favail == 0)
    }

    fn disk_report(&self, dir: &Path) -> io::Result<StatVfs> {
        Ok(match &self.0 {
            Some(base) => fstatvfs(base)?,
            None => statvfs(dir)?,
        })
    }

    /// Returns one of the disk's counts of `blocks`, in bytes.
    fn disk_bytes(&self, dir: &Path, blocks: fn(&StatVfs) -> u64) -> io::Result<u64> {
        let reported = self.disk_report(dir)?;

        // ramfs, and tmpfs without a limit, report no blocks at all. Only a write can show that they are full.
        match reported.f_blocks {
            0 => Ok(u64::MAX),
            _ => Ok(blocks(&reported).saturating_mul(reported.f_frsize)),
        }
    }
}

/// Returns the directory that contains `path`, or `.` if the path names no parent.
pub(super) fn parent_directory(path: &Path) -> &Path {
    match path.parent() {
        Some(parent) if !parent.as_os_str().is_empty() => parent,
        Some(_) | None => Path::new("."),
    }
}

/// Returns a path in `dir` for a temporary file. The name has 64 random bits, so it is almost certainly unused.
pub(super) fn unused_temp_path(dir: &Path) -> io::Result<PathBuf> {
    let random = u128::from_le_bytes(OsFs.entropy()?) as u64;
    Ok(dir.join(temporary::temp_file_name(random)))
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
