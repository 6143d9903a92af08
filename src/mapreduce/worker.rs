//! A worker: one process's part in a MapReduce job.
//!
//! There is no coordinator. Every task has a key in the replicated map, and workers cooperate only by compare-and-swap
//! on those keys. Each worker repeats these steps until the job is done or has failed:
//!
//! 1. *Claim* a task by writing the worker's name to the task's key, and start an *attempt*: one execution of the task,
//!    on a thread of its own. The version that the claim gave the key is the attempt's number.
//! 2. Send *heartbeats*, which rewrite the key, while the attempt makes progress. If a key stays unchanged for the
//!    job's *task timeout*, another worker claims the task and starts a second attempt.
//! 3. When the attempt succeeds, *commit* it by marking the task as done, and give its files their final names. Only
//!    the first attempt to finish is committed. When the attempt fails or is stopped, *release* the task, so that it
//!    waits for a worker again.
//! 4. Poll the replicated map, to learn what the other workers have done.
//!
//! All map tasks finish before any reduce task starts. A worker that sees all reduce tasks done marks the job as done.
//! A worker that finds a task with [`TRIES`] failures marks the job as failed. Resuming a failed job begins a new
//! *round*, in which the earlier failures no longer count.
//!
//! For example, worker A claims map task 3, which gives the task's key version 17, and so starts attempt 17. A then
//! stalls. After the task timeout, worker B claims the task at version 40, finishes, and commits attempt 40. When A
//! next reads the key, it finds the task done, stops attempt 17 and removes its files.
//!
//! A worker acts on its own *view* of the tasks, one [`PhaseTaskTable`] for each kind, which may be out of date. That
//! is safe, because every write names the version in the view. If the key has changed, the write fails, and the worker
//! reads the key again.

use std::io::ErrorKind;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use raftmap_process::runtime::{spawn_blocking, with_pool_signal_mask};
use tokio::task::JoinSet;

use super::attempt::{TaskAttempt, TaskAttemptFailure, TaskAttemptLimits};
use super::control::TaskAttemptControl;
use super::digest::digest_of_list;
use super::error::Error;
use super::input::{InputFile, InputSplit, all_input_splits, check_input_files};
use super::layout::{JobPaths, attempt_in_file_name, sync_folder};
use super::program::Program;
use super::record::{
    InputPage, JobRecord, JobState, TaskId, TaskKind, TaskRecord, TaskState, input_list_page_key, job_key,
    job_run_key_prefix, task_key, task_number_in_key, tasks_key_prefix,
};
use super::store::{RetryingClient, VersionedValue, parse_json};
use super::tasks::{ObservedTask, PhaseTaskTable};
use super::{Progress, TRIES, Workers, job, submit};
use crate::results::Scan;

/// The interval at which a worker polls the replicated map.
const TASK_POLL_INTERVAL: Duration = Duration::from_millis(100);
/// How long a worker waits before it retries a task that has failed in its own process. An idle worker elsewhere can
/// claim the task in the meantime.
const OWN_FAILURE_RETRY_DELAY: Duration = TASK_POLL_INTERVAL.saturating_mul(5);
/// The number of heartbeats that an attempt gets per task timeout, so that one late heartbeat does not lose the task.
const HEARTBEATS_PER_TASK_TIMEOUT: u32 = 3;
/// The number of task timeouts for which a worker keeps sending heartbeats for an attempt that makes no progress. After
/// that the attempt keeps running, but another worker may start a second attempt.
const STALLED_TASK_KEEPALIVE_TIMEOUTS_MAX: u32 = 6;
/// How long a worker waits for the attempts that it has told to stop. The wait is limited because a Rust program cannot
/// be interrupted.
const TASK_STOP_GRACE_PERIOD: Duration = Duration::from_secs(2);

