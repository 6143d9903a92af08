//! One property of a lease, as its owner holds it: how long it is sure to exist, when it is lost, and its release.
//!
//! During an outage the [validity](super::tenure) runs out, and the owner must stop relying on the property. A renewal can still make it
//! valid again. It is *lost* for good once a renewal or a watch has found it gone or changed.

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bytes::Bytes;
use raftmap_process::fork::ForkGuarded;
use raftmap_process::runtime::boxed;
use tokio::runtime::Handle;
use tokio::sync::oneshot;

use super::conditions::{MapIdentity, held_condition};
use super::keeper::{LeaseKeeper, start_here};
use super::tenure::{Property, PropertyState, Tenure};
use crate::clerk::clock;
use crate::clerk::error::{Error, Result};
use crate::clerk::watch::feed::AbortOnDrop;
use crate::kv::{Condition, Ending, Transacted};

/// The longest interval between two checks of the clock, which may have jumped during a system suspend.
const LEASE_CLOCK_CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// The minimum number of checks of the clock per TTL, so that a short TTL is checked more often.
const CLOCK_CHECKS_PER_TTL: u32 = 20;

/// The owner's handle to a property. Dropping it releases the property in the background.
#[derive(Debug)]
pub(in crate::clerk) struct Held {
    /// The lease, which this handle keeps alive.
    pub(in crate::clerk) keeper: Arc<LeaseKeeper>,
    pub(in crate::clerk) tenure: Arc<Tenure>,
    pub(in crate::clerk) property: Arc<Property>,
    /// The version of the property's key. That of a contender rises with its grant, and with each new value.
    pub(super) version: u64,
    /// How a job ends if this handle is dropped, and why.
    pub(in crate::clerk) parting: (Ending, Bytes),
    /// The map that has the property.
    map: MapIdentity,
    /// The task that [`Self::wait_until_lost`] starts, unless the lease watches the key already.
    watch: ForkGuarded<OnceLock<AbortOnDrop>>,
}

/// Leaves a release to the renewals, unless it has succeeded.
struct UnfinishedRelease(Option<(Arc<Tenure>, Arc<Property>, Ending, Bytes)>);

impl Drop for UnfinishedRelease {
    fn drop(&mut self) {
        if let Some((tenure, property, ending, reason)) =
            self.0.take().filter(|(tenure, ..)| !tenure.clerk.is_forked())
        {
            tenure.lock().unreleased.push((property, ending, reason));
        }
    }
}

impl Held {
    pub(super) fn new(keeper: Arc<LeaseKeeper>, tenure: Arc<Tenure>, property: Arc<Property>) -> Self {
        Self {
            keeper,
            map: tenure.clerk.map_identity(),
            tenure,
            version: property.token,
            property,
            parting: (Ending::Undo, Bytes::new()),
            watch: ForkGuarded::new(OnceLock::new()),
        }
    }

