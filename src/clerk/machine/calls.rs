//! The calls that a client has in flight.
//!
//! A *call* is one operation of the application, and each request that is sent for it is an *attempt*. A [`ClientCall`]
//! holds what is asked ([`CallKind`]), what the call waits for ([`CallState`]), and what its attempts have shown so
//! far.
//!
//! A call moves through these states, and may end in any of them:
//!
//! ```text
//! Ready   -> Sent      its request is sent
//! Ready   -> Blocked   it is a write, and no sequence number is free; back to Ready once one is
//! Sent    -> Ready     the server redirects, stays silent or disconnects
//! Sent    -> Pausing   the server is busy; back to Ready after the pause
//! any     -> Parked    it is a write that may have been executed, and its deadline passes
//! ```
//!
//! A write is numbered within the client's [session](crate::kv::SessionId). The map executes each *sequence number*
//! only once, so a write can be sent again safely.
//!
//! [`CallTable`] stores the calls. It also keeps a queue of the calls to send, a queue of the blocked writes, and the
//! timers. All three are derived from each call's state and deadline, which therefore change only through the table.

use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::time::Duration;

use raftmap_storage::types::Index;
use smallvec::SmallVec;

use super::cancellations::Cancellation;
use super::id_map::IdMap;
use super::{CallId, CallOutcome, NO_DEADLINE, ServerId};
use crate::kv::RequestId;
use crate::kv::{Command, SessionId, Transaction};
use crate::wire::client::{Query, ReadStamp, RequestBody, ResponseBody};
use crate::wire::members::AdminRequest;
use crate::wire::turn::{self, TransactionTurnId, TransactionTurnRequest};

/// What a call asks of the cluster.
#[derive(Debug)]
pub(super) enum CallKind {
    /// A command or a transaction, which must be executed exactly once.
    Write {
        /// The session and sequence number. `None` until the first attempt, and after the number has been given up.
        number: Option<RequestId>,
        payload: WritePayload,
    },
    /// A linearizable read.
    Read {
        query: Query,
        /// The time at which the call began.
        begun: Duration,
        /// The term and disk id of the follower in this process, if any. They can save the leader a round of
        /// heartbeats.
        stamp: Option<ReadStamp>,
    },
    /// A read from any member that has applied the log up to `at_least`.
    ReadAt {
        query: Query,
        at_least: Index,
        /// The server to try first.
        first: FirstServerChoice,
    },
    /// A read that prefers an up-to-date member, but accepts the state of any member.
    Stale {
        query: Query,
        /// The highest log index that the client knew when the read began. A response from an earlier state may miss
        /// the client's own writes.
        seen: Index,
        /// The servers that responded from a state before `seen`.
        behind: Vec<ServerId>,
    },
    /// Closes a session. With `None` there is no session, and the call succeeds without a request.
    Close(Option<SessionId>),
    /// Any other idempotent request to the leader.
    Other(RequestBody),
}

/// Which server gets the first attempt of a read that any member may serve.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum FirstServerChoice {
    /// The server that the client takes to be the leader.
    Leader,
    /// The in-process node, or else the first connected server in the client's list.
    Nearest,
}

impl CallKind {
    /// Returns how long the server may hold back its response on purpose. This is zero except for *long polls*: a
    /// watch, which waits for a change, and a transaction that waits for its turn on some keys.
    pub(super) fn long_poll_wait(&self) -> Duration {
        match self {
            Self::ReadAt { query: Query::WatchRequest(watch), .. } => {
                Duration::from_millis(watch.wait_ms.into())
            }
            Self::Other(RequestBody::Turn(request))
                if matches!(**request, TransactionTurnRequest::Take { .. }) =>
            {
                turn::TRANSACTION_TURN_POLL_TIMEOUT
            }
            _ => Duration::ZERO,
        }
    }
}

/// The operation that is executed exactly once under one sequence number.
#[derive(Clone, Debug)]
pub(super) enum WritePayload {
    Command(Command),
    Transaction(Transaction),
}

impl WritePayload {
    /// Returns whether the write may store a value.
    pub(super) fn stores_values(&self) -> bool {
        use crate::kv::TransactionWriteStep::{Clear, Delete, Perform, Touch};
        match self {
            Self::Command(command) => !matches!(command, Command::Delete { .. }),
            Self::Transaction(transaction) => {
                let (_, steps) = transaction.parts();
                steps.iter().any(|step| match step {
                    Perform { action, .. } => action.stores_values(),
                    _ => !matches!(step, Delete { .. } | Clear { .. } | Touch { .. }),
                })
            }
        }
    }
}

/// What a call is waiting for.
#[derive(Debug)]
pub(super) enum CallState {
    /// The call is sent as soon as a server is connected.
    Ready,
    /// The call pauses before a retry, and becomes ready at this time.
    Pausing(Duration),
    /// The write waits for a sequence number, because no session is open or too many earlier writes have no outcome
    /// yet.
    Blocked,
    /// The call waits for a response from `server`. The server's silence is measured from `at`, which is the time of
    /// sending plus the wait of a long poll, and is next checked at `check_at`.
    Sent { server: ServerId, at: Duration, check_at: Duration },
    /// The write has ended with an unknown outcome. It keeps its sequence number until the caller resumes or forgets
    /// it.
    Parked,
}

