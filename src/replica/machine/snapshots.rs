//! Takes snapshots of this node's map, so that its log can be compacted.
//!
//! A snapshot takes these steps, of which [`Replica::maybe_snapshot`] drives the first three:
//!
//! 1. The snapshot becomes due, usually because the log is near its [bound](crate::replica::log_bound).
//! 2. The replica takes an *image*, a cheap clone of the map at its applied index.
//! 3. Once all of the image's entries are durable in this node's own log, a background job writes it ([`writing`]).
//! 4. The Raft core records the snapshot in the log, and drops the entries before it. Some of those entries may be kept
//!    for slow followers.
//!
//! [`SnapshotState`] remembers the latest snapshot, and how far the next has come.
//!
//! The other submodules compact the log ahead of its bound ([`compaction`]), install a leader's snapshot ([`install`]),
//! and send snapshots to other members ([`transfers`]).
//!
//! # When a snapshot is due
//!
//! A node takes a snapshot for one of three parties:
//!
//! - **Another member** lags or has damaged data, and needs a newer snapshot than this node has.
//! - **The node itself** has a log that is near its bound, or a disk that is [low](crate::replica::disk). A map with
//!   [tables](crate::replica::tables) has a second reason: each snapshot flushes its recent changes from memory.
//! - **A compaction** shortens the log ahead of its bound, for example at an operator's request.
//!
//! The rules compare three log indexes:
//!
//! - The map's applied index is the last index that a snapshot would cover if it were taken now.
//! - `snapshot.latest_index()` is the last index that the newest snapshot on disk covers.
//! - `raft.snapshot_index()` is that of the snapshot which the log has recorded. It follows the former with a delay.
//!
//! # The trailing log
//!
//! The *trailing log* is the entries that the latest snapshot covers, but that stay for slow followers.
//!
//! For example, a leader takes a snapshot at index 1,000 while a follower is at index 990. With a trailing log, the
//! follower is sent ten entries. Without one, it must be sent the whole snapshot.
//!
//! The trailing log only saves work, so a node that lacks disk space gives it up.

pub(super) mod compaction;
pub(super) mod install;
mod next;
mod state;
mod transfers;
mod writing;

use std::sync::Arc;

use raftmap_storage::types::Index;

pub(super) use self::state::SnapshotState;
use super::{Replica, ReplicaEnvironment};
use crate::raft::Raft;
use crate::raft::membership::configuration::Configuration;
use crate::replica::disk::{DiskState, finding};
use crate::replica::log_bound::{LogBoundView, LogFill, ThresholdShift};

impl Replica {
    /// Takes a snapshot if one is due, and starts to write it once all of its entries are durable on this node. The
    /// replica calls this method at the end of every `advance`.
    pub(super) fn maybe_snapshot(&mut self, effects: &mut impl ReplicaEnvironment) {
        let has_grown =
            self.log_bound.track_map_growth(self.log_bound_view(), || self.map.pair_records_bytes());
        if has_grown {
            self.set_hard_log_limit();
        }
        self.advance_space_reclaiming_compaction(effects);

        // A private map does no background work until its first write since it was opened, unless it cannot go on
        // without a snapshot, or other maps need its descriptors. It does write the snapshot of a compaction.
        if self.run.is_deferring_work() {
            let is_compacting = self.compaction.awaited_snapshot_index().is_some();
            let awaits_merge = is_compacting && self.tables.flush_awaits_merges(&self.map, self.view());
            if self.is_blocked_on_snapshot() || awaits_merge || self.tables.must_free_descriptors(&self.map) {
                self.run.allow_work();
            } else if !is_compacting {
                return;
            }
        }

        let is_image_waiting = self.snapshot.next.waiting_index().is_some();
        if !is_image_waiting && (self.is_snapshot_due() || self.compaction_needs_snapshot()) {
            self.take_snapshot(effects);
        }
        self.write_snapshot_if_durable(effects);
    }

    /// Returns whether the node cannot go on without a snapshot, because its log or its memory is full.
    fn is_blocked_on_snapshot(&self) -> bool {
        // A snapshot also frees memory, if it writes pairs to tables. Either the whole map must move to tables, or the
        // changes since the last table have outgrown their memory.
        !self.raft.can_hold_more_entries()
            || self.tables.is_move_due(&self.map, self.view())
            || self.tables.apply_awaits_freeze(&self.map, self.view())
    }

    /// Returns whether a snapshot is due now, either for another member or for this node's own sake.
    fn is_snapshot_due(&self) -> bool {
        if self.snapshot.next.has_running_job() || self.snapshot.has_retry_pending() {
            return false;
        }

        // A lagging member waits for a snapshot, and could start from one that is taken now.
        let applied = self.map.applied_index();
        if self.transfers.has_waiting() && transfers::can_seed(&self.raft, applied) {
            return true;
        }

        // The repair of a damaged member needs a snapshot beyond some index, and only a new snapshot would be.
        if let Some(index) = self.transfers.repair_index()
            && (self.snapshot.latest_index()..applied).contains(&index)
        {
            return true;
        }
        self.is_own_snapshot_due()
    }

