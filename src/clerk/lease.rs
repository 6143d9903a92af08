//! Keys that are there as long as this process is: one task renews all of a lease's keys in one transaction, and the
//! cluster removes them when it does not.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::time::Duration;

use tokio::runtime::Handle;
use tokio::sync::{RwLock, oneshot};

use super::leasing::{Line, Place, sure_until};
use super::{Clerk, Reads, awake};
use crate::error::{Error, Result};
use crate::kv::{Condition, Transacted, Transaction};

/// Times that a lease may have.
const TTL: (Duration, Duration) = (Duration::from_secs(1), Duration::from_secs(86_400));
/// Keys of one lease, at most.
const KEYS_MAX: usize = 10_000;
/// Keys that one transaction renews, at most: each takes a condition and a step of it.
const AT_ONCE: usize = 128;
/// Between two looks whether time has passed while the machine slept, at most.
const LOOK: Duration = Duration::from_secs(1);

/// What keeps locks: it renews them until it and they are dropped. One is enough for a process.
///
/// ```
/// # #[tokio::main] async fn main() -> Result<(), Box<dyn std::error::Error>> { let dir = tempfile::tempdir()?;
/// # let map = raftmap::local_cluster(1, dir.path()).await?.remove(0);
/// let lease = map.lease(std::time::Duration::from_secs(10)).await?;
/// let lock = lease.lock("jobs/report").await?;
/// assert!(lease.try_lock("jobs/report").await?.is_none()); // somebody holds it
/// lock.release().await?;
/// # Ok(()) }
/// ```
#[derive(Clone, Debug)]
pub struct Lease {
    pub(super) keeper: Arc<Keeper>,
}

/// See the module's description.
#[derive(Debug)]
pub(super) struct Keeper {
    pub(super) clerk: Clerk,
    pub(super) ttl: Duration,
    runtime: Handle,
    kept: Mutex<BTreeMap<Kept, Arc<Sure>>>,
    /// Shared by inserts on their way: whoever has it alone has seen them end.
    inserting: Arc<RwLock<()>>,
}

/// A place, after the client's count of cluster changes when it was taken: two clusters may give out the same place.
type Kept = (u64, Place);

/// Until when a key is surely there, in milliseconds of [`awake::now`]; 0: it is gone.
#[derive(Debug)]
struct Sure(AtomicU64);

/// A key that is kept. Dropping it removes the key.
#[derive(Debug)]
pub(super) struct Held {
    keeper: Arc<Keeper>,
    /// Bound to the cluster that has the key.
    pub(super) clerk: Clerk,
    pub(super) place: Place,
    sure: Arc<Sure>,
}

impl Clerk {
    /// A lease for locks. What it keeps is gone at most `ttl` after this process has died, and mostly so long: shorter
    /// times free a lock sooner, and bear shorter outages.
    ///
    /// # Errors
    /// As [`commit`](Self::commit). [`Error::TooLarge`]: `ttl` is shorter than a second or longer than a day.
    pub async fn lease(&self, ttl: Duration) -> Result<Lease> {
        check_ttl(ttl)?;
        // Whoever cannot have locks learns it here.
        self.done(Transaction::new()).await?;
        let (clerk, runtime) = (self.with_reads(Reads::Newest), Handle::current());
        let keeper =
            Arc::new(Keeper { clerk, ttl, runtime, kept: Mutex::default(), inserting: Arc::default() });
        tokio::spawn(renew(Arc::downgrade(&keeper), ttl));
        Ok(Lease { keeper })
    }
}

pub(super) fn check_ttl(ttl: Duration) -> Result<()> {
    match (TTL.0..=TTL.1).contains(&ttl) {
        true => Ok(()),
        false => Err(Error::TooLarge(format!("a lease of {ttl:?} is outside of {:?} to {:?}", TTL.0, TTL.1))),
    }
}

/// Renews often enough that one attempt may fail.
async fn renew(keeper: Weak<Keeper>, ttl: Duration) {
    let mut pause = ttl / 4;
    loop {
        tokio::time::sleep(pause).await;
        let Some(keeper) = keeper.upgrade() else { return };
        pause = if keeper.renew().await { ttl / 4 } else { ttl / 20 };
    }
}

impl Lease {
    /// Gives back every lock and every place in a line that this lease has, and waits for that. Dropping them does
    /// the same in the background, which a process that ends cuts short.
    ///
    /// # Errors
    /// As [`Lock::release`](crate::Lock::release); what is left goes after its time.
    pub async fn release_all(&self) -> Result<()> {
        drop(self.keeper.inserting.write().await);
        let (clerk, kept) = self.keeper.in_present_cluster();
        let held = |(place, sure)| Held { keeper: self.keeper.clone(), clerk: clerk.clone(), place, sure };
        let all: Vec<Held> = kept.into_iter().map(held).collect();
        for held in &all {
            held.release().await?;
        }
        Ok(())
    }
}

impl Keeper {
    /// Takes the last place in a line, if the condition is met, and keeps it.
    pub(super) async fn insert(
        self: &Arc<Self>,
        line: &Line,
        value: &[u8],
        condition: Option<Condition>,
    ) -> Result<Option<Held>> {
        if self.kept().len() >= KEYS_MAX {
            return Err(Error::TooLarge(format!("a lease keeps {KEYS_MAX} locks at most, make another one")));
        }
        let insert = condition.into_iter().fold(line.join(value, self.ttl), Transaction::when);
        let (keeper, line, inserting) =
            (self.clone(), line.clone(), self.inserting.clone().read_owned().await);
        // A task of its own: where the caller gives up, its key would stand in the line until its time is over.
        let (taken, waiting) = oneshot::channel();
        self.runtime.spawn(async move {
            if let Err(Ok(Some(unwanted))) = taken.send(keeper.take_place(&line, insert).await) {
                let _goes_by_itself = unwanted.release().await;
            }
            drop(inserting);
        });
        waiting.await.unwrap_or(Err(Error::RuntimeEnded))
    }

