//! The blocking forms of leases, locks, elections and registrations.
//!
//! A lock belongs to a *lease*, which is renewed in the background. If the process dies, the lease
//! expires and the lock is free again. Permits of a semaphore, won elections and *claims* (keys that a lease holds with
//! a value of the caller's choice) are all represented by [`Lock`]. A *registration* is a single key that is renewed in
//! the same way.
//!
//! Unlike the async types, [`Lock`] and [`Registration`] wait for the removal of their key when they are dropped. A
//! program may exit right after the drop, which would cut a background task short.

use std::time::Duration;

use super::runtime::{BlockingRuntime, BlockingWrapper};
use crate::clerk::connection::inline::allow_short_wait;
use crate::results;
use crate::settings::DEFAULT_DEADLINE;
use crate::{Condition, Result, Versioned};

wrapper! {
    /// Acquires locks and claims, and renews them in the background until they are dropped: see
    /// [`Map::lease`](super::Map::lease). Cheap to clone. One lease per process is enough.
    #[derive(Clone)]
    Lease(crate::Lease)
}

/// Follows who holds a lock or leads an election: see [`Map::observe`](super::Map::observe). As an iterator it waits
/// without a time limit for each change, and yields the new holder, or `None` if there is none. Ends after the first
/// error.
#[derive(Debug)]
pub struct Election {
    inner: results::Election,
    runtime: BlockingRuntime,
    /// Whether the iterator has yielded an error, after which it ends.
    has_failed: bool,
}

wrapper! {
    /// A lock, permit, won election or claim, held until it is released or dropped. Dropping it waits up to five
    /// seconds for the release.
    ///
    /// A paused holder may resume after its lock has expired. Guard writes with [`held`](Self::held), and other
    /// resources with [`token`](Self::token): see [`crate::Lock`].
    Lock(crate::Lock)
}

/// Keeps the key of [`Map::register`](super::Map::register) alive. Dropping the registration removes the key, and waits
/// up to five seconds for the removal.
#[derive(Debug)]
#[must_use = "dropping it removes the key"]
pub struct Registration {
    /// The async registration, or `None` once [`Self::end`] or the drop has taken it.
    inner: Option<results::Registration>,
    runtime: BlockingRuntime,
}

impl Lease {
    /// Acquires the lock `name`, waiting without a time limit. Waiters get the lock in the order of their arrival.
    ///
    /// # Errors
    /// As [`crate::Lease::lock`].
    pub fn lock(&self, name: impl AsRef<[u8]>) -> Result<Lock> {
        forward!(@open self.runtime, self.inner.lock(name.as_ref()))
    }

    /// Acquires the lock `name` if it is free. Returns `None` if the lock is held or has waiters.
    ///
    /// # Errors
    /// As [`crate::Lease::try_lock`].
    pub fn try_lock(&self, name: impl AsRef<[u8]>) -> Result<Option<Lock>> {
        let acquired = self.runtime.wait_with_timers_may_run_replica(self.inner.try_lock(name.as_ref()))?;
        Ok(acquired.map(|lock| self.runtime.wrap_as_blocking(lock)))
    }

    /// Acquires the lock `name`, or leaves its wait queue after `timeout` and returns `None`. A free lock is acquired
    /// however short the timeout is, if the map answers: see [`crate::Lease::lock_timeout`] for the limit.
    ///
    /// # Errors
    /// As [`crate::Lease::lock_timeout`].
    pub fn lock_timeout(&self, name: impl AsRef<[u8]>, timeout: Duration) -> Result<Option<Lock>> {
        let acquire = || self.runtime.wait_with_timers(self.inner.lock_timeout(name.as_ref(), timeout));
        let acquired = allow_short_wait(|wait| wait(), acquire)?;
        Ok(acquired.map(|lock| self.runtime.wrap_as_blocking(lock)))
    }

    /// Acquires one of the `permits` permits of the semaphore `name`, and waits without a time limit for a permit to be
    /// free. All users of the semaphore must pass the same number of permits, from 1 to 1,000.
    ///
    /// # Errors
    /// As [`crate::Lease::permit`].
    pub fn permit(&self, name: impl AsRef<[u8]>, permits: u32) -> Result<Lock> {
        forward!(@open self.runtime, self.inner.permit(name.as_ref(), permits))
    }

    /// Becomes a candidate in the election `name`, and waits without a time limit until this candidate wins. Other
    /// clients read the winner's `value` with [`Map::holder`](super::Map::holder).
    ///
    /// # Errors
    /// As [`crate::Lease::campaign`].
    pub fn campaign(&self, name: impl AsRef<[u8]>, value: impl AsRef<[u8]>) -> Result<Lock> {
        forward!(@open self.runtime, self.inner.campaign(name.as_ref(), value.as_ref()))
    }

