//! Closes a client, for all its handles at once. Also tells callers whether a client can still work: why it has
//! stopped, and whether a retry can help.
//!
//! A close has two steps:
//!
//! 1. [`Clerk::close_gracefully`] fails new calls, reads and unsent writes. It gives the writes that were sent time to
//!    end, and then closes the client's session.
//! 2. [`Clerk::close`] ends the remaining writes with an unknown outcome, and drops the connections. Nothing is sent
//!    afterwards.
//!
//! The node of a [private map](crate::Node::open) (`is_private`) is its client's only server. A
//! [guest](crate::hosting::sharing) of a shared map waits less long in step 1, because its host may not be responding.
//!
//! `self.shared.apply_input` is the way to reach the client's state machine under its lock, so it is also used here
//! merely to read that state.

use std::sync::atomic::Ordering;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use tokio::sync::oneshot;
use tokio::time::Instant;

use super::Clerk;
use super::error::{Error, Result, chain};

/// The pause between two checks for writes that are still in flight.
const CLOSE_POLL_INTERVAL: Duration = Duration::from_millis(1);
/// How long a guest waits for its writes in flight. The host's process may be stopped, or the next host may not have
/// taken over yet.
const GUEST_WRITES_TIMEOUT: Duration = Duration::from_secs(1);
/// How long a guest waits for the confirmation that its session is closed. The wait can be short, because the host
/// reads the request even after the guest has left.
const GUEST_SESSION_TIMEOUT: Duration = Duration::from_millis(100);

/// The reason why the in-process node has stopped by itself. It is empty until the node fails. Clones share the reason,
/// so the node can set it and its client can read it.
#[derive(Clone, Debug, Default)]
pub(crate) struct NodeFailure(Arc<OnceLock<Arc<str>>>);

impl NodeFailure {
    /// Records `reason` with its causes, unless a reason is recorded already.
    pub(crate) fn set(&self, reason: &dyn std::error::Error) {
        self.0.get_or_init(|| chain(reason).into());
    }

    /// Returns the recorded reason, or `None` if the node has not failed.
    pub(super) fn reason(&self) -> Option<Arc<str>> {
        self.0.get().cloned()
    }

    /// Replaces [`Error::Stopped`] and [`Error::NotReady`] by [`Error::NodeFailed`], if the node has failed. Returns
    /// any other error unchanged.
    pub(crate) fn explain(&self, error: Error) -> Error {
        match (error, self.reason()) {
            (Error::Stopped | Error::NotReady { .. }, Some(why)) => Error::NodeFailed { why },
            (error, _) => error,
        }
    }
}

impl Clerk {
    /// Gives the client access to the in-process node's `failure`, so that its errors can say why the node has stopped.
    pub(crate) fn set_node_failure(&self, failure: NodeFailure) {
        let _set_once = self.shared.node_failure.set(failure);
    }

    /// Adds the reason of the in-process node's failure to `error`, as [`NodeFailure::explain`] does. Returns `error`
    /// unchanged if the application has closed this client, or if the error may concern another server.
    pub(super) fn explain_stop(&self, error: Error) -> Error {
        let Some(failure) = self.shared.node_failure.get() else { return error };
        if !matches!(error, Error::Stopped | Error::NotReady { .. }) {
            return error;
        }

        let concerns_own_node = if self.shared.is_closed() {
            self.shared.has_ended_with_node.load(Ordering::Acquire)
        } else {
            self.is_private || self.shared.has_no_server_left()
        };
        if concerns_own_node { failure.explain(error) } else { error }
    }

    /// Fails if this client is closed, or was inherited through a fork. Takes no lock.
    #[inline]
    pub(crate) fn check_usable(&self) -> Result<()> {
        if self.is_forked() {
            return Err(Error::Forked);
        }

        if self.shared.is_closed() { Err(self.explain_stop(Error::Stopped)) } else { Ok(()) }
    }

    /// Returns whether this process is a forked child of the process that created the client.
    #[inline]
    pub(crate) fn is_forked(&self) -> bool {
        self.shared.is_forked()
    }

    /// Returns whether retrying after `error` cannot help. The retry loops of watches, locks and renewals end at such
    /// an error. That is so in three cases:
    ///
    /// - The error itself is not temporary.
    /// - The client could not connect, and every server has refused it for good.
    /// - No server is left to ask: all are gone for good, the client is closed, or this process is a fork.
    pub(super) fn is_permanent_error(&self, error: &Error) -> bool {
        // These loops make only requests that are safe to repeat. So they also retry a renewal that has an unknown
        // outcome or has met the quota.
        let is_temporary =
            error.is_transient() || error.is_in_doubt() || matches!(error, Error::QuotaExceeded { .. });
        let is_refused = matches!(error, Error::NotConnected { .. }) && self.shared.is_refused_by_all();
        !is_temporary || is_refused || self.shared.has_no_server_left()
    }

    /// Returns whether `error` shows only that the servers do not answer or do not serve at present. A wait outlasts
    /// such errors, and ends by its caller's limit alone.
    #[doc(hidden)]
    pub fn is_outage(&self, error: &Error) -> bool {
        let is_unserved = matches!(
            error,
            Error::Unknown(_)
                | Error::SessionExpired
                | Error::NoAnswer { .. }
                | Error::NotConnected { .. }
                | Error::NoLeader
                | Error::NotReady { .. }
                | Error::LeaderUnreached { .. }
                | Error::Stopped
        );
        is_unserved && !self.is_permanent_error(error)
    }

