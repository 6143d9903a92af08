//! One member's replica: the Raft core, the map and the pending requests, without a clock, a thread or a socket.
//! [`Replica::step`] takes inputs; [`Replica::advance`] carries out their effects through a [`Host`], in the order that safety
//! requires. The node's task drives it over real disks and networks, the simulator over simulated ones.

mod apply;
mod batch;
mod cold_reads;
mod compaction;
mod earlier_runs;
mod expiry;
mod full_disk;
mod headroom;
mod idle;
mod leaving;
mod lending;
mod log_growth;
mod members;
mod merges;
mod no_lead;
mod parked;
pub mod pending;
mod places;
mod private_time;
mod quota;
mod reads;
mod repair;
mod repair_requests;
mod requests;
mod responses;
mod rounds;
mod scrub;
mod snapshots;
mod spans;
mod stages;
mod status;
mod table_space;
mod table_status;
mod tables;
mod transfers;
mod turns;
mod watches;
mod writes;

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use raftmap_storage::types::{Batch, Entry, HardState, Index, NodeId, SnapshotId, Term};
use raftmap_storage::{Counters, SealedSegment};

use self::apply::Backlog;
pub use self::batch::{AppliedBatch, ApplyBatch, BatchError};
use self::cold_reads::ColdReads;
use self::compaction::Compaction;
use self::earlier_runs::Cleanup;
use self::expiry::Expiry;
pub use self::idle::SLEEP_TICKS_MAX;
use self::leaving::Leaving;
use self::lending::Loan;
pub use self::log_growth::LogGrowth;
use self::members::MemberRequests;
use self::no_lead::NoLead;
use self::pending::Waiting;
use self::private_time::PrivateTime;
pub use self::private_time::{Anchor, WallClock};
use self::quota::Accounting;
pub use self::quota::automatic_quota;
use self::repair::Repair;
use self::repair_requests::RepairRequests;
use self::rounds::{Queued, Rounds};
use self::scrub::Scrub;
pub use self::scrub::ScrubProgress;
use self::snapshots::SnapshotState;
use self::spans::OpenSpan;
use self::stages::Stages;
use self::status::Counts;
use self::tables::Tables;
use self::transfers::Transfers;
use self::turns::Turns;
use self::watches::Watches;
pub use super::host::{Arrived, Asker, ClientId, Compact, Durable, Host, Input, Job, Timed};
use super::log::evicted::{Evicted, Unreadable};
use super::log::sync_times::SyncTimes;
use super::membership::{Membership, PeerEvent};
use super::stop::{StopReason, chain};
use super::tables::sizes::TableSizes;
use crate::kv::{ReadSnapshotLimits, ReadSnapshots, StateMachine};
use crate::raft::entry;
use crate::raft::{
    Contradiction, Raft, ReadError, Ready, Regression, RoleKind, SoftState, StaleDirectoryReport,
};
use crate::wire::client::{Refusal, Response};
use crate::wire::handshake::Note;

/// A replica's own settings.
#[derive(Clone, Debug)]
pub struct ReplicaConfig {
    /// The bound of Raft state in bytes; `None` never snapshots.
    pub max_raft_state: Option<u64>,
    /// How far that bound grows with the map.
    pub log_growth: LogGrowth,
    /// Bytes of frames on disk, of any kind, at which a snapshot is due: elections and truncations write
    /// frames too, and a log may grow by them alone.
    pub log_bytes_max: u64,
    /// Bytes by which the map must shrink, and by half, before that alone starts a compaction.
    pub shrunk_bytes: u64,
    /// The size of the smallest segment, if the log's segments grow.
    pub first_segment_bytes: Option<u64>,
    /// Where members are reached, for hints to clients.
    pub addresses: BTreeMap<NodeId, SocketAddr>,
    /// Maximum of pending writes, and of pending reads. Overflow gets [`Refusal::Busy`].
    pub waiting_max: usize,
    /// Pending writes from which on further ones wait for the next replication round. Fewer leave the processors idle anyway.
    pub round_writes: usize,
    /// Bytes of recent changes that are kept for watches. A quarter of that until the first watch request.
    pub history_bytes: usize,
    /// The bounds of the read snapshots that are held for clients.
    pub read_snapshots: ReadSnapshotLimits,
    /// The bounds of a map that outgrows memory.
    pub tables: TableSizes,
    /// Whether this node transfers leadership as soon as it can.
    pub no_lead: bool,
    /// The time in which the scrub reads all tables; `None`: there is no scrub.
    pub scrub_period: Option<Duration>,
    /// Whether a damaged map is replaced by a leader's. If not, the node stops when it needs the lost bytes.
    pub repairs: bool,
}

