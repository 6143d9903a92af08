//! A replica's inputs: each goes to the Raft core, to membership, or to the part of the replica that waits for it.

use std::time::Duration;

use raftmap_storage::types::Entry;

use super::Replica;
use super::leaving::Leaving;
use super::writes::rounds::Queued;
use crate::node::host::{Asker, Durable, Host, Input, Job, Timed};
use crate::node::log::evicted::Unreadable;
use crate::node::membership::PeerEvent;
use crate::node::stop::{StopReason, chain};
use crate::raft::ReadError;
use crate::wire::client::{Refusal, Response};
use crate::wire::handshake::Note;

impl Replica {
    /// Takes one input. `now` is the host's monotonic clock, from which only log time is derived.
    pub fn step(&mut self, now: Duration, input: Input, host: &mut impl Host) {
        match input {
            Input::Tick => self.tick(now, host),
            Input::Peer { from, message } => {
                if let Some(message) = self.membership.screen(from, message, host) {
                    self.raft.step(from, message);
                }
            }
            Input::Link(event) => self.on_link(event, host),
            Input::Answered(answer) => self.membership.answered(answer, &self.raft, host),
            Input::Probed(address, responder) => {
                self.membership.probed(address, responder, host);
                self.leader_at = self.soft.leader.and_then(|id| self.socket_of(id));
                host.view(self.view());
            }
            Input::Client { client, owner, request } => self.ask(now, client, owner, request, host),
            Input::Durable(durable) => {
                host.timed(Timed::Sync, durable.took);
                if durable.through.is_none() && self.raft.no_space() {
                    self.give_up_compaction(Refusal::NoSpace, host);
                }
                let base = self.tables.base();
                self.on_durable(now, durable);
                // Before a received snapshot is acknowledged: the leader may send the next one at once.
                if base != self.tables.base() {
                    self.report_tables(host);
                }
            }
            Input::Compact { asker, condition } => self.ask_to_compact(asker, condition, host),
            Input::Reclaimed { outcome, no_space, disk } => {
                if no_space != self.raft.no_space() {
                    self.step(now, Input::NoSpace(no_space), host);
                }
                self.reclaimed(outcome, &disk, host);
            }
            Input::EvictedRead(entries) => self.evicted_read(entries, host),
            Input::SnapshotWritten(result) => {
                let is_written = result.is_ok();
                self.counts.snapshots_written += u64::from(is_written);
                self.snapshot_written(result, host);
                self.serve_who_awaits(is_written, host);
            }
            Input::SnapshotArrived(arrived) => self.snapshot_arrived(*arrived, host),
            Input::SnapshotSent { peer, result } => self.snapshot_sent(peer, result),
            Input::SnapshotSpoiled(snapshot) => {
                self.snapshot.spoil(snapshot);
                self.transfers.drop_streams_of(snapshot);
            }
            Input::Tables(event) => self.on_table_event(now, event, host),
            Input::NoSpace(no_space) => {
                self.raft.set_no_space(no_space);
                self.make_room();
            }
            Input::Failed(fault) => self.fault = Some(fault),
            Input::Leave => {
                self.begin_round(now, host);
                self.leaving = Some(Leaving::BEGUN);
                self.hand_over(now);
            }
            Input::Stop => {
                self.withdraw(host);
                self.membership.stop(&self.raft, host);
                self.compaction.stop(host);
                for Asker { client, id } in self.rounds.take().iter().flat_map(Queued::askers) {
                    host.reply(client, Response { id, body: Err(Refusal::Stopping) });
                }
                self.refuse_turns(&Refusal::Stopping, host);
                self.cold_reads.refuse_all(&Refusal::Stopping, host);
                self.waiting.fail_all(&Refusal::Lost, &Refusal::Stopping, host);
                self.watches.refuse_all(self.map.applied().index.0, &Refusal::Stopping, host);
                self.member_requests.refuse_all(&Refusal::Stopping, host);
            }
        }
    }

