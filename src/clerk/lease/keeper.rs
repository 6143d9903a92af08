//! Leases: keys that exist for as long as this process runs.
//!
//! Each key of a lease has a time to live (TTL). One task renews the TTLs of all the keys, and the keys expire when the
//! renewals stop. Locks are built from such keys. With a TTL of 60 s, for example:
//!
//! 1. [`LeaseKeeper::store_and_renew`] stores a key, records it, and returns a [`LeasedKeyGuard`] to its owner.
//! 2. Every 15 s, [`renew_periodically`] commits a transaction that resets the TTLs, on the condition that each key
//!    still has its version. After a failed attempt it tries again in 3 s.
//! 3. A success extends each key's *validity*: the time up to which the owner may rely on the key. A key whose
//!    condition fails is marked as lost, and is no longer renewed.
//! 4. The owner drops the guard, which removes the key.
//!
//! The key and its version together are an *entry*, a [`LeasedKey`]. The version is the log index of the key's last
//! change, and a renewal does not change it. Any other version therefore means that the key is no longer this lease's.
//!
//! # Clusters and handles
//!
//! A client *changes cluster* if its servers are restored. Its count of these changes, a `u64`,
//! identifies the cluster. The keys of an earlier cluster are lost, but the lease stays usable. Two kinds of [`Clerk`]
//! handle appear here:
//!
//! - `LeaseKeeper::clerk` is *unbound*: it follows the client into a new cluster.
//! - `with_one_cluster` and `bound_to_cluster` return a *bound* handle, whose calls fail after a change of cluster.
//!   Each key is stored, renewed and removed through a bound handle, because its version is only valid in one cluster.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError, Weak};
use std::task::{Context, Waker};
use std::time::Duration;

use bytes::Bytes;
use raftmap_process::fork::ForkGuarded;
use raftmap_process::runtime::{Boxed, boxed};
use tokio::runtime::Handle;
use tokio::sync::{Notify, RwLock, oneshot};

use super::held::{LeasedKeyGuard, SharedLeaseValidity};
use super::queue::{LeasedKey, LockWaitQueue};
use super::removals::watch_held_keys;
use crate::clerk::clock;
use crate::clerk::error::{Error, Result};
use crate::clerk::watch::feed::AbortOnDrop;
use crate::clerk::{Clerk, Reads};
use crate::kv::{Condition, Limits, PrefixableKeys, Transacted, Transaction, TransactionLimitError};

/// The shortest TTL that a lease or a registration may have.
const LEASE_TTL_MIN: Duration = Duration::from_secs(1);
/// The longest TTL that a lease or a registration may have: one day.
const LEASE_TTL_MAX: Duration = Duration::from_secs(86_400);
/// The maximum number of keys per lease.
const KEYS_PER_LEASE_MAX: usize = 10_000;
/// The maximum number of keys that one transaction renews. Each key needs a condition and a step.
const KEYS_PER_RENEWAL_MAX: usize = 128;
/// The number of renewals per TTL. It leaves time for further attempts before a key expires.
pub(super) const RENEWALS_PER_TTL: u32 = 4;
/// After a failed renewal, the next attempt follows in one part in this many of the TTL.
pub(super) const RETRIES_PER_TTL: u32 = 20;

/// Holds locks and [claimed keys](Self::claim), and renews them until the lease and the locks are dropped. One lease
/// per process is enough.
///
/// A lease renews its locks in batches every quarter of the TTL, ahead of its client's other writes.
///
/// [`try_lock`](Self::try_lock), [`claim`](Self::claim) and [`Lock::release`](crate::Lock::release) may exceed their
/// deadline by up to the TTL. They use that time to learn the outcome of a write that they have already sent.
///
/// ```
/// # #[tokio::main] async fn main() -> Result<(), Box<dyn std::error::Error>> { let dir = tempfile::tempdir()?;
/// # let map = raftmap::local_cluster(1, dir.path()).await?.remove(0);
/// # let map = map.with_deadline(std::time::Duration::from_secs(60));
/// let lease = map.lease(std::time::Duration::from_secs(60)).await?;
/// let lock = lease.lock("jobs/report").await?;
/// assert!(lease.try_lock("jobs/report").await?.is_none()); // already held
/// lock.release().await?;
/// # Ok(()) }
/// ```
#[derive(Clone, Debug)]
pub struct Lease {
    pub(in crate::clerk) keeper: Arc<LeaseKeeper>,
}

