//! A job that this client has taken, from the take to the write that ends it.

use bytes::Bytes;

use crate::clerk::error::{Error, Result};
use crate::clerk::lease::held::Held;
use crate::clerk::{Clerk, Reads};
use crate::kv::{Ending, JobRecord, Transacted, Transaction};

/// A job that was taken. Dropping it undoes the take, until its `held` has another parting.
#[derive(Debug)]
pub(super) struct Hold {
    pub(super) held: Held,
    pub(super) value: Bytes,
    /// The attempts so far, with this one.
    pub(super) attempts: u32,
}

impl Hold {
    /// Reads the job of a take, for a worker. Returns `None` if that is lost already.
    pub(super) async fn read(held: Held) -> Result<Option<Self>> {
        let Some((queue, id)) = &held.property.job else { return Ok(None) };
        let clerk = held.tenure.clerk.with_reads(Reads::Own);
        let (_, found) = clerk.get_many([&held.property.key, &queue.value(*id)]).await?;

        let Ok([Some(record), Some(value)]) = <[_; 2]>::try_from(found) else { return Ok(None) };
        let is_held = record.version == held.property.token
            && held.is_valid()
            && held.tenure.begin(held.property.token);
        let record = JobRecord::decode(&record.value).filter(|_| is_held);
        Ok(record.map(|record| Self { held, value: value.value, attempts: record.attempts }))
    }

    /// Returns the step that removes the job, on the condition that it is still this hold's, in this very map.
    pub(super) fn removal(&self) -> Transaction {
        let mut removal = self.held.tenure.release_of(&self.held.property, Ending::Done, Bytes::new());
        removal.conditions_mut().fill(self.held.held_condition());
        removal
    }

    /// Commits the caller's `transaction` through `clerk`, and removes the job with it. Returns the version of the commit.
    pub(super) async fn done_with(&self, clerk: &Clerk, transaction: Transaction) -> Result<u64> {
        let own_condition = transaction.parts().0.len();
        let ended = match clerk.commit(transaction.with_whole_parts(self.removal())).await? {
            Transacted::Done { version, .. } => Ok(version),
            Transacted::Unmet { condition, .. } if condition == own_condition => Err(Error::JobLost),
            Transacted::Unmet { condition, current } => return Err(Error::Unmet { condition, current }),
        };
        self.held.forget();
        ended
    }
}
