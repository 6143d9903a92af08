//! The client's state machine. It decides which server gets each request, when to retry, and how each call ends.
//!
//! The machine has no sockets and no clock. Its *driver* (`connection/driver.rs`, or the simulator) passes in new calls
//! and network events together with the current time, and carries out the [`ClientAction`]s that result. All times are
//! durations since the client started.
//!
//! A *call* is one operation of the application, and each request that is sent for the call is an *attempt*. A write
//! takes these steps:
//!
//! 1. [`ClientMachine::start_write`] creates the call. If the client has no [session](crate::kv::SessionId), the call
//!    waits until one has been opened.
//! 2. The write gets the session's next sequence number, and is sent to the *current server*, which the client takes to
//!    be the leader.
//! 3. After a redirect, a lost connection or a silence, the write is sent again with the same number. The map executes
//!    each number only once, however many attempts arrive (Raft thesis 6.3).
//! 4. A response or the deadline ends the call, and the driver gets [`ClientAction::Finish`].
//!
//! An attempt that was sent and got no definite response leaves its call *in doubt*. From then on, only a response for
//! the same sequence number can show whether the write was applied; a timeout cannot. A write that is in doubt at its
//! deadline ends as [`CallOutcome::Unknown`] and is *parked*: it keeps its number, so that the caller can resume it.
//!
//! # States of a call
//!
//! | `CallState` | the call waits for               | and then becomes                                      |
//! |-------------|----------------------------------|-------------------------------------------------------|
//! | `Ready`     | a connection                     | `Sent`, or `Blocked` if it gets no sequence number    |
//! | `Blocked`   | a session, or a free number      | `Ready`                                               |
//! | `Sent`      | a response                       | finished, or `Ready` or `Pausing` for another attempt |
//! | `Pausing`   | the end of a pause               | `Ready`                                               |
//! | `Parked`    | its caller, to resume the write  | `Ready`, or finished if the outcome is settled        |
//!
//! # Terms
//!
//! - A *batch* is one request that carries several concurrent writes. To *split* a batch is to turn its writes into
//!   ordinary calls, so that each can be retried or ended alone.
//! - A [guest](crate::hosting::sharing) is the client of a [private map](crate::Node::open) that another process runs.
//! - A *change of cluster* happens when the client's addresses lead to a cluster that was restored from the
//!   client's. It ends the calls that are *bound* to the old cluster, for example by having been sent there.
//!
//! # Submodules
//!
//! These submodules each have a type with a state of its own, and know nothing of the machine:
//!
//! | module           | job                                                                  |
//! |------------------|----------------------------------------------------------------------|
//! | `calls`          | stores the calls in flight, with their states and timers             |
//! | `servers`        | tracks the known servers, and which of them is current               |
//! | `members`        | decides when to fetch the list of members, and which list counts     |
//! | `cluster_id`     | decides whether a server's cluster is accepted, refused or followed  |
//! | `opener`         | decides when to ask for a session                                    |
//! | `sequences`      | hands out sequence numbers                                           |
//! | `freshness`      | decides how fresh a read must be, and which servers may serve it     |
//! | `read_snapshots` | remembers which server holds each read snapshot                      |
//! | `lent`           | serves reads directly from the map of a node in this process         |
//!
//! The machine connects those types. This file has its entry points, its timers and the sending of requests, and these
//! submodules have the rest:
//!
//! | module           | job                                                                  |
//! |------------------|----------------------------------------------------------------------|
//! | `links`          | handles connection events, and chooses the server for a call         |
//! | `search`         | finds the successor of a silent leader                               |
//! | `cluster`        | accepts or refuses a server, and carries out a change of cluster     |
//! | `history`        | notices that the cluster has lost what the client has seen           |
//! | `sessions`       | opens and closes the session, and builds the requests of writes      |
//! | `batches`        | sends concurrent writes as one request                               |
//! | `gets`           | sends concurrent gets as one request                                 |
//! | `cancellations`  | settles a write in doubt that the leader refuses                     |
//! | `turns`          | starts the reads and the commit of an interactive transaction        |
//! | `reads`          | starts reads, retries stale ones, and closes unused read snapshots   |
//! | `responses`      | handles responses and refusals                                       |
//! | `failures`       | ends the calls that get no result, and explains why                  |
//! | `private`        | has the rules for a private map, also a shared or read-only one      |

