//! Handling of responses, and how a call ends that gets none.

use std::net::SocketAddr;
use std::time::Duration;

use super::calls::{Call, CallKind, CallState};
use super::{BUSY_BACKOFF, CallId, CallOutcome, ClientMachine, Output, ServerId};
use crate::wire::client::{Answer, Query, Refusal, Response};
use crate::wire::members::AdminError;

/// The response id that servers use for a request that they cannot decode.
const UNDECODABLE_REQUEST_ID: u64 = 0;

impl ClientMachine {
    /// Handles a response from a server.
    pub fn response(&mut self, now: Duration, server: ServerId, response: Response) {
        self.pass_to(now);
        if let Ok(answer) = &response.body
            && !self.servers.is_refused(server)
        {
            self.note_answer(server, answer);
        }
        if self.servers.is_refused(server) {
            return;
        }
        match response.body {
            Err(Refusal::Busy) => self.servers.heard_busy(self.now, server),
            Ok(_) | Err(_) => self.servers.heard(self.now, server),
        }
        match response.body {
            body if self.probes.get(&server) == Some(&response.id) => self.probed(server, &body),
            Ok(Answer::WrittenBatch(results)) => {
                self.batch_written(server, response.id, results, |index, reply| Answer::Written {
                    index,
                    reply,
                })
            }
            Ok(Answer::TransactedBatch(results)) => {
                self.batch_written(server, response.id, results, |index, result| Answer::Transacted {
                    index,
                    result,
                })
            }
            body => self.single_response(server, response.id, body),
        }
        self.pump();
    }

    pub(super) fn single_response(&mut self, server: ServerId, request: u64, body: Result<Answer, Refusal>) {
        self.split_batch_of_request(request);
        let opened_snapshot = self.holders.opened(request, &body);
        if request == UNDECODABLE_REQUEST_ID {
            self.stop_lesson();
            self.not_understood(server);
        }
        if self.opening.is_some_and(|opening| opening.request == request) {
            self.opening = None;
            self.opened(server, body);
        } else if let Ok(Answer::Opened { session }) = body {
            self.opened_late(server, session);
        } else if let Some(id) = self.requests.remove(&request)
            // A parked call can ignore the response. Resuming it resends its sequence number, for which the reply is still cached.
            && let Some(is_parked) = self.calls.get(id).map(Call::is_parked)
            && (!is_parked || self.is_private)
        {
            match body {
                body if is_parked => self.answered_late(id, request, body),
                Ok(answer) => self.answered(server, id, answer),
                Err(refusal) => self.refused(server, id, request, refusal),
            }
        } else if let Err(refusal @ Refusal::NotLeader { .. }) = body
            && server == self.servers.current()
        {
            // Too late for its call, but follow the redirect: later calls with such short deadlines would all fail here.
            self.redirect(server, &refusal);
        }
        opened_snapshot.into_iter().for_each(|snapshot| self.close_unless_taken(server, snapshot));
    }

    /// The server could not decode a request. That can only be one of those that version 0.1.0 does not support.
    fn not_understood(&mut self, server: ServerId) {
        let is_new = |call: &Call| call.is_new() || matches!(call.kind, CallKind::NodeInfo(_));
        let new = self.calls.iter().filter(|(_, call)| is_new(call) && call.is_sent_to(server));
        for id in new.map(|(id, _)| id).collect::<Vec<_>>() {
            let (Some(call), older) = (self.calls.get_mut(id), AdminError::Older { ids: Vec::new() }) else {
                continue;
            };
            match &call.kind {
                // Any upgraded member can serve the watch.
                CallKind::ReadAt { query: Query::WatchRequest(_), .. } => {
                    call.set_back(CallOutcome::NotDone(Refusal::AdminRequest(older)));
                    self.servers.leave(self.now, server);
                    self.pause_longer(id);
                }
                CallKind::ReadAt { query, .. } => {
                    call.kind = CallKind::Read { query: query.clone(), begun: self.now };
                    self.calls.set_state(id, CallState::Ready);
                }
                CallKind::Write { .. }
                | CallKind::Read { .. }
                | CallKind::Stale { .. }
                | CallKind::Close(_)
                | CallKind::NodeInfo(_) => self.not_supported(id, older),
            }
        }
    }

    /// A member that lacks support has done nothing. A doubtful call is retried: another member may have executed it.
    fn not_supported(&mut self, id: CallId, error: AdminError) {
        let Some(call) = self.calls.get_mut(id) else { return };
        let ending = CallOutcome::NotDone(Refusal::AdminRequest(error));
        call.set_back(ending.clone());
        if call.doubtful { self.pause(id, BUSY_BACKOFF.1) } else { self.finish(id, ending) }
    }

