//! A node's log writer thread and job threads. Their durability reports are checked against the disk.

use std::time::Duration;

use raftmap::kv::SnapshotImage;
use raftmap::raft::membership::configuration::Configuration;
use raftmap::replica::log::evicted::SegmentJob;
use raftmap::replica::machine::{BackgroundJob, LogSyncReport, ReplicaInput};
use raftmap::storage::RecoveredLog;
use raftmap::storage::model::PowerCutEffect;
use raftmap::storage::snapshot::SnapshotError;
use raftmap::storage::types::frame_len;
use raftmap::wire::client::{Refusal, Response, ResponseBody};

use crate::atlas::DiskDamage;
use crate::damage::is_segment;
use crate::shadow::ModelLog;
use crate::table_jobs::{is_table_job, with_fault};
use crate::world::{NodeEvent, World};

/// The fewest batches between two comparisons of the durable state with the disk. Recovery also compares them after each crash,
/// but by then a premature durability report may have come true.
const DISK_CHECK_BATCHES: u64 = 128;
/// The value of [`DISK_CHECK_BATCHES`] in worlds with `checks_disks_often`.
const FREQUENT_DISK_CHECK_BATCHES: u64 = 32;
/// The bytes that disk checks may read per batch, on average.
const CHECKED_BYTES_PER_BATCH: u64 = 512;

/// The start times of the disk calls of a node's threads. Each thread waits only for its own call, so a later sync may end first.
#[derive(Default)]
pub struct DiskCallStarts {
    sync: Duration,
    segment_maintenance: Duration,
    job: Duration,
    /// The start time of the latest sync that has completed.
    last_completed_sync: Duration,
}

impl World {
    // ---- The log's threads ----

    pub fn run_log_writer(&mut self, node_index: usize) {
        let node = &mut self.nodes[node_index];
        let clock = node.monotonic_time(self.now);
        let Some(process) = &mut node.process else { return };
        let done = match process.writer.step(clock) {
            Ok(done) => done,
            Err(error) => return self.on_log_failure(node_index, &error),
        };
        if done.started_maintenance {
            process.disk_call_starts.segment_maintenance = self.now;
        }
        if done.started_sync {
            process.disk_call_starts.sync = self.now;
        }
        self.report_writer_result(node_index, done.input);
        if done.started_maintenance {
            let time = self.draw_long_disk_duration(node_index, self.setup.maintenance_slowdown);
            self.schedule_node_event(node_index, time, NodeEvent::SegmentMaintenance);
            if self.nodes[node_index].crashes_in_next_job {
                return self.crash_and_restart(node_index);
            }
        }
        if done.started_sync {
            let time = self.draw_sync_duration(node_index);
            self.schedule_node_event(node_index, time, NodeEvent::Sync);
        }
        if let Some(until) = done.wait_until {
            self.set_writer_alarm(node_index, until.saturating_sub(clock));
        }
    }

    /// Wakes the log thread after `wait` on the node's clock, unless an earlier alarm is set. An extra microsecond keeps rounding
    /// from waking it too early.
    fn set_writer_alarm(&mut self, node_index: usize, wait: Duration) {
        let time = self.nodes[node_index].to_true_duration(wait) + Duration::from_micros(1);
        let due = self.now + time;
        let Some(process) = &mut self.nodes[node_index].process else { return };
        if process.writer.wake_at.is_none_or(|earlier| due < earlier) {
            process.writer.wake_at = Some(due);
            self.schedule_node_event(node_index, time, NodeEvent::Alarm);
        }
    }

    pub fn on_writer_alarm(&mut self, node_index: usize) {
        let now = self.now;
        let Some(process) = &mut self.nodes[node_index].process else { return };
        // An earlier alarm may have replaced this one.
        if process.writer.wake_at.take_if(|due| *due <= now).is_some() {
            self.run_log_writer(node_index);
        }
    }

    pub(crate) fn draw_sync_duration(&mut self, node_index: usize) -> Duration {
        let node = &self.nodes[node_index];
        node.sync_duration * node.disk_slowdown * self.rngs.latency.between(500, 1_500) as u32 / 1_000
    }

    /// Draws a duration of `times` syncs, capped on disks that are already slow so that no job outlasts the world.
    pub(crate) fn draw_long_disk_duration(&mut self, node_index: usize, times: u32) -> Duration {
        let time = self.draw_sync_duration(node_index);
        time.max((time * times).min(Duration::from_secs(1)))
    }

