//! Batches a leader's writes into replication rounds. A round costs as much as a hundred writes: messages, wake-ups, and a sync on
//! every member. So under load, writes that arrive during a round wait for its commit, and share the next one.
//!
//! A write that finds few others pending starts a round at once, and so does a large write batch. Where all rounds are slow, they
//! overlap instead.

use std::time::Duration;

use raftmap_storage::types::Index;

use crate::kv::{Operation, Owner, Request, Write, WriteBatch, WriteRef};
use crate::node::replica::Asker;
use crate::node::replica::pending::Origin;

/// A round that takes longer is slow.
const SLOW: Duration = Duration::from_millis(5);
/// This many slow rounds in a row show a distant quorum or slow disks. Fewer may be due to a snapshot, or to busy processors.
const SLOW_IN_A_ROW: u8 = 16;
/// The longest that a round delays the next one.
const WAIT_MAX: Duration = Duration::from_millis(20);
/// Writes that are worth a round of their own: by their number, or by their bytes.
const FULL: (usize, usize) = (1_024, 512 << 10);
/// A batch of this many writes starts a round at once: its client has gathered them already, and would only sit idle meanwhile.
const LARGE_BATCH: usize = 16;

/// A request that is not proposed yet.
#[derive(Debug)]
pub(in crate::node::replica) struct Queued {
    /// Of its first write.
    pub(in crate::node::replica) origin: Origin,
    pub(in crate::node::replica) writes: Writes,
}

#[derive(Debug)]
pub(in crate::node::replica) enum Writes {
    /// Opens or closes a session.
    Session(Request),
    /// A batch of one command, whose value need not be copied.
    Command(Owner, Write),
    Batch(Owner, WriteBatch),
}

impl Queued {
    fn count(&self) -> usize {
        if let Writes::Batch(_, batch) = &self.writes { batch.count() } else { 1 }
    }

    /// Its commands and transactions.
    pub(in crate::node::replica) fn writes(&self) -> impl Iterator<Item = (Origin, WriteRef<'_>)> {
        let (owner, command, batch) = match &self.writes {
            Writes::Session(_) => (Owner::default(), None, None),
            Writes::Command(owner, write) => {
                (*owner, Some((write.id, Operation::Command((&write.command).into()))), None)
            }
            Writes::Batch(owner, batch) => (*owner, None, Some(batch.operations())),
        };
        let writes = self.askers().zip(command.into_iter().chain(batch.into_iter().flatten()));
        writes.map(move |(asker, (id, operation))| {
            (Origin { asker, ..self.origin }, WriteRef { owner, id, operation })
        })
    }

    /// The destination of each write's response.
    pub(in crate::node::replica) fn askers(&self) -> impl Iterator<Item = Asker> + use<> {
        let Asker { client, id } = self.origin.asker;
        (id..=u64::MAX).take(self.count()).map(move |id| Asker { client, id })
    }
}

#[derive(Debug, Default)]
pub(in crate::node::replica) struct Rounds {
    /// In order of arrival.
    next: Vec<Queued>,
    next_writes: usize,
    next_bytes: usize,
    has_large_batch: bool,
    /// The start and the last index of the round in progress. Where rounds overlap, only one at a time is timed.
    current: Option<(Duration, Index)>,
    /// The number of slow rounds since the last quick one.
    slow: u8,
}

impl Rounds {
    /// Adds a request of this size to the next round. Returns whether that round is full.
    pub(in crate::node::replica) fn add(&mut self, request: Queued, bytes: usize) -> bool {
        self.next_writes += request.count();
        self.has_large_batch |= request.count() >= LARGE_BATCH;
        self.next_bytes += bytes;
        self.next.push(request);
        self.next_writes >= FULL.0 || self.next_bytes >= FULL.1
    }

    pub(in crate::node::replica) fn waiting(&self) -> usize {
        self.next_writes
    }

    /// Whether the next round may begin, given the commit index.
    pub(in crate::node::replica) fn is_due(&mut self, now: Duration, committed: Index) -> bool {
        let Some((began, last)) = self.current else { return true };
        let took = now.saturating_sub(began);
        if committed >= last || took > WAIT_MAX {
            (self.current, self.slow) = (None, if took > SLOW { self.slow.saturating_add(1) } else { 0 });
        }
        self.current.is_none() || self.has_large_batch || self.slow >= SLOW_IN_A_ROW
    }

    /// A round has begun, and ends with the entry at `last`.
    pub(super) fn began(&mut self, now: Duration, last: Index) {
        self.current.get_or_insert((now, last));
    }

    /// Takes the writes of the next round.
    pub(in crate::node::replica) fn take(&mut self) -> Vec<Queued> {
        (self.next_writes, self.next_bytes, self.has_large_batch) = (0, 0, false);
        let capacity = self.next.len();
        std::mem::replace(&mut self.next, Vec::with_capacity(capacity))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_quick_round_ends_the_overlap_although_later_ones_are_not_committed() {
        let (mut rounds, mut now) = (Rounds::default(), Duration::ZERO);
        let mut overlaps_after = |last, took| {
            rounds.began(now, Index(last));
            rounds.began(now, Index(last + 1));
            now += took;
            assert!(rounds.is_due(now, Index(last)));
            rounds.slow >= SLOW_IN_A_ROW
        };
        assert_eq!((1..100).find(|last| overlaps_after(*last, SLOW * 2)), Some(16));
        assert!(!overlaps_after(17, SLOW));
    }
}
