//! A doubtful write that the leader refuses, at the quota for example. The refusal says nothing about the earlier attempts, so the
//! client asks the log to decide: it sends a cancellation with the write's sequence number (see `kv/cancellation.rs`).
//!
//! | response to the cancellation | meaning                                 | next                                      |
//! |------------------------------|-----------------------------------------|-------------------------------------------|
//! | its condition is unmet       | the write will never be executed        | the call ends with the write's refusal    |
//! | the number is taken          | the write was executed                  | the write is sent again, for its reply    |
//! | refused as the write was     | nothing: an old or completely full node | the write and the cancellation take turns |

use smallvec::SmallVec;

use super::calls::{CallKind, CallState, ClientCall, WritePayload};
use super::{BUSY_BACKOFF_MAX, CallId, CallOutcome, ClientMachine, ServerId};
use crate::kv::{Transacted, Transaction};
use crate::wire::client::{Refusal, RequestBody, ResponseBody};

/// The state of a write for which a cancellation is sent.
#[derive(Debug)]
pub(super) struct Cancellation {
    /// Why the write was refused.
    refusal: Refusal,
    /// Those of the call's attempts that are cancellations.
    attempts: SmallVec<[u64; 2]>,
    /// The next attempt is a cancellation.
    pub(super) is_due: bool,
    /// The latest cancellation found the number taken, the session gone, or a leader that is too old for it.
    was_rejected: bool,
}

impl WritePayload {
    /// `None`: the write has no effect even if it is executed.
    pub(super) fn cancelling_transaction(&self) -> Option<Transaction> {
        match self {
            Self::Command(command) => Some(Transaction::cancellation_of(command.key())),
            Self::Transaction(transaction) => {
                transaction.first_written_key().map(Transaction::cancellation_of)
            }
        }
    }
}

impl ClientCall {
    /// Records an attempt.
    pub(super) fn record_attempt(&mut self, request: u64, body: &RequestBody) {
        self.attempts.push(request);
        if let Some(cancellation) = &mut self.cancellation
            && matches!(body, RequestBody::Transact(transact) if transact.transaction.cancels_in_doubt_write())
        {
            cancellation.attempts.push(request);
            cancellation.was_rejected = false;
        }
    }

    /// Records that an attempt will never be executed. Returns whether it was a cancellation.
    pub(super) fn mark_attempt_never_executed(&mut self, request: u64) -> bool {
        let was_cancellation = self.is_write_cancellation_attempt(request);
        self.attempts.retain(|attempt| *attempt != request);
        if let Some(cancellation) = &mut self.cancellation {
            cancellation.attempts.retain(|attempt| *attempt != request);
        }
        if self.is_numbered_write() {
            self.doubtful &=
                self.attempts.iter().any(|attempt| !self.is_write_cancellation_attempt(*attempt));
        }
        was_cancellation
    }

    fn is_write_cancellation_attempt(&self, request: u64) -> bool {
        self.cancellation.as_ref().is_some_and(|cancellation| cancellation.attempts.contains(&request))
    }

    /// The write's refusal, if `answer` may be a cancellation's. A reply from a snapshot matches any transaction with its number, so an
    /// attempt of the write may get it too. If the write's own first condition was unmet instead, it had no effect either.
    pub(super) fn outcome_if_write_cancelled(&self, answer: &ResponseBody) -> Option<CallOutcome> {
        let is_unmet = matches!(
            answer,
            ResponseBody::Transacted { result: Ok(Transacted::Unmet { condition: 0, .. }), .. }
        );
        let cancellation = self
            .cancellation
            .as_ref()
            .filter(|cancellation| is_unmet && !cancellation.attempts.is_empty())?;
        Some(CallOutcome::NotDone(cancellation.refusal.clone()))
    }

    /// The write's refusal, if a cancellation is no longer needed: every attempt of the write itself has been refused.
    pub(super) fn outcome_if_all_refused(&self) -> Option<CallOutcome> {
        let cancellation = self.cancellation.as_ref()?;
        (!self.doubtful).then(|| CallOutcome::NotDone(cancellation.refusal.clone()))
    }
}

impl ClientMachine {
    /// An attempt of a doubtful write, or its cancellation, has met a refusal that waiting does not lift.
    pub(super) fn on_refusal_in_doubt(
        &mut self,
        server: ServerId,
        id: CallId,
        was_cancellation: bool,
        refusal: Refusal,
    ) {
        let Some(call) = self.calls.get_mut(id) else { return };
        match (&mut call.cancellation, &call.kind) {
            (Some(cancellation), _) => {
                cancellation.is_due = !was_cancellation;
                cancellation.was_rejected |= was_cancellation && matches!(refusal, Refusal::AdminRequest(_));
            }
            (None, CallKind::Write { change, .. }) if change.cancelling_transaction().is_none() => {
                return self.finish_call(id, CallOutcome::NotDone(refusal));
            }
            // Earlier releases have no quota, and accept nothing on a full disk.
            (None, _) if !self.servers.supports_0_3(server) => {}
            (None, _) => {
                sometimes!("a cancellation was sent for a write in doubt");
                let attempts = SmallVec::new();
                call.cancellation =
                    Some(Box::new(Cancellation { refusal, attempts, is_due: true, was_rejected: false }));
                return self.calls.set_state(id, CallState::Ready);
            }
        }
        self.pause_call(id, BUSY_BACKOFF_MAX);
    }

    /// A server reports that the session is gone, as it also does for a number that another request has taken. Returns whether
    /// that request may be this call's own write or cancellation, which is then sent again.
    pub(super) fn alternate_write_and_cancellation(
        &mut self,
        server: ServerId,
        id: CallId,
        was_cancellation: bool,
    ) -> bool {
        let Some(cancellation) = self.calls.get_mut(id).and_then(|call| call.cancellation.as_mut()) else {
            return false;
        };
        let can_ask = !cancellation.was_rejected && self.servers.supports_0_3(server);
        if !was_cancellation && (!can_ask || cancellation.attempts.is_empty()) {
            return false;
        }
        cancellation.is_due = !was_cancellation;
        cancellation.was_rejected = was_cancellation;
        self.calls.set_state(id, CallState::Ready);
        true
    }
}
