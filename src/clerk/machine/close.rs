//! The state machine's part in closing a client.
//!
//! A closing client refuses new calls, and at once ends the calls that cannot have changed the map. A write that a
//! server may have executed goes on, so that its caller can still learn its outcome. The client waits for such writes
//! before it closes its connections. An admin request that was sent ends at once too, but as unfinished, because it may
//! take effect.

use std::time::Duration;

use super::calls::ClientCall;
use super::{CallOutcome, ClientMachine};
use crate::wire::client::Refusal;

impl ClientMachine {
    /// Ends every call except the writes that may have been executed.
    pub fn end_calls_without_effect(&mut self, now: Duration) {
        self.begin_input(now);

        for id in self.calls.ids_where(|call| !may_have_been_executed(call)) {
            if self.calls.get(id).is_some_and(ClientCall::is_operator_request_in_doubt) {
                self.end_without_response(id);
            } else {
                self.finish_call(id, CallOutcome::NotDone(Refusal::Stopping));
            }
        }
    }

    /// Returns whether a caller still waits for a write that may have been executed. Batched writes always count.
    pub fn has_writes_in_flight(&self) -> bool {
        self.batches.writes_in_flight() > 0
            || self.calls.iter().any(|(_, call)| may_have_been_executed(call) && !call.is_parked())
    }
}

/// Returns whether `call` is a write that a server may have executed. That includes a *parked* write, whose caller has
/// already been told that its outcome is unknown.
fn may_have_been_executed(call: &ClientCall) -> bool {
    call.is_parked() || call.is_write_in_doubt()
}
