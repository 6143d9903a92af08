//! The lease that a program holds, and the steps that give it property.
//!
//! [`LeaseKeeper::acquire`] commits a step that names the lease, and returns a [`Held`] for what the lease has got. The owner drops
//! that to release it. Meanwhile one task [renews](super::renewal) the lease.
//!
//! `LeaseKeeper::clerk` follows the client into a restored cluster. All property is lost there, but the lease stays usable: it begins
//! a new [`Tenure`], whose handle is *bound* to that cluster.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, OnceLock, PoisonError};
use std::task::{Context, Waker};
use std::time::Duration;

use bytes::Bytes;
use raftmap_process::fork::ForkGuarded;
use raftmap_process::runtime::{Boxed, boxed};
use tokio::runtime::Handle;
use tokio::sync::{Notify, RwLock, oneshot, watch};

use super::held::Held;
use super::removals::watch_held_keys;
use super::renewal::renew_periodically;
use super::tenure::{Property, Tenure, lease_valid_until};
use crate::clerk::error::{Error, Result};
use crate::clerk::internal::check_not_internal;
use crate::clerk::watch::feed::AbortOnDrop;
use crate::clerk::{Clerk, Reads, clock, too_large_error};
use crate::kv::{
    AbortReason, Aborted, Action, Condition, Ending, LeaseTerms, LimitError, QueueKeys, Transacted,
    Transaction,
};

/// The shortest TTL that a lease or a registration may have.
const LEASE_TTL_MIN: Duration = Duration::from_secs(1);
/// The longest TTL that a lease or a registration may have: one day.
const LEASE_TTL_MAX: Duration = Duration::from_secs(86_400);
/// The most locks, claims and jobs of one lease.
const PROPERTY_PER_LEASE_MAX: usize = 10_000;

/// Holds locks and [claimed keys](Self::claim), and renews them until the lease and the locks are dropped. One lease
/// per process is enough.
///
/// One write renews all its locks, every quarter of the TTL. A thread of raftmap's own makes it, ahead of the client's other writes.
///
/// [`try_lock`](Self::try_lock), [`claim`](Self::claim) and [`Lock::release`](crate::Lock::release) may exceed their
/// deadline by up to the TTL. They use that time to learn the outcome of a write that they have already sent.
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
    pub(in crate::clerk) keeper: Arc<LeaseKeeper>,
}

/// Tracks and renews one lease. The clones of the [`Lease`] and the owners of its property share the keeper.
#[derive(Debug)]
pub(in crate::clerk) struct LeaseKeeper {
    /// The handle through which the lease makes its calls. Its reads are linearizable, and it takes whole keys.
    pub(in crate::clerk) clerk: Clerk,
    /// The prefix of the handle that has created the lease.
    pub(super) prefix: Bytes,
    pub(in crate::clerk) ttl: Duration,
    tenure: Mutex<Arc<Tenure>>,
    /// A barrier, which protects no data. Each step and each release holds a read lock while it runs in the background. Taking the
    /// write lock therefore waits until all of them have finished.
    pub(super) in_flight: Arc<RwLock<()>>,
    /// The number of calls of [`Lease::release_all`] so far. A call that waits for a lock gives up when this number
    /// changes.
    releases: AtomicU64,
    /// Whether [`Self::resign`] was called, after which the lease gets nothing.
    has_resigned: AtomicBool,
    /// Wakes [`watch_held_keys`].
    pub(super) has_new_lock: Arc<Notify>,
    /// Tells whenever the lease has got or given up some property.
    pub(in crate::clerk) changes: ForkGuarded<watch::Sender<()>>,
    /// The task that runs [`renew_periodically`] and [`watch_held_keys`], which is aborted when the keeper is dropped.
    /// The `OnceLock` is filled after the keeper is created, because the task refers to the keeper. `ForkGuarded` skips
    /// the abort in a forked child, where the task does not run.
    renewal: ForkGuarded<OnceLock<AbortOnDrop>>,
}

/// The key of what a step has given to its lease, with the queue and the id if it is a job.
pub(in crate::clerk) type Gain = Option<(Bytes, Option<(QueueKeys, u64)>)>;

