//! The account of a node's disk. Flushes, merges, transfers, admission and the quota all ask [`DiskBudget`] for space, so their
//! answers agree.
//!
//! Tables are immutable, so a delete frees no space until a merge rewrites them, and that merge needs space for its output while
//! its inputs still exist. A node that let its disk fill up could never shrink again. So the budget always sets aside the output
//! of a *full merge*, a merge of all tables:
//!
//! ```text
//! |<------------------------------- capacity ------------------------------->|
//! | tables | flush | log | full_merge, or the replaced tables |     spare    |
//! |<------------------------- needed ------------------------>|
//! ```
//!
//! A disk with nothing to spare is *low*. Its node merges before it flushes, and if no merge can help, writes that store a value
//! are refused. Deletes go on, and shrink the full merge until it fits. So a write can be refused while half of the disk is free:
//! that half is set aside for the merge.

/// A rewrite has the map on the disk twice: a full merge as its inputs and its output, a snapshot as the old and the new file.
const COPIES_DURING_REWRITE: u64 = 2;
/// The disk is this many times the default quota: the two copies, and a third for superseded records and the log.
const DISK_TO_QUOTA_RATIO: u64 = COPIES_DURING_REWRITE + 1;
/// The disk is at least this many times the log's bound. A map at its quota needs three quarters of the disk with the
/// [margin](with_margin), which leaves six bounds for the log's files and the trees.
const DISK_TO_LOG_RATIO: u64 = 24;
/// The Raft core takes entries until the log is this many times its bound.
pub const LOG_PEAK_RATIO: u64 = 2;
/// The log's files take up to this many times its bound: the log at its peak, and as many recycled segments.
const LOG_FILES_RATIO: u64 = 2 * LOG_PEAK_RATIO;
/// The margin of a table is one part in this many of its records, which is what indexes take with very long keys. They usually
/// take far less, and the rest holds the deletes that reach a low disk.
const MARGIN_DIVISOR: u64 = 8;
/// A reported capacity has this many significant bits, so it is less than 2 % too small.
const REPORTED_CAPACITY_BITS: u32 = 7;

/// What a disk has for a node's tables, and what claims that space. All sizes are in bytes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct DiskBudget {
    /// The free space, plus the files of all tables. The log's files are no part of it. `u64::MAX` if it is not known.
    pub capacity: u64,
    /// The files of the map's tables.
    pub tables: u64,
    /// The files of tables that a merge or a snapshot has replaced, and that are still open.
    pub replaced: u64,
    /// The most that the running merges write.
    pub merging: u64,
    /// The changes in memory, which the next flushes write.
    pub flush: u64,
    /// The most that the log's files may yet grow by.
    pub log: u64,
    /// The output of a full merge, with its [margin](with_margin).
    pub full_merge: u64,
}

/// The disk space to set aside for a table that holds `record_bytes`.
pub fn with_margin(record_bytes: u64) -> u64 {
    record_bytes.saturating_add(record_bytes / MARGIN_DIVISOR)
}

impl DiskBudget {
    /// The budget of a disk on which nothing claims `capacity` yet.
    pub fn new(capacity: u64) -> Self {
        Self { capacity, ..Self::default() }
    }

    /// The space that must be there for the node to flush its changes and then merge all tables.
    pub fn needed(self) -> u64 {
        // Replaced tables may borrow the space of the full merge, but not its margin for deletes.
        let set_aside = self.full_merge.max(with_margin(self.replaced));
        [self.tables, self.flush, self.log, set_aside].into_iter().fold(0, u64::saturating_add)
    }

    /// Whether the disk has nothing to spare.
    pub fn is_low(self) -> bool {
        self.needed() >= self.capacity
    }

    /// What a write of `bytes` adds to the [needed](Self::needed) space: it is flushed, and then it is in every full merge.
    pub fn cost_of_write(bytes: u64) -> u64 {
        bytes.saturating_add(with_margin(bytes))
    }

