//! Computes the *quota*, the size beyond which the map may not grow.
//!
//! The size of the map is its *footprint*: the bytes of all keys and values, plus an overhead for each pair and each
//! TTL.
//!
//! An operator can set a quota, which is stored in the cluster's configuration. Otherwise the *automatic quota*
//! applies. Every voter holds the whole map, so the automatic quota is the largest map that the weakest voter can hold.
//! [`Replica::update_quota`] computes it in three steps:
//!
//! 1. If the map is already far too large for the voters' memory, it allows twice as much for a while ([`doubling`]).
//! 2. It finds the voter whose memory or disk holds the least ([`capacity`]).
//! 3. It lowers the result if this node's disk could not hold the snapshots of such a map.
//!
//! For example, if three voters can hold 512 MiB, 1 GiB and 10 GiB, the automatic quota is 512 MiB, and a refused write
//! is told that the first voter is the cause.
//!
//! Each voter reports its memory and its disk to the others, and the file `PEERS` keeps the reports across restarts.
//! The quota is enforced in [`bounds`](super::bounds).

mod capacity;
pub(super) mod doubling;

use self::capacity::MapCapacity;
pub use self::capacity::automatic_quota;
use self::doubling::Doubling;
use crate::node::core::replica::Replica;
use crate::wire::quota::{Quota, QuotaSource};

/// What a replica remembers about the automatic quota between two updates.
#[derive(Debug, Default)]
pub(in crate::node::core::replica) struct QuotaState {
    /// The automatic quota, and the memory or disk that sets it. `None` if no voter's memory is known.
    automatic: Option<MapCapacity>,
    /// Whether the quota is doubled at present.
    doubling: Doubling,
}

impl QuotaState {
    /// Returns the automatic quota in bytes, or `None` if no voter's memory is known.
    #[inline]
    pub(super) fn automatic_bytes(&self) -> Option<u64> {
        self.automatic.map(|capacity| capacity.footprint)
    }
}

impl Replica {
    /// Returns the quota and how much of it is used, as this node sees them.
    #[inline]
    pub fn quota(&self) -> Quota {
        let by_operator = self.raft.configuration().quota;
        let automatic = self.quota_state.automatic_bytes();

        // An operator's quota takes precedence over the automatic one.
        let limit = by_operator.or(automatic);
        let set_by = match by_operator {
            Some(_) => Some(QuotaSource::Setting),
            None => self.quota_state.automatic.map(|capacity| capacity.source),
        };

        Quota { used: self.map.footprint(), limit, set: by_operator, automatic, set_by }
    }

    /// Recomputes the automatic quota, and the other limits that depend on the voters' memory and disks.
    pub(in crate::node::core::replica) fn update_quota(&mut self) {
        self.tables.set_memory_limit(self.membership.own_memory_limit());
        self.update_voter_limits();

        // The three steps of the module's documentation.
        self.update_doubling();
        let weakest = self.weakest_voter_capacity(self.doubled_quota());
        self.quota_state.automatic = weakest.map(|capacity| self.lower_to_own_disk(capacity));

        // The checks of writes keep state that depends on the limits.
        self.watch_bounds();
    }
}
