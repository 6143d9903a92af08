//! Timeouts that limit the wait for other clients, but not the first check.
//!
//! A call that waits for a lock first checks whether it has to wait at all. A plain timeout that is shorter than a
//! round trip or a disk sync would end the call before that check, and so fail even on a free lock.

use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use tokio::sync::Notify;
use tokio::time::Instant;

use super::keeper::Lease;
use crate::clerk::Clerk;
use crate::clerk::error::{Error, Result};

/// The pause before a lease is requested again during an outage.
const LEASE_RETRY_PAUSE: Duration = Duration::from_millis(100);

/// What a waiting call has found so far, which decides when and how its timeout ends it.
#[derive(Debug, Default)]
pub(super) struct WaitProgress {
    /// Notified when the call has found that it has to wait for another client.
    must_wait: Notify,
    /// The error of the latest request, while the servers do not answer.
    outage: Mutex<Option<Error>>,
}

impl WaitProgress {
    /// Records that the servers have answered, and that the call has to wait for another client.
    pub(super) fn on_must_wait(&self) {
        *self.lock_outage() = None;
        self.must_wait.notify_one();
    }

    /// Records that a request of `clerk` has failed with `error`, and that the call tries again.
    pub(super) fn on_outage(&self, clerk: &Clerk, error: Error) {
        // A key whose insert is in doubt expires by itself, so the wait as a whole has no lasting effect. Keeping the
        // `Pending` would also block the client's later writes.
        let error = if error.is_in_doubt() { Error::NoAnswer { deadline: clerk.deadline } } else { error };
        *self.lock_outage() = Some(error);
    }

    fn lock_outage(&self) -> MutexGuard<'_, Option<Error>> {
        self.outage.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Clerk {
    /// Creates a [lease](Self::lease) for a wait of up to `timeout`, and tries again through an outage for that long.
    #[doc(hidden)]
    pub async fn lease_within(&self, ttl: Duration, timeout: Duration) -> Result<Lease> {
        let began = Instant::now();
        loop {
            let error = match self.lease(ttl).await {
                Err(error) if self.is_outage(&error) => error,
                created => return created,
            };

            // A client that has never met its cluster may have wrong addresses, which a wait without a limit would hide.
            let may_be_mistaken = timeout == Duration::MAX && self.cluster_id().is_none();
            if may_be_mistaken || began.elapsed() >= timeout {
                return Err(error);
            }
            drop(error);
            tokio::time::sleep(LEASE_RETRY_PAUSE).await;
        }
    }

    /// Runs `call` until it ends, or until `timeout` has passed and the call has made its first check. Returns `None`
    /// if the call was given up, and the error of an outage that lasts at that moment.
    ///
    /// `call` reports to `progress`. The first check itself is limited by this handle's deadline.
    pub(super) async fn timeout_after_first_check<T>(
        &self,
        timeout: Duration,
        progress: &WaitProgress,
        call: impl Future<Output = Result<T>>,
    ) -> Result<Option<T>> {
        let give_up = async {
            let looked = tokio::time::timeout(self.deadline, progress.must_wait.notified());
            tokio::join!(tokio::time::sleep(timeout), looked)
        };

        tokio::select! {
            biased;
            result = call => result.map(Some),
            _ = give_up => progress.lock_outage().take().map_or(Ok(None), Err),
        }
    }
}
