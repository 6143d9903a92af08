//! The special rules for the client of a *private map*, a map without a network that the application opens directly.
//!
//! The client's only server is a node in the same process, which loses no request and answers each one. Silence
//! therefore means a slow disk or a paused process, not a failure. The client never resends a request because of
//! silence, and a call without a deadline has no timer at all.
//!
//! A write with a deadline can still end with an unknown outcome. It is then *parked*: it keeps its sequence number so
//! that the caller can resume it. The node's response is sure to arrive later, and this module stores it for that
//! caller.
//!
//! Several processes may share a private map. The client is then a *guest* (`is_guest`) while another process runs the
//! node, and that process can be replaced (see `guest.rs`).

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

    /// Handles `body`, the late response to the request with the id `request`, which was sent for the parked write
    /// `id`.
    ///
    /// Sequence numbers may run only a limited distance ahead of the oldest write without an outcome. A parked write
    /// that is never resumed would thus block later writes for ever, so its number is freed as soon as that is safe.
    ///
    /// A write may have been sent several times, and each request is an *attempt*:
    ///
    /// | response                                  | stored outcome                    | sequence number |
    /// |-------------------------------------------|-----------------------------------|-----------------|
    /// | a result                                  | that result                       | freed           |
    /// | `Lost`: the attempt may still be executed | none                              | kept            |
    /// | a refusal, while another attempt is open  | none                              | kept            |
    /// | a refusal of the last open attempt        | the refusal, if being cancelled   | freed           |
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
                // The client may have sent a *cancellation*: a no-op transaction that takes the number of a refused
                // write, so that no earlier attempt can be executed. If this response shows that the cancellation has
                // succeeded, the outcome is the write's original refusal.
                let outcome = call.outcome_if_write_cancelled(&answer).unwrap_or(CallOutcome::Done(answer));
                call.outcome = Some(Box::new(outcome));
            }
            // The request has reached the log, and the write may still be executed, so it keeps its number.
            Err(Refusal::Lost) => return,
            Err(_) => {
                // This attempt was refused. `is_in_doubt` stays set if another attempt may still be executed, and the
                // write then keeps its number.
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

    /// Adapts the outcome of a call that ends without a result, such as at its deadline. The refusals below describe a
    /// cluster, and would mislead the user of a private map, whose node is merely slow. They become `NoAnswer`:
    ///
    /// - `NotLeader`: the node has not begun to serve.
    /// - `Lost`: the node cannot tell yet whether the request will be committed.
    /// - `AdminRequest`: the node does not support the request yet. A final refusal of this kind ends its call at once,
    ///   and does not get here.
    /// - `Stopping`, for a guest: another process is about to take over the map.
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
