//! Background work in a private map, whose program may run for only a moment. Work that every run began and none finished would
//! wear the disk and let the tables grow without a bound. So a run begins none before it writes, and its end finishes what it can.
//!
//! Each host of a shared map is such a run. Its guests go on writing while it ends, so there might always be more to do. It
//! therefore finishes only the work on the entries that its log had when it began to hand over.

use raftmap_storage::types::Index;

use super::Tables;
use crate::kv::StateMachine;

/// The end of a run waits for a merge of this size, which takes a second or two. A larger one is finished by the next run that writes.
const AWAITED_MERGE_BYTES_MAX: u64 = 256 << 20;

/// What is known of a private map's run. The default is that of a member.
#[derive(Debug, Default)]
pub(super) struct Run {
    /// No snapshot and no merge begins.
    is_deferring: bool,
    /// The snapshot that the run began with.
    opened_at: Index,
    /// The last index of the log when the host of a shared map began to hand over. `None`: the run is not handing over.
    hands_over_at: Option<Index>,
}

impl Run {
    /// Whether a merge of the tables up to this index was left by an earlier run.
    pub(super) fn has_inherited(&self, through: u64) -> bool {
        through <= self.opened_at.0
    }

    /// Whether the end of the run waits for a merge of the tables up to `through`, whose result has at most `bytes`.
    fn awaits_merge(&self, through: u64, bytes: u64) -> bool {
        let is_own_work = self.hands_over_at.is_none_or(|last| through <= last.0);
        is_own_work && (bytes <= AWAITED_MERGE_BYTES_MAX || self.has_inherited(through))
    }
}

impl Tables {
    /// A private map is opened. Work waits for [`allow_work`](Self::allow_work).
    pub fn defer_work(&mut self) {
        self.run =
            Run { is_deferring: true, opened_at: self.snapshots.recorded().index, hands_over_at: None };
    }

    /// The run writes, or cannot go on without a snapshot.
    #[inline]
    pub fn allow_work(&mut self) {
        self.run.is_deferring = false;
    }

    /// Whether no snapshot and no merge begins.
    #[inline]
    pub fn is_deferring_work(&self) -> bool {
        self.run.is_deferring
    }

    /// The host of a shared map begins to hand over, and its log ends at `last`.
    pub fn begin_hand_over(&mut self, last: Index) {
        self.run.hands_over_at.get_or_insert(last);
    }

    /// Whether the host of a shared map has begun to hand over. Its work is then no longer slowed in favour of writes.
    #[inline]
    pub fn is_handing_over(&self) -> bool {
        self.run.hands_over_at.is_some()
    }

    /// Whether the end of a run waits for the next snapshot to be recorded, if one is under way.
    pub fn awaits_next_snapshot(&self) -> bool {
        self.run.hands_over_at.is_none_or(|last| self.snapshots.recorded().index < last)
    }

    /// Whether the end of a run waits for a snapshot's record, a merge, or the sweep after those.
    pub fn has_work_to_finish(&self, map: &StateMachine) -> bool {
        self.snapshots.awaits_record() && self.config.max_raft_state.is_some() && self.awaits_next_snapshot()
            || self.merges.promised_sizes().any(|(through, bytes)| self.run.awaits_merge(through, bytes))
            || map.has_tables() && self.sweeps.is_pending()
    }
}