    pub fn on_sync_completed(&mut self, node_index: usize) {
        let node = &mut self.nodes[node_index];
        let clock = node.monotonic_time(self.now);
        let Some(process) = &mut node.process else { return };
        process.disk_call_starts.last_completed_sync = process.disk_call_starts.sync;
        match process.writer.complete_sync(clock) {
            Ok(tell) => {
                self.report_writer_result(node_index, tell);
                self.run_log_writer(node_index);
            }
            Err(error) => self.on_log_failure(node_index, &error),
        }
    }

    fn report_writer_result(&mut self, node_index: usize, tell: Option<ReplicaInput>) {
        if let Some(input) = tell {
            self.check_durability_report(node_index, &input);
            self.push_input(node_index, input);
        }
    }

    fn check_durability_report(&mut self, node_index: usize, input: &ReplicaInput) {
        match input {
            ReplicaInput::Durable(LogSyncReport { through, sealed, .. }) => {
                if sealed.is_some() {
                    self.trace.sometimes("a segment was sealed");
                }
                if let Some(through) = through {
                    self.trace.record_event(self.now, node_index, "synced", through.0, 0);
                    let checked = self.nodes[node_index]
                        .shadow
                        .mark_durable_through(through.0)
                        .and_then(|()| self.check_log_is_synced(node_index));
                    self.expect_check(checked);
                    let node = &mut self.nodes[node_index];
                    if node
                        .last_index_before_loss
                        .take_if(|last| *last <= node.shadow.durable.last())
                        .is_some()
                    {
                        node.caught_up_at = Some(self.now);
                    }
                    if self.setup.checks_invariants && self.is_disk_check_due(node_index, through.0) {
                        self.check_disk_has_durable_log(node_index);
                    }
                }
            }
            ReplicaInput::NoSpace(true) => self.trace.sometimes("a log ran out of space"),
            ReplicaInput::NoSpace(false) => self.trace.sometimes("a log found space again without a restart"),
            _ => {}
        }
    }

    /// Checks that everything reported durable has left the page cache. Only the SYNCED frame after it may be unsynced. The
    /// disk's contents are checked less often.
    fn check_log_is_synced(&self, node_index: usize) -> Result<(), String> {
        let node = &self.nodes[node_index];
        if !self.setup.checks_invariants || matches!(node.damage, DiskDamage::Latent) {
            return Ok(());
        }
        let unsynced = node.disk.unsynced_bytes_per_file(is_segment);
        if unsynced.len() <= 1 && unsynced.iter().all(|bytes| is_synced_or_open_frame(bytes)) {
            return Ok(());
        }
        let bytes: usize = unsynced.iter().map(Vec::len).sum();
        Err(format!("{} calls a batch durable, and {bytes} bytes of its log are not synced", node.id()))
    }

    /// Whether to check the disk after this batch. The check reads the whole disk, so it is rarer on a fuller disk.
    fn is_disk_check_due(&mut self, node_index: usize, batch: u64) -> bool {
        let node = &mut self.nodes[node_index];
        let Some(process) = &mut node.process else { return false };
        let least =
            if self.setup.checks_disks_often { FREQUENT_DISK_CHECK_BATCHES } else { DISK_CHECK_BATCHES };
        let due = |every: u64| batch / every > process.last_checked_batch / every;
        // The disk's usage is computed only when a check may be due.
        if !due(least)
            || !self.setup.checks_disks_often && !due(least.max(node.disk.used() / CHECKED_BYTES_PER_BATCH))
        {
            return false;
        }
        process.last_checked_batch = batch;
        true
    }

    /// Checks that everything the log has just reported durable would survive a power cut, and is within the log bound.
    fn check_disk_has_durable_log(&mut self, node_index: usize) {
        let node = &self.nodes[node_index];
        if matches!(node.damage, DiskDamage::Latent) {
            return;
        }
        self.trace.sometimes("a running node's disk was checked for its durable log");
        let kept = node.recover_copy(&node.disk.fork_after_power_cut(PowerCutEffect::LoseAll)).and_then(
            |recovered| {
                node.shadow.check_durable_state_kept(&ModelLog::from_recovered(&recovered)?)?;
                self.checker.check_log_size(node, log_frame_bytes(&recovered))
            },
        );
        self.expect_check(kept.map_err(|error| format!("{} after a sync: {error}", node.id())));
    }

