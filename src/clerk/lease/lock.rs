//! Locks, permits and elections: waiting in a line, and holding.

use std::time::Duration;

use super::keeper::{Held, Lease};
use super::queue::{Line, Place, Turn};
use crate::clerk::error::{Error, Result};
use crate::clerk::watch::cursor::Cursor;
use crate::clerk::watch::stream::PAUSE;
use crate::clerk::{Clerk, Reads, unexpected};
use crate::kv::{Condition, PAGE_PAIRS, Page, Pair, Scan, Versioned};
use crate::wire::client::{Answer, Query};

/// Who may hold at the same time, at most.
const PERMITS_MAX: u32 = 1_000;

/// A lock that is held, until it is released or dropped.
///
/// No lock with a time limit excludes anybody by itself: a process that stood still does not know that its time is over.
/// What is written into the map under [`held`](Self::held) is exact, whatever clocks do. Whatever is outside gets the
/// [`token`](Self::token), and must refuse lower ones than it has seen. [`lost`](Self::lost) is for stopping early, not
/// for safety.
///
/// ```
/// # #[tokio::main] async fn main() -> Result<(), Box<dyn std::error::Error>> { let dir = tempfile::tempdir()?;
/// # let map = raftmap::local_cluster(1, dir.path()).await?.remove(0);
/// use raftmap::Transaction;
/// use std::time::Duration;
///
/// let lease = map.lease(Duration::from_secs(10)).await?;
/// let lock = lease.lock("jobs/report").await?; // waits for its turn
/// let work = async { format!("written under token {}", lock.token()) };
/// tokio::select! {
///     report = work => {
///         // Stored only if the lock is still held at that place in the log.
///         let _done = map.commit(Transaction::new().when(lock.held()).put("report", report)).await?;
///     }
///     () = lock.lost() => println!("stopped: somebody else may hold the lock by now"),
/// }
/// lock.release().await?;
/// # Ok(()) }
/// ```
#[derive(Debug)]
pub struct Lock {
    held: Held,
}

impl Lease {
    /// Waits for its turn, first come first served, as long as it takes. Dropping the future gives the place up. Its
    /// keys begin with `name` and a slash.
    ///
    /// # Errors
    /// As [`Clerk::commit`], where the cluster cannot be asked for a place. While it waits, an outage is no error, and a refusal
    /// that cannot pass is. [`Error::Released`]: see [`release_all`](Self::release_all).
    pub async fn lock(&self, name: impl AsRef<[u8]>) -> Result<Lock> {
        self.stand_in_line(name.as_ref(), b"", 1).await
    }

    /// The lock, if nobody has it or waits for it.
    ///
    /// # Errors
    /// As [`Clerk::commit`].
    pub async fn try_lock(&self, name: impl AsRef<[u8]>) -> Result<Option<Lock>> {
        let line = Line::of(name.as_ref());
        let nobody = Condition::Count { keys: line.keys(), pairs: 0..=0, since: u64::MAX };
        if let Some(held) = self.keeper.insert(&line, b"", Some(nobody)).await? {
            return Ok(Some(Lock { held }));
        }
        if self.keeper.clerk.holder(name.as_ref()).await?.is_some() {
            return Ok(None);
        }
        // Other keys lie under its name.
        let Some(held) = self.keeper.insert(&line, b"", None).await? else { return Ok(None) };
        match held.turn(&line, 1).await?.1 {
            Turn::Holds => Ok(Some(Lock { held })),
            Turn::Waits(_) | Turn::Gone => held.release().await.map(|()| None),
        }
    }

    /// One of `permits` places, 1 to 1,000, that as many may hold at the same time. All have to name the same number.
    ///
    /// # Errors
    /// As [`lock`](Self::lock).
    #[doc(alias("semaphore"))]
    pub async fn permit(&self, name: impl AsRef<[u8]>, permits: u32) -> Result<Lock> {
        if permits == 0 || permits > PERMITS_MAX {
            return Err(Error::TooLarge(format!("{permits} permits are outside of 1 to {PERMITS_MAX}")));
        }
        self.stand_in_line(name.as_ref(), b"", permits).await
    }

    /// Waits until it is elected, as [`lock`](Self::lock) does. Everybody finds `value`, an address for example, by
    /// [`Clerk::holder`].
    ///
    /// # Errors
    /// As [`lock`](Self::lock).
    pub async fn campaign(&self, name: impl AsRef<[u8]>, value: impl AsRef<[u8]>) -> Result<Lock> {
        self.stand_in_line(name.as_ref(), value.as_ref(), 1).await
    }

    async fn stand_in_line(&self, name: &[u8], value: &[u8], permits: u32) -> Result<Lock> {
        let (line, releases) = (Line::of(name), self.keeper.releases());
        while self.keeper.releases() == releases {
            let Some(held) = self.keeper.insert(&line, value, None).await? else { continue };
            if self.keeper.releases() == releases && held.awaits_turn(&line, permits).await? {
                return Ok(Lock { held });
            }
            // An outage was longer than the lease: whoever waits stands behind the others now.
        }
        Err(Error::Released)
    }
}

