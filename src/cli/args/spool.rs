//! `-` in place of a backup file. The backup passes through a private temporary file, so that it is verified whole before any of
//! it is used or sent, and a slow pipe holds up no member.

use std::fs::{File, Permissions};
use std::io::{self, IsTerminal, Write};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use raftmap::backup::{self, Backup};
use tempfile::TempDir;

use crate::cli::exit::{Exit, Failure, chain};
use crate::cli::terminal::{output, progress};

/// Whether this argument means standard input or output.
pub(crate) fn is_pipe(path: &Path) -> bool {
    path == Path::new("-")
}

/// A file in a directory that only this user can enter. Dropping it deletes both.
pub(crate) struct Spool {
    pub(crate) path: PathBuf,
    dir: TempDir,
}

impl Spool {
    fn new(name: &str, is_terminal: bool) -> Result<Self, Failure> {
        if is_terminal {
            return Err(Failure::usage(
                "a backup is binary data, and `-` is a terminal here: use a pipe or name a file",
            ));
        }
        let dir =
            tempfile::Builder::new().prefix("raftmap-").permissions(Permissions::from_mode(0o700)).tempdir();
        dir.map(|dir| Self { path: dir.path().join(name), dir }).map_err(|error| no_room(&error))
    }

    /// The place for a backup that [`send`](Self::send) will write to standard output.
    pub(crate) fn for_output() -> Result<Self, Failure> {
        Self::new("standard-output", io::stdout().is_terminal())
    }

    /// Writes the file to standard output. Unlike for other output, a reader that leaves early is an error.
    pub(crate) async fn send(self) -> Result<(), Failure> {
        let mut file = File::open(&self.path).map_err(|error| no_room(&error))?;
        // From here on even SIGKILL leaves nothing behind.
        drop(self.dir);
        let copy = move || {
            let mut out = output::stdout();
            io::copy(&mut file, &mut out).and_then(|_| out.flush())
        };
        progress::blocking("writing the backup", copy).await.map_err(|error| {
            Failure::new(
                Exit::Storage,
                format!("the backup on standard output is incomplete, discard it: {error}"),
            )
        })
    }

    /// Reads standard input to its end, and verifies that it is one whole backup. `damaged` is the exit code if it is not.
    pub(crate) async fn receive(damaged: Exit) -> Result<(Self, Backup), Failure> {
        let spool = Self::new("standard-input", io::stdin().is_terminal())?;
        let path = spool.path.clone();
        let read = move || {
            let copied =
                File::create(&path).and_then(|mut file| io::copy(&mut io::stdin().lock(), &mut file));
            let bytes = copied.map_err(|error| no_room(&error))?;
            backup::check(&path).map_err(|error| {
                let words =
                    format!("the {bytes} bytes of standard input are not a whole backup, was the pipe cut?");
                Failure::new(damaged, format!("{words} {}", chain(&error)))
            })
        };
        Ok((spool, progress::blocking("reading standard input", read).await?))
    }
}

fn no_room(error: &io::Error) -> Failure {
    let dir = std::env::temp_dir();
    let words = format!(
        "cannot pass the backup through {}: {error}; set TMPDIR to a directory with room for it",
        dir.display()
    );
    Failure::new(Exit::Storage, words)
}
