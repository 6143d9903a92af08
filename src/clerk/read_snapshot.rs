//! Read snapshots: any number of reads from one state of the map, which a member holds for the client.
//!
//! Unlike a Raft snapshot, a read snapshot is not a file. It goes through these steps:
//!
//! 1. [`Clerk::snapshot`] sends a random *token* to a member, which keeps its current state. The token and the log
//!    index of that state are the snapshot's id.
//! 2. Each read names the id, and the client's state machine routes it to that member.
//! 3. Dropping the last clone of the [`Snapshot`] sends a request to close it. If that request is lost, the snapshot
//!    expires.
//!
//! [`Clerk::count`] is here too, because a count takes several requests that must all see one state. It needs no
//! snapshot if it can use the *lent map*, a clone of the map that a node in this process publishes for its own client.

use std::sync::Arc;

use bytes::Bytes;

use super::error::{Error, Limit, Result};
use super::machine::READ_SNAPSHOT_CLOSE_TIMEOUT;
use super::pairs::{Pairs, ScanPageSource};
use super::transaction::calls::{check_read_size, values_too_long_error};
use super::{Clerk, Reads, Restarts, copy_to_bytes, random_u64, unexpected_response};
use crate::kv::{
    Direction, Keys, Page, PartsOwner, ReadSnapshotId, ReadSnapshotRequest, ReadSnapshotResponse,
    ReadSnapshotSelection, Scan, SelectedKey, Versioned,
};
use crate::wire::client::{Query, ResponseBody};

/// The map at one point in time: see [`Clerk::snapshot`]. A snapshot is cheap to clone, and dropping the last clone
/// releases the state.
///
/// Reads from a snapshot need no quorum. They fail with [`Error::SnapshotExpired`] after five minutes, once later
/// writes have replaced too much of the snapshot's data, or if the member that holds the snapshot has stopped or is
/// disconnected. A stream of the snapshot's pairs then ends with that error, and never continues in another state.
///
/// The snapshots of a [private map](crate::Node::open) do not expire: each keeps the data that later writes replace in
/// memory until it is dropped. The snapshots of a [shared](crate::OpenOptions::shared) map expire as a member's do, and
/// also when the process that hosts the map changes.
///
/// A snapshot keeps alive about 1 KiB for each key that later writes change, or the whole pair if that is larger. The
/// quota does not count this memory, which is up to one copy of the map per snapshot. If the map is larger than memory,
/// a snapshot keeps the changes that were in memory when it was opened, and the disk space of the table files of that
/// moment.
///
/// Dropping the future that opens a snapshot also releases the snapshot. The snapshot of a client that has died stays
/// until it expires.
#[doc(alias("ReadTransaction", "revision"))]
#[derive(Clone, Debug)]
pub struct Snapshot {
    open: Arc<OpenReadSnapshot>,
    /// The prefix of this handle's keys.
    prefix: Bytes,
    /// The client of the typed map that reads through this handle, if that is not the snapshot's own client.
    owner: Option<PartsOwner>,
}

/// A snapshot that is open on a member. All clones of a [`Snapshot`] share it, and dropping it closes the snapshot.
#[derive(Debug)]
struct OpenReadSnapshot {
    /// A handle that is bound to the snapshot's cluster, because the log index in `id` means nothing in another
    /// cluster.
    clerk: Clerk,
    id: ReadSnapshotId,
}

/// # Read snapshots
impl Clerk {
    /// Opens a read snapshot of the map, as fresh as a [`get`](Self::get). One member holds the state, and nothing is
    /// copied.
    ///
    /// ```
    /// # #[tokio::main] async fn main() -> Result<(), Box<dyn std::error::Error>> { let dir = tempfile::tempdir()?;
    /// # let map = raftmap::Node::open(dir.path()).await?;
    /// # let map = map.with_deadline(std::time::Duration::from_secs(60));
    /// use raftmap::Keys;
    ///
    /// map.put_many([("log/1", "start"), ("log/2", "stop")]).await?;
    /// let snapshot = map.snapshot().await?;
    /// map.delete("log/2").await?; // the snapshot does not see this
    /// assert_eq!(snapshot.count(Keys::prefix("log/")).await?, 2);
    /// let last = snapshot.range_back(Keys::prefix("log/")).next().await.ok_or("empty")??;
    /// assert_eq!(last.value, "stop");
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// As [`get`](Self::get). [`Error::Busy`]: the member holds 4,096 snapshots.
    pub async fn snapshot(&self) -> Result<Snapshot> {
        let clerk = self.with_one_cluster();
        let token = random_u64();
        let mut opening = OpeningGuard { clerk: self, token, taken: None };

        let open = Query::Snapshot(ReadSnapshotRequest::Open { token }.into());
        match clerk.run_query(open, self.reads).await? {
            ResponseBody::Snapshot { index, response: ReadSnapshotResponse::Opened } => {
                let id = ReadSnapshotId { index, token };
                opening.taken = Some(id);
                let open = Arc::new(OpenReadSnapshot { clerk, id });
                Ok(Snapshot { open, prefix: self.prefix.clone(), owner: None })
            }
            ResponseBody::Snapshot { response: ReadSnapshotResponse::TooMany, .. } => {
                Err(Error::busy(Limit::Snapshots))
            }
            other => Err(unexpected_response(&other)),
        }
    }

