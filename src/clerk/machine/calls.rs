//! A client's calls in flight, each in one state. The queues and timers are derived from the states alone.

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

#[derive(Debug)]
pub(super) enum CallKind {
    Write {
        number: Option<RequestId>,
        change: WritePayload,
    },
    Read {
        query: Query,
        begun: Duration,
        stamp: Option<ReadStamp>,
    },
    /// A read from any member that has applied the log up to `at_least`.
    ReadAt {
        query: Query,
        at_least: Index,
        first: FirstServerChoice,
    },
    Stale {
        query: Query,
        /// The client's `seen` index when the read began. A response from an earlier state may miss the client's own writes.
        seen: Index,
        /// The servers that responded from a state before `seen`.
        behind: Vec<ServerId>,
    },
    Close(Option<SessionId>),
    /// Any other idempotent request to the leader.
    NodeInfo(RequestBody),
}

/// Which server is tried first.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum FirstServerChoice {
    Leader,
    Nearest,
}

impl CallKind {
    /// How long a server may hold back its response: the wait of a long poll.
    pub(super) fn long_poll_wait(&self) -> Duration {
        match self {
            Self::ReadAt { query: Query::WatchRequest(watch), .. } => {
                Duration::from_millis(watch.wait_ms.into())
            }
            Self::NodeInfo(RequestBody::Turn(request))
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

#[derive(Debug)]
pub(super) enum CallState {
    /// To be sent.
    Ready,
    /// Will be ready at this time.
    Pausing(Duration),
    /// Waits for the session to be opened or its window to move.
    Blocked,
    /// Sent, and waiting for the response.
    Sent { server: ServerId, at: Duration, check: Duration },
    /// Ended as unknown, kept for `resume_unknown_call`.
    Parked,
}

#[derive(Debug)]
pub(super) struct ClientCall {
    pub(super) kind: CallKind,
    deadline: Duration,
    state: CallState,
    /// An attempt may have been executed.
    pub(super) doubtful: bool,
    /// The request ids of the attempts that were not definitely refused. A late response still counts.
    pub(super) attempts: SmallVec<[u64; 2]>,
    /// The number of backoff pauses so far.
    pub(super) pauses: u32,
    /// How the call ends if its deadline passes before another attempt gets a response.
    pub(super) fallback: Option<CallOutcome>,
    /// Set once a cancellation is sent for the write.
    pub(super) cancellation: Option<Box<Cancellation>>,
    /// The outcome of a parked write, if it has become known.
    pub(super) outcome: Option<Box<CallOutcome>>,
    /// The sequence number was already refused once as another client's. A second such refusal has a different cause.
    pub(super) renumbered: bool,
    /// The call ends at a cluster change: it was sent to the current cluster, or its caller bound it.
    pub(super) is_bound: bool,
    /// The turn that this transaction ends.
    pub(super) turn: Option<TransactionTurnId>,
    /// The call goes ahead of all other blocked calls.
    is_urgent: bool,
}

impl ClientCall {
    pub(super) fn new(kind: CallKind, deadline: Duration) -> Self {
        Self {
            kind,
            deadline,
            state: CallState::Ready,
            doubtful: false,
            attempts: SmallVec::new(),
            pauses: 0,
            fallback: None,
            cancellation: None,
            outcome: None,
            renumbered: false,
            is_bound: false,
            turn: None,
            is_urgent: false,
        }
    }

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

    /// Whether this is a write that a server may have executed.
    pub(super) fn is_write_in_doubt(&self) -> bool {
        self.is_numbered_write() && (self.doubtful || self.is_sent())
    }

    pub(super) fn is_sent_to(&self, server: ServerId) -> bool {
        matches!(self.state, CallState::Sent { server: to, .. } if to == server)
    }

    /// Whether this is an admin request whose caller must learn that it may have taken effect. A joiner just asks again.
    pub(super) fn is_operator_request(&self) -> bool {
        matches!(&self.kind, CallKind::NodeInfo(RequestBody::AdminRequest(request)) if !matches!(request, AdminRequest::Join(_)))
    }

    /// Whether servers of 0.1.0 cannot decode the request.
    pub(super) fn needs_release_0_2(&self) -> bool {
        match &self.kind {
            CallKind::Write { change: WritePayload::Transaction(_), .. } | CallKind::ReadAt { .. } => true,
            CallKind::Read { query, .. } | CallKind::Stale { query, .. } => {
                matches!(
                    query,
                    Query::Select(_) | Query::WatchRequest(_) | Query::Entry { .. } | Query::Snapshot(_)
                )
            }
            CallKind::Write { change: WritePayload::Command(_), .. }
            | CallKind::Close(_)
            | CallKind::NodeInfo(_) => false,
        }
    }

    pub(super) fn is_in_session(&self) -> bool {
        self.is_numbered_write() || matches!(self.kind, CallKind::Close(_))
    }

    /// Sets the fallback outcome, but keeps a stale response: that is better than an error.
    pub(super) fn set_fallback(&mut self, fallback: CallOutcome) {
        if self.stale_response().is_none() {
            self.fallback = Some(fallback);
        }
    }

    /// For a stale read, the response of a server that had not applied enough of the log.
    pub(super) fn stale_response(&self) -> Option<&ResponseBody> {
        if let Some(CallOutcome::Done(older)) = &self.fallback { Some(older) } else { None }
    }

    /// When the call's next timer fires.
    fn next_timer_at(&self) -> Option<Duration> {
        let at = match self.state {
            CallState::Pausing(until) => until.min(self.deadline),
            CallState::Sent { check, .. } => check.min(self.deadline),
            CallState::Ready | CallState::Blocked => self.deadline,
            CallState::Parked => NO_DEADLINE,
        };
        Some(at).filter(|at| *at != NO_DEADLINE)
    }
}

/// All calls, indexed by state and by timer.
#[derive(Debug, Default)]
pub(super) struct CallTable {
    all: IdMap<CallId, Box<ClientCall>>,
    ready: BTreeSet<CallId>,
    /// Urgent calls sort first.
    blocked: BTreeSet<(Reverse<bool>, CallId)>,
    timers: BTreeSet<(Duration, CallId)>,
}

impl CallTable {
    pub(super) fn len(&self) -> usize {
        self.all.len()
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = (CallId, &ClientCall)> {
        self.all.iter().map(|(id, call)| (id, &**call))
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

    fn update_call(&mut self, id: CallId, change: impl FnOnce(&mut ClientCall)) {
        self.remove_from_indexes(id);
        if let Some(call) = self.all.get_mut(&id) {
            change(call);
            self.add_to_indexes(id);
        }
    }

    fn add_to_indexes(&mut self, id: CallId) {
        let Some(call) = self.all.get(&id) else { return };
        match call.state {
            CallState::Ready => _ = self.ready.insert(id),
            CallState::Blocked => _ = self.blocked.insert((Reverse(call.is_urgent), id)),
            CallState::Pausing(_) | CallState::Sent { .. } | CallState::Parked => {}
        }
        self.timers.extend(call.next_timer_at().map(|at| (at, id)));
    }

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

    /// The earliest call that is to be sent.
    pub(super) fn first_ready(&self) -> Option<CallId> {
        self.ready.first().copied()
    }

    /// The first write that waits for a sequence number.
    pub(super) fn first_awaiting_sequence_number(&self) -> Option<CallId> {
        self.blocked.first().map(|(_, id)| *id)
    }

    /// The calls that are ready or blocked.
    pub(super) fn unsent_ids(&self) -> Vec<CallId> {
        self.ready.iter().chain(self.blocked.iter().map(|(_, id)| id)).copied().collect()
    }

    /// Whether no call is ready or blocked.
    pub(super) fn are_all_sent(&self) -> bool {
        self.ready.is_empty() && self.blocked.is_empty()
    }

    /// When the next timer fires.
    pub(super) fn next_timer_at(&self) -> Option<Duration> {
        self.timers.first().map(|(at, _)| *at)
    }

    /// Removes a timer that is due, and returns its call.
    pub(super) fn take_due_timer(&mut self, now: Duration) -> Option<CallId> {
        self.timers.first().filter(|(at, _)| *at <= now)?;
        self.timers.pop_first().map(|(_, id)| id)
    }
}