mod batches;
mod calls;
mod cancellations;
mod cluster;
mod cluster_id;
mod failures;
mod freshness;
mod gets;
mod history;
pub mod id_map;
mod lent;
mod links;
mod members;
mod opener;
mod private;
pub(crate) mod read_snapshots;
mod reads;
mod responses;
mod search;
pub mod sequences;
pub mod servers;
mod sessions;
mod turns;

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::Duration;

pub(super) use self::batches::BATCHABLE_WRITE_BYTES_MAX;
use self::batches::WriteBatcher;
use self::calls::{CallKind, CallState, CallTable, ClientCall, WritePayload};
use self::cluster_id::CurrentCluster;
pub use self::cluster_id::ServerClusterInfo;
use self::failures::Obstacle;
use self::freshness::ReadFreshness;
pub use self::freshness::{ReadFreshnessFloor, Reads};
use self::gets::GetBatcher;
use self::history::SeenHistory;
use self::id_map::IdMap;
use self::members::MemberListRefresh;
use self::opener::SessionOpener;
use self::private::GuestState;
pub(super) use self::read_snapshots::READ_SNAPSHOT_CLOSE_TIMEOUT;
use self::read_snapshots::ReadSnapshotLocations;
use self::sequences::SequenceNumbers;
use self::servers::ServerList;
pub use self::servers::{ConnectFailure, ConnectFailureKind, ServerAddress, ServerId};
use super::error::Limit;
use crate::kv::{Command, SessionId, Transaction, UnencodedWrite};
use crate::wire::client::{Refusal, Request, RequestBody, ResponseBody};
use crate::wire::members::Address;

/// The first pause of the exponential backoff while a server is busy.
const BUSY_BACKOFF_MIN: Duration = Duration::from_millis(5);

/// The longest pause of the backoff. It is also the pause after a refusal that is unlikely to be lifted soon.
const BUSY_BACKOFF_MAX: Duration = Duration::from_millis(160);

/// How often the backoff doubles its pause, which then has reached [`BUSY_BACKOFF_MAX`].
const BUSY_BACKOFF_DOUBLINGS_MAX: u32 = 5;

/// The deadline of a call that may wait for ever, and the time of a timer that never fires.
pub(crate) const NO_DEADLINE: Duration = Duration::MAX;

/// The maximum number of calls in flight per client, including parked writes. Further calls are refused without being
/// sent.
pub(crate) const CALLS_IN_FLIGHT_MAX: usize = 65_536;

/// The id of a call in flight.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct CallId(pub u64);

impl From<CallId> for u64 {
    fn from(id: CallId) -> Self {
        id.0
    }
}

/// An action that the state machine asks its driver to carry out.
#[derive(Debug, PartialEq, Eq)]
pub enum ClientAction {
    /// Connect to the server, and report the result with `on_server_cluster_info` or `on_connect_failed`.
    Connect(ServerId),
    /// Close the server's connection, and report no further events of that connection.
    Disconnect(ServerId),
    /// Send the request on the server's connection.
    Send(ServerId, Request),
    /// Give the outcome to the caller, because the call has ended.
    Finish(CallId, CallOutcome),
}

/// Why a request did not leave this process.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum UnsentRequestReason {
    /// The connection is up, but its send queue is full.
    NoRoom,
    /// The connection is gone; a call of `on_link_down` follows.
    NoLink,
}

