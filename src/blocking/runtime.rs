//! The state that all blocking handles of one map share, and the ways in which they wait for a future.
//!
//! A *handle* is any blocking type of a map, such as a `Map`, a lock or an iterator. Each handle holds a clone of the
//! [`BlockingRuntime`], which owns:
//!
//! - the async client,
//! - the *embedded node*, if the map's node runs in this process, and
//! - the *client's thread*, a [`TokioExecutor`] that runs the client's timers and background tasks.
//!
//! A [private map](crate::Node::open) has an embedded node. Of a [shared map](crate::hosting::sharing), only the host
//! runs one.
//!
//! # Waiting
//!
//! A blocking call polls its future on the caller's own thread. Two questions decide which method it uses:
//!
//! 1. Does the future use timers or spawn tasks? Those need tokio's thread-local context, which a thread loses while it
//!    exits. Such a future is then moved to another thread, so it must be `Send`.
//! 2. May the caller run the *replica*, the part of the embedded node that serves requests? A caller that is going to
//!    block anyway can execute its own request there, which saves the switch to the node's thread.
//!
//! |                          | future without timers or tasks | any future                         |
//! |--------------------------|--------------------------------|------------------------------------|
//! | only waits               | `wait_without_timers`          | `wait_with_timers`                 |
//! | may also run the replica | `wait_may_run_replica`         | `wait_with_timers_may_run_replica` |
//!
//! The methods of the second row do not run the replica themselves. They set a thread-local flag, through
//! `inline::run_as_blocking_caller`. The client of a private map finds the flag when it sends the call's first request,
//! and runs the replica if that is idle. `wait_with_timeout` and `wait_for_next` are shorthands built on the first row.
//!
//! A client of a cluster has no replica. In the methods of the second row, its callers send their requests and receive the
//! responses themselves: see [`raftmap_process::caller_io`].
//!
//! # Ownership and closing
//!
//! ```text
//! handle -> BlockingRuntime -+-> BlockingRuntimeInner -+- running (strong) ------> node, client's thread
//!                            |            ^            +- node, executor (weak) -> the same two
//!                            +-> OpenGuard+
//! ```
//!
//! The handles share one `OpenGuard`, which is dropped with the last of them and then closes the map.
//!
//! Handles may outlive a close, but the node and the client's thread must not. So the only lasting strong references to
//! those two are in `running`, which a close empties. A call upgrades a weak reference for as long as it runs.
//!
//! The map is closed by [`BlockingRuntime::close`], or when its last handle is dropped. A forked child inherits the
//! handles but none of the threads, so its calls fail and its drops do nothing.

use std::io;
use std::panic::{RefUnwindSafe, UnwindSafe};
use std::pin::{Pin, pin};
use std::sync::{Arc, Mutex, OnceLock, PoisonError, Weak};
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use futures_core::Stream;
use raftmap_process::fork::ForkGuarded;
use raftmap_process::runtime::IoDriver;
use tokio::sync::OnceCell;

use super::executor::{TokioExecutor, with_tokio_context};
use crate::clerk::connection::inline;
use crate::cluster::{Fault, Monitor, StopReason};
use crate::settings::DEFAULT_DEADLINE;
use crate::{Clerk, Error, Node, Result};

/// How long a close waits for a cluster to answer the last writes and to close the session.
const CLUSTER_CLOSE_TIMEOUT: Duration = Duration::from_secs(1);

/// A reference to the client, the node and the threads of one map. Every handle of the map holds a clone.
#[derive(Clone, Debug)]
pub(super) struct BlockingRuntime {
    /// The state of the map. `ForkGuarded` leaks it in a forked child, where its destructors would wait for threads
    /// that do not exist.
    inner: ForkGuarded<Arc<BlockingRuntimeInner>>,
    /// Closes the map when its last clone is dropped. `None` in a handle that does not keep the map open.
    _open: Option<Arc<OpenGuard>>,
}

/// The state behind all clones of a [`BlockingRuntime`].
#[derive(Debug)]
struct BlockingRuntimeInner {
    /// The async client, without a key prefix.
    clerk: Clerk,
    /// Owns the node and the client's thread, until a close takes them. Calls in progress hold references of their own,
    /// and the last reference ends the threads.
    running: Mutex<Option<RunningParts>>,
    /// A weak reference to the embedded node, and the node's monitor, which reports on the node even after it has
    /// stopped. `None` for a client of a cluster that runs elsewhere.
    node: Option<(Weak<Node>, Monitor)>,
    /// The client's thread. A call upgrades this reference, so it need not lock `running`.
    executor: Weak<TokioExecutor>,
    /// The result of the first close, which every later close returns too. A `Fault` says why the node had stopped by
    /// itself.
    closed: OnceCell<Result<(), Fault>>,
    /// An executor for the application's own futures, which must still run after the close has ended the client's
    /// thread. [`BlockingRuntime::block_on_application_future`] starts it on first use.
    spare: OnceLock<TokioExecutor>,
}

/// The embedded node, if there is one, and the client's thread.
type RunningParts = (Option<Arc<Node>>, Arc<TokioExecutor>);

