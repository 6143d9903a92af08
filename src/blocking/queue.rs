//! The blocking forms of work queues and their jobs.
//!
//! Unlike the async job, [`Job`] waits until it has gone back to its queue when it is dropped. A program may exit right after
//! the drop, which would cut a background task short.

use std::fmt::Display;
use std::time::{Duration, SystemTime};

use super::runtime::{BlockingRuntime, BlockingWrapper};
use super::{Attempt, Map};
use crate::clerk::connection::inline::allow_short_wait;
use crate::kv::{Ending, ttl_as_millis};
use crate::queue::{self, Counts, Format, JobValue, Raw};
use crate::results::Bytes;
use crate::settings::DEFAULT_DEADLINE;
use crate::{Result, Transaction};

/// A work queue: see [`Map::queue`]. Cheap to clone.
#[derive(Debug)]
pub struct Queue<F = Raw> {
    inner: queue::Queue<F>,
    runtime: BlockingRuntime,
}

/// A job that this worker holds: see [`queue::Job`]. Dropping it counts as a failed attempt, and waits up to five seconds
/// until the job is back in its queue.
#[derive(Debug)]
#[must_use = "dropping a job counts as a failed attempt"]
pub struct Job<F: Format = Raw> {
    inner: queue::Job<F>,
    runtime: BlockingRuntime,
}

/// A job that was set aside: see [`Queue::failed`]. It stays until it is pushed again or discarded.
#[derive(Debug)]
pub struct FailedJob<F = Raw> {
    inner: queue::FailedJob<F>,
    runtime: BlockingRuntime,
}

/// # Work queues
impl Map {
    /// Returns the [work queue](crate::queue) `name`, as [`Clerk::queue`](crate::Clerk::queue) does.
    ///
    /// ```
    /// # fn main() -> raftmap::Result<()> { let map = raftmap::blocking::Map::temporary()?;
    /// let queue = map.queue("mail");
    /// queue.push("ada@example.com")?;
    /// let job = queue.take()?; // waits for the next job
    /// assert_eq!(job.value(), "ada@example.com");
    /// job.done()?;
    /// # Ok(()) }
    /// ```
    pub fn queue(&self, name: impl AsRef<[u8]>) -> Queue {
        self.runtime.wrap_as_blocking(self.clerk().queue(name))
    }
}

#[cfg(feature = "json")]
impl Queue {
    /// Returns the same queue with values of the type `V`, which are stored as JSON.
    pub fn typed<V: serde::Serialize + serde::de::DeserializeOwned>(self) -> Queue<queue::Json<V>> {
        Queue { inner: self.inner.typed(), runtime: self.runtime }
    }
}

impl<F: Format> Queue<F> {
    forward! { queue::Queue;
        /// Returns a handle whose jobs come back `ttl` after this process has died or was cut off. The default is 10 s.
        #[must_use]
        wrap fn with_ttl(ttl: Duration) -> Self;
        /// Returns a handle whose workers set a job aside once it has had this many attempts. The default is 20.
        #[must_use]
        wrap fn with_attempts(attempts: u32) -> Self;
        /// Adds a job behind all others, and returns once it is on disk.
        wait fn push(value: impl JobValue<F>) -> Result<()>;
        /// Adds a job that no worker gets before `delay` has passed.
        wait fn push_after(value: impl JobValue<F>, delay: Duration) -> Result<()>;
        /// Returns the numbers of waiting, running and failed jobs.
        timed fn counts() -> Result<Counts>;
    }

    /// Takes the first job that is due, and holds it until it is finished or dropped. Waits without a time limit.
    ///
    /// # Errors
    /// As [`queue::Queue::take`].
    pub fn take(&self) -> Result<Job<F>> {
        self.job_of(self.runtime.wait_with_timers_may_run_replica(self.inner.take_untyped())?)
    }

    /// As [`take`](Self::take), but returns `None` after `timeout`. A job that is due is taken however short the timeout is.
    ///
    /// # Errors
    /// As [`queue::Queue::take_timeout`].
    pub fn take_timeout(&self, timeout: Duration) -> Result<Option<Job<F>>> {
        let taken = self.runtime.wait_with_timers(self.inner.take_untyped_within(timeout))?;
        taken.map(|taken| self.job_of(taken)).transpose()
    }

    /// Returns up to `limit` of the jobs that were set aside.
    ///
    /// # Errors
    /// As [`queue::Queue::failed`].
    pub fn failed(&self, limit: usize) -> Result<Vec<FailedJob<F>>> {
        let jobs = self.runtime.wait_may_run_replica(self.inner.failed(limit))?;
        Ok(jobs.into_iter().map(|inner| FailedJob { inner, runtime: self.runtime.clone() }).collect())
    }

    fn job_of(&self, taken: queue::Job) -> Result<Job<F>> {
        Ok(Job { inner: taken.decoded()?, runtime: self.runtime.clone() })
    }
}

impl<F: Format> Job<F> {
    forward! { queue::Job;
        /// Returns the value that was pushed.
        direct fn value() -> &F::Value;
        /// Returns the number of this attempt, from 1.
        direct fn attempts() -> u32;
        /// Returns whether this worker is still sure to hold the job. Sends no request, so the answer is no safety guarantee.
        direct fn is_held() -> bool;
        /// Commits `transaction` and removes the job, both or neither. Returns the version of the commit.
        wait fn done_with(transaction: Transaction) -> Result<u64>;
    }

