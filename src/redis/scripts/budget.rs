//! The work that scripts may do. A budget that has run out stays so, whatever errors the script catches.
//!
//! Work is counted in steps, so that a busy machine stops no script that an idle one would finish. One instruction of Lua can
//! also copy or compare megabytes, and the interpreter does not tell. The thread's processor time bounds that.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use rustix::time::{ClockId, clock_gettime};

/// Instructions of Lua's virtual machine, and steps of the library functions, in one run of a script.
const SCRIPT_STEPS_MAX: u64 = 10_000_000;
/// The bytes that a library function copies or scans in one step.
pub(super) const BYTES_PER_SCRIPT_STEP: u64 = 32;
/// The steps between two looks at the clock.
pub(super) const SCRIPT_STEPS_PER_CLOCK_CHECK: u32 = 128;

/// Why a script was stopped.
#[derive(Clone, Copy, Debug, thiserror::Error)]
pub(super) enum ScriptBudgetExceeded {
    #[error("the script was stopped after {SCRIPT_STEPS_MAX} instructions, and changed nothing")]
    Steps,
    #[error("the script ran out of processor time")]
    Time,
    #[error("the script read, wrote or returned too much")]
    Size,
    /// No client sees this: the script starts again.
    #[error("the script needs a Lua state of its own")]
    Outgrown,
}

/// Belongs to the thread that made it. It is `Sync` because `mlua` requires that if any crate turns on its feature `send`.
#[derive(Default)]
pub(super) struct ScriptBudget {
    /// Above `SCRIPT_STEPS_MAX` once the run is stopped, for whatever reason.
    used: AtomicU64,
    stopped: Mutex<Option<ScriptBudgetExceeded>>,
    /// `None` until time is granted.
    deadline: Mutex<Option<Deadline>>,
}

struct Deadline {
    /// The thread's processor time at which all scripts end.
    end: Duration,
    /// `end` cannot be reached sooner. Until then the processor time is not read, which takes a system call.
    earliest: Instant,
}

impl ScriptBudget {
    /// `time` is for all runs together, until the next grant.
    pub(super) fn grant_time(&self, time: Duration) {
        let earliest = Instant::now() + time;
        *lock(&self.deadline) = Some(Deadline { end: thread_cpu_time() + time, earliest });
    }

    /// Begins the steps of another run.
    pub(super) fn reset_steps(&self) {
        self.used.store(0, Ordering::Relaxed);
        *lock(&self.stopped) = None;
    }

    pub(super) fn spend_steps(&self, steps: u64) -> Result<(), ScriptBudgetExceeded> {
        let steps = steps.min(SCRIPT_STEPS_MAX + 1);
        let used = self.used.fetch_add(steps, Ordering::Relaxed) + steps;
        if used > SCRIPT_STEPS_MAX {
            Err(self.record_first_stop_reason(ScriptBudgetExceeded::Steps))
        } else if used % u64::from(SCRIPT_STEPS_PER_CLOCK_CHECK) < steps && self.is_out_of_time() {
            Err(self.record_first_stop_reason(ScriptBudgetExceeded::Time))
        } else {
            Ok(())
        }
    }

    pub(super) fn is_out_of_time(&self) -> bool {
        let now = Instant::now();
        let mut deadline = lock(&self.deadline);
        let Some(deadline) = &mut *deadline else { return true };
        if now < deadline.earliest {
            return false;
        }
        let left = deadline.end.saturating_sub(thread_cpu_time());
        deadline.earliest = now + left;
        left.is_zero()
    }

    /// Returns the first reason that was given.
    pub(super) fn record_first_stop_reason(&self, why: ScriptBudgetExceeded) -> ScriptBudgetExceeded {
        self.used.store(SCRIPT_STEPS_MAX + 1, Ordering::Relaxed);
        *lock(&self.stopped).get_or_insert(why)
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// How long this thread has run.
fn thread_cpu_time() -> Duration {
    clock_gettime(ClockId::ThreadCPUTime).try_into().unwrap_or_default()
}

impl From<ScriptBudgetExceeded> for mlua::Error {
    fn from(why: ScriptBudgetExceeded) -> Self {
        Self::runtime(why)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_sleeping_thread_spends_none_of_a_scripts_cpu_time_budget() {
        let time = Duration::from_millis(200);
        let budget = ScriptBudget::default();
        budget.grant_time(time);
        std::thread::sleep(2 * time);
        assert!(budget.spend_steps(SCRIPT_STEPS_PER_CLOCK_CHECK.into()).is_ok());
        while !budget.is_out_of_time() {}
        assert!(matches!(
            budget.spend_steps(SCRIPT_STEPS_PER_CLOCK_CHECK.into()),
            Err(ScriptBudgetExceeded::Time)
        ));
    }
}
