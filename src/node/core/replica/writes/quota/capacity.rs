//! Computes how large a map the voters can hold. The result becomes the automatic [quota](super), the size beyond which
//! the map may not grow.
//!
//! The size of a map is its *footprint*: the bytes of all keys and values, plus an overhead for each pair and each TTL.
//! A voter holds the map in one of two places:
//!
//! - In memory. A part of the memory is reserved for the process, and the rest must hold three copies of the map.
//! - In *tables*, which are sorted files on disk. Clusters allow tables from cluster version 4 on. [`DiskBudget`]
//!   computes the footprint that a disk can hold.
//!
//! For example, a voter with 2 GiB of memory reserves 512 MiB, and holds a map of a third of the rest: 512 MiB. With
//! tables on a disk of 30 GiB, it holds a third of that disk: 10 GiB.

use raftmap_storage::types::NodeId;

use crate::node::core::replica::Replica;
use crate::node::core::tables::budget::DiskBudget;
use crate::node::core::tables::sizes::TableSizeLimits;
use crate::wire::quota::QuotaSource;

/// The memory that is reserved for the process itself, its queues and its log. At most half of the memory is reserved.
const PROCESS_RESERVED_MEMORY_BYTES: u64 = 512 << 20;
/// The number of copies of the map that must fit in memory: the map itself, the image that a snapshot or a backup holds
/// while every pair is overwritten, and a snapshot that is being installed.
const MAP_COPIES_BUDGETED_IN_MEMORY: u64 = 3;

/// Returns the default quota for a map in memory, on a node that may use `memory` bytes.
pub fn automatic_quota(memory: u64) -> u64 {
    (memory - PROCESS_RESERVED_MEMORY_BYTES.min(memory / 2)) / MAP_COPIES_BUDGETED_IN_MEMORY
}

/// The largest map that a memory or a disk can hold.
#[derive(Clone, Copy, Debug)]
pub(super) struct MapCapacity {
    /// The size of that map, in bytes.
    pub(super) footprint: u64,
    /// The memory or disk, which is named to a client whose write is refused.
    pub(super) source: QuotaSource,
}

/// A voter whose memory is known.
#[derive(Clone, Copy, Debug)]
struct Voter {
    id: NodeId,
    /// The bytes of memory that the voter's process may use.
    memory: u64,
}

impl Replica {
    /// Returns the capacity of the voter that can hold the least, or `None` if no voter's memory is known.
    ///
    /// `doubled_quota` is given while the quota is [doubled](super::doubling). A voter that cannot use tables is then
    /// taken to hold at least that footprint.
    pub(super) fn weakest_voter_capacity(&self, doubled_quota: Option<u64>) -> Option<MapCapacity> {
        self.membership
            .voter_memory_limits()
            .map(|(memory, id)| self.voter_capacity(Voter { id, memory }, doubled_quota))
            .min_by_key(|capacity| capacity.footprint)
    }

    /// Returns the capacity of either the memory or the disk of `voter`, whichever will hold the map.
    fn voter_capacity(&self, voter: Voter, doubled_quota: Option<u64>) -> MapCapacity {
        let mut in_memory = self.capacity_in_memory(voter);

        let Some(in_tables) = self.capacity_in_tables(voter.id) else {
            if let Some(doubled_quota) = doubled_quota {
                in_memory.footprint = in_memory.footprint.max(doubled_quota);
            }
            return in_memory;
        };

        // A map that has outgrown the memory must go to the disk, even if the disk holds less.
        let has_outgrown_memory = self.map.footprint() > largest_map_without_tables(Some(voter.memory));
        if has_outgrown_memory || in_tables.footprint > in_memory.footprint { in_tables } else { in_memory }
    }

    /// Returns the capacity of the memory of `voter`.
    fn capacity_in_memory(&self, voter: Voter) -> MapCapacity {
        // A private map is a single node without a network. Its errors name the process instead of a member.
        let is_private_map = self.private_time.is_some();
        let source = if is_private_map {
            QuotaSource::Process { memory: voter.memory }
        } else {
            QuotaSource::Member { id: voter.id.0, memory: voter.memory }
        };

        MapCapacity { footprint: automatic_quota(voter.memory), source }
    }

    /// Returns the capacity of the disk of `voter`, or `None` if that voter cannot move the map to tables.
    fn capacity_in_tables(&self, voter: NodeId) -> Option<MapCapacity> {
        let view = self.view();
        let disk_bytes = if voter == self.membership.node_id() {
            self.tables.capacity_for_quota(&self.map, view)?
        } else {
            self.membership.peer_table_capacity(voter)?
        };

        // The disk must also hold a snapshot file from the leader. A sole member is never sent one.
        let snapshot_bytes = if view.is_sole_member { 0 } else { self.largest_snapshot_file_bytes() };
        let footprint = DiskBudget::new(disk_bytes).quota_in_cluster(snapshot_bytes);

        let id = if view.is_sole_member { None } else { Some(voter.0) };
        Some(MapCapacity { footprint, source: QuotaSource::Disk { id, space: disk_bytes } })
    }

    /// Returns the footprint of the largest map that a leader may send as a snapshot file. Only a leader that keeps the
    /// map in memory sends such a file, and any voter may lead.
    fn largest_snapshot_file_bytes(&self) -> u64 {
        let voters = self.raft.configuration().voters();
        let memories = voters.map(|member| self.membership.memory_limit_of(member.id));
        memories.map(largest_map_without_tables).max().unwrap_or(0)
    }

    /// Lowers `capacity` if the snapshots of so large a map would fill this node's disk.
    pub(super) fn lower_to_own_disk(&self, capacity: MapCapacity) -> MapCapacity {
        // There is no such limit if the map's snapshots do not hold all pairs, or if the disk's size is unknown.
        let Some(budget) = self.tables.snapshot_budget(&self.map) else { return capacity };
        let Some(disk_bytes) = budget.reported_capacity() else { return capacity };

        let footprint = DiskBudget::new(disk_bytes).quota();
        if footprint >= capacity.footprint {
            return capacity;
        }

        let id = if self.is_sole_member() { None } else { Some(self.membership.node_id().0) };
        MapCapacity { footprint, source: QuotaSource::Disk { id, space: disk_bytes } }
    }
}

/// Returns the footprint above which a node with `memory` bytes moves the map to tables. `None` stands for a node
/// without a known memory limit.
fn largest_map_without_tables(memory: Option<u64>) -> u64 {
    TableSizeLimits::for_memory(memory).map_bytes
}
