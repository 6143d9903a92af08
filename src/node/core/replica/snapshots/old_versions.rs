//! Keeps a snapshot from being sent if it is older than an upgrade that its receiver depends on.
//!
//! The *cluster version* says which features the members may use. It is part of the configuration, so a snapshot has
//! the version that held at its index. Two upgrades can make an earlier snapshot unfit to *seed* a member, that is, to
//! be the state from which a member with an empty log starts:
//!
//! - From version 2 on, configurations name each member's data directory. With an earlier snapshot, the receiver could
//!   mistake a former directory with its node id for its own.
//! - From version 4 on, members may keep the map in *tables*, sorted files on disk. With an earlier snapshot, the
//!   receiver would have to hold the whole map in memory.
//!
//! In both cases the member waits for a newer snapshot.

use raftmap_storage::types::Index;

use crate::node::core::replica::Replica;

impl Replica {
    /// Returns whether a member with an empty log could start from a snapshot at `index`.
    pub(super) fn snapshot_can_seed(&self, index: Index) -> bool {
        let snapshot_version = self.configuration_at(index).cluster_version;
        let cluster_version = self.raft.configuration().cluster_version;

        // Membership is static in version 1, and dynamic from version 2 on.
        let suits_membership =
            snapshot_version.has_dynamic_membership() || cluster_version.has_static_membership();
        if !suits_membership {
            return false;
        }

        snapshot_version.allows_tables() || !self.some_member_needs_tables()
    }

    /// Returns whether the cluster has reached version 4 for good, and the map does not fit some member's memory.
    fn some_member_needs_tables(&self) -> bool {
        self.raft.newest_irrevocable_configuration().cluster_version.allows_tables()
            && !self.transfers.fits_all_memories(self.map.footprint())
    }
}
