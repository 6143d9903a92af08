//! Work queues, which are made of ordinary reads, transactions, watches and leased keys. The servers know nothing of it.
//!
//! | module | job |
//! |---|---|
//! | `keys` | where a queue's state is stored, and the transactions that change it |
//! | `lookup` | finding the jobs that are due and free, or waiting for one |
//! | `dispatcher` | claiming jobs for all of a client's waiting workers |
//! | `hold` | a claimed job |
//! | `job` | what a worker does with its job |
//! | `failed` | the jobs that were set aside |
//! | `format` | values as bytes, or as JSON |

mod dispatcher;
mod failed;
mod format;
mod hold;
mod job;
mod keys;
mod lookup;

use std::marker::PhantomData;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use raftmap_process::fork::ForkGuarded;

use self::dispatcher::Dispatcher;
pub(in crate::clerk) use self::dispatcher::Dispatchers;
pub use self::failed::FailedJob;
pub use self::format::{Format, JobValue, Raw};
pub use self::job::Job;
use self::keys::{Part, QueueKeys};
use super::error::{Error, Result};
use super::lease::keeper::check_lease_ttl;
use super::lease::timeout::WaitProgress;
use super::{Attempt, Clerk, Restarts};
use crate::kv::Transaction;

const DEFAULT_TTL: Duration = Duration::from_secs(10);
const DEFAULT_ATTEMPTS: u32 = 5;

/// A work queue: see [`Clerk::queue`]. Cheap to clone.
#[derive(Debug)]
pub struct Queue<F = Raw> {
    untyped: Untyped,
    format: PhantomData<fn() -> F>,
}

/// A queue without the type of its values.
#[derive(Clone, Debug)]
struct Untyped {
    /// The handle that has made the queue. Its prefix applies to the other steps of a transaction.
    clerk: Clerk,
    keys: QueueKeys,
    ttl: Duration,
    attempts_max: u32,
    /// Set by the first take.
    dispatcher: ForkGuarded<Arc<OnceLock<Arc<Dispatcher>>>>,
}

/// The numbers of a queue's jobs at one moment.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Counts {
    /// The jobs that no worker holds, whether or not they are due.
    pub waiting: u64,
    /// The jobs that a worker holds.
    pub running: u64,
    /// The jobs that were set aside after their last attempt.
    pub failed: u64,
}

/// # Work queues
impl Clerk {
    /// Returns the [work queue](crate::queue) `name`. Sends no request, and a queue without jobs takes no space.
    ///
    /// No range, count, clear or watch of the map's keys reaches a job. Backups and exports have the jobs. A restricted client
    /// needs the rights to read and write the keys that begin with `name` and a slash. To push, it only needs to write them.
    /// A job's value may be as large as any other value.
    ///
    /// Jobs count towards the map's quota. A full map refuses a push, but workers can still take and finish jobs. If
    /// the result that a worker stores does not fit, the job uses up one attempt.
    #[doc(alias("jobs", "tasks"))]
    pub fn queue(&self, name: impl AsRef<[u8]>) -> Queue {
        let untyped = Untyped {
            clerk: self.clone(),
            keys: QueueKeys::new(&self.prefix, name.as_ref()),
            ttl: DEFAULT_TTL,
            attempts_max: DEFAULT_ATTEMPTS,
            dispatcher: ForkGuarded::new(Arc::default()),
        };
        Queue { untyped, format: PhantomData }
    }
}

#[cfg(feature = "json")]
impl Queue {
    pub(crate) fn with_format<F>(self) -> Queue<F> {
        Queue { untyped: self.untyped, format: PhantomData }
    }
}

impl<F: Format> Queue<F> {
    /// Returns a handle whose jobs come back `ttl` after this process has died or was cut off. The default is 10 s, and a take
    /// refuses a TTL below a second or above a day. A job may run for any time, because its hold is renewed.
    #[must_use]
    pub fn with_ttl(&self, ttl: Duration) -> Self {
        let untyped = Untyped { ttl, dispatcher: ForkGuarded::new(Arc::default()), ..self.untyped.clone() };
        Self { untyped, format: PhantomData }
    }

    /// Returns a handle whose workers set a job aside once it has had this many attempts, and at least one. The default is 5.
    /// If the worker of the last attempt has died, the next take sets the job aside.
    #[must_use]
    pub fn with_attempts(&self, attempts: u32) -> Self {
        Self {
            untyped: Untyped { attempts_max: attempts.max(1), ..self.untyped.clone() },
            format: PhantomData,
        }
    }

