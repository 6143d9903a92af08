//! The clerk's thinking, without sockets and clocks: numbering, retries under the same number, redirects, and
//! what a call may be told. Calls and network events go in with the time; [`Output`]s come out.
//!
//! A write keeps its (session, sequence) over all attempts, so the map executes it once however many of them
//! arrive (thesis 6.3). An attempt that was sent and got no definite answer leaves a call *doubtful*: from
//! then on only a reply under the same number, never a timeout, can say that it was not done.
//!
//! | part       | its job                                                              |
//! |------------|----------------------------------------------------------------------|
//! | `calls`    | the calls under way, each in one state, and when each is due           |
//! | `links`    | connections that come and go, and which server a call is asked at      |
//! | `writes`   | their numbers, as many at once as the window has room for              |
//! | `reads`    | how new a read must be, and who may answer it                          |
//! | `sessions` | opening a session and giving it back                                   |
//! | `answers`  | what an answer or a refusal means for its call, and how calls end      |
//! | `cluster`  | which cluster the client is with, and what a change of cluster ends    |
//! | `members`  | keeps the list of servers up to date                                   |

mod answers;
mod calls;
mod cluster;
mod links;
mod members;
mod reads;
pub mod sequences;
pub mod servers;
mod sessions;
mod writes;

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::Duration;

use raftmap_storage::types::Index;

use self::calls::{Call, Calls, Change, State, What};
use self::cluster::Cluster;
pub use self::cluster::ServerInfo;
use self::members::Lessons;
pub use self::reads::Reads;
use self::sequences::Numbers;
pub use self::servers::{Cause, ServerAddress, ServerId, Unreached};
use self::servers::{SILENCE, Servers};
use self::sessions::Opening;
use super::error::Limit;
use crate::kv::{Command, SessionId, Transaction};
use crate::wire::client::{Answer, Ask, NodeCluster, Refusal, Request};
use crate::wire::members::{Address, AdminError};

/// Pauses before asking again where the leader is at a limit: doubled from the first to the last.
const BUSY_PAUSES: (Duration, Duration) = (Duration::from_millis(5), Duration::from_millis(160));
/// Calls under way in one clerk, those with an unknown outcome included. One more is refused, without being
/// sent.
pub(crate) const CALLS_MAX: usize = 65_536;

/// A call under way.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct CallId(pub u64);

/// What to do for the clerk.
#[derive(Debug, PartialEq, Eq)]
pub enum Output {
    /// Connect to it and report by `identify` or `connect_failed`.
    Connect(ServerId),
    /// End its connection, and report nothing more of it.
    Disconnect(ServerId),
    /// Send on its connection.
    Send(ServerId, Request),
    /// The call has ended.
    Finish(CallId, Ending),
}

/// Why a request did not leave this process.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Unsent {
    /// Too much waits to be sent on its connection, which stands.
    NoRoom,
    /// Its connection is gone; `link_down` says so next.
    NoLink,
}

/// How a call ended.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Ending {
    /// With its answer.
    Done(Answer),
    /// Definitely not done.
    NotDone(Refusal),
    /// Definitely not done: no server answered before the deadline.
    NoAnswer,
    /// Definitely not done: no server could be connected to, for this reason at last.
    Unreached(String),
    /// Definitely not done: others say who leads, and that one could not be connected to.
    LeaderUnreached {
        /// The id of the node that leads.
        leader: u64,
        /// Where, as the others say.
        address: SocketAddr,
        /// Why not.
        why: String,
    },
    /// Definitely not done: this clerk is at a limit of its own.
    Full(Limit),
    /// Definitely not done: the call belongs to a cluster that this client has left.
    ClusterChanged,
    /// It may have been done. The call stays known until it is resumed or forgotten.
    Unknown,
    /// Its session has expired while it was doubtful: no server can say any more whether it was done.
    Expired,
}

