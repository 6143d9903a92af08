//! Batches a leader's writes into replication rounds. A round costs as much as a hundred writes: messages, wake-ups, and a sync on
//! every member. So under load, writes that arrive during a round wait for its commit, and share the next one.
//!
//! A write that finds few others pending starts a round at once. Where all rounds are slow, they overlap instead.

use std::time::Duration;

use super::Asker;
use crate::kv::Request;

/// A round that takes longer is slow.
const SLOW: Duration = Duration::from_millis(5);
/// This many slow rounds in a row show a distant quorum or slow disks. Fewer may be due to a snapshot, or to busy processors.
const SLOW_IN_A_ROW: u8 = 16;
/// The longest that a round delays the next one.
const WAIT_MAX: Duration = Duration::from_millis(20);
/// Writes that are worth a round of their own: by their number, or by their bytes.
const FULL: (usize, usize) = (1_024, 512 << 10);

/// A write that is not proposed yet.
#[derive(Debug)]
pub(super) struct Queued {
    pub(super) asker: Asker,
    pub(super) request: Request,
    pub(super) arrived: Duration,
}

#[derive(Debug, Default)]
pub(super) struct Rounds {
    /// In order of arrival.
    next: Vec<Queued>,
    next_bytes: usize,
    /// When the round in progress began.
    began: Option<Duration>,
    /// The number of slow rounds since the last quick one.
    slow: u8,
}

impl Rounds {
    /// Adds a write of this size to the next round. Returns whether that round is full.
    pub(super) fn add(&mut self, write: Queued, bytes: usize) -> bool {
        self.next_bytes += bytes;
        self.next.push(write);
        self.next.len() >= FULL.0 || self.next_bytes >= FULL.1
    }

    pub(super) fn waiting(&self) -> usize {
        self.next.len()
    }

    /// Whether the next round may begin, given whether the whole log is committed.
    pub(super) fn is_due(&mut self, now: Duration, is_committed: bool) -> bool {
        let Some(took) = self.began.map(|began| now.saturating_sub(began)) else { return true };
        if is_committed || took > WAIT_MAX {
            (self.began, self.slow) = (None, if took > SLOW { self.slow.saturating_add(1) } else { 0 });
        }
        self.began.is_none() || self.slow >= SLOW_IN_A_ROW
    }

    /// Takes the writes of the next round.
    pub(super) fn begin(&mut self, now: Duration) -> Vec<Queued> {
        if self.next.is_empty() {
            return Vec::new();
        }
        self.began.get_or_insert(now);
        self.next_bytes = 0;
        let capacity = self.next.len();
        std::mem::replace(&mut self.next, Vec::with_capacity(capacity))
    }
}
