//! Leases: keys that exist as long as this process does. One task renews the TTLs of all of a lease's keys in one transaction,
//! and the keys expire when the renewals stop.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError, Weak};
use std::time::Duration;

use tokio::runtime::Handle;
use tokio::sync::{RwLock, oneshot, watch};
use tokio::task::JoinHandle;

use super::queue::{Line, Place, sure_until};
use crate::clerk::clock;
use crate::clerk::error::{Error, Result};
use crate::clerk::fork::ProcessBound;
use crate::clerk::watch::cursor::Cursor;
use crate::clerk::watch::stream::{PAUSE, Task, WAIT_MS};
use crate::clerk::{Clerk, Reads};
use crate::kv::{Condition, Limits, Prefixed, Transacted, Transaction, TransactionError};

/// The shortest and longest TTL of a lease.
const TTL: (Duration, Duration) = (Duration::from_secs(1), Duration::from_secs(86_400));
/// The most keys per lease.
const KEYS_MAX: usize = 10_000;
/// The most keys that one transaction renews: each needs a condition and a step.
const AT_ONCE: usize = 128;
/// The longest interval between checks of the clock, which may have jumped during a system suspend.
const LOOK: Duration = Duration::from_secs(1);

/// Holds locks and [keys](Self::claim), and renews them until the lease and the locks are dropped. One lease per process is
/// enough.
///
/// ```
/// # #[tokio::main] async fn main() -> Result<(), Box<dyn std::error::Error>> { let dir = tempfile::tempdir()?;
/// # let map = raftmap::local_cluster(1, dir.path()).await?.remove(0);
/// # let map = map.with_deadline(std::time::Duration::from_secs(60));
/// let lease = map.lease(std::time::Duration::from_secs(60)).await?;
/// let lock = lease.lock("jobs/report").await?;
/// assert!(lease.try_lock("jobs/report").await?.is_none()); // already held
/// lock.release().await?;
/// # Ok(()) }
/// ```
#[derive(Clone, Debug)]
pub struct Lease {
    pub(in crate::clerk) keeper: Arc<Keeper>,
}

/// Tracks and renews the keys of one lease.
#[derive(Debug)]
pub(in crate::clerk) struct Keeper {
    pub(in crate::clerk) clerk: Clerk,
    pub(in crate::clerk) ttl: Duration,
    limits: Limits,
    runtime: Handle,
    kept: Mutex<BTreeMap<Kept, Arc<Sure>>>,
    /// Inserts and removals in flight hold the read lock, so taking the write lock waits for them.
    under_way: Arc<RwLock<()>>,
    /// How often [`Lease::release_all`] was called.
    releases: AtomicU64,
    renewal: ProcessBound<OnceLock<Task>>,
}

/// A lock key, with the client's count of cluster changes when it was inserted: two clusters may assign the same key and version.
type Kept = (u64, Place);

/// What is known about a key, for all who wait for its end.
#[derive(Debug)]
struct Sure(ProcessBound<watch::Sender<Validity>>);

#[derive(Clone, Copy, Debug)]
struct Validity {
    /// The key does not expire before this time, by [`clock::now`]. Zero once this lease has removed it.
    until: Duration,
    /// The key is gone, changed or released, which is final.
    has_ended: bool,
}

/// A key that the lease renews. Dropping this removes the key.
#[derive(Debug)]
pub(in crate::clerk) struct Held {
    pub(super) keeper: Arc<Keeper>,
    /// Bound to the cluster that has the key.
    pub(in crate::clerk) clerk: Clerk,
    pub(in crate::clerk) place: Place,
    sure: Arc<Sure>,
    /// Watches the key, from the first call of [`Held::lost`] on.
    watch: ProcessBound<OnceLock<Task>>,
}

