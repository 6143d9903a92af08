//! The requests of an interactive transaction, which reads first and then commits its writes if nothing that it read
//! has changed.
//!
//! Its reads need no quorum, because the commit checks them anyway. After a conflict, the transaction asks the leader
//! for a *turn*: a moment in which the leader holds back other writes to its keys. The commit then names the turn, and
//! ends it.
//!
//! Servers of 0.3.0 and earlier support neither. They get a linearizable read and a plain transaction instead.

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
    /// This lets a client go on writing while another transaction's turn holds back one of its writes. It is only safe
    /// if no attempt with the old number can still be executed.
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
