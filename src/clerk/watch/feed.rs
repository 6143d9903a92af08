//! Carries what the task of a watch or a mirror finds to its reader.

use std::task::{Context, Poll, ready};

use tokio::sync::mpsc;
use tokio::task::JoinHandle;

use crate::clerk::Clerk;
use crate::clerk::error::{Error, Result};
use crate::clerk::fork::ForkGuarded;

/// A task that is aborted when this is dropped.
#[derive(Debug)]
pub(in crate::clerk) struct AbortOnDrop(pub(in crate::clerk) JoinHandle<()>);

impl Drop for AbortOnDrop {
    fn drop(&mut self) {
        self.0.abort();
    }
}

/// What the task of a watch or a mirror delivers. Ends after the first error, and with its client.
#[derive(Debug)]
pub(super) struct WatchTaskReceiver<T> {
    pub(super) clerk: Clerk,
    source: ForkGuarded<(mpsc::Receiver<Result<T>>, AbortOnDrop)>,
    has_failed: bool,
}

impl<T> WatchTaskReceiver<T> {
    pub(super) fn new(clerk: Clerk, receiver: mpsc::Receiver<Result<T>>, task: JoinHandle<()>) -> Self {
        Self { clerk, source: ForkGuarded::new((receiver, AbortOnDrop(task))), has_failed: false }
    }

    /// The next item of a stream. `take` yields one if there is any, and gets each delivery of the task.
    pub(super) fn poll_next<I>(
        &mut self,
        context: &mut Context<'_>,
        mut take: impl FnMut(Option<T>) -> Option<I>,
    ) -> Poll<Option<Result<I>>> {
        let mut delivered = Ok(None);
        while !self.has_failed {
            match self.clerk.check_usable().and(delivered).map(&mut take).transpose() {
                Some(item) => {
                    self.has_failed = item.is_err();
                    return Poll::Ready(Some(item));
                }
                None => match ready!(self.source.0.poll_recv(context)) {
                    Some(next) => delivered = next.map(Some),
                    None if self.clerk.check_usable().is_ok() => break,
                    None => delivered = Err(self.clerk.shutdown_error()),
                },
            }
        }
        Poll::Ready(None)
    }

    /// The error for a call after the end.
    pub(super) fn error_after_end(&self) -> Error {
        self.clerk.check_usable().err().unwrap_or_else(|| self.clerk.explain_stop(Error::Stopped))
    }
}