impl Clerk {
    /// Creates a lease for locks. Its locks expire at most `ttl` after this process dies, and usually take nearly that long. A
    /// shorter TTL frees a lock sooner, but survives only shorter outages.
    ///
    /// # Errors
    /// As [`commit`](Self::commit). [`Error::TooLarge`]: `ttl` is shorter than a second or longer than a day.
    pub async fn lease(&self, ttl: Duration) -> Result<Lease> {
        check_ttl(ttl)?;
        // An empty transaction, to fail early if this client cannot use locks.
        let (_, limits) =
            tokio::try_join!(self.done(Transaction::new()), async { Ok(self.known_limits().await) })?;
        let (clerk, runtime) = (self.with_reads(Reads::Newest), Handle::current());
        let keeper = Arc::new(Keeper {
            clerk,
            ttl,
            limits: limits?,
            runtime,
            kept: Mutex::default(),
            under_way: Arc::default(),
            releases: AtomicU64::new(0),
            renewal: ProcessBound::new(OnceLock::new()),
        });
        keeper.renewal.get_or_init(|| Task(tokio::spawn(renew(Arc::downgrade(&keeper), ttl))));
        Ok(Lease { keeper })
    }

    /// As [`limits`](Self::limits), but a client asks each cluster only once.
    pub(super) async fn known_limits(&self) -> Result<Limits> {
        let changes = self.cluster_changes();
        if let Some((_, limits)) = self.shared.act(|state, _| state.limits).filter(|(of, _)| *of == changes) {
            return Ok(limits);
        }
        let limits = self.limits().await?;
        self.shared.act(|state, _| state.limits = Some((changes, limits)));
        Ok(limits)
    }

    /// Refuses a key that could be stored, but neither renewed nor released: those transactions name it twice.
    pub(super) fn check_renewable(&self, place: &Place, ttl: Duration, limits: &Limits) -> Result<()> {
        let mut renewal = self.of_lease(place.renew(Transaction::new(), ttl));
        renewal.put_behind(&self.prefix);
        let Err(TransactionError::Length { length, limit }) = renewal.check(limits) else { return Ok(()) };
        Err(Error::TooLarge(format!(
            "renewing this key takes a transaction of {length} bytes, and the limit is {limit}: use a shorter name"
        )))
    }
}

pub(in crate::clerk) fn check_ttl(ttl: Duration) -> Result<()> {
    match (TTL.0..=TTL.1).contains(&ttl) {
        true => Ok(()),
        false => Err(Error::TooLarge(format!("a lease TTL of {ttl:?} is not in {:?} to {:?}", TTL.0, TTL.1))),
    }
}

/// Renews often enough to tolerate one failed attempt.
async fn renew(keeper: Weak<Keeper>, ttl: Duration) {
    let mut pause = ttl / 4;
    loop {
        tokio::time::sleep(pause).await;
        let Some(keeper) = keeper.upgrade().filter(|keeper| keeper.clerk.check_usable().is_ok()) else {
            return;
        };
        pause = match keeper.renew().await {
            Ok(()) => ttl / 4,
            Err(error) if keeper.clerk.outlives(&error) || !keeper.clerk.is_final(&error) => {
                tracing::debug!(%error, "a lease was not renewed");
                ttl / 20
            }
            Err(error) => {
                tracing::warn!(%error, "a lease cannot be renewed: its locks are lost");
                keeper.in_present_cluster().1.iter().for_each(|(_, sure)| sure.end());
                keeper.kept().clear();
                ttl / 4
            }
        };
    }
}