/// The outcome of [`LeaseKeeper::acquire`].
pub(in crate::clerk) enum Acquisition {
    /// The transaction was applied, with this number.
    Done(i64, Option<Held>),
    /// A condition was not met.
    Unmet,
    /// No server has answered for a whole TTL. The lease goes on asking, and releases whatever it has got.
    InDoubt,
}

/// # Leases, for locks and elections
impl Clerk {
    /// Creates a lease for locks. Its locks expire at most `ttl` after this process dies, and usually take nearly that
    /// long. A shorter TTL frees a lock sooner, but survives only shorter outages.
    ///
    /// # Errors
    /// As [`commit`](Self::commit). [`Error::TooLarge`]: `ttl` is shorter than a second or longer than a day.
    pub async fn lease(&self, ttl: Duration) -> Result<Lease> {
        let keeper = self.start_lease(ttl)?;
        // Fail early if this client cannot write.
        self.commit_unconditional(Transaction::new()).await?;
        Ok(Lease { keeper })
    }

    /// Creates a lease, and starts the task that renews it.
    pub(in crate::clerk) fn start_lease(&self, ttl: Duration) -> Result<Arc<LeaseKeeper>> {
        check_lease_ttl(ttl)?;
        let runtime = self.renewal_runtime()?;
        let clerk = self.with_whole_keys().with_reads(Reads::Newest);
        let keeper = Arc::new(LeaseKeeper {
            tenure: Mutex::new(Arc::new(Tenure::new(&clerk, ttl))),
            clerk,
            prefix: self.prefix.clone(),
            ttl,
            in_flight: Arc::default(),
            releases: AtomicU64::new(0),
            has_resigned: AtomicBool::new(false),
            has_new_lock: Arc::default(),
            changes: ForkGuarded::new(watch::Sender::new(())),
            renewal: ForkGuarded::new(OnceLock::new()),
        });

        // The task holds only weak references, so that it does not keep the lease alive.
        let renewals = renew_periodically(Arc::downgrade(&keeper), ttl);
        let watches = watch_held_keys(Arc::downgrade(&keeper), keeper.has_new_lock.clone());
        let task = async move {
            // Each of the two ends only with the lease or its client.
            tokio::select! {
                () = renewals => {}
                () = watches => {}
            }
        };
        keeper.renewal.get_or_init(|| AbortOnDrop(runtime.spawn(boxed(task))));
        Ok(keeper)
    }
}

/// Fails if `ttl` is outside the range that a lease or a registration may have.
fn check_lease_ttl(ttl: Duration) -> Result<()> {
    if (LEASE_TTL_MIN..=LEASE_TTL_MAX).contains(&ttl) {
        return Ok(());
    }
    Err(Error::TooLarge(format!(
        "a lease TTL of {ttl:?} is not in {:?} to {:?}",
        LEASE_TTL_MIN, LEASE_TTL_MAX
    )))
}

/// Runs `task` on this thread until it first has to wait, and from then on as a task of `runtime`.
///
/// A blocking caller may [finish a request within one poll](crate::clerk::connection::inline). A free lock and a release
/// then involve no other thread.
pub(super) fn start_here(runtime: &Handle, mut task: Boxed<'static, ()>) {
    // A thread that is exiting cannot enter a runtime.
    if Handle::try_current().is_err_and(|error| error.is_thread_local_destroyed()) {
        runtime.spawn(task);
        return;
    }

    let _context = runtime.enter();
    let polled = task.as_mut().poll(&mut Context::from_waker(Waker::noop()));
    if polled.is_pending() {
        runtime.spawn(task);
    }
}

