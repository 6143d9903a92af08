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
use super::{CallId, CallOutcome, ClientAction, ClientMachine, ReadFreshnessFloor, ServerId};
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
    /// The cost depends on where the client runs:
    ///
    /// - In the leader's process: one round of heartbeats, which concurrent reads share.
    /// - In a follower's process, among two or three voters: one round trip to the leader, because those two nodes are
    ///   already a quorum. This needs a leader later than 0.4.0, whose metric `node_stamped_reads` counts these reads.
    /// - Anywhere else: both the round trip and the heartbeats.
    ///
    /// A member's Redis listener uses that member's client.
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
        // The first matching arm wins. The first two queries fix their own log index, whatever the level. For all
        // others, the arms go from the strongest level to the weakest.
        match (&query, reads) {
            // A watch asks for the changes after the index `watch.after`, so any member that has applied that index can
            // serve it. The leader is the first to know of a change. `through` is `Nothing` only for a mirror, a local
            // copy of keys, that has loaded no key yet. That request is handled as a read, below.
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
            // Only a linearizable read shows that `seen` covers the writes of other clients. The latest such read
            // (`confirmed`) is missing or older than `age`, so make another.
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
        // `found_no_fresh_server` keeps stale reads from waiting for a server to catch up. A response normally shows
        // that some server is up to date, and so clears the flag. But if another client has passed on index 900, a
        // response at index 42 shows no such thing, and the flag stays as it is.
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
                // `None` is less than any time, so the first linearizable read always sets `confirmed`.
                self.confirmed = self.confirmed.max(Some(*begun));

                // This read reflects every write that was committed before it began. If another client's index was
                // passed on before then, and is valid, `seen_in_responses` has now reached it. Anything higher came
                // from another log, so drop it.
                if id >= self.first_call_after_raise {
                    self.seen = self.seen_in_responses;
                    self.found_no_fresh_server = false;
                }
            }
            // The read asked for index 900, say, and was answered at 42. A member that has not applied 900 treats the
            // read as linearizable, so 42 comes from a confirmed leader, and 900 is an index of another log. Lower
            // `seen`, unless it has changed since the read began.
            Some(CallKind::ReadAt { at_least, .. }) if index < *at_least && self.seen == *at_least => {
                // If another client supplied the 900, go back to this client's own highest response, which may be a
                // write that was acknowledged meanwhile. If this client's own responses reached 900, they came from the
                // other log too, so start again from 42.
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

        // Keep the newest response as the call's *fallback*, with which it ends at its deadline. `best_index` is `None`
        // at the first response, and `None` is less than any index. Add the server to `behind`, the servers that lag.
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
            // The search may have ended at a server that is down. Go back to a connected server, if there is one.
            self.servers.switch_to_connected_except(self.now, &[]);
        }
    }

    /// Returns what this client has seen of the log, and so what its reads must see.
    pub fn read_floor(&self) -> ReadFreshnessFloor {
        ReadFreshnessFloor { seen: self.seen, confirmed: self.confirmed }
    }

    /// Records that a caller has read a lent map at `index`, so that no later read sees an older state.
    pub fn record_lent_read(&mut self, index: Index) {
        self.mark_cluster_used();
        self.record_response_index(index);
    }
}