/// Tracks and renews the keys of one lease. The clones of the [`Lease`] and the guards of its keys share the keeper.
#[derive(Debug)]
pub(in crate::clerk) struct LeaseKeeper {
    /// The handle through which the lease makes its calls. Its reads are linearizable, and it is not bound to a
    /// cluster. It takes whole keys, because an internal key has the lease's prefix in its middle.
    pub(in crate::clerk) clerk: Clerk,
    /// The prefix of the handle that has created the lease.
    pub(super) prefix: Bytes,
    /// The TTL of every key of the lease.
    pub(in crate::clerk) ttl: Duration,
    /// The map's limits, which each key's renewal must fit.
    limits: Limits,
    /// The runtime for background inserts and removals, which may begin on a thread outside any runtime.
    pub(super) runtime: Handle,
    /// The keys that are being renewed, each with its validity. A key is renewed for exactly as long as it is in this
    /// table.
    kept: Mutex<BTreeMap<RenewedKeyId, Arc<SharedLeaseValidity>>>,
    /// A barrier, which protects no data. Each background insert or removal holds a read lock while it runs. Taking the
    /// write lock therefore waits until all of them have finished.
    pub(super) in_flight: Arc<RwLock<()>>,
    /// The number of calls of [`Lease::release_all`] so far. A call that waits for a lock gives up when this number
    /// changes.
    releases: AtomicU64,
    /// Wakes [`watch_held_keys`].
    pub(super) has_new_lock: Arc<Notify>,
    /// The task that runs [`renew_periodically`] and [`watch_held_keys`], which is aborted when the keeper is dropped.
    /// The `OnceLock` is filled after the keeper is created, because the task refers to the keeper. `ForkGuarded` skips
    /// the abort in a forked child, where the task does not run.
    renewal: ForkGuarded<OnceLock<AbortOnDrop>>,
}

/// Identifies a renewed key: the client's count of cluster changes when the key was inserted, and the key. The count is
/// needed because two clusters may assign the same key and version.
pub(super) type RenewedKeyId = (u64, LeasedKey);

/// # Leases, for locks and elections
impl Clerk {
    /// Creates a lease for locks. Its locks expire at most `ttl` after this process dies, and usually take nearly that
    /// long. A shorter TTL frees a lock sooner, but survives only shorter outages.
    ///
    /// # Errors
    /// As [`commit`](Self::commit). [`Error::TooLarge`]: `ttl` is shorter than a second or longer than a day.
    pub async fn lease(&self, ttl: Duration) -> Result<Lease> {
        check_lease_ttl(ttl)?;

        // Commit an empty transaction, to fail early if this client cannot use locks. Learn the limits
        // meanwhile. The extra `Ok` hides their error from `try_join!`, so that an error of the commit takes precedence.
        // `limits?` below reports the hidden error.
        let (_, limits) = tokio::try_join!(self.commit_unconditional(Transaction::new()), async {
            Ok(self.cached_limits().await)
        })?;
        Ok(self.start_lease(ttl, limits?))
    }

    /// Creates a lease in a map with these `limits`, and starts its task on the current runtime.
    pub(in crate::clerk) fn start_lease(&self, ttl: Duration, limits: Limits) -> Lease {
        let clerk = self.with_whole_keys().with_reads(Reads::Newest);
        let runtime = Handle::current();
        let keeper = Arc::new(LeaseKeeper {
            clerk,
            prefix: self.prefix.clone(),
            ttl,
            limits,
            runtime,
            kept: Mutex::default(),
            in_flight: Arc::default(),
            releases: AtomicU64::new(0),
            has_new_lock: Arc::default(),
            renewal: ForkGuarded::new(OnceLock::new()),
        });

        // The task holds only weak references, so that it does not keep the lease alive.
        let renewals = renew_periodically(Arc::downgrade(&keeper), ttl);
        let watches = watch_held_keys(Arc::downgrade(&keeper), keeper.has_new_lock.clone());
        let task = async move {
            // Each of the two ends only with the lease or its client.
            tokio::select! {
                () = renewals => {}
                () = watches => {}
            }
        };
        keeper.renewal.get_or_init(|| AbortOnDrop(tokio::spawn(boxed(task))));
        Lease { keeper }
    }

