//! Computes the automatic quota.
//!
//! The *quota* is the size beyond which the map may not grow. The *automatic quota* applies unless an operator sets
//! another.
//!
//! Every voter holds the whole map, so the automatic quota is the largest map that the weakest voter can hold.
//!
//! The size of a map is its *footprint*: the bytes of all keys and values, plus an overhead for each pair and each TTL.
//! A voter holds the map in one of two places:
//!
//! - In memory. A part of the memory is reserved for the process, and the rest must hold three copies of the map.
//! - In [tables](crate::replica::tables). [`DiskBudget`] computes the
//!   footprint that a disk can hold.
//!
//! For example, a voter with 2 GiB of memory reserves 512 MiB, and holds a map of a third of the rest: 512 MiB. With
//! tables on a disk of 30 GiB, it holds a third of that disk: 10 GiB. Only the disk's size counts, and not its free
//! space, so a program that fills one voter's disk does not lower the quota of all.
//!
//! # Doubling
//!
//! After an upgrade, or a restart with less memory, the map may already be much larger than the memory allows with a
//! safe margin. Every write that grows the map would then be refused. So the quota is doubled until the map has shrunk.
//!
//! For example, take voters whose memory allows a quota of 800 MiB:
//!
//! | size of the map        | event                                     | quota     |
//! |------------------------|-------------------------------------------|-----------|
//! | 850 MiB                | none: the excess is at most an eighth     | 800 MiB   |
//! | 1,000 MiB              | doubling begins                           | 1,600 MiB |
//! | shrinks to 700 MiB     | none                                      | 1,600 MiB |
//! | shrinks to 640 MiB     | doubling ends, at four fifths of 800 MiB  | 800 MiB   |
//!
//! Only what the memory allows is doubled. A limit that comes from a disk stays as it is.

use raftmap_storage::types::NodeId;

use crate::replica::disk::budget::DiskBudget;
use crate::replica::tables::sizes::{TableSizeLimits, automatic_quota};
use crate::wire::quota::QuotaSource;

/// Doubling begins when the map exceeds the automatic quota by more than the quota divided by this number.
pub(super) const QUOTA_OVERRUN_DIVISOR: u64 = 8;
/// Doubling ends when the map has shrunk to this many fifths of the quota that the memory allows.
const DOUBLED_QUOTA_END_FIFTHS: u64 = 4;

/// A voter whose memory is known.
#[derive(Clone, Copy, Debug)]
pub(in crate::replica) struct Voter {
    pub(in crate::replica) id: NodeId,
    /// The bytes of memory that the voter's process may use.
    pub(in crate::replica) memory: u64,
    /// The size of the voter's disk in bytes. `None` if the voter cannot move the map to tables.
    pub(in crate::replica) table_disk: Option<u64>,
    /// The same for the snapshots of a map in memory. `None` if the voter writes none, or its disk is unknown.
    pub(in crate::replica) snapshot_disk: Option<u64>,
    /// Whether the voter has moved the map to tables, where it stays with any memory.
    pub(in crate::replica) has_tables: bool,
}

/// The memory and the disks from which the limits on writes follow.
#[derive(Clone, Copy, Debug)]
pub(in crate::replica) struct Resources<'a> {
    /// The voters whose memory is known, including those that are down.
    pub(in crate::replica) voters: &'a [Voter],
    /// The memory of the voter that has the most, in bytes. `None` if some voter has no known limit.
    pub(in crate::replica) most_memory: Option<u64>,
    pub(in crate::replica) own_id: NodeId,
    pub(in crate::replica) own_sizes: TableSizeLimits,
    /// Whether this node frees its memory by moving a large map to tables.
    pub(in crate::replica) moves_to_tables: bool,
    pub(in crate::replica) has_operator_quota: bool,
    pub(in crate::replica) is_sole_member: bool,
    /// Whether this is a [private map](crate::replica::machine::private). Its errors name the process instead of a
    /// member.
    pub(in crate::replica) is_private_map: bool,
}

/// The largest map that a memory or a disk can hold.
#[derive(Clone, Copy, Debug)]
struct MapCapacity {
    /// The size of that map, in bytes.
    footprint: u64,
    /// The memory or disk, which is named to a client whose write is refused.
    source: QuotaSource,
}

/// The automatic quota as of its latest update.
#[derive(Debug, Default)]
pub(super) struct AutomaticQuota {
    /// `None` if no voter's memory is known.
    capacity: Option<MapCapacity>,
    is_doubled: bool,
}

impl AutomaticQuota {
    /// Returns the quota in bytes, or `None` if no voter's memory is known.
    #[inline]
    pub(super) fn bytes(&self) -> Option<u64> {
        self.capacity.map(|capacity| capacity.footprint)
    }

    /// Returns the memory or the disk that sets the quota.
    #[inline]
    pub(super) fn source(&self) -> Option<QuotaSource> {
        self.capacity.map(|capacity| capacity.source)
    }

