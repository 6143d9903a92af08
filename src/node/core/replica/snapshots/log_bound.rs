//! Computes the *log bound*, the size in bytes that the log should stay below.
//!
//! A map that is larger than memory keeps its pairs in *tables* on disk, and `self.tables` computes its bound. (That
//! field also tracks the disk's capacity, for every kind of map.) For a map in memory, [`Replica::log_bound`] takes
//! three steps. The figures are for a map of 300 MiB:
//!
//! 1. It starts with the *configured* bound, `config.max_raft_state`, say 64 MiB. `None` means an unbounded log.
//! 2. It lets the bound grow with the map, as [`LogGrowthPolicy`] says, because each snapshot writes the whole map. A
//!    policy of half the map's size gives 150 MiB.
//! 3. It caps the bound so that the log's files and two snapshots fit into the disk's *capacity*. On a large disk, the
//!    bound stays at 150 MiB.
//!
//! Two more sizes are derived from the log bound:
//!
//! - The *hard limit* is the size at which the Raft core refuses new entries. It is twice the bound, here 300 MiB.
//! - The *affordable* bound decides when a snapshot is due. It equals the log bound while the disk's *free* space is
//!   ample for the next snapshot, here more than 600 MiB. With less, it falls back to the configured 64 MiB, so that
//!   the snapshot comes early.
//!
//! The map's size in all of this is `peak_map_bytes`: the size of the latest snapshot, or a larger size that
//! [`Replica::track_map_growth`] has recorded since.

use crate::node::core::replica::{LogGrowthPolicy, Replica};
use crate::node::core::tables::budget::LOG_PEAK_RATIO;

impl Replica {
    /// Returns the log bound in bytes, or `None` if the log is unbounded.
    pub(in crate::node::core::replica) fn log_bound(&self) -> Option<u64> {
        if let Some(bound) = self.tables.log_bound(&self.map) {
            return Some(bound);
        }

        let configured = self.config.max_raft_state?;
        let map_bytes = self.snapshot.peak_map_bytes();
        let grown = self.config.log_growth.log_bound(configured, map_bytes);

        // If the last snapshot found the disk full, skip the cap: the log must take the deletes that shrink the map.
        if self.snapshot.lacked_space() {
            return Some(grown);
        }
        match self.tables.snapshot_budget(&self.map) {
            Some(budget) => Some(grown.min(budget.log_bound_beside_snapshots(map_bytes))),
            None => Some(grown),
        }
    }

    /// Returns the log bound, but at most the configured bound if the free space may be too small for the next
    /// snapshot.
    ///
    /// Returns `None` if the log is unbounded, or if free space is short and no bound is configured.
    pub(super) fn affordable_log_bound(&self) -> Option<u64> {
        let bound = self.log_bound()?;
        if self.next_snapshot_fits_disk(bound) {
            return Some(bound);
        }

        let configured = self.config.max_raft_state?;
        Some(bound.min(configured))
    }

    /// Returns whether the free disk space will hold the snapshot that follows a log of `log_bytes`.
    fn next_snapshot_fits_disk(&self, log_bytes: u64) -> bool {
        let map_bytes = self.snapshot.peak_map_bytes();
        if map_bytes == 0 {
            return true;
        }

        // Until then the map may double, or grow by a whole log of new keys.
        let growth = map_bytes.max(log_bytes);
        self.disk.free_bytes > map_bytes.saturating_add(growth)
    }

    /// Records the size of a growing map in memory, so that the log bound rises between two snapshots. A snapshot in
    /// the middle of a bulk load would only copy what the log already holds.
    ///
    /// This applies only under [`LogGrowthPolicy::Long`]. The other policies go by the size of the latest snapshot.
    pub(super) fn track_map_growth(&mut self) {
        if self.config.log_growth != LogGrowthPolicy::Long || self.tables.log_bound(&self.map).is_some() {
            return;
        }

        let map_bytes = self.map.pair_records_bytes();
        if map_bytes > self.snapshot.peak_map_bytes() {
            self.snapshot.raise_peak_map_bytes(map_bytes);
            self.set_hard_log_limit();
        }
    }

    /// Recomputes how much log is kept, after the latest snapshot or the sizes behind the bound have changed.
    ///
    /// The map's size is taken from the latest snapshot again. The Raft core is told how many entries before that
    /// snapshot to keep for slow followers, and gets a new hard limit.
    pub(in crate::node::core::replica) fn recompute_log_retention(&mut self) {
        self.snapshot.reset_peak_map_bytes();
        self.update_trailing_log();
        self.set_hard_log_limit();
    }

    /// Gives the Raft core its hard limit on the log, which is [`LOG_PEAK_RATIO`] times the log bound.
    pub(in crate::node::core::replica) fn set_hard_log_limit(&mut self) {
        // What the Raft core calls its log bound is the hard limit.
        self.raft.set_log_bound(self.log_bound().map(|bound| bound.saturating_mul(LOG_PEAK_RATIO)));
    }
}
