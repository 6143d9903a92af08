//! The pause before a job that has failed is tried again.

/// The ticks of the first pause.
pub(in crate::node) const FIRST_PAUSE_TICKS: u32 = 100;
/// The pause doubles this often, to 16 seconds. An operator who has freed space waits no longer than that for its effect.
const DOUBLINGS_MAX: u32 = 4;

/// Pauses that double with each attempt. An attempt may write the whole map, and its cause of failure may last for days.
#[derive(Clone, Copy, Debug, Default)]
pub(in crate::node) struct Backoff {
    attempts: u32,
    pause_ticks: u32,
}

impl Backoff {
    /// Counts an attempt, and begins the pause after it.
    pub(in crate::node) fn begin_pause(&mut self) {
        self.pause_ticks = FIRST_PAUSE_TICKS << self.attempts.min(DOUBLINGS_MAX);
        self.attempts = self.attempts.saturating_add(1);
    }

    /// Lets one tick pass.
    pub(in crate::node) fn tick(&mut self) {
        self.pause_ticks = self.pause_ticks.saturating_sub(1);
    }

    /// Whether the next attempt must wait.
    pub(in crate::node) fn is_pausing(self) -> bool {
        self.pause_ticks > 0
    }

    /// Whether any attempt has been counted.
    pub(in crate::node) fn has_attempts(self) -> bool {
        self.attempts > 0
    }
}
