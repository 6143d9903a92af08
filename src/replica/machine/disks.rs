//! Connects the replica to the [rules for a full disk](crate::replica::disk).
//!
//! At each tick the replica has its disk measured if that is due, judges it, and counts the voters that are short. The
//! result holds back writes (`writes/bounds.rs`), makes a short leader hand over (`leaving.rs`), and words the refusals.

use std::time::Duration;

use raftmap_storage::types::NodeId;

use super::{Replica, ReplicaEnvironment};
use crate::replica::disk::DiskState;
use crate::replica::disk::shortage::Shortage;
use crate::replica::tables::ChangeOutlook;
use crate::wire::client::Refusal;
use crate::wire::quota::QuotaSource;

impl Replica {
    /// Has the disk measured if that is due. A node without peers first reads the free space itself, so that a private
    /// map on an ample disk starts no thread.
    pub(super) fn poll_disk(&mut self, now: Duration, effects: &impl ReplicaEnvironment) {
        if !self.tables.disk().is_poll_due(now) {
            return;
        }

        if self.is_sole_member() {
            self.tables.on_poll_read(now, &self.map, self.view(), effects.read_disk());
            self.set_hard_log_limit();
        } else {
            self.tables.request_measurement();
        }
    }

    /// Returns the free bytes on the disk, if known. A node without peers reads them anew.
    pub(super) fn current_free_bytes(&mut self, effects: &impl ReplicaEnvironment) -> Option<u64> {
        if self.is_sole_member() {
            self.tables.on_disk_read(&self.map, self.view(), effects.read_disk());
        }
        self.tables.disk().free_bytes()
    }

    /// Judges this node's disk, and counts the voters that are short.
    pub(super) fn judge_disks(&mut self, now: Duration) {
        let view = self.view();
        let is_log_full = (view.is_disk_full && !self.raft.can_hold_more_entries())
            || self.tables.change_outlook(&self.map, view) == ChangeOutlook::Refused;
        let is_full = is_log_full && !self.is_returning_space();

        let was_short = self.tables.disk().state() >= DiskState::Short;
        self.tables.judge_disk(now, &self.map, view, is_full);
        let own = self.tables.disk().lasting_state();
        self.log_change_of_disk(was_short);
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

    /// Logs that this node has become short of disk space, or has ceased to be.
    fn log_change_of_disk(&self, was_short: bool) {
        let is_short = self.tables.disk().state() >= DiskState::Short;
        if is_short && !was_short {
            sometimes!("a member became short of disk space");
            let budget = self.tables.reserve(&self.map, self.view()).unwrap_or_default();
            // A write may have met the full disk before any measurement has.
            let lacking = budget.needed().checked_sub(budget.capacity).filter(|bytes| *bytes > 0);
            tracing::warn!(
                target: "raftmap::node::core::replica::disks",
                free = lacking.and(self.tables.disk().free_bytes()),
                lacking,
                "this node is short of disk space for another copy of the map and its log: free some space"
            );
        } else if was_short && !is_short {
            tracing::info!(
                target: "raftmap::node::core::replica::disks",
                "this node is no longer short of disk space"
            );
        }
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
            return Some(self.tables.disk().lasting_state());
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

    /// Returns what a client is told of a write that has met `refusal`. A lack of disk space that may end soon becomes
    /// `Busy`, and one that lasts names the members. Any other refusal stays as it is.
    ///
    /// A write that stores no value keeps `NoSpace`, because applications expect deletes to pass every quota.
    pub(super) fn explain_refusal(
        &mut self,
        now: Duration,
        refusal: Refusal,
        stores_values: bool,
        effects: &impl ReplicaEnvironment,
    ) -> Refusal {
        let is_full = match refusal {
            Refusal::NoSpace => true,
            Refusal::AtQuota { set_by: QuotaSource::Merge { .. }, .. } => false,
            _ => return refusal,
        };

        // An operator may just have freed space. Writes that arrive together share one reading, since it may be slow.
        if self.disk_read_for_refusal_at.replace(now) != Some(now) {
            let _is_recorded = self.current_free_bytes(effects);
        }
        self.judge_disks(now);
        if is_full && self.is_returning_space() && !self.shortage.is_quorum_full() {
            sometimes!("a write waited for the space that a job was returning");
            return Refusal::Busy;
        }
        if is_full && self.is_sole_member() {
            return refusal;
        }

        // A node without peers that is short has nobody to wait for.
        let may_end_soon = if self.is_sole_member() {
            self.tables.disk().state() == DiskState::Low || (self.is_disk_full() && self.is_returning_space())
        } else {
            !is_full || self.shortage.misses_voters() || self.shortage.successor_state().is_some()
        };
        let is_in_grace = self.shortage.is_in_grace(now, self.map.bytes_after_full_merge());
        if !self.shortage.holds_values() || (may_end_soon && is_in_grace) {
            if self.shortage.misses_voters() {
                sometimes!("a write waited while a member beside a full one seemed to have failed");
            }
            return Refusal::Busy;
        }
        if self.is_sole_member() {
            return if self.would_deletes_help() { refusal } else { Refusal::NoSpace };
        }
        if is_full && !stores_values {
            return refusal;
        }

        sometimes!("a write was refused because too many members lacked space");
        let mut members = self.shortage.members();
        let own_id = self.membership.node_id().0;
        let budget = self.tables.reserve(&self.map, self.view()).unwrap_or_default();
        // A leader that is being removed is no voter.
        if members[0] == 0 {
            members[0] = own_id;
        }
        let space = if members[0] == own_id { budget.capacity } else { 0 };
        Refusal::ShortOfSpace { members, space, needed: budget.needed(), is_full }
    }

    /// Returns whether deleting keys would give this node room. A disk that is not low has refused a snapshot for a
    /// reason that its free space does not show.
    fn would_deletes_help(&self) -> bool {
        sometimes!("a write was refused to keep room for a merge");
        let is_low = self.tables.reserve(&self.map, self.view()).is_some_and(|budget| budget.is_low());
        is_low && self.tables.can_shrink(&self.map, self.view())
    }
}
