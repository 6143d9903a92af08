//! Settling a write that the leader has no room to execute, while an earlier attempt of it may still be on its way.
//!
//! The client sends a *void* with the write's sequence number: a transaction whose only condition is never met. A session executes
//! each number once, so the log decides between the two. If the void comes first, no attempt of the write is ever executed.
//! Otherwise the void is refused, and the session has the write's reply. To a member of any release a void is an ordinary
//! transaction.

use raftmap_storage::types::Position;

use super::command::{ApplyOutcome, Proposal, Request};
use super::machine::StateMachine;
use super::operation::WriteOperation;
use super::store::pairs::PairStore;
use super::transaction::{Condition, Transaction, TransactionStep};

/// No key ever has this version.
const IMPOSSIBLE_KEY_VERSION: u64 = u64::MAX;
/// A void names this much of a key: the longest prefix that a certificate's rights can have.
const VOID_WRITE_KEY_BYTES_MAX: usize = 256;

impl Transaction {
    /// The void for a write of `key`. A client that may write the key may send it.
    pub(crate) fn void_for_key(key: &[u8]) -> Self {
        Self::new()
            .when(Condition::at(key.get(..VOID_WRITE_KEY_BYTES_MAX).unwrap_or(key), IMPOSSIBLE_KEY_VERSION))
    }

    pub(crate) fn is_void(&self) -> bool {
        matches!(self.parts(), ([Condition::At { key, version: IMPOSSIBLE_KEY_VERSION }], []) if key.len() <= VOID_WRITE_KEY_BYTES_MAX)
    }

    /// The key of the first step, or where its range starts. `None`: there is no step.
    pub(crate) fn first_written_key(&self) -> Option<&[u8]> {
        Some(match self.parts().1.first()? {
            TransactionStep::Put { key, .. }
            | TransactionStep::Append { key, .. }
            | TransactionStep::Delete { key }
            | TransactionStep::Add { key, .. }
            | TransactionStep::Touch { key, .. }
            | TransactionStep::Replace { key, .. }
            | TransactionStep::Insert { prefix: key, .. } => key,
            TransactionStep::Clear { keys } => keys.start_key(),
        })
    }
}

impl WriteOperation<'_> {
    pub(crate) fn is_void(&self) -> bool {
        matches!(self, Self::Transaction(it) if it.step_count == 0 && Transaction::from(*it).is_void())
    }
}

impl StateMachine {
    /// The outcome of a request whose sequence number was executed before, which needs no new entry. `None`: it was not.
    pub(crate) fn cached_outcome(&self, request: &Request) -> Option<ApplyOutcome> {
        request.id().filter(|(_, id)| self.sessions.has_executed(*id))?;
        let next = Position { index: self.applied.index.next(), term: self.applied.term };
        // The session alone answers it.
        let mut sessions = Self { pairs: PairStore::default(), ..self.clone() };
        sessions.apply(next, Proposal { at: self.log_time, request: request.clone() }).ok()
    }
}
