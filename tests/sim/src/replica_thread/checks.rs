//! The checks that follow each run of a replica: what it has committed, what it has applied, and whom it has reported
//! for losing entries.

use std::time::Duration;

use raftmap::node::core::replica::automatic_quota;
use raftmap::raft::FollowerLogRegression;

use crate::node::SimProcess;
use crate::world::World;

/// An approximate upper bound of a message's delay.
const MESSAGE_DELAY_MAX: Duration = Duration::from_secs(5);

impl World {
    pub(super) fn check_replica_progress(&mut self, node_index: usize) {
        if self.has_operator() {
            self.check_after_replica_step(node_index);
            return self.check_recorded_addresses(node_index);
        }
        if !self.setup.checks_invariants {
            return;
        }
        let committed = self.checker.check_commit_progress(&self.nodes, node_index);
        let committed = self.expect_check(committed);
        if let Some(model) = &mut self.model {
            model.apply_committed(self.checker.committed());
            // An entry must be visible once it is committed, unless a single node has yet to apply it from its tables.
            let due = match self.nodes[node_index].process.as_ref().filter(|_| self.setup.tables.is_some()) {
                Some(SimProcess { replica, .. })
                    if replica.raft().configuration().members_and_leaving_voters().count() == 1 =>
                {
                    replica.map().applied_index().0
                }
                Some(_) => committed.0,
                None => model.last_index(),
            };
            model.mark_visible_through(self.now, due);
        }
        let id = self.nodes[node_index].id();
        let Some(process) = &mut self.nodes[node_index].process else { return };
        process.committed = committed;
        process.note_configuration();
        self.nodes[node_index].configuration = process.configurations.last().cloned();
        let Some(process) = &mut self.nodes[node_index].process else { return };
        let (named, latest) = process.replica.follower_regressions();
        if named > process.regressions_reported {
            process.regressions_reported = named;
            self.check_reported_regression(node_index, latest);
        }
        let Some(process) = &mut self.nodes[node_index].process else { return };
        let applied = process.replica.map().applied_index();
        if applied < process.applied {
            panic!("{id} had applied {} and now has applied {applied}", process.applied);
        }
        if applied > process.applied {
            process.applied = applied;
            let is_limited = self.fault_schedule.is_running() && !self.checker.has_quota_by_disk;
            if let Some(quota) = self.setup.memory.map(automatic_quota).filter(|_| is_limited) {
                let used = process.replica.map().footprint();
                assert!(used <= quota + quota / 8, "the map has outgrown its quota: {used} of {quota} bytes");
            }
            self.trace.record_event(self.now, node_index, "applied", applied.0, committed.0);
            // A digest reads the whole map, so larger maps are compared less often. All nodes choose the same indexes.
            let size = process.replica.map().len() as u64;
            let seldom =
                if self.setup.checks_disks_often { 1 } else { (size / 4).max(16).next_power_of_two() };
            if applied.0.is_multiple_of(seldom) {
                let map = process.replica.map().clone();
                let digest = self.nodes[node_index].map_digest(&map);
                let checked =
                    digest.map_or(Ok(()), |digest| self.checker.check_map_digest(id, applied, digest));
                self.expect_check(checked);
            }
        }
    }

    /// Checks that a member that a leader reports for losing acknowledged entries has really lost data.
    fn check_reported_regression(&mut self, node_index: usize, regression: Option<FollowerLogRegression>) {
        let Some(FollowerLogRegression { peer, acknowledged, shown }) = regression else { return };
        let Some(place) = self.node_reached_as(node_index, peer) else { return };
        let node = &self.nodes[place];
        // A message from before the member caught up may still be in flight.
        let behind = node.shadow.durable.last() < acknowledged
            || node.caught_up_at.is_some_and(|then| self.now < then + MESSAGE_DELAY_MAX);
        // The leader may have stepped down since, in the same step.
        let Some(term) = self.nodes[node_index].process.as_ref().map(|process| process.last_led_term) else {
            return;
        };
        let losses = node.data_loss_terms.iter().filter(|latest| **latest >= term).count() as u64;
        let Some(process) = &mut self.nodes[node_index].process else { return };
        let named = process.regressions_by_peer.entry((term, peer)).or_default();
        *named += 1;
        // While the member is behind, an acknowledgement from before its loss may arrive late and be retracted again.
        assert!(
            losses > 0 && (*named <= losses || behind),
            "{peer} lost data {losses} times, and is reported at {shown} after {acknowledged}, {named} times"
        );
        self.trace.sometimes("a leader reported a member that lost acknowledged entries");
    }
}
