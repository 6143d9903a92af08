//! The checks that follow each run of a replica: how it has used its tables, what it has committed and applied, and whom
//! it has reported for a *regression*, which is the loss of entries that a follower had acknowledged.

use std::time::Duration;

use raftmap::cluster::QuotaSource;
use raftmap::raft::{FollowerLogRegression, RoleKind};
use raftmap::replica::disk::DiskState;
use raftmap::replica::tables::sizes::automatic_quota;
use raftmap::storage::types::Index;

use crate::node::{Effect, EffectBuffer};
use crate::world::World;

/// An approximate upper bound of a message's delay.
const MESSAGE_DELAY_MAX: Duration = Duration::from_secs(5);

/// A resident copy is compared with its layers once in so many log indexes.
const ENTRIES_PER_COPY_CHECK: u64 = 64;

/// Returns whether the run with these effects has made its node the leader.
fn is_elected(buffer: &EffectBuffer) -> bool {
    buffer
        .others
        .iter()
        .any(|effect| matches!(effect, Effect::SoftStateChanged(state) if state.role == RoleKind::Leader))
}

impl World {
    /// Checks a node that waits for the repair of its damaged tables. `awaited_repair` says whether the node already waited
    /// before this run, and `buffer` has the run's effects.
    pub(super) fn check_wait_for_repair(
        &mut self,
        node_index: usize,
        buffer: &EffectBuffer,
        awaited_repair: bool,
    ) {
        let node = &mut self.nodes[node_index];
        let Some(process) = &node.process else { return };
        if !process.replica.tables().awaits_repair() {
            return;
        }

        assert!(process.lent.is_none(), "a node that awaits repair lends its map");
        node.last_index_awaiting_repair = process.replica.raft().last_index();

        // The node transfers leadership when it begins to wait, and whenever it is elected.
        if !awaited_repair || is_elected(buffer) {
            self.checker.election_budget += 2;
        }
    }

    /// Allows an election for a leader whose disk has just become worse off, or that was elected with such a disk.
    pub(super) fn allow_handover_for_space(
        &mut self,
        node_index: usize,
        buffer: &EffectBuffer,
        before: DiskState,
    ) {
        let Some(process) = &self.nodes[node_index].process else { return };
        let state = process.replica.disk().lasting_state();
        let is_leader = process.replica.soft_state().role == RoleKind::Leader;
        if is_leader && state >= DiskState::Low && (state > before || is_elected(buffer)) {
            self.checker.election_budget += 1;
        }
    }

    /// Checks that the replica has left all calls on tables to other threads, and notes whether its quota follows the disk.
    /// `was_alone` says whether the node was the only member before this run, and `knew_of_damage` whether it knew of a damaged table.
    pub(super) fn check_use_of_tables(&mut self, node_index: usize, was_alone: bool, knew_of_damage: bool) {
        if self.setup.tables.is_none() {
            return;
        }
        let node = &self.nodes[node_index];
        let Some(process) = &node.process else { return };

        let is_alone = process.is_alone();
        self.checker.has_quota_by_disk |=
            is_alone || matches!(process.replica.quota().set_by, Some(QuotaSource::Disk { .. }));
        let knows_of_damage = knew_of_damage || process.suspects_table();
        node.check_replica_left_tables_alone(
            was_alone || is_alone || (knows_of_damage && process.votes_alone()),
            knows_of_damage,
        );

        let replica = &process.replica;
        let has_outgrown_memory = replica.map().footprint() > replica.tables().sizes().map_bytes;
        if is_alone && has_outgrown_memory && !replica.view().is_sole_member {
            self.trace.sometimes("a joiner outgrew its memory while its log showed another node alone");
        }

        // Check a resident copy when it is new, and then from time to time.
        let (map, applied) = (replica.map(), replica.map().applied_index());
        let mut checked_at = process.copy_checked_at.filter(|_| map.has_resident_copy());
        if map.has_resident_copy() && checked_at.is_none_or(|at| applied.0 >= at.0 + ENTRIES_PER_COPY_CHECK) {
            node.check_resident_copy(map);
            checked_at = Some(applied);
        }
        if let Some(process) = &mut self.nodes[node_index].process {
            process.copy_checked_at = checked_at;
        }
    }