/// A call in flight.
#[derive(Debug)]
pub(super) struct ClientCall {
    pub(super) kind: CallKind,
    /// The time at which the call ends if it has no result.
    deadline: Duration,
    state: CallState,
    /// The highest log index in the client's responses when the call began. No linearizable answer is below it.
    pub(super) floor: Index,
    /// Whether the call is in doubt: an attempt that got no definite response may have been executed.
    pub(super) is_in_doubt: bool,
    /// The request ids of the attempts that were not definitely refused. A late response to any of them still counts.
    pub(super) attempts: SmallVec<u64, 2>,
    /// The number of backoff pauses so far.
    pub(super) pauses: u32,
    /// How the call ends if its deadline passes before another attempt gets a response.
    pub(super) fallback: Option<CallOutcome>,
    /// Set once the client tries to cancel this write, which is in doubt and has been refused.
    pub(super) cancellation: Option<Box<Cancellation>>,
    /// The outcome of a parked write, if it has become known.
    pub(super) outcome: Option<Box<CallOutcome>>,
    /// Whether the call ends if the client moves to a cluster that was restored. This is so once the call has been sent
    /// to the current cluster, or if its caller asked for it.
    pub(super) is_bound: bool,
    /// The turn that this transaction ends. During a turn, the leader holds back other writes to its keys.
    pub(super) turn: Option<TransactionTurnId>,
    /// Whether the write gets a sequence number ahead of other blocked writes, and is exempt from the limit on calls.
    is_urgent: bool,
}

impl ClientCall {
    /// Creates a call that is ready for its first attempt.
    pub(super) fn new(kind: CallKind, deadline: Duration) -> Self {
        Self {
            kind,
            deadline,
            state: CallState::Ready,
            floor: Index(0),
            is_in_doubt: false,
            attempts: SmallVec::new(),
            pauses: 0,
            fallback: None,
            cancellation: None,
            outcome: None,
            is_bound: false,
            turn: None,
            is_urgent: false,
        }
    }

    /// Marks the call as urgent, so that a backlog of writes does not hold it up.
    pub(super) fn into_urgent(self) -> Self {
        Self { is_urgent: true, ..self }
    }

    pub(super) fn is_urgent(&self) -> bool {
        self.is_urgent
    }

    pub(super) fn state(&self) -> &CallState {
        &self.state
    }

    pub(super) fn deadline(&self) -> Duration {
        self.deadline
    }

    pub(super) fn is_parked(&self) -> bool {
        matches!(self.state, CallState::Parked)
    }

    pub(super) fn awaits_sequence_number(&self) -> bool {
        matches!(self.state, CallState::Blocked)
    }

    pub(super) fn is_sent(&self) -> bool {
        matches!(self.state, CallState::Sent { .. })
    }

    pub(super) fn is_numbered_write(&self) -> bool {
        matches!(self.kind, CallKind::Write { number: Some(_), .. })
    }

    /// Removes and returns the sequence number, if the call is a write that has one.
    pub(super) fn take_sequence_number(&mut self) -> Option<RequestId> {
        let CallKind::Write { number, .. } = &mut self.kind else { return None };
        number.take()
    }

    /// Returns whether this is a write that a server may have executed, counting the attempt in flight.
    pub(super) fn is_write_in_doubt(&self) -> bool {
        self.is_numbered_write() && (self.is_in_doubt || self.is_sent())
    }

    pub(super) fn is_sent_to(&self, server: ServerId) -> bool {
        matches!(self.state, CallState::Sent { server: to, .. } if to == server)
    }

    /// Returns whether this is an admin request whose caller must learn that it may have taken effect. A request to
    /// join is excepted, because the joining node simply asks again.
    pub(super) fn is_operator_request(&self) -> bool {
        let CallKind::Other(RequestBody::AdminRequest(request)) = &self.kind else { return false };
        !matches!(request, AdminRequest::Join(_))
    }

    /// Returns whether this is an operator's request that a server may have executed, counting the attempt in flight.
    pub(super) fn is_operator_request_in_doubt(&self) -> bool {
        self.is_operator_request() && (self.is_in_doubt || self.is_sent())
    }

    /// Sets the outcome with which the call ends at its deadline. A stale response that the call already has is kept,
    /// because it is more useful than an error.
    pub(super) fn set_fallback(&mut self, fallback: CallOutcome) {
        if self.stale_response().is_none() {
            self.fallback = Some(fallback);
        }
    }

    /// Returns the best response that a stale read has had from a lagging server, if any.
    pub(super) fn stale_response(&self) -> Option<&ResponseBody> {
        if let Some(CallOutcome::Done(older)) = &self.fallback { Some(older) } else { None }
    }

    /// Returns the time at which the call's next timer fires, or `None` if it has no timer.
    fn next_timer_at(&self) -> Option<Duration> {
        let at = match self.state {
            CallState::Pausing(until) => until.min(self.deadline),
            CallState::Sent { check_at, .. } => check_at.min(self.deadline),
            CallState::Ready | CallState::Blocked => self.deadline,
            CallState::Parked => NO_DEADLINE,
        };
        if at == NO_DEADLINE { None } else { Some(at) }
    }
}

