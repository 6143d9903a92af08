//! Locks, semaphores and leader elections: waiting in a queue, and holding.
//!
//! All three are a *wait queue* of keys under a common prefix, with one key per *contender*. The keys sort in the order
//! of their insertion, and the first `permits` keys are the holders. A lock or an election has one permit. The
//! contender's [`Lease`] renews the key's TTL, so the key of a dead process expires.
//!
//! A contender acquires a lock in these steps:
//!
//! 1. It inserts its key on the condition that a permit is free. If the condition is met, it holds the lock.
//! 2. Otherwise it inserts its key without a condition, and reads the nearest keys ahead of its own.
//! 3. While `permits` keys or more are ahead, it watches the nearest of them, and reads again once enough have
//!    changed. It also waits while a key ahead has another number of permits.
//! 4. If its own key may have expired meanwhile, it starts again at step 2.
//!
//! For example, A, B and C ask for a lock in this order, and their keys get the versions 11, 17 and 42. A holds the
//! lock, B watches A's key, and C watches B's key. When A releases the lock, only B wakes up.
//!
//! The version of the holder's key, which is the log index of its insert, is the *fencing token*. A *claim* is a
//! simpler relative of a lock: a single key that the caller names, held by the lease without a queue.
//!
//! In the code, `held` is a `LeasedKeyGuard`: a key that the lease renews, whether or not that key holds the lock yet.
//! Dropping the guard removes the key. The guard's `entry` has the key and its version.

use std::time::Duration;

use bytes::Bytes;

use super::held::LeasedKeyGuard;
use super::keeper::Lease;
use super::queue::{Contender, LeasedKey, LockContenderState, LockWaitQueue, QueueWait};
use super::timeout::{SHORT_WAIT_GRACE, WaitProgress};
use crate::clerk::error::{Error, Result};
use crate::clerk::internal::check_not_internal;
use crate::clerk::watch::cursor::WatchCursor;
use crate::clerk::watch::poll::WATCH_RETRY_PAUSE;
use crate::clerk::{Clerk, Reads, too_large_error, unexpected_response};
use crate::kv::{
    Condition, ConditionalSelect, Direction, LimitError, Page, Pair, SCAN_PAGE_PAIRS_MAX, Scan, SelectResult,
    SelectTarget, Transaction, Versioned, contender_value,
};
use crate::wire::client::{Query, ResponseBody};

/// The maximum number of permits of a semaphore.
const SEMAPHORE_PERMITS_MAX: u32 = 1_000;

