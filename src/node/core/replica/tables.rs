//! Connects [`Tables`](crate::node::core::tables::Tables) to the rest of the replica: gives it its inputs, starts its jobs, and carries
//! out what damage means for the Raft core and for clients.

use std::time::Duration;

use raftmap_storage::table::{Table, TableError};
use raftmap_storage::types::NodeId;

use super::{BackgroundJob, Replica, ReplicaHost};
use crate::node::core::membership::Membership;
use crate::node::core::membership::files::StateFileWrite;
use crate::node::core::stop::StopReason;
use crate::node::core::tables::damage::{ScrubResumeMark, TableDamage};
use crate::node::core::tables::intake::RefusedSnapshot;
use crate::node::core::tables::jobs::{TableEvent, TableJob};
use crate::node::core::tables::{ReplicaView, ScrubFinding};
use crate::node::core::transfers::Transfers;
use crate::raft::{Raft, RoleKind};
use crate::wire::client::Refusal;

/// What a replica knows of the voters besides itself.
struct OtherVoters<'a> {
    raft: &'a Raft,
    membership: &'a Membership,
    transfers: &'a Transfers,
}

impl OtherVoters<'_> {
    fn is_sound(&self, voter: NodeId) -> bool {
        self.membership.is_connected_peer(voter) && !self.transfers.is_damaged(voter)
    }

    /// Whether they could rebuild this member, if it were restarted without its tables.
    fn are_sound_quorum(&self) -> bool {
        self.raft.configuration().is_quorum(|voter| self.is_sound(voter.id))
    }

    /// Whether they can also go on taking writes without it.
    fn are_quorum_with_room(&self) -> bool {
        let has_room = |voter| !self.transfers.report_of(voter).is_low_on_space;
        self.raft.configuration().is_quorum(|voter| self.is_sound(voter.id) && has_room(voter.id))
    }
}

impl Replica {
    /// Sets what the start has found: the bytes that the disk has for tables, and whether it has built a table from the snapshot.
    pub fn set_initial_table_state(&mut self, room: Option<u64>, has_built_table: bool) {
        self.tables.on_started(room, self.disk.disk_bytes, has_built_table);
        if self.log_bound() < self.config.max_raft_state {
            self.update_log_bound();
        }
    }

    /// Goes on where the scrub of an earlier run has stopped. `read_mark` is called only if the map has tables.
    pub fn resume_scrub(&mut self, read_mark: impl FnOnce() -> ScrubResumeMark) {
        self.tables.resume_scrub(&self.map, read_mark);
    }

    /// What the rules for tables may know of this replica.
    #[inline]
    pub fn view(&self) -> ReplicaView {
        let configuration = self.raft.configuration();
        let mut voters = configuration.voters().chain(configuration.outgoing());
        ReplicaView {
            is_leader: self.soft_state.role == RoleKind::Leader,
            is_sole_member: self.is_sole_member(),
            has_other_voter: voters.any(|voter| voter.id != self.membership.node_id()),
            protocol_allows_tables: self.raft.max_protocol().allows_tables(),
            cluster_allows_tables: self
                .raft
                .newest_irrevocable_configuration()
                .cluster_version
                .allows_tables(),
            is_writing_snapshot: self.snapshot.is_writing(),
            is_streaming: self.transfers.is_streaming(),
            is_sending_file: self.transfers.is_sending_file(),
            is_outrun: self.raft.is_outrun(),
            is_disk_full: self.is_disk_full(),
            log_file_bytes: self.disk.disk_bytes,
        }
    }

    pub(super) fn tick_tables(&mut self, now: Duration, host: &mut impl ReplicaHost) {
        // A leader that awaits repair leads only until another voter has its log.
        if self.tables.awaits_repair() && self.soft_state.role == RoleKind::Leader {
            sometimes!("a damaged leader began a leadership transfer");
            if self.transfers.is_sending() {
                // The snapshot may need only intact tables, and let its receiver take over. A step-down would waste it.
                self.raft.transfer_leadership();
            } else {
                self.raft.hand_over_for_repair(|peer| self.transfers.is_damaged(peer));
            }
        }
        self.serve_repairs(host);
        if let Some(job) = self.tables.tick(now, &self.map, self.view()) {
            host.start_job(BackgroundJob::Tables(job));
        }
        self.tick_transfers();
        self.broadcast_table_report(host);
    }

    /// Starts the merges and the sweep that are due.
    #[inline]
    pub(super) fn maintain_tables(&mut self, host: &mut impl ReplicaHost) {
        if !self.tables.needs_maintenance() {
            return;
        }
        self.update_repair(host);
        while let Some(table) = self.tables.take_late_table() {
            self.withdraw_lent_map(host);
            self.tables.adopt(&mut self.map, table);
        }
        if self.tables.are_too_many_held(&self.map, self.view()) && self.read_snapshots.release_oldest() {
            sometimes!("a read snapshot held too many tables");
        }
        for job in self.tables.due_jobs(&self.map, self.view()) {
            host.start_job(BackgroundJob::Tables(job));
        }
    }

