//! Replicas side by side in one thread: real cores, maps and waiting rooms; messages, syncs and snapshots
//! pass through this file's helpers.

use std::collections::{BTreeMap, VecDeque};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use raftmap_storage::SpaceReclaimStep;
use raftmap_storage::types::{
    Batch, ClusterId, DiskId, Entry, EntryMeta, HardState, Index, NodeId, Position, StaticMembership, Term,
};

use crate::kv::LentMap;
use crate::kv::{Command, Limits, RequestId, SessionId, SessionOwner, SnapshotImage, StateMachine, Write};
use crate::raft::entry::{BootstrapEntry, no_op_payload};
use crate::raft::membership::configuration::{Address, Configuration, Member, Role};
use crate::raft::{
    BatchNumber, Greeting, Incarnation, Message, MessageBody, NodeRunId, Outbound, PersistedRaftState, Raft,
    RaftConfig, ReadStamp, RoleKind, SoftState,
};
use crate::replica::cluster_view::ClusterView;
use crate::replica::effects::{MeasurementEffects, MembershipEffects, ReplicaEffects};
use crate::replica::machine::{
    BackgroundJob, ClientId, LogGrowthPolicy, LogSyncReport, Replica, ReplicaAdvanceOutcome, ReplicaConfig,
    ReplicaInput,
};
use crate::replica::membership::files::{StateFileError, StateFileWrite};
use crate::replica::membership::tests::NodeSetup;
use crate::replica::membership::{PeerAdmission, PeerEvent, RequestToLeader};
use crate::replica::stop::StopReason;
use crate::wire::client::{Query, Refusal, Request, RequestBody, Response, ResponseBody};
use crate::wire::notes::{BootId, ClockReading, PeerNote};

mod batches;
mod calls;
mod deadlines;
mod disks;
mod ends;
mod following;
mod found;
mod leaving;
mod lending;
mod members;
mod private;
mod quota;
mod removals;
mod rounds;
mod shortage;
mod snapshots;
mod stamps;
mod tables;
mod tolerance;
mod turns;

const CLIENT: ClientId = ClientId(1);
const OWNER: SessionOwner = SessionOwner([1; 16]);
const TICK: Duration = Duration::from_millis(10);

/// The effects of one replica.
#[derive(Default)]
pub(super) struct RecordingEffects {
    /// The disk id in its messages: any disk, unless a test sets one.
    disk: DiskId,
    sent: VecDeque<Outbound>,
    /// Given to the disk and not durable yet.
    submitted: VecDeque<BatchNumber>,
    pub(super) replies: Vec<Response>,
    jobs: Vec<BackgroundJob>,
    /// The snapshot that was written last.
    last_snapshot: Option<(SnapshotImage, Arc<Configuration>)>,
    /// How often it has let a snapshot pause.
    pauses: u32,
    memory: Option<u64>,
    stamp: Option<ReadStamp>,
    /// The applied index of each lent map, or `None` for a withdrawal, with the length of `submitted` at that moment.
    loans: Vec<(Option<Index>, usize)>,
    /// Notes that have not arrived yet.
    notes: Vec<(NodeId, PeerNote)>,
    wall_ms: Option<u64>,
    uptime: Duration,
    boot: BootId,
    /// The content of `SCRUB`.
    scrub_mark: crate::replica::tables::damage::ScrubResumeMark,
}

impl RecordingEffects {
    fn advance_clocks(&mut self, time: Duration) {
        self.wall_ms.iter_mut().for_each(|ms| *ms += time.as_millis() as u64);
        self.uptime += time;
    }

    /// Begins a new boot, which has lasted for 15 seconds.
    fn reboot(&mut self) {
        self.boot = BootId((u128::from_le_bytes(self.boot.0) + 1).to_le_bytes());
        self.uptime = Duration::from_secs(15);
    }
}

impl ReplicaEffects for RecordingEffects {
    fn send(&mut self, outbound: Outbound) {
        self.sent.push_back(outbound);
    }

    fn submit_batch(&mut self, number: BatchNumber, _batch: Batch) {
        self.submitted.push_back(number);
    }