    /// Returns whether a retry loop must end after `error`, as [`is_permanent_error`](Self::is_permanent_error) does,
    /// but with one exception. After [`Error::ClusterChanged`], a handle that is not tied to one cluster goes on in the
    /// restored or new cluster.
    pub(super) fn must_give_up_after(&self, error: &Error) -> bool {
        !self.survives_cluster_change(error) && self.is_permanent_error(error)
    }

    /// Returns the error for a call or a task of this client that has ended without a result. If the client is neither
    /// closed nor forked, its runtime must have shut down.
    pub(super) fn shutdown_error(&self) -> Error {
        self.check_usable().err().unwrap_or(Error::RuntimeEnded)
    }

    /// Gives back the jobs that this client holds, refuses new calls, and ends the calls that have had no effect. The writes that were
    /// sent continue.
    pub(crate) fn refuse_new_calls(&self) {
        if self.check_usable().is_ok() {
            drop(self.shared.workers.release_jobs());
        }
        self.shared.refuse_new_calls();
    }

    /// Gives back the jobs that this client holds, and ends its takes.
    pub(crate) async fn release_jobs(&self) {
        if self.check_usable().is_ok() {
            self.shared.workers.release_jobs().await;
        }
    }

    /// Returns whether a caller is waiting for a write that may have been executed.
    pub(crate) fn has_writes_in_flight(&self) -> bool {
        self.shared.apply_input(|state, _| state.machine.has_writes_in_flight())
    }

    /// Refuses new calls, waits for the writes that were sent, and closes the session. Gives up after `timeout`, or
    /// sooner if this client is a guest of a shared map.
    pub(crate) async fn close_gracefully(&self, timeout: Duration) {
        self.refuse_new_calls();
        let began = Instant::now();
        // Returns how much longer to wait: the rest of `timeout`, but for a guest at most `guest_time_left`. The role
        // is checked each time, because a guest may become the host meanwhile.
        let time_left = |guest_time_left: Duration| {
            let is_guest = self.shared.apply_input(|state, _| state.machine.is_guest());
            let left = timeout.saturating_sub(began.elapsed());
            if is_guest { left.min(guest_time_left) } else { left }
        };

        // Wait for the writes. Both `timeout` and the guest's limit count from `began`, so each is reduced by the time
        // that has passed.
        while self.has_writes_in_flight() {
            if time_left(GUEST_WRITES_TIMEOUT.saturating_sub(began.elapsed())).is_zero() {
                return;
            }
            tokio::time::sleep(CLOSE_POLL_INTERVAL).await;
        }

        // Close the session, unless there is none or no host could receive the request. An unclosed session expires.
        let (sender, closed) = oneshot::channel();
        self.shared.apply_input(|state, now| {
            if state.machine.session().is_some() && !state.machine.awaits_host() {
                let id = state.machine.close_session(now, now.saturating_add(timeout));
                state.callers.insert(id, sender);
            }
        });

        // Wait for the response. The guest's limit for this step counts from here. If no request was made, `sender` has
        // been dropped above, which ends the wait at once.
        let _expires_otherwise = tokio::time::timeout(time_left(GUEST_SESSION_TIMEOUT), closed).await;
    }

    /// Closes the client after its node has failed, so that every call gives the node's reason. The writes that were sent
    /// get `timeout` to end at other members.
    pub(crate) async fn end_with_node(&self, timeout: Duration) {
        if !self.shared.is_closed() {
            self.shared.has_ended_with_node.store(true, Ordering::Release);
        }
        self.close_gracefully(timeout).await;
        self.close();
    }

    /// Ends all calls of all handles at once. Later calls fail too.
    pub(crate) fn close(&self) {
        self.shared.close();
    }
}

#[cfg(test)]
mod tests {
    use tokio::sync::mpsc::{UnboundedSender, unbounded_channel};

    use super::*;
    use crate::clerk::DEFAULT_DEADLINE;
    use crate::clerk::connection::link::{ConnectionListener, LocalServer, SendOutcome};
    use crate::kv::SessionId;
    use crate::wire::client::{Refusal, Request, RequestBody, Response, ResponseBody};

    /// A host whose requests the test reads.
    struct Host(UnboundedSender<Request>);

    impl LocalServer for Host {
        fn send(&self, request: Request) -> SendOutcome {
            let _test_has_ended = self.0.send(request);
            SendOutcome::Sent
        }
    }

    /// How long the close of a guest takes, on a paused clock, whose host has opened its session and is then stopped.
    async fn close_time(has_write_in_flight: bool) -> Duration {
        let guest = Clerk::for_shared_map();
        let (host, mut requests) = unbounded_channel();
        let connection = guest.attach_host(Arc::new(Host(host)));
        let writer = guest.clone();
        let write = tokio::spawn(async move { writer.put("key", "value").await });

        let open = requests.recv().await.unwrap();
        assert_eq!(open.body, RequestBody::Open);
        let opened = ResponseBody::Opened { session: SessionId(1) };
        connection.on_response(Ok(Response { id: open.id, body: Ok(opened) }));
        let put = requests.recv().await.unwrap();
        if !has_write_in_flight {
            connection
                .on_response(Ok(Response { id: put.id, body: Err(Refusal::TooLarge { what: "it".into() }) }));
            write.await.unwrap().unwrap_err();
        }

        let began = Instant::now();
        guest.close_gracefully(DEFAULT_DEADLINE).await;
        began.elapsed()
    }

    #[tokio::test(start_paused = true)]
    async fn a_guest_closes_promptly_beside_a_stopped_host() {
        assert!(close_time(false).await < 2 * GUEST_SESSION_TIMEOUT);
        assert!((GUEST_WRITES_TIMEOUT..2 * GUEST_WRITES_TIMEOUT).contains(&close_time(true).await));
    }
}
