//! A node's replica thread, and the messages that it sends and receives.

mod checks;
mod effects;

use std::time::Duration;

use raftmap::QuotaSource;
use raftmap::node::core::replica::{ReplicaAdvanceOutcome, ReplicaInput};
use raftmap::node::io::inbox::InboxLane;
use raftmap::raft::RoleKind;

use crate::node::{Effect, EffectBuffer, SimProcess};
use crate::world::{Event, NodeEvent, World};

/// The interval of the replica's ticks.
pub const TICK: Duration = Duration::from_millis(10);

impl World {
    pub fn schedule_node_event(&mut self, node_index: usize, time: Duration, inner: NodeEvent) {
        let process_number = self.nodes[node_index].process_number;
        self.schedule_after(time, Event::Node(node_index, process_number, inner));
    }

    pub fn handle_node_event(&mut self, node_index: usize, inner: NodeEvent) {
        match inner {
            NodeEvent::Tick => self.tick_node(node_index),
            NodeEvent::Wake => self.run_replica(node_index),
            NodeEvent::Sync => self.on_sync_completed(node_index),
            NodeEvent::SegmentMaintenance => self.run_segment_maintenance(node_index),
            NodeEvent::Alarm => self.on_writer_alarm(node_index),
            NodeEvent::Job => self.run_next_job(node_index),
            NodeEvent::ReadJob => self.run_evicted_read(node_index),
            NodeEvent::TableJob(number) => self.advance_table_job(node_index, number),
            NodeEvent::PollPeers => self.poll_peer_connections(node_index),
        }
    }

    /// Runs the replica if a tick is due, and schedules the next tick event.
    pub fn tick_node(&mut self, node_index: usize) {
        let is_due = |process: &SimProcess| {
            !self.setup.coalesces_ticks
                || process.ticker.wake_at() <= self.nodes[node_index].monotonic_time(self.now)
        };
        if self.nodes[node_index].process.as_ref().is_some_and(|process| {
            !process.is_wake_scheduled && process.clock_frozen_since.is_none() && is_due(process)
        }) {
            self.run_replica(node_index);
        }
        let node = &self.nodes[node_index];
        let Some(process) = &node.process else { return };
        // An input may make an earlier tick due.
        let wait = process.ticker.wake_at().saturating_sub(node.monotonic_time(self.now)).min(TICK);
        // If a tick is already due, a wake-up is pending. With a frozen clock, no tick becomes due. Both cases wait a whole tick.
        let wait = if wait.is_zero() || process.clock_frozen_since.is_some() { TICK } else { wait };
        let time = node.to_true_duration(wait) + Duration::from_micros(1);
        self.schedule_node_event(node_index, time, NodeEvent::Tick);
    }

    /// Puts an input from the node itself, or from a test, into the inbox.
    pub fn push_input(&mut self, node_index: usize, input: ReplicaInput) {
        let id = self.nodes[node_index].id();
        let Some(process) = &mut self.nodes[node_index].process else { return };
        if let Err(error) = process.job_streaks.on_input(&input) {
            panic!("{id}: {error}");
        }
        process
            .inbox
            .push(InboxLane::Internal, input)
            .expect("this lane has no bound, and the process is running");
        self.schedule_wake_for_input(node_index);
    }

    /// Wakes the replica's thread after a short delay. The thread then drains the inbox, including inputs that arrive meanwhile.
    fn schedule_wake_for_input(&mut self, node_index: usize) {
        let delay =
            Duration::from_micros(self.rngs.scheduling.below(self.setup.wake_delay_max.as_micros() as u64));
        self.schedule_wake(node_index, delay);
    }

    pub fn schedule_wake(&mut self, node_index: usize, delay: Duration) {
        let Some(process) = &mut self.nodes[node_index].process else { return };
        if !process.is_wake_scheduled {
            process.is_wake_scheduled = true;
            self.schedule_node_event(node_index, delay, NodeEvent::Wake);
        }
    }

