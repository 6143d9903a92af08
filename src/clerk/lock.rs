//! Locks, permits and elections: waiting in a line, and holding.

use std::time::Duration;

use super::following::Cursor;
use super::lease::{Held, Lease};
use super::leasing::{Line, Turn};
use super::watch::WAIT_MS;
use super::{Clerk, Reads, unexpected};
use crate::error::{Error, Result};
use crate::kv::{Condition, Scan, Versioned};
use crate::wire::client::{Answer, Query};

/// Between a look that failed and the next one.
const PAUSE: Duration = Duration::from_millis(100);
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
    /// As [`Clerk::commit`], where the cluster cannot be asked for a place.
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
        Ok(self.keeper.insert(&line, b"", Some(nobody)).await?.map(|held| Lock { held }))
    }

    /// One of `permits` places, 1 to 1,000, that as many may hold at the same time. All have to name the same number.
    ///
    /// # Errors
    /// As [`lock`](Self::lock).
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
        let line = Line::of(name);
        loop {
            let Some(held) = self.keeper.insert(&line, value, None).await? else { continue };
            if self.waits_its_turn(&line, &held, permits).await {
                return Ok(Lock { held });
            }
            // An outage was longer than the lease: whoever waits stands behind the others now.
        }
    }

    /// Whether its turn came while its place was surely there.
    async fn waits_its_turn(&self, line: &Line, held: &Held, permits: u32) -> bool {
        loop {
            let looked = tokio::select! {
                looked = self.look(line, held, permits) => looked,
                () = held.lost() => return false,
            };
            match looked {
                Ok(Turn::Holds) => return held.is_sure(),
                Ok(Turn::Gone) => return false,
                Ok(Turn::Waits(_)) => {}
                Err(error) => {
                    tracing::debug!(%error, "nobody could say whose turn it is");
                    tokio::time::sleep(PAUSE).await;
                }
            }
        }
    }

    /// How it stands. Where it has to wait, this returns once that may have changed.
    async fn look(&self, line: &Line, held: &Held, permits: u32) -> Result<Turn> {
        let clerk = &held.clerk;
        let (after, turn) = match clerk.read(Query::Scan(line.look(&held.place)), Reads::Newest).await? {
            Answer::Page { index, page } => (index.0, held.place.turn(&page, permits)),
            other => return Err(unexpected(&other)),
        };
        if let Turn::Waits(keys) = &turn {
            let mut cursor = Cursor { keys: keys.clone(), after };
            while cursor.take(clerk.keep_asking(&cursor.question(WAIT_MS)).await?).is_empty() {}
        }
        Ok(turn)
    }
}

impl Lock {
    /// Higher than that of everybody who held this lock before: for whatever it protects outside of the map.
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
    /// still; then as soon as it goes on. A change of [cluster](Clerk::cluster_id) loses every lock.
    pub async fn lost(&self) {
        self.held.lost().await;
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
        let page = self.scan(Scan { keys: Line::of(name.as_ref()).keys(), after: None, limit: 1 }).await?;
        Ok(page.pairs.into_iter().next().map(|pair| Versioned { value: pair.value, version: pair.version }))
    }
}
