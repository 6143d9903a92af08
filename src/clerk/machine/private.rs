//! The special rules for the client of a *private map*, a map without a network that the application opens directly.
//!
//! The client's only server is a node in the same process, which loses no request and answers each one. Silence
//! therefore means a slow disk or a paused process, not a failure. The client never resends a request because of
//! silence, and a call without a deadline has no timer at all.
//!
//! A write with a deadline can still end with an unknown outcome. It is then *parked*: it keeps its sequence number so
//! that the caller can resume it. The node's response is sure to arrive later, and this module stores it for that
//! caller.

use std::time::Duration;

use super::servers::SERVER_SILENCE_TIMEOUT;
use super::{CallId, CallOutcome, ClientMachine, NO_DEADLINE};
use crate::wire::client::{Refusal, ResponseBody};

impl ClientMachine {
    /// Makes this the client of a private map. Call this before any other input.
    pub fn make_private(&mut self) {
        self.is_private = true;
    }

    /// Returns the time of the first check for silence, for a request that is sent at time `at`. A private map is never
    /// checked.
    pub(super) fn first_silence_check_at(&self, at: Duration) -> Duration {
        if self.is_private { NO_DEADLINE } else { at + SERVER_SILENCE_TIMEOUT }
    }

    /// Returns whether a call with this deadline needs a timer, for its deadline or to check for silence.
    pub(super) fn needs_timer(&self, deadline: Duration) -> bool {
        !self.is_private || deadline != NO_DEADLINE
    }

    /// Stores the late response to a parked write, and frees the write's sequence number.
    ///
    /// New sequence numbers must stay within a window that starts at the oldest write without an outcome. If the write
    /// kept its number, a caller that never resumes it would block the writes without a deadline for ever.
    pub(super) fn on_parked_response(
        &mut self,
        id: CallId,
        request: u64,
        body: Result<ResponseBody, Refusal>,
    ) {
        let Some(call) = self.calls.get_mut(id) else { return };
        let index = body.as_ref().ok().and_then(ResponseBody::index);

        match body {
            Ok(answer) => {
                // The response may be to a *cancellation*, a request that takes the write's sequence number to rule the
                // write out.
                let outcome = call.outcome_if_write_cancelled(&answer).unwrap_or(CallOutcome::Done(answer));
                call.outcome = Some(Box::new(outcome));
            }
            // The request has reached the log, and the write may still be executed.
            Err(Refusal::Lost) => return,
            Err(_) => {
                // This attempt was refused, but an earlier attempt may still be executed.
                call.mark_attempt_never_executed(request);
                if call.is_in_doubt {
                    return;
                }

                // No attempt was executed. A write that was being cancelled ends with its refusal. Any other write gets
                // no outcome, and starts afresh when it is resumed.
                call.outcome = call.outcome_if_all_refused().map(Box::new);
            }
        }

        // No attempt is open any more, so later writes need not wait for this one.
        if let Some(number) = call.take_sequence_number() {
            self.numbers.mark_resolved(number);
        }
        if let Some(index) = index {
            self.record_response_index(index);
        }
    }

    /// Removes a parked write and returns its outcome, if the outcome has become known since the write ended.
    pub fn take_parked_outcome(&mut self, id: CallId) -> Option<CallOutcome> {
        let outcome = self.calls.get_mut(id)?.outcome.take()?;
        self.remove_call(id);
        Some(*outcome)
    }

    /// Adapts the outcome of a call that ends without a result. A private map that has not begun to serve, or that
    /// another process is about to take over, is merely slow, so such a refusal is reported as `NoAnswer`.
    pub(super) fn outcome_for_private_map(&self, outcome: CallOutcome) -> CallOutcome {
        match outcome {
            CallOutcome::NotDone(Refusal::NotLeader { .. } | Refusal::Lost | Refusal::AdminRequest(_))
                if self.is_private =>
            {
                CallOutcome::NoAnswer
            }
            CallOutcome::NotDone(Refusal::Stopping) if self.is_guest() => CallOutcome::NoAnswer,
            outcome => outcome,
        }
    }
}
