//! Keeps a second writer out where file locks may not reach it: in another sandbox, or on another mount of the volume.
//!
//! Unless the file system is [known to be local](super::mounts::are_locks_trusted), a writer that has the
//! [locks](super::lock) also takes the *token*: the one empty file in the folder `RAFTMAP-OWNER`. The time for which a
//! process is the writer is its *tenure*.
//!
//! The token is taken, renewed and released by renaming it, and no name comes twice. So each step is a
//! compare-and-swap. No cache can answer a rename, and no two clocks are compared.
//!
//! 1. The writer renews the token twice a second.
//! 2. A newcomer takes the token at once if it is released. Otherwise the name must stay the same for five seconds. Only
//!    trusted locks spare that wait, if the holder was of the newcomer's *lock domain* (the same mount of the same kernel).
//! 3. A holder that has not released the token may still run, so the newcomer
//!    [takes its files away](handover::cut_off_predecessor).
//! 4. The writer also renews the token after each sync. If that succeeds, any successor reads the log later, and finds
//!    the write. If the token is gone, the sync fails, and the write is not acknowledged.
//!
//! # Writers without a token
//!
//! A writer on a local file system takes part if the folder has a token, since a sandbox may use the same volume.
//! Otherwise it has no token and no thread, so a missing token proves nothing. A newcomer whose locks are not trusted
//! therefore refuses a log without a token, unless the log ends at the [mark](crate::stop_mark) of an orderly close.
//!
//! A local writer may open the log just after that look. So the newcomer first leaves a *challenge*, then looks, and then
//! renames the challenge to its token. The local writer looks for the folder before each write and in step 4, and removes
//! a challenge. If it finds a real token, it has been replaced.
//!
//! # Readers
//!
//! A read-only open changes no file, and keeps no writer out. Its tenure lasts while the [last writer](LastWriter) and the
//! [state of the files](super::unlocked) stay the same, which it checks before it answers. On a local disk it relies on one
//! check for a few milliseconds. It announces that by a shared lock on `NODE`, and a new writer then lets that time pass.
//!
//! # Leases
//!
//! An open ends the *leases* of earlier runs, such as locks in the map, if the file locks show that their holders are
//! gone. Those locks only speak for one domain. So a token names its domain only while every lease that an open may end
//! is held in that domain. A writer that follows any other token first makes the leases in the map last until their TTLs
//! end, and then [settles](Tenure::settle). If it ends before that, the token leaves the same duty to the next writer.

mod handover;
mod record;
#[cfg(test)]
mod tests;
mod token;

use std::io;
use std::path::Path;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, OnceLock, PoisonError, Weak};
use std::thread::JoinHandle;
use std::time::Duration;

use raftmap_process::fork::Origin;
use rustix::time::{ClockId, clock_gettime};

use super::base::BaseDir;
use super::file_lock::{FileLock, LockMode, is_blocked};
use super::lock::LockRequest;
use super::unlocked::UnlockedReading;
use super::{OsFs, mounts};
use crate::error::{AdvisedIoError, is_no_space};
use crate::fs::{Fs, LockError};
use crate::names::OWNER_RECORD_DIR;
use crate::node_file::NODE_FILE_NAME;
use record::{LastWriter, OwnerRecord};
use token::{BEQUEATHED, LockReach, Predecessor, STALE_AFTER, Token};

/// The pause between two renewals of the token. Nine in a row may be late.
const RENEWAL_INTERVAL: Duration = Duration::from_millis(500);
/// The milliseconds after a renewal in which no other process can take the token, even if its clock is twice as fast.
const CERTAIN_MILLIS: u64 = STALE_AFTER.as_millis() as u64 / 2;
/// The milliseconds for which a reader with trusted locks relies on a check. A new writer waits twice as long,
/// unless its locks show that there is no reader.
const READER_CERTAIN_MILLIS: u64 = 10;

/// A handle by which a writer checks that it is still the only one, and a reader that there is none. Clones share the state.
#[derive(Clone, Debug)]
pub struct Tenure(Arc<TenureState>);

