//! Drives the client's state machine with a clock, connections and callers. Inputs are applied under one lock, and the resulting
//! I/O is done outside it.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError, Weak};
use std::time::Duration;

use smallvec::SmallVec;
use tokio::runtime::Handle;
use tokio::sync::{Notify, oneshot};

use super::flush::BatchFlushTasks;
use super::inline::{self, CallerThreadReplica};
use super::link::{ConnectionListener, Connector, LocalServer, SendOutcome, ServerLink};
use super::shelf::{LentMapReader, Loan};
use crate::clerk::NodeFailure;
use crate::clerk::fork::ForkDetector;
use crate::clerk::machine::id_map::IdMap;
use crate::clerk::machine::{
    CallId, CallOutcome, ClientAction, ClientMachine, Reads, ServerAddress, ServerId, UnsentRequestReason,
};
use crate::clerk::{UNRESOLVED_WRITES_MAX, clock};
use crate::kv::Limits;
use crate::wire::WireError;
use crate::wire::client::{Request, Response};
use crate::wire::members::Address;

/// How long a connection outlives its client, so that the request to close the session arrives.
const CONNECTION_LINGER_AFTER_CLOSE: Duration = Duration::from_secs(1);

/// The capacity of the output buffer that is kept after a burst.
const OUTPUT_BUFFER_CAPACITY_KEPT: usize = 256;

/// The state that all clones of a client share.
pub(in crate::clerk) struct ClientCore {
    state: Mutex<ClientDriverState>,
    pub(super) connector: Connector,
    /// Read from a clock that advances during system suspend, because the staleness bound of reads depends on it.
    started: Duration,
    timer: Arc<Notify>,
    /// Needed because responses of the in-process node arrive on that node's thread, outside the runtime.
    runtime: Handle,
    /// New calls are refused. Set under the lock of `state`.
    is_closed: AtomicBool,
    /// Notified when `is_closed` is set.
    closing: Notify,
    origin: ForkDetector,
    /// What a forked child has in place of `state`, whose lock it may never get: a client that has ended.
    stand_in: OnceLock<Box<Mutex<ClientDriverState>>>,
    pub(in crate::clerk) borrower: LentMapReader,
    pub(in crate::clerk) node_failure: OnceLock<NodeFailure>,
    /// The replica of a private map.
    pub(in crate::clerk) replica: OnceLock<Weak<dyn CallerThreadReplica>>,
}

/// The state machine, with its callers and connections.
pub(in crate::clerk) struct ClientDriverState {
    pub(in crate::clerk) machine: ClientMachine,
    pub(in crate::clerk) callers: IdMap<CallId, oneshot::Sender<CallOutcome>>,
    pub(in crate::clerk) links: Vec<Option<Connection>>,
    pub(in crate::clerk) next_generation: u64,
    /// An empty buffer for the state machine's outputs.
    outputs: Vec<ClientAction>,
    /// When the timer task wakes.
    pub(in crate::clerk) timer_at: Option<Duration>,
    pub(super) flushers: BatchFlushTasks,
    /// The cluster's limits, which never change, with the count of cluster changes at which they were asked for.
    pub(in crate::clerk) limits: Option<(u64, Limits)>,
    /// Requests that no link has been given yet, in order.
    unsent: SmallVec<[PendingSend; 1]>,
    /// A thread is passing requests to the links. It also takes those that are added meanwhile, so that none overtakes another.
    is_sending: bool,
    /// The client's runtime has shut down, and with it the timer and the connections.
    pub(in crate::clerk) has_runtime_ended: bool,
    /// The client is closed for good, and does no more I/O.
    is_shut_down: bool,
}

/// A connection with its generation number, by which events of an earlier connection are ignored.
#[derive(Clone)]
pub(in crate::clerk) struct Connection {
    pub(in crate::clerk) link: ServerLink,
    pub(in crate::clerk) generation: u64,
}

impl ClientCore {
    /// Starts the state machine's timer task. Needs a tokio runtime.
    pub(in crate::clerk) fn start(machine: ClientMachine, connector: Connector) -> Arc<Self> {
        let state = ClientDriverState::new(machine);
        let timer = Arc::new(Notify::new());
        let started = clock::time_since_boot();
        let runtime = Handle::current();
        let shared = Arc::new(Self {
            state: Mutex::new(state),
            connector,
            started,
            timer: timer.clone(),
            runtime,
            is_closed: AtomicBool::new(false),
            closing: Notify::new(),
            origin: ForkDetector::current_process(),
            stand_in: OnceLock::new(),
            borrower: LentMapReader::default(),
            node_failure: OnceLock::new(),
            replica: OnceLock::new(),
        });
        tokio::spawn(run_client_timer_task(TimerTaskGuard(Arc::downgrade(&shared)), timer));
        shared
    }

