//! Observes who holds a lock, or leads an election, without taking part.

use std::time::Duration;

use bytes::Bytes;
use tokio::sync::Notify;

use super::queue::LockWaitQueue;
use crate::clerk::error::Result;
use crate::clerk::watch::cursor::WatchCursor;
use crate::clerk::watch::poll::WATCH_RETRY_PAUSE;
use crate::clerk::{Clerk, Reads, copy_to_bytes};
use crate::kv::Versioned;

/// An observer of an election or a lock: see [`Clerk::observe`].
#[derive(Debug)]
pub struct Election {
    clerk: Clerk,
    name: Bytes,
    holder: Option<Versioned>,
}

impl Clerk {
    /// Observes the election or lock `name`. Changes are noticed as by a watch, without polling.
    ///
    /// ```
    /// # #[tokio::main] async fn main() -> Result<(), Box<dyn std::error::Error>> { let dir = tempfile::tempdir()?;
    /// # let map = raftmap::Node::open(dir.path()).await?;
    /// # let map = map.with_deadline(std::time::Duration::from_secs(60));
    /// let mut primary = map.observe("primary").await?;
    /// assert!(primary.holder().is_none());
    /// let lease = map.lease(std::time::Duration::from_secs(60)).await?;
    /// let _elected = lease.campaign("primary", "10.0.0.7:80").await?;
    /// assert_eq!(primary.changed().await?.ok_or("no holder")?.value, "10.0.0.7:80");
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// As [`get`](Self::get).
    pub async fn observe(&self, name: impl AsRef<[u8]>) -> Result<Election> {
        let name = copy_to_bytes(name);
        Ok(Election { holder: self.holder(&name).await?, clerk: self.with_reads(Reads::Newest), name })
    }
}

impl Election {
    /// The holder's value and fencing token, as of [`Clerk::observe`] or the latest [`changed`](Self::changed). Sends no request.
    pub fn holder(&self) -> Option<&Versioned> {
        self.holder.as_ref()
    }

    /// Waits until the holder differs from [`holder`](Self::holder), without a time limit, and returns the new one. `None`: there
    /// is no holder now. A holder that came and went in between may be skipped. Cancel-safe.
    ///
    /// # Errors
    /// As [`Watch::next`](crate::Watch::next). An outage is not an error.
    pub async fn changed(&mut self) -> Result<Option<Versioned>> {
        self.wait_for_change(&Notify::new()).await
    }

    /// As [`changed`](Self::changed), but waits at most `timeout` after a first look. Returns whether the holder has changed.
    pub(crate) async fn changed_timeout(&mut self, timeout: Duration) -> Result<bool> {
        let clerk = self.clerk.clone();
        let must_wait = Notify::new();
        Ok(clerk
            .timeout_after_first_check(timeout, &must_wait, self.wait_for_change(&must_wait))
            .await?
            .is_some())
    }

    /// Notifies `must_wait` when the holder turns out to be the same.
    async fn wait_for_change(&mut self, must_wait: &Notify) -> Result<Option<Versioned>> {
        loop {
            match self.wait_for_other_holder(must_wait).await {
                Ok(holder) => {
                    self.holder.clone_from(&holder);
                    return Ok(holder);
                }
                Err(error)
                    if self.clerk.is_permanent_error(&error)
                        && !self.clerk.survives_cluster_change(&error) =>
                {
                    return Err(error);
                }
                Err(error) => {
                    tracing::debug!(%error, "cannot read the holder of a lock");
                    tokio::time::sleep(WATCH_RETRY_PAUSE).await;
                }
            }
        }
    }

    async fn wait_for_other_holder(&self, must_wait: &Notify) -> Result<Option<Versioned>> {
        let clerk = self.clerk.with_one_cluster();
        loop {
            // The index comes first, so that no change falls between the read and the watch.
            let after = clerk.read_index().await?;
            let holder = clerk.holder(&self.name).await?;
            if holder != self.holder {
                return Ok(holder);
            }
            must_wait.notify_one();
            clerk
                .wait_for_key_change(WatchCursor { keys: LockWaitQueue::for_lock(&self.name).keys(), after })
                .await?;
        }
    }
}
