//! One key that a lease renews: how long it is sure to exist, when it is lost, and its removal.

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use tokio::runtime::Handle;
use tokio::sync::watch;
use tokio::task::JoinHandle;

use super::keeper::LeaseKeeper;
use super::queue::{LeasedKey, lease_valid_until};
use crate::clerk::Clerk;
use crate::clerk::clock;
use crate::clerk::error::{Error, Result};
use crate::clerk::fork::ForkGuarded;
use crate::clerk::watch::cursor::WatchCursor;
use crate::clerk::watch::feed::AbortOnDrop;
use crate::clerk::watch::poll::WATCH_RETRY_PAUSE;
use crate::kv::Transacted;

/// The longest interval between checks of the clock, which may have jumped during a system suspend.
const LEASE_CLOCK_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// What is known about a key, for all who wait for its end.
#[derive(Debug)]
pub(super) struct SharedLeaseValidity(ForkGuarded<watch::Sender<LeaseValidity>>);

#[derive(Clone, Copy, Debug)]
struct LeaseValidity {
    /// The key does not expire before this time, by [`clock::time_since_boot`]. Zero once this lease has removed it.
    until: Duration,
    /// The key is gone, changed or released, which is final.
    has_ended: bool,
}

/// A key that the lease renews. Dropping this removes the key.
#[derive(Debug)]
pub(in crate::clerk) struct LeasedKeyGuard {
    pub(super) keeper: Arc<LeaseKeeper>,
    /// Bound to the cluster that has the key.
    pub(in crate::clerk) clerk: Clerk,
    pub(in crate::clerk) entry: LeasedKey,
    shared_validity: Arc<SharedLeaseValidity>,
    /// Watches the key, from the first call of [`LeasedKeyGuard::wait_until_lost`] on.
    watch: ForkGuarded<OnceLock<AbortOnDrop>>,
}

impl SharedLeaseValidity {
    /// For a key whose insert was first sent at `sent`.
    pub(super) fn new(sent: Duration, ttl: Duration) -> Self {
        let validity = LeaseValidity { until: lease_valid_until(sent, ttl), has_ended: false };
        Self(ForkGuarded::new(watch::Sender::new(validity)))
    }

    /// Extends the validity of a key that is not gone. A late response never shortens it.
    pub(super) fn extend_after_renewal(&self, sent: Duration, ttl: Duration) {
        // No wake-up is needed: waiters check again when the previous validity ends.
        self.0.send_if_modified(|validity| {
            if !validity.has_ended {
                validity.until = validity.until.max(lease_valid_until(sent, ttl));
            }
            false
        });
    }

    pub(super) fn mark_lost(&self) {
        self.0.send_modify(|validity| validity.has_ended = true);
    }

    fn mark_removed(&self) {
        self.0.send_replace(LeaseValidity { until: Duration::ZERO, has_ended: true });
    }

    fn remaining(&self) -> Duration {
        let LeaseValidity { until, has_ended } = *self.0.borrow();
        if has_ended { Duration::ZERO } else { until.saturating_sub(clock::time_since_boot()) }
    }

    /// Whether the key may have expired or was removed, so that a later holder may have stored it again.
    fn may_have_expired(&self) -> bool {
        self.0.borrow().until <= clock::time_since_boot()
    }

    /// Marks the key as lost as soon as another client removes or replaces it.
    async fn watch_for_removal(self: Arc<Self>, clerk: Clerk, entry: LeasedKey) {
        let is_gone = async || {
            let (after, found) = clerk.get_with_index(&entry.key).await?;
            if found.is_none_or(|found| found.version != entry.version) {
                return Ok(true);
            }
            clerk
                .wait_for_key_change(WatchCursor { keys: entry.single_key_range(), after })
                .await
                .map(|()| false)
        };
        loop {
            match is_gone().await {
                Ok(true) => return self.mark_lost(),
                Ok(false) => {}
                Err(error) if clerk.is_permanent_error(&error) => return,
                Err(_) => tokio::time::sleep(WATCH_RETRY_PAUSE).await,
            }
        }
    }
}

impl LeasedKeyGuard {
    pub(super) fn new(
        keeper: Arc<LeaseKeeper>,
        clerk: Clerk,
        entry: LeasedKey,
        shared_validity: Arc<SharedLeaseValidity>,
    ) -> Self {
        Self { keeper, clerk, entry, shared_validity, watch: ForkGuarded::new(OnceLock::new()) }
    }

