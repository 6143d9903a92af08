//! One key that a lease renews: how long the key is sure to exist, when it is lost, and its removal.
//!
//! A *lease* keeps renewing the TTLs of its keys, such as the key that holds a lock. The client cannot see a key
//! expire, so it keeps a lower bound on the expiry time, the key's *validity*. A key goes through these steps:
//!
//! 1. The lease's [`LeaseKeeper`] stores the key, and returns a [`LeasedKeyGuard`] to the key's owner. The keeper and
//!    the guard share a [`SharedLeaseValidity`].
//! 2. Each successful renewal extends the validity. During an outage the validity runs out, and the owner must stop
//!    relying on the key.
//! 3. The key is marked as *lost* if a renewal or a watch finds that another client has removed or changed it.
//! 4. Releasing or dropping the guard stops the renewals, and removes the key.
//!
//! For example, a key with a TTL of 60 s is stored at time 0. It is valid until 54 s, because a tenth of the TTL is a
//! margin for clock drift. A renewal that is sent at 15 s and succeeds extends that to 69 s.
//!
//! A key belongs to one cluster. If the client moves to a cluster that was restored, its count of
//! *cluster changes* rises, and all keys from before are invalid.

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use raftmap_process::fork::ForkGuarded;
use raftmap_process::runtime::{Boxed, boxed};
use tokio::runtime::Handle;
use tokio::sync::{oneshot, watch};

use super::conditions::MapIdentity;
use super::keeper::{LeaseKeeper, start_here};
use super::queue::{LeasedKey, lease_valid_until};
use crate::clerk::Clerk;
use crate::clerk::clock;
use crate::clerk::error::{Error, Result};
use crate::clerk::watch::cursor::WatchCursor;
use crate::clerk::watch::feed::AbortOnDrop;
use crate::clerk::watch::poll::WATCH_RETRY_PAUSE;
use crate::kv::{Condition, Transacted};

/// The longest interval between two checks of the clock, which may have jumped during a system suspend.
const LEASE_CLOCK_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// The minimum number of checks of the clock per TTL, so that a short TTL is checked more often.
const CLOCK_CHECKS_PER_TTL: u32 = 20;

/// The validity of one key, in a channel that wakes the tasks that wait for the key's loss.
#[derive(Debug)]
pub(super) struct SharedLeaseValidity(ForkGuarded<watch::Sender<LeaseValidity>>);

/// What the client knows about the lifetime of one key.
#[derive(Clone, Copy, Debug)]
struct LeaseValidity {
    /// The key does not expire before this time, as measured by [`clock::time_since_boot`]. Zero once this lease has
    /// removed the key.
    until: Duration,
    /// Whether the key is gone, changed or released. Unlike a validity that has run out, this is final.
    has_ended: bool,
    watch: KeyWatch,
}

/// Whether a task watches for the removal of a key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum KeyWatch {
    /// The key holds no lock yet.
    Unwanted,
    /// The key holds a lock, and the lease is going to watch it.
    Wanted,
    /// The lease or the key's guard has started a watch.
    Begun,
}

/// The owner's handle to a key that a lease renews. Dropping the guard removes the key.
#[derive(Debug)]
pub(in crate::clerk) struct LeasedKeyGuard {
    /// The lease that renews the key. The guard keeps the lease alive.
    pub(super) keeper: Arc<LeaseKeeper>,
    /// A handle that is bound to the cluster that has the key, so that no request reaches a restored or new cluster.
    pub(in crate::clerk) clerk: Clerk,
    /// The key, and the version with which it was stored.
    pub(in crate::clerk) entry: LeasedKey,
    shared_validity: Arc<SharedLeaseValidity>,
    /// The map that has the key.
    map: MapIdentity,
    /// The task that watches for the key's removal. [`LeasedKeyGuard::wait_until_lost`] starts it, unless the lease
    /// watches the key already.
    watch: ForkGuarded<OnceLock<AbortOnDrop>>,
}

