//! Limits the background work of a private map, whose program may run for only a moment.
//!
//! A *private map* is a map without a network, and a *run* is the time from its opening to its closing. If every run
//! began a snapshot or a merge and no run finished it, the work would wear the disk, and the tables would grow without
//! a bound. So a run *defers* all such work until it first writes, and waits at its end for the work that is under way.
//!
//! For example, a command that only reads a key starts no merge, even if one is due. The next command that writes
//! starts the merge, and finishes it before it exits.
//!
//! Several processes can share a private map. One of them, the *host*, runs the map for the others, and *hands over* to
//! another process when it closes. The others keep writing meanwhile, so there might always be more work. The host
//! therefore finishes only the work on the entries that its log had when it began to hand over.

use raftmap_storage::types::Index;

use super::Tables;
use crate::kv::StateMachine;

/// The largest merge output for which the end of a run waits. Such a merge takes a second or two. A larger merge is
/// left to the next run that writes, which then waits for it.
const AWAITED_MERGE_BYTES_MAX: u64 = 256 << 20;

/// The state of a private map's run. A member of a cluster keeps the default, which defers nothing.
#[derive(Debug, Default)]
pub(super) struct Run {
    /// Whether snapshots and merges are deferred.
    is_deferring: bool,
    /// The index of the snapshot from which the run began.
    opened_at: Index,
    /// The last index of the log when the host of a shared map began to hand over. `None` if it is not handing over.
    hands_over_at: Option<Index>,
}

impl Run {
    /// Returns whether the tables up to the index `through` were all written by earlier runs, which have left their
    /// merge to this run.
    pub(super) fn has_inherited(&self, through: u64) -> bool {
        through <= self.opened_at.0
    }

    /// Returns whether the end of the run waits for a merge of the tables up to the index `through`, whose output has
    /// at most `bytes`.
    fn awaits_merge(&self, through: u64, bytes: u64) -> bool {
        // A host that hands over does not wait for the merge of later entries.
        if let Some(last) = self.hands_over_at
            && through > last.0
        {
            return false;
        }

        bytes <= AWAITED_MERGE_BYTES_MAX || self.has_inherited(through)
    }
}

impl Tables {
    /// Begins the run of a private map. Snapshots and merges wait until [`allow_work`](Self::allow_work) is called.
    pub fn defer_work(&mut self) {
        self.run =
            Run { is_deferring: true, opened_at: self.snapshots.recorded().index, hands_over_at: None };
    }

    /// Allows snapshots and merges, because the run has written, or cannot continue without them.
    #[inline]
    pub fn allow_work(&mut self) {
        self.run.is_deferring = false;
    }

    /// Returns whether snapshots and merges are deferred.
    #[inline]
    pub fn is_deferring_work(&self) -> bool {
        self.run.is_deferring
    }

    /// Records that the host of a shared map begins to hand over while its log ends at `last`. Only the first call
    /// counts.
    pub fn begin_hand_over(&mut self, last: Index) {
        self.run.hands_over_at.get_or_insert(last);
    }

    /// Returns whether the host of a shared map has begun to hand over. Snapshots and merges then run at full speed,
    /// even if that slows writes.
    #[inline]
    pub fn is_handing_over(&self) -> bool {
        self.run.hands_over_at.is_some()
    }

    /// Returns whether the end of the run waits for a snapshot that is under way. A host that hands over stops waiting
    /// once a snapshot durably covers the entries that its log had then.
    pub fn awaits_next_snapshot(&self) -> bool {
        self.run.hands_over_at.is_none_or(|last| self.snapshots.recorded().index < last)
    }

    /// Returns whether the end of the run must still wait: for a snapshot to be recorded in the log, for a merge, or
    /// for the sweep that deletes the replaced tables.
    pub fn has_work_to_finish(&self, map: &StateMachine) -> bool {
        // Without a configured log bound, the log may never record the snapshot.
        let has_unrecorded_snapshot = self.snapshots.awaits_record() && self.config.max_raft_state.is_some();
        if has_unrecorded_snapshot && self.awaits_next_snapshot() {
            return true;
        }

        // This run has the last intact copy of a damaged table.
        let can_rewrite = self.may_rewrite_from_copy(map) && self.config.max_raft_state.is_some();
        if can_rewrite && self.is_disk_ample(map) && !self.merges.keep_failing() {
            return true;
        }

        if self.merges.promised_sizes().any(|(through, bytes)| self.run.awaits_merge(through, bytes)) {
            return true;
        }

        map.has_tables() && self.sweeps.is_pending()
    }
}
