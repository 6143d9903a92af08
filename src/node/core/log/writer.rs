//! The write-ahead log's writer as a state machine without threads: it decides the next step from its orders and the host's
//! clock. Batches submitted during a sync share the next one (group commit). Segment maintenance (spare segments,
//! purging) is handed out, so that it never delays a batch.
//!
//! A host loops: it [takes](LogWriter::handle_command) every queued order, takes a [turn](LogWriter::poll), passes on the results and
//! performs the [`LogWriterAction`]. The node's threads do so on a real disk, the simulator on a simulated one.

use std::time::Duration;

use raftmap_storage::fs::Fs;
use raftmap_storage::types::Batch;
use raftmap_storage::{
    SpaceReclaimStep, StoreError, Wal, WalMaintenanceJob, WalMaintenanceOutcome, WalSyncOutcome,
};

use crate::node::core::effects::{LogSyncReport, ReplicaInput};
use crate::raft::BatchNumber;

/// Without a batch for this long, the witness of the last one is synced too.
const IDLE_LOG_SYNC_DELAY: Duration = Duration::from_millis(50);
/// The pause before a maintenance job is retried on a full disk.
const NO_SPACE_RETRY_DELAY: Duration = Duration::from_millis(500);
/// The pause after a shortage of another resource.
const RESOURCE_SHORTAGE_RETRY_DELAY: Duration = Duration::from_millis(100);
/// The polling interval while the log waits for a file or for space. The replica considers a disk stuck after an election timeout
/// without a report, so progress must be reported meanwhile.
const LOG_WRITER_POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Segments that are kept for reuse are deleted if the log needs none for this long. A snapshot may need their space.
const RECYCLED_SEGMENT_TIMEOUT: Duration = Duration::from_secs(10);

/// How often a log that is written looks for files that another program has deleted.
const FILE_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// A disk is quick while its latest [`FAST_SYNCS_BEFORE_INLINE_SYNC`] syncs took no longer than this.
const FAST_SYNC_DURATION_MAX: Duration = Duration::from_millis(5);
const FAST_SYNCS_BEFORE_INLINE_SYNC: u32 = 32;

/// A command for the writer. Orders are processed in sequence.
pub enum LogWriterCommand<F: Fs> {
    /// A batch to be made durable.
    Write(BatchNumber, Batch),
    /// The result of the maintenance job that was handed out.
    MaintenanceJobDone(Result<WalMaintenanceOutcome<F>, StoreError>),
    /// A step of giving disk space back, answered by [`ReplicaInput::Reclaimed`].
    Reclaim(SpaceReclaimStep),
    /// No more orders follow: finish what is queued.
    Stop,
}

/// The result of a turn.
pub struct LogWriterOutput<F: Fs> {
    /// An input for the replica.
    pub report: Option<ReplicaInput>,
    /// A maintenance job to run in the background. Its result comes back as an [`LogWriterCommand::MaintenanceJobDone`].
    pub job: Option<WalMaintenanceJob<F>>,
    /// The writer's own next step.
    pub step: LogWriterAction,
}

/// The writer's next step.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LogWriterAction {
    /// [`LogWriter::sync`], and [`LogWriter::on_synced`] when that has ended.
    Sync,
    /// [`LogWriter::sync_last_durability_witness`].
    SyncWitness,
    /// Wait for an order, or until this time.
    Wait(Option<Duration>),
    /// The writer was stopped, and everything that could be written is durable.
    End,
}

/// Decides when the log is written and synced. Times are those of the host's monotonic clock.
pub struct LogWriter<F: Fs> {
    wal: Wal<F>,
    /// When to poll again, while the first queued batch waits for a maintenance job to make room.
    poll_at: Option<Duration>,
    /// The state last reported to the replica.
    no_space: bool,
    /// When to retry a maintenance job that found no space, or was deferred.
    retry_at: Option<Duration>,
    /// When the last witness is synced; `None` once it is.
    idle_sync_at: Option<Duration>,
    /// When the segments that are kept for reuse are deleted; `None` if there are none.
    release_at: Option<Duration>,
    /// From when on the next sync also looks for deleted files.
    file_check_at: Duration,
    /// When the latest sync began.
    sync_started_at: Duration,
    /// Quick syncs in a row.
    fast_syncs: u32,
    stopping: bool,
}

