//! The instructions and the time that one run of a script may use. A budget that has run out stays so, whatever errors the
//! script catches.

use std::sync::OnceLock;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Instant;

/// Instructions of Lua's virtual machine, and steps of the library functions that can loop.
const STEPS_MAX: u64 = 10_000_000;
/// The steps between two looks at the clock.
pub(super) const STRIDE: u32 = 128;

/// Why a script was stopped.
#[derive(Clone, Copy, Debug, thiserror::Error)]
pub(super) enum Stopped {
    #[error("the script was stopped after {STEPS_MAX} instructions, and changed nothing")]
    Steps,
    #[error("the script ran out of time")]
    Time,
    #[error("the script read, wrote or returned too much")]
    Size,
}

pub(super) struct Budget {
    used: AtomicU64,
    end: Instant,
    stopped: OnceLock<Stopped>,
}

impl Budget {
    pub(super) fn new(end: Instant) -> Self {
        Self { used: AtomicU64::new(0), end, stopped: OnceLock::new() }
    }

    pub(super) fn spend(&self, steps: u64) -> Result<(), Stopped> {
        let steps = steps.min(STEPS_MAX + 1);
        let used = self.used.fetch_add(steps, Ordering::Relaxed) + steps;
        if used > STEPS_MAX {
            self.stop(Stopped::Steps);
        } else if used % u64::from(STRIDE) < steps && Instant::now() > self.end {
            self.stop(Stopped::Time);
        }
        self.stopped.get().map_or(Ok(()), |why| Err(*why))
    }

    /// Returns the first reason that was given.
    pub(super) fn stop(&self, why: Stopped) -> Stopped {
        *self.stopped.get_or_init(|| why)
    }
}

impl From<Stopped> for mlua::Error {
    fn from(why: Stopped) -> Self {
        Self::runtime(why)
    }
}