    /// Recomputes the quota for a map whose footprint is `used`.
    pub(super) fn update(&mut self, used: u64, resources: &Resources<'_>) {
        let Some(smallest) = resources.least_memory() else {
            *self = Self::default();
            return;
        };
        let memory_quota = automatic_quota(smallest.memory);

        if !self.is_doubled && !resources.has_operator_quota {
            self.double_if_far_exceeded(used, resources);
        }
        // This also applies if doubling has just begun: the exceeded quota may be that of a disk, while the map fits
        // into memory.
        if used <= memory_quota / 5 * DOUBLED_QUOTA_END_FIFTHS {
            self.is_doubled = false;
        }

        let doubled = if self.is_doubled { memory_quota * 2 } else { 0 };
        self.capacity = resources.weakest(used, doubled);
    }

    /// Begins doubling if a map of `used` bytes is far beyond the undoubled quota.
    fn double_if_far_exceeded(&mut self, used: u64, resources: &Resources<'_>) {
        let Some(MapCapacity { footprint: quota, .. }) = resources.weakest(used, 0) else { return };
        self.is_doubled = used > quota + quota / QUOTA_OVERRUN_DIVISOR;

        if self.is_doubled && !resources.moves_to_tables {
            tracing::warn!(
                used,
                quota,
                "the map is larger than the memory allows with a margin, so its quota is doubled: memory may run out under load; \
                 delete keys, or add memory"
            );
        }
    }
}

impl Resources<'_> {
    /// Returns the voter with the least memory.
    pub(super) fn least_memory(&self) -> Option<&Voter> {
        self.voters.iter().min_by_key(|voter| (voter.memory, voter.id))
    }

    /// Returns the capacity of the voter that can hold the least, for a map of `used` bytes. A voter that cannot use
    /// tables is taken to hold at least `doubled` bytes.
    fn weakest(&self, used: u64, doubled: u64) -> Option<MapCapacity> {
        let capacities = self.voters.iter().map(|voter| self.capacity_of(voter, used, doubled));
        capacities.min_by_key(|capacity| capacity.footprint)
    }

    /// Returns the capacity of either the memory or the disk of `voter`, whichever will hold the map.
    fn capacity_of(&self, voter: &Voter, used: u64, doubled: u64) -> MapCapacity {
        let in_memory = self.capacity_in_memory(voter);
        let Some(in_tables) = self.capacity_in_tables(voter) else {
            let doubled = MapCapacity { footprint: in_memory.footprint.max(doubled), ..in_memory };
            return self.within_snapshot_disk(voter, doubled);
        };

        // A map that has outgrown the memory must go to the disk, even if the disk holds less.
        let has_outgrown_memory = voter.has_tables || used > largest_map_without_tables(Some(voter.memory));
        if has_outgrown_memory || in_tables.footprint > in_memory.footprint {
            in_tables
        } else {
            self.within_snapshot_disk(voter, in_memory)
        }
    }

    /// Returns the capacity of the memory of `voter`.
    fn capacity_in_memory(&self, voter: &Voter) -> MapCapacity {
        let source = if self.is_private_map {
            QuotaSource::Process { memory: voter.memory }
        } else {
            QuotaSource::Member { id: voter.id.0, memory: voter.memory }
        };
        MapCapacity { footprint: automatic_quota(voter.memory), source }
    }

    /// Returns the capacity of the disk of `voter`, or `None` if that voter cannot move the map to tables.
    fn capacity_in_tables(&self, voter: &Voter) -> Option<MapCapacity> {
        let disk = voter.table_disk?;

        // The disk must also hold the snapshot file of a leader that keeps the map in memory, and any voter may lead.
        let snapshot_bytes =
            if self.is_sole_member { 0 } else { largest_map_without_tables(self.most_memory) };
        let footprint = DiskBudget::new(disk).quota_in_cluster(snapshot_bytes);
        Some(MapCapacity { footprint, source: self.disk_source(voter.id, disk) })
    }

    /// Lowers `capacity` if the snapshots of so large a map would fill the disk of `voter`.
    fn within_snapshot_disk(&self, voter: &Voter, capacity: MapCapacity) -> MapCapacity {
        let Some(disk) = voter.snapshot_disk else { return capacity };

        let footprint = DiskBudget::new(disk).quota();
        if footprint >= capacity.footprint {
            return capacity;
        }
        MapCapacity { footprint, source: self.disk_source(voter.id, disk) }
    }

    /// Describes the disk of `member`, which has `space` bytes. A sole member is not named.
    fn disk_source(&self, member: NodeId, space: u64) -> QuotaSource {
        QuotaSource::Disk { id: if self.is_sole_member { None } else { Some(member.0) }, space }
    }
}

/// Returns the footprint above which a node with `memory` bytes moves the map to tables. `None` stands for a node
/// without a known memory limit.
fn largest_map_without_tables(memory: Option<u64>) -> u64 {
    TableSizeLimits::for_memory(memory).map_bytes
}
