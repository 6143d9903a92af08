//! A randomized simulation of clients' state machines against the real map. The leader of three servers changes, links break,
//! messages are late or lost, and entries are executed long after their call has ended as unknown. With some seeds the cluster is
//! bootstrapped again or restored from a copy while the clients keep running. An acknowledged write must be applied once, and a
//! definitely failed write never. A stale read at a lagging server must see its client's earlier writes and reads.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use raftmap_storage::types::{NodeId, Position};

use crate::clerk::Reads;
use crate::clerk::machine::{
    CallId, CallOutcome, ClientAction, ClientMachine, ServerAddress, ServerClusterInfo, ServerId,
    UnsentRequestReason,
};
use crate::kv::{
    self, ApplyOutcome, Command, Limits, LogTime, Proposal, SessionId, SessionOwner, SnapshotDecoder,
    StateMachine, Transacted, Transaction,
};
use crate::wire::client::{
    Query, Refusal, ReportedClusterId, Request, RequestBody, Response, ResponseBody, response_for_outcome,
};

const SEEDS: std::ops::RangeInclusive<u64> = 1..=200;
/// New calls start for this many milliseconds. Then the remaining calls drain.
const BUSY_MS: u64 = 20_000;
const OWNER: SessionOwner = SessionOwner([1; 16]);

/// A linear congruential generator; its low bits are poor and are not used.
struct Lcg(u64);

impl Lcg {
    fn below(&mut self, bound: u64) -> u64 {
        self.0 = self.0.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        (self.0 >> 33) % bound
    }

    fn with_percent_chance(&mut self, chance: u64) -> bool {
        self.below(100) < chance
    }

    /// Milliseconds that a message takes: mostly few.
    fn message_delay_ms(&mut self) -> u64 {
        if self.with_percent_chance(5) { self.below(1_500) } else { self.below(30) }
    }
}

#[derive(Clone, Copy, Default)]
struct Link {
    /// The connection's generation: messages of an older connection are lost.
    generation: u64,
    up: bool,
}

/// A clerk's connection to a server.
#[derive(Clone, Copy)]
struct LinkId {
    clerk: usize,
    server: usize,
    generation: u64,
}

enum Event {
    Connected { clerk: usize, server: usize, succeeds: bool },
    Request(LinkId, Request),
    Execute { at: LinkId, request: Request, answered: bool },
    Response(LinkId, Response),
}

struct Client {
    machine: ClientMachine,
    links: [Link; 3],
    /// The tokens that this client has written or read.
    known: BTreeSet<u64>,
    /// A stale read has waited its full time for those tokens, and no write was acknowledged since: later reads need not wait.
    has_waited: bool,
}

/// A stale read under way.
struct StaleRead {
    begun: u64,
    /// Milliseconds after which the stale read may return without its client's known tokens.
    timeout: u64,
    known: BTreeSet<u64>,
}

/// The outcome of each token that a call was to append.
#[derive(Default)]
struct WriteOutcomes {
    open: BTreeMap<(usize, CallId), u64>,
    parked: Vec<((usize, CallId), u64)>,
    done: Vec<u64>,
    not_done: Vec<u64>,
    /// Writes without a reported outcome: each may be applied once or not at all.
    unreported: usize,
    /// Cancellations that were executed.
    cancelled: usize,
    /// The token of each number that was executed, and in which log that was.
    executed: BTreeMap<(SessionId, u64), (u64, usize)>,
    /// Tokens that were executed, lost when an earlier copy was put back, and then cancelled: from this log on they are not there.
    rolled_back: BTreeMap<u64, usize>,
}

struct World {
    seed: u64,
    random: Lcg,
    now: u64,
    clerks: Vec<Client>,
    map: StateMachine,
    /// Each server's applied state, which may lag while it is a follower.
    applied: [StateMachine; 3],
    reads: BTreeMap<(usize, CallId), StaleRead>,
    /// The numbers of stale reads that saw all known tokens, and of those that did not.
    found: (usize, usize),
    /// The appended tokens of each earlier cluster at its end.
    ended: Vec<Bytes>,
    /// A copy of the map from which the cluster may be restored.
    copy: Option<StateMachine>,
    /// The members run 0.1.0.
    old_servers: bool,
    ttl_ms: u64,
    leader: Option<usize>,
    /// For the time being, the leader refuses all but cancellations and retries of executed writes with this.
    no_room: Option<Refusal>,
    /// By time, then by the order in which they were made.
    events: BTreeMap<(u64, u64), Event>,
    next_event: u64,
    tokens: u64,
    outcomes: WriteOutcomes,
}