    fn run_replica(&mut self, node_index: usize) {
        let node = &mut self.nodes[node_index];
        let clock = node.monotonic_time(self.now);
        let Some(process) = &mut node.process else { return };
        process.is_wake_scheduled = false;
        process.waits_for_disk &= process.writer.is_syncing();
        if process.waits_for_disk {
            return;
        }
        let mut buffer = std::mem::take(&mut self.effect_buffer);
        (buffer.files, buffer.lent) = (Some(process.files.clone()), process.lent.take());
        // When the faults are over, the members get more memory.
        buffer.memory = node.memory.or(self.setup.memory.filter(|_| self.fault_schedule.is_running()));
        if self.setup.tables.is_some() {
            node.disk.keep_trace();
        }
        let awaited_repair = process.replica.tables().awaits_repair();
        let is_alone = |process: &SimProcess| {
            process.replica.raft().configuration().members_and_leaving_voters().count() == 1
        };
        let was_alone = is_alone(process);
        let ticks = process.ticker.deliver_inputs_and_ticks(
            clock,
            process.inbox.drain().unwrap_or_default(),
            &mut process.replica,
            &mut buffer,
        );
        let advanced = process.replica.advance(clock, &mut buffer);
        if self.setup.coalesces_ticks && matches!(advanced, Ok(ReplicaAdvanceOutcome::Done)) {
            process.ticker.defer_idle_ticks(&process.replica);
        }
        if buffer.inline_sync_batch.take().is_some()
            && self.setup.coalesces_ticks
            && process.writer.can_sync_inline()
        {
            process.waits_for_disk = true;
            self.trace.sometimes("a follower synced a batch inline");
        }
        (buffer.files, process.lent) = (None, buffer.lent.take());
        if process.replica.tables().awaits_repair() {
            assert!(process.lent.is_none(), "a node that awaits repair lends its map");
            node.last_index_awaiting_repair = process.replica.raft().last_index();
            // A node that awaits repair transfers leadership, now and whenever it is elected.
            let is_elected = buffer
                .others
                .iter()
                .any(|it| matches!(it, Effect::SoftStateChanged(state) if state.role == RoleKind::Leader));
            self.checker.election_budget += 2 * u64::from(!awaited_repair || is_elected);
        }
        if self.setup.tables.is_some() {
            self.checker.has_quota_by_disk |=
                process.replica.raft().configuration().members_and_leaving_voters().count() == 1
                    || matches!(process.replica.quota().set_by, Some(QuotaSource::Disk { .. }));
            let has_been_alone = was_alone || is_alone(process);
            node.check_replica_left_tables_alone(has_been_alone);
        }
        let number = self.nodes[node_index].process_number;
        self.apply_effects(node_index, &mut buffer);
        self.effect_buffer = buffer;
        if self.nodes[node_index].process.is_none() || self.nodes[node_index].process_number != number {
            return;
        }
        self.check_node_may_lend_map(node_index, advanced.is_err());
        match advanced {
            Ok(ReplicaAdvanceOutcome::Done) => {}
            Ok(ReplicaAdvanceOutcome::MoreWork) => self.schedule_wake_for_input(node_index),
            Err(fault) => return self.on_node_stopped_itself(node_index, &fault.to_string()),
        }
        if self.nodes[node_index].process.as_ref().is_some_and(|process| process.replica.is_ready_to_stop()) {
            return self.shut_down_and_restart(node_index);
        }
        self.update_directory_fault(node_index, ticks);
        if self.nodes[node_index].process.as_ref().is_some_and(|process| process.writer.has_orders()) {
            self.run_log_writer(node_index);
        }
    }

    /// Lets the replica handle one last input, and discards the effects.
    pub fn step_replica_discarding_effects(&mut self, node_index: usize, input: ReplicaInput) {
        let clock = self.nodes[node_index].monotonic_time(self.now);
        let Some(process) = &mut self.nodes[node_index].process else { return };
        process.replica.step(
            clock,
            input,
            &mut EffectBuffer { files: Some(process.files.clone()), ..EffectBuffer::default() },
        );
    }
}
