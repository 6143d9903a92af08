//! The client's state machine, without sockets or clocks: sequence numbers, retries, redirects, and each call's outcome. Calls
//! and network events go in with the current time; [`ClientAction`]s come out.
//!
//! A write keeps its (session, sequence) over all attempts, so the map executes it once however many of them arrive (Raft thesis
//! 6.3). An attempt that was sent and got no definite response leaves a call *doubtful*: from then on only a response for the
//! same sequence number, never a timeout, can show that the write was not applied.
//!
//! | module           | its job                                                              |
//! |------------------|----------------------------------------------------------------------|
//! | `calls`          | the calls in flight, each in one state, and their timers             |
//! | `links`          | connection events, and which server a call is sent to                |
//! | `search`         | finds the successor of a silent leader                               |
//! | `servers`        | the known servers: connections, suspicion, and the pauses of retries |
//! | `writes`         | assigns sequence numbers, as many at once as the window allows       |
//! | `batches`        | sends concurrent writes as one request                               |
//! | `reads`          | how fresh a read must be, and which servers may serve it             |
//! | `lent`           | which reads the map of the in-process node may serve                 |
//! | `read_snapshots` | which server holds each read snapshot                                |
//! | `sessions`       | opening and closing the session                                      |
//! | `responses`      | what a response or a refusal means for its call, and how calls end   |
//! | `turns`          | a transaction's unconfirmed reads, and its commit in a turn          |
//! | `cancellations`  | settles a doubtful write that the leader refuses                     |
//! | `private`        | what differs for a private map                                       |
//! | `guest`          | what differs for a guest of a shared map                             |
//! | `cluster`        | the client's current cluster, and which calls a cluster change ends  |
//! | `close`          | which calls end when the client is closed                            |
//! | `members`        | keeps the list of servers up to date                                 |

mod batches;
mod calls;
mod cancellations;
mod close;
mod cluster;
mod guest;
pub mod id_map;
mod lent;
mod links;
mod members;
mod private;
mod read_only;
mod read_snapshots;
mod reads;
mod responses;
mod search;
pub mod sequences;
pub mod servers;
mod sessions;
mod turns;
mod writes;

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::Duration;

use raftmap_storage::types::Index;

pub(super) use self::batches::BATCHABLE_WRITE_BYTES_MAX;
use self::batches::WriteBatcher;
use self::calls::{CallKind, CallState, CallTable, ClientCall, WritePayload};
use self::cluster::CurrentCluster;
pub use self::cluster::ServerClusterInfo;
use self::guest::GuestState;
use self::id_map::IdMap;
pub use self::lent::{LentClock, LentMap, ReadFreshnessFloor};
use self::members::MemberListRefresh;
pub(super) use self::read_snapshots::READ_SNAPSHOT_CLOSE_TIMEOUT;
use self::read_snapshots::ReadSnapshotLocations;
pub use self::reads::Reads;
use self::sequences::SequenceNumbers;
use self::servers::ServerList;
pub use self::servers::{ConnectFailure, ConnectFailureKind, ServerAddress, ServerId};
use self::sessions::SessionOpening;
use super::error::Limit;
use crate::kv::{Command, SessionId, Transaction, UnencodedWrite};
use crate::wire::client::{Refusal, Request, RequestBody, ResponseBody};
use crate::wire::members::{Address, AdminError};

/// The first pause of the exponential backoff while the leader is at a limit.
const BUSY_BACKOFF_MIN: Duration = Duration::from_millis(5);
const BUSY_BACKOFF_MAX: Duration = Duration::from_millis(160);
/// The deadline of a call that has none, and the time of a timer that is not armed.
pub(crate) const NO_DEADLINE: Duration = Duration::MAX;
/// The most calls in flight per client, including those with an unknown outcome. Further calls are refused without being sent.
pub(crate) const CALLS_IN_FLIGHT_MAX: usize = 65_536;

/// The id of a call in flight.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct CallId(pub u64);

impl From<CallId> for u64 {
    fn from(id: CallId) -> Self {
        id.0
    }
}

