//! What all handles of one map share: the client's thread and the embedded node, and their end.

use std::io;
use std::panic::{RefUnwindSafe, UnwindSafe};
use std::pin::{Pin, pin};
use std::sync::{Arc, Mutex, OnceLock, PoisonError, Weak};
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use futures_core::Stream;
use tokio::sync::OnceCell;

use super::executor::{TokioExecutor, with_tokio_context};
use crate::clerk::connection::inline;
use crate::clerk::fork::ForkGuarded;
use crate::cluster::{Fault, Monitor, StopReason};
use crate::settings::DEFAULT_DEADLINE;
use crate::{Clerk, Error, Node, Result};

/// How long a close waits for a cluster to answer the last writes and to close the session.
const CLUSTER_CLOSE_TIMEOUT: Duration = Duration::from_secs(1);

/// Shared by all handles of one map.
#[derive(Clone, Debug)]
pub(super) struct BlockingRuntime {
    inner: ForkGuarded<Arc<BlockingRuntimeInner>>,
    /// `None` in a handle that does not keep the map open.
    _open: Option<Arc<OpenGuard>>,
}

#[derive(Debug)]
struct BlockingRuntimeInner {
    clerk: Clerk,
    /// `None` once the map is closed. Calls in progress hold their own references, and the last of them ends the threads.
    running: Mutex<Option<RunningParts>>,
    /// `None` for a client of a cluster.
    node: Option<(Weak<Node>, Monitor)>,
    executor: Weak<TokioExecutor>,
    closed: OnceCell<Result<(), Fault>>,
    /// For [`BlockingRuntime::block_on_application_future`] after the close.
    spare: OnceLock<TokioExecutor>,
}

/// The embedded node, if there is one, and the client's thread.
type RunningParts = (Option<Arc<Node>>, Arc<TokioExecutor>);

/// A client, and its node if that is embedded.
type OpenedMap = (Clerk, Option<Node>);

// A panic of the caller leaves nothing here half done.
impl UnwindSafe for BlockingRuntimeInner {}
impl RefUnwindSafe for BlockingRuntimeInner {}

#[derive(Debug)]
struct OpenGuard(BlockingRuntime);

/// The blocking form of the async type `T`.
pub(super) trait BlockingWrapper<T> {
    fn new(inner: T, runtime: BlockingRuntime) -> Self;
}

/// How a map ends.
#[derive(Clone, Copy, Debug)]
pub(super) enum NodeStopMode {
    Gracefully,
    AtOnce,
}

impl BlockingRuntime {
    /// Starts the client's thread, and makes a client with it, and perhaps its node.
    pub(super) fn start<E: Send>(
        open: Pin<&mut (dyn Future<Output = Result<OpenedMap, E>> + Send)>,
    ) -> io::Result<Result<Self, E>> {
        with_tokio_context(|| {
            let executor = Arc::new(TokioExecutor::start()?);
            Ok(executor
                .block_on_reentrant(open)
                .map(|(clerk, node)| Self::new(clerk, node.map(Arc::new), executor)))
        })
    }

    fn new(clerk: Clerk, node: Option<Arc<Node>>, executor: Arc<TokioExecutor>) -> Self {
        let inner = ForkGuarded::new(Arc::new(BlockingRuntimeInner {
            clerk,
            node: node.as_ref().map(|node| (Arc::downgrade(node), node.monitor())),
            executor: Arc::downgrade(&executor),
            running: Mutex::new(Some((node, executor))),
            closed: OnceCell::new(),
            spare: OnceLock::new(),
        }));
        let observer = Self { inner: inner.clone(), _open: None };
        Self { inner, _open: Some(Arc::new(OpenGuard(observer))) }
    }

    /// The client as it was made, without a prefix.
    pub(super) fn clerk(&self) -> &Clerk {
        &self.inner.clerk
    }

    /// The node in this process. Hold it for one call only: its threads end with the last reference.
    pub(super) fn node(&self) -> Result<Arc<Node>> {
        self.clerk().check_usable()?;
        let no_node =
            || Error::Protocol("this call needs a map from `open` or `start`, not from `connect`".into());
        self.inner.node.as_ref().ok_or_else(no_node)?.0.upgrade().ok_or(Error::Stopped)
    }

    /// `None` for a client of a cluster.
    pub(super) fn monitor(&self) -> Option<Monitor> {
        self.inner.node.as_ref().map(|(_, monitor)| monitor.clone())
    }

