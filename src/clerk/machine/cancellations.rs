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
//! | refused as the write was     | none: the node is old, or its disk is full | the two are resent alternately         |
//!
//! # Attempts
//!
//! The write and its cancellation are *attempts* of the same call, each with its own request id. `ClientCall::attempts`
//! lists all attempts that were not definitely refused, and `Cancellation::attempts` lists the cancellations among
//! them. For example:
//!
//! | event                                          | the call's attempts | cancellations | the write is |
//! |------------------------------------------------|---------------------|---------------|--------------|
//! | request 1, the write, times out                | 1                   |               | in doubt     |
//! | request 2, the write, is refused for the quota | 1                   |               | in doubt     |
//! | request 3, the cancellation, is sent           | 1, 3                | 3             | in doubt     |
//! | request 3 finds its condition unmet            |                     |               | not executed |
//!
//! # State
//!
//! `responses.rs` reports each refusal to this module, and `writes.rs` reads `is_due` to build the next attempt. These
//! events change the two flags of a [`Cancellation`]:
//!
//! | event                                                | `is_due` | `was_rejected`               |
//! |------------------------------------------------------|----------|------------------------------|
//! | the write is refused, and the call goes on           | true     | false after "session gone"   |
//! | a cancellation is sent                               |          | false                        |
//! | a cancellation is refused as the write was           | false    | true if the leader is old    |
//! | a cancellation gets "session gone"                   | false    | true                         |
//! | the caller resumes the write after its deadline      | false    |                              |
//!
//! The call's own flag `is_in_doubt` is set when an attempt gets no response. `mark_attempt_never_executed` clears it
//! once no attempt of the write itself is left.

use smallvec::SmallVec;

use super::calls::{CallKind, CallState, ClientCall, WritePayload};
use super::{BUSY_BACKOFF_MAX, CallId, CallOutcome, ClientMachine, ServerId};
use crate::kv::{Transacted, Transaction};
use crate::wire::client::{Refusal, RequestBody, ResponseBody};

/// The state of a write that the client is trying to cancel.
#[derive(Debug)]
pub(super) struct Cancellation {
    /// The refusal of the write, with which the call ends if the cancellation succeeds.
    refusal: Refusal,
    /// The request ids of the cancellations: a subset of `ClientCall::attempts`, which also lists the write's own
    /// attempts.
    attempts: SmallVec<[u64; 2]>,
    /// Whether the call's next attempt is a cancellation, instead of the write itself.
    pub(super) is_due: bool,
    /// Whether the latest cancellation is known not to hold the sequence number. The server found the number taken or
    /// the session gone, or is too old to execute a cancellation. Other refusals, such as for a full disk, leave this
    /// flag alone.
    was_rejected: bool,
}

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

impl ClientCall {
    /// Records that `body` was sent as an attempt of this call, with the id `request`.
    pub(super) fn record_attempt(&mut self, request: u64, body: &RequestBody) {
        self.attempts.push(request);
        if let Some(cancellation) = &mut self.cancellation
            && let RequestBody::Transact(transact) = body
            && transact.transaction.cancels_in_doubt_write()
        {
            cancellation.attempts.push(request);
            cancellation.was_rejected = false;
        }
    }

    /// Records that an attempt will never be executed. Returns whether the attempt was a cancellation.
    pub(super) fn mark_attempt_never_executed(&mut self, request: u64) -> bool {
        let was_cancellation = self.is_write_cancellation_attempt(request);

        self.attempts.retain(|attempt| *attempt != request);
        if let Some(cancellation) = &mut self.cancellation {
            cancellation.attempts.retain(|attempt| *attempt != request);
        }

        // A write stays in doubt only while an attempt of the write itself may still be executed.
        if self.is_numbered_write() {
            let has_write_attempt =
                self.attempts.iter().any(|attempt| !self.is_write_cancellation_attempt(*attempt));
            self.is_in_doubt &= has_write_attempt;
        }

        was_cancellation
    }

    /// Returns whether the attempt with the id `request` is a cancellation.
    fn is_write_cancellation_attempt(&self, request: u64) -> bool {
        self.cancellation.as_ref().is_some_and(|cancellation| cancellation.attempts.contains(&request))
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
        if cancellation.attempts.is_empty() {
            return None;
        }

        let is_unmet = matches!(
            answer,
            ResponseBody::Transacted { result: Ok(Transacted::Unmet { condition: 0, .. }), .. }
        );
        if is_unmet { Some(CallOutcome::NotDone(cancellation.refusal.clone())) } else { None }
    }

