//! Which server holds each read snapshot. Its requests go there for as long as that server is connected, even if it is slow: any
//! other server can only respond that the snapshot is gone.
//!
//! A snapshot that no caller gets is closed. That happens if its call was dropped or has timed out, or if two attempts each opened one.

use std::collections::BTreeMap;
use std::time::Duration;

use super::calls::CallKind;
use super::{ClientAction, ClientMachine, NO_DEADLINE, Reads, ServerId};
use crate::kv::{ReadSnapshotId, ReadSnapshotRequest, ReadSnapshotResponse};
use crate::wire::client::{Query, Refusal, Request, RequestBody, ResponseBody};

/// The most read snapshots that a client remembers. Beyond it the oldest is forgotten, and may be reported as expired.
const TRACKED_READ_SNAPSHOTS_MAX: usize = 16_384;
/// How long a client tries to close a read snapshot.
pub(in crate::clerk) const READ_SNAPSHOT_CLOSE_TIMEOUT: Duration = Duration::from_secs(30);

#[derive(Debug, Default)]
pub(super) struct ReadSnapshotLocations {
    held: BTreeMap<ReadSnapshotId, ServerId>,
    /// The token of each request to open a snapshot that has no response, by request id.
    opening: BTreeMap<u64, u64>,
}

impl ReadSnapshotLocations {
    /// The server that holds the read snapshot which this call needs.
    pub(super) fn server_holding_snapshot_for(&self, call: &CallKind) -> Option<ServerId> {
        self.held.get(&read_snapshot_request(call)?.id()?).copied()
    }

    /// Records an attempt of a call.
    pub(super) fn record_request(&mut self, call: &CallKind, attempt: u64) {
        if let Some(ReadSnapshotRequest::Open { token }) = read_snapshot_request(call) {
            self.opening.insert(attempt, *token);
            if self.opening.len() > TRACKED_READ_SNAPSHOTS_MAX {
                self.opening.pop_first();
            }
        }
    }

    /// The snapshot that this response has opened, whether or not its call still waits.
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

    /// Records a server's response to a call.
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

    /// Records the end of a call, with or without a response.
    pub(super) fn record_call_end(&mut self, call: &CallKind) {
        if let Some(ReadSnapshotRequest::Close(id)) = read_snapshot_request(call) {
            self.held.remove(id);
        }
    }
}

impl ClientMachine {
    /// Closes the snapshots that were opened with `token`, except the one that the caller has got.
    pub fn close_surplus_read_snapshots(
        &mut self,
        now: Duration,
        token: u64,
        except: Option<ReadSnapshotId>,
    ) {
        self.begin_input(now);
        let is_surplus = |id: &ReadSnapshotId| id.token == token && Some(*id) != except;
        let surplus: Vec<_> = self.holders.held.keys().copied().filter(is_surplus).collect();
        for id in surplus {
            self.close_read_snapshot(id);
        }
    }

    /// Closes a snapshot that `server` has just opened, unless a caller holds it.
    pub(super) fn close_unclaimed_snapshot(&mut self, server: ServerId, id: ReadSnapshotId) {
        match self.holders.held.get(&id) {
            Some(holder) if *holder == server => {}
            // The caller holds this id at another server. A usual close would be routed there, so this one is sent directly.
            Some(_) => {
                let request = Request {
                    id: self.next_request_id(),
                    body: RequestBody::Stale(close_read_snapshot_query(id)),
                };
                self.outputs.push(ClientAction::Send(server, request));
            }
            None => {
                // The entry routes the close to this server.
                self.holders.held.insert(id, server);
                self.close_read_snapshot(id);
            }
        }
    }

    fn close_read_snapshot(&mut self, id: ReadSnapshotId) {
        let deadline = if self.is_private { NO_DEADLINE } else { self.now + READ_SNAPSHOT_CLOSE_TIMEOUT };
        self.start_read(self.now, deadline, close_read_snapshot_query(id), Reads::Any);
    }
}

fn close_read_snapshot_query(id: ReadSnapshotId) -> Query {
    Query::Snapshot(ReadSnapshotRequest::Close(id).into())
}

fn read_snapshot_request(call: &CallKind) -> Option<&ReadSnapshotRequest> {
    match call {
        CallKind::Read { query, .. } | CallKind::ReadAt { query, .. } | CallKind::Stale { query, .. } => {
            if let Query::Snapshot(request) = query {
                Some(request)
            } else {
                None
            }
        }
        CallKind::Write { .. } | CallKind::Close(_) | CallKind::NodeInfo(_) => None,
    }
}
