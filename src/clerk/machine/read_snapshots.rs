//! Routes the requests of read snapshots, and closes the snapshots that no caller uses.
//!
//! A *read snapshot* is a past state of the map that one server holds for this client. Its id consists of the state's
//! log index and a *token* that the client chose for the request to open it. The snapshot's requests go to that server
//! for as long as it is connected, even if it is slow, because any other server could only respond that the snapshot is
//! gone.
//!
//! The client tracks a snapshot in these steps:
//!
//! 1. Request 17 asks server A to open a snapshot with the token 99. `opening` maps 17 to 99.
//! 2. Server A answers at log index 500. The entry leaves `opening`, and `held` maps the id (500, 99) to A, the
//!    *holder*.
//! 3. Each read of the snapshot goes to A.
//! 4. When the call that closes the snapshot ends, the entry leaves `held`.
//!
//! A server may open a snapshot that no caller receives: the call was dropped or has timed out, or two of its
//! *attempts*, the requests that are sent for it, each opened a snapshot. The client closes such a snapshot, so that
//! the server can free its memory.

use std::collections::BTreeMap;
use std::time::Duration;

use super::calls::CallKind;
use super::{ClientAction, ClientMachine, NO_DEADLINE, Reads, ServerId};
use crate::kv::{ReadSnapshotId, ReadSnapshotRequest, ReadSnapshotResponse};
use crate::wire::client::{Query, Refusal, Request, RequestBody, ResponseBody};

/// The maximum number of read snapshots that a client remembers. Beyond that, the oldest is forgotten, and may be
/// reported as expired.
const TRACKED_READ_SNAPSHOTS_MAX: usize = 16_384;

/// How long a client tries to close a read snapshot.
pub(in crate::clerk) const READ_SNAPSHOT_CLOSE_TIMEOUT: Duration = Duration::from_secs(30);

/// The servers of a client's read snapshots.
#[derive(Debug, Default)]
pub(super) struct ReadSnapshotLocations {
    /// The server that holds each open snapshot.
    held: BTreeMap<ReadSnapshotId, ServerId>,
    /// The token of each unanswered request to open a snapshot, by request id.
    opening: BTreeMap<u64, u64>,
}

impl ReadSnapshotLocations {
    /// Returns the server that holds the read snapshot which `call` reads or closes, if that server is known.
    pub(super) fn server_holding_snapshot_for(&self, call: &CallKind) -> Option<ServerId> {
        let id = read_snapshot_request(call)?.id()?;
        self.held.get(&id).copied()
    }

    /// Remembers the token if `call` opens a snapshot, so that a late response to the request `attempt` can be
    /// understood after the call has ended.
    pub(super) fn record_request(&mut self, call: &CallKind, attempt: u64) {
        if let Some(ReadSnapshotRequest::Open { token }) = read_snapshot_request(call) {
            self.opening.insert(attempt, *token);
            if self.opening.len() > TRACKED_READ_SNAPSHOTS_MAX {
                self.opening.pop_first();
            }
        }
    }

    /// Returns the snapshot that the response `body` to the request `attempt` has opened, if any, whether or not its
    /// call still waits.
    pub(super) fn take_opened_snapshot(
        &mut self,
        attempt: u64,
        body: &Result<ResponseBody, Refusal>,
    ) -> Option<ReadSnapshotId> {
        let token = self.opening.remove(&attempt)?;
        let Ok(ResponseBody::Snapshot { index, response: ReadSnapshotResponse::Opened }) = body else {
            return None;
        };
        Some(ReadSnapshotId { index: *index, token })
    }

    /// Records `server` as the holder, if its `answer` to `call` has opened a snapshot. This is only called while the
    /// call's caller still waits.
    pub(super) fn record_response(&mut self, call: &CallKind, server: ServerId, answer: &ResponseBody) {
        if let ResponseBody::Snapshot { index, response: ReadSnapshotResponse::Opened } = answer
            && let Some(ReadSnapshotRequest::Open { token }) = read_snapshot_request(call)
        {
            self.held.insert(ReadSnapshotId { index: *index, token: *token }, server);
            if self.held.len() > TRACKED_READ_SNAPSHOTS_MAX {
                self.held.pop_first();
            }
        }
    }

    /// Forgets the holder of a snapshot when the call that closes it ends, with or without a response.
    pub(super) fn record_call_end(&mut self, call: &CallKind) {
        if let Some(ReadSnapshotRequest::Close(id)) = read_snapshot_request(call) {
            self.held.remove(id);
        }
    }
}

impl ClientMachine {
    /// Closes the snapshots that were opened with `token`. `except` is the snapshot that the caller has received, if
    /// any, and stays open.
    pub fn close_surplus_read_snapshots(
        &mut self,
        now: Duration,
        token: u64,
        except: Option<ReadSnapshotId>,
    ) {
        self.begin_input(now);

        let held = self.snapshot_holders.held.keys().copied();
        let surplus: Vec<_> = held.filter(|id| id.token == token && Some(*id) != except).collect();
        for id in surplus {
            self.close_read_snapshot(id);
        }
    }

    /// Closes a snapshot that `server` has just opened, unless a caller has received it. This runs after the call has
    /// handled the response, so a snapshot that a caller has received is already in `held`.
    pub(super) fn close_unclaimed_snapshot(&mut self, server: ServerId, id: ReadSnapshotId) {
        match self.snapshot_holders.held.get(&id) {
            // A caller has received this very snapshot.
            Some(holder) if *holder == server => {}
            // The caller has a snapshot with the same id at another server. An ordinary close would be routed to that
            // server, so send this one directly.
            Some(_) => {
                let request = Request {
                    id: self.next_request_id(),
                    body: RequestBody::Stale(close_read_snapshot_query(id)),
                };
                self.outputs.push(ClientAction::Send(server, request));
            }
            None => {
                // Record the holder, so that the close is routed to it.
                self.snapshot_holders.held.insert(id, server);
                self.close_read_snapshot(id);
            }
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

/// Returns the request in `call`, if the call opens, reads or closes a read snapshot.
fn read_snapshot_request(call: &CallKind) -> Option<&ReadSnapshotRequest> {
    let query = match call {
        CallKind::Read { query, .. } | CallKind::ReadAt { query, .. } | CallKind::Stale { query, .. } => {
            query
        }
        CallKind::Write { .. } | CallKind::Close(_) | CallKind::Other(_) => return None,
    };

    let Query::Snapshot(request) = query else { return None };
    Some(request)
}
