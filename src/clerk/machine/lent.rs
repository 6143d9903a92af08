//! Decides whether a [`LentMap`], the clone of its map that a node in the same process has lent, is fresh enough for a read.
//!
//! A loan may serve a read if both of these hold:
//!
//! 1. It is no older than the client's *floor*, the highest log index that the client has seen. A client that has
//!    written at index 12 does not read from a loan at index 11.
//! 2. It suits the read's consistency level ([`Reads`]). Only a node that is a quorum by itself can serve a
//!    linearizable read from a loan.

use std::time::Duration;

use super::{ReadFreshnessFloor, Reads};
use crate::kv::LentMap;

impl LentMap {
    /// Returns whether this state is as fresh as `reads` requires, for a client that has seen `floor`. `now` is only
    /// called if the answer depends on the time.
    pub fn is_fresh_enough(
        &self,
        reads: Reads,
        floor: ReadFreshnessFloor,
        now: impl FnOnce() -> Duration,
    ) -> bool {
        if self.map.applied_index() < floor.seen {
            return false;
        }
        if self.is_linearizable {
            return true;
        }

        // The state may lack recent writes of other clients.
        match reads {
            // Linearizable.
            Reads::Newest => false,
            // Bounded staleness.
            Reads::Within(age) => floor.is_fresher_than(age, now()),
            // The floor is all that these levels require.
            Reads::Own | Reads::Any => true,
        }
    }
}