/// See the module's description.
#[derive(Debug)]
pub struct Machine {
    servers: Servers,
    cluster: Cluster,
    numbers: Numbers,
    /// Why there is no session, after the latest attempt to open one.
    unopened: Option<Refusal>,
    /// While one is under way.
    opening: Option<Opening>,
    open_not_before: Duration,
    calls: Calls,
    lessons: Lessons,
    requests: BTreeMap<u64, CallId>,
    /// The newest state that an answer told of.
    seen: Index,
    /// The same, without what others were told.
    told: Index,
    /// The first call that began after `seen` was last raised by what others were told.
    first_since_saw: CallId,
    /// When the latest read began that a majority has confirmed: `seen` has all that was acknowledged before.
    confirmed: Option<Duration>,
    /// A stale read found nobody who has applied that, and no answer since was up to date.
    looked_in_vain: bool,
    /// Every server has refused this clerk for good, and none has answered since.
    is_refused_by_all: bool,
    next_call: u64,
    next_request: u64,
    outputs: Vec<Output>,
    /// The time of the latest input.
    now: Duration,
}

impl Machine {
    /// Knows these servers, at least one. At most `window` writes have a number and no answer. Numbers begin
    /// at 1.
    pub fn new(servers: Vec<ServerAddress>, window: u64) -> Self {
        Self::with_random(servers, window, || 0)
    }

    /// As [`new`](Self::new), but the numbers of each session begin where `random` says: what a clerk needs
    /// whose cluster may be begun anew, or whose process may be copied.
    pub fn with_random(
        servers: Vec<ServerAddress>,
        window: u64,
        random: impl FnMut() -> u64 + Send + 'static,
    ) -> Self {
        Self {
            servers: Servers::new(servers),
            cluster: Cluster::default(),
            numbers: Numbers::new(window, random),
            unopened: None,
            opening: None,
            open_not_before: Duration::ZERO,
            calls: Calls::default(),
            lessons: Lessons::default(),
            requests: BTreeMap::new(),
            seen: Index(0),
            told: Index(0),
            first_since_saw: CallId(0),
            confirmed: None,
            looked_in_vain: false,
            is_refused_by_all: false,
            next_call: 1,
            next_request: 1,
            outputs: Vec::new(),
            now: Duration::ZERO,
        }
    }

    /// What is to be done now. Call after every input.
    pub fn outputs(&mut self) -> Vec<Output> {
        std::mem::take(&mut self.outputs)
    }

    /// When `tick` is due at the latest.
    pub fn wake_at(&self) -> Option<Duration> {
        let call = self.calls.due_at();
        let link = Some(()).filter(|()| !self.calls.are_sent() && !self.servers.current_is_up());
        let link = link.and_then(|()| self.servers.connect_at(self.now));
        [call, link, self.opening_due_at(), self.lessons.due_at()].into_iter().flatten().min()
    }

    /// The address of a server; `None` for the node in this process.
    pub fn address(&self, server: ServerId) -> Option<&Address> {
        self.servers.address(server)
    }

    /// Its name led there.
    pub fn found_at(&mut self, server: ServerId, address: SocketAddr) {
        self.servers.found_at(server, address);
    }

    /// How long a server is given to greet this clerk.
    pub fn handshake(&self, server: ServerId) -> Duration {
        self.servers.handshake(server)
    }

    /// Whether no server is left to ask, now or later.
    pub fn has_nobody(&self) -> bool {
        self.servers.all_gone()
    }

    /// Whether no server takes this clerk, for its identity or for the cluster id that it is pinned to.
    pub fn is_refused_by_all(&self) -> bool {
        self.is_refused_by_all
    }

    /// The session that writes go into now.
    pub fn session(&self) -> Option<SessionId> {
        self.numbers.id()
    }

    /// Calls that have not ended.
    pub fn calls_under_way(&self) -> usize {
        self.calls.iter().filter(|(_, call)| !call.is_parked()).count()
    }

    // ---- Calls ----

    /// A write, until `deadline`.
    pub fn write(&mut self, now: Duration, deadline: Duration, command: Command) -> CallId {
        self.begin(now, deadline, What::Write { number: None, change: Change::Command(command) })
    }

    /// A transaction, until `deadline`.
    pub fn transact(&mut self, now: Duration, deadline: Duration, transaction: Transaction) -> CallId {
        self.begin(now, deadline, What::Write { number: None, change: Change::Transaction(transaction) })
    }

