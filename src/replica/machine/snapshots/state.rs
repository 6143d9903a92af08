//! Holds what a replica remembers about its own snapshots.
//!
//! - The *latest* snapshot is the newest on this node's disk, and the one that lagging members are sent. If its file
//!   turns out to be damaged, those members wait for the next snapshot.
//! - The *next* snapshot is the one in progress, which [`NextSnapshot`] tracks.
//! - The outcome of the last attempt matters for a while. A failure is followed by a pause. A success frees disk space,
//!   so that a write which finds the disk full just then is worth retrying.
//!
//! Time is counted in ticks of the replica's timer.

use raftmap_storage::table::Table;
use raftmap_storage::types::{Index, SnapshotId};

use super::next::NextSnapshot;

/// The ticks between a failed snapshot and the next attempt.
const SNAPSHOT_RETRY_TICKS: u32 = 100;
/// Within this many ticks after a snapshot, the files that it replaces are unlinked, and any write that lacked disk
/// space has been retried.
const FREED_TICKS: u32 = 2 * SNAPSHOT_RETRY_TICKS;

/// This node's latest snapshot, and the progress of the next.
#[derive(Debug, Default)]
pub(crate) struct SnapshotState {
    /// The newest snapshot on this node's disk. Lagging members are sent this snapshot.
    latest: Option<SnapshotId>,
    /// A snapshot whose file is damaged or missing. Members that need it wait for the next snapshot.
    damaged: Option<SnapshotId>,
    pub(super) next: NextSnapshot,
    /// The ticks until the next attempt, after a snapshot has failed.
    retry_ticks: u32,
    /// Whether the last attempt found no free space on the disk, so that the log cannot be compacted.
    lacked_space: bool,
    /// The ticks until the space that the latest snapshot has freed is seen by everything that found the disk full. The
    /// countdown pauses while the next snapshot is written.
    freed_ticks: u32,
}

// The latest snapshot.
impl SnapshotState {
    pub(crate) fn new(latest: Option<SnapshotId>) -> Self {
        Self { latest, ..Self::default() }
    }

    pub(super) fn latest(&self) -> Option<SnapshotId> {
        self.latest
    }

    pub(super) fn set_latest(&mut self, snapshot: SnapshotId) {
        self.latest = Some(snapshot);
    }

    /// Returns the size of the latest snapshot's file, or 0 if there is none.
    pub(crate) fn latest_bytes(&self) -> u64 {
        self.latest.map_or(0, |latest| latest.length)
    }

    /// Returns the last index that the latest snapshot covers, or 0 if there is none.
    pub(crate) fn latest_index(&self) -> Index {
        self.latest.map_or(Index(0), |latest| latest.position.index)
    }

    /// Returns the latest snapshot, unless it is damaged.
    pub(crate) fn latest_undamaged(&self) -> Option<SnapshotId> {
        if self.latest != self.damaged { self.latest } else { None }
    }

    /// Marks `snapshot` as damaged if it is the latest. A late failure of an earlier snapshot's transfer is ignored.
    pub(crate) fn mark_damaged(&mut self, snapshot: SnapshotId) {
        if self.latest == Some(snapshot) {
            self.damaged = self.latest;
        }
    }

    /// Clears the mark of damage. Returns the latest snapshot if that was the damaged one.
    pub(super) fn take_damaged_latest(&mut self) -> Option<SnapshotId> {
        let damaged = self.damaged.take();
        if damaged == self.latest { damaged } else { None }
    }
}

// The next snapshot.
impl SnapshotState {
    /// Returns whether a snapshot has been taken and is not yet written.
    pub(crate) fn is_writing(&self) -> bool {
        !self.next.is_idle()
    }

    /// Releases the next snapshot's pairs in memory, once they have been written as a [table](crate::replica::tables).
    pub(crate) fn on_memtable_flushed(&mut self) {
        self.next.release_frozen_pairs();
    }

    /// Lets the next snapshot use the table `merged` in place of the tables from which it was merged.
    pub(crate) fn on_tables_merged(&mut self, merged: &Table) {
        self.next.replace_tables(merged);
    }

    /// Closes the next snapshot's tables, after the map has given up its own.
    pub(crate) fn on_tables_dropped(&mut self) {
        self.next.release_table_files();
    }
}

// The outcome of the last attempt.
impl SnapshotState {
    pub(crate) fn tick(&mut self) {
        self.retry_ticks = self.retry_ticks.saturating_sub(1);
        if !self.is_writing() {
            self.freed_ticks = self.freed_ticks.saturating_sub(1);
        }
    }

    /// Starts the pause that follows a failed attempt.
    pub(super) fn pause_before_retry(&mut self) {
        self.retry_ticks = SNAPSHOT_RETRY_TICKS;
    }

    /// Returns whether a snapshot has failed, and the pause before the next attempt is still running.
    pub(crate) fn has_retry_pending(&self) -> bool {
        self.retry_ticks > 0
    }

    pub(super) fn set_lacked_space(&mut self, lacked_space: bool) {
        self.lacked_space = lacked_space;
    }

    /// Returns whether the last attempt to write a snapshot found the disk full.
    pub(crate) fn lacked_space(&self) -> bool {
        self.lacked_space
    }

    /// Records that a new snapshot has made its predecessor and a part of the log obsolete.
    pub(super) fn expect_freed_space(&mut self) {
        self.freed_ticks = FREED_TICKS;
    }

    /// Returns whether disk space is about to become free, because a snapshot is replacing its predecessor and the log,
    /// or has just done so.
    pub(crate) fn is_returning_space(&self) -> bool {
        (self.is_writing() && !self.lacked_space) || self.is_new()
    }

    /// Returns whether the latest snapshot was written so recently that its predecessor may still be on the disk.
    pub(crate) fn is_new(&self) -> bool {
        self.freed_ticks > 0
    }
}
