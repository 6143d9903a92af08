//! Replicas side by side in one thread: real cores, maps and waiting rooms; messages, syncs and snapshots
//! pass through this file's hands.

use std::collections::{BTreeMap, VecDeque};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use raftmap_storage::Reclaim;
use raftmap_storage::types::{
    Batch, ClusterId, DiskId, Entry, EntryMeta, HardState, Index, Membership, NodeId, Position, Term,
};

use super::host::{Effects, MembershipEffects, Observation};
use super::membership::files::{NotStored, StateFile};
use super::membership::tests::Plan;
use super::membership::{Admission, PeerEvent, Question};
use super::monitor::ClusterView;
use super::replica::{Advanced, Anchor, ClientId, Durable, Input, Job, LogGrowth, Replica, ReplicaConfig};
use super::stop::StopReason;
use crate::clerk::machine::LentMap;
use crate::kv::{Command, Image, Limits, Owner, RequestId, SessionId, StateMachine, Write};
use crate::raft::Version;
use crate::raft::entry::{Bootstrap, no_op};
use crate::raft::membership::configuration::{ANY_DISK, Address, Configuration};
use crate::raft::{
    BatchNumber, Body, Config, Incarnation, Message, Outbound, Raft, Restored, RoleKind, SoftState, Start,
};
use crate::wire::client::{Answer, Ask, Query, Refusal, Request, Response};
use crate::wire::handshake::Note;

mod batches;
mod calls;
mod disks;
mod ends;
mod following;
mod found;
mod leaving;
mod members;
mod private;
mod quota;
mod rounds;
mod snapshots;
mod tables;
mod tolerance;
mod turns;

const CLIENT: ClientId = ClientId(1);
const OWNER: Owner = Owner([1; 16]);
const TICK: Duration = Duration::from_millis(10);

/// What one replica did.
#[derive(Default)]
pub(super) struct Tray {
    /// From which disk it speaks; any, unless a test is about that.
    disk: DiskId,
    sent: VecDeque<Outbound>,
    /// Given to the disk and not durable yet.
    submitted: VecDeque<BatchNumber>,
    pub(super) replies: Vec<Response>,
    jobs: Vec<Job>,
    /// The snapshot that was written last.
    written: Option<(Image, Arc<Configuration>)>,
    /// How often it has asked for new handshakes.
    reconnects: u32,
    /// How often it has let a snapshot pause.
    pauses: u32,
    memory: Option<u64>,
    /// Notes that have not arrived yet.
    notes: Vec<(NodeId, Note)>,
    wall_ms: Option<u64>,
    /// Each anchor that was stored.
    anchors: Vec<Anchor>,
    /// The content of `SCRUB`.
    scrub_mark: super::tables::damage::ScrubMark,
}

impl Effects for Tray {
    fn send(&mut self, outbound: Outbound) {
        self.sent.push_back(outbound);
    }

    fn submit(&mut self, number: BatchNumber, _batch: Batch) {
        self.submitted.push_back(number);
    }

    fn reply(&mut self, _client: ClientId, response: Response) {
        self.replies.push(response);
    }

    fn start(&mut self, job: Job) {
        self.jobs.push(job);
    }

    fn pause_snapshot(&mut self) {
        self.pauses += 1;
    }

    fn changed(&mut self, _state: SoftState) {}

    fn store_anchor(&mut self, anchor: Anchor) -> Result<bool, StopReason> {
        self.anchors.push(anchor);
        Ok(true)
    }

    fn reclaim(&mut self, _step: Reclaim) {}
    fn lend(&mut self, _lent: Option<LentMap>) {}
    fn configuration(&mut self, _configuration: &Arc<Configuration>) {}
    fn view(&mut self, _view: ClusterView) {}
    fn forgot(&mut self, _why: &str) {}
}

impl MembershipEffects for Tray {
    fn note(&mut self, to: NodeId, note: Note) {
        self.notes.push((to, note));
    }

    fn reconnect(&mut self) {
        self.reconnects += 1;
    }

    fn admission(&mut self, _admission: &Arc<Admission>) {}
    fn disconnect(&mut self, _peer: NodeId, _why: &str) {}
    fn ask_leader(&mut self, _question: Question) {}
    fn probe(&mut self, _address: Address) {}
    fn store(&mut self, file: StateFile) -> Result<(), NotStored> {
        if let StateFile::Scrub(mark) = file {
            self.scrub_mark = mark;
        }
        Ok(())
    }
    fn delete_quarantine(&mut self) {}
}

impl Observation for Tray {
    fn wall_clock_ms(&self) -> Option<u64> {
        self.wall_ms
    }