    pub(super) fn on_table_event(&mut self, now: Duration, event: TableEvent, host: &mut impl ReplicaHost) {
        match event {
            TableEvent::Flushed(table) => self.on_flushed(table, host),
            TableEvent::Applied(result) => self.backlog.on_job_finished(result),
            TableEvent::Read(job_id, outcomes) => self.on_cold_reads_finished(now, job_id, outcomes, host),
            TableEvent::GrowthMeasured(ticket, result) => self.on_cold_quota_check(now, ticket, result, host),
            TableEvent::Merged(inputs, merged) => {
                if merged.is_some() {
                    self.withdraw_lent_map(host);
                }
                self.tables.on_merged(&mut self.map, inputs, merged.clone());
                if let Some(merged) = merged.filter(|merged| self.map.tables().iter().any(|it| it.is(merged)))
                {
                    self.snapshot.on_tables_merged(&merged);
                }
            }
            TableEvent::Scrubbed(result) => self.on_scrubbed(result, host),
            TableEvent::Damaged(damage, result) => {
                match damage.is_missing {
                    true => _ = self.record_damage(damage, host),
                    false => self.on_needed_block_damaged(damage, host),
                }
                if let Some(result) = result {
                    self.on_table_event(now, *result, host);
                }
            }
            TableEvent::Swept { disk_space, capacity, is_complete } => {
                self.tables.on_swept(now, disk_space, is_complete);
                self.tables.raise_snapshot_capacity(capacity);
                self.tables.recheck_refused_snapshot(now, &self.map, self.view());
                self.update_quota();
                if self.tables.log_bound(&self.map).is_some() {
                    self.update_log_bound();
                }
                self.apply_log_bound();
                self.broadcast_table_report(host);
            }
        }
    }

    /// The disk had no room for a leader's snapshot.
    pub(super) fn on_snapshot_refused(&mut self, refused: RefusedSnapshot, host: &mut impl ReplicaHost) {
        let is_outrun = self.raft.is_outrun() || refused.index > self.raft.last_index();
        let is_dispensable = (is_outrun || self.tables.awaits_repair())
            && self.tables.can_be_repaired(self.view())
            && self.others().are_sound_quorum();
        if self.tables.on_snapshot_refused(&self.map, self.view(), refused) && is_dispensable {
            self.withdraw_lent_map(host);
            self.tables.drop_all(&mut self.map);
            self.snapshot.on_tables_dropped();
            self.update_repair(host);
        }
        self.broadcast_table_report(host);
    }

    fn others(&self) -> OtherVoters<'_> {
        OtherVoters { raft: &self.raft, membership: &self.membership, transfers: &self.transfers }
    }

    fn on_flushed(&mut self, table: Table, host: &mut impl ReplicaHost) {
        // Or the end of the loan would free the tree on this thread.
        self.withdraw_lent_map(host);
        let Some(frozen) = self.tables.on_flushed(&mut self.map, table) else { return };
        self.snapshot.on_memtable_flushed();
        self.read_snapshots.on_frozen_tree_written(&frozen, &self.map, self.tables.sizes().held_tree_bytes);
        host.start_job(BackgroundJob::Tables(TableJob::DropTree(frozen)));
    }

    fn on_scrubbed(&mut self, result: Result<(), TableError>, host: &mut impl ReplicaHost) {
        match self.tables.on_scrubbed(&self.map, result) {
            Some(ScrubFinding::Damage(damage)) => _ = self.record_damage(damage, host),
            Some(ScrubFinding::Healed) => self.update_repair(host),
            None => {}
        }
        self.store_scrub_mark(host);
    }

    fn store_scrub_mark(&mut self, host: &mut impl ReplicaHost) {
        if let Some(mark) = self.tables.take_scrub_mark() {
            let _only_repeats_steps_if_lost = host.store_state_file(StateFileWrite::Scrub(mark));
        }
    }

    /// Work that needs the lost bytes has failed.
    pub(super) fn on_needed_block_damaged(&mut self, damage: TableDamage, host: &mut impl ReplicaHost) {
        if self.record_damage(damage, host) && !self.tables.awaits_repair() {
            self.fault = self.tables.damage_message(self.view()).map(StopReason::Storage);
        }
    }

    /// Returns whether the map has the damaged table.
    fn record_damage(&mut self, damage: TableDamage, host: &mut impl ReplicaHost) -> bool {
        self.update_repair(host);
        let is_unreadable = !damage.is_missing;
        let is_live = self.tables.on_damage(&self.map, self.view(), damage);
        // Only streams and read snapshots go on reading a table that was replaced.
        if is_unreadable {
            self.transfers.drop_streams();
        }
        if is_unreadable && !is_live {
            self.read_snapshots.clear();
        }
        self.store_scrub_mark(host);
        self.update_repair(host);
        is_live
    }

    /// Begins or ends the wait for a repair, if the damage, the map or the configuration calls for that.
    pub(super) fn update_repair(&mut self, host: &mut impl ReplicaHost) {
        let view = self.view();
        let others =
            OtherVoters { raft: &self.raft, membership: &self.membership, transfers: &self.transfers };
        if !self.tables.update_repair(&self.map, view, || others.are_quorum_with_room()) {
            return;
        }
        self.raft.set_needs_snapshot(self.tables.awaits_repair());
        if self.tables.awaits_repair() {
            self.redirect_all_clients(host);
        }
        self.broadcast_table_report(host);
    }

    fn redirect_all_clients(&mut self, host: &mut impl ReplicaHost) {
        let redirect = self.not_leader_refusal();
        self.withdraw_lent_map(host);
        self.read_snapshots.clear();
        self.refuse_transaction_turn_waiters(&redirect, host);
        self.pending.fail_all(&Refusal::Lost, &redirect, host);
        self.watches.refuse_all(self.map.applied().index.0, &redirect, host);
    }
}
