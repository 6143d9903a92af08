//! The guests' *long reads*: backups, and counts that take several requests.
//!
//! A long read needs one state of the map, which ends with its host, so the guest must begin again at the next one. Among hosts
//! that each live for only a moment it would never finish. A host that closes therefore waits a little for the long reads that
//! are under way. It serves all guests meanwhile.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::{Notify, OwnedRwLockReadGuard, RwLock};
use tokio::time::timeout;

use crate::kv::{ReadSnapshotId, ReadSnapshotRequest, ReadSnapshotSelection};
use crate::wire::client::{Query, RequestBody};

/// The longest that a close waits for long reads. The close of a private map may wait as long for a merge.
const CLOSE_DELAY_MAX: Duration = Duration::from_secs(2);

/// A close stops waiting once no long read has asked for a part within this time, so that a stopped guest does not delay it.
const PAUSE_BETWEEN_PARTS_MAX: Duration = Duration::from_millis(250);

/// The long reads of all guests.
#[derive(Debug, Default)]
pub(super) struct LongReads {
    /// Each long read holds this lock shared, and the close asks for it exclusively. The lock is fair, so a read that begins
    /// during the close does not get it, and is not waited for.
    under_way: Arc<RwLock<()>>,
    /// Notified whenever a read that holds the lock asks for a part.
    progress: Notify,
}

/// The long read of one connection. Dropping it ends the wait for it.
#[derive(Debug)]
pub(super) struct LongRead {
    /// The read snapshot of a count. `None` for a backup, which has a connection of its own and ends with that.
    snapshot: Option<ReadSnapshotId>,
    _under_way: OwnedRwLockReadGuard<()>,
}

impl LongReads {
    /// Updates `current`, the long read of a connection, for a request that has arrived on that connection.
    pub(super) fn on_request(&self, current: &mut Option<LongRead>, request: &RequestBody) {
        let snapshot = match (request, request.query()) {
            (RequestBody::Image { .. } | RequestBody::Part { .. }, _) => None,
            (_, Some(Query::Snapshot(request))) => match &**request {
                ReadSnapshotRequest::Read(id, ReadSnapshotSelection::Count(part)) if part.after.is_some() => {
                    Some(*id)
                }
                ReadSnapshotRequest::Close(id) => {
                    current.take_if(|read| read.snapshot == Some(*id));
                    return;
                }
                ReadSnapshotRequest::Open { .. } | ReadSnapshotRequest::Read(..) => return,
            },
            _ => return,
        };

        let held = current.take().map(|read| read._under_way);
        if let Some(_under_way) = held.or_else(|| self.under_way.clone().try_read_owned().ok()) {
            *current = Some(LongRead { snapshot, _under_way });
            self.progress.notify_waiters();
        }
    }

    /// Returns once the long reads that are under way now have ended, or are not worth a longer wait.
    pub(super) async fn wait_for_end(&self) {
        let stalled =
            async { while timeout(PAUSE_BETWEEN_PARTS_MAX, self.progress.notified()).await.is_ok() {} };
        tokio::select! {
            _all_ended = self.under_way.write() => {}
            _too_slow = timeout(CLOSE_DELAY_MAX, stalled) => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use raftmap_storage::types::Index;
    use tokio::time::{Instant, sleep};

    use super::*;
    use crate::kv::Scan;

    const PART: RequestBody = RequestBody::Part { image: 1, offset: 0 };
    const STEP: Duration = Duration::from_millis(100);

    /// Returns how long a close waits, on a paused clock, if one connection sends the first of `requests` before the close and
    /// the others a `STEP` apart.
    async fn close_delay(requests: Vec<RequestBody>) -> Duration {
        let reads = LongReads::default();
        let mut current = None;
        reads.on_request(&mut current, &requests[0]);

        let guest = async {
            for request in &requests[1..] {
                sleep(STEP).await;
                reads.on_request(&mut current, request);
            }
            std::future::pending().await
        };
        let began = Instant::now();
        tokio::select! {
            () = reads.wait_for_end() => began.elapsed(),
            never = guest => never,
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_close_waits_for_a_long_read_only_while_it_gets_on_and_up_to_a_limit() {
        let id = ReadSnapshotId { index: Index(7), token: 1 };
        let of_snapshot = |request: ReadSnapshotRequest| RequestBody::Read(Query::Snapshot(request.into()));
        let later_part = Scan { after: Some("key".into()), ..Scan::prefix("") };
        let count = of_snapshot(ReadSnapshotRequest::Read(id, ReadSnapshotSelection::Count(later_part)));
        let close = of_snapshot(ReadSnapshotRequest::Close(id));

        assert_eq!(close_delay(vec![RequestBody::Status, PART]).await, Duration::ZERO);
        assert_eq!(close_delay(vec![count.clone(), count.clone(), count, close]).await, 3 * STEP);
        assert_eq!(close_delay(vec![PART; 5]).await, 4 * STEP + PAUSE_BETWEEN_PARTS_MAX);
        assert_eq!(close_delay(vec![PART; 100]).await, CLOSE_DELAY_MAX);
    }
}