    fn submit_batch_inline(&mut self, number: BatchNumber, batch: Batch) {
        self.submit_batch(number, batch);
    }

    fn reply(&mut self, _client: ClientId, response: Response) {
        self.replies.push(response);
    }

    fn reply_all(&mut self, responses: Vec<(ClientId, Response)>) {
        responses.into_iter().for_each(|(client, response)| self.reply(client, response));
    }

    fn start_job(&mut self, job: BackgroundJob) {
        self.jobs.push(job);
    }

    fn publish_read_stamp(&mut self, stamp: Option<ReadStamp>) {
        self.stamp = stamp;
    }

    fn announce_change(&mut self, _index: u64, _key: &[u8], _effect: crate::kv::KeyEffect<'_>) {}

    fn lend_map(&mut self, lent: Option<LentMap>) {
        self.loans.push((lent.map(|lent| lent.map.applied_index()), self.submitted.len()));
    }

    fn request_background_pause(&mut self) {
        self.pauses += 1;
    }

    fn publish_soft_state(&mut self, _state: SoftState) {}

    fn reclaim_log_space(&mut self, _step: SpaceReclaimStep) {}
    fn publish_configuration(&mut self, _configuration: &Arc<Configuration>) {}
    fn publish_cluster_view(&mut self, _view: ClusterView) {}
    fn record_stale_directory(&mut self, _why: &str) {}
}

impl MembershipEffects for RecordingEffects {
    fn send_peer_control_message(&mut self, to: NodeId, note: PeerNote) {
        self.notes.push((to, note));
    }

    fn publish_handshake_admission_state(&mut self, _admission: &Arc<PeerAdmission>) {}
    fn disconnect(&mut self, _peer: NodeId, _why: &str) {}
    fn send_to_leader(&mut self, _question: RequestToLeader) {}
    fn probe_address(&mut self, _address: Address) {}
    fn store_state_file(&mut self, file: StateFileWrite) -> Result<(), StateFileError> {
        if let StateFileWrite::Scrub(mark) = file {
            self.scrub_mark = mark;
        }
        Ok(())
    }
    fn delete_quarantine(&mut self) {}
}

impl MeasurementEffects for RecordingEffects {
    fn read_clocks(&self) -> Option<ClockReading> {
        Some(ClockReading {
            boot: self.boot,
            uptime_ms: self.uptime.as_millis() as u64,
            wall_ms: self.wall_ms?,
        })
    }

    fn usable_memory(&self) -> Option<u64> {
        self.memory
    }
}

struct TestCluster {
    nodes: Vec<(Replica, RecordingEffects)>,
    now: Duration,
    /// Nodes whose messages are lost.
    partitioned: Vec<usize>,
    /// Nodes whose syncs do not finish.
    stalled_disks: Vec<usize>,
    next_request_id: u64,
}

impl TestCluster {
    fn new(count: u64, limits: Limits, max_raft_state: Option<u64>) -> Self {
        let membership = StaticMembership { voters: (1..=count).map(NodeId).collect() };
        Self::from_replicas((1..=count).map(|id| replica(id, &membership, limits, max_raft_state)).collect())
    }

    fn from_replicas(replicas: Vec<Replica>) -> Self {
        let mut cluster = Self::unstarted(replicas.into_iter().map(with_effects).collect());
        cluster.run_ticks(200);
        cluster
    }

    /// Before anything has happened.
    fn unstarted(nodes: Vec<(Replica, RecordingEffects)>) -> Self {
        Self { nodes, now: Duration::ZERO, partitioned: vec![], stalled_disks: vec![], next_request_id: 1 }
    }

    fn of_three() -> Self {
        Self::new(3, Limits::default(), None)
    }

    /// Lets `ticks` pass.
    fn run_ticks(&mut self, ticks: u32) {
        for _ in 0..ticks {
            self.now += TICK;
            self.nodes.iter_mut().for_each(|(_, effects)| effects.advance_clocks(TICK));
            for at in 0..self.nodes.len() {
                self.step(at, ReplicaInput::Tick);
            }
            self.run_until_idle();
        }
    }

