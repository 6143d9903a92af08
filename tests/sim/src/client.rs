//! Simulated clients: the real client state machine, with random calls and simulated connections.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use raftmap::clerk::machine::{
    CallId, CallOutcome, ClientAction, ClientMachine, Reads, ServerAddress, ServerClusterInfo, ServerId,
};
use raftmap::cluster::ClusterUuid;
use raftmap::kv::{Command, Reply, SessionOwner};
use raftmap::wire::client::{
    Query, Request, RequestBody, Response, ResponseBody, ServerHistory, ServerTiming, decode_request,
    encode_request,
};
use raftmap::wire::pack;

use crate::client_connections::SimConnection;
use crate::features::Feature;
use crate::history::{RecordedCall, RecordedCallKind, RecordedOutcome};
use crate::net::LinkEnd;
use crate::recipes::RecipeState;
use crate::rng::SimRng;
use crate::setup::{PlantedBug, Setup, node_address, node_index_of};
use crate::world::{Event, World};

/// The time after which a client gives up connecting to an unreachable server.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_millis(500);
/// The time after which a client notices that a connection is dead.
pub const IDLE_TIMEOUT: Duration = Duration::from_millis(1_500);
/// The maximum of calls in flight for a client that calls on a timer.
const OPEN_LOOP_CALLS_MAX: usize = 8;
/// The number of calls after which appends move on to a new set of keys, so that values stay small.
const APPENDS_PER_KEY: u64 = 150;

/// One simulated client.
pub struct Client {
    pub machine: ClientMachine,
    pub rng: SimRng,
    pub recipes: RecipeState,
    /// The connection to each server.
    connections: BTreeMap<ServerId, u64>,
    /// The cluster information that each server last reported.
    server_infos: BTreeMap<ServerId, ServerClusterInfo>,
    /// The pack of requests that is being filled, by connection.
    open_packs: BTreeMap<u64, Vec<u8>>,
    /// Calls in flight, each with its index in the history.
    calls: BTreeMap<CallId, usize>,
    /// What this process has been answered.
    answers: SeenAnswers,
    /// Whether a call has told this process to connect anew.
    must_connect_anew: bool,
    tokens_issued: u64,
    wake_at: Option<Duration>,
    /// The number of restarts so far.
    pub process_number: u64,
    pub stopped: bool,
}

/// The answers that a client has had from one cluster, each as its index in the history.
#[derive(Default)]
struct SeenAnswers {
    cluster: Option<ClusterUuid>,
    /// The answer with the highest log index, and that index.
    highest: Option<(usize, u64)>,
    /// The latest append to each key that gets only appends.
    appends: BTreeMap<String, usize>,
}

fn new_client_machine(setup: &Setup, rng: &mut SimRng) -> ClientMachine {
    let servers = rng
        .permutation(setup.nodes)
        .into_iter()
        .map(|at| ServerAddress::Remote(node_address(at).into()))
        .collect();
    let mut machine = ClientMachine::new(servers, setup.load.window);
    if setup.load.refreshes_members {
        machine.enable_periodic_member_refresh();
    }
    machine
}

impl Client {
    pub fn new(setup: &Setup, mut rng: SimRng) -> Self {
        Self {
            machine: new_client_machine(setup, &mut rng),
            rng,
            connections: BTreeMap::new(),
            server_infos: BTreeMap::new(),
            open_packs: BTreeMap::new(),
            calls: BTreeMap::new(),
            answers: SeenAnswers::default(),
            must_connect_anew: false,
            tokens_issued: 0,
            recipes: RecipeState::default(),
            wake_at: None,
            process_number: 0,
            stopped: false,
        }
    }

    pub fn is_stopped_and_idle(&self) -> bool {
        self.stopped && self.calls.is_empty() && self.recipes.is_idle()
    }
}

