//! The write-ahead log's writer as a state machine without threads: it decides the next step from its orders and the host's
//! clock. Batches submitted during a sync share the next one (group commit). Segment maintenance (chores: spare segments,
//! purging) is handed out, so that it never delays a batch.
//!
//! A host loops: it [takes](LogWriter::take) every queued order, takes a [turn](LogWriter::turn), passes on the results and
//! performs the [`Step`]. The node's threads do so on a real disk, the simulator on a simulated one.

use std::time::Duration;

use raftmap_storage::fs::Fs;
use raftmap_storage::types::Batch;
use raftmap_storage::{Chore, ChoreDone, Reclaim, StoreError, Synced, Wal};

use crate::node::host::{Durable, Input};
use crate::raft::BatchNumber;

/// Without a batch for this long, the witness of the last one is synced too.
const QUIET: Duration = Duration::from_millis(50);
/// The pause before a chore is retried on a full disk.
const NO_SPACE_PAUSE: Duration = Duration::from_millis(500);
/// The pause after a shortage of another resource.
const SHORTAGE_PAUSE: Duration = Duration::from_millis(100);
/// The polling interval while the log waits for a file or for space. The replica considers a disk stuck after an election timeout
/// without a report, so progress must be reported meanwhile.
const LOOK: Duration = Duration::from_millis(50);

/// Segments that are kept for reuse are deleted if the log needs none for this long. A snapshot may need their space.
const KEPT_FOR: Duration = Duration::from_secs(10);

/// A disk is quick while its latest [`QUICK_SYNCS`] syncs took no longer than this.
const QUICK: Duration = Duration::from_millis(5);
const QUICK_SYNCS: u32 = 32;

/// A command for the writer. Orders are processed in sequence.
pub enum Order<F: Fs> {
    /// A batch to be made durable.
    Write(BatchNumber, Batch),
    /// The result of the chore that was handed out.
    ChoreDone(Result<ChoreDone<F>, StoreError>),
    /// A step of giving disk space back, answered by [`Input::Reclaimed`].
    Reclaim(Reclaim),
    /// No more orders follow: finish what is queued.
    Stop,
}

/// The result of a turn.
pub struct Turn<F: Fs> {
    /// An input for the replica.
    pub tell: Option<Input>,
    /// A chore to run in the background. Its result comes back as an [`Order::ChoreDone`].
    pub chore: Option<Chore<F>>,
    /// The writer's own next step.
    pub step: Step,
}

/// The writer's next step.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Step {
    /// [`LogWriter::sync`], and [`LogWriter::synced`] when that has ended.
    Sync,
    /// [`LogWriter::sync_witness`].
    SyncWitness,
    /// Wait for an order, or until this time.
    Wait(Option<Duration>),
    /// The writer was stopped, and everything that could be written is durable.
    End,
}

/// Decides when the log is written and synced. Times are those of the host's monotonic clock.
pub struct LogWriter<F: Fs> {
    wal: Wal<F>,
    /// When to poll again, while the first queued batch waits for a chore to make room.
    look_at: Option<Duration>,
    /// The state last reported to the replica.
    no_space: bool,
    /// When to retry a chore that found no space, or was deferred.
    retry_at: Option<Duration>,
    /// When the last witness is synced; `None` once it is.
    quiet_at: Option<Duration>,
    /// When the segments that are kept for reuse are deleted; `None` if there are none.
    release_at: Option<Duration>,
    /// When the latest sync began.
    began: Duration,
    /// Quick syncs in a row.
    quick: u32,
    stopping: bool,
}

impl<F: Fs> LogWriter<F> {
    /// A writer for an open log.
    pub fn new(wal: Wal<F>) -> Self {
        Self {
            wal,
            look_at: None,
            no_space: false,
            retry_at: None,
            quiet_at: None,
            release_at: None,
            began: Duration::ZERO,
            quick: 0,
            stopping: false,
        }
    }

    /// Takes an order. Must not be called while a sync runs.
    ///
    /// # Errors
    /// A chore or the log itself has failed permanently.
    pub fn take(&mut self, order: Order<F>, now: Duration) -> Result<(), StoreError> {
        match order {
            Order::Write(number, batch) => {
                // The log must accept any entry that the Raft core accepts: a member may learn its cluster's limits late.
                let largest = batch.entries.iter().map(|entry| entry.payload.len()).max().unwrap_or(0);
                self.wal.allow(u32::try_from(largest).unwrap_or(u32::MAX));
                self.wal.push(number.0, batch)
            }
            Order::ChoreDone(done) => self.chore_done(done?, now),
            Order::Reclaim(step) => {
                self.wal.reclaim(step);
                Ok(())
            }
            Order::Stop => {
                self.stopping = true;
                Ok(())
            }
        }
    }