    /// Removes the job from its queue.
    ///
    /// # Errors
    /// As [`queue::Job::done`].
    pub fn done(self) -> Result<()> {
        self.done_with(Transaction::new()).map(drop)
    }

    /// Removes the job, and takes the next one that is due with the same write. Returns `None` at once if there is none.
    ///
    /// # Errors
    /// As [`queue::Job::done_and_take`].
    pub fn done_and_take(self) -> Result<Option<Self>> {
        let next = self.runtime.wait_with_timers_may_run_replica(self.inner.taken.done_and_take())?;
        Ok(next.and_then(|next| Some(Self { inner: next.decoded().ok()?, runtime: self.runtime.clone() })))
    }

    /// Reports that the attempt has failed. The job comes back after a pause that grows, or is set aside after its last attempt.
    ///
    /// # Errors
    /// As [`queue::Job::retry`].
    pub fn retry(self) -> Result<()> {
        self.end(Ending::Retry(None), "")
    }

    /// As [`retry`](Self::retry), but the job keeps `reason` in case it is set aside.
    ///
    /// # Errors
    /// As [`queue::Job::retry`].
    pub fn retry_because(self, reason: impl Display) -> Result<()> {
        self.end(Ending::Retry(None), reason)
    }

    /// As [`retry`](Self::retry), but the pause is `delay`. With none, the job is back in its old place.
    ///
    /// # Errors
    /// As [`queue::Job::retry`].
    pub fn retry_after(self, delay: Duration) -> Result<()> {
        self.end(Ending::Retry(Some(ttl_as_millis(delay))), "")
    }

    /// Gives the job back without using an attempt, because this worker stops.
    ///
    /// # Errors
    /// As [`queue::Job::release`].
    pub fn release(self) -> Result<()> {
        self.end(Ending::Release, "")
    }

    /// Sets the job aside with `reason`, without further attempts.
    ///
    /// # Errors
    /// As [`queue::Job::fail`].
    pub fn fail(self, reason: impl Display) -> Result<()> {
        self.end(Ending::Fail, reason)
    }

    fn end(mut self, ending: Ending, reason: impl Display) -> Result<()> {
        self.inner.taken.part_with(ending, reason);
        self.runtime.wait_with_timers_may_run_replica(self.inner.taken.end())
    }
}

impl<F: Format> Drop for Job<F> {
    fn drop(&mut self) {
        if self.inner.is_held() {
            self.inner.taken.part_as_dropped();
            let retry = || self.runtime.wait_with_timeout(DEFAULT_DEADLINE, self.inner.taken.end());
            let _repeated_otherwise = allow_short_wait(|wait| wait(), retry);
        }
    }
}

impl<F: Format> FailedJob<F> {
    forward! { queue::FailedJob;
        /// Returns the value that was pushed, unless it does not fit the type of a typed queue.
        direct fn value() -> Result<F::Value>;
        /// Returns the value as it is stored.
        direct fn bytes() -> &Bytes;
        /// Returns the number of attempts that the job has used.
        direct fn attempts() -> u32;
        /// Returns what the job's last worker has said of its failure, or else how its last run has ended.
        direct fn reason() -> String;
        /// Returns when the job was set aside, by its worker's clock.
        direct fn failed_at() -> Option<SystemTime>;
        /// Moves the job to the end of its queue, as a new one. Returns `false` if it was pushed again or discarded before.
        wait fn push_again() -> Result<bool>;
        /// Removes the job for good. Returns `false` if it was pushed again or discarded before.
        wait fn discard() -> Result<bool>;
    }
}

/// # Work queues
impl Attempt {
    /// Pushes a job to `queue` at the commit.
    ///
    /// # Errors
    /// A typed value cannot be stored as JSON.
    pub fn push_job<F: Format>(&self, queue: &Queue<F>, value: impl JobValue<F>) -> Result<()> {
        self.inner.push_job(queue, value)
    }

    /// As [`push_job`](Self::push_job), but no worker gets the job before `delay` has passed since the commit.
    ///
    /// # Errors
    /// As [`push_job`](Self::push_job).
    pub fn push_job_after<F: Format>(
        &self,
        queue: &Queue<F>,
        value: impl JobValue<F>,
        delay: Duration,
    ) -> Result<()> {
        self.inner.push_job_after(queue, value, delay)
    }

    /// Removes `job` from its queue at the commit: see [`crate::Attempt::done`].
    pub fn done<F: Format>(&self, job: &Job<F>) {
        self.inner.done(job);
    }
}

impl<F> BlockingWrapper<queue::Queue<F>> for Queue<F> {
    fn new(inner: queue::Queue<F>, runtime: BlockingRuntime) -> Self {
        Self { inner, runtime }
    }
}

impl<F> Clone for Queue<F> {
    fn clone(&self) -> Self {
        self.runtime.wrap_as_blocking(self.inner.clone())
    }
}

/// Lets a [`Transaction`] take this queue.
impl<F> AsRef<queue::Queue<F>> for Queue<F> {
    fn as_ref(&self) -> &queue::Queue<F> {
        &self.inner
    }
}

impl<F: Format> AsRef<queue::Job<F>> for Job<F> {
    fn as_ref(&self) -> &queue::Job<F> {
        &self.inner
    }
}