impl SharedLeaseValidity {
    /// Creates the validity of a key with `ttl`, whose insert was first sent at the time `sent`.
    pub(super) fn new(sent: Duration, ttl: Duration) -> Self {
        let validity = LeaseValidity {
            until: lease_valid_until(sent, ttl),
            has_ended: false,
            watch: KeyWatch::Unwanted,
        };
        Self(ForkGuarded::new(watch::Sender::new(validity)))
    }

    /// Extends the validity after a successful renewal that was sent at the time `sent`, unless the key is lost. A late
    /// response never shortens the validity.
    pub(super) fn extend_after_renewal(&self, sent: Duration, ttl: Duration) {
        // No wake-up is needed: waiters check again when the previous validity ends.
        self.0.send_if_modified(|validity| {
            if !validity.has_ended {
                validity.until = validity.until.max(lease_valid_until(sent, ttl));
            }
            false
        });
    }

    /// Records that the key can no longer be relied on, and wakes the waiting tasks.
    pub(super) fn mark_lost(&self) {
        self.0.send_modify(|validity| validity.has_ended = true);
    }

    /// Records that this lease has finished removing the key.
    fn mark_removed(&self) {
        self.0.send_modify(|validity| {
            validity.until = Duration::ZERO;
            validity.has_ended = true;
        });
    }

    /// Returns how much longer the key is sure to exist. Returns zero if the key is lost.
    fn remaining(&self) -> Duration {
        let LeaseValidity { until, has_ended, .. } = *self.0.borrow();
        if has_ended { Duration::ZERO } else { until.saturating_sub(clock::time_since_boot()) }
    }

    /// Returns whether the key may have expired or was removed, so that a later holder may have stored it again.
    fn may_have_expired(&self) -> bool {
        self.0.borrow().until <= clock::time_since_boot()
    }

    /// Returns whether the key holds a lock, and nothing watches it yet.
    pub(super) fn wants_watch(&self) -> bool {
        self.0.borrow().watch == KeyWatch::Wanted
    }

    /// Sets the state of the key's watch, and returns the previous state.
    fn replace_watch(&self, watch: KeyWatch) -> KeyWatch {
        let mut previous = watch;
        self.0.send_if_modified(|validity| {
            previous = std::mem::replace(&mut validity.watch, watch);
            false
        });
        previous
    }

    /// Returns the task that watches the key, or `None` if the key has such a task already. The task ends once the key
    /// is lost or released. `clerk` is bound to the key's cluster.
    pub(super) fn begin_watch(
        self: &Arc<Self>,
        clerk: &Clerk,
        entry: &LeasedKey,
    ) -> Option<Boxed<'static, ()>> {
        if self.replace_watch(KeyWatch::Begun) == KeyWatch::Begun {
            return None;
        }

        let mut validity = self.0.subscribe();
        let watch = self.clone().watch_for_removal(clerk.clone(), entry.clone());
        Some(boxed(async move {
            tokio::select! {
                biased;
                _ = validity.wait_for(|validity| validity.has_ended) => {}
                () = watch => {}
            }
        }))
    }

    /// Watches the key, and marks it as lost as soon as another client removes or replaces it, or the servers lose
    /// their history. Ends without marking the key at any other permanent error.
    async fn watch_for_removal(self: Arc<Self>, clerk: Clerk, entry: LeasedKey) {
        loop {
            match wait_until_removed(&clerk, &entry).await {
                Ok(()) | Err(Error::HistoryLost { .. }) => return self.mark_lost(),
                Err(error) if clerk.is_permanent_error(&error) => return,
                Err(_) => tokio::time::sleep(WATCH_RETRY_PAUSE).await,
            }
        }
    }
}