    /// Checks what the replica has committed, reported and applied since the last check.
    pub(super) fn check_replica_progress(&mut self, node_index: usize) {
        // A world with an operator may have several clusters, and so has checks of its own.
        if self.has_operator() {
            self.check_after_replica_step(node_index);
            return self.check_recorded_addresses(node_index);
        }
        if !self.setup.checks_invariants {
            return;
        }

        let committed = self.checker.check_commit_progress(&self.nodes, node_index);
        let committed = self.expect_check(committed);
        self.advance_model(node_index, committed);

        let node = &mut self.nodes[node_index];
        let Some(process) = &mut node.process else { return };
        process.committed = committed;
        process.note_configuration();
        node.configuration = process.configurations.last().cloned();

        let (reported, latest) = process.replica.follower_regressions();
        if reported > process.regressions_reported {
            process.regressions_reported = reported;
            self.check_reported_regression(node_index, latest);
        }

        self.check_applied_entries(node_index, committed);
    }

    /// Applies newly committed entries to the reference model of the map, and notes which of them readers must now see.
    fn advance_model(&mut self, node_index: usize, committed: Index) {
        let Some(model) = &mut self.model else { return };
        model.apply_committed(self.checker.committed());

        // An entry must be visible once it is committed. A sole voter acknowledges nothing before it has applied it, and
        // lends its map until then.
        let visible_through = match &self.nodes[node_index].process {
            Some(process) if process.votes_alone() => process.replica.map().applied_index().0,
            Some(_) => committed.0,
            None => model.last_index(),
        };
        model.mark_visible_through(self.now, visible_through);
    }

    /// Checks that the applied index never falls, that the map keeps to its quota, and that the map equals those of the
    /// other nodes at the same index.
    fn check_applied_entries(&mut self, node_index: usize, committed: Index) {
        let id = self.nodes[node_index].id();
        let Some(process) = &mut self.nodes[node_index].process else { return };
        let applied = process.replica.map().applied_index();
        assert!(
            applied >= process.applied,
            "{id} had applied {} and now has applied {applied}",
            process.applied
        );
        if applied == process.applied {
            return;
        }
        process.applied = applied;

        let quota_follows_memory = self.fault_schedule.is_running() && !self.checker.has_quota_by_disk;
        if quota_follows_memory && let Some(quota) = self.setup.memory.map(automatic_quota) {
            let used = process.replica.map().footprint();
            assert!(used <= quota + quota / 8, "the map has outgrown its quota: {used} of {quota} bytes");
        }
        self.trace.record_event(self.now, node_index, "applied", applied.0, committed.0);

        // A digest reads the whole map, so larger maps are compared less often. All nodes choose the same indexes.
        let keys = process.replica.map().len() as u64;
        let interval = if self.setup.checks_disks_often { 1 } else { (keys / 4).max(16).next_power_of_two() };
        if !applied.0.is_multiple_of(interval) {
            return;
        }
        let map = process.replica.map().clone();
        if let Some(digest) = self.nodes[node_index].map_digest(&map) {
            let checked = self.checker.check_map_digest(id, applied, digest);
            self.expect_check(checked);
        }
    }

    /// Checks that a member that a leader reports for losing acknowledged entries has really lost data.
    fn check_reported_regression(&mut self, node_index: usize, regression: Option<FollowerLogRegression>) {
        let Some(FollowerLogRegression { peer, acknowledged, shown }) = regression else { return };
        let Some(follower_index) = self.node_reached_as(node_index, peer) else { return };
        let follower = &self.nodes[follower_index];

        // A message from before the member caught up may still be in flight.
        let may_seem_behind = follower.shadow.durable.last() < acknowledged
            || follower.caught_up_at.is_some_and(|then| self.now < then + MESSAGE_DELAY_MAX);

        // Take the term that the leader last led, because it may have stepped down since, in the same run.
        let Some(term) = self.nodes[node_index].process.as_ref().map(|process| process.last_led_term) else {
            return;
        };
        let losses = follower.data_loss_terms.iter().filter(|latest| **latest >= term).count() as u64;

        let Some(process) = &mut self.nodes[node_index].process else { return };
        let reports = process.regressions_by_peer.entry((term, peer)).or_default();
        *reports += 1;

        // Each loss justifies one report. But while the member is behind, an acknowledgement from before its loss may
        // arrive late and be retracted again.
        assert!(
            losses > 0 && (*reports <= losses || may_seem_behind),
            "{peer} lost data {losses} times, and is reported at {shown} after {acknowledged}, {reports} times"
        );
        self.trace.sometimes("a leader reported a member that lost acknowledged entries");
    }
}