/// The Raft core, the map and the pending requests of one member.
pub struct Replica {
    raft: Raft,
    map: StateMachine,
    backlog: Backlog,
    tables: Tables,
    transfers: Transfers,
    cold_reads: ColdReads,
    scrub: Scrub,
    repair: Repair,
    repair_requests: RepairRequests,
    membership: Membership,
    evicted: Evicted,
    config: ReplicaConfig,
    expiry: Expiry,
    /// `Some` in a private map.
    private_time: Option<PrivateTime>,
    /// `Some` while a private map removes what earlier runs have left.
    cleanup: Option<Cleanup>,
    no_lead: NoLead,
    rounds: Rounds,
    span: OpenSpan,
    waiting: Waiting,
    turns: Turns,
    watches: Watches,
    read_snapshots: ReadSnapshots,
    /// `Some` while the map is lent.
    loan: Option<Loan>,
    member_requests: MemberRequests,
    accounting: Accounting,
    snapshot: SnapshotState,
    compaction: Compaction,
    /// Snapshots that arrived since the last `advance`, or while there is no leader. The core installs at most one.
    arrived: Vec<Arrived>,
    disk: DiskStats,
    stages: Stages,
    counts: Counts,
    fault: Option<StopReason>,
    soft: SoftState,
    /// The leader's address, for redirects.
    leader_at: Option<SocketAddr>,
    /// The last log index recovered at startup, lowered by truncations. Only a leader can tell which of these entries are
    /// committed: until they are applied, the map lacks acknowledged writes that are on this node's own disk.
    found: Index,
    /// The latest term in which this node has proposed the cluster id.
    proposed_id_in: Term,
    /// The node is asked to stop.
    leaving: Option<Leaving>,
    /// The voids that this node has appended since its disk filled up.
    voids: u32,
    /// Members that lost acknowledged entries: how many since the start, and the latest.
    regressions: (u64, Option<Regression>),
}

/// What the log writer has last reported.
#[derive(Default)]
struct DiskStats {
    syncs: SyncTimes,
    counters: Counters,
    disk_bytes: u64,
    log_bytes: u64,
    free_bytes: u64,
}

/// How many requests and snapshots a replica currently holds.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Held {
    /// Requests of clients that wait for the log.
    pub waiting: usize,
    /// Turns, and the writes that they hold back.
    pub turns: usize,
    /// Snapshots that arrived and were neither installed nor discarded.
    pub arrived: usize,
}

/// Whether everything that was ready is done.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[must_use]
pub enum Advanced {
    /// All of it.
    Wholly,
    /// Work is left. Process new inputs and ticks first, because other members wait to hear from this node, then call again.
    Partly,
}

/// The limits of a small batch: entries, and bytes per entry.
const SMALL_ENTRIES: usize = 2;
const SMALL_BYTES: usize = 4_096;

impl Replica {
    /// A replica that resumes from `raft` and `map`, which are at the same snapshot.
    pub fn new(
        raft: Raft,
        map: StateMachine,
        membership: Membership,
        sealed: Vec<Arc<SealedSegment>>,
        latest: Option<SnapshotId>,
        config: ReplicaConfig,
    ) -> Self {
        let expiry = Expiry::new(map.log_time());
        let (soft, found) = (raft.soft_state(), raft.status().last.index);
        let watches = Watches::new(config.history_bytes, map.applied().index.0);
        let mut replica = Self {
            raft,
            backlog: Backlog::default(),
            tables: Tables::new(config.tables, &map),
            transfers: Transfers::default(),
            cold_reads: ColdReads::default(),
            scrub: Scrub::default(),
            repair: Repair::default(),
            repair_requests: RepairRequests::default(),
            map,
            membership,
            watches,
            read_snapshots: ReadSnapshots::new(config.read_snapshots),
            loan: None,
            member_requests: MemberRequests::default(),
            accounting: Accounting::new(config.tables),
            evicted: Evicted::new(sealed),
            no_lead: NoLead::default(),
            rounds: Rounds::default(),
            span: OpenSpan::default(),
            waiting: Waiting::new(config.waiting_max),
            turns: Turns::default(),
            config,
            expiry,
            private_time: None,
            cleanup: None,
            snapshot: SnapshotState::new(latest),
            compaction: Compaction::default(),
            arrived: Vec::new(),
            disk: DiskStats { free_bytes: u64::MAX, ..DiskStats::default() },
            stages: Stages::default(),
            counts: Counts::default(),
            fault: None,
            soft,
            leader_at: None,
            found,
            proposed_id_in: Term(0),
            leaving: None,
            voids: 0,
            regressions: (0, None),
        };
        replica.let_log_follow_map();
        replica.note_map_size();
        replica
    }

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

