//! Timeouts that leave a call time for its first check.
//!
//! A call that waits for a lock first checks whether it has to wait at all. A plain timeout that is shorter than a
//! round trip or a disk sync would end the call before that check, and so fail even on a free lock. But a stopped host
//! never answers the check, so the check has a limit too: see [`Clerk::limit_of_wait`].

use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use tokio::sync::Notify;
use tokio::time::Instant;

use super::keeper::Lease;
use crate::clerk::error::{Error, Result};
use crate::clerk::{Clerk, DEFAULT_DEADLINE};

/// The pause before a lease is requested again during an outage.
const LEASE_RETRY_PAUSE: Duration = Duration::from_millis(100);
/// How long a wait with a shorter timeout gets for its first check, and any wait for leaving its queue. That is enough
/// for a few round trips and syncs.
pub(super) const SHORT_WAIT_GRACE: Duration = Duration::from_secs(1);

/// What a waiting call has found so far, which decides when and how its timeout ends it.
#[derive(Debug, Default)]
pub(in crate::clerk) struct WaitProgress {
    /// Notified when the call has found that it has to wait for another client.
    must_wait: Notify,
    /// The error of the latest request, while the servers do not answer.
    outage: Mutex<Option<Error>>,
}

impl WaitProgress {
    /// Records that the servers have answered, and that the call has to wait for another client.
    pub(in crate::clerk) fn on_must_wait(&self) {
        *self.lock_outage() = None;
        self.must_wait.notify_one();
    }

    /// Records that a request of `clerk` has failed with `error`, and that the call tries again.
    pub(super) fn on_outage(&self, clerk: &Clerk, error: Error) {
        *self.lock_outage() = Some(clerk.without_doubt(error));
    }

    fn lock_outage(&self) -> MutexGuard<'_, Option<Error>> {
        self.outage.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Clerk {
    /// Returns the time after which a wait of `timeout` ends even if no server has answered. A `timeout` of zero asks
    /// for no wait, so its call has the deadline of any other, or else the default one.
    ///
    /// A private map that runs in this process cannot be stopped apart from it, so a slow disk is waited for there.
    #[doc(hidden)]
    pub fn limit_of_wait(&self, timeout: Duration) -> Duration {
        if !self.is_forked() && self.shared.apply_input(|state, _| state.machine.ends_with_its_server()) {
            return timeout.max(self.deadline);
        }

        let of_any_call = if self.has_deadline() { self.deadline } else { DEFAULT_DEADLINE };
        if timeout.is_zero() { of_any_call } else { timeout.max(SHORT_WAIT_GRACE.min(of_any_call)) }
    }

    /// Replaces an unknown outcome, because a wait that fails has no lasting effect: its lease
    /// releases whatever it has got. Keeping the `Pending` would also block the client's later writes.
    fn without_doubt(&self, error: Error) -> Error {
        if error.is_in_doubt() { Error::NoAnswer { deadline: self.deadline } } else { error }
    }

    /// Creates a [lease](Self::lease) for a wait of up to `timeout`, and tries again through an outage for that long.
    #[doc(hidden)]
    pub async fn lease_within(&self, ttl: Duration, timeout: Duration) -> Result<Lease> {
        let began = Instant::now();
        loop {
            let error = match self.lease(ttl).await {
                Err(error) if self.is_outage(&error) => self.without_doubt(error),
                created => return created,
            };

            // A client that has never met its cluster may have wrong addresses, which a wait without a limit would hide.
            let may_be_mistaken = timeout == Duration::MAX && self.cluster_id().is_none();
            if may_be_mistaken || began.elapsed() >= timeout {
                return Err(error);
            }
            tokio::time::sleep(LEASE_RETRY_PAUSE).await;
        }
    }

    /// Runs `call` until it ends, or until `timeout` has passed and the call has made its first check. Returns `None`
    /// if the call was given up, the error of an outage that lasts at that moment, and [`Error::NoAnswer`] if the first
    /// check has got no response.
    ///
    /// `call` reports to `progress`. The first check itself ends at the [limit](Self::limit_of_wait) of the wait.
    pub(in crate::clerk) async fn timeout_after_first_check<T>(
        &self,
        timeout: Duration,
        progress: &WaitProgress,
        call: impl Future<Output = Result<T>>,
    ) -> Result<Option<T>> {
        let limit = self.limit_of_wait(timeout);
        *progress.lock_outage() = Some(Error::NoAnswer { deadline: limit });
        let give_up = async {
            let looked = tokio::time::timeout(limit, progress.must_wait.notified());
            tokio::join!(tokio::time::sleep(timeout), looked)
        };

        tokio::select! {
            biased;
            result = call => result.map(Some),
            _ = give_up => progress.lock_outage().take().map_or(Ok(None), Err),
        }
    }
}
