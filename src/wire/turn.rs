//! Turns: how a transaction that has met a conflict gets its keys to itself for a moment. The leader's side is
//! `node/replica/turns.rs`. Since client protocol 4.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::codec;
use crate::kv::{Keys, PARTS_MAX, Transact, WINDOW_MIN, WantedKey};

/// The shortest and the longest turn.
pub const TURN_DURATION_RANGE: (Duration, Duration) = (Duration::from_millis(100), Duration::from_secs(1));
/// How long the leader holds back the response to a client that waits for its turn. The client then asks again.
pub const TURN_POLL_TIMEOUT: Duration = Duration::from_millis(200);
/// A write that is held back keeps its session's window from moving. Once the session is this many sequence numbers ahead, the
/// leader refuses it as `Busy`, and its client retries with a new number.
pub const HELD_WRITE_LAG_MAX: u64 = WINDOW_MIN as u64 / 2;
/// The most ranges in a [`TurnKeys`].
pub const RANGES_MAX: usize = 16;

/// Chosen by the client, at random, for one turn.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TurnId(pub u64);

/// The keys of a turn.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TurnKeys {
    /// Single keys. Their values come with the turn.
    #[serde(deserialize_with = "codec::at_most::<PARTS_MAX, _, _>")]
    pub keys: Vec<WantedKey>,
    /// Ranges of keys.
    #[serde(deserialize_with = "codec::at_most::<RANGES_MAX, _, _>")]
    pub ranges: Vec<Keys>,
}

impl TurnKeys {
    /// Its approximate size in memory, in bytes.
    pub fn memory_bytes(&self) -> usize {
        let keys = self.keys.iter().map(|key| key.0.len()).chain(self.ranges.iter().map(Keys::bounds_length));
        keys.map(|bytes| 64 + bytes).sum()
    }
}

/// A client's request about a turn. Only the leader handles it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum TurnRequest {
    /// Waits for the turn. The answer is `Selected` with the keys' values once it has begun, or else `Queued` after [`TURN_POLL_TIMEOUT`]. The
    /// same request again keeps its place in the queue.
    Take {
        /// The turn.
        turn_id: TurnId,
        /// Its keys.
        keys: TurnKeys,
        /// How long it may last, within [`TURN_DURATION_RANGE`].
        length_ms: u32,
    },
    /// Ends the turn with a transaction, which is executed as any other, also if there is no such turn.
    Commit {
        /// The turn.
        turn_id: TurnId,
        /// The transaction.
        transact: Transact,
    },
    /// Ends the turn, or the wait for it. The answer is `Granted`.
    End(TurnId),
}

impl TurnRequest {
    /// Its approximate size in memory, in bytes.
    pub fn memory_bytes(&self) -> usize {
        match self {
            Self::Take { keys, .. } => keys.memory_bytes(),
            Self::Commit { transact, .. } => transact.transaction.memory_bytes(),
            Self::End(_) => 0,
        }
    }
}
