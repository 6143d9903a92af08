//! A job that this client has claimed, from the claim to the write that ends it.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use raftmap_process::runtime::boxed;

use super::keys::{Part, QueueKeys};
use crate::clerk::Clerk;
use crate::clerk::error::{Error, Result};
use crate::clerk::lease::held::LeasedKeyGuard;
use crate::kv::{Transacted, Transaction};

/// A claimed job. Dropping it frees the job in the background.
#[derive(Debug)]
pub(super) struct Hold {
    /// The key that a lease renews.
    pub(super) guard: LeasedKeyGuard,
    pub(super) keys: QueueKeys,
    pub(super) id: Bytes,
    /// The key of the claim's ticket, which would otherwise stay until it expires.
    pub(super) ticket: Option<Bytes>,
    pub(super) value: Bytes,
    /// The attempts so far, with this one.
    pub(super) attempts: u32,
    /// Whether a worker has got the job. Until then, the attempt does not count.
    pub(super) has_begun: AtomicBool,
}

impl Hold {
    /// Returns `steps` with the removal of the hold, on the condition that it is still this one, in this very map.
    pub(super) fn ending_with(&self, steps: Transaction) -> Transaction {
        let steps = steps.when(self.guard.held_condition()).delete(&self.guard.entry.key);
        self.ticket.iter().fold(steps, Transaction::delete)
    }

    /// Commits `steps` of the queue through `clerk`, and ends the hold with them.
    pub(super) async fn end(&self, clerk: &Clerk, steps: Transaction) -> Result<()> {
        self.end_within(clerk, steps, Transaction::new()).await.map(drop)
    }

    /// As [`Self::end`], as a part of the caller's `transaction`. Returns the version of the commit.
    pub(super) async fn end_within(
        &self,
        clerk: &Clerk,
        steps: Transaction,
        transaction: Transaction,
    ) -> Result<u64> {
        let own_condition = transaction.parts().0.len();
        let ended = match clerk.commit(transaction.with_whole_parts(self.ending_with(steps))).await? {
            Transacted::Done { version, .. } => Ok(version),
            Transacted::Unmet { condition, .. } if condition == own_condition => Err(Error::JobLost),
            Transacted::Unmet { condition, current } => return Err(Error::Unmet { condition, current }),
        };
        self.guard.forget();
        ended
    }

    pub(super) fn removal(&self) -> Transaction {
        self.keys.removal(&self.id)
    }

    pub(super) fn postponement(&self, delay: Duration) -> Transaction {
        self.keys.postponement(&self.id, &self.value, self.attempts, delay)
    }

    pub(super) fn setting_aside(&self, attempts: u32) -> Transaction {
        self.keys.setting_aside(&self.id, &self.value, attempts)
    }
}

impl Drop for Hold {
    /// Takes back the count of an attempt that has not begun. For any other, the guard removes the hold.
    fn drop(&mut self) {
        if self.has_begun.load(Ordering::Relaxed) || !self.guard.stop_renewing() {
            return;
        }

        let undo = self.ending_with(Transaction::new().add(self.keys.key(Part::Attempts, &self.id), -1));
        let clerk = self.guard.clerk.clone();
        self.guard.clerk.shared.runtime.spawn(boxed(async move {
            let _expires_otherwise = clerk.commit(undo).await;
        }));
    }
}