/// How a call ended.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum CallOutcome {
    /// The call succeeded with this response.
    Done(ResponseBody),
    /// Definitely not done: the call was refused for this reason.
    NotDone(Refusal),
    /// Definitely not done: no server answered before the deadline.
    NoAnswer,
    /// Definitely not done: the client could not connect to any server. Holds the error message of a failed connection
    /// attempt.
    Unreached(String),
    /// Definitely not done: other servers named the leader, but the client could not connect to it.
    LeaderUnreached {
        /// The leader's node id.
        leader: u64,
        /// The leader's address, as the other servers report it.
        address: SocketAddr,
        /// Why the connection failed.
        why: String,
    },
    /// Definitely not done: this client is at one of its own limits.
    Full(Limit),
    /// Definitely not done: the call belongs to a cluster that this client has left.
    ClusterChanged,
    /// Definitely not done: the servers lack what this client has seen, or belong to another cluster. Holds the message.
    HistoryLost(String),
    /// Definitely not done: the map is read-only.
    ReadOnly,
    /// The write may have been executed. The machine keeps the call until the caller resumes or forgets it.
    Unknown,
    /// The session expired while the write was in doubt, so no server can tell any more whether it was executed.
    Expired,
}

/// The state of one client: its servers, its session and its calls in flight.
///
/// A write in flight is either in `calls` or in `batches`, never in both. Every entry of `requests` refers to a call in
/// `calls`.
#[derive(Debug)]
pub struct ClientMachine {
    /// The known servers, and the state of the connection to each.
    servers: ServerList,
    /// The cluster that this client currently uses.
    cluster: CurrentCluster,
    /// The open session, if any. It hands out the writes' sequence numbers, and tracks which of them have no outcome
    /// yet.
    numbers: SequenceNumbers,
    /// The attempts to open a session.
    opener: SessionOpener,

    /// The latest explanation from a node that serves no requests at present. A call that finds no leader reports this
    /// explanation.
    obstacle: Option<Obstacle>,
    /// The time from which the next reason for a missing leader is logged.
    next_leaderless_warning: Duration,

    /// The calls in flight, except for the writes in `batches`.
    calls: CallTable,
    /// The writes in flight that share a request with other writes.
    batches: WriteBatcher,
    /// The gets that share a request. Each batch that was sent is one call in `calls`.
    get_batches: GetBatcher,

    /// The schedule for fetching the list of members.
    member_refresh: MemberListRefresh,
    /// The server that holds each of this client's read snapshots.
    snapshot_holders: ReadSnapshotLocations,
    /// The request id of the unanswered *probe* to each server. While the leader is silent, probes ask the other
    /// servers who leads.
    probes: BTreeMap<ServerId, u64>,
    /// The call that each unanswered request belongs to, by request id.
    requests: IdMap<u64, CallId>,

    /// What this client has seen of the log, and so how fresh its reads must be.
    freshness: ReadFreshness,
    /// What this client has seen of its cluster's history, and whether the cluster has lost it.
    history: SeenHistory,

    /// Whether every server has permanently refused this client, and none has accepted it since.
    is_refused_by_all: bool,
    /// Whether calls that would change the map are refused.
    is_read_only: bool,
    /// Whether the client belongs to a private map, which has a single server and no network.
    is_private: bool,
    /// Whether another process runs that private map.
    guest: GuestState,

    /// The id for the next call.
    next_call: u64,
    /// The id for the next request.
    next_request: u64,
    /// The id of the first request after the latest loss of a connection. For a guest, requests with lower ids went to
    /// a process that no longer runs the map, and will never be answered.
    first_request_to_server: u64,

    /// The actions that the driver has not taken yet.
    outputs: Vec<ClientAction>,
    /// The time of the latest input.
    now: Duration,
}

impl ClientMachine {
    /// Creates a machine whose sequence numbers start at 1. `servers` must not be empty.
    ///
    /// `window` is how far the sequence numbers may run ahead of the oldest write that has no outcome yet.
    pub fn new(servers: Vec<ServerAddress>, window: u64) -> Self {
        Self::with_random_sequences(servers, window, || 0)
    }

