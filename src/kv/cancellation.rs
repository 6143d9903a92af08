//! Write cancellations, which give a definite outcome to a write that is in doubt.
//!
//! Suppose that a client's write gets no response, and the leader refuses the retry, for example because the map is at
//! its quota. The client cannot report a failure yet: the first attempt may still be on its way, and be executed later.
//!
//! The client therefore sends a *cancellation*, a [`Request::Cancel`] with the write's sequence number. A client's session
//! executes each sequence number once, so the order of the log decides between the two:
//!
//! - If the cancellation comes first, it uses up the number. It and every later attempt get [`ApplyOutcome::Cancelled`].
//! - If the write comes first, the cancellation gets that write's reply. The client then resends its write, whose
//!   fingerprint shows whether the reply is its own.

use raftmap_storage::types::Position;

use super::cached_reply::CachedReply;
use super::command::{ApplyOutcome, Proposal, Request, RequestId, SessionOwner};
use super::machine::StateMachine;
use super::session::ExecutedRequest;
use super::snapshot::format::NEWEST_SNAPSHOT_FORMAT_VERSION;
use super::store::pairs::PairStore;

impl StateMachine {
    /// Lets the current entry take the sequence number of `id`, unless an earlier entry has.
    pub(super) fn cancel(&mut self, owner: SessionOwner, id: RequestId) -> ApplyOutcome {
        // The first snapshot format cannot hold the cached reply.
        self.version = NEWEST_SNAPSHOT_FORMAT_VERSION;

        match self.sessions.begin_request(owner, id, self.log_time, &self.limits) {
            Err(reason) => ApplyOutcome::Refused { reason },
            Ok((Some(ExecutedRequest { at, reply, .. }), _)) => {
                match (reply.to_reply(), reply.to_transaction_result()) {
                    (Some(reply), _) => ApplyOutcome::Duplicate { at, reply },
                    (None, Some(result)) => ApplyOutcome::Transacted { at, result },
                    (None, None) => ApplyOutcome::Cancelled { at },
                }
            }
            Ok((None, slot)) => {
                let at = self.applied.index;
                let reply = CachedReply::CANCELLED;
                slot.record(ExecutedRequest { sequence: id.sequence, at, reply, fingerprint: None });
                ApplyOutcome::Cancelled { at }
            }
        }
    }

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
