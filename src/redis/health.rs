//! Whether this member can reach a quorum, for `PING`, `INFO`, `ROLE` and `SENTINEL`.

use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use tokio::time::Instant;

use crate::Clerk;

/// How long a confirmation is reused, so that most `PING`s need no round of heartbeats.
const FRESH: Duration = Duration::from_millis(250);

pub(super) struct Health {
    clerk: Clerk,
    /// When the latest successful check began.
    confirmed: Mutex<Option<Instant>>,
}

impl Health {
    pub(super) fn new(clerk: &Clerk) -> Self {
        Self { clerk: clerk.clone(), confirmed: Mutex::default() }
    }

    /// Succeeds if a quorum has just confirmed a leader. Waits for an election until `end`.
    pub(super) async fn confirm(&self, end: Instant) -> crate::Result<()> {
        let confirmed = || self.confirmed.lock().unwrap_or_else(PoisonError::into_inner);
        let now = Instant::now();
        if confirmed().is_none_or(|at| now > at + FRESH) {
            self.clerk.with_deadline(end - now).read_index().await?;
            *confirmed() = Some(now);
        }
        Ok(())
    }
}
