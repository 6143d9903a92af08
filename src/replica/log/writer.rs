//! Decides when the write-ahead log is written and synced.
//!
//! [`LogWriter`] is a state machine without threads or a clock. Its *driver*, the node's log thread or the simulator,
//! repeats these steps:
//!
//! 1. It passes every queued command to [`LogWriter::handle_command`]. So all batches that were submitted during one
//!    sync share the next sync (group commit).
//! 2. It calls [`LogWriter::poll`], forwards the report to the replica, and starts the maintenance job, if there is
//!    any.
//! 3. It performs the returned [`LogWriterAction`]: it syncs, or waits for the next command.
//!
//! The log is a series of files called *segments*. *Maintenance jobs* create *spare* segments in advance, and recycle
//! or delete old segments. They run in the background, so that they do not delay a batch.
//!
//! After each sync the log appends a *witness*, a small record which proves that everything before it was durable.
//! Recovery uses witnesses to tell corruption from a torn write. A witness is synced with the next batch, or by itself
//! once the log is idle. The only exception is the end of a [private map](crate::replica::machine::private)'s run: see
//! [`LogWriter::for_private_map`].

use std::time::Duration;

use raftmap_storage::fs::Fs;
use raftmap_storage::types::Batch;
use raftmap_storage::{
    SpaceReclaimStep, StoreError, Wal, WalMaintenanceJob, WalMaintenanceOutcome, WalSyncOutcome,
};

use super::election::SoleElection;
use crate::kv::Proposal;
use crate::raft::BatchNumber;
use crate::raft::entry::COMMAND_ENTRY_TAG;
use crate::replica::effects::{LogSyncReport, ReplicaInput};

/// The time without a batch after which the witness of the last batch is synced by itself.
const IDLE_LOG_SYNC_DELAY: Duration = Duration::from_millis(50);
/// The pause before a maintenance job is retried on a full disk.
const NO_SPACE_RETRY_DELAY: Duration = Duration::from_millis(500);
/// The pause before a maintenance job is retried after a shortage of another resource, such as file descriptors.
const RESOURCE_SHORTAGE_RETRY_DELAY: Duration = Duration::from_millis(100);
/// The polling interval while the log waits for a spare segment or for disk space. The replica considers a disk stuck
/// after an election timeout without a report, so progress must be reported during the wait.
const LOG_WRITER_POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Segments that are kept for reuse are deleted if the log needs none of them for this long. A snapshot may need their
/// space.
const RECYCLED_SEGMENT_TIMEOUT: Duration = Duration::from_secs(10);

/// The interval at which a log that is being written checks whether another program has deleted any of its files.
const FILE_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// The longest sync that counts as fast.
const FAST_SYNC_DURATION_MAX: Duration = Duration::from_millis(5);
/// The number of fast syncs in a row after which a batch may be synced on the replica's own thread.
const FAST_SYNCS_BEFORE_INLINE_SYNC: u32 = 32;

/// A command for the writer. Commands are processed in order.
pub enum LogWriterCommand<F: Fs> {
    /// Make this batch durable.
    Write(BatchNumber, Batch),
    /// The maintenance job from an earlier poll has ended with this result.
    MaintenanceJobDone(Result<WalMaintenanceOutcome<F>, StoreError>),
    /// Take a step of freeing disk space, and answer with [`ReplicaInput::Reclaimed`].
    Reclaim(SpaceReclaimStep),
    /// Finish what is queued. No more commands follow.
    Stop,
}

/// The result of [`LogWriter::poll`].
pub struct LogWriterOutput<F: Fs> {
    /// An input for the replica.
    pub report: Option<ReplicaInput>,
    /// A maintenance job to run in the background. Its result comes back as [`LogWriterCommand::MaintenanceJobDone`].
    pub job: Option<WalMaintenanceJob<F>>,
    /// What the driver must do next.
    pub step: LogWriterAction,
}

