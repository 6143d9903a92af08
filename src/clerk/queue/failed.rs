//! The jobs that were set aside after their last attempt.

use std::time::{Duration, SystemTime};

use bytes::Bytes;

use super::{Format, Queue, Raw};
use crate::clerk::clock;
use crate::clerk::error::Result;
use crate::kv::{Action, Condition, Ending, JobRecord, JobState, Transacted, Transaction, job_in_place};

/// A job that was set aside: see [`Queue::failed`]. It stays until it is pushed again or discarded.
#[derive(Debug)]
pub struct FailedJob<F = Raw> {
    queue: Queue<F>,
    id: u64,
    /// The version of `record`.
    version: u64,
    record: JobRecord,
    value: Bytes,
}

impl<F: Format> Queue<F> {
    /// Returns up to `limit` of the jobs that were set aside.
    ///
    /// # Errors
    /// As [`Clerk::range`](crate::Clerk::range).
    #[doc(alias("dead_letters"))]
    pub async fn failed(&self, limit: usize) -> Result<Vec<FailedJob<F>>> {
        let (clerk, keys) = (self.untyped.clerk.with_whole_keys(), &self.untyped.keys);
        let places = clerk.range(keys.failed()).limit(limit).into_vec().await?;
        let ids = Vec::from_iter(places.iter().map(|place| job_in_place(&place.key)));
        let found = clerk
            .get_all(&Vec::from_iter(ids.iter().flat_map(|id| [keys.record(*id), keys.value(*id)])))
            .await?;

        // A job may be gone since the first read.
        let jobs = ids.into_iter().zip(found.chunks(2)).filter_map(|(id, found)| {
            let [Some(stored), Some(value)] = found else { return None };
            let record =
                JobRecord::decode(&stored.value).filter(|record| record.state == JobState::Failed)?;
            Some(FailedJob {
                queue: self.clone(),
                id,
                version: stored.version,
                record,
                value: value.value.clone(),
            })
        });
        Ok(jobs.collect())
    }
}

impl<F: Format> FailedJob<F> {
    /// Returns the value that was pushed.
    ///
    /// # Errors
    /// The value does not fit the type of a typed queue, which may be why the job has failed.
    pub fn value(&self) -> Result<F::Value> {
        F::decode(&self.value)
    }

    /// Returns the value as it is stored.
    pub fn bytes(&self) -> &Bytes {
        &self.value
    }

    /// Returns the number of attempts that the job has used.
    pub fn attempts(&self) -> u32 {
        self.record.attempts
    }

    /// Returns what the job's last worker has said of its failure, or else how its last run has ended.
    pub fn reason(&self) -> String {
        self.record.describe_ending()
    }

    /// Returns when the job was set aside, by its worker's clock. Returns `None` for a job that release 0.9.0 has set aside.
    pub fn failed_at(&self) -> Option<SystemTime> {
        SystemTime::UNIX_EPOCH
            .checked_add(Duration::from_millis(self.record.unix_ms))
            .filter(|_| self.record.unix_ms > 0)
    }

    /// Moves the job to the end of its queue, as a new one. Returns `false` if it was pushed again or discarded before.
    ///
    /// # Errors
    /// As [`Clerk::commit`](crate::Clerk::commit).
    pub async fn push_again(&self) -> Result<bool> {
        self.end(Ending::Revive).await
    }

    /// Removes the job for good. Returns `false` if it was pushed again or discarded before.
    ///
    /// # Errors
    /// As [`Clerk::commit`](crate::Clerk::commit).
    pub async fn discard(&self) -> Result<bool> {
        self.end(Ending::Done).await
    }

    async fn end(&self, ending: Ending) -> Result<bool> {
        let (clerk, keys) = (self.queue.untyped.clerk.with_whole_keys(), &self.queue.untyped.keys);
        let end = Action::End { job: self.id, ending, unix_ms: clock::unix_ms() };
        let unchanged = Transaction::new().when(Condition::at(keys.record(self.id), self.version));
        let ended = clerk.commit(unchanged.perform(end, keys.head.clone(), Bytes::new())).await?;
        Ok(matches!(ended, Transacted::Done { .. }))
    }
}
