//! Locks, and the leases that renew them.
//!
//! A lock's name in the map is the byte [`LOCK_KEY_BYTE`], then the handle's prefix, and then the name that Python gave.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use pyo3::prelude::*;
use raftmap::{Clerk, Condition, Error, Lease};

use crate::arguments::LOCK_KEY_BYTE;
use crate::call::{Call, Length};
use crate::failure::Failure;
use crate::handle::Shared;
use crate::locked;
use crate::runtime::ParentOnly;

/// The number of leases from which unused ones are dropped, for a program that computes a new TTL for each lock.
const LEASES_KEPT: usize = 16;

/// One lease for each TTL. A lock, and a call that waits for one, holds a reference to its lease.
#[derive(Default)]
pub(crate) struct Leases(Mutex<BTreeMap<Duration, Arc<Lease>>>);

impl Leases {
    async fn for_ttl(&self, clerk: &Clerk, ttl: Duration) -> Result<Arc<Lease>, Error> {
        let known = locked(&self.0).get(&ttl).cloned();
        if let Some(lease) = known {
            return Ok(lease);
        }

        let lease = Arc::new(clerk.lease(ttl).await?);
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
    held: ParentOnly<(raftmap::Lock, Arc<Lease>)>,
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
    ) -> Result<Self, Failure> {
        let acquire = async {
            let lease = shared.leases.for_ttl(&shared.clerk, ttl).await?;
            let lock = lease.lock_timeout([&[LOCK_KEY_BYTE], &name[..]].concat(), timeout).await?;
            Ok((lock, lease))
        };
        let (lock, lease) = tokio::select! {
            biased;
            _closed = shared.open.acquire() => Err(Error::Stopped),
            acquired = acquire => acquired,
        }?;

        let Some(lock) = lock else {
            let name = name.escape_ascii();
            return Err(Failure::timeout(format!("the lock \"{name}\" was not free within {timeout:?}")));
        };
        Ok(Self { token: lock.token(), condition: lock.held(), held: ParentOnly::new((lock, lease)), shared })
    }

    /// Returns the condition of a transaction that this lock is still held.
    pub(crate) fn condition(&self) -> Condition {
        self.condition.clone()
    }
}

#[pymethods]
impl Lock {
    fn is_held(&self) -> bool {
        self.held.with(|held| held.as_ref().is_some_and(|(lock, _)| lock.is_held())) == Some(true)
    }

    /// Releases the lock. The work under it is done by now, so a failure is only logged.
    fn release(&self) -> Call {
        let held = self.held.take();
        Call::new(&self.shared.runtime, Length::Short, async {
            if let Some((lock, _lease)) = held
                && let Err(error) = lock.release().await
                && !matches!(error, Error::Stopped)
            {
                tracing::warn!("a lock was not released, and is free once its TTL ends: {error}");
            }
            Ok(())
        })
    }
}