    fn step(&mut self, at: usize, input: ReplicaInput) {
        let (replica, effects) = &mut self.nodes[at];
        replica.step(self.now, input, effects);
        while replica.advance(self.now, effects).expect("nothing is read from a disk here")
            == ReplicaAdvanceOutcome::MoreWork
        {}
        replica.raft().check_invariants();
    }

    /// Completes syncs and delivers messages, until none is left.
    fn run_until_idle(&mut self) {
        loop {
            let mut moved = false;
            for at in 0..self.nodes.len() {
                moved |= self.complete_sync(at) | self.deliver_message(at) | self.deliver_mark_note(at);
            }
            if !moved {
                return;
            }
        }
    }

    fn complete_sync(&mut self, at: usize) -> bool {
        if self.stalled_disks.contains(&at) {
            return false;
        }
        let Some(number) = self.nodes[at].1.submitted.pop_front() else { return false };
        self.step(
            at,
            ReplicaInput::Durable(LogSyncReport { through: Some(number), ..LogSyncReport::default() }),
        );
        true
    }

    /// Passes on a question about the time or a commit mark, or its answer, without which a node cannot go on.
    fn deliver_mark_note(&mut self, at: usize) -> bool {
        let notes = &mut self.nodes[at].1.notes;
        let is_about_mark = |(_, note): &(_, _)| {
            matches!(note, PeerNote::CompareMark(_) | PeerNote::MarkCompared { .. } | PeerNote::Time(_))
        };
        let Some(position) = notes.iter().position(is_about_mark) else { return false };

        let (to, note) = notes.remove(position);
        let target = usize::try_from(to.0).expect("small") - 1;
        if !self.partitioned.contains(&at) && !self.partitioned.contains(&target) {
            self.step(target, ReplicaInput::Connection(PeerEvent::Note(member_at(at).id, note)));
        }
        true
    }

    fn deliver_message(&mut self, at: usize) -> bool {
        let Some(Outbound { to, message }) = self.nodes[at].1.sent.pop_front() else { return false };
        let target = usize::try_from(to.0).expect("small") - 1;
        if !self.partitioned.contains(&at) && !self.partitioned.contains(&target) {
            let from = Incarnation { disk: self.nodes[at].1.disk, ..member_at(at) };
            self.step(target, ReplicaInput::Peer { from, message });
        }
        true
    }

    /// What the network reports at `to` when `from` has connected.
    fn handshake_input(&self, from: usize, to: usize) -> ReplicaInput {
        let admission = |at: usize| self.nodes[at].0.membership().admission();
        let (id, handshake) =
            (member_at(from).id, admission(from).handshake_for(member_at(to).id, address(member_at(to).id)));
        ReplicaInput::Connection(PeerEvent::Connected(admission(to).wrap_peer_handshake(
            id,
            address(id),
            None,
            handshake,
        )))
    }

    #[track_caller]
    fn leader(&self) -> usize {
        let leads = |at: &usize| {
            !self.partitioned.contains(at) && self.nodes[*at].0.soft_state().role == RoleKind::Leader
        };
        (0..self.nodes.len()).find(leads).expect("a node leads")
    }

    /// Sends a request to a node and returns its id. No sync ends, and no message is delivered.
    fn send_request(&mut self, at: usize, body: RequestBody) -> u64 {
        let id = self.next_request_id;
        self.next_request_id += 1;
        let request = Request { id, body };
        self.step(at, ReplicaInput::Client { client: CLIENT, owner: OWNER, request });
        id
    }

    fn take_response(&mut self, at: usize, id: u64) -> Option<Result<ResponseBody, Refusal>> {
        let replies = &mut self.nodes[at].1.replies;
        let found = replies.iter().position(|response| response.id == id)?;
        Some(replies.remove(found).body)
    }

    #[track_caller]
    fn call(&mut self, at: usize, body: RequestBody) -> Result<ResponseBody, Refusal> {
        let id = self.send_request(at, body);
        self.run_until_idle();
        self.take_response(at, id).expect("the request has a response")
    }

