//! The directory in which `raftmap torture`, `raftmap demo` and `raftmap bench` keep the data of their nodes.
//!
//! The user may name a directory with `--dir`, which is always kept. Otherwise the command uses a temporary directory,
//! and keeps it only if there is something to inspect, such as the data of a failed run.

use std::io;
use std::path::{Path, PathBuf};

use crate::cli::exit::CliFailure;

/// The directory for the data of one run.
#[derive(Debug)]
pub(crate) enum TortureRunDirectory {
    /// A directory that the user has named. It is never deleted.
    Given(PathBuf),
    /// A temporary directory, which is deleted when this value is dropped.
    Temporary(tempfile::TempDir),
}

impl TortureRunDirectory {
    /// Uses the `given` directory, which must be empty or missing. If none is given, creates a temporary directory
    /// whose name begins with `prefix`.
    pub(crate) fn new(given: Option<&Path>, prefix: &str) -> Result<Self, CliFailure> {
        let Some(dir) = given else {
            let temporary = tempfile::Builder::new().prefix(prefix).tempdir();
            return temporary.map(Self::Temporary).map_err(|error| {
                CliFailure::not_done(format!(
                    "cannot create a temporary directory: {error}; name one with --dir"
                ))
            });
        };

        // The directory must be empty, or the checkers would report data from an earlier run as values that were never
        // sent.
        match is_directory_empty(dir) {
            Ok(true) => Ok(Self::Given(dir.to_owned())),
            Ok(false) => {
                Err(CliFailure::usage(format!("{} is not empty: name an empty directory", dir.display())))
            }
            Err(error) => Err(CliFailure::not_done(format!("cannot use {}: {error}", dir.display()))),
        }
    }

    pub(crate) fn path(&self) -> &Path {
        match self {
            Self::Given(dir) => dir,
            Self::Temporary(dir) => dir.path(),
        }
    }

    /// Deletes a temporary directory if `is_disposable` is set, and keeps the directory in every other case. Returns
    /// the path if the directory is kept.
    pub(crate) fn keep_or_delete(self, is_disposable: bool) -> Option<PathBuf> {
        match self {
            Self::Given(dir) => Some(dir),
            Self::Temporary(_) if is_disposable => None,
            Self::Temporary(dir) => Some(dir.keep()),
        }
    }
}

/// Creates `dir` if it is missing, and returns whether it is empty.
fn is_directory_empty(dir: &Path) -> io::Result<bool> {
    std::fs::create_dir_all(dir)?;
    Ok(std::fs::read_dir(dir)?.next().is_none())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_run_directory_that_is_not_empty_is_refused() {
        let dir = tempfile::tempdir().expect("temporary directory");
        let fresh = dir.path().join("run");
        assert!(TortureRunDirectory::new(Some(&fresh), "").is_ok(), "it is made");
        assert!(TortureRunDirectory::new(Some(&fresh), "").is_ok(), "it is still empty");
        std::fs::write(fresh.join("node-1.log"), b"").expect("written");
        assert!(TortureRunDirectory::new(Some(&fresh), "").is_err());
    }

    #[test]
    fn a_temporary_run_directory_is_kept_after_a_failure_and_deleted_otherwise() {
        let directory = TortureRunDirectory::new(None, "raftmap-test-").expect("temporary directory");
        let path = directory.path().to_owned();
        assert_eq!(directory.keep_or_delete(false).as_deref(), Some(path.as_path()));
        assert!(path.exists());
        std::fs::remove_dir(path).expect("removed");
        let directory = TortureRunDirectory::new(None, "raftmap-test-").expect("temporary directory");
        let path = directory.path().to_owned();
        assert_eq!(directory.keep_or_delete(true), None);
        assert!(!path.exists());
    }
}