    /// Attaches the in-process node as the client's first server, or the next host of a shared map.
    pub(in crate::clerk) fn attach_local_node(
        self: &Arc<Self>,
        local: impl FnOnce(ConnectionEventForwarder) -> Arc<dyn LocalServer>,
    ) -> ConnectionEventForwarder {
        let server = ServerId(0);
        let generation = self.lock().next_connection_generation();
        let events = ConnectionEventForwarder { shared: Arc::downgrade(self), server, generation };
        let link = ServerLink::Local(local(events.clone()));
        self.apply_input(|state, now| state.on_connected(now, server, Connection { link, generation }));
        events
    }

    /// Gives this client the lent map, the replica and the failure of another client's node.
    pub(in crate::clerk) fn use_node_of(&self, other: &Self) {
        self.borrower.attach_shelf_of(&other.borrower);
        if let Some(replica) = other.replica.get() {
            let _set_once = self.replica.set(replica.clone());
        }
        if let Some(failure) = other.node_failure.get() {
            let _set_once = self.node_failure.set(failure.clone());
        }
    }

    /// Applies one input to the state machine, and carries out its outputs.
    pub(in crate::clerk) fn apply_input<T>(
        self: &Arc<Self>,
        input: impl FnOnce(&mut ClientDriverState, Duration) -> T,
    ) -> T {
        let mut state = self.lock();
        self.borrower.report_reads_to(&mut state.machine);
        let result = input(&mut state, self.now());
        self.borrower.copy_read_floor_from(&state.machine);
        let work = state.collect_io();
        drop(state);
        self.perform_io(work);
        result
    }

    /// As [`apply_input`](Self::apply_input), for the start of a call without a deadline: a blocking caller may also run the replica.
    pub(in crate::clerk) fn apply_input_inline(
        self: &Arc<Self>,
        input: impl FnOnce(&mut ClientDriverState, Duration),
    ) {
        let replica = match self.replica.get() {
            Some(replica) if inline::take_block_permission() => replica.upgrade(),
            _ => None,
        };
        let Some(replica) = replica else {
            return self.apply_input(input);
        };
        let mut input = Some(input);
        replica.submit_and_serve(&mut || {
            if let Some(input) = input.take() {
                self.apply_input(input);
            }
        });
    }

    /// Applies `read` to the map that the in-process node has lent: see [`LentMapReader::read_if_fresh`].
    pub(in crate::clerk) fn read_from_lent_map<T>(
        &self,
        reads: Reads,
        bound: Option<u64>,
        read: impl FnOnce(&Arc<Loan>) -> Option<T>,
    ) -> Option<T> {
        self.borrower.read_if_fresh(reads, bound, || self.now(), read)
    }

    fn perform_io(self: &Arc<Self>, work: PendingIo) {
        if work.rearm {
            self.timer.notify_one();
        }
        if let Some(flusher) = work.flusher {
            flusher.notify_one();
        }
        for (caller, ending) in work.endings {
            // A caller that was dropped removes its call itself.
            let _gone = caller.send(ending);
        }
        for PendingConnect { server, address, timeout, generation } in work.connects {
            self.connect(server, address, timeout, generation);
        }
        let mut sends = work.sends;
        while !sends.is_empty() {
            // Outside the lock: the in-process node may respond synchronously.
            for sending in sends {
                self.send(sending);
            }
            let mut state = self.lock();
            state.is_sending = false;
            sends = state.take_requests_to_send();
        }
    }

    fn send(self: &Arc<Self>, PendingSend { server, to, request }: PendingSend) {
        let ids = request.response_ids();
        let (handed, generation) = match to {
            Some(Connection { link, generation }) => (link.send(request), Some(generation)),
            None => (SendOutcome::Gone, None),
        };
        match handed {
            SendOutcome::Sent => {}
            SendOutcome::Busy => self.apply_input(|state, now| {
                for id in ids {
                    state.machine.on_request_unsent(now, id, UnsentRequestReason::NoRoom);
                }
            }),
            SendOutcome::Gone => self.apply_input(|state, now| {
                for id in ids {
                    state.machine.on_request_unsent(now, id, UnsentRequestReason::NoLink);
                }
                state.on_link_lost(now, server, generation);
            }),
        }
    }

