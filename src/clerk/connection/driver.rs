//! The driver, which connects the client's state machine to a clock, to connections and to callers.
//!
//! The state machine has no task of its own. Whichever thread has an input for it, such as a new call, a response or a
//! timer, runs [`ClientCore::apply_input`]:
//!
//! 1. It takes the client's only lock, and passes the input to the state machine.
//! 2. Still under the lock, it turns the machine's actions into a [`PendingIo`].
//! 3. It releases the lock and does that I/O: it wakes callers, starts connections and sends requests. The lock must be
//!    free by then, because a node in the same process may respond on the sending thread.
//!
//! A single background task fires the machine's timers. Connections report their events through a
//! [`ConnectionEventForwarder`].
//!
//! # Terms
//!
//! - The *core*, [`ClientCore`], is the state that all clones of one client share.
//! - A *link*, [`ServerLink`], carries requests to one server. A [`Connection`] is a link with its *generation*, a
//!   serial number by which late events of a replaced link are recognized and ignored.
//! - The *in-process node* is a node that runs in the client's own process. It is always `ServerId(0)`. Its *replica*
//!   is the part that serves requests.
//! - If several processes share a [private map](crate::Node::open), `ServerId(0)` is whichever of them is the
//!   [host](crate::hosting::sharing).
//! - Callers read the [lent map](crate::kv::LentMap) without the lock and without a request. A [`Loan`] holds that map,
//!   and the *shelf* is the slot in which the node publishes the loan.
//! - The *read floor* is the oldest state that a read may return, chiefly the highest log index that the client has
//!   seen.
//!
//! # The order of requests
//!
//! Requests are sent outside the lock, but must leave in the order in which the machine made them. They therefore wait
//! in the queue `unsent`, and only the thread that has set `is_sending` sends:
//!
//! 1. In `take_requests_to_send`, thread A empties the queue and sets `is_sending`.
//! 2. While A sends, thread B queues a request. B finds `is_sending` set, and returns without sending.
//! 3. In `perform_io`, A clears the flag, goes back to step 1, and so sends B's request.
//!
//! A failed send or an immediate response makes A call `apply_input` again, from within `perform_io`. The nested call
//! acts as thread B does: it queues its requests, and sends none. So the recursion ends there.
//!
//! # The end of a client
//!
//! | flag                | set when                          | effect                                                 |
//! |---------------------|-----------------------------------|--------------------------------------------------------|
//! | `is_closed`         | a close begins                    | new calls are refused; writes that were sent continue  |
//! | `is_shut_down`      | the close is complete             | no more I/O is done, and all callers stop waiting      |
//! | `has_runtime_ended` | the tokio runtime has shut down   | all callers stop waiting, because no timer fires       |

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError, Weak};
use std::time::Duration;

use raftmap_process::fork::Origin;
use raftmap_process::runtime::boxed;
use smallvec::SmallVec;
use tokio::runtime::Handle;
use tokio::sync::{Notify, oneshot};

use super::flush::BatchFlushTasks;
use super::inline::{self, CallerThreadReplica};
use super::link::{ConnectionListener, Connector, LocalServer, SendOutcome, ServerLink};
use super::shelf::{LentMapReader, Loan};
use super::shortcuts::ShortcutCell;
use crate::clerk::NodeFailure;
use crate::clerk::lease::renewal::RenewalThread;
use crate::clerk::machine::id_map::IdMap;
use crate::clerk::machine::{
    CallId, CallOutcome, ClientAction, ClientMachine, Reads, ServerAddress, ServerId, UnsentRequestReason,
};
use crate::clerk::queue::Workers;
use crate::clerk::{UNRESOLVED_WRITES_MAX, clock};
use crate::wire::WireError;
use crate::wire::client::{Request, Response};
use crate::wire::members::Address;

/// How long a connection outlives its client, so that the request to close the session arrives.
const CONNECTION_LINGER_AFTER_CLOSE: Duration = Duration::from_secs(1);