/// Waits until the key of `entry` is absent or has another version.
async fn wait_until_removed(clerk: &Clerk, entry: &LeasedKey) -> Result<()> {
    loop {
        let (after, found) = clerk.get_with_index(&entry.key).await?;
        if found.is_none_or(|found| found.version != entry.version) {
            return Ok(());
        }

        clerk.wait_for_key_change(WatchCursor { keys: entry.single_key_range(), after }).await?;
    }
}

impl LeasedKeyGuard {
    /// Awaits the write that replaces this key. If the caller leaves sooner, the new key is removed, so this one counts as lost.
    pub(super) async fn lost_if_dropped<T>(&self, write: impl Future<Output = T>) -> T {
        struct MarksLost<'a>(Option<&'a SharedLeaseValidity>);
        impl Drop for MarksLost<'_> {
            fn drop(&mut self) {
                self.0.inspect(|validity| validity.mark_lost());
            }
        }

        let mut marks = MarksLost((!self.clerk.is_forked()).then_some(&self.shared_validity));
        let written = write.await;
        marks.0.take();
        written
    }

    /// Creates the guard of a key that `keeper` already renews.
    pub(super) fn new(
        keeper: Arc<LeaseKeeper>,
        clerk: Clerk,
        entry: LeasedKey,
        shared_validity: Arc<SharedLeaseValidity>,
    ) -> Self {
        Self {
            keeper,
            map: clerk.map_identity(),
            clerk,
            entry,
            shared_validity,
            watch: ForkGuarded::new(OnceLock::new()),
        }
    }

    /// Records that the key now holds a lock, so that the lease watches it.
    pub(super) fn request_watch(&self) {
        self.shared_validity.replace_watch(KeyWatch::Wanted);
        self.keeper.has_new_lock.notify_one();
    }

    /// Returns whether the key is still guaranteed to exist.
    pub(in crate::clerk) fn is_valid(&self) -> bool {
        !self.valid_for().is_zero()
    }

    /// Returns whether the client has left the cluster that has the key.
    pub(in crate::clerk) fn is_in_old_cluster(&self) -> bool {
        // `self.clerk` is bound to the key's cluster, and reports the count from when the key was stored. `shared`
        // reports the client's current count.
        self.clerk.cluster_changes() != self.clerk.shared.cluster_changes()
    }

    /// Returns how much longer the key is guaranteed to exist, unless another client removes it.
    pub(in crate::clerk) fn valid_for(&self) -> Duration {
        if self.clerk.check_usable().is_err() || self.is_in_old_cluster() {
            Duration::ZERO
        } else {
            self.shared_validity.remaining()
        }
    }

    /// Stops renewing the key. Returns false if the renewals had stopped already, as they have for all keys of a closed
    /// client.
    pub(in crate::clerk) fn stop_renewing(&self) -> bool {
        if self.clerk.check_usable().is_err() {
            return false;
        }

        // The keeper renews the keys in its table, so removing the entry is all that it takes.
        let id = (self.clerk.cluster_changes(), self.entry.clone());
        self.keeper.lock_renewed_keys().remove(&id).is_some()
    }

    /// Records that another write of this client has removed the key, or has found it gone.
    pub(in crate::clerk) fn forget(&self) {
        if self.stop_renewing() {
            self.shared_validity.mark_removed();
        }
    }

    /// Returns the condition that the key is still held, which is met only in its own map.
    pub(in crate::clerk) fn held_condition(&self) -> Condition {
        self.entry.condition_in((!self.is_in_old_cluster()).then_some(self.map))
    }

    /// Waits until the key may be gone, because its validity has run out or another client has removed it.
    pub(in crate::clerk) async fn wait_until_lost(&self) {
        if !self.is_valid() {
            return;
        }

        if let Some(watch) = self.shared_validity.begin_watch(&self.clerk, &self.entry) {
            self.watch.get_or_init(|| AbortOnDrop(self.keeper.runtime.spawn(watch)));
        }
        self.wait_until_expired().await;
    }

    /// Waits until the key's validity has run out or the key is marked as lost. Unlike `wait_until_lost`, this starts
    /// no watch.
    pub(in crate::clerk) async fn wait_until_expired(&self) {
        let mut shared_validity = self.shared_validity.0.subscribe();
        loop {
            let left = self.valid_for();
            if left.is_zero() {
                return;
            }

            // Timers do not advance during a system suspend, so sleep only briefly before reading the clock again.
            let pause = left.min(self.keeper.ttl / CLOCK_CHECKS_PER_TTL).min(LEASE_CLOCK_CHECK_INTERVAL);
            tokio::select! {
                _ended = shared_validity.changed() => {}
                () = self.clerk.shared.wait_until_closing() => {}
                () = tokio::time::sleep(pause) => {}
            }
        }
    }

    /// Removes the key, and returns once it is gone. The removal continues if this future is dropped.
    pub(in crate::clerk) async fn release(&self) -> Result<()> {
        self.clerk.check_usable()?;

        let runtime = Handle::try_current().unwrap_or_else(|_| self.keeper.runtime.clone());
        let (outcome, removed) = oneshot::channel();
        start_here(&runtime, self.removal_task(Some(outcome)));
        removed.await.unwrap_or_else(|_| Err(self.clerk.shutdown_error()))
    }

    /// Returns the task that removes the key, and reports to `outcome`. The task holds the keeper's `in_flight` lock for
    /// reading, so that the lease can wait for it. If the lease is waiting already, the task runs without the lock.
    fn removal_task(&self, outcome: Option<oneshot::Sender<Result<()>>>) -> Boxed<'static, ()> {
        let removal = self.remove();
        // Every insert and removal in the background holds a read guard. The lease waits for all of them by taking the
        // write lock.
        let in_flight = self.keeper.in_flight.clone().try_read_owned();
        boxed(async move {
            let removed = removal.await;
            drop(in_flight);
            if let Some(outcome) = outcome {
                let _caller_gone = outcome.send(removed);
            }
        })
    }

    /// Stops renewing the key and marks it as lost, at once. The returned future removes the key from the map.
    ///
    /// The future fails with [`Error::ClaimLost`] if another write has changed the key and left it with a TTL.
    pub(super) fn remove(&self) -> impl Future<Output = Result<()>> + use<> {
        self.stop_renewing();
        self.shared_validity.mark_lost();

        let clerk = self.clerk.clone();
        let entry = self.entry.clone();
        let shared_validity = self.shared_validity.clone();
        let ttl = self.keeper.ttl;
        async move {
            // The removal applies only if the key still has this guard's version. If its outcome is unknown, retry for
            // up to one TTL, after which the key has expired anyway.
            let transacted = match clerk.commit(entry.removal_transaction()).await {
                Err(Error::Unknown(pending)) => pending.transacted(ttl).await?,
                transacted => transacted?,
            };

            // The removal was not applied, and `current` is not 0, so the key exists with another version. There are
            // three cases:
            //
            // - The key may have expired, and belongs to a later holder. That is fine.
            // - A put has taken the key over, which clears the TTL. That is fine too.
            // - Another write has left the key with a TTL and without a holder. The caller must be told.
            if let Transacted::Unmet { current: current @ 1.., .. } = transacted
                && !shared_validity.may_have_expired()
            {
                let found = clerk.get_with_ttl([&entry.key]).await?;
                let has_ttl = found.iter().flatten().any(|found| found.left.is_some());
                if has_ttl {
                    return Err(Error::ClaimLost { current });
                }
            }

            shared_validity.mark_removed();
            Ok(())
        }
    }
}

impl Drop for LeasedKeyGuard {
    /// Removes the key in the background. If the request is lost, the key expires.
    fn drop(&mut self) {
        if self.stop_renewing() {
            // No caller waits, so the removal may take up to one TTL. After that the key has expired anyway.
            self.clerk = self.clerk.with_retry_deadline(self.keeper.ttl);
            self.keeper.runtime.spawn(self.removal_task(None));
        }
    }
}