    fn chore_done(&mut self, done: ChoreDone<F>, now: Duration) -> Result<(), StoreError> {
        if done.no_space() {
            self.retry_at = Some(now + NO_SPACE_PAUSE);
        } else if done.is_put_off() {
            self.retry_at = Some(now + SHORTAGE_PAUSE);
        }
        self.look_at = None;
        self.wal.chore_done(done)?;
        self.release_at = (self.wal.kept_bytes() > 0).then_some(now + KEPT_FOR);
        Ok(())
    }

    /// Whether a batch would be durable almost at once: the queue is empty, and the disk is fast. The host is then waiting to
    /// sync the last witness, so it will take a turn by itself.
    pub fn is_quick(&self) -> bool {
        self.quick >= QUICK_SYNCS
            && self.quiet_at.is_some()
            && !self.wal.queued()
            && !self.wal.no_space()
            && !self.stopping
    }

    /// Decides the next step. Call once all queued orders are taken.
    pub fn turn(&mut self, now: Duration) -> Turn<F> {
        if self.retry_at.is_some_and(|at| at <= now) {
            self.retry_at = None;
            self.wal.retry_chores();
        }
        if self.release_at.take_if(|at| *at <= now).is_some() {
            self.wal.release_kept_segments();
        }
        let chore = if self.stopping { None } else { self.wal.next_chore() };
        let tell =
            self.news_of_reclaim().or_else(|| self.news_of_space()).or_else(|| self.news_of_chore(now));
        Turn { tell, chore, step: self.next(now) }
    }

    /// Whether the requested step has ended. The report includes the news of space, since a turn has only one.
    fn news_of_reclaim(&mut self) -> Option<Input> {
        let outcome = self.wal.reclaimed()?;
        self.no_space = self.wal.no_space();
        Some(Input::Reclaimed { outcome, no_space: self.no_space, disk: self.disk().into() })
    }

    /// Whether the disk has filled up, or has room again.
    fn news_of_space(&mut self) -> Option<Input> {
        let before = std::mem::replace(&mut self.no_space, self.wal.no_space());
        (before != self.no_space).then_some(Input::NoSpace(self.no_space))
    }

    /// Reports progress of the chore that the log waits for. A full disk makes none: there the next sync reports.
    fn news_of_chore(&mut self, now: Duration) -> Option<Input> {
        self.look_at.filter(|at| *at <= now && !self.wal.no_space())?;
        self.look_at = Some(now + LOOK);
        self.wal.chore_got_on().then(|| self.news(Synced::default(), LOOK))
    }

    fn next(&mut self, now: Duration) -> Step {
        if self.wal.queued() && self.look_at.is_none_or(|at| at <= now) {
            self.began = now;
            return Step::Sync;
        }
        match self.quiet_at {
            Some(at) if at <= now || self.stopping => Step::SyncWitness,
            _ if self.stopping => Step::End,
            quiet_at => Step::Wait(
                [quiet_at, self.retry_at, self.look_at, self.release_at].into_iter().flatten().min(),
            ),
        }
    }

    /// One write and one sync of what is queued. Blocks for as long as the disk takes.
    ///
    /// # Errors
    /// The first failure is final: what reached the disk is unknown.
    pub fn sync(&mut self) -> Result<Synced, StoreError> {
        self.wal.sync()
    }

    /// The sync has ended. Returns the report for the replica.
    #[must_use]
    pub fn synced(&mut self, synced: Synced, now: Duration) -> Option<Input> {
        self.look_at = synced.waiting_for_spare.then_some(now + LOOK);
        self.quiet_at = Some(now + QUIET);
        let took = now.saturating_sub(self.began);
        self.quick = if took <= QUICK { self.quick.saturating_add(1) } else { 0 };
        synced.answered.then(|| self.news(synced, took))
    }

    fn news(&self, synced: Synced, took: Duration) -> Input {
        Input::Durable(Durable {
            through: synced.through.map(BatchNumber),
            sealed: synced.sealed,
            took,
            ..self.disk()
        })
    }

    /// The state of the log's files.
    fn disk(&self) -> Durable {
        Durable {
            disk_bytes: self.wal.disk_bytes(),
            log_bytes: self.wal.log_bytes(),
            places: self.wal.places(),
            expects_spare: self.wal.expects_spare(),
            free_bytes: self.wal.free_bytes(),
            counters: self.wal.counters(),
            ..Durable::default()
        }
    }

    /// Makes the last witness durable. Blocks for as long as the disk takes.
    ///
    /// # Errors
    /// As [`sync`](Self::sync).
    pub fn sync_witness(&mut self) -> Result<(), StoreError> {
        self.quiet_at = None;
        self.wal.idle()
    }
}

#[cfg(test)]
mod tests;
