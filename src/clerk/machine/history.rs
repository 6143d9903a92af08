//! Notices that the client's cluster has lost what the client has seen.
//!
//! A cluster whose data directories are put back to older copies keeps its id, and writes a second *history* from
//! there. Two checks tell that history from the first:
//!
//! 1. **The index.** Each call has a *floor*, the highest log index in the client's responses when the call began. A
//!    linearizable answer is never below its floor.
//! 2. **The leadership.** The second history soon passes any floor. But its leaders have other random ids, and each
//!    server reports the [leaderships](Leadership) that wrote its committed entries. The client remembers which of them
//!    wrote the latest entry that it has seen.
//!
//! For example, the client has seen index 120, of the leadership A that began at 90:
//!
//! | the server has committed            | verdict                                  |
//! |-------------------------------------|------------------------------------------|
//! | up to 100, by A                     | it lags                                  |
//! | up to 200, by A and from 150 by B   | the same history                         |
//! | up to 200, by A and from 101 by B   | another history                          |
//! | up to 900, by forgotten leaderships | unknown, and so only the index is judged |
//!
//! One server with another history may be a stray copy, and is only refused. The client *ends* once a linearizable
//! answer or most of its servers show that history: all its calls then fail, and the program must connect anew.
//!
//! The client of a private or shared map checks only the index, and a read-only one nothing. That one may have run the map
//! in memory, where it has indexes that the next host does not have.

use std::time::Duration;

use raftmap_storage::types::Index;

use super::calls::{CallKind, ClientCall};
use super::{CallId, CallOutcome, ClientMachine, ConnectFailureKind, ServerId};
use crate::kv::ReadSnapshotResponse;
use crate::wire::client::{Leadership, Query, RequestBody, Response, ResponseBody, ServerHistory};

/// Ends each message about a lost history.
const REMEDY: &str = "the servers run on older copies of their data, which lack acknowledged writes; recover the newer data if it \
                      still exists, then connect anew or restart this program";

/// What the client has seen of its cluster's history.
#[derive(Debug, Default)]
pub(super) struct SeenHistory {
    /// The highest index in a response of a server that reports its leaderships, and the leadership that wrote it.
    latest: Option<(Index, Leadership)>,
    /// The id of the first call that began in the current cluster. The floors of earlier calls are another log's.
    first_call: u64,
    /// Why the client has ended, if it has.
    loss: Option<String>,
    /// Whether the client has refused all its servers for their cluster or history, and has accepted none since.
    pub(super) has_refused_all: bool,
}

impl SeenHistory {
    /// Returns an index that the client has seen, and at which `server` has another entry. The server must have committed
    /// its log up to `through`.
    fn find_difference(&self, server: &ServerHistory, through: Index) -> Option<Index> {
        let (seen, ours) = self.latest?;
        let index = through.min(seen);
        (index >= ours.first && server.leadership_at(index)? != ours).then_some(index)
    }

    /// Records a response of `server` from the state at `index`.
    fn record_response(&mut self, server: &ServerHistory, index: Index) {
        if self.latest.is_none_or(|(seen, _)| seen < index)
            && let Some(leadership) = server.leadership_at(index)
        {
            self.latest = Some((index, leadership));
        }
    }

    /// Forgets the history of a cluster that the client leaves. `next_call` is the id that its next call will get.
    pub(super) fn forget_cluster(&mut self, next_call: u64) {
        self.latest = None;
        self.first_call = next_call;
    }
}

impl ClientMachine {
    /// Records what a connected server has reported about its history. Call this before each
    /// [`on_server_cluster_info`](Self::on_server_cluster_info) of a remote server, which judges the report.
    pub fn on_server_history(&mut self, server: ServerId, history: ServerHistory) {
        self.servers.set_reported_history(server, history);
    }

    /// Returns why the client has ended, if its cluster has lost what the client has seen.
    #[inline]
    pub fn history_loss(&self) -> Option<&str> {
        self.history.loss.as_deref()
    }

    /// Returns whether the client has ended, or at present has only servers that lack what it has seen.
    pub fn has_lost_history(&self) -> bool {
        self.history.loss.is_some() || self.history.has_refused_all
    }

    /// Ends the waiting writes in doubt as unknown, because the client has refused all its servers. They keep their
    /// numbers, and can be resolved if a server of their cluster comes back.
    pub(super) fn give_up_writes_at_foreign_servers(&mut self) {
        self.history.has_refused_all = true;
        for id in self.calls.ids_where(|call| call.is_write_in_doubt() && !call.is_parked()) {
            self.end_without_response(id);
        }
    }