    fn memory(&self) -> Option<u64> {
        self.memory
    }
}

struct World {
    nodes: Vec<(Replica, Tray)>,
    now: Duration,
    /// Nodes whose messages are lost.
    cut: Vec<usize>,
    /// Nodes whose syncs do not finish.
    stuck: Vec<usize>,
    /// What each disk has free.
    free_bytes: u64,
    next: u64,
}

impl World {
    fn new(count: u64, limits: Limits, max_raft_state: Option<u64>) -> Self {
        let membership = Membership { voters: (1..=count).map(NodeId).collect() };
        Self::of((1..=count).map(|id| replica(id, &membership, limits, max_raft_state)).collect())
    }

    fn of(replicas: Vec<Replica>) -> Self {
        let mut world = Self::still(replicas.into_iter().map(|replica| (replica, Tray::default())).collect());
        world.run(200);
        world
    }

    /// Before anything has happened.
    fn still(nodes: Vec<(Replica, Tray)>) -> Self {
        let (cut, stuck, free_bytes) = (vec![], vec![], u64::MAX);
        Self { nodes, now: Duration::ZERO, cut, stuck, free_bytes, next: 1 }
    }

    fn three() -> Self {
        Self::new(3, Limits::default(), None)
    }

    /// Lets `ticks` pass.
    fn run(&mut self, ticks: u32) {
        for _ in 0..ticks {
            self.now += TICK;
            for at in 0..self.nodes.len() {
                self.step(at, Input::Tick);
            }
            self.settle();
        }
    }

    fn step(&mut self, at: usize, input: Input) {
        let (replica, tray) = &mut self.nodes[at];
        replica.step(self.now, input, tray);
        while replica.advance(self.now, tray).expect("nothing is read from a disk here") == Advanced::Partly {
        }
        replica.raft().check_invariants();
    }

    /// Syncs and messages, until nothing moves.
    fn settle(&mut self) {
        loop {
            let mut moved = false;
            for at in 0..self.nodes.len() {
                moved |= self.sync(at) | self.deliver(at);
            }
            if !moved {
                return;
            }
        }
    }

    fn sync(&mut self, at: usize) -> bool {
        if self.stuck.contains(&at) {
            return false;
        }
        let Some(number) = self.nodes[at].1.submitted.pop_front() else { return false };
        let (through, free_bytes) = (Some(number), self.free_bytes);
        self.step(at, Input::Durable(Durable { through, free_bytes, ..Durable::default() }));
        true
    }

    fn deliver(&mut self, at: usize) -> bool {
        let Some(Outbound { to, message }) = self.nodes[at].1.sent.pop_front() else { return false };
        let target = usize::try_from(to.0).expect("small") - 1;
        if !self.cut.contains(&at) && !self.cut.contains(&target) {
            let from = Incarnation { disk: self.nodes[at].1.disk, ..member(at) };
            self.step(target, Input::Peer { from, message });
        }
        true
    }

    /// What the network reports at `to` when `from` has connected.
    fn handshake(&self, from: usize, to: usize) -> Input {
        let admission = |at: usize| self.nodes[at].0.membership().admission();
        let (id, handshake) =
            (member(from).id, admission(from).handshake(member(to).id, address(member(to).id)));
        Input::Link(PeerEvent::Connected(admission(to).contact(id, address(id), None, handshake)))
    }

    #[track_caller]
    fn leader(&self) -> usize {
        let leads =
            |at: &usize| !self.cut.contains(at) && self.nodes[*at].0.soft_state().role == RoleKind::Leader;
        (0..self.nodes.len()).find(leads).expect("somebody leads")
    }

    /// Sends a request to a node and returns its id; nothing moves yet.
    fn ask(&mut self, at: usize, body: Ask) -> u64 {
        let id = self.next;
        self.next += 1;
        let request = Request { id, body };
        self.step(at, Input::Client { client: CLIENT, owner: OWNER, request });
        id
    }

    fn answer(&mut self, at: usize, id: u64) -> Option<Result<Answer, Refusal>> {
        let replies = &mut self.nodes[at].1.replies;
        let found = replies.iter().position(|response| response.id == id)?;
        Some(replies.remove(found).body)
    }

    #[track_caller]
    fn call(&mut self, at: usize, body: Ask) -> Result<Answer, Refusal> {
        let id = self.ask(at, body);
        self.settle();
        self.answer(at, id).expect("it is answered")
    }

    #[track_caller]
    fn open(&mut self, at: usize) -> SessionId {
        match self.call(at, Ask::Open) {
            Ok(Answer::Opened { session }) => session,
            other => panic!("{other:?}"),
        }
    }
}

