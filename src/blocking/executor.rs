//! The client's thread, and how any other thread waits for a future that uses its timers and tasks.

use std::cell::Cell;
use std::io;
use std::pin::Pin;
use std::time::Duration;

use tokio::runtime::{Builder, Handle};

thread_local! {
    /// Has no destructor, so it can be read until the thread's very end.
    static IS_CLIENT_THREAD: Cell<bool> = const { Cell::new(false) };
}

/// A tokio runtime that may be dropped anywhere. It is `None` only during the drop.
#[derive(Debug)]
pub(super) struct TokioExecutor(Option<tokio::runtime::Runtime>);

impl TokioExecutor {
    /// Starts the thread. Needs tokio's context: see [`with_tokio_context`].
    pub(super) fn start() -> io::Result<Self> {
        let mut builder = Builder::new_multi_thread();
        builder
            .worker_threads(1)
            .thread_name("raftmap-client")
            // The threads of an open or a name lookup do not stay.
            .thread_keep_alive(Duration::from_secs(1))
            .on_thread_start(|| IS_CLIENT_THREAD.set(true));
        Ok(Self(Some(builder.enable_all().build()?)))
    }

    /// An executor without a thread, for calls that fail at once. They may create timers, but none fires.
    pub(super) fn threadless_for_failing_calls() -> Self {
        Self(Builder::new_current_thread().enable_time().build().ok())
    }

    /// Unlike tokio's `block_on`, this works within an async task, and within itself. Such a task's cooperative budget is never
    /// refilled while it blocks, so it must not apply.
    pub(super) fn block_on_reentrant<T>(&self, future: Pin<&mut dyn Future<Output = T>>) -> T {
        let wait = || pollster::block_on(tokio::task::unconstrained(future));
        let Some(runtime) = self.0.as_ref() else { return wait() };
        if !has_tokio_context() {
            return wait();
        }
        let _context = runtime.enter();
        // The client's only thread must first hand its tasks and timers to another.
        if IS_CLIENT_THREAD.get() { tokio::task::block_in_place(wait) } else { wait() }
    }
}

impl Drop for TokioExecutor {
    fn drop(&mut self) {
        // The drop may happen inside another runtime, which forbids waiting for this one's threads.
        self.0.take().into_iter().for_each(tokio::runtime::Runtime::shutdown_background);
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
            std::thread::Builder::new().name("raftmap-exit".into()).spawn_scoped(scope, &mut *work).is_ok()
        });
    if !has_run_elsewhere {
        work();
    }
}