    /// Creates a machine like [`new`](Self::new), but each session's sequence numbers start at a value drawn from
    /// `random`. A client needs this if its cluster may be bootstrapped again, or its process may be cloned.
    pub fn with_random_sequences(
        servers: Vec<ServerAddress>,
        window: u64,
        random: impl FnMut() -> u64 + Send + 'static,
    ) -> Self {
        Self {
            servers: ServerList::new(servers),
            cluster: CurrentCluster::default(),
            numbers: SequenceNumbers::new(window, random),
            opener: SessionOpener::default(),
            obstacle: None,
            next_leaderless_warning: Duration::ZERO,
            calls: CallTable::default(),
            batches: WriteBatcher::default(),
            get_batches: GetBatcher::default(),
            member_refresh: MemberListRefresh::default(),
            snapshot_holders: ReadSnapshotLocations::default(),
            probes: BTreeMap::new(),
            requests: IdMap::default(),
            freshness: ReadFreshness::new(),
            history: SeenHistory::default(),
            is_refused_by_all: false,
            is_read_only: false,
            is_private: false,
            guest: GuestState::default(),
            next_call: 1,
            next_request: 1,
            first_request_to_server: 1,
            outputs: Vec::new(),
            now: Duration::ZERO,
        }
    }

    /// Takes the pending actions. The driver must do so after every input.
    pub fn take_outputs(&mut self) -> Vec<ClientAction> {
        std::mem::take(&mut self.outputs)
    }

    /// Takes the pending actions without allocating, by exchanging them for the buffer `empty`.
    pub fn swap_outputs(&mut self, empty: &mut Vec<ClientAction>) {
        std::mem::swap(&mut self.outputs, empty);
    }

    /// Returns the time at which [`tick`](Self::tick) must be called next, or `None` if no timer is running.
    pub fn next_tick_at(&self) -> Option<Duration> {
        // Connection attempts are only repeated while a call waits for a connection.
        let needs_link = !self.calls.are_all_sent() && !self.servers.current_is_up();
        let connect_at = if needs_link { self.servers.next_connect_at(self.now) } else { None };

        let timers = [
            self.calls.next_timer_at(),
            connect_at,
            self.batches.next_timeout_at(),
            self.opener.due_at(self.now, self.calls.first_awaiting_sequence_number().is_some()),
            self.member_refresh.next_refresh_at(),
        ];
        let earliest = timers.into_iter().flatten().chain(self.servers.leader_search_due_at()).min();
        earliest.filter(|at| *at != NO_DEADLINE)
    }

    /// Returns the address of a server, or `None` for the in-process node.
    pub fn address(&self, server: ServerId) -> Option<&Address> {
        self.servers.address(server)
    }

    /// Returns the addresses at which another client reaches the known servers.
    pub(super) fn known_addresses(&self) -> Vec<ServerAddress> {
        self.servers.addresses().cloned().map(ServerAddress::Remote).collect()
    }

    /// Records the address that the server's name resolved to.
    pub fn set_resolved_address(&mut self, server: ServerId, address: SocketAddr) {
        self.servers.set_resolved_address(server, address);
    }

    /// Returns how long the next handshake with `server` may take.
    pub fn handshake_timeout(&self, server: ServerId) -> Duration {
        self.servers.handshake_timeout(server)
    }

    /// Returns whether all servers are permanently gone. This is never so for a guest, because another process will
    /// take over its map.
    pub fn has_no_server_left(&self) -> bool {
        self.servers.are_all_gone() && !self.is_guest()
    }

    /// Returns whether the latest refusal of `call` was that the node has no free file descriptor.
    pub fn was_refused_for_descriptors(&self, call: CallId) -> bool {
        let refused = Some(CallOutcome::NotDone(Refusal::NoDescriptors));
        self.calls.get(call).is_some_and(|call| call.fallback == refused)
    }

