//! Threads that take none of the program's signals.
//!
//! The kernel delivers a process's signal to any thread that does not block it. Suppose that a program blocks `SIGTERM`
//! in its threads and collects it with `sigwait`. If a thread of the library left the signal unblocked, the signal
//! would kill the program.
//!
//! A new thread inherits its creator's signal mask, so the creator blocks the signals while it starts the thread. If
//! the thread blocked them itself, a signal could arrive first.

#![allow(unsafe_code)] // signal masks cannot be had without it; the argument stands beside each call

use std::cell::Cell;
use std::io;
use std::mem::MaybeUninit;
use std::os::unix::process::CommandExt;
use std::process::{Child, Command};
use std::thread::{Builder, JoinHandle};

/// The signals that report a fault of the receiving thread. They stay unblocked: if one were blocked at a fault, the
/// process would die without running the program's handler.
const SYNCHRONOUS_SIGNALS: [libc::c_int; 7] =
    [libc::SIGABRT, libc::SIGBUS, libc::SIGFPE, libc::SIGILL, libc::SIGSEGV, libc::SIGSYS, libc::SIGTRAP];

thread_local! {
    /// Whether the library has started this thread. The value has no destructor, so it stays readable while the thread
    /// exits.
    static IS_LIBRARY_THREAD: Cell<bool> = const { Cell::new(false) };
}

/// Starts a thread of the library, with asynchronous signals blocked.
///
/// # Errors
/// The system is out of threads or memory. The message names the limits.
pub fn spawn<T: Send + 'static>(
    name: &str,
    work: impl FnOnce() -> T + Send + 'static,
) -> io::Result<JoinHandle<T>> {
    spawn_boxed(name, Box::new(work))
}

/// The standard library's code for a thread is compiled once for each type of closure.
fn spawn_boxed<T: Send + 'static>(
    name: &str,
    work: Box<dyn FnOnce() -> T + Send>,
) -> io::Result<JoinHandle<T>> {
    limit_arenas();
    let spawned = with_signals_blocked(|| {
        Builder::new().name(name.into()).spawn(|| {
            mark_library_thread();
            work()
        })
    });
    spawned.map_err(|error| {
        let advice = "raise `ulimit -u` or `ulimit -v`, or the container's limit on processes";
        io::Error::new(error.kind(), format!("cannot start a thread: {error}; {advice}"))
    })
}

/// Fails unless a thread can be started. Call this before tokio starts one, because tokio panics or waits for ever instead.
///
/// # Errors
/// As [`spawn`].
pub fn check_one_can_start() -> io::Result<()> {
    // A thread counts against the limit for a moment after it was joined. The inner one is gone when the outer one ends.
    let join = |thread: JoinHandle<io::Result<()>>| thread.join().unwrap_or(Ok(()));
    join(spawn("raftmap-trial", move || join(spawn("raftmap-trial", || Ok(()))?))?)
}

/// Returns the most *arenas* that glibc's allocator creates in this process, if the library has set that number.
///
/// The allocator reserves 64 MiB of address space for the arena of each new thread, until none is left. Under `ulimit -v`,
/// the library's threads would so take the space of later stacks, and of the program's own heap. This call therefore
/// confines the arenas to a sixteenth of such a limit, once, unless the environment chooses their number.
pub fn limit_arenas() -> Option<u64> {
    #[cfg(all(target_os = "linux", target_env = "gnu"))]
    {
        use std::sync::atomic::{AtomicBool, Ordering};

        const ADDRESS_SPACE_PER_ARENA: u64 = 16 * (64 << 20);
        /// The allocator's own maximum on one processor, which this call must never raise.
        const ARENAS_MAX: libc::c_int = 8;
        static IS_SET: AtomicBool = AtomicBool::new(false);

        let limit = rustix::process::getrlimit(rustix::process::Resource::As).current?;
        let tunables = std::env::var("GLIBC_TUNABLES").unwrap_or_default();
        if std::env::var_os("MALLOC_ARENA_MAX").is_some() || tunables.contains("arena_max") {
            return None;
        }
        let arenas = libc::c_int::try_from(1 + limit / ADDRESS_SPACE_PER_ARENA).ok()?;
        if arenas > ARENAS_MAX {
            return None;
        }
        if !IS_SET.swap(true, Ordering::Relaxed) {
            // SAFETY: the call takes the allocator's lock, and sets one number.
            unsafe { libc::mallopt(libc::M_ARENA_MAX, arenas) };
        }
        Some(arenas.unsigned_abs().into())
    }
    #[cfg(not(all(target_os = "linux", target_env = "gnu")))]
    None
}