/// The state of one worker. All times in it are measured from the worker's start.
pub(super) struct MapReduceWorker {
    /// The client of the replicated map.
    store: RetryingClient,
    /// The job's name.
    name: String,
    /// The job's record, as last read from the replicated map. Its `run` is a random id that tells this job from others
    /// that have had the same name.
    record: JobRecord,
    paths: JobPaths,
    program: Program,
    /// The caller's settings for this process, with the stop flag and the channel for progress.
    workers: Workers,
    /// The memory and the open files that each attempt may use.
    limits: TaskAttemptLimits,
    /// The unique name of this worker. Each of its claims carries a name that begins with this name.
    worker_name: String,
    /// When this worker started.
    begun: Instant,
    /// When the last poll of the replicated map ended.
    last_poll: Duration,
    /// When this worker last saw another worker claim, renew or finish a task. This decides whether a task that has
    /// failed here is left to others.
    others_seen_at: Option<Duration>,
    /// The part of an input file that each map task reads, indexed by task number.
    parts: Arc<Vec<InputSplit>>,
    /// The map tasks, as this worker last saw them.
    maps: PhaseTaskTable,
    /// The reduce tasks, as this worker last saw them.
    reduces: PhaseTaskTable,
    /// The number of each map task's committed attempt, indexed by task number. Empty until all map tasks are done.
    committed_map_attempts: Arc<Vec<u64>>,
    /// The attempts that are running in this process.
    local_attempts: Vec<LocalTaskAttempt>,
    /// The threads of the running attempts. Each returns its attempt's number and outcome.
    threads: JoinSet<(u64, Result<String, TaskAttemptFailure>)>,
    /// The number of claims that this worker has tried to make, which gives each claim a unique name.
    claims_tried: u64,
}

/// An attempt that is running in this process.
struct LocalTaskAttempt {
    task: TaskId,
    /// The attempt's number: the version that the claim gave the task's key.
    number: u64,
    /// The name under which the task was claimed: the worker's name and a sequence number.
    claim: String,
    /// The handle by which the worker reads the attempt's progress and stops the attempt.
    control: Arc<TaskAttemptControl>,
    /// The time of the last heartbeat.
    last_heartbeat: Duration,
    /// When the worker last saw the attempt's progress counter change.
    last_progress: Duration,
    /// The value of the progress counter at `last_progress`.
    progress: u64,
}

/// Stops the attempt, however the worker ends.
impl Drop for LocalTaskAttempt {
    fn drop(&mut self) {
        self.control.stop();
    }
}

impl MapReduceWorker {
    /// Creates a worker for the job `name`. Fails if this machine does not see the job's folders.
    pub(super) async fn new(
        store: RetryingClient,
        name: &str,
        record: JobRecord,
        program: Program,
        workers: Workers,
    ) -> Result<Self, Error> {
        let paths = JobPaths::for_job(name, &record);
        paths.check_job_folders()?;

        // Every worker derives the same map tasks from the stored list of input files.
        let files = read_input_files(&store, name, &record).await?;
        paths.check_input_list(&files)?;
        let parts: Vec<InputSplit> = all_input_splits(&files, record.parameters.split).collect();
        if parts.len() != record.maps as usize {
            return Err(Error::Damaged(format!(
                "the job `{name}` has {} map tasks and files for {}",
                record.maps,
                parts.len()
            )));
        }

        Ok(Self {
            maps: PhaseTaskTable::new(record.task_count(TaskKind::Map)),
            reduces: PhaseTaskTable::new(record.task_count(TaskKind::Reduce)),
            limits: workers.attempt_limits(),
            worker_name: unique_worker_name(),
            begun: Instant::now(),
            last_poll: Duration::ZERO,
            others_seen_at: None,
            committed_map_attempts: Arc::default(),
            local_attempts: Vec::new(),
            threads: JoinSet::new(),
            claims_tried: 0,
            store,
            name: name.into(),
            record,
            paths,
            program,
            workers,
            parts: Arc::new(parts),
        })
    }

    /// Works until the job is done, and returns its final record.
    pub(super) async fn run(mut self) -> Result<JobRecord, Error> {
        let result = self.claim_and_run_tasks().await;
        self.stop_attempts().await;

        // If calls to the replicated map have failed, releasing the tasks would fail too. They time out instead.
        if !matches!(result, Err(Error::Map(_))) {
            self.release_local_tasks().await;
        }

        result.map(|()| self.record)
    }

