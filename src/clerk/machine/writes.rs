//! Writes: each keeps one sequence number over all attempts, and the session's window limits how many are in flight.

use super::calls::{CallKind, CallState, ClientCall, WritePayload};
use super::{CallId, CallOutcome, ClientMachine};
use crate::clerk::error::Limit;
use crate::kv::{RequestId, Transact, Write};
use crate::wire::client::{Refusal, RequestBody};

impl ClientMachine {
    /// The request for a write's next attempt: the write itself, or its cancellation. The first attempt assigns the sequence number.
    /// `None`: the call is no pending write, or it is now blocked until a number is free.
    pub(super) fn request_for_write(&mut self, call_id: CallId) -> Option<RequestBody> {
        let call = self.calls.get_mut(call_id)?;
        let is_cancellation_due = call.cancellation.as_ref().is_some_and(|cancellation| cancellation.is_due);
        let server_has_cancellations = self.servers.supports_0_3(self.servers.current());
        let CallKind::Write { number, change } = &mut call.kind else { return None };
        if number.is_none() {
            *number = self.numbers.assign_next(call_id);
        }
        let Some(assigned) = *number else {
            self.calls.set_state(call_id, CallState::Blocked);
            return None;
        };
        let id = RequestId { acked_below: self.numbers.acked_below(assigned), ..assigned };
        if is_cancellation_due
            && server_has_cancellations
            && let Some(transaction) = change.cancelling_transaction()
        {
            return Some(RequestBody::Transact(Transact { id, transaction }));
        }
        Some(match change.clone() {
            WritePayload::Command(command) => RequestBody::Write(Write { id, command }),
            WritePayload::Transaction(transaction) => RequestBody::Transact(Transact { id, transaction }),
        })
    }

    /// Unblocks only as many writes as there are free numbers. Unblocking all on every response would overload a busy client.
    pub(super) fn unblock_writes(&mut self) {
        for _ in 0..self.numbers.free_sequence_number_count() {
            let Some(id) = self.calls.first_awaiting_sequence_number() else { return };
            self.calls.set_state(id, CallState::Ready);
        }
    }

    /// The limit that a full window is reported as. `None` if the window has room, or is full because the servers are silent.
    pub(super) fn full_window_limit(&self) -> Option<Limit> {
        if !self.numbers.has_session() || self.numbers.free_sequence_number_count() > 0 {
            return None;
        }
        let lowest = self.numbers.lowest_unresolved_call().and_then(|call| self.calls.get(call));
        if lowest.is_some_and(ClientCall::is_parked) {
            return Some(Limit::Unresolved);
        }
        self.servers.current_responded_recently(self.now).then_some(Limit::Writes)
    }

    /// The session has expired, or belongs to another client. A write that cannot have been executed is silently retried in a new
    /// session. A doubtful write ends as `Expired`.
    pub(super) fn on_session_expired(&mut self, id: CallId) {
        let Some(call) = self.calls.get_mut(id) else { return };
        match &mut call.kind {
            CallKind::Write { number, .. } => {
                if let Some(number) = number.take() {
                    self.numbers.end_session(number.session);
                }
                if call.doubtful {
                    self.finish_call(id, CallOutcome::Expired);
                } else {
                    call.fallback = None;
                    self.calls.set_state(id, CallState::Ready);
                }
            }
            CallKind::Close(_) => self.on_session_closed(id),
            CallKind::Read { .. }
            | CallKind::ReadAt { .. }
            | CallKind::Stale { .. }
            | CallKind::NodeInfo(_) => self.finish_call(id, CallOutcome::NotDone(Refusal::SessionExpired)),
        }
    }
}
