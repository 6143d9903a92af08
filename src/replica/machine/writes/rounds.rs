//! Batches a leader's writes into replication rounds.
//!
//! A *round* is a set of writes that the leader proposes together, and it lasts until they are committed. It costs as
//! much as a hundred writes, in messages, wake-ups, and a sync on every member. So under load, the writes that arrive
//! during a round wait for its commit, and share the next round.
//!
//! Waiting adds latency, so the next round begins at once in these cases:
//!
//! - Few writes are pending, so there is no load. The replica checks this itself.
//! - The queued writes fill a round, or include a client's large batch.
//! - The current round is taking too long.
//! - All recent rounds were slow, as with a distant quorum. Rounds then overlap, until one is quick again.

use std::time::Duration;

use raftmap_storage::types::Index;

use crate::kv::{Request, SessionOwner, Write, WriteBatch, WriteOperation, WriteRef};
use crate::replica::machine::Requester;
use crate::replica::machine::pending::WriteOrigin;

/// A round that takes longer than this counts as slow.
const SLOW_WRITE_ROUND_DURATION: Duration = Duration::from_millis(5);
/// After this many slow rounds in a row, rounds overlap. So many show a distant quorum or slow disks, while fewer may
/// be due to a snapshot or to busy processors.
const SLOW_WRITE_ROUNDS_BEFORE_PIPELINING: u8 = 16;
/// The longest that a round delays the next round.
const WRITE_ROUND_DELAY_MAX: Duration = Duration::from_millis(20);
/// This many queued writes are worth a round of their own.
const FULL_ROUND_WRITES: usize = 1_024;
/// Queued writes of this many bytes are worth a round of their own.
const FULL_ROUND_BYTES: usize = 512 << 10;
/// A client's batch of this many writes starts a round at once. The client has already gathered them, and would only
/// sit idle.
const EAGER_ROUND_WRITES: usize = 16;

/// A client's request whose writes are not proposed yet.
#[derive(Debug)]
pub(in crate::replica::machine) struct QueuedWriteRequest {
    /// The origin of the first write. The further writes of a batch have consecutive request ids.
    pub(in crate::replica::machine) origin: WriteOrigin,
    pub(in crate::replica::machine) writes: QueuedWrites,
}

/// The content of a queued request.
#[derive(Debug)]
pub(in crate::replica::machine) enum QueuedWrites {
    /// Opens or closes a session, or cancels one of its writes.
    Session(Request),
    /// A single command. It is not turned into a batch, which would copy its value.
    Command(SessionOwner, Write),
    /// One or more commands and transactions.
    Batch(SessionOwner, WriteBatch),
}

impl QueuedWriteRequest {
    /// Returns the number of writes in the request. A session request counts as one.
    fn write_count(&self) -> usize {
        if let QueuedWrites::Batch(_, batch) = &self.writes { batch.count() } else { 1 }
    }

    /// Returns the request's commands and transactions, each with its own origin. A session request has none.
    pub(in crate::replica::machine) fn writes(&self) -> impl Iterator<Item = (WriteOrigin, WriteRef<'_>)> {
        // Both kinds must become one iterator type, so chain an optional command and an optional batch.
        let (owner, command, batch) = match &self.writes {
            QueuedWrites::Session(_) => (SessionOwner::default(), None, None),
            QueuedWrites::Command(owner, write) => {
                (*owner, Some((write.id, WriteOperation::Command((&write.command).into()))), None)
            }
            QueuedWrites::Batch(owner, batch) => (*owner, None, Some(batch.operations())),
        };

        let writes = self.requesters().zip(command.into_iter().chain(batch.into_iter().flatten()));
        writes.map(move |(requester, (id, operation))| {
            (WriteOrigin { requester, ..self.origin }, WriteRef { owner, id, operation })
        })
    }