impl World {
    /// Starts a random read or write.
    pub fn issue_random_call(&mut self, client_index: usize) {
        if self.clients[client_index].stopped {
            return;
        }
        if self.setup.load.is_open_loop {
            self.schedule_next_call(client_index);
            if self.clients[client_index].calls.len() >= OPEN_LOOP_CALLS_MAX {
                return;
            }
            if !self.clients[client_index].calls.is_empty() {
                self.trace.sometimes("an open-loop client called with calls still in flight");
            }
        }
        let (now, load) = (self.now, self.setup.load.clone());
        let round = self.history.len() as u64 / APPENDS_PER_KEY;
        let stamp = self.read_stamp_for(client_index);
        let client = &mut self.clients[client_index];
        client.tokens_issued += 1;
        let token = format!("{client_index}.{};", client.tokens_issued);
        let is_log = client.rng.below(3) > 0;
        let key = client.rng.below(load.keys);
        let key = if is_log { format!("log-{round}-{key}") } else { format!("reg-{key}") };
        let name = Bytes::from(key.clone());
        let deadline = now + load.deadline;
        let (what, call) = if client.rng.chance_per_mille(load.reads_per_mille) {
            let call = if Feature::PackedGets.is_in(self.setup.seed) {
                client.machine.start_get(now, deadline, name, stamp)
            } else {
                client.machine.start_stamped_read(
                    now,
                    deadline,
                    Query::Get { key: name },
                    Reads::Newest,
                    stamp,
                )
            };
            (RecordedCallKind::Read, call)
        } else {
            let version = self.latest_answers.versions.get(&key).copied().unwrap_or(0);
            let (what, command) = draw_write(client, is_log, name, token, version, load.filler_bytes_max);
            (what, client.machine.start_write(now, deadline, command))
        };
        self.record_call_start(client_index, call, key, what);
    }

    /// Starts a call for a script, and returns its index in the history.
    pub fn issue_scripted_call(&mut self, client_index: usize, key: &str, kind: RecordedCallKind) -> usize {
        let (now, deadline) = (self.now, self.now + self.setup.load.deadline);
        let name = Bytes::copy_from_slice(key.as_bytes());
        let machine = &mut self.clients[client_index].machine;
        let call = match command_for(name.clone(), &kind) {
            Some(command) => machine.start_write(now, deadline, command),
            None => machine.start_read(now, deadline, Query::Get { key: name }, Reads::Newest),
        };
        self.record_call_start(client_index, call, key.to_owned(), kind);
        self.history.len() - 1
    }

    fn record_call_start(&mut self, client_index: usize, call: CallId, key: String, kind: RecordedCallKind) {
        let is_read = u64::from(kind == RecordedCallKind::Read);
        self.trace.record_event(self.now, client_index, "call", call.0, is_read);
        self.clients[client_index].calls.insert(call, self.history.len());
        let (client, invoked) = (client_index as u32, self.now);
        self.history.push(RecordedCall {
            client,
            key,
            kind,
            invoked,
            returned: None,
            outcome: RecordedOutcome::Unknown,
        });
        self.run_client_outputs(client_index);
    }

    pub fn client_tick(&mut self, client_index: usize) {
        if self.clients[client_index].wake_at.is_none_or(|wake| wake > self.now) {
            return;
        }
        self.clients[client_index].wake_at = None;
        self.clients[client_index].machine.tick(self.now);
        self.run_client_outputs(client_index);
    }

    /// Carries out the actions that the client's state machine has emitted, and schedules its next tick.
    pub fn run_client_outputs(&mut self, client_index: usize) {
        loop {
            let outputs = self.clients[client_index].machine.take_outputs();
            if outputs.is_empty() {
                break;
            }
            for output in outputs {
                match output {
                    ClientAction::Connect(server) => self.start_client_connect(client_index, server),
                    ClientAction::Disconnect(server) => self.close_client_connection(client_index, server),
                    ClientAction::Send(server, request) => self.send_request(client_index, server, &request),
                    ClientAction::Finish(call, ending) => self.on_call_finished(client_index, call, ending),
                }
            }
        }
        if self.clients[client_index].must_connect_anew {
            self.trace.sometimes("a client refused its servers, and connected anew");
            self.restart_client_at(client_index);
        }
        self.check_lent_map_staleness(client_index);
        let client = &mut self.clients[client_index];
        let flush =
            self.setup.pack_delay.filter(|_| client.machine.open_batch_len() > 0).map(|wait| self.now + wait);
        if let Some(wake) = client.machine.next_tick_at().into_iter().chain(flush).min()
            && client.wake_at.is_none_or(|earlier| wake < earlier || earlier < self.now)
        {
            let wake = wake.max(self.now + Duration::from_micros(1));
            client.wake_at = Some(wake);
            self.schedule_at(wake, Event::ClientTick(client_index));
        }
    }