    /// Returns whether every server is ruled out by this client's identity, its cluster or what it has seen.
    pub fn is_refused_by_all(&self) -> bool {
        self.is_refused_by_all || self.has_lost_history()
    }

    /// Returns the session that new writes use, if one is open.
    pub fn session(&self) -> Option<SessionId> {
        self.numbers.session_id()
    }

    /// Returns the number of calls that have not ended. Parked writes do not count.
    pub fn calls_in_flight(&self) -> usize {
        self.call_count() - self.calls.iter().filter(|(_, call)| call.is_parked()).count()
    }

    /// Returns the number of calls that count against [`CALLS_IN_FLIGHT_MAX`].
    fn call_count(&self) -> usize {
        self.calls.len() + self.batches.writes_in_flight() + self.get_batches.gets_without_call()
    }

    // ---- Calls ----

    /// Starts a write, as part of a batch if possible.
    pub fn start_write(&mut self, now: Duration, deadline: Duration, command: Command) -> CallId {
        if let Some(id) = self.write_in_batch(now, deadline, UnencodedWrite::Command((&command).into())) {
            return id;
        }

        let kind = CallKind::Write { number: None, payload: WritePayload::Command(command) };
        self.start_call(now, deadline, kind)
    }

    /// Starts a transaction, as part of a batch if possible.
    pub fn start_transaction(
        &mut self,
        now: Duration,
        deadline: Duration,
        transaction: Transaction,
    ) -> CallId {
        if let Some(id) = self.write_in_batch(now, deadline, UnencodedWrite::Transaction(&transaction)) {
            return id;
        }

        let kind = CallKind::Write { number: None, payload: WritePayload::Transaction(transaction) };
        self.start_call(now, deadline, kind)
    }

    /// Starts a transaction that renews a lease.
    ///
    /// A backlog of writes must not cost the client its locks. The renewal therefore gets the next free sequence number
    /// ahead of all waiting writes, and is exempt from the limit on calls in flight.
    pub fn start_renewal(&mut self, now: Duration, deadline: Duration, transaction: Transaction) -> CallId {
        let kind = CallKind::Write { number: None, payload: WritePayload::Transaction(transaction) };
        self.insert_call(now, ClientCall::new(kind, deadline).into_urgent())
    }

    /// Starts a call that sends `body` as it is, such as a query about the cluster or an admin request. The request must
    /// be idempotent, because it may be sent several times.
    pub fn start_node_call(&mut self, now: Duration, deadline: Duration, body: RequestBody) -> CallId {
        self.start_call(now, deadline, CallKind::Other(body))
    }

    /// Starts a call that closes the session. If no session is open, the call succeeds without a request.
    pub fn close_session(&mut self, now: Duration, deadline: Duration) -> CallId {
        let session = self.numbers.session_id();
        self.start_call(now, deadline, CallKind::Close(session))
    }

    /// Retries a write that ended as `Unknown`, with the same sequence number and a new deadline.
    pub fn resume_unknown_call(&mut self, now: Duration, call: CallId, deadline: Duration) {
        self.begin_input(now);

        // The response of a private map may have arrived while the write was parked.
        if let Some(outcome) = self.take_parked_outcome(call) {
            return self.finish_call(call, outcome);
        }

        let Some(parked) = self.calls.get_mut(call).filter(|call| call.is_parked()) else {
            return;
        };

        // A write in doubt loses its sequence number at a change of cluster. No server can then tell its outcome.
        if parked.is_in_doubt && !parked.is_numbered_write() {
            return self.finish_call(call, CallOutcome::Expired);
        }

        // The leader may have refused this write, for example for lack of space, and the client has then begun to
        // cancel it. Try the write itself first, because the refusal may no longer apply.
        if let Some(cancellation) = &mut parked.cancellation {
            cancellation.send_write_next();
        }

        self.calls.set_deadline(call, deadline);
        self.calls.set_state(call, CallState::Ready);
        self.send_ready_calls();
    }

