//! Worlds of processes that share one private map. The clients, the decisions of a takeover, the replica and the log are the real
//! ones, on a model disk. The two locks and the socket are modelled.
//!
//! Processes are killed and close, opens fail or take long, and the wall clock jumps. No write may be lost or applied twice, a lock
//! never has two holders, no call fails, and once the faults stop every process gets on.

use std::collections::{BTreeMap, VecDeque};
use std::path::Path;
use std::time::Duration;

use raftmap::clerk::machine::{
    CallOutcome, ClientAction, ClientMachine, ServerAddress, ServerClusterInfo, ServerId,
};
use raftmap::hosting::sharing::succession::{Opening, Role, Succession, Vacancy};
use raftmap::hosting::sharing::{SESSION_OWNER, host_options};
use raftmap::kv::{Acquired, Action, IfTaken, LeaseTerms, LockKeys, Transacted};
use raftmap::replica::machine::{ClientId, Replica, ReplicaAdvanceOutcome, ReplicaInput};
use raftmap::server::io::ticker::Ticker;
use raftmap::server::start::open::open_node;
use raftmap::storage::model::ModelFs;
use raftmap::wire::client::{Request, Response, ResponseBody};
use raftmap::wire::notes::{BootId, ClockReading};
use raftmap::{Condition, OpenOptions, Transaction};

use crate::node::CLUSTER;
use crate::private_effects::Effects;
use crate::rng::SimRng;
use crate::wall_clocks::ClockError;

/// From this seed on, the wall clock jumps.
pub const FIRST_SEED_WITH_WALL_CLOCK: u64 = 1_000_000;

const STEP: Duration = Duration::from_millis(1);
const FAULTS_LAST: Duration = Duration::from_secs(4);
/// After the faults, every process must complete a write within this time.
const RECOVERY_TIME_MAX: Duration = Duration::from_secs(3);
const LOCK_TIMEOUT: Duration = Duration::from_secs(60);
const LEASE_TTL: Duration = Duration::from_millis(400);
const HOST: ServerId = ServerId(0);

/// How often each thing has happened.
pub type SharingCounts = BTreeMap<&'static str, u64>;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Phase {
    Searching {
        at: Duration,
    },
    /// It has the directory's lock, and listens.
    Recovering {
        until: Duration,
        opening: Opening,
    },
    InBacklog,
    /// The host's own client, or a guest.
    Attached,
}

#[derive(Clone, Copy, Debug)]
enum Call {
    /// Writes the process's own key if that has the version of its last write, which fails after a lost or a repeated one.
    Write,
    Lock {
        sent_at: Duration,
    },
}

struct Process {
    machine: ClientMachine,
    succession: Succession,
    phase: Phase,
    holds_lock_file: bool,
    is_closing: bool,
    call: Option<Call>,
    version: u64,
    last_write_at: Duration,
    lease_until: Duration,
    requests: VecDeque<Request>,
    responses: VecDeque<Response>,
}

struct HostNode {
    replica: Replica,
    ticker: Ticker,
    effects: Effects,
    started_at: Duration,
    inputs: Vec<ReplicaInput>,
    is_serving: bool,
}

struct SharingWorld {
    rng: SimRng,
    now: Duration,
    /// The error of the wall clock. `None`: the map does not follow it.
    clock_error: Option<ClockError>,
    disk: ModelFs,
    /// By process id.
    processes: BTreeMap<u64, Process>,
    next_pid: u64,
    /// Who has the directory's lock.
    seat: Option<u64>,
    node: Option<HostNode>,
    counts: SharingCounts,
}

