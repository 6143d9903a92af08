//! Ends the calls that get no result, and finds the most helpful error for each.
//!
//! A call ends here when its deadline passes, or when no server is left to ask. A write that a server may have executed
//! is *in doubt*, and ends as unknown. An operator's request that was sent ends as under way. Any other call reports
//! the first of these causes that applies:
//!
//! 1. It is a write, and too many earlier writes of this client have no outcome yet.
//! 2. Several processes share the map, and none of them has taken over running it.
//! 3. A server has refused the call. The call keeps the latest refusal as its *fallback*. That a server was stopping
//!    counts only if no other can follow it.
//! 4. No connection could be made.
//! 5. No server has answered.
//!
//! A *redirect*, the refusal of a server that does not lead, says little by itself, and is examined further. For
//! example, every follower names node 1 as the leader, but connections to node 1 fail. The caller is then told that
//! node 1's address cannot be reached, instead of that no leader was found.
//!
//! # Closing the client
//!
//! A closing client refuses new calls, and at once ends the calls that cannot have changed the map. A write that a
//! server may have executed goes on, so that its caller can still learn its outcome. The client waits for such writes
//! before it closes its connections. An admin request that was sent ends at once too, but as unfinished, because it may
//! take effect.

use std::net::SocketAddr;
use std::time::Duration;

use raftmap_storage::types::NodeId;

use super::calls::{CallState, ClientCall};
use super::{CallId, CallOutcome, ClientAction, ClientMachine, ConnectFailureKind};
use crate::wire::client::Refusal;
use crate::wire::members::AdminError;

/// How long the client remembers an [`Obstacle`]. A client that is looking for the leader asks every server again
/// within this time.
const OBSTACLE_LIFETIME: Duration = Duration::from_secs(3);
/// The shortest time between two warnings about why a node has no leader.
const LEADERLESS_WARNING_INTERVAL: Duration = Duration::from_secs(60);

/// A node's explanation of why it serves no requests at present, such as a full disk.
#[derive(Debug)]
pub(super) struct Obstacle {
    /// The time at which the explanation arrived.
    heard_at: Duration,
    why: String,
    /// Whether the node only lacks a leader, and has nothing wrong with itself. Its reason is then only logged.
    is_leaderless: bool,
}

impl ClientMachine {
    /// Forgets the latest [`Obstacle`] if it is too old to explain a failure.
    #[inline]
    pub(super) fn forget_old_obstacle(&mut self) {
        self.obstacle.take_if(|obstacle| self.now >= obstacle.heard_at + OBSTACLE_LIFETIME);
    }

    /// Remembers the explanation in a `NotServing` or `Leaderless` refusal, for the calls that find no other node, and
    /// turns the refusal into a plain redirect. Other refusals are returned unchanged.
    pub(super) fn note_obstacle(&mut self, refusal: Refusal) -> Refusal {
        match refusal {
            Refusal::NotServing { leader, why } => {
                self.obstacle = Some(Obstacle { heard_at: self.now, why, is_leaderless: false });
                Refusal::NotLeader { leader }
            }
            Refusal::Leaderless { why } => {
                // Another node's damage or full disk may be the reason why this one has no leader.
                if self.obstacle.as_ref().is_none_or(|known| known.is_leaderless) {
                    self.obstacle = Some(Obstacle { heard_at: self.now, why, is_leaderless: true });
                }
                Refusal::NotLeader { leader: None }
            }
            other => other,
        }
    }

    /// Ends a call that has no result: as unknown if it may have been executed, and otherwise with the reason why it
    /// was not.
    pub(super) fn end_without_response(&mut self, id: CallId) {
        let Some(call) = self.calls.get_mut(id) else { return };

        // *Park* a write in doubt: it keeps its sequence number, so that the caller can resume it.
        //
        // The field `is_in_doubt` covers only attempts that were given up. `is_write_in_doubt` also counts the attempt
        // in flight. That attempt is given up here, so set the field.
        if call.is_write_in_doubt() {
            call.is_in_doubt = true;
            self.calls.set_state(id, CallState::Parked);
            return self.outputs.push(ClientAction::Finish(id, CallOutcome::Unknown));
        }

        // An admin request that was sent may have taken effect, so it must not be reported as refused.
        if call.is_operator_request_in_doubt() {
            let waits_for = "the response to the request, which may have taken effect".into();
            let refusal = Refusal::AdminRequest(AdminError::UnderWay { waits_for });
            return self.finish_call(id, CallOutcome::NotDone(refusal));
        }

        // The call was not executed. A map without a network reports some refusals as mere slowness, and a stale read
        // that ends here tells later stale reads not to wait for a fresher server.
        let outcome = self.outcome_for_private_map(self.why_not_executed(id));
        self.note_if_all_servers_lag(id, &outcome);
        if outcome == CallOutcome::NotDone(Refusal::NotLeader { leader: None }) {
            self.warn_why_leaderless();
        }
        self.finish_call(id, outcome);
    }

    /// Logs a node's reason for having no leader, because the call's error has no field for it.
    fn warn_why_leaderless(&mut self) {
        if let Some(obstacle) = &self.obstacle
            && self.now >= self.next_leaderless_warning
        {
            tracing::warn!("a call has found no leader: {}", obstacle.why);
            self.next_leaderless_warning = self.now + LEADERLESS_WARNING_INTERVAL;
        }
    }

