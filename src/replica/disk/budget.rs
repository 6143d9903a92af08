//! Accounts for the space on a node's disk.
//!
//! Flushes, merges, snapshot transfers, the bounds on writes and the [quota](crate::replica::bounds::quota) all ask a
//! [`DiskBudget`] what fits, so their answers agree. The budget is a plain value, which [`space`](super::space)
//! computes from the map's needs and the latest measurement of the disk.
//!
//! [Tables](crate::replica::tables) are immutable, so a delete frees no space until a merge rewrites them, and that
//! merge needs space for its output while its inputs still exist. A node that let its disk fill up could never shrink
//! again. So the budget always sets aside the output of a [full merge](crate::replica::tables):
//!
//! ```text
//! |<------------------------------- capacity ------------------------------->|
//! | tables | flush | log | full_merge, or the replaced tables |     spare    |
//! |<------------------------- needed ------------------------>|
//! ```
//!
//! A node whose disk is [low](crate::replica::disk) merges before it flushes more changes from memory to a table, and
//! if no merge can help, writes that store a value are refused. Deletes are still accepted, and shrink the output of
//! the full merge until it fits. So a write can be refused while half of the disk is free: that half is set aside for
//! the merge.
//!
//! For example, take 4 GB of live records in 5 GB of tables, with 0.1 GB of changes in memory and 0.4 GB by which the
//! log may grow. A full merge writes up to 4.5 GB, including a margin. The node needs 10 GB, so a disk of 10 GB is low
//! although 5 GB are free.
//!
//! A map in memory has the same budget, with its latest snapshot for the tables and its next for the full merge.

/// The copies of the map that are on the disk while the map is rewritten: the inputs and the output of a full merge, or
/// the old and the new snapshot file.
const COPIES_DURING_REWRITE: u64 = 2;
/// The ratio of the disk's capacity to the default quota. It allows for the two copies during a rewrite, and for a
/// third part that holds overwritten records and the log.
const DISK_TO_QUOTA_RATIO: u64 = COPIES_DURING_REWRITE + 1;
/// The lowest ratio of the disk's capacity to the log bound. Two copies of a map at its quota, with their
/// [margins](with_margin), take three quarters of the disk. The last quarter is then six log bounds, for the log's
/// files and the changes in memory.
const DISK_TO_LOG_RATIO: u64 = 24;
/// On a disk that is low on space, superseded records are tolerated up to one part in this many of the live records.
/// There it is worth writing sixteen bytes to free one.
pub const LOW_DISK_SUPERSEDED_DIVISOR: u64 = 16;
/// The Raft core accepts entries until the log is this many times its bound.
pub const LOG_PEAK_RATIO: u64 = 2;
/// The budget lets the log's files grow to this many times the log bound: the log at its peak, the unused parts of its
/// first and last file, and the spare file. With less, the log of a member with slow jobs takes the space of its merge.
pub const LOG_CLAIM_RATIO: u64 = LOG_PEAK_RATIO + 1;
/// The log's files take up to this many times the log bound: the log at its peak, and as much again in segments that
/// are kept for reuse.
const LOG_FILES_RATIO: u64 = 2 * LOG_PEAK_RATIO;
/// A file system may keep one part in this many of its size for itself. A small ext4 keeps 8 %, mostly for root.
const FILE_SYSTEM_DIVISOR: u64 = 8;
/// The margin for a table is one part in this many of its records. The table's indexes take that much with very long
/// keys. They usually take far less, and the rest of the margin holds the deletes that are written to a low disk.
const MARGIN_DIVISOR: u64 = 8;

/// The space that a disk has for a node's tables, and the claims on that space. All sizes are in bytes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct DiskBudget {
    /// The free space, plus the files of all tables. The log's existing files are not included. `u64::MAX` if unknown.
    pub capacity: u64,
    /// The size of the files of the map's tables.
    pub tables: u64,
    /// The size of the tables that a merge or a snapshot has replaced, but that are still open.
    pub replaced: u64,
    /// The most that the running merges will write.
    pub merging: u64,
    /// The size of the changes in memory, which the next flushes will write.
    pub flush: u64,
    /// The most by which the log's files may still grow.
    pub log: u64,
    /// The size of the output of a full merge, with its [margin](with_margin).
    pub full_merge: u64,
}

/// Returns the disk space to set aside for a table that holds `record_bytes` of records: the records, and a margin for
/// the table's indexes.
pub fn with_margin(record_bytes: u64) -> u64 {
    record_bytes.saturating_add(record_bytes / MARGIN_DIVISOR)
}

