//! Cancellations, which settle a write that the leader refuses while it is *in doubt*: an earlier attempt of it got no
//! response.
//!
//! Suppose that a write's first attempt times out, and its retry is refused because the map has reached its quota. The
//! client cannot report that refusal yet, because the first attempt may have been executed, or may be executed later.
//! So the client lets the log decide. It sends a *cancellation*: a transaction with the write's sequence number, whose
//! only condition is never met (see `kv/cancellation.rs`). The map executes each sequence number once, so whichever of
//! the two comes first rules out the other.
//!
//! | response to the cancellation | meaning                                    | next step                              |
//! |------------------------------|--------------------------------------------|----------------------------------------|
//! | its condition is unmet       | the write will never be executed           | the call ends with the write's refusal |
//! | its sequence number is taken | the write was executed                     | the write is resent, to get its result |
//! | refused as the write was     | none: the disk is too full even for that   | the two are resent alternately         |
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
use crate::kv::{Transacted, Transaction};
use crate::wire::client::{Refusal, RequestBody, ResponseBody};

impl WritePayload {
    /// Returns the cancellation for this write, or `None` for a transaction that writes nothing and so needs none.
    pub(super) fn cancelling_transaction(&self) -> Option<Transaction> {
        match self {
            Self::Command(command) => Some(Transaction::cancellation_of(command.key())),
            Self::Transaction(transaction) => {
                transaction.first_written_key().map(Transaction::cancellation_of)
            }
        }
    }
}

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

    /// Begins to cancel the write of the call `id` after its `refusal`, if a cancellation is needed.
    fn begin_cancellation(&mut self, id: CallId, refusal: Refusal) {
        let Some(call) = self.calls.get_mut(id) else { return };

        // A transaction that writes nothing has no effect even if an earlier attempt is executed.
        if let CallKind::Write { payload, .. } = &call.kind
            && payload.cancelling_transaction().is_none()
        {
            return self.finish_call(id, CallOutcome::NotDone(refusal));
        }

        // `sometimes!` only records, for the simulator's coverage check, that this line was reached.
        sometimes!("a cancellation was sent for a write in doubt");
        call.cancellation = Some(Box::new(Cancellation::new(refusal)));
        self.calls.set_state(id, CallState::Ready);
    }

    /// Returns whether a report that the client's session is gone may have another cause, for the call `id`.
    ///
    /// A server sends the same report if a different request has taken the sequence number. So a refused cancellation
    /// may mean that the write was executed, and a refused write that a cancellation was. Only if both are refused in
    /// turn is the session really gone.
    pub(super) fn may_other_attempt_hold_number(&self, id: CallId, refused: AttemptKind) -> bool {
        let Some(call) = self.calls.get(id) else { return false };
        let Some(cancellation) = &call.cancellation else { return false };

        match refused {
            AttemptKind::Cancellation => true,
            AttemptKind::Original => cancellation.may_hold_number(),
        }
    }

    /// Sends the write if its cancellation was `refused`, and the reverse. If the other attempt holds the sequence
    /// number, the server repeats its cached reply.
    pub(super) fn retry_with_other_attempt(&mut self, id: CallId, refused: AttemptKind) {
        let Some(call) = self.calls.get_mut(id) else { return };
        let Some(cancellation) = &mut call.cancellation else { return };

        cancellation.on_number_refused(refused);
        self.calls.set_state(id, CallState::Ready);
    }
}

impl ClientCall {
    /// Records that `body` was sent as an attempt of this call, with the id `request`.
    pub(super) fn record_attempt(&mut self, request: u64, body: &RequestBody) {
        self.attempts.push(request);

        if let Some(cancellation) = &mut self.cancellation
            && let RequestBody::Transact(transact) = body
            && transact.transaction.cancels_in_doubt_write()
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
    fn kind_of_attempt(&self, request: u64) -> AttemptKind {
        match &self.cancellation {
            Some(cancellation) if cancellation.has_request(request) => AttemptKind::Cancellation,
            Some(_) | None => AttemptKind::Original,
        }
    }

    /// Returns the write's refusal as the call's outcome, if `answer` shows that a cancellation was executed. An
    /// executed cancellation always reports that its only condition, number 0, was unmet.
    ///
    /// The check ignores which attempt `answer` responds to, for two reasons:
    ///
    /// - An attempt of the write may get the cancellation's reply. A server that has loaded its cached replies from a
    ///   snapshot cannot tell two transactions with the same sequence number apart.
    /// - The reply may be the write's own, if the write is a transaction whose first condition was unmet. The write
    ///   then had no effect either, so reporting a refusal is still correct.
    pub(super) fn outcome_if_write_cancelled(&self, answer: &ResponseBody) -> Option<CallOutcome> {
        let cancellation = self.cancellation.as_ref()?;
        let is_unmet = matches!(
            answer,
            ResponseBody::Transacted { result: Ok(Transacted::Unmet { condition: 0, .. }), .. }
        );
        if cancellation.has_requests() && is_unmet { Some(cancellation.outcome()) } else { None }
    }

    /// Returns the write's refusal as the call's outcome, if every attempt of the write itself has been refused and the
    /// cancellation is therefore no longer needed.
    pub(super) fn outcome_if_all_refused(&self) -> Option<CallOutcome> {
        let cancellation = self.cancellation.as_ref()?;
        if self.is_in_doubt { None } else { Some(cancellation.outcome()) }
    }
}
