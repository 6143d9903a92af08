//! `-` in place of a backup file. A backup for standard output passes through a private temporary file, so that it is verified
//! whole before any of it is sent, and a slow pipe holds up no member.

use std::fs::{File, Permissions};
use std::io::{self, IsTerminal, Seek, Write};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use raftmap::storage::PathKind;
use raftmap::storage::fs::Fs;
use raftmap::storage::os::{OsFs, STDIN_PATH};
use tempfile::TempDir;

use crate::cli::exit::{CliExitCode, CliFailure};
use crate::cli::terminal::{output, progress};

/// Whether this argument means standard input or output.
pub(crate) fn is_standard_stream(path: &Path) -> bool {
    path == Path::new("-")
}

/// The path by which the library reads the source that this argument means. Warns of one that gives less than it seems to.
pub(crate) fn backup_source_path(argument: PathBuf) -> PathBuf {
    let path = if is_standard_stream(&argument) { STDIN_PATH.into() } else { argument };
    if let Ok(Some(kind @ PathKind::Snapshot)) = OsFs.path_kind(&path) {
        output::print_note(&format!("raftmap: {} is {kind}; for those, {}", path.display(), kind.advice()));
    }
    path
}

/// A file in a directory that only this user can enter. Dropping it deletes both.
pub(crate) struct StdoutBackupSpoolFile {
    pub(crate) path: PathBuf,
    dir: TempDir,
}

impl StdoutBackupSpoolFile {
    /// The place for a backup that [`copy_to_stdout`](Self::copy_to_stdout) will write to standard output.
    pub(crate) fn for_stdout() -> Result<Self, CliFailure> {
        if io::stdout().is_terminal() {
            return Err(CliFailure::usage(
                "a backup is binary data, and `-` is a terminal here: use a pipe or name a file",
            ));
        }
        let dir =
            tempfile::Builder::new().prefix("raftmap-").permissions(Permissions::from_mode(0o700)).tempdir();
        dir.map(|dir| Self { path: dir.path().join("standard-output"), dir })
            .map_err(|error| temp_file_failure(&error))
    }

    /// Writes the file to standard output. Unlike for other output, a reader that leaves early is an error.
    pub(crate) async fn copy_to_stdout(self) -> Result<(), CliFailure> {
        let mut file = File::open(&self.path).map_err(|error| temp_file_failure(&error))?;
        // A duplicate shares the file's position.
        let (sent, length) = (file.try_clone().ok(), file.metadata().ok().map(|file| file.len()));
        let position = || sent.as_ref().and_then(|mut file| file.stream_position().ok()).unwrap_or(0);
        // From here on even SIGKILL leaves nothing behind.
        drop(self.dir);
        let copy = move || {
            let mut out = output::stdout();
            io::copy(&mut file, &mut out).and_then(|_| out.flush())
        };
        let doing = || progress::with_byte_count("writing the backup", position(), length);
        progress::show_progress_during_blocking(doing, copy).await.map_err(|error| {
            CliFailure::new(
                CliExitCode::Storage,
                format!("the backup on standard output is incomplete, discard it: {error}"),
            )
        })
    }
}

fn temp_file_failure(error: &io::Error) -> CliFailure {
    let dir = std::env::temp_dir();
    let message = format!(
        "cannot pass the backup through {}: {error}; set TMPDIR to a directory with room for it",
        dir.display()
    );
    CliFailure::new(CliExitCode::Storage, message)
}