    /// Runs the worker's main loop until the job is done, the job has failed, or this worker cannot continue.
    async fn claim_and_run_tasks(&mut self) -> Result<(), Error> {
        self.poll_job_and_tasks().await?;
        // `alone` is the caller's promise that no other worker is alive.
        if self.workers.alone {
            self.free_orphaned_tasks();
        }

        loop {
            match &self.record.state {
                JobState::Running => {}
                JobState::Done { .. } => return Ok(()),
                JobState::Failed { reason, error_output } => {
                    return Err(Error::Failed { what: reason.clone(), said: error_output.clone() });
                }
            }
            if self.workers.is_stopped() {
                return Err(Error::Stopped);
            }

            self.claim_tasks().await?;
            if self.reduces.all_done() {
                self.finish_job().await?;
                continue;
            }
            self.workers.report_progress(|| self.progress());

            // Wait until an attempt ends, or for one poll interval.
            tokio::select! {
                Some(Ok((number, result))) = self.threads.join_next(), if !self.threads.is_empty() => {
                    self.record_attempt_result(number, result).await?;
                }
                () = tokio::time::sleep(TASK_POLL_INTERVAL) => {}
            }

            // An attempt may have ended before the poll interval was over.
            if self.time_since_start() >= self.last_poll + TASK_POLL_INTERVAL {
                self.send_heartbeats().await?;
                self.poll_job_and_tasks().await?;
            }
        }
    }

    fn time_since_start(&self) -> Duration {
        self.begun.elapsed()
    }

    fn tasks_of_kind(&mut self, kind: TaskKind) -> &mut PhaseTaskTable {
        match kind {
            TaskKind::Map => &mut self.maps,
            TaskKind::Reduce => &mut self.reduces,
        }
    }

    fn key_of_task(&self, task: TaskId) -> String {
        task_key(&self.name, &self.record.run, task)
    }

    /// Reads the job's record, the keys of the running tasks, and the task keys that have appeared since the last poll.
    async fn poll_job_and_tasks(&mut self) -> Result<(), Error> {
        self.refresh_job_record().await?;
        self.poll_tasks(TaskKind::Map).await?;

        // No reduce task starts before all map tasks are done.
        if self.maps.all_done() {
            self.poll_tasks(TaskKind::Reduce).await?;
        }

        self.last_poll = self.time_since_start();
        Ok(())
    }

    /// Polls the tasks of one kind. The keys of waiting tasks are not read again: if another worker has claimed such
    /// a task, this worker finds out when its own claim fails.
    async fn poll_tasks(&mut self, kind: TaskKind) -> Result<(), Error> {
        let now = self.time_since_start();
        let timeout = self.record.task_timeout();
        self.tasks_of_kind(kind).advance_observed_time(now, timeout);

        for number in self.tasks_of_kind(kind).running_tasks() {
            self.refresh_task_record(TaskId { kind, number }).await?;
        }

        // A task gets its key when it is first claimed, and tasks are claimed in order. So the new keys follow the
        // last key that this worker has seen.
        let last_seen = self.tasks_of_kind(kind).first_unseen_number().checked_sub(1);
        let after = last_seen.map(|number| Bytes::from(self.key_of_task(TaskId { kind, number })));
        let prefix = tasks_key_prefix(&self.name, &self.record.run, kind);
        let scan = Scan { after, ..Scan::prefix(prefix) };

        for pair in self.store.scan_all(scan).await? {
            let key = String::from_utf8_lossy(&pair.key);
            let number =
                task_number_in_key(&pair.key).ok_or_else(|| Error::Damaged(format!("the map's `{key}`")))?;
            self.record_task_state(TaskId { kind, number }, pair.version, parse_json(&key, &pair.value)?);
        }
        Ok(())
    }

    /// Reads the job's record again. Fails if the job has been deleted or replaced, or if its commands have changed.
    async fn refresh_job_record(&mut self) -> Result<(), Error> {
        // A record with another run id belongs to a new job with the same name.
        let record = match submit::find_job(&self.store, &self.name).await? {
            Some(found) if found.value.run == self.record.run => found.value,
            Some(_) | None => return Err(Error::NoJob(self.name.clone())),
        };

        if record.parameters != self.record.parameters {
            return Err(Error::Refused(format!(
                "the job `{}` now has a different command: join it with that command",
                self.name
            )));
        }

        self.record = record;
        Ok(())
    }

    /// Reads a task's key again. Returns `false` if the key does not exist.
    async fn refresh_task_record(&mut self, task: TaskId) -> Result<bool, Error> {
        let found = self.store.get(&self.key_of_task(task)).await?;
        let Some(VersionedValue { version, value }) = found else { return Ok(false) };
        self.record_task_state(task, version, value);
        Ok(true)
    }

