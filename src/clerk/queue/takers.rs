//! Gets jobs for the *takers*, the calls of one client that wait for a job of one queue.
//!
//! A take is a write, so a taker first needs a reason to expect a job. It reads the queue's record, and the client then has one *credit*
//! for each job that is due. A busy worker takes job after job on those credits, until a take finds nothing.
//!
//! If no job is due, one taker *scouts*: it parks a request, which the leader answers when there is a job for this client. The other takers
//! wait in line behind it. So idle workers write nothing, and a thousand cost as much as one.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError, Weak};
use std::time::Duration;

use bytes::Bytes;
use raftmap_process::runtime::{Boxed, boxed};

use super::hold::Hold;
use crate::clerk::error::Result;
use crate::clerk::lease::keeper::{Acquisition, LeaseKeeper};
use crate::clerk::lease::timeout::WaitProgress;
use crate::clerk::watch::poll::{LONG_POLL_WAIT_MS, WATCH_RETRY_PAUSE};
use crate::clerk::{Clerk, DEFAULT_DEADLINE, clock};
use crate::kv::{Action, Keys, MirrorLoadProgress, QueueKeys, QueueRecord, Took, Transaction, WatchRequest};

/// The longest pause before a lease that was held back for a suspect asks again.
const HELD_BACK_PAUSE: Duration = Duration::from_secs(1);

/// What the workers of one client share, by their TTL.
#[derive(Default)]
pub(in crate::clerk) struct Workers(Mutex<BTreeMap<Duration, Crew>>);

/// One lease, for all queues.
#[derive(Default)]
struct Crew {
    lease: Weak<LeaseKeeper>,
    queues: BTreeMap<QueueKeys, Weak<Takers>>,
}

/// The request of a scout. The next scout goes on with it, because each new one would leave another at the server.
type Scouting = Option<Boxed<'static, Result<()>>>;

pub(super) struct Takers {
    lease: Arc<LeaseKeeper>,
    keys: QueueKeys,
    credits: AtomicU64,
    scouting: tokio::sync::Mutex<Scouting>,
}

impl Workers {
    /// Returns the takers of the queue with `keys`, which the handles of this client share.
    pub(super) fn takers(&self, clerk: &Clerk, keys: &QueueKeys, ttl: Duration) -> Result<Arc<Takers>> {
        let mut crews = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        crews.retain(|_, crew| crew.lease.strong_count() > 0);
        let crew = crews.entry(ttl).or_default();
        if let Some(known) = crew.queues.get(keys).and_then(Weak::upgrade) {
            return Ok(known);
        }

        let clerk = Clerk { bound_cluster: None, ..clerk.with_retry_deadline(DEFAULT_DEADLINE) };
        let lease = crew.lease.upgrade().map_or_else(|| clerk.start_lease(ttl), Ok)?;
        crew.lease = Arc::downgrade(&lease);
        let new = Arc::new(Takers { lease, keys: keys.clone(), credits: 0.into(), scouting: None.into() });
        crew.queues.retain(|_, known| known.strong_count() > 0);
        crew.queues.insert(keys.clone(), Arc::downgrade(&new));
        Ok(new)
    }

    /// Sends the release of all jobs that this client holds. It need not be awaited.
    pub(in crate::clerk) fn release_jobs(&self) -> impl Future<Output = ()> + use<> {
        let crews = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let leases = Vec::from_iter(crews.values().filter_map(|crew| crew.lease.upgrade()));
        drop(crews);
        let releases = Vec::from_iter(leases.iter().map(|lease| lease.resign()));
        async {
            for release in releases {
                let _has_ended = release.await;
            }
        }
    }
}

impl Takers {
    /// Waits for a job, through any outage. Tells `progress` once it has found none.
    pub(super) async fn take(&self, attempts_max: u32, progress: &WaitProgress) -> Result<Hold> {
        let clerk = &self.lease.clerk;
        loop {
            match self.wait_and_take(attempts_max, progress).await {
                Ok(Some(hold)) => return Ok(hold),
                Ok(None) => {}
                // A client that has never met its cluster may have wrong addresses, which an endless wait would hide.
                Err(error)
                    if (clerk.is_outage(&error) && clerk.cluster_id().is_some())
                        || clerk.survives_cluster_change(&error) =>
                {
                    tracing::debug!(%error, "cannot take a job");
                    drop(error);
                    tokio::time::sleep(WATCH_RETRY_PAUSE).await;
                }
                Err(error) => return Err(error),
            }
        }
    }