/// Each further page of a queue is this many times as long as the one before.
const PAGE_GROWTH_FACTOR: u32 = 8;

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
    /// The key that the lease renews. Dropping the guard removes the key, which releases the lock.
    held: LeasedKeyGuard,
    kind: LockKind,
    token: u64,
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
    /// A caller that finds the lock held joins the queue with a second round trip, and is woken by a watch. A release
    /// takes one round trip. A name segment that begins with `0000` or `~` is escaped with a leading `~`.
    ///
    /// A lease renews 128 keys per write, and a renewal names each key twice. So the key of a lock, claim or registration may
    /// be at most half as large as a transaction. That matters only with unusual limits: with 4 KiB keys and 1 KiB values,
    /// such a key can have about 2.5 KiB.
    ///
    /// # Errors
    /// As [`Clerk::commit`], if the map refuses the lock's key or this client. An outage is not an error, however long
    /// it lasts. [`Error::Released`]: see [`release_all`](Self::release_all).
    pub async fn lock(&self, name: impl AsRef<[u8]>) -> Result<Lock> {
        self.acquire_or_wait(name.as_ref(), b"", None, &WaitProgress::default()).await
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
        let lock = self.acquire_or_wait(name.as_ref(), b"", None, &progress);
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
        let queue = self.queue(name.as_ref())?;
        if let Some(held) =
            self.keeper.join_queue(&queue, b"", 1, Some(queue.free_permit_condition(1))).await?
        {
            return Ok(Some(Lock::new(held, LockKind::Plain)));
        }

        if self.keeper.clerk.first_contender(&queue).await?.is_some() {
            return Ok(None);
        }

        // The lock has no holder, so the condition failed on the keys of a lock with a longer name. Join without the
        // condition, and check the queue, because another contender may have come first.
        let Some(held) = self.keeper.join_queue(&queue, b"", 1, None).await? else { return Ok(None) };
        let (_, state) = held.read_queue_state(&queue, 1).await?;
        match state {
            Standing::Holds => Ok(Some(Lock::new(held, LockKind::Plain))),
            Standing::Waits(_) | Standing::Gone => held.release().await.map(|()| None),
        }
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
        if permits == 0 || permits > SEMAPHORE_PERMITS_MAX {
            return Err(Error::TooLarge(format!(
                "{permits} permits are outside of 1 to {SEMAPHORE_PERMITS_MAX}"
            )));
        }

        self.acquire_or_wait(name.as_ref(), b"", Some(permits), &WaitProgress::default()).await
    }

    /// Campaigns in a leader election, and waits until elected, as [`lock`](Self::lock) does. Any client can read the
    /// winner's `value`, an address for example, with [`Clerk::holder`], and follow it with [`Clerk::observe`]. The winner
    /// changes it with [`Lock::set_value`].
    ///
    /// # Errors
    /// As [`lock`](Self::lock).
    pub async fn campaign(&self, name: impl AsRef<[u8]>, value: impl AsRef<[u8]>) -> Result<Lock> {
        let lock =
            self.acquire_or_wait(name.as_ref(), value.as_ref(), None, &WaitProgress::default()).await?;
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
        // The prefix would hide an empty key.
        if key.as_ref().is_empty() {
            return Err(too_large_error(&LimitError::KeyEmpty));
        }
        let key = Bytes::from([&self.keeper.prefix, key.as_ref()].concat());
        check_not_internal(&key)?;

        let store = Transaction::new().when(Condition::absent(&key)).put_for(&key, value, self.keeper.ttl);

        let leased_key = move |version| LeasedKey { key: key.clone(), version };
        let held = self.keeper.store_and_renew(store, leased_key).await?;
        Ok(held.map(|held| Lock::new(held, LockKind::Claim)))
    }

    /// Returns the queue of the lock `name`, under this lease's prefix.
    fn queue(&self, name: &[u8]) -> Result<LockWaitQueue> {
        queue_under_prefix(&self.keeper.prefix, name)
    }

    /// Acquires the lock `name`, or one permit if `semaphore` has their number, and publishes `value` in the contender's key.
    /// Tells `progress` when the call finds that it has to wait for another holder.
    async fn acquire_or_wait(
        &self,
        name: &[u8],
        value: &[u8],
        semaphore: Option<u32>,
        progress: &WaitProgress,
    ) -> Result<Lock> {
        let (queue, permits) = (self.queue(name)?, semaphore.unwrap_or(1));
        // A change of this count means that `release_all` was called, and that this call must give up.
        let releases = self.keeper.release_all_count();

        // A free lock takes one round trip, because the condition makes a read of the queue unnecessary.
        match self
            .try_join(&queue, value, permits, Some(queue.free_permit_condition(permits)), progress)
            .await
        {
            Ok(Some(held)) if held.is_valid() && self.keeper.release_all_count() == releases => {
                return Ok(Lock::new(held, LockKind::Plain));
            }
            // Without the condition, a long value may still fit into a transaction.
            Ok(_) | Err(Error::TooLarge(_)) => {}
            Err(error) => return Err(error),
        }

        if semaphore.is_some() {
            self.keeper.clerk.check_permits_of_holder(name, &queue, permits).await?;
        }

        // Steps 2 to 4 of the module docs.
        while self.keeper.release_all_count() == releases {
            let Some(held) = self.try_join(&queue, value, permits, None, progress).await? else { continue };
            if self.keeper.release_all_count() != releases {
                break;
            }

            let is_holder = held.wait_until_holder(&queue, permits, progress).await?;
            if is_holder {
                return Ok(Lock::new(held, LockKind::Plain));
            }

            // An outage outlasted the lease: join the queue again, at its end.
        }

        Err(Error::Released)
    }

    /// Inserts a contender's key for a call that waits. Returns `None` if `condition` is not met, and after a pause if
    /// the servers do not answer.
    async fn try_join(
        &self,
        queue: &LockWaitQueue,
        value: &[u8],
        permits: u32,
        condition: Option<Condition>,
        progress: &WaitProgress,
    ) -> Result<Option<LeasedKeyGuard>> {
        let clerk = &self.keeper.clerk;
        match self.keeper.join_queue(queue, value, permits, condition).await {
            Err(error) if clerk.is_outage(&error) => {
                tracing::debug!(
                    %error,
                    "cannot join a lock's wait queue"
                );
                progress.on_outage(clerk, error);
                tokio::time::sleep(WATCH_RETRY_PAUSE).await;
                Ok(None)
            }
            joined => joined,
        }
    }
}

/// Returns the queue of the lock `name` of a handle with `prefix`.
fn queue_under_prefix(prefix: &[u8], name: &[u8]) -> Result<LockWaitQueue> {
    check_not_internal(&[prefix, name].concat())?;
    Ok(LockWaitQueue::for_lock(prefix, name))
}

/// What a waiting contender has learned from one check of its queue.
enum QueueCheck {
    /// The contender holds the lock.
    Acquired,
    /// The contender's key is gone, or may have expired.
    Lost,
    /// The contender had to wait, and a key ahead of it may have changed since.
    Changed,
}

