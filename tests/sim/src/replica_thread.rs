//! The thread that drives a node's replica, imitated by events. It must be kept in step with the product's by hand.
//!
//! The *replica* is the product's state machine for one node. It does no I/O: it takes inputs from an inbox, and asks
//! for *effects* such as messages and log writes. One run of the thread takes these steps:
//!
//! 1. An input is put into the inbox, and a wake-up is queued after a short random delay. Inputs that arrive during the
//!    delay share the wake-up. A due tick also starts a run.
//! 2. The replica gets its inputs and ticks, and does the work that follows. Its effects are collected in a buffer.
//! 3. The replica's progress is checked (`checks`), and the effects are carried out in order (`effects`).
//! 4. The process ends if the replica has failed or has finished shutting down. Otherwise the log's writer runs, if it
//!    has work.

mod checks;
mod effects;

use std::time::Duration;

use raftmap::replica::machine::{ReplicaAdvanceOutcome, ReplicaInput};
use raftmap::replica::stop::StopReason;
use raftmap::server::io::inbox::InboxLane;

use crate::node::EffectBuffer;
use crate::world::{Event, NodeEvent, World};

/// The interval of the replica's ticks.
pub const TICK: Duration = Duration::from_millis(10);

/// The result of giving a replica its inputs.
struct ReplicaRun {
    /// The number of ticks that the replica was given.
    ticks: u32,
    /// Whether the replica has more work, or why the node must stop.
    outcome: Result<ReplicaAdvanceOutcome, StopReason>,
}

impl World {
    /// Queues an event for the node's current process, for `time` from now.
    pub fn schedule_node_event(&mut self, node_index: usize, time: Duration, inner: NodeEvent) {
        let process_number = self.nodes[node_index].process_number;
        self.schedule_after(time, Event::Node(node_index, process_number, inner));
    }

    /// Calls the handler of an event inside a running process.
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
        if self.should_run_for_tick(node_index) {
            self.run_replica(node_index);
        }

        // Wait at most one tick, because an input may make an earlier tick due.
        let node = &self.nodes[node_index];
        let Some(process) = &node.process else { return };
        let wait = process.ticker.wake_at().saturating_sub(node.monotonic_time(self.now)).min(TICK);

        // If a tick is already due, a wake-up is pending. With a frozen clock, no tick becomes due. Both cases wait a whole tick.
        let wait = if wait.is_zero() || process.clock_frozen_since.is_some() { TICK } else { wait };
        let delay = node.to_true_duration(wait) + Duration::from_micros(1);
        self.schedule_node_event(node_index, delay, NodeEvent::Tick);
    }

    /// Returns whether a tick event must run the replica now.
    fn should_run_for_tick(&self, node_index: usize) -> bool {
        let node = &self.nodes[node_index];
        let Some(process) = &node.process else { return false };

        // A pending wake-up will deliver the tick, and a frozen clock has no ticks.
        if process.is_wake_scheduled || process.clock_frozen_since.is_some() {
            return false;
        }

        // A node that coalesces ticks sleeps through those in which nothing can happen.
        !self.setup.coalesces_ticks || process.ticker.wake_at() <= node.monotonic_time(self.now)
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
    pub(crate) fn schedule_wake_for_input(&mut self, node_index: usize) {
        let delay =
            Duration::from_micros(self.rngs.scheduling.below(self.setup.wake_delay_max.as_micros() as u64));
        self.schedule_wake(node_index, delay);
    }

    /// Queues a wake-up of the replica's thread, unless one is already queued.
    pub fn schedule_wake(&mut self, node_index: usize, delay: Duration) {
        let Some(process) = &mut self.nodes[node_index].process else { return };
        if !process.is_wake_scheduled {
            process.is_wake_scheduled = true;
            self.schedule_node_event(node_index, delay, NodeEvent::Wake);
        }
    }

    /// Runs the replica's thread once: steps 2 to 4 of the module's documentation.
    fn run_replica(&mut self, node_index: usize) {
        let process_number = self.nodes[node_index].process_number;
        let Some(process) = &mut self.nodes[node_index].process else { return };
        process.is_wake_scheduled = false;

        // A thread that syncs a batch itself is blocked until that sync ends.
        process.waits_for_disk &= process.writer.is_syncing();
        if process.waits_for_disk {
            return;
        }

        let awaited_repair = process.replica.tables().awaits_repair();
        let disk_before = process.replica.disk().lasting_state();
        let was_alone = process.is_alone();
        let knew_of_damage = process.suspects_table();
        let mut buffer = std::mem::take(&mut self.effect_buffer);
        let ReplicaRun { ticks, outcome } = self.advance_replica(node_index, &mut buffer);
        self.check_wait_for_repair(node_index, &buffer, awaited_repair);
        self.allow_handover_for_space(node_index, &buffer, disk_before);
        self.check_use_of_tables(node_index, was_alone, knew_of_damage);
        self.check_time_of_leader(node_index);

        self.apply_effects(node_index, &mut buffer);
        self.effect_buffer = buffer;

        // An effect may have ended the process.
        if self.nodes[node_index].process.is_none() || self.nodes[node_index].process_number != process_number
        {
            return;
        }

        self.check_node_may_lend_map(node_index, outcome.is_err());
        match outcome {
            Ok(ReplicaAdvanceOutcome::Done) => {}
            Ok(ReplicaAdvanceOutcome::MoreWork) => self.schedule_wake_for_input(node_index),
            Err(reason) => return self.on_node_stopped_itself(node_index, &reason.to_string()),
        }
        if self.nodes[node_index].process.as_ref().is_some_and(|process| process.replica.is_ready_to_stop()) {
            return self.shut_down_and_restart(node_index);
        }

        self.update_directory_fault(node_index, ticks);
        if self.nodes[node_index].process.as_ref().is_some_and(|process| process.writer.has_orders()) {
            self.run_log_writer(node_index);
        }
    }

    /// Gives the replica of a running node its inputs and ticks, and collects its effects in `buffer`.
    fn advance_replica(&mut self, node_index: usize, buffer: &mut EffectBuffer) -> ReplicaRun {
        let node = &mut self.nodes[node_index];
        let clock = node.monotonic_time(self.now);
        buffer.clocks = Some(node.machine_clocks(self.now));
        let process = node.process.as_mut().expect("the node runs");

        // All nodes share the buffer, so it borrows what belongs to this one. The setup limits memory only during the faults.
        buffer.files = Some(process.files.clone());
        buffer.lent = process.lent.take();
        buffer.memory = node.memory.or(self.setup.memory.filter(|_| self.fault_schedule.is_running()));

        // Record the replica's calls to the disk, for `check_use_of_tables`.
        if self.setup.tables.is_some() {
            node.disk.keep_trace();
        }

        let inputs = process.inbox.drain().unwrap_or_default();
        let ticks = process.ticker.deliver_inputs_and_ticks(clock, inputs, &mut process.replica, buffer);
        let outcome = process.replica.advance(clock, buffer);
        if self.setup.coalesces_ticks && matches!(outcome, Ok(ReplicaAdvanceOutcome::Done)) {
            process.ticker.defer_idle_ticks(&process.replica);
        }

        let asks_for_inline_sync = buffer.inline_sync_batch.take().is_some();
        if asks_for_inline_sync && self.setup.coalesces_ticks && process.writer.can_sync_inline() {
            process.waits_for_disk = true;
            self.trace.sometimes("a follower synced a batch inline");
        }

        buffer.files = None;
        process.lent = buffer.lent.take();
        ReplicaRun { ticks, outcome }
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
