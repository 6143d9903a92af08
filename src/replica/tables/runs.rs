//! Says which work on the tables a [private map](crate::replica::machine::private) finishes before its run ends.
//!
//! If every run began a snapshot or a merge and no run finished it, the work would wear the disk, and the tables would
//! grow without a bound.

use raftmap_storage::types::Index;

use super::{ReplicaView, Tables};
use crate::kv::StateMachine;

/// The largest merge output for which the end of a run waits. Such a merge takes a second or two. A larger merge is
/// left to the next run that writes, which then waits for it.
const AWAITED_MERGE_BYTES_MAX: u64 = 256 << 20;

impl Tables {
    /// Notes that earlier runs have written all tables so far, and have left their merges to the run that begins now.
    pub fn inherit_tables(&mut self) {
        self.inherited_through = self.snapshots.recorded().index;
    }

    /// Returns whether the tables up to the index `through` were all written by earlier runs.
    pub(super) fn has_inherited(&self, through: u64) -> bool {
        through <= self.inherited_through.0
    }

    /// Returns whether the end of the run must still wait: for a snapshot to be written and recorded in the log, for a
    /// merge, or for the sweep that deletes the replaced tables.
    ///
    /// A host that began to hand over at the index `hands_over_at` does not wait for the work on later entries.
    pub fn has_work_to_finish(
        &self,
        map: &StateMachine,
        view: ReplicaView,
        hands_over_at: Option<Index>,
    ) -> bool {
        // Without a configured log bound, the log may never record the snapshot.
        let has_unrecorded_snapshot = self.snapshots.awaits_record() && self.config.max_raft_state.is_some();
        let needs_snapshot = hands_over_at.is_none_or(|last| self.snapshots.recorded().index < last);
        if (view.is_writing_snapshot || has_unrecorded_snapshot) && needs_snapshot {
            return true;
        }

        // This run has the last intact copy of a damaged table.
        let can_rewrite = self.may_rewrite_from_copy(map) && self.config.max_raft_state.is_some();
        if can_rewrite && self.is_disk_ample(map) && !self.merges.keep_failing() {
            return true;
        }

        for (through, bytes) in self.merges.promised_sizes() {
            let is_own_work = hands_over_at.is_none_or(|last| through <= last.0);
            if is_own_work && (bytes <= AWAITED_MERGE_BYTES_MAX || self.has_inherited(through)) {
                return true;
            }
        }

        map.has_tables() && self.sweeps.is_pending()
    }
}