    /// Carries out what is ready. Call after one or several steps: their effects are batched.
    ///
    /// # Errors
    /// The log on this disk, or an entry that a majority committed, cannot be read: the node must stop.
    pub fn advance(&mut self, now: Duration, host: &mut impl Host) -> Result<Advanced, StopReason> {
        self.carry_out_ready(now, host).inspect_err(|_| self.withdraw(host))
    }

    fn carry_out_ready(&mut self, now: Duration, host: &mut impl Host) -> Result<Advanced, StopReason> {
        self.check_fault()?;
        self.hand_over(now);
        self.answer_members(host);
        self.start_read_round(host);
        // A node that does not lead has no pending writes, and so refuses new ones at once.
        if self.rounds.is_due(now, self.raft.commit_index())
            || self.waiting.writes() < self.config.round_writes
        {
            self.begin_round(now, host);
        }
        while self.raft.has_ready() {
            let ready =
                self.raft.ready(&mut self.evicted).map_err(|error| StopReason::Storage(chain(&error)))?;
            self.carry_out(now, ready, host)?;
            self.check_fault()?;
            if self.raft.has_committed() {
                // Under load there may always be more to apply, so snapshots and reads cannot wait until that ends.
                self.maybe_snapshot(host);
                self.tend_tables(host);
                self.answer_reads(now, host);
                return Ok(Advanced::Partly);
            }
        }
        let has_applied = self.apply_backlog(now, host)?;
        let has_cleaned = self.clean_up(now, host);
        self.discard_late(host);
        self.maybe_snapshot(host);
        self.tend_tables(host);
        self.answer_reads(now, host);
        let has_more = has_applied
            || self.raft.has_committed()
            || has_cleaned
            || self.has_merged_for_compaction()
            || self.waiting.has_readable()
            || self.waiting.has_cold() && self.has_idle_reader()
            || self.watches.has_woken()
            || self.has_compaction_to_record();
        Ok(if has_more { Advanced::Partly } else { Advanced::Wholly })
    }

    fn check_fault(&self) -> Result<(), StopReason> {
        self.fault.as_ref().or(self.membership.fault()).map_or(Ok(()), |fault| Err(fault.clone()))
    }

    /// The order is the one that Raft requires: send messages, persist, apply.
    fn carry_out(&mut self, now: Duration, ready: Ready, host: &mut impl Host) -> Result<(), StopReason> {
        self.check_loan(host);
        if let Some(Contradiction { leader, committed, shown }) = ready.contradiction {
            let why = format!(
                "this node has entry {committed}, which is committed, and node {leader}, elected by the others, has {shown}: some \
                 member was started on the wrong data directory; stop all members, give each the directory that it last used, \
                 and delete nothing"
            );
            self.membership.fence(&why, host);
            return self.check_fault();
        }
        if let Some(StaleDirectoryReport { by, loss }) = ready.forgot {
            let why = format!("a stale copy, or has lost synced data: {loss}, as node {by} remembers");
            host.forgot(&why);
            return Err(StopReason::StaleDirectory(format!(
                "the data directory is {why}; start the node again, and it is rebuilt from the other members"
            )));
        }
        let is_withheld = |to| self.soft.role == RoleKind::Leader && self.membership.reaches_replaced(to);
        ready
            .messages
            .into_iter()
            .filter(|outbound| !is_withheld(outbound.to))
            .for_each(|outbound| host.send(outbound));
        let marked = ready.batch.as_ref().and_then(|(number, batch)| Some((*number, batch.snapshot?)));
        if let Some((number, batch)) = ready.batch {
            let last = batch.entries.last().map(|entry| entry.position.index);
            match self.may_wait_for(&batch) {
                true => host.submit_at_once(number, batch),
                false => host.submit(number, batch),
            }
            last.into_iter().for_each(|last| self.stages.sent(number, last, now));
        }
        if let Some(state) = ready.status {
            self.role_changed(now, state, host);
        }
        if let Some(from) = ready.truncated_from {
            self.evicted.log_was_cut();
            self.found = self.found.min(from.prev());
            self.waiting.lost_from(from, host);
        }
        if let Some(snapshot) = ready.restore {
            // Or the end of the loan would drop the old map on this thread.
            self.withdraw(host);
            self.restore(snapshot, host)?;
            self.tend_repair(host);
        }
        marked
            .into_iter()
            .for_each(|(number, mark)| self.tables.submitted(number, mark.snapshot.position.index));
        // Before anything is acknowledged: the cluster id is recorded first.
        self.membership.look_at_raft(&self.raft, host);
        self.check_fault()?;
        if let Some(configuration) = &ready.configuration {
            host.configuration(configuration);
            host.view(self.view());
            // A leader may have moved since it was elected.
            self.leader_at = self.soft.leader.and_then(|id| self.socket_of(id));
        }
        self.apply(now, ready.committed, host)?;
        self.waiting.reads_failed(&ready.reads_failed, &self.not_leader(), host);
        for (id, index) in ready.reads {
            self.waiting.read_confirmed(id, index);
        }
        self.evicted.read_jobs().for_each(|read_job| host.start(Job::ReadEvicted(read_job)));
        ready.snapshots_wanted.into_iter().for_each(|peer| self.send_snapshot(peer, host));
        for regression in ready.regressions {
            self.regressions = (self.regressions.0 + 1, Some(regression));
            tracing::error!(
                node = %regression.peer, acknowledged = %regression.acknowledged, shown = %regression.shown,
                "a member's log is shorter than it acknowledged: it lost data, and does not count towards a quorum until it is rebuilt"
            );
        }
        Ok(())
    }

