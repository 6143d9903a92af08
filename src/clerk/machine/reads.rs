//! How fresh a read must be, and which servers may therefore serve it.
//!
//! A stale read sees what its client has written and read before, if any reachable server has applied that.

use std::time::Duration;

use raftmap_storage::types::Index;

use super::calls::{Call, CallKind, CallState, FirstServer};
use super::{CallId, CallOutcome, ClientMachine, Output, ServerId};
use crate::kv::LoadedThrough;
use crate::wire::client::{Answer, Query};

/// The longest that a stale read searches for such a server (an election takes less), and at most half the call's remaining time.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(1);

/// The consistency level of reads: see [`Clerk::with_reads`](crate::Clerk::with_reads).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub enum Reads {
    /// Linearizable: sees every write that was acknowledged before the read began. Served by the leader, after a round of
    /// heartbeats that confirms its leadership.
    #[default]
    Newest,
    /// Read-your-writes: sees nothing older than this client has written or read. The nearest up-to-date member serves it.
    Own,
    /// Bounded staleness: as `Own`, and sees every write that was acknowledged more than this long before the read began. The
    /// client reads as with `Newest` when its latest linearizable read is older than this.
    Within(Duration),
    /// Whatever a member has applied, even without a quorum: as [`Clerk::get_stale`](crate::Clerk::get_stale).
    Any,
}

impl ClientMachine {
    /// Starts a read.
    pub fn read(&mut self, now: Duration, deadline: Duration, query: Query, reads: Reads) -> CallId {
        let is_within = |age| self.read_floor().is_within(age, now);
        let kind = match (&query, reads) {
            // A watch or mirror continues from its own index. The leader is the first to know of a change.
            (Query::WatchRequest(watch), _) if watch.through != LoadedThrough::Nothing => {
                let first = if reads == Reads::Newest { FirstServer::Leader } else { FirstServer::Nearest };
                CallKind::ReadAt { at_least: Index(watch.after), query, first }
            }
            // Its state is fixed, so it needs no quorum.
            (Query::Snapshot(request), _) if request.id().is_some() => {
                CallKind::ReadAt { at_least: Index(0), query, first: FirstServer::Leader }
            }
            (_, Reads::Newest) => CallKind::Read { query, begun: now },
            (_, Reads::Within(age)) if !is_within(age) => CallKind::Read { query, begun: now },
            (_, Reads::Own | Reads::Within(_)) | (Query::WatchRequest(_), Reads::Any) => {
                CallKind::ReadAt { query, at_least: self.seen, first: FirstServer::Nearest }
            }
            (_, Reads::Any) => CallKind::Stale { query, seen: self.seen, behind: Vec::new() },
        };
        self.begin(now, deadline, kind)
    }

    /// The highest log index known to this client.
    pub fn seen(&self) -> Index {
        self.seen
    }

    /// Records a log index that another client has seen.
    pub fn saw(&mut self, index: Index) {
        if index > self.seen_in_responses {
            self.first_since_saw = CallId(self.next_call);
        }
        self.seen = self.seen.max(index);
    }

    /// Records that a response reflects the state at `index`.
    pub(super) fn saw_in_response(&mut self, index: Index) {
        // This client's own response says nothing about an index that came from another client.
        self.found_no_fresh_server &= self.seen_in_responses < self.seen && index < self.seen;
        (self.seen, self.seen_in_responses) = (self.seen.max(index), self.seen_in_responses.max(index));
    }

    /// As [`saw_in_response`](Self::saw_in_response), with what follows if the call is a read.
    pub(super) fn told_of(&mut self, id: CallId, index: Index) {
        self.saw_in_response(index);
        match self.calls.get(id).map(|call| &call.kind) {
            Some(CallKind::Read { begun, .. }) => {
                self.confirmed = self.confirmed.max(Some(*begun));
                // A confirmed read covers all that any client saw before it began, so a higher index came from another log.
                if id >= self.first_since_saw {
                    (self.seen, self.found_no_fresh_server) = (self.seen_in_responses, false);
                }
            }
            // Only a confirmed leader responds from a state before `at_least`, so that index came from another log.
            Some(CallKind::ReadAt { at_least, .. }) if index < *at_least && self.seen == *at_least => {
                // A write may have been acknowledged meanwhile.
                self.seen = if self.seen_in_responses < *at_least { self.seen_in_responses } else { index };
                self.seen_in_responses = self.seen;
            }
            Some(_) | None => {}
        }
    }

    /// Retries a stale read elsewhere, because the server has not applied all that this client has seen. If no server has in
    /// time, the newest stale response is returned, so that the survivors of a quorum loss stay readable.
    pub(super) fn look_for_newer(&mut self, server: ServerId, id: CallId, older: Answer) {
        let Some(call) = self.calls.get_mut(id) else { return };
        let held = call.older_answer().and_then(Answer::index);
        if held <= older.index() {
            call.fallback = Some(CallOutcome::Done(older));
        }
        if let CallKind::Stale { behind, .. } = &mut call.kind
            && !behind.contains(&server)
        {
            behind.push(server);
        }
        if held.is_none() {
            let left = call.deadline().saturating_sub(self.now);
            self.calls.set_deadline(id, self.now + CATCH_UP_TIMEOUT.min(left / 2));
        }
        if self.found_no_fresh_server {
            return self.ask_the_connected(id);
        }
        if server != self.servers.current() {
            return self.calls.set_state(id, CallState::Ready);
        }
        self.servers.leave(self.now, server);
        self.pause_longer(id);
    }

    /// Tries each connected server once, without waiting for a catch-up. Connections that come up meanwhile serve later reads.
    fn ask_the_connected(&mut self, id: CallId) {
        let Some(Call { kind: CallKind::Stale { behind, .. }, .. }) = self.calls.get(id) else { return };
        if self.servers.turn_to_another(self.now, behind) {
            return self.calls.set_state(id, CallState::Ready);
        }
        self.outputs.extend(self.servers.connect_all(self.now).map(Output::Connect));
        self.give_up(id);
    }

    /// A stale read that ends with a lagging response has tried every server, so the next one skips the wait.
    pub(super) fn nobody_has_more(&mut self, id: CallId, ending: &CallOutcome) {
        if let Some(Call { kind: CallKind::Stale { seen, .. }, .. }) = self.calls.get(id)
            && matches!(ending, CallOutcome::Done(_))
            && self.seen == *seen
        {
            self.found_no_fresh_server = true;
            self.servers.turn_to_another(self.now, &[]);
        }
    }
}