    /// Awaits a write that changes the key's version. If the caller leaves sooner, the property is released.
    pub(super) async fn lost_if_dropped<T>(&self, write: impl Future<Output = T>) -> T {
        struct Releases<'a>(Option<&'a Held>);
        impl Drop for Releases<'_> {
            fn drop(&mut self) {
                self.0.inspect(|held| held.release_in_background());
            }
        }

        let mut releases = Releases(Some(self));
        let written = write.await;
        releases.0.take();
        written
    }

    /// Returns whether the property is still guaranteed to exist.
    pub(in crate::clerk) fn is_valid(&self) -> bool {
        !self.valid_for().is_zero()
    }

    /// Returns whether the property is lost for good.
    pub(super) fn has_ended(&self) -> bool {
        self.tenure.is_in_old_cluster() || self.property.state.borrow().has_ended
    }

    /// Returns how much longer the property is guaranteed to exist, unless another client removes it.
    pub(in crate::clerk) fn valid_for(&self) -> Duration {
        if self.tenure.clerk.check_usable().is_err() {
            return Duration::ZERO;
        }
        // A renewal marks what it has found lost before it extends the validity.
        let until = self.tenure.valid_until(&self.property);
        if self.has_ended() { Duration::ZERO } else { until.saturating_sub(clock::time_since_boot()) }
    }

    /// Takes the property from the lease's list, and so takes on its release. Returns false if it was not listed, or the client is closed.
    pub(in crate::clerk) fn stop_keeping(&self) -> bool {
        self.tenure.clerk.check_usable().is_ok()
            && self.tenure.lock().kept.remove(&self.property.token).is_some()
    }

    /// Records that another write of this client has ended the property, or has found it gone.
    pub(in crate::clerk) fn forget(&self) {
        if self.stop_keeping() {
            self.property.mark_lost();
            self.keeper.changes.send_replace(());
        }
    }

    /// Returns the condition that the property is still held, which is met only in its own map.
    pub(in crate::clerk) fn held_condition(&self) -> Condition {
        held_condition(
            &self.property.key,
            self.version,
            (!self.tenure.is_in_old_cluster()).then_some(self.map),
        )
    }

    /// Records that the property is a lock now, so that the lease watches its key.
    pub(super) fn request_watch(&self) {
        self.property.replace_wants_watch(true);
        self.keeper.has_new_lock.notify_one();
    }

    /// Waits until the property may be gone, because its validity has run out or another client has removed it.
    pub(in crate::clerk) async fn wait_until_lost(&self) {
        if !self.is_valid() {
            return;
        }

        if let Some(watch) = self.property.begin_watch(&self.tenure.clerk) {
            self.watch.get_or_init(|| AbortOnDrop(self.tenure.clerk.shared.runtime.spawn(watch)));
        }
        self.wait_until_expired().await;
    }

    /// Waits until the validity has run out or the property is marked as lost. Unlike `wait_until_lost`, this starts no watch.
    pub(super) async fn wait_until_expired(&self) {
        let mut state = self.property.state.subscribe();
        loop {
            let left = self.valid_for();
            if left.is_zero() {
                return;
            }

            // Timers do not advance during a system suspend, so sleep only briefly before reading the clock again.
            let pause = left.min(self.keeper.ttl / CLOCK_CHECKS_PER_TTL).min(LEASE_CLOCK_CHECK_INTERVAL);
            tokio::select! {
                _ended = state.changed() => {}
                () = self.tenure.clerk.shared.wait_until_closing() => {}
                () = tokio::time::sleep(pause) => {}
            }
        }
    }

    /// Releases the property, and returns once it is gone. The release continues if this future is dropped.
    pub(in crate::clerk) async fn release(&self) -> Result<()> {
        self.end(Ending::Undo, Bytes::new()).await
    }

    /// As [`Self::release`], for a job.
    pub(in crate::clerk) async fn end(&self, ending: Ending, reason: Bytes) -> Result<()> {
        let clerk = &self.tenure.clerk;
        clerk.check_usable()?;
        self.stop_keeping();

        let runtime = Handle::try_current().unwrap_or_else(|_| clerk.shared.runtime.clone());
        let (outcome, released) = oneshot::channel();
        let release = self.start_release(ending, reason);
        start_here(&runtime, boxed(async move { drop(outcome.send(release.await)) }));
        released.await.unwrap_or_else(|_| Err(clerk.shutdown_error()))
    }

    /// Sends the release, unless it has begun already.
    pub(super) fn release_in_background(&self) {
        if self.stop_keeping() {
            let release = self.start_release(self.parting.0, self.parting.1.clone());
            start_here(&self.tenure.clerk.shared.runtime, boxed(async move { drop(release.await) }));
        }
    }

    /// Marks the property as lost at once. The returned future releases it in the map.
    ///
    /// That fails with [`Error::ClaimLost`] if another write has changed a claimed key and left it with a TTL, and with
    /// [`Error::JobLost`] if a job is no longer this lease's.
    pub(super) fn start_release(
        &self,
        ending: Ending,
        reason: Bytes,
    ) -> impl Future<Output = Result<()>> + use<> {
        let (keeper, tenure, property) = (self.keeper.clone(), self.tenure.clone(), self.property.clone());
        property.mark_lost();
        let mut unfinished =
            UnfinishedRelease(Some((tenure.clone(), property.clone(), ending, reason.clone())));
        // If the lease is waiting for its writes already, this one runs without the lock.
        let in_flight = keeper.in_flight.clone().try_read_owned();

        tokio::task::unconstrained(async move {
            let clerk = tenure.clerk.resolving(keeper.ttl).allowed_in_bodies();
            let transacted = match tenure.release(&clerk, &property, ending, reason).await {
                Err(Error::ClusterChanged) if property.job.is_some() => return Err(Error::JobLost),
                result => result?,
            };
            unfinished.0.take();
            drop(in_flight);
            keeper.changes.send_replace(());

            match (transacted, &property.job) {
                (Transacted::Unmet { .. }, _) => return Err(Error::JobLost),
                // A key that may have expired may be a later holder's.
                (Transacted::Done { number: current @ 1.., .. }, None)
                    if tenure.valid_until(&property) > clock::time_since_boot() =>
                {
                    return Err(Error::ClaimLost { current: current.cast_unsigned() });
                }
                (Transacted::Done { .. }, _) => {}
            }
            property.state.send_modify(|state| *state = PropertyState { until: Duration::ZERO, ..*state });
            Ok(())
        })
    }
}

impl Drop for Held {
    fn drop(&mut self) {
        self.release_in_background();
    }
}
