//! Work queues, and the jobs that Python holds.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, Weak};
use std::time::{Duration, UNIX_EPOCH};

use pyo3::prelude::*;
use raftmap::results::Bytes;
use raftmap::{Ending, Error, Transaction, queue, ttl_as_millis};
use raftmap_process::fork::ForkGuarded;
use tokio::task::JoinSet;

use crate::arguments::{Seconds, Value};
use crate::call::{Call, Length};
use crate::failure::Failure;
use crate::handle::Handle;
use crate::locked;
use crate::runtime::Slot;

/// The jobs that were taken through one handle, so that its close can give them back.
#[derive(Default)]
pub(crate) struct TakenJobs(Mutex<Vec<Weak<Slot<queue::Job>>>>);

impl TakenJobs {
    fn add(&self, job: queue::Job) -> Arc<Slot<queue::Job>> {
        let (held, mut all) = (Arc::new(Slot::new(job)), locked(&self.0));
        if all.len() == all.capacity() {
            all.retain(|held| held.strong_count() > 0);
        }
        all.push(Arc::downgrade(&held));
        held
    }

    pub(crate) async fn release_all(&self) {
        let all = std::mem::take(&mut *locked(&self.0));
        let jobs = all.iter().filter_map(|held| held.upgrade()?.take()).filter(queue::Job::is_held);
        let _expire_otherwise = JoinSet::from_iter(jobs.map(queue::Job::release)).join_all().await;
    }
}

/// A queue of one connection.
#[pyclass(frozen, module = "raftmap._native")]
pub(crate) struct Queue {
    pub(crate) handle: Handle,
    pub(crate) queue: ForkGuarded<queue::Queue>,
}

#[pymethods]
impl Queue {
    fn push(&self, value: Value, delay: Seconds) -> Call {
        let queue = self.queue.clone();
        self.handle.call(Length::Short, async move |_| Ok(queue.push_after(value.0, delay.0).await?))
    }

    /// The call returns a job, or `None` after `timeout`.
    fn take(&self, timeout: Option<Seconds>) -> Call {
        let queue = self.queue.clone();
        self.handle.call(Length::Long, async move |handle| {
            let job = tokio::select! {
                biased;
                _closed = handle.shared.open.acquire() => Err(Error::Stopped),
                taken = queue.take_timeout(timeout.map_or(Duration::MAX, |timeout| timeout.0)) => taken,
            }?;
            Ok(job.map(|job| Job::new(job, &handle)))
        })
    }

    /// The call returns the numbers of waiting, running and failed jobs.
    fn counts(&self) -> Call {
        let queue = self.queue.clone();
        self.handle.call(Length::Short, async move |_| {
            let counts = queue.counts().await?;
            Ok((counts.waiting, counts.running, counts.failed))
        })
    }

    fn failed(&self, limit: usize) -> Call {
        let queue = self.queue.clone();
        self.handle.call(Length::Short, async move |handle| {
            let wrap = |job| FailedJob { job: ForkGuarded::new(Arc::new(job)), handle: handle.clone() };
            Ok(Vec::from_iter(queue.failed(limit).await?.into_iter().map(wrap)))
        })
    }
}

/// A job that was taken. Dropping it gives it back in the background.
#[pyclass(frozen, module = "raftmap._native")]
pub(crate) struct Job {
    /// The job, until a call has begun to end it.
    held: Arc<Slot<queue::Job>>,
    /// Whether the program has made such a call, and so knows its outcome. A close ends the job behind its back.
    was_ended: AtomicBool,
    #[pyo3(get)]
    value: Bytes,
    #[pyo3(get)]
    attempts: u32,
    handle: Handle,
}

impl Job {
    /// Wraps a job that goes back untouched unless Python [begins](Self::begin) it.
    fn new(mut job: queue::Job, handle: &Handle) -> Self {
        job.end_on_drop(Ending::Undo, "");
        Self {
            value: job.value().clone(),
            attempts: job.attempts(),
            held: handle.shared.jobs.add(job),
            was_ended: AtomicBool::new(false),
            handle: handle.clone(),
        }
    }

    /// Ends the job by `ending` in the background, unless it has ended.
    fn leave(&self, ending: Ending, reason: &str) {
        if let Some(mut job) = self.held.take() {
            job.end_on_drop(ending, reason);
        }
    }