#[derive(Debug)]
struct TenureState {
    /// Belongs to the [`TenureGuard`], so that a handle that outlives the tenure keeps no descriptor open.
    record: Weak<OwnerRecord>,
    origin: Origin,
    /// Has the domain that the token names once the tenure is settled.
    locks: LockReach,
    /// Whether the files are safe to use, and the map has no lease of another domain that an open would end.
    is_settled: AtomicBool,
    /// Whom a process without a token has found: a reader, or one that has begun as [`Standing::AwaitsSpace`]. No other
    /// writer knows of that process.
    found_writer: OnceLock<LastWriter>,
    /// The [`handover::log_digest`], if the tenure has begun as [`Standing::AwaitsSpace`]. On a full disk, the token's
    /// holder writes without renewing it.
    found_log: OnceLock<blake3::Hash>,
    /// The files that a reader has found.
    found_files: OnceLock<Arc<UnlockedReading>>,
    /// Whether a reader's lock on `NODE` makes a new writer wait.
    is_awaited: AtomicBool,
    standing: Mutex<Standing>,
    /// Wakes the renewing thread at the end of the tenure.
    ended: Condvar,
    /// The [`uptime_millis`] before which the token cannot have been taken. `u64::MAX` if there is no token to renew.
    certain_until: AtomicU64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Standing {
    /// The locks are trusted, and the directory has no record.
    LocksOnly,
    /// The disk is too full to put this token into the record. Until that succeeds, nothing may be written.
    AwaitsSpace(Token),
    Holds(Token),
    /// The directory is open read-only.
    Reads,
    /// Another process has taken the directory.
    Lost,
    Ended,
}

impl Tenure {
    fn new(record: Weak<OwnerRecord>, standing: Standing, locks: LockReach) -> Self {
        Self(Arc::new(TenureState {
            record,
            origin: Origin::current(),
            locks,
            is_settled: AtomicBool::new(matches!(standing, Standing::LocksOnly | Standing::Reads)),
            found_writer: OnceLock::new(),
            found_log: OnceLock::new(),
            found_files: OnceLock::new(),
            is_awaited: AtomicBool::new(false),
            standing: Mutex::new(standing),
            ended: Condvar::new(),
            certain_until: AtomicU64::new(if standing == Standing::LocksOnly { u64::MAX } else { 0 }),
        }))
    }

    /// Returns whether the tenure needs renewals, so that a pause of this process can end it.
    pub fn can_lapse(&self) -> bool {
        self.0.certain_until.load(Ordering::Acquire) != u64::MAX
    }

    /// Returns whether the last renewal is so recent that no other process can have taken over. Never waits for a mount
    /// that is not local.
    pub fn is_certain(&self) -> bool {
        if !self.can_lapse() || uptime_millis() < self.0.certain_until.load(Ordering::Acquire) {
            return true;
        }

        // No thread renews the tenure of a reader, and on a local disk its check is a few lookups.
        self.is_reader() && self.0.locks.is_trusted && self.confirm().is_ok()
    }

    /// Returns whether this is the tenure of a read-only open.
    fn is_reader(&self) -> bool {
        self.0.found_writer.get().is_some() && self.0.found_log.get().is_none()
    }

    /// Returns whether the directory's locks reach every process whose leases an open would end. If not, such a process
    /// may run on another mount.
    #[doc(hidden)]
    pub fn is_settled(&self) -> bool {
        self.0.is_settled.load(Ordering::Acquire)
    }

    /// Records that no open can end the leases from before this tenure early. Only the first call renews the token.
    #[doc(hidden)]
    pub fn settle(&self) {
        let was_settled = self.0.is_settled.swap(true, Ordering::AcqRel);
        if !was_settled {
            let _repeated_by_the_next_renewal = self.renew();
        }
    }

    /// Shows processes on other mounts that a writer without a token has the log open, even if it never writes there.
    /// Returns once every reader would notice the writer.
    ///
    /// # Errors
    /// As [`Self::check`].
    #[doc(hidden)]
    pub fn announce(&self) -> io::Result<()> {
        let Some(record) = self.0.record.upgrade().filter(|_| !self.is_reader()) else { return Ok(()) };
        if !self.can_lapse() {
            // A full disk must not prevent a start. The first write to the log has the same effect.
            let _may_lack_space = record.withdraw_stop_marks();
            self.confirm()?;
        }

        if is_blocked(&record.base, &record.dir.join(NODE_FILE_NAME), LockMode::Exclusive) {
            std::thread::sleep(Duration::from_millis(2 * READER_CERTAIN_MILLIS));
        }
        Ok(())
    }