/// A contender's place in its queue at one log index.
enum Standing {
    Holds,
    Waits(QueueWait),
    /// The contender's key no longer exists.
    Gone,
}

/// One page of a lock's queue.
struct QueuePage {
    /// The log index of the state that was read.
    index: u64,
    /// The contenders' keys in the page, in the order of the queue.
    contenders: Vec<Pair>,
    /// The scan for the next page, or `None` after the last page.
    next: Option<Scan>,
}

impl LeasedKeyGuard {
    /// Waits until this key is among the first `permits` keys of `queue`. Returns true if the key holds the lock, and
    /// false if the key is gone or may have expired first. Tells `progress` before each wait.
    async fn wait_until_holder(
        &self,
        queue: &LockWaitQueue,
        permits: u32,
        progress: &WaitProgress,
    ) -> Result<bool> {
        loop {
            let checked = tokio::select! {
                checked = self.check_queue_and_wait(queue, permits, progress) => checked,
                () = self.wait_until_expired() => return Ok(false),
            };

            match checked {
                Ok(QueueCheck::Acquired) => return Ok(true),
                Ok(QueueCheck::Lost) => return Ok(false),
                Ok(QueueCheck::Changed) => {}
                // The servers were restored, so the key is not in their queue.
                Err(Error::ClusterChanged) => return Ok(false),
                Err(error) if self.clerk.is_permanent_error(&error) => return Err(error),
                Err(error) => {
                    tracing::debug!(
                        %error,
                        "cannot read a lock's wait queue"
                    );
                    tokio::time::sleep(WATCH_RETRY_PAUSE).await;
                }
            }
        }
    }

    /// Reads this key's state in the queue. If the key has to wait, tells `progress` and waits until that may have changed.
    async fn check_queue_and_wait(
        &self,
        queue: &LockWaitQueue,
        permits: u32,
        progress: &WaitProgress,
    ) -> Result<QueueCheck> {
        let (after, state) = self.read_queue_state(queue, permits).await?;
        match state {
            Standing::Holds if self.is_valid() => Ok(QueueCheck::Acquired),
            Standing::Holds | Standing::Gone => Ok(QueueCheck::Lost),
            Standing::Waits(mut wait) => {
                progress.on_must_wait();
                let cursor = WatchCursor { keys: wait.keys.clone(), after };
                let own = &self.entry.key;
                self.clerk.wait_for_event(cursor, |event| wait.is_ended_by(event, own)).await?;
                Ok(QueueCheck::Changed)
            }
        }
    }

    /// Reads the keys just ahead of this one. Returns the log index from which to watch for changes, and this key's
    /// state in the queue.
    ///
    /// The pages need not come from one state of the map, because no key can be inserted ahead of this one.
    async fn read_queue_state(&self, queue: &LockWaitQueue, permits: u32) -> Result<(u64, Standing)> {
        // Only this key and the keys just ahead of it decide the state.
        let keys_ahead = QueueWait::keys_to_read(permits);
        let wanted = keys_ahead as usize + 1;
        let mut next = Some(queue.scan_back_from(&self.entry, keys_ahead));
        // The log index of the first page.
        let mut since = None;
        // The last contenders among those read so far, which end with this key if it still exists.
        let mut nearest = Vec::new();

        while let Some(scan) = next {
            let page = self.clerk.read_queue_page(queue, scan, Direction::Descending).await?;

            // Watch from the first page's index, so that no later change is missed.
            since = since.or(Some(page.index));

            nearest.splice(0..0, page.contenders);
            nearest.drain(..nearest.len().saturating_sub(wanted));
            if nearest.len() == wanted {
                break;
            }

            // The keys of other locks may lie in the range, so go on in larger pages.
            next =
                page.next.map(|scan| Scan { limit: scan.limit.saturating_mul(PAGE_GROWTH_FACTOR), ..scan });
        }

        let nearest = Page { pairs: nearest, more: false };
        let ahead = nearest.pairs.split_last().map_or(&[][..], |(_own, ahead)| ahead);
        let wait_for = |changes_left| {
            let first = ahead.first().map_or(&self.entry.key, |first| &first.key);
            Standing::Waits(QueueWait { keys: self.entry.range_through(first.clone()), changes_left })
        };

        let has_other_permits =
            ahead.iter().filter_map(|pair| queue.contender(pair)).any(|other| other.permits != permits);

        let standing = match self.entry.queue_state(&nearest, permits) {
            LockContenderState::Holds if has_other_permits => wait_for(1),
            LockContenderState::Holds => Standing::Holds,
            LockContenderState::Waits(_) => wait_for(ahead.len().saturating_sub(permits as usize) + 1),
            LockContenderState::Gone => Standing::Gone,
        };
        Ok((since.unwrap_or(0), standing))
    }
}

