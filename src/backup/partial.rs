//! The temporary folder in which a backup is written, and the removal of those that killed backups have left.

use std::ffi::OsStr;
use std::io;
use std::path::{Path, PathBuf};

use raftmap_process::without_forks;
use raftmap_storage::fs::{DirectoryLockMode, Fs, LOCK};
use raftmap_storage::os::{OsFs, absolute_path_if_accessible};
use raftmap_storage::snapshot::parse_file_name;

use super::{BackupError, run_blocking_io};

/// The backup while it is written, in a new folder beside the target file: `FILE.part-` and a random number.
pub(super) struct PartialBackup {
    file: PathBuf,
    pub(super) folder: PathBuf,
    /// Distinguishes this folder from that of a killed backup. On a file system without locks, leftovers are never removed.
    _lock: Option<<OsFs as Fs>::Lock>,
}

impl PartialBackup {
    pub(super) async fn begin(file: &Path) -> Result<Self, BackupError> {
        let file = file.to_path_buf();
        run_blocking_io(move || Self::create(file)).await?
    }

    fn create(file: PathBuf) -> Result<Self, BackupError> {
        let failed = |path: &Path, source| BackupError::Io { path: path.to_path_buf(), source };
        let name = if file.is_dir() { None } else { file.file_name() };
        let mut name = name.ok_or_else(|| failed(&file, io::ErrorKind::IsADirectory.into()))?.to_os_string();
        // The final rename would replace a device, a pipe or a link to one with a plain file.
        if file == Path::new("-") || file.symlink_metadata().is_ok_and(|found| !found.is_file()) {
            return Err(failed(
                &file,
                io::Error::other("a backup goes to a plain file, not to a link, pipe or device"),
            ));
        }
        let file = absolute_path_if_accessible(&file);
        name.push(".part-");
        remove_abandoned_backup_folders(parent_directory(&file), &name);
        let random = OsFs.entropy().map_err(|source| failed(&file, source))?;
        name.push(format!("{:032x}", u128::from_le_bytes(random)));
        let folder = parent_directory(&file).join(name);
        std::fs::create_dir(&folder).map_err(|source| failed(&folder, source))?;
        let lock = OsFs.claim(&folder, DirectoryLockMode::Write).ok();
        Ok(Self { file, folder, _lock: lock })
    }

    /// Renames the finished snapshot to the target file, and syncs the directory.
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

fn parent_directory(file: &Path) -> &Path {
    file.parent().filter(|parent| !parent.as_os_str().is_empty()).unwrap_or(Path::new("."))
}

/// The names in `dir`, as far as they can be read.
fn entry_names(dir: &Path) -> Vec<std::ffi::OsString> {
    without_forks(|| {
        std::fs::read_dir(dir).into_iter().flatten().flatten().map(|entry| entry.file_name()).collect()
    })
}

/// Removes the leftovers of killed backups to the same file: folders whose lock is not held.
fn remove_abandoned_backup_folders(parent: &Path, prefix: &OsStr) {
    for entry in entry_names(parent) {
        let folder = parent.join(&entry);
        let is_random = |rest: &[u8]| rest.len() == 32 && rest.iter().all(u8::is_ascii_hexdigit);
        if entry.as_encoded_bytes().strip_prefix(prefix.as_encoded_bytes()).is_some_and(is_random)
            && folder.join(LOCK).exists()
            && let Ok(_lock) = OsFs.claim(&folder, DirectoryLockMode::Look)
        {
            remove_partial_backup_folder(&folder);
        }
    }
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