    /// Checks that this process has the newest data. Asks the file system only if a renewal is overdue.
    ///
    /// # Errors
    /// Another process has taken the directory, or the token cannot be renewed.
    pub fn check(&self) -> io::Result<()> {
        if self.is_certain() { Ok(()) } else { self.confirm() }
    }

    /// Checks that this process may write into a file that it has open.
    pub(super) fn check_write(&self) -> io::Result<()> {
        // A writer without a token may be replaced at any moment.
        if self.can_lapse() && self.is_certain() { Ok(()) } else { self.confirm_change() }
    }

    /// Asks the file system whether the tenure lasts. This trusts no clock, for that of a paused machine stands still.
    ///
    /// # Errors
    /// As [`Self::check`].
    pub fn confirm(&self) -> io::Result<()> {
        self.renew().map(drop)
    }

    /// Asks the file system whether this process may change the directory.
    pub(super) fn confirm_change(&self) -> io::Result<()> {
        if matches!(self.renew()?, Standing::AwaitsSpace(_)) {
            return Err(io::ErrorKind::StorageFull.into());
        }
        Ok(())
    }

    fn standing(&self) -> MutexGuard<'_, Standing> {
        self.0.standing.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Renews the token, and returns the new standing.
    fn renew(&self) -> io::Result<Standing> {
        self.0.origin.check_is_current()?;
        let mut standing = self.standing();
        let began = uptime_millis();

        let current = *standing;
        if let Some(record) = self.0.record.upgrade() {
            *standing = self.next_standing(&record, current)?;
        }

        if *standing == Standing::Lost {
            self.0.certain_until.store(0, Ordering::Release);
            let why = if self.is_reader() {
                "a writer has opened the map, here or on another mount, so this read-only open is out of date: open it again"
                    .into()
            } else {
                format!(
                    "a process in another container or on another mount has taken the directory over, or \
                     `{OWNER_RECORD_DIR}` was deleted: run one writer at a time, and open the directory again"
                )
            };
            return Err(io::Error::new(io::ErrorKind::ResourceBusy, AdvisedIoError(why)));
        }
        if *standing != current {
            self.0.certain_until.store(began + CERTAIN_MILLIS, Ordering::Release);
        } else if *standing == Standing::Reads && self.0.is_awaited.load(Ordering::Acquire) {
            self.0.certain_until.store(began + READER_CERTAIN_MILLIS, Ordering::Release);
        }
        Ok(*standing)
    }

    /// Makes the renewal in `record`, and returns the standing that follows `current`.
    fn next_standing(&self, record: &OwnerRecord, current: Standing) -> io::Result<Standing> {
        let domain = if self.is_settled() { self.0.locks.domain } else { None };
        let exchange = |names: &[String], token: Token| {
            let renewals = token.renewals.map(|count| count + 1);
            let next = Token { renewals, domain, ..token };
            match record.try_take(names, &next) {
                Ok(true) => Ok(Standing::Holds(next)),
                Ok(false) => Ok(Standing::Lost),
                // A rename that lacks space has found its source, so the token is still there.
                Err(error) if is_no_space(&error) => Ok(current),
                Err(error) => Err(error),
            }
        };
        match current {
            Standing::LocksOnly if record.exists() && !record.answer_challenge()? => Ok(Standing::Lost),
            Standing::AwaitsSpace(token) => self.take_late(record, |names| exchange(names, token)),
            Standing::Holds(token) => exchange(&[token.name()], token),
            Standing::Reads => {
                if self
                    .0
                    .found_files
                    .get()
                    .is_some_and(|files| files.was_overtaken(&record.base, &record.dir))
                {
                    return Ok(Standing::Lost);
                }

                // The lookup needs no descriptor, of which the process may have none left.
                let is_absent = self.0.locks.is_trusted && !record.exists();
                let tokens = if is_absent { Vec::new() } else { record.tokens()? };
                Ok(if self.has_same_writer(record, &tokens)? { current } else { Standing::Lost })
            }
            Standing::LocksOnly | Standing::Lost | Standing::Ended => Ok(current),
        }
    }

    /// Tries again to `take` the token, for which the disk had no space. The tenure is lost if another process has
    /// written meanwhile, because this process would continue the log from where it has read it.
    fn take_late(
        &self,
        record: &OwnerRecord,
        take: impl FnOnce(&[String]) -> io::Result<Standing>,
    ) -> io::Result<Standing> {
        let names = record.tokens()?;
        if !self.has_same_writer(record, &names)? {
            return Ok(Standing::Lost);
        }

        match take(&names)? {
            Standing::Holds(_) if !self.has_same_log(record) => Ok(Standing::Lost),
            standing => Ok(standing),
        }
    }