impl Lease {
    /// Releases all locks of this lease, leaves all wait queues, and waits until that is done. Dropping the locks does the same
    /// in the background, but a process exit cuts that short. [`Lock::lost`](crate::Lock::lost) returns before another client can
    /// acquire the lock, and calls that are waiting for a lock fail with [`Error::Released`].
    ///
    /// # Errors
    /// As [`Lock::release`](crate::Lock::release). The locks that were not released expire after the TTL.
    pub async fn release_all(&self) -> Result<()> {
        self.keeper.clerk.check_usable()?;
        self.keeper.releases.fetch_add(1, Ordering::Relaxed);
        self.settled().await;
        let (clerk, kept) = self.keeper.in_present_cluster();
        kept.iter().for_each(|(_, sure)| sure.end());
        let held = |(place, sure)| Held::new(self.keeper.clone(), clerk.clone(), place, sure);
        let all: Vec<Held> = kept.into_iter().map(held).collect();
        let mut outcome = Ok(());
        for held in &all {
            match held.release().await {
                lost @ Err(Error::ClaimLost { .. }) => outcome = lost,
                released => released?,
            }
        }
        outcome
    }

    /// Waits for the inserts and removals that run in the background.
    pub(crate) async fn settled(&self) {
        if self.keeper.clerk.check_usable().is_ok() {
            drop(self.keeper.under_way.write().await);
        }
    }
}

impl Keeper {
    pub(in crate::clerk) fn releases(&self) -> u64 {
        self.releases.load(Ordering::Relaxed)
    }

    /// Inserts a key at the end of a lock's queue if `condition` is met, and starts renewing it.
    pub(in crate::clerk) async fn insert(
        self: &Arc<Self>,
        line: &Line,
        value: &[u8],
        condition: Option<Condition>,
    ) -> Result<Option<Held>> {
        let (insert, line) =
            (condition.into_iter().fold(line.join(value, self.ttl), Transaction::when), line.clone());
        self.store(insert, move |version| line.place(version)).await
    }

    /// Commits `insert`, and starts renewing the key that it stores. `place` names that key, given the commit's version. `None`:
    /// a condition was not met.
    pub(in crate::clerk) async fn store(
        self: &Arc<Self>,
        insert: Transaction,
        place: impl Fn(u64) -> Place + Send + 'static,
    ) -> Result<Option<Held>> {
        self.clerk.check_usable()?;
        self.clerk.check_renewable(&place(u64::MAX), self.ttl, &self.limits)?;
        if self.kept().len() >= KEYS_MAX {
            return Err(Error::TooLarge(format!("a lease keeps {KEYS_MAX} locks at most, make another one")));
        }
        let (keeper, under_way) = (self.clone(), self.under_way.clone().read_owned().await);
        // A separate task: otherwise the key of a cancelled caller would stay in the queue until it expires.
        let (taken, waiting) = oneshot::channel();
        self.runtime.spawn(async move {
            if let Err(Ok(Some(unwanted))) = taken.send(keeper.take_place(insert, place).await) {
                let _goes_by_itself = unwanted.remove().await;
            }
            drop(under_way);
        });
        waiting.await.unwrap_or_else(|_| Err(self.clerk.why_gone()))
    }

    async fn take_place(
        self: &Arc<Self>,
        insert: Transaction,
        place: impl FnOnce(u64) -> Place,
    ) -> Result<Option<Held>> {
        let sent = clock::now();
        let (clerk, transacted) = loop {
            let clerk = self.clerk.with_one_cluster();
            match clerk.commit(clerk.of_lease(insert.clone())).await {
                // If no server responds at all, the key expires.
                Err(Error::Unknown(pending)) => break (clerk, pending.transacted(self.ttl).await?),
                Err(error) if self.clerk.outlives(&error) => {}
                other => break (clerk, other?),
            }
        };
        let Transacted::Done { version, .. } = transacted else { return Ok(None) };
        let place = place(version);
        let validity = Validity { until: sure_until(sent, self.ttl), has_ended: false };
        let sure = Arc::new(Sure(ProcessBound::new(watch::Sender::new(validity))));
        self.kept().insert((clerk.cluster_changes(), place.clone()), sure.clone());
        Ok(Some(Held::new(self.clone(), clerk, place, sure)))
    }

