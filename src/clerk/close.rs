//! The end of a client, for all its handles at once.
//!
//! | step | afterwards |
//! |---|---|
//! | [`Clerk::close_gracefully`] | new calls, reads and unsent writes have failed; sent writes have had time to end; the session is closed |
//! | [`Clerk::close`] | the remaining writes are unknown; nothing is sent any more, and the connections are dropped |

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use tokio::sync::oneshot;
use tokio::time::Instant;

use super::Clerk;
use super::error::{Error, Result, chain};

/// Between two looks at the writes that are still in flight.
const CLOSE_POLL_INTERVAL: Duration = Duration::from_millis(1);
/// How long a guest of a shared map waits for its writes in flight. Its host may be stopped, or may not have begun its takeover.
const GUEST_WRITES_TIMEOUT: Duration = Duration::from_secs(1);
/// How long a guest waits to hear that its session is closed. The host reads the request even after the guest has left.
const GUEST_SESSION_TIMEOUT: Duration = Duration::from_millis(100);

/// Why the in-process node has stopped by itself, once it has. Clones share it.
#[derive(Clone, Debug, Default)]
pub(crate) struct NodeFailure(Arc<OnceLock<Arc<str>>>);

impl NodeFailure {
    /// The first reason counts.
    pub(crate) fn set(&self, reason: &dyn std::error::Error) {
        self.0.get_or_init(|| chain(reason).into());
    }

    pub(super) fn reason(&self) -> Option<Arc<str>> {
        self.0.get().cloned()
    }

    /// Gives [`Error::Stopped`] and [`Error::NotReady`] their cause, if the node has failed.
    pub(crate) fn explain(&self, error: Error) -> Error {
        match (error, self.reason()) {
            (Error::Stopped | Error::NotReady { .. }, Some(why)) => Error::NodeFailed { why },
            (error, _) => error,
        }
    }
}

impl Clerk {
    /// Lets errors say why the in-process node has stopped.
    pub(crate) fn set_node_failure(&self, failure: NodeFailure) {
        let _set_once = self.shared.node_failure.set(failure);
    }

    /// As [`NodeFailure::explain`], unless this client is closed, or the error may be about another server.
    pub(super) fn explain_stop(&self, error: Error) -> Error {
        match self.shared.node_failure.get() {
            Some(failure)
                if matches!(error, Error::Stopped | Error::NotReady { .. })
                    && !self.shared.is_closed()
                    && (self.is_private || self.shared.has_no_server_left()) =>
            {
                failure.explain(error)
            }
            Some(_) | None => error,
        }
    }

    /// Fails if this client is closed, or was inherited through a fork. Takes no lock.
    #[inline]
    pub(crate) fn check_usable(&self) -> Result<()> {
        if self.is_forked() {
            return Err(Error::Forked);
        }
        if self.shared.is_closed() { Err(Error::Stopped) } else { Ok(()) }
    }

    #[inline]
    pub(crate) fn is_forked(&self) -> bool {
        self.shared.is_forked()
    }

    /// Whether retrying cannot help. Every retry loop of the client ends at such an error, and returns it.
    pub(super) fn is_permanent_error(&self, error: &Error) -> bool {
        // A renewal can be repeated safely, so it is also retried when it is in doubt or has met the quota.
        let may_pass =
            error.is_transient() || error.is_in_doubt() || matches!(error, Error::QuotaExceeded { .. });
        let is_refused = matches!(error, Error::NotConnected { .. }) && self.shared.is_refused_by_all();
        !may_pass || is_refused || self.shared.has_no_server_left()
    }

    /// Why a call or a task of this client has ended without a result.
    pub(super) fn shutdown_error(&self) -> Error {
        self.check_usable().err().unwrap_or(Error::RuntimeEnded)
    }

    /// Refuses new calls, and ends those that have had no effect. The writes that were sent go on.
    pub(crate) fn refuse_new_calls(&self) {
        self.shared.refuse_new_calls();
    }

    /// Whether a caller waits for a write that may have been executed.
    pub(crate) fn has_writes_in_flight(&self) -> bool {
        self.shared.apply_input(|state, _| state.machine.has_writes_in_flight())
    }

    /// Refuses new calls, lets the writes that were sent end, and closes the session. Gives up after `timeout`, and sooner as the
    /// guest of a shared map.
    pub(crate) async fn close_gracefully(&self, timeout: Duration) {
        self.shared.refuse_new_calls();
        let began = Instant::now();
        // A guest may become the host meanwhile.
        let time_left = |as_guest: Duration| {
            let is_guest = self.shared.apply_input(|state, _| state.machine.is_guest());
            let left = timeout.saturating_sub(began.elapsed());
            if is_guest { left.min(as_guest) } else { left }
        };

        while self.has_writes_in_flight() {
            if time_left(GUEST_WRITES_TIMEOUT.saturating_sub(began.elapsed())).is_zero() {
                return;
            }
            tokio::time::sleep(CLOSE_POLL_INTERVAL).await;
        }

        let (sender, closed) = oneshot::channel();
        self.shared.apply_input(|state, now| {
            if state.machine.session().is_some() && !state.machine.awaits_host() {
                let id = state.machine.close_session(now, now.saturating_add(timeout));
                state.callers.insert(id, sender);
            }
        });
        let _expires_otherwise = tokio::time::timeout(time_left(GUEST_SESSION_TIMEOUT), closed).await;
    }

    /// Ends every call of every handle at once, and all later ones.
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