    /// As [`limits`](Self::limits), but a client asks each cluster only once. A cluster's limits never change.
    pub(in crate::clerk) async fn cached_limits(&self) -> Result<Limits> {
        let changes = self.cluster_changes();
        let cached = self.shared.apply_input(|state, _| state.limits);
        if let Some((cached_for, limits)) = cached
            && cached_for == changes
        {
            return Ok(limits);
        }

        let limits = self.limits().await?;
        self.shared.apply_input(|state, _| state.limits = Some((changes, limits)));
        Ok(limits)
    }

    /// Refuses a key that could be stored, but neither renewed nor released. Those transactions name the key twice, in
    /// a condition and in a step, and so may exceed the limit on a transaction's length.
    pub(super) fn check_renewal_fits(&self, entry: &LeasedKey, ttl: Duration, limits: &Limits) -> Result<()> {
        let mut renewal = self.mark_as_lease(entry.add_renewal(Transaction::new(), ttl));
        renewal.prepend_prefix(&self.prefix);

        let Err(TransactionLimitError::Length { length, limit }) = renewal.check(limits) else {
            return Ok(());
        };
        Err(Error::TooLarge(format!(
            "renewing this key takes a transaction of {length} bytes, and the limit is {limit}: use a shorter name"
        )))
    }
}

/// Fails if `ttl` is outside the range that a lease or a registration may have.
pub(in crate::clerk) fn check_lease_ttl(ttl: Duration) -> Result<()> {
    if (LEASE_TTL_MIN..=LEASE_TTL_MAX).contains(&ttl) {
        return Ok(());
    }
    Err(Error::TooLarge(format!(
        "a lease TTL of {ttl:?} is not in {:?} to {:?}",
        LEASE_TTL_MIN, LEASE_TTL_MAX
    )))
}

/// Runs `task` on this thread until it first has to wait, and from then on as a task of `runtime`.
///
/// A blocking caller may [finish a request within one poll](crate::clerk::connection::inline). A free lock and a release
/// then involve no other thread.
pub(super) fn start_here(runtime: &Handle, mut task: Boxed<'static, ()>) {
    // A thread that is exiting cannot enter a runtime.
    if Handle::try_current().is_err_and(|error| error.is_thread_local_destroyed()) {
        runtime.spawn(task);
        return;
    }

    let _context = runtime.enter();
    let polled = task.as_mut().poll(&mut Context::from_waker(Waker::noop()));
    if polled.is_pending() {
        runtime.spawn(task);
    }
}

/// Renews the keys of `keeper` every quarter of `ttl`, which is often enough to tolerate a failed attempt. Runs until
/// the lease is dropped or its client is closed.
async fn renew_periodically(keeper: Weak<LeaseKeeper>, ttl: Duration) {
    let interval = ttl / RENEWALS_PER_TTL;
    let mut pause = interval;
    loop {
        tokio::time::sleep(pause).await;
        let Some(keeper) = keeper.upgrade() else { return };
        if keeper.clerk.check_usable().is_err() {
            return;
        }

        pause = match keeper.renew_all_keys().await {
            Ok(()) => interval,
            Err(error) if keeper.clerk.must_give_up_after(&error) => {
                tracing::warn!(
                    %error,
                    "a lease cannot be renewed: its locks are lost"
                );
                keeper.abandon_all_keys();
                interval
            }
            Err(error) => {
                tracing::debug!(%error, "a lease was not renewed");
                ttl / RETRIES_PER_TTL
            }
        };
    }
}

impl Lease {
    /// Releases all locks of this lease, leaves all wait queues, and waits until that is done. Dropping the locks does
    /// the same in the background, but a process exit cuts that short.
    ///
    /// [`Lock::lost`](crate::Lock::lost) returns before another client can acquire the lock, and calls that are waiting
    /// for a lock fail with [`Error::Released`].
    ///
    /// # Errors
    /// As [`Lock::release`](crate::Lock::release). The locks that were not released expire after the TTL.
    pub async fn release_all(&self) -> Result<()> {
        self.keeper.clerk.check_usable()?;

        // Make the calls that wait for a lock give up, and let the inserts in flight finish, so that no key is missed.
        self.keeper.releases.fetch_add(1, Ordering::Relaxed);
        self.wait_for_background_writes().await;

        // Tell all owners before any key is removed.
        let (clerk, kept) = self.keeper.keys_in_current_cluster();
        for (_, shared_validity) in kept.iter() {
            shared_validity.mark_lost();
        }

        // Create the guards first. If a release fails, dropping the other guards removes their keys in the background.
        let new_guard = |(entry, shared_validity)| {
            LeasedKeyGuard::new(self.keeper.clone(), clerk.clone(), entry, shared_validity)
        };
        let guards: Vec<LeasedKeyGuard> = kept.into_iter().map(new_guard).collect();

        // A lost claim is reported, but does not stop the other releases.
        let mut outcome = Ok(());
        for guard in &guards {
            match guard.release().await {
                lost @ Err(Error::ClaimLost { .. }) => outcome = lost,
                released => released?,
            }
        }
        outcome
    }

