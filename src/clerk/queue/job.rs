//! What a worker does with the job that it has taken.

use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};
use std::time::Duration;

use bytes::Bytes;

use super::hold::Hold;
use super::{Format, Raw, Untyped};
use crate::clerk::Attempt;
use crate::clerk::error::{Error, Result, chain};
use crate::clerk::lease::keeper::Acquisition;
use crate::kv::{Ending, REASON_BYTES_MAX, Transaction, ttl_as_millis};

/// A job that this worker holds: see [`Queue::take`](super::Queue::take). Dropping it counts as a failed attempt, and the
/// job comes back after a pause. A worker that stops in order calls [`release`](Self::release), or closes its map.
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
    /// Whether a worker has got the job, and has not chosen how it ends.
    fails_if_dropped: bool,
}

/// Returns the reason that a job keeps for `text`.
fn reason_from(text: impl std::fmt::Display) -> Bytes {
    let mut text = text.to_string();
    text.truncate(text.floor_char_boundary(REASON_BYTES_MAX));
    text.into()
}

impl Job {
    pub(super) fn new(queue: Untyped, hold: Hold) -> Self {
        Self {
            value: hold.value.clone(),
            taken: Taken { queue, hold, commit: Mutex::default(), fails_if_dropped: false },
        }
    }

    /// Hands the job to its worker. A job that does not fit the format goes back for another.
    pub(crate) fn decoded<F: Format>(mut self) -> Result<Job<F>> {
        match F::decode(&self.value) {
            Ok(value) => {
                self.taken.fails_if_dropped = true;
                Ok(Job { value, taken: self.taken })
            }
            Err(error) => {
                let (queue, why) = (Bytes::copy_from_slice(self.taken.queue.keys.name()), chain(&error));
                self.taken.hold.held.parting = (Ending::Pass, reason_from(&why));
                Err(Error::BadJob { queue, why })
            }
        }
    }
}

impl<F: Format> Job<F> {
    /// Returns the value that was pushed.
    pub fn value(&self) -> &F::Value {
        &self.value
    }

    /// Returns the number of this attempt, from 1.
    pub fn attempts(&self) -> u32 {
        self.taken.hold.attempts
    }

    /// Returns whether this worker is still sure to hold the job. Sends no request. It helps to stop work early, and is no
    /// safety guarantee.
    pub fn is_held(&self) -> bool {
        !self.taken.is_committed() && self.taken.hold.held.is_valid()
    }

    /// Removes the job from its queue.
    ///
    /// # Errors
    /// As [`Clerk::commit`](crate::Clerk::commit). [`Error::JobLost`]: the job is no longer this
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
    /// As [`done`](Self::done). After [`Error::Unmet`], this worker still holds the job.
    pub fn done_with(
        &self,
        transaction: Transaction,
    ) -> impl Future<Output = Result<u64>> + Send + use<'_, F> {
        self.taken.done_with(transaction)
    }

    /// Removes the job, and takes the next one with the same write. Returns `None` if it gets none at once, which does not show that the
    /// queue is empty: go on with [`take`](super::Queue::take).
    ///
    /// A busy worker thus waits for one sync a job:
    ///
    /// ```
    /// # #[tokio::main] async fn main() -> raftmap::Result<()> { let map = raftmap::Node::temporary().await?;
    /// # let queue = map.queue("mail");
    /// # queue.push("ada").await?; queue.push("bob").await?;
    /// let mut next = Some(queue.take().await?);
    /// while let Some(job) = next {
    ///     println!("{:?}", job.value());
    ///     next = job.done_and_take().await?;
    /// }
    /// # assert_eq!(queue.counts().await?.waiting, 0);
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// As [`done`](Self::done). An error always concerns this job: a next one that cannot be read or decoded goes back to the queue.
    pub fn done_and_take(self) -> impl Future<Output = Result<Option<Self>>> + Send + use<F> {
        let taken = self.taken;
        async move { Ok(taken.done_and_take().await?.and_then(|next| next.decoded().ok())) }
    }

    /// Reports that the attempt has failed. The job comes back after a pause of about a second, which doubles with each attempt up to an
    /// hour. After its [last attempt](super::Queue::with_attempts), it is set aside instead.
    ///
    /// # Errors
    /// As [`done`](Self::done). The job comes back after any error too.
    #[doc(alias("nack"))]
    pub fn retry(self) -> impl Future<Output = Result<()>> + Send + use<F> {
        self.end(Ending::Retry(None), "")
    }

    /// As [`retry`](Self::retry), but the job keeps `reason` in case it is set aside.
    ///
    /// # Errors
    /// As [`retry`](Self::retry).
    pub fn retry_because<R: std::fmt::Display>(
        self,
        reason: R,
    ) -> impl Future<Output = Result<()>> + Send + use<F, R> {
        self.end(Ending::Retry(None), reason)
    }

    /// As [`retry`](Self::retry), but the pause is `delay`. With none, the job is back in its old place.
    ///
    /// # Errors
    /// As [`retry`](Self::retry).
    pub fn retry_after(self, delay: Duration) -> impl Future<Output = Result<()>> + Send + use<F> {
        self.end(Ending::Retry(Some(ttl_as_millis(delay))), "")
    }

    /// Gives the job back in its old place, because this worker stops. That uses no attempt, up to 20 times for one job.
    ///
    /// A queue with a single attempt runs a job at most once, and so sets it aside.
    ///
    /// # Errors
    /// As [`retry`](Self::retry).
    pub fn release(self) -> impl Future<Output = Result<()>> + Send + use<F> {
        let is_unseen = !self.taken.fails_if_dropped && self.taken.hold.held.parting.0 == Ending::Undo;
        self.end(if is_unseen { Ending::Undo } else { Ending::Release }, "")
    }

    /// Sets the job aside without further attempts. It keeps the first kilobyte of `reason`, unless the map is full.
    ///
    /// # Errors
    /// As [`retry`](Self::retry).
    pub fn fail<R: std::fmt::Display>(
        self,
        reason: R,
    ) -> impl Future<Output = Result<()>> + Send + use<F, R> {
        self.end(Ending::Fail, reason)
    }

    /// Ends the job's run in any way.
    #[doc(hidden)]
    pub fn end<R: std::fmt::Display>(
        mut self,
        ending: Ending,
        reason: R,
    ) -> impl Future<Output = Result<()>> + Send + use<F, R> {
        self.taken.part_with(ending, reason);
        let taken = self.taken;
        async move { taken.end().await }
    }

    /// Makes a drop of this job end its run by `ending`.
    #[doc(hidden)]
    pub fn end_on_drop(&mut self, ending: Ending, reason: impl std::fmt::Display) {
        self.taken.part_with(ending, reason);
    }

    /// Returns whether a transaction has marked the job as done.
    #[doc(hidden)]
    pub fn is_committed(&self) -> bool {
        self.taken.is_committed()
    }
}

