//! Decides what the client does with each response of a server.
//!
//! A *call* is one operation of the application, and each request that is sent for it is an *attempt*. A response is
//! matched to its call by its request id. A success ends the call. A refusal either ends the call or leads to another
//! attempt.
//!
//! # States of a call
//!
//! | state     | the call waits for           | a response leads here if                            |
//! |-----------|------------------------------|-----------------------------------------------------|
//! | `Sent`    | the response to an attempt   | (sending an attempt leads here)                     |
//! | `Ready`   | nothing, and is sent next    | it names the leader, or says the session expired    |
//! | `Pausing` | a timer, and is then `Ready` | the server is busy, or knows no leader              |
//! | `Parked`  | the application to resume it | a write must be reported with an unknown outcome    |
//!
//! `finish_call` ends a call with an outcome. `pause_call` pauses it for a given time, and `back_off` for a time that
//! doubles with each use. A call also keeps its latest refusal as its *fallback*, the error to report if its deadline
//! passes.
//!
//! # Writes in doubt
//!
//! Each write has a sequence number, which the cluster executes at most once. A write is *in doubt* while an earlier
//! attempt may have been executed. For example:
//!
//! 1. The first attempt of a put times out. The put is now in doubt.
//! 2. The leader refuses the second attempt, because the map is at its quota. The client cannot report that refusal
//!    yet, because the first attempt may still take effect.
//! 3. The client sends a *cancellation* with the put's sequence number.
//! 4. If the cluster executes the cancellation, it can never execute the put, and the client reports the refusal. If
//!    the put came first, the cancellation is answered with the put's result.
//!
//! `cancellations.rs` has the helpers for these steps.
//!
//! # Other terms
//!
//! - The *current server* is the server that the client takes to be the leader.
//! - The client of a [private map](crate::Node::open) has only one server.

use std::time::Duration;

use super::calls::{CallKind, CallState, ClientCall};
use super::cancellations::AttemptKind;
use super::history::reached_index;
use super::{CallId, CallOutcome, ClientMachine, ServerId};
use crate::wire::client::{Refusal, Response, ResponseBody};
use crate::wire::members::AdminError;

impl ClientMachine {
    /// Handles a response from a server.
    pub fn on_response(&mut self, now: Duration, server: ServerId, response: Response) {
        self.begin_input(now);

        // Ignore a *foreign* server, which belongs to another cluster or has another history.
        if self.servers.is_foreign(server) || self.history_loss().is_some() {
            return;
        }
        if !self.check_leadership(server, &response) {
            return;
        }
        if let Ok(answer) = &response.body {
            self.cluster.record_response(answer);
        }

        // Keep track of which servers respond, and which are overloaded.
        match response.body {
            Err(Refusal::Busy) => self.servers.record_busy_response(self.now, server),
            Ok(_) | Err(_) => self.servers.record_response(self.now, server),
        }

        // A `NotServing` refusal explains why the node does not serve. `note_obstacle` stores that explanation, the
        // *obstacle*, for the error messages of calls that later time out. It returns the refusal as a plain
        // `NotLeader`, and any other refusal unchanged.
        self.forget_old_obstacle();
        let body = response.body.map_err(|refusal| self.note_obstacle(refusal));

        match body {
            // A *probe* asks a server whether it has become the leader, and belongs to no call.
            body if self.probes.get(&server) == Some(&response.id) => self.on_probe_response(server, &body),
            // One response to a batch has the results of several writes.
            Ok(ResponseBody::WrittenBatch(results)) => {
                self.on_batch_response(server, response.id, results, |index, reply| ResponseBody::Written {
                    index,
                    reply,
                })
            }
            Ok(ResponseBody::TransactedBatch(results)) => {
                self.on_batch_response(server, response.id, results, |index, result| {
                    ResponseBody::Transacted { index, result }
                })
            }
            body => self.on_single_response(server, response.id, body),
        }

        self.send_ready_calls();
    }

