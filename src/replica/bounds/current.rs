//! Computes the bounds on the map's growth as they stand now: for each, the bytes that are used and the limit.
//!
//! The leader does this for every write. Beside the [quota](crate::replica::bounds::quota), it computes the *merge
//! bound*, which keeps enough of this node's disk free to write the map again, by a merge of all tables or by a
//! snapshot. Only that drops overwritten and deleted pairs, so a disk without this reserve could never be emptied. The
//! merge bound also counts as reached while no quorum has such a reserve.

use super::kinds::{Bound, Bounds};
use super::{BoundsView, WriteBounds};
use crate::replica::disk::budget::DiskBudget;
use crate::replica::tables::ChangeOutlook;
use crate::wire::quota::QuotaSource;

/// What the disks allow.
#[derive(Clone, Copy, Debug, Default)]
pub(in crate::replica) struct Disks {
    /// This node's disk, if it is known.
    pub(in crate::replica) own: Option<DiskBudget>,
    /// Whether this node, or a member of every quorum, is short of disk space.
    pub(in crate::replica) holds_values: bool,
    /// The most disk space that one write may take, if no other member could take over from this node.
    pub(in crate::replica) write_bytes_max: Option<u64>,
    /// What becomes of further changes, including deletes.
    pub(in crate::replica) changes: ChangeOutlook,
}

impl Disks {
    /// Returns the bound that keeps disk space free for a copy of the map, or `None` if no disk sets one.
    fn merge_bound(&self) -> Option<Bound> {
        let budget = self.own.or(self.holds_values.then_some(DiskBudget::new(0)))?;
        let used = budget.needed();
        let limit = if self.holds_values { budget.capacity.min(used) } else { budget.capacity };
        Some(Bound { used, limit, set_by: QuotaSource::merge(None, budget.capacity, used) })
    }
}

impl WriteBounds {
    /// Returns the bounds that apply to the map.
    #[inline]
    pub(super) fn current(&self, view: &BoundsView<'_>) -> Bounds {
        let merge = view.disks.as_ref().and_then(Disks::merge_bound);
        Bounds { quota: self.quota_bound(view), merge }
    }

    /// Returns the bound on the map's size, or `None` if the map has no quota.
    #[inline]
    fn quota_bound(&self, view: &BoundsView<'_>) -> Option<Bound> {
        let quota = self.quota(view.map, view.operator_quota);
        let set_by = quota.set_by.unwrap_or(QuotaSource::Setting);
        Some(Bound { used: quota.used, limit: quota.limit?, set_by })
    }
}
