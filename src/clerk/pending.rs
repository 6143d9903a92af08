//! Writes whose outcome is unknown, and their retry with the same sequence number.
//!
//! Each write has a sequence number within the client's session, and the cluster executes each number at most once. If
//! a write was sent and no response came by its deadline, the client cannot tell whether it was applied:
//!
//! 1. The client's state machine ends the call as unknown, but keeps it *parked*, with its sequence number.
//! 2. [`Clerk::finish_write`] returns a [`Pending`], which owns the parked call.
//! 3. [`Pending::resolve`] sends the write again with the same number. The cluster returns the recorded result, or
//!    executes the write if no earlier attempt was applied.
//!
//! The calls that bound how long an outcome can be learned are here too: `with_deadline`, `resolving` and `close_session`.

use std::time::Duration;

use tokio::sync::oneshot;

use super::error::{Error, Result};
use super::machine::{CallId, CallOutcome};
use super::single_keys::{Written, into_written};
use super::{CallGuard, Clerk, NodeFailure, StartedCall};
use crate::wire::client::ResponseBody;

/// A write whose outcome is unknown. The write keeps its sequence number, so resolving it can never execute it twice.
/// Dropping the `Pending` abandons the number: the write may still be executed later, but at most once.
///
/// A session has a window of 1,024 sequence numbers, starting at its lowest unresolved one. If a `Pending` is held
/// while that many later writes complete, further writes wait for it, and fail with [`Error::Busy`] at their deadline.
/// On a private map a `Pending` blocks nothing.
#[derive(Debug)]
pub struct Pending {
    /// The handle that made the write. It is boxed to keep `Error`, and so every `Result`, small.
    clerk: Box<Clerk>,
    /// The parked call in the state machine, or `None` once a retry has taken it over.
    id: Option<CallId>,
    /// Why the outcome is unknown.
    doubt: UnknownOutcomeCause,
}

/// Why a write's outcome is unknown.
#[derive(Clone, Copy, Debug)]
pub(super) enum UnknownOutcomeCause {
    /// The deadline passed after the write was sent.
    Deadline,
    /// The write is in the log of a node that has run out of file descriptors.
    NoDescriptors,
    /// The client is closed; or the in-process node has stopped, and the client knows no other server.
    Stopped,
    /// The client's tokio runtime has shut down.
    RuntimeEnded,
    /// The cluster has lost what the client has seen.
    HistoryLost,
}

impl UnknownOutcomeCause {
    /// Returns a message that says why the outcome is unknown, and what to do.
    pub(super) fn message(self) -> &'static str {
        match self {
            UnknownOutcomeCause::Deadline => {
                "the deadline passed after the write had been sent; resolve its Pending to learn the outcome"
            }
            UnknownOutcomeCause::NoDescriptors => {
                "the node's process is at its limit of open files, and the write may be applied later: raise `ulimit -n`, or \
                 close files, and then read the data"
            }
            UnknownOutcomeCause::Stopped => {
                "the map was closed, or its node stopped, before the answer came; open it again and read the data"
            }
            UnknownOutcomeCause::RuntimeEnded => {
                "the tokio runtime of this client has ended; read the data with a client on a running one"
            }
            UnknownOutcomeCause::HistoryLost => {
                "the servers have lost writes that this client has seen; connect anew or restart this program, and read the data"
            }
        }
    }
}

impl Pending {
    /// Returns a message that says why the outcome is unknown. If the in-process node has failed, the message includes
    /// its reason.
    pub(crate) fn cause_message(&self) -> String {
        match (self.doubt, self.clerk.shared.node_failure.get().and_then(NodeFailure::reason)) {
            (UnknownOutcomeCause::Stopped, Some(why)) => {
                format!(
                    "the map has stopped before the answer came, so read the data once it is open again: {why}"
                )
            }
            (doubt, _) => doubt.message().into(),
        }
    }

