//! The library's tokio runtimes.
//!
//! If any crate of the program enables tokio's feature `signal` or `process`, tokio's I/O driver always comes with a signal driver.
//! That one reads a socket which tokio opens once for the whole process. After a daemon has closed its descriptors, each new
//! driver would fail, or read from whichever file has that number now. So a runtime of the library has tokio's timers, but not its
//! I/O driver, and its [sockets](crate::socket) wait in an event queue of our own.

use std::io;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex, Weak};

use tokio::runtime::{Builder, Handle, Id};
use tokio::task::JoinHandle;

use crate::fork::PerProcess;
use crate::reactor::Reactor;
use crate::{lock, threads};

/// What waits for the sockets of a runtime.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum IoDriver {
    /// An event queue of the library, which has a thread and descriptors only while there are sockets. The drop of the runtime
    /// closes those sockets at once, whichever tasks or handles still refer to them.
    Own,
    /// The library's event queue of the current runtime, so that one drop closes the sockets of both. If the current runtime has
    /// none, this means [`Self::Own`].
    Inherited,
    /// Tokio's driver, which saves a change of threads for each packet and lets tasks use all of tokio. Choose it only where the
    /// program depends on that driver anyway.
    Tokio,
}

/// What a task can learn about the library's runtime on which it runs.
#[derive(Debug)]
struct RuntimeInfo {
    /// `None` with [`IoDriver::Tokio`].
    reactor: Option<Arc<Reactor>>,
}

/// One of the library's runtimes. Its information is alive as long as any of its handles is.
type RuntimeEntry = (Id, Weak<RuntimeInfo>);

static RUNTIMES: PerProcess<Mutex<Vec<RuntimeEntry>>> = PerProcess::new();

/// A runtime whose threads take no signals. It may be dropped anywhere, and does not wait for its tasks then.
#[derive(Debug)]
pub struct Runtime {
    /// `None` only during the drop.
    runtime: Option<tokio::runtime::Runtime>,
    handle: Handle,
    /// The reactor, unless it belongs to the runtime from which this one was started.
    owned_reactor: Option<Arc<Reactor>>,
}

impl Runtime {
    /// Builds a runtime with timers. Each of its threads first calls `on_thread_start`.
    ///
    /// # Errors
    /// The system is out of threads or descriptors.
    pub fn start(builder: &mut Builder, driver: IoDriver, on_thread_start: fn()) -> io::Result<Self> {
        let (reactor, owned_reactor) = match (driver, current_reactor()) {
            (IoDriver::Tokio, _) => {
                builder.enable_io();
                (None, None)
            }
            (IoDriver::Inherited, Some(shared)) => (Some(shared), None),
            (IoDriver::Own, _) | (IoDriver::Inherited, None) => {
                let reactor = Arc::<Reactor>::default();
                (Some(reactor.clone()), Some(reactor))
            }
        };

        // Tokio keeps this closure as long as any handle. So the entry stays, and a late socket is refused instead of being
        // offered to an I/O driver that the runtime does not have.
        let info = Arc::new(RuntimeInfo { reactor });
        let entry = Arc::downgrade(&info);
        builder.enable_time().on_thread_start(move || {
            let _kept_alive = &info;
            threads::mark_library_thread();
            on_thread_start();
        });
        let runtime = threads::with_signals_blocked(|| builder.build())?;

        let handle = runtime.handle().clone();
        let mut runtimes = lock(RUNTIMES.get());
        runtimes.retain(|(_, info)| info.strong_count() > 0);
        runtimes.push((handle.id(), entry));
        Ok(Self { runtime: Some(runtime), handle, owned_reactor })
    }

    /// The handle with which tasks are spawned.
    pub fn handle(&self) -> &Handle {
        &self.handle
    }
}

impl Drop for Runtime {
    fn drop(&mut self) {
        // The drop may happen inside another runtime, which forbids waiting for this one's threads.
        if let Some(runtime) = self.runtime.take() {
            runtime.shutdown_background();
        }

        // The tasks end a moment later, when the program may already have reused the numbers of their sockets.
        if let Some(reactor) = &self.owned_reactor {
            reactor.close();
        }
    }
}

/// Returns `None` on a runtime of the program, and outside any runtime.
fn current_info() -> Option<Arc<RuntimeInfo>> {
    let current = Handle::try_current().ok()?.id();
    lock(RUNTIMES.get()).iter().find(|(id, _)| *id == current)?.1.upgrade()
}

/// Returns `None` unless the current runtime has an event queue of the library.
pub(crate) fn current_reactor() -> Option<Arc<Reactor>> {
    current_info()?.reactor.clone()
}

/// Returns whether a socket on the current runtime needs tokio's I/O driver, as one on any runtime of the program does.
pub fn uses_tokio_io_driver() -> bool {
    current_reactor().is_none()
}

/// Runs `start`, which may make the current runtime add a thread to its blocking pool. In a runtime of the library that thread
/// takes no signals. A pool of the program's runtime also runs the program's work, so its threads keep the program's mask.
pub fn with_pool_signal_mask<T>(start: impl FnOnce() -> T) -> T {
    if current_info().is_some() { threads::with_signals_blocked(start) } else { start() }
}

/// As [`tokio::task::spawn_blocking`], under [`with_pool_signal_mask`].
pub fn spawn_blocking<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> JoinHandle<T> {
    with_pool_signal_mask(|| tokio::task::spawn_blocking(work))
}

/// As [`tokio::net::lookup_host`], under [`with_pool_signal_mask`].
///
/// # Errors
/// `name` is no host and port, or the host has no address.
pub async fn lookup_host(name: &str) -> io::Result<impl Iterator<Item = SocketAddr> + use<>> {
    if let Ok(address) = name.parse() {
        return Ok(vec![address].into_iter());
    }
    let name = name.to_owned();
    spawn_blocking(move || std::net::ToSocketAddrs::to_socket_addrs(&name)).await?
}
