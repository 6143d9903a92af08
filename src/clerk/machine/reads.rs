//! Decides how fresh a read must be, and so which servers may serve it.
//!
//! The client remembers `seen`, the highest log index that it has written or read. With that index, each level of
//! [`Reads`] becomes one of three kinds of call:
//!
//! - `Read` is linearizable. The leader serves it after a quorum has confirmed its leadership.
//! - `ReadAt` may be served by any member that has applied `seen`. A member that has not treats it as a `Read`.
//! - `Stale` is answered by any member from whatever it has applied. If the answer is older than `seen`, the client
//!   tries other servers for a short while, and returns the newest answer if all of them lag. A stale read thus sees
//!   what its client has written and read before, provided that a reachable server has applied it.
//!
//! # An index that is too high
//!
//! The application can also raise `seen` to an index from another client, so that this client's reads see the other
//! client's writes. That index may be wrong, for example from a cluster that has since been restored. The client
//! therefore lowers `seen` again when a leader shows that its log is shorter:
//!
//! 1. The client's own responses reach index 40, so `seen` and `seen_in_responses` are both 40.
//! 2. The application passes on the index 900 from before a restore. Now `seen` is 900.
//! 3. No member has applied 900, so the next read ends up at the leader, which answers at index 42.
//! 4. A leader that a quorum has confirmed has every committed entry, so 900 was wrong. `seen` becomes 42.
//!
//! # State
//!
//! This module maintains these fields of [`ClientMachine`]:
//!
//! | field                    | meaning                                                                  |
//! |--------------------------|--------------------------------------------------------------------------|
//! | `seen`                   | the highest index from any source                                        |
//! | `seen_in_responses`      | the highest index in this client's own responses, at most `seen`         |
//! | `first_call_after_raise` | the first call that began after another client's index was passed on     |
//! | `confirmed`              | when the latest successful linearizable read began                       |
//! | `found_no_fresh_server`  | every server lagged behind `seen`, so stale reads need not wait for them |

use std::time::Duration;

use raftmap_storage::types::Index;

use super::calls::{CallKind, CallState, ClientCall, FirstServerChoice};
use super::{CallId, CallOutcome, ClientAction, ClientMachine, ServerId};
use crate::kv::MirrorLoadProgress;
use crate::wire::client::{Query, ReadStamp, ResponseBody};

/// The longest time for which a stale read looks for an up-to-date server. An election takes less time than this.
const FRESH_SERVER_SEARCH_TIMEOUT: Duration = Duration::from_secs(1);

/// The consistency level of reads: see [`Clerk::with_reads`](crate::Clerk::with_reads).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub enum Reads {
    /// Linearizable: sees every write that was acknowledged before the read began. Served by the leader, once a quorum
    /// has confirmed its leadership.
    ///
    /// The leader's own client needs one round of heartbeats, which concurrent reads share. The client of a follower
    /// among two or three voters needs one round trip to the leader, because those two nodes are already a quorum; the
    /// leader's metric `node_stamped_reads` counts these reads. Any other client needs both the round trip and the
    /// heartbeats, and so does a follower's client if the leader is of 0.4.0 or earlier. A member's Redis listener uses
    /// that member's client.
    #[default]
    Newest,
    /// Read-your-writes: sees nothing older than this client has written or read. The nearest up-to-date member serves it.
    Own,
    /// Bounded staleness: as `Own`, and sees every write that was acknowledged more than this long before the read
    /// began. If the client's latest linearizable read is older than this, the read is served as with `Newest`.
    Within(Duration),
    /// Sees whatever a member has applied, even without a quorum, as [`Clerk::get_stale`](crate::Clerk::get_stale)
    /// does.
    Any,
}

impl ClientMachine {
    /// Starts a read with the consistency level `reads`.
    pub fn start_read(&mut self, now: Duration, deadline: Duration, query: Query, reads: Reads) -> CallId {
        self.start_stamped_read(now, deadline, query, reads, None)
    }

    /// Starts a read that may carry a *stamp*: the term and disk id of the follower in this process, which can save the
    /// leader a round of heartbeats. The stamp must have been taken after the call began. Retries keep it.
    pub fn start_stamped_read(
        &mut self,
        now: Duration,
        deadline: Duration,
        query: Query,
        reads: Reads,
        stamp: Option<ReadStamp>,
    ) -> CallId {
        let kind = self.call_kind_for_read(now, query, reads, stamp);
        self.start_call(now, deadline, kind)
    }

    /// Returns the kind of call that serves `query` with the consistency level `reads`, for a read begun at `now`.
    #[inline]
    fn call_kind_for_read(
        &self,
        now: Duration,
        query: Query,
        reads: Reads,
        stamp: Option<ReadStamp>,
    ) -> CallKind {
        match (&query, reads) {
            // A watch, or a mirror that has loaded some keys, continues from its own index `watch.after`. The leader is
            // the first to know of a change.
            (Query::WatchRequest(watch), _) if watch.through != MirrorLoadProgress::Nothing => {
                let first = if reads == Reads::Newest {
                    FirstServerChoice::Leader
                } else {
                    FirstServerChoice::Nearest
                };
                CallKind::ReadAt { at_least: Index(watch.after), query, first }
            }
            // The request names a read snapshot that is already open. Its state is fixed, so reading it needs no
            // quorum.
            (Query::Snapshot(request), _) if request.id().is_some() => {
                CallKind::ReadAt { at_least: Index(0), query, first: FirstServerChoice::Leader }
            }
            (_, Reads::Newest) => CallKind::Read { query, begun: now, stamp },
            // Only a linearizable read shows that `seen` covers the writes of other clients, and the latest such read
            // began more than `age` ago.
            (_, Reads::Within(age)) if !self.read_floor().is_fresher_than(age, now) => {
                CallKind::Read { query, begun: now, stamp }
            }
            (_, Reads::Own | Reads::Within(_)) | (Query::WatchRequest(_), Reads::Any) => {
                CallKind::ReadAt { query, at_least: self.seen, first: FirstServerChoice::Nearest }
            }
            (_, Reads::Any) => CallKind::Stale { query, seen: self.seen, behind: Vec::new() },
        }
    }