/// What the driver must do after a poll.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LogWriterAction {
    /// Call [`LogWriter::sync`], and then [`LogWriter::on_synced`] with the outcome.
    Sync,
    /// Call [`LogWriter::sync_last_durability_witness`].
    SyncWitness,
    /// Wait for the next command, but no longer than until the given time, if there is any.
    Wait(Option<Duration>),
    /// Call [`LogWriter::close`]. The writer was stopped, and everything that could be written is durable.
    End,
}

/// Decides when the log is written and synced. All times are those of the driver's monotonic clock.
pub struct LogWriter<F: Fs> {
    wal: Wal<F>,
    /// When to try the first queued batch again, while that batch waits for a spare segment. `None` if no batch waits.
    poll_at: Option<Duration>,
    /// Whether the disk was full according to the last report to the replica.
    no_space: bool,
    /// When to retry a maintenance job that lacked disk space or another resource.
    retry_at: Option<Duration>,
    /// When to sync the last witness. `None` if that witness is durable.
    idle_sync_at: Option<Duration>,
    /// When to delete the segments that are kept for reuse. `None` if there are none.
    release_at: Option<Duration>,
    /// The time from which the next sync also checks for deleted files.
    file_check_at: Duration,
    /// When the latest sync began.
    sync_started_at: Duration,
    /// The number of fast syncs in a row.
    fast_syncs: u32,
    /// Whether [`LogWriterCommand::Stop`] has arrived.
    stopping: bool,
    /// Whether the log is that of a private map.
    is_private: bool,
    /// Whether the latest batch only closes a private map's session, and shares its sync with no other batch.
    ends_with_session_close: bool,
    election: SoleElection,
}

impl<F: Fs> LogWriter<F> {
    /// Creates a writer for an open log.
    pub fn new(wal: Wal<F>) -> Self {
        Self {
            wal,
            poll_at: None,
            no_space: false,
            retry_at: None,
            idle_sync_at: None,
            release_at: None,
            file_check_at: FILE_CHECK_INTERVAL,
            sync_started_at: Duration::ZERO,
            fast_syncs: 0,
            stopping: false,
            is_private: false,
            ends_with_session_close: false,
            election: SoleElection::default(),
        }
    }

    /// Creates a writer for the log of a private map, which saves a sync when it stops.
    ///
    /// Such a map's last entry usually closes its client's session. The sync of that entry has made the witnesses of all
    /// writes durable. Its own witness needs no sync, because the next run closes any session that it finds. After a
    /// takeover of a shared map, such a session expires instead.
    pub fn for_private_map(wal: Wal<F>) -> Self {
        Self { is_private: true, ..Self::new(wal) }
    }

    /// Declares that the node starts as its cluster's only member, so that its election need not wait for disk space.
    pub fn start_alone(&mut self) {
        self.election = SoleElection::begin();
    }

    /// Accepts a command. Must not be called while a sync is running.
    ///
    /// # Errors
    /// A maintenance job or the log itself has failed permanently.
    pub fn handle_command(&mut self, command: LogWriterCommand<F>, now: Duration) -> Result<(), StoreError> {
        match command {
            LogWriterCommand::Write(number, batch) => {
                // The log must accept any entry that the Raft core has accepted. A member may learn its cluster's
                // limits only after it has opened the log.
                let largest = batch.entries.iter().map(|entry| entry.payload.len()).max().unwrap_or(0);
                self.wal.raise_payload_limit(u32::try_from(largest).unwrap_or(u32::MAX));

                self.ends_with_session_close =
                    self.is_private && !self.wal.queued() && only_closes_session(&batch);
                self.election.on_batch(number.0, &batch);
                self.wal.push(number.0, batch)
            }
            LogWriterCommand::MaintenanceJobDone(done) => self.on_maintenance_job_done(done?, now),
            LogWriterCommand::Reclaim(step) => {
                self.wal.begin_space_reclaim(step);
                Ok(())
            }
            LogWriterCommand::Stop => {
                self.stopping = true;
                Ok(())
            }
        }
    }