    /// Stores `value` under `key` if the key is absent, and holds the key like a lock. Returns `None` if the key
    /// exists.
    ///
    /// Use [`Lock::set_value`] to change the value. Any other write of the key ends the claim.
    ///
    /// # Errors
    /// As [`crate::Lease::claim`].
    pub fn claim(&self, key: impl AsRef<[u8]>, value: impl AsRef<[u8]>) -> Result<Option<Lock>> {
        let acquired =
            self.runtime.wait_with_timers_may_run_replica(self.inner.claim(key.as_ref(), value.as_ref()))?;
        Ok(acquired.map(|lock| self.runtime.wrap_as_blocking(lock)))
    }

    forward! { crate::Lease;
        /// Releases all locks of this lease, and waits until that is done. Calls that wait for a lock fail with
        /// [`Error::Released`](crate::Error::Released).
        timed fn release_all() -> Result<()>;
    }
}

impl Lock {
    forward! { crate::Lock;
        /// Returns the fencing token, which guards resources outside the map. The token is higher than the token of
        /// every earlier holder of this lock.
        direct fn token() -> u64;
        /// Returns a condition for a transaction, which is met only if the lock is still held when the transaction is
        /// applied. Any handle of the lock's map can commit it, under any prefix. In another map it is never met.
        direct fn held() -> Condition;
        /// Returns whether the lock can still be relied on. Sends no request, so the answer is no safety guarantee.
        direct fn is_held() -> bool;
        /// Returns how much longer the lock is held even if no renewal succeeds. Zero once it is lost, or the map is
        /// closed.
        direct fn valid_for() -> Duration;
        /// Waits until the lock can no longer be relied on: it was not renewed in time, its key was changed, or the map
        /// was closed.
        timed fn lost();
    }

    /// Changes the value that an elected leader publishes, or that of a claim, and keeps the lock. Conditions from
    /// [`held`](Self::held) must be taken again.
    ///
    /// # Errors
    /// As [`crate::Lock::set_value`].
    pub fn set_value(&mut self, value: impl AsRef<[u8]>) -> Result<()> {
        self.runtime.wait_with_timers_may_run_replica(self.inner.set_value(value.as_ref()))
    }

    /// Releases the lock, and returns once other clients can acquire it.
    ///
    /// # Errors
    /// As [`crate::Lock::release`].
    #[inline]
    pub fn release(self) -> Result<()> {
        self.runtime.wait_with_timers_may_run_replica(self.inner.release_in_place())
    }
}

impl Drop for Lock {
    #[inline]
    fn drop(&mut self) {
        // A drop cannot report an error. If the release fails, the lock expires after its TTL.
        let release = || self.runtime.wait_with_timeout(DEFAULT_DEADLINE, self.inner.release_if_held());
        let _expires_otherwise = allow_short_wait(|wait| wait(), release);
    }
}

impl Registration {
    /// Stores another value under the key, which stays registered.
    ///
    /// # Errors
    /// As [`results::Registration::set_value`].
    pub fn set_value(&self, value: impl AsRef<[u8]>) -> Result<()> {
        let Some(inner) = &self.inner else { return Ok(()) };
        self.runtime.wait_with_timers(inner.set_value(value.as_ref()))
    }

    /// Removes the key, and returns once it is gone. A key that another write has changed is left alone.
    ///
    /// # Errors
    /// As [`results::Registration::end`].
    #[inline]
    pub fn end(mut self) -> Result<()> {
        let Some(inner) = self.inner.take() else { return Ok(()) };
        self.runtime.wait_with_timers(inner.end())
    }
}

impl BlockingWrapper<results::Registration> for Registration {
    fn new(inner: results::Registration, runtime: BlockingRuntime) -> Self {
        Self { inner: Some(inner), runtime }
    }
}

impl Drop for Registration {
    #[inline]
    fn drop(&mut self) {
        let Some(inner) = self.inner.take() else { return };

        // A drop cannot report an error. If the removal fails, the key expires after its TTL.
        let _expires_otherwise = self.runtime.wait_with_timeout(DEFAULT_DEADLINE, inner.end());
    }
}

impl Election {
    forward! { results::Election;
        /// Returns the holder's value and fencing token as last read, or `None` if there was no holder. Sends no
        /// request.
        direct fn holder() -> Option<&Versioned>;
    }

    /// Waits up to `timeout` for a change of the [holder](Self::holder), and returns whether there was one. A change
    /// that has already happened is found however short the timeout is, if the map answers as soon as it must for
    /// [`Lease::lock_timeout`].
    ///
    /// # Errors
    /// As [`results::Election::changed`].
    #[inline]
    pub fn changed_timeout(&mut self, timeout: Duration) -> Result<bool> {
        self.runtime.wait_with_timers(self.inner.changed_timeout(timeout))
    }
}

impl BlockingWrapper<results::Election> for Election {
    fn new(inner: results::Election, runtime: BlockingRuntime) -> Self {
        Self { inner, runtime, has_failed: false }
    }
}

impl Iterator for Election {
    type Item = Result<Option<Versioned>>;

    #[inline]
    fn next(&mut self) -> Option<Self::Item> {
        if self.has_failed {
            return None;
        }

        let holder = self.runtime.wait_with_timers(self.inner.changed());
        self.has_failed = holder.is_err();
        Some(holder)
    }
}