/// Runs the world of `seed`, and panics if a promise is broken.
pub fn run_sharing_world(seed: u64) -> SharingCounts {
    let mut world = SharingWorld {
        rng: SimRng::new(seed, "sharing"),
        now: Duration::ZERO,
        clock_error: (seed >= FIRST_SEED_WITH_WALL_CLOCK).then_some(ClockError::NONE),
        disk: ModelFs::new(seed),
        processes: BTreeMap::new(),
        next_pid: 1,
        seat: None,
        node: None,
        counts: SharingCounts::new(),
    };
    let population = world.rng.between(2, 6) as usize;
    while world.now < FAULTS_LAST {
        if world.processes.len() < population && world.rng.chance_per_mille(30) {
            world.start_process();
        }
        world.inject_fault();
        world.step();
    }
    world.start_process();
    while world.processes.values().any(|process| process.last_write_at <= FAULTS_LAST) {
        assert!(world.now < FAULTS_LAST + RECOVERY_TIME_MAX, "a process of a shared map does not get on");
        world.step();
    }
    world.counts
}

impl SharingWorld {
    fn count(&mut self, what: &'static str) {
        *self.counts.entry(what).or_default() += 1;
    }

    fn process(&mut self, pid: u64) -> &mut Process {
        self.processes.get_mut(&pid).unwrap()
    }

    fn read_clocks(&self) -> ClockReading {
        let wall_ms = self.clock_error.unwrap_or(ClockError::NONE).wall_ms_at(self.now);
        ClockReading { boot: BootId([1; 16]), wall_ms, uptime_ms: self.now.as_millis() as u64 }
    }

    fn start_process(&mut self) {
        let may_host = self.now >= FAULTS_LAST || self.rng.chance_per_mille(800);
        let mut machine = ClientMachine::new(vec![ServerAddress::Local { alias: None }], 16);
        machine.make_guest();
        machine.set_batching(self.rng.chance_per_mille(500));
        let process = Process {
            machine,
            succession: Succession::new(
                if may_host { Role::Heir } else { Role::Guest },
                LOCK_TIMEOUT,
                LOCK_TIMEOUT,
            ),
            phase: Phase::Searching { at: self.now },
            holds_lock_file: false,
            is_closing: false,
            call: None,
            version: 0,
            last_write_at: Duration::ZERO,
            lease_until: Duration::ZERO,
            requests: VecDeque::new(),
            responses: VecDeque::new(),
        };
        self.processes.insert(self.next_pid, process);
        self.next_pid += 1;
    }

    fn inject_fault(&mut self) {
        if self.clock_error.is_some() && self.rng.chance_per_mille(5) {
            self.count(if self.node.is_some() {
                "the clock jumped under a host"
            } else {
                "the clock jumped between hosts"
            });
            self.clock_error = Some(ClockError::draw(&mut self.rng));
        }

        let pids = Vec::from_iter(self.processes.keys().copied());
        match (self.rng.below(1_000), self.seat) {
            (0..5, Some(host)) => {
                self.count("a host was killed");
                self.end_process(host);
            }
            (5..8, Some(host)) if self.processes[&host].phase == Phase::Attached => {
                self.count("a host closed");
                let process = self.process(host);
                process.is_closing = true;
                process.lease_until = Duration::ZERO;
                self.node.as_mut().unwrap().inputs.push(ReplicaInput::HandOver);
            }
            (8..12, _) if !pids.is_empty() => {
                let pid = self.rng.pick(&pids);
                self.end_process(pid);
            }
            _ => {}
        }
    }

    fn end_process(&mut self, pid: u64) {
        self.processes.remove(&pid);
        if self.seat == Some(pid) {
            self.vacate();
        }
    }

    /// The directory is released, and the connections end. What the host has sent before is still read.
    fn vacate(&mut self) {
        self.seat = None;
        self.disk = self.disk.fork_after_process_kill();
        self.node = None;
        let now = self.now;
        let mut in_doubt = 0;
        for process in self.processes.values_mut() {
            if process.phase == Phase::Attached {
                for response in std::mem::take(&mut process.responses) {
                    process.machine.on_response(now, HOST, response);
                }
                process.machine.flush_batch();
                in_doubt += u64::from(process.machine.has_writes_in_flight());
                process.machine.on_link_down(now, HOST);
            }
            if matches!(process.phase, Phase::Attached | Phase::InBacklog) {
                process.phase = Phase::Searching { at: now + STEP * self.rng.below(8) as u32 };
            }
            process.requests.clear();
        }
        *self.counts.entry("a write was in doubt at a takeover").or_default() += in_doubt;
    }

