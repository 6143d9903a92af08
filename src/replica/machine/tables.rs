//! Connects the replica to the map's [tables](crate::replica::tables).
//!
//! [`Tables`](crate::replica::tables::Tables) decides when to flush the tree to a table, when to merge tables, when to
//! sweep, and when to [scrub](crate::replica::tables::scrub). This module gives it a [`ReplicaView`] to decide by,
//! starts the jobs that it returns, and passes their results back.
//!
//! It also acts on damage. A member with a damaged table [awaits repair](crate::replica::tables::repair). A node
//! without other voters [goes on](super::damage), and any other node that cannot be repaired stops once it needs the
//! lost bytes.
//!
//! `self.map.tables()` is the list of table files that the map reads, while `self.tables` is the `Tables` that manages
//! them.
//!
//! Two kinds of reader hold clones of the map, and with them its tables. The in-process client has the
//! [lent map](crate::kv::LentMap), which is withdrawn before the map's tables change. Any client may have a
//! [read snapshot](crate::clerk::machine::read_snapshots).
//!
//! `log_bound` computes the [log bound](crate::replica::log_bound), and `set_hard_log_limit` passes it to the Raft
//! core. `recompute_log_retention` does that too, but first recomputes how many compacted entries are kept for slow
//! followers.

use std::time::Duration;

use raftmap_storage::table::{DiskUsage, Table, TableError};

use super::{BackgroundJob, Replica, ReplicaEnvironment};
use crate::kv::{ReadResult, ResidentCopy};
use crate::raft::{Incarnation, Raft};
use crate::replica::membership::Membership;
use crate::replica::membership::files::StateFileWrite;
use crate::replica::stop::{StopReason, chain};
use crate::replica::tables::damage::{ScrubResumeMark, TableDamage};
use crate::replica::tables::intake::RefusedSnapshot;
use crate::replica::tables::jobs::{TableEvent, TableJob};
use crate::replica::tables::{ReplicaView, ScrubFinding};
use crate::replica::transfers::Transfers;
use crate::wire::client::Refusal;

/// What a replica knows of the other voters. It borrows single fields, so that `Tables` can be changed meanwhile.
struct OtherVoters<'a> {
    raft: &'a Raft,
    membership: &'a Membership,
    transfers: &'a Transfers,
}

impl OtherVoters<'_> {
    /// Returns whether `voter` is connected from its own data directory, and has reported no damage.
    fn is_sound(&self, voter: Incarnation) -> bool {
        self.membership.is_connected_peer(voter.id)
            && !self.raft.is_superseded_incarnation(voter)
            && !self.transfers.is_damaged(voter.id)
    }

    /// Returns whether the other voters could rebuild this member, if it were restarted without its tables.
    fn are_sound_quorum(&self) -> bool {
        self.raft.configuration().is_quorum(|voter| self.is_sound(voter))
    }

    /// Returns whether the other voters are a sound quorum that also has the disk space to go on taking writes.
    fn are_quorum_with_free_space(&self) -> bool {
        let has_free_space = |voter| !self.transfers.report_of(voter).is_low_on_space;
        self.raft.configuration().is_quorum(|voter| self.is_sound(voter) && has_free_space(voter.id))
    }
}

impl Replica {
    /// Sets what was found at startup: the disk, if known, and whether a table was built from the snapshot.
    pub fn set_initial_table_state(&mut self, disk: Option<DiskUsage>, has_built_table: bool) {
        self.disk.on_started(disk, self.node_files());
        self.tables.set_disk_capacity(self.disk.table_capacity());
        self.tables.on_started(has_built_table);
        // The tables or a small disk may lower the log bound below the configured one, `max_raft_state`.
        if self.log_bound() < self.config.max_raft_state {
            self.recompute_log_retention();
        }
    }

    /// Continues the scrub where an earlier run has stopped. `read_mark` is called only if the map has tables.
    pub fn resume_scrub(&mut self, read_mark: impl FnOnce() -> ScrubResumeMark) {
        self.tables.resume_scrub(&self.map, read_mark);
    }

