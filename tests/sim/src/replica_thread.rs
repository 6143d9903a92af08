//! A node's replica thread, and the messages that it sends and receives.

use std::time::Duration;

use bytes::Bytes;

use raftmap::QuotaSource;
use raftmap::node::core::replica::{
    ClientId, LogSyncReport, ReplicaAdvanceOutcome, ReplicaInput, automatic_quota,
};
use raftmap::node::io::inbox::InboxLane;
use raftmap::node::io::serve::submit_request;
use raftmap::node::io::state_files::StateFiles;
use raftmap::raft::{
    BatchNumber, FollowerLogRegression, Incarnation, Message, MessageBody, Outbound, RoleKind, SoftState,
};
use raftmap::storage::model::ModelFs;
use raftmap::storage::types::{Batch, DiskId};
use raftmap::wire::client::{RequestBody, Response, ResponseBody, encode_response};
use raftmap::wire::pack;
use raftmap::wire::peer;

use crate::client::SESSION_OWNER;
use crate::net::{LinkEnd, ObservedLinkFaults};
use crate::node::{Effect, EffectBuffer, SimProcess};
use crate::reads::ReadEvidence;
use crate::script_observer::SCRIPT_CLIENT;
use crate::setup::PlantedBug;
use crate::world::{Event, NodeEvent, World};