    /// Returns the number of pairs in a range, at one point in time. The member counts the pairs, and sends none of
    /// them. If the host of a [shared](crate::OpenOptions::shared) map changes meanwhile, the count begins again.
    ///
    /// # Errors
    /// As [`snapshot`](Self::snapshot) and [`Snapshot::count`].
    pub async fn count(&self, keys: Keys) -> Result<u64> {
        let mut restarts = None;
        loop {
            if let Some(count) = self.count_in_lent_map(&keys).await? {
                return Ok(count);
            }

            // `Restarts` decides whether to count again after the snapshot is lost. The fast path above does not need
            // it.
            let restarts = restarts.get_or_insert_with(|| Restarts::new(self));
            match self.snapshot().await?.count(keys.clone()).await {
                Err(expired @ Error::SnapshotExpired) => restarts.after_failure(expired).await?,
                counted => return counted,
            }
        }
    }

    /// Counts the pairs in the lent map, on the caller's thread. Returns `None` if no map is lent or if a part of the
    /// range needs the disk. The node must then count the whole range.
    async fn count_in_lent_map(&self, keys: &Keys) -> Result<Option<u64>> {
        let range = Scan { keys: keys.clone(), after: None, limit: 1 };
        let Some(loan) = self.lent_map_for_scan(&range).await? else { return Ok(None) };

        let part = |scan| async {
            // The parts of a large range let the thread's other tasks run between them.
            tokio::task::coop::consume_budget().await;

            // The error only ends the count, and becomes `None` below.
            self.count_part_in_loan(&loan, scan).ok_or(Error::SnapshotExpired)
        };
        Ok(count_keys_in_parts(range.keys, part).await.ok())
    }
}

impl Snapshot {
    /// Returns the log index of the snapshot, which reflects the log up to this index and nothing later. A
    /// [watch](Clerk::watch) after this index continues from the snapshot without a gap.
    pub fn index(&self) -> u64 {
        self.open.id.index.0
    }

    /// Returns the value of `key` and its version, or `None` if the key is absent.
    ///
    /// # Errors
    /// [`Error::SnapshotExpired`], or the member did not respond before the client's deadline.
    pub async fn get(&self, key: impl AsRef<[u8]>) -> Result<Option<Versioned>> {
        Ok(self.get_many([key]).await?.pop().flatten())
    }

    /// As [`get`](Self::get) for up to 1,024 keys, in one round trip.
    ///
    /// # Errors
    /// As [`get`](Self::get). [`Error::TooLarge`]: too many keys, or values of more than 2 MiB in total.
    pub async fn get_many(
        &self,
        keys: impl IntoIterator<Item = impl AsRef<[u8]>>,
    ) -> Result<Vec<Option<Versioned>>> {
        let keys = keys.into_iter().map(|key| SelectedKey(copy_to_bytes(key))).collect();
        match self.read(ReadSnapshotSelection::Keys(keys)).await? {
            ResponseBody::Snapshot { response: ReadSnapshotResponse::Values(values), .. } => Ok(values),
            ResponseBody::Snapshot { response: ReadSnapshotResponse::TooLong, .. } => {
                Err(values_too_long_error())
            }
            other => Err(unexpected_response(&other)),
        }
    }

    /// Returns the pairs of a range in ascending key order, read page by page.
    pub fn range(&self, keys: Keys) -> Pairs {
        Pairs::new(ScanPageSource::Snapshot(self.clone(), Direction::Ascending), keys)
    }

