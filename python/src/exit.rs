//! Keeps the interpreter's exit from ending a daemon thread inside this module.
//!
//! Before version 3.14, CPython ends a thread that asks for the GIL during the exit by unwinding its stack. If that stack has
//! frames of Rust, the process crashes. A thread asks for the GIL above such frames when it returns from a wait, and at any
//! moment while Rust calls Python code. Before version 3.12, creating a list or a tuple may also run the garbage collector,
//! and so any finalizer. All three therefore need a [`Pass`], through [`without_gil`], [`call_python`] and [`to_python`].
//!
//! After the last `atexit` handler, [`hold_other_threads`] stops giving out passes, and waits for those in use. A thread that
//! gets no pass sleeps until the process ends, as it does in CPython 3.14.

use std::cell::Cell;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicIsize, Ordering, fence};
use std::thread::{self, ThreadId};
use std::time::{Duration, Instant};

use pyo3::IntoPyObjectExt;
use pyo3::prelude::*;
use raftmap_process::fork::PerProcess;

/// How long the exit waits for the passes in use. The Python code that holds one may be blocked for ever.
const PASS_TIMEOUT: Duration = Duration::from_secs(1);
const PASS_POLL_INTERVAL: Duration = Duration::from_millis(1);

/// The thread that runs the exit. Once it is set, no other thread gets a pass.
static EXITING_THREAD: OnceLock<ThreadId> = OnceLock::new();
/// A forked child counts from zero, because it lacks the threads that held passes.
static PASSES_IN_USE: PerProcess<AtomicIsize> = PerProcess::new();

thread_local! {
    /// This thread's share of [`PASSES_IN_USE`]. Python code that Rust has called may call Rust again.
    static OWN_PASSES: Cell<isize> = const { Cell::new(0) };
}

/// The right of this thread to ask for the GIL.
struct Pass(&'static AtomicIsize);

impl Pass {
    /// Returns `None` if another thread is exiting.
    fn take() -> Option<Self> {
        OWN_PASSES.set(OWN_PASSES.get() + 1);
        let pass = Self(PASSES_IN_USE.get());
        pass.0.fetch_add(1, Ordering::Relaxed);

        // With the fence in `hold_other_threads`, either this thread sees the exit, or the exit sees this pass.
        fence(Ordering::SeqCst);
        EXITING_THREAD.get().is_none_or(|exiting| *exiting == thread::current().id()).then_some(pass)
    }
}

impl Drop for Pass {
    fn drop(&mut self) {
        OWN_PASSES.set(OWN_PASSES.get() - 1);
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}

/// Gives up this thread's passes, and never returns. The thread must not hold the GIL.
fn sleep_for_ever() -> ! {
    PASSES_IN_USE.get().fetch_sub(OWN_PASSES.get(), Ordering::Relaxed);
    loop {
        thread::sleep(Duration::MAX);
    }
}

/// Releases the GIL while `work` runs.
pub(crate) fn without_gil<T: Send>(py: Python<'_>, work: impl FnOnce() -> T + Send) -> T {
    let (result, _pass) = py.detach(|| (work(), Pass::take().unwrap_or_else(|| sleep_for_ever())));
    result
}

/// Runs `call`, which executes Python code.
pub(crate) fn call_python<T>(py: Python<'_>, call: impl FnOnce() -> T) -> T {
    let _pass = Pass::take().unwrap_or_else(|| py.detach(|| sleep_for_ever()));
    call()
}

/// Makes a Python object of `value`.
pub(crate) fn to_python<'py>(py: Python<'py>, value: impl IntoPyObject<'py>) -> PyResult<Py<PyAny>> {
    call_python(py, || value.into_py_any(py))
}

/// Lets no other thread ask for the GIL inside this module from now on.
#[pyfunction]
pub(crate) fn hold_other_threads(py: Python<'_>) {
    EXITING_THREAD.get_or_init(|| thread::current().id());
    fence(Ordering::SeqCst);

    let began = Instant::now();
    py.detach(|| {
        while PASSES_IN_USE.get().load(Ordering::Relaxed) > OWN_PASSES.get() && began.elapsed() < PASS_TIMEOUT
        {
            thread::sleep(PASS_POLL_INTERVAL);
        }
    });
}