    /// Passes the outcome of a maintenance job to the log, and schedules a retry if the job lacked a resource.
    fn on_maintenance_job_done(
        &mut self,
        done: WalMaintenanceOutcome<F>,
        now: Duration,
    ) -> Result<(), StoreError> {
        if done.no_space() {
            self.retry_at = Some(now + NO_SPACE_RETRY_DELAY);
        } else if done.is_put_off() {
            self.retry_at = Some(now + RESOURCE_SHORTAGE_RETRY_DELAY);
        }

        // A batch that has waited for this job can be tried again at once.
        self.poll_at = None;
        self.wal.finish_maintenance_job(done)?;
        self.release_at = (self.wal.kept_bytes() > 0).then_some(now + RECYCLED_SEGMENT_TIMEOUT);
        Ok(())
    }

    /// Returns whether a new batch would be written at once, with no other batch before it.
    pub fn is_ready_for_batch(&self) -> bool {
        !self.wal.queued() && !self.wal.no_space() && !self.stopping
    }

    /// Returns whether the latest syncs were fast, and the last of them was only a moment ago.
    pub fn is_disk_fast(&self) -> bool {
        self.fast_syncs >= FAST_SYNCS_BEFORE_INLINE_SYNC && self.idle_sync_at.is_some()
    }

    /// Runs the timers that are due, and decides the next step. Call this after all queued commands have been handled.
    pub fn poll(&mut self, now: Duration) -> LogWriterOutput<F> {
        if self.retry_at.is_some_and(|at| at <= now) {
            self.retry_at = None;
            self.wal.retry_maintenance();
        }
        if self.release_at.is_some_and(|at| at <= now) {
            self.release_at = None;
            self.wal.release_kept_segments();
        }

        let job = if self.stopping { None } else { self.wal.next_maintenance_job() };

        // A poll returns at most one report. These are in the order of their importance.
        let report = self
            .take_reclaim_outcome()
            .or_else(|| self.take_disk_full_change())
            .or_else(|| self.report_maintenance_progress(now));

        LogWriterOutput { report, job, step: self.next_step(now) }
    }

    /// Returns the report of a step of freeing disk space, if that step has ended. The report also tells whether the
    /// disk is full, because a poll returns only one report.
    fn take_reclaim_outcome(&mut self) -> Option<ReplicaInput> {
        let outcome = self.wal.take_space_reclaim_outcome()?;
        self.no_space = self.wal.no_space();
        Some(ReplicaInput::Reclaimed { outcome, no_space: self.no_space, disk: self.disk_usage().into() })
    }

    /// Returns a report if the disk has filled up, or has space again, since the last report.
    fn take_disk_full_change(&mut self) -> Option<ReplicaInput> {
        let no_space = self.wal.no_space();
        if no_space == self.no_space {
            return None;
        }

        self.no_space = no_space;
        Some(ReplicaInput::NoSpace(no_space))
    }

    /// Returns an empty sync report if a batch waits for a maintenance job, and that job is making progress. The report
    /// shows the replica that the disk is not stuck. On a full disk the job makes no progress, and the retried sync
    /// reports instead.
    fn report_maintenance_progress(&mut self, now: Duration) -> Option<ReplicaInput> {
        let poll_at = self.poll_at?;
        if now < poll_at || self.wal.no_space() {
            return None;
        }
        self.poll_at = Some(now + LOG_WRITER_POLL_INTERVAL);

        let has_progressed = self.wal.has_maintenance_progressed();
        has_progressed.then(|| self.sync_report(WalSyncOutcome::default(), LOG_WRITER_POLL_INTERVAL))
    }

