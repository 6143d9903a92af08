//! The limits on writes that the voter with the least memory imposes on the whole cluster.
//!
//! Each node derives its [`TableSizeLimits`] from its own memory. They say, among other things, at which size the node
//! moves the map from memory to [tables](crate::replica::tables). But every voter applies every write, so a leader must
//! respect the limits of the voter with the least memory, too.
//!
//! For example, a leader with 16 GiB may still hold the map in memory while a follower with 1 GiB has moved it to
//! tables. The leader must then limit the amplifying writes to what that follower can apply.

use super::Resources;
use crate::replica::tables::sizes::TableSizeLimits;

/// A size that no map exceeds.
const UNLIMITED_BYTES: u64 = u64::MAX;

/// The limits that suit both this node and the voter with the least memory.
#[derive(Debug)]
pub(super) struct VoterLimits {
    /// The size of the map above which another voter moves it to tables, in bytes.
    pub(super) map_bytes: u64,
    /// The most *amplifying writes* in one entry. Those are appends to a value and clears of a range, which may take
    /// much more memory than their own size.
    pub(super) amplifying_writes: usize,
}

impl VoterLimits {
    /// Returns the limits of a node that need not respect any other voter.
    pub(super) fn new(own: TableSizeLimits) -> Self {
        Self { map_bytes: UNLIMITED_BYTES, amplifying_writes: own.amplifying_writes }
    }

    /// Returns the limits that follow from the memory that the voters have reported.
    pub(super) fn of(resources: &Resources<'_>) -> Self {
        let own = resources.own_sizes;
        let other = match resources.least_memory() {
            Some(voter) if voter.id != resources.own_id => TableSizeLimits::for_memory(Some(voter.memory)),
            _ => return Self::new(own),
        };

        Self {
            map_bytes: other.map_bytes,
            amplifying_writes: own.amplifying_writes.min(other.amplifying_writes),
        }
    }
}