    pub fn run_segment_maintenance(&mut self, node_index: usize) {
        let before = self.segment_count(node_index);
        if let Some(process) = &mut self.nodes[node_index].process {
            if process.disk_call_starts.last_completed_sync > process.disk_call_starts.segment_maintenance {
                self.trace.sometimes("a later sync ended before segment maintenance");
            }
            process.writer.run_maintenance();
            if self.segment_count(node_index) < before {
                self.check_log_after_purge(node_index);
            }
            self.run_log_writer(node_index);
        }
    }

    fn segment_count(&self, node_index: usize) -> usize {
        self.nodes[node_index].disk.files().iter().filter(|path| is_segment(path)).count()
    }

    /// Checks after segments were removed that the durable log would still be recovered after a power cut.
    fn check_log_after_purge(&mut self, node_index: usize) {
        self.trace.sometimes("segments were purged");
        let node = &self.nodes[node_index];
        if !self.setup.checks_invariants
            || matches!(node.damage, DiskDamage::Latent)
            || node.allowance.allows_failure()
        {
            return;
        }
        let left = node
            .recover_copy(&node.disk.fork_after_power_cut(PowerCutEffect::LoseAll))
            .and_then(|recovered| ModelLog::from_recovered(&recovered));
        let kept = left.and_then(|left| node.shadow.check_durable_state_kept(&left));
        self.expect_check(kept.map_err(|error| format!("{} after a purge: {error}", node.id())));
    }

    // ---- The job threads ----

    pub fn start_job(&mut self, node_index: usize, job: BackgroundJob) {
        self.check_job_makes_progress(node_index, &job);
        let Some(process) = &mut self.nodes[node_index].process else { return };
        let job = match job {
            BackgroundJob::ReadEvicted(read_job) => {
                process.read_jobs.push_back(read_job);
                return if process.read_jobs.len() == 1 {
                    self.schedule_evicted_read(node_index)
                };
            }
            job if is_table_job(&job) => return self.start_table_job(node_index, job),
            job => job,
        };
        let writes = matches!(job, BackgroundJob::WriteSnapshot { .. });
        process.jobs.push_back(job);
        if process.jobs.len() == 1 {
            self.schedule_next_job(node_index);
            if writes && self.nodes[node_index].crashes_in_next_job {
                self.crash_and_restart(node_index);
            }
        }
    }

    fn schedule_evicted_read(&mut self, node_index: usize) {
        let time = self.draw_long_disk_duration(node_index, self.setup.read_slowdown);
        self.schedule_node_event(node_index, time, NodeEvent::ReadJob);
    }

    pub fn run_evicted_read(&mut self, node_index: usize) {
        let Some(process) = &mut self.nodes[node_index].process else { return };
        let input = process.read_jobs.pop_front().and_then(SegmentJob::run);
        if !process.read_jobs.is_empty() {
            self.schedule_evicted_read(node_index);
        }
        if let Some(input) = input {
            let input = self.maybe_fail_evicted_read(node_index, input);
            self.push_input(node_index, input);
        }
    }

    fn schedule_next_job(&mut self, node_index: usize) {
        let time = self.draw_sync_duration(node_index) * 4 + self.draw_job_delay();
        if let Some(process) = &mut self.nodes[node_index].process {
            process.disk_call_starts.job = self.now;
        }
        self.schedule_node_event(node_index, time, NodeEvent::Job);
    }

    pub fn run_next_job(&mut self, node_index: usize) {
        let Some(process) = &mut self.nodes[node_index].process else { return };
        let Some(job) = process.jobs.pop_front() else { return };
        if matches!(job, BackgroundJob::WriteSnapshot { .. })
            && process.disk_call_starts.last_completed_sync > process.disk_call_starts.job
        {
            self.trace.sometimes("a later sync ended before a snapshot was written");
        }
        if !process.jobs.is_empty() {
            self.schedule_next_job(node_index);
        }
        self.run_job(node_index, job);
    }

