//! The library's tokio runtimes, which leave no descriptor behind and whose threads take no signals.
//!
//! If any crate of the program enables tokio's feature `signal` or `process`, tokio's I/O driver always comes with a
//! signal driver. The signal driver reads a socket that tokio opens once for the whole process. After a daemon has
//! closed all its descriptors, each new driver would fail, or would read from whichever file has taken that number.
//!
//! A runtime of the library therefore has tokio's timers, but normally not its I/O driver. Its [sockets](crate::socket)
//! are watched by a *reactor*, an event queue and thread of the library's own. A process-wide list maps each runtime's
//! id to its reactor, so that a new socket can find the reactor of the runtime on which it is created.

use std::io;
use std::net::SocketAddr;
use std::panic::{self, AssertUnwindSafe};
use std::pin::Pin;
use std::sync::{Arc, Mutex, Weak};

use tokio::runtime::{Builder, Handle, Id};
use tokio::task::JoinHandle;

use crate::fork::PerProcess;
use crate::reactor::Reactor;
use crate::{lock, threads};

/// The mechanism that watches a runtime's sockets for readiness.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum IoDriver {
    /// A new reactor, which has a thread and descriptors only while there are sockets. Dropping the runtime closes
    /// those sockets at once, even if tasks or handles still refer to them.
    Own,
    /// Like [`Self::Own`], but a blocking caller may [do the I/O itself](crate::caller_io). For a runtime whose sockets
    /// carry only the requests of those callers.
    Callers,
    /// The reactor of the runtime on which the caller runs, so that dropping that runtime closes the sockets of both.
    /// If the caller's runtime has no reactor, this means [`Self::Own`].
    Inherited,
    /// Tokio's driver, which saves a thread switch for each packet and lets tasks use all of tokio. Choose it only
    /// where the program depends on that driver anyway.
    Tokio,
}

/// What a task can learn about the library's runtime on which it runs.
#[derive(Debug)]
struct RuntimeInfo {
    /// The reactor that watches the runtime's sockets. `None` with [`IoDriver::Tokio`].
    reactor: Option<Arc<Reactor>>,
}

/// One of the library's runtimes.
struct RuntimeEntry {
    id: Id,
    /// Stays alive as long as any handle of the runtime.
    info: Weak<RuntimeInfo>,
}

/// The library's runtimes in this process.
static RUNTIMES: PerProcess<Mutex<Vec<RuntimeEntry>>> = PerProcess::new();

/// A tokio runtime whose threads take no signals. It may be dropped anywhere, even inside another runtime, because the
/// drop does not wait for its tasks.
#[derive(Debug)]
pub struct Runtime {
    /// `None` only during the drop.
    runtime: Option<tokio::runtime::Runtime>,
    handle: Handle,
    /// The reactor to close on drop. `None` if the runtime uses tokio's driver or an inherited reactor.
    owned_reactor: Option<Arc<Reactor>>,
}

impl Runtime {
    /// Builds a runtime with timers. Each of its threads first calls `on_thread_start`.
    ///
    /// # Errors
    /// The system is out of threads or descriptors.
    pub fn start(builder: &mut Builder, driver: IoDriver, on_thread_start: fn()) -> io::Result<Self> {
        threads::check_one_can_start()?;
        Self::build(builder, driver, on_thread_start)
    }

    /// Builds a runtime that has no thread, so that none of its timers fires.
    ///
    /// # Errors
    /// The system is out of memory.
    pub fn without_threads() -> io::Result<Self> {
        Self::build(&mut Builder::new_current_thread(), IoDriver::Own, || ())
    }

    fn build(builder: &mut Builder, driver: IoDriver, on_thread_start: fn()) -> io::Result<Self> {
        // `reactor` watches this runtime's sockets. `owned_reactor` is the same, if this runtime must also close it.
        let (reactor, owned_reactor) = match (driver, current_reactor()) {
            (IoDriver::Tokio, _) => {
                builder.enable_io();
                (None, None)
            }
            (IoDriver::Inherited, Some(shared)) => (Some(shared), None),
            (IoDriver::Own | IoDriver::Callers, _) | (IoDriver::Inherited, None) => {
                let reactor = Arc::new(Reactor::new(driver == IoDriver::Callers));
                (Some(reactor.clone()), Some(reactor))
            }
        };

        // Tokio keeps this closure as long as any handle exists, so moving `info` into it keeps the runtime's entry in
        // the list that long. A socket that is created after the shutdown thus still finds the reactor and gets an
        // error. Otherwise it would be offered to tokio's I/O driver, which this runtime does not have.
        let info = Arc::new(RuntimeInfo { reactor });
        let weak_info = Arc::downgrade(&info);
        builder.enable_time().on_thread_start(move || {
            let _kept_alive = &info;
            threads::mark_library_thread();
            on_thread_start();
        });
        let runtime = threads::with_signals_blocked(|| builder.build())?;

        // List the new runtime, and forget those that have ended.
        let handle = runtime.handle().clone();
        let mut runtimes = lock(RUNTIMES.get());
        runtimes.retain(|entry| entry.info.strong_count() > 0);
        runtimes.push(RuntimeEntry { id: handle.id(), info: weak_info });
        Ok(Self { runtime: Some(runtime), handle, owned_reactor })
    }