    /// Returns whether no writer has come since this process, which has no token, has begun. The record has `tokens`.
    fn has_same_writer(&self, record: &OwnerRecord, tokens: &[String]) -> io::Result<bool> {
        let writer = record.last_writer_beyond(self.0.locks, tokens)?;
        Ok(writer != LastWriter::Unclosed && self.0.found_writer.get() == Some(&writer))
    }

    fn has_same_log(&self, record: &OwnerRecord) -> bool {
        handover::log_digest(&record.base, &record.dir).is_ok_and(|log| self.0.found_log.get() == Some(&log))
    }

    /// Ends a tenure that awaits space if the log has changed. The other writer cannot know of this process, which would
    /// go on serving old data.
    fn notice_other_writer(&self) {
        let Some(record) = self.0.record.upgrade() else { return };
        let awaits_space = |standing: &Standing| matches!(standing, Standing::AwaitsSpace(_));
        if !awaits_space(&self.standing()) || self.has_same_log(&record) {
            return;
        }

        // This process may have got the token and written meanwhile.
        let mut standing = self.standing();
        if awaits_space(&standing) {
            *standing = Standing::Lost;
        }
    }

    /// Renews the token at intervals until the tenure is over.
    fn keep_fresh(&self) {
        let lasts = |standing: &mut Standing| !matches!(standing, Standing::Lost | Standing::Ended);
        loop {
            let waited = self.0.ended.wait_timeout_while(self.standing(), RENEWAL_INTERVAL, lasts);
            let is_due = waited.unwrap_or_else(PoisonError::into_inner).1.timed_out();
            if !is_due {
                return;
            }
            self.notice_other_writer();
            let _reported_by_the_next_check = self.confirm();
        }
    }
}

/// Keeps a tenure going until it is dropped. Drop it before the directory's locks.
#[derive(Debug)]
pub(super) struct TenureGuard {
    tenure: Tenure,
    record: Arc<OwnerRecord>,
    renewer: Option<JoinHandle<()>>,
    /// Whether the drop releases the token. If not, the token stays as a kill would leave it.
    releases: bool,
    /// Whether only processes of this lock domain may take the released token at once.
    has_heirs: bool,
    follows_silent_writer: bool,
    /// A reader's lock on `NODE`.
    announcement: Option<FileLock>,
}

// Released types that hold a guard are unwind-safe, and must stay so. Only the drop uses the thread's handle.
impl std::panic::UnwindSafe for TenureGuard {}
impl std::panic::RefUnwindSafe for TenureGuard {}

impl TenureGuard {
    /// Begins a tenure of `dir`, whose locks the caller holds. `is_trusted` is whether those locks suffice.
    pub(super) fn begin(
        base: &BaseDir,
        dir: &Path,
        is_trusted: bool,
        request: &LockRequest,
    ) -> Result<Self, LockError> {
        let record = OwnerRecord::of(base, dir);

        // The last writer may have ended before it could answer a challenge. Its successor answers in its place.
        if is_trusted && (!record.exists() || record.answer_challenge().map_err(LockError::Io)?) {
            return Ok(Self::new(record, Standing::LocksOnly, LockReach { domain: None, is_trusted }));
        }
        Self::take_token(record, LockReach { domain: mounts::lock_domain(base, dir), is_trusted }, request)
    }

    /// Waits until no process beyond the reach of the locks writes to `dir`, and begins the tenure of a reader. The caller
    /// has found the locks free of writers. Changes nothing.
    pub(super) fn begin_reading(
        base: &BaseDir,
        dir: &Path,
        request: &LockRequest,
    ) -> Result<Self, LockError> {
        Self::begin_reading_with(OwnerRecord::of(base, dir), are_locks_trusted(base, dir), request)
    }