impl Lock {
    /// Creates the lock that the key of `held` has just acquired.
    fn new(held: LeasedKeyGuard, kind: LockKind) -> Self {
        held.request_watch();
        Self { token: held.entry.version, held, kind }
    }

    /// Returns the fencing token, for resources outside the map. The token is higher than the token of every earlier
    /// holder of this lock.
    #[doc(alias("fencing_token"))]
    pub fn token(&self) -> u64 {
        self.token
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
    /// a further lock's key is noticed at the next renewal, unless `lost` has been called.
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
        let keeper = self.held.keeper.clone();
        let key = self.held.entry.key.clone();
        let value = match self.kind {
            LockKind::Claim => value.as_ref().into(),
            LockKind::Plain => {
                return Err(Error::Protocol(
                    "only a claim or an elected leader has a value to set, not a lock".into(),
                ));
            }
            LockKind::Campaign => contender_value(1, value.as_ref()),
        };

        let store = Transaction::new().when(self.held()).put_for(&key, value, keeper.ttl);
        let stored = keeper.store_and_renew(store, move |version| LeasedKey { key: key.clone(), version });
        let Some(held) = self.held.lost_if_dropped(stored).await? else {
            let found = keeper.clerk.get(&self.held.entry.key).await?;
            return Err(Error::Unmet { condition: 0, current: found.map_or(0, |found| found.version) });
        };

        // The lease renews the key under its new version. The old guard has nothing left to renew or remove.
        held.request_watch();
        std::mem::replace(&mut self.held, held).stop_renewing();
        if let LockKind::Claim = self.kind {
            self.token = self.held.entry.version;
        }
        Ok(())
    }

    /// Releases the lock, and returns once other clients can acquire it. Dropping the lock does the same in the
    /// background.
    ///
    /// # Errors
    /// As [`Clerk::commit`]. The lock then becomes free when the lease's TTL runs out. [`Error::ClaimLost`]: a write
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
        if self.held.stop_renewing() { self.held.release().await } else { Ok(()) }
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
        let first = self.with_whole_keys().first_contender(&self.lock_queue(name.as_ref())?).await?;
        Ok(first.map(|holder| Versioned { value: holder.published, version: holder.token }))
    }

    /// Returns the queue of the lock `name`, under this handle's prefix.
    pub(super) fn lock_queue(&self, name: &[u8]) -> Result<LockWaitQueue> {
        queue_under_prefix(&self.prefix, name)
    }

    /// Fails if the first contender for the semaphore `name` has stored another number than `permits`. A mismatch that this
    /// read misses, in a race or an outage, makes the caller wait instead.
    async fn check_permits_of_holder(&self, name: &[u8], queue: &LockWaitQueue, permits: u32) -> Result<()> {
        let Ok(first) = self.first_contender(queue).await else { return Ok(()) };

        match first.map(|holder| holder.permits) {
            Some(held) if held != permits => Err(Error::Protocol(format!(
                "the number of permits of \"{}\" is {held}, not {permits}: pass {held} until its holders have left, or \
                 use another name",
                name.escape_ascii()
            ))),
            Some(_) | None => Ok(()),
        }
    }

    /// Returns the first contender in `queue`. The handle must take whole keys.
    async fn first_contender(&self, queue: &LockWaitQueue) -> Result<Option<Contender>> {
        let clerk = self.with_one_cluster();

        // The first key is usually the holder's. If it belongs to another lock, go on in full pages.
        let mut next = Some(Scan { keys: queue.keys(), after: None, limit: 1 });
        while let Some(scan) = next {
            let page = clerk.read_queue_page(queue, scan, Direction::Ascending).await?;
            if let Some(first) = page.contenders.first() {
                return Ok(queue.contender(first));
            }
            next = page.next.map(|scan| Scan { limit: SCAN_PAGE_PAIRS_MAX, ..scan });
        }
        Ok(None)
    }

    /// Reads one page of a lock's queue.
    async fn read_queue_page(
        &self,
        queue: &LockWaitQueue,
        scan: Scan,
        direction: Direction,
    ) -> Result<QueuePage> {
        let query = match direction {
            Direction::Ascending => Query::Scan(scan.clone()),
            Direction::Descending => {
                let wanted = SelectTarget::PageBack(scan.clone());
                Query::Select(ConditionalSelect { conditions: Vec::new(), wanted })
            }
        };
        let (index, page) = match self.with_reads(Reads::Newest).run_query(query, Reads::Newest).await? {
            ResponseBody::Page { index, page }
            | ResponseBody::Selected { index, selected: SelectResult::Page(page) } => (index.0, page),
            other => return Err(unexpected_response(&other)),
        };
        let next = scan.next(&page);

        let mut contenders = page.pairs;
        if direction == Direction::Descending {
            contenders.reverse();
        }
        contenders.retain(|pair| queue.contender(pair).is_some());
        Ok(QueuePage { index, contenders, next })
    }
}
