//! The session in which writes are numbered: opened for the first write, and closed when the client is dropped.

use std::time::Duration;

use super::calls::{CallKind, ClientCall};
use super::{BUSY_BACKOFF_MAX, BUSY_BACKOFF_MIN, CallId, CallOutcome, ClientAction, ClientMachine, ServerId};
use crate::kv::SessionId;
use crate::wire::client::{Refusal, Request, RequestBody, ResponseBody};

/// A request to open a session, in flight.
#[derive(Clone, Copy, Debug)]
pub(super) struct SessionOpening {
    pub(super) request: u64,
    pub(super) server: ServerId,
    pub(super) at: Duration,
    check: Duration,
}

impl ClientMachine {
    /// Opens a session if blocked writes need one, with one request at a time.
    pub(super) fn open_session_if_needed(&mut self) {
        let wanted = self.calls.first_awaiting_sequence_number().is_some() && !self.numbers.has_session();
        if !wanted || self.opening.is_some() || self.now < self.open_not_before {
            return;
        }
        let request = self.next_request_id();
        let server = self.servers.current();
        self.opening = Some(SessionOpening {
            request,
            server,
            at: self.now,
            check: self.first_silence_check_at(self.now),
        });
        self.servers.schedule_search_after_request(self.now);
        self.outputs.push(ClientAction::Send(server, Request { id: request, body: RequestBody::Open }));
    }

    /// When the open request is to be checked, or may be retried.
    pub(super) fn session_open_due_at(&self) -> Option<Duration> {
        match self.opening {
            Some(opening) => Some(opening.check),
            None => {
                let wanted = self.calls.first_awaiting_sequence_number().is_some();
                (wanted && self.open_not_before > self.now).then_some(self.open_not_before)
            }
        }
    }

    pub(super) fn check_session_open_timeout(&mut self) {
        let Some(opening) = self.opening.as_mut().filter(|opening| opening.check <= self.now) else { return };
        let server = opening.server;
        match self.servers.next_attempt_check_at(self.now, server, opening.at) {
            Some(check) => opening.check = check,
            None => {
                self.abandon_session_open();
                self.servers.switch_away_from(self.now, server);
            }
        }
    }

    /// Stops waiting for the open request. Its response may still arrive.
    fn abandon_session_open(&mut self) {
        if self.opening.take().is_some() {
            sometimes!("a clerk stopped waiting for a session to open");
        }
    }

    pub(super) fn on_session_open_unsent(&mut self, request: u64) {
        if self.opening.is_some_and(|opening| opening.request == request) {
            self.opening = None;
            self.open_not_before = self.now + BUSY_BACKOFF_MIN;
        }
    }

    pub(super) fn on_session_open_response(&mut self, server: ServerId, body: Result<ResponseBody, Refusal>) {
        match body {
            Ok(ResponseBody::Opened { session }) => self.begin_session(session),
            Ok(_) => self.servers.switch_away_from(self.now, server),
            Err(refusal @ (Refusal::NoSpace | Refusal::NoDescriptors)) => {
                self.open_not_before = self.now + BUSY_BACKOFF_MAX;
                self.fail_blocked_writes(&refusal);
            }
            Err(refusal @ Refusal::SessionTableFull) if self.is_private => self.fail_blocked_writes(&refusal),
            Err(refusal @ Refusal::Stopping) if self.ends_with_its_server() => {
                self.fail_blocked_writes(&refusal)
            }
            Err(refusal) => {
                let pause = self.follow_redirect(server, &refusal).unwrap_or(Duration::ZERO);
                let pause = if refusal == Refusal::SessionTableFull { BUSY_BACKOFF_MAX } else { pause };
                self.open_not_before = self.now + pause;
                self.open_refusal = Some(refusal);
            }
        }
    }

    fn begin_session(&mut self, session: SessionId) {
        self.numbers.open_session(session);
        self.open_refusal = None;
    }

    /// The first session to arrive is used. A surplus one is closed on a best-effort basis, as it would expire anyway.
    pub(super) fn on_late_session(&mut self, server: ServerId, session: SessionId) {
        if self.numbers.has_session() {
            let id = self.next_request_id();
            self.outputs
                .push(ClientAction::Send(server, Request { id, body: RequestBody::Close { session } }));
        } else {
            self.begin_session(session);
            self.abandon_session_open();
        }
    }

    /// Fails the writes that were never sent, where waiting would not get them a session.
    fn fail_blocked_writes(&mut self, refusal: &Refusal) {
        while let Some(id) = self.calls.first_awaiting_sequence_number() {
            self.finish_call(id, CallOutcome::NotDone(refusal.clone()));
        }
    }

    pub(super) fn on_session_closed(&mut self, id: CallId) {
        if let Some(ClientCall { kind: CallKind::Close(Some(session)), .. }) = self.calls.get(id) {
            self.numbers.end_session(*session);
        }
        self.finish_call(id, CallOutcome::Done(ResponseBody::Closed));
    }

    /// The request that closes the session of a dropped client, if a session is open and the current server is connected.
    pub fn take_close_session_request(&mut self) -> Option<(ServerId, Request)> {
        if !self.servers.current_is_up() {
            return None;
        }
        let session = self.numbers.session_id()?;
        self.numbers.end_session(session);
        Some((
            self.servers.current(),
            Request { id: self.next_request, body: RequestBody::Close { session } },
        ))
    }
}