    fn begin_reading_with(
        record: OwnerRecord,
        is_trusted: bool,
        request: &LockRequest,
    ) -> Result<Self, LockError> {
        let OwnerRecord { base, dir, .. } = &record;
        let mut locks = LockReach { domain: None, is_trusted };
        let mut tokens = Vec::new();

        if !locks.is_trusted || record.exists() {
            locks.domain = mounts::lock_domain(base, dir);
            record.await_vacancy(locks, request, |names| {
                tokens = names.to_vec();
                Ok(true)
            })?;
        }

        // Note the writer before the log is read, so that no write goes unnoticed.
        let writer = record.last_writer_beyond(locks, &tokens).map_err(LockError::Io)?;
        let is_cache_current =
            Predecessor::of(&tokens, Duration::ZERO, locks) == Some(Predecessor::EndedHere);
        if writer != LastWriter::Nobody && !is_cache_current {
            handover::forget_cached_files(base, dir).map_err(LockError::Io)?;
        }

        let guard = Self::new(record, Standing::Reads, locks);
        guard.tenure.0.found_writer.get_or_init(|| writer);
        Ok(guard)
    }

    /// Makes a reader's tenure end with any change of the `files` that it has found.
    pub(super) fn until_change_of(mut self, files: Arc<UnlockedReading>) -> Self {
        let state = &self.tenure.0;
        state.found_files.get_or_init(|| files);
        if state.locks.is_trusted {
            self.announcement = FileLock::announce(&self.record.base, &self.record.dir.join(NODE_FILE_NAME));
            state.is_awaited.store(self.announcement.is_some(), Ordering::Release);
        }
        self
    }

    fn new(record: OwnerRecord, standing: Standing, locks: LockReach) -> Self {
        let record = Arc::new(record);
        Self {
            tenure: Tenure::new(Arc::downgrade(&record), standing, locks),
            record,
            renewer: None,
            releases: false,
            has_heirs: false,
            follows_silent_writer: false,
            announcement: None,
        }
    }

    fn take_token(record: OwnerRecord, locks: LockReach, request: &LockRequest) -> Result<Self, LockError> {
        let holder = u128::from_le_bytes(OsFs.entropy().map_err(LockError::Io)?) as u64;
        let token = Token { holder, domain: None, renewals: Some(0) };

        let mut not_taken = None;
        let take = |names: &[String]| match record.try_take(names, &token) {
            Err(error) if is_no_space(&error) => {
                not_taken = Some(names.to_vec());
                Ok(true)
            }
            taken => taken,
        };
        let predecessor = record.await_vacancy(locks, request, take)?;

        let mut guard = match not_taken {
            Some(tokens) => Self::awaiting_space(record, token, locks, &tokens).map_err(LockError::Io)?,
            None => Self::new(record, Standing::Holds(token), locks),
        };
        guard.take_over_from(predecessor).map_err(LockError::Io)?;
        Ok(guard)
    }

    /// Begins a tenure that only reads until `token` can replace `tokens`.
    fn awaiting_space(
        record: OwnerRecord,
        token: Token,
        locks: LockReach,
        tokens: &[String],
    ) -> io::Result<Self> {
        let writer = record.last_writer_beyond(locks, tokens)?;
        let log = handover::log_digest(&record.base, &record.dir)?;

        let guard = Self::new(record, Standing::AwaitsSpace(token), locks);
        guard.tenure.0.found_writer.get_or_init(|| writer);
        guard.tenure.0.found_log.get_or_init(|| log);
        Ok(guard)
    }

    /// Starts the renewals, and makes the files safe to use. Only then does the token get its domain and a release,
    /// which spare the next writer the wait and this work.
    fn take_over_from(&mut self, predecessor: Predecessor) -> io::Result<()> {
        let has_token = matches!(*self.tenure.standing(), Standing::Holds(_));
        let renewed = self.tenure.clone();
        self.renewer = Some(raftmap_process::threads::spawn("raftmap-owner", move || renewed.keep_fresh())?);

        let OwnerRecord { base, dir, .. } = &*self.record;
        if predecessor != Predecessor::EndedHere {
            handover::forget_cached_files(base, dir)?;
        }
        if has_token && !matches!(predecessor, Predecessor::EndedHere | Predecessor::EndedElsewhere) {
            handover::cut_off_predecessor(base, dir, &self.tenure)?;
        }

        if !self.tenure.0.locks.is_trusted {
            std::thread::sleep(Duration::from_millis(2 * READER_CERTAIN_MILLIS));
        }

        let is_settled = match predecessor {
            Predecessor::EndedHere | Predecessor::GoneHere => true,
            Predecessor::EndedElsewhere | Predecessor::Silent => false,
            Predecessor::Unrecorded => !self.record.may_have_log(),
        };
        self.tenure.0.is_settled.store(is_settled, Ordering::Release);
        self.tenure.renew()?;

        self.releases = true;
        self.follows_silent_writer = predecessor == Predecessor::Silent;
        Ok(())
    }