    /// Waits for the inserts and removals that run in the background.
    pub(crate) async fn wait_for_background_writes(&self) {
        if self.keeper.clerk.check_usable().is_ok() {
            drop(self.keeper.in_flight.write().await);
        }
    }
}

impl LeaseKeeper {
    /// Returns the number of calls of [`Lease::release_all`] so far.
    pub(in crate::clerk) fn release_all_count(&self) -> u64 {
        self.releases.load(Ordering::Relaxed)
    }

    /// Inserts a key with `value` at the end of a lock's queue, and starts renewing it. Returns `None` if `condition`
    /// is not met.
    pub(in crate::clerk) async fn join_queue(
        self: &Arc<Self>,
        queue: &LockWaitQueue,
        value: &[u8],
        permits: u32,
        condition: Option<Condition>,
    ) -> Result<Option<LeasedKeyGuard>> {
        let mut insert = queue.join_transaction(value, permits, self.ttl);
        if let Some(condition) = condition {
            insert = insert.when(condition);
        }

        let queue = queue.clone();
        self.store_and_renew(insert, move |version| queue.contender_key_at_version(version)).await
    }

    /// Commits the transaction `insert`, and starts renewing the key that it stores. `entry_at_version` returns that
    /// key, given the version of the commit. Returns `None` if a condition of `insert` was not met.
    pub(in crate::clerk) async fn store_and_renew(
        self: &Arc<Self>,
        insert: Transaction,
        entry_at_version: impl Fn(u64) -> LeasedKey + Send + 'static,
    ) -> Result<Option<LeasedKeyGuard>> {
        self.clerk.check_usable()?;
        let in_flight = self.in_flight.clone().read_owned().await;
        self.start_store(insert, entry_at_version, in_flight).await
    }

    /// As [`Self::store_and_renew`], but sends the transaction before it returns. `in_flight` is dropped once the key has its
    /// owner, or was removed again.
    pub(in crate::clerk) fn start_store<E: Fn(u64) -> LeasedKey + Send + 'static, G: Send + 'static>(
        self: &Arc<Self>,
        insert: Transaction,
        entry_at_version: E,
        in_flight: G,
    ) -> impl Future<Output = Result<Option<LeasedKeyGuard>>> + use<E, G> {
        let (sender, receiver) = oneshot::channel();
        let keeper = self.clone();

        // Commit in a separate task, which removes the key again if the caller's future has been dropped. Otherwise the
        // key would stay in the queue until it expires.
        let store = async move {
            let stored = keeper.commit_and_track(insert, entry_at_version).await;
            // If the caller is gone, `send` hands `stored` back in an `Err`. `Ok(Some(_))` within it means that a key
            // was stored, which now has no owner.
            if let Err(Ok(Some(unwanted))) = sender.send(stored) {
                let _expires_otherwise = unwanted.remove().await;
            }
            drop(in_flight);
        };
        start_here(&self.runtime, boxed(tokio::task::unconstrained(store)));

        let clerk = self.clerk.clone();
        async move { receiver.await.unwrap_or_else(|_| Err(clerk.shutdown_error())) }
    }