    /// Returns whether the outcome is unknown because the node has run out of file descriptors.
    #[doc(hidden)]
    pub fn lacks_descriptors(&self) -> bool {
        matches!(self.doubt, UnknownOutcomeCause::NoDescriptors)
    }

    /// Retries the write with the same sequence number, for at most `deadline`. This executes the write only if it was
    /// not executed yet.
    ///
    /// ```
    /// # #[tokio::main] async fn main() -> Result<(), Box<dyn std::error::Error>> { let dir = tempfile::tempdir()?;
    /// # let map = raftmap::local_cluster(1, dir.path()).await?.remove(0);
    /// # let map = map.with_deadline(std::time::Duration::from_secs(60));
    /// use raftmap::Error;
    ///
    /// let version = match map.append("journal", "one line\n").await {
    ///     // Sent, but no response in time. A second `append` could add the line twice; `resolve` cannot.
    ///     Err(Error::Unknown(pending)) => pending.resolve(std::time::Duration::from_secs(60)).await?.append()?,
    ///     result => result?,
    /// };
    /// assert!(version > 0);
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// [`Error::Unknown`] again if this deadline passes too. [`Error::SessionExpired`] if the session has expired, so
    /// that the cluster no longer knows the outcome. Any other error, such as [`Error::QuotaExceeded`] or
    /// [`Error::NoSpace`], is definite: no attempt of the write was executed, and none will be.
    ///
    /// For a transaction the reply is [`Reply::Put`](crate::results::Reply::Put) if it was applied, and
    /// [`Reply::Mismatch`](crate::results::Reply::Mismatch) if a condition was not met. [`transacted`](Self::transacted) returns
    /// the full result.
    pub async fn resolve(self, deadline: Duration) -> Result<Written> {
        self.retry(deadline).await.and_then(into_written)
    }

    /// Sends the write again, and waits at most `deadline` for the response.
    pub(super) async fn retry(mut self, deadline: Duration) -> Result<ResponseBody> {
        let Some(id) = self.id.take() else { return Err(Error::Stopped) };
        let clerk = self.clerk.with_deadline(deadline).resolving(Duration::ZERO);
        let receiver = clerk.resume_call(id, deadline);
        clerk.finish_write(StartedCall { id, receiver }).await
    }
}

impl Drop for Pending {
    fn drop(&mut self) {
        if let Some(id) = self.id.take() {
            self.clerk.shared.forget_call(id);
        }
    }
}

/// # Deadlines and unknown outcomes
impl Clerk {
    /// Returns a handle to the same client, with another deadline for its calls. With `Duration::MAX` the calls have no
    /// deadline, which is the default for a private map.
    ///
    /// ```
    /// # #[tokio::main] async fn main() -> Result<(), Box<dyn std::error::Error>> { let dir = tempfile::tempdir()?;
    /// # let map = raftmap::local_cluster(1, dir.path()).await?.remove(0);
    /// let patient = map.with_deadline(std::time::Duration::from_secs(60));
    /// patient.put("color", "green").await?;
    /// # Ok(()) }
    /// ```
    #[must_use]
    pub fn with_deadline(&self, deadline: Duration) -> Self {
        Self { deadline, ..self.clone() }
    }

    /// Returns a handle to the same client that resolves unknown outcomes by itself.
    ///
    /// A write that was sent and has no response at its deadline is retried with the same sequence number, for up to
    /// `timeout` more. The call then returns its usual result, also from [`transact`](Self::transact). It returns
    /// [`Error::Unknown`] only after both the deadline and `timeout` have passed. A call that certainly had no effect
    /// still fails at its deadline.
    ///
    /// ```
    /// # #[tokio::main] async fn main() -> Result<(), Box<dyn std::error::Error>> { let dir = tempfile::tempdir()?;
    /// # let map = raftmap::Node::open(dir.path()).await?;
    /// # let map = map.with_deadline(std::time::Duration::from_secs(60));
    /// let map = map.resolving(std::time::Duration::from_secs(600));
    /// assert_eq!(map.add("visits", 1).await?, 1); // a lost response is asked for again, for up to ten minutes
    /// # Ok(()) }
    /// ```
    #[doc(alias("retry"))]
    #[must_use]
    pub fn resolving(&self, timeout: Duration) -> Self {
        Self { resolves_for: timeout, ..self.clone() }
    }