/// An action for the driver.
#[derive(Debug, PartialEq, Eq)]
pub enum ClientAction {
    /// Connect to the server, and report the result with `on_server_cluster_info` or `on_connect_failed`.
    Connect(ServerId),
    /// Close the server's connection, and report no further events of it.
    Disconnect(ServerId),
    /// Send the request on the server's connection.
    Send(ServerId, Request),
    /// The call has ended.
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
    /// Done, with this response.
    Done(ResponseBody),
    /// Definitely not done.
    NotDone(Refusal),
    /// Definitely not done: no server answered before the deadline.
    NoAnswer,
    /// Definitely not done: no server could be connected to. Holds the latest reason.
    Unreached(String),
    /// Definitely not done: other servers named the leader, but it could not be connected to.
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
    /// Definitely not done: the map is read-only.
    ReadOnly,
    /// The call may have been executed. It stays known until it is resumed or forgotten.
    Unknown,
    /// The session expired while the call was doubtful, so no server can tell any more whether it was done.
    Expired,
}

/// The client's state machine.
#[derive(Debug)]
pub struct ClientMachine {
    servers: ServerList,
    cluster: CurrentCluster,
    numbers: SequenceNumbers,
    /// Why the latest attempt to open a session was refused.
    open_refusal: Option<Refusal>,
    /// When a node has last said why it serves nothing, and its words.
    obstacle: Option<(Duration, String)>,
    /// The request to open a session, while one is in flight.
    opening: Option<SessionOpening>,
    open_not_before: Duration,
    calls: CallTable,
    batches: WriteBatcher,
    member_refresh: MemberListRefresh,
    holders: ReadSnapshotLocations,
    /// The unanswered probes of a search for the leader: at most one request for each server.
    probes: BTreeMap<ServerId, u64>,
    requests: IdMap<u64, CallId>,
    /// The highest log index known to this client, from its own responses or through `raise_seen_index`.
    seen: Index,
    /// The highest log index in this client's own responses.
    seen_in_responses: Index,
    /// The first call that began after `raise_seen_index` last reported an index above `seen_in_responses`.
    first_since_saw: CallId,
    /// When the latest quorum-confirmed read began: `seen` covers all writes that were acknowledged before then.
    confirmed: Option<Duration>,
    /// A stale read found no server that had applied `seen`, and no response since was up to date.
    found_no_fresh_server: bool,
    /// Every server has permanently refused this client, and none has accepted it since.
    is_refused_by_all: bool,
    is_read_only: bool,
    is_private: bool,
    guest: GuestState,
    next_call: u64,
    next_request: u64,
    /// For a shared map: earlier requests went to hosts that have ended.
    first_request_to_server: u64,
    outputs: Vec<ClientAction>,
    /// The time of the latest input.
    now: Duration,
}

impl ClientMachine {
    /// Needs at least one server. At most `window` writes may have a sequence number and no response. Numbers start at 1.
    pub fn new(servers: Vec<ServerAddress>, window: u64) -> Self {
        Self::with_random_sequences(servers, window, || 0)
    }

