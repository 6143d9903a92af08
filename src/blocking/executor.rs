//! The client's thread, and how any other thread waits for a future that uses its timers and tasks.

use std::cell::Cell;
use std::io;
use std::pin::Pin;
use std::sync::OnceLock;
use std::time::Duration;

use raftmap_process::runtime::{IoDriver, Runtime};
use raftmap_process::threads::with_signals_blocked;
use tokio::runtime::{Builder, Handle};

thread_local! {
    /// Has no destructor, so it can be read until the thread's very end.
    static IS_CLIENT_THREAD: Cell<bool> = const { Cell::new(false) };
}

/// A tokio runtime that may be dropped anywhere. The drop closes all sockets of the map.
#[derive(Debug)]
pub(super) struct TokioExecutor {
    /// `None`: the system had no memory for a runtime without threads.
    runtime: Option<Runtime>,
    /// Runs the tasks of [`Map::block_on`](super::Map::block_on), from its first call on.
    for_application: OnceLock<Box<Self>>,
}

impl TokioExecutor {
    /// Starts the client's thread. Needs tokio's context: see [`with_tokio_context`].
    pub(super) fn start() -> io::Result<Self> {
        Self::start_thread("raftmap-client", IoDriver::Own)
    }

    /// Starts a thread for the application's futures. They may use any part of tokio, so they need its I/O driver, which the
    /// map's own runtimes avoid.
    pub(super) fn start_for_application() -> Self {
        with_tokio_context(|| Self::start_thread("raftmap-tasks", IoDriver::Tokio))
            .unwrap_or_else(|_| Self::threadless_for_failing_calls())
    }

    fn start_thread(name: &str, driver: IoDriver) -> io::Result<Self> {
        let mut builder = Builder::new_multi_thread();
        builder
            .worker_threads(1)
            .thread_name(name)
            // The threads of an open or a name lookup do not stay.
            .thread_keep_alive(Duration::from_secs(1));
        let runtime = Runtime::start(&mut builder, driver, || IS_CLIENT_THREAD.set(true))?;
        Ok(Self { runtime: Some(runtime), for_application: OnceLock::new() })
    }

    /// An executor without a thread, for calls that fail at once. They may create timers, but none fires.
    pub(super) fn threadless_for_failing_calls() -> Self {
        let runtime = Runtime::start(&mut Builder::new_current_thread(), IoDriver::Own, || ());
        Self { runtime: runtime.ok(), for_application: OnceLock::new() }
    }

    /// The executor for the application's futures, which ends together with this one.
    pub(super) fn for_application(&self) -> &Self {
        self.for_application.get_or_init(|| Box::new(Self::start_for_application()))
    }

    /// Unlike tokio's `block_on`, this works within an async task, and within itself. Such a task's cooperative budget is never
    /// refilled while it blocks, so it must not apply.
    pub(super) fn block_on_reentrant<T>(&self, future: Pin<&mut dyn Future<Output = T>>) -> T {
        let wait = || pollster::block_on(tokio::task::unconstrained(future));
        let Some(runtime) = self.runtime.as_ref().filter(|_| has_tokio_context()) else { return wait() };
        let wait_in_context = || {
            let _context = runtime.handle().enter();
            wait()
        };
        // The only thread of an executor must first hand its tasks and timers to another.
        if IS_CLIENT_THREAD.get() { tokio::task::block_in_place(wait_in_context) } else { wait_in_context() }
    }
}

/// False at the end of a thread, once tokio's thread-local context is destroyed. Its timers and `spawn` then panic.
fn has_tokio_context() -> bool {
    !Handle::try_current().is_err_and(|error| error.is_thread_local_destroyed())
}

/// Runs `work` where tokio has its context: on this thread, or on a new one if this one is ending.
pub(super) fn with_tokio_context<T: Send>(work: impl FnOnce() -> T + Send) -> T {
    let mut work = Some(work);
    let mut result = None;
    run_on_live_thread(&mut || result = work.take().map(|work| work()));
    result.unwrap_or_else(|| unreachable!("the work has run"))
}

fn run_on_live_thread(work: &mut (dyn FnMut() + Send)) {
    let has_run_elsewhere = !has_tokio_context()
        && std::thread::scope(|scope| {
            let work = &mut *work;
            with_signals_blocked(|| {
                std::thread::Builder::new().name("raftmap-exit".into()).spawn_scoped(scope, work)
            })
            .is_ok()
        });
    if !has_run_elsewhere {
        work();
    }
}