    pub(in crate::clerk) fn is_valid(&self) -> bool {
        !self.valid_for().is_zero()
    }

    /// Whether the client has left the cluster that has the key.
    pub(in crate::clerk) fn is_in_old_cluster(&self) -> bool {
        self.clerk.cluster_changes() != self.clerk.shared.cluster_changes()
    }

    /// How much longer the key is guaranteed to exist.
    pub(in crate::clerk) fn valid_for(&self) -> Duration {
        if self.clerk.check_usable().is_err() || self.is_in_old_cluster() {
            Duration::ZERO
        } else {
            self.shared_validity.remaining()
        }
    }

    /// Stops renewing the key. Returns false if that had stopped already, as it has for all keys of a closed client.
    pub(super) fn stop_renewing(&self) -> bool {
        if self.clerk.check_usable().is_err() {
            return false;
        }
        let kept = (self.clerk.cluster_changes(), self.entry.clone());
        self.keeper.lock_renewed_keys().remove(&kept).is_some()
    }

    /// Returns when the key may be gone.
    pub(in crate::clerk) async fn wait_until_lost(&self) {
        if !self.is_valid() {
            return;
        }
        let watch = || self.shared_validity.clone().watch_for_removal(self.clerk.clone(), self.entry.clone());
        self.watch.get_or_init(|| AbortOnDrop(self.keeper.runtime.spawn(watch())));
        self.wait_until_expired().await;
    }

    /// As `wait_until_lost`, without starting a watch. Polls often, because timers do not advance during system suspend.
    pub(in crate::clerk) async fn wait_until_expired(&self) {
        let mut shared_validity = self.shared_validity.0.subscribe();
        loop {
            let left = self.valid_for();
            if left.is_zero() {
                return;
            }
            tokio::select! {
                _ended = shared_validity.changed() => {}
                () = self.clerk.shared.wait_until_closing() => {}
                () = tokio::time::sleep(left.min(self.keeper.ttl / 20).min(LEASE_CLOCK_CHECK_INTERVAL)) => {}
            }
        }
    }

    /// Removes the key, and returns once it is gone. The removal goes on if this future is dropped.
    pub(in crate::clerk) async fn release(&self) -> Result<()> {
        self.clerk.check_usable()?;
        let runtime = Handle::try_current().unwrap_or_else(|_| self.keeper.runtime.clone());
        self.spawn_removal(&runtime).await.unwrap_or_else(|_| Err(self.clerk.shutdown_error()))
    }

    fn spawn_removal(&self, runtime: &Handle) -> JoinHandle<Result<()>> {
        let removal = self.remove();
        let in_flight = self.keeper.in_flight.clone().try_read_owned();
        runtime.spawn(async move {
            let removed = removal.await;
            drop(in_flight);
            removed
        })
    }

    /// Stops renewing the key at once. The future removes it.
    pub(super) fn remove(&self) -> impl Future<Output = Result<()>> + use<> {
        self.stop_renewing();
        self.shared_validity.mark_lost();
        let clerk = self.clerk.clone();
        let entry = self.entry.clone();
        let shared_validity = self.shared_validity.clone();
        let ttl = self.keeper.ttl;
        async move {
            let transacted = match clerk.commit(entry.removal_transaction()).await {
                Err(Error::Unknown(pending)) => pending.transacted(ttl).await?,
                transacted => transacted?,
            };
            // A put takes a key over, and clears its TTL. Any other write leaves behind a key without a holder.
            if let Transacted::Unmet { current: current @ 1.., .. } = transacted
                && !shared_validity.may_have_expired()
                && clerk.get_with_ttl([&entry.key]).await?.iter().flatten().any(|found| found.left.is_some())
            {
                return Err(Error::ClaimLost { current });
            }
            shared_validity.mark_removed();
            Ok(())
        }
    }
}

impl Drop for LeasedKeyGuard {
    /// Removes the key in the background. If that request is lost, the key expires.
    fn drop(&mut self) {
        if self.stop_renewing() {
            // No caller waits, so the removal may take as long as it is of any use.
            self.clerk = self.clerk.with_retry_deadline(self.keeper.ttl);
            drop(self.spawn_removal(&self.keeper.runtime));
        }
    }
}