    fn step(&mut self) {
        self.now += STEP;
        let pids = Vec::from_iter(self.processes.keys().copied());
        for at in self.rng.permutation(pids.len()) {
            self.find_host(pids[at]);
            if self.processes.contains_key(&pids[at]) {
                self.run_client(pids[at]);
            }
        }
        self.run_node();
        let holders = self.processes.values().filter(|process| process.lease_until > self.now).count();
        assert!(holders <= 1, "a lock of a shared map has two holders");
    }

    fn find_host(&mut self, pid: u64) {
        let is_serving = self.node.as_ref().is_some_and(|node| node.is_serving);
        match self.processes[&pid].phase {
            Phase::Searching { at } if at <= self.now => self.search(pid),
            Phase::Recovering { until, opening } if until <= self.now && self.node.is_none() => {
                self.open(pid, opening)
            }
            Phase::Recovering { .. } | Phase::InBacklog if is_serving => self.attach(pid),
            Phase::Searching { .. } | Phase::Recovering { .. } | Phase::InBacklog | Phase::Attached => {}
        }
    }

    fn search(&mut self, pid: u64) {
        let now = self.now;
        let is_alone = !self.processes.values().any(|process| process.holds_lock_file);
        let recovery = self.rng.duration_between(STEP, 200 * STEP);
        let process = self.processes.get_mut(&pid).unwrap();
        process.phase = match self.seat {
            Some(_) => Phase::InBacklog,
            None if process.succession.tries_lock() => {
                self.seat = Some(pid);
                process.holds_lock_file = true;
                Phase::Recovering { until: now + recovery, opening: process.succession.opening(is_alone) }
            }
            None => match process.succession.on_no_host() {
                Vacancy::Pause(pause) => Phase::Searching { at: now + pause },
                overdue => panic!("{overdue:?} long before the timeout"),
            },
        };
    }

    fn open(&mut self, pid: u64, opening: Opening) {
        let now = self.now;
        let has_joined = self.processes[&pid].succession.has_joined();
        if now < FAULTS_LAST && self.rng.chance_per_mille(100) {
            self.count("an open failed");
            let process = self.process(pid);
            process.succession.on_takeover_failed();
            process.phase = Phase::Searching { at: now };
            return if has_joined { self.vacate() } else { self.end_process(pid) };
        }
        self.count(match opening {
            Opening { cleans_up: true, .. } => "an open cleaned up",
            Opening { .. } if has_joined => "a guest took over",
            Opening { .. } => "a new process came between two hosts",
        });
        let options = host_options(Path::new("/map"), OpenOptions::new().shared().memory(1 << 30), opening);
        let opened = open_node(&self.disk, &options, CLUSTER).unwrap();
        self.node = Some(HostNode {
            replica: *opened.replica,
            ticker: Ticker::new(Duration::ZERO),
            effects: Effects::new(opened.wal, self.read_clocks()),
            started_at: now,
            inputs: vec![ReplicaInput::Tick],
            is_serving: false,
        });
    }

    fn attach(&mut self, pid: u64) {
        let now = self.now;
        let is_host = self.seat == Some(pid);
        let cluster = self.node.as_ref().unwrap().replica.membership().admission().cluster_id();
        let process = self.process(pid);
        process.phase = Phase::Attached;
        process.holds_lock_file = true;
        process.succession.on_welcome();
        let info = ServerClusterInfo { era: Some(0), cluster };
        process.machine.on_server_cluster_info(now, HOST, info);
        if is_host {
            process.machine.make_host(now);
        }
    }