    /// Forgets a call that its caller has dropped. A write is not sent again, so it is executed at most once.
    pub fn forget_call(&mut self, now: Duration, call: CallId) {
        self.begin_input(now);
        // A batched write must first become an ordinary call, so that it can be removed alone.
        self.split_batch_of_call(call);
        if let Some(call) = self.call_to_forget(call) {
            self.note_abandoned_request(call);
            self.remove_call(call);
        }
        self.send_ready_calls();
    }

    /// Starts an ordinary call: one that is neither urgent nor part of a batch.
    fn start_call(&mut self, now: Duration, deadline: Duration, kind: CallKind) -> CallId {
        self.insert_call(now, ClientCall::new(kind, deadline))
    }

    /// Gives a new call its id and sends it if possible. A call that this client must refuse ends at once.
    fn insert_call(&mut self, now: Duration, mut call: ClientCall) -> CallId {
        self.begin_input(now);
        let id = CallId(self.next_call);
        self.next_call += 1;

        if let Some(why) = self.history_loss() {
            self.outputs.push(ClientAction::Finish(id, CallOutcome::HistoryLost(why.into())));
            return id;
        }
        if self.is_read_only && self.needs_write_access(&call.kind) {
            self.outputs.push(ClientAction::Finish(id, CallOutcome::ReadOnly));
            return id;
        }

        // A call to a private map without a deadline is exempt, because a slow disk must not make it fail. Each such
        // call has a waiting caller, which bounds their number.
        let is_exempt = call.is_urgent() || !self.needs_timer(call.deadline());
        let is_at_limit = self.call_count() >= CALLS_IN_FLIGHT_MAX;
        if is_at_limit && !is_exempt {
            self.outputs.push(ClientAction::Finish(id, CallOutcome::Full(Limit::Calls)));
            return id;
        }

        call.floor = self.floor_for_new_call();
        self.calls.insert(id, call);
        self.send_ready_calls();
        id
    }

    /// Removes a call without reporting an outcome, and releases its request ids and its sequence number.
    fn remove_call(&mut self, id: CallId) {
        let Some(call) = self.calls.remove(id) else { return };

        for request in &call.attempts {
            self.requests.remove(request);
        }
        if let CallKind::Write { number: Some(number), .. } = call.kind {
            self.numbers.mark_resolved(number);
        }
        self.snapshot_holders.record_call_end(&call.kind);
    }

    /// Removes a call and reports its outcome to the driver.
    fn finish_call(&mut self, id: CallId, outcome: CallOutcome) {
        self.remove_call(id);
        self.report_outcome(id, outcome);
    }

    // ---- Time ----

    /// Advances the time and sends the open batch. Every input except a batched call calls this first, so that no other
    /// request overtakes the batch.
    fn begin_input(&mut self, now: Duration) {
        self.now = self.now.max(now);
        self.flush_batch();
    }

    /// Fires the timers that are due.
    pub fn tick(&mut self, now: Duration) {
        self.begin_input(now);

        // Split batches into ordinary calls first, so that the timers of their writes fire below.
        self.split_timed_out_batches();
        while let Some(id) = self.calls.take_due_timer(self.now) {
            self.on_call_timer(id);
        }

        self.check_session_open_timeout();
        self.maybe_search_for_leader();
        self.refresh_members_if_due();

        self.send_ready_calls();
    }

    /// Handles a call's timer, which stands for its deadline, the end of its pause or a check for silence.
    fn on_call_timer(&mut self, id: CallId) {
        let Some(call) = self.calls.get(id) else { return };
        if call.deadline() <= self.now {
            self.note_abandoned_request(id);
            return self.end_without_response(id);
        }

        match *call.state() {
            CallState::Pausing(_) => self.calls.set_state(id, CallState::Ready),
            CallState::Sent { server, at, .. } => self.check_attempt_timeout(id, server, at),
            // In these states the only timer is the deadline.
            CallState::Ready | CallState::Blocked | CallState::Parked => {}
        }
    }