impl Lease {
    /// Releases all locks of this lease, leaves all wait queues, and waits until that is done. Dropping the locks does
    /// the same in the background, but a process exit cuts that short.
    ///
    /// [`Lock::lost`](crate::Lock::lost) returns before another client can acquire the lock, and calls that are waiting
    /// for a lock fail with [`Error::Released`].
    ///
    /// # Errors
    /// As [`Lock::release`](crate::Lock::release). The lease goes on releasing those locks in the background.
    pub async fn release_all(&self) -> Result<()> {
        self.keeper.clerk.check_usable()?;

        // Make the calls that wait for a lock give up, and let the steps in flight finish, so that no key is missed.
        self.keeper.releases.fetch_add(1, Ordering::Relaxed);
        self.wait_for_background_writes().await;

        // Tell all owners before any key is removed. If a release fails, dropping the other handles releases theirs.
        let guards = self.keeper.all_property();
        guards.iter().for_each(|held| held.property.mark_lost());

        // A lost claim is reported, but does not stop the other releases.
        let mut outcome = Ok(());
        for guard in &guards {
            match guard.release().await {
                lost @ Err(Error::ClaimLost { .. }) => outcome = lost,
                released => released?,
            }
        }
        outcome
    }

    /// Waits for the steps and releases that run in the background.
    pub(crate) async fn wait_for_background_writes(&self) {
        if self.keeper.clerk.check_usable().is_ok() {
            drop(self.keeper.in_flight.write().await);
        }
    }
}

impl LeaseKeeper {
    /// Returns the number of calls of [`Lease::release_all`] so far.
    pub(in crate::clerk) fn release_all_count(&self) -> u64 {
        self.releases.load(Ordering::Relaxed)
    }

    /// Returns the tenure in the client's present cluster.
    pub(super) fn tenure(&self) -> Arc<Tenure> {
        let mut tenure = self.tenure.lock().unwrap_or_else(PoisonError::into_inner);
        if tenure.is_in_old_cluster() && self.clerk.bound_cluster.is_none() {
            drop(tenure.abandon());
        }
        if tenure.lock().is_abandoned {
            *tenure = Arc::new(Tenure::new(&self.clerk, self.ttl));
        }
        tenure.clone()
    }

    /// Returns a second handle to each property.
    fn all_property(self: &Arc<Self>) -> Vec<Held> {
        let tenure = self.tenure();
        let kept = Vec::from_iter(tenure.lock().kept.values().cloned());
        kept.into_iter().map(|property| Held::new(self.clone(), tenure.clone(), property)).collect()
    }

    /// Sends the one write that gives back all jobs of this lease, even those of the takes in flight. The receiver ends with that write.
    pub(in crate::clerk) fn resign(&self) -> oneshot::Receiver<()> {
        self.has_resigned.store(true, Ordering::SeqCst);
        let (tenure, (ended, has_ended)) = (self.tenure(), oneshot::channel());
        let state = tenure.lock();
        let may_own_jobs =
            !state.kept.is_empty() || !state.unreleased.is_empty() || self.in_flight.try_write().is_err();
        drop(state);

        let resignation = tenure.abandon();
        if may_own_jobs {
            start_here(
                &self.clerk.shared.runtime,
                boxed(async move {
                    drop((tenure.clerk.clone().allowed_in_bodies().commit(resignation).await, ended))
                }),
            );
        }
        has_ended
    }

    /// Commits the transaction of `build`, whose last step may give this lease some property. `gain` tells what that is, from the
    /// version and the number of the commit.
    pub(in crate::clerk) async fn acquire(
        self: &Arc<Self>,
        build: impl Fn(LeaseTerms) -> Transaction + Send + Sync + 'static,
        gain: impl Fn(u64, i64) -> Gain + Send + 'static,
    ) -> Result<Acquisition> {
        self.clerk.check_usable()?;
        self.clerk.check_outside_body()?;
        let in_flight = self.in_flight.clone().read_owned().await;
        let (sender, receiver) = oneshot::channel();
        let keeper = self.clone();

        // A task of its own sees the commit through, whatever becomes of the caller.
        let task = async move {
            let mut caller = Some((sender, in_flight));
            let on_long_doubt = || {
                if let Some((sender, _)) = caller.take() {
                    let _has_left = sender.send(Ok(Acquisition::InDoubt));
                }
            };
            let outcome = keeper.commit_and_keep(build, gain, on_long_doubt).await;
            if let Some((sender, _in_flight)) = caller
                && let Err(Ok(Acquisition::Done(_, Some(unwanted)))) = sender.send(outcome)
            {
                let _repeated_otherwise = unwanted.release().await;
            }
        };
        start_here(&self.clerk.shared.runtime, boxed(tokio::task::unconstrained(task)));
        receiver.await.unwrap_or_else(|_| Err(self.clerk.shutdown_error()))
    }

