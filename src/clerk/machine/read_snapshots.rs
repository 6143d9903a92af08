//! Routes the requests of read snapshots, and finds the snapshots that no caller uses.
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

use super::ServerId;
use super::calls::CallKind;
use crate::kv::{ReadSnapshotId, ReadSnapshotRequest, ReadSnapshotResponse};
use crate::wire::client::{Query, Refusal, ResponseBody};

/// The maximum number of read snapshots that a client remembers. Beyond that, the oldest is forgotten, and may be
/// reported as expired.
const TRACKED_READ_SNAPSHOTS_MAX: usize = 16_384;

/// How long a client tries to close a read snapshot.
pub(in crate::clerk) const READ_SNAPSHOT_CLOSE_TIMEOUT: Duration = Duration::from_secs(30);

/// What the client does with a read snapshot that a server has just opened.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum OpenedSnapshotVerdict {
    /// Leave the snapshot open, because a caller has received it.
    Keep,
    /// Close the snapshot with an ordinary call.
    Close,
    /// Send a single request to the snapshot's server. A caller has a snapshot with the same id at another server, to
    /// which an ordinary call would be routed.
    CloseDirectly,
}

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

    /// Returns the snapshots that were opened with `token`, other than `except`.
    pub(super) fn surplus(&self, token: u64, except: Option<ReadSnapshotId>) -> Vec<ReadSnapshotId> {
        self.held.keys().copied().filter(|id| id.token == token && Some(*id) != except).collect()
    }

    /// Decides on the snapshot `id` that `server` has just opened. If the id has no holder yet, `server` becomes its
    /// holder, so that the close is routed there.
    pub(super) fn adopt_if_unclaimed(
        &mut self,
        server: ServerId,
        id: ReadSnapshotId,
    ) -> OpenedSnapshotVerdict {
        match self.held.get(&id) {
            Some(holder) if *holder == server => OpenedSnapshotVerdict::Keep,
            Some(_) => OpenedSnapshotVerdict::CloseDirectly,
            None => {
                self.held.insert(id, server);
                OpenedSnapshotVerdict::Close
            }
        }
    }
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

#[cfg(test)]
mod tests {
    use raftmap_storage::types::Index;

    use super::*;

    const ID: ReadSnapshotId = ReadSnapshotId { index: Index(500), token: 99 };

    fn call(request: ReadSnapshotRequest) -> CallKind {
        CallKind::Read { query: Query::Snapshot(request.into()), begun: Duration::ZERO, stamp: None }
    }

    fn opened() -> ResponseBody {
        ResponseBody::Snapshot { index: ID.index, response: ReadSnapshotResponse::Opened }
    }

    #[test]
    fn a_snapshot_that_no_caller_received_is_closed_at_its_server() {
        let mut locations = ReadSnapshotLocations::default();
        locations.record_request(&call(ReadSnapshotRequest::Open { token: ID.token }), 17);
        assert_eq!(locations.take_opened_snapshot(17, &Ok(opened())), Some(ID));
        assert_eq!(locations.adopt_if_unclaimed(ServerId(2), ID), OpenedSnapshotVerdict::Close);

        let close = call(ReadSnapshotRequest::Close(ID));
        assert_eq!(locations.server_holding_snapshot_for(&close), Some(ServerId(2)));
        locations.record_call_end(&close);
        assert_eq!(locations.server_holding_snapshot_for(&close), None);
    }

    #[test]
    fn a_snapshot_with_the_same_id_at_another_server_leaves_the_callers_open() {
        let mut locations = ReadSnapshotLocations::default();
        locations.record_response(
            &call(ReadSnapshotRequest::Open { token: ID.token }),
            ServerId(1),
            &opened(),
        );

        assert_eq!(locations.adopt_if_unclaimed(ServerId(2), ID), OpenedSnapshotVerdict::CloseDirectly);
        assert_eq!(locations.adopt_if_unclaimed(ServerId(1), ID), OpenedSnapshotVerdict::Keep);
        assert_eq!(locations.surplus(ID.token, Some(ID)), []);
        assert_eq!(locations.surplus(ID.token, None), [ID]);
    }
}
