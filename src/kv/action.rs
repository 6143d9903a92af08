//! The steps of a transaction that work on leases, locks and jobs, and their results.
//!
//! Each is a [`TransactionWriteStep::Perform`], which adds a key and a value to an [`Action`]. So sessions, batches, rights and the
//! quota treat these steps like any other. A step's result is the *number* of its transaction, which is all that a session caches.
//!
//! These types are stored in the log, so a new variant goes last.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::limits::{LimitError, Limits};
use super::transaction::{Transaction, TransactionWriteStep};

/// The most bytes that a record of a lease, a queue or a job has, apart from a job's reason.
pub(super) const RECORD_BYTES_MAX: usize = 64;

/// A lease, as its client names it in each step. The first step that gives the lease some property creates its record.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LeaseTerms {
    /// A random number.
    pub id: u64,
    /// For how long each renewal, and each new property, keeps the lease alive.
    pub ttl_ms: u32,
    /// Whether the client belongs to a private map, and so is gone when that map is next opened.
    pub is_private: bool,
}

/// What a step does. `unix_ms` is the client's wall clock, which is only recorded, and decides nothing.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[expect(missing_docs, reason = "each variant describes its fields")]
pub enum Action {
    /// Keeps a lease alive. The result is a [`Renewal`].
    Renew(LeaseTerms),
    /// Stores the value under the user's key, for as long as the lease lives.
    Claim(LeaseTerms),
    /// Asks for one of the `permits` of the lock with the key, and publishes the value. The result is an [`Acquired`].
    Acquire { lease: LeaseTerms, permits: u16, if_taken: IfTaken },
    /// Gives up the claim or the place in a lock's queue that the lease got at the log index `token`. The result is the version of a
    /// claimed key that another write has left with a TTL, and otherwise 0.
    Release { lease: u64, token: u64 },
    /// Adds the value as a job to the queue with the key. A lower `priority` goes first. The result is the job's id.
    Push { delay_ms: u64, priority: u8, unix_ms: u64 },
    /// Takes the first job of the queue that is due. The result is a [`Took`].
    Take { lease: LeaseTerms, attempts_max: u32, unix_ms: u64 },
    /// Ends the run of a job, or the stay of a failed one. The value is the reason. The result is 1 if that has set the job aside.
    End { job: u64, ending: Ending, unix_ms: u64 },
    /// Adds a job from an export.
    Import(JobImport),
    /// Ends a lease in order, so its jobs count no death. No worker has seen those that it took after the log index `begun_through`.
    Resign { lease: u64, begun_through: u64 },
}

/// What a contender does if it cannot hold a lock at once.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum IfTaken {
    /// It leaves.
    Leave,
    /// It joins the queue.
    Wait,
    /// It joins the queue, unless the holders have another number of permits.
    WaitForSamePermits,
}

/// How a job's run ends.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Ending {
    /// The job is removed. This also discards a failed job.
    Done,
    /// The attempt has failed. The job comes back after the given pause, or else after one that grows with each attempt.
    Retry(Option<u64>),
    /// The job is set aside.
    Fail,
    /// The worker stops in order. The job is back at once, and the attempt does not count.
    Release,
    /// The worker cannot decode the job. It comes back after a pause, and the attempt does not count.
    Pass,
    /// No worker has seen the job, so the take is undone.
    Undo,
    /// A failed job goes to the end of its queue, as a new one.
    Revive,
}

/// A job of an export. The step's value is the job's reason, and then its value.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct JobImport {
    /// Whether a queue that has had other jobs gets this one too.
    pub is_forced: bool,
    /// The time until the job is due, or `None` for a failed job.
    pub delay_ms: Option<u64>,
    /// As in [`Action::Push`].
    pub priority: u8,
    /// The attempts so far.
    pub attempts: u32,
    /// When the job is due, or has failed.
    pub unix_ms: u64,
    /// The length of the reason.
    pub reason_bytes: u16,
}

