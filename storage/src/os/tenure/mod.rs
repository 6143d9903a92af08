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
//! 2. A newcomer takes the token at once if it is released, or if its holder was of the newcomer's *lock domain* (the
//!    same mount of the same kernel). Otherwise the name must stay the same for five seconds.
//! 3. A holder that has not released the token may still run, so the newcomer
//!    [takes its files away](handover::cut_off_predecessor).
//! 4. The writer also renews the token after each sync. If that succeeds, any successor reads the log later, and finds
//!    the write. If the token is gone, the sync fails, and the write is not acknowledged.
//!
//! A writer on a local file system takes part if the folder exists, since a sandbox may use the same volume. Otherwise
//! it has no token and no thread. So a newcomer that finds a log without a token first leaves a *challenge* in its place,
//! and treats that as a held token. The local writer looks for the folder before each write and in step 4, and answers by
//! removing the challenge. If it finds a real token, it has been replaced. Beside a log, a first token therefore only
//! ever replaces a challenge that has stood for five seconds. An empty record is no vacancy: it is what an answer leaves.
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
use std::time::{Duration, Instant};

use raftmap_process::fork::Origin;
use rustix::time::{ClockId, clock_gettime};

use super::base::BaseDir;
use super::lock::LockRequest;
use super::{OsFs, mounts};
use crate::error::{AdvisedIoError, is_no_space};
use crate::fs::{Fs, LockError};
use crate::names::OWNER_RECORD_DIR;
use record::OwnerRecord;
use token::{LockDomain, Predecessor, STALE_AFTER, Token};

/// The pause between two renewals of the token. Nine in a row may be late.
const RENEWAL_INTERVAL: Duration = Duration::from_millis(500);
/// The milliseconds after a renewal in which no other process can take the token, even if its clock is twice as fast.
const CERTAIN_MILLIS: u64 = STALE_AFTER.as_millis() as u64 / 2;

/// A handle by which a writer checks that it is still the only one. Clones share the state.
#[derive(Clone, Debug)]
pub struct Tenure(Arc<TenureState>);

#[derive(Debug)]
struct TenureState {
    /// Belongs to the [`TenureGuard`], so that a handle that outlives the tenure keeps no descriptor open.
    record: Weak<OwnerRecord>,
    origin: Origin,
    /// The domain that the token names once the tenure is settled.
    domain: Option<LockDomain>,
    /// Whether the files are safe to use, and the map has no lease of another domain that an open would end.
    is_settled: AtomicBool,
    /// Set if the tenure has begun as [`Standing::AwaitsSpace`].
    found: OnceLock<FoundWithoutToken>,
    standing: Mutex<Standing>,
    /// Wakes the renewing thread at the end of the tenure.
    ended: Condvar,
    /// The [`uptime_millis`] before which the token cannot have been taken. `u64::MAX` if there is no token to renew.
    certain_until: AtomicU64,
}

/// What a process has found that could not take the token. No other writer knows of that process.
#[derive(Debug)]
struct FoundWithoutToken {
    tokens: Vec<String>,
    /// The [`handover::log_digest`].
    log: blake3::Hash,
    /// If there were no tokens: the name of the challenge that the process has left since, and when.
    challenge: OnceLock<(String, Instant)>,
}