    fn on_link(&mut self, event: PeerEvent, host: &mut impl Host) {
        let connected = if let PeerEvent::Connected(contact) = &event { Some(contact.id) } else { None };
        let disconnected = if let PeerEvent::Disconnected(peer) = event { Some(peer) } else { None };
        if let PeerEvent::Note(peer, Note::Tables(report)) = event {
            self.on_table_report(peer, report);
        }
        self.membership.on_event(event, &mut self.raft, &mut self.evicted, host);
        connected.or(disconnected).into_iter().for_each(|peer| self.reset_reports(peer, host));
        connected.into_iter().for_each(|peer| self.membership.probe_again(peer, host));
        self.evicted.new_read().into_iter().for_each(|read_job| host.start(Job::ReadEvicted(read_job)));
        self.leader_at = self.soft.leader.and_then(|id| self.socket_of(id));
    }

    fn on_durable(&mut self, now: Duration, durable: Durable) {
        self.disk.syncs.record(durable.took);
        durable.through.into_iter().for_each(|through| self.stages.durable(through, now));
        self.note_disk(&durable);
        durable.through.into_iter().for_each(|through| self.tables.durable(through));
        match durable.through {
            Some(through) => self.raft.on_durable(through),
            None => self.raft.on_sync_progress(),
        }
        self.raft.places(durable.places, durable.expects_spare);
        if let Some(segment) = durable.sealed {
            // Must follow `on_durable`: the core treats only durable entries as sealed.
            self.raft.sealed(segment.last());
            self.evicted.add(segment);
        }
        self.evicted.forget_through(self.raft.forget_evicted());
    }

    pub(super) fn note_disk(&mut self, durable: &Durable) {
        self.disk.counters = durable.counters;
        self.disk.disk_bytes = durable.disk_bytes;
        self.disk.log_bytes = durable.log_bytes;
        self.note_free_bytes(durable.free_bytes);
        self.disk.free_bytes = durable.free_bytes;
    }

    fn evicted_read(&mut self, entries: Result<Vec<Entry>, ReadError>, host: &mut impl Host) {
        match self.evicted.arrived(entries) {
            Ok(()) => {}
            Err(Unreadable { from, error }) if from <= self.raft.snapshot_index() => {
                sometimes!("an entry that only a follower needed could not be read");
                tracing::warn!(entry = %from, error = chain(&error), "cannot read a log entry; followers that need it will be sent a snapshot");
                self.forget_trailing();
            }
            Err(Unreadable { error, .. }) => return self.fault = Some(StopReason::Storage(chain(&error))),
        }
        self.raft.on_evicted_read();
        self.membership.compare_commit_marks(&self.raft, &mut self.evicted, host);
        self.evicted.new_read().into_iter().for_each(|read_job| host.start(Job::ReadEvicted(read_job)));
    }

    pub(super) fn tick(&mut self, now: Duration, host: &mut impl Host) {
        let is_held = self.membership.is_held(&self.raft);
        if !is_held {
            self.raft.tick();
        }
        if is_held || self.raft.is_commit_wait_futile() {
            self.waiting.fail_starting(&self.not_leader(), host);
            self.watches.refuse_all(self.map.applied().index.0, &self.not_leader(), host);
        }
        self.watches.tick(self.map.applied().index.0);
        self.read_snapshots.release_expired(now);
        self.membership.tick(&mut self.raft, host);
        self.propose_cluster_id();
        self.tend_quota();
        self.give_up_lead(now);
        self.time_merge_wait(now);
        self.give_way_for_repair();
        self.serve_repair_requests(host);
        self.snapshot.tick();
        self.backlog.tick();
        self.tables.tick();
        self.tend_scrub(now, host);
        self.watch_disk();
        self.transfers.tick();
        self.report_tables(host);
        if self.waits_for_space() {
            self.waiting.fail_unapplied_reads(&Refusal::NoSpace, host);
        }
        self.expiry.tick();
        self.leaving = self.leaving.map(Leaving::tick);
        self.follow_clocks(now, host);
        self.expire(now);
        self.tend_turns(now, host);
    }
}