fn replica(id: u64, membership: &Membership, limits: Limits, max_raft_state: Option<u64>) -> Replica {
    replica_that_found((1, 0), id, membership, limits, max_raft_state)
}

/// A replica whose disk had a log of no-ops up to `last`. Entries up to `sealed` must be read back.
fn replica_that_found(
    (last, sealed): (u64, usize),
    id: u64,
    membership: &Membership,
    limits: Limits,
    max_raft_state: Option<u64>,
) -> Replica {
    let raft = raft_that_found((last, sealed), id, membership, limits, max_raft_state);
    replica_of(&Plan::empty(id).on(0).speaking(1), raft, limits, replica_config(membership, max_raft_state))
}

fn replica_of(plan: &Plan, mut raft: Raft, limits: Limits, config: ReplicaConfig) -> Replica {
    let map = StateMachine::new(limits);
    let membership = plan.membership(&mut raft, &map);
    Replica::new(raft, map, membership, vec![], None, config)
}

fn raft_that_found(
    (last, sealed): (u64, usize),
    id: u64,
    membership: &Membership,
    limits: Limits,
    max_raft_state: Option<u64>,
) -> Raft {
    Raft::new(raft_config(id, max_raft_state), log_that_was_found((last, sealed), membership, limits))
        .expect("valid")
}

fn log_that_was_found((last, sealed): (u64, usize), membership: &Membership, limits: Limits) -> Restored {
    let bootstrap = Bootstrap {
        cluster: ClusterId([9; 16]),
        voters: membership.voters.clone(),
        limits: limits.encode().expect("encodes").into(),
    };
    let entry = bootstrap.entry().expect("encodes");
    let rest = (2..=last).map(|index| Entry::new(Position::new(index, 1), no_op()));
    let mut log: Vec<Entry> = std::iter::once(entry).chain(rest).collect();
    Restored {
        hard_state: HardState { term: Term(1), vote: None },
        snapshot: None,
        membership: membership.clone(),
        configurations: Vec::new(),
        log: log
            .iter()
            .map(|entry| EntryMeta { term: Term(1), payload_len: entry.payload.len() as u32 })
            .collect(),
        tail: log.split_off(sealed),
        sealed_through: Index(sealed as u64),
    }
}

pub(super) fn raft_config(id: u64, max_raft_state: Option<u64>) -> Config {
    Config {
        id: NodeId(id),
        disk: ANY_DISK,
        start: Start::default(),
        max_protocol: Version::V1,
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

fn replica_config(membership: &Membership, max_raft_state: Option<u64>) -> ReplicaConfig {
    ReplicaConfig {
        shrunk_bytes: u64::MAX,
        first_segment_bytes: None,
        history_bytes: 4_096,
        read_snapshots: crate::kv::ReadSnapshotLimits::default(),
        max_raft_state,
        log_growth: LogGrowth::Fixed,
        log_bytes_max: 1 << 20,
        addresses: membership.voters.iter().map(|id| (*id, address(*id))).collect(),
        waiting_max: 8,
        round_writes: 1,
        tables: super::tables::sizes::TableSizes::for_memory(None),
        no_lead: false,
        scrub_period: None,
        repairs: true,
    }
}

fn address(id: NodeId) -> SocketAddr {
    ([127, 0, 0, 1], 7000 + id.0 as u16).into()
}

fn append(session: SessionId, sequence: u64, value: &'static str) -> Ask {
    let command =
        Command::Append { key: Bytes::from_static(b"k"), value: Bytes::from_static(value.as_bytes()) };
    Ask::Write(Write { id: RequestId { session, sequence, acked_below: 1 }, command })
}

/// The member at this place of a world, on whatever disk.
fn member(at: usize) -> Incarnation {
    Incarnation { id: NodeId(at as u64 + 1), disk: ANY_DISK }
}

fn get() -> Query {
    Query::Get { key: Bytes::from_static(b"k") }
}

#[track_caller]
fn value(answer: Result<Answer, Refusal>) -> String {
    match answer {
        Ok(Answer::Got { found, .. }) => {
            found.map_or(String::new(), |found| String::from_utf8_lossy(&found.value).into_owned())
        }
        other => panic!("{other:?}"),
    }
}

/// Node 1 of three, whose disk had a log up to 5, and what node 2 says to it as the leader of term 2.
fn restarted() -> (Replica, Tray, impl Fn(Body) -> Input) {
    let membership = Membership { voters: (1..=3).map(NodeId).collect() };
    let replica = replica_that_found((5, 0), 1, &membership, Limits::default(), None);
    let says = |body| Input::Peer { from: member(1), message: Message { term: Term(2), body } };
    (replica, Tray::default(), says)
}