fn address(server: usize) -> std::net::SocketAddr {
    ([127, 0, 0, 1], server as u16 + 1).into()
}

fn ms(millis: u64) -> Duration {
    Duration::from_millis(millis)
}

impl Client {
    fn new(seed: u64) -> Self {
        let servers = (0..3).map(|server| ServerAddress::Remote(address(server).into())).collect();
        let mut random = Lcg(seed);
        let machine = ClientMachine::with_random_first_sequence_numbers(servers, 4, move || {
            random.below(1 << 31) << 31
        });
        Self { machine, links: [Link::default(); 3], known: BTreeSet::new(), has_waited: false }
    }
}

impl World {
    fn new(seed: u64) -> Self {
        // In every third world sessions expire all the time.
        let ttl_ms = if seed.is_multiple_of(3) { 600 } else { 3_600_000 };
        let limits = Limits { window: 4, session_ttl_ms: ttl_ms, sessions: 20, ..Limits::default() };
        let clerks = if seed.is_multiple_of(2) { 1 } else { 3 };
        let map = StateMachine::new(limits);
        Self {
            seed,
            random: Lcg(seed.wrapping_mul(0x9E37_79B9_7F4A_7C15)),
            now: 0,
            clerks: (0..clerks).map(|clerk| Client::new(seed * 10 + clerk)).collect(),
            applied: [map.clone(), map.clone(), map.clone()],
            map,
            reads: BTreeMap::new(),
            found: (0, 0),
            ended: Vec::new(),
            copy: None,
            old_servers: seed % 8 == 7,
            ttl_ms,
            leader: Some(0),
            no_room: None,
            events: BTreeMap::new(),
            next_event: 0,
            tokens: 0,
            outcomes: WriteOutcomes::default(),
        }
    }

    fn run(mut self) -> (WriteOutcomes, (usize, usize)) {
        loop {
            self.handle_all_outputs();
            let draining = self.now > BUSY_MS;
            if draining && self.events.is_empty() && self.outcomes.open.is_empty() && self.reads.is_empty() {
                break;
            }
            assert!(
                self.now < BUSY_MS + 60_000,
                "{} these calls hang: {:?}",
                self.replay_hint(),
                self.outcomes.open
            );
            self.advance_time();
            let due = |clerk: &&mut Client| clerk.machine.next_tick_at().is_some_and(|at| at <= ms(self.now));
            if let Some(clerk) = self.clerks.iter_mut().find(due) {
                clerk.machine.tick(ms(self.now));
            } else if let Some(event) = self.take_due_event() {
                self.handle_event(event);
            } else if draining {
                self.forget_parked();
            } else {
                self.random_action();
            }
        }
        self.check_outcomes();
        (self.outcomes, self.found)
    }

    fn replay_hint(&self) -> String {
        format!("replay with RAFTMAP_SEED={} cargo test --lib clerk::tests::world:", self.seed)
    }

    fn advance_time(&mut self) {
        let event = self.events.keys().next().map(|(at, _)| *at);
        let wake = self.clerks.iter().filter_map(|clerk| clerk.machine.next_tick_at()).min();
        let wake = wake.map(|at| at.as_millis() as u64 + 1);
        let step = self.now + 1 + self.random.below(20);
        let next = [event, wake].into_iter().flatten().fold(step, u64::min);
        self.now = self.now.max(next);
    }

    fn take_due_event(&mut self) -> Option<Event> {
        let first = self.events.first_entry().filter(|first| first.key().0 <= self.now)?;
        Some(first.remove())
    }

    fn schedule(&mut self, delay: u64, event: Event) {
        self.next_event += 1;
        self.events.insert((self.now + delay, self.next_event), event);
    }

    // ---- The clients' outputs ----

    fn handle_all_outputs(&mut self) {
        for clerk in 0..self.clerks.len() {
            for output in self.clerks[clerk].machine.take_outputs() {
                self.handle_output(clerk, output);
            }
        }
    }

