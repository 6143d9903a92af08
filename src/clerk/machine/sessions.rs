//! Opens and closes the client's session, and numbers the writes in it.
//!
//! Opening a [session](crate::kv::SessionId) writes to the log, so a client only does that for its first write, and
//! again after its session has ended. Writes are *blocked* until the session is open.
//!
//! `opener.rs` decides when a session is requested, and `sequences.rs` has the open session.
//!
//! # Numbering writes
//!
//! A write gets a sequence number in the client's session at its first attempt, and keeps it for all retries, so that
//! the map executes the write only once. Numbers are limited to a *window* that starts at the oldest write without an
//! outcome. While the window is full or no session is open, new writes are *blocked*.
//!
//! A write is *in doubt* if an earlier attempt may have been executed. Such a write can never move to another number or
//! session, because it might then be executed twice.

use std::time::Duration;

use super::calls::{CallKind, CallState, ClientCall, WritePayload};
use super::opener::SessionOpening;
use super::{CallId, CallOutcome, ClientAction, ClientMachine, ServerId};
use crate::clerk::error::Limit;
use crate::kv::{RequestId, SessionId, Transact, Write};
use crate::wire::client::{Refusal, Request, RequestBody, ResponseBody};

impl ClientMachine {
    /// Sends a request to open a session if blocked writes need one, unless such a request is in flight or must wait
    /// for a pause to end.
    pub(super) fn open_session_if_needed(&mut self) {
        let is_needed = self.calls.first_awaiting_sequence_number().is_some() && !self.numbers.has_session();
        if !is_needed || !self.opener.may_send(self.now) {
            return;
        }

        let request = self.next_request_id();
        let server = self.servers.current();
        self.opener.wait_for(SessionOpening {
            request,
            server,
            at: self.now,
            check_at: self.first_silence_check_at(self.now),
        });

        self.servers.schedule_search_after_request(self.now);
        self.outputs.push(ClientAction::Send(server, Request { id: request, body: RequestBody::Open }));
    }

    /// Checks on the request to open a session, if that is due. If it has taken too long, the next request goes to
    /// another server.
    pub(super) fn check_session_open_timeout(&mut self) {
        let Some(opening) = self.opener.due_for_check(self.now) else { return };

        let server = opening.server;
        match self.servers.next_attempt_check_at(self.now, server, opening.at) {
            Some(check_at) => self.opener.wait_for(SessionOpening { check_at, ..opening }),
            None => {
                self.opener.abandon();
                self.servers.switch_away_from(self.now, server);
            }
        }
    }

    /// Handles the response to the request to open a session.
    pub(super) fn on_session_open_response(&mut self, server: ServerId, body: Result<ResponseBody, Refusal>) {
        match body {
            Ok(ResponseBody::Opened { session }) => self.begin_session(session),
            // The response makes no sense for this request.
            Ok(_) => self.servers.switch_away_from(self.now, server),
            // In the next three cases, waiting would not get the blocked writes a session: the node lacks disk space or
            // file descriptors, or it is the only server of a map without a network.
            Err(refusal @ (Refusal::NoSpace | Refusal::ShortOfSpace { .. } | Refusal::NoDescriptors)) => {
                self.opener.on_node_exhausted(self.now);
                self.fail_blocked_writes(&refusal);
            }
            Err(refusal @ Refusal::SessionTableFull) if self.is_private => self.fail_blocked_writes(&refusal),
            Err(refusal @ Refusal::Stopping) if self.ends_with_its_server() => {
                self.fail_blocked_writes(&refusal)
            }
            // The client has the certificate of a removed member.
            Err(refusal @ Refusal::NotAllowed) => self.fail_blocked_writes(&refusal),
            Err(refusal) if refusal.damage().is_some() => self.fail_blocked_writes(&refusal),
            // Retry at the leader, or at the next server.
            Err(refusal) => {
                let pause = self.follow_redirect(server, &refusal).unwrap_or(Duration::ZERO);
                self.opener.on_refused(self.now, refusal, pause);
            }
        }
    }

    /// Starts to number writes in `session`.
    fn begin_session(&mut self, session: SessionId) {
        self.numbers.open_session(session);
        self.opener.on_opened();
    }

    /// Handles a session that was opened by a request which the client had given up on.
    ///
    /// The client uses the session if it has none yet. Otherwise it sends a single request to close it, without
    /// retries, because the session would expire anyway.
    pub(super) fn on_late_session(&mut self, server: ServerId, session: SessionId) {
        if self.numbers.has_session() {
            let id = self.next_request_id();
            let request = Request { id, body: RequestBody::Close { session } };
            self.outputs.push(ClientAction::Send(server, request));
        } else {
            self.begin_session(session);
            self.opener.abandon();
        }
    }

