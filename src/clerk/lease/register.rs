//! Service discovery: a key that exists while its process runs.
//!
//! [`Clerk::register`] starts a task that stores the key with a time to live (TTL), and renews the TTL every quarter of
//! its length. If the key expires during an outage, the task stores it again. A lock, by contrast, stays lost once its
//! key has expired. When the [`Registration`] is dropped, the task removes the key.
//!
//! For example, a key with a TTL of 60 s is renewed every 15 s, and 3 s after a failed renewal. Each renewal, and the
//! final removal, has the condition that the key still has the version that this process wrote. A value that another
//! client has stored is therefore never touched.

use std::time::Duration;

use bytes::Bytes;
use raftmap_process::fork::ForkGuarded;
use raftmap_process::runtime::boxed;
use tokio::sync::{mpsc, oneshot};
use tokio::task::JoinHandle;
use tokio::time::Instant;

use super::keeper::{RENEWALS_PER_TTL, RETRIES_PER_TTL, check_lease_ttl};
use super::queue::LeasedKey;
use crate::clerk::error::{Error, Result};
use crate::clerk::{Clerk, copy_to_bytes};
use crate::kv::{Condition, Transacted, Transaction};

/// Keeps the key of [`Clerk::register`] alive. Dropping the registration removes the key in the background.
#[derive(Debug)]
#[must_use = "dropping it removes the key"]
pub struct Registration {
    clerk: Clerk,
    /// The task that renews the key, or `None` once the registration has ended.
    keeper: ForkGuarded<Option<KeeperTask>>,
}

/// The renewing task, with the sender of new values. The task removes the key when the sender is dropped.
type KeeperTask = (mpsc::Sender<NewValue>, JoinHandle<Result<()>>);

/// A value to store, and who is told the outcome.
type NewValue = (Bytes, oneshot::Sender<Result<()>>);

/// The state of the task that renews a registered key.
struct RegistrationRenewer {
    clerk: Clerk,
    /// The key, with the version that this process wrote.
    entry: LeasedKey,
    /// The value, with which an expired key is stored again.
    value: Bytes,
    ttl: Duration,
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
        check_lease_ttl(ttl)?;
        self.check_usable()?;

        let clerk = self.clone();
        let key = copy_to_bytes(key);
        let value = copy_to_bytes(value);

        // Refuse a key that is too long to be renewed. Its version is not known yet, so check with the largest one.
        let limits = self.cached_limits().await?;
        self.check_renewal_fits(&LeasedKey { key: key.clone(), version: u64::MAX }, ttl, &limits)?;

        // The first channel carries the result of the first put to this call. The second brings the task new
        // values, and tells it when the registration is dropped.
        let (stored, storing) = oneshot::channel();
        let (keep_alive, values) = mpsc::channel(1);
        // The task also does the first put, so that it can remove the key if the caller's future is dropped. Otherwise
        // the key would stay until it expires.
        let task = tokio::spawn(boxed(async move {
            let version = match clerk.store_registration(&key, &value, ttl).await {
                Ok(version) => version,
                Err(error) => {
                    let _cancelled = stored.send(Err(error));
                    return Ok(());
                }
            };
            let _cancelled = stored.send(Ok(()));
            RegistrationRenewer { clerk, entry: LeasedKey { key, version }, value, ttl }
                .renew_until_dropped(values)
                .await
        }));

        storing.await.unwrap_or_else(|_| Err(self.shutdown_error()))?;
        Ok(Registration { clerk: self.clone(), keeper: ForkGuarded::new(Some((keep_alive, task))) })
    }

    /// Stores the key for the first time, and returns its version.
    async fn store_registration(&self, key: &Bytes, value: &Bytes, ttl: Duration) -> Result<u64> {
        let put = |guards: Transaction| self.mark_as_lease(guards.put_for(key, value, ttl));

        let refusal = match self.commit_unconditional(put(Transaction::new())).await {
            Err(refusal @ Error::QuotaExceeded { .. }) => refusal,
            stored => return stored.map(|committed| committed.version),
        };

        // The map is at its quota or another bound. The leader keeps some *headroom* beyond the bounds, so that locks
        // still work on a full map. A put may use the headroom only if it names the version that it replaces, so retry
        // with that condition. Version 0 means absent.
        let current = self.get(key).await?.map_or(0, |found| found.version);
        match self.commit(put(Transaction::new().when(Condition::at(key, current)))).await? {
            Transacted::Done { version, .. } => Ok(version),
            Transacted::Unmet { .. } => Err(refusal),
        }
    }
}

impl Registration {
    /// Stores another value under the key, which stays registered. Like registering, this overwrites any value.
    ///
    /// # Errors
    /// As [`Clerk::commit`]. The registration goes on after an error, with the old value if the key must be stored again.
    pub async fn set_value(&self, value: impl AsRef<[u8]>) -> Result<()> {
        self.clerk.check_usable()?;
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

impl RegistrationRenewer {
    /// Renews the key, and stores new `values`, until their sender is dropped, and then removes the key. At a permanent error, the
    /// task ends and leaves the key to expire.
    async fn renew_until_dropped(mut self, mut values: mpsc::Receiver<NewValue>) -> Result<()> {
        let mut due = Instant::now() + self.ttl / RENEWALS_PER_TTL;
        loop {
            tokio::select! {
                biased;
                () = tokio::time::sleep_until(due) => {}
                received = values.recv() => {
                    let Some((value, outcome)) = received else { break };
                    let _cancelled = outcome.send(self.store(value).await);
                    continue;
                }
            }

            let pause = match self.renew_or_store_again().await {
                Ok(()) => self.ttl / RENEWALS_PER_TTL,
                Err(error) if self.clerk.check_usable().is_err() => return Err(error),
                Err(error) if self.clerk.must_give_up_after(&error) => {
                    tracing::warn!(
                        %error,
                        "a registration cannot be renewed: its key will expire"
                    );
                    return Err(error);
                }
                Err(error) => {
                    tracing::debug!(
                        %error,
                        "a registration was not renewed"
                    );
                    self.ttl / RETRIES_PER_TTL
                }
            };
            due = Instant::now() + pause;
        }

        self.clerk.commit(self.entry.removal_transaction()).await.map(drop)
    }

    async fn store(&mut self, value: Bytes) -> Result<()> {
        self.entry.version = self.clerk.store_registration(&self.entry.key, &value, self.ttl).await?;
        self.value = value;
        Ok(())
    }

    /// Renews the key's TTL, or stores the key again if it has expired. A key that another client has written is left
    /// alone.
    ///
    /// If the response to the new put is lost, this task does not learn the key's version, and takes the key for
    /// another client's. The key then expires, and is stored once more.
    async fn renew_or_store_again(&mut self) -> Result<()> {
        let renewed = self.clerk.commit_renewal(self.entry.add_renewal(Transaction::new(), self.ttl)).await?;

        // A current version of 0 means that the key is absent.
        if let Transacted::Unmet { current: 0, .. } = renewed {
            let key = &self.entry.key;
            let again = Transaction::new().when(Condition::absent(key)).put_for(key, &self.value, self.ttl);
            if let Transacted::Done { version, .. } = self.clerk.commit_renewal(again).await? {
                self.entry.version = version;
            }
        }
        Ok(())
    }
}
