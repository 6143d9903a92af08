//! Computes the *log bound*, the size in bytes that the log should stay below.
//!
//! A snapshot is due shortly before the log reaches its bound, and the Raft core refuses new entries well above it.
//!
//! A map that is larger than memory keeps its pairs in *tables* on disk, and `self.tables` computes its bound. For a
//! map in memory, the bound is derived in three steps:
//!
//! 1. It starts as the *configured* bound, `config.max_raft_state`. If that is `None`, the log is unbounded.
//! 2. It grows with the map, as [`LogGrowthPolicy`] says, because each snapshot writes the whole map.
//! 3. On a small disk, it is lowered to what fits beside the snapshots.
//!
//! For example, a configured bound of 64 MiB may grow to 150 MiB for a map of 300 MiB. That map needs more than 600 MiB
//! free for its next snapshot. With less, [`Replica::affordable_log_bound`] is 64 MiB, and the snapshot comes early.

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

        // While no snapshot fits, ignore the disk's limit: the log must take the deletes that shrink the map.
        if self.snapshot.lacked_space() {
            return Some(grown);
        }
        match self.tables.snapshot_budget(&self.map) {
            Some(budget) => Some(grown.min(budget.log_bound_beside_snapshots(map_bytes))),
            None => Some(grown),
        }
    }

    /// Returns the log bound, but at most the configured bound if the disk may be too small for the next snapshot.
    /// Returns `None` if a bound that is needed for the answer does not exist.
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

    /// Under [`LogGrowthPolicy::Long`], lets the log bound grow with the map between two snapshots. A snapshot in the
    /// middle of a bulk load would only copy what the log already holds.
    pub(super) fn grow_log_bound(&mut self) {
        if self.config.log_growth != LogGrowthPolicy::Long || self.tables.log_bound(&self.map).is_some() {
            return;
        }

        let map_bytes = self.map.pair_records_bytes();
        if map_bytes > self.snapshot.peak_map_bytes() {
            self.snapshot.raise_peak_map_bytes(map_bytes);
            self.apply_log_bound();
        }
    }

    /// Recomputes the log bound, and how many compacted entries are kept for slow followers. The replica calls this
    /// method after the latest snapshot or the sizes behind the bound have changed.
    pub(in crate::node::core::replica) fn update_log_bound(&mut self) {
        self.snapshot.reset_peak_map_bytes();
        self.update_trailing_log();
        self.apply_log_bound();
    }

    /// Gives the Raft core its hard limit on the log, which is [`LOG_PEAK_RATIO`] times the log bound.
    pub(in crate::node::core::replica) fn apply_log_bound(&mut self) {
        self.raft.set_log_bound(self.log_bound().map(|bound| bound.saturating_mul(LOG_PEAK_RATIO)));
    }
}
