//! Write cancellations, which give a definite outcome to a write that is in doubt.
//!
//! Suppose that a client's write gets no response, and the leader refuses the retry, for example because the map is at
//! its quota. The client cannot report a failure yet: the first attempt may still be on its way, and be executed later.
//!
//! The client therefore sends a *cancellation* with the write's sequence number. This is a transaction without steps,
//! whose only condition is never met. A client's session executes each sequence number once, so the order of the log
//! decides between the two:
//!
//! - If the cancellation comes first, it uses up the number, and no attempt of the write is ever executed.
//! - If the write comes first, the cancellation is refused, and the session holds the write's reply.
//!
//! A cancellation is an ordinary transaction, so members of any release that has transactions can apply it.

use raftmap_storage::types::Position;

use super::command::{ApplyOutcome, Proposal, Request};
use super::internal::key_for_rights;
use super::machine::StateMachine;
use super::operation::WriteOperation;
use super::store::pairs::PairStore;
use super::transaction::{Condition, Transaction, TransactionWriteStep};

/// A version that no key ever has, because no log reaches this index.
const IMPOSSIBLE_KEY_VERSION: u64 = u64::MAX;
/// The number of bytes of the write's key that a cancellation repeats. A certificate grants rights on key prefixes of
/// at most this length, so the shortened key needs the same rights as the whole key.
const WRITE_CANCELLATION_KEY_BYTES_MAX: usize = 256;

/// Returns the part of `key` that a cancellation repeats.
fn shortened(key: &[u8]) -> &[u8] {
    let excess = key_for_rights(key).len().saturating_sub(WRITE_CANCELLATION_KEY_BYTES_MAX);
    &key[..key.len() - excess]
}

impl Transaction {
    /// Returns the cancellation for a write of `key`. Any client that may write the key may also send the cancellation.
    pub(crate) fn cancellation_of(key: &[u8]) -> Self {
        Self::new().when(Condition::at(shortened(key), IMPOSSIBLE_KEY_VERSION))
    }

    /// Returns whether this transaction has the form of a cancellation.
    pub(crate) fn cancels_in_doubt_write(&self) -> bool {
        let ([Condition::At { key, version }], []) = self.parts() else { return false };
        *version == IMPOSSIBLE_KEY_VERSION && key.len() == shortened(key).len()
    }

    /// Returns the key of the first step, or the start of its range. Returns `None` if there are no steps.
    pub(crate) fn first_written_key(&self) -> Option<&[u8]> {
        self.steps.first().map(TransactionWriteStep::key)
    }
}

impl WriteOperation<'_> {
    /// Returns whether this write has the form of a cancellation.
    pub(crate) fn cancels_in_doubt_write(&self) -> bool {
        let Self::Transaction(transaction) = self else { return false };

        // Check for steps first, so that ordinary transactions are not copied.
        transaction.step_count == 0 && Transaction::from(*transaction).cancels_in_doubt_write()
    }
}

impl StateMachine {
    /// Returns the outcome of a request whose sequence number was executed before, so that the leader can answer a
    /// retry without appending an entry. Returns `None` if the session has no reply for that number.
    pub(crate) fn cached_outcome(&self, request: &Request) -> Option<ApplyOutcome> {
        let (_, id) = request.owner_and_request_id()?;
        if !self.sessions.has_executed(id) {
            return None;
        }

        // Apply the request to a throwaway clone. The session alone answers a retry, so the clone needs no pairs.
        let next = Position { index: self.applied.index.next(), term: self.applied.term };
        let mut trial = Self { pairs: PairStore::default(), ..self.clone() };
        trial.apply(next, Proposal { at: self.log_time, request: request.clone() }).ok()
    }
}
