//! Turns: how a transaction that has met a conflict gets its keys to itself for a moment. The leader's side is
//! `node/core/replica/turns.rs`. Since client protocol 4.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::codec;
use crate::kv::{KEYS_PER_READ_MAX, Keys, SESSION_WINDOW_MIN, SelectedKey, Transact};

/// The shortest turn.
pub const TURN_DURATION_MIN: Duration = Duration::from_millis(100);
/// The longest turn.
pub const TURN_DURATION_MAX: Duration = Duration::from_secs(1);
/// How long the leader holds back the response to a client that waits for its turn. The client then asks again.
pub const TRANSACTION_TURN_POLL_TIMEOUT: Duration = Duration::from_millis(200);
/// A write that is held back keeps its session's window from moving. Once the session is this many sequence numbers ahead, the
/// leader refuses it as `Busy`, and its client retries with a new number.
pub const HELD_WRITE_SEQUENCE_LAG_MAX: u64 = SESSION_WINDOW_MIN as u64 / 2;
/// The most ranges in a [`TransactionTurnKeys`].
pub const KEY_RANGES_PER_TURN_MAX: usize = 16;

/// Chosen by the client, at random, for one turn.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TransactionTurnId(pub u64);

/// The keys of a turn.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TransactionTurnKeys {
    /// Single keys. Their values come with the turn.
    #[serde(deserialize_with = "codec::deserialize_at_most::<KEYS_PER_READ_MAX, _, _>")]
    pub keys: Vec<SelectedKey>,
    /// Ranges of keys.
    #[serde(deserialize_with = "codec::deserialize_at_most::<KEY_RANGES_PER_TURN_MAX, _, _>")]
    pub ranges: Vec<Keys>,
}

impl TransactionTurnKeys {
    /// Its approximate size in memory, in bytes.
    pub fn memory_bytes(&self) -> usize {
        let keys = self.keys.iter().map(|key| key.0.len()).chain(self.ranges.iter().map(Keys::bounds_length));
        keys.map(|bytes| 64 + bytes).sum()
    }
}

/// A client's request about a turn. Only the leader handles it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum TransactionTurnRequest {
    /// Waits for the turn. The answer is `SelectResult` with the keys' values once it has begun, or else `Queued` after [`TRANSACTION_TURN_POLL_TIMEOUT`]. The
    /// same request again keeps its place in the queue.
    Take {
        /// The turn.
        turn_id: TransactionTurnId,
        /// Its keys.
        keys: TransactionTurnKeys,
        /// How long it may last, between [`TURN_DURATION_MIN`] and [`TURN_DURATION_MAX`].
        length_ms: u32,
    },
    /// Ends the turn with a transaction, which is executed as any other, also if there is no such turn.
    Commit {
        /// The turn.
        turn_id: TransactionTurnId,
        /// The transaction.
        transact: Transact,
    },
    /// Ends the turn, or the wait for it. The answer is `Granted`.
    End(TransactionTurnId),
}

impl TransactionTurnRequest {
    /// Its approximate size in memory, in bytes.
    pub fn memory_bytes(&self) -> usize {
        match self {
            Self::Take { keys, .. } => keys.memory_bytes(),
            Self::Commit { transact, .. } => transact.transaction.memory_bytes(),
            Self::End(_) => 0,
        }
    }
}