    pub(super) fn tenure(&self) -> &Tenure {
        &self.tenure
    }

    /// Returns whether the last writer and its clients may only be paused.
    pub(super) fn follows_silent_writer(&self) -> bool {
        self.follows_silent_writer
    }

    /// Lets the drop bequeath the token if `has_heirs` returns `true`, so that a process of this lock domain gets it
    /// before any other.
    pub(super) fn bequeath_if(&mut self, has_heirs: impl FnOnce() -> bool) {
        if self.tenure.0.origin.is_ancestor() {
            return;
        }
        let names_domain = matches!(*self.tenure.standing(), Standing::Holds(Token { domain: Some(_), .. }));
        self.has_heirs = names_domain && has_heirs();
    }
}

impl Drop for TenureGuard {
    fn drop(&mut self) {
        // A forked child has neither the thread nor the tenure.
        let state = &self.tenure.0;
        if state.origin.is_ancestor() {
            std::mem::forget(self.renewer.take());
            return;
        }

        let mut standing = self.tenure.standing();
        if let Standing::Holds(token) = *standing
            && self.releases
        {
            let renewals = self.has_heirs.then_some(BEQUEATHED);
            let _goes_stale = self.record.exchange(&[token.name()], &Token { renewals, ..token });
        }
        if *standing != Standing::Lost {
            *standing = Standing::Ended;
        }
        drop(standing);

        if let Some(renewer) = self.renewer.take() {
            state.ended.notify_all();
            let _has_no_result = renewer.join();
        }
    }
}

/// Returns whether `dir` has an owner's record.
pub(super) fn is_recorded(base: &BaseDir, dir: &Path) -> bool {
    OwnerRecord::of(base, dir).exists()
}

/// Returns whether the locks of `dir` are known to keep out every writer that has no token.
pub(super) fn are_locks_trusted(base: &BaseDir, dir: &Path) -> bool {
    base.open_dir(dir).is_ok_and(|opened| mounts::are_locks_trusted(&opened))
}

/// Returns whether leases in the map in `dir` may be held by processes whom this mount's locks do not reach. A writer
/// would then begin a tenure that is not [settled](Tenure::is_settled). Changes nothing.
pub(super) fn may_have_clients_elsewhere(base: &BaseDir, dir: &Path) -> bool {
    let Ok(names) = OwnerRecord::of(base, dir).tokens() else { return true };
    let is_trusted = are_locks_trusted(base, dir);
    if token::is_tokenless(&names) {
        return !is_trusted;
    }

    let locks = LockReach { domain: mounts::lock_domain(base, dir), is_trusted };
    let predecessor = Predecessor::of(&names, Duration::ZERO, locks);
    !matches!(predecessor, Some(Predecessor::EndedHere | Predecessor::GoneHere))
}

/// Returns the token of `dir` if it names another domain than this mount's.
fn token_of_other_domain(base: &BaseDir, dir: &Path) -> Option<Token> {
    let names = OwnerRecord::of(base, dir).tokens().ok()?;
    let token = Token::parse(names.first()?)?;
    (token.domain.is_some() && token.domain != mounts::lock_domain(base, dir)).then_some(token)
}

/// Returns whether the latest writer of `dir` is known to have been on another mount.
pub(super) fn was_written_elsewhere(base: &BaseDir, dir: &Path) -> bool {
    token_of_other_domain(base, dir).is_some()
}

/// Returns whether a process on another mount has the token of `dir`. That process may have been killed.
pub(super) fn is_held_elsewhere(base: &BaseDir, dir: &Path) -> bool {
    token_of_other_domain(base, dir).is_some_and(|token| token.renewals.is_some())
}

/// Returns the milliseconds since the system's start, including its sleep.
fn uptime_millis() -> u64 {
    #[cfg(target_os = "linux")]
    let now = clock_gettime(ClockId::Boottime);
    #[cfg(not(target_os = "linux"))]
    let now = clock_gettime(ClockId::Monotonic);
    now.tv_sec as u64 * 1_000 + now.tv_nsec as u64 / 1_000_000
}