    /// A transaction that renews TTLs. It gets the next number that is free, ahead of all writes that wait for one, and is not
    /// refused for their count: they must not cost their own client its locks.
    pub fn renew(&mut self, now: Duration, deadline: Duration, transaction: Transaction) -> CallId {
        let what = What::Write { number: None, change: Change::Transaction(transaction) };
        self.insert(now, Call::new(what, deadline).urgent())
    }

    /// A question about the cluster, or a wish about its members.
    pub fn ask(&mut self, now: Duration, deadline: Duration, ask: Ask) -> CallId {
        self.begin(now, deadline, What::NodeInfo(ask))
    }

    /// Gives the session back. Done at once where there is none.
    pub fn close_session(&mut self, now: Duration, deadline: Duration) -> CallId {
        let session = self.numbers.id();
        self.begin(now, deadline, What::Close(session))
    }

    /// Asks again about a call that ended as `Unknown`, under the same number.
    pub fn resume(&mut self, now: Duration, call: CallId, deadline: Duration) {
        self.pass_to(now);
        let Some(parked) = self.calls.get(call).filter(|call| call.is_parked()) else { return };
        // A change of cluster took its number.
        if !parked.is_numbered_write() {
            return self.finish(call, Ending::Expired);
        }
        self.calls.set_deadline(call, deadline);
        self.calls.set_state(call, State::Ready);
        self.pump();
    }

    /// The caller has dropped the call. A write's number is given up: executed once or never.
    pub fn forget(&mut self, now: Duration, call: CallId) {
        self.pass_to(now);
        self.stop_waiting(call);
        self.remove(call);
        self.pump();
    }

    fn begin(&mut self, now: Duration, deadline: Duration, what: What) -> CallId {
        self.insert(now, Call::new(what, deadline))
    }

    fn insert(&mut self, now: Duration, call: Call) -> CallId {
        self.pass_to(now);
        let id = CallId(self.next_call);
        self.next_call += 1;
        if self.calls.len() >= CALLS_MAX && !call.is_urgent() {
            self.outputs.push(Output::Finish(id, Ending::Full(Limit::Calls)));
            return id;
        }
        self.calls.insert(id, call);
        self.pump();
        id
    }

    fn remove(&mut self, id: CallId) {
        let Some(call) = self.calls.remove(id) else { return };
        for request in &call.attempts {
            self.requests.remove(request);
        }
        if let What::Write { number: Some(number), .. } = call.what {
            self.numbers.resolved(number);
        }
    }

    fn finish(&mut self, id: CallId, ending: Ending) {
        self.remove(id);
        self.outputs.push(Output::Finish(id, ending));
    }

    // ---- Time ----

    /// Each input begins with it: nothing else tells the time.
    fn pass_to(&mut self, now: Duration) {
        self.now = self.now.max(now);
    }

    /// Time has passed.
    pub fn tick(&mut self, now: Duration) {
        self.pass_to(now);
        while let Some(id) = self.calls.take_due(self.now) {
            self.timer(id);
        }
        self.check_opening();
        self.learn_if_due();
        self.pump();
    }

    fn timer(&mut self, id: CallId) {
        let Some(call) = self.calls.get(id) else { return };
        if call.deadline() <= self.now {
            self.stop_waiting(id);
            return self.give_up(id);
        }
        match *call.state() {
            State::Pausing(_) => self.calls.set_state(id, State::Ready),
            State::Sent { server, at, .. } => self.check_attempt(id, server, at),
            // Their timer is their deadline.
            State::Ready | State::Blocked | State::Parked => {}
        }
    }

    /// The call ends without an answer: that may speak against the server that owes one.
    fn stop_waiting(&mut self, id: CallId) {
        if let Some(&State::Sent { server, .. }) = self.calls.get(id).map(Call::state) {
            self.servers.gave_up(self.now, server);
        }
    }

    fn check_attempt(&mut self, id: CallId, server: ServerId, at: Duration) {
        if let Some(check) = self.servers.patience(self.now, server, at) {
            return self.calls.set_state(id, State::Sent { server, at, check });
        }
        if let Some(call) = self.calls.get_mut(id) {
            call.doubtful = true;
        }
        if server == self.servers.current() {
            self.recall_waiting(server);
        }
        self.servers.leave(self.now, server);
        self.calls.set_state(id, State::Ready);
    }

