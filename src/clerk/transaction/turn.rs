//! A transaction's [turn](crate::replica::machine::turns) on its keys.
//!
//! An optimistic transaction on a busy key could conflict again at every retry. So after a conflict it retries in a
//! turn:
//!
//! 1. [`Clerk::wait_for_turn`] sends the keys and a random id to the leader, which queues the requests in order of
//!    arrival.
//! 2. While earlier turns are running, the leader answers `Queued`. The client asks again with the same id, and keeps
//!    its place.
//! 3. When the turn begins, the leader answers with the current values of the keys.
//! 4. The turn ends with [`Turn::commit`], when the [`Turn`] is dropped, or when its time runs out.
//!
//! A turn only prevents conflicts. The conditions of the commit keep the transaction correct even if the turn has run
//! out.

use std::time::Duration;

use bytes::Bytes;

use crate::clerk::deadline::DeadlineCountdown;
use crate::clerk::error::{Error, Result};
use crate::clerk::{Clerk, random_u64, unexpected_response};
use crate::kv::{
    KEYS_PER_READ_MAX, Keys, PrefixableKeys, SelectResult, SelectedKey, Transacted, Transaction, WithTtl,
};
use crate::wire::client::{RequestBody, ResponseBody};
use crate::wire::turn::{
    KEY_RANGES_PER_TURN_MAX, TURN_DURATION_MAX, TURN_DURATION_MIN, TransactionTurnId, TransactionTurnKeys,
    TransactionTurnRequest,
};

/// The maximum size of a turn's keys and ranges, in bytes. A transaction with more gets a turn on its first keys and
/// ranges.
const TRANSACTION_TURN_KEY_BYTES_MAX: usize = 256 << 10;

/// A turn that has begun. Dropping the value ends the turn.
#[derive(Debug)]
pub struct Turn {
    /// The client through which the drop ends the turn.
    clerk: Clerk,
    /// The turn's id, by which the leader knows it. `None` if the drop need not end the turn: the commit ends it, or
    /// the leader has granted none.
    ticket: Option<TransactionTurnId>,
    /// The values of the turn's keys, in order, as the leader has applied them. No quorum has confirmed these values.
    /// `None` if the keys or the values were too many.
    pub found: Option<Vec<Option<WithTtl>>>,
}

impl Turn {
    /// Returns the length of the turn to request after a conflict. That is twice the longer of the `last` turn and the
    /// failed `attempt`, within the limits on a turn's length.
    pub fn length_after_conflict(last: Duration, attempt: Duration) -> Duration {
        last.max(attempt).saturating_mul(2).clamp(TURN_DURATION_MIN, TURN_DURATION_MAX)
    }

    /// Commits `transaction` as [`Clerk::commit`] does on `clerk`, and ends the turn. The transaction goes ahead of the
    /// writes that the turn has held back.
    pub async fn commit(mut self, clerk: &Clerk, transaction: Transaction) -> Result<Transacted> {
        clerk
            .commit_with(
                |machine, now, deadline, transaction| {
                    machine.start_transaction_in_turn(now, deadline, transaction, self.ticket.take())
                },
                transaction,
            )
            .await
    }
}

impl Drop for Turn {
    /// Sends the request to end the turn, without waiting. If the request is lost, the turn runs out.
    fn drop(&mut self) {
        let Some(ticket) = self.ticket else { return };

        let end = RequestBody::Turn(TransactionTurnRequest::End(ticket).into());
        let clerk = self.clerk.with_retry_deadline(TURN_DURATION_MAX);
        let _unawaited =
            clerk.start_call(|machine, now, deadline| machine.start_node_call(now, deadline, end));
    }
}

impl Clerk {
    /// Waits for a turn of `length` on `keys` and `ranges`. Returns `None` if no turn is available: this client
    /// may not write all the keys.
    #[doc(hidden)]
    pub async fn wait_for_turn(
        &self,
        keys: &[Bytes],
        ranges: &[Keys],
        length: Duration,
    ) -> Result<Option<Turn>> {
        let turn_keys = self.keys_for_transaction_turn(keys, ranges);
        let ticket = TransactionTurnId(random_u64());
        let countdown = DeadlineCountdown::start(self.deadline);
        let has_all_keys = turn_keys.keys.len() == keys.len();
        let length_ms = length.min(TURN_DURATION_MAX).as_millis() as u32;
        let take = RequestBody::Turn(
            TransactionTurnRequest::Take { turn_id: ticket, keys: turn_keys, length_ms }.into(),
        );

        // Create the `Turn` before asking. If this call fails or is dropped, its drop gives up the place in the queue.
        let mut turn = Turn { clerk: self.clone(), ticket: Some(ticket), found: None };
        loop {
            let clerk = self.with_deadline(countdown.remaining());
            match clerk.run_node_call(take.clone()).await {
                // Earlier turns are still running. Ask again.
                Ok(ResponseBody::Queued) => {}
                // The turn has begun, and `selected` has the values of its keys with their TTLs.
                Ok(ResponseBody::Selected { selected, .. }) => {
                    // The values are of use only if there is one for each of the caller's keys.
                    if let SelectResult::Ttls(found) = selected
                        && has_all_keys
                        && found.len() == keys.len()
                    {
                        turn.found = Some(found);
                    }
                    return Ok(Some(turn));
                }
                Ok(other) => return Err(unexpected_response(&other)),
                Err(Error::PermissionDenied { .. }) => {
                    turn.ticket = None;
                    return Ok(None);
                }
                Err(error) => return Err(error),
            }
        }
    }

    /// Returns the keys and ranges to request a turn on: the first of `keys` and `ranges` that fit the limits, under
    /// this handle's prefix.
    fn keys_for_transaction_turn(&self, keys: &[Bytes], ranges: &[Keys]) -> TransactionTurnKeys {
        let mut turn_keys = TransactionTurnKeys {
            keys: keys.iter().take(KEYS_PER_READ_MAX).cloned().map(SelectedKey).collect(),
            ranges: ranges.iter().take(KEY_RANGES_PER_TURN_MAX).cloned().collect(),
        };

        for key in turn_keys.keys.iter_mut() {
            key.0.prepend_prefix(&self.prefix);
        }
        for range in turn_keys.ranges.iter_mut() {
            range.prepend_prefix(&self.prefix);
        }

        while turn_keys.memory_bytes() > TRANSACTION_TURN_KEY_BYTES_MAX {
            turn_keys.keys.truncate(turn_keys.keys.len() / 2);
            turn_keys.ranges.truncate(turn_keys.ranges.len() / 2);
        }
        turn_keys
    }
}