/// All calls in flight, indexed by state and by timer.
#[derive(Debug, Default)]
pub(super) struct CallTable {
    all: IdMap<CallId, Box<ClientCall>>,
    /// The calls in state `Ready`, oldest first.
    ready: BTreeSet<CallId>,
    /// The calls in state `Blocked`. The flag is `is_urgent`, so urgent calls sort first.
    blocked: BTreeSet<(Reverse<bool>, CallId)>,
    /// The next timer of each call that has one, earliest first.
    timers: BTreeSet<(Duration, CallId)>,
}

impl CallTable {
    pub(super) fn len(&self) -> usize {
        self.all.len()
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = (CallId, &ClientCall)> {
        self.all.iter().map(|(id, call)| (id, &**call))
    }

    /// Returns the ids of all calls, oldest first.
    pub(super) fn ids(&self) -> Vec<CallId> {
        self.iter().map(|(id, _)| id).collect()
    }

    /// Returns the ids of the calls that satisfy `predicate`, oldest first.
    pub(super) fn ids_where(&self, predicate: impl Fn(&ClientCall) -> bool) -> Vec<CallId> {
        self.iter().filter(|(_, call)| predicate(call)).map(|(id, _)| id).collect()
    }

    pub(super) fn get(&self, id: CallId) -> Option<&ClientCall> {
        self.all.get(&id).map(|call| &**call)
    }

    pub(super) fn get_mut(&mut self, id: CallId) -> Option<&mut ClientCall> {
        self.all.get_mut(&id).map(|call| &mut **call)
    }

    pub(super) fn insert(&mut self, id: CallId, call: ClientCall) {
        self.all.insert(id, Box::new(call));
        self.add_to_indexes(id);
    }

    pub(super) fn remove(&mut self, id: CallId) -> Option<Box<ClientCall>> {
        self.remove_from_indexes(id);
        self.all.remove(&id)
    }

    pub(super) fn set_state(&mut self, id: CallId, state: CallState) {
        self.update_call(id, |call| call.state = state);
    }

    pub(super) fn set_deadline(&mut self, id: CallId, deadline: Duration) {
        self.update_call(id, |call| call.deadline = deadline);
    }

    /// Applies `change` to a call, and keeps the indexes in step with it.
    fn update_call(&mut self, id: CallId, change: impl FnOnce(&mut ClientCall)) {
        self.remove_from_indexes(id);
        if let Some(call) = self.all.get_mut(&id) {
            change(call);
            self.add_to_indexes(id);
        }
    }

    /// Adds a call to the queue for its state, and starts its timer.
    fn add_to_indexes(&mut self, id: CallId) {
        let Some(call) = self.all.get(&id) else { return };
        match call.state {
            CallState::Ready => _ = self.ready.insert(id),
            CallState::Blocked => _ = self.blocked.insert((Reverse(call.is_urgent), id)),
            CallState::Pausing(_) | CallState::Sent { .. } | CallState::Parked => {}
        }

        if let Some(at) = call.next_timer_at() {
            self.timers.insert((at, id));
        }
    }

    /// Removes a call from the queue for its state, and stops its timer.
    fn remove_from_indexes(&mut self, id: CallId) {
        let Some(call) = self.all.get(&id) else { return };
        match call.state {
            CallState::Ready => _ = self.ready.remove(&id),
            CallState::Blocked => _ = self.blocked.remove(&(Reverse(call.is_urgent), id)),
            CallState::Pausing(_) | CallState::Sent { .. } | CallState::Parked => {}
        }

        if let Some(at) = call.next_timer_at() {
            self.timers.remove(&(at, id));
        }
    }

    /// Returns the oldest call that is ready to be sent.
    pub(super) fn first_ready(&self) -> Option<CallId> {
        self.ready.first().copied()
    }

    /// Returns the blocked write that gets the next sequence number.
    pub(super) fn first_awaiting_sequence_number(&self) -> Option<CallId> {
        self.blocked.first().map(|(_, id)| *id)
    }

    /// Returns the calls that are ready or blocked.
    pub(super) fn unsent_ids(&self) -> Vec<CallId> {
        self.ready.iter().chain(self.blocked.iter().map(|(_, id)| id)).copied().collect()
    }

    /// Returns whether no call is ready or blocked.
    pub(super) fn are_all_sent(&self) -> bool {
        self.ready.is_empty() && self.blocked.is_empty()
    }

    /// Returns the time at which the earliest timer fires.
    pub(super) fn next_timer_at(&self) -> Option<Duration> {
        self.timers.first().map(|(at, _)| *at)
    }

    /// Removes the earliest timer if it is due, and returns the call that it belongs to.
    pub(super) fn take_due_timer(&mut self, now: Duration) -> Option<CallId> {
        if self.next_timer_at()? > now {
            return None;
        }
        self.timers.pop_first().map(|(_, id)| id)
    }
}
