//! The limits on writes that the voter with the least memory imposes on the whole cluster.
//!
//! Each node derives its [`TableSizeLimits`] from its own memory. They say, among other things, at which size the node
//! moves the map from memory to *tables*, sorted files on disk. But every voter applies every write, so a leader must
//! respect the limits of the voter with the least memory, too.
//!
//! For example, a leader with 16 GiB may still hold the map in memory while a follower with 1 GiB has moved it to
//! tables. The leader must then refuse the TTLs for which that follower has no memory.

use crate::node::core::replica::Replica;
use crate::node::core::tables::sizes::TableSizeLimits;

/// A size that no map exceeds.
const UNLIMITED_BYTES: u64 = u64::MAX;

/// The limits that suit both this node and the voter with the least memory.
#[derive(Debug)]
pub(in crate::node::core::replica) struct VoterLimits {
    /// The size of the map above which another voter moves it to tables, in bytes.
    map_bytes: u64,
    /// The memory that TTLs may take, in bytes.
    pub(super) ttl_bytes: u64,
    /// The most *amplifying writes* in one entry. Those are appends to a value and clears of a range, which may take
    /// much more memory than their own size.
    pub(super) amplifying_writes: usize,
}

impl VoterLimits {
    /// Returns the limits of a node that need not respect any other voter.
    pub(in crate::node::core::replica) fn new(own: TableSizeLimits) -> Self {
        Self {
            map_bytes: UNLIMITED_BYTES,
            ttl_bytes: own.ttl_bytes,
            amplifying_writes: own.amplifying_writes,
        }
    }

    /// Returns the limits of a node that must respect the limits of the `other` voter.
    fn with_other_voter(own: TableSizeLimits, other: TableSizeLimits) -> Self {
        Self {
            map_bytes: other.map_bytes,
            ttl_bytes: own.ttl_bytes.min(other.ttl_bytes),
            amplifying_writes: own.amplifying_writes.min(other.amplifying_writes),
        }
    }
}

impl Replica {
    /// Recomputes the limits from the memory that the voters have reported.
    pub(super) fn update_voter_limits(&mut self) {
        let own = *self.tables.sizes();
        self.voter_limits = match self.limits_of_smaller_voter() {
            Some(other) => VoterLimits::with_other_voter(own, other),
            None => VoterLimits::new(own),
        };
    }

    /// Returns the limits of the voter with the least memory. Returns `None` if that voter is unknown or is this node,
    /// or if the cluster does not allow tables yet.
    fn limits_of_smaller_voter(&self) -> Option<TableSizeLimits> {
        let (memory, voter) = self.membership.smallest_voter_memory()?;
        if voter == self.membership.node_id() || !self.view().cluster_allows_tables {
            return None;
        }
        Some(TableSizeLimits::for_memory(Some(memory)))
    }

    /// Returns whether this node has tables, or another voter has too little memory for the map.
    #[inline]
    pub(super) fn map_outgrows_a_voter(&self) -> bool {
        self.map.has_tables() || self.map.footprint() > self.voter_limits.map_bytes
    }
}
