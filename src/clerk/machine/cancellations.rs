//! Cancellations, which settle a write that the leader refuses while it is *in doubt*: an earlier attempt of it got no
//! response.
//!
//! Suppose that a write's first attempt times out, and its retry is refused because the map has reached its quota. The
//! client cannot report that refusal yet, because the first attempt may have been executed, or may be executed later.
//! So the client lets the log decide. It sends a *cancellation* with the write's sequence number (see
//! `kv/cancellation.rs`). The map executes each sequence number once, so whichever of the two comes first rules out the other.
//!
//! | response to the cancellation | meaning                                  | next step                              |
//! |------------------------------|------------------------------------------|----------------------------------------|
//! | `Cancelled`                  | the write will never be executed         | the call ends with the write's refusal |
//! | a result                     | a write with that number was executed    | the write is resent, to get its result |
//! | refused as the write was     | none: the disk is too full even for that | the two are resent alternately         |
//!
//! `responses.rs` reports refusals to this file, which schedules the next attempt of the *call*, the application's
//! operation. [`state`] remembers whether that attempt is the write or its cancellation.
//!
//! # Attempts
//!
//! Each request that is sent for a call is an *attempt*, and so is a cancellation. `ClientCall::attempts` has the request
//! ids of all attempts that were not definitely refused. For example:
//!
//! | event                                          | attempts | the write is |
//! |------------------------------------------------|----------|--------------|
//! | request 1, the write, times out                | 1        | in doubt     |
//! | request 2, the write, is refused for the quota | 1        | in doubt     |
//! | request 3, the cancellation, is sent           | 1, 3     | in doubt     |
//! | request 3 is executed                          |          | not executed |
//!
//! The write is also settled if a late refusal of request 1 arrives, because no attempt of the write itself is left.

mod state;

pub(super) use self::state::{AttemptKind, Cancellation};
use super::calls::{CallKind, CallState, ClientCall, WritePayload};
use super::{BUSY_BACKOFF_MAX, CallId, CallOutcome, ClientMachine};
use crate::wire::client::{Refusal, RequestBody, ResponseBody};

impl ClientMachine {
    /// Handles a lasting refusal, such as for the quota, of the call `id`, which is a write in doubt. `refused` tells
    /// whether the server refused the write or its cancellation.
    pub(super) fn on_refusal_in_doubt(&mut self, id: CallId, refused: AttemptKind, refusal: Refusal) {
        let Some(call) = self.calls.get_mut(id) else { return };
        match &mut call.cancellation {
            None => self.begin_cancellation(id, refusal),
            Some(cancellation) => {
                cancellation.on_lasting_refusal(refused);
                // The refusal is unlikely to be lifted soon, so take the longest pause.
                self.pause_call(id, BUSY_BACKOFF_MAX);
            }
        }
    }

    /// Resends the write of the call `id`, whose cancellation `request` has found the sequence number used. A clone of this
    /// process may have used it, and the server can tell that only from the write itself.
    pub(super) fn on_cancellation_too_late(&mut self, id: CallId, request: u64) {
        let Some(call) = self.calls.get_mut(id) else { return };
        call.mark_attempt_never_executed(request);
        if let Some(cancellation) = &mut call.cancellation {
            cancellation.send_write_next();
        }
        self.calls.set_state(id, CallState::Ready);
    }

    /// Begins to cancel the write of the call `id` after its `refusal`, if a cancellation is needed.
    fn begin_cancellation(&mut self, id: CallId, refusal: Refusal) {
        let Some(call) = self.calls.get_mut(id) else { return };

        // A transaction that writes nothing has no effect even if an earlier attempt is executed.
        if let CallKind::Write { payload: WritePayload::Transaction(transaction), .. } = &call.kind
            && transaction.parts().1.is_empty()
        {
            return self.finish_call(id, CallOutcome::NotDone(refusal));
        }

        // `sometimes!` only records, for the simulator's coverage check, that this line was reached.
        sometimes!("a cancellation was sent for a write in doubt");
        call.cancellation = Some(Box::new(Cancellation::new(refusal)));
        self.calls.set_state(id, CallState::Ready);
    }
}

impl ClientCall {
    /// Records that `body` was sent as an attempt of this call, with the id `request`.
    pub(super) fn record_attempt(&mut self, request: u64, body: &RequestBody) {
        self.attempts.push(request);

        if let Some(cancellation) = &mut self.cancellation
            && let RequestBody::Cancel(_) = body
        {
            cancellation.on_sent(request);
        }
    }

    /// Records that the attempt `request` will never be executed, and returns what kind of attempt it was.
    pub(super) fn mark_attempt_never_executed(&mut self, request: u64) -> AttemptKind {
        let kind = self.kind_of_attempt(request);

        self.attempts.retain(|attempt| *attempt != request);
        if let Some(cancellation) = &mut self.cancellation {
            cancellation.forget_request(request);
        }

        // A write stays in doubt only while an attempt of the write itself may still be executed.
        if self.is_numbered_write() && !self.has_original_attempt() {
            self.is_in_doubt = false;
        }

        kind
    }

    /// Returns whether an attempt other than a cancellation may be executed.
    fn has_original_attempt(&self) -> bool {
        self.attempts.iter().any(|attempt| self.kind_of_attempt(*attempt) == AttemptKind::Original)
    }

    /// Returns the kind of the attempt with the id `request`.
    pub(super) fn kind_of_attempt(&self, request: u64) -> AttemptKind {
        match &self.cancellation {
            Some(cancellation) if cancellation.has_request(request) => AttemptKind::Cancellation,
            Some(_) | None => AttemptKind::Original,
        }
    }

    /// Returns the write's refusal as the call's outcome, if `answer` shows that a cancellation was executed.
    pub(super) fn outcome_if_write_cancelled(&self, answer: &ResponseBody) -> Option<CallOutcome> {
        let cancellation = self.cancellation.as_ref()?;
        matches!(answer, ResponseBody::Cancelled { .. }).then(|| cancellation.outcome())
    }

    /// Returns the write's refusal as the call's outcome, if every attempt of the write itself has been refused and the
    /// cancellation is therefore no longer needed.
    pub(super) fn outcome_if_all_refused(&self) -> Option<CallOutcome> {
        let cancellation = self.cancellation.as_ref()?;
        if self.is_in_doubt { None } else { Some(cancellation.outcome()) }
    }
}