    /// Returns the facts about this replica that the decisions on tables depend on.
    #[inline]
    pub fn view(&self) -> ReplicaView {
        ReplicaView {
            is_leader: self.is_leader(),
            is_sole_member: self.is_sole_member(),
            has_other_voter: !self.is_sole_voter(),
            is_writing_snapshot: self.snapshot.is_writing(),
            is_streaming: self.transfers.is_streaming(),
            is_sending_file: self.transfers.is_sending_file(),
            is_outrun: self.raft.is_outrun(),
            has_replayed_log: self.has_replayed_log(),
            is_disk_full: self.is_disk_full(),
            is_deferring_work: self.run.is_deferring_work(),
            disk: self.disk.space(self.node_files()),
        }
    }

    /// Advances the timers of tables, repairs and transfers by one tick.
    pub(super) fn tick_tables(&mut self, now: Duration, effects: &mut impl ReplicaEnvironment) {
        // A leader that awaits repair leads only until another voter has its log.
        if self.tables.awaits_repair() && self.is_leader() {
            sometimes!("a damaged leader began a leadership transfer");
            if self.transfers.is_sending() {
                // Do not force a step-down, which would waste the transfer. The snapshot may need only intact tables,
                // and would let its receiver take over.
                self.raft.transfer_leadership();
            } else {
                self.raft.hand_over_for_repair(|peer| self.transfers.is_damaged(peer));
            }
        }

        self.serve_repairs(effects);
        if let Some(job) = self.tables.tick(now, &self.map, self.view()) {
            effects.start_job(BackgroundJob::Tables(job));
        }

        self.tick_transfers();
        self.broadcast_table_report(effects);
    }

    /// Starts the merges and the sweep that are due.
    #[inline]
    pub(super) fn maintain_tables(&mut self, effects: &mut impl ReplicaEnvironment) {
        if !self.tables.needs_maintenance() {
            return;
        }
        self.update_repair(effects);
        self.advance_past_damage(effects);
        self.maintain_resident_copy(effects);

        // A *late* table came with a leader's snapshot that was never installed. Say that it covers the indexes 1 to
        // 100, while this node has its own tables for 1 to 50 and 51 to 100. Once this node's durable snapshot reaches
        // 100, a sweep would take those two for replaced, and delete them. So the map must switch to the late table
        // first.
        while let Some(table) = self.tables.take_late_table() {
            self.loan.withdraw(effects);
            self.tables.adopt(&mut self.map, table);
        }

        // Read snapshots keep replaced tables on the disk. Give up the oldest if they hold too many.
        if self.tables.are_too_many_held(&self.map, self.view()) {
            let has_released = self.read_snapshots.release_oldest();
            if has_released {
                sometimes!("a read snapshot held too many tables");
            }
        }

        let view = self.view();
        let plan_measurement =
            |frees_space| self.disk.begin_measurement(frees_space, view.disk.files.log_bytes);
        for job in self.tables.due_jobs(&self.map, view, plan_measurement) {
            effects.start_job(BackgroundJob::Tables(job));
        }
    }

    /// Loads, adopts or drops the copy of the tables in memory, if that is due and no job is applying entries.
    #[inline]
    pub(super) fn maintain_resident_copy(&mut self, effects: &mut impl ReplicaEnvironment) {
        if self.backlog.has_running_job() || !self.tables.is_residence_step_due(&self.map, || self.view()) {
            return;
        }

        self.loan.withdraw(effects);
        if let Some(job) = self.tables.advance_residence(&mut self.map) {
            effects.start_job(BackgroundJob::Tables(job));
        }
    }

    /// Handles the result of a job that loads the copy. No caller needs the copy, so damage is only recorded.
    fn on_copy_loaded(
        &mut self,
        result: ReadResult<Option<ResidentCopy>>,
        effects: &mut impl ReplicaEnvironment,
    ) {
        if let Err(error) = &result {
            match TableDamage::from_read_error(error) {
                Some(damage) => _ = self.record_damage(damage, effects),
                None => tracing::warn!(error = chain(error), "the tables could not be loaded into memory"),
            }
        }
        self.tables.on_copy_loaded(result.ok().flatten());
    }