    /// Drops the keys of earlier clusters. Returns a handle for the current cluster, and the keys in it.
    fn in_present_cluster(&self) -> (Clerk, Vec<(Place, Arc<Sure>)>) {
        let (changes, mut kept) = (self.clerk.cluster_changes(), self.kept());
        kept.retain(|(taken, _), _| *taken >= changes);
        let present = kept.iter().filter(|((taken, _), _)| *taken == changes);
        (
            self.clerk.bound_to(changes),
            present.map(|((_, place), sure)| (place.clone(), sure.clone())).collect(),
        )
    }

    /// Renews all keys that are not known to be gone.
    async fn renew(&self) -> Result<()> {
        let (clerk, mut left) = self.in_present_cluster();
        let mut at_once = AT_ONCE;
        while !left.is_empty() {
            at_once = at_once.min(left.len());
            let touch =
                left[..at_once].iter().fold(Transaction::new(), |all, (place, _)| place.renew(all, self.ttl));
            let sent = clock::now();
            match clerk.with_own_deadline(self.ttl / 4).renew(touch).await {
                Ok(Transacted::Done { .. }) => {
                    left.drain(..at_once).for_each(|(_, sure)| sure.renewed(sent, self.ttl));
                }
                Ok(Transacted::Unmet { condition, .. }) if condition < at_once => {
                    let (place, sure) = left.remove(condition);
                    sure.end();
                    self.kept().remove(&(clerk.cluster_changes(), place));
                }
                // The cluster may have a low limit on value size, which also limits transactions.
                Err(Error::TooLarge(_)) if at_once > 1 => at_once /= 2,
                Ok(unmet @ Transacted::Unmet { .. }) => {
                    return Err(Error::Protocol(format!("no such condition: {unmet:?}")));
                }
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }

    fn kept(&self) -> MutexGuard<'_, BTreeMap<Kept, Arc<Sure>>> {
        self.kept.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Sure {
    /// Extends the validity of a key that is not gone. A late response never shortens it.
    fn renewed(&self, sent: Duration, ttl: Duration) {
        // No wake-up is needed: waiters check again when the previous validity ends.
        self.0.send_if_modified(|validity| {
            if !validity.has_ended {
                validity.until = validity.until.max(sure_until(sent, ttl));
            }
            false
        });
    }

    fn end(&self) {
        self.0.send_modify(|validity| validity.has_ended = true);
    }

    fn removed(&self) {
        self.0.send_replace(Validity { until: Duration::ZERO, has_ended: true });
    }

    fn left(&self) -> Duration {
        let Validity { until, has_ended } = *self.0.borrow();
        if has_ended { Duration::ZERO } else { until.saturating_sub(clock::now()) }
    }

    /// Whether the key may have expired or was removed, so that a later holder may have stored it again.
    fn has_run_out(&self) -> bool {
        self.0.borrow().until <= clock::now()
    }

    /// Marks the key as lost as soon as another client removes or replaces it.
    async fn watch(self: Arc<Self>, clerk: Clerk, place: Place) {
        let is_gone = async || {
            let (after, found) = clerk.get_with_index(&place.key).await?;
            if found.is_none_or(|found| found.version != place.version) {
                return Ok(true);
            }
            clerk.changes_after(Cursor { keys: place.alone(), after }).await.map(|()| false)
        };
        loop {
            match is_gone().await {
                Ok(true) => return self.end(),
                Ok(false) => {}
                Err(error) if clerk.is_final(&error) => return,
                Err(_) => tokio::time::sleep(PAUSE).await,
            }
        }
    }
}

impl Clerk {
    /// Returns when one of these keys may have changed.
    pub(in crate::clerk) async fn changes_after(&self, mut cursor: Cursor) -> Result<()> {
        while cursor.take(self.keep_asking(&cursor.question(WAIT_MS)).await?).is_empty() {}
        Ok(())
    }
}

impl Held {
    fn new(keeper: Arc<Keeper>, clerk: Clerk, place: Place, sure: Arc<Sure>) -> Self {
        Self { keeper, clerk, place, sure, watch: ProcessBound::new(OnceLock::new()) }
    }

    pub(in crate::clerk) fn is_sure(&self) -> bool {
        !self.left().is_zero()
    }

    /// Whether the client has left the cluster that has the key.
    pub(in crate::clerk) fn is_left_behind(&self) -> bool {
        self.clerk.cluster_changes() != self.clerk.shared.cluster_changes()
    }

    /// How much longer the key is guaranteed to exist.
    pub(in crate::clerk) fn left(&self) -> Duration {
        if self.clerk.check_usable().is_err() || self.is_left_behind() {
            Duration::ZERO
        } else {
            self.sure.left()
        }
    }

    /// Stops renewing the key. Returns false if that had stopped already, as it has for all keys of a closed client.
    pub(super) fn forget(&self) -> bool {
        if self.clerk.check_usable().is_err() {
            return false;
        }
        let kept = (self.clerk.cluster_changes(), self.place.clone());
        self.keeper.kept().remove(&kept).is_some()
    }

    /// Returns when the key may be gone.
    pub(in crate::clerk) async fn lost(&self) {
        if !self.is_sure() {
            return;
        }
        let watch = || self.sure.clone().watch(self.clerk.clone(), self.place.clone());
        self.watch.get_or_init(|| Task(self.keeper.runtime.spawn(watch())));
        self.expired().await;
    }

    /// As `lost`, without starting a watch. Polls often, because timers do not advance during system suspend.
    pub(in crate::clerk) async fn expired(&self) {
        let mut sure = self.sure.0.subscribe();
        loop {
            let left = self.left();
            if left.is_zero() {
                return;
            }
            tokio::select! {
                _ended = sure.changed() => {}
                () = self.clerk.shared.closed() => {}
                () = tokio::time::sleep(left.min(self.keeper.ttl / 20).min(LOOK)) => {}
            }
        }
    }

    /// Removes the key, and returns once it is gone. The removal goes on if this future is dropped.
    pub(in crate::clerk) async fn release(&self) -> Result<()> {
        self.clerk.check_usable()?;
        let runtime = Handle::try_current().unwrap_or_else(|_| self.keeper.runtime.clone());
        self.remove_on(&runtime).await.unwrap_or_else(|_| Err(self.clerk.why_gone()))
    }

    fn remove_on(&self, runtime: &Handle) -> JoinHandle<Result<()>> {
        let (removal, under_way) = (self.remove(), self.keeper.under_way.clone().try_read_owned());
        runtime.spawn(async move {
            let removed = removal.await;
            drop(under_way);
            removed
        })
    }

    /// Stops renewing the key at once. The future removes it.
    fn remove(&self) -> impl Future<Output = Result<()>> + use<> {
        self.forget();
        self.sure.end();
        let (clerk, place, sure, ttl) =
            (self.clerk.clone(), self.place.clone(), self.sure.clone(), self.keeper.ttl);
        async move {
            let transacted = match clerk.commit(place.leave()).await {
                Err(Error::Unknown(pending)) => pending.transacted(ttl).await?,
                transacted => transacted?,
            };
            // A put takes a key over, and clears its TTL. Any other write leaves behind a key that nobody holds.
            if let Transacted::Unmet { current: current @ 1.., .. } = transacted
                && !sure.has_run_out()
                && clerk.get_with_ttl([&place.key]).await?.iter().flatten().any(|found| found.left.is_some())
            {
                return Err(Error::ClaimLost { current });
            }
            sure.removed();
            Ok(())
        }
    }
}

impl Drop for Held {
    /// Removes the key in the background. If that request is lost, the key expires.
    fn drop(&mut self) {
        if self.forget() {
            // Nobody waits, so the removal may take as long as it is of any use.
            self.clerk = self.clerk.with_own_deadline(self.keeper.ttl);
            drop(self.remove_on(&self.keeper.runtime));
        }
    }
}
