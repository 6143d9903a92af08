//! Ends the calls of a client that is being closed.

use std::time::Duration;

use super::calls::ClientCall;
use super::{CallId, CallOutcome, ClientMachine};
use crate::wire::client::Refusal;

impl ClientMachine {
    /// Ends every call that has certainly had no effect. The writes that may have been executed go on.
    pub fn end_calls_without_effect(&mut self, now: Duration) {
        self.begin_input(now);
        let harmless = self.calls.iter().filter(|(_, call)| !may_have_been_executed(call));
        for id in harmless.map(|(id, _)| id).collect::<Vec<CallId>>() {
            self.finish_call(id, CallOutcome::NotDone(Refusal::Stopping));
        }
    }

    /// Whether a caller waits for a write that may have been executed.
    pub fn has_writes_in_flight(&self) -> bool {
        self.batches.writes_in_flight() > 0
            || self.calls.iter().any(|(_, call)| may_have_been_executed(call) && !call.is_parked())
    }
}

fn may_have_been_executed(call: &ClientCall) -> bool {
    call.is_parked() || call.is_write_in_doubt()
}