    /// Updates this worker's view: the key of task `id` holds `task` at `version`.
    fn record_task_state(&mut self, id: TaskId, version: u64, task: TaskRecord) {
        if task.is_done() {
            // The task is committed, so stop any local attempt at it.
            for local in self.local_attempts.iter().filter(|local| local.task == id) {
                local.control.stop();
            }
        }

        let is_from_other_worker = match &task.state {
            TaskState::Running { by, .. } | TaskState::Done { by, .. } => !by.starts_with(&self.worker_name),
            TaskState::Waiting => false,
        };
        let has_changed = self.tasks_of_kind(id.kind).record_state(id.number, version, task);
        if has_changed && is_from_other_worker {
            self.others_seen_at = Some(self.time_since_start());
        }

        // A reduce task finds the map output by the numbers of the committed attempts.
        if self.maps.all_done() && self.committed_map_attempts.is_empty() {
            self.committed_map_attempts = Arc::new(self.maps.committed_attempts());
        }
    }

    /// Takes over from the job's earlier workers, which are known to be dead: makes their tasks claimable at once, and
    /// deletes the files of their uncommitted attempts.
    fn free_orphaned_tasks(&mut self) {
        self.maps.mark_running_as_waiting();
        self.reduces.mark_running_as_waiting();

        let committed = [self.maps.committed_attempts(), self.reduces.committed_attempts()].concat();
        self.paths.remove_files_if(|name| {
            attempt_in_file_name(name).is_some_and(|attempt| !committed.contains(&attempt))
        });
    }

    /// Claims tasks and starts attempts, until `Workers::count` attempts are running or no task can be claimed.
    async fn claim_tasks(&mut self) -> Result<(), Error> {
        while self.local_attempts.len() < self.workers.count && self.record.state == JobState::Running {
            let Some((id, known)) = self.next_claimable_task() else { return Ok(()) };
            if known.task.failures_in_round(self.record.round) >= TRIES {
                return self.fail_job(id, known.task.error_output).await;
            }
            self.try_claim_task(id, known).await?;
        }
        Ok(())
    }

    /// Returns the task that this worker should claim next, with its last known state.
    fn next_claimable_task(&self) -> Option<(TaskId, ObservedTask)> {
        let (kind, tasks) = if self.maps.all_done() {
            (TaskKind::Reduce, &self.reduces)
        } else {
            (TaskKind::Map, &self.maps)
        };

        // `failed_here` selects the tasks that this worker should leave to others for a while. A task without tries
        // left is not among them: whichever worker finds it fails the job.
        let failed_here = |task: &TaskRecord| {
            let failures = task.failures_in_round(self.record.round);
            (1..TRIES).contains(&failures) && task.failed_by.starts_with(&self.worker_name)
        };

        let timeout = self.record.task_timeout();
        let (number, known) = tasks.next_claimable(timeout, self.same_worker_retry_delay(), failed_here)?;
        Some((TaskId { kind, number }, known.clone()))
    }

    /// Claims the task `id` and starts an attempt, unless the task's key has changed since this worker saw it as
    /// `known`.
    async fn try_claim_task(&mut self, id: TaskId, known: ObservedTask) -> Result<(), Error> {
        self.claims_tried += 1;
        let claim = format!("{}/{}", self.worker_name, self.claims_tried);
        let claimed = known.task.claimed_by(&claim);

        let swapped = self.store.compare_and_swap(&self.key_of_task(id), known.version, &claimed).await?;
        let Some(version) = swapped else {
            // Another worker claimed the task first, or the job is done and the key is deleted.
            self.refresh_job_record().await?;
            self.refresh_task_record(id).await?;
            return Ok(());
        };
        self.record_task_state(id, version, claimed);

        // A task that was never claimed has no key, and neither has a task whose job has finished meanwhile. The swap
        // succeeds in both cases, so check the job again.
        self.refresh_job_record().await?;
        if self.record.state == JobState::Running {
            self.start_attempt(id, version, claim);
        } else {
            self.release_task(id, &claim).await?;
        }
        Ok(())
    }

    /// Returns how long a task that has failed in this process is left to other workers. The program may be missing on
    /// this machine only, and the job would fail if this worker used up all tries.
    fn same_worker_retry_delay(&self) -> Duration {
        if self.workers.alone {
            return Duration::ZERO;
        }

        // While another worker is active, leave the task to that worker for as long as it takes.
        if let Some(seen) = self.others_seen_at
            && self.time_since_start() < seen + self.record.task_timeout()
        {
            return Duration::MAX;
        }

        OWN_FAILURE_RETRY_DELAY
    }

