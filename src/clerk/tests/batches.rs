//! A client that batches its writes behaves exactly as one that sends them singly.

use std::sync::Mutex;

use raftmap_storage::random::SplitMix64;
use tokio::sync::mpsc;

use super::*;
use crate::clerk::connection::link::Connector;
use crate::clerk::machine::ServerClusterInfo;
use crate::clerk::{Clerk, ConnectOptions, ConnectionEventForwarder};
use crate::kv::{Condition, Transacted, Transaction};
use crate::wire::cluster::ClusterUuid;

/// Two state machines that get the same inputs. Only the first batches.
struct ClientPair {
    machines: [ClientMachine; 2],
    seed: u64,
    random: SplitMix64,
    now: Duration,
    calls: Vec<CallId>,
    unanswered: Vec<(ServerId, Request)>,
    connecting: Vec<ServerId>,
    /// The kinds of the calls that start right before the next input, so that the input meets an open batch.
    burst: Vec<usize>,
    /// Changes when the cluster is restored.
    era: u8,
    /// The writes that were sent in batches.
    batched: usize,
    /// The transactions among them.
    transactions: usize,
}

/// Begins a call. The first kinds cannot join a batch.
fn start_call_of_kind(machine: &mut ClientMachine, now: Duration, kind: usize) -> CallId {
    match kind {
        0 => machine.start_read(now, now + ms(1_000), Query::Len, Reads::Newest),
        1 => machine.start_write(now, now + ms(100), put_command("hurried")),
        2 => machine.start_write(now, now + ms(1_000), put_command(&"long".repeat(2_000))),
        200.. => {
            let transaction = Transaction::new().when(Condition::at("k", kind as u64)).add("n", -1);
            machine.start_transaction(now, now + ms(10 * kind as u64), transaction)
        }
        _ => machine.start_write(now, now + ms(100 + 10 * kind as u64), put_command(&"abc".repeat(kind))),
    }
}

impl ClientPair {
    fn new(seed: u64) -> Self {
        let mut machines = [(); 2]
            .map(|()| ClientMachine::new(vec![remote_server(1), remote_server(2), remote_server(3)], 300));
        machines[0].set_batching(true);
        let (calls, unanswered, connecting, burst) = Default::default();
        Self {
            machines,
            seed,
            random: SplitMix64(seed),
            now: ms(0),
            calls,
            unanswered,
            connecting,
            burst,
            era: 0,
            batched: 0,
            transactions: 0,
        }
    }

    fn random_below(&mut self, end: usize) -> usize {
        self.random.below(end.max(1) as u64) as usize
    }

    /// Gives the input to both machines, and compares their outputs.
    fn apply_to_both(&mut self, input: impl Fn(&mut ClientMachine, Duration)) {
        let (burst, now) = (std::mem::take(&mut self.burst), self.now);
        let [first, second] = self.machines.each_mut().map(|machine| {
            let calls: Vec<_> = burst.iter().map(|kind| start_call_of_kind(machine, now, *kind)).collect();
            input(machine, now);
            machine.flush_batch();
            let mut outputs = Vec::new();
            for output in machine.take_outputs() {
                let ClientAction::Send(server, Request { id, body: RequestBody::WriteBatch(batch) }) = output
                else {
                    outputs.push(output);
                    continue;
                };
                self.batched += batch.count();
                self.transactions += batch.transaction_count();
                let singles = Request { id, body: RequestBody::WriteBatch(batch) }.into_singles();
                outputs.extend(singles.into_iter().map(|single| ClientAction::Send(server, single)));
            }
            (calls, outputs, machine.next_tick_at(), machine.calls_in_flight(), machine.highest_seen_index())
        });
        assert_eq!(first, second, "seed {} of cargo test --lib clerk::tests::batches", self.seed);
        self.calls.extend(first.0);
        for output in first.1 {
            match output {
                ClientAction::Send(server, request) => self.unanswered.push((server, request)),
                ClientAction::Connect(server) => self.connecting.push(server),
                ClientAction::Finish(_, CallOutcome::Unknown) | ClientAction::Disconnect(_) => {}
                ClientAction::Finish(call, _) => self.calls.retain(|other| *other != call),
            }
        }
    }

    /// Several calls at one moment.
    fn start_burst(&mut self) {
        let most = [3, 30, 200][self.random_below(3)];
        self.burst = (0..=self.random_below(most)).map(|_| self.random_below(300)).collect();
        if self.random_below(2) == 0 {
            self.apply_to_both(|_, _| {});
        }
    }

