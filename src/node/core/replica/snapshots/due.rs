//! Decides whether a snapshot is due. Nothing here changes any state.
//!
//! A node takes a snapshot for one of three parties:
//!
//! - **Another member** lags or has damaged data, and needs a newer snapshot than this node has.
//! - **The node itself** has a log that is near its *bound*, the size that the log should stay below. A map that is
//!   larger than memory has a second reason. It keeps its pairs in *tables*, sorted files on disk, and each snapshot
//!   *flushes* its recent changes from memory to a new table.
//! - **A compaction** shortens the log ahead of its bound, for example at an operator's request.
//!
//! The rules compare three log indexes:
//!
//! - The map's applied index is the last index that a snapshot would cover if it were taken now.
//! - `snapshot.latest_index()` is the last index that the newest snapshot on disk covers.
//! - `raft.snapshot_index()` is that of the snapshot which the log has recorded. It follows the former with a delay.

use crate::node::core::replica::{LogGrowthPolicy, Replica};

impl Replica {
    /// Returns whether a snapshot is due now, either for another member or for this node's own sake.
    pub(super) fn is_snapshot_due(&self) -> bool {
        if self.snapshot.next.has_running_job() || self.snapshot.has_retry_pending() {
            return false;
        }
        self.lagging_member_needs_snapshot() || self.repair_needs_snapshot() || self.is_own_snapshot_due()
    }

    /// Returns whether a running compaction waits for a snapshot that can be taken now. A compaction does not wait for
    /// the pause after a failed snapshot.
    pub(super) fn compaction_needs_snapshot(&self) -> bool {
        let Some(through) = self.compaction.awaited_snapshot_index() else { return false };
        if self.snapshot.next.has_running_job() {
            return false;
        }

        // The snapshot must cover `through`. The latest does not, but a new one would.
        self.snapshot.latest_index() < through && through <= self.map.applied_index()
    }

    /// Returns whether a lagging member waits for a snapshot, and could start from one that is taken now. A snapshot
    /// cannot *seed* (start) a member if it predates an upgrade of the cluster that the member depends on.
    #[inline]
    fn lagging_member_needs_snapshot(&self) -> bool {
        self.transfers.has_waiting() && self.snapshot_can_seed(self.map.applied().index)
    }

    /// Returns whether the repair of a damaged member needs a snapshot beyond some index, and only a new snapshot would
    /// be beyond that index.
    #[inline]
    fn repair_needs_snapshot(&self) -> bool {
        let Some(index) = self.transfers.repair_index() else { return false };
        self.snapshot.latest_index() <= index && index < self.map.applied_index()
    }

    /// Returns whether a snapshot is due for the sake of this node's own log or memory.
    #[inline]
    fn is_own_snapshot_due(&self) -> bool {
        // A new snapshot would cover no more entries than the latest.
        let latest = self.snapshot.latest_index();
        if self.map.applied().index <= latest {
            return false;
        }

        // Until the latest snapshot is recorded in the log, the log still looks long. That is no reason for another.
        if self.raft.snapshot_index() < latest {
            return false;
        }

        // A snapshot flushes if the map has tables or is about to get its first. `view` supplies the facts about this
        // replica that the rules for tables need.
        if !self.tables.are_unneeded(&self.map) && self.tables.snapshot_flushes(&self.map, self.view()) {
            self.is_table_snapshot_due()
        } else {
            self.is_whole_map_snapshot_due()
        }
    }

    /// Returns whether a snapshot is due for a map whose snapshots flush its recent changes to a table.
    #[inline]
    fn is_table_snapshot_due(&self) -> bool {
        // The second argument is the bound before any growth with the map. With tables, the bound has no such growth.
        if let Some(bound) = self.log_bound()
            && self.is_log_near_bound(bound, bound)
        {
            return true;
        }

        // A failed attempt has left a flush unfinished.
        if self.snapshot.next.can_repeat() {
            return true;
        }

        // `raft_state_bytes` is the size of the entries after the last durable snapshot.
        let log_outweighs_snapshot = self.raft.raft_state_bytes() > self.snapshot.latest_bytes();
        self.tables.is_flush_due(&self.map, self.view(), log_outweighs_snapshot)
    }

    /// Returns whether a snapshot is due for a map in memory, whose snapshots hold all pairs.
    #[inline]
    fn is_whole_map_snapshot_due(&self) -> bool {
        // An unbounded log needs no snapshots.
        let Some(configured) = self.config.max_raft_state else { return false };

        // Under the policy `Long`, the bound follows the map's present size, which is known only once the log is
        // replayed after a start. A full disk cannot wait for that.
        let is_bound_unknown = self.config.log_growth == LogGrowthPolicy::Long && !self.has_replayed_log();
        if is_bound_unknown && !self.is_disk_full() {
            return false;
        }

        // The bound in force may differ from the configured one. For example, 64 MiB may have grown to 150 MiB for a
        // large map, or have been lowered for a small disk. A snapshot is normally due at three quarters of `bound`. If
        // the log has found the disk full, it is due at a quarter of `bound_before_growth`.
        let bound = self.affordable_log_bound().unwrap_or(configured);
        let bound_before_growth = configured.min(bound);
        self.is_log_near_bound(bound, bound_before_growth)
    }
}