    /// What the node says that it waits for, and the causes whose gauges are 1.
    fn stall(&mut self, at: usize) -> (Option<String>, Vec<String>) {
        let Ok(ResponseBody::NodeInfo(info)) = self.call(at, RequestBody::NodeInfo) else {
            panic!("it answers")
        };
        let Ok(ResponseBody::Metrics(metrics)) = self.call(at, RequestBody::Metrics) else {
            panic!("it answers")
        };
        let raised = metrics.counters.into_iter().filter(|(_, value)| *value > 0);
        let causes = raised.filter_map(|(name, _)| Some(name.strip_prefix("node_stalled_by_")?.to_owned()));
        (info.waits_for, causes.collect())
    }

    #[track_caller]
    fn open_session(&mut self, at: usize) -> SessionId {
        match self.call(at, RequestBody::Open) {
            Ok(ResponseBody::Opened { session }) => session,
            other => panic!("{other:?}"),
        }
    }
}

fn replica(id: u64, membership: &StaticMembership, limits: Limits, max_raft_state: Option<u64>) -> Replica {
    replica_with_log((1, 0), id, membership, limits, max_raft_state)
}

/// A replica whose disk had a log of no-ops up to `last`. Entries up to `sealed` must be read back.
fn replica_with_log(
    (last, sealed): (u64, usize),
    id: u64,
    membership: &StaticMembership,
    limits: Limits,
    max_raft_state: Option<u64>,
) -> Replica {
    let raft = raft_with_log((last, sealed), id, membership, limits, max_raft_state);
    replica_from_setup(
        &NodeSetup::empty(id).on_disk(id as u8),
        raft,
        limits,
        replica_config(membership, max_raft_state),
    )
}

fn replica_from_setup(setup: &NodeSetup, mut raft: Raft, limits: Limits, config: ReplicaConfig) -> Replica {
    let membership = setup.new_membership(&mut raft);
    let map = StateMachine::new(limits);
    Replica::new(raft, map, membership, vec![], None, config)
}

fn raft_with_log(
    (last, sealed): (u64, usize),
    id: u64,
    membership: &StaticMembership,
    limits: Limits,
    max_raft_state: Option<u64>,
) -> Raft {
    Raft::new(raft_config(id, max_raft_state), recovered_log((last, sealed), membership, limits))
        .expect("valid")
}

/// Returns a configuration in which each voter has a disk id made of its node id.
fn configuration_of(membership: &StaticMembership) -> Configuration {
    let voter = |id: &NodeId| {
        (
            *id,
            Member { disk: DiskId([id.0 as u8; 16]), role: Role::Voter, address: Some(address(*id).into()) },
        )
    };
    Configuration {
        origin: [1; 32],
        members: membership.voters.iter().map(voter).collect(),
        ..Configuration::from_bootstrap_voters(&[].into())
    }
}

fn recovered_log(
    (last, sealed): (u64, usize),
    membership: &StaticMembership,
    limits: Limits,
) -> PersistedRaftState {
    let bootstrap = BootstrapEntry {
        cluster: ClusterId([9; 16]),
        voters: membership.voters.clone(),
        limits: limits.encode().expect("encodes").into(),
    };
    let entry = bootstrap.entry().expect("encodes");
    let rest = (2..=last).map(|index| Entry::new(Position::new(index, 1), no_op_payload()));
    let mut log: Vec<Entry> = std::iter::once(entry).chain(rest).collect();
    PersistedRaftState {
        hard_state: HardState { term: Term(1), vote: None },
        snapshot: None,
        membership: membership.clone(),
        configurations: vec![(Index(0), Arc::new(configuration_of(membership)))],
        leaderships: Vec::new(),
        log: log
            .iter()
            .map(|entry| EntryMeta { term: Term(1), payload_len: entry.payload.len() as u32 })
            .collect(),
        tail: log.split_off(sealed),
        sealed_through: Index(sealed as u64),
    }
}

pub(super) fn raft_config(id: u64, max_raft_state: Option<u64>) -> RaftConfig {
    RaftConfig {
        id: NodeId(id),
        disk: DiskId([id as u8; 16]),
        start: NodeRunId::default(),
        addresses: BTreeMap::new(),
        tick_ms: 10,
        election_ticks: (25, 50),
        startup_wait_ticks: 0,
        wait_unit_ticks: 50,
        heartbeat_ticks: 5,
        append_bytes_max: 1 << 20,
        append_entries_max: 100,
        inflight_appends_max: 8,
        inflight_bytes_max: 1 << 20,
        uncommitted_bytes_max: 1 << 20,
        log_bytes_max: max_raft_state.map(|bound| 2 * bound),
        payload_max: 1 << 20,
        // With a bound followers that were away need snapshots.
        tail_bytes: max_raft_state.map_or(usize::MAX, |_| 500),
        seed: id,
    }
}

fn replica_config(membership: &StaticMembership, max_raft_state: Option<u64>) -> ReplicaConfig {
    ReplicaConfig {
        shrink_threshold_bytes: u64::MAX,
        log_floor_bytes: 0,
        first_segment_bytes: None,
        tail_bytes: 1 << 20,
        uncommitted_bytes: 1 << 20,
        history_bytes: 4_096,
        kept_states: None,
        read_snapshots: crate::kv::ReadSnapshotLimits::default(),
        max_raft_state,
        log_growth: LogGrowthPolicy::Fixed,
        log_bytes_max: 1 << 20,
        addresses: membership.voters.iter().map(|id| (*id, address(*id))).collect(),
        pending_max: 8,
        writes_before_batching: 1,
        tables: crate::replica::tables::sizes::TableSizeLimits::for_memory(None),
        no_lead: false,
        scrub_period: None,
        repair_enabled: true,
    }
}

fn address(id: NodeId) -> SocketAddr {
    ([127, 0, 0, 1], 7000 + id.0 as u16).into()
}

fn append_request(session: SessionId, sequence: u64, value: &'static str) -> RequestBody {
    let command =
        Command::Append { key: Bytes::from_static(b"k"), value: Bytes::from_static(value.as_bytes()) };
    RequestBody::Write(Write { id: RequestId { session, sequence, acked_below: 1 }, command })
}

/// The member at this index of a cluster, with any disk id.
fn with_effects(replica: Replica) -> (Replica, RecordingEffects) {
    let disk = DiskId([replica.membership().node_id().0 as u8; 16]);
    (replica, RecordingEffects { disk, ..RecordingEffects::default() })
}

fn member_at(at: usize) -> Incarnation {
    Incarnation { id: NodeId(at as u64 + 1), disk: DiskId([at as u8 + 1; 16]) }
}

fn get_query() -> Query {
    Query::Get { key: Bytes::from_static(b"k") }
}

#[track_caller]
fn value_of(response: Result<ResponseBody, Refusal>) -> String {
    match response {
        Ok(ResponseBody::Got { found, .. }) => {
            found.map_or(String::new(), |found| String::from_utf8_lossy(&found.value).into_owned())
        }
        other => panic!("{other:?}"),
    }
}

/// Node 1 of three, whose disk had a log up to 5, and a constructor of messages from node 2, the leader of term 2.
/// The log is of cluster version 1, so the node takes entries without comparing logs first.
fn restarted_follower() -> (Replica, RecordingEffects, impl Fn(MessageBody) -> ReplicaInput) {
    let membership = StaticMembership { voters: (1..=3).map(NodeId).collect() };
    let log = recovered_log((5, 0), &membership, Limits::default());
    let mut raft = Raft::new(raft_config(1, None), PersistedRaftState { configurations: Vec::new(), ..log })
        .expect("valid");
    for peer in [1, 2] {
        let greeting = Greeting {
            to: NodeRunId::default(),
            last: Position::ZERO,
            voters: Vec::new(),
            known: None,
            testimony: None,
        };
        raft.step(
            member_at(peer),
            Message { term: Term(1), body: MessageBody::Greeting(Box::new(greeting)) },
        );
    }
    assert!(!raft.is_in_startup_check());
    let config = replica_config(&membership, None);
    let replica = replica_from_setup(&NodeSetup::empty(1).on_disk(1), raft, Limits::default(), config);
    let from_leader =
        |body| ReplicaInput::Peer { from: member_at(1), message: Message { term: Term(2), body } };
    (replica, RecordingEffects::default(), from_leader)
}
