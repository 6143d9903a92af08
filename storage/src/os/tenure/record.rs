//! The calls on the owner's record: the folder `RAFTMAP-OWNER`, and the [token](super) in it.

use std::ffi::CString;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

use raftmap_process::fork::PerProcess;
use rustix::fs::{AtFlags, FileType, Mode, OFlags, mkdirat, renameat, statat};
use rustix::io::Errno;

use super::handover::open_uncached;
use super::token::{self, LockReach, Predecessor, STALE_AFTER, Token};
use crate::error::AdvisedIoError;
use crate::fs::{Fs, LOCK, LockError};
use crate::lsn::Lsn;
use crate::names::OWNER_RECORD_DIR;
use crate::node_file::NODE_FILE_NAME;
use crate::os::base::BaseDir;
use crate::os::lock::{LockRequest, read_holder_pid};
use crate::os::mounts::SINGLE_MOUNT_VARIABLE;
use crate::os::{OsFs, owner};
use crate::stop_mark;

/// The pause between two looks at a token that is held.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// The tokens that this process has last found stale. A command may read a directory in several steps, and waits once.
static KNOWN_STALE: PerProcess<Mutex<Vec<String>>> = PerProcess::new();

/// What the last writer of a directory has left. This changes before a later writer acknowledges anything.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum LastWriter {
    /// There is no token, and either no log or no writer beyond the reach of the locks.
    Nobody,
    /// It had no token, and has closed the log at this LSN.
    Closed(Lsn),
    /// It has no token, and has not closed the log: it runs, or was killed.
    Unclosed,
    /// It has left these tokens.
    Tokens(Vec<String>),
}

/// The record of one data directory, which need not exist.
#[derive(Debug)]
pub(super) struct OwnerRecord {
    pub(super) base: BaseDir,
    /// The data directory, relative to `base`.
    pub(super) dir: PathBuf,
    /// The record's folder, relative to `base`.
    folder: PathBuf,
    /// The same path, ready for the system call that each write makes.
    c_folder: CString,
}

impl OwnerRecord {
    pub(super) fn of(base: &BaseDir, dir: &Path) -> Self {
        let folder = dir.join(OWNER_RECORD_DIR);
        // No directory has a NUL in its path, and the empty path finds nothing either.
        let c_folder = CString::new(folder.as_os_str().as_encoded_bytes()).unwrap_or_default();
        Self { base: base.clone(), dir: dir.into(), folder, c_folder }
    }

    pub(super) fn exists(&self) -> bool {
        statat(self.base.fd(), self.c_folder.as_c_str(), AtFlags::SYMLINK_NOFOLLOW)
            .is_ok_and(|found| FileType::from_raw_mode(found.st_mode) == FileType::Directory)
    }