impl<F: Fs> LogWriter<F> {
    /// A writer for an open log.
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
        }
    }

    /// Takes an order. Must not be called while a sync runs.
    ///
    /// # Errors
    /// A maintenance job or the log itself has failed permanently.
    pub fn handle_command(&mut self, command: LogWriterCommand<F>, now: Duration) -> Result<(), StoreError> {
        match command {
            LogWriterCommand::Write(number, batch) => {
                // The log must accept any entry that the Raft core accepts: a member may learn its cluster's limits late.
                let largest = batch.entries.iter().map(|entry| entry.payload.len()).max().unwrap_or(0);
                self.wal.raise_payload_limit(u32::try_from(largest).unwrap_or(u32::MAX));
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
        self.poll_at = None;
        self.wal.finish_maintenance_job(done)?;
        self.release_at = (self.wal.kept_bytes() > 0).then_some(now + RECYCLED_SEGMENT_TIMEOUT);
        Ok(())
    }

    /// Whether a batch would be durable almost at once: the queue is empty, and the disk is fast. The host is then waiting to
    /// sync the last witness, so it will take a turn by itself.
    pub fn can_sync_inline(&self) -> bool {
        self.fast_syncs >= FAST_SYNCS_BEFORE_INLINE_SYNC
            && self.idle_sync_at.is_some()
            && !self.wal.queued()
            && !self.wal.no_space()
            && !self.stopping
    }

    /// Decides the next step. Call once all queued orders are taken.
    pub fn poll(&mut self, now: Duration) -> LogWriterOutput<F> {
        if self.retry_at.is_some_and(|at| at <= now) {
            self.retry_at = None;
            self.wal.retry_maintenance();
        }
        if self.release_at.take_if(|at| *at <= now).is_some() {
            self.wal.release_kept_segments();
        }
        let job = if self.stopping { None } else { self.wal.next_maintenance_job() };
        let report = self
            .take_reclaim_outcome()
            .or_else(|| self.take_disk_full_change())
            .or_else(|| self.report_maintenance_progress(now));
        LogWriterOutput { report, job, step: self.next_step(now) }
    }

    /// Whether the requested step has ended. The report includes the state of the disk's space, since a poll has only one.
    fn take_reclaim_outcome(&mut self) -> Option<ReplicaInput> {
        let outcome = self.wal.take_space_reclaim_outcome()?;
        self.no_space = self.wal.no_space();
        Some(ReplicaInput::Reclaimed { outcome, no_space: self.no_space, disk: self.disk_usage().into() })
    }

    /// Whether the disk has filled up, or has room again.
    fn take_disk_full_change(&mut self) -> Option<ReplicaInput> {
        let before = std::mem::replace(&mut self.no_space, self.wal.no_space());
        (before != self.no_space).then_some(ReplicaInput::NoSpace(self.no_space))
    }

    /// Reports progress of the maintenance job that the log waits for. A full disk makes none: there the next sync reports.
    fn report_maintenance_progress(&mut self, now: Duration) -> Option<ReplicaInput> {
        self.poll_at.filter(|at| *at <= now && !self.wal.no_space())?;
        self.poll_at = Some(now + LOG_WRITER_POLL_INTERVAL);
        self.wal
            .has_maintenance_progressed()
            .then(|| self.sync_report(WalSyncOutcome::default(), LOG_WRITER_POLL_INTERVAL))
    }

    fn next_step(&mut self, now: Duration) -> LogWriterAction {
        let rewrite_at = self.wal.lacks_file().then_some(self.file_check_at);
        if self.wal.queued() && self.poll_at.is_none_or(|at| at <= now)
            || rewrite_at.is_some_and(|at| at <= now)
        {
            self.sync_started_at = now;
            return LogWriterAction::Sync;
        }
        match self.idle_sync_at {
            Some(at) if at <= now || self.stopping => LogWriterAction::SyncWitness,
            _ if self.stopping => LogWriterAction::End,
            quiet_at => LogWriterAction::Wait(
                [quiet_at, self.retry_at, self.poll_at, self.release_at, rewrite_at]
                    .into_iter()
                    .flatten()
                    .min(),
            ),
        }
    }

    /// One write and one sync of what is queued. Blocks for as long as the disk takes.
    ///
    /// # Errors
    /// The first failure is final: what reached the disk is unknown.
    pub fn sync(&mut self) -> Result<WalSyncOutcome, StoreError> {
        if self.sync_started_at >= self.file_check_at {
            self.file_check_at = self.sync_started_at + FILE_CHECK_INTERVAL;
            self.wal.rewrite_missing_files()?;
        }
        self.wal.sync()
    }

    /// Marks the log's end, after [`LogWriterAction::End`].
    ///
    /// # Errors
    /// As [`sync`](Self::sync).
    pub fn close(&mut self) -> Result<(), StoreError> {
        self.wal.close()
    }

    /// The sync has ended. Returns the report for the replica.
    #[must_use]
    pub fn on_synced(&mut self, synced: WalSyncOutcome, now: Duration) -> Option<ReplicaInput> {
        self.poll_at = synced.waiting_for_spare.then_some(now + LOG_WRITER_POLL_INTERVAL);
        self.idle_sync_at = Some(now + IDLE_LOG_SYNC_DELAY);
        let took = now.saturating_sub(self.sync_started_at);
        self.fast_syncs = if took <= FAST_SYNC_DURATION_MAX { self.fast_syncs.saturating_add(1) } else { 0 };
        synced.answered.then(|| self.sync_report(synced, took))
    }

    fn sync_report(&self, synced: WalSyncOutcome, sync_duration: Duration) -> ReplicaInput {
        ReplicaInput::Durable(LogSyncReport {
            through: synced.through.map(BatchNumber),
            sealed: synced.sealed,
            sync_duration,
            ..self.disk_usage()
        })
    }

    /// The state of the log's files.
    fn disk_usage(&self) -> LogSyncReport {
        LogSyncReport {
            disk_bytes: self.wal.disk_bytes(),
            log_bytes: self.wal.log_bytes(),
            log_capacity_bytes: self.wal.preallocated_bytes_if_nearly_full(),
            expects_spare: self.wal.expects_spare(),
            free_bytes: self.wal.free_bytes(),
            counters: self.wal.counters(),
            ..LogSyncReport::default()
        }
    }

    /// Makes the last witness durable. Blocks for as long as the disk takes.
    ///
    /// # Errors
    /// As [`sync`](Self::sync).
    pub fn sync_last_durability_witness(&mut self) -> Result<(), StoreError> {
        self.idle_sync_at = None;
        self.wal.sync_last_witness()
    }
}

#[cfg(test)]
mod tests;