    fn handle_output(&mut self, clerk: usize, output: ClientAction) {
        match output {
            ClientAction::Connect(ServerId(server)) => {
                let (delay, succeeds) = (1 + self.random.below(150), self.random.with_percent_chance(80));
                self.schedule(delay, Event::Connected { clerk, server, succeeds });
            }
            ClientAction::Send(_, request) if self.random.with_percent_chance(2) => {
                self.clerks[clerk].machine.on_request_unsent(
                    ms(self.now),
                    request.id,
                    UnsentRequestReason::NoRoom,
                );
            }
            ClientAction::Send(ServerId(server), request) => {
                let Link { generation, up } = self.clerks[clerk].links[server];
                if up && !self.random.with_percent_chance(3) {
                    let delay = self.random.message_delay_ms();
                    self.schedule(delay, Event::Request(LinkId { clerk, server, generation }, request));
                }
            }
            ClientAction::Disconnect(_) => panic!("{} no server reports a cluster id", self.replay_hint()),
            ClientAction::Finish(call, ending) => self.on_call_ended((clerk, call), ending),
        }
    }

    fn on_call_ended(&mut self, call: (usize, CallId), ending: CallOutcome) {
        if let Some(read) = self.reads.remove(&call) {
            return self.check_stale_read(call.0, read, ending);
        }
        let token = self.outcomes.open.remove(&call);
        let token =
            token.unwrap_or_else(|| panic!("{} {call:?} ended twice: {ending:?}", self.replay_hint()));
        match ending {
            CallOutcome::Done(
                ResponseBody::Written { .. }
                | ResponseBody::Transacted { result: Ok(Transacted::Done { .. }), .. },
            ) => {
                self.clerks[call.0].known.insert(token);
                self.clerks[call.0].has_waited = false;
                self.outcomes.done.push(token);
            }
            CallOutcome::Done(other) => panic!("{} {call:?} was answered {other:?}", self.replay_hint()),
            CallOutcome::NotDone(_)
            | CallOutcome::NoAnswer
            | CallOutcome::Unreached(_)
            | CallOutcome::LeaderUnreached { .. }
            | CallOutcome::ClusterChanged
            | CallOutcome::ReadOnly
            | CallOutcome::Full(_) => {
                self.outcomes.not_done.push(token);
            }
            CallOutcome::Unknown => self.outcomes.parked.push((call, token)),
            CallOutcome::Expired => self.outcomes.unreported += 1,
        }
    }

    fn check_stale_read(&mut self, clerk: usize, read: StaleRead, ending: CallOutcome) {
        let CallOutcome::Done(ResponseBody::Got { found, .. }) = ending else { return };
        let there: BTreeSet<u64> =
            parse_tokens(&found.map(|found| found.value).unwrap_or_default()).collect();
        let (took, replay) = (self.now - read.begun, self.replay_hint());
        let Client { known, has_waited, .. } = &mut self.clerks[clerk];
        *has_waited |= took >= read.timeout;
        if read.known.is_subset(&there) {
            self.found.0 += 1;
            known.extend(there);
        } else {
            // A client's seen index belongs to one log, so a read may miss tokens after the cluster was replaced.
            assert!(
                *has_waited || !self.ended.is_empty(),
                "{replay} a read misses its client's known tokens after {took} ms"
            );
            self.found.1 += 1;
        }
    }

    // ---- Events ----

    fn handle_event(&mut self, event: Event) {
        match event {
            Event::Connected { clerk, server, succeeds: true } => {
                let Client { machine, links, .. } = &mut self.clerks[clerk];
                links[server].generation += 1;
                links[server].up = true;
                let cluster =
                    if self.old_servers { ReportedClusterId::NotReported } else { ReportedClusterId::NoId };
                machine.on_server_cluster_info(
                    ms(self.now),
                    ServerId(server),
                    ServerClusterInfo { era: None, cluster, is_since_0_4: true },
                );
            }
            Event::Connected { clerk, server, succeeds: false } => {
                self.clerks[clerk].machine.on_connect_failed(
                    ms(self.now),
                    ServerId(server),
                    "no answer".into(),
                );
            }
            Event::Request(at, request) => self.on_request_arrival(at, request),
            Event::Execute { at, request, answered } => {
                let id = request.id;
                let body = self.execute(request);
                if answered {
                    self.reply(at, Response { id, body });
                }
            }
            Event::Response(LinkId { clerk, server, generation }, response) => {
                let Client { machine, links, .. } = &mut self.clerks[clerk];
                if links[server].up && links[server].generation == generation {
                    machine.on_response(ms(self.now), ServerId(server), response);
                }
            }
        }
    }

