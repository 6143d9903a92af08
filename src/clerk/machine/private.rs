//! The client of a private map. Its only server is in this process, loses no request and answers each one, so silence means a
//! slow disk or a paused process. Nothing is sent twice, and a call without a deadline has no timer.

use std::time::Duration;

use super::calls::CallKind;
use super::servers::SERVER_SILENCE_TIMEOUT;
use super::{CallId, CallOutcome, ClientMachine, NO_DEADLINE};
use crate::wire::client::{Refusal, ResponseBody};

impl ClientMachine {
    /// Makes this the client of a private map. Call it before any other input.
    pub fn make_private(&mut self) {
        self.is_private = true;
    }

    /// When a request that is sent `at` this time is first checked for silence.
    pub(super) fn first_silence_check_at(&self, at: Duration) -> Duration {
        if self.is_private { NO_DEADLINE } else { at + SERVER_SILENCE_TIMEOUT }
    }

    /// Whether a call with this deadline needs no timer at all.
    pub(super) fn needs_no_timer(&self, deadline: Duration) -> bool {
        self.is_private && deadline == NO_DEADLINE
    }

    /// Takes the response to a write that has ended as unknown, and frees its sequence number. Otherwise a `Pending` that is held
    /// would block the window, and with it the writes that have no deadline, for ever.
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
                call.outcome = Some(Box::new(
                    call.outcome_if_write_cancelled(&answer).unwrap_or(CallOutcome::Done(answer)),
                ))
            }
            Err(Refusal::Lost) => return,
            Err(_) => {
                call.mark_attempt_never_executed(request);
                if call.doubtful {
                    return;
                }
                // Without an outcome, the write starts anew when it is resumed.
                call.outcome = call.outcome_if_all_refused().map(Box::new);
            }
        }
        if let CallKind::Write { number, .. } = &mut call.kind
            && let Some(number) = number.take()
        {
            self.numbers.mark_resolved(number);
        }
        if let Some(index) = index {
            self.record_response_index(index);
        }
    }

    /// Removes a write that has ended as unknown, if its outcome has become known since.
    pub fn take_parked_outcome(&mut self, id: CallId) -> Option<CallOutcome> {
        let outcome = self.calls.get_mut(id)?.outcome.take()?;
        self.remove_call(id);
        Some(*outcome)
    }

    /// What a call of a private map ends with at its deadline. A node that has not begun to serve is merely slow.
    pub(super) fn outcome_for_private_map(&self, ending: CallOutcome) -> CallOutcome {
        match ending {
            CallOutcome::NotDone(Refusal::NotLeader { .. } | Refusal::Lost | Refusal::AdminRequest(_))
                if self.is_private =>
            {
                CallOutcome::NoAnswer
            }
            CallOutcome::NotDone(Refusal::Stopping) if self.is_guest() => CallOutcome::NoAnswer,
            ending => ending,
        }
    }
}
