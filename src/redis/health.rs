//! Finds out whether this member can reach a quorum.
//!
//! The answer has two uses. `PING`, `INFO`, `ROLE` and `SENTINEL` report it to clients. And a member that is *cut off*,
//! which means that two checks in a row have found no quorum, closes its connections, because a Sentinel client looks
//! for another master only when its connection ends.
//!
//! A check is a ReadIndex request, which succeeds only if a quorum confirms the leader.
//!
//! For example, with the default deadline of 1.5 s: a command times out at 0 s, and requests a check. That check fails
//! at 1.5 s, and the second at 3 s. All connections that were opened before 0 s then close.

use std::convert::Infallible;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use tokio::sync::{Notify, watch};
use tokio::time::{Instant, timeout};

use super::channels::SubscriberCounts;
use crate::{Clerk, Error};

/// How long a successful check is reused, so that most `PING`s need no round of heartbeats.
const QUORUM_CONFIRMATION_CACHE_TIME: Duration = Duration::from_millis(250);
/// The time between checks while there are subscribers. Subscribers send no commands whose timeouts would show that the
/// quorum is lost.
const QUORUM_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// What one listener knows about its member's contact with a quorum.
pub(super) struct QuorumHealth {
    /// The map's client, through which the checks are made.
    clerk: Clerk,
    /// When the latest successful check began.
    confirmed: Mutex<Option<Instant>>,
    /// Wakes [`Self::monitor_quorum`].
    check_requested: Notify,
    /// When the latest pair of checks began that found this member cut off. Every connection watches this value.
    cut_off: watch::Sender<Option<Instant>>,
}

impl QuorumHealth {
    pub(super) fn new(clerk: &Clerk) -> Self {
        Self {
            clerk: clerk.clone(),
            confirmed: Mutex::default(),
            check_requested: Notify::new(),
            cut_off: watch::Sender::new(None),
        }
    }

    /// Succeeds if a quorum has recently confirmed a leader, or confirms one now. If there is no leader, waits for an
    /// election until `reply_by`.
    pub(super) async fn confirm_quorum(&self, reply_by: Instant) -> crate::Result<()> {
        let now = Instant::now();
        let confirmed = *self.lock_confirmed();
        if let Some(at) = confirmed
            && now <= at + QUORUM_CONFIRMATION_CACHE_TIME
        {
            return Ok(());
        }

        self.clerk.with_deadline(reply_by - now).read_index().await?;
        *self.lock_confirmed() = Some(now);
        Ok(())
    }

    fn lock_confirmed(&self) -> MutexGuard<'_, Option<Instant>> {
        self.confirmed.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Asks [`monitor_quorum`](Self::monitor_quorum) to check the quorum now.
    pub(super) fn request_check(&self) {
        self.check_requested.notify_one();
    }

    /// Checks the quorum on request, and regularly while there are subscribers. Tells the connections when this member
    /// is cut off. Each check may take up to `deadline`.
    pub(super) async fn monitor_quorum(
        &self,
        subscriber_counts: &SubscriberCounts,
        deadline: Duration,
    ) -> Infallible {
        loop {
            if subscriber_counts.is_empty() {
                self.check_requested.notified().await;
            } else {
                _ = timeout(QUORUM_CHECK_INTERVAL, self.check_requested.notified()).await;
            }

            let begun = Instant::now();
            // Check twice, because a single check also fails if this process was stalled during it.
            if self.finds_no_quorum(deadline).await && self.finds_no_quorum(deadline).await {
                tracing::debug!("no quorum is reachable: the Redis connections are closed");
                self.cut_off.send_replace(Some(begun));
            }
        }
    }

    /// Checks the quorum once, and returns whether the check failed. `Busy` does not count as a failure, because
    /// overload is no reason to close connections.
    async fn finds_no_quorum(&self, deadline: Duration) -> bool {
        !matches!(self.confirm_quorum(Instant::now() + deadline).await, Ok(()) | Err(Error::Busy(_)))
    }

    /// Waits until checks that began after `opened`, the time at which a connection was opened, have found this member
    /// cut off. Earlier checks do not count, so a new connection has time to ask `SENTINEL`, or to learn from a reply
    /// what is wrong.
    pub(super) async fn wait_until_quorum_lost(&self, opened: Instant) {
        // `None`, which means that the member has never been cut off, compares as less than any time.
        drop(self.cut_off.subscribe().wait_for(|begun| *begun >= Some(opened)).await);
    }
}