impl Taken {
    pub(crate) async fn done_with(&self, transaction: Transaction) -> Result<u64> {
        self.hold.done_with(&self.queue.clerk, transaction).await
    }

    pub(crate) async fn done_and_take(&self) -> Result<Option<Job>> {
        let next = match self.queue.takers()?.take_after(self.hold.removal(), self.queue.attempts_max).await {
            Ok(Acquisition::Done(_, next)) => next,
            Ok(Acquisition::InDoubt) => {
                return Err(Error::Unfinished(
                    "no server has answered, so the job may be done, or may come back".into(),
                ));
            }
            // The end of the job alone may still succeed, or tells why not.
            Ok(Acquisition::Unmet)
            | Err(Error::QuotaExceeded { .. } | Error::NoSpace | Error::TooLarge(_)) => {
                return self.done_with(Transaction::new()).await.map(|_| None);
            }
            Err(error) => return Err(error),
        };
        self.hold.held.forget();

        let Some(next) = next else { return Ok(None) };
        Ok(Hold::read(next).await.ok().flatten().map(|hold| Job::new(self.queue.clone(), hold)))
    }

    /// Chooses how the job's run ends, unless it is done.
    pub(crate) fn part_with(&mut self, ending: Ending, reason: impl std::fmt::Display) {
        self.hold.held.parting = (ending, reason_from(reason));
        self.fails_if_dropped = false;
    }

    /// Chooses the ending of a job that its worker has dropped, unless it has one.
    pub(crate) fn part_as_dropped(&mut self) {
        if self.fails_if_dropped {
            let reason = if std::thread::panicking() {
                "its worker has panicked"
            } else {
                "its worker has dropped it"
            };
            self.part_with(Ending::Retry(None), reason);
        }
    }

    /// Ends the job's run as chosen.
    pub(crate) async fn end(&self) -> Result<()> {
        let (ending, reason) = self.hold.held.parting.clone();
        self.hold.held.end(ending, reason).await
    }

    fn is_committed(&self) -> bool {
        !self.hold.held.tenure.clerk.is_forked() && self.lock_commit().get().is_some()
    }

    fn lock_commit(&self) -> MutexGuard<'_, Arc<OnceLock<u64>>> {
        self.commit.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Drop for Taken {
    fn drop(&mut self) {
        if self.is_committed() {
            self.hold.held.forget();
        }
        self.part_as_dropped();
    }
}

impl Attempt {
    /// Removes `job` from its queue at the commit, so that this transaction takes effect exactly once for the job. If the job
    /// is no longer this worker's, nothing is written, and the call fails with [`Error::JobLost`].
    pub fn done<F: Format>(&self, job: &impl AsRef<Job<F>>) {
        let taken = &job.as_ref().taken;
        let commit = self.add_queue_parts(taken.hold.removal());
        if !taken.is_committed() && !taken.hold.held.tenure.clerk.is_forked() {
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