    /// Returns whether a running compaction waits for a snapshot that can be taken now. A compaction does not wait for
    /// the pause after a failed snapshot.
    fn compaction_needs_snapshot(&self) -> bool {
        let Some(through) = self.compaction.awaited_snapshot_index() else { return false };
        if self.snapshot.next.has_running_job() {
            return false;
        }

        // The snapshot must cover `through`. The latest does not, but a new one would.
        self.snapshot.latest_index() < through && through <= self.map.applied_index()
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
        let flushes =
            !self.tables.are_unneeded(&self.map) && self.tables.snapshot_flushes(&self.map, self.view());
        let log = LogFill {
            entry_bytes: self.raft.raft_state_bytes(),
            record_bytes: self.log_stats.log_bytes,
            is_disk_full: self.raft.is_disk_full(),
            is_replayed: self.has_replayed_log(),
        };
        let shift = || ThresholdShift {
            is_sending: self.raft.sends_snapshot(),
            first_snapshot_rank: self.snapshot.latest().is_none().then(|| self.raft.rank_by_id()),
        };
        if !flushes {
            let is_low = self.disk.state() != DiskState::Sufficient;
            return self.log_bound.is_whole_snapshot_due(self.log_bound_view(), log, shift)
                || (is_low && finding::is_snapshot_due(self.view().disk, self.tables.needs(&self.map)));
        }
        if self.log_bound.is_flush_due(self.log_bound_view(), log, shift) {
            return true;
        }

        // A failed attempt has left a flush unfinished.
        if self.snapshot.next.can_repeat() {
            return true;
        }

        let log_outweighs_snapshot = log.entry_bytes > self.snapshot.latest_bytes();
        self.tables.is_flush_due(&self.map, self.view(), log_outweighs_snapshot)
    }

    /// Returns the log bound in bytes, or `None` if the log is unbounded.
    pub(super) fn log_bound(&self) -> Option<u64> {
        self.log_bound.bytes(self.log_bound_view())
    }

    #[inline(always)]
    fn log_bound_view(&self) -> LogBoundView {
        LogBoundView {
            tables_bound: self.tables.log_bound(&self.map),
            snapshot_bytes: self.snapshot.latest_bytes(),
            snapshot_lacked_space: self.snapshot.lacked_space(),
            // The log of a read-only map is written to memory.
            disk_bytes: self.disk.size().filter(|_| !self.tables.sizes().is_read_only),
        }
    }

    /// Recomputes how much log is kept, after the latest snapshot or the sizes behind the bound have changed.
    ///
    /// The map's size is taken from the latest snapshot again. The Raft core is told how many entries before that
    /// snapshot to keep for slow followers, and gets a new hard limit.
    pub(super) fn recompute_log_retention(&mut self) {
        self.log_bound.forget_map_growth();
        self.update_trailing_log();
        self.set_hard_log_limit();
    }

    /// Gives the Raft core its hard limit on the log.
    pub(super) fn set_hard_log_limit(&mut self) {
        // What the Raft core calls its log bound is the hard limit.
        self.raft.set_log_bound(self.log_bound.hard_limit(self.log_bound_view()));
    }

    /// Tells the Raft core how much of the compacted log to keep for lagging followers.
    pub(super) fn update_trailing_log(&mut self) {
        self.raft.keep_trailing_log(self.tables.trailing_log(&self.map, self.view()));
    }

    /// Drops the trailing log on a full disk. A map in memory, whose trailing log may be as large as a snapshot, does so
    /// as soon as its disk lacks space that nothing else frees.
    pub(super) fn maybe_drop_trailing_log(&mut self) {
        if self.is_disk_full() || (!self.map.has_tables() && self.disk.lacks_space()) {
            self.drop_trailing_log();
        }
    }

    /// Drops the entries that the snapshot covers. Followers that need them are sent the snapshot instead.
    pub(super) fn drop_trailing_log(&mut self) {
        self.raft.release_trailing_log();

        // `self.evicted` reads entries that are no longer in memory from the log's segment files. Let go of the files
        // that the Raft core no longer needs.
        let last_unneeded = self.raft.release_unneeded_evicted_entries();
        self.evicted.drop_segments_through(last_unneeded);
    }
}

/// Returns the configuration at `index`, or the newest one if the Raft core knows none for that index.
fn configuration_at(raft: &Raft, index: Index) -> Arc<Configuration> {
    raft.configuration_at(index).unwrap_or_else(|| raft.configuration()).clone()
}

/// Returns the configuration and the leaderships for an image of the map at `index`. A later configuration may still be
/// truncated.
pub(super) fn configuration_for_image(raft: &Raft, index: Index) -> Arc<Configuration> {
    raft.with_leaderships(&configuration_at(raft, index), index)
}