/// The number of actions for which the output buffer keeps its capacity after a burst.
const OUTPUT_BUFFER_CAPACITY_KEPT: usize = 256;

/// The state that all clones of a client share.
pub(in crate::clerk) struct ClientCore {
    state: Mutex<ClientDriverState>,
    /// Opens the connections to remote servers.
    pub(in crate::clerk) connector: Connector,
    /// The system uptime at which the client started. That clock advances during system suspend, as the staleness bound
    /// of reads requires.
    started: Duration,
    /// Wakes the timer task.
    timer: Arc<Notify>,
    /// The runtime for the client's tasks. It is stored because responses of the in-process node arrive on that node's
    /// thread, outside this runtime.
    pub(in crate::clerk) runtime: Handle,
    /// Whether new calls are refused. Only set under the lock of `state`.
    is_closed: AtomicBool,
    /// Whether the client was closed because its node has failed, so that its errors give the node's reason.
    pub(in crate::clerk) has_ended_with_node: AtomicBool,
    /// Notified when `is_closed` is set.
    closing: Notify,
    /// Tells whether this process is a fork of the process that created the client.
    origin: Origin,
    /// The state that a forked child uses instead of `state`, whose lock may be held by a thread that does not exist in
    /// the child. It is the state of a client that has shut down.
    forked_state: OnceLock<Box<Mutex<ClientDriverState>>>,
    /// Reads the in-process node's map directly, without the lock of `state`.
    pub(in crate::clerk) lent_map_reader: LentMapReader,
    /// The shortcuts to a guest's host.
    pub(in crate::clerk) shortcuts: ShortcutCell,
    /// What the workers of each queue share.
    pub(in crate::clerk) workers: Workers,
    /// Where this client's leases are renewed.
    pub(in crate::clerk) renewal_thread: RenewalThread,
    /// The device and the inode of a private map's directory, which tell it from its copies.
    pub(in crate::clerk) directory: OnceLock<(u64, u64)>,
    /// The number of records of typed maps that this client has stored or removed, plus 1.
    #[cfg(feature = "json")]
    pub(in crate::clerk) typed_record_changes: Arc<std::sync::atomic::AtomicU64>,
    /// Tells why the in-process node has failed, for error messages.
    pub(in crate::clerk) node_failure: OnceLock<NodeFailure>,
    /// The data directory of this client's node, if it must be on lasting storage for the node to serve other machines.
    pub(in crate::clerk) dir_that_must_last: OnceLock<std::path::PathBuf>,
    /// The replica of a private map: the part of the node that serves requests. A blocking caller may run it on its own
    /// thread.
    pub(in crate::clerk) replica: OnceLock<Weak<dyn CallerThreadReplica>>,
}

/// The state behind the client's lock: the state machine, with its callers and connections.
pub(in crate::clerk) struct ClientDriverState {
    pub(in crate::clerk) machine: ClientMachine,
    /// The channel on which the caller of each call waits for the outcome.
    pub(in crate::clerk) callers: IdMap<CallId, oneshot::Sender<CallOutcome>>,
    /// The connection to each server, indexed by `ServerId`.
    pub(in crate::clerk) links: Vec<Option<Connection>>,
    /// The generation of the latest connection. Generations count up from 1, across all servers.
    pub(in crate::clerk) last_generation: u64,
    /// An empty buffer that is exchanged for the state machine's outputs, to avoid an allocation per input.
    outputs: Vec<ClientAction>,
    /// The time at which the timer task wakes next, or `None` if it waits for a notification.
    pub(in crate::clerk) timer_at: Option<Duration>,
    /// The tasks that send the *open write batch*: the concurrent writes that the machine is collecting for one
    /// request.
    pub(super) flushers: BatchFlushTasks,
    /// The requests that have not been passed to a connection yet, in order.
    unsent: SmallVec<PendingSend, 1>,
    /// Whether a thread is passing requests to the connections. That thread also takes the requests that are added
    /// meanwhile, so that no request overtakes another.
    is_sending: bool,
    /// Whether the client's runtime has shut down, and with it the timer task and the connections.
    pub(in crate::clerk) has_runtime_ended: bool,
    /// Whether the client is closed for good, and does no more I/O.
    is_shut_down: bool,
}

