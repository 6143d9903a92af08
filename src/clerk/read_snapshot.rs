//! Read snapshots: any number of reads from one state of the map.
//!
//! Unlike a Raft snapshot, a read snapshot is not a file. Its state is in one of two places:
//!
//! - *Kept* by the client. If the client can read a [lent map](crate::kv::LentMap), it keeps that clone of the map. No
//!   request opens, reads or closes such a snapshot: see the `kept` module.
//! - *Held* by a member: see the `held` module.
//!
//! [`Clerk::count`] is here too, because a large count has several parts that must all see one state.

mod held;
mod kept;

use std::sync::Arc;

use bytes::Bytes;
use raftmap_process::fork::ForkGuarded;
use raftmap_storage::types::Index;

use self::held::HeldSnapshot;
use self::kept::KeptSnapshot;
use super::connection::kept_list::KeptState;
use super::connection::shelf::Loan;
use super::error::{Error, Result};
use super::pairs::Pairs;
use super::pairs::reader::PageReader;
use super::transaction::calls::{check_read_size, read_in_parts, values_too_long_error};
use super::{Clerk, Reads, Restarts, copy_to_bytes, unexpected_response};
use crate::kv::{
    Direction, Keys, PartsOwner, PastState, ReadSnapshotResponse, ReadSnapshotSelection, Scan, SelectedKey,
    Versioned, WithTtl,
};
use crate::wire::client::ResponseBody;

/// The most keys that a count fetches, so that a short range needs one request and no snapshot.
const KEYS_OF_SMALL_COUNT_MAX: u32 = 256;

/// The map at one point in time: see [`Clerk::snapshot`]. A snapshot is cheap to clone, and dropping the last clone
/// releases the state.
///
/// Reads from a snapshot need no quorum. They fail with [`Error::SnapshotExpired`] five minutes after the snapshot's last
/// use, once several snapshots together keep too much replaced data, or if the member that holds it has stopped or is
/// disconnected. A stream of the snapshot's pairs then ends with that error, and never continues in another state.
///
/// The snapshots of a [private map](crate::Node::open) do not expire: each keeps the data that later writes replace in
/// memory until it is dropped. The snapshots of a [shared](crate::OpenOptions::shared) map may expire as a member's do.
/// They outlive the process that hosts the map if they are read from shared memory, as they usually are on Linux.
/// Those that the host takes without a request do not count against the limit on memory.
///
/// A snapshot keeps alive about 1 KiB for each key that later writes change, or the whole pair if that is larger. The
/// quota does not count this memory, which is up to one copy of the map per snapshot. If the map has tables on disk, a
/// snapshot keeps the changes that were in memory when it was opened, and the disk space of the table files of that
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

/// What all clones of a [`Snapshot`] share. Dropping it releases the state.
#[derive(Debug)]
struct OpenReadSnapshot {
    /// A handle that is bound to the snapshot's cluster, because `index` means nothing in another cluster.
    clerk: Clerk,
    index: Index,
    place: StatePlace,
}

/// Where the state of a snapshot is.
#[derive(Debug)]
enum StatePlace {
    Kept(ForkGuarded<KeptSnapshot>),
    Held(HeldSnapshot),
}