    fn run_client(&mut self, pid: u64) {
        let now = self.now;
        let [reads, starts, locks] = [700, 300, 200].map(|chance| self.rng.chance_per_mille(chance));
        let process = self.process(pid);
        if process.is_closing {
            return;
        }
        if reads && let Some(response) = process.responses.pop_front() {
            process.machine.on_response(now, HOST, response);
        }
        if starts && process.call.is_none() && process.succession.has_joined() {
            let key = format!("process/{pid}");
            let (call, transaction) = match locks {
                true => {
                    let lease = LeaseTerms {
                        id: now.as_millis() as u64 * 1_000 + pid,
                        ttl_ms: LEASE_TTL.as_millis() as u32,
                        is_private: true,
                    };
                    let take = Action::Acquire { lease, permits: 1, if_taken: IfTaken::Leave };
                    (
                        Call::Lock { sent_at: now },
                        Transaction::new().perform(take, LockKeys::of(b"lock").prefix, key.into()),
                    )
                }
                false => {
                    (Call::Write, Transaction::new().when(Condition::at(&key, process.version)).put(&key, ""))
                }
            };
            process.call = Some(call);
            process.machine.start_transaction(now, Duration::MAX, transaction);
        }
        process.machine.tick(now);
        for output in process.machine.take_outputs() {
            match output {
                ClientAction::Send(_, request) if process.phase == Phase::Attached => {
                    process.requests.push_back(request)
                }
                // Sent just before the connection ended.
                ClientAction::Send(..) => {}
                ClientAction::Finish(_, outcome) => process.finish_call(now, outcome),
                other => panic!("{other:?} of a shared map's client"),
            }
        }
    }

    fn run_node(&mut self) {
        let clocks = self.read_clocks();
        let Some(node) = &mut self.node else { return };
        node.effects.clocks = clocks;
        let clock = self.now - node.started_at;
        for (&pid, process) in &mut self.processes {
            if self.rng.chance_per_mille(700)
                && let Some(request) = process.requests.pop_front()
            {
                node.inputs.push(ReplicaInput::Client {
                    client: ClientId(pid),
                    owner: SESSION_OWNER,
                    request,
                });
            }
        }
        if self.rng.chance_per_mille(500) {
            node.inputs.extend(node.effects.writer.complete_sync(clock).unwrap());
            node.effects.writer.run_maintenance();
        }
        node.inputs.append(&mut node.effects.finished_reads);
        node.inputs.extend(node.effects.writer.step(clock).unwrap().input);
        node.ticker.deliver_inputs_and_ticks(
            clock,
            node.inputs.drain(..),
            &mut node.replica,
            &mut node.effects,
        );
        while node.replica.advance(clock, &mut node.effects).unwrap() == ReplicaAdvanceOutcome::MoreWork {}
        node.is_serving |= !node.replica.awaits_cleanup();
        let has_stopped = node.replica.is_ready_to_stop();
        if has_stopped {
            node.replica.step(clock, ReplicaInput::Stop, &mut node.effects);
        }
        for (ClientId(pid), response) in node.effects.replies.drain(..) {
            if let Some(process) = self.processes.get_mut(&pid) {
                process.responses.push_back(response);
            }
        }
        if has_stopped {
            self.end_process(self.seat.unwrap());
        } else if self.now < FAULTS_LAST && self.rng.chance_per_mille(3) {
            self.count("a host was killed before its responses left");
            for process in self.processes.values_mut() {
                process.responses.clear();
            }
            self.end_process(self.seat.unwrap());
        }
    }
}

impl Process {
    fn finish_call(&mut self, now: Duration, outcome: CallOutcome) {
        let CallOutcome::Done(ResponseBody::Transacted { result: Ok(result), .. }) = outcome else {
            panic!("a call of a shared map has ended as {outcome:?}");
        };
        match (self.call.take().unwrap(), result) {
            (Call::Write, Transacted::Done { version, .. }) => {
                self.version = version;
                self.last_write_at = now;
            }
            (Call::Write, unmet) => panic!("a write to a shared map was lost or applied twice: {unmet:?}"),
            // Log time counts whole milliseconds.
            (Call::Lock { sent_at }, Transacted::Done { number, .. })
                if Acquired::from(number) == Acquired::Holds =>
            {
                self.lease_until = sent_at + LEASE_TTL - 2 * STEP
            }
            (Call::Lock { .. }, _) => {}
        }
    }
}
