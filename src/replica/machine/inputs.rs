//! Takes the replica's inputs, and routes each to the part that handles it.
//!
//! [`Replica::step`] is the entry point for everything that happens to a node: ticks of the clock, messages from peers,
//! client requests, and the results of the log writer and of background jobs. Most inputs only change state. The
//! messages, log writes and responses that follow are produced in batches by [`Replica::advance`].
//!
//! Writes wait in `self.rounds` until they are proposed, and in `self.pending` until they are applied. Committed
//! entries that need the disk wait in `self.backlog`, and reads that need it in `self.cold_reads`.

use std::time::Duration;

use raftmap_storage::types::Entry;

use super::Replica;
use super::leaving::ShutdownTimers;
use crate::raft::EvictedReadError;
use crate::replica::effects::{BackgroundJob, LatencyKind, LogSyncReport, ReplicaEnvironment, ReplicaInput};
use crate::replica::log::evicted::UnreadableEntry;
use crate::replica::membership::PeerEvent;
use crate::replica::stop::{StopReason, chain};
use crate::wire::client::Refusal;
use crate::wire::notes::PeerNote;

impl Replica {
    /// Handles one input. `now` is the driver's monotonic clock. Raft's timeouts count ticks, and do not depend on it.
    pub fn step(&mut self, now: Duration, input: ReplicaInput, effects: &mut impl ReplicaEnvironment) {
        match input {
            ReplicaInput::Tick => self.tick(now, effects),

            // From peers and clients.
            ReplicaInput::Peer { from, message } => {
                if let Some(message) = self.membership.filter_message(from, message, effects) {
                    self.raft.step(from, message);
                }
            }
            ReplicaInput::Connection(PeerEvent::Note(peer, PeerNote::Time(note))) => {
                if self.membership.is_connected_peer(peer) {
                    self.on_time_note(now, peer, note, effects);
                }
            }
            ReplicaInput::Connection(event) => self.on_peer_event(event, effects),
            ReplicaInput::LeaderResponded(response) => {
                self.membership.on_leader_response(response, &self.raft, effects)
            }
            ReplicaInput::ProbeFinished(address, responder) => {
                self.membership.on_probe_finished(address, responder, effects);
                self.refresh_leader_address();
                effects.publish_cluster_view(self.cluster_view());
            }
            ReplicaInput::Client { client, owner, request } => {
                self.handle_client_request(now, client, owner, request, effects)
            }
            ReplicaInput::Compact { requester, condition } => {
                self.compaction.queue_request(requester, condition, effects)
            }

            // From the log.
            ReplicaInput::Durable(report) => self.on_log_synced(now, report, effects),
            ReplicaInput::Reclaimed { outcome, no_space, disk } => {
                if no_space != self.raft.is_disk_full() {
                    self.set_log_disk_full(now, no_space);
                }
                self.on_log_space_reclaimed(outcome, &disk, effects);
            }
            ReplicaInput::NoSpace(no_space) => self.set_log_disk_full(now, no_space),
            ReplicaInput::EvictedRead(entries) => self.on_evicted_read(entries, effects),

            // From background jobs.
            ReplicaInput::SnapshotWritten(result) => {
                let is_written = result.is_ok();
                self.counters.snapshots_written += u64::from(is_written);
                self.on_snapshot_written(result, effects);
                self.judge_disks(now);
                self.resume_waiting_transfers(is_written, effects);
            }
            ReplicaInput::SnapshotArrived(arrived) => self.on_snapshot_received(*arrived, effects),
            ReplicaInput::SnapshotRefused(refused) => self.on_snapshot_refused(refused, effects),
            ReplicaInput::SnapshotSent { peer, result } => {
                self.transfers.on_sent(peer, result);
                self.raft.on_snapshot_transfer_result(peer, result);
            }
            ReplicaInput::SnapshotDamaged(snapshot) => {
                self.snapshot.mark_damaged(snapshot);
                self.transfers.drop_streams_of(snapshot);
            }
            ReplicaInput::Tables(event) => self.on_table_event(now, event, effects),

            // From the node and its process.
            ReplicaInput::ProcessShareChanged => self.process.invalidate(),
            ReplicaInput::Failed(fault) => self.fault = Some(fault),
            ReplicaInput::BeginShutdown => self.begin_shutdown(now, effects),
            ReplicaInput::HandOver => self.run.begin_hand_over(self.raft.last_index()),
            ReplicaInput::Stop => self.stop(effects),
        }
    }

