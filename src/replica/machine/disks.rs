//! Connects the replica to the [rules for a full disk](crate::replica::disk).
//!
//! At each tick the replica has its disk measured if that is due, judges it, and counts the voters that are short. The
//! result holds back writes (`writes/bounds.rs`), makes a short leader hand over (`leaving.rs`), and words the refusals.

use std::time::Duration;

use raftmap_storage::table::{DiskUsage, Table};
use raftmap_storage::types::NodeId;

use super::{Replica, ReplicaEnvironment};
use crate::replica::disk::DiskState;
use crate::replica::disk::budget::LOG_CLAIM_RATIO;
use crate::replica::disk::finding::Survey;
use crate::replica::disk::own::QuickVerdict;
use crate::replica::disk::refusal::{self, RefusingNode};
use crate::replica::disk::shortage::Shortage;
use crate::replica::disk::space::NodeFiles;
use crate::replica::tables::{ChangeOutlook, unpacked_map_bytes};
use crate::wire::client::Refusal;

impl Replica {
    /// Returns the sizes of this node's log and snapshot.
    #[inline]
    pub(super) fn node_files(&self) -> NodeFiles {
        let log_bound = self.log_bound().unwrap_or(u64::MAX);
        NodeFiles {
            snapshot_bytes: self.snapshot.latest_bytes(),
            log_bytes: self.log_stats.disk_bytes.saturating_sub(self.snapshot.latest_bytes()),
            log_entry_bytes: self.raft.raft_state_bytes(),
            log_bytes_max: log_bound.saturating_mul(LOG_CLAIM_RATIO).max(self.config.log_floor_bytes),
        }
    }

    /// Has the disk measured if that is due. A node without peers first reads the free space itself, so that a private
    /// map on an ample disk starts no thread.
    pub(super) fn poll_disk(&mut self, now: Duration, effects: &impl ReplicaEnvironment) {
        if !self.disk.is_poll_due(now) {
            return;
        }
        if !self.is_sole_member() {
            return self.tables.request_measurement(self.view());
        }

        self.disk.on_polled(now);
        if !self.read_disk(effects).is_ample {
            self.tables.request_measurement(self.view());
        }
        self.set_hard_log_limit();
    }

    /// Returns the free bytes on the disk, if known. A node without peers reads them anew.
    pub(super) fn current_free_bytes(&mut self, effects: &impl ReplicaEnvironment) -> Option<u64> {
        if self.is_sole_member() {
            self.read_disk(effects);
        }
        self.disk.free_bytes()
    }

    /// Reads the disk on this thread. Only a node without peers may risk blocking there.
    fn read_disk(&mut self, effects: &impl ReplicaEnvironment) -> QuickVerdict {
        let table_bytes = self.map.tables().first().map_or(0, Table::bytes_of_all_tables_in_dir);
        let map_bytes = unpacked_map_bytes(&self.map);
        let verdict =
            self.disk.on_quick_reading(effects.read_disk(), self.node_files(), table_bytes, map_bytes);
        if verdict.is_adopted {
            self.tables.set_disk_capacity(self.disk.table_capacity());
        }
        verdict
    }

    /// Judges the disk by what a sweep has measured, adjusts the quota and the limit on the log, and tells the peers.
    pub(super) fn on_disk_measured(
        &mut self,
        now: Duration,
        usage: Option<DiskUsage>,
        effects: &mut impl ReplicaEnvironment,
    ) {
        let log_bound = self.log_bound();
        self.disk.end_measurement(now, usage, self.node_files(), self.tables.has_unlisted_tables());
        self.tables.set_disk_capacity(self.disk.table_capacity());
        if self.log_bound() > log_bound.map(|bound| bound.saturating_mul(2)) {
            sometimes!("a measurement of the disk more than doubled the log bound");
        }
        self.judge_disks(now);

        // A low disk cannot afford the files that the log keeps for reuse.
        let leftover_bytes = self.disk.space(self.node_files()).leftover_bytes(self.map.has_tables());
        if self.disk.state() != DiskState::Sufficient && leftover_bytes > 0 {
            self.compaction.purge_log_if_idle(effects);
        }

        self.update_quota();
        // The log bound of a map in memory depends on the disk too, so the Raft core is told in either case.
        if self.map.has_tables() {
            self.recompute_log_retention();
        }
        self.set_hard_log_limit();
        self.broadcast_table_report(effects);
    }

