//! The deadline of a call that makes several requests.

use std::time::Duration;

use tokio::time::Instant;

use super::machine::NEVER;

/// A deadline that has begun to run. Its end is never computed, because an `Instant` cannot hold every `Duration`.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Countdown {
    begun: Instant,
    length: Duration,
}

impl Countdown {
    pub(crate) fn start(length: Duration) -> Self {
        Self { begun: Instant::now(), length }
    }

    /// The whole time.
    pub(crate) fn total(&self) -> Duration {
        self.length
    }

    /// The time that is left. [`NEVER`] stays what it is.
    pub(crate) fn remaining(&self) -> Duration {
        if self.length == NEVER { NEVER } else { self.length.saturating_sub(self.begun.elapsed()) }
    }
}
