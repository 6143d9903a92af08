//! Locks, semaphores and leader elections: waiting in a queue, and holding.
//!
//! All three are one queue of *contenders* in the map (`kv/locks.rs`). A lock or an election has one permit.
//!
//! 1. One step joins the queue, and tells whether the contender holds the lock.
//! 2. If not, the contender watches its own key, which the map writes when it grants the lock.
//! 3. If its lease may have expired meanwhile, the contender starts again, at the end of the queue.
//!
//! A *claim* is a simpler relative of a lock: a single key that the caller names, held by the lease without a queue.

use std::time::Duration;

use super::held::Held;
use super::keeper::{Acquisition, Lease};
use super::timeout::{SHORT_WAIT_GRACE, WaitProgress};
use crate::clerk::error::{Error, Result};
use crate::clerk::internal::check_not_internal;
use crate::clerk::watch::poll::WATCH_RETRY_PAUSE;
use crate::clerk::{Clerk, Reads, copy_to_bytes};
use crate::kv::{
    Acquired, Action, Condition, Contender, IfTaken, LockKeys, PERMITS_MAX, Scan, Transaction, Versioned,
};

/// A distributed lock, held until it is released or dropped.
///
/// A lease alone gives no mutual exclusion: a paused holder may resume after the lease has expired. Writes to the map
/// under the condition [`held`](Self::held) are safe, whatever the clocks do. For any other resource, use
/// [`token`](Self::token) as a fencing token: the resource must refuse tokens lower than the highest it has seen.
/// [`lost`](Self::lost) helps to stop work early, and is no safety guarantee.
///
/// ```
/// # #[tokio::main] async fn main() -> Result<(), Box<dyn std::error::Error>> { let dir = tempfile::tempdir()?;
/// # let map = raftmap::local_cluster(1, dir.path()).await?.remove(0);
/// # let map = map.with_deadline(std::time::Duration::from_secs(60));
/// use raftmap::Transaction;
/// use std::time::Duration;
///
/// let lease = map.lease(Duration::from_secs(60)).await?;
/// let lock = lease.lock("jobs/report").await?; // waits for its turn
/// let work = async { format!("written under token {}", lock.token()) };
/// tokio::select! {
///     report = work => {
///         // Stored only if the lock is still held when this entry is applied.
///         let _done = map.commit(Transaction::new().when(lock.held()).put("report", report)).await?;
///     }
///     () = lock.lost() => println!("stopped: another process may hold the lock by now"),
/// }
/// lock.release().await?;
/// # Ok(()) }
/// ```
#[doc(alias("mutex"))]
#[derive(Debug)]
pub struct Lock {
    held: Held,
    kind: LockKind,
}

/// What a lock's key is.
#[derive(Clone, Copy, Debug)]
enum LockKind {
    /// A key that the caller has named.
    Claim,
    /// A place in a wait queue, with a value that others read.
    Campaign,
    /// Any other place in a wait queue.
    Plain,
}

impl Lease {
    /// Acquires the lock `name`. Waits without a time limit, first come, first served. Dropping the future leaves the
    /// wait queue. A free lock takes one round trip. No range, count, clear or watch of the map's keys reaches a lock.
    /// Exports omit locks, semaphores and elections. A restricted client needs the rights to the keys that begin with
    /// `name` and a slash.
    ///
    /// A caller that finds the lock held is in the queue after that round trip, and the release before its turn wakes it alone.
    ///
    /// # Errors
    /// As [`Clerk::commit`], if the map refuses the lock's key or this client. An outage is not an error, however long
    /// it lasts. [`Error::Released`]: see [`release_all`](Self::release_all).
    pub async fn lock(&self, name: impl AsRef<[u8]>) -> Result<Lock> {
        self.acquire_or_wait(name.as_ref(), b"", (1, IfTaken::Wait), &WaitProgress::default()).await
    }