    /// Handles the response to one request, which may belong to a call or to the opening of a session.
    pub(super) fn on_single_response(
        &mut self,
        server: ServerId,
        request: u64,
        body: Result<ResponseBody, Refusal>,
    ) {
        // If the request was sent in a batch, its writes are tracked one by one from here on.
        self.split_batch_of_request(request);

        // If the response has opened a read snapshot (a fixed past state that the server holds), remember its id for
        // the last step.
        let opened_snapshot = self.snapshot_holders.take_opened_snapshot(request, &body);

        let opens_session = self.opener.take_request(request);
        if opens_session {
            self.on_session_open_response(server, body);
        } else if let Ok(ResponseBody::Opened { session }) = body {
            // The client had given up on the request that opened this session.
            self.on_late_session(server, session);
        } else {
            self.on_call_response(server, request, body);
        }

        // A read snapshot whose caller no longer waits for it must be closed again.
        if let Some(snapshot) = opened_snapshot {
            self.close_unclaimed_snapshot(server, snapshot);
        }
    }

    /// Handles the response to an attempt of a call. The call may have ended already.
    #[inline]
    fn on_call_response(&mut self, server: ServerId, request: u64, body: Result<ResponseBody, Refusal>) {
        let Some(id) = self.requests.remove(&request) else { return self.on_late_response(server, &body) };
        let Some(call) = self.calls.get(id) else { return self.on_late_response(server, &body) };

        // The caller of a parked write has already been told that its outcome is unknown. In a cluster the response can
        // be ignored: if the caller resumes the write, the server repeats its cached reply. On a private map the response
        // is stored for the caller, which frees the write's sequence number.
        if call.is_parked() {
            if self.is_private {
                self.on_parked_response(id, request, body);
            } else {
                self.on_late_response(server, &body);
            }
            return;
        }

        match body {
            Ok(answer) => self.on_success(server, id, request, answer),
            Err(refusal) => self.on_refusal(server, id, request, refusal),
        }
    }

    /// Handles a response that is too late for its call. A redirect is followed anyway, or later calls with equally short
    /// deadlines would all fail at this server.
    fn on_late_response(&mut self, server: ServerId, body: &Result<ResponseBody, Refusal>) {
        if let Err(refusal @ Refusal::NotLeader { .. }) = body
            && server == self.servers.current()
        {
            self.follow_redirect(server, refusal);
        }
    }

    /// Handles a successful response to the attempt `request` of the call `id`.
    fn on_success(&mut self, server: ServerId, id: CallId, request: u64, answer: ResponseBody) {
        let reached = reached_index(&answer);
        if reached.is_some_and(|index| !self.check_floor(id, index)) {
            return;
        }

        if let ResponseBody::Members(members) = &answer
            && let Some(addresses) = self.member_refresh.record_list(members)
        {
            self.servers.set_members(&addresses);
        }
        if answer == ResponseBody::Closed {
            return self.on_session_closed(id);
        }

        if let Some(call) = self.calls.get(id) {
            // If a cancellation was executed, the call ends with the refusal that led to the cancellation.
            if let Some(outcome) = call.outcome_if_write_cancelled(&answer) {
                sometimes!("a cancellation settled a write in doubt");
                return self.finish_call(id, outcome);
            }
            // Another client of this session, such as a clone of the process, has cancelled the number.
            if matches!(answer, ResponseBody::Cancelled { .. }) {
                return self.on_refusal(server, id, request, Refusal::SessionExpired);
            }
            if call.kind_of_attempt(request) == AttemptKind::Cancellation {
                return self.on_cancellation_too_late(id, request);
            }
            // Track which server holds each read snapshot, so that its reads go to that server.
            self.snapshot_holders.record_response(&call.kind, server, &answer);
        }

        // A stale read may be served by any member. If that member's state is older than `seen`, the highest log index
        // that this client had seen, try another member.
        let index = answer.index().unwrap_or_default();
        if let Some(ClientCall { kind: CallKind::Stale { seen, .. }, .. }) = self.calls.get(id)
            && index < *seen
        {
            return self.retry_stale_read_elsewhere(server, id, answer);
        }

        if reached.is_some() {
            self.freshness.record_result(id, self.calls.get(id).map(|call| &call.kind), index);
        }
        self.finish_call(id, CallOutcome::Done(answer));
    }

