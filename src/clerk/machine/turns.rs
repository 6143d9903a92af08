//! The requests of a transaction that reads: reads that no quorum confirms, and the commit that ends a turn. A server of version
//! 0.3.0 or earlier gets the plain ones.

use std::time::Duration;

use super::calls::{CallKind, ClientCall, WritePayload};
use super::{CallId, ClientMachine, ServerId};
use crate::kv::Transaction;
use crate::wire::client::{Query, RequestBody};
use crate::wire::turn::{TransactionTurnId, TransactionTurnRequest};

impl ClientMachine {
    /// Starts a read of the leader's state that asks no quorum. A commit or a confirmed read must check its result.
    pub fn start_unconfirmed_read(&mut self, now: Duration, deadline: Duration, query: Query) -> CallId {
        self.start_node_call(now, deadline, RequestBody::ReadAtLeader { at_least: self.seen, query })
    }

    /// Starts a transaction that ends this turn. Others wait for it, so it gets the next free sequence number.
    pub fn start_transaction_in_turn(
        &mut self,
        now: Duration,
        deadline: Duration,
        transaction: Transaction,
        turn: Option<TransactionTurnId>,
    ) -> CallId {
        let mut call = ClientCall::new(
            CallKind::Write { number: None, change: WritePayload::Transaction(transaction) },
            deadline,
        )
        .into_urgent();
        call.turn = turn;
        self.insert_call(now, call)
    }

    /// A refused write gives up a number that holds up later writes, if no attempt with that number can still be executed.
    pub(super) fn release_sequence_if_blocking(&mut self, id: CallId) {
        if let Some(ClientCall {
            kind: CallKind::Write { number, .. },
            doubtful: false,
            cancellation: None,
            attempts,
            ..
        }) = self.calls.get_mut(id)
            && attempts.is_empty()
            && let Some(outrun) = number.take_if(|number| self.numbers.will_block_window(*number))
        {
            self.numbers.mark_resolved(outrun);
        }
    }

    /// The form of a read that `server` can answer, and whether that server has turns.
    pub(super) fn downgrade_request(&self, server: ServerId, ask: RequestBody) -> (RequestBody, bool) {
        match (ask, self.servers.supports_0_4(server)) {
            (RequestBody::ReadAtLeader { query, .. }, false) => (RequestBody::Read(query), false),
            (RequestBody::StampedRead { query, .. }, has_turns) if !self.servers.supports_0_5(server) => {
                (RequestBody::Read(query), has_turns)
            }
            other => other,
        }
    }
}

pub(super) fn attach_turn(ask: RequestBody, turn: Option<TransactionTurnId>) -> RequestBody {
    match (ask, turn) {
        (RequestBody::Transact(transact), Some(ticket)) => {
            RequestBody::Turn(TransactionTurnRequest::Commit { turn_id: ticket, transact }.into())
        }
        (ask, _) => ask,
    }
}
