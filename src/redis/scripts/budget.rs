//! Limits the work that Lua scripts may do.
//!
//! Work is counted in *steps*: an instruction of Lua's virtual machine, or a comparable amount of work in a library
//! function. Unlike elapsed time, this count does not depend on the machine's load, so a busy machine stops no script
//! that an idle one would finish.
//!
//! Steps alone are not enough, because a single instruction can copy or compare megabytes without the interpreter
//! reporting it. A second limit, on the thread's processor time, bounds such work.
//!
//! Once a run has been stopped, every further attempt to spend steps fails too. So a script cannot go on by catching
//! the error.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use rustix::time::{ClockId, clock_gettime};

/// The most steps in one run of a script.
const SCRIPT_STEPS_MAX: u64 = 10_000_000;
/// How many bytes a library function may copy or scan for the cost of one step.
pub(super) const BYTES_PER_SCRIPT_STEP: u64 = 32;
/// The number of steps between two checks of the processor time.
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
    /// The script needs more memory than the reusable Lua state allows. No client sees this error, because the script
    /// starts again in a new state.
    #[error("the script needs a Lua state of its own")]
    Outgrown,
}

/// The steps and the processor time that the scripts on one thread have left.
///
/// Only the thread that made a budget uses it. The atomic and the locks merely make it `Sync`, which `mlua` requires if
/// any crate turns on its feature `send`.
#[derive(Default)]
pub(super) struct ScriptBudget {
    /// The steps that the current run has spent. This is above `SCRIPT_STEPS_MAX` once the run is stopped, for whatever
    /// reason.
    used: AtomicU64,
    /// Why the current run was stopped, if it was.
    stopped: Mutex<Option<ScriptBudgetExceeded>>,
    /// When the granted time runs out. `None` until time is granted.
    deadline: Mutex<Option<Deadline>>,
}

/// The end of a grant of processor time.
struct Deadline {
    /// The thread's total processor time at which the grant runs out.
    cpu_time_end: Duration,
    /// The earliest moment at which the thread can reach `cpu_time_end`. Reading the processor time takes a system
    /// call, which is skipped until this moment.
    earliest: Instant,
}

impl ScriptBudget {
    /// Grants `time` of processor time, which all runs share until the next grant.
    pub(super) fn grant_time(&self, time: Duration) {
        let earliest = Instant::now() + time;
        *lock(&self.deadline) = Some(Deadline { cpu_time_end: thread_cpu_time() + time, earliest });
    }

    /// Restores the full number of steps, for the start of another run.
    pub(super) fn reset_steps(&self) {
        self.used.store(0, Ordering::Relaxed);
        *lock(&self.stopped) = None;
    }

    /// Charges `steps` to the current run. Fails if the run is out of steps or time, or was stopped before. With 0
    /// steps, this only reports whether the run was stopped.
    pub(super) fn spend_steps(&self, steps: u64) -> Result<(), ScriptBudgetExceeded> {
        // The cap keeps the sum from overflowing.
        let steps = steps.min(SCRIPT_STEPS_MAX + 1);
        let used = self.used.fetch_add(steps, Ordering::Relaxed) + steps;

        if used > SCRIPT_STEPS_MAX {
            return Err(self.record_first_stop_reason(ScriptBudgetExceeded::Steps));
        }

        // Check the time whenever the count passes a multiple of the interval.
        let is_check_due = used % u64::from(SCRIPT_STEPS_PER_CLOCK_CHECK) < steps;
        if is_check_due && self.is_out_of_time() {
            return Err(self.record_first_stop_reason(ScriptBudgetExceeded::Time));
        }
        Ok(())
    }

    /// Returns whether the granted processor time is used up, or none was ever granted.
    pub(super) fn is_out_of_time(&self) -> bool {
        let now = Instant::now();
        let mut deadline = lock(&self.deadline);
        let Some(deadline) = &mut *deadline else { return true };
        if now < deadline.earliest {
            return false;
        }

        // Processor time cannot pass faster than real time, so the next look can wait for as long as is left.
        let left = deadline.cpu_time_end.saturating_sub(thread_cpu_time());
        deadline.earliest = now + left;
        left.is_zero()
    }

    /// Stops the current run. Returns the reason for the stop, which is `why` unless the run was stopped before.
    pub(super) fn record_first_stop_reason(&self, why: ScriptBudgetExceeded) -> ScriptBudgetExceeded {
        self.used.store(SCRIPT_STEPS_MAX + 1, Ordering::Relaxed);
        *lock(&self.stopped).get_or_insert(why)
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Returns the processor time that the calling thread has used since its start.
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
