//! Batches a leader's writes into replication rounds. A round costs as much as a hundred writes: messages, wake-ups, and a sync on
//! every member. So under load, writes that arrive during a round wait for its commit, and share the next one.
//!
//! A write that finds few others pending starts a round at once, and so does a large write batch. Where all rounds are slow, they
//! overlap instead.

use std::time::Duration;

use raftmap_storage::types::Index;

use crate::kv::{Request, SessionOwner, Write, WriteBatch, WriteOperation, WriteRef};
use crate::node::core::replica::Requester;
use crate::node::core::replica::pending::WriteOrigin;

/// A round that takes longer is slow.
const SLOW_WRITE_ROUND_DURATION: Duration = Duration::from_millis(5);
/// This many slow rounds in a row show a distant quorum or slow disks. Fewer may be due to a snapshot, or to busy processors.
const SLOW_WRITE_ROUNDS_BEFORE_PIPELINING: u8 = 16;
/// The longest that a round delays the next one.
const WRITE_ROUND_DELAY_MAX: Duration = Duration::from_millis(20);
/// This many writes are worth a round of their own.
const FULL_ROUND_WRITES: usize = 1_024;
/// So are writes of this many bytes.
const FULL_ROUND_BYTES: usize = 512 << 10;
/// A batch of this many writes starts a round at once: its client has gathered them already, and would only sit idle meanwhile.
const EAGER_ROUND_WRITES: usize = 16;

/// A request that is not proposed yet.
#[derive(Debug)]
pub(in crate::node::core::replica) struct QueuedWriteRequest {
    /// Of its first write.
    pub(in crate::node::core::replica) origin: WriteOrigin,
    pub(in crate::node::core::replica) writes: QueuedWrites,
}

#[derive(Debug)]
pub(in crate::node::core::replica) enum QueuedWrites {
    /// Opens or closes a session.
    Session(Request),
    /// A batch of one command, whose value need not be copied.
    Command(SessionOwner, Write),
    Batch(SessionOwner, WriteBatch),
}

impl QueuedWriteRequest {
    fn write_count(&self) -> usize {
        if let QueuedWrites::Batch(_, batch) = &self.writes { batch.count() } else { 1 }
    }

    /// Its commands and transactions.
    pub(in crate::node::core::replica) fn writes(&self) -> impl Iterator<Item = (WriteOrigin, WriteRef<'_>)> {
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

    /// The destination of each write's response.
    pub(in crate::node::core::replica) fn requesters(&self) -> impl Iterator<Item = Requester> + use<> {
        let Requester { client, id } = self.origin.requester;
        (id..=u64::MAX).take(self.write_count()).map(move |id| Requester { client, id })
    }
}

#[derive(Debug, Default)]
pub(in crate::node::core::replica) struct Rounds {
    /// In order of arrival.
    queued: Vec<QueuedWriteRequest>,
    queued_write_count: usize,
    queued_bytes: usize,
    has_large_batch: bool,
    /// The start and the last index of the round in progress. Where rounds overlap, only one at a time is timed.
    current: Option<(Duration, Index)>,
    /// The number of slow rounds since the last quick one.
    slow_rounds: u8,
}

impl Rounds {
    /// Adds a request of this size to the next round.
    pub(in crate::node::core::replica) fn push(&mut self, request: QueuedWriteRequest, bytes: usize) {
        self.queued_write_count += request.write_count();
        self.has_large_batch |= request.write_count() >= EAGER_ROUND_WRITES;
        self.queued_bytes += bytes;
        self.queued.push(request);
    }

    /// Whether the next round is worth beginning at once.
    pub(in crate::node::core::replica) fn is_full(&self) -> bool {
        self.queued_write_count >= FULL_ROUND_WRITES || self.queued_bytes >= FULL_ROUND_BYTES
    }

    pub(in crate::node::core::replica) fn queued_writes(&self) -> usize {
        self.queued_write_count
    }

    /// Whether the next round may begin, given the commit index.
    pub(in crate::node::core::replica) fn may_begin_next(&mut self, now: Duration, committed: Index) -> bool {
        let Some((began, last)) = self.current else { return true };
        let took = now.saturating_sub(began);
        if committed >= last || took > WRITE_ROUND_DELAY_MAX {
            (self.current, self.slow_rounds) =
                (None, if took > SLOW_WRITE_ROUND_DURATION { self.slow_rounds.saturating_add(1) } else { 0 });
        }
        self.current.is_none()
            || self.has_large_batch
            || self.slow_rounds >= SLOW_WRITE_ROUNDS_BEFORE_PIPELINING
    }

    /// A round has begun, and ends with the entry at `last`.
    pub(super) fn on_round_started(&mut self, now: Duration, last: Index) {
        self.current.get_or_insert((now, last));
    }

    /// Takes the writes of the next round.
    pub(in crate::node::core::replica) fn take_queued(&mut self) -> Vec<QueuedWriteRequest> {
        self.queued_write_count = 0;
        self.queued_bytes = 0;
        self.has_large_batch = false;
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