/// An established connection, with the generation that tells it from earlier connections to the same server.
#[derive(Clone)]
pub(in crate::clerk) struct Connection {
    pub(in crate::clerk) link: ServerLink,
    pub(in crate::clerk) generation: u64,
}

impl ClientCore {
    /// Creates the shared state for `machine`, and starts its timer task. Must be called within a tokio runtime.
    pub(in crate::clerk) fn start(machine: ClientMachine, connector: Connector) -> Arc<Self> {
        let state = ClientDriverState::new(machine);
        let timer = Arc::new(Notify::new());
        let started = clock::time_since_boot();
        let runtime = Handle::current();
        let core = Arc::new(Self {
            state: Mutex::new(state),
            connector,
            started,
            timer: timer.clone(),
            runtime,
            is_closed: AtomicBool::new(false),
            has_ended_with_node: AtomicBool::new(false),
            closing: Notify::new(),
            origin: Origin::current(),
            forked_state: OnceLock::new(),
            lent_map_reader: LentMapReader::default(),
            shortcuts: ShortcutCell::default(),
            workers: Workers::default(),
            renewal_thread: RenewalThread::for_current_runtime(),
            directory: OnceLock::new(),
            #[cfg(feature = "json")]
            typed_record_changes: Arc::new(1.into()),
            node_failure: OnceLock::new(),
            dir_that_must_last: OnceLock::new(),
            replica: OnceLock::new(),
        });

        tokio::spawn(boxed(run_client_timer_task(TimerTaskGuard(Arc::downgrade(&core)), timer)));
        core
    }

    /// Attaches the in-process node, or the next host of a shared map, as the client's first server.
    ///
    /// `local` builds the connection from the forwarder for its events. The same forwarder is also returned.
    pub(in crate::clerk) fn attach_local_node(
        self: &Arc<Self>,
        local: impl FnOnce(ConnectionEventForwarder) -> Arc<dyn LocalServer>,
    ) -> ConnectionEventForwarder {
        let server = ServerId(0);
        let generation = self.lock().next_connection_generation();
        let events = ConnectionEventForwarder { core: Arc::downgrade(self), server, generation };

        let link = ServerLink::Local(local(events.clone()));
        self.apply_input(|state, now| {
            // So far, the client of a shared member has reached the member over the network.
            if state.machine.address(server).is_some() {
                state.machine.on_member_started_here(now);
            }
            state.on_connected(now, server, Connection { link, generation });
        });
        events
    }

    /// Gives this client the same direct access to the in-process node as `other` has: to its map, its replica and the
    /// cause of its failure.
    pub(in crate::clerk) fn use_node_of(&self, other: &Self) {
        self.lent_map_reader.attach_shelf_of(&other.lent_map_reader);
        if let Some(replica) = other.replica.get() {
            let _set_once = self.replica.set(replica.clone());
        }
        if let Some(failure) = other.node_failure.get() {
            let _set_once = self.node_failure.set(failure.clone());
        }
    }

    /// Runs `input` under the lock, with the state and the current time, and then carries out the actions that result.
    pub(in crate::clerk) fn apply_input<T>(
        self: &Arc<Self>,
        input: impl FnOnce(&mut ClientDriverState, Duration) -> T,
    ) -> T {
        let mut state = self.lock();

        // Reads of the lent map bypass the state machine, but no read of a client may see an older state than an
        // earlier one. So tell the machine the log index that those reads have reached, and afterwards tell them the
        // machine's.
        self.lent_map_reader.report_reads_to(&mut state.machine);
        let result = input(&mut state, self.now());
        self.lent_map_reader.copy_read_floor_from(&state.machine);

        let work = state.collect_io();
        drop(state);
        self.perform_io(work);
        result
    }