    /// Returns the floor of a call that begins now.
    #[inline]
    pub(super) fn floor_for_new_call(&self) -> Index {
        if self.is_private && self.is_read_only { Index(0) } else { self.freshness.seen_in_responses() }
    }

    /// Refuses `server`, which has this client's cluster id, if its report shows another history. Returns whether it did.
    pub(super) fn refuse_if_other_history(&mut self, now: Duration, server: ServerId) -> bool {
        let Some(theirs) = self.servers.reported_history(server) else { return false };
        let Some(newest) = theirs.leaderships.last() else { return false };
        let Some(index) = self.history.find_difference(theirs, newest.first) else { return false };

        self.refuse_server(now, server, ConnectFailureKind::OtherHistory, &describe_difference(index));
        true
    }

    /// Compares the history behind a response with what the client has seen. Returns whether the response may be used.
    #[inline]
    pub(super) fn check_leadership(&mut self, server: ServerId, response: &Response) -> bool {
        // The leaderships of a server without an id may be another cluster's.
        let has_id = self.servers.reported_cluster_id(server).is_some();
        let Some(theirs) = self.servers.reported_history(server).filter(|_| has_id) else { return true };
        let Some(index) = response.body.as_ref().ok().and_then(reached_index) else { return true };

        let Some(difference) = self.history.find_difference(theirs, index) else {
            self.history.record_response(theirs, index);
            return true;
        };

        let why = describe_difference(difference);
        let call = self.requests.get(&response.id).and_then(|id| self.calls.get(*id));
        if response.answers_write() || call.is_some_and(|call| matches!(call.kind, CallKind::Read { .. })) {
            self.end_with_loss(format!("the leader {why}"));
        } else {
            self.refuse_server(self.now, server, ConnectFailureKind::OtherHistory, &why);
        }
        false
    }

    /// Ends the client if `index`, that of the answer to the call `id`, is too low. Returns whether the answer may be used.
    #[inline]
    pub(super) fn check_floor(&mut self, id: CallId, index: Index) -> bool {
        let floor = self.calls.get(id).map_or(Index(0), lowest_valid_index);
        if index >= floor || id.0 < self.history.first_call {
            return true;
        }

        self.end_with_loss(format!(
            "the leader has answered at log index {index}, and this client had seen index {floor}: {REMEDY}"
        ));
        false
    }

    /// Ends all calls, and makes every later call fail with the message `why`.
    #[cold]
    pub(super) fn end_with_loss(&mut self, why: String) {
        if self.history.loss.is_some() {
            return;
        }
        tracing::error!("{why}");

        // No server can tell the outcome of a write in doubt, so it loses its number, and a retry ends as expired.
        self.split_all_batches();
        self.give_up_writes_at_foreign_servers();
        for id in self.calls.ids() {
            match self.calls.get_mut(id) {
                Some(call) if call.is_parked() => _ = call.take_sequence_number(),
                Some(_) | None => self.finish_call(id, CallOutcome::HistoryLost(why.clone())),
            }
        }

        // The session is not closed, because its id may be another client's in the other history.
        if let Some(session) = self.numbers.session_id() {
            self.numbers.end_session(session);
        }
        self.opener.forget_cluster();
        for server in self.servers.connected_remote_servers() {
            self.disconnect_for_wrong_cluster(server);
        }
        self.history.loss = Some(why);
    }
}

/// Returns the log index that the server of `answer` is known to have applied.
#[inline]
pub(super) fn reached_index(answer: &ResponseBody) -> Option<Index> {
    match answer {
        // Such a response repeats the index in its request, which may be from a cluster that the client has left.
        ResponseBody::Snapshot { response: ReadSnapshotResponse::Gone, .. } => None,
        _ => answer.index(),
    }
}

/// Returns the lowest index at which a cluster that has lost nothing can answer `call`.
fn lowest_valid_index(call: &ClientCall) -> Index {
    match &call.kind {
        // The index of a part of an entry says how far the watch has come, and not the server.
        CallKind::Read { query: Query::Entry { .. }, .. }
        | CallKind::ReadAt { query: Query::Entry { .. }, .. } => Index(0),
        CallKind::Write { .. } | CallKind::Read { .. } => call.floor,
        // A server that has not applied `at_least` treats the read as linearizable.
        CallKind::ReadAt { at_least, .. } | CallKind::Other(RequestBody::ReadAtLeader { at_least, .. }) => {
            call.floor.min(*at_least)
        }
        CallKind::Stale { .. } | CallKind::Close(_) | CallKind::Other(_) => Index(0),
    }
}

/// Returns the reason for refusing a server with another entry at `index`. The text follows the server's address.
fn describe_difference(index: Index) -> String {
    format!("has another entry at log index {index} than this client has seen: {REMEDY}")
}