    /// A handle that does not keep the map open.
    pub(super) fn weak_handle(&self) -> Self {
        Self { inner: self.inner.clone(), _open: None }
    }

    /// Returns once the map is closed, also if another thread is closing it.
    pub(super) fn close(&self, stop: NodeStopMode) -> Result<(), Fault> {
        if self.inner.is_forked() {
            return Err(StopReason::Forked.into());
        }
        if let Some(closed) = self.inner.closed.get() {
            return closed.clone();
        }
        self.wait_with_timers(self.inner.closed.get_or_init(|| self.inner.close(stop))).clone()
    }

    /// As [`wait`](Self::wait_without_timers), for a call of the map: this thread may run the replica. A call that ends at once, as a read of a
    /// lent map does, writes to no memory that the map's other threads use.
    #[inline]
    pub(super) fn wait_may_run_replica<T>(&self, future: impl Future<Output = T>) -> T {
        let mut future = pin!(tokio::task::unconstrained(future));
        inline::run_as_blocking_caller(|| {
            match future.as_mut().poll(&mut Context::from_waker(Waker::noop())) {
                Poll::Ready(result) => result,
                Poll::Pending => self.inner.wait(future),
            }
        })
    }

    /// As [`wait_with_timers`](Self::wait_with_timers), for a call of the map: this thread may run the replica.
    pub(super) fn call_with_timers<T: Send>(&self, future: impl Future<Output = T> + Send) -> T {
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

    /// As [`wait_with_timers`](Self::wait_with_timers). `None`: the timeout passed first.
    pub(super) fn wait_with_timeout<T: Send>(
        &self,
        timeout: Duration,
        future: impl Future<Output = T> + Send,
    ) -> Option<T> {
        self.wait_with_timers(async { tokio::time::timeout(timeout, future).await.ok() })
    }

    /// Waits for a future of the application, which needs a running thread even if the map is closed.
    pub(super) fn block_on_application_future<T>(&self, future: impl Future<Output = T>) -> T {
        let start = TokioExecutor::start_for_application;
        match self.inner.executor() {
            Some(running) => running.for_application().block_on_reentrant(pin!(future)),
            None if self.inner.is_forked() => start().block_on_reentrant(pin!(future)),
            None => self.inner.spare.get_or_init(start).block_on_reentrant(pin!(future)),
        }
    }

    /// Keeps the client's thread running, for a call that waits several times.
    pub(super) fn keep_executor_alive(&self) -> impl Sized + use<> {
        ForkGuarded::new(self.inner.executor())
    }

    pub(super) fn wait_for_next<S: Stream + Unpin>(&self, stream: &mut S) -> Option<S::Item> {
        self.wait_without_timers(std::future::poll_fn(|context| Pin::new(&mut *stream).poll_next(context)))
    }

    pub(super) fn wrap_as_blocking<T, W: BlockingWrapper<T>>(&self, inner: T) -> W {
        W::new(inner, self.clone())
    }
}

impl BlockingRuntimeInner {
    /// Every blocking call waits here.
    fn wait<T>(&self, future: Pin<&mut dyn Future<Output = T>>) -> T {
        match self.executor() {
            Some(executor) => executor.block_on_reentrant(future),
            None => TokioExecutor::threadless_for_failing_calls().block_on_reentrant(future),
        }
    }

    /// `None`: the client's thread has ended, or exists only in the parent of this process.
    fn executor(&self) -> Option<Arc<TokioExecutor>> {
        if self.clerk.is_forked() { None } else { self.executor.upgrade() }
    }

    async fn close(&self, stop: NodeStopMode) -> Result<(), Fault> {
        let running = self.running.lock().unwrap_or_else(PoisonError::into_inner).take();
        let Some((node, _executor)) = running else { return Ok(()) };
        let stopped = match (stop, node) {
            (NodeStopMode::Gracefully, node) => {
                if let Some(node) = node.as_ref() {
                    node.mark_stopping();
                }
                // The node of a shared map closes this client itself.
                if !self.clerk.is_shared() {
                    let timeout =
                        if self.clerk.is_private() { DEFAULT_DEADLINE } else { CLUSTER_CLOSE_TIMEOUT };
                    self.clerk.close_gracefully(timeout).await;
                }
                if let Some(node) = node { node.stop().await } else { Ok(()) }
            }
            (NodeStopMode::AtOnce, Some(node)) => {
                self.clerk.close();
                node.stop_abruptly();
                node.stopped().await.map_or(Ok(()), Err)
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