impl DiskBudget {
    /// Returns the budget of a disk with `capacity` bytes, on which nothing is claimed yet.
    pub fn new(capacity: u64) -> Self {
        Self { capacity, ..Self::default() }
    }

    /// Returns the capacity that the node needs to flush its changes and then merge all tables.
    pub fn needed(self) -> u64 {
        // Replaced tables may borrow the space of the full merge, but not its margin for deletes.
        let set_aside = self.full_merge.max(with_margin(self.replaced));
        [self.tables, self.flush, self.log, set_aside].into_iter().fold(0, u64::saturating_add)
    }

    /// Returns whether the disk is low: it has nothing beyond the [needed](Self::needed) space.
    pub fn is_low(self) -> bool {
        self.needed() >= self.capacity
    }

    /// Returns what a write of `bytes` adds to the [needed](Self::needed) space. The write counts twice: in the table
    /// to which it is flushed, and in the output of a full merge.
    pub fn cost_of_write(bytes: u64) -> u64 {
        bytes.saturating_add(with_margin(bytes))
    }

    /// Returns the space that is neither taken by a table nor promised to a running merge.
    pub fn free(self) -> u64 {
        self.capacity.saturating_sub(self.tables + self.replaced + self.merging)
    }

    /// Returns the free space that a merge can take without delaying a flush or the log.
    pub fn free_beside_flush(self) -> u64 {
        self.free().saturating_sub(self.flush + self.log)
    }

    /// Returns whether the free space holds the changes in memory and the growth of the log.
    pub fn fits_flush(self) -> bool {
        self.free() >= self.flush + self.log
    }

    /// Returns whether a full merge fits at once, beside the replaced tables and the next flush.
    pub fn fits_full_merge(self) -> bool {
        self.free_beside_flush() >= self.full_merge
    }

    /// Returns the budget as it will be once the running merges have ended and the replaced tables are closed. It
    /// assumes that those merges free nothing.
    #[must_use]
    pub fn settled(self) -> Self {
        Self { replaced: 0, merging: 0, ..self }
    }

    /// Returns whether the disk could hold one table with `live_bytes` of records, and also merge that table.
    pub fn holds_map(self, live_bytes: u64) -> bool {
        self.capacity / COPIES_DURING_REWRITE >= with_margin(live_bytes)
    }

    /// Returns how much compacted log can be kept for lagging members, beside the merged map, its next merge and the
    /// regular log. `log_file_bytes` is the size of the log's existing files, which the capacity does not include.
    pub fn trailing_log_bytes(self, log_bound: u64, log_file_bytes: u64) -> u64 {
        let needed = COPIES_DURING_REWRITE * self.full_merge + log_bound.saturating_mul(LOG_FILES_RATIO);
        self.capacity.saturating_add(log_file_bytes).saturating_sub(needed)
    }

    /// Returns the free space that a member needs to receive a table of `change_bytes` from its leader, and then merge
    /// a map of `live_bytes`.
    pub fn needed_for_changes(change_bytes: u64, live_bytes: u64) -> u64 {
        // The receiving thread does not know the log bound, and assumes the bound for a map that is at its quota.
        let log = live_bytes / (DISK_TO_LOG_RATIO / DISK_TO_QUOTA_RATIO);
        with_margin(change_bytes).saturating_add(with_margin(live_bytes)).saturating_add(log)
    }

    /// Returns the default quota that this disk allows.
    pub fn quota(self) -> u64 {
        self.capacity / DISK_TO_QUOTA_RATIO
    }

    /// Returns the default quota in a cluster whose leader may keep a map of up to `in_memory_bytes` in memory.
    ///
    /// Such a leader sends a snapshot file, from which the member builds a table. That file is one more copy of the map
    /// on the disk, so the quota is lower, unless the map moves to tables before it reaches the lower quota.
    pub fn quota_in_cluster(self, in_memory_bytes: u64) -> u64 {
        let beside_file = self.capacity / (DISK_TO_QUOTA_RATIO + 1);
        if in_memory_bytes > beside_file { beside_file } else { self.quota() }
    }

    /// Returns the highest log bound that this disk allows for a map with tables.
    pub fn log_bound(self) -> u64 {
        self.capacity / DISK_TO_LOG_RATIO
    }

    /// Returns the highest log bound for a map in memory that leaves space for two snapshots of `snapshot_bytes` each.
    pub fn log_bound_beside_snapshots(self, snapshot_bytes: u64) -> u64 {
        let for_snapshots = COPIES_DURING_REWRITE * with_margin(snapshot_bytes.min(self.quota()));
        (self.capacity - self.capacity / FILE_SYSTEM_DIVISOR - for_snapshots) / LOG_FILES_RATIO
    }
}
