//! Service discovery: a key that exists while its process runs.
//!
//! A registration is a claim under a lease of its own. If the key is lost, for example in an outage, a task stores it again as soon as
//! it is absent. A lock, by contrast, stays lost. A value that another client has stored is never touched.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use raftmap_process::fork::ForkGuarded;
use raftmap_process::runtime::boxed;
use tokio::sync::{mpsc, oneshot};
use tokio::task::JoinHandle;

use super::held::Held;
use super::keeper::LeaseKeeper;
use super::renewal::{RENEWALS_PER_TTL, RETRIES_PER_TTL};
use crate::clerk::error::{Error, Result};
use crate::clerk::{Clerk, copy_to_bytes, unexpected_response};
use crate::kv::Condition;

/// Keeps the key of [`Clerk::register`] alive. Dropping the registration removes the key in the background.
#[derive(Debug)]
#[must_use = "dropping it removes the key"]
pub struct Registration {
    clerk: Clerk,
    /// The task that keeps the key, or `None` once the registration has ended.
    keeper: ForkGuarded<Option<KeeperTask>>,
}

/// That task, with the sender of new values. The task removes the key when the sender is dropped.
type KeeperTask = (mpsc::Sender<NewValue>, JoinHandle<Result<()>>);

/// A value to store, and who is told the outcome.
type NewValue = (Bytes, oneshot::Sender<Result<()>>);

/// The state of the task that keeps a registered key.
struct Registered {
    lease: Arc<LeaseKeeper>,
    held: Held,
    /// The value, with which a lost key is stored again.
    value: Bytes,
}

/// # Service registration
impl Clerk {
    /// Stores `value` under `key` and keeps renewing its TTL. The key expires `ttl` after this process dies or is cut
    /// off, and is stored again when the process reconnects. A value that another client stores under the key is left
    /// alone.
    ///
    /// Registering overwrites a value that the key has already. To change the value later, call
    /// [`Registration::set_value`]. A `put` would take the key over, and it would never expire.
    ///
    /// ```
    /// # #[tokio::main] async fn main() -> Result<(), Box<dyn std::error::Error>> { let dir = tempfile::tempdir()?;
    /// # let map = raftmap::local_cluster(1, dir.path()).await?.remove(0);
    /// # let map = map.with_deadline(std::time::Duration::from_secs(60));
    /// let here = map.register("web/a", "10.0.0.7:80", std::time::Duration::from_secs(60)).await?;
    /// assert!(map.get("web/a").await?.is_some());
    /// here.end().await?;
    /// assert!(map.get("web/a").await?.is_none());
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// As [`lease`](Self::lease).
    pub async fn register(
        &self,
        key: impl AsRef<[u8]>,
        value: impl AsRef<[u8]>,
        ttl: Duration,
    ) -> Result<Registration> {
        let (lease, value) = (self.start_lease(ttl)?, copy_to_bytes(value));
        let held = lease.overwrite(&lease.key_to_claim(key.as_ref())?, &value).await?;

        // The channel brings the task new values, and tells it when the registration is dropped.
        let (keep_alive, values) = mpsc::channel(1);
        let task = self
            .renewal_runtime()?
            .spawn(boxed(Registered { lease, held, value }.keep_until_dropped(values)));
        Ok(Registration { clerk: self.clone(), keeper: ForkGuarded::new(Some((keep_alive, task))) })
    }
}

impl LeaseKeeper {
    /// Claims `key`, whatever value it has.
    async fn overwrite(self: &Arc<Self>, key: &Bytes, value: &Bytes) -> Result<Held> {
        self.claim(key, value.clone(), None).await?.ok_or_else(|| unexpected_response(&"an unmet condition"))
    }
}

impl Registration {
    /// Stores another value under the key, which stays registered. Like registering, this overwrites any value.
    ///
    /// # Errors
    /// As [`Clerk::commit`]. The registration goes on after an error, with the old value if the key must be stored again.
    pub async fn set_value(&self, value: impl AsRef<[u8]>) -> Result<()> {
        self.clerk.check_usable()?;
        self.clerk.check_outside_body()?;
        let (stored, storing) = oneshot::channel();
        if let Some((values, _)) = &*self.keeper {
            let _has_ended = values.send((copy_to_bytes(value), stored)).await;
        }
        let ended = "the registration has ended after an error: register the key again";
        storing
            .await
            .unwrap_or_else(|_| Err(self.clerk.check_usable().err().unwrap_or(Error::Protocol(ended.into()))))
    }

    /// Removes the key, and returns once it is gone. A key that another write has changed is left alone.
    ///
    /// # Errors
    /// As [`Clerk::commit`]. The key then expires after its TTL.
    pub async fn end(mut self) -> Result<()> {
        self.clerk.check_usable()?;
        let Some((keep_alive, task)) = self.keeper.take() else { return Ok(()) };

        // Dropping the sender makes the task remove the key.
        drop(keep_alive);
        task.await.unwrap_or_else(|_| Err(self.clerk.shutdown_error()))
    }
}

impl Registered {
    /// Keeps the key, and stores new `values`, until their sender is dropped, and then removes the key. At a permanent error, the
    /// task ends.
    async fn keep_until_dropped(mut self, mut values: mpsc::Receiver<NewValue>) -> Result<()> {
        let (ttl, key) = (self.lease.ttl, self.held.property.key.clone());
        let mut pause = Duration::ZERO;
        loop {
            let is_due = async {
                tokio::time::sleep(pause).await;
                self.held.wait_until_expired().await;
            };
            tokio::select! {
                biased;
                received = values.recv() => {
                    let Some((value, outcome)) = received else { break };
                    let stored = self.lease.overwrite(&key, &value).await;
                    let _cancelled = outcome.send(stored.map(|held| self.replace(held, value)));
                    continue;
                }
                () = is_due => self.lease.clerk.check_usable()?,
            }

            // A renewal may still show that the key has lived on.
            pause = ttl / RETRIES_PER_TTL;
            if !self.held.has_ended() {
                continue;
            }
            match self.lease.claim(&key, self.value.clone(), Some(Condition::absent(&key))).await {
                Ok(Some(held)) => self.replace(held, self.value.clone()),
                Ok(None) => pause = ttl / RENEWALS_PER_TTL,
                Err(error) if self.lease.clerk.must_give_up_after(&error) => {
                    tracing::warn!(%error, "a registration cannot be renewed: its key will expire");
                    return Err(error);
                }
                Err(error) => tracing::debug!(%error, "a registration was not renewed"),
            }
        }

        match self.held.release().await {
            Err(Error::ClaimLost { .. } | Error::ClusterChanged) => Ok(()),
            released => released,
        }
    }

    /// Goes on with `held`, which has taken the place of the earlier claim.
    fn replace(&mut self, held: Held, value: Bytes) {
        std::mem::replace(&mut self.held, held).forget();
        self.value = value;
    }
}