    /// Starts an attempt on a blocking thread. `number` is the attempt's number, and `claim` is the name under which the
    /// task was claimed.
    fn start_attempt(&mut self, task: TaskId, number: u64, claim: String) {
        let control = Arc::new(TaskAttemptControl::default());
        let now = self.time_since_start();
        let attempt = TaskAttempt {
            task,
            number,
            parts: self.parts.clone(),
            committed_map_attempts: self.committed_map_attempts.clone(),
            program: self.program.clone(),
            paths: self.paths.clone(),
            reducers: self.record.parameters.reducers,
            limits: self.limits,
            control: control.clone(),
        };

        // The wrapper sets the signal mask that a new blocking thread should have.
        with_pool_signal_mask(|| self.threads.spawn_blocking(move || (number, attempt.run())));
        self.local_attempts.push(LocalTaskAttempt {
            task,
            number,
            claim,
            control,
            last_heartbeat: now,
            last_progress: now,
            progress: 0,
        });
    }

    /// Records the outcome of the attempt `number` in the replicated map, and releases the task unless it is done.
    async fn record_attempt_result(
        &mut self,
        number: u64,
        result: Result<String, TaskAttemptFailure>,
    ) -> Result<(), Error> {
        let position = self.local_attempts.iter().position(|local| local.number == number);
        let Some(position) = position else { return Ok(()) };
        let local = self.local_attempts.swap_remove(position);
        let id = local.task;
        let claim = local.claim.clone();

        let recorded = match result {
            Ok(digest) => {
                let is_committed = self.commit_attempt(id, number, &claim, &digest).await?;
                self.rename_or_remove_files(id, number, is_committed).await
            }
            Err(TaskAttemptFailure::Program(error_output)) => {
                let round = self.record.round;
                let with_failure =
                    |task: &TaskRecord| task.after_failure(&claim, round, error_output.clone());
                self.update_task(id, with_failure).await.map(|_| ())
            }
            Err(TaskAttemptFailure::Local(error)) => Err(error),
            Err(TaskAttemptFailure::Stopped) => Ok(()),
        };

        // Release the task even after a local error, because this worker is then about to leave the job.
        self.release_task(id, &claim).await.and(recorded)
    }

    /// Marks the task `id` as done by the attempt `number`, even if another worker has taken the task over. Returns
    /// `false` if another attempt was committed first, or if the job is no longer running.
    async fn commit_attempt(
        &mut self,
        id: TaskId,
        number: u64,
        claim: &str,
        digest: &str,
    ) -> Result<bool, Error> {
        let state = TaskState::Done { by: claim.into(), attempt: number };
        let as_done = |task: &TaskRecord| TaskRecord {
            state: state.clone(),
            error_output: String::new(),
            digest: digest.into(),
            ..task.clone()
        };
        self.update_task(id, as_done).await
    }

    /// Gives the files of the attempt `number` their final names if it is committed, and otherwise removes them.
    async fn rename_or_remove_files(
        &mut self,
        id: TaskId,
        number: u64,
        is_committed: bool,
    ) -> Result<(), Error> {
        let paths = self.paths.clone();
        let reducers = self.record.parameters.reducers;
        run_blocking(move || {
            if is_committed {
                return paths.rename_committed_files(id, number, reducers);
            }
            paths.remove_attempt_files(number);
            Ok(())
        })
        .await
    }

    /// Makes a task wait again if it is still claimed under the name `claim`, so that other workers need not wait for
    /// the task timeout.
    async fn release_task(&mut self, id: TaskId, claim: &str) -> Result<(), Error> {
        loop {
            let known = self.tasks_of_kind(id.kind).get(id.number);
            if !known.task.is_running_on(claim) {
                return Ok(());
            }

            let task = known.task.released_by(claim);
            match self.store.compare_and_swap(&self.key_of_task(id), known.version, &task).await? {
                Some(version) => self.record_task_state(id, version, task),
                None => {
                    // The key has changed. If it is gone, the job is done.
                    let has_key = self.refresh_task_record(id).await?;
                    if !has_key {
                        return Ok(());
                    }
                }
            }
        }
    }

