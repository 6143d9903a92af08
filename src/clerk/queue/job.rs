//! What a worker does with the job that it has taken.

use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};
use std::time::Duration;

use bytes::Bytes;

use super::hold::Hold;
use super::{Format, Raw, Untyped};
use crate::clerk::Attempt;
use crate::clerk::error::Result;
use crate::kv::Transaction;

/// A job that this worker holds: see [`Queue::take`](super::Queue::take). Dropping it counts as a failed attempt, and the
/// job comes back.
///
/// A worker that is paused or cut off for longer than the [TTL](super::Queue::with_ttl) loses its job to another. So a job may
/// run more than once, but only one run can mark it as done. Do that in the transaction that stores the result:
///
/// ```
/// # #[tokio::main] async fn main() -> raftmap::Result<()> { let dir = tempfile::tempdir()?;
/// # let map = raftmap::Node::open(dir.path()).await?;
/// # let queue = map.queue("orders");
/// # queue.push("tea").await?;
/// let job = queue.take().await?;
/// job.done_with(raftmap::Transaction::new().add(job.value(), 1)).await?; // adds exactly once
/// # assert_eq!(map.get("tea").await?.map(|found| found.value), Some("1".into()));
/// # Ok(()) }
/// ```
#[must_use = "dropping a job counts as a failed attempt"]
pub struct Job<F: Format = Raw> {
    value: F::Value,
    pub(crate) taken: Taken,
}

/// A job without its decoded value.
#[derive(Debug)]
pub(crate) struct Taken {
    queue: Untyped,
    hold: Hold,
    /// Has a version once the latest [`Attempt`] that marks the job as done has committed.
    commit: Mutex<Arc<OnceLock<u64>>>,
}

impl Job {
    pub(super) fn new(queue: Untyped, hold: Hold) -> Self {
        hold.has_begun.store(true, Ordering::Relaxed);
        Self { value: hold.value.clone(), taken: Taken { queue, hold, commit: Mutex::default() } }
    }

    pub(crate) fn decoded<F: Format>(self) -> Result<Job<F>> {
        Ok(Job { value: F::decode(&self.value)?, taken: self.taken })
    }
}

impl<F: Format> Job<F> {
    /// Returns the value that was pushed.
    pub fn value(&self) -> &F::Value {
        &self.value
    }

    /// Returns how often the job was taken, this time included.
    pub fn attempts(&self) -> u32 {
        self.taken.hold.attempts
    }

    /// Returns whether this worker is still sure to hold the job. Sends no request. It helps to stop work early, and is no
    /// safety guarantee.
    pub fn is_held(&self) -> bool {
        !self.taken.is_committed() && self.taken.hold.guard.is_valid()
    }

    /// Removes the job from its queue.
    ///
    /// # Errors
    /// As [`Clerk::commit`](crate::Clerk::commit). [`Error::JobLost`](crate::Error::JobLost): the job is no longer this
    /// worker's.
    #[doc(alias("ack", "finish", "complete"))]
    pub fn done(self) -> impl Future<Output = Result<()>> + Send + use<F> {
        let taken = self.taken;
        async move { taken.done_with(Transaction::new()).await.map(drop) }
    }

    /// Commits `transaction` and removes the job, both or neither. Returns the version of the commit. The transaction's keys are
    /// under the prefix of the handle that has made the queue. Inside `transact`, call [`Attempt::done`] instead.
    ///
    /// # Errors
    /// As [`done`](Self::done). After [`Error::Unmet`](crate::Error::Unmet), this worker still holds the job.
    pub fn done_with(
        &self,
        transaction: Transaction,
    ) -> impl Future<Output = Result<u64>> + Send + use<'_, F> {
        self.taken.done_with(transaction)
    }

    /// Gives the job back, in its old place. After its [last attempt](super::Queue::with_attempts), sets it aside instead.
    ///
    /// # Errors
    /// As [`done`](Self::done). The job comes back after any error too.
    #[doc(alias("nack", "fail"))]
    pub fn retry(self) -> impl Future<Output = Result<()>> + Send + use<F> {
        self.retry_after(Duration::ZERO)
    }

    /// As [`retry`](Self::retry), but no worker gets the job before `delay` has passed.
    ///
    /// # Errors
    /// As [`retry`](Self::retry).
    pub fn retry_after(self, delay: Duration) -> impl Future<Output = Result<()>> + Send + use<F> {
        let taken = self.taken;
        async move { taken.retry_after(delay).await }
    }

    /// Returns whether a transaction has marked the job as done.
    #[doc(hidden)]
    pub fn is_committed(&self) -> bool {
        self.taken.is_committed()
    }
}

impl Taken {
    pub(crate) async fn done_with(&self, transaction: Transaction) -> Result<u64> {
        self.hold.end_within(&self.queue.clerk, self.hold.removal(), transaction).await
    }

    pub(crate) async fn retry_after(&self, delay: Duration) -> Result<()> {
        let steps = match self.hold.attempts {
            attempts if attempts >= self.queue.attempts_max => self.hold.setting_aside(attempts),
            _ if delay.is_zero() => Transaction::new(),
            _ => self.hold.postponement(delay),
        };
        self.hold.end(&self.queue.clerk, steps).await
    }

    fn is_committed(&self) -> bool {
        !self.hold.guard.clerk.is_forked() && self.lock_commit().get().is_some()
    }

    fn lock_commit(&self) -> MutexGuard<'_, Arc<OnceLock<u64>>> {
        self.commit.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Drop for Taken {
    fn drop(&mut self) {
        if self.is_committed() {
            self.hold.guard.forget();
        }
    }
}

impl Attempt {
    /// Removes `job` from its queue at the commit, so that this transaction takes effect exactly once for the job. If the job
    /// is no longer this worker's, nothing is written, and the call fails with [`Error::JobLost`](crate::Error::JobLost).
    pub fn done<F: Format>(&self, job: &impl AsRef<Job<F>>) {
        let taken = &job.as_ref().taken;
        let commit = self.add_queue_parts(taken.hold.ending_with(taken.hold.removal()));
        if !taken.is_committed() && !taken.hold.guard.clerk.is_forked() {
            *taken.lock_commit() = commit;
        }
    }
}

/// Lets transactions take both this job and its blocking form.
impl<F: Format> AsRef<Self> for Job<F> {
    fn as_ref(&self) -> &Self {
        self
    }
}

impl<F: Format> std::fmt::Debug for Job<F> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let Hold { value, attempts, .. } = &self.taken.hold;
        f.debug_struct("Job")
            .field("value", value as &Bytes)
            .field("attempts", attempts)
            .finish_non_exhaustive()
    }
}