    fn cut_link(&mut self, clerk: usize, server: usize) {
        let Client { machine, links, .. } = &mut self.clerks[clerk];
        if links[server].up {
            links[server].generation += 1;
            links[server].up = false;
            machine.on_link_down(ms(self.now), ServerId(server));
        }
    }

    fn on_request_arrival(&mut self, at: LinkId, request: Request) {
        let id = request.id;
        if let RequestBody::Stale(Query::Get { key }) = &request.body {
            if self.leader == Some(at.server) || self.random.with_percent_chance(30) {
                self.applied[at.server] = self.map.clone();
            }
            let map = &self.applied[at.server];
            let answer = ResponseBody::Got { index: map.applied_index(), found: map.get(key).unwrap() };
            return self.reply(at, Response { id, body: Ok(answer) });
        }
        let refusal = if self.leader != Some(at.server) {
            let known = self.leader.filter(|_| self.random.with_percent_chance(70));
            Refusal::NotLeader { leader: known.map(|at| (NodeId(at as u64 + 1), address(at))) }
        } else if let Some(refusal) = self.no_room.clone().filter(|_| self.is_subject_to_quota(&request.body))
        {
            refusal
        } else if self.random.with_percent_chance(3) {
            Refusal::Busy
        } else if self.random.with_percent_chance(2) {
            if self.random.with_percent_chance(50) {
                Refusal::NoSpace
            } else {
                Refusal::QuotaExceeded { used: 1, quota: 1 }
            }
        } else if self.random.with_percent_chance(8) {
            if self.random.with_percent_chance(50) {
                let delay = self.random.below(2_500);
                self.schedule(delay, Event::Execute { at, request, answered: false });
            }
            Refusal::Lost
        } else {
            let delay = if self.random.with_percent_chance(10) {
                self.random.below(900)
            } else {
                self.random.below(20)
            };
            return self.schedule(delay, Event::Execute { at, request, answered: true });
        };
        self.reply(at, Response { id, body: Err(refusal) });
    }

    fn is_subject_to_quota(&self, ask: &RequestBody) -> bool {
        let request = match ask.clone() {
            RequestBody::Write(write) => kv::StateMachineRequest::Write { owner: OWNER, write },
            RequestBody::Transact(transact) if !transact.transaction.cancels_in_doubt_write() => {
                kv::StateMachineRequest::Transact { owner: OWNER, transact }
            }
            _ => return false,
        };
        self.map.cached_outcome(&request).is_none()
    }

    fn reply(&mut self, at: LinkId, response: Response) {
        if !self.random.with_percent_chance(4) {
            let delay = self.random.message_delay_ms();
            self.schedule(delay, Event::Response(at, response));
        }
    }

    fn execute(&mut self, request: Request) -> Result<ResponseBody, Refusal> {
        let owner = OWNER;
        let request = match request.body {
            RequestBody::Open => kv::StateMachineRequest::Open { owner },
            RequestBody::Close { session } => kv::StateMachineRequest::Close { owner, session },
            RequestBody::Write(write) => kv::StateMachineRequest::Write { owner, write },
            RequestBody::Transact(transact) => kv::StateMachineRequest::Transact { owner, transact },
            other @ (RequestBody::Read(_)
            | RequestBody::Stale(_)
            | RequestBody::Status
            | RequestBody::Digest
            | RequestBody::Metrics
            | RequestBody::NodeInfo
            | RequestBody::ClusterInfo
            | RequestBody::Quota
            | RequestBody::Addresses
            | RequestBody::ReadAtLeader { .. }
            | RequestBody::Turn(_)
            | RequestBody::WriteBatch(_)
            | RequestBody::Init(_)
            | RequestBody::Image { .. }
            | RequestBody::Part { .. }
            | RequestBody::Members
            | RequestBody::ReadAt { .. }
            | RequestBody::AdminRequest(_)) => {
                panic!("{other:?}")
            }
        };
        if self.old_servers || self.seed.is_multiple_of(5) {
            // Old servers keep no fingerprints, and neither does a snapshot.
            self.map = through_snapshot(&self.map);
        }
        let at = Position::new(self.map.applied().index.0 + 1, 1);
        let outcome =
            self.map.apply(at, Proposal { at: LogTime(self.now), request: request.clone() }).unwrap();
        self.record_execution(&request, outcome);
        match outcome {
            ApplyOutcome::Refused { reason }
                if self.old_servers && reason != kv::SessionError::SessionExpired =>
            {
                Err(Refusal::BadRequest { what: reason.to_string() })
            }
            outcome => response_for_outcome(outcome),
        }
    }

