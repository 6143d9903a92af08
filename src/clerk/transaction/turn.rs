//! A transaction's turn on its keys: after a conflict, the leader holds back other writes to them until the commit.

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

/// The most bytes of keys in a turn. A transaction with more gets a turn on its first ones.
const TRANSACTION_TURN_KEY_BYTES_MAX: usize = 256 << 10;

/// A turn that has begun. Dropping it ends it.
#[derive(Debug)]
pub struct Turn {
    clerk: Clerk,
    /// `None` once the commit ends the turn.
    ticket: Option<TransactionTurnId>,
    /// The values of its keys, as the leader has applied them: no quorum has confirmed that. `None` if they are too many.
    pub found: Option<Vec<Option<WithTtl>>>,
}

impl Turn {
    /// The length of the turn after a conflict: twice the longer of the last turn and the attempt.
    pub fn length_after_conflict(last: Duration, attempt: Duration) -> Duration {
        last.max(attempt).saturating_mul(2).clamp(TURN_DURATION_MIN, TURN_DURATION_MAX)
    }

    /// As [`Clerk::commit`] on `clerk`, ahead of the writes that were held back.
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
    /// Sends the request without waiting. If it is lost, the turn runs out.
    fn drop(&mut self) {
        if let Some(end) =
            self.ticket.map(|ticket| RequestBody::Turn(TransactionTurnRequest::End(ticket).into()))
        {
            let clerk = self.clerk.with_retry_deadline(TURN_DURATION_MAX);
            let _unawaited =
                clerk.start_call(|machine, now, deadline| machine.start_node_call(now, deadline, end));
        }
    }
}

impl Clerk {
    /// Waits for a turn of this length on these keys and ranges. `None`: there is none to be had, because the leader is of
    /// version 0.3.0 or earlier, or this client may not write them all.
    #[doc(hidden)]
    pub async fn wait_for_turn(
        &self,
        keys: &[Bytes],
        ranges: &[Keys],
        length: Duration,
    ) -> Result<Option<Turn>> {
        let cover = self.keys_for_transaction_turn(keys, ranges);
        let ticket = TransactionTurnId(random_u64());
        let end = DeadlineCountdown::start(self.deadline);
        let is_whole = cover.keys.len() == keys.len();
        let length_ms = length.min(TURN_DURATION_MAX).as_millis() as u32;
        let take = RequestBody::Turn(
            TransactionTurnRequest::Take { turn_id: ticket, keys: cover, length_ms }.into(),
        );
        let mut turn = Turn { clerk: self.clone(), ticket: Some(ticket), found: None };
        loop {
            let clerk = self.with_deadline(end.remaining());
            match clerk
                .run_call(|machine, now, deadline| machine.start_node_call(now, deadline, take.clone()))
                .await
            {
                Ok(ResponseBody::Queued) => {}
                Ok(ResponseBody::Selected { selected, .. }) => {
                    if let SelectResult::Ttls(found) = selected {
                        turn.found = Some(found).filter(|found| is_whole && found.len() == keys.len());
                    }
                    return Ok(Some(turn));
                }
                Ok(other) => return Err(unexpected_response(&other)),
                Err(Error::Unsupported(_) | Error::PermissionDenied { .. }) => {
                    turn.ticket = None;
                    return Ok(None);
                }
                Err(error) => return Err(error),
            }
        }
    }

    fn keys_for_transaction_turn(&self, keys: &[Bytes], ranges: &[Keys]) -> TransactionTurnKeys {
        let mut cover = TransactionTurnKeys {
            keys: keys.iter().take(KEYS_PER_READ_MAX).cloned().map(SelectedKey).collect(),
            ranges: ranges.iter().take(KEY_RANGES_PER_TURN_MAX).cloned().collect(),
        };
        for key in cover.keys.iter_mut() {
            key.0.prepend_prefix(&self.prefix);
        }
        for range in cover.ranges.iter_mut() {
            range.prepend_prefix(&self.prefix);
        }
        while cover.memory_bytes() > TRANSACTION_TURN_KEY_BYTES_MAX {
            cover.keys.truncate(cover.keys.len() / 2);
            cover.ranges.truncate(cover.ranges.len() / 2);
        }
        cover
    }
}