    /// Returns the pairs of a range in descending key order, read page by page.
    #[doc(alias("rev", "reverse", "last"))]
    pub fn range_back(&self, keys: Keys) -> Pairs {
        Pairs::new(ScanPageSource::Snapshot(self.clone(), Direction::Descending), keys)
    }

    /// Returns the number of pairs in a range. The member counts the pairs, 50,000 per request, and sends none of them.
    ///
    /// # Errors
    /// As [`get`](Self::get).
    pub async fn count(&self, keys: Keys) -> Result<u64> {
        count_keys_in_parts(keys, |scan| self.read(ReadSnapshotSelection::Count(scan))).await
    }

    /// Returns a handle to this snapshot whose keys are under the prefix of `clerk`.
    #[cfg(feature = "json")]
    pub(crate) fn within_prefix_of(&self, clerk: &Clerk) -> Self {
        let owner = Some(clerk.as_owner()).filter(|owner| !self.open.clerk.is_owner(owner));
        Self { prefix: clerk.prefix.clone(), owner, ..self.clone() }
    }

    /// Returns whether each read must first check that a typed map belongs to the snapshot's map.
    pub(super) fn has_other_owner(&self) -> bool {
        self.owner.is_some()
    }

    /// Returns the handle that opened the snapshot. Its prefix may differ from the snapshot's [`prefix`](Self::prefix).
    pub(super) fn clerk(&self) -> &Clerk {
        &self.open.clerk
    }

    pub(super) fn id(&self) -> ReadSnapshotId {
        self.open.id
    }

    /// Returns the prefix of this handle's keys.
    pub(super) fn prefix(&self) -> &[u8] {
        &self.prefix
    }

    /// Reads one page of pairs, in the direction that `read` selects.
    pub(super) async fn read_page(&self, read: ReadSnapshotSelection) -> Result<Page> {
        match self.read(read).await? {
            ResponseBody::Snapshot { response: ReadSnapshotResponse::Page(page), .. } => Ok(page),
            other => Err(unexpected_response(&other)),
        }
    }

    /// Sends one read to the member that holds the snapshot, under this handle's prefix.
    async fn read(&self, read: ReadSnapshotSelection) -> Result<ResponseBody> {
        let clerk = Clerk { prefix: self.prefix.clone(), ..self.open.clerk.clone() };
        clerk.check_owners(self.owner.as_slice()).await?;

        let request = ReadSnapshotRequest::Read(self.open.id, read);
        let keys = request.keys_and_scan().0.len();
        check_read_size(keys, request.memory_bytes() + keys * clerk.prefix.len())?;

        match clerk.run_query(Query::Snapshot(request.into()), clerk.reads).await {
            // If the holder is disconnected, the read goes to another member. That member reports the snapshot as gone.
            Ok(ResponseBody::Snapshot { response: ReadSnapshotResponse::Gone, .. }) => {
                Err(Error::SnapshotExpired)
            }
            result => result,
        }
    }
}

/// Counts the pairs of `keys` in several requests, and returns the sum. `part` counts from the start of a scan up to
/// the member's limit per request. All parts must come from one state of the map.
async fn count_keys_in_parts<F: Future<Output = Result<ResponseBody>>>(
    keys: Keys,
    part: impl Fn(Scan) -> F,
) -> Result<u64> {
    let mut scan = Scan { keys, after: None, limit: u32::MAX };
    let mut count = 0_u64;

    loop {
        match part(scan.clone()).await? {
            ResponseBody::Snapshot { response: ReadSnapshotResponse::Counted { pairs, last }, .. } => {
                count = count.saturating_add(pairs);
                scan.after = last;
            }
            other => return Err(unexpected_response(&other)),
        }

        // The final part names no key to continue after.
        if scan.after.is_none() {
            return Ok(count);
        }
    }
}

/// Closes the snapshots that [`Clerk::snapshot`] has opened and does not return. For example, the caller may drop its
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

impl Drop for OpenReadSnapshot {
    /// Sends the request to close the snapshot, without waiting. If the request is lost, the snapshot expires.
    fn drop(&mut self) {
        let close = Query::Snapshot(ReadSnapshotRequest::Close(self.id).into());
        let reads = self.clerk.reads;

        let clerk = self.clerk.with_retry_deadline(READ_SNAPSHOT_CLOSE_TIMEOUT);
        let _unawaited =
            clerk.start_call(|machine, now, deadline| machine.start_read(now, deadline, close, reads));
    }
}