/// A client, and its node if that is embedded.
type OpenedMap = (Clerk, Option<Node>);

// A panic in the caller's code cannot leave this state half updated.
impl UnwindSafe for BlockingRuntimeInner {}
impl RefUnwindSafe for BlockingRuntimeInner {}

/// Closes the map when dropped. It holds a [`BlockingRuntime`] only to call `close`. That runtime's `_open` is `None`,
/// or the guard would keep itself alive.
#[derive(Debug)]
struct OpenGuard(BlockingRuntime);

/// The blocking form of the async type `T`.
pub(super) trait BlockingWrapper<T> {
    /// Wraps `inner`, whose futures will be waited for on `runtime`.
    fn new(inner: T, runtime: BlockingRuntime) -> Self;
}

/// How a map ends.
#[derive(Clone, Copy, Debug)]
pub(super) enum NodeStopMode {
    /// Lets the writes in flight finish, closes the client's session, and shuts the node down.
    Gracefully,
    /// Stops the node as a crash would.
    AtOnce,
}

impl BlockingRuntime {
    /// Starts the client's thread, and waits for `open` to create the client and, perhaps, an embedded node.
    ///
    /// The outer error means that the thread could not start. The inner error is the error of `open`.
    pub(super) fn start<E: Send>(
        driver: IoDriver,
        open: Pin<&mut (dyn Future<Output = Result<OpenedMap, E>> + Send)>,
    ) -> io::Result<Result<Self, E>> {
        with_tokio_context(|| {
            let executor = Arc::new(TokioExecutor::start(driver)?);
            let opened = executor.block_on_reentrant(open);
            Ok(opened.map(|(clerk, node)| Self::new(clerk, node.map(Arc::new), executor)))
        })
    }

    /// Takes ownership of the parts of a map that has just been opened.
    fn new(clerk: Clerk, node: Option<Arc<Node>>, executor: Arc<TokioExecutor>) -> Self {
        let inner = ForkGuarded::new(Arc::new(BlockingRuntimeInner {
            clerk,
            node: node.as_ref().map(|node| (Arc::downgrade(node), node.monitor())),
            executor: Arc::downgrade(&executor),
            running: Mutex::new(Some((node, executor))),
            closed: OnceCell::new(),
            spare: OnceLock::new(),
        }));

        let unguarded = Self { inner: inner.clone(), _open: None };
        Self { inner, _open: Some(Arc::new(OpenGuard(unguarded))) }
    }

    /// Returns the async client, without a key prefix.
    pub(super) fn clerk(&self) -> &Clerk {
        &self.inner.clerk
    }

    /// Returns the embedded node. Hold the result for one call only, because the node's threads end with the last
    /// reference.
    ///
    /// Fails if the map is closed or has no embedded node, and in a forked child.
    pub(super) fn node(&self) -> Result<Arc<Node>> {
        self.clerk().check_usable()?;

        let Some((node, _monitor)) = &self.inner.node else {
            return Err(Error::Protocol(
                "this call needs a map from `open` or `start`, not from `connect`".into(),
            ));
        };
        node.upgrade().ok_or(Error::Stopped)
    }

    /// Returns the monitor of the embedded node, or `None` for a client of a cluster.
    pub(super) fn monitor(&self) -> Option<Monitor> {
        self.inner.node.as_ref().map(|(_, monitor)| monitor.clone())
    }

    /// Returns a clone of this runtime that does not keep the map open.
    pub(super) fn weak_handle(&self) -> Self {
        Self { inner: self.inner.clone(), _open: None }
    }

    /// Closes the map and returns the node's fault, if any. If another thread is already closing the map, waits for
    /// that thread.
    pub(super) fn close(&self, stop: NodeStopMode) -> Result<(), Fault> {
        if self.inner.is_forked() {
            return Err(StopReason::Forked.into());
        }

        if let Some(closed) = self.inner.closed.get() {
            return closed.clone();
        }

        // Only the first caller runs the close. The others wait for its result.
        self.wait_with_timers(self.inner.closed.get_or_init(|| self.inner.close(stop))).clone()
    }

    /// Waits for a call of the map that uses no timer and spawns no task. This thread may run the replica meanwhile.
    #[inline]
    pub(super) fn wait_may_run_replica<T>(&self, future: impl Future<Output = T>) -> T {
        if self.inner.node.is_none() {
            return self.inner.wait_with_io(pin!(future));
        }

        // The call may be made inside an async task, whose cooperative budget is not refilled while it blocks.
        let mut future = pin!(tokio::task::unconstrained(future));
        inline::run_as_blocking_caller(|| {
            // Poll once before taking a reference to the executor. A call that ends at once, such as a read on the
            // caller's thread, then writes to no memory that other threads use.
            match future.as_mut().poll(&mut Context::from_waker(Waker::noop())) {
                Poll::Ready(result) => result,
                Poll::Pending => self.inner.wait(future),
            }
        })
    }