    /// Closes this client's session, if it has one. Later writes open a new session, and a [`Pending`] of the closed
    /// one can no longer be resolved. Dropping the last clone of a client also closes its session, but without
    /// confirmation.
    ///
    /// A session also expires if its client does not write for the session TTL. That is an hour by default, at least 100 ms,
    /// and 22 months on a private map. Time during which the cluster has no leader does not count.
    ///
    /// A session belongs to the name and rights in the client's certificate. It therefore survives a renewal of the
    /// certificate, and a client with another name cannot use it.
    ///
    /// ```
    /// # #[tokio::main] async fn main() -> Result<(), Box<dyn std::error::Error>> { let dir = tempfile::tempdir()?;
    /// # let map = raftmap::local_cluster(1, dir.path()).await?.remove(0);
    /// # let map = map.with_deadline(std::time::Duration::from_secs(60));
    /// map.put("color", "green").await?;
    /// map.close_session().await?; // the next write opens another one
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// No server responded before the deadline. The session may have been closed anyway; if not, it expires.
    pub async fn close_session(&self) -> Result<()> {
        self.run_call(|machine, now, deadline| machine.close_session(now, deadline)).await.map(drop)
    }

    /// Resumes the parked call `id` for at most `deadline`, and returns the channel on which its outcome arrives.
    fn resume_call(&self, id: CallId, deadline: Duration) -> oneshot::Receiver<CallOutcome> {
        let (sender, receiver) = oneshot::channel();
        self.shared.apply_input(|state, now| {
            // A late response may have settled the call. Send that outcome directly, because the driver of a closed
            // client delivers nothing.
            if let Some(outcome) = state.machine.take_parked_outcome(id) {
                let _received_below = sender.send(outcome);
                return;
            }

            state.callers.insert(id, sender);
            state.machine.resume_unknown_call(now, id, now.saturating_add(deadline));
        });
        receiver
    }

    /// Waits for the outcome of a write that has been started. An unknown outcome becomes an [`Error::Unknown`], whose
    /// [`Pending`] takes over the call.
    pub(super) async fn finish_write(
        &self,
        StartedCall { id, receiver }: StartedCall,
    ) -> Result<ResponseBody> {
        // The guard abandons the write if this future is dropped while it waits.
        let guard = CallGuard { shared: &self.shared, id: Some(id) };
        let mut outcome = receiver.await;
        if matches!(outcome, Ok(CallOutcome::Unknown))
            && !self.resolves_for.is_zero()
            && !self.shared.has_lost_history()
        {
            outcome = self.resume_call(id, self.resolves_for).await;
        }
        guard.disarm();

        // An `Err` means that the driver has dropped the sender without an outcome.
        let doubt = match outcome {
            Ok(CallOutcome::Unknown) if self.shared.has_lost_history() => UnknownOutcomeCause::HistoryLost,
            Ok(CallOutcome::Unknown) if self.shared.has_no_server_left() => UnknownOutcomeCause::Stopped,
            Ok(CallOutcome::Unknown) if self.shared.was_refused_for_descriptors(id) => {
                UnknownOutcomeCause::NoDescriptors
            }
            Ok(CallOutcome::Unknown) => UnknownOutcomeCause::Deadline,
            Ok(outcome) => {
                return outcome.into_result(self.deadline).map_err(|error| self.explain_stop(error));
            }
            Err(_) if self.is_forked() => return Err(Error::Forked),
            Err(_) if self.shared.is_closed() => UnknownOutcomeCause::Stopped,
            // Without its runtime the client has no connection on which a response could arrive.
            Err(_) => UnknownOutcomeCause::RuntimeEnded,
        };
        Err(Error::Unknown(Pending { clerk: self.clone().into(), id: Some(id), doubt }))
    }
}
