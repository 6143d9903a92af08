//! The temporary folder in which a backup is written.
//!
//! An unfinished backup must never appear under the target's name. It is therefore written in a new folder beside the
//! target, which is on the same file system, and renamed once it has been verified.
//!
//! The folder is removed when the backup ends, but a killed process leaves it behind. The next backup to the same
//! target removes such folders. A running backup holds a lock on its folder, which distinguishes that folder from an
//! abandoned one.
//!
//! The rename destroys the file that has the target's name. That file must be empty, or an earlier backup of the same map.

use std::ffi::OsStr;
use std::io;
use std::path::{Path, PathBuf};

use bytes::Bytes;
use raftmap_process::without_forks;
use raftmap_storage::fs::{DirectoryLockMode, Fs, LOCK};
use raftmap_storage::names::{HOST_LOCK_FILE, is_data_dir_file_name};
use raftmap_storage::os::{OsFs, absolute_path_if_accessible};
use raftmap_storage::snapshot::{SnapshotError, SnapshotFileHeader, parse_file_name, read_header};

use super::image::cluster_id_in;
use super::{BackupError, run_blocking_io};
use crate::raft::membership::configuration::Configuration;

/// The number of hexadecimal digits at the end of a temporary folder's name, which spell a random `u128`.
const RANDOM_DIGITS: usize = 32;

/// A backup that is being written. Dropping it removes the temporary folder.
pub(super) struct PartialBackup {
    /// The target: the path that the finished backup gets.
    file: PathBuf,
    /// The temporary folder beside the target. Its name is the target's, followed by `.part-` and a random number.
    pub(super) folder: PathBuf,
    /// The lock that marks the folder as in use. `None` if it could not be taken. On a file system without locks,
    /// abandoned folders are never removed.
    _lock: Option<<OsFs as Fs>::Lock>,
}

impl PartialBackup {
    /// Creates the temporary folder for a backup to `file`, without blocking the async runtime.
    pub(super) async fn begin(file: &Path) -> Result<Self, BackupError> {
        let file = file.to_path_buf();
        run_blocking_io(move || Self::create(file)).await?
    }

    /// Checks that `file` can be the target of a backup, removes abandoned folders, and creates and locks a new folder.
    fn create(file: PathBuf) -> Result<Self, BackupError> {
        let failed = |path: &Path, source| BackupError::Io { path: path.to_path_buf(), source };

        let mut name = match file.file_name() {
            Some(name) if !file.is_dir() => name.to_os_string(),
            _ => return Err(failed(&file, io::ErrorKind::IsADirectory.into())),
        };

        // The final rename would replace a device, a pipe or a link to one with a plain file.
        if file == Path::new("-") || file.symlink_metadata().is_ok_and(|found| !found.is_file()) {
            return Err(failed(
                &file,
                io::Error::other("a backup goes to a plain file, not to a link, pipe or device"),
            ));
        }

        if is_file_of_data_directory(&file) {
            let why = "the map in that directory needs this name for a file of its own: choose another name";
            return Err(failed(&file, io::Error::other(why)));
        }

        let file = absolute_path_if_accessible(&file);
        read_earlier_backup(&file)?;
        name.push(".part-");
        remove_abandoned_backup_folders(parent_directory(&file), &name);

        let random = OsFs.entropy().map_err(|source| failed(&file, source))?;
        name.push(format!("{:032x}", u128::from_le_bytes(random)));
        let folder = parent_directory(&file).join(name);
        std::fs::create_dir(&folder).map_err(|source| failed(&folder, source))?;
        let lock = OsFs.lock(&folder.join(LOCK)).ok();

        Ok(Self { file, folder, _lock: lock })
    }

    /// Fails unless a backup with this `header` and encoded `configuration` may replace what is at the target: a backup of
    /// its own cluster, or of the one from which that was restored.
    pub(super) fn check_may_replace(
        &self,
        header: &SnapshotFileHeader,
        configuration: &[u8],
    ) -> Result<(), BackupError> {
        let Some((earlier, earlier_configuration)) = read_earlier_backup(&self.file)? else { return Ok(()) };
        let parent = Configuration::decode(configuration).ok().and_then(|own| own.restored_from_cluster_id());

        let is_own = match (cluster_id_in(&earlier_configuration), cluster_id_in(configuration)) {
            (Some(theirs), Some(own)) => theirs == own || Some(theirs) == parent,
            // At cluster version 1 a backup has no id, only the name from the certificate authority.
            (None, _) | (_, None) => earlier.cluster == header.cluster,
        };
        if is_own { Ok(()) } else { Err(occupied(&self.file, "a backup of another map or cluster")) }
    }

    /// Renames the finished file `published` to the target, and syncs the target's directory.
    pub(super) fn rename_to_target(&self, published: &Path) -> Result<(), BackupError> {
        let renamed = std::fs::rename(published, &self.file);
        let synced = renamed.and_then(|()| OsFs.sync_dir(parent_directory(&self.file)));
        synced.map_err(|source| BackupError::Io { path: self.file.clone(), source })
    }
}

impl Drop for PartialBackup {
    fn drop(&mut self) {
        remove_partial_backup_folder(&self.folder);
    }
}

