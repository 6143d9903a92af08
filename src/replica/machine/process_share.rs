//! Fits a replica into its share of the memory of its process.
//!
//! A process may open several maps, which then use the same memory. Each replica reports how much its map takes, and is
//! told [its share](crate::replica::tables::memory) in response. It sizes its caches and queues by that share. A map
//! that outgrows its share moves from memory to [tables](crate::replica::tables).

use std::time::Duration;

use super::{Replica, ReplicaEnvironment};
use crate::kv::Request;
use crate::replica::effects::UsageResponse;
use crate::replica::stop::StopReason;
use crate::replica::tables::memory::{MapUsage, ProcessShare};
use crate::wire::client::REQUEST_BYTES_MAX;

/// The usage that this replica has last reported, and the share that it was given.
#[derive(Debug)]
pub(super) struct ProcessShareState {
    /// The usage in the latest report. It also carries the map's peak size from one report to the next.
    reported: MapUsage,
    /// Whether `share` is up to date. Another map's report can invalidate it.
    is_current: bool,
    share: ProcessShare,
    /// Whether the log recovered at startup was still being applied at the latest check.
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

    /// Records that another map has changed the share, so that the replica asks for it again.
    pub(super) fn invalidate(&mut self) {
        self.is_current = false;
    }

    /// Returns whether other maps use the same memory.
    pub(super) fn is_divided(&self) -> bool {
        self.share.maps > 1
    }
}

impl Replica {
    /// Reports the map's usage and adopts the resulting share, if either may have changed.
    #[inline]
    pub(super) fn report_usage(&mut self, effects: &mut impl ReplicaEnvironment) {
        let usage = self.tables.usage(&self.map, self.process.reported.peak_bytes);
        if usage != self.process.reported || !self.process.is_current {
            self.process.reported = usage;
            self.process.is_current = true;
            self.follow_process_share(effects.report_usage(usage));
        }

        if self.has_replayed_log() {
            self.process.is_replaying = false;
        }
    }

    /// Resizes the caches and queues to a new share. Stops the node if the map that it is recovering does not fit
    /// beside the `others_bytes` that other maps use.
    fn follow_process_share(&mut self, UsageResponse { share, others_bytes }: UsageResponse) {
        if share != self.process.share {
            self.process.share = share;
            self.tables.set_process_share(share);
            self.divide_queues(share.maps as usize);
            self.update_quota();
            if self.tables.log_bound(&self.map).is_some() {
                self.recompute_log_retention();
            }
        }

        if self.process.is_replaying
            && let Err(shortage) = self.tables.check_replayed_map_fits(&self.map, self.view(), others_bytes)
        {
            self.fault.get_or_insert(StopReason::Memory(shortage.to_string()));
        }
    }

    /// Divides the limits of the replica's queues by the number of `maps` in the process.
    fn divide_queues(&mut self, maps: usize) {
        // An idle queue gets an equal part. A queue that is in use must still hold two of the largest requests.
        let busy_part = |whole: usize| (whole / maps).max(whole.min(2 * REQUEST_BYTES_MAX));

        let history_bytes = self.config.history_bytes;
        self.watches.set_history_bytes(history_bytes / maps, busy_part(history_bytes));

        // The Raft core has two queues: the recent entries that it keeps in memory, and the uncommitted entries.
        let uncommitted_bytes = busy_part(self.config.uncommitted_bytes as usize) as u64;
        self.raft.set_memory_limits(self.config.tail_bytes / maps, uncommitted_bytes);
    }

    /// Returns whether the map must move to tables, but cannot because no entry follows its latest snapshot. A table is
    /// written by a new snapshot, and an idle map would never get the entry for one.
    pub(super) fn table_move_needs_entry(&self) -> bool {
        self.process.is_divided()
            && self.is_leader()
            && self.raft.last_index() == self.snapshot.latest_index()
            && self.tables.is_move_due(&self.map, self.view())
            && !self.is_disk_full()
    }

    /// Proposes an entry without effect, if the map needs one in order to move to tables.
    pub(super) fn propose_table_move_entry(&mut self, now: Duration) {
        if self.table_move_needs_entry() {
            let _retried_at_the_next_tick = self.append_at_current_time(now, Request::Tick);
        }
    }
}