    /// Returns the highest log index known to this client.
    pub fn highest_seen_index(&self) -> Index {
        self.seen
    }

    /// Records a log index that another client has seen, so that this client's reads see it too.
    pub fn raise_seen_index(&mut self, index: Index) {
        if index > self.seen_in_responses {
            self.first_call_after_raise = CallId(self.next_call);
        }
        self.seen = self.seen.max(index);
    }

    /// Records that a response reflects the state at `index`.
    pub(super) fn record_response_index(&mut self, index: Index) {
        // The response normally shows that some server is up to date, so that stale reads should wait for such a server
        // again. It does not show that if it falls short of an index from another client.
        let is_seen_from_other_client = self.seen_in_responses < self.seen;
        let still_lags = is_seen_from_other_client && index < self.seen;
        self.found_no_fresh_server &= still_lags;

        self.seen = self.seen.max(index);
        self.seen_in_responses = self.seen_in_responses.max(index);
    }

    /// Records the log index in the result of the call `id`. If the call is a read whose result shows that `seen` is
    /// not an index of this cluster's log, lowers `seen`.
    pub(super) fn record_call_result_index(&mut self, id: CallId, index: Index) {
        self.record_response_index(index);

        match self.calls.get(id).map(|call| &call.kind) {
            Some(CallKind::Read { begun, .. }) => {
                self.confirmed = self.confirmed.max(Some(*begun));

                // A linearizable read covers all that any client saw before the read began. If the other client's index
                // was passed on before then, and is higher still, it came from another log.
                if id >= self.first_call_after_raise {
                    self.seen = self.seen_in_responses;
                    self.found_no_fresh_server = false;
                }
            }
            // A member that has not applied `at_least` treats the read as linearizable. A response from an earlier
            // state therefore comes from a confirmed leader, and shows that `at_least` is an index of another log.
            Some(CallKind::ReadAt { at_least, .. }) if index < *at_least && self.seen == *at_least => {
                // If the wrong index came from another client, go back to this client's own responses, which may
                // include a write that was acknowledged meanwhile. Otherwise those responses came from the other log
                // too.
                let is_from_other_client = self.seen_in_responses < *at_least;
                self.seen = if is_from_other_client { self.seen_in_responses } else { index };
                self.seen_in_responses = self.seen;
            }
            Some(_) | None => {}
        }
    }

    /// Retries a stale read at another server, because the response `older` lacks something that this client has seen.
    ///
    /// If no server is up to date in time, the call ends with the newest response, so that the survivors of a quorum
    /// loss stay readable.
    pub(super) fn retry_stale_read_elsewhere(&mut self, server: ServerId, id: CallId, older: ResponseBody) {
        let Some(call) = self.calls.get_mut(id) else { return };

        // Keep the newest response as the call's fallback, with which it ends at its deadline. Remember that this
        // server lags.
        let best_index = call.stale_response().and_then(ResponseBody::index);
        if best_index <= older.index() {
            call.fallback = Some(CallOutcome::Done(older));
        }
        if let CallKind::Stale { behind, .. } = &mut call.kind
            && !behind.contains(&server)
        {
            behind.push(server);
        }

        // At the first lagging response, limit the search to half of the call's remaining time.
        if best_index.is_none() {
            let left = call.deadline().saturating_sub(self.now);
            self.calls.set_deadline(id, self.now + FRESH_SERVER_SEARCH_TIMEOUT.min(left / 2));
        }

        // An earlier read has already waited in vain for a server to catch up.
        if self.found_no_fresh_server {
            return self.try_next_connected_server(id);
        }

        // If the in-process node lagged, try the current server, the presumed leader, at once. If the current server
        // lagged, pause and try the next.
        if server != self.servers.current() {
            return self.calls.set_state(id, CallState::Ready);
        }
        self.servers.switch_away_from(self.now, server);
        self.back_off(id);
    }

    /// Sends a stale read to a connected server that it has not tried yet. If there is none, ends the read with its
    /// newest response instead of waiting.
    fn try_next_connected_server(&mut self, id: CallId) {
        let Some(ClientCall { kind: CallKind::Stale { behind, .. }, .. }) = self.calls.get(id) else {
            return;
        };

        let has_untried_server = self.servers.switch_to_connected_except(self.now, behind);
        if has_untried_server {
            return self.calls.set_state(id, CallState::Ready);
        }

        // Connect to the remaining servers, for the benefit of later reads.
        self.outputs.extend(self.servers.all_due_to_connect(self.now).map(ClientAction::Connect));
        self.end_without_response(id);
    }

    /// Records whether a stale read ends with a lagging response. If so, it has tried every server, and the next stale
    /// read skips the wait.
    pub(super) fn note_if_all_servers_lag(&mut self, id: CallId, outcome: &CallOutcome) {
        if let Some(ClientCall { kind: CallKind::Stale { seen, .. }, .. }) = self.calls.get(id)
            && matches!(outcome, CallOutcome::Done(_))
            // The read says nothing about an index that the client has learned since.
            && self.seen == *seen
        {
            self.found_no_fresh_server = true;
            self.servers.switch_to_connected_except(self.now, &[]);
        }
    }
}