    /// Records that a call stops waiting for its response. If its server has been silent for long, the client switches
    /// to another server.
    fn note_abandoned_request(&mut self, id: CallId) {
        let Some(call) = self.calls.get(id) else { return };
        if let CallState::Sent { server, .. } = *call.state() {
            self.servers.record_abandoned_request(self.now, server);
        }
    }

    /// Checks on a call whose response from `server` has been due since `due_at`. The call either waits longer or is
    /// retried at another server.
    fn check_attempt_timeout(&mut self, id: CallId, server: ServerId, due_at: Duration) {
        if let Some(check_at) = self.servers.next_attempt_check_at(self.now, server, due_at) {
            return self.calls.set_state(id, CallState::Sent { server, at: due_at, check_at });
        }

        // Give up on this attempt. The server may still execute it.
        if let Some(call) = self.calls.get_mut(id) {
            call.is_in_doubt = true;
        }

        if server == self.servers.current() {
            self.resend_long_polls(server);
        }
        self.servers.switch_away_from(self.now, server);
        self.calls.set_state(id, CallState::Ready);
    }

    /// Resends the long polls that wait at a silent server. A long poll, such as a watch, lets the server hold back its
    /// response, so it would otherwise notice the silence only when that wait is over.
    fn resend_long_polls(&mut self, silent: ServerId) {
        // A response is normally due as soon as the request is sent. Only for a long poll is `at`, the due time, in the
        // future.
        let long_polls = self.calls.ids_where(|call| match *call.state() {
            CallState::Sent { server, at, .. } => server == silent && at > self.now,
            CallState::Ready | CallState::Pausing(_) | CallState::Blocked | CallState::Parked => false,
        });

        for id in long_polls {
            self.calls.set_state(id, CallState::Ready);
        }
    }

    /// Pauses a call before its next attempt, twice as long as at its previous backoff.
    fn back_off(&mut self, id: CallId) {
        let Some(call) = self.calls.get_mut(id) else { return };
        let pause = BUSY_BACKOFF_MIN * 2u32.saturating_pow(call.pauses.min(BUSY_BACKOFF_DOUBLINGS_MAX));
        call.pauses = call.pauses.saturating_add(1);
        self.pause_call(id, pause.min(BUSY_BACKOFF_MAX));
    }

    /// Delays a call's next attempt by `pause`.
    fn pause_call(&mut self, id: CallId, pause: Duration) {
        self.calls.set_state(id, CallState::Pausing(self.now + pause));
    }

    // ---- Sending ----

    /// Sends every call that is ready, after connecting or opening a session if necessary.
    fn send_ready_calls(&mut self) {
        if self.calls.are_all_sent() {
            return;
        }

        // Switch to a connected server, or start to connect. Until a connection is up, the calls wait.
        if !self.servers.current_is_up() {
            self.outputs.extend(self.servers.next_to_connect(self.now).map(ClientAction::Connect));
        }
        if self.servers.are_all_gone() {
            return self.fail_calls_without_server();
        }
        if !self.servers.current_is_up() {
            return;
        }

        // Let blocked writes take the sequence numbers that are free. A guest first frees the numbers of parked writes
        // that went to a process that has ended, and so will never be answered.
        self.abandon_stranded_writes();
        self.unblock_writes();

        while let Some(id) = self.calls.first_ready() {
            self.send_call(id);
        }

        self.open_session_if_needed();
    }