    /// Replaces a task's record by the result of `next`, and starts over if another worker has changed the record
    /// first. Returns `false`, and changes nothing, if the task is already done or the job is no longer running.
    async fn update_task(
        &mut self,
        id: TaskId,
        next: impl Fn(&TaskRecord) -> TaskRecord,
    ) -> Result<bool, Error> {
        loop {
            let known = self.tasks_of_kind(id.kind).get(id.number);
            if known.task.is_done() || self.record.state != JobState::Running {
                return Ok(false);
            }

            let task = next(&known.task);
            if task == known.task {
                return Ok(true);
            }

            match self.store.compare_and_swap(&self.key_of_task(id), known.version, &task).await? {
                Some(version) => {
                    self.record_task_state(id, version, task);
                    return Ok(true);
                }
                // Another worker has taken over or finished the task, or the job is done and the key is deleted.
                None => {
                    self.refresh_job_record().await?;
                    let has_key = self.refresh_task_record(id).await?;
                    if !has_key {
                        return Ok(false);
                    }
                }
            }
        }
    }

    /// Sends the heartbeats that are due, except for attempts that have made no progress for too long.
    async fn send_heartbeats(&mut self) -> Result<(), Error> {
        let now = self.time_since_start();
        let timeout = self.record.task_timeout();

        let mut due = Vec::new();
        for local in &mut self.local_attempts {
            if now < local.last_heartbeat + timeout / HEARTBEATS_PER_TASK_TIMEOUT {
                continue;
            }

            let progress = local.control.progress();
            if progress != local.progress {
                local.progress = progress;
                local.last_progress = now;
            }

            if now < local.last_progress + timeout * STALLED_TASK_KEEPALIVE_TIMEOUTS_MAX {
                local.last_heartbeat = now;
                due.push((local.task, local.claim.clone()));
            }
        }

        for (id, claim) in due {
            self.send_heartbeat(id, claim).await?;
        }
        Ok(())
    }

    /// Gives the key of task `id` a new version, if the task is still claimed under the name `claim`.
    async fn send_heartbeat(&mut self, id: TaskId, claim: String) -> Result<(), Error> {
        let known = self.tasks_of_kind(id.kind).get(id.number);
        let beat = match &known.task.state {
            TaskState::Running { by, beat } if *by == claim => beat.wrapping_add(1),
            TaskState::Running { .. } | TaskState::Waiting | TaskState::Done { .. } => return Ok(()),
        };

        let task = TaskRecord { state: TaskState::Running { by: claim, beat }, ..known.task.clone() };
        match self.store.compare_and_swap(&self.key_of_task(id), known.version, &task).await? {
            Some(version) => self.record_task_state(id, version, task),
            None => {
                self.refresh_task_record(id).await?;
            }
        }
        Ok(())
    }

    /// Marks the job as failed, which stops all workers. `id` is the task that has failed too often, and `error_output`
    /// is its program's last error output.
    async fn fail_job(&mut self, id: TaskId, error_output: String) -> Result<(), Error> {
        let reason = match (id.kind, self.parts.get(id.number as usize)) {
            (TaskKind::Map, Some(part)) => format!("{id} ({part}) failed {TRIES} times"),
            _ => format!("{id} failed {TRIES} times"),
        };
        self.set_final_job_state(JobState::Failed { reason, error_output }).await
    }

    /// Once all tasks are done, renames the results to their final names and marks the job as done. Marks it as failed
    /// instead if one of its files has changed.
    async fn finish_job(&mut self) -> Result<(), Error> {
        let (paths, parts) = (self.paths.clone(), self.parts.clone());
        let (attempts, digests) = (self.reduces.committed_attempts(), self.reduces.digests());
        let results = digest_of_list(&digests);

        let finished = run_blocking(move || {
            // A worker may have crashed after it committed a reduce task and before it renamed the result.
            for (number, attempt) in (0..).zip(attempts) {
                // The number of reducers matters only for a map task, so 0 is passed.
                match paths.rename_committed_files(TaskId { kind: TaskKind::Reduce, number }, attempt, 0) {
                    Err(Error::File { source, .. }) if source.kind() == ErrorKind::NotFound => {}
                    renamed => renamed?,
                }
            }
            check_files_at_end(&paths, &parts, &digests)?;
            sync_folder(&paths.out)
        });
        match finished.await {
            Err(Error::Refused(error_output)) => {
                let reason = "a file has changed".into();
                return self.set_final_job_state(JobState::Failed { reason, error_output }).await;
            }
            finished => finished?,
        }

        // The task keys are about to be deleted, so the job's record keeps their statistics.
        let failed = self.maps.failure_count() + self.reduces.failure_count();
        let given_again = [&self.maps, &self.reduces].map(|tasks| tasks.counts_by_state().given_again);
        self.set_final_job_state(JobState::Done { failed, given_again, results }).await
    }