    async fn take_place(self: &Arc<Self>, line: &Line, insert: Transaction) -> Result<Option<Held>> {
        let sent = awake::now();
        let (clerk, transacted) = loop {
            let clerk = self.clerk.with_one_cluster();
            match clerk.commit(insert.clone()).await {
                // Where nobody answers at all, the key goes by itself.
                Err(Error::Unknown(pending)) => break (clerk, pending.transacted(self.ttl).await?),
                Err(error) if self.clerk.outlives(&error) => {}
                other => break (clerk, other?),
            }
        };
        let Transacted::Done { version, .. } = transacted else { return Ok(None) };
        let place = line.place(version);
        let sure = Arc::new(Sure(AtomicU64::new(0)));
        sure.renewed(sent, self.ttl);
        self.kept().insert((clerk.cluster_changes(), place.clone()), sure.clone());
        Ok(Some(Held { keeper: self.clone(), clerk, place, sure }))
    }

    /// Forgets the keys of earlier clusters. Returns the others, and a handle for their cluster.
    fn in_present_cluster(&self) -> (Clerk, Vec<(Place, Arc<Sure>)>) {
        let (changes, mut kept) = (self.clerk.cluster_changes(), self.kept());
        kept.retain(|(taken, _), _| *taken >= changes);
        let present = kept.iter().filter(|((taken, _), _)| *taken == changes);
        (
            self.clerk.bound_to(changes),
            present.map(|((_, place), sure)| (place.clone(), sure.clone())).collect(),
        )
    }

    /// Whether all keys are renewed, or known to be gone.
    async fn renew(&self) -> bool {
        let (clerk, mut left) = self.in_present_cluster();
        let mut at_once = AT_ONCE;
        while !left.is_empty() {
            at_once = at_once.min(left.len());
            let touch =
                left[..at_once].iter().fold(Transaction::new(), |all, (place, _)| place.renew(all, self.ttl));
            let sent = awake::now();
            match clerk.with_deadline(self.ttl / 4).commit(touch).await {
                Ok(Transacted::Done { .. }) => {
                    left.drain(..at_once).for_each(|(_, sure)| sure.renewed(sent, self.ttl));
                }
                Ok(Transacted::Unmet { condition, .. }) if condition < at_once => {
                    let (place, sure) = left.remove(condition);
                    sure.0.store(0, Ordering::Relaxed);
                    self.kept().remove(&(clerk.cluster_changes(), place));
                }
                // The cluster may allow short values alone, and so short transactions.
                Err(Error::TooLarge(_)) if at_once > 1 => at_once /= 2,
                refused => {
                    tracing::debug!(?refused, "a lease was not renewed");
                    return false;
                }
            }
        }
        true
    }

    fn kept(&self) -> MutexGuard<'_, BTreeMap<Kept, Arc<Sure>>> {
        self.kept.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Sure {
    /// Only one that is still there is renewed; and an answer that comes late takes nothing back.
    fn renewed(&self, sent: Duration, ttl: Duration) {
        let until = sure_until(sent, ttl);
        self.0.fetch_max(u64::try_from(until.as_millis()).unwrap_or(u64::MAX), Ordering::Relaxed);
    }

    fn left(&self) -> Duration {
        Duration::from_millis(self.0.load(Ordering::Relaxed)).saturating_sub(awake::now())
    }
}

impl Held {
    pub(super) fn is_sure(&self) -> bool {
        !self.left().is_zero()
    }

    /// Whether the client has left the cluster that has the key.
    pub(super) fn is_left_behind(&self) -> bool {
        self.clerk.cluster_changes() != self.clerk.shared.cluster_changes()
    }

    fn left(&self) -> Duration {
        if self.is_left_behind() { Duration::ZERO } else { self.sure.left() }
    }

    /// Ends its renewals. False: they had ended.
    fn forget(&self) -> bool {
        let kept = (self.clerk.cluster_changes(), self.place.clone());
        self.keeper.kept().remove(&kept).is_some()
    }

    /// Returns when the key may be gone. Timers stand still while the machine sleeps, so it looks often.
    pub(super) async fn lost(&self) {
        loop {
            let left = self.left();
            if left.is_zero() {
                return;
            }
            tokio::time::sleep(left.min(self.keeper.ttl / 20).min(LOOK)).await;
        }
    }

    /// Removes the key, and returns once it is gone.
    pub(super) async fn release(&self) -> Result<()> {
        self.forget();
        self.sure.0.store(0, Ordering::Relaxed);
        let remove = self.place.leave();
        match self.clerk.commit(remove).await {
            // Not met: it was gone.
            Ok(Transacted::Done { .. } | Transacted::Unmet { .. }) => Ok(()),
            Err(Error::Unknown(pending)) => pending.transacted(self.keeper.ttl).await.map(drop),
            Err(error) => Err(error),
        }
    }
}

impl Drop for Held {
    /// Where that does not arrive, the key goes by itself.
    fn drop(&mut self) {
        if !self.forget() {
            return;
        }
        self.sure.0.store(0, Ordering::Relaxed);
        let remove = self.place.leave();
        let clerk = self.clerk.with_deadline(self.keeper.ttl);
        self.keeper.runtime.spawn(async move {
            let _goes_by_itself = clerk.commit(remove).await;
        });
    }
}
