//! The tokio runtime of one connection, which runs the timers and background tasks of its calls.
//!
//! The runtime has one thread and no I/O driver, and so no descriptor that a fork could inherit. Python starts it with
//! signals blocked. Every later thread descends from that one, and so takes none of the program's signals either.

use std::path::{Path, PathBuf};
use std::sync::Mutex;
use std::time::{Duration, Instant};
use std::{fs, io, process};

use pyo3::prelude::*;
use raftmap_process::fork::{self, ForkGuarded};
use raftmap_process::runtime::on_new_thread;
use raftmap_process::threads;
use tokio::runtime::{Builder, EnterGuard, Handle};
use tokio::task::JoinError;

use crate::failure::Failure;
use crate::locked;

/// How long a call waits before the log names the process that it waits for. This is also the least time between two such
/// warnings. `python/raftmap/_wait.py` has the same figure.
pub(crate) const SLOW_CALL: Duration = Duration::from_secs(5);

/// The place of a value that only the process which created it may use, take or drop.
pub(crate) struct Slot<T>(ForkGuarded<Mutex<Option<T>>>);

impl<T> Slot<T> {
    pub(crate) fn new(value: T) -> Self {
        Self(ForkGuarded::new(Mutex::new(Some(value))))
    }

    /// Takes the value. Returns `None` if it was taken before, and in a forked child.
    pub(crate) fn take(&self) -> Option<T> {
        self.with(Option::take).flatten()
    }

    /// Calls `access` with the place of the value. Returns `None` in a forked child.
    pub(crate) fn with<R>(&self, access: impl FnOnce(&mut Option<T>) -> R) -> Option<R> {
        (!self.0.is_forked()).then(|| access(&mut locked(&self.0)))
    }
}

/// Remembers the process in which it was made. Unlike `os.register_at_fork`, it also notices a fork from C.
#[pyclass(frozen, module = "raftmap._native")]
pub(crate) struct Origin(fork::Origin);

#[pymethods]
impl Origin {
    #[new]
    fn new() -> Self {
        Self(fork::Origin::current())
    }

    /// Returns whether this process is a fork of that one.
    fn is_ancestor(&self) -> bool {
        self.0.is_ancestor()
    }
}

/// The runtime. Every call holds a reference, so no timer outlives it.
pub(crate) struct Runtime {
    runtime: Slot<tokio::runtime::Runtime>,
    handle: Handle,
    /// The file with the pid of the map's host. `None` for a cluster, whose calls end at their deadline.
    lock_file: Option<PathBuf>,
    last_warning: Mutex<Option<Instant>>,
}

impl Runtime {
    /// Starts the runtime of a map that is shared in `dir`, or with `None` of a cluster.
    pub(crate) fn start(dir: Option<&Path>) -> io::Result<Self> {
        threads::check_one_can_start()?;
        let mut builder = Builder::new_multi_thread();
        builder.worker_threads(1).thread_name("raftmap-python");
        let runtime = builder.enable_time().build()?;

        Ok(Self {
            handle: runtime.handle().clone(),
            runtime: Slot::new(runtime),
            lock_file: dir.map(|dir| dir.join("LOCK")),
            last_warning: Mutex::new(None),
        })
    }

    /// Lets the calling thread create timers and tasks, until the guard is dropped.
    pub(crate) fn enter(&self) -> EnterGuard<'_> {
        self.handle.enter()
    }

    /// Returns whether this process is a forked child of the one that started the runtime.
    pub(crate) fn is_forked(&self) -> bool {
        self.runtime.0.is_forked()
    }

    /// Logs which process hosts the map, because a call has waited for long and that process may be stopped.
    pub(crate) fn warn_of_slow_call(&self) {
        let Some(lock_file) = &self.lock_file else { return };
        let mut last_warning = locked(&self.last_warning);
        if last_warning.is_some_and(|warned| warned.elapsed() < SLOW_CALL) {
            return;
        }
        *last_warning = Some(Instant::now());

        let host = fs::read_to_string(lock_file).ok().and_then(|text| text.trim().parse::<u32>().ok());
        if let Some(host) = host.filter(|host| *host != process::id()) {
            tracing::warn!(
                "a call has waited {SLOW_CALL:?} for process {host}, which hosts the map according to {}: if that \
                 process is stopped, as by Ctrl-Z or a debugger, let it continue or kill it",
                lock_file.display()
            );
        }
    }
}

impl Drop for Runtime {
    fn drop(&mut self) {
        if let Some(runtime) = self.runtime.take() {
            runtime.shutdown_background();
        }
    }
}

/// Runs `work` on a thread of its own. The work goes on if the future is dropped.
pub(crate) async fn on_thread<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> Result<T, Failure> {
    Ok(on_new_thread(work).await?)
}

/// Runs `work` on the current runtime's own thread, so that a thread that it starts inherits that one's signal mask. The
/// work goes on if the future is dropped.
pub(crate) async fn on_runtime<T: Send + 'static>(
    work: impl Future<Output = T> + Send + 'static,
) -> Result<T, Failure> {
    tokio::spawn(work).await.map_err(bug)
}

fn bug(error: JoinError) -> Failure {
    Failure::new("Error", format!("report this bug: {error}"))
}

/// Runs a future that opens sockets of its own, on a temporary runtime with an I/O driver. Dropping the returned future
/// cancels `work`.
pub(crate) async fn with_sockets<T: Send + 'static>(
    work: impl Future<Output = Result<T, Failure>> + Send + 'static,
) -> Result<T, Failure> {
    let (_still_wanted, cancelled) = tokio::sync::oneshot::channel::<()>();
    let work_until_cancelled = async {
        tokio::select! {
            result = work => result,
            _ = cancelled => Err(raftmap::Error::Stopped.into()),
        }
    };
    on_thread(|| Builder::new_current_thread().enable_all().build()?.block_on(work_until_cancelled)).await?
}