    /// Returns the sorted names of the tokens. They may come from a cache.
    pub(super) fn tokens(&self) -> io::Result<Vec<String>> {
        match self.base.list(&self.folder) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Vec::new()),
            names => Ok(names?.into_iter().filter(|name| name.starts_with(token::PREFIX)).collect()),
        }
    }

    /// Waits until no writer seems to run, and `take` has returned `true` for the tokens that are there.
    ///
    /// The timeout of `request` applies only once a writer has shown itself, or may run without a token. So however
    /// short the timeout is, an open succeeds after the kill of a token's holder.
    pub(super) fn await_vacancy(
        &self,
        locks: LockReach,
        request: &LockRequest,
        mut take: impl FnMut(&[String]) -> io::Result<bool>,
    ) -> Result<Predecessor, LockError> {
        let known_stale = || KNOWN_STALE.get().lock().unwrap_or_else(PoisonError::into_inner);
        let mut names = self.tokens().map_err(LockError::Io)?;
        let mut seen_since = Instant::now();
        let mut has_met_writer = false;
        let mut has_logged = false;

        loop {
            let unchanged_for = if *known_stale() == names { STALE_AFTER } else { seen_since.elapsed() };
            let current = self.tokens().map_err(LockError::Io)?;
            let is_unclosed =
                self.last_writer_beyond(locks, &current).map_err(LockError::Io)? == LastWriter::Unclosed;
            if current != names || is_unclosed {
                names = current;
                seen_since = Instant::now();
                has_met_writer = true;
            } else if let Some(predecessor) = Predecessor::of(&names, unchanged_for, locks) {
                if predecessor == Predecessor::Silent {
                    known_stale().clone_from(&names);
                }
                if take(&names).map_err(LockError::Io)? {
                    return Ok(predecessor);
                }
                has_met_writer = true;
            }

            if request.is_cancelled() || (has_met_writer && request.is_overdue()) {
                return Err(if is_unclosed { unclosed_error() } else { self.held_error() });
            }
            if !has_logged {
                has_logged = true;
                tracing::info!(
                    "the last writer has not closed the directory, and this mount's locks cannot show that it has ended; \
                     waiting for it"
                );
            }
            std::thread::sleep(POLL_INTERVAL);
        }
    }

    fn held_error(&self) -> LockError {
        let pid = read_holder_pid(&self.base, &self.dir.join(LOCK));
        LockError::Held { pid: pid.filter(|pid| *pid != std::process::id()) }
    }

    /// Returns what the last writer has left, given the record's `tokens`. Without a token, this reads the log's end.
    fn last_writer(&self, tokens: &[String]) -> io::Result<LastWriter> {
        if !token::is_tokenless(tokens) {
            return Ok(LastWriter::Tokens(tokens.to_vec()));
        }
        let names = self.base.list(&self.dir)?;
        if !names.iter().any(|name| name == NODE_FILE_NAME) {
            return Ok(LastWriter::Nobody);
        }

        let open = |name: &str| open_uncached(&self.base, &self.dir.join(name));
        for (disk, end) in names.iter().filter_map(|name| stop_mark::parse_file_name(name)) {
            if stop_mark::is_at_end(disk, end, open)? {
                return Ok(LastWriter::Closed(end));
            }
        }
        Ok(LastWriter::Unclosed)
    }

    /// Does the work of [`Self::last_writer`], but ignores the writers whom `locks` keep out.
    pub(super) fn last_writer_beyond(&self, locks: LockReach, tokens: &[String]) -> io::Result<LastWriter> {
        if locks.is_trusted && token::is_tokenless(tokens) {
            return Ok(LastWriter::Nobody);
        }
        self.last_writer(tokens)
    }

    /// Makes the last writer count as [`LastWriter::Unclosed`] until the next close.
    pub(super) fn withdraw_stop_marks(&self) -> io::Result<()> {
        for name in self.base.list(&self.dir)? {
            let Some(withdrawn) = stop_mark::withdrawn(&name) else { continue };
            let mark = self.dir.join(name);

            // A new name may need space, which an unlink does not. A log opens without any mark.
            if renameat(self.base.fd(), &mark, self.base.fd(), self.dir.join(withdrawn)).is_err() {
                self.base.remove(&mark)?;
            }
        }
        Ok(())
    }

    /// Returns whether the directory may have a log, and so perhaps leases.
    pub(super) fn may_have_log(&self) -> bool {
        let found = statat(self.base.fd(), self.dir.join(NODE_FILE_NAME), AtFlags::empty());
        !matches!(found, Err(Errno::NOENT))
    }

    /// Leaves a challenge to a writer that relies on its locks alone, and returns its name. Returns `None` if the record
    /// already has a challenge or a token.
    pub(super) fn challenge(&self) -> io::Result<Option<String>> {
        let number = u128::from_le_bytes(OsFs.entropy()?) as u64;
        let name = token::challenge_name(number);
        Ok(self.create(number, &name)?.then_some(name))
    }

    /// Removes a challenge, which shows its author that this writer runs. Returns `false` if the record has a real token.
    pub(super) fn answer_challenge(&self) -> io::Result<bool> {
        for name in self.tokens()? {
            // Of this unlink and a newcomer's rename, only one succeeds.
            if !token::is_challenge(&name) || self.base.remove(&self.folder.join(name)).is_err() {
                return Ok(false);
            }
        }
        let _challenged_again = self.base.remove_dir(&self.folder);
        Ok(true)
    }

    /// Replaces the tokens `names` by a newcomer's `token`. Returns `false` if a writer has shown itself.
    pub(super) fn try_take(&self, names: &[String], token: &Token) -> io::Result<bool> {
        if names.is_empty() {
            let Some(challenge) = self.challenge()? else { return Ok(false) };
            return self.try_take(&[challenge], token);
        }

        // A writer without a token has either written before this look, or removes the challenge after its write.
        if self.last_writer(names)? == LastWriter::Unclosed {
            return Ok(false);
        }
        self.exchange(names, token)
    }

    /// Replaces the tokens `names` by `token`. Returns `false` if they are no longer what the record holds.
    pub(super) fn exchange(&self, names: &[String], token: &Token) -> io::Result<bool> {
        let Some((first, others)) = names.split_first() else { return Ok(false) };
        for other in others {
            match self.base.remove(&self.folder.join(other)) {
                Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(false),
                removed => removed?,
            }
        }

        let base = self.base.fd();
        let to = self.folder.join(token.name());
        match renameat(base, self.folder.join(first), base, &to) {
            Ok(()) => Ok(true),
            // A network file system may repeat a rename that has succeeded. No other process makes the new name.
            Err(Errno::NOENT | Errno::STALE) => Ok(statat(base, &to, AtFlags::empty()).is_ok()),
            Err(error) => Err(owner::explain_permission_error(base, &self.folder, error.into())),
        }
    }

    /// Creates the folder together with the file `name`, by a rename that fails if another process was first. Returns
    /// `false` in that case. `number` makes the draft's name unique.
    fn create(&self, number: u64, name: &str) -> io::Result<bool> {
        let base = &self.base;
        // A kill may leave the draft behind. Under a temporary name, recovery would fail to unlink it as a file.
        let draft = self.folder.with_extension(format!("{number:016x}"));
        let file = draft.join(name);
        match mkdirat(base.fd(), &draft, Mode::from_raw_mode(0o777)) {
            Ok(()) | Err(Errno::EXIST) => {}
            Err(error) => return Err(error.into()),
        }

        let publish = || -> io::Result<bool> {
            let flags = OFlags::WRONLY | OFlags::CREATE | OFlags::NOFOLLOW;
            base.open_with(&file, flags, Mode::from_raw_mode(0o666))?;
            let folder = base.open_with(&draft, OFlags::DIRECTORY | OFlags::NOFOLLOW, Mode::empty())?;
            owner::copy_ownership(&*base.open_dir(&self.dir)?, &folder);
            drop(folder);

            match renameat(base.fd(), &draft, base.fd(), &self.folder) {
                Ok(()) => Ok(true),
                Err(Errno::NOTEMPTY | Errno::EXIST) => Ok(false),
                Err(error) => Err(error.into()),
            }
        };

        let published = publish();
        if !matches!(published, Ok(true)) {
            let _harmless = base.remove(&file);
            let _harmless = base.remove_dir(&draft);
        }
        published
    }
}

/// Returns the refusal of a directory whose last writer is [`LastWriter::Unclosed`].
fn unclosed_error() -> LockError {
    LockError::Io(io::Error::other(AdvisedIoError(format!(
        "it is in use by a process on another mount of the volume, or that process has ended without closing it, and the \
         locks of this mount cannot tell which; close it there, or after a crash open it there for writing and close it; \
         if you are sure that no process has it open, you can instead do that here with {SINGLE_MOUNT_VARIABLE}=1"
    ))))
}