    /// Handles the result of a background job on the tables.
    pub(super) fn on_table_event(
        &mut self,
        now: Duration,
        event: TableEvent,
        effects: &mut impl ReplicaEnvironment,
    ) {
        match event {
            TableEvent::Flushed(table) => self.on_flushed(table, effects),
            // A job has applied the committed entries that needed the disk.
            TableEvent::Applied(result) => self.backlog.on_job_finished(result),
            TableEvent::Read(job_id, outcomes) => self.on_cold_reads_finished(now, job_id, outcomes, effects),
            // A job has measured how much a write near the quota would grow the map.
            TableEvent::GrowthMeasured(job_id, result) => {
                self.on_cold_quota_check(now, job_id, result, effects)
            }
            TableEvent::WindowSearched(search, result) => {
                self.on_window_searched(now, &search, result, effects)
            }
            TableEvent::Merged(inputs, merged) => self.on_merged(inputs, merged, effects),
            TableEvent::Scrubbed(result) => self.on_scrubbed(result, effects),
            TableEvent::CopyLoaded(result) => self.on_copy_loaded(result, effects),
            TableEvent::Damaged(damage, result) => {
                // A table whose file is missing can still be read through its open descriptor.
                if damage.is_missing {
                    self.record_damage(damage, effects);
                } else {
                    self.on_needed_block_damaged(damage, effects);
                }

                // The job that met the damage may have a result as well.
                if let Some(result) = result {
                    self.on_table_event(now, *result, effects);
                }
            }
            TableEvent::Swept { usage, is_complete } => {
                self.tables.on_swept(is_complete);
                self.on_disk_measured(now, usage, effects);
            }
        }
    }

    /// Replaces the `inputs` of a merge by its result, in the map and in the snapshots that wait to be written.
    /// `merged` is `None` if the merge has produced no table.
    fn on_merged(
        &mut self,
        inputs: Vec<Table>,
        merged: Option<Table>,
        effects: &mut impl ReplicaEnvironment,
    ) {
        if merged.is_some() {
            self.loan.withdraw(effects);
        }
        self.tables.on_merged(&mut self.map, inputs, merged.clone());

        // The map does not take the result if its inputs were replaced meanwhile.
        let Some(merged) = merged else { return };
        if self.map.tables().iter().any(|table| table.is(&merged)) {
            self.snapshot.on_tables_merged(&merged);
        }
    }

    /// Handles a leader's snapshot that was refused for lack of disk space.
    ///
    /// As a last resort, the node drops its own tables to make space. It does so only if it is behind or damaged
    /// anyway, and the other voters can rebuild it.
    pub(super) fn on_snapshot_refused(
        &mut self,
        refused: RefusedSnapshot,
        effects: &mut impl ReplicaEnvironment,
    ) {
        // The tables may hold one of the only two copies of a write. A quorum of the others has all their entries if it
        // has committed entries beyond this node's log, or if the leader has witnessed that it does.
        let is_outrun = self.raft.is_outrun() || refused.index > self.raft.last_index();
        let is_held_by_others = self.raft.is_held_by_others(self.map.applied_index());
        let is_dispensable = (is_outrun || (self.tables.awaits_repair() && is_held_by_others))
            && self.tables.can_be_repaired(self.view())
            && self.others().are_sound_quorum();

        let only_dropping_helps = self.tables.on_snapshot_refused(&self.map, self.view(), refused);
        if only_dropping_helps && self.tables.awaits_repair() && !is_outrun && !is_held_by_others {
            sometimes!("a member kept its tables because too few others held their entries");
        }
        if only_dropping_helps && is_dispensable {
            self.loan.withdraw(effects);
            self.tables.drop_all(&mut self.map);
            self.snapshot.on_tables_dropped();
            self.update_repair(effects);
        }

        self.broadcast_table_report(effects);
    }