    /// Sends the next attempt of a ready call. Afterwards the call is sent, blocked or finished, but never ready.
    ///
    /// It records the attempt so that the response finds its call, and starts the timer that detects a silent server.
    fn send_call(&mut self, id: CallId) {
        let Some(body) = self.request_body_for(id) else { return };
        self.reconnect_own_member_for(id);
        let server = self.choose_server(id);
        let request = self.next_request_id();

        // A server that has no cluster id yet may turn out to belong to another cluster. Do not trust a read of its
        // local state, but make the read linearizable.
        let may_be_foreign = self.has_unknown_cluster_id(server);
        let body = if may_be_foreign { cluster::as_linearizable_read(body) } else { body };

        // Record the attempt. Sending it to a server of the current cluster binds the call to that cluster.
        let Some(call) = self.calls.get_mut(id) else { return };
        if !may_be_foreign {
            call.is_bound = true;
        }
        call.record_attempt(request, &body);
        self.snapshot_holders.record_request(&call.kind, request);
        self.requests.insert(request, id);

        // In a *turn*, the leader holds back other writes to a transaction's keys. The commit names the turn that it
        // ends.
        let body = turns::attach_turn(body, call.turn);

        // Start the silence timer. Most responses are due at once. The response to a long poll, which the server may
        // hold back, is due only when its wait is over, so the server does not owe that response yet.
        let due_at = self.now + call.kind.long_poll_wait();
        self.calls.set_state(
            id,
            CallState::Sent { server, at: due_at, check_at: self.first_silence_check_at(due_at) },
        );
        if due_at == self.now {
            self.servers.record_request(self.now, server);
        }

        self.outputs.push(ClientAction::Send(server, Request { id: request, body }));
    }

    /// Returns the request for a call's next attempt, or `None` if the call waits for a sequence number or has ended.
    fn request_body_for(&mut self, id: CallId) -> Option<RequestBody> {
        match &self.calls.get(id)?.kind {
            CallKind::Write { .. } => self.request_for_write(id),
            // A *stamp* is the term and disk id of the follower in this process. It lets the leader serve a
            // linearizable read without a round of heartbeats.
            CallKind::Read { query, stamp: Some(stamp), .. } => {
                Some(RequestBody::StampedRead { stamp: *stamp, query: query.clone() })
            }
            CallKind::Read { query, .. } => Some(RequestBody::Read(query.clone())),
            CallKind::ReadAt { query, at_least, .. } => {
                Some(RequestBody::ReadAt { at_least: *at_least, query: query.clone() })
            }
            CallKind::Other(body) => Some(body.clone()),
            CallKind::Stale { query, .. } => Some(RequestBody::Stale(query.clone())),
            CallKind::Close(Some(session)) => Some(RequestBody::Close { session: *session }),
            CallKind::Close(None) => {
                // There is no session to close.
                self.finish_call(id, CallOutcome::Done(ResponseBody::Closed));
                None
            }
        }
    }

    /// Allocates a request id.
    fn next_request_id(&mut self) -> u64 {
        self.next_request += 1;
        self.next_request - 1
    }

    /// Handles a request that could not be sent. The driver calls this once for each of the request's
    /// [ids](Request::response_ids). Such a request cannot have had an effect, so it does not put its call in doubt.
    pub fn on_request_unsent(&mut self, now: Duration, request: u64, why: UnsentRequestReason) {
        self.begin_input(now);
        self.split_batch_of_request(request);
        self.opener.on_unsent(self.now, request);

        let Some(id) = self.requests.remove(&request) else { return };
        let Some(call) = self.calls.get_mut(id) else { return };
        let is_latest = call.attempts.last() == Some(&request);
        call.mark_attempt_never_executed(request);

        // Retry only if the call is waiting for this very attempt.
        if !call.is_sent() || !is_latest {
            return;
        }

        match why {
            UnsentRequestReason::NoRoom => {
                call.set_fallback(CallOutcome::Full(Limit::Sending));
                self.back_off(id);
            }
            UnsentRequestReason::NoLink => self.calls.set_state(id, CallState::Ready),
        }
    }
}
