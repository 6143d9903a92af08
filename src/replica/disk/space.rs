//! Builds the [budget](super::budget) of a node's disk from two values: the [`DiskSpace`] that there is, and the
//! [`MapNeeds`] that the map has.
//!
//! *Capacity* is the free space plus the files that hold the map. Unlike the free space, it does not change as the map
//! grows.

use super::budget::{DiskBudget, with_margin};

/// A disk of this many times the tables and the changes in memory is far from low.
const AMPLE_DISK_RATIO: u64 = 8;

/// The sizes of a node's log and snapshot, in bytes.
#[derive(Clone, Copy, Debug, Default)]
pub struct NodeFiles {
    /// The latest snapshot's file.
    pub snapshot_bytes: u64,
    /// The log's files.
    pub log_bytes: u64,
    /// The entries after the recorded snapshot.
    pub log_entry_bytes: u64,
    /// The size to which the log's files may grow. `u64::MAX` if the log is unbounded.
    pub log_bytes_max: u64,
}

/// What a disk has for the map at one moment. [`OwnDisk::space`](super::own::OwnDisk::space) returns it.
#[derive(Clone, Copy, Debug, Default)]
pub struct DiskSpace {
    /// The capacity for tables, without what the log has taken since the measurement. `None` if it is unknown.
    pub capacity: Option<u64>,
    /// The size of the disk, if it is known.
    pub size: Option<u64>,
    /// The measured size of all snapshot files and temporary files.
    pub snapshot_files_bytes: u64,
    pub files: NodeFiles,
}

/// The disk space that a map takes, and that it needs to be written again. All sizes are in bytes.
#[derive(Clone, Copy, Debug, Default)]
pub struct MapNeeds {
    pub has_tables: bool,
    /// Whether snapshots or merges write the map again. They do not in a read-only map, nor in a map in memory whose log
    /// is unbounded.
    pub is_rewritten: bool,
    /// The map's size as the quota counts it.
    pub footprint: u64,
    /// The records of one table that would hold the whole map.
    pub live: u64,
    /// How much the live records have shrunk since the recorded snapshot.
    pub deleted: u64,
    /// A snapshot's file without any pairs.
    pub snapshot_overhead: u64,
    /// The files of the map's tables.
    pub tables: u64,
    /// The tables that a merge or a snapshot has replaced, but that are still open.
    pub replaced: u64,
    /// The most that the running merges will write.
    pub merging: u64,
    /// The changes in memory, which the next flushes will write.
    pub changes: u64,
    /// The output of a merge of all tables, if nothing in it can be compressed.
    pub merged_unpacked: u64,
    /// That output, if it compresses like the existing tables.
    pub merged_packed: u64,
}

impl DiskSpace {
    /// Returns the budget for the map's tables. If the disk is unknown, everything fits into that budget.
    pub fn table_budget(self, needs: MapNeeds) -> DiskBudget {
        DiskBudget {
            capacity: self.capacity.unwrap_or(u64::MAX),
            tables: needs.tables,
            replaced: needs.replaced,
            merging: needs.merging,
            flush: needs.changes,
            log: self.log_claim(needs, self.files.log_bytes),
            // A fixed margin usually covers the output's indexes. Small blocks or very long keys need more, which the
            // existing tables show.
            full_merge: with_margin(needs.live).max(needs.merged_unpacked),
        }
    }

    /// Returns the budget that keeps space for another copy of the map, whether that is in tables or in memory. Returns
    /// `None` if the disk is unknown, or if the node writes no copies.
    pub fn reserve(self, needs: MapNeeds) -> Option<DiskBudget> {
        let capacity = self.capacity?;
        if !needs.is_rewritten {
            return None;
        }
        if needs.has_tables {
            return Some(self.table_budget(needs));
        }

        // The latest snapshot stands for the tables, and the next for their merge. After that one has been written, the
        // disk must hold a copy again. The margins let the same budget cover the map's first table.
        let copy = with_margin(needs.live) + needs.snapshot_overhead;
        Some(DiskBudget {
            capacity: capacity.saturating_add(self.snapshot_files_bytes),
            tables: self.files.snapshot_bytes,
            flush: copy.saturating_sub(self.files.snapshot_bytes),
            log: self.log_claim(needs, self.files.log_bytes),
            full_merge: copy,
            ..DiskBudget::default()
        })
    }

    /// Returns whether the disk has the little free space without which not even an emptied map could be written again.
    pub fn lets_map_shrink(self, needs: MapNeeds) -> bool {
        self.reserve(needs).is_none_or(|budget| budget.settled().free() >= needs.snapshot_overhead)
    }

    /// Returns whether the disk is large enough for a map with `live_bytes` of records to move to tables. The disk must
    /// hold the first table and a merge of that table, or no delete could ever free space.
    pub fn holds_first_table(self, live_bytes: u64) -> bool {
        // The move frees the map's copy in the snapshot and the log.
        let freed = live_bytes.min(self.files.snapshot_bytes + self.files.log_bytes);
        DiskBudget::new(self.capacity.unwrap_or(u64::MAX).saturating_add(freed)).holds_map(live_bytes)
    }

    /// Returns the size of the replaced snapshots and of the files that the log keeps for reuse, which a purge of the log
    /// deletes. Returns 0 for a map in memory, whose capacity includes them.
    pub fn leftover_bytes(self, has_tables: bool) -> u64 {
        if has_tables { self.snapshot_files_bytes.saturating_sub(self.files.snapshot_bytes) } else { 0 }
    }

    /// Returns the space to set aside for the growth of a log whose files have `file_bytes`. That is at most the size of
    /// the map, because a small map must not have writes refused for a log that it may never have.
    pub(super) fn log_claim(self, needs: MapNeeds, file_bytes: u64) -> u64 {
        self.files.log_bytes_max.saturating_sub(file_bytes).min(needs.footprint)
    }
}

/// Returns whether `capacity` is far more than tables and changes of `map_bytes` need. This cheap check spares the usual
/// write a budget.
#[inline]
pub fn is_ample(capacity: u64, map_bytes: u64) -> bool {
    capacity / AMPLE_DISK_RATIO > map_bytes
}
