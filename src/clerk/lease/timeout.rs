//! Timeouts that limit the wait for other clients, and not the first look.
//!
//! A plain timeout that is shorter than a round trip or a sync would end every call before it has seen anything.

use std::time::Duration;

use tokio::sync::Notify;

use crate::clerk::Clerk;
use crate::clerk::error::Result;

impl Clerk {
    /// Runs `call`, which notifies `must_wait` once it has looked and must wait. `None`: `timeout` has passed, and the call waits, or
    /// has not got that far within this client's deadline.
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
