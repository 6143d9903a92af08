//! Computes the *quota*, the size beyond which the map may not grow.
//!
//! An operator can set a quota, which is stored in the cluster's configuration. Otherwise the *automatic quota*
//! applies. Every voter holds the whole map, so that quota is the capacity of the weakest voter:
//!
//! - A voter can hold what fits in its memory, with a margin (see [`automatic_quota`]).
//! - From cluster version 4 on, a voter can move its map to tables on disk. It can then hold what fits on its disk, if
//!   that is more.
//! - A map that stays in memory is also limited by this node's disk, which must hold its snapshots.
//!
//! For example, a voter with 2 GiB of memory sets 512 MiB aside, and holds a map of a third of the rest: 512 MiB. With
//! tables on a disk of 30 GiB, it holds a third of that disk: 10 GiB.
//!
//! A map may be found far beyond the automatic quota, as after a restart with less memory. So that the map stays
//! writable, what the voters' memory allows is then *doubled* until the map has shrunk. Sizes of the map are its
//! *footprint*: all keys and values, plus an overhead for each pair and each TTL.
//!
//! The sizes here are all in bytes, but measure different things:
//!
//! - A *quota*, `map_bytes` and the result of `voter_capacity` are footprints.
//! - `memory` is what a node's process may use.
//! - A disk's `capacity` or `space` is the part of the disk that a node may use. [`DiskBudget`] converts it to a quota.
//!
//! A pair `(u64, QuotaSource)` is a quota together with the memory or disk that sets it, which a refusal names.
//!
//! Each voter reports its memory and its disk to the others, and the file `PEERS` keeps the reports across restarts.
//! The quota is enforced in [`bounds`](super::bounds).

use raftmap_storage::types::NodeId;

use crate::node::core::replica::Replica;
use crate::node::core::tables::ReplicaView;
use crate::node::core::tables::budget::DiskBudget;
use crate::node::core::tables::sizes::TableSizeLimits;
use crate::wire::quota::{Quota, QuotaSource};

/// The memory that is reserved for the process itself, its queues and its log. At most half of the memory is reserved.
const PROCESS_RESERVED_MEMORY_BYTES: u64 = 512 << 20;
/// The number of copies of the map that must fit in memory: the map itself, the image that a snapshot or a backup holds
/// while every pair is overwritten, and a snapshot that is being installed.
const MAP_COPIES_BUDGETED_IN_MEMORY: u64 = 3;
/// A map that exceeds the automatic quota by more than the quota divided by this number has its quota doubled.
pub(super) const QUOTA_OVERRUN_DIVISOR: u64 = 8;
/// A doubled quota ends when the map has shrunk to this many fifths of the automatic quota.
const DOUBLED_QUOTA_END_FIFTHS: u64 = 4;

/// Returns the default quota for a map in memory, on a node that may use `memory` bytes.
pub fn automatic_quota(memory: u64) -> u64 {
    (memory - PROCESS_RESERVED_MEMORY_BYTES.min(memory / 2)) / MAP_COPIES_BUDGETED_IN_MEMORY
}

/// The limits that follow from the weakest voter's memory and disk.
#[derive(Debug)]
pub(in crate::node::core::replica) struct VoterLimits {
    /// The automatic quota, and the memory or disk that determines it. `None` if no voter's memory is known.
    automatic: Option<(u64, QuotaSource)>,
    /// Whether the map was found far beyond the automatic quota, as after an upgrade or a restart with less memory. The
    /// quota is then doubled, so that the map can still be written.
    ///
    /// Only `update_quota` changes this flag. It sets the flag, through `double_quota_if_far_exceeded`, when the map
    /// exceeds the quota by more than an eighth. It clears the flag when the map has shrunk to four fifths of what fits
    /// in memory.
    is_quota_doubled: bool,
    /// The footprint above which another voter moves the map to tables. `u64::MAX` if this node has the least memory,
    /// or the cluster allows no tables.
    map_bytes: u64,
    /// The smallest allowance for TTLs in memory among this node and the voters, in bytes.
    pub(super) ttl_bytes: u64,
    /// The most *amplifying writes* in one entry that every voter allows. Those are appends to a value and clears of a
    /// range, which may take much more memory than their own size.
    pub(super) amplifying_writes: usize,
}

