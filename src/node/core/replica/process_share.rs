//! A replica's part of its process: it reports what its map takes, and sizes its tables and queues by
//! [what it is left](crate::node::core::tables::memory).

use std::time::Duration;

use super::{Replica, ReplicaHost};
use crate::kv::Request;
use crate::node::core::effects::UsageResponse;
use crate::node::core::stop::StopReason;
use crate::node::core::tables::memory::{MapUsage, ProcessShare};
use crate::raft::RoleKind;
use crate::wire::client::REQUEST_BYTES_MAX;

/// The latest report, and its response.
#[derive(Debug)]
pub(super) struct ProcessShareState {
    reported: MapUsage,
    /// No other map has changed the share since.
    is_current: bool,
    share: ProcessShare,
    /// The log that the start has found was not all applied at the last look.
    is_replaying: bool,
}

impl ProcessShareState {
    pub(super) fn new() -> Self {
        Self {
            reported: MapUsage::default(),
            is_current: false,
            share: ProcessShare::WHOLE,
            is_replaying: true,
        }
    }

    pub(super) fn invalidate(&mut self) {
        self.is_current = false;
    }

    /// Whether other maps use the same memory.
    pub(super) fn is_divided(&self) -> bool {
        self.share.maps > 1
    }
}

impl Replica {
    /// Reports the map's usage if that has changed.
    #[inline]
    pub(super) fn report_usage(&mut self, host: &mut impl ReplicaHost) {
        let usage = self.tables.usage(&self.map, self.process.reported.peak_bytes);
        if usage != self.process.reported || !self.process.is_current {
            self.process.reported = usage;
            self.process.is_current = true;
            self.follow_process_share(host.report_usage(usage));
        }
        self.process.is_replaying &= self.map.applied_index() < self.recovered_last_index;
    }

    fn follow_process_share(&mut self, UsageResponse { share, others_bytes }: UsageResponse) {
        if std::mem::replace(&mut self.process.share, share) != share {
            self.tables.set_process_share(share);
            self.divide_queues(share.maps as usize);
            self.update_quota();
            if self.tables.log_bound(&self.map).is_some() {
                self.update_log_bound();
            }
        }
        if self.process.is_replaying
            && let Err(shortage) = self.tables.check_replayed_map_fits(&self.map, self.view(), others_bytes)
        {
            self.fault.get_or_insert(StopReason::Memory(shortage.to_string()));
        }
    }

    /// A few of the largest requests still fit into a queue that is in use.
    fn divide_queues(&mut self, maps: usize) {
        let busy_part = |whole: usize| (whole / maps).max(whole.min(2 * REQUEST_BYTES_MAX));
        let history_bytes = self.config.history_bytes;
        self.watches.set_history_bytes(history_bytes / maps, busy_part(history_bytes));
        let uncommitted_bytes = busy_part(self.config.uncommitted_bytes as usize) as u64;
        self.raft.set_memory_limits(self.config.tail_bytes / maps, uncommitted_bytes);
    }

    /// Whether an idle map must move to tables, and lacks the entry after its snapshot that a table needs.
    pub(super) fn table_move_needs_entry(&self) -> bool {
        self.process.is_divided()
            && self.soft_state.role == RoleKind::Leader
            && self.raft.last_index() == self.snapshot.latest_index()
            && self.tables.is_move_due(&self.map, self.view())
            && !self.is_disk_full()
    }

    /// Proposes that entry.
    pub(super) fn propose_table_move_entry(&mut self, now: Duration) {
        if self.table_move_needs_entry() {
            let _retried_at_the_next_tick = self.append_stamped_request(now, Request::Tick);
        }
    }
}