    /// Applies the input that starts a call without a deadline.
    ///
    /// A blocking caller of a private map would only sleep until the node's thread has served the request. If the
    /// replica is idle, this thread therefore runs the replica itself (*inline*), which saves a switch of threads. In a
    /// guest, it receives the response itself.
    pub(in crate::clerk) fn apply_input_inline(
        self: &Arc<Self>,
        input: impl FnOnce(&mut ClientDriverState, Duration),
    ) {
        // `serve_inline` takes an `FnMut`, but `input` can only be called once.
        let mut input = Some(input);
        self.serve_inline(&mut || {
            if let Some(input) = input.take() {
                self.apply_input(input);
            }
        });
    }

    /// Calls `submit`, and does as much of the work for its request as this thread is permitted to.
    #[inline]
    fn serve_inline(&self, submit: &mut dyn FnMut()) {
        // The blocking API gives its thread the permission to block, once per call. Async callers never have it.
        if let Some(replica) = self.replica.get() {
            if inline::take_block_permission()
                && let Some(replica) = replica.upgrade()
            {
                return replica.submit_and_serve(submit);
            }
        } else if let Some(host) = self.shortcuts.host()
            && let Some(run_wait) = inline::take_wait_permission()
        {
            return host.submit_and_receive(submit, run_wait);
        }
        submit();
    }

    /// Applies `read` to the clone of its map that the in-process node has lent, if that is as fresh as `reads`
    /// requires. Returns `None` if the read must be sent as a request instead.
    ///
    /// A caller that must stay in one cluster passes, as `bound`, the value that `cluster_changes` had in that cluster.
    /// If the value differs, the result is `None`.
    pub(in crate::clerk) fn read_from_lent_map<T>(
        &self,
        reads: Reads,
        bound: Option<u64>,
        read: impl FnOnce(&Arc<Loan>) -> Option<T>,
    ) -> Option<T> {
        self.lent_map_reader.read_if_fresh(reads, bound, || self.now(), read)
    }

    /// Does the I/O that an input has caused. The lock must not be held.
    fn perform_io(self: &Arc<Self>, work: PendingIo) {
        if work.wakes_timer {
            self.timer.notify_one();
        }
        if let Some(flusher) = work.flusher {
            flusher.notify_one();
        }

        for (caller, outcome) in work.outcomes {
            // The send fails if the caller was dropped, and such a caller removes its call itself.
            let _gone = caller.send(outcome);
        }

        for connect in work.connects {
            self.connect(connect);
        }

        // `work.sends` is non-empty only if this thread has set `is_sending`. Keep sending until the queue stays empty.
        let mut sends = work.sends;
        while !sends.is_empty() {
            // Send outside the lock, because the in-process node may respond synchronously.
            for send in sends {
                self.send(send);
            }

            let mut state = self.lock();
            state.is_sending = false;
            sends = state.take_requests_to_send();
        }
    }