    fn start_client_connect(&mut self, client: usize, server: ServerId) {
        let address = self.clients[client].machine.address(server).and_then(|address| address.socket());
        let Some(address) = address else { return };
        let node = node_index_of(address);
        let there = self.links.draw_stream_delay(LinkEnd::Client(client), LinkEnd::Node(node));
        let back = self.links.draw_stream_delay(LinkEnd::Node(node), LinkEnd::Client(client));
        let up = there.zip(back).map(|(there, back)| there + back).filter(|time| *time < HANDSHAKE_TIMEOUT);
        let process_number = self.clients[client].process_number;
        let connected = Event::Connected { client, process_number, server, node, ok: up.is_some() };
        self.schedule_after(up.unwrap_or(HANDSHAKE_TIMEOUT), connected);
    }

    pub fn on_client_connect_result(
        &mut self,
        client: usize,
        process: u64,
        server: ServerId,
        node: usize,
        ok: bool,
    ) {
        if self.clients[client].process_number != process {
            return;
        }
        let running = self.nodes[node].process.as_ref().is_some_and(|process| process.paused.is_none());
        if !ok || !running {
            self.clients[client].machine.on_connect_failed(self.now, server, "nobody answers".into());
            return self.run_client_outputs(client);
        }
        let process = self.nodes[node].process_number;
        let connection =
            self.connections.add(SimConnection { client, server, node, process_number: process });
        self.clients[client].connections.insert(server, connection);
        let info = self.server_info(node);
        self.clients[client].server_infos.insert(server, info);
        // Clients with an odd index do not batch writes.
        self.clients[client]
            .machine
            .set_batching(self.setup.pack_delay.is_some() && client.is_multiple_of(2));
        let timing = ServerTiming::new(self.setup.timing.heartbeat, self.setup.timing.election_min);
        self.clients[client].machine.on_welcome(server, self.nodes[node].id(), Some(timing));
        let history = self.server_history(node);
        self.clients[client].machine.on_server_history(server, history);
        self.clients[client].machine.on_server_cluster_info(self.now, server, info);
        self.run_client_outputs(client);
    }

    /// The cluster information that a node reports to clients.
    pub fn server_info(&self, node: usize) -> ServerClusterInfo {
        let admission = self.admission(node);
        let era = admission.and_then(|admission| admission.restore_epoch());
        let cluster = admission.and_then(|admission| admission.cluster_id());
        ServerClusterInfo { era, cluster }
    }

    /// The history that a node reports to clients.
    pub fn server_history(&self, node: usize) -> ServerHistory {
        let process = self.nodes[node].process.as_ref();
        ServerHistory {
            restored_from: self.admission(node).and_then(|admission| admission.restored_from_cluster_id()),
            leaderships: process
                .map(|process| process.replica.reported_leaderships().clone())
                .unwrap_or_default(),
        }
    }

    /// Closes the connection to a server that the client refuses because it belongs to another cluster.
    fn close_client_connection(&mut self, client: usize, server: ServerId) {
        if let Some(connection) = self.clients[client].connections.remove(&server) {
            self.connections.open.remove(&connection);
            self.checker.reads.forget_connection(connection);
        }
    }

    fn send_request(&mut self, client: usize, server: ServerId, request: &Request) {
        let Some(number) = self.clients[client].connections.get(&server).copied() else { return };
        if !self.connections.open.contains_key(&number) {
            return;
        }
        if matches!(&request.body, RequestBody::WriteBatch(batch) if batch.transaction_count() > 0) {
            self.trace.sometimes("a write batch held a transaction");
        }
        let (wait, mut message) = (self.setup.pack_delay.filter(|_| client.is_multiple_of(2)), Vec::new());
        let Some(wait) = wait.filter(|_| pack::try_encode_packed(request, &mut message)) else {
            self.send_pack(client, number);
            return self.send_frame(client, number, encode_request(request).expect("within its limit"));
        };
        if self.clients[client]
            .open_packs
            .get(&number)
            .is_some_and(|open| open.len() + message.len() > pack::PACKED_FRAME_BYTES_MAX)
        {
            self.send_pack(client, number);
        }
        let open = self.clients[client]
            .open_packs
            .entry(number)
            .or_insert_with(|| pack::PACKED_FRAME_PREFIX.to_vec());
        let is_first = open.len() == pack::PACKED_FRAME_PREFIX.len();
        open.extend(message);
        if is_first {
            self.schedule_after(wait, Event::Pack { client, connection: number });
        }
    }