/// Returns the header and the encoded configuration of the backup at `file`, or `None` if that file is missing or empty.
/// Fails if it is any other file.
fn read_earlier_backup(file: &Path) -> Result<Option<(SnapshotFileHeader, Bytes)>, BackupError> {
    if file.metadata().is_ok_and(|found| found.len() == 0) {
        return Ok(None);
    }
    match read_header(&OsFs, file) {
        Ok(found) => Ok(Some(found)),
        Err(_) if !file.exists() => Ok(None),
        Err(error @ SnapshotError::Io { .. }) => Err(error.into()),
        Err(_) => Err(occupied(file, "not a backup that this version can read")),
    }
}

fn occupied(file: &Path, what: &str) -> BackupError {
    let why = format!(
        "the file with that name is {what}, and would be lost: choose another name, or delete that file"
    );
    BackupError::Io { path: file.into(), source: io::Error::new(io::ErrorKind::AlreadyExists, why) }
}

/// Returns whether `file` lies in a data directory, and has a name that the directory's map uses. A backup would destroy that
/// map by replacing the file.
fn is_file_of_data_directory(file: &Path) -> bool {
    let Some(name) = file.file_name().and_then(OsStr::to_str) else { return false };
    let is_used_by_maps = is_data_dir_file_name(name) || [LOCK, HOST_LOCK_FILE].contains(&name);
    is_used_by_maps && parent_directory(file).join("NODE").exists()
}

/// Returns the directory that contains `file`, which is `.` for a bare file name.
fn parent_directory(file: &Path) -> &Path {
    file.parent().filter(|parent| !parent.as_os_str().is_empty()).unwrap_or(Path::new("."))
}

/// Returns the names of the entries in `dir`, skipping whatever cannot be read.
fn entry_names(dir: &Path) -> Vec<std::ffi::OsString> {
    // A forked child must not inherit the directory's descriptor.
    without_forks(|| {
        std::fs::read_dir(dir).into_iter().flatten().flatten().map(|entry| entry.file_name()).collect()
    })
}

/// Removes the folders that killed backups have left in `parent`: those whose name is `prefix` and a random number, and
/// whose lock is free.
fn remove_abandoned_backup_folders(parent: &Path, prefix: &OsStr) {
    for entry in entry_names(parent) {
        if !is_partial_backup_name(&entry, prefix) {
            continue;
        }

        // Without a lock file, the folder may belong to a backup that has only just created it.
        let folder = parent.join(&entry);
        if folder.join(LOCK).exists()
            && let Ok(_lock) = OsFs.claim(&folder, DirectoryLockMode::Look)
        {
            remove_partial_backup_folder(&folder);
        }
    }
}

/// Returns whether `name` consists of `prefix` and a random number.
fn is_partial_backup_name(name: &OsStr, prefix: &OsStr) -> bool {
    let Some(digits) = name.as_encoded_bytes().strip_prefix(prefix.as_encoded_bytes()) else { return false };
    digits.len() == RANDOM_DIGITS && digits.iter().all(u8::is_ascii_hexdigit)
}

/// Removes a folder that holds only a backup's temporary files. A folder with any other content is left alone.
fn remove_partial_backup_folder(folder: &Path) {
    let is_ours = |name: &str| name == LOCK || name.starts_with("tmp-") || parse_file_name(name).is_some();
    let names = entry_names(folder);

    if names.iter().all(|name| name.to_str().is_some_and(is_ours)) {
        for name in names.iter() {
            _ = std::fs::remove_file(folder.join(name));
        }
        let _stays = std::fs::remove_dir(folder);
    }
}

#[cfg(test)]
mod tests {
    use raftmap_storage::snapshot::file_name;

    use super::*;

    #[test]
    fn a_backup_removes_only_the_temporary_folders_of_killed_backups() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("map");
        let folder = |name: &str, files: &[&str]| {
            let folder = dir.path().join(name);
            std::fs::create_dir(&folder).unwrap();
            for file in files.iter() {
                std::fs::write(folder.join(file), "x").unwrap();
            }
            folder
        };
        let snapshot = file_name(raftmap_storage::types::Position::new(7, 1));
        let dead = folder(&format!("map.part-{:032x}", 1), &[LOCK, "tmp-1", &snapshot]);
        let others = [
            folder("map.part-old", &[LOCK, "tmp-1", &snapshot]),
            folder("map.part", &["tmp-1", &snapshot]),
            folder(&format!("map.part-{:032x}", 2), &["tmp-1", &snapshot]),
            folder(&format!("map.part-{:032x}", 3), &[LOCK, "notes", &snapshot]),
            folder(&format!("map2.part-{:032x}", 1), &[LOCK, &snapshot]),
        ];
        let first = PartialBackup::create(file.clone()).unwrap();
        std::fs::write(first.folder.join("tmp-1"), "x").unwrap();
        let second = PartialBackup::create(file).unwrap();
        assert!(!dead.exists() && first.folder.join("tmp-1").exists() && second.folder.exists());
        assert!(others.iter().all(|folder| folder.join(&snapshot).exists()));
        drop((first, second));
        assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), others.len());
    }
}