    /// Returns the destination of each write's response.
    pub(in crate::replica::machine) fn requesters(&self) -> impl Iterator<Item = Requester> + use<> {
        let Requester { client, id } = self.origin.requester;
        (id..=u64::MAX).take(self.write_count()).map(move |id| Requester { client, id })
    }
}

/// The writes that wait for the next round, and the timing of the current round.
#[derive(Debug, Default)]
pub(in crate::replica::machine) struct Rounds {
    /// The requests for the next round, in order of arrival.
    queued: Vec<QueuedWriteRequest>,
    /// The number of writes in `queued`.
    queued_write_count: usize,
    /// The approximate size of `queued`.
    queued_bytes: usize,
    /// Whether a request in `queued` has at least [`EAGER_ROUND_WRITES`] writes.
    has_large_batch: bool,
    /// The start time and the last log index of the round in progress. If rounds overlap, only one at a time is
    /// tracked.
    current: Option<(Duration, Index)>,
    /// The number of slow rounds since the last quick round.
    slow_rounds: u8,
}

impl Rounds {
    /// Queues a request of about `bytes` bytes for the next round.
    pub(in crate::replica::machine) fn push(&mut self, request: QueuedWriteRequest, bytes: usize) {
        self.queued_write_count += request.write_count();
        self.has_large_batch |= request.write_count() >= EAGER_ROUND_WRITES;
        self.queued_bytes += bytes;
        self.queued.push(request);
    }

    /// Returns whether enough is queued for the next round to begin at once.
    pub(in crate::replica::machine) fn is_full(&self) -> bool {
        self.queued_write_count >= FULL_ROUND_WRITES || self.queued_bytes >= FULL_ROUND_BYTES
    }

    /// Returns the number of writes that wait for the next round.
    pub(in crate::replica::machine) fn queued_writes(&self) -> usize {
        self.queued_write_count
    }

    /// Returns whether the next round may begin. Ends the current round first, if it is `committed` or has taken too
    /// long.
    pub(in crate::replica::machine) fn may_begin_next(&mut self, now: Duration, committed: Index) -> bool {
        let Some((began, last)) = self.current else { return true };
        let took = now.saturating_sub(began);
        if committed >= last || took > WRITE_ROUND_DELAY_MAX {
            let was_slow = took > SLOW_WRITE_ROUND_DURATION;
            self.slow_rounds = if was_slow { self.slow_rounds.saturating_add(1) } else { 0 };
            self.current = None;
        }

        self.current.is_none()
            || self.has_large_batch
            || self.slow_rounds >= SLOW_WRITE_ROUNDS_BEFORE_PIPELINING
    }

    /// Records that a round has begun, whose last entry is at index `last`.
    pub(super) fn on_round_started(&mut self, now: Duration, last: Index) {
        self.current.get_or_insert((now, last));
    }

    /// Removes and returns the requests for the next round.
    pub(in crate::replica::machine) fn take_queued(&mut self) -> Vec<QueuedWriteRequest> {
        self.queued_write_count = 0;
        self.queued_bytes = 0;
        self.has_large_batch = false;

        // The next round will probably be as large as this one.
        let capacity = self.queued.len();
        std::mem::replace(&mut self.queued, Vec::with_capacity(capacity))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_fast_replication_round_ends_the_overlapping_of_rounds() {
        let mut rounds = Rounds::default();
        let mut now = Duration::ZERO;
        let mut overlaps_after = |last, took| {
            rounds.on_round_started(now, Index(last));
            rounds.on_round_started(now, Index(last + 1));
            now += took;
            assert!(rounds.may_begin_next(now, Index(last)));
            rounds.slow_rounds >= SLOW_WRITE_ROUNDS_BEFORE_PIPELINING
        };
        assert_eq!((1..100).find(|last| overlaps_after(*last, SLOW_WRITE_ROUND_DURATION * 2)), Some(16));
        assert!(!overlaps_after(17, SLOW_WRITE_ROUND_DURATION));
    }
}
