//! Timeouts that limit the wait for other clients, but not the first check.
//!
//! A call that waits for a lock first checks whether it has to wait at all. A plain timeout that is shorter than a
//! round trip or a disk sync would end the call before that check, and so fail even on a free lock.

use std::time::Duration;

use tokio::sync::Notify;

use crate::clerk::Clerk;
use crate::clerk::error::Result;

impl Clerk {
    /// Runs `call` until it ends, or until `timeout` has passed and the call has made its first check. Returns `None`
    /// if the call was given up.
    ///
    /// `call` must notify `must_wait` once its check shows that it has to wait. The first check itself is limited by
    /// this handle's deadline.
    pub(super) async fn timeout_after_first_check<T>(
        &self,
        timeout: Duration,
        must_wait: &Notify,
        call: impl Future<Output = Result<T>>,
    ) -> Result<Option<T>> {
        let give_up = async {
            let looked = tokio::time::timeout(self.deadline, must_wait.notified());
            tokio::join!(tokio::time::sleep(timeout), looked)
        };

        tokio::select! {
            biased;
            result = call => result.map(Some),
            _ = give_up => Ok(None),
        }
    }
}