    /// Returns the write's refusal as the call's outcome, if every attempt of the write itself has been refused and the
    /// cancellation is therefore no longer needed.
    pub(super) fn outcome_if_all_refused(&self) -> Option<CallOutcome> {
        let cancellation = self.cancellation.as_ref()?;
        if self.is_in_doubt { None } else { Some(CallOutcome::NotDone(cancellation.refusal.clone())) }
    }
}

impl ClientMachine {
    /// Handles a lasting refusal, such as for the quota, of the call `id`, which is a write in doubt. Starts or
    /// continues to cancel the write if that can help.
    ///
    /// `was_cancellation` tells whether the refused attempt was a cancellation or the write itself.
    ///
    /// The first cancellation is sent at once, and a transaction that writes nothing ends at once. In every other case
    /// the call pauses before its next attempt.
    pub(super) fn on_refusal_in_doubt(
        &mut self,
        server: ServerId,
        id: CallId,
        was_cancellation: bool,
        refusal: Refusal,
    ) {
        let Some(call) = self.calls.get_mut(id) else { return };
        match (&mut call.cancellation, &call.kind) {
            // A cancellation is under way. Alternate between the write and the cancellation.
            (Some(cancellation), _) => {
                cancellation.is_due = !was_cancellation;

                // A leader that is too old for transactions responds with an admin error.
                if was_cancellation && matches!(refusal, Refusal::AdminRequest(_)) {
                    cancellation.was_rejected = true;
                }
            }
            // A transaction that writes nothing has no effect even if an earlier attempt is executed.
            (None, CallKind::Write { payload, .. }) if payload.cancelling_transaction().is_none() => {
                return self.finish_call(id, CallOutcome::NotDone(refusal));
            }
            // Releases before 0.3.0 have no quota, and accept nothing on a full disk, not even a cancellation. Just
            // retry the write after the pause below.
            (None, _) if !self.servers.supports_0_3(server) => {}
            // Start to cancel the write, without a pause.
            (None, _) => {
                // `sometimes!` only records, for the simulator's coverage check, that this branch was reached.
                sometimes!("a cancellation was sent for a write in doubt");
                let attempts = SmallVec::new();
                call.cancellation =
                    Some(Box::new(Cancellation { refusal, attempts, is_due: true, was_rejected: false }));
                return self.calls.set_state(id, CallState::Ready);
            }
        }

        // The refusal is unlikely to be lifted soon, so take the longest pause.
        self.pause_call(id, BUSY_BACKOFF_MAX);
    }

    /// Handles a report that the session is gone. Returns `true` if the call is tried again, and `false` if the session
    /// must really be gone.
    ///
    /// A server sends the same report if a different request has taken the sequence number. For a write that is being
    /// cancelled, the report is therefore ambiguous:
    ///
    /// | refused attempt | possible cause                | next attempt                             |
    /// |-----------------|-------------------------------|------------------------------------------|
    /// | a cancellation  | the write was executed        | the write, to get its cached reply       |
    /// | the write       | a cancellation was executed   | a cancellation, to get its cached reply  |
    ///
    /// If the cancellation and then the write are both refused, neither holds the number, and the session is gone.
    pub(super) fn alternate_write_and_cancellation(
        &mut self,
        server: ServerId,
        id: CallId,
        was_cancellation: bool,
    ) -> bool {
        let Some(call) = self.calls.get_mut(id) else { return false };
        let Some(cancellation) = &mut call.cancellation else { return false };

        // The write was refused. Try again only if a cancellation may have taken its number, and only at a server of
        // release 0.3.0 or later, because older servers get no cancellations.
        if !was_cancellation {
            let took_no_number = cancellation.was_rejected || cancellation.attempts.is_empty();
            if took_no_number || !self.servers.supports_0_3(server) {
                return false;
            }
        }

        cancellation.is_due = !was_cancellation;
        cancellation.was_rejected = was_cancellation;
        self.calls.set_state(id, CallState::Ready);
        true
    }
}