    fn record_execution(&mut self, request: &kv::StateMachineRequest, outcome: ApplyOutcome) {
        let Some((_, id)) = request.owner_and_request_id() else { return };
        let (number, log) = ((id.session, id.sequence), self.ended.len());
        match outcome {
            ApplyOutcome::Executed { .. }
            | ApplyOutcome::Transacted { result: Ok(Transacted::Done { .. }), .. } => {
                let is_new = self
                    .map
                    .get(b"log")
                    .unwrap()
                    .is_some_and(|found| found.version == self.map.applied_index().0);
                let token = is_new
                    .then(|| parse_tokens(&self.appended_tokens_value()).last().expect("it was appended"));
                self.outcomes.executed.extend(token.map(|token| (number, (token, log))));
            }
            ApplyOutcome::Transacted { .. } => {
                self.outcomes.cancelled += 1;
                let earlier = self.outcomes.executed.get(&number).filter(|(_, its_log)| *its_log < log);
                self.outcomes.rolled_back.extend(earlier.map(|(token, its_log)| (*token, its_log + 1)));
            }
            _ => {}
        }
    }

    /// Replaces the cluster, at the same addresses, by an empty one or by one restored from an earlier copy.
    fn replace_cluster(&mut self) {
        self.ended.push(self.appended_tokens_value());
        let empty = StateMachine::new(*self.map.limits());
        self.map = self.copy.take().filter(|_| self.random.with_percent_chance(50)).unwrap_or(empty);
        self.applied.fill(self.map.clone());
        self.clerks.iter_mut().for_each(|clerk| clerk.known.clear());
        self.reads.values_mut().for_each(|read| read.known.clear());
        self.events.retain(|_, event| matches!(event, Event::Connected { .. } | Event::Response(..)));
        for clerk in 0..self.clerks.len() {
            (0..3).for_each(|server| self.cut_link(clerk, server));
        }
    }

    fn appended_tokens_value(&self) -> Bytes {
        self.map.get(b"log").unwrap().map(|found| found.value).unwrap_or_default()
    }

    // ---- Random calls and faults ----

    fn random_action(&mut self) {
        match self.random.below(100) {
            0..12 => self.start_append(),
            12..16 => self.start_stale_read(),
            35..37 => {
                self.leader =
                    Some(self.random.below(3) as usize).filter(|_| !self.random.with_percent_chance(30));
            }
            37..39 => {
                let (clerk, server) = (self.random_clerk(), self.random.below(3) as usize);
                self.cut_link(clerk, server);
            }
            39..46 => self.resume_or_forget_parked(),
            46 if self.ttl_ms < 5_000 || self.random.with_percent_chance(10) => {
                self.now += self.random.below(self.ttl_ms.min(4_000));
            }
            47 if self.random.with_percent_chance(30) => self.drop_oldest_call(),
            48 if self.clerks.len() > 1 && self.random.with_percent_chance(30) => self.replace_cluster(),
            49 if self.random.with_percent_chance(30) => self.copy = Some(through_snapshot(&self.map)),
            50 => {
                let refusals = [
                    Refusal::NoSpace,
                    Refusal::QuotaExceeded { used: 1, quota: 1 },
                    Refusal::TooLarge { what: String::new() },
                    Refusal::PermissionDenied { key: Bytes::new(), is_range: false, is_write: true },
                    Refusal::NotAllowed,
                ];
                self.no_room = refusals.get(self.random.below(20) as usize).cloned();
            }
            _ => {}
        }
    }

    fn random_clerk(&mut self) -> usize {
        self.random.below(self.clerks.len() as u64) as usize
    }

    fn start_append(&mut self) {
        self.tokens += 1;
        let deadline = self.now + 20 + self.random.below(2_500);
        let value = Bytes::from(format!("{};", self.tokens));
        let (clerk, as_transaction) =
            (self.random_clerk(), !self.old_servers && self.random.with_percent_chance(30));
        let (now, deadline, machine) = (ms(self.now), ms(deadline), &mut self.clerks[clerk].machine);
        let call = if as_transaction {
            machine.start_transaction(now, deadline, Transaction::new().append("log", value))
        } else {
            machine.start_write(now, deadline, Command::Append { key: Bytes::from_static(b"log"), value })
        };
        self.outcomes.open.insert((clerk, call), self.tokens);
    }

