//! Locks, and the leases that renew them.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use pyo3::prelude::*;
use raftmap::{Clerk, Condition, Error, Lease};

use crate::arguments::Seconds;
use crate::call::{Call, Length};
use crate::failure::Failure;
use crate::handle::Shared;
use crate::locked;
use crate::runtime::{SLOW_CALL, Slot};

/// The number of leases from which unused ones are dropped, for a program that computes a new TTL for each lock.
const LEASES_KEPT: usize = 16;
/// How often a call that waits for a lock checks that the host still answers.
const PROBE_INTERVAL: Duration = Duration::from_secs(2);
/// How long a wait goes on beyond its limit, so that a request that ends at the same moment can give its better reason.
const LAST_ERROR_WAIT: Duration = Duration::from_millis(50);
/// The shortest wait for a release, whatever the timeouts are. A program that exits next should not leave its lock behind.
const RELEASE_WAIT_MIN: Duration = Duration::from_secs(1);

/// One lease for each TTL. A lock, and a call that waits for one, holds a reference to its lease.
#[derive(Default)]
pub(crate) struct Leases(Mutex<BTreeMap<Duration, Arc<Lease>>>);

impl Leases {
    /// Returns the lease with `ttl`. Creating it outlasts an outage of up to `timeout`, and no longer one.
    async fn for_ttl(&self, clerk: &Clerk, ttl: Duration, timeout: Duration) -> Result<Arc<Lease>, Error> {
        let known = locked(&self.0).get(&ttl).cloned();
        if let Some(lease) = known {
            return Ok(lease);
        }

        let deadline = clerk.limit_of_wait(timeout);
        let created =
            tokio::time::timeout(deadline.saturating_add(LAST_ERROR_WAIT), clerk.lease_within(ttl, timeout));
        let lease = Arc::new(created.await.unwrap_or(Err(Error::NoAnswer { deadline }))?);
        let mut leases = locked(&self.0);
        if leases.len() >= LEASES_KEPT {
            leases.retain(|_, lease| Arc::strong_count(lease) > 1);
        }
        Ok(leases.entry(ttl).or_insert(lease).clone())
    }

    /// Releases all locks, and ends the calls that wait for one.
    pub(crate) async fn release_all(&self) {
        let leases = std::mem::take(&mut *locked(&self.0));
        for lease in leases.values() {
            let _expire_otherwise = lease.release_all().await;
        }
    }
}

/// A lock that was acquired. Dropping it releases it in the background.
#[pyclass(frozen, module = "raftmap._native")]
pub(crate) struct Lock {
    /// The lock, until its release has begun. The call of that release shares the slot.
    held: Arc<Slot<(raftmap::Lock, Arc<Lease>)>>,
    /// How long a release waits: no longer than the acquisition could, or any call on the map.
    release_wait: Duration,
    #[pyo3(get)]
    token: u64,
    condition: Condition,
    shared: Arc<Shared>,
}

impl Lock {
    /// Waits up to `timeout` for the lock `name`.
    pub(crate) async fn acquire(
        shared: Arc<Shared>,
        name: Vec<u8>,
        ttl: Duration,
        timeout: Duration,
    ) -> Result<Option<Self>, Failure> {
        let acquire = async {
            let began = Instant::now();
            let lease = shared.leases.for_ttl(&shared.clerk, ttl, timeout).await?;

            // A timeout that has run out must not become zero, which has a longer limit.
            let left = timeout.saturating_sub(began.elapsed()).max(timeout.min(Duration::from_nanos(1)));
            let lock = lease.lock_timeout(name, left).await?;
            Ok((lock, lease))
        };
        let (lock, lease) = tokio::select! {
            biased;
            _closed = shared.open.acquire() => Err(Error::Stopped),
            acquired = acquire => acquired,
            never = warn_of_silent_host(&shared) => match never {},
        }?;

        let Some(lock) = lock else { return Ok(None) };
        let of_any_call = shared.clerk.limit_of_wait(Duration::ZERO);
        Ok(Some(Self {
            token: lock.token(),
            condition: lock.held(),
            held: Arc::new(Slot::new((lock, lease))),
            release_wait: shared.clerk.limit_of_wait(timeout).min(of_any_call).max(RELEASE_WAIT_MIN),
            shared,
        }))
    }

    /// Returns the condition of a transaction that this lock is still held.
    pub(crate) fn condition(&self) -> Condition {
        self.condition.clone()
    }
}

/// Logs a warning whenever the host leaves a read unanswered. The wait for a lock may be long anyway, so its length says nothing.
async fn warn_of_silent_host(shared: &Shared) -> Infallible {
    loop {
        let probe = async {
            tokio::time::sleep(PROBE_INTERVAL).await;
            shared.clerk.read_index().await
        };
        if tokio::time::timeout(SLOW_CALL, probe).await.is_err() {
            shared.runtime.warn_of_slow_call();
        }
    }
}

#[pymethods]
impl Lock {
    fn is_held(&self) -> bool {
        self.held.with(|held| held.as_ref().is_some_and(|(lock, _)| lock.is_held())) == Some(true)
    }

    /// Releases the lock in the background, unless its release has begun. This suits a weak reference as its callback.
    fn abandon(&self, _reference: &Bound<'_, PyAny>) {
        drop(self.held.take());
    }

    /// Releases the lock. The call returns whether the lock was still held, after `patience` at the latest, and the release
    /// then goes on in the background. The work under the lock is done by now, so a failure is only logged.
    fn release(&self, patience: Seconds) -> Call {
        let held = self.held.clone();
        let patience = patience.0.min(self.release_wait);
        Call::new(&self.shared.runtime, Length::Short, async move {
            let Some((lock, _lease)) = held.take() else { return Ok(false) };
            let was_held = lock.is_held();

            match tokio::time::timeout(patience, lock.release()).await {
                Ok(Ok(()) | Err(Error::Stopped)) | Err(_) => {}
                Ok(Err(error)) => {
                    tracing::warn!("a lock was not released, and is free once its TTL ends: {error}")
                }
            }
            Ok(was_held)
        })
    }
}
