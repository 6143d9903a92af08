//! Reads that are served on the caller's own thread, from the [lent map](LentMap) of a node in the same process.
//!
//! A [`LentMap`] is a cheap, immutable clone of the node's map. The node's replica decides when to lend it, and
//! replaces or withdraws the *loan* whenever the map changes (`replica/machine/reads/lending.rs`). The client finds
//! it through `clerk/connection/shelf.rs`.
//!
//! Once the client has found the loan fresh enough, `wire/answers.rs` computes the answer to a read. A read that the loan
//! cannot serve is sent to the replica as an ordinary request.
//!
//! # Time
//!
//! TTLs are measured in [log time](LogTime). The loan may be older than the read, so it includes a [`LentClock`] from
//! which the present log time follows. For example, a loan begins at log time 5,000 ms, and has a key that expires at
//! 8,000 ms. A read 200 ms into the loan reports a TTL of 2,800 ms.
//!
//! Keys may expire before the leader can remove them, for example if its process is paused. So its loans have a deadline.

use std::time::Duration;

use crate::kv::{LogTime, ReadSnapshotId, ReadSnapshotStates, StateMachine};

/// A *lent map*: a clone of a node's applied state, which the node publishes so that readers in its process need no
/// request. The clone shares its memory with the node's map, and never changes.
#[derive(Clone, Debug)]
pub struct LentMap {
    /// The map, without its sessions.
    pub map: StateMachine,
    /// The past states of the map that the node holds for read snapshots.
    pub snapshots: ReadSnapshotStates,
    /// Whether the loan may serve linearizable reads: the node alone is a quorum, and has applied all that is
    /// committed. The loan ends before either changes.
    pub is_linearizable: bool,
    /// The log time during the loan, if the node leads and some key has a TTL. Without a clock, TTLs are measured from
    /// the time of the last applied entry.
    pub clock: Option<LentClock>,
    /// Whether the loan ends once the map has spent its allowance of reads from tables. The next read then goes to the
    /// replica, which may be asleep, and so makes it load the tables into memory.
    pub counts_table_reads: bool,
}

/// What is needed to compute the log time during a loan.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LentClock {
    /// The log time at the start of the loan.
    pub log_time: LogTime,
    /// The time within which the leader renews the loan, unless its process is paused.
    pub runs_for: Duration,
    /// The system uptime after which the loan serves no read, because keys may have expired that the node has not
    /// removed. `None` in the clone that a reader thread gets for one job.
    pub deadline: Option<Duration>,
}

impl LentClock {
    /// Returns the log time when the loan has lasted for `age`.
    ///
    /// Returns `None` if the leader has not renewed the loan in time. The read must then go to the replica, which alone
    /// knows how much of that delay counts as log time.
    pub(crate) fn log_time_after(self, age: Duration) -> Option<LogTime> {
        if self.deadline.is_some() && age > self.runs_for {
            return None;
        }

        let counted_ms = age.min(self.runs_for).as_millis() as u64;
        Some(LogTime(self.log_time.0.saturating_add(counted_ms)))
    }
}

impl LentMap {
    /// Returns whether the loan has ended by itself, at its deadline or with its allowance of reads. Only a map
    /// with TTLs has a deadline, so no other read pays for calling `uptime`.
    #[inline]
    pub fn is_overdue(&self, uptime: impl FnOnce() -> Duration) -> bool {
        if self.counts_table_reads && self.map.has_spent_table_reads() {
            return true;
        }

        let Some(LentClock { deadline: Some(deadline), .. }) = self.clock else { return false };
        uptime() > deadline
    }

    /// Returns a clone of the map and of the given read snapshot, whose reads may wait for the disk.
    pub(crate) fn blocking_clone(&self, snapshot: Option<ReadSnapshotId>) -> Self {
        Self {
            map: self.map.clone_allowing_blocking_reads(),
            snapshots: self.snapshots.blocking_clone_of(snapshot),
            ..*self
        }
    }
}