    /// Handles the refusal of the attempt `request` of the call `id`: ends the call or schedules its next attempt.
    fn on_refusal(&mut self, server: ServerId, id: CallId, request: u64, refusal: Refusal) {
        let Some(call) = self.calls.get_mut(id) else { return };

        // `Lost` is the only refusal after which the attempt may still be executed. Any other refusal removes the
        // attempt from the call, which may end the doubt.
        let refused = if refusal == Refusal::Lost {
            call.is_in_doubt = true;
            AttemptKind::Original
        } else {
            call.mark_attempt_never_executed(request)
        };

        // A write that is being cancelled needs no cancellation any more once all its own attempts are refused.
        if let Some(outcome) = call.outcome_if_all_refused() {
            return self.finish_call(id, outcome);
        }

        call.set_fallback(CallOutcome::NotDone(refusal.clone()));

        self.retry_or_finish(server, id, refused, refusal);
    }

    /// Decides from the kind of `refusal` whether the call `id` ends or is tried again. `refused` tells whether the
    /// refused attempt was a cancellation of the call's write.
    ///
    /// The first arm that matches decides. The arms with a guard are special cases, and a refusal that fails their
    /// guards goes on to a general arm below.
    fn retry_or_finish(&mut self, server: ServerId, id: CallId, refused: AttemptKind, refusal: Refusal) {
        // This is true in the process that runs the node of a private map, where no other server can take over.
        let is_last_server = self.ends_with_its_server();
        let Some(call) = self.calls.get_mut(id) else { return };
        let is_write_in_doubt = call.is_in_doubt && call.is_numbered_write();

        match refusal {
            // The node of a private map is stopping, and no other server will follow it.
            Refusal::Stopping if is_last_server && !is_write_in_doubt => {
                self.finish_call(id, CallOutcome::NotDone(refusal));
            }

            // Try the leader that the refusal names, or else the next server.
            // Another server may be able to help.
            Refusal::NotLeader { .. }
            | Refusal::NotServing { .. }
            | Refusal::Leaderless { .. }
            | Refusal::Lost
            | Refusal::Stopping => match self.follow_redirect(server, &refusal) {
                Some(pause) => self.pause_call(id, pause),
                None => self.calls.set_state(id, CallState::Ready),
            },

            // The server is at a temporary limit. While the write waits, its sequence number must not hold up later
            // writes.
            Refusal::Busy | Refusal::SessionTableFull => {
                self.release_sequence_if_blocking(id);
                self.back_off(id);
            }
            // The leader still waits for the voters of a migrated log. For any other request the refusal is a report of
            // progress, which the caller handles.
            Refusal::AdminRequest(AdminError::UnderWay { .. })
                if !matches!(call.kind, CallKind::Other(_)) =>
            {
                self.back_off(id)
            }

            // Retry in a new session. A write in doubt ends instead, because a new session could execute it twice.
            Refusal::SessionExpired => self.on_session_expired(id),
            // The node has no free file descriptor, and would not apply a cancellation either. Park the write, and
            // report its outcome as unknown.
            Refusal::NoDescriptors if is_write_in_doubt => self.end_without_response(id),
            // Waiting would not help, so end the call. A write in doubt must be cancelled first.
            Refusal::NoSpace
            | Refusal::NoDescriptors
            | Refusal::Unsupported { .. }
            | Refusal::Damaged { .. }
            | Refusal::AtQuota { .. }
            | Refusal::ShortOfSpace { .. }
            | Refusal::TooLarge { .. }
            | Refusal::BadRequest { .. }
            | Refusal::AdminRequest(_)
            | Refusal::PermissionDenied { .. }
            | Refusal::NotAllowed => {
                if is_write_in_doubt {
                    self.on_refusal_in_doubt(id, refused, refusal);
                } else {
                    self.finish_call(id, CallOutcome::NotDone(refusal));
                }
            }
        }
    }
}
