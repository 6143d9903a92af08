//! Carries out the effects that a replica has asked for in one run, and checks each of them.
//!
//! Other threads of a real process may read between any two effects. So after every effect, the world checks the maps
//! that replicas lend to readers in their process (`lent_maps`), and the stamps that vouch for a leader's term
//! (`stamps`).

use raftmap::raft::{BatchNumber, RoleKind, SoftState};
use raftmap::replica::machine::{LogSyncReport, ReplicaInput};
use raftmap::server::io::state_files::StateFiles;
use raftmap::storage::model::ModelFs;
use raftmap::storage::types::Batch;

use crate::node::{Effect, EffectBuffer};
use crate::setup::PlantedBug;
use crate::world::World;

impl World {
    /// Carries out a replica's effects. Batches come first, because commits and messages are checked against them.
    pub(super) fn apply_effects(&mut self, node_index: usize, buffer: &mut EffectBuffer) {
        for (number, batch) in buffer.batches.drain(..) {
            self.submit_batch(node_index, number, batch);
        }

        self.check_replica_progress(node_index);
        if self.setup.tables.is_some()
            && let Some(process) = &mut self.nodes[node_index].process
        {
            process.note_end_of_term();
        }
        self.report_finished_probes(node_index);

        for effect in buffer.others.drain(..) {
            self.apply_effect(node_index, effect);
            self.check_lent_maps();
            self.check_stamps();
        }
    }

    fn apply_effect(&mut self, node_index: usize, effect: Effect) {
        match effect {
            Effect::Send(outbound) => {
                self.check_stamp_is_withdrawn(node_index, &outbound);
                self.send_peer_message(node_index, &outbound);
            }
            Effect::Stamp(stamp) => self.set_read_stamp(node_index, stamp),
            Effect::Reply(client, response) => self.send_client_response(node_index, client, response),
            Effect::Start(job) => self.start_job(node_index, job),
            Effect::SoftStateChanged(state) => self.on_soft_state_changed(node_index, state),
            Effect::LendLinearizable(index) => {
                if let Some(process) = &mut self.nodes[node_index].process {
                    process.lent_linearizable_index = index;
                }
            }
            Effect::StaleDirectory(why) if self.has_operator() => {
                self.with_state_files(node_index, |files| files.record_stale_directory(&why))
            }
            // Without an operator, the machine of a member that was replaced is switched off when it stops.
            Effect::StaleDirectory(_)
                if self.nodes[node_index].process.as_ref().is_some_and(|process| process.is_dismissed) => {}
            Effect::StaleDirectory(why) => self.on_stale_directory_detected(node_index, &why),
            Effect::Note(to, note) => self.send_note(node_index, to, &note),
            Effect::Disconnect(peer) => self.disconnect_peer(node_index, peer),
            Effect::Reclaim(step) => {
                if let Some(process) = &mut self.nodes[node_index].process {
                    process.writer.reclaim(step);
                }
            }
            Effect::AskLeader(question) => self.send_request_to_leader(node_index, question),
            Effect::Probe(address) => self.start_address_probe(node_index, address),
            Effect::DeleteQuarantine => {
                self.check_quarantine_deletion(node_index);
                self.with_state_files(node_index, StateFiles::delete_quarantine);
            }
        }
    }

    /// Calls `act` with the state files of the node, if its process runs.
    fn with_state_files(&self, node_index: usize, act: impl FnOnce(&StateFiles<ModelFs>)) {
        if let Some(process) = &self.nodes[node_index].process {
            act(&process.files);
        }
    }

    /// Checks a batch of log writes, and passes it to the node's log writer.
    fn submit_batch(&mut self, node_index: usize, number: BatchNumber, batch: Batch) {
        if self.has_operator() {
            self.check_batch_keeps_acknowledged_writes(node_index, number.0, &batch);
        }

        self.trace_batch(node_index, &batch);
        if let Some(observer) = &mut self.observer {
            observer.record_batch(&batch);
        }
        if self.setup.checks_invariants {
            self.check_batch_on_old_log(node_index, &batch);
            self.count_campaign_after_clock_jump(node_index, &batch);
            if let Some(model) = &mut self.model {
                model.record_written(&batch.entries);
            }
            let node = &self.nodes[node_index];
            if crate::checker::retracted_to(node, &batch).is_some() && self.damaged_tables.affects(node) {
                self.trace.sometimes("a sole member took back entries beside a flipped bit");
            }
            let checked = self.checker.check_submitted_batch(&mut self.nodes[node_index], number.0, &batch);
            self.expect_check(checked);
        }

        // A planted bug may report the batch as durable before it is written, to prove that the checks notice.
        let Some(process) = &mut self.nodes[node_index].process else { return };
        let leads = process.replica.soft_state().role == RoleKind::Leader;
        let reports_early = match self.setup.planted_bug {
            Some(PlantedBug::EarlyDurable) => true,
            Some(PlantedBug::EarlyLeader) => leads && batch.hard_state.is_none(),
            Some(PlantedBug::LyingDisks | PlantedBug::StaleReads | PlantedBug::NoAtlas) | None => false,
        };
        process.writer.submit(number, batch);
        if reports_early {
            let durable = LogSyncReport { through: Some(number), ..LogSyncReport::default() };
            self.push_input(node_index, ReplicaInput::Durable(durable));
        }
    }

    /// Records and checks a change of the node's role, term or leader.
    fn on_soft_state_changed(&mut self, node_index: usize, state: SoftState) {
        self.trace.record_event(self.now, node_index, "role", state.term.0, state.role as u64);
        if state.role == RoleKind::Leader {
            self.trace.sometimes("a leader was elected");
            if let Some(process) = &mut self.nodes[node_index].process {
                process.last_led_term = state.term;
            }
        }

        if self.setup.checks_invariants {
            let before = self.checker.max_term;
            let checked = self.checker.check_soft_state(self.now, &self.nodes[node_index], state);
            self.expect_check(checked);
            if self.checker.max_term > before {
                self.check_term_growth();
            }
        }
    }

    /// Records a batch in the trace, with a coverage mark for each rare thing that the batch does.
    fn trace_batch(&mut self, node_index: usize, batch: &Batch) {
        if batch.truncate.is_some() {
            self.trace.sometimes("a log was truncated");
        }
        if let Some(mark) = batch.snapshot {
            self.trace.sometimes(if mark.reset {
                "a log was reset by a snapshot"
            } else {
                "a snapshot was recorded in the log"
            });
        }

        let last = batch.entries.last().map_or(0, |entry| entry.position.index.0);
        self.trace.record_event(self.now, node_index, "submits", last, batch.entries.len() as u64);
    }
}
