//! The jobs that were set aside after their last attempt.

use std::time::Duration;

use bytes::Bytes;

use super::keys::{Part, parse_attempts};
use super::{Format, Queue, Raw};
use crate::clerk::error::Result;
use crate::kv::{Condition, Pair, Transacted, Transaction};

/// A job that was set aside: see [`Queue::failed`]. It stays until it is pushed again or discarded.
#[derive(Debug)]
pub struct FailedJob<F = Raw> {
    queue: Queue<F>,
    pair: Pair,
}

impl<F: Format> Queue<F> {
    /// Returns up to `limit` of the jobs that were set aside.
    ///
    /// # Errors
    /// As [`Clerk::range`](crate::Clerk::range).
    #[doc(alias("dead_letters"))]
    pub async fn failed(&self, limit: usize) -> Result<Vec<FailedJob<F>>> {
        let range = self.untyped.clerk.with_whole_keys().range(self.untyped.keys.all(Part::Failed));
        let pairs = range.limit(limit).into_vec().await?;
        Ok(pairs.into_iter().map(|pair| FailedJob { queue: self.clone(), pair }).collect())
    }
}

impl<F: Format> FailedJob<F> {
    /// Returns the value that was pushed.
    ///
    /// # Errors
    /// The value does not fit the type of a typed queue, which may be why the job has failed.
    pub fn value(&self) -> Result<F::Value> {
        F::decode(&self.pair.value)
    }

    /// Returns the value as it is stored.
    pub fn bytes(&self) -> &Bytes {
        &self.pair.value
    }

    /// Returns how often the job was taken.
    pub fn attempts(&self) -> u32 {
        parse_attempts(self.pair.key.rsplit(|byte| *byte == b'/').next().unwrap_or_default())
    }

    /// Moves the job to the end of its queue, as a new one. Returns `false` if it was pushed again or discarded before.
    ///
    /// # Errors
    /// As [`Clerk::commit`](crate::Clerk::commit).
    pub async fn push_again(&self) -> Result<bool> {
        self.remove_with(self.queue.untyped.keys.push(self.pair.value.clone(), Duration::ZERO)).await
    }

    /// Removes the job for good. Returns `false` if it was pushed again or discarded before.
    ///
    /// # Errors
    /// As [`Clerk::commit`](crate::Clerk::commit).
    pub async fn discard(&self) -> Result<bool> {
        self.remove_with(Transaction::new()).await
    }

    async fn remove_with(&self, steps: Transaction) -> Result<bool> {
        let clerk = self.queue.untyped.clerk.with_whole_keys();
        let removal = steps.when(Condition::at(&self.pair.key, self.pair.version)).delete(&self.pair.key);
        Ok(matches!(clerk.commit(removal).await?, Transacted::Done { .. }))
    }
}