/// The result of [`Action::Renew`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Renewal {
    /// The lease has lost all property that it got before this log index.
    pub since: u64,
    /// Whether one of its claimed keys is gone or changed.
    pub has_lost_claim: bool,
}

/// The result of [`Action::Acquire`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Acquired {
    /// The contender is a holder.
    Holds,
    /// The contender is in the queue. The map writes its key again when it becomes a holder.
    Waits,
    /// The contender has left. The holders have this number of permits.
    Left(u16),
}

/// The result of [`Action::Take`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Took {
    /// No job is due.
    Nothing,
    /// Jobs are due, but not for this lease, because one job must run alone.
    HeldBack,
    /// The first job had no attempt left, and was set aside.
    SetAside,
    /// The lease holds the job with this id.
    Job(u64),
}

impl From<Renewal> for i64 {
    fn from(renewal: Renewal) -> Self {
        (renewal.since << 1 | u64::from(renewal.has_lost_claim)).cast_signed()
    }
}

impl From<i64> for Renewal {
    fn from(number: i64) -> Self {
        Self { since: number.cast_unsigned() >> 1, has_lost_claim: number & 1 == 1 }
    }
}

impl From<Acquired> for i64 {
    fn from(acquired: Acquired) -> Self {
        match acquired {
            Acquired::Holds => -1,
            Acquired::Waits => -2,
            Acquired::Left(permits) => permits.into(),
        }
    }
}

impl From<i64> for Acquired {
    fn from(number: i64) -> Self {
        match number {
            -1 => Self::Holds,
            -2 => Self::Waits,
            permits => Self::Left(permits as u16),
        }
    }
}

// A job's id is at least 4,096.
impl From<Took> for i64 {
    fn from(took: Took) -> Self {
        match took {
            Took::Nothing => 0,
            Took::HeldBack => 1,
            Took::SetAside => 2,
            Took::Job(id) => id.cast_signed(),
        }
    }
}

impl From<i64> for Took {
    fn from(number: i64) -> Self {
        match number {
            0 => Self::Nothing,
            1 => Self::HeldBack,
            2 => Self::SetAside,
            id => Self::Job(id.cast_unsigned()),
        }
    }
}

impl Action {
    /// Checks that the keys and records that this action derives from a key and a value of these lengths fit `limits`.
    pub(super) fn check(
        &self,
        key_bytes: usize,
        value_bytes: usize,
        limits: &Limits,
    ) -> Result<(), LimitError> {
        // The longest derived key is that by which a lease lists its property.
        let (further_key_bytes, further_value_bytes) = match self {
            Self::Renew(_) | Self::Resign { .. } | Self::Release { .. } => (0, 0),
            Self::Claim(_) => (21, 0),
            Self::Acquire { .. } => (29, 2),
            Self::Push { .. } | Self::Take { .. } | Self::End { .. } | Self::Import(_) => (19, 0),
        };

        let length = (key_bytes + further_key_bytes) as u64;
        if length > u64::from(limits.key_bytes) {
            return Err(LimitError::KeyTooLong { length, limit: limits.key_bytes });
        }
        limits.check_value((value_bytes + further_value_bytes).max(RECORD_BYTES_MAX) as u64)
    }

    /// Returns whether this action can make the map larger.
    pub(crate) fn stores_values(&self) -> bool {
        !matches!(
            self,
            Self::Renew(_)
                | Self::Resign { .. }
                | Self::Release { .. }
                | Self::End { ending: Ending::Done, .. }
        )
    }
}

impl Transaction {
    /// Adds a step on a lease, a lock or a job. `key` is a whole key.
    #[doc(hidden)]
    #[must_use]
    pub fn perform(self, action: Action, key: Bytes, value: Bytes) -> Self {
        self.with_step(TransactionWriteStep::Perform { key, value, action: action.into() })
    }
}