    /// Returns why the leader cannot be reached at `address`, or `None` if no problem is known.
    fn why_leader_unreachable(&self, address: SocketAddr) -> Option<String> {
        if let Some(failure) = self.servers.connect_failure_at(address) {
            return Some(failure.why.clone());
        }

        // Redirects to that address may have led only to further redirects.
        if self.servers.is_redirect_loop(self.now, address) {
            return Some("the node that answers there does not lead".into());
        }
        None
    }

    /// Returns the outcome of a call whose last response was a redirect. `leader` is the id and the address of the node
    /// that the redirect named, if any.
    fn why_no_leader_served(&self, leader: Option<(NodeId, SocketAddr)>) -> CallOutcome {
        // Prefer a node's own explanation, unless the client cannot even connect to the leader.
        let is_connect_failing =
            leader.is_some_and(|(_, address)| self.servers.connect_failure_at(address).is_some());
        if let Some(obstacle) = &self.obstacle
            && !obstacle.is_leaderless
            && !is_connect_failing
        {
            return CallOutcome::NotDone(Refusal::NotServing { leader, why: obstacle.why.clone() });
        }

        // Either no server knows a leader, or the leader that was named has not served the call.
        let Some((leader, address)) = leader else {
            return CallOutcome::NotDone(Refusal::NotLeader { leader });
        };
        match self.why_leader_unreachable(address) {
            Some(why) => CallOutcome::LeaderUnreached { leader: leader.0, address, why },
            None => CallOutcome::NoAnswer,
        }
    }

    /// Returns the outcome that best explains why a call was not executed. The numbers are those of the causes in the
    /// module docs.
    fn why_not_executed(&self, id: CallId) -> CallOutcome {
        let call = self.calls.get(id);

        // 1. Sequence numbers may run only a limited *window* ahead of the oldest write without an outcome. This write
        //    got no number, and the window is full.
        let is_blocked = call.is_some_and(ClientCall::awaits_sequence_number);
        if is_blocked && let Some(limit) = self.full_window_limit() {
            return CallOutcome::Full(limit);
        }

        // 2. `refusal_without_server` is `NotServing` only if several processes share the map, and none has taken over
        //    running it for too long.
        if let Some(hostless @ Refusal::NotServing { .. }) = self.refusal_without_server() {
            return CallOutcome::NotDone(hostless);
        }

        // 3. Use the latest refusal. A write that waits for a session was never sent, so for that write it is
        //    the refusal of the request to open the session.
        let fallback = match self.opener.refusal() {
            Some(refusal) if is_blocked => Some(CallOutcome::NotDone(refusal.clone())),
            _ => call.and_then(|call| call.fallback.clone()),
        };
        match fallback {
            Some(CallOutcome::NotDone(Refusal::NotLeader { leader })) => self.why_no_leader_served(leader),
            // The last server was shutting down, which says little. Another node's explanation is more helpful.
            Some(CallOutcome::NotDone(Refusal::Stopping)) if self.obstacle.is_some() => {
                self.why_no_leader_served(None)
            }
            // To the caller, `Stopping` means that its own map is closed. That is false while a server may follow.
            Some(CallOutcome::NotDone(Refusal::Stopping)) if self.may_find_another_server() => {
                self.why_unanswered()
            }
            Some(outcome) => outcome,
            None => self.why_unanswered(),
        }
    }

    /// Returns whether a server that has stopped can be followed by another, or by its own next run.
    fn may_find_another_server(&self) -> bool {
        self.is_guest() || !(self.ends_with_its_server() || self.servers.are_all_gone())
    }

    /// Returns the outcome for the causes 4 and 5: why the connections have failed, if they have.
    fn why_unanswered(&self) -> CallOutcome {
        match self.servers.worst_connect_failure() {
            // A server of another cluster shows no loss while a server of this one may only be down.
            Some(failure)
                if failure.cause == ConnectFailureKind::OtherHistory
                    || self.servers.are_all_foreign(self.now) =>
            {
                CallOutcome::HistoryLost(failure.why.clone())
            }
            Some(failure) => CallOutcome::Unreached(failure.why.clone()),
            None => CallOutcome::NoAnswer,
        }
    }

    // ---- Closing the client ----

    /// Ends every call except the writes that may have been executed.
    pub fn end_calls_without_effect(&mut self, now: Duration) {
        self.begin_input(now);

        for id in self.calls.ids_where(|call| !may_have_been_executed(call)) {
            if self.calls.get(id).is_some_and(ClientCall::is_operator_request_in_doubt) {
                self.end_without_response(id);
            } else {
                self.finish_call(id, CallOutcome::NotDone(Refusal::Stopping));
            }
        }
    }

    /// Returns whether a caller still waits for a write that may have been executed. Batched writes always count.
    pub fn has_writes_in_flight(&self) -> bool {
        self.batches.writes_in_flight() > 0
            || self.calls.iter().any(|(_, call)| may_have_been_executed(call) && !call.is_parked())
    }
}

/// Returns whether `call` is a write that a server may have executed. That includes a *parked* write, whose caller has
/// already been told that its outcome is unknown.
fn may_have_been_executed(call: &ClientCall) -> bool {
    call.is_parked() || call.is_write_in_doubt()
}