    /// Questions that may wait at a server would learn of its silence only when their time is over.
    fn recall_waiting(&mut self, silent: ServerId) {
        let waits = |call: &Call| matches!(*call.state(), State::Sent { server, at, .. } if server == silent && at > self.now);
        let waiting: Vec<_> = self.calls.iter().filter(|(_, call)| waits(call)).map(|(id, _)| id).collect();
        waiting.into_iter().for_each(|id| self.calls.set_state(id, State::Ready));
    }

    /// Each time longer, up to a bound.
    fn pause_longer(&mut self, id: CallId) {
        let Some(call) = self.calls.get_mut(id) else { return };
        let pause = BUSY_PAUSES.0 * 2u32.saturating_pow(call.pauses.min(5));
        call.pauses = call.pauses.saturating_add(1);
        self.pause(id, pause.min(BUSY_PAUSES.1));
    }

    fn pause(&mut self, id: CallId, pause: Duration) {
        self.calls.set_state(id, State::Pausing(self.now + pause));
    }

    // ---- Sending ----

    /// Sends whatever can be sent.
    fn pump(&mut self) {
        if self.calls.are_sent() {
            return;
        }
        if !self.servers.current_is_up() {
            self.outputs.extend(self.servers.connect(self.now).map(Output::Connect));
        }
        if self.servers.all_gone() {
            return self.stop_all();
        }
        if !self.servers.current_is_up() {
            return;
        }
        self.unblock();
        while let Some(id) = self.calls.first_ready() {
            self.send(id);
        }
        self.open_session();
    }

    fn send(&mut self, id: CallId) {
        let Some(body) = self.question(id) else { return };
        let (server, request) = (self.server_for(id), self.draw_request());
        // Its refusal would not say which request it means, and so cast doubt on others.
        if body.is_since_0_3() && self.servers.cluster(server) == NodeCluster::Untold {
            return self
                .finish(id, Ending::NotDone(Refusal::AdminRequest(AdminError::Older { ids: Vec::new() })));
        }
        let is_unidentified = self.is_unidentified(server);
        let body = if is_unidentified { cluster::confirmed(body) } else { body };
        let Some(call) = self.calls.get_mut(id) else { return };
        call.is_bound |= !is_unidentified;
        call.attempts.push(request);
        self.requests.insert(request, id);
        // A server that was allowed to wait owes nothing before then.
        let at = self.now + call.what.wait();
        self.calls.set_state(id, State::Sent { server, at, check: at + SILENCE });
        if at == self.now {
            self.servers.asked(self.now, server);
        }
        self.outputs.push(Output::Send(server, Request { id: request, body }));
    }

    /// What a server is asked for this call. `None`: nothing now; the call waits for a number, or has ended.
    fn question(&mut self, id: CallId) -> Option<Ask> {
        match &self.calls.get(id)?.what {
            What::Write { .. } => self.numbered_write(id),
            What::Read { query, .. } => Some(Ask::Read(query.clone())),
            What::ReadAt { query, at_least, .. } => {
                Some(Ask::ReadAt { at_least: *at_least, query: query.clone() })
            }
            What::NodeInfo(ask) => Some(ask.clone()),
            What::Stale { query, .. } => Some(Ask::Stale(query.clone())),
            What::Close(Some(session)) => Some(Ask::Close { session: *session }),
            What::Close(None) => {
                self.finish(id, Ending::Done(Answer::Closed));
                None
            }
        }
    }

    fn draw_request(&mut self) -> u64 {
        self.next_request += 1;
        self.next_request - 1
    }

    /// The request with this id did not leave: nothing can have come of it, so it casts no doubt on its call.
    pub fn unsent(&mut self, now: Duration, request: u64, why: Unsent) {
        self.pass_to(now);
        self.opening_unsent(request);
        let Some(id) = self.requests.remove(&request) else { return };
        let Some(call) = self.calls.get_mut(id) else { return };
        let latest = call.attempts.last() == Some(&request);
        call.attempts.retain(|attempt| *attempt != request);
        if !call.is_sent() || !latest {
            return;
        }
        match why {
            Unsent::NoRoom => {
                call.set_back(Ending::Full(Limit::Sending));
                self.pause_longer(id);
            }
            Unsent::NoLink => self.calls.set_state(id, State::Ready),
        }
    }
}