    fn connect(self: &Arc<Self>, server: ServerId, address: Address, timeout: Duration, generation: u64) {
        let weak = Arc::downgrade(self);
        let connector = self.connector.clone();
        self.runtime.spawn(async move {
            let events = ConnectionEventForwarder { shared: weak.clone(), server, generation };
            let link = connector.connect_by_name(&address, timeout, events).await;
            let Some(shared) = weak.upgrade() else { return };
            match link {
                Ok((link, found_at)) => shared.apply_input(|state, now| {
                    state.machine.set_resolved_address(server, found_at);
                    state.on_connected(now, server, Connection { link, generation });
                }),
                Err(error) => {
                    tracing::debug!(%address, error = error.why, "cannot connect");
                    shared.apply_input(|state, now| state.machine.on_connect_failed(now, server, error));
                }
            }
        });
    }

    pub(in crate::clerk) fn forget_call(self: &Arc<Self>, id: CallId) {
        self.apply_input(|state, now| {
            state.callers.remove(&id);
            state.machine.forget_call(now, id);
        });
    }

    /// Refuses new calls, and ends those that have had no effect.
    pub(in crate::clerk) fn refuse_new_calls(self: &Arc<Self>) {
        self.apply_input(|state, now| {
            self.is_closed.store(true, Ordering::Release);
            state.machine.end_calls_without_effect(now);
        });
        self.closing.notify_waiters();
    }

    /// Ends all calls, the connections and the timer.
    pub(in crate::clerk) fn close(self: &Arc<Self>) {
        self.refuse_new_calls();
        let links = self.apply_input(|state, _| {
            state.is_shut_down = true;
            std::mem::take(&mut state.links)
        });
        // Outside the lock: a connection reports its end.
        drop(links);
        self.timer.notify_one();
    }

    #[inline]
    pub(in crate::clerk) fn is_closed(&self) -> bool {
        self.is_closed.load(Ordering::Acquire)
    }

    /// Returns once new calls are refused.
    pub(in crate::clerk) async fn wait_until_closing(&self) {
        let closing = self.closing.notified();
        if !self.is_closed() {
            closing.await;
        }
    }

    /// Whether no server can be asked any more: all are permanently gone, or the client is closed.
    pub(in crate::clerk) fn has_no_server_left(&self) -> bool {
        self.is_closed() || self.origin.is_forked() || self.lock().machine.has_no_server_left()
    }

    /// Whether every server has refused this client's identity, or belongs to another cluster than the pinned one.
    pub(in crate::clerk) fn is_refused_by_all(&self) -> bool {
        self.lock().machine.is_refused_by_all()
    }

    pub(in crate::clerk) fn cluster_changes(&self) -> u64 {
        self.borrower.cluster_changes().unwrap_or_else(|| self.lock().machine.cluster_changes())
    }

    fn now(&self) -> Duration {
        clock::time_since_boot().saturating_sub(self.started)
    }

    /// Ignores poisoning: the state machine changes in whole steps, so a panic elsewhere leaves it consistent.
    fn lock(&self) -> MutexGuard<'_, ClientDriverState> {
        let state = if self.origin.is_forked() { self.forked_state() } else { &self.state };
        state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    #[cold]
    fn forked_state(&self) -> &Mutex<ClientDriverState> {
        self.stand_in.get_or_init(|| {
            let machine =
                ClientMachine::new(vec![ServerAddress::Local { alias: None }], UNRESOLVED_WRITES_MAX);
            Box::new(Mutex::new(ClientDriverState { is_shut_down: true, ..ClientDriverState::new(machine) }))
        })
    }
}

/// The I/O that results from an input, to be done outside the lock.
struct PendingIo {
    connects: Vec<PendingConnect>,
    sends: SmallVec<[PendingSend; 1]>,
    endings: Vec<(oneshot::Sender<CallOutcome>, CallOutcome)>,
    rearm: bool,
    flusher: Option<Arc<Notify>>,
}

struct PendingConnect {
    server: ServerId,
    address: Address,
    timeout: Duration,
    generation: u64,
}

struct PendingSend {
    server: ServerId,
    to: Option<Connection>,
    request: Request,
}