    /// Commits `insert`, and adds the key that it stores to the renewed keys. Returns `None` if a condition was not
    /// met.
    async fn commit_and_track(
        self: &Arc<Self>,
        insert: Transaction,
        entry_at_version: impl Fn(u64) -> LeasedKey,
    ) -> Result<Option<LeasedKeyGuard>> {
        // The version is not known yet, so check with the largest one.
        self.clerk.check_renewal_fits(&entry_at_version(u64::MAX), self.ttl, &self.limits)?;
        if self.lock_renewed_keys().len() >= KEYS_PER_LEASE_MAX {
            return Err(Error::TooLarge(format!(
                "a lease keeps {KEYS_PER_LEASE_MAX} locks or jobs at most: make another lease, or finish some jobs"
            )));
        }

        // The validity counts from before the first attempt, which may be the attempt that is applied.
        let sent = clock::time_since_boot();

        // Repeat the commit until one cluster has given a result. Keep the handle that is bound to that cluster,
        // because the key must be renewed and removed there.
        let (clerk, transacted) = loop {
            let clerk = self.clerk.with_one_cluster();

            // The mark lets a map without a network remove the key when it is next opened, because the holder is gone
            // by then.
            match clerk.commit(clerk.mark_as_lease(insert.clone())).await {
                // Resolve an unknown outcome. If no server responds within the TTL, the key expires anyway.
                Err(Error::Unknown(pending)) => break (clerk, pending.transacted(self.ttl).await?),
                // The attempt had no effect. Repeat it in the new cluster.
                Err(error) if self.clerk.survives_cluster_change(&error) => {}
                other => break (clerk, other?),
            }
        };
        let Transacted::Done { version, .. } = transacted else { return Ok(None) };

        let entry = entry_at_version(version);
        let shared_validity = Arc::new(SharedLeaseValidity::new(sent, self.ttl));
        self.lock_renewed_keys().insert((clerk.cluster_changes(), entry.clone()), shared_validity.clone());
        Ok(Some(LeasedKeyGuard::new(self.clone(), clerk, entry, shared_validity)))
    }

    /// Forgets the keys of earlier clusters. Returns a handle that is bound to the current cluster, and that cluster's
    /// keys with their validities.
    fn keys_in_current_cluster(&self) -> (Clerk, Vec<(LeasedKey, Arc<SharedLeaseValidity>)>) {
        let changes = self.clerk.cluster_changes();
        let mut kept = self.lock_renewed_keys();
        // The first part of each id is the count of cluster changes.
        kept.retain(|(key_changes, _), _| *key_changes >= changes);

        let present = kept.iter().filter(|((key_changes, _), _)| *key_changes == changes);
        (
            self.clerk.bound_to_cluster(changes),
            present.map(|((_, entry), shared_validity)| (entry.clone(), shared_validity.clone())).collect(),
        )
    }

    /// Marks all keys as lost, and stops renewing them.
    fn abandon_all_keys(&self) {
        let (_, keys) = self.keys_in_current_cluster();
        for (_, shared_validity) in keys {
            shared_validity.mark_lost();
        }
        self.lock_renewed_keys().clear();
    }

    /// Renews all keys that are not known to be gone, in as many transactions as that takes.
    async fn renew_all_keys(&self) -> Result<()> {
        let (clerk, mut unrenewed) = self.keys_in_current_cluster();
        let mut at_once = KEYS_PER_RENEWAL_MAX;

        while !unrenewed.is_empty() {
            // Renew the first `at_once` keys in one transaction, which gets until the next regular renewal to succeed.
            at_once = at_once.min(unrenewed.len());
            let mut renewal = Transaction::new();
            for (entry, _) in &unrenewed[..at_once] {
                renewal = entry.add_renewal(renewal, self.ttl);
            }

            let sent = clock::time_since_boot();
            match clerk.with_retry_deadline(self.ttl / RENEWALS_PER_TTL).commit_renewal(renewal).await {
                Ok(Transacted::Done { .. }) => {
                    for (_, shared_validity) in unrenewed.drain(..at_once) {
                        shared_validity.extend_after_renewal(sent, self.ttl)
                    }
                }
                // Condition `n` belongs to key `n`, which is gone. Nothing was renewed, so the next round repeats the
                // other keys.
                Ok(Transacted::Unmet { condition, .. }) if condition < at_once => {
                    let (entry, shared_validity) = unrenewed.remove(condition);
                    shared_validity.mark_lost();
                    self.lock_renewed_keys().remove(&(clerk.cluster_changes(), entry));
                }
                // The cluster may have a low limit on value size, which also limits transactions.
                Err(Error::TooLarge(_)) if at_once > 1 => at_once /= 2,
                Ok(unmet @ Transacted::Unmet { .. }) => {
                    return Err(Error::Protocol(format!("no such condition: {unmet:?}")));
                }
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }

    /// Locks and returns the table of the keys that are being renewed.
    pub(super) fn lock_renewed_keys(
        &self,
    ) -> MutexGuard<'_, BTreeMap<RenewedKeyId, Arc<SharedLeaseValidity>>> {
        self.kept.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