    /// Tries to change the job's state from running to `state`, and then reads the job's record again. Another worker
    /// may have ended the job first, in which case its state stands.
    async fn set_final_job_state(&mut self, state: JobState) -> Result<(), Error> {
        let Some(found) = submit::find_job(&self.store, &self.name).await? else {
            return Err(Error::NoJob(self.name.clone()));
        };

        if found.value.run == self.record.run && found.value.state == JobState::Running {
            let record = JobRecord { state, ..found.value };
            self.store.compare_and_swap(&job_key(&self.name), found.version, &record).await?;
        }

        self.refresh_job_record().await
    }

    /// Stops the attempts that still run in this process, and waits a limited time for their threads to end.
    async fn stop_attempts(&mut self) {
        for local in self.local_attempts.iter() {
            local.control.stop();
        }

        let all_ended = async { while self.threads.join_next().await.is_some() {} };
        let _timed_out = tokio::time::timeout(TASK_STOP_GRACE_PERIOD, all_ended).await;
    }

    /// Releases the tasks of all attempts in this process. A task that cannot be released times out instead.
    async fn release_local_tasks(&mut self) {
        for local in std::mem::take(&mut self.local_attempts) {
            let _ignored = self.release_task(local.task, &local.claim).await;
        }
    }

    /// Returns the job's progress, as far as this worker has seen it.
    fn progress(&self) -> Progress {
        let failed = self.maps.failure_count() + self.reduces.failure_count();
        Progress {
            failed,
            ..Progress::new(
                &self.name,
                &self.record,
                self.maps.counts_by_state(),
                self.reduces.counts_by_state(),
            )
        }
    }
}

/// Fails with `Error::Refused` if an input file or a result has changed. `digests` are
/// those with which the results were written.
fn check_files_at_end(paths: &JobPaths, parts: &[InputSplit], digests: &[String]) -> Result<(), Error> {
    let refuse = |change: String| Error::Refused(paths.with_remedy(&change));
    check_input_files(parts, &paths.dir).map_err(|error| match error {
        Error::Refused(change) => refuse(change),
        error => error,
    })?;

    let found = paths.result_digests(digests.len() as u32)?;
    match found.iter().zip(digests).position(|(found, written)| found != written) {
        Some(reduce) => Err(refuse(format!("{} has changed", paths.result_file(reduce as u32).display()))),
        None => Ok(()),
    }
}

/// Reads a job's list of input files, which is stored in pages of one key each.
async fn read_input_files(
    store: &RetryingClient,
    name: &str,
    record: &JobRecord,
) -> Result<Vec<InputFile>, Error> {
    let mut files = Vec::new();
    for number in 0..record.pages {
        let key = input_list_page_key(name, &record.run, number);
        let page: Option<VersionedValue<InputPage>> = store.get(&key).await?;
        let Some(mut page) = page else {
            return Err(Error::Damaged(format!("the map has no `{key}`")));
        };
        files.append(&mut page.value);
    }
    Ok(files)
}

/// Deletes a finished job's intermediate files and task keys, ignoring errors. Every worker that sees the job done
/// calls this, because the worker that finished the job may have been killed before it cleaned up.
pub(super) async fn clean_up_done_job(store: &RetryingClient, name: &str, record: &JobRecord) {
    let paths = JobPaths::for_job(name, record);
    let clean = move || {
        paths.remove_work_folder();
        Ok(())
    };
    let _ignored = run_blocking(clean).await;

    let _ignored = store.delete_matching(&job_run_key_prefix(name, &record.run), |_| true, u64::MAX).await;
}

/// Runs file I/O on a blocking thread, to keep the runtime's few threads free.
pub(super) async fn run_blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, Error> + Send + 'static,
) -> Result<T, Error> {
    let ended = spawn_blocking(work).await;
    ended.unwrap_or_else(|error| Err(Error::Damaged(format!("a thread ended: {error}"))))
}

/// Returns a unique name for a worker, made of the machine's name, the process id and a random number.
fn unique_worker_name() -> String {
    let machine = std::fs::read_to_string(Path::new("/proc/sys/kernel/hostname")).unwrap_or_default();
    let machine = if machine.is_empty() { "machine" } else { machine.trim() };
    format!("{machine}-{}-{:04x}", std::process::id(), job::random_id() & 0xffff)
}