    /// The space that no table takes, and no running merge will.
    pub fn free(self) -> u64 {
        self.capacity.saturating_sub(self.tables + self.replaced + self.merging)
    }

    /// The free space that a merge can take without delaying a flush or the log.
    pub fn free_beside_flush(self) -> u64 {
        self.free().saturating_sub(self.flush + self.log)
    }

    /// Whether the changes in memory and the log fit now.
    pub fn fits_flush(self) -> bool {
        self.free() >= self.flush + self.log
    }

    /// Whether a full merge fits now, beside the replaced tables and the next flush.
    pub fn fits_full_merge(self) -> bool {
        self.free_beside_flush() >= self.full_merge
    }

    /// The budget once the running merges have ended and the replaced tables are closed, if those merges free nothing.
    #[must_use]
    pub fn settled(self) -> Self {
        Self { replaced: 0, merging: 0, ..self }
    }

    /// Whether the disk could hold a map of `live_bytes` in one table, and merge that table.
    pub fn holds_map(self, live_bytes: u64) -> bool {
        self.capacity / COPIES_DURING_REWRITE >= with_margin(live_bytes)
    }

    /// The budget that a disk of `capacity` would have with this map in one table, and with full trees and a full log.
    pub fn under_load(self, capacity: u64, log_bound: u64) -> Self {
        let log = LOG_PEAK_RATIO * log_bound;
        // The tree and the frozen tree each have half of the log's bound.
        let flush = log_bound;
        Self { capacity, tables: self.full_merge, flush, log, ..self.settled() }
    }

    /// The compacted log that fits beside the merged map, its next merge and the log itself, whose files have `log_file_bytes`.
    pub fn trailing_log_bytes(self, log_bound: u64, log_file_bytes: u64) -> u64 {
        let needed = COPIES_DURING_REWRITE * self.full_merge + log_bound.saturating_mul(LOG_FILES_RATIO);
        self.capacity.saturating_add(log_file_bytes).saturating_sub(needed)
    }

    /// The free space that a member needs to receive a table of `change_bytes` and then merge a map of `live_bytes`.
    pub fn needed_for_changes(change_bytes: u64, live_bytes: u64) -> u64 {
        // The receiving thread does not know the log's bound, and assumes the bound of a map at its quota.
        let log = live_bytes / (DISK_TO_LOG_RATIO / DISK_TO_QUOTA_RATIO);
        with_margin(change_bytes).saturating_add(with_margin(live_bytes)).saturating_add(log)
    }

    /// The capacity, rounded down so that the default quota does not follow every small file of another program. `None` for 0.
    pub fn reported_capacity(self) -> Option<u64> {
        let dropped_bits = (self.capacity.checked_ilog2()? + 1).saturating_sub(REPORTED_CAPACITY_BITS);
        Some(self.capacity >> dropped_bits << dropped_bits)
    }

    /// The default quota.
    pub fn quota(self) -> u64 {
        self.capacity / DISK_TO_QUOTA_RATIO
    }

    /// The default quota in a cluster whose leader may keep a map of up to `in_memory_bytes` in memory. That leader sends a snapshot
    /// file, which is one more copy beside the table that is built from it.
    pub fn quota_in_cluster(self, in_memory_bytes: u64) -> u64 {
        let beside_file = self.capacity / (DISK_TO_QUOTA_RATIO + 1);
        if in_memory_bytes > beside_file { beside_file } else { self.quota() }
    }

    /// The highest bound for the log beside tables.
    pub fn log_bound(self) -> u64 {
        self.capacity / DISK_TO_LOG_RATIO
    }

    /// The highest bound for the log of a map in memory, whose snapshot has `snapshot_bytes`.
    pub fn log_bound_beside_snapshots(self, snapshot_bytes: u64) -> u64 {
        (self.capacity - COPIES_DURING_REWRITE * snapshot_bytes.min(self.quota())) / LOG_FILES_RATIO
    }
}
