//! The requests of an interactive transaction, which reads first and then commits its writes if nothing that it read
//! has changed.
//!
//! Its reads need no quorum, because the commit checks them anyway. After a conflict, the transaction asks the leader
//! for a *turn*: a moment in which the leader holds back other writes to its keys. The commit then names the turn, and
//! ends it.
//!
//! For example, a transaction increments the key `n`:
//!
//! 1. It reads `n` with `start_unconfirmed_read`. Its commit then fails, because another client has changed `n`.
//! 2. It requests a turn on `n`, and gets the current value when the turn begins.
//! 3. It commits with `start_transaction_in_turn`. `attach_turn` adds the turn's id to each request of that call.
//!
//! Servers of release 0.3.0 and earlier support neither unconfirmed reads nor turns. They get a linearizable read and a
//! plain transaction instead.

use std::time::Duration;

use super::calls::{CallKind, ClientCall, WritePayload};
use super::{CallId, ClientMachine, ServerId};
use crate::kv::Transaction;
use crate::wire::client::{Query, RequestBody};
use crate::wire::turn::{TransactionTurnId, TransactionTurnRequest};

impl ClientMachine {
    /// Starts a read of the leader's state that no quorum confirms. A deposed leader may answer it, so a commit or a
    /// linearizable read must check its result.
    pub fn start_unconfirmed_read(&mut self, now: Duration, deadline: Duration, query: Query) -> CallId {
        // `seen` is the highest log index that this client knows. The read must not return an older state.
        self.start_node_call(now, deadline, RequestBody::ReadAtLeader { at_least: self.seen, query })
    }

    /// Starts a transaction that ends `turn`. Other writes wait for the turn to end, so the transaction gets the next
    /// free sequence number.
    pub fn start_transaction_in_turn(
        &mut self,
        now: Duration,
        deadline: Duration,
        transaction: Transaction,
        turn: Option<TransactionTurnId>,
    ) -> CallId {
        let kind = CallKind::Write { number: None, payload: WritePayload::Transaction(transaction) };
        let mut call = ClientCall::new(kind, deadline).into_urgent();
        call.turn = turn;
        self.insert_call(now, call)
    }

    /// Takes the sequence number away from a write that was refused as busy, if that number will soon hold up later
    /// writes. The write gets a new number at its next attempt.
    ///
    /// New numbers must stay within a window that starts at the oldest write without an outcome. A write that another
    /// transaction's turn holds back would so stop all writes of this client, whatever their keys. Giving up the number
    /// is only safe if no attempt with that number can still be executed.
    pub(super) fn release_sequence_if_blocking(&mut self, id: CallId) {
        let Some(call) = self.calls.get_mut(id) else { return };
        let may_be_executed = call.is_in_doubt || call.cancellation.is_some() || !call.attempts.is_empty();
        if may_be_executed {
            return;
        }

        let CallKind::Write { number, .. } = &mut call.kind else { return };
        if let Some(assigned) = *number
            && self.numbers.will_block_window(assigned)
        {
            *number = None;
            self.numbers.mark_resolved(assigned);
        }
    }

    /// Replaces a read that `server` is too old for by a plain linearizable read.
    pub(super) fn downgrade_request(&self, server: ServerId, body: RequestBody) -> RequestBody {
        match body {
            RequestBody::ReadAtLeader { query, .. } if !self.servers.supports_0_4(server) => {
                RequestBody::Read(query)
            }
            // A stamp only saves the leader a round of heartbeats, so the read works without it.
            RequestBody::StampedRead { query, .. } if !self.servers.supports_0_5(server) => {
                RequestBody::Read(query)
            }
            other => other,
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