    /// As [`new`](Self::new), but each session's sequence numbers start at a value drawn from `random`. A client needs that if
    /// its cluster may be bootstrapped again, or its process may be cloned.
    pub fn with_random_sequences(
        servers: Vec<ServerAddress>,
        window: u64,
        random: impl FnMut() -> u64 + Send + 'static,
    ) -> Self {
        Self {
            servers: ServerList::new(servers),
            cluster: CurrentCluster::default(),
            numbers: SequenceNumbers::new(window, random),
            open_refusal: None,
            obstacle: None,
            opening: None,
            open_not_before: Duration::ZERO,
            calls: CallTable::default(),
            batches: WriteBatcher::default(),
            member_refresh: MemberListRefresh::default(),
            holders: ReadSnapshotLocations::default(),
            probes: BTreeMap::new(),
            requests: IdMap::default(),
            seen: Index(0),
            seen_in_responses: Index(0),
            first_since_saw: CallId(0),
            confirmed: None,
            found_no_fresh_server: false,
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

    /// Takes the pending outputs. Call after every input.
    pub fn take_outputs(&mut self) -> Vec<ClientAction> {
        std::mem::take(&mut self.outputs)
    }

    /// As [`take_outputs`](Self::take_outputs), without an allocation: they are exchanged for the `empty` buffer.
    pub fn swap_outputs(&mut self, empty: &mut Vec<ClientAction>) {
        std::mem::swap(&mut self.outputs, empty);
    }

    /// When `tick` is due at the latest.
    pub fn next_tick_at(&self) -> Option<Duration> {
        let call = self.calls.next_timer_at();
        let needs_link = !self.calls.are_all_sent() && !self.servers.current_is_up();
        let link = if needs_link { self.servers.next_connect_at(self.now) } else { None };
        [
            call,
            link,
            self.batches.next_timeout_at(),
            self.session_open_due_at(),
            self.member_refresh.next_refresh_at(),
        ]
        .into_iter()
        .flatten()
        .chain(self.servers.leader_search_due_at())
        .min()
        .filter(|at| *at != NO_DEADLINE)
    }

    /// The address of a server; `None` for the in-process node.
    pub fn address(&self, server: ServerId) -> Option<&Address> {
        self.servers.address(server)
    }

    /// Records the address that the server's name resolved to.
    pub fn set_resolved_address(&mut self, server: ServerId, address: SocketAddr) {
        self.servers.set_resolved_address(server, address);
    }

    /// The current handshake timeout for a server.
    pub fn handshake_timeout(&self, server: ServerId) -> Duration {
        self.servers.handshake_timeout(server)
    }

    /// Whether all servers are permanently gone.
    pub fn has_no_server_left(&self) -> bool {
        self.servers.are_all_gone() && !self.is_guest()
    }

    /// Whether every server is ruled out by this client's identity or by its pinned cluster id.
    pub fn is_refused_by_all(&self) -> bool {
        self.is_refused_by_all
    }

    /// The session that new writes use.
    pub fn session(&self) -> Option<SessionId> {
        self.numbers.session_id()
    }

    /// The number of calls that have not ended.
    pub fn calls_in_flight(&self) -> usize {
        self.calls.iter().filter(|(_, call)| !call.is_parked()).count() + self.batches.writes_in_flight()
    }

    // ---- Calls ----

    /// Starts a write.
    pub fn start_write(&mut self, now: Duration, deadline: Duration, command: Command) -> CallId {
        self.write_in_batch(now, deadline, UnencodedWrite::Command((&command).into())).unwrap_or_else(|| {
            self.start_call(
                now,
                deadline,
                CallKind::Write { number: None, change: WritePayload::Command(command) },
            )
        })
    }

    /// Starts a transaction.
    pub fn start_transaction(
        &mut self,
        now: Duration,
        deadline: Duration,
        transaction: Transaction,
    ) -> CallId {
        self.write_in_batch(now, deadline, UnencodedWrite::Transaction(&transaction)).unwrap_or_else(|| {
            self.start_call(
                now,
                deadline,
                CallKind::Write { number: None, change: WritePayload::Transaction(transaction) },
            )
        })
    }

    /// Starts a transaction that renews TTLs. It gets the next free sequence number ahead of all waiting writes, and is exempt
    /// from the limit on calls: a backlog of writes must not cost the client its locks.
    pub fn start_renewal(&mut self, now: Duration, deadline: Duration, transaction: Transaction) -> CallId {
        let kind = CallKind::Write { number: None, change: WritePayload::Transaction(transaction) };
        self.insert_call(now, ClientCall::new(kind, deadline).into_urgent())
    }

    /// Starts a query about the cluster, or an admin request.
    pub fn start_node_call(&mut self, now: Duration, deadline: Duration, ask: RequestBody) -> CallId {
        self.start_call(now, deadline, CallKind::NodeInfo(ask))
    }

    /// Closes the session. Done at once if there is none.
    pub fn close_session(&mut self, now: Duration, deadline: Duration) -> CallId {
        let session = self.numbers.session_id();
        self.start_call(now, deadline, CallKind::Close(session))
    }

    /// Retries a call that ended as `Unknown`, with the same sequence number.
    pub fn resume_unknown_call(&mut self, now: Duration, call: CallId, deadline: Duration) {
        self.begin_input(now);
        if let Some(outcome) = self.take_parked_outcome(call) {
            return self.finish_call(call, outcome);
        }
        let Some(parked) = self.calls.get_mut(call).filter(|call| call.is_parked()) else {
            return;
        };
        // A cluster change has removed its sequence number.
        if parked.doubtful && !parked.is_numbered_write() {
            return self.finish_call(call, CallOutcome::Expired);
        }
        // There may be room by now.
        if let Some(cancellation) = &mut parked.cancellation {
            cancellation.is_due = false;
        }
        self.calls.set_deadline(call, deadline);
        self.calls.set_state(call, CallState::Ready);
        self.send_ready_calls();
    }

    /// The caller has dropped the call. A write's sequence number is abandoned: the write is executed at most once.
    pub fn forget_call(&mut self, now: Duration, call: CallId) {
        self.begin_input(now);
        self.split_batch_of_call(call);
        self.note_abandoned_request(call);
        self.remove_call(call);
        self.send_ready_calls();
    }

    fn start_call(&mut self, now: Duration, deadline: Duration, kind: CallKind) -> CallId {
        self.insert_call(now, ClientCall::new(kind, deadline))
    }

    fn insert_call(&mut self, now: Duration, call: ClientCall) -> CallId {
        self.begin_input(now);
        let id = CallId(self.next_call);
        self.next_call += 1;
        if self.is_read_only && self.needs_write_access(&call.kind) {
            self.outputs.push(ClientAction::Finish(id, CallOutcome::ReadOnly));
            return id;
        }
        // A slow disk must not fail the calls of a private map. Each has a caller that waits, which bounds them.
        let is_exempt = call.is_urgent() || self.needs_no_timer(call.deadline());
        if self.calls.len() + self.batches.writes_in_flight() >= CALLS_IN_FLIGHT_MAX && !is_exempt {
            self.outputs.push(ClientAction::Finish(id, CallOutcome::Full(Limit::Calls)));
            return id;
        }
        self.calls.insert(id, call);
        self.send_ready_calls();
        id
    }

    fn remove_call(&mut self, id: CallId) {
        let Some(call) = self.calls.remove(id) else { return };
        for request in &call.attempts {
            self.requests.remove(request);
        }
        if let CallKind::Write { number: Some(number), .. } = call.kind {
            self.numbers.mark_resolved(number);
        }
        self.holders.record_call_end(&call.kind);
    }

    fn finish_call(&mut self, id: CallId, ending: CallOutcome) {
        self.remove_call(id);
        self.outputs.push(ClientAction::Finish(id, ending));
    }

    // ---- Time ----

    /// Sends the open batch, and advances the time. Every input but a batched write calls this first.
    fn begin_input(&mut self, now: Duration) {
        self.flush_batch();
        self.now = self.now.max(now);
    }

    /// Fires the timers that are due.
    pub fn tick(&mut self, now: Duration) {
        self.begin_input(now);
        self.split_timed_out_batches();
        while let Some(id) = self.calls.take_due_timer(self.now) {
            self.on_call_timer(id);
        }
        self.check_session_open_timeout();
        self.maybe_search_for_leader();
        self.refresh_members_if_due();
        self.send_ready_calls();
    }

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

    /// The call ends without a response, which may make its server suspect.
    fn note_abandoned_request(&mut self, id: CallId) {
        if let Some(&CallState::Sent { server, .. }) = self.calls.get(id).map(ClientCall::state) {
            self.servers.record_abandoned_request(self.now, server);
        }
    }

    fn check_attempt_timeout(&mut self, id: CallId, server: ServerId, at: Duration) {
        if let Some(check) = self.servers.next_attempt_check_at(self.now, server, at) {
            return self.calls.set_state(id, CallState::Sent { server, at, check });
        }
        if let Some(call) = self.calls.get_mut(id) {
            call.doubtful = true;
        }
        if server == self.servers.current() {
            self.resend_long_polls(server);
        }
        self.servers.switch_away_from(self.now, server);
        self.calls.set_state(id, CallState::Ready);
    }

    /// Resends the long polls that wait at a silent server. They would otherwise notice the silence only when their wait is over.
    fn resend_long_polls(&mut self, silent: ServerId) {
        let waits = |call: &ClientCall| matches!(*call.state(), CallState::Sent { server, at, .. } if server == silent && at > self.now);
        let waiting: Vec<_> = self.calls.iter().filter(|(_, call)| waits(call)).map(|(id, _)| id).collect();
        for id in waiting {
            self.calls.set_state(id, CallState::Ready);
        }
    }

    /// Pauses the call with exponential backoff.
    fn back_off(&mut self, id: CallId) {
        let Some(call) = self.calls.get_mut(id) else { return };
        let pause = BUSY_BACKOFF_MIN * 2u32.saturating_pow(call.pauses.min(5));
        call.pauses = call.pauses.saturating_add(1);
        self.pause_call(id, pause.min(BUSY_BACKOFF_MAX));
    }

    fn pause_call(&mut self, id: CallId, pause: Duration) {
        self.calls.set_state(id, CallState::Pausing(self.now + pause));
    }

    // ---- Sending ----

    /// Sends whatever can be sent.
    fn send_ready_calls(&mut self) {
        if self.calls.are_all_sent() {
            return;
        }
        if !self.servers.current_is_up() {
            self.outputs.extend(self.servers.next_to_connect(self.now).map(ClientAction::Connect));
        }
        if self.servers.are_all_gone() {
            return self.fail_calls_without_server();
        }
        if !self.servers.current_is_up() {
            return;
        }
        self.abandon_stranded_writes();
        self.unblock_writes();
        while let Some(id) = self.calls.first_ready() {
            self.send_call(id);
        }
        self.open_session_if_needed();
    }

    fn send_call(&mut self, id: CallId) {
        let Some(body) = self.request_body_for(id) else { return };
        let server = self.choose_server(id);
        let request = self.next_request_id();
        let (body, is_since_0_4) = self.downgrade_request(server, body);
        // An old server's refusal would not name the request that it means, and would put other calls in doubt.
        if body.needs_release_0_3() && !self.servers.supports_0_3(server)
            || body.needs_release_0_4() && !is_since_0_4
            || body.needs_release_0_5() && !self.servers.supports_0_5(server)
        {
            return self.finish_call(
                id,
                CallOutcome::NotDone(Refusal::AdminRequest(AdminError::Older { ids: Vec::new() })),
            );
        }
        let is_unidentified = self.has_unknown_cluster_id(server);
        let body = if is_unidentified { cluster::as_linearizable_read(body) } else { body };
        let Some(call) = self.calls.get_mut(id) else { return };
        call.is_bound |= !is_unidentified;
        call.record_attempt(request, &body);
        let turn = if is_since_0_4 { call.turn } else { None };
        let body = turns::attach_turn(body, turn);
        self.holders.record_request(&call.kind, request);
        self.requests.insert(request, id);
        // A long poll's response is not due before its wait is over.
        let at = self.now + call.kind.long_poll_wait();
        self.calls.set_state(id, CallState::Sent { server, at, check: self.first_silence_check_at(at) });
        if at == self.now {
            self.servers.record_request(self.now, server);
        }
        self.outputs.push(ClientAction::Send(server, Request { id: request, body }));
    }

    /// The request for this call. `None`: the call waits for a sequence number, or has ended.
    fn request_body_for(&mut self, id: CallId) -> Option<RequestBody> {
        match &self.calls.get(id)?.kind {
            CallKind::Write { .. } => self.request_for_write(id),
            CallKind::Read { query, stamp: Some(stamp), .. } => {
                Some(RequestBody::StampedRead { stamp: *stamp, query: query.clone() })
            }
            CallKind::Read { query, .. } => Some(RequestBody::Read(query.clone())),
            CallKind::ReadAt { query, at_least, .. } => {
                Some(RequestBody::ReadAt { at_least: *at_least, query: query.clone() })
            }
            CallKind::NodeInfo(ask) => Some(ask.clone()),
            CallKind::Stale { query, .. } => Some(RequestBody::Stale(query.clone())),
            CallKind::Close(Some(session)) => Some(RequestBody::Close { session: *session }),
            CallKind::Close(None) => {
                self.finish_call(id, CallOutcome::Done(ResponseBody::Closed));
                None
            }
        }
    }

    fn next_request_id(&mut self) -> u64 {
        self.next_request += 1;
        self.next_request - 1
    }

    /// Reports that a request was not sent: once for each of its [`ids`](Request::response_ids). It cannot have had an effect, so it does not make its call doubtful.
    pub fn on_request_unsent(&mut self, now: Duration, request: u64, why: UnsentRequestReason) {
        self.begin_input(now);
        self.split_batch_of_request(request);
        self.on_session_open_unsent(request);
        let Some(id) = self.requests.remove(&request) else { return };
        let Some(call) = self.calls.get_mut(id) else { return };
        let latest = call.attempts.last() == Some(&request);
        call.mark_attempt_never_executed(request);
        if !call.is_sent() || !latest {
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
