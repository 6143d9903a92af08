//! Decides when a client asks for a [session](crate::kv::SessionId).
//!
//! The request to open a session belongs to no call, and has its own timer and retries. It is not idempotent: if the
//! client gives up on a request and sends another, both may open a session. The client uses the first session that
//! arrives, and closes any other.

use std::time::Duration;

use super::{BUSY_BACKOFF_MAX, BUSY_BACKOFF_MIN, ServerId};
use crate::wire::client::Refusal;

/// An unanswered request to open a session.
#[derive(Clone, Copy, Debug)]
pub(super) struct SessionOpening {
    /// The request id.
    pub(super) request: u64,
    /// The server that the request was sent to.
    pub(super) server: ServerId,
    /// The time at which the request was sent.
    pub(super) at: Duration,
    /// The time at which to check next whether the server is silent.
    pub(super) check_at: Duration,
}

/// The state of a client's attempts to open a session.
#[derive(Debug, Default)]
pub(super) struct SessionOpener {
    /// The one request that the client waits for.
    in_flight: Option<SessionOpening>,
    /// The earliest time at which another request may be sent.
    not_before: Duration,
    /// Why the latest attempt was refused.
    refusal: Option<Refusal>,
}

impl SessionOpener {
    /// Returns whether a request may be sent: none is in flight, and the pause after the last one is over.
    #[inline]
    pub(super) fn may_send(&self, now: Duration) -> bool {
        self.in_flight.is_none() && self.not_before <= now
    }

    /// Returns the time at which the request in flight must be checked, or at which a failed request may be retried.
    #[inline]
    pub(super) fn due_at(&self, now: Duration, has_blocked_writes: bool) -> Option<Duration> {
        if let Some(opening) = self.in_flight {
            return Some(opening.check_at);
        }

        if has_blocked_writes && now < self.not_before { Some(self.not_before) } else { None }
    }

    /// Returns the request in flight, if it is time to check whether its server is silent.
    pub(super) fn due_for_check(&self, now: Duration) -> Option<SessionOpening> {
        self.in_flight.filter(|opening| opening.check_at <= now)
    }

    /// Returns the time at which the request in flight was sent, if it went to `server`.
    pub(super) fn awaited_since(&self, server: ServerId) -> Option<Duration> {
        let opening = self.in_flight?;
        if opening.server == server { Some(opening.at) } else { None }
    }

    /// Returns the refusal that a write reports if its deadline passes while it waits for a session.
    pub(super) fn refusal(&self) -> Option<&Refusal> {
        self.refusal.as_ref()
    }

    /// Begins or continues to wait for a request.
    pub(super) fn wait_for(&mut self, opening: SessionOpening) {
        self.in_flight = Some(opening);
    }

    /// Ends the wait if `request` is the request in flight, and returns whether it is.
    #[inline]
    pub(super) fn take_request(&mut self, request: u64) -> bool {
        self.in_flight.take_if(|opening| opening.request == request).is_some()
    }

    /// Stops waiting for the request to open a session. Its response may still arrive.
    pub(super) fn abandon(&mut self) {
        let abandoned = self.in_flight.take();
        if abandoned.is_some() {
            sometimes!("a clerk stopped waiting for a session to open");
        }
    }

    /// Stops waiting for the request in flight, if it went to `server`.
    pub(super) fn on_server_left(&mut self, server: ServerId) {
        self.in_flight.take_if(|opening| opening.server == server);
    }

    /// Schedules a retry if `request`, which could not be sent, was the request in flight.
    pub(super) fn on_unsent(&mut self, now: Duration, request: u64) {
        let was_in_flight = self.take_request(request);
        if was_in_flight {
            self.not_before = now + BUSY_BACKOFF_MIN;
        }
    }

    /// Schedules the retry after `refusal`. `pause` is the time that the change to another server calls for.
    pub(super) fn on_refused(&mut self, now: Duration, refusal: Refusal, pause: Duration) {
        let pause = if refusal == Refusal::SessionTableFull { BUSY_BACKOFF_MAX } else { pause };
        self.not_before = now + pause;
        self.refusal = Some(refusal);
    }

    /// Delays the next request, because the node lacks disk space or file descriptors.
    pub(super) fn on_node_exhausted(&mut self, now: Duration) {
        self.not_before = now + BUSY_BACKOFF_MAX;
    }

    /// Records that a session is open, so that earlier refusals explain nothing any more.
    pub(super) fn on_opened(&mut self) {
        self.refusal = None;
    }

    /// Forgets that a shared map's former host was stopping, because another process has taken over.
    pub(super) fn on_host_found(&mut self) {
        self.refusal.take_if(|refusal| *refusal == Refusal::Stopping);
    }

    /// Forgets the request and the refusal of a cluster that the client leaves.
    pub(super) fn forget_cluster(&mut self) {
        self.in_flight = None;
        self.refusal = None;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOW: Duration = Duration::from_secs(1);
    const CHECK_AT: Duration = Duration::from_secs(2);

    #[test]
    fn only_the_failure_of_the_request_in_flight_allows_another() {
        let mut opener = SessionOpener::default();
        opener.wait_for(SessionOpening { request: 7, server: ServerId(1), at: NOW, check_at: CHECK_AT });
        opener.on_unsent(NOW, 6);
        opener.on_server_left(ServerId(2));
        assert!(!opener.may_send(CHECK_AT));
        assert_eq!(opener.due_at(NOW, false), Some(CHECK_AT));

        opener.on_unsent(NOW, 7);
        assert!(!opener.may_send(NOW));
        assert!(opener.may_send(NOW + BUSY_BACKOFF_MIN));
    }

    #[test]
    fn a_full_session_table_is_retried_after_the_longest_pause_if_writes_wait() {
        let mut opener = SessionOpener::default();
        opener.on_refused(NOW, Refusal::SessionTableFull, Duration::ZERO);
        assert_eq!(opener.due_at(NOW, true), Some(NOW + BUSY_BACKOFF_MAX));
        assert_eq!(opener.due_at(NOW, false), None);
    }

    #[test]
    fn a_new_host_voids_only_the_refusal_of_a_stopping_host() {
        for (refusal, is_kept) in [(Refusal::Stopping, false), (Refusal::Busy, true)] {
            let mut opener = SessionOpener::default();
            opener.on_refused(NOW, refusal, Duration::ZERO);
            opener.on_host_found();
            assert_eq!(opener.refusal().is_some(), is_kept);
        }
    }
}