/// # Read snapshots
impl Clerk {
    /// Opens a read snapshot of the map, as fresh as a [`get`](Self::get). Nothing is copied. If this process can
    /// [read the map by itself](Self::with_reads), the snapshot needs no request. Otherwise one member holds its state.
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
        self.check_outside_body()?;
        tokio::task::coop::consume_budget().await;
        if let Some(snapshot) = self.read_from_lent_map(self.reads, |loan| Some(self.snapshot_of_loan(loan)))
        {
            return Ok(snapshot);
        }
        match self.loan_from_view().await? {
            Some(loan) => Ok(self.snapshot_of_loan(&loan)),
            None => self.snapshot_on_member().await,
        }
    }

    /// Returns a snapshot that keeps the state of `loan`.
    pub(super) fn snapshot_of_loan(&self, loan: &Loan) -> Snapshot {
        let view = self.shared.lent_map_reader.view.get().filter(|_| loan.lent.map.is_of_view());
        let state = view.map_or_else(|| KeptState::of(&loan.lent), |view| view.keep(&loan.lent.map));
        self.snapshot_of_state(loan, state)
    }

    /// Returns a snapshot of `state`, which is the state of `loan`.
    fn snapshot_of_state(&self, loan: &Loan, state: KeptState) -> Snapshot {
        let kept = KeptSnapshot { state, is_of_own_node: loan.lent.snapshots.kept_states().is_some() };
        Snapshot::new(
            self.with_one_cluster(),
            loan.lent.map.applied_index(),
            StatePlace::Kept(ForkGuarded::new(kept)),
        )
    }

    /// Opens a snapshot that a member holds.
    pub(super) async fn snapshot_on_member(&self) -> Result<Snapshot> {
        let clerk = self.with_one_cluster();
        let held = HeldSnapshot::open(&clerk).await?;
        Ok(Snapshot::new(clerk, held.id.index, StatePlace::Held(held)))
    }

    /// Returns the number of pairs in a range, at one point in time. No value is read, and at most 256 keys are
    /// transferred. If the host of a [shared](crate::OpenOptions::shared) map changes meanwhile, the count begins again.
    ///
    /// # Errors
    /// As [`snapshot`](Self::snapshot) and [`Snapshot::count`].
    pub async fn count(&self, keys: Keys) -> Result<u64> {
        // A count is soon over, so its state need not be listed for expiry.
        let keep = |loan: &Arc<Loan>| Some(self.snapshot_of_state(loan, KeptState::unlisted(&loan.lent.map)));
        if let Some(snapshot) = self.read_from_lent_map(self.reads, keep) {
            match snapshot.count(keys.clone()).await {
                Err(Error::SnapshotExpired) => {}
                counted => return counted,
            }
        }

        let first =
            self.scan_keys(Scan { keys: keys.clone(), after: None, limit: KEYS_OF_SMALL_COUNT_MAX }).await?;
        if !first.more {
            return Ok(first.pairs.len() as u64);
        }

        let mut restarts = Restarts::new(self);
        loop {
            match self.snapshot().await?.count(keys.clone()).await {
                Err(expired @ Error::SnapshotExpired) => restarts.after_failure(expired).await?,
                counted => return counted,
            }
        }
    }

    /// Reads any number of keys at one point in time, through a snapshot if one request cannot hold them or their values.
    /// Without `has_ttls`, no key seems to have a TTL.
    ///
    /// # Errors
    /// As [`snapshot`](Self::snapshot) and [`Snapshot::get`].
    #[doc(hidden)]
    pub async fn get_any_number(&self, keys: &[Bytes], has_ttls: bool) -> Result<Vec<Option<WithTtl>>> {
        let at_once = match has_ttls {
            true => self.get_with_ttl(keys).await,
            false => self.get_many(keys).await.map(|(_, values)| without_ttls(values)),
        };
        if !matches!(at_once, Err(Error::TooLarge(_))) {
            return at_once;
        }

        let mut restarts = Restarts::new(self);
        loop {
            // Only a member can tell the TTLs.
            let snapshot = &if has_ttls { self.snapshot_on_member().await? } else { self.snapshot().await? };
            match read_in_parts(keys, |part| snapshot.get_part(part, has_ttls)).await {
                Err(expired @ Error::SnapshotExpired) => restarts.after_failure(expired).await?,
                found => return found,
            }
        }
    }
}

fn without_ttls(values: Vec<Option<Versioned>>) -> Vec<Option<WithTtl>> {
    values.into_iter().map(|found| Some(WithTtl { found: found?, left: None })).collect()
}

impl Snapshot {
    fn new(clerk: Clerk, index: Index, place: StatePlace) -> Self {
        let prefix = clerk.prefix.clone();
        let clerk = clerk.allowed_in_bodies();
        Self { open: Arc::new(OpenReadSnapshot { clerk, index, place }), prefix, owner: None }
    }

