//! The state that an attempt (one execution of a task, on its own thread) shares with the worker that started it.
//!
//! The attempt counts its progress here, and the worker renews its claim on the task only while that count keeps
//! rising. In the other direction, the worker can tell the attempt to stop, which also kills the attempt's shell
//! command.

use std::io;
use std::process::{Child, ExitStatus};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Mutex, PoisonError};

use rustix::process::{Pid, Signal, WaitId, WaitIdOptions, kill_process_group, waitid};

/// The progress counter and the stop switch of one attempt.
#[derive(Debug, Default)]
pub(super) struct TaskAttemptControl {
    /// Whether the attempt has been told to stop.
    stopped: AtomicBool,
    /// A counter that rises with the bytes and the pairs that the attempt handles. It has no unit: the worker only
    /// checks whether it has changed.
    progress: AtomicU64,
    /// The process group of the attempt's command. It is cleared before the command is reaped, so the id never refers
    /// to an unrelated process.
    group: Mutex<Option<Pid>>,
}

impl TaskAttemptControl {
    /// Tells the attempt to stop. A command is killed immediately, but a Rust program stops only when its function
    /// returns.
    pub(super) fn stop(&self) {
        self.stopped.store(true, Ordering::Relaxed);
        self.kill_group();
    }

    pub(super) fn is_stopped(&self) -> bool {
        self.stopped.load(Ordering::Relaxed)
    }

    pub(super) fn progress(&self) -> u64 {
        self.progress.load(Ordering::Relaxed)
    }

    pub(super) fn add_progress(&self, amount: u64) {
        self.progress.fetch_add(amount, Ordering::Relaxed);
    }

    /// Registers the attempt's command, which runs in its own process group.
    pub(super) fn register_child(&self, child: &Child) {
        let mut group = self.group.lock().unwrap_or_else(PoisonError::into_inner);
        *group = Some(Pid::from_child(child));
        drop(group);

        // `stop` may have been called just before the group was registered.
        if self.is_stopped() {
            self.kill_group();
        }
    }

    /// Kills the command and its children, if a command is running.
    pub(super) fn kill_group(&self) {
        let group = self.group.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(group) = *group {
            let _ignored = kill_process_group(group, Signal::KILL);
        }
    }

    /// Waits for the registered command to exit, and returns its exit status.
    pub(super) fn wait_for_child(&self, child: &mut Child) -> io::Result<ExitStatus> {
        // Wait without reaping, and clear the group first: once the child is reaped, its pid may be reused.
        let options = WaitIdOptions::EXITED | WaitIdOptions::NOWAIT;
        while let Err(rustix::io::Errno::INTR) = waitid(WaitId::Pid(Pid::from_child(child)), options) {}

        *self.group.lock().unwrap_or_else(PoisonError::into_inner) = None;
        child.wait()
    }
}
