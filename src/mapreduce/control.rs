//! The progress and stop state that an attempt's thread shares with its worker.

use std::io;
use std::process::{Child, ExitStatus};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Mutex, PoisonError};

use rustix::process::{Pid, Signal, WaitId, WaitIdOptions, kill_process_group, waitid};

#[derive(Debug, Default)]
pub(super) struct TaskAttemptControl {
    stopped: AtomicBool,
    /// A progress counter: the program's input and output bytes, and the pairs read for it.
    progress: AtomicU64,
    /// The process group of the command. Set only until the command is reaped, so that the id cannot have been reused.
    group: Mutex<Option<Pid>>,
}

impl TaskAttemptControl {
    /// Stops the attempt: a command immediately, a Rust program when it returns.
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

    pub(super) fn add_progress(&self, some: u64) {
        self.progress.fetch_add(some, Ordering::Relaxed);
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

    /// Kills the command and its children.
    pub(super) fn kill_group(&self) {
        let group = self.group.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(group) = *group {
            let _ended = kill_process_group(group, Signal::KILL);
        }
    }

    pub(super) fn wait_for_child(&self, child: &mut Child) -> io::Result<ExitStatus> {
        // Wait without reaping, and clear the group first: once the child is reaped, its pid may be reused.
        let ended = WaitIdOptions::EXITED | WaitIdOptions::NOWAIT;
        while let Err(rustix::io::Errno::INTR) = waitid(WaitId::Pid(Pid::from_child(child)), ended) {}
        *self.group.lock().unwrap_or_else(PoisonError::into_inner) = None;
        child.wait()
    }
}