    /// Sends the connection's pack, if one is being filled.
    pub fn send_pack(&mut self, client: usize, number: u64) {
        if let Some(pack) = self.clients[client].open_packs.remove(&number) {
            self.send_frame(client, number, pack.into());
        }
    }

    fn send_frame(&mut self, client: usize, number: u64, bytes: Bytes) {
        let Some(connection) = self.connections.open.get(&number) else { return };
        self.trace.hash_bytes(&bytes);
        match self.links.draw_stream_delay(LinkEnd::Client(client), LinkEnd::Node(connection.node)) {
            Some(time) if self.links.draw_connection_break() => {
                self.trace.sometimes("a connection broke and lost a client's request");
                self.schedule_after(time, Event::Disconnect { connection: number });
            }
            Some(time) => self.schedule_after(time, Event::Request { connection: number, bytes }),
            None => self.schedule_after(IDLE_TIMEOUT, Event::Disconnect { connection: number }),
        }
    }

    /// Decodes a request as the node's network layer does.
    pub fn decode_client_request(&mut self, bytes: &[u8]) -> Request {
        let mut request = decode_request(bytes).expect("it was encoded");
        if self.setup.planted_bug == Some(PlantedBug::StaleReads)
            && let RequestBody::Read(query) = request.body
        {
            request.body = RequestBody::Stale(query);
        }
        request
    }

    pub fn on_client_response(&mut self, number: u64, response: Response, info: ServerClusterInfo) {
        let Some(connection) = self.connections.open.get(&number).copied() else { return };
        // A node that has learnt its cluster id since the welcome sends a notice before the response.
        let client = &mut self.clients[connection.client];
        if info.cluster.is_some() && client.server_infos.insert(connection.server, info) != Some(info) {
            client.machine.on_server_cluster_info(self.now, connection.server, info);
        }
        client.machine.on_response(self.now, connection.server, response);
        self.run_client_outputs(connection.client);
    }

    /// Crashes and restarts a random client. Its calls are never retried, and its session is abandoned.
    pub fn restart_random_client(&mut self) {
        let at = self.rngs.fault.index_below(self.clients.len());
        self.trace.sometimes("a client restarted");
        self.restart_client_at(at);
    }

    pub fn restart_client_at(&mut self, client_index: usize) {
        let client = &mut self.clients[client_index];
        let calls: Vec<CallId> = client.calls.keys().copied().collect();
        client.process_number += 1;
        (client.answers, client.must_connect_anew) = Default::default();
        client.machine = new_client_machine(&self.setup, &mut client.rng);
        for connection in std::mem::take(&mut client.connections).into_values() {
            self.connections.open.remove(&connection);
            self.checker.reads.forget_connection(connection);
        }
        calls.into_iter().for_each(|call| self.record_call_end(client_index, call, RecordedOutcome::Unknown));
        self.start_recipes(client_index);
    }

    pub fn on_client_disconnect(&mut self, number: u64) {
        let Some(connection) = self.connections.open.remove(&number) else { return };
        self.checker.reads.forget_connection(number);
        let client = &mut self.clients[connection.client];
        if client.connections.get(&connection.server) == Some(&number) {
            client.connections.remove(&connection.server);
            client.machine.on_link_down(self.now, connection.server);
            self.run_client_outputs(connection.client);
        }
    }