    /// Takes back what lets the in-process client read by itself, and responds to every request that still waits.
    fn stop(&mut self, effects: &mut impl ReplicaEnvironment) {
        self.loan.withdraw(effects);
        self.read_stamp.withdraw(effects);

        // Save the commit mark for the next run.
        self.membership.sync_commit_mark(&mut self.raft, effects);

        // These requests have not entered the log, so their clients can safely retry elsewhere.
        self.compaction.refuse_all(effects);
        for queued in self.rounds.take_queued() {
            for requester in queued.requesters() {
                requester.reply(Err(Refusal::Stopping), effects);
            }
        }
        self.turns.refuse_all(&Refusal::Stopping, effects);
        self.cold_reads.refuse_all(&Refusal::Stopping, effects);

        // Pending writes get `Lost`: they are in the log and may still be committed, so their outcome is unknown.
        // Pending reads get `Stopping`.
        self.pending.fail_all(&Refusal::Lost, &Refusal::Stopping, effects);
        self.watches.refuse_all(self.map.applied().index.0, &Refusal::Stopping, effects);
        self.member_requests.refuse_all(&Refusal::Stopping, effects);
    }

    /// Records whether the disk has run out of space for more log.
    fn set_log_disk_full(&mut self, now: Duration, is_full: bool) {
        self.raft.set_disk_full(is_full);
        self.judge_disks(now);
    }

    /// Handles a new connection to a peer, the end of a connection, or a note from a peer.
    fn on_peer_event(&mut self, event: PeerEvent, effects: &mut impl ReplicaEnvironment) {
        let connected = if let PeerEvent::Connected(contact) = &event { Some(contact.id) } else { None };
        let disconnected = if let PeerEvent::Disconnected(peer) = event { Some(peer) } else { None };

        if let PeerEvent::Note(peer, PeerNote::Tables(report)) = event
            && self.membership.is_connected_peer(peer)
        {
            self.transfers.on_report(peer, report);
        }

        if let PeerEvent::Note(peer, PeerNote::Health(health)) = event {
            self.health_notes.on_note(peer, health);
        }

        self.membership.on_peer_event(event, &mut self.raft, &mut self.evicted, effects);

        if let Some(peer) = connected.or(disconnected) {
            self.reset_table_reports(peer, effects);
            self.health_notes.reset(peer, self.membership.is_connected_peer(peer));
        }
        if let Some(peer) = connected {
            self.membership.reprobe_peer(peer, effects);
        }

        // Checking a peer's commit mark may have queued a read of evicted entries.
        self.start_next_evicted_read(effects);
        self.refresh_leader_address();
    }

    /// Handles the log writer's report that a sync has finished. `on_durable` does the bookkeeping, and this method
    /// sends the responses and messages that follow from it.
    ///
    /// `report.through` is the last batch that is durable, or `None` if the sync has completed no batch, as when it has
    /// written only a part of a large one.
    fn on_log_synced(&mut self, now: Duration, report: LogSyncReport, effects: &mut impl ReplicaEnvironment) {
        effects.record_latency(LatencyKind::Sync, report.sync_duration);

        // A full disk keeps the log from recording the snapshot that a compaction waits for.
        if report.through.is_none() && self.raft.is_disk_full() {
            self.compaction.abort(Refusal::NoSpace, effects);
        }

        // The *base* is the index up to which this node's tables would survive a restart.
        let tables_base = self.tables.base();
        self.on_durable(now, report);
        self.membership.mark_acknowledged(&[], &self.raft, effects);

        // If the tables reach further now, tell the peers before a received snapshot is acknowledged. The leader may
        // send the next snapshot at once.
        if tables_base != self.tables.base() {
            self.broadcast_table_report(effects);
        }
    }

