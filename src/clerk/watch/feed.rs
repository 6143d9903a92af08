//! The channel from the background task of a watch or a mirror to its reader.
//!
//! The task polls a server and sends *deliveries*: a batch of events for a watch, or a bare signal for a mirror. The
//! reader turns these into the items of its stream. [`WatchTaskReceiver`] has what both streams have in common: they
//! end after the first error or when the client is closed, and dropping them stops the task.

use std::task::{Context, Poll, ready};

use raftmap_process::fork::ForkGuarded;
use tokio::sync::mpsc;
use tokio::task::JoinHandle;

use crate::clerk::Clerk;
use crate::clerk::error::{Error, Result};

/// Owns a task, and aborts it when dropped.
#[derive(Debug)]
pub(in crate::clerk) struct AbortOnDrop(pub(in crate::clerk) JoinHandle<()>);

impl Drop for AbortOnDrop {
    fn drop(&mut self) {
        self.0.abort();
    }
}

/// The reader's end of the channel, which receives deliveries of type `T` from the task.
#[derive(Debug)]
pub(super) struct WatchTaskReceiver<T> {
    /// The client, whose close ends the stream.
    pub(super) clerk: Clerk,
    /// The channel and the task that feeds it. A forked child leaks both, because the task exists only in the parent.
    source: ForkGuarded<(mpsc::Receiver<Result<T>>, AbortOnDrop)>,
    /// Whether the stream has returned an error, and so has ended.
    has_failed: bool,
}

impl<T> WatchTaskReceiver<T> {
    pub(super) fn new(clerk: Clerk, receiver: mpsc::Receiver<Result<T>>, task: JoinHandle<()>) -> Self {
        Self { clerk, source: ForkGuarded::new((receiver, AbortOnDrop(task))), has_failed: false }
    }

    /// Polls for the next item of the reader's stream.
    ///
    /// `take` turns deliveries into items, and returns `None` if it has no item yet. It is called as follows:
    ///
    /// 1. With `None`, to ask for an item that the reader has left from an earlier delivery.
    /// 2. With each new delivery of the task, until it returns an item.
    ///
    /// For example, a watch gets a delivery of three events. `take` stores them and returns the first. The next two
    /// polls get the others in step 1.
    pub(super) fn poll_next<I>(
        &mut self,
        context: &mut Context<'_>,
        mut take: impl FnMut(Option<T>) -> Option<I>,
    ) -> Poll<Option<Result<I>>> {
        // The argument for the next call of `take`, or the error that ends the stream.
        let mut delivered: Result<Option<T>> = Ok(None);
        while !self.has_failed {
            // The error of a closed client takes precedence over whatever was delivered.
            let item = match self.clerk.check_usable().and(delivered) {
                Ok(delivery) => take(delivery).map(Ok),
                Err(error) => Some(Err(error)),
            };
            if let Some(item) = item {
                self.has_failed = item.is_err();
                return Poll::Ready(Some(item));
            }

            // The reader has no item, so wait for the next delivery.
            let (receiver, _task) = &mut *self.source;
            delivered = match ready!(receiver.poll_recv(context)) {
                Some(next) => next.map(Some),
                // The task has ended. That is an error only if the client was closed meanwhile.
                None if self.clerk.check_usable().is_ok() => break,
                None => Err(self.clerk.shutdown_error()),
            };
        }

        Poll::Ready(None)
    }

    /// Returns the error for a call that asks for an item after the stream has ended.
    pub(super) fn error_after_end(&self) -> Error {
        self.clerk.check_usable().err().unwrap_or_else(|| self.clerk.explain_stop(Error::Stopped))
    }
}
