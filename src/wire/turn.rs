//! Turns: how a transaction that has met a conflict gets its keys to itself for a moment.
//!
//! Transactions are optimistic, so one that uses busy keys could fail again and again. After a conflict, the client
//! therefore asks the leader for a turn (see `replica::machine::turns`):
//!
//! 1. The client sends [`TransactionTurnRequest::Take`], and waits in the leader's queue.
//! 2. When the turn begins, the leader responds with the values of the keys, and holds back other writes to them.
//! 3. The client sends [`TransactionTurnRequest::Commit`] or [`TransactionTurnRequest::End`]. If neither arrives in
//!    time, the turn expires.
//!
//! The leader's side is in `replica/machine/turns.rs`.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::codec;
use crate::kv::{KEYS_PER_READ_MAX, Keys, SESSION_WINDOW_MIN, SelectedKey, Transact};

/// The shortest duration that a turn is granted.
pub const TURN_DURATION_MIN: Duration = Duration::from_millis(100);
/// The longest duration that a turn is granted, which bounds how long one turn delays other writes.
pub const TURN_DURATION_MAX: Duration = Duration::from_secs(1);
/// How long the leader holds back the response to a client that waits for its turn. The client then asks again.
pub const TRANSACTION_TURN_POLL_TIMEOUT: Duration = Duration::from_millis(200);
/// How many sequence numbers a session may advance beyond a write that is held back for a turn.
///
/// A session can only use a limited window of sequence numbers above its oldest unanswered write, so a held write would
/// eventually block all later ones. At this distance the leader refuses the held write as `Busy`, and its client
/// retries with a new number.
pub const HELD_WRITE_SEQUENCE_LAG_MAX: u64 = SESSION_WINDOW_MIN as u64 / 2;
/// The most ranges in a [`TransactionTurnKeys`].
pub const KEY_RANGES_PER_TURN_MAX: usize = 16;
/// The estimated memory, in bytes, that a key or a range takes in addition to its own bytes.
const KEY_OVERHEAD_BYTES: usize = 64;

/// Identifies one turn. The client chooses the id at random.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TransactionTurnId(pub u64);

/// The keys that a turn reserves.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TransactionTurnKeys {
    /// Single keys, whose values the leader sends when the turn begins.
    #[serde(deserialize_with = "codec::deserialize_at_most::<KEYS_PER_READ_MAX, _, _>")]
    pub keys: Vec<SelectedKey>,
    /// Ranges of keys.
    #[serde(deserialize_with = "codec::deserialize_at_most::<KEY_RANGES_PER_TURN_MAX, _, _>")]
    pub ranges: Vec<Keys>,
}

impl TransactionTurnKeys {
    /// Returns the approximate size of the keys and ranges in memory, in bytes.
    pub fn memory_bytes(&self) -> usize {
        let key_lengths = self.keys.iter().map(|key| key.0.len());
        let range_lengths = self.ranges.iter().map(Keys::bounds_length);
        key_lengths.chain(range_lengths).map(|length| KEY_OVERHEAD_BYTES + length).sum()
    }
}

/// A client's request about a turn. Only the leader handles it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum TransactionTurnRequest {
    /// Waits for a turn. The response is `Selected`, with the keys' values, once the turn has begun, or else `Queued`
    /// after [`TRANSACTION_TURN_POLL_TIMEOUT`]. Repeating the request keeps its place in the queue.
    Take {
        /// The turn's id.
        turn_id: TransactionTurnId,
        /// The keys to reserve.
        keys: TransactionTurnKeys,
        /// How many milliseconds the turn may last. The leader clamps this to the range from [`TURN_DURATION_MIN`] to
        /// [`TURN_DURATION_MAX`].
        length_ms: u32,
    },
    /// Ends the turn with a transaction. The transaction is executed like any other, even if the turn has expired or
    /// never existed. After the refusal `Busy`, the turn may go on for a retry.
    Commit {
        /// The turn's id.
        turn_id: TransactionTurnId,
        /// The transaction.
        transact: Transact,
    },
    /// Ends the turn without a transaction, or leaves the queue. The response is `Granted`.
    End(TransactionTurnId),
}

impl TransactionTurnRequest {
    /// Returns the request's approximate size in memory, in bytes.
    pub fn memory_bytes(&self) -> usize {
        match self {
            Self::Take { keys, .. } => keys.memory_bytes(),
            Self::Commit { transact, .. } => transact.transaction.memory_bytes(),
            Self::End(_) => 0,
        }
    }
}