    /// Lets `attempt` finish the job.
    pub(crate) fn finish_in(&self, attempt: &raftmap::Attempt) -> Result<(), Failure> {
        let finished = self.held.with(|job| job.as_ref().map(|job| attempt.done(job)));
        Ok(finished.ok_or(Error::Forked)?.ok_or(Error::JobLost)?)
    }

    /// Returns a call that ends the job by `end`.
    fn end<F: Future<Output = raftmap::Result<()>> + Send + 'static>(
        &self,
        end: impl FnOnce(queue::Job) -> F + Send + 'static,
    ) -> Call {
        self.was_ended.store(true, Ordering::Relaxed);
        let held = self.held.clone();
        self.handle.call(Length::Short, async move |_| Ok(end(held.take().ok_or(Error::JobLost)?).await?))
    }
}

#[pymethods]
impl Job {
    fn is_held(&self) -> bool {
        self.held.with(|job| job.as_ref().is_some_and(queue::Job::is_held)) == Some(true)
    }

    /// Fails unless this process can still end the job.
    fn check_open(&self, py: Python<'_>) -> PyResult<()> {
        let error = match self.held.with(|job| job.as_ref().is_some_and(|job| !job.is_committed())) {
            Some(true) => return Ok(()),
            Some(false) => Error::JobLost,
            None => Error::Forked,
        };
        Err(Failure::from(error).into_exception(py))
    }

    /// Returns whether the program has ended the job, by a call or in a transaction.
    fn was_ended(&self) -> bool {
        let is_committed = self.held.with(|job| job.as_ref().is_some_and(queue::Job::is_committed));
        self.was_ended.load(Ordering::Relaxed) || is_committed == Some(true)
    }

    fn done(&self) -> Call {
        self.end(async |job| job.done_with(Transaction::new()).await.map(drop))
    }

    /// The call returns the next job, or `None`.
    fn done_and_take(&self) -> Call {
        self.was_ended.store(true, Ordering::Relaxed);
        let held = self.held.clone();
        self.handle.call(Length::Short, async move |handle| {
            let next = held.take().ok_or(Error::JobLost)?.done_and_take().await?;
            Ok(next.map(|job| Self::new(job, &handle)))
        })
    }

    fn retry(&self, delay: Option<Seconds>, reason: String) -> Call {
        self.end(move |job| job.end(Ending::Retry(delay.map(|delay| ttl_as_millis(delay.0))), reason))
    }

    fn release(&self) -> Call {
        self.end(queue::Job::release)
    }

    fn fail(&self, reason: String) -> Call {
        self.end(move |job| job.fail(reason))
    }

    /// Hands the job to the program. From now on, a drop is a failed attempt.
    fn begin(&self) {
        self.held.with(|job| {
            job.as_mut().map(|job| job.end_on_drop(Ending::Retry(None), "its worker has dropped it"))
        });
    }

    /// Retries the job in the background if its block has a `failure`, and otherwise releases it, unless it has ended.
    fn abandon(&self, failure: Option<&str>) {
        self.leave(failure.map_or(Ending::Release, |_| Ending::Retry(None)), failure.unwrap_or_default());
    }

    /// Leaves the job, which this program cannot decode, to another worker.
    fn pass_on(&self, reason: &str) {
        self.leave(Ending::Pass, reason);
    }
}

/// A job that was set aside.
#[pyclass(frozen, module = "raftmap._native")]
pub(crate) struct FailedJob {
    job: ForkGuarded<Arc<queue::FailedJob>>,
    handle: Handle,
}

#[pymethods]
impl FailedJob {
    #[getter]
    fn value(&self) -> Bytes {
        self.job.bytes().clone()
    }

    #[getter]
    fn attempts(&self) -> u32 {
        self.job.attempts()
    }

    #[getter]
    fn reason(&self) -> String {
        self.job.reason()
    }

    /// Returns a Unix time in seconds.
    #[getter]
    fn failed_at(&self) -> Option<f64> {
        Some(self.job.failed_at()?.duration_since(UNIX_EPOCH).ok()?.as_secs_f64())
    }

    fn push_again(&self) -> Call {
        let job = Arc::clone(&self.job);
        self.handle.call(Length::Short, async move |_| Ok(job.push_again().await?))
    }

    fn discard(&self) -> Call {
        let job = Arc::clone(&self.job);
        self.handle.call(Length::Short, async move |_| Ok(job.discard().await?))
    }
}