    /// As [`lock`](Self::lock), but leaves the wait queue after `timeout`, and returns `None`. A free lock is acquired
    /// however short the timeout is. Leaving the queue takes at most another second.
    ///
    /// A cluster, or a host in another process, must answer within `timeout`, but gets at least a second, or the handle's
    /// deadline if that is shorter. With a timeout of zero it gets that deadline, or five seconds if there is none.
    /// In the process that runs a private map, a slow disk is waited for until the handle's deadline, even if
    /// `timeout` is shorter.
    ///
    /// # Errors
    /// As [`lock`](Self::lock). If `timeout` ends while the queue cannot be joined, the error of that outage, or
    /// [`Error::NoAnswer`].
    pub async fn lock_timeout(&self, name: impl AsRef<[u8]>, timeout: Duration) -> Result<Option<Lock>> {
        let progress = WaitProgress::default();
        let lock = self.acquire_or_wait(name.as_ref(), b"", (1, IfTaken::Wait), &progress);
        let lock = self.keeper.clerk.timeout_after_first_check(timeout, &progress, lock).await;

        // Dropping the call has started to remove its key in the background. Wait until the key has left the queue.
        if !matches!(lock, Ok(Some(_))) {
            let _expires_otherwise =
                tokio::time::timeout(SHORT_WAIT_GRACE, self.wait_for_background_writes()).await;
        }
        lock
    }

    /// Acquires the lock without waiting. Returns `None` if the lock is held or has waiters.
    ///
    /// # Errors
    /// As [`Clerk::commit`].
    pub async fn try_lock(&self, name: impl AsRef<[u8]>) -> Result<Option<Lock>> {
        let (_, held) = self.contend(&self.lock_keys(name.as_ref())?, b"", (1, IfTaken::Leave)).await?;
        Ok(held.map(|held| Lock::new(held, LockKind::Plain)))
    }

    /// Acquires one permit of a semaphore with `permits` permits, 1 to 1,000.
    ///
    /// Only callers that pass the same number hold permits together. The [lock](Self::lock) `name` counts as the number 1,
    /// but waits instead of failing.
    ///
    /// # Errors
    /// As [`lock`](Self::lock). [`Error::Protocol`] if `name` is held with another number.
    #[doc(alias("semaphore"))]
    pub async fn permit(&self, name: impl AsRef<[u8]>, permits: u32) -> Result<Lock> {
        let Some(permits) = u16::try_from(permits).ok().filter(|permits| (1..=PERMITS_MAX).contains(permits))
        else {
            return Err(Error::TooLarge(format!("{permits} permits are outside of 1 to {PERMITS_MAX}")));
        };
        self.acquire_or_wait(
            name.as_ref(),
            b"",
            (permits, IfTaken::WaitForSamePermits),
            &WaitProgress::default(),
        )
        .await
    }

    /// Campaigns in a leader election, and waits until elected, as [`lock`](Self::lock) does. Any client can read the
    /// winner's `value`, an address for example, with [`Clerk::holder`], and follow it with [`Clerk::observe`]. The winner
    /// changes it with [`Lock::set_value`].
    ///
    /// # Errors
    /// As [`lock`](Self::lock).
    pub async fn campaign(&self, name: impl AsRef<[u8]>, value: impl AsRef<[u8]>) -> Result<Lock> {
        let lock = self
            .acquire_or_wait(name.as_ref(), value.as_ref(), (1, IfTaken::Wait), &WaitProgress::default())
            .await?;
        Ok(Lock { kind: LockKind::Campaign, ..lock })
    }