    /// Whether this node may block while the batch is synced. A node without peers may. In a cluster only a minority of followers
    /// do, so that a quorum still responds to the leader if all disks stall at once.
    fn may_wait_for(&self, batch: &Batch) -> bool {
        let Batch { entries, hard_state: None, truncate: None, snapshot: None } = batch else { return false };
        let indexes = entries.iter().map(|entry| entry::span(&entry.payload) as usize).sum();
        let is_small = (1..=SMALL_ENTRIES).contains(&indexes)
            && entries.iter().all(|entry| entry.payload.len() <= SMALL_BYTES);
        is_small && (self.raft.is_spare_follower() || self.is_alone())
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

    fn note_disk(&mut self, durable: &Durable) {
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

    fn tick(&mut self, now: Duration, host: &mut impl Host) {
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

    // ---- Leadership ----

    fn not_leader(&self) -> Refusal {
        let leader = self.soft.leader.filter(|_| self.soft.role != RoleKind::Leader);
        Refusal::NotLeader { leader: leader.and_then(|id| Some((id, self.leader_at?))) }
    }

    fn role_changed(&mut self, now: Duration, state: SoftState, host: &mut impl Host) {
        let was_leader = self.soft.role == RoleKind::Leader;
        let is_new = (state.term, state.leader) != (self.soft.term, self.soft.leader);
        self.counts.leader_changes += u64::from(is_new && state.leader.is_some());
        self.soft = state;
        self.stages.break_off();
        self.accounting.release(Index(u64::MAX));
        self.leader_at = state.leader.and_then(|id| self.socket_of(id));
        if state.role == RoleKind::Leader {
            self.expiry.lead_from(now, self.map.log_time());
        } else if was_leader {
            // Our entries may still commit under the next leader, so their outcome is unknown.
            self.waiting.fail_all(&Refusal::Lost, &self.not_leader(), host);
            self.refuse_turns(&self.not_leader(), host);
            self.transfers.drop_streams();
        }
        if state.leader.is_some() {
            self.offer_arrived();
        }
        host.changed(state);
        host.view(self.view());
    }

    // ---- Inspection ----

    /// Whether the disk lacks room for more log, or for the snapshot that would allow compaction.
    fn is_disk_full(&self) -> bool {
        self.raft.no_space() || self.snapshot.no_space()
    }

    /// How many requests and snapshots this replica holds. None is held forever.
    pub fn held(&self) -> Held {
        Held {
            waiting: self.waiting.count() + self.rounds.waiting() + self.cold_reads.count(),
            turns: self.turns.count(),
            arrived: self.arrived.len(),
        }
    }

    /// How often a member reported less than it had acknowledged to this leader, and the latest case.
    pub fn regressions(&self) -> (u64, Option<Regression>) {
        self.regressions
    }

    /// Role, term and leader, as far as this node knows.
    pub fn soft_state(&self) -> SoftState {
        self.soft
    }

    /// The map as this node has applied it.
    pub fn map(&self) -> &StateMachine {
        &self.map
    }

    /// Which cluster this node belongs to, and which peers it admits.
    pub fn membership(&self) -> &Membership {
        &self.membership
    }

    /// The Raft core, for external checks.
    pub fn raft(&self) -> &Raft {
        &self.raft
    }
}

/// The hard state of a node that has just written the bootstrap entry.
pub const BOOTSTRAP_HARD_STATE: HardState = HardState { term: Term(1), vote: None };
