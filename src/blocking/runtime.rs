//! The runtime behind the blocking calls, and the embedded node, which lives as long as it.

use std::io;
use std::pin::Pin;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use futures_core::Stream;
use tokio::runtime::{Builder, Handle};

use crate::cluster::Fault;
use crate::{Node, Result};

/// How long the last handle of a client waits for its session to be closed.
const CLOSE_SESSION: Duration = Duration::from_secs(1);

/// Shared by all handles of one map. Dropping the last clone shuts the node down, and waits for that.
#[derive(Clone, Debug)]
pub(super) struct Runtime(Arc<Inner>);

#[derive(Debug)]
struct Inner {
    /// `None` only during the drop.
    runtime: Option<tokio::runtime::Runtime>,
    handle: Handle,
    owned: Mutex<Option<Owned>>,
}

/// What a map was opened with.
#[derive(Debug)]
pub(super) enum Owned {
    Node(Box<Node>),
    Client(crate::Clerk),
}

/// The blocking form of the async type `T`.
pub(super) trait Wraps<T> {
    fn new(inner: T, runtime: Runtime) -> Self;
}

impl Runtime {
    pub(super) fn start() -> io::Result<Self> {
        let runtime = Builder::new_multi_thread()
            .worker_threads(1)
            .thread_name("raftmap-client")
            .enable_all()
            .build()?;
        Ok(Self(Arc::new(Inner {
            handle: runtime.handle().clone(),
            runtime: Some(runtime),
            owned: Mutex::default(),
        })))
    }

    pub(super) fn own(&self, owned: Owned) {
        *self.0.owned.lock().unwrap_or_else(PoisonError::into_inner) = Some(owned);
    }

    pub(super) fn close(&self) -> Result<(), Fault> {
        self.0.close()
    }

    pub(super) fn wait<T>(&self, future: impl Future<Output = T>) -> T {
        self.0.wait(future)
    }

    /// As [`wait`](Self::wait). `None`: the timeout passed first.
    pub(super) fn wait_for<T>(&self, timeout: Duration, future: impl Future<Output = T>) -> Option<T> {
        self.wait(async { tokio::time::timeout(timeout, future).await.ok() })
    }

    pub(super) fn next<S: Stream + Unpin>(&self, stream: &mut S) -> Option<S::Item> {
        self.wait(std::future::poll_fn(|context| Pin::new(&mut *stream).poll_next(context)))
    }

    pub(super) fn wrap<T, W: Wraps<T>>(&self, inner: T) -> W {
        W::new(inner, self.clone())
    }
}

impl Inner {
    /// Unlike tokio's `block_on`, this works within an async task, and within itself, as `transact` needs. Such a task's
    /// cooperative budget is never refilled while it blocks, so it must not apply.
    fn wait<T>(&self, future: impl Future<Output = T>) -> T {
        let _context = self.handle.enter();
        pollster::block_on(tokio::task::unconstrained(future))
    }

    fn close(&self) -> Result<(), Fault> {
        let Some(owned) = self.owned.lock().unwrap_or_else(PoisonError::into_inner).take() else {
            return Ok(());
        };
        match owned {
            Owned::Node(node) => self.wait(node.shutdown()),
            Owned::Client(clerk) => {
                let _expires_otherwise = self.wait(clerk.with_deadline(CLOSE_SESSION).close_session());
                Ok(())
            }
        }
    }
}

impl Drop for Inner {
    fn drop(&mut self) {
        let _logged_already = self.close();
        // The drop may happen inside another runtime, which forbids waiting for this one's threads.
        self.runtime.take().into_iter().for_each(tokio::runtime::Runtime::shutdown_background);
    }
}
