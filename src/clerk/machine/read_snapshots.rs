//! Which server holds each read snapshot. Its requests go there for as long as that server is connected, even if it is slow: any
//! other server can only respond that the snapshot is gone.

use std::collections::BTreeMap;

use super::ServerId;
use super::calls::What;
use crate::kv::{ReadSnapshotId, SnapshotRequest, SnapshotResponse};
use crate::wire::client::{Answer, Query};

/// The most read snapshots that a client remembers. Beyond it the oldest is forgotten, and may be reported as expired.
const HOLDERS_MAX: usize = 16_384;

#[derive(Debug, Default)]
pub(super) struct Holders(BTreeMap<ReadSnapshotId, ServerId>);

impl Holders {
    /// The server that holds the read snapshot which this call needs.
    pub(super) fn of(&self, call: &What) -> Option<ServerId> {
        self.0.get(&request(call)?.id()?).copied()
    }

    /// Records a server's response to a call.
    pub(super) fn answered(&mut self, call: &What, server: ServerId, answer: &Answer) {
        if let Answer::Snapshot { index, response: SnapshotResponse::Opened } = answer
            && let Some(SnapshotRequest::Open { token }) = request(call)
        {
            self.0.insert(ReadSnapshotId { index: *index, token: *token }, server);
            if self.0.len() > HOLDERS_MAX {
                self.0.pop_first();
            }
        }
    }

    /// Records the end of a call, with or without a response.
    pub(super) fn ended(&mut self, call: &What) {
        if let Some(SnapshotRequest::Close(id)) = request(call) {
            self.0.remove(id);
        }
    }
}

fn request(call: &What) -> Option<&SnapshotRequest> {
    match call {
        What::Read { query, .. } | What::ReadAt { query, .. } | What::Stale { query, .. } => {
            if let Query::Snapshot(request) = query {
                Some(request)
            } else {
                None
            }
        }
        What::Write { .. } | What::Close(_) | What::NodeInfo(_) => None,
    }
}
