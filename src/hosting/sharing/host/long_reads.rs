//! Lets a closing host wait for its guests' *long reads*: backups and counts, which read one state of the map in
//! several parts.
//!
//! The state that a long read sees ends with its [host](crate::hosting::sharing), so the guest must begin again at the
//! next host. If each host lived for only a moment, the read would never finish. A host that closes therefore waits a
//! little for the long reads that are under way, and serves all guests meanwhile.
//!
//! Each connection has a [`LongReadObserver`], which recognizes the requests and responses of long reads, and records
//! their progress in the host's [`LongReads`].

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use tokio::time::{Instant, sleep, timeout};

use crate::kv::{ReadSnapshotId, ReadSnapshotRequest, ReadSnapshotResponse, ReadSnapshotSelection};
use crate::server::io::node_state::lock;
use crate::wire::client::{Query, Request, RequestBody, Response, ResponseBody};

/// The longest that a close waits for long reads. The close of a private map may wait as long for a merge.
const CLOSE_DELAY_MAX: Duration = Duration::from_secs(2);

/// The time that a guest has to ask for the next part. After that its read is *stalled*, and a close no longer waits
/// for it.
const PAUSE_BETWEEN_PARTS_MAX: Duration = Duration::from_millis(250);

/// How often a closing host checks whether the long reads have ended.
const POLL_INTERVAL: Duration = Duration::from_millis(5);

/// The long reads of all guests.
///
/// The list is bounded. A guest may have only a limited number of requests without a response, and a read without a
/// request is removed once it has stalled.
#[derive(Debug, Default)]
pub(super) struct LongReads {
    under_way: Mutex<Vec<LongRead>>,
    /// The number that the next connection gets.
    next_connection: AtomicU64,
}

/// A backup or a count that is under way.
#[derive(Debug)]
struct LongRead {
    /// The number of the connection that the read belongs to.
    connection: u64,
    /// The read snapshot that a count reads from. `None` for a backup, which has a connection of its own.
    snapshot: Option<ReadSnapshotId>,
    stage: Stage,
    /// Whether the read was under way when the close began. A close does not wait for later reads, because there might
    /// always be another one.
    delays_close: bool,
}

/// Which side a long read is waiting for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Stage {
    /// The host works on the request with this id, which may take long if it needs the disk.
    AwaitsPart(u64),
    /// The host has sent a part at this time, and more are to follow.
    HasPart(Instant),
}

impl LongRead {
    /// Returns whether the guest has taken too long to ask for the next part.
    fn is_stalled(&self) -> bool {
        matches!(self.stage, Stage::HasPart(sent_at) if sent_at.elapsed() >= PAUSE_BETWEEN_PARTS_MAX)
    }
}

impl LongReads {
    /// Returns the observer of a new connection.
    pub(super) fn observer(self: &Arc<Self>) -> LongReadObserver {
        LongReadObserver {
            reads: self.clone(),
            connection: self.next_connection.fetch_add(1, Ordering::Relaxed),
        }
    }

    /// Waits until the long reads that are under way have ended or stalled, for at most [`CLOSE_DELAY_MAX`].
    pub(super) async fn wait_for_end(&self) {
        for read in lock(&self.under_way).iter_mut() {
            read.delays_close = true;
        }

        let is_delayed = || lock(&self.under_way).iter().any(|read| read.delays_close && !read.is_stalled());
        let ended = async {
            while is_delayed() {
                sleep(POLL_INTERVAL).await;
            }
        };
        let _too_slow = timeout(CLOSE_DELAY_MAX, ended).await;
    }
}

/// Finds the long reads among the requests and responses of one connection. Dropping the observer forgets those reads.
pub(super) struct LongReadObserver {
    reads: Arc<LongReads>,
    connection: u64,
}

impl LongReadObserver {
    /// Records that a long read has begun or has asked for its next part, if `request` belongs to a long read.
    pub(super) fn on_request(&self, request: &Request) {
        // A backup asks for an image of the map, and then for the parts of that image. A count reads from a read
        // snapshot.
        let snapshot = match (&request.body, request.body.query()) {
            (RequestBody::Image { .. } | RequestBody::Part { .. }, _) => None,
            (_, Some(Query::Snapshot(request))) => match **request {
                ReadSnapshotRequest::Read(id, ReadSnapshotSelection::Count(_)) => Some(id),
                ReadSnapshotRequest::Read(..)
                | ReadSnapshotRequest::Open { .. }
                | ReadSnapshotRequest::Close(_) => return,
            },
            _ => return,
        };

        let mut reads = lock(&self.reads.under_way);
        reads.retain(|read| !read.is_stalled());

        let connection = self.connection;
        let stage = Stage::AwaitsPart(request.id);
        match reads.iter_mut().find(|read| (read.connection, read.snapshot) == (connection, snapshot)) {
            Some(read) => read.stage = stage,
            None => reads.push(LongRead { connection, snapshot, stage, delays_close: false }),
        }
    }

    /// Records that a long read has received a part, or has ended, if `response` belongs to a long read.
    pub(super) fn on_response(&self, response: &Response) {
        let has_more = match &response.body {
            Ok(ResponseBody::Image { .. }) => true,
            Ok(ResponseBody::Part { last, .. }) => !last,
            // A partial count names the last key that it has counted.
            Ok(ResponseBody::Snapshot { response, .. }) => {
                matches!(response, ReadSnapshotResponse::Counted { last: Some(_), .. })
            }
            Err(_) => false,
            Ok(_) => return,
        };

        // Update the read that awaits this response, and remove it if this was its last part.
        let awaited = (self.connection, Stage::AwaitsPart(response.id));
        lock(&self.reads.under_way).retain_mut(|read| {
            if (read.connection, read.stage) != awaited {
                return true;
            }
            read.stage = Stage::HasPart(Instant::now());
            has_more
        });
    }
}

impl Drop for LongReadObserver {
    fn drop(&mut self) {
        lock(&self.reads.under_way).retain(|read| read.connection != self.connection);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns how many milliseconds a close waits, on a paused clock, for a guest that takes backups of this many `parts` without
    /// end. The host needs `work_ms` for each part, and the guest then `pause_ms` for its next request.
    async fn close_delay_ms(parts: u64, work_ms: u64, pause_ms: u64) -> u64 {
        let reads = Arc::<LongReads>::default();
        let observer = reads.observer();
        let guest = async {
            for id in 1..=u64::MAX {
                observer.on_request(&Request { id, body: RequestBody::Part { image: 1, offset: 0 } });
                sleep(Duration::from_millis(work_ms)).await;
                let part = ResponseBody::Part { bytes: "part".into(), last: id % parts == 0 };
                observer.on_response(&Response { id, body: Ok(part) });
                sleep(Duration::from_millis(pause_ms)).await;
            }
        };

        let began = Instant::now();
        tokio::select! {
            biased;
            () = guest => {}
            () = reads.wait_for_end() => {}
        }
        began.elapsed().as_millis() as u64
    }

    #[tokio::test(start_paused = true)]
    async fn a_close_waits_for_a_long_read_only_while_it_gets_on_and_up_to_a_limit() {
        assert_eq!(close_delay_ms(3, 400, 100).await, 1_400, "it ends, and the next one does not count");
        assert_eq!(close_delay_ms(3, 400, 9_000).await, 650, "its guest is stopped");
        assert_eq!(close_delay_ms(99, 400, 100).await, 2_000, "it takes too long");
    }
}