    /// Stores `value` under `key` if the key is absent, and ties the key to this lease. Returns `None` if the key
    /// exists.
    ///
    /// The key is held like a lock, and removed when the lock is released or the lease expires. [`Lock::set_value`]
    /// changes the value. Every other write of the key loses the claim, including `replace`, `append` and `add`. Only
    /// the lease may change the key's TTL.
    ///
    /// A `put` takes a claimed key over. After `replace`, `append`, `add` or `put_for` the key has a TTL and no holder:
    /// it stays until it expires, and the claim's `release` fails with `Error::ClaimLost`.
    ///
    /// ```
    /// # #[tokio::main] async fn main() -> Result<(), Box<dyn std::error::Error>> { let dir = tempfile::tempdir()?;
    /// # let map = raftmap::Node::open(dir.path()).await?;
    /// # let map = map.with_deadline(std::time::Duration::from_secs(60));
    /// let lease = map.lease(std::time::Duration::from_secs(60)).await?;
    /// let claim = lease.claim("shards/7", "worker-a").await?.ok_or("taken")?;
    /// assert!(lease.claim("shards/7", "worker-b").await?.is_none());
    /// claim.release().await?;
    /// assert!(map.get("shards/7").await?.is_none());
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// As [`Clerk::commit`].
    #[doc(alias("ephemeral", "attach"))]
    pub async fn claim(&self, key: impl AsRef<[u8]>, value: impl AsRef<[u8]>) -> Result<Option<Lock>> {
        let key = self.keeper.key_to_claim(key.as_ref())?;
        let held = self.keeper.claim(&key, copy_to_bytes(value), Some(Condition::absent(&key))).await?;
        Ok(held.map(|held| Lock::new(held, LockKind::Claim)))
    }

    /// Returns the keys of the lock `name`, under this lease's prefix.
    fn lock_keys(&self, name: &[u8]) -> Result<LockKeys> {
        lock_under_prefix(&self.keeper.prefix, name)
    }

    /// Asks for one of `permits` of `lock`, and publishes `value`. Returns the answer, and the contender unless it has left.
    async fn contend(
        &self,
        lock: &LockKeys,
        value: &[u8],
        (permits, if_taken): (u16, IfTaken),
    ) -> Result<(Acquired, Option<Held>)> {
        let (prefix, value, lock) = (lock.prefix.clone(), copy_to_bytes(value), lock.clone());
        let join = move |lease| {
            Transaction::new().perform(
                Action::Acquire { lease, permits, if_taken },
                prefix.clone(),
                value.clone(),
            )
        };
        let gain = move |token, number| match Acquired::from(number) {
            Acquired::Holds | Acquired::Waits => Some((lock.contender(token), None)),
            Acquired::Left(_) => None,
        };
        match self.keeper.acquire(join, gain).await? {
            Acquisition::Done(number, held) => Ok((number.into(), held)),
            Acquisition::Unmet | Acquisition::InDoubt => Err(self.keeper.no_answer()),
        }
    }

    /// Acquires one of `permits` of the lock `name`, and publishes `value`. Tells `progress` when the call finds that it has to wait.
    async fn acquire_or_wait(
        &self,
        name: &[u8],
        value: &[u8],
        permits: (u16, IfTaken),
        progress: &WaitProgress,
    ) -> Result<Lock> {
        let (lock, clerk) = (self.lock_keys(name)?, &self.keeper.clerk);
        // A change of this count means that `release_all` was called, and that this call must give up.
        let releases = self.keeper.release_all_count();

        while self.keeper.release_all_count() == releases {
            let (acquired, mut held) = match self.contend(&lock, value, permits).await {
                Ok((Acquired::Left(other), _)) => {
                    return Err(Error::Protocol(format!(
                        "the number of permits of \"{}\" is {other}, not {}: pass {other} until its holders have left, or \
                         use another name",
                        name.escape_ascii(),
                        permits.0
                    )));
                }
                Ok((acquired, Some(held))) if self.keeper.release_all_count() == releases => (acquired, held),
                Ok(_) => break,
                Err(error) if clerk.is_outage(&error) => {
                    tracing::debug!(%error, "cannot join a lock's wait queue");
                    progress.on_outage(clerk, error);
                    tokio::time::sleep(WATCH_RETRY_PAUSE).await;
                    continue;
                }
                Err(error) => return Err(error),
            };

            let is_granted = acquired == Acquired::Holds || held.wait_for_grant(progress).await?;
            if is_granted && held.is_valid() {
                return Ok(Lock::new(held, LockKind::Plain));
            }
            // An outage outlasted the lease: join the queue again, at its end.
        }
        Err(Error::Released)
    }
}

/// Returns the keys of the lock `name` of a handle with `prefix`.
fn lock_under_prefix(prefix: &[u8], name: &[u8]) -> Result<LockKeys> {
    let name = [prefix, name].concat();
    check_not_internal(&name).map(|()| LockKeys::of(&name))
}

