//! How fresh a read must be, and which servers may therefore serve it.
//!
//! A stale read sees what its client has written and read before, if any reachable server has applied that.

use std::time::Duration;

use raftmap_storage::types::Index;

use super::calls::{CallKind, CallState, ClientCall, FirstServerChoice};
use super::{CallId, CallOutcome, ClientAction, ClientMachine, ServerId};
use crate::kv::MirrorLoadProgress;
use crate::wire::client::{Query, ReadStamp, ResponseBody};

/// The longest that a stale read searches for such a server (an election takes less), and at most half the call's remaining time.
const FRESH_SERVER_SEARCH_TIMEOUT: Duration = Duration::from_secs(1);

/// The consistency level of reads: see [`Clerk::with_reads`](crate::Clerk::with_reads).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub enum Reads {
    /// Linearizable: sees every write that was acknowledged before the read began. Served by the leader, once a quorum
    /// has confirmed its leadership.
    ///
    /// The leader's own client needs one round of heartbeats, which concurrent reads share. The client of a follower among two or
    /// three voters needs one round trip to the leader, because the two are a quorum already; the leader's metric
    /// `node_stamped_reads` counts these reads. Any other client, and any with a leader of 0.4.0 or earlier, needs both. A
    /// member's Redis listener uses that member's client.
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
    pub fn start_read(&mut self, now: Duration, deadline: Duration, query: Query, reads: Reads) -> CallId {
        self.start_stamped_read(now, deadline, query, reads, None)
    }

    /// Starts a read with the stamp that the in-process node has had at a moment since the call began. Retries keep it.
    pub fn start_stamped_read(
        &mut self,
        now: Duration,
        deadline: Duration,
        query: Query,
        reads: Reads,
        stamp: Option<ReadStamp>,
    ) -> CallId {
        let is_within = |age| self.read_floor().is_fresher_than(age, now);
        let kind = match (&query, reads) {
            // A watch or mirror continues from its own index. The leader is the first to know of a change.
            (Query::WatchRequest(watch), _) if watch.through != MirrorLoadProgress::Nothing => {
                let first = if reads == Reads::Newest {
                    FirstServerChoice::Leader
                } else {
                    FirstServerChoice::Nearest
                };
                CallKind::ReadAt { at_least: Index(watch.after), query, first }
            }
            // Its state is fixed, so it needs no quorum.
            (Query::Snapshot(request), _) if request.id().is_some() => {
                CallKind::ReadAt { at_least: Index(0), query, first: FirstServerChoice::Leader }
            }
            (_, Reads::Newest) => CallKind::Read { query, begun: now, stamp },
            (_, Reads::Within(age)) if !is_within(age) => CallKind::Read { query, begun: now, stamp },
            (_, Reads::Own | Reads::Within(_)) | (Query::WatchRequest(_), Reads::Any) => {
                CallKind::ReadAt { query, at_least: self.seen, first: FirstServerChoice::Nearest }
            }
            (_, Reads::Any) => CallKind::Stale { query, seen: self.seen, behind: Vec::new() },
        };
        self.start_call(now, deadline, kind)
    }

    /// The highest log index known to this client.
    pub fn highest_seen_index(&self) -> Index {
        self.seen
    }

    /// Records a log index that another client has seen.
    pub fn raise_seen_index(&mut self, index: Index) {
        if index > self.seen_in_responses {
            self.first_since_saw = CallId(self.next_call);
        }
        self.seen = self.seen.max(index);
    }

    /// Records that a response reflects the state at `index`.
    pub(super) fn record_response_index(&mut self, index: Index) {
        // This client's own response says nothing about an index that came from another client.
        self.found_no_fresh_server &= self.seen_in_responses < self.seen && index < self.seen;
        self.seen = self.seen.max(index);
        self.seen_in_responses = self.seen_in_responses.max(index);
    }

    /// As [`record_response_index`](Self::record_response_index), with what follows if the call is a read.
    pub(super) fn record_call_result_index(&mut self, id: CallId, index: Index) {
        self.record_response_index(index);
        match self.calls.get(id).map(|call| &call.kind) {
            Some(CallKind::Read { begun, .. }) => {
                self.confirmed = self.confirmed.max(Some(*begun));
                // A confirmed read covers all that any client saw before it began, so a higher index came from another log.
                if id >= self.first_since_saw {
                    self.seen = self.seen_in_responses;
                    self.found_no_fresh_server = false;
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
    pub(super) fn retry_stale_read_elsewhere(&mut self, server: ServerId, id: CallId, older: ResponseBody) {
        let Some(call) = self.calls.get_mut(id) else { return };
        let held = call.stale_response().and_then(ResponseBody::index);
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
            self.calls.set_deadline(id, self.now + FRESH_SERVER_SEARCH_TIMEOUT.min(left / 2));
        }
        if self.found_no_fresh_server {
            return self.try_next_connected_server(id);
        }
        if server != self.servers.current() {
            return self.calls.set_state(id, CallState::Ready);
        }
        self.servers.switch_away_from(self.now, server);
        self.back_off(id);
    }

    /// Tries each connected server once, without waiting for a catch-up. Connections that come up meanwhile serve later reads.
    fn try_next_connected_server(&mut self, id: CallId) {
        let Some(ClientCall { kind: CallKind::Stale { behind, .. }, .. }) = self.calls.get(id) else {
            return;
        };
        if self.servers.switch_to_connected_except(self.now, behind) {
            return self.calls.set_state(id, CallState::Ready);
        }
        self.outputs.extend(self.servers.all_due_to_connect(self.now).map(ClientAction::Connect));
        self.end_without_response(id);
    }

    /// A stale read that ends with a lagging response has tried every server, so the next one skips the wait.
    pub(super) fn note_if_all_servers_lag(&mut self, id: CallId, ending: &CallOutcome) {
        if let Some(ClientCall { kind: CallKind::Stale { seen, .. }, .. }) = self.calls.get(id)
            && matches!(ending, CallOutcome::Done(_))
            && self.seen == *seen
        {
            self.found_no_fresh_server = true;
            self.servers.switch_to_connected_except(self.now, &[]);
        }
    }
}
