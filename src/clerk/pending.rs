//! Writes whose outcome is unknown, and how they are asked again under the same number.

use std::time::Duration;

use tokio::sync::oneshot;

use super::error::{Error, Result};
use super::machine::{CallId, Ending};
use super::writes::{Written, written};
use super::{Clerk, Forget};
use crate::wire::client::Answer;

/// A write whose outcome is unknown. It keeps its number: asking again can never execute it twice. Dropping
/// it gives the number up: the write may still be executed later, but once at most.
///
/// A session has room for 1,024 numbers from its lowest unresolved one on. A `Pending` that is held while
/// that many later writes go through makes further ones wait for it; at their deadline they end as
/// [`Error::Busy`].
#[derive(Debug)]
pub struct Pending {
    clerk: Clerk,
    id: Option<CallId>,
    doubt: Doubt,
}

/// Why it is unknown what became of a write.
#[derive(Clone, Copy, Debug)]
enum Doubt {
    Deadline,
    /// The node in this process has stopped, and the clerk knows no other.
    Stopped,
    RuntimeEnded,
}

impl Pending {
    /// Why the outcome is unknown, and what to do.
    pub(crate) fn why(&self) -> &'static str {
        match self.doubt {
            Doubt::Deadline => {
                "the deadline passed after the write had been sent; resolve it under the same number"
            }
            Doubt::Stopped => "the node stopped before it answered; start it again and read the data",
            Doubt::RuntimeEnded => {
                "the tokio runtime of this clerk has ended; read the data with a clerk on one that runs"
            }
        }
    }

    /// Asks again under the same number, for at most `deadline`; executes the write if it had not been.
    ///
    /// ```
    /// # #[tokio::main] async fn main() -> Result<(), Box<dyn std::error::Error>> { let dir = tempfile::tempdir()?;
    /// # let map = raftmap::local_cluster(1, dir.path()).await?.remove(0);
    /// use raftmap::Error;
    ///
    /// let version = match map.append("journal", "one line\n").await {
    ///     // Sent, but not answered in time. To append again could add the line twice; this cannot.
    ///     Err(Error::Unknown(pending)) => pending.resolve(std::time::Duration::from_secs(60)).await?.append()?,
    ///     result => result?,
    /// };
    /// assert!(version > 0);
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// [`Error::Unknown`] again when that deadline passes too; [`Error::SessionExpired`] when the cluster has
    /// forgotten the session, so that nobody can say any more.
    ///
    /// Of a transaction it says [`Reply::Put`](crate::Reply::Put) where it was done, and
    /// [`Reply::Mismatch`](crate::Reply::Mismatch) where a condition was not met;
    /// [`transacted`](Self::transacted) says more.
    pub async fn resolve(self, deadline: Duration) -> Result<Written> {
        self.ask_again(deadline).await.and_then(written)
    }

    pub(super) async fn ask_again(mut self, deadline: Duration) -> Result<Answer> {
        let Some(id) = self.id.take() else { return Err(Error::Stopped) };
        let (sender, receiver) = oneshot::channel();
        self.clerk.shared.act(|state, now| {
            state.callers.insert(id, sender);
            state.machine.resume(now, id, now.saturating_add(deadline));
        });
        self.clerk.with_deadline(deadline).finish_write((id, receiver)).await
    }
}

impl Drop for Pending {
    fn drop(&mut self) {
        if let Some(id) = self.id.take() {
            self.clerk.shared.forget(id);
        }
    }
}

impl Clerk {
    /// The answer to what has a number.
    pub(super) async fn finish_write(
        &self,
        (id, ending): (CallId, oneshot::Receiver<Ending>),
    ) -> Result<Answer> {
        let guard = Forget { shared: &self.shared, id: Some(id) };
        let doubt = match ending.await {
            Ok(Ending::Unknown) if self.shared.has_nobody() => Doubt::Stopped,
            Ok(Ending::Unknown) => Doubt::Deadline,
            Ok(ending) => return ending.into_result(self.deadline),
            // Without its runtime the clerk has no connection on which an answer could come.
            Err(_) => Doubt::RuntimeEnded,
        };
        guard.keep();
        Err(Error::Unknown(Pending { clerk: self.clone(), id: Some(id), doubt }))
    }
}
