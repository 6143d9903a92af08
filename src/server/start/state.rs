//! Finds out what a path holds, so that every way in gives the same account of it: a node, a host, a guest, a
//! read-only open, the Python package, a restore, and the commands that read a log.
//!
//! [`DirectoryState::of`] takes no lock and reads no log, so it works beside any process. What only the log shows is
//! left to [`whole`](super::whole).

use std::io;
use std::path::Path;

use raftmap_storage::fs::Fs;
use raftmap_storage::names::{RESTORE_MARKER_FILE, is_data_dir_file_name};
use raftmap_storage::{DAMAGED, OpenError, PathKind, has_log};

use crate::server::StartError;

/// The explanation for a directory whose restore was interrupted, or still runs.
const UNFINISHED_RESTORE: &str = "a restore into it has not finished, so it holds no map: unless it still runs, run the same restore again, or empty the directory";

/// What a path holds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum DirectoryState {
    /// The path has no file of a map. It may be missing, or no directory.
    NoMap,
    /// A restore has begun, and has not written the map.
    UnfinishedRestore,
    /// The directory has files of a map, sound or not.
    Map,
}

impl DirectoryState {
    /// Returns the state of `dir`. Fails if the directory exists, and cannot be listed.
    pub(crate) fn of(fs: &impl Fs, dir: &Path) -> Result<Self, OpenError> {
        let names = match fs.list(dir) {
            Ok(names) => names,
            Err(error) if matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::NotADirectory) => {
                Vec::new()
            }
            Err(source) => return Err(OpenError::Io { op: "list", path: dir.into(), source }),
        };

        if names.iter().any(|name| name == RESTORE_MARKER_FILE) {
            return Ok(Self::UnfinishedRestore);
        }

        Ok(if names.iter().any(|name| is_data_dir_file_name(name)) { Self::Map } else { Self::NoMap })
    }
}

/// Returns the error for a directory whose restore has not finished.
pub(super) fn unfinished_restore(dir: &Path) -> OpenError {
    OpenError::Io { op: "use", path: dir.into(), source: io::Error::other(UNFINISHED_RESTORE) }
}

/// Refuses a directory whose restore has not finished.
///
/// # Errors
/// Also if the directory cannot be listed.
pub fn check_not_restoring(fs: &impl Fs, dir: &Path) -> Result<(), OpenError> {
    match DirectoryState::of(fs, dir)? {
        DirectoryState::UnfinishedRestore => Err(unfinished_restore(dir)),
        DirectoryState::NoMap | DirectoryState::Map => Ok(()),
    }
}

/// Refuses a path without a map, for an open that creates none.
///
/// # Errors
/// The error says what the path holds instead.
pub fn check_has_map(fs: &impl Fs, dir: &Path) -> Result<(), StartError> {
    match DirectoryState::of(fs, dir)? {
        DirectoryState::Map => Ok(()),
        DirectoryState::UnfinishedRestore => Err(unfinished_restore(dir).into()),
        DirectoryState::NoMap => {
            Err(StartError::NoMap { dir: dir.into(), advice: advice_without_map(fs, dir) })
        }
    }
}

/// Says what the path `dir`, which has no map, holds instead, and what to do.
fn advice_without_map(fs: &impl Fs, dir: &Path) -> String {
    if matches!(has_log(fs, &dir.join(DAMAGED)), Ok(true)) {
        return format!(
            "a repair has moved its files to `{DAMAGED}`; start its node again, or restore from that folder"
        );
    }

    match fs.path_kind(dir) {
        Ok(Some(PathKind::Directory | PathKind::DataDirectory) | None) | Err(_) => "check the path".into(),
        Ok(Some(kind)) => format!("it is {kind}; {}", kind.advice()),
    }
}