    /// Ends the blocked writes with `refusal`. They have no sequence number, so they were never executed.
    fn fail_blocked_writes(&mut self, refusal: &Refusal) {
        while let Some(id) = self.calls.first_awaiting_sequence_number() {
            // A write that stores no value is not told of a quota.
            let stores_values = matches!(
                self.calls.get(id),
                Some(ClientCall { kind: CallKind::Write { payload, .. }, .. }) if payload.stores_values()
            );
            let refusal = match refusal {
                Refusal::ShortOfSpace { .. } if !stores_values => Refusal::NoSpace,
                _ => refusal.clone(),
            };
            self.finish_call(id, CallOutcome::NotDone(refusal));
        }
    }

    /// Ends the call `id`, which has closed its session or found it gone.
    pub(super) fn on_session_closed(&mut self, id: CallId) {
        if let Some(ClientCall { kind: CallKind::Close(Some(session)), .. }) = self.calls.get(id) {
            self.numbers.end_session(*session);
        }
        self.finish_call(id, CallOutcome::Done(ResponseBody::Closed));
    }

    /// Ends the session of a client that is being dropped, and returns the request that closes it, with the server to
    /// send it to. Returns `None` if no session is open or the current server is not connected.
    pub fn take_close_session_request(&mut self) -> Option<(ServerId, Request)> {
        if !self.servers.current_is_up() {
            return None;
        }

        let session = self.numbers.session_id()?;
        self.numbers.end_session(session);
        let request = Request { id: self.next_request, body: RequestBody::Close { session } };
        Some((self.servers.current(), request))
    }

    // ---- Numbering writes ----

    /// Returns the request for a write's next attempt: the write itself, or its cancellation (see
    /// `cancellations.rs`).
    ///
    /// Returns `None` if the call is not a write, or if it is now blocked until a sequence number is free.
    pub(super) fn request_for_write(&mut self, call_id: CallId) -> Option<RequestBody> {
        let call = self.calls.get_mut(call_id)?;
        let is_cancellation_due =
            call.cancellation.as_ref().is_some_and(|cancellation| cancellation.is_due());
        let CallKind::Write { number, payload } = &mut call.kind else { return None };

        // The first attempt assigns the number. If none is free, the write waits.
        if number.is_none() {
            *number = self.numbers.assign_next(call_id);
        }
        let Some(assigned) = *number else {
            self.calls.set_state(call_id, CallState::Blocked);
            return None;
        };

        // Acknowledge the writes that have ended since the number was assigned.
        let id = RequestId { acked_below: self.numbers.acked_below(assigned), ..assigned };

        if is_cancellation_due {
            return Some(RequestBody::Cancel(id));
        }

        Some(match payload.clone() {
            WritePayload::Command(command) => RequestBody::Write(Write { id, command }),
            WritePayload::Transaction(transaction) => RequestBody::Transact(Transact { id, transaction }),
        })
    }

    /// Makes as many blocked writes ready as there are free sequence numbers. Retrying all of them after every response
    /// would overload a busy client.
    pub(super) fn unblock_writes(&mut self) {
        for _ in 0..self.numbers.free_sequence_number_count() {
            let Some(id) = self.calls.first_awaiting_sequence_number() else { return };
            self.calls.set_state(id, CallState::Ready);
        }
    }

    /// Returns the limit to report for a write that is blocked by a full window. Returns `None` if the window is not
    /// full, or is only full because the server is silent.
    pub(super) fn full_window_limit(&self) -> Option<Limit> {
        if !self.numbers.has_session() || self.numbers.free_sequence_number_count() > 0 {
            return None;
        }

        // A parked write, which has ended as unknown, holds the window until its caller resolves or drops it.
        let lowest = self.numbers.lowest_unresolved_call().and_then(|call| self.calls.get(call));
        if lowest.is_some_and(ClientCall::is_parked) {
            return Some(Limit::Unresolved);
        }

        if self.servers.current_responded_recently(self.now) { Some(Limit::Writes) } else { None }
    }

    /// Handles the refusal of a call because its session has expired or belongs to another client.
    ///
    /// A write that cannot have been executed is silently retried in a new session. A write in doubt ends as `Expired`.
    pub(super) fn on_session_expired(&mut self, id: CallId) {
        let Some(call) = self.calls.get_mut(id) else { return };
        match &mut call.kind {
            CallKind::Write { number, .. } => {
                if let Some(number) = number.take() {
                    self.numbers.end_session(number.session);
                }

                if call.is_in_doubt {
                    self.finish_call(id, CallOutcome::Expired);
                } else {
                    call.fallback = None;
                    self.calls.set_state(id, CallState::Ready);
                }
            }
            CallKind::Close(_) => self.on_session_closed(id),
            CallKind::Read { .. } | CallKind::ReadAt { .. } | CallKind::Stale { .. } | CallKind::Other(_) => {
                self.finish_call(id, CallOutcome::NotDone(Refusal::SessionExpired))
            }
        }
    }
}