    /// Waits until a job may be due, and makes one take.
    async fn wait_and_take(&self, attempts_max: u32, progress: &WaitProgress) -> Result<Option<Hold>> {
        let mut last_in_line = None;
        if !self.use_credit() && !self.look().await? {
            progress.on_must_wait();
            let mut scouting = self.scouting.lock().await;
            while !self.use_credit() {
                let woken = scouting.get_or_insert_with(|| self.await_job()).await;
                *scouting = None;
                woken?;
                if self.look().await? {
                    break;
                }
            }
            // Until this take is applied, the next scout would find the same job.
            last_in_line = (self.credits.load(Ordering::Relaxed) == 0).then_some(scouting);
        }

        let mut changes = self.lease.changes.subscribe();
        let taken = self.take_after(Transaction::new(), attempts_max).await?;
        let Acquisition::Done(number, held) = taken else { return Err(self.lease.no_answer()) };
        drop(last_in_line);

        if Took::from(number) == Took::HeldBack {
            progress.on_must_wait();
            let _first_in_line = self.scouting.lock().await;
            let _asks_again = tokio::time::timeout(HELD_BACK_PAUSE, changes.changed()).await;
        }
        let Some(held) = held else { return Ok(None) };
        Hold::read(held).await
    }

    /// Commits `steps` together with a take.
    pub(super) async fn take_after(&self, steps: Transaction, attempts_max: u32) -> Result<Acquisition> {
        let (head, keys) = (self.keys.head.clone(), self.keys.clone());
        let take = move |lease| {
            steps.clone().perform(
                Action::Take { lease, attempts_max, unix_ms: clock::unix_ms() },
                head.clone(),
                Bytes::new(),
            )
        };
        let gain = move |_, number| match Took::from(number) {
            Took::Job(id) => Some((keys.record(id), Some((keys.clone(), id)))),
            Took::SetAside => {
                let queue = keys.name().escape_ascii();
                tracing::warn!(%queue, "a job was set aside, because its workers have died or it has no attempt left");
                None
            }
            Took::Nothing | Took::HeldBack => None,
        };

        let taken = self.lease.acquire(take, gain).await;
        if !matches!(taken, Ok(Acquisition::Done(_, Some(_)))) {
            self.credits.store(0, Ordering::Relaxed);
        }
        taken
    }

    fn use_credit(&self) -> bool {
        self.credits
            .try_update(Ordering::Relaxed, Ordering::Relaxed, |credits| credits.checked_sub(1))
            .is_ok()
    }

    /// Gets a credit for each job that is due, and uses one. Returns whether there was one.
    async fn look(&self) -> Result<bool> {
        let due = self.lease.clerk.queue_record(&self.keys).await?.due;
        self.credits.store(due.saturating_sub(1), Ordering::Relaxed);
        Ok(due > 0)
    }

    /// Returns a request that ends when a job may be due.
    fn await_job(&self) -> Boxed<'static, Result<()>> {
        let wait = Duration::from_millis(LONG_POLL_WAIT_MS.into());
        let clerk = self.lease.clerk.with_retry_deadline(wait + DEFAULT_DEADLINE);
        let keys = Keys::Prefix(self.keys.head.clone());
        let through = MirrorLoadProgress::All;
        let request =
            WatchRequest { keys, after: clerk.seen(), through, wait_ms: LONG_POLL_WAIT_MS, awaits_job: true };
        boxed(async move { clerk.request_changes(request).await.map(drop) })
    }
}

impl Clerk {
    /// Reads the record of a queue, through a handle that takes whole keys.
    pub(super) async fn queue_record(&self, keys: &QueueKeys) -> Result<QueueRecord> {
        Ok(self
            .get(&keys.head)
            .await?
            .and_then(|found| QueueRecord::decode(&found.value))
            .unwrap_or_default())
    }
}

impl std::fmt::Debug for Takers {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Takers").field("credits", &self.credits).finish_non_exhaustive()
    }
}
