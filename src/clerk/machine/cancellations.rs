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
//! `responses.rs` reports refusals to this file, which schedules the next attempt of the *call*, the application's
//! operation. [`state`] remembers whether that attempt is the write or its cancellation, and [`attempts`] tells when
//! the write is settled.

mod attempts;
mod state;

pub(super) use self::state::{AttemptKind, Cancellation};
use super::calls::{CallKind, CallState, WritePayload};
use super::{BUSY_BACKOFF_MAX, CallId, CallOutcome, ClientMachine, ServerId};
use crate::kv::Transaction;
use crate::wire::client::Refusal;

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
    pub(super) fn on_refusal_in_doubt(
        &mut self,
        server: ServerId,
        id: CallId,
        refused: AttemptKind,
        refusal: Refusal,
    ) {
        let Some(call) = self.calls.get_mut(id) else { return };
        match &mut call.cancellation {
            None => self.begin_cancellation(server, id, refusal),
            Some(cancellation) => {
                cancellation.on_lasting_refusal(refused, &refusal);
                // The refusal is unlikely to be lifted soon, so take the longest pause.
                self.pause_call(id, BUSY_BACKOFF_MAX);
            }
        }
    }

    /// Begins to cancel the write of the call `id` after its `refusal`, if a cancellation is needed and possible.
    fn begin_cancellation(&mut self, server: ServerId, id: CallId, refusal: Refusal) {
        let can_cancel = self.accepts_cancellations(server);
        let Some(call) = self.calls.get_mut(id) else { return };

        // A transaction that writes nothing has no effect even if an earlier attempt is executed.
        if let CallKind::Write { payload, .. } = &call.kind
            && payload.cancelling_transaction().is_none()
        {
            return self.finish_call(id, CallOutcome::NotDone(refusal));
        }

        // All that is left at an old server is to retry the write later.
        if !can_cancel {
            return self.pause_call(id, BUSY_BACKOFF_MAX);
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
    pub(super) fn may_other_attempt_hold_number(
        &self,
        server: ServerId,
        id: CallId,
        refused: AttemptKind,
    ) -> bool {
        let Some(call) = self.calls.get(id) else { return false };
        let Some(cancellation) = &call.cancellation else { return false };

        match refused {
            AttemptKind::Cancellation => true,
            AttemptKind::Original => cancellation.may_hold_number() && self.accepts_cancellations(server),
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

    /// Returns whether `server` is sent cancellations. Releases before 0.3.0 are not: they have no quota, and accept
    /// nothing on a full disk, not even a cancellation.
    fn accepts_cancellations(&self, server: ServerId) -> bool {
        self.servers.supports_0_3(server)
    }
}