    /// Passes a request to its connection. A failure is a new input for the state machine, and so re-enters
    /// `apply_input`, which is safe because the lock is free.
    fn send(self: &Arc<Self>, send: PendingSend) {
        let PendingSend { server, connection, request } = send;
        // A batch of writes has one id for each write.
        let ids = request.response_ids();
        let (outcome, generation) = match connection {
            Some(Connection { link, generation }) => (link.send(request), Some(generation)),
            None => (SendOutcome::Gone, None),
        };

        match outcome {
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

    /// Spawns a task that connects to a server, and reports the result to the state machine.
    fn connect(self: &Arc<Self>, connect: PendingConnect) {
        let PendingConnect { server, address, timeout, generation } = connect;

        // The task must not keep a dropped client alive.
        let weak = Arc::downgrade(self);
        let connector = self.connector.clone();

        self.runtime.spawn(boxed(async move {
            let events = ConnectionEventForwarder { core: weak.clone(), server, generation };
            let link = connector.connect_by_name(&address, timeout, events).await;

            let Some(core) = weak.upgrade() else { return };
            if let Err(error) = &link {
                tracing::debug!(
                    %address,
                    error = error.why,
                    "cannot connect"
                );
            }

            core.apply_input(|state, now| match link {
                // The server is a shared member, which this process has begun to run meanwhile.
                _ if state.machine.address(server).is_none() => {}
                Ok((link, resolved_address)) => {
                    state.machine.set_resolved_address(server, resolved_address);
                    state.on_connected(now, server, Connection { link, generation });
                }
                Err(error) => state.machine.on_connect_failed(now, server, error),
            });
        }));
    }

    /// Forgets a call whose caller no longer waits for it.
    pub(in crate::clerk) fn forget_call(self: &Arc<Self>, id: CallId) {
        self.apply_input(|state, now| {
            state.callers.remove(&id);
            state.machine.forget_call(now, id);
        });
    }

    /// Refuses new calls, and ends all calls except the writes that may have been executed.
    pub(in crate::clerk) fn refuse_new_calls(self: &Arc<Self>) {
        self.apply_input(|state, now| {
            self.is_closed.store(true, Ordering::Release);
            state.machine.end_calls_without_effect(now);
        });
        self.closing.notify_waiters();
    }

    /// Ends all calls, closes the connections and stops the timer task.
    pub(in crate::clerk) fn close(self: &Arc<Self>) {
        self.refuse_new_calls();
        let links = self.apply_input(|state, _| {
            state.is_shut_down = true;
            std::mem::take(&mut state.links)
        });

        // Drop the connections outside the lock, because each reports its end to this client.
        drop(links);
        self.renewal_thread.stop();
        self.timer.notify_one();
    }

    /// Returns whether new calls are refused.
    #[inline]
    pub(in crate::clerk) fn is_closed(&self) -> bool {
        self.is_closed.load(Ordering::Acquire)
    }

    /// Waits until new calls are refused.
    pub(in crate::clerk) async fn wait_until_closing(&self) {
        // Register before checking the flag, so that no notification is missed.
        let closing = self.closing.notified();
        if !self.is_closed() {
            closing.await;
        }
    }

    /// Returns whether no server can be asked any more: all are permanently gone, the client is closed, or this process
    /// is a fork.
    pub(in crate::clerk) fn has_no_server_left(&self) -> bool {
        self.is_closed() || self.origin.is_ancestor() || self.lock().machine.has_no_server_left()
    }

    /// Returns whether every server has refused this client's identity, or is refused for its cluster or history.
    pub(in crate::clerk) fn is_refused_by_all(&self) -> bool {
        self.lock().machine.is_refused_by_all()
    }

    /// Returns whether the latest refusal of `call` was that the node has no free file descriptor.
    pub(in crate::clerk) fn was_refused_for_descriptors(&self, call: CallId) -> bool {
        self.lock().machine.was_refused_for_descriptors(call)
    }

    /// Returns whether the servers lack what the client has seen.
    pub(in crate::clerk) fn has_lost_history(&self) -> bool {
        self.lock().machine.has_lost_history()
    }

    /// Returns how often the client has moved to a restored or new cluster. Takes no lock once the client is in its own
    /// node's cluster, because the count is then final.
    pub(in crate::clerk) fn cluster_changes(&self) -> u64 {
        self.lent_map_reader.cluster_changes().unwrap_or_else(|| self.lock().machine.cluster_changes())
    }

    /// Returns the state machine's time: the time since the client started.
    fn now(&self) -> Duration {
        clock::time_since_boot().saturating_sub(self.started)
    }

    /// Locks the state. Poisoning is ignored, because the state machine changes in whole steps, so a panic elsewhere
    /// leaves it consistent.
    fn lock(&self) -> MutexGuard<'_, ClientDriverState> {
        let state = if self.origin.is_ancestor() { self.forked_state() } else { &self.state };
        state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns the state that replaces the client's own in a forked child.
    #[cold]
    fn forked_state(&self) -> &Mutex<ClientDriverState> {
        self.forked_state.get_or_init(|| {
            let machine =
                ClientMachine::new(vec![ServerAddress::Local { alias: None }], UNRESOLVED_WRITES_MAX);
            Box::new(Mutex::new(ClientDriverState { is_shut_down: true, ..ClientDriverState::new(machine) }))
        })
    }
}

/// The I/O that results from an input, to be done outside the lock.
struct PendingIo {
    connects: Vec<PendingConnect>,
    sends: SmallVec<PendingSend, 1>,
    /// The outcomes of the calls that have ended, each with the channel to its caller.
    outcomes: Vec<(oneshot::Sender<CallOutcome>, CallOutcome)>,
    /// Whether the timer task must be woken, because the next timer is earlier than it expects.
    wakes_timer: bool,
    /// The task to wake so that it sends the open write batch.
    flusher: Option<Arc<Notify>>,
}

/// A connection attempt that is to be started.
struct PendingConnect {
    server: ServerId,
    address: Address,
    timeout: Duration,
    generation: u64,
}

/// A request that is to be sent.
struct PendingSend {
    server: ServerId,
    /// The server's connection when the request was made, or `None` if it had none.
    connection: Option<Connection>,
    request: Request,
}

impl ClientDriverState {
    pub(in crate::clerk) fn new(machine: ClientMachine) -> Self {
        Self {
            machine,
            callers: IdMap::default(),
            links: Vec::new(),
            last_generation: 0,
            outputs: Vec::new(),
            timer_at: None,
            flushers: BatchFlushTasks::default(),
            unsent: SmallVec::new(),
            is_sending: false,
            has_runtime_ended: false,
            is_shut_down: false,
        }
    }

    /// Takes the state machine's actions, and returns the I/O that they require.
    fn collect_io(&mut self) -> PendingIo {
        let mut work = PendingIo {
            connects: Vec::new(),
            sends: SmallVec::new(),
            outcomes: Vec::new(),
            wakes_timer: false,
            flusher: None,
        };

        // Take the machine's actions, and leave it the empty buffer.
        let mut outputs = std::mem::take(&mut self.outputs);
        self.machine.swap_outputs(&mut outputs);
        if self.is_shut_down {
            // Dropping a caller's channel ends its wait.
            self.callers.clear();
            self.unsent.clear();
            return work;
        }

        for output in outputs.drain(..) {
            self.prepare_action(output, &mut work);
        }
        outputs.shrink_to(OUTPUT_BUFFER_CAPACITY_KEPT);
        self.outputs = outputs;

        if self.has_runtime_ended {
            // Without a timer and connections, no caller would ever get a response.
            self.callers.clear();
        }

        work.sends = self.take_requests_to_send();
        work.flusher = self.flushers.flusher_to_wake(&self.machine);

        // A timer that has become later needs no wake-up: the task then wakes early and finds nothing to do.
        let next_tick_at = self.machine.next_tick_at();
        work.wakes_timer = match (next_tick_at, self.timer_at) {
            (Some(next_tick_at), Some(timer_at)) => next_tick_at < timer_at,
            (Some(_), None) => true,
            (None, _) => false,
        };
        if work.wakes_timer {
            self.timer_at = next_tick_at;
        }

        work
    }

    /// Does the part of `action` that needs the lock, and queues the rest.
    #[inline]
    fn prepare_action(&mut self, action: ClientAction, work: &mut PendingIo) {
        match action {
            ClientAction::Connect(server) => {
                let generation = self.next_connection_generation();
                let timeout = self.machine.handshake_timeout(server);
                if let Some(address) = self.machine.address(server).cloned() {
                    work.connects.push(PendingConnect { server, address, timeout, generation });
                }
            }
            ClientAction::Disconnect(server) => {
                if let Some(connection) = self.take_connection(server) {
                    connection.link.prevent_reuse();
                }
            }
            ClientAction::Send(server, request) => {
                let connection = self.connection(server).cloned();
                self.unsent.push(PendingSend { server, connection, request });
            }
            ClientAction::Finish(id, outcome) => {
                // The calls that the machine starts by itself have no caller.
                if let Some(caller) = self.callers.remove(&id) {
                    work.outcomes.push((caller, outcome));
                }
            }
        }
    }

    /// Takes the queued requests and sets `is_sending`, which `perform_io` clears after sending them. Returns no
    /// requests if `is_sending` is set already.
    fn take_requests_to_send(&mut self) -> SmallVec<PendingSend, 1> {
        if self.is_sending || self.unsent.is_empty() {
            return SmallVec::new();
        }

        self.is_sending = true;
        std::mem::take(&mut self.unsent)
    }

    /// Allocates the generation for a new connection.
    fn next_connection_generation(&mut self) -> u64 {
        self.last_generation += 1;
        self.last_generation
    }

    fn connection(&self, server: ServerId) -> Option<&Connection> {
        self.links.get(server.0)?.as_ref()
    }

    /// Removes and returns the connection to `server`, if there is one.
    fn take_connection(&mut self, server: ServerId) -> Option<Connection> {
        self.links.get_mut(server.0)?.take()
    }

    /// Registers a new connection, and passes what its server has reported to the state machine.
    pub(in crate::clerk) fn on_connected(&mut self, now: Duration, server: ServerId, connection: Connection) {
        // The machine judges the new server by the cluster of the in-process node, so bring that up to date first.
        self.poll_local_cluster_id(now);

        if self.links.len() <= server.0 {
            self.links.resize_with(server.0 + 1, || None);
        }
        if let ServerLink::Remote(handle) = &connection.link {
            let welcome = handle.welcome();
            self.machine.on_welcome(server, welcome.node, Some(welcome.timing));
        }
        let (info, history) = connection.link.latest_report();
        if let Some(slot) = self.links.get_mut(server.0) {
            *slot = Some(connection);
        }

        self.machine.on_server_history(server, history);
        self.machine.on_server_cluster_info(now, server, info);
    }

    /// Passes the in-process node's current cluster id to the state machine. Unlike a remote server, that node does not
    /// announce a change, so the client must poll.
    pub(in crate::clerk) fn poll_local_cluster_id(&mut self, now: Duration) {
        if let Some(Connection { link: ServerLink::Local(node), .. }) = self.connection(ServerId(0)) {
            let info = node.cluster_info();
            self.machine.on_server_cluster_info(now, ServerId(0), info);
        }
    }

    /// Passes a response to the state machine, unless its connection has been replaced.
    fn on_response(&mut self, now: Duration, server: ServerId, generation: u64, response: Response) {
        // An earlier connection may have led to another cluster.
        if self.connection(server).is_some_and(|known| known.generation != generation) {
            return;
        }

        // The machine must know the in-process node's cluster before it handles a response. A response to a write needs
        // no new poll, because only the cluster that opened the session can answer a write.
        if !response.answers_write() || !self.machine.has_local_cluster_id() {
            self.poll_local_cluster_id(now);
        }

        self.machine.on_response(now, server, response);
    }

    /// Handles the loss of the connection of `generation`, where `None` means that a request found no connection. Does
    /// nothing if that connection has already been removed or replaced.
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

/// Passes the events of one connection to its client. Events that arrive after the client was dropped are ignored.
#[derive(Clone)]
pub(crate) struct ConnectionEventForwarder {
    core: Weak<ClientCore>,
    server: ServerId,
    generation: u64,
}

impl ConnectionEventForwarder {
    /// Reports that the in-process node has stopped, after answering every request that it had accepted.
    pub(crate) fn on_node_stopped(&self) {
        if let Some(core) = self.core.upgrade() {
            core.apply_input(|state, now| {
                if state.connection(self.server).is_some_and(|known| known.generation == self.generation) {
                    state.take_connection(self.server);
                    state.machine.on_link_closed_cleanly(now, self.server);
                }
            });
        }
    }

    /// Passes several responses to the client, taking its lock only once.
    pub(crate) fn deliver_responses(&self, responses: impl IntoIterator<Item = Response>) {
        if let Some(core) = self.core.upgrade() {
            core.apply_input(|state, now| {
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
            Err(error) => tracing::warn!(
                %error,
                "cannot decode a response"
            ),
        }
    }

    fn on_responses(&self, responses: Vec<Response>) {
        self.deliver_responses(responses);
    }

    fn on_cluster_info_changed(&self) {
        if let Some(core) = self.core.upgrade() {
            core.apply_input(|state, now| {
                // If the connection is not registered yet, `on_connected` will read the new cluster id.
                if let Some(connection) = state.connection(self.server)
                    && connection.generation == self.generation
                {
                    let (info, history) = connection.link.latest_report();
                    state.machine.on_server_history(self.server, history);
                    state.machine.on_server_cluster_info(now, self.server, info);
                }
            });
        }
    }

    fn on_closed(&self) {
        if let Some(core) = self.core.upgrade() {
            core.apply_input(|state, now| state.on_link_lost(now, self.server, Some(self.generation)));
        }
    }
}

impl Drop for ClientCore {
    /// Stops the timer task, and sends a request to close the session without waiting for the response.
    fn drop(&mut self) {
        self.timer.notify_one();

        let state = self.state.get_mut().unwrap_or_else(PoisonError::into_inner);
        let Some((server, request)) = state.machine.take_close_session_request() else {
            return;
        };
        if state.has_runtime_ended {
            return;
        }

        let Some(Connection { link, .. }) = state.connection(server).cloned() else { return };
        let was_sent = link.send(request) == SendOutcome::Sent;

        // Keep a remote connection open for a moment, or the request would be lost with it.
        if let ServerLink::Remote(connection) = link
            && was_sent
        {
            let kept = (connection, self.connector.clone());
            self.runtime.spawn(boxed(async move {
                tokio::time::sleep(CONNECTION_LINGER_AFTER_CLOSE).await;
                drop(kept);
            }));
        }
    }
}

/// The timer task's reference to its client, which also detects the shutdown of the runtime. If the task is dropped
/// while the client exists, whether or not it has started, the runtime has shut down.
struct TimerTaskGuard(Weak<ClientCore>);

impl Drop for TimerTaskGuard {
    fn drop(&mut self) {
        if let Some(core) = self.0.upgrade() {
            core.apply_input(|state, _| state.has_runtime_ended = true);
        }
    }
}

/// Ticks the state machine whenever a timer is due, until the client is closed or dropped. `timer` wakes the task when
/// the next timer has moved.
async fn run_client_timer_task(guard: TimerTaskGuard, timer: Arc<Notify>) {
    loop {
        let Some(core) = guard.0.upgrade() else { return };
        let wait = {
            let mut state = core.lock();
            if state.is_shut_down {
                return;
            }
            state.timer_at = state.machine.next_tick_at();
            state.timer_at.map(|at| at.saturating_sub(core.now()))
        };

        if wait == Some(Duration::ZERO) {
            core.apply_input(|state, now| state.machine.tick(now));
            continue;
        }

        // Hold only the weak reference while sleeping, so that the client can be dropped.
        drop(core);
        match wait {
            // After a timeout and after a notification alike, check again.
            Some(wait) => drop(tokio::time::timeout(wait, timer.notified()).await),
            None => timer.notified().await,
        }
    }
}