    /// Responds to the oldest request or a random one, and to the following requests if one response can cover them.
    fn respond_to_random_request(&mut self) {
        let at = if self.random_below(8) == 0 { self.random_below(self.unanswered.len()) } else { 0 };
        let Some((server, first)) = self.unanswered.get(at).cloned() else { return };
        let (index, most) = (Index(first.id), 1 + self.random_below(128));
        let follows = |((to, request), id): &(&(ServerId, Request), u64)| {
            (*to, request.id) == (server, *id)
                && std::mem::discriminant(&request.body) == std::mem::discriminant(&first.body)
        };
        let count = self.unanswered[at..].iter().zip(first.id..).take(most).take_while(follows).count();
        let leader = Some((NodeId(1), address(1 + self.random_below(3) as u16)));
        let refusals = [
            Refusal::NotLeader { leader },
            Refusal::Busy,
            Refusal::Lost,
            Refusal::SessionExpired,
            Refusal::NoSpace,
        ];
        let (body, count) = match (refusals.get(self.random_below(40)), first.body) {
            (Some(refusal), _) => (Err(refusal.clone()), 1),
            (None, RequestBody::Open) => (Ok(ResponseBody::Opened { session: SessionId(first.id) }), 1),
            (None, RequestBody::Write(_)) => {
                let result = |version| (Index(version), Reply::Put { version });
                (Ok(ResponseBody::WrittenBatch((first.id..).take(count).map(result).collect())), count)
            }
            (None, RequestBody::Transact(_)) => {
                let result = |version| (Index(version), Ok(Transacted::Done { version, number: -1 }));
                (Ok(ResponseBody::TransactedBatch((first.id..).take(count).map(result).collect())), count)
            }
            (None, _) => (Ok(ResponseBody::Len { index, pairs: 0 }), 1),
        };
        self.unanswered.drain(at..at + count);
        self.apply_to_both(|machine, now| {
            machine.on_response(now, server, Response { id: first.id, body: body.clone() })
        });
    }

    fn connect_server(&mut self, server: ServerId) {
        let id: ClusterUuid = format!("{:032x}", 1 + self.era).parse().unwrap();
        let info = ServerClusterInfo { era: Some(self.era.into()), cluster: Some(id) };
        self.apply_to_both(|machine, now| machine.on_server_cluster_info(now, server, info));
    }

    fn random_step(&mut self) {
        self.now += ms(1);
        let (server, call) = (ServerId(self.random_below(3)), self.random_below(self.calls.len()));
        let call = self.calls.get(call).copied().unwrap_or(CallId(0));
        match self.random_below(100) {
            _ if !self.connecting.is_empty() => {
                let server = self.connecting.remove(0);
                self.connect_server(server);
            }
            0..15 if self.calls.len() < 400 => self.start_burst(),
            15..17 => {
                self.calls.retain(|other| *other != call);
                self.apply_to_both(|machine, now| machine.forget_call(now, call));
            }
            17..20 => {
                self.apply_to_both(|machine, now| machine.resume_unknown_call(now, call, now + ms(1_000)))
            }
            20..22 => {
                let Some((_, request)) = self.unanswered.pop() else { return };
                self.apply_to_both(|machine, now| {
                    machine.on_request_unsent(now, request.id, UnsentRequestReason::NoRoom)
                });
            }
            22 => {
                self.unanswered.retain(|(to, _)| *to != server);
                self.apply_to_both(|machine, now| machine.on_link_down(now, server));
            }
            23 if self.random_below(4) == 0 => {
                self.era += 1;
                self.connect_server(server);
            }
            24..32 => {
                let leap = [1, 1, 20, 300][self.random_below(4)];
                self.now += ms(leap);
                self.apply_to_both(ClientMachine::tick);
            }
            _ => self.respond_to_random_request(),
        }
    }
}

#[test]
fn a_client_that_batches_writes_has_the_same_requests_outcomes_and_timers_as_without_batching() {
    let seeds = sample!(40, 300);
    let batched = (0..seeds).map(|seed| {
        let mut twins = ClientPair::new(seed);
        (0..150).for_each(|_| twins.random_step());
        (twins.batched, twins.transactions)
    });
    let (writes, transactions) = batched.fold((0, 0), |sum, one| (sum.0 + one.0, sum.1 + one.1));
    assert!(
        writes as u64 > 34 * seeds && transactions as u64 > 3 * seeds + seeds / 3,
        "{writes}, {transactions}"
    );
}

/// Its driver would never flush a batch.
#[test]
fn a_client_sends_concurrent_writes_singly_unless_batching_is_enabled() {
    let mut machine = client_with_session();
    let info = ServerClusterInfo { era: None, cluster: None };
    machine.on_server_cluster_info(ms(5), A, info);
    for sequence in 2..5 {
        machine.start_write(ms(10), ms(5_000), put_command("x"));
        assert_eq!(session_sequence_and_ack(&take_only_request(&mut machine, A)), (7, sequence, 2));
    }
}

