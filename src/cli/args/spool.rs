//! Handles `-` in place of the name of a backup file, which means standard input or standard output.
//!
//! A backup for standard output is first *spooled*: written to a temporary file without a name. So the whole backup is
//! verified before any of it is sent, and a slow pipe does not hold up the member that supplies it.

use std::io::{self, IsTerminal, Write};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use raftmap::backup::{BackupError, VerifiedBackup};
use raftmap::storage::PathKind;
use raftmap::storage::fs::Fs;
use raftmap::storage::os::{OsFs, STDIN_PATH};

use crate::cli::exit::{CliExitCode, CliFailure, chain};
use crate::cli::terminal::{output, progress};

/// The number of bytes that are copied to standard output at a time.
const COPY_STEP_BYTES: usize = 1 << 20;

/// Returns whether a path argument is `-`, which means standard input or standard output.
pub(crate) fn is_standard_stream(path: &Path) -> bool {
    path == Path::new("-")
}

/// Returns the path from which the library reads the backup that `argument` names. Prints a warning if it is the
/// snapshot file of a data directory, which lacks the writes in that directory's log.
pub(crate) fn backup_source_path(argument: PathBuf) -> PathBuf {
    let path = if is_standard_stream(&argument) { STDIN_PATH.into() } else { argument };
    if let Ok(Some(kind @ PathKind::Snapshot)) = OsFs.path_kind(&path) {
        output::print_note(&format!("raftmap: {} is {kind}; for those, {}", path.display(), kind.advice()));
    }
    path
}

/// Fails if standard output is a terminal, which is no place for a backup.
pub(crate) fn check_stdout_takes_backup() -> Result<(), CliFailure> {
    if io::stdout().is_terminal() {
        return Err(CliFailure::usage(
            "a backup is binary data, and `-` is a terminal here: use a pipe or name a file",
        ));
    }
    Ok(())
}

/// Copies a spooled backup to standard output, and shows the progress. A reader that closes the pipe early is an error
/// here, unlike for other output, because its backup is incomplete.
pub(crate) async fn copy_to_stdout(backup: VerifiedBackup) -> Result<(), CliFailure> {
    let length = backup.summary().bytes;
    let sent = Arc::new(AtomicU64::new(0));
    let progress_bytes = sent.clone();

    let copy = move || {
        let mut out = output::stdout();
        for offset in (0..length).step_by(COPY_STEP_BYTES) {
            sent.store(offset, Ordering::Relaxed);
            let chunk = backup.file().read_checked(offset, COPY_STEP_BYTES).map_err(io::Error::other)?;
            out.write_all(&chunk)?;
        }
        out.flush()
    };

    let activity = || {
        progress::with_byte_count("writing the backup", progress_bytes.load(Ordering::Relaxed), Some(length))
    };
    progress::show_progress_during_blocking(activity, copy).await.map_err(|error| {
        CliFailure::new(
            CliExitCode::Storage,
            format!("the backup on standard output is incomplete, discard it: {error}"),
        )
    })
}

/// Returns the failure to report when the temporary file of a spooled backup cannot be written.
pub(crate) fn temp_file_failure(error: &BackupError) -> CliFailure {
    let message = format!(
        "cannot pass the backup through {}: {}; set TMPDIR to a directory with room for it",
        std::env::temp_dir().display(),
        chain(error)
    );
    CliFailure::new(CliExitCode::Storage, message)
}
