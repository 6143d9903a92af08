//! Background work in a private map, whose program may run for only a moment. Work that every run began and none finished would
//! wear the disk and let the tables grow without a bound. So a run begins none before it writes, and its end finishes what it can.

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
}

impl Run {
    /// Whether a merge of the tables up to this index was left by an earlier run.
    pub(super) fn has_inherited(&self, through: u64) -> bool {
        through <= self.opened_at.0
    }
}

impl Tables {
    /// A private map is opened. Work waits for [`allow_work`](Self::allow_work).
    pub fn defer_work(&mut self) {
        self.run = Run { is_deferring: true, opened_at: self.snapshots.recorded().index };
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

    /// Whether the end of a run waits for a snapshot's record, a merge, or the sweep after those.
    pub fn has_work_to_finish(&self, map: &StateMachine) -> bool {
        let is_awaited =
            |(through, bytes)| bytes <= AWAITED_MERGE_BYTES_MAX || self.run.has_inherited(through);
        self.snapshots.awaits_record() && self.config.max_raft_state.is_some()
            || self.merges.promised_sizes().any(is_awaited)
            || map.has_tables() && self.sweeps.is_pending()
    }
}
