//! Iteration over the mapping, which ends and yields no key that was made after it began.
//!
//! Each page is read from the current map, so values are fresh and removed keys are left out. An iteration of one page
//! needs nothing more. A longer one takes a [`Census`] before it hands out its first page, and holds the later pages
//! against it. A loop that renames keys therefore never meets its own writes.

use std::hash::{BuildHasher, RandomState};
use std::ops::Bound::{Excluded, Included};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use pyo3::prelude::*;
use raftmap::results::{Bytes, Pairs, Scan};
use raftmap::{Clerk, Error, Keys, Pair, Snapshot};
use raftmap_process::fork::ForkGuarded;
use tokio::sync::OnceCell;
use tokio::task::JoinSet;

use crate::arguments::Key;
use crate::call::{Call, Length};
use crate::handle::Handle;
use crate::locked;

/// The length of a page of keys. A page of pairs has up to a mebibyte.
const KEYS_PER_PAGE: usize = 1_024;
/// How long a census relies on its read snapshot, which may expire. Most iterations have ended by then.
const SNAPSHOT_TIME: Duration = Duration::from_secs(1);

/// One iteration over the keys or the pairs under a prefix.
#[pyclass(frozen, module = "raftmap._native")]
pub(crate) struct Listing {
    handle: Handle,
    has_values: bool,
    progress: ForkGuarded<Arc<tokio::sync::Mutex<Progress>>>,
}

struct Progress {
    /// The keys that are yet to be read, or `None` at the end.
    rest: Option<Keys>,
    census: Option<Arc<Census>>,
    /// Has the task that lets the census do without its snapshot. The task ends with the iteration.
    background: JoinSet<()>,
}

impl Listing {
    pub(crate) fn new(handle: Handle, prefix: Key, has_values: bool) -> Self {
        let progress =
            Progress { rest: Some(handle.range(prefix, None)), census: None, background: JoinSet::new() };
        Self { handle, has_values, progress: ForkGuarded::new(Arc::new(progress.into())) }
    }
}

#[pymethods]
impl Listing {
    /// The call returns the next keys with their values, and whether more may follow. The values may be left empty.
    fn next_page(&self) -> Call {
        let (progress, has_values) = (Arc::clone(&self.progress), self.has_values);
        self.handle.call(Length::Short, async move |handle| {
            let mut progress = progress.lock().await;
            let pairs = progress.next_page(handle.clerk(), has_values).await?;
            Ok((handle.shown_pairs(pairs), progress.rest.is_some()))
        })
    }
}

impl Progress {
    async fn next_page(&mut self, clerk: &Clerk, has_values: bool) -> Result<Vec<Pair>, Error> {
        let Some(keys) = self.rest.clone() else { return Ok(Vec::new()) };
        let (mut pairs, has_more) = if has_values {
            let page = clerk.scan(Scan { keys: keys.clone(), ..Scan::prefix("") }).await?;
            (page.pairs, page.more)
        } else {
            let pairs = clerk.range(keys.clone()).keys_only().limit(KEYS_PER_PAGE).into_vec().await?;
            let has_more = pairs.len() == KEYS_PER_PAGE;
            (pairs, has_more)
        };
        let after = pairs.last().filter(|_| has_more).map(|pair| pair.key.clone());

        if let Some(census) = &self.census {
            census.retain_old_keys(&mut pairs).await?;
        } else if let Some(after) = &after {
            let census = Arc::new(Census::take(clerk, keys, after).await?);
            self.census = Some(census.clone());
            self.background.spawn(async move {
                tokio::time::sleep(SNAPSHOT_TIME).await;
                let _tried_again_when_needed = census.hashes().await;
            });
        }

        self.rest =
            self.census.as_ref().zip(after).and_then(|(census, after)| keys_between(&after, &census.last));
        Ok(pairs)
    }
}

/// Returns the keys behind `after` up to `last`, or `None` if there can be none.
fn keys_between(after: &Bytes, last: &Bytes) -> Option<Keys> {
    (after < last).then(|| Keys::range((Excluded(after.to_vec()), Included(last.to_vec()))))
}

/// Knows which keys existed when an iteration began.
///
/// A key that has not changed since then shows that by its version. For the others, the census reads all keys from a read
/// snapshot, once, and keeps eight bytes of each.
struct Census {
    clerk: Clerk,
    /// The keys behind the first page, or `None` if there are none.
    keys: Option<Keys>,
    /// The highest key, at which the iteration ends even if others keep adding keys behind it.
    last: Bytes,
    /// The log index of the snapshot, or 0 if there was none.
    index: u64,
    snapshot: Mutex<Option<Snapshot>>,
    hasher: RandomState,
    sorted_hashes: OnceCell<Vec<u64>>,
}

impl Census {
    /// Begins the census of those of `keys` that lie behind `after`.
    async fn take(clerk: &Clerk, keys: Keys, after: &Bytes) -> Result<Self, Error> {
        let snapshot = clerk.snapshot().await.ok();
        let last = clerk.range_back(keys).keys_only().limit(1).into_vec().await?.pop();
        let last = last.map(|pair| pair.key).unwrap_or_default();

        let has_snapshot = snapshot.is_some();
        let census = Self {
            clerk: clerk.clone(),
            keys: keys_between(after, &last),
            last,
            index: snapshot.as_ref().map_or(0, Snapshot::index),
            snapshot: Mutex::new(snapshot),
            hasher: RandomState::new(),
            sorted_hashes: OnceCell::new(),
        };
        if !has_snapshot {
            census.hashes().await?;
        }
        Ok(census)
    }

    async fn retain_old_keys(&self, pairs: &mut Vec<Pair>) -> Result<(), Error> {
        if pairs.iter().any(|pair| pair.version > self.index) {
            let hashes = self.hashes().await?;
            let was_there = |key: &Bytes| hashes.binary_search(&self.hasher.hash_one(&key[..])).is_ok();
            pairs.retain(|pair| pair.version <= self.index || was_there(&pair.key));
        }
        Ok(())
    }

    /// Returns the hashes of the keys. If the snapshot is lost, as by a takeover, those of the present keys must do.
    async fn hashes(&self) -> Result<&Vec<u64>, Error> {
        let read = async || {
            let Some(keys) = &self.keys else { return Ok(Vec::new()) };
            let snapshot = locked(&self.snapshot).clone();
            if let Some(snapshot) = snapshot
                && let Ok(hashes) = self.hash_all(snapshot.range(keys.clone())).await
            {
                return Ok(hashes);
            }
            self.hash_all(self.clerk.range(keys.clone())).await
        };
        let hashes = self.sorted_hashes.get_or_try_init(read).await?;

        // Dropping a snapshot sends a request, so it must not happen under the lock.
        let snapshot = locked(&self.snapshot).take();
        drop(snapshot);
        Ok(hashes)
    }

    async fn hash_all(&self, pairs: Pairs) -> Result<Vec<u64>, Error> {
        let mut hashes = Vec::new();
        pairs.keys_only().visit(|pair| hashes.push(self.hasher.hash_one(pair.key))).await?;
        hashes.sort_unstable();
        Ok(hashes)
    }
}