    fn start_stale_read(&mut self) {
        let (begun, clerk) = (self.now, self.random_clerk());
        let time = 20 + self.random.below(4_000);
        let query = Query::Get { key: Bytes::from_static(b"log") };
        let Client { machine, known, .. } = &mut self.clerks[clerk];
        let call = machine.start_read(ms(begun), ms(begun + time), query, Reads::Any);
        let reading = StaleRead { begun, timeout: 1_000.min(time / 2), known: known.clone() };
        self.reads.insert((clerk, call), reading);
    }

    fn resume_or_forget_parked(&mut self) {
        if self.outcomes.parked.is_empty() {
            return;
        }
        let at = self.random.below(self.outcomes.parked.len() as u64) as usize;
        let (call, token) = self.outcomes.parked.swap_remove(at);
        if self.random.with_percent_chance(70) {
            let deadline = self.now + 10 + self.random.below(2_000);
            self.outcomes.open.insert(call, token);
            self.clerks[call.0].machine.resume_unknown_call(ms(self.now), call.1, ms(deadline));
        } else {
            self.forget(call);
        }
    }

    fn drop_oldest_call(&mut self) {
        if let Some((call, _)) = self.outcomes.open.pop_first() {
            self.forget(call);
        }
    }

    fn forget_parked(&mut self) {
        for (call, _) in std::mem::take(&mut self.outcomes.parked) {
            self.forget(call);
        }
    }

    fn forget(&mut self, (clerk, call): (usize, CallId)) {
        self.outcomes.unreported += 1;
        self.clerks[clerk].machine.forget_call(ms(self.now), call);
    }

    // ---- Invariants ----

    fn check_outcomes(&self) {
        let replay = self.replay_hint();
        // The last log that has each token.
        let mut there = BTreeMap::new();
        for (number, log) in self.ended.iter().chain([&self.appended_tokens_value()]).enumerate() {
            let mut once = BTreeSet::new();
            for token in parse_tokens(log) {
                assert!(once.insert(token), "{replay} {token} was executed twice");
                there.insert(token, number);
            }
        }
        for token in &self.outcomes.done {
            assert!(there.contains_key(token), "{replay} {token} was acknowledged and was not applied");
        }
        for token in &self.outcomes.not_done {
            let from = self.outcomes.rolled_back.get(token).unwrap_or(&0);
            assert!(
                there.get(token).is_none_or(|last| last < from),
                "{replay} {token} failed definitely and was applied"
            );
        }
        assert!(self.clerks.iter().all(|clerk| clerk.machine.calls_in_flight() == 0), "{replay}");
    }
}

fn parse_tokens(log: &[u8]) -> impl Iterator<Item = u64> {
    let parts = log.split(|byte| *byte == b';').filter(|part| !part.is_empty());
    parts.map(|part| String::from_utf8_lossy(part).parse().expect("a number"))
}

/// The map as a snapshot keeps it.
fn through_snapshot(map: &StateMachine) -> StateMachine {
    let mut restore = SnapshotDecoder::new();
    map.snapshot_image()
        .chunks()
        .map(Result::unwrap)
        .for_each(|chunk| restore.feed(&chunk).expect("the snapshot was just written"));
    restore.finish().expect("the snapshot is complete")
}

#[test]
fn under_random_faults_every_reported_call_outcome_matches_the_map() {
    let one = std::env::var("RAFTMAP_SEED").ok().and_then(|seed| seed.parse().ok());
    let seeds = one.map_or(SEEDS, |seed| seed..=seed);
    let (mut done, mut not_done, mut unreported) = (0, 0, 0);
    let (mut found, mut missed, mut cancelled) = (0, 0, 0);
    for seed in seeds {
        let (outcomes, reads) = World::new(seed).run();
        found += reads.0;
        missed += reads.1;
        done += outcomes.done.len();
        not_done += outcomes.not_done.len();
        unreported += outcomes.unreported;
        cancelled += outcomes.cancelled;
    }
    // A run with few successes, or few writes in doubt, would prove little.
    let is_significant = done > 7_000 && not_done > 7_000 && unreported > 1_500;
    assert!(is_significant || one.is_some(), "{done} done, {not_done} not done, {unreported} unreported");
    assert!(cancelled > 200 || one.is_some(), "{cancelled} cancellations were executed");
    let is_significant = found > 5_000 && missed > 100;
    assert!(is_significant || one.is_some(), "{found} stale reads saw all known tokens, {missed} did not");
}