    fn others(&self) -> OtherVoters<'_> {
        OtherVoters { raft: &self.raft, membership: &self.membership, transfers: &self.transfers }
    }

    /// Replaces the frozen tree by the `table` that it was written to, and frees the tree in the background.
    fn on_flushed(&mut self, table: Table, effects: &mut impl ReplicaEnvironment) {
        // End the loan first. Otherwise the lent clone would be the last owner of the tree, and would free it on this
        // thread.
        self.loan.withdraw(effects);
        let Some(frozen) = self.tables.on_flushed(&mut self.map, table) else { return };

        self.snapshot.on_memtable_flushed();
        self.read_snapshots.on_frozen_tree_written(&frozen, &self.map);
        effects.start_job(BackgroundJob::Tables(TableJob::DropTree(frozen)));
    }

    /// Handles the result of one step of the scrub.
    fn on_scrubbed(&mut self, result: Result<(), TableError>, effects: &mut impl ReplicaEnvironment) {
        match self.tables.on_scrubbed(&self.map, result) {
            Some(ScrubFinding::Damage(damage)) => {
                self.record_damage(damage, effects);
            }
            Some(ScrubFinding::Healed) => self.update_repair(effects),
            None => {}
        }
        self.store_scrub_mark(effects);
    }

    /// Saves how far the scrub has come, so that the next run can continue from there.
    fn store_scrub_mark(&mut self, effects: &mut impl ReplicaEnvironment) {
        if let Some(mark) = self.tables.take_scrub_mark() {
            let _only_repeats_steps_if_lost = effects.store_state_file(StateFileWrite::Scrub(mark));
        }
    }

    /// Handles damage in a block that some work needed. Stops a node that has other voters, unless a repair can replace
    /// the block. Returns whether the damage is a sole voter's, and its table is still part of the map.
    pub(super) fn on_needed_block_damaged(
        &mut self,
        damage: TableDamage,
        effects: &mut impl ReplicaEnvironment,
    ) -> bool {
        let is_in_map = self.record_damage(damage, effects);
        if self.is_sole_voter() {
            return is_in_map;
        }

        if is_in_map && !self.tables.awaits_repair() {
            self.fault = self.tables.damage_message(self.view()).map(StopReason::Storage);
        }
        false
    }

    /// Records damage to a table, and begins a repair if possible. Returns whether the table is still part of the map.
    fn record_damage(&mut self, damage: TableDamage, effects: &mut impl ReplicaEnvironment) -> bool {
        // First forget any earlier damage whose table has been replaced. `Tables` keeps only one damage, and would
        // otherwise ignore the new one.
        self.update_repair(effects);
        let is_unreadable = !damage.is_missing;
        let is_in_map = self.tables.on_damage(&self.map, self.view(), damage);

        // Transfers and read snapshots may be reading the table, even if the map has replaced it. A table whose file is
        // merely missing stays readable.
        if is_unreadable {
            self.transfers.drop_streams();
        }
        if is_unreadable && !is_in_map {
            self.read_snapshots.clear();
        }

        // Save the scrub's position, and begin to await a repair of the new damage.
        self.store_scrub_mark(effects);
        self.update_repair(effects);
        is_in_map
    }

    /// Begins or ends the wait for a repair, if the damage, the map or the configuration has changed accordingly.
    pub(super) fn update_repair(&mut self, effects: &mut impl ReplicaEnvironment) {
        let view = self.view();
        let others =
            OtherVoters { raft: &self.raft, membership: &self.membership, transfers: &self.transfers };
        // A member whose tables are too large to merge asks for a repair too, if the others can go on without it.
        let has_changed = self.tables.update_repair(&self.map, view, || others.are_quorum_with_free_space());
        if !has_changed {
            return;
        }

        self.raft.set_needs_snapshot(self.tables.awaits_repair());
        if self.tables.awaits_repair() {
            self.redirect_all_clients(effects);
        }
        self.broadcast_table_report(effects);
    }

    /// Sends all waiting clients to another member, and ends the loan and the read snapshots of the damaged map.
    fn redirect_all_clients(&mut self, effects: &mut impl ReplicaEnvironment) {
        let redirect = self.not_leader_refusal();
        self.loan.withdraw(effects);
        self.read_snapshots.clear();

        self.turns.refuse_all(&redirect, effects);
        self.pending.fail_all(&Refusal::Lost, &redirect, effects);
        self.watches.refuse_all(self.map.applied().index.0, &redirect, effects);
    }
}