/// Runs `start` with all asynchronous signals blocked, so that the threads which it starts have them blocked too. The caller's mask
/// is then restored, and the caller receives any signal that has waited for it.
pub fn with_signals_blocked<T>(start: impl FnOnce() -> T) -> T {
    /// Restores the saved mask when dropped, even if `start` panics.
    struct CallersMask(libc::sigset_t);

    impl Drop for CallersMask {
        fn drop(&mut self) {
            change_mask(libc::SIG_SETMASK, &self.0);
        }
    }

    let _restored_on_return = CallersMask(change_mask(libc::SIG_BLOCK, &asynchronous_signals()));
    start()
}

/// Starts another program. A signal mask survives `exec`, so a child of one of the library's threads first unblocks the signals.
/// A child of one of the program's threads keeps the mask that the program has chosen.
///
/// # Errors
/// The same as for [`Command::spawn`].
pub fn spawn_process(command: &mut Command) -> io::Result<Child> {
    if IS_LIBRARY_THREAD.get() {
        let signals = asynchronous_signals();
        // SAFETY: the closure makes one async-signal-safe call, and does not allocate.
        unsafe {
            command.pre_exec(move || {
                change_mask(libc::SIG_UNBLOCK, &signals);
                Ok(())
            });
        }
    }

    command.spawn()
}

/// Marks the calling thread as one of the library's, and blocks its signals. They may not be blocked yet, because the
/// program's code can cause a runtime of the library to start a thread.
pub(crate) fn mark_library_thread() {
    IS_LIBRARY_THREAD.set(true);
    change_mask(libc::SIG_BLOCK, &asynchronous_signals());
}

/// Returns the set of all signals except [`SYNCHRONOUS_SIGNALS`].
fn asynchronous_signals() -> libc::sigset_t {
    let mut signals = MaybeUninit::zeroed();
    // SAFETY: a set is plain integers, for which zeros are valid. The calls write only to the set.
    unsafe {
        libc::sigfillset(signals.as_mut_ptr());
        for signal in SYNCHRONOUS_SIGNALS {
            libc::sigdelset(signals.as_mut_ptr(), signal);
        }
        signals.assume_init()
    }
}

/// Changes the signal mask of the calling thread, and returns the previous mask. No error is reported, because
/// `pthread_sigmask` fails only for an unknown `how`.
fn change_mask(how: libc::c_int, signals: &libc::sigset_t) -> libc::sigset_t {
    let mut before = MaybeUninit::zeroed();
    // SAFETY: a set is plain integers, for which zeros are valid. The call writes only to `before`.
    unsafe {
        libc::pthread_sigmask(how, signals, before.as_mut_ptr());
        before.assume_init()
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::process::ExitStatusExt;

    use super::*;

    /// Whether the calling thread blocks `SIGTERM`, and whether it blocks `SIGSEGV`.
    fn blocked() -> [bool; 2] {
        let mask = change_mask(libc::SIG_BLOCK, &asynchronous_signals());
        change_mask(libc::SIG_SETMASK, &mask);
        // SAFETY: the call only reads the set.
        [libc::SIGTERM, libc::SIGSEGV].map(|signal| unsafe { libc::sigismember(&mask, signal) } == 1)
    }

    #[test]
    fn a_thread_is_born_with_asynchronous_signals_blocked_and_its_creator_keeps_its_mask() {
        let thread = with_signals_blocked(|| std::thread::spawn(blocked));
        assert_eq!(thread.join().unwrap(), [true, false]);
        assert_eq!(blocked(), [false, false]);
    }

    #[test]
    fn a_program_that_a_library_thread_starts_can_be_terminated() {
        let run = || {
            let mut child = spawn_process(Command::new("sleep").arg("60")).unwrap();
            let pid = rustix::process::Pid::from_child(&child);
            rustix::process::kill_process(pid, rustix::process::Signal::TERM).unwrap();
            child.wait().unwrap()
        };
        assert_eq!(spawn("test", run).unwrap().join().unwrap().signal(), Some(libc::SIGTERM));
    }
}
