//! The tokio runtime behind the blocking API, and how any thread waits for a future that uses it.
//!
//! Each blocking map has a [`TokioExecutor`] with one worker, the *client's thread*, which runs timers and background
//! tasks. The future of a blocking call is not sent there. The calling thread polls the future itself, after it has
//! entered the executor's context so that the future can create timers and spawn tasks.
//!
//! A blocking call must work on every thread, including those on which tokio's own `block_on` panics:
//!
//! - Inside an async task or on the client's thread itself, [`TokioExecutor::block_on_reentrant`] still works.
//! - In the destructor of a thread-local, tokio's context may be gone already. [`with_tokio_context`] then moves the
//!   work to a new thread.

use std::cell::Cell;
use std::io;
use std::pin::Pin;
use std::sync::OnceLock;
use std::time::Duration;

use raftmap_process::caller_io;
use raftmap_process::held::without_holding;
use raftmap_process::runtime::{IoDriver, Runtime};
use raftmap_process::threads::with_signals_blocked;
use raftmap_process::wait::block_on;
use tokio::runtime::{Builder, Handle};

/// How long an idle thread of the executor's blocking pool stays. Opening a map and looking up a name start such
/// threads, and an idle map should not keep them.
const IDLE_THREAD_LIFETIME: Duration = Duration::from_secs(1);

thread_local! {
    /// Whether this thread belongs to a [`TokioExecutor`]. The value has no destructor, so it can be read until the
    /// thread's very end.
    static IS_CLIENT_THREAD: Cell<bool> = const { Cell::new(false) };
}

/// A tokio runtime that may be dropped on any thread. Dropping it closes all sockets of the map.
#[derive(Debug)]
pub(super) struct TokioExecutor {
    /// The runtime, or `None` if the system had no memory even for a runtime without threads.
    runtime: Option<Runtime>,
    /// The executor for the tasks of [`Map::block_on`](super::Map::block_on), which the first call of that method
    /// starts.
    for_application: OnceLock<Box<Self>>,
}

impl TokioExecutor {
    /// Starts the client's thread. The calling thread must still have tokio's context: see [`with_tokio_context`].
    pub(super) fn start(driver: IoDriver) -> io::Result<Self> {
        Self::start_thread("raftmap-client", driver)
    }

    /// Starts an executor for the application's futures. They may use any part of tokio, so they need tokio's I/O
    /// driver, which the map's own runtimes avoid. Falls back to an executor without a thread if no thread can be
    /// started.
    pub(super) fn start_for_application() -> Self {
        with_tokio_context(|| Self::start_thread("raftmap-tasks", IoDriver::Tokio))
            .unwrap_or_else(|_| Self::threadless_for_failing_calls())
    }

    /// Starts a runtime with one worker thread called `name`.
    fn start_thread(name: &str, driver: IoDriver) -> io::Result<Self> {
        let mut builder = Builder::new_multi_thread();
        builder.worker_threads(1).thread_name(name).thread_keep_alive(IDLE_THREAD_LIFETIME);

        let runtime = Runtime::start(&mut builder, driver, || IS_CLIENT_THREAD.set(true))?;
        Ok(Self { runtime: Some(runtime), for_application: OnceLock::new() })
    }

    /// Creates an executor without a thread, for calls that fail at once. Those calls may create timers, but no timer
    /// fires.
    pub(super) fn threadless_for_failing_calls() -> Self {
        Self { runtime: Runtime::without_threads().ok(), for_application: OnceLock::new() }
    }

    /// Returns the executor for the application's futures. It starts on first use, and ends together with `self`.
    pub(super) fn for_application(&self) -> &Self {
        self.for_application.get_or_init(|| Box::new(Self::start_for_application()))
    }

    /// Polls `future` on this thread until it is ready, in the context of this executor if possible. Unlike tokio's
    /// `block_on`, this method may be called from an async task, and from a future that it is already polling.
    pub(super) fn block_on_reentrant<T>(&self, future: Pin<&mut dyn Future<Output = T>>) -> T {
        // An enclosing task's cooperative budget is never refilled while the task blocks, so the budget must not apply
        // to the future.
        self.block_in_context(|| without_holding(|| block_on(tokio::task::unconstrained(future))))
    }

    /// Like [`Self::block_on_reentrant`], but this thread may also [do the I/O](caller_io). So `future` must run code of
    /// the application that can block only [`without_holding`] tasks.
    pub(super) fn block_on_with_io<T>(&self, future: Pin<&mut dyn Future<Output = T>>) -> T {
        self.block_in_context(|| caller_io::block_on(tokio::task::unconstrained(future)))
    }

    /// Calls `wait`, which blocks, in the context of this executor if possible.
    fn block_in_context<T>(&self, wait: impl FnOnce() -> T) -> T {
        let Some(runtime) = &self.runtime else { return wait() };
        if !has_tokio_context() {
            return wait();
        }

        let wait_in_context = || {
            let _context = runtime.handle().enter();
            wait()
        };

        // An executor has only one worker. Before that worker blocks, it must hand its tasks and timers to another
        // thread.
        if IS_CLIENT_THREAD.get() { tokio::task::block_in_place(wait_in_context) } else { wait_in_context() }
    }
}

/// Returns whether tokio's thread-local context still exists. The context is destroyed while a thread exits, and from
/// then on tokio's timers and `spawn` panic on that thread.
fn has_tokio_context() -> bool {
    match Handle::try_current() {
        Ok(_) => true,
        Err(error) => !error.is_thread_local_destroyed(),
    }
}

/// Runs `work` on a thread that has tokio's context, and returns the result. That thread is the current thread, unless
/// the current thread is exiting.
pub(super) fn with_tokio_context<T: Send>(work: impl FnOnce() -> T + Send) -> T {
    // Erase the types of the closure and its result, so that `run_on_live_thread` is not generic.
    let mut work = Some(work);
    let mut result = None;
    run_on_live_thread(&mut || result = work.take().map(|work| work()));

    result.unwrap_or_else(|| unreachable!("the work has run"))
}

/// Runs `work` once: on a new thread if this thread has lost tokio's context, and otherwise here. `work` also runs here
/// if the new thread cannot be started.
fn run_on_live_thread(work: &mut (dyn FnMut() + Send)) {
    if has_tokio_context() {
        work();
        return;
    }

    // Join the new thread by hand, because the scope would park this one.
    let has_run_elsewhere = std::thread::scope(|scope| {
        let work = &mut *work;
        let spawned = with_signals_blocked(|| {
            std::thread::Builder::new().name("raftmap-exit".into()).spawn_scoped(scope, work)
        });
        let Ok(thread) = spawned else { return false };
        thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic));
        true
    });
    if !has_run_elsewhere {
        work();
    }
}
