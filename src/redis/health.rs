//! Whether this member can reach a quorum, for `PING`, `INFO`, `ROLE` and `SENTINEL`, and for closing the connections of a member
//! that is cut off: a Sentinel client looks for another master only when its connection ends.

use std::convert::Infallible;
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use tokio::sync::{Notify, watch};
use tokio::time::{Instant, timeout};

use super::channels::SubscriberCounts;
use crate::{Clerk, Error};

/// How long a confirmation is reused, so that most `PING`s need no round of heartbeats.
const QUORUM_CONFIRMATION_CACHE_TIME: Duration = Duration::from_millis(250);
/// The time between checks while there are subscribers, who send nothing that could time out.
const QUORUM_CHECK_INTERVAL: Duration = Duration::from_secs(1);

pub(super) struct QuorumHealth {
    clerk: Clerk,
    /// When the latest successful check began.
    confirmed: Mutex<Option<Instant>>,
    check_requested: Notify,
    /// When the latest checks began that found this member cut off.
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

    /// Succeeds if a quorum has just confirmed a leader. Waits for an election until `end`.
    pub(super) async fn confirm_quorum(&self, end: Instant) -> crate::Result<()> {
        let confirmed = || self.confirmed.lock().unwrap_or_else(PoisonError::into_inner);
        let now = Instant::now();
        if confirmed().is_none_or(|at| now > at + QUORUM_CONFIRMATION_CACHE_TIME) {
            self.clerk.with_deadline(end - now).read_index().await?;
            *confirmed() = Some(now);
        }
        Ok(())
    }

    /// Has [`monitor_quorum`](Self::monitor_quorum) check the quorum.
    pub(super) fn request_check(&self) {
        self.check_requested.notify_one();
    }

    /// Checks the quorum when it is in doubt, and regularly while there are subscribers. Each check may take `deadline`.
    pub(super) async fn monitor_quorum(
        &self,
        subscriber_counts: &SubscriberCounts,
        deadline: Duration,
    ) -> Infallible {
        loop {
            match subscriber_counts.is_empty() {
                true => self.check_requested.notified().await,
                false => drop(timeout(QUORUM_CHECK_INTERVAL, self.check_requested.notified()).await),
            }
            let begun = Instant::now();
            // Twice, because one check also fails if this process has stalled.
            if self.finds_no_quorum(deadline).await && self.finds_no_quorum(deadline).await {
                tracing::debug!("no quorum is reachable: the Redis connections are closed");
                self.cut_off.send_replace(Some(begun));
            }
        }
    }

    /// Overload is no reason to close connections.
    async fn finds_no_quorum(&self, deadline: Duration) -> bool {
        !matches!(self.confirm_quorum(Instant::now() + deadline).await, Ok(()) | Err(Error::Busy(_)))
    }

    /// Returns once checks that began after `opened` have found this member cut off. A newer connection is left time to ask
    /// `SENTINEL`, or to learn from a reply what is wrong.
    pub(super) async fn wait_until_quorum_lost(&self, opened: Instant) {
        drop(self.cut_off.subscribe().wait_for(|begun| *begun >= Some(opened)).await);
    }
}