    fn on_call_finished(&mut self, client_index: usize, call: CallId, ending: CallOutcome) {
        if matches!(ending, CallOutcome::Done(ResponseBody::Members(_))) {
            self.trace.sometimes("a clerk was told who the members are");
        }
        if let CallOutcome::HistoryLost(why) = &ending {
            self.check_history_may_be_lost(client_index, why);
        }
        // While some servers are silent, the advice comes in an ordinary error.
        self.clients[client_index].must_connect_anew |= match &ending {
            CallOutcome::Unreached(why) => why.contains("connect anew"),
            ending => matches!(ending, CallOutcome::HistoryLost(_)),
        };
        // The answer that a snapshot is gone shows no state, and only repeats the index in its request.
        if let CallOutcome::Done(answer) = &ending
            && !matches!(
                answer,
                ResponseBody::Snapshot { response: raftmap::kv::ReadSnapshotResponse::Gone, .. }
            )
        {
            let seen = &mut self.clients[client_index].recipes.seen_index;
            *seen = answer.index().unwrap_or_default().0.max(*seen);
        }
        let Some(number) = self.clients[client_index].calls.get(&call).copied() else {
            return self.on_recipe_call_finished(client_index, call, ending);
        };
        let end = match ending {
            CallOutcome::Done(answer) => {
                self.check_answer_is_no_older(client_index, number, &answer);
                self.outcome_of_answer(number, answer)
            }
            CallOutcome::NotDone(_)
            | CallOutcome::NoAnswer
            | CallOutcome::Unreached(_)
            | CallOutcome::LeaderUnreached { .. }
            | CallOutcome::ClusterChanged
            | CallOutcome::HistoryLost(_)
            | CallOutcome::ReadOnly
            | CallOutcome::Full(_) => RecordedOutcome::NotDone,
            CallOutcome::Expired => {
                self.trace.sometimes("a session expired with a write in doubt");
                RecordedOutcome::Unknown
            }
            CallOutcome::Unknown => return self.retry_or_abandon_unknown_call(client_index, call),
        };
        self.record_call_end(client_index, call, end);
    }

    /// Checks that a client refuses its servers only after an operator's mistake, and ends only if its cluster may have two
    /// histories.
    fn check_history_may_be_lost(&self, client_index: usize, why: &str) {
        let machine = &self.clients[client_index].machine;
        let has_reason = match machine.history_loss() {
            Some(_) => machine.cluster_id().is_some_and(|id| self.may_have_two_histories(id)),
            None => self.has_operator(),
        };
        let has_reason = has_reason || self.setup.planted_bug.is_some();
        assert!(has_reason, "client {client_index} refuses servers that have lost nothing: {why}");
    }

    /// Checks that `answer`, to the call at index `number` of the history, lacks nothing that the same cluster had answered
    /// to this client before. No rollback excuses that.
    fn check_answer_is_no_older(&mut self, client_index: usize, number: usize, answer: &ResponseBody) {
        let client = &mut self.clients[client_index];
        let (seen, cluster) = (&mut client.answers, client.machine.cluster_id());
        if seen.cluster != cluster {
            *seen = SeenAnswers { cluster, ..SeenAnswers::default() };
        }
        let call = &self.history[number];
        let is_earlier = |other: usize| self.history[other].returned.is_some_and(|at| at < call.invoked);

        let index = answer.index().unwrap_or_default().0;
        match seen.highest {
            Some((other, highest)) if index < highest => assert!(
                !is_earlier(other),
                "client {client_index} goes back in time, from index {highest} to index {index}"
            ),
            Some(_) | None => seen.highest = Some((number, index)),
        }

        // A second history may have passed that index.
        if let ResponseBody::Got { found, .. } = answer
            && let Some(append) = seen.appends.get(&call.key).filter(|append| is_earlier(**append))
            && let RecordedCallKind::Append { token } = &self.history[*append].kind
        {
            let value = found.as_ref().map(|found| String::from_utf8_lossy(&found.value)).unwrap_or_default();
            assert!(
                value.contains(token),
                "client {client_index} goes back in time, to before its append {token}"
            );
        }
        if call.key.starts_with("log-") && matches!(call.kind, RecordedCallKind::Append { .. }) {
            seen.appends.insert(call.key.clone(), number);
        }
    }

    fn record_call_end(&mut self, client_index: usize, call: CallId, end: RecordedOutcome) {
        let Some(number) = self.clients[client_index].calls.remove(&call) else { return };
        self.trace.record_event(
            self.now,
            client_index,
            "end",
            call.0,
            matches!(end, RecordedOutcome::Unknown).into(),
        );
        let done = &mut self.history[number];
        done.returned = (end != RecordedOutcome::Unknown).then_some(self.now);
        done.outcome = end;
        if done.outcome.is_answer() {
            self.answered_calls += 1;
            self.latest_answers.record(client_index, done);
        }

        self.check_client_stays_in_cluster(client_index, number);
        if let Some(tap) = &mut self.observer {
            tap.ended_calls.push((client_index, number));
        }
        if !self.setup.load.is_open_loop {
            self.schedule_next_call(client_index);
        }
    }