impl VoterLimits {
    pub(in crate::node::core::replica) fn new(own: TableSizeLimits) -> Self {
        let TableSizeLimits { ttl_bytes, amplifying_writes, .. } = own;
        Self { automatic: None, is_quota_doubled: false, map_bytes: u64::MAX, ttl_bytes, amplifying_writes }
    }

    /// Sets the limits to the lower of this node's and another voter's. `other_memory` is the memory of the smallest
    /// voter, if that is another node.
    fn set_sizes(&mut self, own: TableSizeLimits, other_memory: Option<u64>) {
        let other = other_memory.map(|memory| TableSizeLimits::for_memory(Some(memory)));
        self.map_bytes = other.map_or(u64::MAX, |other| other.map_bytes);
        self.ttl_bytes = own.ttl_bytes.min(other.unwrap_or(own).ttl_bytes);
        self.amplifying_writes = own.amplifying_writes.min(other.unwrap_or(own).amplifying_writes);
    }

    /// Returns the automatic quota in effect, as `update_quota` last computed it from all voters' memory and disks. The
    /// free function of the same name considers only one node's memory.
    pub(super) fn automatic_quota(&self) -> Option<u64> {
        self.automatic.map(|(quota, _)| quota)
    }
}

impl Replica {
    /// Returns the quota and how much of it is used, as this node sees them.
    #[inline]
    pub fn quota(&self) -> Quota {
        // An operator's quota, `set`, takes precedence over the automatic one.
        let set = self.raft.configuration().quota;
        let (automatic, source) = self.voter_limits.automatic.unzip();
        let set_by = set.map(|_| QuotaSource::Setting).or(source);
        Quota { used: self.map.footprint(), limit: set.or(automatic), set, automatic, set_by }
    }

    /// Returns whether this node has tables, or another voter has too little memory for the map.
    #[inline]
    pub(super) fn map_outgrows_a_voter(&self) -> bool {
        self.map.has_tables() || self.map.footprint() > self.voter_limits.map_bytes
    }

    /// Returns the quota that a voter's disk allows, and its source. Returns `None` if the voter's map cannot move to
    /// tables.
    fn voter_disk_quota(&self, voter: NodeId) -> Option<(u64, QuotaSource)> {
        let view = self.view();
        let capacity = if voter == self.membership.node_id() {
            self.tables.capacity_for_quota(&self.map, view)?
        } else {
            self.membership.peer_table_capacity(voter)?
        };
        let source = QuotaSource::Disk { id: (!view.is_sole_member).then_some(voter.0), space: capacity };

        // A leader that keeps the map in memory sends a snapshot file, which takes extra space on the receiver's disk.
        // Any voter may lead, so allow for the largest map that any of them keeps in memory. A sole member is never
        // sent a snapshot.
        let memories =
            self.raft.configuration().voters().map(|member| self.membership.memory_limit_of(member.id));
        let largest = memories.map(|memory| TableSizeLimits::for_memory(memory).map_bytes).max();
        let in_memory_bytes = if view.is_sole_member { 0 } else { largest.unwrap_or(0) };
        Some((DiskBudget::new(capacity).quota_in_cluster(in_memory_bytes), source))
    }

    /// Returns the largest footprint that `voter` can hold, given its `memory`, and what sets that limit.
    ///
    /// - If the voter can move to tables, its disk sets the limit, provided that the disk holds more than the memory or
    ///   that the map is already too large for the memory. Otherwise its memory does.
    /// - If the voter cannot move to tables, its memory sets the limit, but the limit is at least `doubled_quota`. Pass
    ///   0 while the quota is not doubled.
    fn voter_capacity(&self, memory: u64, voter: NodeId, doubled_quota: u64) -> (u64, QuotaSource) {
        let has_outgrown = self.map.footprint() > TableSizeLimits::for_memory(Some(memory)).map_bytes;
        let in_memory = match self.voter_disk_quota(voter) {
            Some((on_disk, source)) if has_outgrown || on_disk > automatic_quota(memory) => {
                return (on_disk, source);
            }
            Some(_) => automatic_quota(memory),
            None => automatic_quota(memory).max(doubled_quota),
        };

        // Only a private map, which has no network, has `private_time`. Its errors name the process instead of a
        // member.
        match self.private_time {
            Some(_) => (in_memory, QuotaSource::Process { memory }),
            None => (in_memory, QuotaSource::Member { id: voter.0, memory }),
        }
    }

