//! Leases, locks, elections and registrations. Dropping a lock or a registration waits for the removal of its key: a program may
//! exit right afterwards, which would cut a background task short.

use std::time::Duration;

use super::runtime::{BlockingRuntime, BlockingWrapper};
use crate::results;
use crate::settings::DEFAULT_DEADLINE;
use crate::{Condition, Result, Versioned};

wrapper! {
    /// Acquires locks and claims, and renews them in the background until they are dropped: see
    /// [`Map::lease`](super::Map::lease). Cheap to clone. One lease per process is enough.
    #[derive(Clone)]
    Lease(crate::Lease)
}

/// Follows who holds a lock or leads an election: see [`Map::observe`](super::Map::observe). As an iterator it waits without a
/// time limit for each change, and yields the new holder, or `None` if there is none. Ends after the first error.
#[derive(Debug)]
pub struct Election {
    inner: results::Election,
    runtime: BlockingRuntime,
    has_failed: bool,
}

wrapper! {
    /// A lock, permit, won election or claim, held until it is released or dropped. Dropping it waits up to five seconds for the
    /// release.
    ///
    /// A paused holder may resume after its lock has expired. Guard writes with [`held`](Self::held), and other resources with
    /// [`token`](Self::token): see [`crate::Lock`].
    Lock(crate::Lock)
}

/// Keeps the key of [`Map::register`](super::Map::register) alive. Dropping it removes the key, and waits up to five seconds for
/// that.
#[derive(Debug)]
#[must_use = "dropping it removes the key"]
pub struct Registration {
    /// `None` once it has ended.
    inner: Option<results::Registration>,
    runtime: BlockingRuntime,
}

impl Lease {
    /// Acquires the lock `name`. Waits without a time limit, first come, first served.
    ///
    /// # Errors
    /// As [`crate::Lease::lock`].
    pub fn lock(&self, name: impl AsRef<[u8]>) -> Result<Lock> {
        forward!(@open self.runtime, self.inner.lock(name.as_ref()))
    }

    /// Acquires the lock `name` if it is free. `None`: it is held, or has waiters.
    ///
    /// # Errors
    /// As [`crate::Lease::try_lock`].
    pub fn try_lock(&self, name: impl AsRef<[u8]>) -> Result<Option<Lock>> {
        Ok(self
            .runtime
            .wait_with_timers(self.inner.try_lock(name.as_ref()))?
            .map(|lock| self.runtime.wrap_as_blocking(lock)))
    }

    /// Acquires the lock `name`, or leaves its wait queue after `timeout` and returns `None`. A free lock is acquired however
    /// short the timeout is.
    ///
    /// # Errors
    /// As [`crate::Lease::lock_timeout`].
    pub fn lock_timeout(&self, name: impl AsRef<[u8]>, timeout: Duration) -> Result<Option<Lock>> {
        Ok(self
            .runtime
            .wait_with_timers(self.inner.lock_timeout(name.as_ref(), timeout))?
            .map(|lock| self.runtime.wrap_as_blocking(lock)))
    }

    /// Acquires one of the `permits` permits of the semaphore `name`, and waits without a time limit for one to be free. All its
    /// users must pass the same number, 1 to 1,000.
    ///
    /// # Errors
    /// As [`crate::Lease::permit`].
    pub fn permit(&self, name: impl AsRef<[u8]>, permits: u32) -> Result<Lock> {
        forward!(@open self.runtime, self.inner.permit(name.as_ref(), permits))
    }

    /// Stands in the election `name`, and waits without a time limit until it is won. Others read the winner's `value` with
    /// [`Map::holder`](super::Map::holder).
    ///
    /// # Errors
    /// As [`crate::Lease::campaign`].
    pub fn campaign(&self, name: impl AsRef<[u8]>, value: impl AsRef<[u8]>) -> Result<Lock> {
        forward!(@open self.runtime, self.inner.campaign(name.as_ref(), value.as_ref()))
    }

    /// Stores `value` under `key` if that is absent, and holds the key like a lock. `None`: the key exists. [`Lock::set_value`]
    /// changes the value; any other write of the key loses the claim.
    ///
    /// # Errors
    /// As [`crate::Lease::claim`].
    pub fn claim(&self, key: impl AsRef<[u8]>, value: impl AsRef<[u8]>) -> Result<Option<Lock>> {
        Ok(self
            .runtime
            .wait_with_timers(self.inner.claim(key.as_ref(), value.as_ref()))?
            .map(|lock| self.runtime.wrap_as_blocking(lock)))
    }

    forward! { crate::Lease;
        /// Releases all locks of this lease, and waits until that is done. Calls that wait for a lock fail with
        /// [`Error::Released`](crate::Error::Released).
        timed fn release_all() -> Result<()>;
    }
}

impl Lock {
    forward! { crate::Lock;
        /// The fencing token, for resources outside the map. It is higher than that of every earlier holder of this lock.
        direct fn token() -> u64;
        /// A condition for a transaction, which is met only if the lock is still held when the transaction is applied.
        direct fn held() -> Condition;
        /// Whether the lock can still be relied on. Sends no request, and is no safety guarantee.
        direct fn is_held() -> bool;
        /// How much longer the lock is held even if no renewal succeeds. Zero once it is lost, or the map is closed.
        direct fn valid_for() -> Duration;
        /// Waits until the lock can no longer be relied on: it was not renewed in time, its key was changed, or the map was
        /// closed.
        timed fn lost();
    }

    /// Stores another value under the key of a claim, and keeps the claim. The [token](Self::token) rises to the key's new
    /// version.
    ///
    /// # Errors
    /// As [`crate::Lock::set_value`].
    pub fn set_value(&mut self, value: impl AsRef<[u8]>) -> Result<()> {
        self.runtime.wait_with_timers(self.inner.set_value(value.as_ref()))
    }

    /// Releases the lock, and returns once other clients can acquire it.
    ///
    /// # Errors
    /// As [`crate::Lock::release`].
    pub fn release(self) -> Result<()> {
        self.runtime.wait_with_timers(self.inner.release_in_place())
    }
}

impl Drop for Lock {
    fn drop(&mut self) {
        let _expires_otherwise =
            self.runtime.wait_with_timeout(DEFAULT_DEADLINE, self.inner.release_if_held());
    }
}

impl Registration {
    /// Removes the key, and returns once it is gone. A key that another write has changed is left alone.
    ///
    /// # Errors
    /// As [`results::Registration::end`].
    pub fn end(mut self) -> Result<()> {
        self.inner.take().map_or(Ok(()), |inner| self.runtime.wait_with_timers(inner.end()))
    }
}

impl BlockingWrapper<results::Registration> for Registration {
    fn new(inner: results::Registration, runtime: BlockingRuntime) -> Self {
        Self { inner: Some(inner), runtime }
    }
}

impl Drop for Registration {
    fn drop(&mut self) {
        let _expires_otherwise =
            self.inner.take().map(|inner| self.runtime.wait_with_timeout(DEFAULT_DEADLINE, inner.end()));
    }
}

impl Election {
    forward! { results::Election;
        /// The holder's value and fencing token as last read, or `None` if there was none. Sends no request.
        direct fn holder() -> Option<&Versioned>;
    }

    /// Waits up to `timeout` for a change of the [holder](Self::holder), and returns whether there was one. A change that has
    /// already happened is found however short the timeout is.
    ///
    /// # Errors
    /// As [`results::Election::changed`].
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

    fn next(&mut self) -> Option<Self::Item> {
        if self.has_failed {
            return None;
        }
        Some(self.runtime.wait_with_timers(self.inner.changed()).inspect_err(|_| self.has_failed = true))
    }
}
