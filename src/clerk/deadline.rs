//! The deadline of a call that makes several requests.

use std::time::Duration;

use tokio::time::Instant;

use super::machine::NO_DEADLINE;

/// A deadline that has begun to run. Its end is never computed, because an `Instant` cannot hold every `Duration`.
#[derive(Clone, Copy, Debug)]
pub(crate) struct DeadlineCountdown {
    begun: Instant,
    length: Duration,
}

impl DeadlineCountdown {
    pub(crate) fn start(length: Duration) -> Self {
        Self { begun: Instant::now(), length }
    }

    /// The whole time.
    pub(crate) fn total(&self) -> Duration {
        self.length
    }

    /// The time that is left. [`NO_DEADLINE`] stays what it is.
    pub(crate) fn remaining(&self) -> Duration {
        if self.length == NO_DEADLINE {
            NO_DEADLINE
        } else {
            self.length.saturating_sub(self.begun.elapsed())
        }
    }
}
