//! Tracks which attempts of a call may be executed, and tells when a write that is being cancelled is settled.
//!
//! A *call* is one operation of the application, and each request that is sent for it is an *attempt*.
//! `ClientCall::attempts` has the request ids of all attempts that were not definitely refused.
//!
//! A write is *in doubt* once an attempt of it has got no response. If its retry is refused, the client sends a
//! [*cancellation*](super): a transaction that changes nothing, but uses up the write's sequence number. A cancellation
//! is an attempt of the same call. For example:
//!
//! | event                                          | attempts | the write is |
//! |------------------------------------------------|----------|--------------|
//! | request 1, the write, times out                | 1        | in doubt     |
//! | request 2, the write, is refused for the quota | 1        | in doubt     |
//! | request 3, the cancellation, is sent           | 1, 3     | in doubt     |
//! | request 3 is executed                          |          | not executed |
//!
//! The write is also settled if a late refusal of request 1 arrives, because no attempt of the write itself is left.

use super::AttemptKind;
use crate::clerk::machine::CallOutcome;
use crate::clerk::machine::calls::ClientCall;
use crate::kv::Transacted;
use crate::wire::client::{RequestBody, ResponseBody};

impl ClientCall {
    /// Records that `body` was sent as an attempt of this call, with the id `request`.
    pub(in crate::clerk::machine) fn record_attempt(&mut self, request: u64, body: &RequestBody) {
        self.attempts.push(request);

        if let Some(cancellation) = &mut self.cancellation
            && let RequestBody::Transact(transact) = body
            && transact.transaction.cancels_in_doubt_write()
        {
            cancellation.on_sent(request);
        }
    }

    /// Records that the attempt `request` will never be executed, and returns what kind of attempt it was.
    pub(in crate::clerk::machine) fn mark_attempt_never_executed(&mut self, request: u64) -> AttemptKind {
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
    pub(in crate::clerk::machine) fn outcome_if_write_cancelled(
        &self,
        answer: &ResponseBody,
    ) -> Option<CallOutcome> {
        let cancellation = self.cancellation.as_ref()?;
        let is_unmet = matches!(
            answer,
            ResponseBody::Transacted { result: Ok(Transacted::Unmet { condition: 0, .. }), .. }
        );
        if cancellation.has_requests() && is_unmet { Some(cancellation.outcome()) } else { None }
    }

    /// Returns the write's refusal as the call's outcome, if every attempt of the write itself has been refused and the
    /// cancellation is therefore no longer needed.
    pub(in crate::clerk::machine) fn outcome_if_all_refused(&self) -> Option<CallOutcome> {
        let cancellation = self.cancellation.as_ref()?;
        if self.is_in_doubt { None } else { Some(cancellation.outcome()) }
    }
}
