//! Gives writes their sequence numbers, and builds their requests.
//!
//! A write gets a sequence number in the client's session at its first attempt, and keeps it for all retries, so that
//! the map executes the write only once. Numbers are limited to a *window* that starts at the oldest write without an
//! outcome. While the window is full or no session is open, new writes are *blocked*.
//!
//! A write is *in doubt* if an earlier attempt may have been executed. Such a write can never move to another number or
//! session, because it might then be executed twice.

use super::calls::{CallKind, CallState, ClientCall, WritePayload};
use super::{CallId, CallOutcome, ClientMachine};
use crate::clerk::error::Limit;
use crate::kv::{RequestId, Transact, Write};
use crate::wire::client::{Refusal, RequestBody};

impl ClientMachine {
    /// Returns the request for a write's next attempt: the write itself, or the transaction that cancels it (see
    /// `cancellations.rs`).
    ///
    /// Returns `None` if the call is not a write, or if it is now blocked until a sequence number is free.
    pub(super) fn request_for_write(&mut self, call_id: CallId) -> Option<RequestBody> {
        let call = self.calls.get_mut(call_id)?;
        let is_cancellation_due =
            call.cancellation.as_ref().is_some_and(|cancellation| cancellation.is_due());
        let server_has_cancellations = self.servers.supports_0_3(self.servers.current());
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

        if is_cancellation_due
            && server_has_cancellations
            && let Some(transaction) = payload.cancelling_transaction()
        {
            return Some(RequestBody::Transact(Transact { id, transaction }));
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