impl ClientDriverState {
    pub(in crate::clerk) fn new(machine: ClientMachine) -> Self {
        Self {
            machine,
            callers: IdMap::default(),
            links: Vec::new(),
            next_generation: 0,
            outputs: Vec::new(),
            timer_at: None,
            flushers: BatchFlushTasks::default(),
            limits: None,
            unsent: SmallVec::new(),
            is_sending: false,
            has_runtime_ended: false,
            is_shut_down: false,
        }
    }

    fn collect_io(&mut self) -> PendingIo {
        let mut work = PendingIo {
            connects: Vec::new(),
            sends: SmallVec::new(),
            endings: Vec::new(),
            rearm: false,
            flusher: None,
        };
        let mut outputs = std::mem::take(&mut self.outputs);
        self.machine.swap_outputs(&mut outputs);
        if self.is_shut_down {
            self.callers.clear();
            self.unsent.clear();
            return work;
        }
        for output in outputs.drain(..) {
            match output {
                ClientAction::Connect(server) => {
                    let generation = self.next_connection_generation();
                    let address = self.machine.address(server).cloned();
                    let timeout = self.machine.handshake_timeout(server);
                    let connecting = |address| PendingConnect { server, address, timeout, generation };
                    work.connects.extend(address.map(connecting));
                }
                ClientAction::Disconnect(server) => {
                    if let Some(connection) = self.links.get_mut(server.0).and_then(Option::take) {
                        connection.link.prevent_reuse();
                    }
                }
                ClientAction::Send(server, request) => {
                    let to = self.links.get(server.0).cloned().flatten();
                    self.unsent.push(PendingSend { server, to, request });
                }
                ClientAction::Finish(id, ending) => {
                    work.endings.extend(self.callers.remove(&id).map(|caller| (caller, ending)));
                }
            }
        }
        outputs.shrink_to(OUTPUT_BUFFER_CAPACITY_KEPT);
        self.outputs = outputs;
        if self.has_runtime_ended {
            // Without a timer and connections, no caller would ever get a response.
            self.callers.clear();
        }
        work.sends = self.take_requests_to_send();
        work.flusher = self.flushers.flusher_to_wake(&self.machine);
        let wake = self.machine.next_tick_at();
        work.rearm = match (wake, self.timer_at) {
            (Some(wake), Some(timer_at)) => wake < timer_at,
            (Some(_), None) => true,
            (None, _) => false,
        };
        if work.rearm {
            self.timer_at = wake;
        }
        work
    }

    /// The requests that this thread is to pass on: none while another thread does.
    fn take_requests_to_send(&mut self) -> SmallVec<[PendingSend; 1]> {
        if self.is_sending || self.unsent.is_empty() {
            return SmallVec::new();
        }
        self.is_sending = true;
        std::mem::take(&mut self.unsent)
    }

    fn next_connection_generation(&mut self) -> u64 {
        self.next_generation += 1;
        self.next_generation
    }

    fn connection(&self, server: ServerId) -> Option<&Connection> {
        self.links.get(server.0)?.as_ref()
    }

    /// A server has sent its welcome.
    pub(in crate::clerk) fn on_connected(&mut self, now: Duration, server: ServerId, connection: Connection) {
        self.poll_local_cluster_id(now);
        if self.links.len() <= server.0 {
            self.links.resize_with(server.0 + 1, || None);
        }
        if let ServerLink::Remote(place) = &connection.link {
            self.machine.on_welcome(server, place.welcome().node, place.welcome().timing);
        }
        let info = connection.link.cluster_info();
        if let Some(slot) = self.links.get_mut(server.0) {
            *slot = Some(connection);
        }
        self.machine.on_server_cluster_info(now, server, info);
    }

    /// The in-process node sends no notices, so the client polls its cluster id.
    pub(in crate::clerk) fn poll_local_cluster_id(&mut self, now: Duration) {
        if let Some(Connection { link: ServerLink::Local(node), .. }) = self.connection(ServerId(0)) {
            let info = node.cluster_info();
            self.machine.on_server_cluster_info(now, ServerId(0), info);
        }
    }

    fn on_response(&mut self, now: Duration, server: ServerId, generation: u64, response: Response) {
        // An earlier connection may have led to another cluster.
        if self.connection(server).is_some_and(|known| known.generation != generation) {
            return;
        }
        if !response.answers_write() || !self.machine.has_local_cluster_id() {
            self.poll_local_cluster_id(now);
        }
        self.machine.on_response(now, server, response);
    }