    /// Does the work of [`Self::acquire`]. Calls `on_long_doubt` for each TTL in which the outcome stays unknown.
    async fn commit_and_keep(
        self: &Arc<Self>,
        build: impl Fn(LeaseTerms) -> Transaction,
        gain: impl Fn(u64, i64) -> Gain,
        mut on_long_doubt: impl FnMut(),
    ) -> Result<Acquisition> {
        loop {
            let tenure = self.tenure();
            if self.has_resigned.load(Ordering::SeqCst) {
                return Err(Error::Stopped);
            }
            if tenure.lock().kept.len() >= PROPERTY_PER_LEASE_MAX {
                return Err(Error::TooLarge(format!(
                    "a lease keeps {PROPERTY_PER_LEASE_MAX} locks or jobs at most: make another lease, or finish some jobs"
                )));
            }

            // The validity counts from before the first attempt, which may be the attempt that is applied.
            let until = lease_valid_until(clock::time_since_boot(), self.ttl);
            let mut outcome = tenure.clerk.resolving(self.ttl).commit(build(tenure.terms)).await;
            while matches!(outcome, Err(Error::Unknown(_))) && !self.clerk.is_cut_off_for_good() {
                on_long_doubt();
                if let Err(Error::Unknown(pending)) = outcome {
                    outcome = pending.transacted(self.ttl).await;
                }
            }

            match outcome {
                Ok(Transacted::Done { version, number }) => {
                    let Some((key, job)) = gain(version, number) else {
                        return Ok(Acquisition::Done(number, None));
                    };
                    let held =
                        Held::new(self.clone(), tenure, Arc::new(Property::new(key, job, version, until)));
                    if !held.tenure.keep(&held.property) {
                        let release = held.start_release(Ending::Undo, Bytes::new());
                        self.clerk.shared.runtime.spawn(boxed(async move { drop(release.await) }));
                    }
                    self.changes.send_replace(());
                    return Ok(Acquisition::Done(number, Some(held)));
                }
                Ok(Transacted::Unmet { .. }) => return Ok(Acquisition::Unmet),
                // All that the lease had is lost. Repeat the step under a new id.
                Err(Error::Undone(Aborted { why: AbortReason::LeaseEnding, .. })) => drop(tenure.abandon()),
                // The attempt had no effect. Repeat it in the new cluster.
                Err(error) if self.clerk.survives_cluster_change(&error) => {}
                Err(error) => {
                    if error.is_in_doubt() {
                        drop(tenure.abandon());
                    }
                    return Err(error);
                }
            }
        }
    }

    /// Returns the error of a call whose acquisition is in doubt, and so has no lasting effect.
    pub(in crate::clerk) fn no_answer(&self) -> Error {
        Error::NoAnswer { deadline: self.clerk.deadline.saturating_add(self.ttl) }
    }

    /// Stores `value` under the whole `key` as a claim of this lease. Returns `None` if `condition` is not met.
    pub(super) async fn claim(
        self: &Arc<Self>,
        key: &Bytes,
        value: Bytes,
        condition: Option<Condition>,
    ) -> Result<Option<Held>> {
        let (stored, claimed) = (key.clone(), key.clone());
        let claim = move |lease| {
            let claim = Transaction::new().perform(Action::Claim(lease), stored.clone(), value.clone());
            condition.iter().cloned().fold(claim, Transaction::when)
        };
        match self.acquire(claim, move |_, _| Some((claimed.clone(), None))).await? {
            Acquisition::Done(_, held) => Ok(held),
            Acquisition::Unmet => Ok(None),
            Acquisition::InDoubt => Err(self.no_answer()),
        }
    }

    /// Returns the whole key for the user's `key`, which is to be claimed.
    pub(super) fn key_to_claim(&self, key: &[u8]) -> Result<Bytes> {
        // The prefix would hide an empty key.
        if key.is_empty() {
            return Err(too_large_error(&LimitError::KeyEmpty));
        }
        let key = Bytes::from([&self.prefix, key].concat());
        check_not_internal(&key).map(|()| key)
    }
}