    /// Passes the progress of a sync on to the metrics, the [tables](crate::replica::tables) and the Raft core.
    fn on_durable(&mut self, now: Duration, durable: LogSyncReport) {
        self.log_stats.syncs.record(durable.sync_duration);
        if let Some(through) = durable.through {
            self.write_latencies.on_durable(through, now);
        }
        self.log_stats.record_sizes(&durable);

        match durable.through {
            Some(through) => {
                self.tables.on_durable(through);
                self.raft.on_durable(through);
            }
            None => self.raft.on_sync_progress(),
        }
        // On a nearly full disk, the Raft core accepts only as many entries as fit into the log's existing files.
        self.raft.set_preallocated_bytes(durable.log_capacity_bytes, durable.expects_spare);

        if let Some(segment) = durable.sealed {
            // The Raft core may drop the entries of a finished segment from memory. This must follow `on_durable`,
            // because the core drops only durable entries.
            self.raft.mark_evictable_through(segment.last());
            self.evicted.add_segment(segment);
        }
        self.evicted.drop_segments_through(self.raft.release_unneeded_evicted_entries());
    }

    /// Handles the result of reading back entries that the Raft core had dropped from memory.
    fn on_evicted_read(
        &mut self,
        entries: Result<Vec<Entry>, EvictedReadError>,
        effects: &mut impl ReplicaEnvironment,
    ) {
        match self.evicted.on_read_finished(entries) {
            Ok(()) => {}
            // The snapshot covers the entry, so this node can do without it.
            Err(UnreadableEntry { from, error }) if from <= self.raft.snapshot_index() => {
                sometimes!("an entry that only a follower needed could not be read");
                tracing::warn!(
                    entry = %from,
                    error = chain(&error),
                    "cannot read a log entry; followers that need it will be sent a snapshot"
                );
                self.drop_trailing_log();
            }
            Err(UnreadableEntry { error, .. }) => {
                self.fault = Some(StopReason::Storage(chain(&error)));
                return;
            }
        }

        self.raft.on_evicted_read();
        self.membership.confirm_commit_marks(&self.raft, &mut self.evicted, effects);
        self.start_next_evicted_read(effects);
    }

    /// Starts the next job that reads entries back from the disk, if one is waiting.
    fn start_next_evicted_read(&mut self, effects: &mut impl ReplicaEnvironment) {
        if let Some(read_job) = self.evicted.take_next_read() {
            effects.start_job(BackgroundJob::ReadEvicted(read_job));
        }
    }

    /// Advances all timers by one tick, and proposes the entries that have become due.
    pub(super) fn tick(&mut self, now: Duration, effects: &mut impl ReplicaEnvironment) {
        // Raft's timeouts stand still while a starting node has found another process that runs from a copy of its data
        // directory, and while a restored node waits for `init`.
        let is_held = self.membership.is_held_at_startup(&self.raft);
        if !is_held {
            self.raft.tick();
        }

        // A node that cannot learn of new commits sends its waiting readers to the leader.
        if is_held || self.raft.cannot_catch_up() {
            self.pending.fail_reads_awaiting_replay(&self.not_leader_refusal(), effects);
            self.watches.refuse_all(self.map.applied().index.0, &self.not_leader_refusal(), effects);
        }

        // Expire the watches and the past states of the map that are held for clients.
        self.watches.tick(self.map.applied().index.0);
        self.read_snapshots.release_expired(now);

        // Membership, and what depends on the members and their disks.
        self.membership.tick(&mut self.raft, effects);
        self.poll_disk(now, effects);
        self.judge_disks(now);
        self.update_quota();
        self.maybe_decline_leadership(now);

        // The work on the disk: count down the pauses before retries, and start what is due. Reads that wait for
        // entries are refused while a full disk keeps those entries from being applied.
        self.snapshot.tick();
        self.backlog.tick_read_retry_delay();
        self.tick_tables(now, effects);
        if self.apply_waits_for_space() {
            self.pending.fail_unapplied_reads(&Refusal::NoSpace, effects);
        }

        // Notice if the node is stuck: refuse the waiting requests after a long lack of file descriptors, and warn
        // the operator and the other members if entries make no progress.
        self.watch_descriptors(now, effects);
        self.watch_for_stall(effects);
        let health = self.health(effects);
        self.health_notes
            .announce(health, |peer| effects.send_peer_control_message(peer, PeerNote::Health(health)));

        // Advance the timeouts.
        self.expiry.tick();
        self.shutdown = self.shutdown.map(ShutdownTimers::tick);

        // Propose the entry that makes keys and sessions expire. The clock must be up to date first.
        self.update_time(now, effects);
        self.maybe_propose_time_entry(now);

        // An idle map may need an entry without effect before it can move to tables.
        self.propose_table_move_entry(now);
        self.advance_transaction_turns(now, effects);
    }
}