    /// Returns the log index of the snapshot, which reflects the log up to this index and nothing later. A
    /// [watch](Clerk::watch) after this index continues from the snapshot without a gap.
    pub fn index(&self) -> u64 {
        self.open.index.0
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
            ReadSnapshotResponse::Values(values) => Ok(values),
            ReadSnapshotResponse::TooLong => Err(values_too_long_error()),
            other => Err(unexpected_response(&other)),
        }
    }

    /// Makes one request of [`Clerk::get_any_number`].
    async fn get_part(&self, keys: &[Bytes], has_ttls: bool) -> Result<Vec<Option<WithTtl>>> {
        if !has_ttls {
            return self.get_many(keys).await.map(without_ttls);
        }
        match self.read(ReadSnapshotSelection::Ttls(keys.iter().cloned().map(SelectedKey).collect())).await? {
            ReadSnapshotResponse::Ttls(values) => Ok(values),
            ReadSnapshotResponse::TooLong => Err(values_too_long_error()),
            other => Err(unexpected_response(&other)),
        }
    }

    /// Returns the pairs of a range in ascending key order, read page by page.
    pub fn range(&self, keys: Keys) -> Pairs {
        Pairs::new(PageReader::of_snapshot(self.clone(), keys, Direction::Ascending))
    }

    /// Returns the pairs of a range in descending key order, read page by page.
    #[doc(alias("rev", "reverse", "last"))]
    pub fn range_back(&self, keys: Keys) -> Pairs {
        Pairs::new(PageReader::of_snapshot(self.clone(), keys, Direction::Descending))
    }

    /// Returns the number of pairs in a range. The member counts the pairs, 50,000 per request, and sends none of them.
    ///
    /// # Errors
    /// As [`get`](Self::get).
    pub async fn count(&self, keys: Keys) -> Result<u64> {
        let mut scan = Scan { keys, after: None, limit: u32::MAX };
        let mut count = 0_u64;

        loop {
            match self.read(ReadSnapshotSelection::Count(scan.clone())).await? {
                ReadSnapshotResponse::Counted { pairs, last } => {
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

    /// Returns a handle to this snapshot whose keys are under the prefix of `clerk`.
    #[cfg(feature = "json")]
    pub(crate) fn within_prefix_of(&self, clerk: &Clerk) -> Self {
        let owner = Some(clerk.as_owner()).filter(|owner| !self.open.clerk.is_owner(owner));
        Self { prefix: clerk.prefix.clone(), owner, ..self.clone() }
    }

    /// Returns a handle to the snapshot's client, with the prefix of this handle's keys.
    pub(super) fn clerk(&self) -> Clerk {
        Clerk { prefix: self.prefix.clone(), ..self.open.clerk.clone() }
    }

    /// Puts off the snapshot's expiry, as a read does. This is cheap enough to call for each pair of a stream.
    #[inline]
    pub(super) fn note_use(&self) {
        match &self.open.place {
            StatePlace::Kept(kept) => kept.state.note_use(),
            StatePlace::Held(held) => held.note_use(),
        }
    }

    /// Applies `read` to the snapshot's state, if that is in this process. Returns `None` if it is not, or if the read
    /// must first check that a typed map belongs to the snapshot's map.
    pub(super) fn with_local_state<T>(&self, read: impl FnOnce(&PastState) -> T) -> Option<T> {
        if self.owner.is_some() {
            return None;
        }
        match &self.open.place {
            StatePlace::Kept(kept) => kept.state.read(|state| read(state)),
            StatePlace::Held(held) => {
                // The state never changes, so any loan that has it will do.
                let loan = self.open.clerk.read_from_lent_map(Reads::Any, |loan| Some(loan.clone()))?;
                loan.lent.snapshots.state(held.id).map(read)
            }
        }
    }

    /// Makes one read, under this handle's prefix.
    pub(super) async fn read(&self, read: ReadSnapshotSelection) -> Result<ReadSnapshotResponse> {
        let clerk = self.clerk();
        clerk.check_owners(self.owner.as_slice()).await?;

        let keys = read.keys_and_scan().0.len();
        check_read_size(keys, read.memory_bytes() + keys * clerk.prefix.len())?;

        let answer = match &self.open.place {
            StatePlace::Kept(kept) => {
                let response = kept.read(&clerk, read).await?;
                let mut answer = ResponseBody::Snapshot { index: self.open.index, response };
                clerk.strip_prefix(&mut answer);
                answer
            }
            StatePlace::Held(held) => held.read(&clerk, read).await?,
        };
        match answer {
            // If the holder is disconnected, the read goes to another member. That member reports the snapshot as gone.
            ResponseBody::Snapshot { response: ReadSnapshotResponse::Gone, .. } => {
                Err(Error::SnapshotExpired)
            }
            ResponseBody::Snapshot { response, .. } => Ok(response),
            other => Err(unexpected_response(&other)),
        }
    }
}