    /// Decides what the driver does next.
    fn next_step(&mut self, now: Duration) -> LogWriterAction {
        // If a file of the log was deleted and could not be written again yet, a sync retries that at the next check.
        let rewrite_at = self.wal.lacks_file().then_some(self.file_check_at);
        let is_batch_due = self.wal.queued() && self.poll_at.is_none_or(|at| at <= now);
        if is_batch_due || rewrite_at.is_some_and(|at| at <= now) {
            self.sync_started_at = now;
            return LogWriterAction::Sync;
        }

        if self.stopping && self.ends_with_session_close && !self.wal.queued() {
            self.wal.waive_last_witness();
        }

        // Sync the last witness once the log has been idle for a while, and before the writer ends.
        if let Some(at) = self.idle_sync_at
            && (at <= now || self.stopping)
        {
            return LogWriterAction::SyncWitness;
        }
        if self.stopping {
            return LogWriterAction::End;
        }

        let timers = [self.idle_sync_at, self.retry_at, self.poll_at, self.release_at, rewrite_at];
        LogWriterAction::Wait(timers.into_iter().flatten().min())
    }

    /// Writes the queued batches with one write and one sync. Blocks for as long as the disk takes.
    ///
    /// # Errors
    /// The disk has failed. The first failure is final, because it is unknown what has reached the disk.
    pub fn sync(&mut self) -> Result<WalSyncOutcome, StoreError> {
        if self.sync_started_at >= self.file_check_at {
            self.file_check_at = self.sync_started_at + FILE_CHECK_INTERVAL;
            self.wal.rewrite_missing_files()?;
        }

        self.wal.sync()
    }

    /// Marks the end of the log. Call this after [`LogWriterAction::End`].
    ///
    /// # Errors
    /// The disk has failed, as in [`sync`](Self::sync).
    pub fn close(&mut self) -> Result<(), StoreError> {
        self.wal.close()
    }

    /// Records the end of a sync. Returns the report for the replica, or `None` if the sync got no response from the
    /// disk.
    #[must_use]
    pub fn on_synced(&mut self, synced: WalSyncOutcome, now: Duration) -> Option<ReplicaInput> {
        self.poll_at = synced.waiting_for_spare.then_some(now + LOG_WRITER_POLL_INTERVAL);
        self.idle_sync_at = Some(now + IDLE_LOG_SYNC_DELAY);

        let took = now.saturating_sub(self.sync_started_at);
        self.fast_syncs = if took <= FAST_SYNC_DURATION_MAX { self.fast_syncs.saturating_add(1) } else { 0 };

        if !synced.answered {
            return None;
        }
        let through =
            self.election.on_synced(synced.through, synced.waiting_for_spare && self.wal.no_space());
        Some(self.sync_report(WalSyncOutcome { through, ..synced }, took))
    }

    /// Builds the replica's input for the outcome of a sync.
    fn sync_report(&self, synced: WalSyncOutcome, sync_duration: Duration) -> ReplicaInput {
        ReplicaInput::Durable(LogSyncReport {
            through: synced.through.map(BatchNumber),
            sealed: synced.sealed,
            sync_duration,
            ..self.disk_usage()
        })
    }

    /// Returns a report with only the state of the log's files filled in.
    fn disk_usage(&self) -> LogSyncReport {
        let takes_entries = !self.election.is_unwritten();
        LogSyncReport {
            disk_bytes: self.wal.disk_bytes(),
            log_bytes: self.wal.log_bytes(),
            log_capacity_bytes: if takes_entries {
                self.wal.preallocated_bytes_if_nearly_full()
            } else {
                Some(0)
            },
            expects_spare: takes_entries && self.wal.expects_spare(),
            counters: self.wal.counters(),
            ..LogSyncReport::default()
        }
    }

    /// Makes the last witness durable. Blocks for as long as the disk takes.
    ///
    /// # Errors
    /// The disk has failed, as in [`sync`](Self::sync).
    pub fn sync_last_durability_witness(&mut self) -> Result<(), StoreError> {
        self.idle_sync_at = None;
        self.wal.sync_last_witness()
    }
}

/// Returns whether `batch` consists of one entry that closes a session.
fn only_closes_session(batch: &Batch) -> bool {
    let Batch { entries, hard_state: None, truncate: None, snapshot: None } = batch else { return false };
    let [only] = entries.as_slice() else { return false };
    only.payload.strip_prefix(&[COMMAND_ENTRY_TAG]).is_some_and(Proposal::is_session_close)
}

#[cfg(test)]
mod tests;
