//! Observes who holds a lock, or leads an election, without taking part.
//!
//! An election is a lock whose holder publishes a value, such as its address. The contenders have one key each in the
//! lock's wait queue, and the first key is the holder's. An [`Election`] remembers the holder that it last reported. To
//! wait for a change, it reads the holder, watches the queue's keys if the holder is still the same, and reads again
//! after each change.

use std::time::Duration;

use bytes::Bytes;

use super::timeout::WaitProgress;
use crate::clerk::error::Result;
use crate::clerk::watch::cursor::WatchCursor;
use crate::clerk::watch::poll::WATCH_RETRY_PAUSE;
use crate::clerk::{Clerk, Reads, copy_to_bytes};
use crate::kv::Versioned;

/// An observer of an election or a lock: see [`Clerk::observe`].
#[derive(Debug)]
pub struct Election {
    /// A handle whose reads are linearizable.
    clerk: Clerk,
    /// The name of the lock.
    name: Bytes,
    /// The holder that was last reported: its published value, with its fencing token as the version.
    holder: Option<Versioned>,
}

/// # Observing an election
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
    /// Returns the holder's value and fencing token, as of [`Clerk::observe`] or the latest [`changed`](Self::changed).
    /// Sends no request.
    pub fn holder(&self) -> Option<&Versioned> {
        self.holder.as_ref()
    }

    /// Waits until the holder differs from [`holder`](Self::holder), without a time limit. Returns the new holder, or
    /// `None` if there is no holder now. A holder that came and went in between may be skipped. This method is
    /// cancel-safe.
    ///
    /// # Errors
    /// As [`Watch::next`](crate::Watch::next). An outage is not an error.
    pub async fn changed(&mut self) -> Result<Option<Versioned>> {
        self.wait_for_change(&WaitProgress::default()).await
    }

    /// As [`changed`](Self::changed), but gives up after `timeout`. The holder is checked once however short the
    /// timeout is, unless the check gets no answer within the [limit](Clerk::limit_of_wait) of the wait. Returns whether
    /// the holder is known to have changed.
    pub(crate) async fn changed_timeout(&mut self, timeout: Duration) -> Result<bool> {
        let clerk = self.clerk.clone();
        let progress = WaitProgress::default();
        let change = self.wait_for_change(&progress);
        match clerk.timeout_after_first_check(timeout, &progress, change).await {
            Ok(changed) => Ok(changed.is_some()),
            Err(error) if clerk.is_outage(&error) => Ok(false),
            Err(error) => Err(error),
        }
    }

    /// Waits for another holder, through outages and cluster changes, and records that holder. Tells `progress`
    /// when a check finds the holder unchanged.
    async fn wait_for_change(&mut self, progress: &WaitProgress) -> Result<Option<Versioned>> {
        loop {
            match self.wait_for_other_holder(progress).await {
                Ok(holder) => {
                    self.holder.clone_from(&holder);
                    return Ok(holder);
                }
                Err(error) if self.clerk.must_give_up_after(&error) => return Err(error),
                Err(error) => {
                    tracing::debug!(
                        %error,
                        "cannot read the holder of a lock"
                    );
                    tokio::time::sleep(WATCH_RETRY_PAUSE).await;
                }
            }
        }
    }

    /// Waits until the holder differs from `self.holder`, and returns the new holder. Fails at the first failed read,
    /// and if the client changes cluster. Tells `progress` before each wait.
    async fn wait_for_other_holder(&self, progress: &WaitProgress) -> Result<Option<Versioned>> {
        let clerk = self.clerk.with_one_cluster();
        loop {
            // Read the log index before the holder, so that the watch misses no change that follows the read.
            let after = clerk.read_index().await?;
            let holder = clerk.holder(&self.name).await?;
            if holder != self.holder {
                return Ok(holder);
            }

            progress.on_must_wait();
            let keys = clerk.lock_keys(&self.name)?.queue();
            clerk.with_whole_keys().wait_for_key_change(WatchCursor { keys, after }).await?;
        }
    }
}