    fn answered(&mut self, server: ServerId, id: CallId, answer: Answer) {
        if let Answer::Members(members) = &answer {
            self.learn(members);
        }
        if answer == Answer::Closed {
            return self.closed(id);
        }
        if let Some(call) = self.calls.get(id) {
            if let Some(ending) = call.voided_by(&answer) {
                sometimes!("a void settled a doubtful write");
                return self.finish(id, ending);
            }
            self.holders.answered(&call.kind, server, &answer);
        }
        let index = answer.index().unwrap_or_default();
        if let Some(Call { kind: CallKind::Stale { seen, .. }, .. }) = self.calls.get(id)
            && index < *seen
        {
            return self.look_for_newer(server, id, answer);
        }
        if answer.index().is_some() {
            self.told_of(id, index);
        }
        self.finish(id, CallOutcome::Done(answer));
    }

    fn refused(&mut self, server: ServerId, id: CallId, request: u64, refusal: Refusal) {
        let Some(call) = self.calls.get_mut(id) else { return };
        call.doubtful |= refusal == Refusal::Lost;
        let was_void = refusal != Refusal::Lost && call.rule_out(request);
        if let Some(ending) = call.refused_throughout() {
            return self.finish(id, ending);
        }
        call.set_back(CallOutcome::NotDone(refusal.clone()));
        let is_doubtful_write = call.doubtful && call.is_numbered_write();
        if matches!(refusal, Refusal::SessionExpired | Refusal::BadRequest { .. })
            && self.ask_for_the_other(id, was_void)
        {
            return;
        }
        let Some(call) = self.calls.get_mut(id) else { return };
        match refusal {
            Refusal::Stopping if self.is_private && !is_doubtful_write => {
                self.finish(id, CallOutcome::NotDone(refusal));
            }
            Refusal::NotLeader { .. } | Refusal::Lost | Refusal::Stopping => {
                match self.redirect(server, &refusal) {
                    Some(pause) => self.pause(id, pause),
                    None => self.calls.set_state(id, CallState::Ready),
                }
            }
            Refusal::Busy | Refusal::SessionTableFull => {
                self.give_up_outrun_number(id);
                self.pause_longer(id);
            }
            Refusal::AdminRequest(_) if was_void => self.refused_in_doubt(server, id, was_void, refusal),
            Refusal::AdminRequest(AdminError::UnderWay { .. }) if call.is_new() => self.pause_longer(id),
            Refusal::AdminRequest(error) if call.is_new() => self.not_supported(id, error),
            Refusal::SessionExpired => self.session_expired(id),
            // Nodes of 0.1.0 report in this way that the session belongs to another client.
            Refusal::BadRequest { .. } if call.is_in_session() && (call.doubtful || !call.renumbered) => {
                call.renumbered = true;
                self.session_expired(id);
            }
            Refusal::NoSpace
            | Refusal::QuotaExceeded { .. }
            | Refusal::AtQuota { .. }
            | Refusal::TooLarge { .. }
            | Refusal::BadRequest { .. }
            | Refusal::AdminRequest(_)
            | Refusal::PermissionDenied { .. }
            | Refusal::NotAllowed => match is_doubtful_write {
                true => self.refused_in_doubt(server, id, was_void, refusal),
                false => self.finish(id, CallOutcome::NotDone(refusal)),
            },
        }
    }

    /// Ends the call now: as unknown if it may have been executed, otherwise with the reason why it was not.
    pub(super) fn give_up(&mut self, id: CallId) {
        let Some(call) = self.calls.get_mut(id) else { return };
        if call.is_write_in_doubt() {
            call.doubtful = true;
            self.calls.set_state(id, CallState::Parked);
            return self.outputs.push(Output::Finish(id, CallOutcome::Unknown));
        }
        if call.is_operator_request() && (call.doubtful || call.is_sent()) {
            let waits_for = "the response to the request, which may have taken effect".into();
            return self
                .finish(id, CallOutcome::NotDone(Refusal::AdminRequest(AdminError::UnderWay { waits_for })));
        }
        let ending = self.without_a_cluster(self.why_not(id));
        self.nobody_has_more(id, &ending);
        self.finish(id, ending);
    }

    fn why_unreached(&self, leader: SocketAddr) -> Option<String> {
        let is_circle = self.servers.is_circle(self.now, leader);
        let failure = self.servers.unreached_at(leader).map(|failure| failure.why.clone());
        failure.or_else(|| is_circle.then(|| "the node that answers there does not lead".into()))
    }

    fn why_not(&self, id: CallId) -> CallOutcome {
        let call = self.calls.get(id);
        let blocked = call.is_some_and(Call::is_blocked);
        if let Some(limit) = self.full_window().filter(|_| blocked) {
            return CallOutcome::Full(limit);
        }
        let open_refusal = self.open_refusal.clone().filter(|_| blocked).map(CallOutcome::NotDone);
        let fallback = open_refusal.or_else(|| call.and_then(|call| call.fallback.clone()));
        if let Some(CallOutcome::NotDone(Refusal::NotLeader { leader: Some((leader, address)) })) = &fallback
            && let Some(why) = self.why_unreached(*address)
        {
            return CallOutcome::LeaderUnreached { leader: leader.0, address: *address, why };
        }
        fallback.unwrap_or_else(|| match self.servers.unreached() {
            Some(failure) => CallOutcome::Unreached(failure.why.clone()),
            None => CallOutcome::NoAnswer,
        })
    }
}