    /// Adds a job behind all others, and returns once it is on disk.
    ///
    /// # Errors
    /// As [`Clerk::commit`].
    #[doc(alias("enqueue", "send"))]
    pub fn push<V: JobValue<F>>(&self, value: V) -> impl Future<Output = Result<()>> + Send + use<'_, F, V> {
        self.push_after(value, Duration::ZERO)
    }

    /// As [`push`](Self::push), but no worker gets the job before `delay` has passed.
    ///
    /// A worker stops searching after 32 delayed jobs that are not due, so a job can be late if the pushers' clocks differ.
    ///
    /// # Errors
    /// As [`push`](Self::push).
    pub fn push_after<V: JobValue<F>>(
        &self,
        value: V,
        delay: Duration,
    ) -> impl Future<Output = Result<()>> + Send + use<'_, F, V> {
        // The value is encoded before the future exists, so that the future is `Send` for any type.
        let push = value.encode().map(|value| self.untyped.keys.push(value, delay));
        let queue = &self.untyped;
        async move { queue.clerk.with_whole_keys().apply(push?).await.map(drop) }
    }

    /// Takes the first job that is due, and holds it until it is finished or dropped. Waits without a time limit, and
    /// without polling. This method is cancel-safe. One process can hold up to 10,000 jobs of a queue at once.
    ///
    /// # Errors
    /// As [`Clerk::commit`], but an outage is not an error once the client has reached its cluster. If a job does not fit the
    /// queue's type, that counts as a failed attempt of the job.
    #[doc(alias("dequeue", "receive", "pop"))]
    pub async fn take(&self) -> Result<Job<F>> {
        self.take_untyped().await?.decoded()
    }

    /// As [`take`](Self::take), but returns `None` after `timeout`. A job that is due is taken however short the timeout is.
    ///
    /// # Errors
    /// As [`take`](Self::take). [`Error::NoAnswer`]: the map has not answered as soon as it must for
    /// [`Lease::lock_timeout`](crate::Lease::lock_timeout).
    pub async fn take_timeout(&self, timeout: Duration) -> Result<Option<Job<F>>> {
        self.take_untyped_within(timeout).await?.map(Job::decoded).transpose()
    }

    /// Returns the numbers of waiting, running and failed jobs. This takes as long as a count of that many keys.
    ///
    /// # Errors
    /// As [`Clerk::count`].
    #[doc(alias("len"))]
    pub async fn counts(&self) -> Result<Counts> {
        let (clerk, keys) = (self.untyped.clerk.with_whole_keys(), &self.untyped.keys);
        let count = async || {
            let snapshot = clerk.snapshot().await?;
            let count = |part| snapshot.count(keys.all(part));
            let (jobs, running, failed) =
                tokio::try_join!(count(Part::Job), count(Part::Hold), count(Part::Failed))?;
            Ok(Counts { waiting: jobs.saturating_sub(running), running, failed })
        };

        let mut restarts = Restarts::new(&clerk);
        loop {
            match count().await {
                Err(expired @ Error::SnapshotExpired) => restarts.after_failure(expired).await?,
                counts => return counts,
            }
        }
    }

    /// As [`take`](Self::take), for a caller whose future must be `Send` whatever the type of the values is.
    pub(crate) async fn take_untyped(&self) -> Result<Job> {
        self.untyped.take(&Arc::default()).await
    }

    pub(crate) async fn take_untyped_within(&self, timeout: Duration) -> Result<Option<Job>> {
        let progress = Arc::default();
        self.untyped.clerk.timeout_after_first_check(timeout, &progress, self.untyped.take(&progress)).await
    }

    /// Returns the steps of a push, for a transaction of the caller.
    fn push_parts(&self, value: impl JobValue<F>, delay: Duration) -> Result<Transaction> {
        let Untyped { clerk, keys, .. } = &self.untyped;
        Ok(keys.push(value.encode()?, delay).owned_by(clerk.as_owner()))
    }
}

impl Untyped {
    /// Waits for a job that has an attempt left, and sets aside those before it that have none.
    async fn take(&self, progress: &Arc<WaitProgress>) -> Result<Job> {
        self.clerk.check_usable()?;
        check_lease_ttl(self.ttl)?;
        let dispatcher = self.dispatcher.get_or_init(|| Dispatcher::of(&self.clerk, &self.keys, self.ttl));

        loop {
            let hold = dispatcher.take(progress).await?;
            if hold.attempts <= self.attempts_max {
                return Ok(Job::new(self.clone(), hold));
            }

            // The job's last worker has died, or has dropped it.
            match hold.end(&self.clerk, hold.setting_aside(hold.attempts - 1)).await {
                Ok(()) | Err(Error::JobLost) => {}
                Err(error) if self.clerk.is_outage(&error) => {}
                Err(error) => return Err(error),
            }
        }
    }
}

impl<F> Clone for Queue<F> {
    fn clone(&self) -> Self {
        Self { untyped: self.untyped.clone(), format: PhantomData }
    }
}

/// Lets transactions take both this queue and its blocking form.
impl<F> AsRef<Self> for Queue<F> {
    fn as_ref(&self) -> &Self {
        self
    }
}

/// # Work queues
impl Transaction {
    /// Adds a step that pushes a job to `queue`.
    ///
    /// # Errors
    /// A typed value cannot be stored as JSON.
    pub fn push_job<F: Format>(self, queue: &impl AsRef<Queue<F>>, value: impl JobValue<F>) -> Result<Self> {
        self.push_job_after(queue, value, Duration::ZERO)
    }

    /// As [`push_job`](Self::push_job), but no worker gets the job before `delay` has passed since the commit.
    ///
    /// # Errors
    /// As [`push_job`](Self::push_job).
    pub fn push_job_after<F: Format>(
        self,
        queue: &impl AsRef<Queue<F>>,
        value: impl JobValue<F>,
        delay: Duration,
    ) -> Result<Self> {
        Ok(self.with_whole_parts(queue.as_ref().push_parts(value, delay)?))
    }
}

/// # Work queues
impl Attempt {
    /// Pushes a job to `queue` at the commit.
    ///
    /// # Errors
    /// A typed value cannot be stored as JSON.
    pub fn push_job<F: Format>(&self, queue: &impl AsRef<Queue<F>>, value: impl JobValue<F>) -> Result<()> {
        self.push_job_after(queue, value, Duration::ZERO)
    }

    /// As [`push_job`](Self::push_job), but no worker gets the job before `delay` has passed since the commit.
    ///
    /// # Errors
    /// As [`push_job`](Self::push_job).
    pub fn push_job_after<F: Format>(
        &self,
        queue: &impl AsRef<Queue<F>>,
        value: impl JobValue<F>,
        delay: Duration,
    ) -> Result<()> {
        self.add_queue_parts(queue.as_ref().push_parts(value, delay)?);
        Ok(())
    }
}
