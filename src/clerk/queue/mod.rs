//! Work queues, as their pushers and workers use them. The map decides who gets a job, and what becomes of it: see `kv/jobs`.
//!
//! | module | job |
//! |---|---|
//! | `takers` | waiting for a job, and taking it |
//! | `hold` | a job that was taken |
//! | `job` | what a worker does with its job |
//! | `failed` | the jobs that were set aside |
//! | `format` | values as bytes, or as JSON |

mod failed;
mod format;
mod hold;
mod job;
mod takers;

use std::marker::PhantomData;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bytes::Bytes;
use raftmap_process::fork::ForkGuarded;

pub use self::failed::FailedJob;
pub use self::format::{Format, JobValue, Raw};
pub use self::job::Job;
use self::takers::Takers;
pub(in crate::clerk) use self::takers::Workers;
use super::error::Result;
use super::lease::timeout::WaitProgress;
use super::{Attempt, Clerk, clock};
use crate::kv::{Action, DEFAULT_PRIORITY, QueueKeys, Transaction, ttl_as_millis};

const DEFAULT_TTL: Duration = Duration::from_secs(10);
/// With the pauses between them, these attempts last about eight hours.
const DEFAULT_ATTEMPTS: u32 = 20;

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
    takers: ForkGuarded<Arc<OnceLock<Arc<Takers>>>>,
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
    /// Jobs count towards the map's quota. A full map refuses a push, but workers can still take, retry and finish jobs. From
    /// 80 % of the quota on, a queue that takes more than a sixteenth of it refuses a push too.
    #[doc(alias("jobs", "tasks"))]
    pub fn queue(&self, name: impl AsRef<[u8]>) -> Queue {
        let untyped = Untyped {
            clerk: self.clone(),
            keys: QueueKeys::of(&[&self.prefix, name.as_ref()].concat()),
            ttl: DEFAULT_TTL,
            attempts_max: DEFAULT_ATTEMPTS,
            takers: ForkGuarded::new(Arc::default()),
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
        let untyped = Untyped { ttl, takers: ForkGuarded::new(Arc::default()), ..self.untyped.clone() };
        Self { untyped, format: PhantomData }
    }

    /// Returns a handle whose workers set a job aside once it has had this many attempts, and at least one. The default is 20.
    ///
    /// The death of a worker uses an attempt. A job is also set aside after five deaths, or a quarter of `attempts` if that is more.
    /// The next take does that.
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
    /// # Errors
    /// As [`push`](Self::push).
    pub fn push_after<V: JobValue<F>>(
        &self,
        value: V,
        delay: Duration,
    ) -> impl Future<Output = Result<()>> + Send + use<'_, F, V> {
        // The value is encoded before the future exists, so that the future is `Send` for any type.
        let push = value.encode().map(|value| self.untyped.push(value, delay));
        let queue = &self.untyped;
        async move { queue.clerk.with_whole_keys().apply(push?).await.map(drop) }
    }

    /// Takes the first job that is due, and holds it until it is finished or dropped. Waits without a time limit, and
    /// without polling. This method is cancel-safe. One client can hold up to 10,000 jobs at once.
    ///
    /// # Errors
    /// As [`Clerk::commit`], but an outage is not an error once the client has reached its cluster.
    /// [`Error::BadJob`](crate::Error::BadJob): the job does not fit the queue's type.
    #[doc(alias("dequeue", "receive", "pop"))]
    pub async fn take(&self) -> Result<Job<F>> {
        self.take_untyped().await?.decoded()
    }

    /// As [`take`](Self::take), but returns `None` after `timeout`. A job that is due is taken however short the timeout is.
    ///
    /// # Errors
    /// As [`take`](Self::take). [`Error::NoAnswer`](crate::Error::NoAnswer): the map has not answered as soon as it must for
    /// [`Lease::lock_timeout`](crate::Lease::lock_timeout).
    pub async fn take_timeout(&self, timeout: Duration) -> Result<Option<Job<F>>> {
        self.take_untyped_within(timeout).await?.map(Job::decoded).transpose()
    }

    /// Returns the numbers of waiting, running and failed jobs. This is one read, however long the queue is.
    ///
    /// # Errors
    /// As [`Clerk::get`].
    #[doc(alias("len"))]
    pub async fn counts(&self) -> Result<Counts> {
        let record = self.untyped.clerk.with_whole_keys().queue_record(&self.untyped.keys).await?;
        Ok(Counts {
            waiting: record.due.saturating_add(record.delayed),
            running: record.running.into(),
            failed: record.failed,
        })
    }

    /// As [`take`](Self::take), for a caller whose future must be `Send` whatever the type of the values is.
    pub(crate) async fn take_untyped(&self) -> Result<Job> {
        self.untyped.take(&WaitProgress::default()).await
    }

    pub(crate) async fn take_untyped_within(&self, timeout: Duration) -> Result<Option<Job>> {
        let progress = WaitProgress::default();
        self.untyped.clerk.timeout_after_first_check(timeout, &progress, self.untyped.take(&progress)).await
    }

    /// Returns the steps of a push, for a transaction of the caller.
    fn push_parts(&self, value: impl JobValue<F>, delay: Duration) -> Result<Transaction> {
        Ok(self.untyped.push(value.encode()?, delay).owned_by(self.untyped.clerk.as_owner()))
    }
}

impl Untyped {
    /// Returns the step that adds a job.
    fn push(&self, value: Bytes, delay: Duration) -> Transaction {
        let push = Action::Push {
            delay_ms: ttl_as_millis(delay),
            priority: DEFAULT_PRIORITY,
            unix_ms: clock::unix_ms(),
        };
        Transaction::new().perform(push, self.keys.head.clone(), value)
    }

    fn takers(&self) -> Result<&Takers> {
        self.clerk.check_usable()?;
        if let Some(takers) = self.takers.get() {
            return Ok(takers);
        }
        let takers = self.clerk.shared.workers.takers(&self.clerk, &self.keys, self.ttl)?;
        Ok(self.takers.get_or_init(|| takers))
    }

    async fn take(&self, progress: &WaitProgress) -> Result<Job> {
        Ok(Job::new(self.clone(), self.takers()?.take(self.attempts_max, progress).await?))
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