    /// Judges this node's disk, and counts the voters that are short.
    pub(super) fn judge_disks(&mut self, now: Duration) {
        let view = self.view();
        let is_log_full = (view.is_disk_full && !self.raft.can_hold_more_entries())
            || self.tables.change_outlook(&self.map, view) == ChangeOutlook::Refused;
        let survey = Survey {
            space: view.disk,
            needs: self.tables.needs(&self.map),
            has_fresh_snapshot: self.snapshot.is_writing() || self.snapshot.is_new(),
            has_failed_write: view.is_disk_full,
            is_log_full: is_log_full && !self.is_returning_space(),
        };

        let finding = survey.finding(|| self.tables.relief(&self.map, view));
        self.disk.judge(now, finding, || survey.space.reserve(survey.needs));
        if self.disk.awaits_confirmation() {
            self.tables.request_measurement(self.view());
        }
        let own = self.disk.lasting_state();
        self.maybe_drop_trailing_log();

        let mut shortage = std::mem::take(&mut self.shortage);
        let configuration = self.raft.configuration();
        let mut voters = configuration.voters().chain(configuration.outgoing());
        if own >= DiskState::Low || voters.any(|voter| self.reported_disk_of(voter.id) >= DiskState::Low) {
            shortage.count(own, configuration, |voter| self.disk_of(voter));
            shortage.update_grace(now, view.is_leader);
        } else {
            shortage = Shortage::default();
        }
        self.shortage = shortage;
    }

    /// Returns what `peer` has said of its disk on the present connection.
    pub(super) fn reported_disk_of(&self, peer: NodeId) -> DiskState {
        if self.health_notes.is_full(peer) {
            DiskState::Full
        } else if !self.transfers.report_of(peer).is_low_on_space {
            DiskState::Sufficient
        } else if self.health_notes.is_impaired(peer) {
            DiskState::Short
        } else {
            DiskState::Low
        }
    }

    /// Returns the state of a voter's disk, or `None` if the voter is down or impaired for another reason.
    pub(super) fn disk_of(&self, voter: NodeId) -> Option<DiskState> {
        if voter == self.membership.node_id() {
            return Some(self.disk.lasting_state());
        }
        if !self.membership.is_connected_peer(voter) {
            return None;
        }

        let reported = self.reported_disk_of(voter);

        // A lost connection may go unnoticed for seconds.
        let is_failing = self.raft.is_silent(voter) || self.health_notes.is_impaired(voter);
        if is_failing && reported == DiskState::Sufficient { None } else { Some(reported) }
    }

    /// Returns whether a merge or a snapshot is about to free disk space, or has done so a moment ago.
    fn is_returning_space(&self) -> bool {
        self.tables.is_returning_space() || self.snapshot.is_returning_space()
    }

    /// Returns what a client is told of a write that has met `refusal`. Only a [lack of disk space](refusal) is reworded.
    pub(super) fn explain_refusal(
        &mut self,
        now: Duration,
        refusal: Refusal,
        stores_values: bool,
        effects: &impl ReplicaEnvironment,
    ) -> Refusal {
        if !refusal::is_for_space(&refusal) {
            return refusal;
        }

        // An operator may just have freed space.
        if self.disk.begin_reading_for_refusal(now) && self.is_sole_member() {
            self.read_disk(effects);
        }
        self.judge_disks(now);

        let node = RefusingNode {
            id: self.membership.node_id(),
            is_sole_member: self.is_sole_member(),
            state: self.disk.state(),
            space: self.disk.space(self.node_files()),
            needs: self.tables.needs(&self.map),
            shortage: &self.shortage,
            has_failed_write: self.is_disk_full(),
            is_returning_space: self.is_returning_space(),
        };
        let refusal = node.explain(now, refusal, stores_values);
        self.evict_for_disk(now, refusal)
    }
}