    fn schedule_next_call(&mut self, client_index: usize) {
        let lazy = if client_index % 2 == 1 { self.setup.load.slow_client_factor } else { 1 };
        let think = (self.setup.load.think_time_max * lazy).as_micros() as u64;
        let think = Duration::from_micros(self.clients[client_index].rng.below(think));
        self.schedule_after(think, Event::IssueCall(client_index));
    }

    /// Retries the call with the same sequence number, or abandons it with an unknown outcome.
    fn retry_or_abandon_unknown_call(&mut self, client_index: usize, call: CallId) {
        self.trace.sometimes("a call ended as unknown");
        let client = &mut self.clients[client_index];
        if client.rng.chance_per_mille(self.setup.load.abandon_per_mille) {
            client.machine.forget_call(self.now, call);
            return self.record_call_end(client_index, call, RecordedOutcome::Unknown);
        }
        client.machine.resume_unknown_call(self.now, call, self.now + self.setup.load.deadline);
    }

    fn outcome_of_answer(&mut self, number: usize, answer: ResponseBody) -> RecordedOutcome {
        let key = &self.history[number].key;
        match answer {
            ResponseBody::Written { index, reply: Reply::Mismatch { current } } => {
                self.latest_answers.versions.insert(key.clone(), current);
                RecordedOutcome::Mismatch { index: index.0, current }
            }
            ResponseBody::Written { index, reply: Reply::OutsideLimits(_) } => {
                panic!("the calls of this world are within its limits, entry {index} is not")
            }
            ResponseBody::Written { index, reply: Reply::Delete { existed } } => {
                self.latest_answers.versions.insert(key.clone(), index.0);
                RecordedOutcome::Removed { index: index.0, existed }
            }
            ResponseBody::Written { index, reply: _ } => {
                self.latest_answers.versions.insert(key.clone(), index.0);
                RecordedOutcome::Written { index: index.0 }
            }
            ResponseBody::Got { index, found } => {
                let found = found.map(|found| {
                    (found.version, String::from_utf8(found.value.to_vec()).expect("clients write text"))
                });
                self.latest_answers
                    .versions
                    .insert(key.clone(), found.as_ref().map_or(0, |(version, _)| *version));
                RecordedOutcome::Read { index: index.0, found }
            }
            other => panic!("an answer to another question: {other:?}"),
        }
    }
}

/// The command for this kind of call; `None` for a read.
fn command_for(key: Bytes, kind: &RecordedCallKind) -> Option<Command> {
    let bytes = |text: &String| Bytes::copy_from_slice(text.as_bytes());
    match kind {
        RecordedCallKind::Append { token } => Some(Command::Append { key, value: bytes(token) }),
        RecordedCallKind::Put { value } => Some(Command::Put { key, value: bytes(value) }),
        RecordedCallKind::Compare { version, value } => {
            Some(Command::CompareAndPut { key, version: *version, value: bytes(value) })
        }
        RecordedCallKind::Delete => Some(Command::Delete { key }),
        RecordedCallKind::Read => None,
    }
}

fn draw_write(
    client: &mut Client,
    is_log: bool,
    key: Bytes,
    token: String,
    version: u64,
    filler: u64,
) -> (RecordedCallKind, Command) {
    if is_log {
        return (
            RecordedCallKind::Append { token: token.clone() },
            Command::Append { key, value: token.into() },
        );
    }
    let filler = client.rng.below(filler + 1) as usize;
    let text = format!("{}{token}", "x".repeat(filler));
    let value = Bytes::from(text.clone());
    match client.rng.below(4) {
        0 => (RecordedCallKind::Delete, Command::Delete { key }),
        1 => (
            RecordedCallKind::Compare { version, value: text },
            Command::CompareAndPut { key, version, value },
        ),
        _ => (RecordedCallKind::Put { value: text }, Command::Put { key, value }),
    }
}

/// The owner of the sessions of all simulated clients.
pub const SESSION_OWNER: SessionOwner = SessionOwner([3; 16]);
