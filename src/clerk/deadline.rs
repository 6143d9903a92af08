//! The deadline of a call that makes several requests.
//!
//! Such a call starts a [`DeadlineCountdown`], and gives each request the time that remains.

use std::time::Duration;

use tokio::time::Instant;

use super::machine::NO_DEADLINE;

/// A deadline that has begun to run. The end is never computed as an `Instant`, which could overflow for a long
/// `Duration`.
#[derive(Clone, Copy, Debug)]
pub(crate) struct DeadlineCountdown {
    /// The time at which the countdown began.
    begun: Instant,
    /// The total time allowed, or [`NO_DEADLINE`].
    length: Duration,
}

impl DeadlineCountdown {
    /// Starts a countdown of `length` from now.
    pub(crate) fn start(length: Duration) -> Self {
        Self { begun: Instant::now(), length }
    }

    /// Returns the total time allowed.
    pub(crate) fn total(&self) -> Duration {
        self.length
    }

    /// Returns the time that is left, or [`NO_DEADLINE`] if the call has no deadline.
    pub(crate) fn remaining(&self) -> Duration {
        if self.length == NO_DEADLINE {
            NO_DEADLINE
        } else {
            self.length.saturating_sub(self.begun.elapsed())
        }
    }
}