impl FoundWithoutToken {
    fn has_same_log(&self, record: &OwnerRecord) -> bool {
        handover::log_digest(&record.base, &record.dir).is_ok_and(|log| log == self.log)
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Standing {
    /// The locks are trusted, and the directory has no record.
    LocksOnly,
    /// The disk is too full to put this token into the record. Until that succeeds, nothing may be written.
    AwaitsSpace(Token),
    Holds(Token),
    /// Another process has taken the directory.
    Lost,
    Ended,
}

impl Tenure {
    fn new(record: Weak<OwnerRecord>, standing: Standing, domain: Option<LockDomain>) -> Self {
        Self(Arc::new(TenureState {
            record,
            origin: Origin::current(),
            domain,
            is_settled: AtomicBool::new(standing == Standing::LocksOnly),
            found: OnceLock::new(),
            standing: Mutex::new(standing),
            ended: Condvar::new(),
            certain_until: AtomicU64::new(if standing == Standing::LocksOnly { u64::MAX } else { 0 }),
        }))
    }

    /// Returns whether the tenure needs renewals, so that a pause of this process can end it.
    pub fn can_lapse(&self) -> bool {
        self.0.certain_until.load(Ordering::Acquire) != u64::MAX
    }

    /// Returns whether the last renewal is so recent that no other process can have taken over. Never waits.
    pub fn is_certain(&self) -> bool {
        !self.can_lapse() || uptime_millis() < self.0.certain_until.load(Ordering::Acquire)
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
            let why = format!(
                "a process in another container or on another mount has taken the directory over, or `{OWNER_RECORD_DIR}` \
                 was deleted: run one writer at a time, and open the directory again"
            );
            return Err(io::Error::new(io::ErrorKind::ResourceBusy, AdvisedIoError(why)));
        }
        if *standing != current {
            self.0.certain_until.store(began + CERTAIN_MILLIS, Ordering::Release);
        }
        Ok(*standing)
    }

    /// Makes the renewal in `record`, and returns the standing that follows `current`.
    fn next_standing(&self, record: &OwnerRecord, current: Standing) -> io::Result<Standing> {
        let domain = if self.is_settled() { self.0.domain } else { None };
        let exchange = |names: &[String], token: Token| {
            let renewals = token.renewals.map(|count| count + 1);
            let next = Token { renewals, domain, ..token };
            match record.exchange(names, &next) {
                Ok(true) => Ok(Standing::Holds(next)),
                Ok(false) => Ok(Standing::Lost),
                // A rename that lacks space has found its source, so the token is still there.
                Err(error) if is_no_space(&error) => Ok(current),
                Err(error) => Err(error),
            }
        };
        match current {
            Standing::LocksOnly if record.exists() && !record.answer_challenge()? => Ok(Standing::Lost),
            Standing::AwaitsSpace(token) => self.take_late(record, current, |names| exchange(names, token)),
            Standing::Holds(token) => exchange(&[token.name()], token),
            Standing::LocksOnly | Standing::Lost | Standing::Ended => Ok(current),
        }
    }

    /// Tries again to `take` the token, for which the disk had no space. The tenure is lost if another process has
    /// written meanwhile, because this process would continue the log from where it has read it. Returns `waiting` until
    /// a challenge is old enough.
    fn take_late(
        &self,
        record: &OwnerRecord,
        waiting: Standing,
        take: impl FnOnce(&[String]) -> io::Result<Standing>,
    ) -> io::Result<Standing> {
        let Some(found) = self.0.found.get() else { return Ok(Standing::Lost) };
        let challenge = found.challenge.get();
        let names = challenge.map_or(&found.tokens[..], |(name, _)| std::slice::from_ref(name));
        if record.tokens()? != names {
            return Ok(Standing::Lost);
        }

        // The disk had no space for a challenge either, so a writer without a token is yet to be asked.
        if names.is_empty() && record.may_have_log() {
            match record.challenge() {
                Ok(Some(name)) => _ = found.challenge.set((name, Instant::now())),
                Ok(None) => return Ok(Standing::Lost),
                Err(error) if is_no_space(&error) => {}
                Err(error) => return Err(error),
            }
            return Ok(waiting);
        }
        if challenge.is_some_and(|(_, left_at)| left_at.elapsed() < STALE_AFTER) {
            return Ok(waiting);
        }

        match take(names)? {
            Standing::Holds(_) if !found.has_same_log(record) => Ok(Standing::Lost),
            standing => Ok(standing),
        }
    }

    /// Ends a tenure that awaits space if the log has changed. The other writer cannot know of this process, which would
    /// go on serving old data.
    fn notice_other_writer(&self) {
        let (Some(found), Some(record)) = (self.0.found.get(), self.0.record.upgrade()) else { return };
        let awaits_space = |standing: &Standing| matches!(standing, Standing::AwaitsSpace(_));
        if !awaits_space(&self.standing()) || found.has_same_log(&record) {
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
    follows_silent_writer: bool,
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
        if is_trusted && !record.exists() {
            return Ok(Self::new(record, Standing::LocksOnly, None));
        }

        // The last writer may have ended before it could answer a challenge. Its successor answers in its place.
        if is_trusted && record.is_challenged() && record.answer_challenge().map_err(LockError::Io)? {
            return Ok(Self::new(record, Standing::LocksOnly, None));
        }
        Self::take_token(record, mounts::lock_domain(base, dir), request)
    }

    fn new(record: OwnerRecord, standing: Standing, domain: Option<LockDomain>) -> Self {
        let record = Arc::new(record);
        Self {
            tenure: Tenure::new(Arc::downgrade(&record), standing, domain),
            record,
            renewer: None,
            releases: false,
            follows_silent_writer: false,
        }
    }

    fn take_token(
        record: OwnerRecord,
        domain: Option<LockDomain>,
        request: &LockRequest,
    ) -> Result<Self, LockError> {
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

        // Ask before the wait begins, in which an empty record counts as an answer.
        if record.may_have_log() && record.tokens().map_err(LockError::Io)?.is_empty() {
            let _repeated_by_take = record.challenge();
        }
        let predecessor = record.await_vacancy(domain, request, take)?;

        let mut guard = match not_taken {
            Some(tokens) => Self::awaiting_space(record, token, domain, tokens).map_err(LockError::Io)?,
            None => Self::new(record, Standing::Holds(token), domain),
        };
        guard.take_over_from(predecessor).map_err(LockError::Io)?;
        Ok(guard)
    }

    /// Begins a tenure that only reads until `token` can replace `tokens`.
    fn awaiting_space(
        record: OwnerRecord,
        token: Token,
        domain: Option<LockDomain>,
        tokens: Vec<String>,
    ) -> io::Result<Self> {
        let log = handover::log_digest(&record.base, &record.dir)?;
        let guard = Self::new(record, Standing::AwaitsSpace(token), domain);
        guard.tenure.0.found.get_or_init(|| FoundWithoutToken { tokens, log, challenge: OnceLock::new() });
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

    /// Lets the drop leave the token held if `has_heirs` returns `true`, so that a process of this lock domain gets it
    /// before any other.
    pub(super) fn bequeath_if(&mut self, has_heirs: impl FnOnce() -> bool) {
        if self.tenure.0.origin.is_ancestor() {
            return;
        }
        let names_domain = matches!(*self.tenure.standing(), Standing::Holds(Token { domain: Some(_), .. }));
        if names_domain && has_heirs() {
            self.releases = false;
        }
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
            let _goes_stale = self.record.exchange(&[token.name()], &Token { renewals: None, ..token });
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

/// Returns whether leases in the map in `dir` may be held by processes whom this mount's locks do not reach. A writer
/// would then begin a tenure that is not [settled](Tenure::is_settled). Changes nothing.
pub(super) fn may_have_clients_elsewhere(base: &BaseDir, dir: &Path) -> bool {
    let Ok(names) = OwnerRecord::of(base, dir).tokens() else { return true };
    if names.iter().all(|name| token::is_challenge(name)) {
        return !base.open_dir(dir).is_ok_and(|opened| mounts::are_locks_trusted(&opened));
    }

    let predecessor = Predecessor::of(&names, Duration::ZERO, mounts::lock_domain(base, dir));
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

/// Waits until no process beyond the reach of the locks writes to `dir`. The caller only reads, and has found the locks
/// free of writers. Changes nothing.
pub(super) fn await_no_writer(base: &BaseDir, dir: &Path, request: &LockRequest) -> Result<(), LockError> {
    let record = OwnerRecord::of(base, dir);
    if !record.exists() {
        return Ok(());
    }

    let predecessor = record.await_vacancy(mounts::lock_domain(base, dir), request, |_| Ok(true))?;
    if predecessor != Predecessor::EndedHere {
        handover::forget_cached_files(base, dir).map_err(LockError::Io)?;
    }
    Ok(())
}

/// Returns the milliseconds since the system's start, including its sleep.
fn uptime_millis() -> u64 {
    #[cfg(target_os = "linux")]
    let now = clock_gettime(ClockId::Boottime);
    #[cfg(not(target_os = "linux"))]
    let now = clock_gettime(ClockId::Monotonic);
    now.tv_sec as u64 * 1_000 + now.tv_nsec as u64 / 1_000_000
}