    /// Waits for a call of the map that uses timers or tasks. This thread may run the replica meanwhile.
    pub(super) fn wait_with_timers_may_run_replica<T: Send>(
        &self,
        future: impl Future<Output = T> + Send,
    ) -> T {
        if self.inner.node.is_none() {
            return with_tokio_context(|| self.inner.wait_with_io(pin!(future)));
        }
        inline::run_as_blocking_caller(|| self.wait_with_timers(future))
    }

    /// Waits for a future that uses no timer and spawns no task.
    pub(super) fn wait_without_timers<T>(&self, future: impl Future<Output = T>) -> T {
        self.inner.wait(pin!(future))
    }

    /// Waits for any future of this crate, also in the destructor of a thread-local.
    pub(super) fn wait_with_timers<T: Send>(&self, future: impl Future<Output = T> + Send) -> T {
        with_tokio_context(|| self.wait_without_timers(future))
    }

    /// Waits for any future of this crate, for at most `timeout`. Returns `None` if the timeout passed first.
    pub(super) fn wait_with_timeout<T: Send>(
        &self,
        timeout: Duration,
        future: impl Future<Output = T> + Send,
    ) -> Option<T> {
        self.wait_with_timers(async { tokio::time::timeout(timeout, future).await.ok() })
    }

    /// Waits for a future of the application. Unlike the map's own futures, it needs a running executor even if the map
    /// is closed.
    pub(super) fn block_on_application_future<T>(&self, future: impl Future<Output = T>) -> T {
        let start = TokioExecutor::start_for_application;
        match self.inner.executor() {
            Some(running) => running.for_application().block_on_reentrant(pin!(future)),
            // The parent's executors have no threads in a forked child.
            None if self.inner.is_forked() => start().block_on_reentrant(pin!(future)),
            None => self.inner.spare.get_or_init(start).block_on_reentrant(pin!(future)),
        }
    }

    /// Returns a guard that keeps the client's thread running, for a call that waits several times.
    pub(super) fn keep_executor_alive(&self) -> impl Sized + use<> {
        ForkGuarded::new(self.inner.executor())
    }

    /// Waits for the next item of a stream that uses no timer and spawns no task.
    pub(super) fn wait_for_next<S: Stream + Unpin>(&self, stream: &mut S) -> Option<S::Item> {
        self.wait_without_timers(std::future::poll_fn(|context| Pin::new(&mut *stream).poll_next(context)))
    }

    /// Wraps an async value in its blocking form, which shares this runtime.
    pub(super) fn wrap_as_blocking<T, W: BlockingWrapper<T>>(&self, inner: T) -> W {
        W::new(inner, self.clone())
    }
}

impl BlockingRuntimeInner {
    /// Blocks this thread until `future` is ready.
    fn wait<T>(&self, future: Pin<&mut dyn Future<Output = T>>) -> T {
        match self.executor() {
            Some(executor) => executor.block_on_reentrant(future),
            // The map is closed, or this process is a forked child. Either way the call is about to fail.
            None => TokioExecutor::threadless_for_failing_calls().block_on_reentrant(future),
        }
    }

    /// Blocks this thread until `future` is ready, and does the I/O of a cluster's client meanwhile.
    fn wait_with_io<T>(&self, future: Pin<&mut dyn Future<Output = T>>) -> T {
        match self.executor() {
            Some(executor) => executor.block_on_with_io(future),
            None => self.wait(future),
        }
    }

    /// Returns the client's thread, or `None` if that thread has ended or exists only in the parent of this process.
    fn executor(&self) -> Option<Arc<TokioExecutor>> {
        if self.clerk.is_forked() { None } else { self.executor.upgrade() }
    }

    /// Closes the client and stops the embedded node. Returns the node's fault, if it had stopped by itself.
    async fn close(&self, stop: NodeStopMode) -> Result<(), Fault> {
        // `_executor` keeps the client's thread running until the close has finished.
        let running = self.running.lock().unwrap_or_else(PoisonError::into_inner).take();
        let Some((node, _executor)) = running else { return Ok(()) };

        let stopped = match (stop, node) {
            (NodeStopMode::Gracefully, node) => {
                // From here on, another open of the directory in this process waits for the close.
                if let Some(node) = node.as_ref() {
                    node.mark_stopping();
                }

                // The node of a map that several processes share closes this client itself. Otherwise, give the last
                // writes time to end: a private map waits for its disk, and a cluster only briefly.
                if !self.clerk.is_shared() {
                    let timeout =
                        if self.clerk.is_private() { DEFAULT_DEADLINE } else { CLUSTER_CLOSE_TIMEOUT };
                    self.clerk.close_gracefully(timeout).await;
                }

                if let Some(node) = node { node.stop().await } else { Ok(()) }
            }
            (NodeStopMode::AtOnce, Some(node)) => {
                // Close the client first, so that it sends nothing more.
                self.clerk.close();
                node.stop_abruptly();
                let fault = node.stopped().await;
                fault.map_or(Ok(()), Err)
            }
            (NodeStopMode::AtOnce, None) => Ok(()),
        };

        self.clerk.close();
        stopped
    }
}

impl Drop for OpenGuard {
    fn drop(&mut self) {
        let _logged_already = self.0.close(NodeStopMode::Gracefully);
    }
}
