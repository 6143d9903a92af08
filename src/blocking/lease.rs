//! Leases, locks, elections and registrations. Dropping a lock or a registration waits for the removal of its key: a program may
//! exit right afterwards, which would cut a background task short.

use std::time::Duration;

use super::runtime::{Runtime, Wraps};
use crate::results;
use crate::settings::DEFAULT_DEADLINE;
use crate::{Condition, Result, Versioned};

wrapper! {
    /// As [`crate::Lease`].
    #[derive(Clone)]
    Lease(crate::Lease)
}

wrapper! {
    /// As [`results::Election`], and an iterator over the changes of the holder.
    Election(results::Election)
}

wrapper! {
    /// As [`crate::Lock`]. Dropping it releases the lock, and waits up to five seconds for that.
    Lock(crate::Lock)
}

/// As [`results::Registration`]. Dropping it removes the key, and waits up to five seconds for that.
#[derive(Debug)]
#[must_use = "dropping it removes the key"]
pub struct Registration {
    /// `None` once it has ended.
    inner: Option<results::Registration>,
    runtime: Runtime,
}

impl Lease {
    forward! { crate::Lease;
        open fn lock(name: impl AsRef<[u8]>) -> Result<Lock>;
        open fn permit(name: impl AsRef<[u8]>, permits: u32) -> Result<Lock>;
        open fn campaign(name: impl AsRef<[u8]>, value: impl AsRef<[u8]>) -> Result<Lock>;
        wait fn release_all() -> Result<()>;
    }

    /// As [`crate::Lease::try_lock`].
    ///
    /// # Errors
    /// As [`crate::Lease::try_lock`].
    pub fn try_lock(&self, name: impl AsRef<[u8]>) -> Result<Option<Lock>> {
        Ok(self.runtime.wait(self.inner.try_lock(name))?.map(|lock| self.runtime.wrap(lock)))
    }

    /// As [`lock`](Self::lock), but leaves the wait queue after `timeout`, and returns `None`.
    ///
    /// # Errors
    /// As [`crate::Lease::lock`].
    pub fn lock_timeout(&self, name: impl AsRef<[u8]>, timeout: Duration) -> Result<Option<Lock>> {
        let Some(lock) = self.runtime.wait_for(timeout, self.inner.lock(name)) else {
            let _expires_otherwise = self.runtime.wait_for(DEFAULT_DEADLINE, self.inner.settled());
            return Ok(None);
        };
        Ok(Some(self.runtime.wrap(lock?)))
    }

    /// As [`crate::Lease::claim`].
    ///
    /// # Errors
    /// As [`crate::Lease::claim`].
    pub fn claim(&self, key: impl AsRef<[u8]>, value: impl AsRef<[u8]>) -> Result<Option<Lock>> {
        Ok(self.runtime.wait(self.inner.claim(key, value))?.map(|lock| self.runtime.wrap(lock)))
    }
}

impl Lock {
    forward! { crate::Lock;
        direct fn token() -> u64;
        direct fn held() -> Condition;
        direct fn is_held() -> bool;
        direct fn valid_for() -> Duration;
        wait fn lost();
    }

    /// As [`crate::Lock::release`].
    ///
    /// # Errors
    /// As [`crate::Lock::release`].
    pub fn release(self) -> Result<()> {
        self.runtime.wait(self.inner.release_if_renewed())
    }
}

impl Drop for Lock {
    fn drop(&mut self) {
        let _expires_otherwise = self.runtime.wait_for(DEFAULT_DEADLINE, self.inner.release_if_renewed());
    }
}

impl Registration {
    /// As [`results::Registration::end`].
    ///
    /// # Errors
    /// As [`results::Registration::end`].
    pub fn end(mut self) -> Result<()> {
        self.inner.take().map_or(Ok(()), |inner| self.runtime.wait(inner.end()))
    }
}

impl Wraps<results::Registration> for Registration {
    fn new(inner: results::Registration, runtime: Runtime) -> Self {
        Self { inner: Some(inner), runtime }
    }
}

impl Drop for Registration {
    fn drop(&mut self) {
        let _expires_otherwise =
            self.inner.take().map(|inner| self.runtime.wait_for(DEFAULT_DEADLINE, inner.end()));
    }
}

impl Election {
    forward! { results::Election;
        direct fn holder() -> Option<&Versioned>;
    }

    /// Waits up to `timeout` for a change of the [holder](Self::holder), and returns whether there was one.
    ///
    /// # Errors
    /// As [`results::Election::changed`].
    pub fn changed_timeout(&mut self, timeout: Duration) -> Result<bool> {
        Ok(self.runtime.wait_for(timeout, self.inner.changed()).transpose()?.is_some())
    }
}

/// Yields the results of [`results::Election::changed`], and never ends.
impl Iterator for Election {
    type Item = Result<Option<Versioned>>;

    fn next(&mut self) -> Option<Self::Item> {
        Some(self.runtime.wait(self.inner.changed()))
    }
}