#[test]
fn a_lone_write_is_sent_at_once_without_batching() {
    let mut machine = client_with_session();
    machine.on_server_cluster_info(ms(5), A, ServerClusterInfo { era: Some(0), cluster: None });
    machine.set_batching(true);
    machine.start_write(ms(10), ms(1_000), put_command("alone"));
    assert_eq!(session_sequence_and_ack(&take_only_request(&mut machine, A)), (7, 2, 2));
    machine.start_write(ms(10), ms(1_000), put_command("second"));
    machine.start_write(ms(10), ms(1_000), put_command("third"));
    assert_eq!((machine.take_outputs(), machine.open_batch_len()), (Vec::new(), 2));
    machine.flush_batch();
    let batch = take_only_request(&mut machine, A);
    let results = vec![(Index(9), Reply::Put { version: 9 }); batch.single_request_count()];
    respond(&mut machine, 11, A, batch.id, Ok(ResponseBody::WrittenBatch(results)));
    // The first write ends as unknown, and its caller keeps it.
    machine.tick(ms(1_000));
    assert_eq!(machine.take_outputs().len(), 3);
    machine.start_write(ms(1_001), ms(2_000), put_command("alone again"));
    assert_eq!(session_sequence_and_ack(&take_only_request(&mut machine, A)), (7, 5, 2));
}

/// An in-process node that opens a session and answers nothing else. It reports how many writes each request has, after waiting
/// for `gate`.
struct BatchSizeRecorder {
    events: ConnectionEventForwarder,
    gate: Arc<Mutex<()>>,
    sizes: mpsc::UnboundedSender<usize>,
}

impl LocalServer for BatchSizeRecorder {
    fn cluster_info(&self) -> ServerClusterInfo {
        ServerClusterInfo { era: Some(0), cluster: Some(ClusterUuid::from_bytes([1; 16])) }
    }

    fn send(&self, request: Request) -> SendOutcome {
        match request.body {
            RequestBody::Open => {
                let body = Ok(ResponseBody::Opened { session: SessionId(7) });
                self.events.deliver_responses([Response { id: request.id, body }]);
            }
            RequestBody::WriteBatch(_) => {
                _ = self.sizes.send(0);
                drop(self.gate.lock());
                _ = self.sizes.send(request.single_request_count());
            }
            _ => _ = self.sizes.send(1),
        }
        SendOutcome::Sent
    }
}

/// A client of a [`BatchSizeRecorder`] with one write in flight. A size of 0 announces a batch that waits at the gate.
fn client_of_recorder(gate: &Arc<Mutex<()>>) -> (Clerk, mpsc::UnboundedReceiver<usize>) {
    let endpoint = ConnectOptions::default().new_endpoint(&[address(1).into()]).unwrap();
    let (clerk, (sizes, mut received)) =
        (Clerk::new(vec![local_server()], Connector::new(endpoint)), mpsc::unbounded_channel());
    clerk.attach_local_node(|events| Arc::new(BatchSizeRecorder { events, gate: gate.clone(), sizes }));
    drop(clerk.begin_put(b"k", b"first"));
    assert_eq!(received.try_recv(), Ok(1));
    (clerk, received)
}

#[test]
fn no_request_overtakes_a_batch_that_another_thread_is_sending() {
    let (runtime, gate) = (tokio::runtime::Runtime::new().unwrap(), Arc::new(Mutex::new(())));
    // The client's own runtime is never driven, so no timer resends a request.
    let idle = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    let (clerk, mut sizes) = idle.block_on(async { client_of_recorder(&gate) });
    clerk.flush_local_batches_on(runtime.handle());
    let closed = gate.lock();
    drop(clerk.begin_put(b"k", b"short"));
    assert_eq!(sizes.blocking_recv(), Some(0));
    drop(clerk.begin_put(b"k", &[0; 5_000]));
    assert!(sizes.try_recv().is_err(), "the long write came first");
    drop(closed);
    assert_eq!([sizes.blocking_recv(), sizes.blocking_recv()], [Some(1); 2]);
}

/// The client's runtime is never driven, and the node's runtime ends.
#[test]
fn a_batch_for_the_local_node_is_flushed_if_either_the_client_or_the_node_runtime_runs() {
    let idle = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    let (node, gate) = (tokio::runtime::Runtime::new().unwrap(), Arc::default());
    let (clerk, mut sizes) = idle.block_on(async { client_of_recorder(&gate) });
    clerk.flush_local_batches_on(node.handle());
    drop(clerk.begin_put(b"k", b"second"));
    let flushed = node.block_on(async { tokio::time::timeout(ms(60_000), sizes.recv()).await });
    assert_eq!((flushed, sizes.blocking_recv()), (Ok(Some(0)), Some(1)));
    drop(node);
    drop(clerk.begin_put(b"k", b"third"));
    idle.block_on(async {
        for _ in 0..10 {
            tokio::task::yield_now().await;
        }
    });
    // After a stall, the timer also resends the earlier writes.
    let sent: Vec<usize> = std::iter::from_fn(|| sizes.try_recv().ok()).collect();
    assert!(sent.contains(&0), "{sent:?}");
}
