//! The requests of an interactive transaction, which reads first and then commits its writes if nothing that it read
//! has changed.
//!
//! Its reads need no quorum, because the commit checks them anyway. After a conflict, the transaction asks the leader
//! for a [turn](crate::replica::machine::turns). The commit then names the turn, and ends it.
//!
//! For example, a transaction increments the key `n`:
//!
//! 1. It reads `n` with `start_unconfirmed_read`. Its commit then fails, because another client has changed `n`.
//! 2. It requests a turn on `n`, and gets the current value when the turn begins.
//! 3. It commits with `start_transaction_in_turn`. `attach_turn` adds the turn's id to each request of that call.
//!
//! `release_sequence_if_blocking` keeps a write that waits for someone else's turn from stalling this client's other
//! writes.
//!
//! A *call* is one operation of the application, and each request that is sent for it is an *attempt*. Each write gets
//! a *sequence number*, by which the cluster recognizes a retry.

use std::time::Duration;

use super::calls::{CallKind, ClientCall, WritePayload};
use super::{CallId, ClientMachine};
use crate::kv::Transaction;
use crate::wire::client::{Query, RequestBody};
use crate::wire::turn::{TransactionTurnId, TransactionTurnRequest};

impl ClientMachine {
    /// Starts a read of the leader's state that no quorum confirms. A deposed leader may answer it, so a commit or a
    /// linearizable read must check its result.
    pub fn start_unconfirmed_read(&mut self, now: Duration, deadline: Duration, query: Query) -> CallId {
        // `seen` is the highest log index that this client knows, and the read must not return an older state.
        // `start_node_call` sends the request as it is, and repeats it if needed.
        self.start_node_call(
            now,
            deadline,
            RequestBody::ReadAtLeader { at_least: self.freshness.floor().seen, query },
        )
    }

    /// Starts the commit of `transaction`, which ends `turn`.
    ///
    /// Other clients' writes wait for the turn to end, so the call is *urgent*: it goes ahead of this client's writes
    /// that wait for a sequence number, and the limit on calls in flight does not apply to it.
    pub fn start_transaction_in_turn(
        &mut self,
        now: Duration,
        deadline: Duration,
        transaction: Transaction,
        turn: Option<TransactionTurnId>,
    ) -> CallId {
        // Like every write, the transaction starts without a sequence number, and gets one when it is about to be sent.
        let kind = CallKind::Write { number: None, payload: WritePayload::Transaction(transaction) };
        let mut call = ClientCall::new(kind, deadline).into_urgent();
        call.turn = turn;
        self.insert_call(now, call)
    }

    /// Takes the sequence number away from a write that was refused as busy, if that number will soon hold up later
    /// writes. The write gets a new number at its next attempt.
    ///
    /// Sequence numbers in use must lie within a *window* of fixed size, which starts at the oldest write without an
    /// outcome. Suppose that the leader keeps refusing write 5, because another client has a turn on its key. This
    /// client's writes 6, 7 and so on succeed, until they reach the end of the window. From then on, writes to any key
    /// would have to wait for write 5. Releasing number 5 lets the window move on.
    pub(super) fn release_sequence_if_blocking(&mut self, id: CallId) {
        let Some(call) = self.calls.get_mut(id) else { return };

        // Keep the number while an attempt with it may still be executed, or the write could be applied twice. That is
        // so if an attempt got no definite response (`is_in_doubt`), if the client is trying to rule such an attempt
        // out (`cancellation`), or if any attempt has not been refused yet.
        let may_be_executed = call.is_in_doubt || call.cancellation.is_some() || !call.attempts.is_empty();
        if may_be_executed {
            return;
        }

        // `will_block_window` is true once later writes have used up much of the window.
        let CallKind::Write { number, .. } = &mut call.kind else { return };
        if let Some(assigned) = *number
            && self.numbers.will_block_window(assigned)
        {
            *number = None;
            self.numbers.mark_resolved(assigned);
        }
    }
}

/// Turns a transaction into the commit that ends `turn`. Without a turn, and for other requests, returns `body`
/// unchanged.
pub(super) fn attach_turn(body: RequestBody, turn: Option<TransactionTurnId>) -> RequestBody {
    match (body, turn) {
        (RequestBody::Transact(transact), Some(turn_id)) => {
            RequestBody::Turn(TransactionTurnRequest::Commit { turn_id, transact }.into())
        }
        (body, _) => body,
    }
}
