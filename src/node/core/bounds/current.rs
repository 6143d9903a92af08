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
use super::{BoundsView, WriteBounds};
use crate::node::core::tables::ChangeOutlook;
use crate::node::core::tables::budget::DiskBudget;
use crate::node::core::tables::sizes::ttl_memory_limit;
use crate::wire::quota::QuotaSource;

/// The disks that can stop the writes to a map in tables.
#[derive(Clone, Copy, Debug, Default)]
pub(in crate::node::core) struct Disks {
    /// This node's disk, if this node has tables and knows the disk's size.
    pub(in crate::node::core) own: Option<DiskBudget>,
    /// The bytes that this node's disk has for the tables and the log together, if no other program has taken any.
    pub(in crate::node::core) undisturbed_capacity: Option<u64>,
    /// A follower whose disk is low, and without which no quorum can keep up.
    pub(in crate::node::core) low_follower: Option<(NodeId, DiskBudget)>,
    /// What becomes of further changes, including deletes.
    pub(in crate::node::core) changes: ChangeOutlook,
    /// Whether this node's disk is so full that deleting every key would free nothing.
    pub(in crate::node::core) is_past_shrinking: bool,
    /// Whether this node is the only member, and so is not named in a refusal.
    pub(in crate::node::core) is_sole_member: bool,
}

impl Disks {
    /// Returns whether only this node's own short-lived files keep a write of `bytes` from its disk: a long log, an old
    /// snapshot, or the tables that a backup holds. That needs a map of `footprint` within the disk's default quota.
    pub(super) fn is_own_shortage_temporary(&self, footprint: u64, bytes: u64) -> bool {
        let (Some(own), Some(capacity)) = (self.own, self.undisturbed_capacity) else { return false };
        footprint <= DiskBudget::new(capacity).quota()
            && own.settled().needed().saturating_add(bytes) <= capacity
    }

    /// Returns the bound that keeps disk space free for a merge, or `None` if no disk's size is known.
    fn merge_bound(&self, own_id: NodeId) -> Option<Bound> {
        // A follower's low disk sets the bound, unless this node's own disk is low too.
        let (member, budget) = match self.low_follower {
            Some(follower) if !self.own.is_some_and(DiskBudget::is_low) => follower,
            _ => (own_id, self.own?),
        };

        // Prefer this node's figure, because it reflects new writes at once. A follower's report lags.
        let used = self.own.unwrap_or(budget).needed();

        // A follower's low disk must stop writes now, so its limit is no higher than what is used already.
        let limit = if member == own_id { budget.capacity } else { budget.capacity.min(used) };

        let id = if self.is_sole_member { None } else { Some(member.0) };
        let set_by = QuotaSource::Merge { id, space: budget.capacity, needed: budget.needed() };
        Some(Bound { used, limit, set_by })
    }
}

impl WriteBounds {
    /// Returns the bounds that apply to the map.
    #[inline]
    pub(super) fn current(&self, view: &BoundsView<'_>) -> Bounds {
        let quota = self.quota_bound(view);
        match &view.disks {
            Some(disks) => {
                Bounds { quota, ttls: self.ttl_bound(view), merge: disks.merge_bound(view.own_id) }
            }
            None => Bounds { quota, ttls: None, merge: None },
        }
    }

    /// Returns the bound on the map's size, or `None` if the map has no quota.
    #[inline]
    fn quota_bound(&self, view: &BoundsView<'_>) -> Option<Bound> {
        let quota = self.quota(view.map, view.operator_quota);
        let set_by = quota.set_by.unwrap_or(QuotaSource::Setting);
        Some(Bound { used: quota.used, limit: quota.limit?, set_by })
    }

    /// Returns the bound on the memory of TTLs, or `None` if that memory needs no limit.
    #[inline]
    fn ttl_bound(&self, view: &BoundsView<'_>) -> Option<Bound> {
        let limit = ttl_memory_limit(view.map, self.voter_limits.ttl_bytes)?;
        Some(Bound { used: view.map.ttl_bytes(), limit, set_by: QuotaSource::Ttls })
    }
}