impl Held {
    /// Waits until the map has granted the lock to this contender. Returns false if the contender is gone or may have expired first.
    async fn wait_for_grant(&mut self, progress: &WaitProgress) -> Result<bool> {
        progress.on_must_wait();
        let (clerk, mut known_at) = (&self.tenure.clerk, Some(self.version));
        loop {
            let changed = tokio::select! {
                changed = clerk.wait_for_other_version(&self.property.key, self.version, known_at.take()) => changed,
                () = self.wait_until_expired() => return Ok(false),
            };
            match changed {
                Ok(Some(found)) => {
                    self.version = found.version;
                    if !Contender::decode(&found.value).waits {
                        return Ok(true);
                    }
                }
                // The contender is not in the queue of a restored cluster.
                Ok(None) | Err(Error::ClusterChanged) => return Ok(false),
                Err(error) if clerk.is_permanent_error(&error) => return Err(error),
                Err(error) => {
                    tracing::debug!(%error, "cannot read a lock's wait queue");
                    tokio::time::sleep(WATCH_RETRY_PAUSE).await;
                }
            }
        }
    }
}

impl Lock {
    /// Creates the lock that `held` has just acquired.
    fn new(held: Held, kind: LockKind) -> Self {
        held.request_watch();
        Self { held, kind }
    }

    /// Returns the fencing token, for resources outside the map. The token is higher than the token of every earlier
    /// holder of this lock.
    #[doc(alias("fencing_token"))]
    pub fn token(&self) -> u64 {
        self.held.property.token
    }

    /// Returns a transaction condition that is met only if the lock is still held when the transaction is applied.
    ///
    /// Every client of the lock's map can commit the condition, under any [prefix](Clerk::within). In another map, and in
    /// this map after a restore, it is never met.
    pub fn held(&self) -> Condition {
        self.held.held_condition()
    }

    /// Waits until the lock can no longer be relied on. The call returns before another client can acquire the lock,
    /// or, if this process was paused, as soon as it resumes. A removal of the lock's key is noticed as by a watch. A
    /// change of [cluster](Clerk::cluster_id) loses every lock.
    ///
    /// During a partition or a loss of quorum, the call returns nine tenths of the TTL after the last renewal. The
    /// cluster releases the lock after the full TTL, and counts only time in which it has a leader. A change of the
    /// Raft leader does not release the lock. It makes this call return only if the election takes half the TTL or
    /// more.
    pub async fn lost(&self) {
        self.held.wait_until_lost().await;
    }

    /// Returns how much longer the lock is guaranteed to be held, unless another client removes its key. Each renewal
    /// resets this time to nine tenths of the lease's TTL. Returns zero once the lock is [lost](Self::lost).
    pub fn valid_for(&self) -> Duration {
        self.held.valid_for()
    }

    /// Returns whether [`valid_for`](Self::valid_for) is above zero. Sends no request. Like
    /// [`lost`](Self::lost), this is no safety guarantee.
    ///
    /// A lease watches the keys of up to 64 locks, each from a tenth of a second after it was acquired. The removal of
    /// a further claim's key is noticed at the next renewal, unless `lost` has been called.
    pub fn is_held(&self) -> bool {
        self.held.is_valid()
    }