    /// Handles the loss of the connection of `generation` (`None`: there was none). No effect if a newer connection is up.
    pub(in crate::clerk) fn on_link_lost(
        &mut self,
        now: Duration,
        server: ServerId,
        generation: Option<u64>,
    ) {
        let Some(slot) = self.links.get_mut(server.0) else { return };
        if slot.as_ref().map(|connection| connection.generation) == generation {
            *slot = None;
            self.machine.on_link_down(now, server);
        }
    }
}

/// Passes a connection's events to the client.
#[derive(Clone)]
pub(crate) struct ConnectionEventForwarder {
    shared: Weak<ClientCore>,
    server: ServerId,
    generation: u64,
}

impl ConnectionEventForwarder {
    /// The in-process node has stopped, and has answered every request that it took.
    pub(crate) fn on_node_stopped(&self) {
        if let Some(shared) = self.shared.upgrade() {
            shared.apply_input(|state, now| {
                if state.links.get_mut(self.server.0).and_then(Option::take).is_some() {
                    state.machine.on_link_closed_cleanly(now, self.server);
                }
            });
        }
    }

    pub(crate) fn deliver_responses(&self, responses: impl IntoIterator<Item = Response>) {
        if let Some(shared) = self.shared.upgrade() {
            shared.apply_input(|state, now| {
                for response in responses {
                    state.on_response(now, self.server, self.generation, response);
                }
            });
        }
    }
}

impl ConnectionListener for ConnectionEventForwarder {
    fn on_response(&self, response: Result<Response, WireError>) {
        match response {
            Ok(response) => self.deliver_responses([response]),
            Err(error) => tracing::warn!(%error, "cannot decode a response"),
        }
    }

    fn on_responses(&self, responses: Vec<Response>) {
        self.deliver_responses(responses);
    }

    fn on_cluster_info_changed(&self) {
        if let Some(shared) = self.shared.upgrade() {
            shared.apply_input(|state, now| {
                // If the connection is not registered yet, `on_connected` reads the notice later.
                let known = state.connection(self.server).filter(|known| known.generation == self.generation);
                if let Some(info) = known.map(|known| known.link.cluster_info()) {
                    state.machine.on_server_cluster_info(now, self.server, info);
                }
            });
        }
    }

    fn on_closed(&self) {
        if let Some(shared) = self.shared.upgrade() {
            shared.apply_input(|state, now| state.on_link_lost(now, self.server, Some(self.generation)));
        }
    }
}

impl Drop for ClientCore {
    fn drop(&mut self) {
        self.timer.notify_one();
        let state = self.state.get_mut().unwrap_or_else(PoisonError::into_inner);
        let Some((server, request)) = state.machine.take_close_session_request() else {
            return;
        };
        if state.has_runtime_ended {
            return;
        }
        let Some(Connection { link, .. }) = state.links.get(server.0).cloned().flatten() else { return };
        let sent = link.send(request) == SendOutcome::Sent;
        if let ServerLink::Remote(connection) = link
            && sent
        {
            let kept = (connection, self.connector.clone());
            self.runtime.spawn(async move {
                tokio::time::sleep(CONNECTION_LINGER_AFTER_CLOSE).await;
                drop(kept);
            });
        }
    }
}

/// A guard owned by the timer task. If the task is dropped, started or not, while the client exists, the runtime has shut down.
struct TimerTaskGuard(Weak<ClientCore>);

impl Drop for TimerTaskGuard {
    fn drop(&mut self) {
        if let Some(shared) = self.0.upgrade() {
            shared.apply_input(|state, _| state.has_runtime_ended = true);
        }
    }
}

/// Ticks the state machine when it is due, until the client is dropped. Holds only a weak reference while it sleeps.
async fn run_client_timer_task(clock: TimerTaskGuard, timer: Arc<Notify>) {
    loop {
        let Some(strong) = clock.0.upgrade() else { return };
        let wait = {
            let mut state = strong.lock();
            if state.is_shut_down {
                return;
            }
            state.timer_at = state.machine.next_tick_at();
            state.timer_at.map(|at| at.saturating_sub(strong.now()))
        };
        if wait == Some(Duration::ZERO) {
            strong.apply_input(|state, now| state.machine.tick(now));
            continue;
        }
        drop(strong);
        match wait {
            // Timeout or notification: either way, check again.
            Some(wait) => drop(tokio::time::timeout(wait, timer.notified()).await),
            None => timer.notified().await,
        }
    }
}