    pub(crate) fn run_job(&mut self, node_index: usize, job: BackgroundJob) {
        match job {
            BackgroundJob::WriteSnapshot { image, configuration } => {
                self.write_snapshot(node_index, image, &configuration)
            }
            BackgroundJob::DropMap { map } => drop(map),
            BackgroundJob::ReadEvicted(_) | BackgroundJob::Tables(_) => {
                unreachable!("it has a thread of its own")
            }
            BackgroundJob::HoldImage { .. } | BackgroundJob::SendImagePart { .. } => {
                unreachable!("no client here takes backups")
            }
            BackgroundJob::SendSnapshot { peer, term, snapshot, tables, stream, configuration } => {
                self.send_snapshot(
                    node_index,
                    peer,
                    term,
                    (snapshot, tables, stream),
                    configuration.membership(),
                );
            }
            BackgroundJob::Digest { client, id, image } => {
                let digest = self.nodes[node_index]
                    .ok_unless_damaged(self.nodes[node_index].without_disk_faults(|| image.digest()));
                let answer =
                    digest.map(|digest| ResponseBody::Digest { applied: image.applied().index, digest });
                self.send_client_response(
                    node_index,
                    client,
                    Response { id, body: answer.ok_or(Refusal::Busy) },
                );
            }
        }
    }

    fn write_snapshot(&mut self, node_index: usize, image: SnapshotImage, configuration: &Configuration) {
        let (fault, node) = (self.draw_job_fault(true), &self.nodes[node_index]);
        let (id, Some(process)) = (node.id(), &node.process) else { return };
        let (index, has_tables) = (image.applied().index, image.has_tables());
        process.arrivals.drop_obsolete_transfer(index);
        // An image whose table was written by an earlier attempt has dropped its pairs.
        let has_pairs = !has_tables || image.own_frozen_tree().is_some();
        let digest =
            (self.setup.checks_invariants && has_pairs).then(|| node.without_disk_faults(|| image.digest()));
        let digest = digest.and_then(|digest| node.ok_unless_damaged(digest));
        let inputs =
            with_fault(&node.disk, fault, || process.table_jobs.write_snapshot(node, image, configuration));
        for input in inputs {
            let is_excused = self.nodes[node_index].allowance.allows_failure();
            match &input {
                ReplicaInput::SnapshotWritten(Ok(snapshot)) if self.setup.checks_invariants => {
                    let checked = self.checker.check_snapshot_id(id, *snapshot, has_tables);
                    let checked = checked.and_then(|()| {
                        digest.map_or(Ok(()), |it| self.checker.check_map_digest(id, index, it))
                    });
                    self.expect_check(checked);
                }
                ReplicaInput::SnapshotWritten(Err(error)) if fault.is_some() => {
                    self.nodes[node_index].was_full |= matches!(error, SnapshotError::NoSpace { .. });
                    self.trace.sometimes("a snapshot could not be written");
                }
                ReplicaInput::SnapshotWritten(Err(SnapshotError::Exists { .. }))
                    if self.setup.tables.is_some() => {}
                ReplicaInput::SnapshotWritten(Err(SnapshotError::NoSpace { .. }))
                    if self.setup.tight_disks.is_some() => {}
                ReplicaInput::SnapshotWritten(Err(_)) | ReplicaInput::Failed(_) => {
                    assert!(is_excused, "{id}: {input:?}");
                    self.trace.sometimes("a snapshot could not be written");
                }
                _ => {}
            }
            // The replica runs between the writing of a table and of its snapshot file.
            if has_tables && matches!(input, ReplicaInput::SnapshotWritten(_)) {
                let time = self.draw_sync_duration(node_index) * 2;
                self.deliver_job_result_later(node_index, time, input);
            } else {
                self.push_input(node_index, input);
            }
        }
    }
}

/// Whether the bytes are one frame that records an earlier sync: SYNCED, or OPEN at the start of a segment (FORMAT.md).
fn is_synced_or_open_frame(bytes: &[u8]) -> bool {
    // In a recycled file, the zero padding up to the end of the page is unsynced too, and the first bytes may be unchanged.
    let length = bytes.iter().rposition(|byte| *byte != 0).map_or(0, |last| last as u64 + 1);
    match bytes[0] {
        1 => length <= frame_len(96),
        6 => length <= frame_len(0),
        _ => length < frame_len(0),
    }
}

/// The total size of the entry frames after the snapshot, plus one hard state frame.
fn log_frame_bytes(recovered: &RecoveredLog) -> u64 {
    let entries = recovered
        .log
        .iter()
        .filter(|meta| meta.payload_len > 0)
        .map(|meta| frame_len(u64::from(meta.payload_len)));
    entries.sum::<u64>() + frame_len(16)
}
