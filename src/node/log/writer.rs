//! The log writer without its threads: what is to be done with the log next, by what was handed in and by the
//! host's clock. Whatever is handed in while a sync runs joins the next one. The log's chores (spare
//! segments, purging) are given out, so that they never stand in a batch's way.
//!
//! A host goes round and round: it [takes](LogWriter::take) every order that waits, takes a
//! [turn](LogWriter::turn), passes on what comes of it and does its [`Step`]. The node's threads do so over a
//! real disk, a simulated world over a made-up one.

use std::time::Duration;

use raftmap_storage::fs::Fs;
use raftmap_storage::types::Batch;
use raftmap_storage::{Chore, ChoreDone, StoreError, Synced, Wal};

use crate::node::host::{Durable, Input};
use crate::raft::BatchNumber;

/// Without a batch for this long, the witness of the last one is synced too.
const QUIET: Duration = Duration::from_millis(50);
/// How long to wait before asking a full disk for space again.
const NO_SPACE_PAUSE: Duration = Duration::from_millis(500);
/// How long to wait where something else was short.
const SHORTAGE_PAUSE: Duration = Duration::from_millis(100);
/// How often a log that waits for a file or for space is looked after: a disk that is at work meanwhile must
/// not pass for a stuck one, which it does after an election timeout without news.
const LOOK: Duration = Duration::from_millis(50);

/// A disk is quick while its latest [`QUICK_SYNCS`] syncs took no longer than this.
const QUICK: Duration = Duration::from_millis(5);
const QUICK_SYNCS: u32 = 32;

/// What the writer is told, in order.
pub enum Order<F: Fs> {
    /// A batch to be made durable.
    Write(BatchNumber, Batch),
    /// What came of the chore that was given out.
    ChoreDone(Result<ChoreDone<F>, StoreError>),
    /// No more orders follow: finish what is queued.
    Stop,
}

/// What a turn comes to.
pub struct Turn<F: Fs> {
    /// For the replica.
    pub tell: Option<Input>,
    /// To be run beside the writer; it ends as an [`Order::ChoreDone`].
    pub chore: Option<Chore<F>>,
    /// What the writer itself goes on with.
    pub step: Step,
}

/// What the writer goes on with.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Step {
    /// [`LogWriter::sync`], and [`LogWriter::synced`] when that has ended.
    Sync,
    /// [`LogWriter::sync_witness`].
    SyncWitness,
    /// Nothing until an order comes or the clock shows this.
    Wait(Option<Duration>),
    /// Nothing any more: it was stopped, and what could be written is durable.
    End,
}

/// See the module's description. Times are those of the host's monotonic clock.
pub struct LogWriter<F: Fs> {
    wal: Wal<F>,
    /// When to look again, while the queue's front waits for a chore to make room.
    look_at: Option<Duration>,
    /// What the replica was told last.
    no_space: bool,
    /// When a chore is tried again that found no space, or was put off.
    retry_at: Option<Duration>,
    /// When the last witness is synced; `None` once it is.
    quiet_at: Option<Duration>,
    /// When the latest sync began.
    began: Duration,
    /// Quick syncs in a row.
    quick: u32,
    stopping: bool,
}

impl<F: Fs> LogWriter<F> {
    /// Goes on with an open log.
    pub fn new(wal: Wal<F>) -> Self {
        Self {
            wal,
            look_at: None,
            no_space: false,
            retry_at: None,
            quiet_at: None,
            began: Duration::ZERO,
            quick: 0,
            stopping: false,
        }
    }

    /// Takes an order. Not while a sync runs.
    ///
    /// # Errors
    /// A chore or the log itself has failed, for good.
    pub fn take(&mut self, order: Order<F>, now: Duration) -> Result<(), StoreError> {
        match order {
            Order::Write(number, batch) => {
                // What the core takes in, the log has room for: a member may hear of its cluster's limits late.
                let largest = batch.entries.iter().map(|entry| entry.payload.len()).max().unwrap_or(0);
                self.wal.allow(u32::try_from(largest).unwrap_or(u32::MAX));
                self.wal.push(number.0, batch)
            }
            Order::ChoreDone(done) => self.chore_done(done?, now),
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
        self.wal.chore_done(done)
    }

    /// Whether a batch would be durable in a moment: nothing is before it, and the disk is quick. The host is then
    /// waiting to sync the last witness, so it will take a turn by itself.
    pub fn is_quick(&self) -> bool {
        self.quick >= QUICK_SYNCS
            && self.quiet_at.is_some()
            && !self.wal.queued()
            && !self.wal.no_space()
            && !self.stopping
    }

    /// What comes next, once every order that waits was taken.
    pub fn turn(&mut self, now: Duration) -> Turn<F> {
        if self.retry_at.is_some_and(|at| at <= now) {
            self.retry_at = None;
            self.wal.retry_chores();
        }
        let chore = if self.stopping { None } else { self.wal.next_chore() };
        let tell = self.news_of_space().or_else(|| self.news_of_chore(now));
        Turn { tell, chore, step: self.next(now) }
    }

    /// Whether the disk has filled up, or has room again.
    fn news_of_space(&mut self) -> Option<Input> {
        let before = std::mem::replace(&mut self.no_space, self.wal.no_space());
        (before != self.no_space).then_some(Input::NoSpace(self.no_space))
    }

    /// That the disk is at work on what the log waits for. On a full one nothing is: there the next sync
    /// tells.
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
            quiet_at => Step::Wait([quiet_at, self.retry_at, self.look_at].into_iter().flatten().min()),
        }
    }

    /// One write and one sync of what is queued. Blocks for as long as the disk takes.
    ///
    /// # Errors
    /// The first failure is final: what reached the disk is unknown.
    pub fn sync(&mut self) -> Result<Synced, StoreError> {
        self.wal.sync()
    }

    /// The sync has ended. Returns the replica's news of it.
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
            disk_bytes: self.wal.disk_bytes(),
            log_bytes: self.wal.log_bytes(),
            places: self.wal.places(),
            free_bytes: self.wal.free_bytes(),
            counters: self.wal.counters(),
        })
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