/// The interval of the replica's ticks.
pub const TICK: Duration = Duration::from_millis(10);
/// An approximate upper bound of a message's delay.
const MESSAGE_DELAY_MAX: Duration = Duration::from_secs(5);
/// The number of heartbeat rounds whose start times are kept: far more than a leader has in flight.
const ROUNDS_KEPT: usize = 1_024;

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

    // ---- The replica's thread ----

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
            Duration::from_micros(self.scheduling_rng.below(self.setup.wake_delay_max.as_micros() as u64));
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
        buffer.memory = node.memory.or(self.setup.memory.filter(|_| self.faults_ended_at.is_none()));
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
            self.election_budget += 2 * u64::from(!awaited_repair || is_elected);
        }
        if self.setup.tables.is_some() {
            self.has_quota_by_disk |=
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

    fn check_replica_progress(&mut self, node_index: usize) {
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
            let is_limited = self.faults_ended_at.is_none() && !self.has_quota_by_disk;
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

    /// Carries out a replica's effects. Batches come first, because commits and messages are checked against them.
    fn apply_effects(&mut self, node_index: usize, buffer: &mut EffectBuffer) {
        for (number, batch) in buffer.batches.drain(..) {
            self.submit_batch(node_index, number, batch);
        }
        self.check_replica_progress(node_index);
        if self.setup.tables.is_some() {
            self.nodes[node_index].process.iter_mut().for_each(SimProcess::note_end_of_term);
        }
        self.report_finished_probes(node_index);
        for effect in buffer.others.drain(..) {
            match effect {
                Effect::Send(outbound) => {
                    self.check_stamp_is_withdrawn(node_index, &outbound);
                    self.send_peer_message(node_index, &outbound);
                }
                Effect::Stamp(stamp) => self.set_read_stamp(node_index, stamp),
                Effect::Reply(client, response) => self.send_client_response(node_index, client, response),
                Effect::Start(job) => self.start_job(node_index, job),
                Effect::SoftStateChanged(state) => self.on_soft_state_changed(node_index, state),
                Effect::LendLinearizable(index) => self.nodes[node_index]
                    .process
                    .iter_mut()
                    .for_each(|process| process.lent_linearizable_index = index),
                Effect::StaleDirectory(why) if self.has_operator() => {
                    self.with_state_files(node_index, |files| files.record_stale_directory(&why))
                }
                Effect::StaleDirectory(why) => self.on_stale_directory_detected(node_index, &why),
                Effect::Note(to, note) => self.send_note(node_index, to, &note),
                Effect::Disconnect(peer) => self.disconnect_peer(node_index, peer),
                Effect::Reclaim(step) => {
                    self.nodes[node_index].process.iter_mut().for_each(|process| process.writer.reclaim(step))
                }
                Effect::Reconnect => self.disconnect_all_peers(node_index),
                Effect::AskLeader(question) => self.send_request_to_leader(node_index, question),
                Effect::Probe(address) => self.start_address_probe(node_index, address),
                Effect::DeleteQuarantine => {
                    self.check_quarantine_deletion(node_index);
                    self.with_state_files(node_index, StateFiles::delete_quarantine);
                }
            }
            self.check_lent_maps();
            self.check_stamps();
        }
    }

    fn with_state_files(&self, node_index: usize, act: impl FnOnce(&StateFiles<ModelFs>)) {
        self.nodes[node_index].process.as_ref().map(|process| &*process.files).map(act);
    }

    fn submit_batch(&mut self, node_index: usize, number: BatchNumber, batch: Batch) {
        if self.has_operator() {
            self.check_batch_keeps_acknowledged_writes(node_index, number.0, &batch);
        }
        self.trace_batch(node_index, &batch);
        if let Some(tap) = &mut self.observer {
            tap.record_batch(&batch);
        }
        if self.setup.checks_invariants {
            self.count_campaign_after_clock_jump(node_index, &batch);
            self.model.iter_mut().for_each(|model| model.record_written(&batch.entries));
            let checked = self.checker.check_submitted_batch(&mut self.nodes[node_index], number.0, &batch);
            self.expect_check(checked);
        }
        let Some(process) = &mut self.nodes[node_index].process else { return };
        let leads = process.replica.soft_state().role == RoleKind::Leader;
        let early = match self.setup.planted_bug {
            Some(PlantedBug::EarlyDurable) => true,
            Some(PlantedBug::EarlyLeader) => leads && batch.hard_state.is_none(),
            Some(PlantedBug::LyingDisks | PlantedBug::StaleReads | PlantedBug::NoAtlas) | None => false,
        };
        process.writer.submit(number, batch);
        if early {
            let durable = LogSyncReport { through: Some(number), ..LogSyncReport::default() };
            self.push_input(node_index, ReplicaInput::Durable(durable));
        }
    }

    fn on_soft_state_changed(&mut self, node_index: usize, state: SoftState) {
        self.trace.record_event(self.now, node_index, "role", state.term.0, state.role as u64);
        if state.role == RoleKind::Leader {
            self.trace.sometimes("a leader was elected");
            self.nodes[node_index].process.iter_mut().for_each(|process| process.last_led_term = state.term);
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

    fn send_peer_message(&mut self, node_index: usize, outbound: &Outbound) {
        let to = self.node_reached_as(node_index, outbound.to);
        self.check_lent_map_covers_commit(node_index, outbound);
        self.expect_check(self.nodes[node_index].directory_faults.check_may_send(&outbound.message.body));
        if self.setup.checks_invariants {
            let checked = self.checker.check_outbound_message(&mut self.nodes, node_index, to, outbound);
            self.expect_check(checked);
        }
        let Ok(Some(bytes)) = peer::encode(&outbound.message) else {
            panic!("{} cannot send {outbound:?}", self.nodes[node_index].id());
        };
        self.trace.hash_bytes(&bytes);
        self.record_heartbeat_round(node_index, &outbound.message);
        let Some(to) = to else { return };
        if self.has_operator() {
            self.check_peer_message(node_index, to, outbound);
        }
        let disk = self.nodes[node_index].incarnation().disk;
        let late = self
            .observer
            .as_mut()
            .map_or(Duration::ZERO, |tap| tap.count_and_delay_message(&outbound.message, bytes.len()));
        for time in self
            .links
            .draw_datagram_delays(self.now, LinkEnd::Node(node_index), LinkEnd::Node(to))
            .into_iter()
            .flatten()
        {
            self.schedule_after(
                time + late,
                Event::Peer {
                    from: node_index,
                    process_number: self.nodes[node_index].process_number,
                    disk,
                    to,
                    bytes: bytes.clone(),
                },
            );
        }
        self.mark_link_faults();
    }

    /// Records when a heartbeat round began, if the message is its first heartbeat.
    fn record_heartbeat_round(&mut self, node_index: usize, message: &Message) {
        let (MessageBody::Heartbeat { round, .. }, Some(process)) =
            (&message.body, &mut self.nodes[node_index].process)
        else {
            return;
        };
        process.round_starts.entry((message.term, *round)).or_insert(self.now);
        if process.round_starts.len() > ROUNDS_KEPT {
            process.round_starts.pop_first();
        }
    }

    fn mark_link_faults(&mut self) {
        let befell = std::mem::take(&mut self.links.observed);
        if befell == ObservedLinkFaults::default() {
            return;
        }
        let marks = [
            (befell.lost, "a message was lost"),
            (befell.duplicated, "a message was duplicated"),
            (befell.duplicated_by_degraded_link, "a degraded link duplicated a message"),
            (befell.slowed, "one direction of a link was slow"),
            (befell.reordered, "a message overtook another"),
            (befell.cut_one_way, "a client was cut off one way"),
        ];
        marks.iter().filter(|(met, _)| *met).for_each(|(_, name)| self.trace.sometimes(name));
    }

    pub fn deliver_peer_message(
        &mut self,
        from: usize,
        process: u64,
        disk: DiskId,
        to: usize,
        bytes: &Bytes,
    ) {
        if !self.accepts_messages_from(to, from) {
            return;
        }
        let message = peer::decode(bytes)
            .unwrap_or_else(|error| panic!("the simulated network corrupts nothing: {error}"));
        // In the real transport, no frame of a connection arrives after the next connection's hello. Only the startup check's
        // `GreetingRequest` relies on that, so other messages may arrive later.
        if matches!(message.body, MessageBody::GreetingRequest { .. })
            && self.is_connected_to_later_process(to, from, process)
        {
            return;
        }
        let sender = Incarnation { id: self.nodes[from].id(), disk };
        if let (MessageBody::HeartbeatReply { round, .. }, Some(process)) =
            (&message.body, &mut self.nodes[to].process)
            && let Some(began) = process.round_starts.get(&(message.term, *round))
        {
            // A reply confirms leadership as of the round's start, not of its arrival. A late reply retracts nothing.
            let newest = process.confirmed.entry(sender).or_default();
            *newest = (*newest).max((message.term, *began));
        }
        let Some(process) = &self.nodes[to].process else { return };
        let lane = InboxLane::for_message(&message, bytes.len());
        match process.inbox.push(lane, ReplicaInput::Peer { from: sender, message }) {
            Ok(()) => self.schedule_wake_for_input(to),
            Err(_) if matches!(lane, InboxLane::Peer(_)) => {
                self.trace.sometimes("an inbox had no room for entries")
            }
            Err(_) => self.trace.sometimes("an inbox had no room for an urgent message"),
        }
    }

    pub fn deliver_client_frame(&mut self, connection: u64, node_index: usize, frame: &Bytes) {
        let Some(messages) = pack::split_packed_client_frame(frame) else {
            return self.deliver_client_request(connection, node_index, frame);
        };
        for (place, message) in messages.enumerate() {
            if place == 1 {
                self.trace.sometimes("a packed frame held several requests");
            }
            self.deliver_client_request(connection, node_index, message.expect("it was packed"));
        }
    }

    fn deliver_client_request(&mut self, connection: u64, node_index: usize, bytes: &[u8]) {
        let request = self.decode_client_request(bytes);
        let ids = request.response_ids();
        request.response_ids().for_each(|id| self.unanswered.record_request(connection, id));
        if request.single_request_count() > 1 {
            self.trace.sometimes("a write batch held several writes");
        }
        if matches!(request.body, RequestBody::Read(_) | RequestBody::Stale(_)) {
            self.checker.reads.record_read_request(self.now, connection, request.id);
        }
        let (Some(process), client) = (&self.nodes[node_index].process, ClientId(connection)) else { return };
        match submit_request(&process.inbox, client, SESSION_OWNER, request, bytes.len()) {
            Ok(()) => self.schedule_wake_for_input(node_index),
            Err(refusal) => {
                self.trace.sometimes("an inbox had no room for a request");
                ids.for_each(|id| {
                    self.send_client_response(node_index, client, Response { id, body: Err(refusal.clone()) })
                });
            }
        }
    }

    pub fn send_client_response(&mut self, node_index: usize, client: ClientId, response: Response) {
        if self.route_admin_response(client, &response) {
            return;
        }
        let response = self.check_response_addresses(node_index, response);
        for single in response.clone().into_singles() {
            if self.setup.checks_invariants {
                let checked = self.check_client_response(node_index, client, &single);
                self.expect_check(checked);
            }
            if self.has_operator() {
                self.record_client_response(node_index, client.0, &single);
            }
        }
        if let Some(tap) = self.observer.as_mut().filter(|_| client == SCRIPT_CLIENT) {
            return tap.record_response(response);
        }
        response
            .clone()
            .into_singles()
            .for_each(|single| self.unanswered.record_response(client.0, single.id));
        let Some(found) = self.connections.open.get(&client.0).copied() else { return };
        match encode_response(&response) {
            Ok(bytes) => self.trace.hash_bytes(&bytes),
            Err(error) => panic!("{response:?} has no bytes: {error}"),
        }
        match self.links.draw_stream_delay(LinkEnd::Node(node_index), LinkEnd::Client(found.client)) {
            Some(time) if self.links.draw_connection_break() => {
                self.trace.sometimes("a connection broke and lost a response to a client");
                self.schedule_after(time, Event::Disconnect { connection: client.0 });
            }
            Some(time) => {
                let (response, info) = (Box::new(response), self.server_info(node_index));
                self.schedule_after(time, Event::Response { connection: client.0, response, info });
            }
            None => {
                self.schedule_after(Duration::from_millis(1_500), Event::Disconnect { connection: client.0 })
            }
        }
    }

    /// Checks that an acknowledged write is on a majority, and that a read's leader was confirmed after the request arrived.
    fn check_client_response(
        &mut self,
        node_index: usize,
        client: ClientId,
        response: &Response,
    ) -> Result<(), String> {
        let node = &self.nodes[node_index];
        let Some(process) = &node.process else { return Ok(()) };
        let by: Vec<_> = process.configurations.iter().collect();
        self.checker.check_write_response(&self.nodes, &by, response)?;
        let Ok(ResponseBody::Got { index, .. }) = &response.body else { return Ok(()) };
        let term = process.replica.soft_state().term;
        let (confirmed, by) = (&process.confirmed, &process.configurations);
        let answering = ReadEvidence {
            incarnation: node.incarnation(),
            term,
            index: *index,
            confirmed,
            configurations: by,
        };
        let earlier = process.terms_led.iter().map(|(term, (confirmed, by))| ReadEvidence {
            term: *term,
            confirmed,
            configurations: by,
            ..answering
        });
        self.checker.reads.check_read_response_in_any_term(client.0, response.id, answering, earlier)
    }
}
