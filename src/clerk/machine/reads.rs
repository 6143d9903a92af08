//! Starts reads, retries a stale read whose server lags, and closes the read snapshots that no caller uses.
//!
//! This file carries out what two types decide. `ReadFreshness` (`freshness.rs`) says how fresh a read must be, and
//! `ReadSnapshotLocations` (`read_snapshots.rs`) knows which server holds each *read snapshot*, a past state of the map.

use std::time::Duration;

use raftmap_storage::types::Index;

use super::calls::{CallKind, CallState, ClientCall};
use super::read_snapshots::OpenedSnapshotVerdict;
use super::{
    CallId, CallOutcome, ClientAction, ClientMachine, NO_DEADLINE, READ_SNAPSHOT_CLOSE_TIMEOUT,
    ReadFreshnessFloor, Reads, ServerId,
};
use crate::kv::{ReadSnapshotId, ReadSnapshotRequest};
use crate::wire::client::{Query, ReadStamp, Request, RequestBody, ResponseBody};

/// The longest time for which a stale read looks for an up-to-date server. An election takes less time than this.
const FRESH_SERVER_SEARCH_TIMEOUT: Duration = Duration::from_secs(1);

impl ClientMachine {
    /// Starts a read with the consistency level `reads`.
    pub fn start_read(&mut self, now: Duration, deadline: Duration, query: Query, reads: Reads) -> CallId {
        self.start_stamped_read(now, deadline, query, reads, None)
    }

    /// Starts a read that may carry a *stamp*: the term and disk id of the follower in this process, which can save the
    /// leader a round of heartbeats. The stamp must have been taken after the machine's latest input, so that it
    /// vouches for all that the client has seen. Retries keep it.
    pub fn start_stamped_read(
        &mut self,
        now: Duration,
        deadline: Duration,
        query: Query,
        reads: Reads,
        stamp: Option<ReadStamp>,
    ) -> CallId {
        let kind = self.freshness.call_kind_for_read(now, query, reads, stamp);
        self.start_call(now, deadline, kind)
    }

    /// Returns the highest log index known to this client.
    pub fn highest_seen_index(&self) -> Index {
        self.freshness.floor().seen
    }

    /// Records a log index that another client has seen, so that this client's reads see it too.
    pub fn raise_seen_index(&mut self, index: Index) {
        self.freshness.raise(index, CallId(self.next_call));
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
        if self.freshness.found_no_fresh_server() {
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
        let Some(ClientCall { kind: CallKind::Stale { seen, .. }, .. }) = self.calls.get(id) else { return };
        if !matches!(outcome, CallOutcome::Done(_)) {
            return;
        }

        let all_lag = self.freshness.record_failed_search(*seen);
        if all_lag {
            // The search may have ended at a server that is down. Go back to a connected server, if there is one.
            self.servers.switch_to_connected_except(self.now, &[]);
        }
    }

    /// Returns what this client has seen of the log, and so what its reads must see.
    pub fn read_floor(&self) -> ReadFreshnessFloor {
        self.freshness.floor()
    }

    /// Records that a caller has read a lent map at `index`, so that no later read sees an older state.
    pub fn record_lent_read(&mut self, index: Index) {
        self.cluster.mark_used();
        self.freshness.record_response(index);
    }

    // ---- Read snapshots ----

    /// Closes the snapshots that were opened with `token`. `except` is the snapshot that the caller has received, if
    /// any, and stays open.
    pub fn close_surplus_read_snapshots(
        &mut self,
        now: Duration,
        token: u64,
        except: Option<ReadSnapshotId>,
    ) {
        self.begin_input(now);

        for id in self.snapshot_holders.surplus(token, except) {
            self.close_read_snapshot(id);
        }
    }

    /// Closes a snapshot that `server` has just opened, unless a caller has received it. This runs after the call has
    /// handled the response, so a snapshot that a caller has received already has a holder.
    pub(super) fn close_unclaimed_snapshot(&mut self, server: ServerId, id: ReadSnapshotId) {
        match self.snapshot_holders.adopt_if_unclaimed(server, id) {
            OpenedSnapshotVerdict::Keep => {}
            OpenedSnapshotVerdict::CloseDirectly => {
                let request = Request {
                    id: self.next_request_id(),
                    body: RequestBody::Stale(close_read_snapshot_query(id)),
                };
                self.outputs.push(ClientAction::Send(server, request));
            }
            OpenedSnapshotVerdict::Close => self.close_read_snapshot(id),
        }
    }

    /// Starts a call that closes a read snapshot. No caller waits for its result.
    fn close_read_snapshot(&mut self, id: ReadSnapshotId) {
        // A private map has no network and no other server to try, so the call simply waits for the node.
        let deadline = if self.is_private { NO_DEADLINE } else { self.now + READ_SNAPSHOT_CLOSE_TIMEOUT };
        // Closing counts as a read. It needs no quorum, so any state will do.
        self.start_read(self.now, deadline, close_read_snapshot_query(id), Reads::Any);
    }
}

fn close_read_snapshot_query(id: ReadSnapshotId) -> Query {
    Query::Snapshot(ReadSnapshotRequest::Close(id).into())
}
