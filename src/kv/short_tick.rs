//! The *short tick*: an entry that advances log time, and removes at most a chosen number of expired keys.
//!
//! A [`Request::Tick`] removes up to 1,024 keys, which delays the writes behind it by milliseconds. All members must
//! remove the same keys, so a smaller number has to be part of the entry.
//!
//! That needs no new kind of entry. Before a transaction is checked or run, it removes one expired key, and one more for
//! each of its steps. A short tick is a transaction with the right number of steps, in a session that cannot exist. So
//! it is refused after the removal.

use super::command::{Request, RequestId, SessionId, SessionOwner};
use super::limits::Limits;
use super::store::ttl::KEYS_EXPIRED_PER_WRITE_MAX;
use super::transaction::{Transact, Transaction};

/// The request id of every short tick. A session's id is the index of the entry that opened it, which is never 0.
const SHORT_TICK_ID: RequestId = RequestId { session: SessionId(0), sequence: 0, acked_below: 0 };
/// The encoded length of a step: its tag, and the length of its empty key.
const BYTES_PER_STEP: usize = 2;
/// The encoded length of the numbers of conditions and of steps.
const SHORT_TICK_OVERHEAD_BYTES: usize = 4;

impl Request {
    /// Returns a short tick that removes up to `keys_max` expired keys, which must be at least 1.
    pub(crate) fn short_tick(keys_max: usize) -> Self {
        // No pair has an empty key, so the steps would change nothing even if they were run.
        let steps = KEYS_EXPIRED_PER_WRITE_MAX..keys_max;
        let transaction = steps.fold(Transaction::new(), |transaction, _| transaction.delete(""));
        Self::Transact {
            owner: SessionOwner::default(),
            transact: Transact { id: SHORT_TICK_ID, transaction },
        }
    }

    /// Returns whether `limits` allow an entry as long as a short tick for `keys_max` keys.
    pub(crate) fn short_tick_fits(keys_max: usize, limits: &Limits) -> bool {
        SHORT_TICK_OVERHEAD_BYTES + keys_max * BYTES_PER_STEP <= limits.transaction_bytes_max()
    }

    /// Returns whether this is a client's command or transaction.
    pub(crate) fn is_client_write(&self) -> bool {
        self.owner_and_request_id().is_some_and(|(_, id)| id != SHORT_TICK_ID)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::kv::{LogTime, Proposal};

    fn encode(keys_max: usize, at: LogTime, limits: &Limits) -> Option<Vec<u8>> {
        let mut bytes = Vec::new();
        Proposal { at, request: Request::short_tick(keys_max) }.encode_into(&mut bytes, limits).ok()?;
        Some(bytes)
    }

    #[test]
    fn a_short_tick_has_its_golden_bytes_and_is_no_clients_write() {
        let owner_and_id = [0; 16 + 3];
        let golden = [&[7, 4][..], &owner_and_id, &[0, 2, 2, 0, 2, 0]].concat();
        assert_eq!(encode(3, LogTime(7), &Limits::default()), Some(golden));
        assert!(!Request::short_tick(3).is_client_write());
    }

    #[test]
    fn a_short_tick_can_be_encoded_under_the_smallest_limits_that_it_fits() {
        let mut all = (1..).map(|value_bytes| Limits { key_bytes: 1, value_bytes, ..Limits::default() });
        let smallest = all.find(|limits| Request::short_tick_fits(256, limits)).unwrap();
        assert!(encode(256, LogTime(u64::MAX), &smallest).is_some());
    }
}