    /// Returns the handle with which tasks are spawned.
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

        // Close the sockets now. The tasks end a moment later, by which time the program may have closed and reused
        // their descriptors.
        if let Some(reactor) = &self.owned_reactor {
            reactor.close();
        }
    }
}

/// Returns the information about the current runtime, or `None` on a runtime of the program or outside any runtime.
fn current_info() -> Option<Arc<RuntimeInfo>> {
    let current = Handle::try_current().ok()?.id();
    lock(RUNTIMES.get()).iter().find(|entry| entry.id == current)?.info.upgrade()
}

/// Returns the reactor of the current runtime, or `None` if it has none.
pub(crate) fn current_reactor() -> Option<Arc<Reactor>> {
    current_info()?.reactor.clone()
}

/// Returns whether a socket on the current runtime needs tokio's I/O driver. That is always so on a runtime of the
/// program.
pub fn uses_tokio_io_driver() -> bool {
    current_reactor().is_none()
}

/// Runs `start`, which may make the current runtime add a thread to its blocking pool, under the right signal mask.
///
/// In a runtime of the library, the new thread takes no signals. The pool of a program's runtime also runs the
/// program's work, so its threads keep the program's mask.
pub fn with_pool_signal_mask<T>(start: impl FnOnce() -> T) -> T {
    if current_info().is_some() { threads::with_signals_blocked(start) } else { start() }
}

/// A future whose type is hidden.
pub type Boxed<'a, T> = Pin<Box<dyn Future<Output = T> + Send + 'a>>;

/// Hides the type of `future`, which shortens the build in two ways:
///
/// - Tokio's code for a task is compiled once for each type of future that is spawned.
/// - An `async fn` is compiled again in each crate that awaits it, unless a function that is neither generic nor inlined
///   returns it boxed.
pub fn boxed<'a, T>(future: impl Future<Output = T> + Send + 'a) -> Boxed<'a, T> {
    Box::pin(future)
}

/// Calls [`tokio::task::spawn_blocking`] under [`with_pool_signal_mask`]. If no thread can be started, `work` waits until the
/// pool gets one for later work.
pub fn spawn_pooled<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> JoinHandle<T> {
    with_pool_signal_mask(|| tokio::task::spawn_blocking(work))
}

/// Runs `work` on another thread: a new one in a runtime of the library, and one of the pool in a runtime of the program. The
/// work goes on if the future is dropped.
///
/// # Errors
/// No thread can be started; or `work` has panicked or its runtime has ended, and the error holds a
/// [`JoinError`](tokio::task::JoinError).
pub async fn spawn_blocking<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> io::Result<T> {
    if current_info().is_some() {
        on_new_thread(work).await
    } else {
        spawn_pooled(work).await.map_err(io::Error::other)
    }
}

/// Runs `work` on a new thread, in the context of the current runtime. The work goes on if the future is dropped.
///
/// # Errors
/// As [`spawn_blocking`].
pub async fn on_new_thread<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> io::Result<T> {
    let (runtime, (sender, receiver)) = (Handle::current(), tokio::sync::oneshot::channel());
    threads::spawn("raftmap-wait", move || {
        let _context = runtime.enter();
        let _has_left = sender.send(panic::catch_unwind(AssertUnwindSafe(work)));
    })?;

    match receiver.await.map_err(io::Error::other)? {
        Ok(result) => Ok(result),
        // Only a task can make a `JoinError` of a panic.
        Err(cause) => tokio::spawn(async { panic::resume_unwind(cause) }).await.map_err(io::Error::other),
    }
}

/// Resolves a host name and port, like [`tokio::net::lookup_host`], but under [`with_pool_signal_mask`]. The
/// addresses are in the order of [`order_for_dialling`].
///
/// # Errors
/// `name` does not have the form `host:port`, or the host has no address.
pub async fn lookup_host(name: &str) -> io::Result<impl Iterator<Item = SocketAddr> + use<>> {
    // A numeric address needs no lookup, and so no thread.
    if let Ok(address) = name.parse() {
        return Ok(vec![address].into_iter());
    }

    let name = name.to_owned();
    let found = spawn_blocking(move || std::net::ToSocketAddrs::to_socket_addrs(&name)).await??;
    Ok(order_for_dialling(found).into_iter())
}

/// Returns the distinct addresses of a name, with IPv4 and IPv6 in turns. A caller that tries only the first few thus
/// tries both families. IPv4 begins, because few nodes listen on the IPv6 address of `localhost`.
pub fn order_for_dialling(found: impl IntoIterator<Item = SocketAddr>) -> Vec<SocketAddr> {
    let mut ranked: Vec<(usize, SocketAddr)> = Vec::new();
    for address in found {
        if ranked.iter().all(|(_, known)| *known != address) {
            let place_in_family =
                ranked.iter().filter(|(_, known)| known.is_ipv6() == address.is_ipv6()).count();
            ranked.push((place_in_family, address));
        }
    }

    ranked.sort_by_key(|(place_in_family, address)| (*place_in_family, address.is_ipv6()));
    ranked.into_iter().map(|(_, address)| address).collect()
}
