//! Computes the bounds on the map's growth as they stand now: for each, the bytes that are used and the limit.
//!
//! The leader does this for every write. A map that fits into every voter's memory has only the *quota*, which limits
//! its size. A larger map is kept in *tables*, sorted files on disk, and has two more bounds:
//!
//! - The *TTL bound* limits the memory that TTLs take while they are kept outside the tables.
//! - The *merge bound* keeps enough of the disk free to merge all tables into one. Only a merge drops overwritten and
//!   deleted pairs, so a disk without that reserve could never be emptied.
//!
//! The merge bound normally concerns the leader's own disk. But a write also needs a quorum. If no quorum can keep up
//! without a follower whose disk is low, the bound counts as reached, however much the leader has free.

use raftmap_storage::types::NodeId;

use super::kinds::{Bound, Bounds};
use crate::node::core::replica::Replica;
use crate::node::core::tables::ReplicaView;
use crate::node::core::tables::budget::DiskBudget;
use crate::node::core::tables::sizes::ttl_memory_limit;
use crate::wire::quota::QuotaSource;

/// The disk of one member.
#[derive(Clone, Copy, Debug)]
struct Disk {
    member: NodeId,
    /// The disk's `capacity`, and the bytes that are `needed` for the tables and their merge.
    budget: DiskBudget,
}

impl Disk {
    /// Describes this disk as the cause of a refusal. A sole member is not named.
    fn as_source(&self, view: ReplicaView) -> QuotaSource {
        let id = if view.is_sole_member { None } else { Some(self.member.0) };
        QuotaSource::Merge { id, space: self.budget.capacity, needed: self.budget.needed() }
    }
}

impl Replica {
    /// Returns the bounds that apply to this map.
    #[inline]
    pub(super) fn current_bounds(&self) -> Bounds {
        let quota = self.quota_bound();
        if !self.map_outgrows_a_voter() {
            return Bounds { quota, ttls: None, merge: None };
        }
        Bounds { quota, ttls: self.ttl_bound(), merge: self.merge_bound() }
    }

    /// Returns the bound on the map's size, or `None` if the map has no quota.
    #[inline]
    fn quota_bound(&self) -> Option<Bound> {
        let quota = self.quota();
        let set_by = quota.set_by.unwrap_or(QuotaSource::Setting);
        Some(Bound { used: quota.used, limit: quota.limit?, set_by })
    }

    /// Returns the bound on the memory of TTLs, or `None` if that memory needs no limit.
    #[inline]
    fn ttl_bound(&self) -> Option<Bound> {
        let limit = ttl_memory_limit(&self.map, self.voter_limits.ttl_bytes)?;
        Some(Bound { used: self.map.ttl_bytes(), limit, set_by: QuotaSource::Ttls })
    }

    /// Returns the bound that keeps disk space free for a merge, or `None` if no disk's size is known.
    fn merge_bound(&self) -> Option<Bound> {
        let view = self.view();
        let own_id = self.membership.node_id();
        let own_budget = self.tables.budget(&self.map, view);

        // A follower's low disk sets the bound, unless this node's own disk is low too.
        let disk = match self.low_disk_in_quorum(view) {
            Some(disk) if !own_budget.is_some_and(DiskBudget::is_low) => disk,
            _ => Disk { member: own_id, budget: own_budget? },
        };

        // Prefer this node's figure, because it reflects new writes at once. A follower's report lags.
        let used = own_budget.unwrap_or(disk.budget).needed();

        // A follower's low disk must stop writes now, so its limit is no higher than what is used already.
        let capacity = disk.budget.capacity;
        let limit = if disk.member == own_id { capacity } else { capacity.min(used) };

        Some(Bound { used, limit, set_by: disk.as_source(view) })
    }

    /// Returns the low disk of a follower without which no quorum can keep up, if there is such a follower.
    #[inline]
    fn low_disk_in_quorum(&self, view: ReplicaView) -> Option<Disk> {
        let own_id = self.membership.node_id();
        let is_connected = |id| id == own_id || self.membership.is_connected_peer(id);
        let is_behind = |id| id != own_id && self.raft.is_behind_snapshot(id);

        let (member, budget) = self.tables.follower_without_space(
            &self.map,
            view,
            self.raft.configuration(),
            |id| self.transfers.report_of(id),
            is_connected,
            is_behind,
        )?;
        Some(Disk { member, budget })
    }
}
