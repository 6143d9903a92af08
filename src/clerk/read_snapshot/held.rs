//! A read snapshot whose state a member holds for the client. It goes through these steps:
//!
//! 1. The client sends a random *token* to a member, which keeps its current state. The token and the log index of that
//!    state are the snapshot's id.
//! 2. Each read names the id, and the client's state machine routes it to that member.
//! 3. Dropping the snapshot sends a request to close it. If that request is lost, the snapshot expires.

use std::sync::atomic::{AtomicU64, Ordering};

use crate::clerk::clock::time_since_boot;
use crate::clerk::error::{Error, Limit, Result};
use crate::clerk::machine::READ_SNAPSHOT_CLOSE_TIMEOUT;
use crate::clerk::{Clerk, Reads, random_u64, unexpected_response};
use crate::kv::{ReadSnapshotId, ReadSnapshotRequest, ReadSnapshotResponse, ReadSnapshotSelection};
use crate::wire::client::{Query, ResponseBody};

/// How often the member is told of uses that need no request, in seconds.
const USE_REPORT_INTERVAL_SECS: u64 = 10;

/// A snapshot that is open on a member.
#[derive(Debug)]
pub(super) struct HeldSnapshot {
    /// The handle that has opened the snapshot.
    clerk: Clerk,
    pub(super) id: ReadSnapshotId,
    /// The system uptime in seconds at which the member was last told of a use.
    reported_at: AtomicU64,
}

impl HeldSnapshot {
    /// Opens a snapshot through `clerk`, which must be bound to its cluster.
    pub(super) async fn open(clerk: &Clerk) -> Result<Self> {
        let token = random_u64();
        let mut opening = OpeningGuard { clerk, token, taken: None };

        let open = Query::Snapshot(ReadSnapshotRequest::Open { token }.into());
        match clerk.run_query(open, clerk.reads).await? {
            ResponseBody::Snapshot { index, response: ReadSnapshotResponse::Opened } => {
                let id = ReadSnapshotId { index, token };
                opening.taken = Some(id);
                let reported_at = time_since_boot().as_secs().into();
                Ok(Self { clerk: clerk.clone(), id, reported_at })
            }
            ResponseBody::Snapshot { response: ReadSnapshotResponse::TooMany, .. } => {
                Err(Error::busy(Limit::Snapshots))
            }
            other => Err(unexpected_response(&other)),
        }
    }

    /// Sends one read to the member, under the prefix of `clerk`.
    pub(super) async fn read(&self, clerk: &Clerk, read: ReadSnapshotSelection) -> Result<ResponseBody> {
        // A lent map may serve the read, so that the member learns nothing of it.
        self.note_use();
        clerk.run_query(Query::Snapshot(ReadSnapshotRequest::Read(self.id, read).into()), clerk.reads).await
    }

    /// Tells the member now and then that the snapshot is in use, by a read of no keys.
    pub(super) fn note_use(&self) {
        let now = time_since_boot().as_secs();
        if now >= self.reported_at.load(Ordering::Relaxed) + USE_REPORT_INTERVAL_SECS {
            self.reported_at.store(now, Ordering::Relaxed);
            self.send(ReadSnapshotRequest::Read(self.id, ReadSnapshotSelection::Keys(Vec::new())));
        }
    }

    /// Sends `request` without waiting for its response.
    fn send(&self, request: ReadSnapshotRequest) {
        let (query, reads) = (Query::Snapshot(request.into()), self.clerk.reads);
        let clerk = self.clerk.with_retry_deadline(READ_SNAPSHOT_CLOSE_TIMEOUT);
        let _unawaited =
            clerk.start_call(|machine, now, deadline| machine.start_read(now, deadline, query, reads));
    }
}

impl Drop for HeldSnapshot {
    fn drop(&mut self) {
        self.send(ReadSnapshotRequest::Close(self.id));
    }
}

/// Closes the snapshots that [`HeldSnapshot::open`] has opened and does not return. For example, the caller may drop its
/// future between the member's response and the next poll.
struct OpeningGuard<'a> {
    clerk: &'a Clerk,
    /// The token with which the snapshot is opened.
    token: u64,
    /// The snapshot that the caller gets, which must stay open.
    taken: Option<ReadSnapshotId>,
}

impl Drop for OpeningGuard<'_> {
    fn drop(&mut self) {
        // A stale read may also have opened snapshots on members that turned out to lag.
        if self.taken.is_none() || self.clerk.reads == Reads::Any {
            self.clerk.shared.apply_input(|state, now| {
                state.machine.close_surplus_read_snapshots(now, self.token, self.taken)
            });
        }
    }
}