impl Held {
    /// Whether its turn came while its place was surely there.
    async fn awaits_turn(&self, line: &Line, permits: u32) -> Result<bool> {
        let look = async || match self.turn(line, permits).await? {
            (_, Turn::Holds) => Ok(Some(self.is_sure())),
            (_, Turn::Gone) => Ok(Some(false)),
            (after, Turn::Waits(keys)) => {
                self.clerk.changes_after(Cursor { keys, after }).await.map(|()| None)
            }
        };
        loop {
            let looked = tokio::select! {
                looked = look() => looked,
                () = self.expired() => return Ok(false),
            };
            match looked {
                Ok(Some(holds)) => return Ok(holds),
                Ok(None) => {}
                Err(Error::ClusterChanged) => return Ok(false),
                Err(error) if self.clerk.is_final(&error) => return Err(error),
                Err(error) => {
                    tracing::debug!(%error, "nobody could say whose turn it is");
                    tokio::time::sleep(PAUSE).await;
                }
            }
        }
    }

    /// How it stands, and since which index changes matter. Nobody can come ahead of it between two pages.
    async fn turn(&self, line: &Line, permits: u32) -> Result<(u64, Turn)> {
        let (mut next, mut since, mut nearest) = (Some(line.look(&self.place)), None, Vec::new());
        while let Some(scan) = next {
            let (index, places);
            (index, places, next) = self.clerk.places(line, scan, Some(&self.place)).await?;
            since = since.or(Some(index));
            nearest.extend(places);
            nearest.drain(..nearest.len().saturating_sub(permits as usize + 1));
        }
        Ok((since.unwrap_or(0), self.place.turn(&Page { pairs: nearest, more: false }, permits)))
    }
}

impl Lock {
    /// Higher than that of everybody who held this lock before: for whatever it protects outside of the map.
    #[doc(alias("fencing_token"))]
    pub fn token(&self) -> u64 {
        self.held.place.version
    }

    /// For transactions: the lock is held at that place in the log.
    pub fn held(&self) -> Condition {
        // The new cluster may have given the same key and version to somebody else. No key has this version.
        if self.held.is_left_behind() {
            return Condition::at(&self.held.place.key, u64::MAX);
        }
        self.held.place.held()
    }

    /// Returns when the lock can no longer be relied on: before anybody else can hold it, unless this process stood
    /// still; then as soon as it goes on. Where somebody removes its key, this learns of it as a watch would. A change of [cluster](Clerk::cluster_id) loses every lock.
    pub async fn lost(&self) {
        self.held.lost().await;
    }

    /// For how much longer the lock is surely held, unless somebody removes its key. Each renewal sets it back to nine tenths of
    /// the lease's TTL. Zero once it is [lost](Self::lost).
    pub fn valid_for(&self) -> Duration {
        self.held.left()
    }

    /// Gives the lock back, and returns once others can have it. Dropping it does the same in the background.
    ///
    /// # Errors
    /// As [`Clerk::commit`]: others have it when the lease's time is over.
    pub async fn release(self) -> Result<()> {
        self.held.release().await
    }
}

impl Clerk {
    /// What the holder of a lock has given as its value, and its token; `None`: nobody holds it.
    ///
    /// ```
    /// # #[tokio::main] async fn main() -> Result<(), Box<dyn std::error::Error>> { let dir = tempfile::tempdir()?;
    /// # let map = raftmap::local_cluster(1, dir.path()).await?.remove(0);
    /// let lease = map.lease(std::time::Duration::from_secs(10)).await?;
    /// let elected = lease.campaign("primary", "10.0.0.7:80").await?;
    /// let primary = map.holder("primary").await?.ok_or("nobody")?;
    /// assert_eq!((&primary.value[..], primary.version), (&b"10.0.0.7:80"[..], elected.token()));
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// As [`get`](Self::get).
    pub async fn holder(&self, name: impl AsRef<[u8]>) -> Result<Option<Versioned>> {
        let (line, clerk) = (Line::of(name.as_ref()), self.with_one_cluster());
        let mut next = Some(Scan { keys: line.keys(), after: None, limit: 1 });
        while let Some(scan) = next {
            let (_, places, rest) = clerk.places(&line, scan, None).await?;
            if let Some(Pair { value, version, .. }) = places.into_iter().next() {
                return Ok(Some(Versioned { value, version }));
            }
            next = rest.map(|scan| Scan { limit: PAGE_PAIRS, ..scan });
        }
        Ok(None)
    }

    /// One page of a line without the keys that are not the lock's own, its index, and the scan of the next page.
    async fn places(
        &self,
        line: &Line,
        scan: Scan,
        own: Option<&Place>,
    ) -> Result<(u64, Vec<Pair>, Option<Scan>)> {
        let newest = self.with_reads(Reads::Newest);
        let (index, page) = match newest.read(Query::Scan(scan.clone()), Reads::Newest).await? {
            Answer::Page { index, page } => (index.0, page),
            other => return Err(unexpected(&other)),
        };
        let (next, mut places) = (scan.next(&page), page.pairs);
        places.retain(|pair| line.may_be_place(pair));
        let own = places.pop_if(|pair| own.is_some_and(|own| own.key == pair.key));
        // A key that has gone since counts as it did in the page.
        let mut found = newest.ttls_of(&places).await?.into_iter();
        places.retain(|_| found.next().flatten().is_none_or(|found| found.left.is_some()));
        places.extend(own);
        Ok((index, places, next))
    }
}
