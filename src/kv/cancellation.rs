//! Settling a write that the leader has no room to execute, while an earlier attempt of it may still be on its way.
//!
//! The client sends a *cancellation* with the write's sequence number: a transaction whose only condition is never met. A session executes
//! each number once, so the log decides between the two. If the cancellation comes first, no attempt of the write is ever executed.
//! Otherwise the cancellation is refused, and the session has the write's reply. To a member of any release a cancellation is an ordinary
//! transaction.

use raftmap_storage::types::Position;

use super::command::{ApplyOutcome, Proposal, Request};
use super::machine::StateMachine;
use super::operation::WriteOperation;
use super::store::pairs::PairStore;
use super::transaction::{Condition, Transaction, TransactionWriteStep};

/// No key ever has this version.
const IMPOSSIBLE_KEY_VERSION: u64 = u64::MAX;
/// A cancellation names this much of a key: the longest prefix that a certificate's rights can have.
const WRITE_CANCELLATION_KEY_BYTES_MAX: usize = 256;

impl Transaction {
    /// The cancellation for a write of `key`. A client that may write the key may send it.
    pub(crate) fn cancellation_of(key: &[u8]) -> Self {
        Self::new().when(Condition::at(
            key.get(..WRITE_CANCELLATION_KEY_BYTES_MAX).unwrap_or(key),
            IMPOSSIBLE_KEY_VERSION,
        ))
    }

    pub(crate) fn cancels_in_doubt_write(&self) -> bool {
        matches!(self.parts(), ([Condition::At { key, version: IMPOSSIBLE_KEY_VERSION }], []) if key.len() <= WRITE_CANCELLATION_KEY_BYTES_MAX)
    }

    /// The key of the first step, or where its range starts. `None`: there is no step.
    pub(crate) fn first_written_key(&self) -> Option<&[u8]> {
        Some(match self.parts().1.first()? {
            TransactionWriteStep::Put { key, .. }
            | TransactionWriteStep::Append { key, .. }
            | TransactionWriteStep::Delete { key }
            | TransactionWriteStep::Add { key, .. }
            | TransactionWriteStep::Touch { key, .. }
            | TransactionWriteStep::Replace { key, .. }
            | TransactionWriteStep::Insert { prefix: key, .. } => key,
            TransactionWriteStep::Clear { keys } => keys.start_key(),
        })
    }
}

impl WriteOperation<'_> {
    pub(crate) fn cancels_in_doubt_write(&self) -> bool {
        matches!(self, Self::Transaction(it) if it.step_count == 0 && Transaction::from(*it).cancels_in_doubt_write())
    }
}

impl StateMachine {
    /// The outcome of a request whose sequence number was executed before, which needs no new entry. `None`: it was not.
    pub(crate) fn cached_outcome(&self, request: &Request) -> Option<ApplyOutcome> {
        request.owner_and_request_id().filter(|(_, id)| self.sessions.has_executed(*id))?;
        let next = Position { index: self.applied.index.next(), term: self.applied.term };
        // The session alone answers it.
        let mut sessions = Self { pairs: PairStore::default(), ..self.clone() };
        sessions.apply(next, Proposal { at: self.log_time, request: request.clone() }).ok()
    }
}
