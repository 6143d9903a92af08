//! A doubtful write that the leader refuses, at the quota for example. The refusal says nothing about the earlier attempts, so the
//! client asks the log to decide: it sends a void with the write's sequence number (see `kv/void.rs`).
//!
//! | response to the void          | meaning                                  | next                                   |
//! |-------------------------------|------------------------------------------|----------------------------------------|
//! | its condition is unmet        | the write will never be executed         | the call ends with the write's refusal |
//! | the number is taken           | the write was executed                   | the write is sent again, for its reply |
//! | refused as the write was      | nothing: an old or completely full node  | the write and the void take turns      |

use smallvec::SmallVec;

use super::calls::{Call, CallKind, CallState, WritePayload};
use super::{BUSY_BACKOFF_RANGE, CallId, CallOutcome, ClientMachine, ServerId};
use crate::kv::{Transacted, Transaction};
use crate::wire::client::{Refusal, RequestBody, ResponseBody};

/// The state of a write for which a void is sent.
#[derive(Debug)]
pub(super) struct WriteVoidingState {
    /// Why the write was refused.
    refusal: Refusal,
    /// Those of the call's attempts that are voids.
    attempts: SmallVec<[u64; 2]>,
    /// The next attempt is a void.
    pub(super) is_next: bool,
    /// The latest void found the number taken, or the session gone.
    was_rejected: bool,
}

impl WritePayload {
    /// `None`: the write has no effect even if it is executed.
    pub(super) fn void_transaction(&self) -> Option<Transaction> {
        match self {
            Self::Command(command) => Some(Transaction::void_for_key(command.key())),
            Self::Transaction(transaction) => transaction.first_written_key().map(Transaction::void_for_key),
        }
    }
}

impl Call {
    /// Records an attempt.
    pub(super) fn record_attempt(&mut self, request: u64, body: &RequestBody) {
        self.attempts.push(request);
        if let Some(void) = &mut self.void
            && matches!(body, RequestBody::Transact(transact) if transact.transaction.is_void())
        {
            void.attempts.push(request);
            void.was_rejected = false;
        }
    }

    /// Records that an attempt will never be executed. Returns whether it was a void.
    pub(super) fn rule_out_attempt(&mut self, request: u64) -> bool {
        let was_void = self.is_void_attempt(request);
        self.attempts.retain(|attempt| *attempt != request);
        self.void.iter_mut().for_each(|void| void.attempts.retain(|attempt| *attempt != request));
        if self.is_numbered_write() {
            self.doubtful &= self.attempts.iter().any(|attempt| !self.is_void_attempt(*attempt));
        }
        was_void
    }

    fn is_void_attempt(&self, request: u64) -> bool {
        self.void.as_ref().is_some_and(|void| void.attempts.contains(&request))
    }

    /// The write's refusal, if `answer` may be a void's. A reply from a snapshot matches any transaction with its number, so an
    /// attempt of the write may get it too. If the write's own first condition was unmet instead, it had no effect either.
    pub(super) fn outcome_if_voided(&self, answer: &ResponseBody) -> Option<CallOutcome> {
        let is_unmet = matches!(
            answer,
            ResponseBody::Transacted { result: Ok(Transacted::Unmet { condition: 0, .. }), .. }
        );
        let void = self.void.as_ref().filter(|void| is_unmet && !void.attempts.is_empty())?;
        Some(CallOutcome::NotDone(void.refusal.clone()))
    }

    /// The write's refusal, if a void is no longer needed: every attempt of the write itself has been refused.
    pub(super) fn outcome_if_all_refused(&self) -> Option<CallOutcome> {
        self.void.as_ref().filter(|_| !self.doubtful).map(|void| CallOutcome::NotDone(void.refusal.clone()))
    }
}

impl ClientMachine {
    /// An attempt of a doubtful write, or its void, has met a refusal that waiting does not lift.
    pub(super) fn on_refusal_of_write_in_doubt(
        &mut self,
        server: ServerId,
        id: CallId,
        was_void: bool,
        refusal: Refusal,
    ) {
        let Some(call) = self.calls.get_mut(id) else { return };
        match (&mut call.void, &call.kind) {
            (Some(void), _) => void.is_next = !was_void,
            (None, CallKind::Write { change, .. }) if change.void_transaction().is_none() => {
                return self.finish_call(id, CallOutcome::NotDone(refusal));
            }
            // Earlier releases have no quota, and accept nothing on a full disk.
            (None, _) if !self.servers.is_since_0_3(server) => {}
            (None, _) => {
                sometimes!("a void was sent for a doubtful write");
                let attempts = SmallVec::new();
                call.void = Some(Box::new(WriteVoidingState {
                    refusal,
                    attempts,
                    is_next: true,
                    was_rejected: false,
                }));
                return self.calls.set_state(id, CallState::Ready);
            }
        }
        self.pause_call(id, BUSY_BACKOFF_RANGE.1);
    }

    /// A server reports that the session is gone, as it also does for a number that another request has taken. Returns whether
    /// that request may be this call's own write or void, which is then sent again.
    pub(super) fn alternate_write_and_void(&mut self, id: CallId, was_void: bool) -> bool {
        let Some(void) = self.calls.get_mut(id).and_then(|call| call.void.as_mut()) else { return false };
        if !was_void && (void.was_rejected || void.attempts.is_empty()) {
            return false;
        }
        (void.is_next, void.was_rejected) = (!was_void, was_void);
        self.calls.set_state(id, CallState::Ready);
        true
    }
}
