//! The data directory's lock: `flock` on the directory itself and on the file `LOCK` in it.
//!
//! `LOCK` can be deleted as "stale" and recreated while it is held, but the directory cannot be replaced without its contents.
//! Locking the file as well gives mutual exclusion with programs that lock only the file.

use std::fs;
use std::io::{self, Read, Write};
use std::path::Path;
use std::time::{Duration, Instant};

use rustix::fs::{FlockOperation, flock};
use rustix::io::Errno;

use crate::fs::{Claim, LOCK, LockError};

/// How long a start waits for the lock. A killed process releases its locks after its memory, which takes a second at 4 GiB. This
/// crate's tests hold the lock on purpose, so they use a shorter timeout.
const LOCK_TIMEOUT: Duration = if cfg!(test) { Duration::from_secs(2) } else { Duration::from_secs(10) };
/// How long a read-only command waits for the lock. It is short because the user can repeat the command.
const INSPECT_TIMEOUT: Duration = Duration::from_millis(250);
const POLL: Duration = Duration::from_millis(10);

/// The lock on a directory. The OS releases it when the process exits, however it exits.
#[derive(Debug)]
pub struct OsLock(#[expect(dead_code, reason = "held for its drop, which unlocks")] Vec<fs::File>);

/// Locks the directory, then the `LOCK` file in it.
pub(super) fn directory(dir: &Path, claim: Claim) -> Result<OsLock, LockError> {
    let until = Instant::now()
        + match claim {
            Claim::Write => LOCK_TIMEOUT,
            Claim::Look => INSPECT_TIMEOUT,
        };
    // Lock the directory before touching LOCK: a new LOCK file must not hide the current holder's process id.
    let directory = fs::File::open(dir).map_err(LockError::Io)?;
    let path = dir.join(LOCK);
    match wait_for(&directory, &path, until) {
        Err(LockError::Io(error)) => {
            tracing::warn!(dir = %dir.display(), %error, "this file system does not lock directories: LOCK alone guards it");
        }
        locked => locked?,
    }
    let Some(file) = lock_file(&path, claim).map_err(LockError::Io)? else {
        return Ok(OsLock(vec![directory]));
    };
    wait_for(&file, &path, until)?;
    if claim == Claim::Write {
        name_holder(&file, &path);
    }
    Ok(OsLock(vec![directory, file]))
}

/// Locks only a lock file.
pub(super) fn file(path: &Path) -> Result<OsLock, LockError> {
    let file = writable(path).map_err(LockError::Io)?;
    wait_for(&file, path, Instant::now() + INSPECT_TIMEOUT)?;
    name_holder(&file, path);
    Ok(OsLock(vec![file]))
}

/// Writes the process id into the lock file, for information only: on a full disk the lock holds without it.
fn name_holder(mut file: &fs::File, path: &Path) {
    let named = super::within_limit(0).and_then(|()| file.set_len(0));
    if let Err(error) = named.and_then(|()| writeln!(file, "{}", std::process::id())) {
        tracing::warn!(path = %path.display(), %error, "cannot write the process id into the lock file");
    }
}

fn writable(path: &Path) -> io::Result<fs::File> {
    fs::OpenOptions::new().read(true).write(true).create(true).truncate(false).open(path)
}

/// Opens the lock file, and creates it for a writer. `None` if a reader finds none.
fn lock_file(path: &Path, claim: Claim) -> io::Result<Option<fs::File>> {
    match claim {
        Claim::Write => writable(path).map(Some),
        Claim::Look => match fs::File::open(path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            opened => opened.map(Some),
        },
    }
}

/// flock belongs to the open file, not to the process, so a second open in this process is refused like any other.
fn wait_for(file: &fs::File, names_holder: &Path, until: Instant) -> Result<(), LockError> {
    let mut told = false;
    while let Err(error) = flock(file, FlockOperation::NonBlockingLockExclusive) {
        if error != Errno::WOULDBLOCK && error != Errno::INTR {
            return Err(LockError::Io(error.into()));
        }
        let pid = holder(names_holder);
        let left = until.saturating_duration_since(Instant::now());
        if left.is_zero() {
            return Err(LockError::Held { pid });
        }
        if !std::mem::replace(&mut told, true) {
            tracing::info!(lock = %names_holder.display(), pid, "the directory is in use; waiting up to {left:.0?} for its holder to exit");
        }
        std::thread::sleep(POLL);
    }
    Ok(())
}

/// The process that last locked `dir`, according to the lock file. It may have exited, or have another id in this PID namespace:
/// use this only for diagnostics and tests.
pub fn lock_holder(dir: &Path) -> Option<u32> {
    holder(&dir.join(LOCK))
}

fn holder(path: &Path) -> Option<u32> {
    let mut text = String::new();
    fs::File::open(path).ok()?.take(16).read_to_string(&mut text).ok()?;
    text.trim().parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Older versions lock only the lock file, and still run during a rolling upgrade.
    #[test]
    fn a_program_that_locks_the_file_alone_is_kept_out_and_keeps_out() {
        let temp = tempfile::tempdir().unwrap();
        let file = fs::File::create(temp.path().join(LOCK)).unwrap();
        let theirs = || flock(&file, FlockOperation::NonBlockingLockExclusive);
        let held = directory(temp.path(), Claim::Write).unwrap();
        assert_eq!(theirs(), Err(Errno::WOULDBLOCK));
        drop(held);
        theirs().unwrap();
        assert!(matches!(directory(temp.path(), Claim::Look), Err(LockError::Held { .. })));
    }

    /// A killed process releases its locks after its memory.
    #[test]
    fn a_holder_that_is_ending_is_waited_for() {
        let temp = tempfile::tempdir().unwrap();
        let held = directory(temp.path(), Claim::Write).unwrap();
        let (dir, path) = (fs::File::open(temp.path()).unwrap(), temp.path().join(LOCK));
        assert!(matches!(wait_for(&dir, &path, Instant::now()), Err(LockError::Held { .. })));
        std::thread::scope(|scope| {
            scope.spawn(move || {
                std::thread::sleep(10 * POLL);
                drop(held);
            });
            wait_for(&dir, &path, Instant::now() + Duration::from_secs(60)).unwrap();
        });
    }
}