    /// Returns the capacity of the weakest voter. For `doubled_quota`, see [`Self::voter_capacity`].
    fn smallest_voter_capacity(&self, doubled_quota: u64) -> Option<(u64, QuotaSource)> {
        let memories = self.membership.voter_memory_limits();
        memories
            .map(|(memory, id)| self.voter_capacity(memory, id, doubled_quota))
            .min_by_key(|(quota, _)| *quota)
    }

    /// Lowers `quota`, a size and its source, if the snapshots of a map of that size would fill this node's disk.
    fn within_own_disk(&self, quota: (u64, QuotaSource)) -> (u64, QuotaSource) {
        let id = (!self.is_sole_member()).then_some(self.membership.node_id().0);
        // There is no such limit if the disk's size is unknown, or if the map's snapshots do not hold all pairs.
        let Some(space) = self.tables.snapshot_budget(&self.map).and_then(DiskBudget::reported_capacity)
        else {
            return quota;
        };

        let on_disk = DiskBudget::new(space).quota();
        if on_disk < quota.0 { (on_disk, QuotaSource::Disk { id, space }) } else { quota }
    }

    /// Recomputes the automatic quota and the other limits from the voters' memory and disks.
    pub(in crate::node::core::replica) fn update_quota(&mut self) {
        self.tables.set_memory_limit(self.membership.own_memory_limit());

        // Once the cluster allows tables, the voter with the least memory sets the size limits for all.
        let smallest = self.membership.smallest_voter_memory();
        let view = self.view();
        let other_memory = match smallest {
            Some((memory, voter)) if view.cluster_allows_tables && voter != self.membership.node_id() => {
                Some(memory)
            }
            _ => None,
        };
        self.voter_limits.set_sizes(*self.tables.sizes(), other_memory);

        // Begin to double the quota if necessary. Keep doubling it until the map has shrunk to four fifths of what fits
        // in the smallest memory. From then on `doubled_quota` is 0, which raises no voter's capacity.
        self.double_quota_if_far_exceeded(view);
        let in_memory = smallest.map(|(memory, _)| automatic_quota(memory));
        let doubled_quota = match in_memory {
            Some(quota)
                if self.voter_limits.is_quota_doubled
                    && self.map.footprint() > quota / 5 * DOUBLED_QUOTA_END_FIFTHS =>
            {
                quota * 2
            }
            _ => {
                self.voter_limits.is_quota_doubled = false;
                0
            }
        };

        // Take the weakest voter's capacity, and let the bounds on writes follow the new limits.
        self.voter_limits.automatic =
            self.smallest_voter_capacity(doubled_quota).map(|quota| self.within_own_disk(quota));
        self.watch_bounds();
    }

    /// Doubles the automatic quota if the map is far beyond it. Warns of that, unless the map can move to tables.
    fn double_quota_if_far_exceeded(&mut self, view: ReplicaView) {
        let is_set_by_operator = self.raft.configuration().quota.is_some();
        if is_set_by_operator || self.voter_limits.is_quota_doubled {
            return;
        }

        let Some((quota, _)) = self.smallest_voter_capacity(0) else { return };
        let used = self.map.footprint();
        if used <= quota + quota / QUOTA_OVERRUN_DIVISOR {
            return;
        }
        self.voter_limits.is_quota_doubled = true;

        // Only a snapshot writes a table, and a node without a log bound (`max_raft_state`) takes no regular snapshots.
        let may_move = view.cluster_allows_tables || self.tables.are_allowed(&self.map, view);
        if !may_move || self.config.max_raft_state.is_none() {
            tracing::warn!(
                used,
                quota,
                "the map is larger than the memory allows with a margin, so its quota is doubled: memory may run out under load; \
                 delete keys, or add memory"
            );
        }
    }
}