    /// Changes the value that an [elected leader](Lease::campaign) publishes, or that of a [claim](Lease::claim), and keeps
    /// the lock. Conditions from [`held`](Self::held) must be taken again. A leader keeps its [token](Self::token), and that of
    /// a claim rises to the key's new version. Dropping the unfinished future loses the lock.
    ///
    /// ```
    /// # #[tokio::main] async fn main() -> Result<(), Box<dyn std::error::Error>> { let dir = tempfile::tempdir()?;
    /// # let map = raftmap::Node::open(dir.path()).await?;
    /// let lease = map.lease(std::time::Duration::from_secs(60)).await?;
    /// let mut claim = lease.claim("shards/7", "loading").await?.ok_or("taken")?;
    /// claim.set_value("serving").await?;
    /// assert_eq!(map.get("shards/7").await?.ok_or("absent")?.version, claim.token());
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// As [`Clerk::commit`]. [`Error::Unmet`]: the lock is lost. [`Error::Protocol`]: this is a plain lock or a permit.
    pub async fn set_value(&mut self, value: impl AsRef<[u8]>) -> Result<()> {
        let (keeper, key) = (self.held.keeper.clone(), self.held.property.key.clone());
        match self.kind {
            LockKind::Plain => Err(Error::Protocol(
                "only a claim or an elected leader has a value to set, not a lock".into(),
            )),
            LockKind::Campaign => {
                let value = Contender { permits: 1, waits: false, published: value.as_ref() }.encode();
                let clerk = keeper.clerk.resolving(keeper.ttl);
                let replaced = clerk.apply(Transaction::new().when(self.held()).replace(key, value));
                let replaced = self.held.lost_if_dropped(replaced).await;
                if replaced.as_ref().is_err_and(Error::is_in_doubt) {
                    self.held.release_in_background();
                }
                replaced.map(|version| self.held.version = version)
            }
            LockKind::Claim => {
                let claimed = keeper.claim(&key, copy_to_bytes(value), Some(self.held()));
                let Some(held) = self.held.lost_if_dropped(claimed).await? else {
                    let found = keeper.clerk.get(&key).await?;
                    return Err(Error::Unmet {
                        condition: 0,
                        current: found.map_or(0, |found| found.version),
                    });
                };
                held.request_watch();
                std::mem::replace(&mut self.held, held).forget();
                Ok(())
            }
        }
    }

    /// Releases the lock, and returns once other clients can acquire it. Dropping the lock does the same in the
    /// background.
    ///
    /// # Errors
    /// As [`Clerk::commit`]. The lease then goes on releasing the lock in the background. [`Error::ClaimLost`]: a write
    /// that kept or set a TTL has changed the claimed key, which therefore stays.
    pub async fn release(self) -> Result<()> {
        self.held.release().await
    }

    /// As [`release`](Self::release), for an owner that cannot move the lock out of its own struct.
    pub(crate) async fn release_in_place(&self) -> Result<()> {
        self.held.release().await
    }

    /// As [`release`](Self::release), but does nothing if the lock is released already or its key is known to be gone.
    pub(crate) async fn release_if_held(&self) -> Result<()> {
        if self.held.stop_keeping() { self.held.release().await } else { Ok(()) }
    }
}

/// # The holder of a lock
impl Clerk {
    /// Returns the value that the holder of the lock `name` has published, with its fencing token as the version.
    /// Returns `None` if the lock has no holder.
    ///
    /// ```
    /// # #[tokio::main] async fn main() -> Result<(), Box<dyn std::error::Error>> { let dir = tempfile::tempdir()?;
    /// # let map = raftmap::local_cluster(1, dir.path()).await?.remove(0);
    /// # let map = map.with_deadline(std::time::Duration::from_secs(60));
    /// let lease = map.lease(std::time::Duration::from_secs(60)).await?;
    /// let elected = lease.campaign("primary", "10.0.0.7:80").await?;
    /// let primary = map.holder("primary").await?.ok_or("nobody")?;
    /// assert_eq!((&primary.value[..], primary.version), (&b"10.0.0.7:80"[..], elected.token()));
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// As [`get`](Self::get).
    pub async fn holder(&self, name: impl AsRef<[u8]>) -> Result<Option<Versioned>> {
        let lock = self.lock_keys(name.as_ref())?;
        let first = Scan { keys: lock.queue(), after: None, limit: 1 };
        let first = self.with_whole_keys().with_reads(Reads::Newest).scan(first).await?.pairs.pop();
        Ok(first.and_then(|pair| {
            let value = pair.value.slice_ref(Contender::decode(&pair.value).published);
            Some(Versioned { value, version: lock.token_in(&pair.key)? })
        }))
    }

    /// Returns the keys of the lock `name`, under this handle's prefix.
    pub(super) fn lock_keys(&self, name: &[u8]) -> Result<LockKeys> {
        lock_under_prefix(&self.prefix, name)
    }
}
