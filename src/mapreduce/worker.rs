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

use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use raftmap_process::runtime::{spawn_blocking, with_pool_signal_mask};
use tokio::task::JoinSet;

use super::attempt::{TaskAttempt, TaskAttemptFailure, TaskAttemptLimits};
use super::control::TaskAttemptControl;
use super::error::Error;
use super::input::{InputSplit, all_input_splits};
use super::layout::{JobPaths, attempt_in_file_name};
use super::program::Program;
use super::record::{
    InputPage, JobRecord, JobState, TaskId, TaskKind, TaskRecord, TaskState, input_list_page_key,
    job_run_key_prefix, task_key, task_number_in_key, tasks_key_prefix,
};
use super::store::{RetryingClient, parse_json};
use super::tasks::PhaseTaskTable;
use super::{Progress, TRIES, Workers, job, submit};
use crate::Scan;

/// The interval at which a worker polls the replicated map.
const TASK_POLL_INTERVAL: Duration = Duration::from_millis(100);
/// How long a worker waits before it retries a task that has failed in its own process. An idle worker elsewhere can
/// claim the task in the meantime.
const OWN_FAILURE_RETRY_DELAY: Duration = TASK_POLL_INTERVAL.saturating_mul(5);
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
    /// The job's record, as last read from the replicated map.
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
    /// When this worker last saw another worker claim, renew or finish a task.
    others_seen_at: Option<Duration>,
    /// The part of an input file that each map task reads, indexed by task number.
    parts: Arc<Vec<InputSplit>>,
    /// The map tasks, as this worker last saw them.
    maps: PhaseTaskTable,
    /// The reduce tasks, as this worker last saw them.
    reduces: PhaseTaskTable,
    /// The number of each map task's committed attempt, indexed by task number. Empty until all map tasks are done.
    attempts: Arc<Vec<u64>>,
    /// The attempts that are running in this process.
    local: Vec<LocalTaskAttempt>,
    /// The threads of the running attempts. Each returns its attempt's number and outcome.
    threads: JoinSet<(u64, Result<(), TaskAttemptFailure>)>,
    /// The number of claims that this worker has tried to make, which gives each claim a unique name.
    taken: u64,
}

/// An attempt that is running in this process.
struct LocalTaskAttempt {
    task: TaskId,
    /// The attempt's number: the version that the claim gave the task's key.
    number: u64,
    /// The name under which the task was claimed: the worker's name and a sequence number.
    by: String,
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

        // Read the list of input files, which is stored in pages of one key each.
        let mut files = InputPage::new();
        for page in 0..record.pages {
            let key = input_list_page_key(name, &record.run, page);
            let page: Option<super::store::VersionedValue<InputPage>> = store.get(&key).await?;
            files.append(&mut page.ok_or_else(|| Error::Damaged(format!("the map has no `{key}`")))?.value);
        }

        // Every worker derives the same map tasks from that list.
        let parts: Vec<InputSplit> = all_input_splits(&files, record.parameters.split).collect();
        if parts.len() != record.maps as usize {
            return Err(Error::Damaged(format!(
                "the job `{name}` has {} map tasks and files for {}",
                record.maps,
                parts.len()
            )));
        }

        let number = |kind| PhaseTaskTable::new(record.task_count(kind));
        Ok(Self {
            maps: number(TaskKind::Map),
            reduces: number(TaskKind::Reduce),
            limits: workers.attempt_limits(),
            worker_name: unique_worker_name(),
            begun: Instant::now(),
            last_poll: Duration::ZERO,
            others_seen_at: None,
            attempts: Arc::default(),
            local: Vec::new(),
            threads: JoinSet::new(),
            taken: 0,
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
        let end = self.claim_and_run_tasks().await;
        // If the replicated map has failed, releasing the tasks would fail too.
        self.stop_attempts_and_release(matches!(end, Err(Error::Map(_)))).await;
        end.map(|()| self.record)
    }

    /// Runs the worker's main loop until the job is done, the job has failed, or this worker cannot continue.
    async fn claim_and_run_tasks(&mut self) -> Result<(), Error> {
        self.poll_job_and_tasks().await?;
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

        for kind in [TaskKind::Map, TaskKind::Reduce] {
            // No reduce task starts before all map tasks are done.
            if kind == TaskKind::Reduce && !self.maps.all_done() {
                break;
            }

            let now = self.time_since_start();
            let timeout = self.record.worker_heartbeat_timeout();
            self.tasks_of_kind(kind).advance_observed_time(now, timeout);
            for number in self.tasks_of_kind(kind).running_tasks() {
                self.refresh_task_record(TaskId { kind, number }).await?;
            }

            let end = self.tasks_of_kind(kind).first_unseen_number();
            let after =
                end.checked_sub(1).map(|number| Bytes::from(self.key_of_task(TaskId { kind, number })));
            let prefix = tasks_key_prefix(&self.name, &self.record.run, kind);
            let scan = Scan { after, ..Scan::prefix(prefix) };
            for pair in self.store.scan_all(scan).await? {
                let key = String::from_utf8_lossy(&pair.key);
                let number = task_number_in_key(&pair.key)
                    .ok_or_else(|| Error::Damaged(format!("the map's `{key}`")))?;
                self.record_task_state(TaskId { kind, number }, pair.version, parse_json(&key, &pair.value)?);
            }
        }

        self.last_poll = self.time_since_start();
        Ok(())
    }

    /// Reads the job's record again. Fails if the job has been deleted or replaced, or if its commands have changed.
    async fn refresh_job_record(&mut self) -> Result<(), Error> {
        let found = submit::find_job(&self.store, &self.name).await?;
        let record = found.map(|found| found.value).filter(|record| record.run == self.record.run);
        let record = record.ok_or_else(|| Error::NoJob(self.name.clone()))?;

        if record.parameters != self.record.parameters {
            return Err(Error::Refused(format!(
                "the job `{}` now has a different command: run this again",
                self.name
            )));
        }

        self.record = record;
        Ok(())
    }

    /// Reads a task's key again. Returns `false` if the key does not exist.
    async fn refresh_task_record(&mut self, task: TaskId) -> Result<bool, Error> {
        let read = self.store.get(&self.key_of_task(task)).await?;
        Ok(read.map(|read| self.record_task_state(task, read.version, read.value)).is_some())
    }

    /// Updates this worker's view with the knowledge that the key of task `id` holds `task` at `version`.
    fn record_task_state(&mut self, id: TaskId, version: u64, task: TaskRecord) {
        if task.is_done() {
            // The task is committed, so stop any local attempt at it.
            for local in self.local.iter().filter(|local| local.task == id) {
                local.control.stop();
            }
        }

        let with_other = matches!(&task.state, TaskState::Running { by, .. } | TaskState::Done { by, .. } if !by.starts_with(&self.worker_name));
        if self.tasks_of_kind(id.kind).record_state(id.number, version, task) && with_other {
            self.others_seen_at = Some(self.time_since_start());
        }

        // A reduce task finds the map output by the numbers of the committed attempts.
        if self.maps.all_done() && self.attempts.is_empty() {
            self.attempts = Arc::new(self.maps.committed_attempts());
        }
    }

    /// Takes over from the job's earlier workers, which are known to be dead: makes their tasks claimable at once, and
    /// deletes the files of their uncommitted attempts.
    fn free_orphaned_tasks(&mut self) {
        self.maps.mark_running_as_waiting();
        self.reduces.mark_running_as_waiting();

        let counts = [self.maps.committed_attempts(), self.reduces.committed_attempts()].concat();
        self.paths.remove_files_if(|name| {
            attempt_in_file_name(name).is_some_and(|attempt| !counts.contains(&attempt))
        });
    }

    /// Claims tasks and starts attempts, until `Workers::count` attempts are running or no task can be claimed.
    async fn claim_tasks(&mut self) -> Result<(), Error> {
        while self.local.len() < self.workers.count && self.record.state == JobState::Running {
            let kind = if self.maps.all_done() { TaskKind::Reduce } else { TaskKind::Map };
            let timeout = self.record.worker_heartbeat_timeout();
            let left = self.same_worker_retry_delay();
            let round = self.record.round;
            let worker_name = self.worker_name.clone();
            let failed_here = |task: &TaskRecord| {
                (1..TRIES).contains(&task.failures_in_round(round))
                    && task.failed_by.starts_with(&worker_name)
            };
            let Some((number, known)) = self.tasks_of_kind(kind).next_claimable(timeout, left, failed_here)
            else {
                return Ok(());
            };

            let id = TaskId { kind, number };
            let version = known.version;
            let task = known.task.clone();
            if task.failures_in_round(self.record.round) >= TRIES {
                return self.fail_job(id, task.error_output).await;
            }

            self.taken += 1;
            let by = format!("{}/{}", self.worker_name, self.taken);
            let taken = task.claimed_by(&by);
            let Some(version) = self.store.compare_and_swap(&self.key_of_task(id), version, &taken).await?
            else {
                // Another worker claimed the task first, or the job is done and the key is deleted.
                self.refresh_job_record().await?;
                self.refresh_task_record(id).await?;
                continue;
            };

            self.record_task_state(id, version, taken);
            // If the job just finished and its keys were deleted, the swap has recreated a stray key.
            self.refresh_job_record().await?;
            if self.record.state == JobState::Running {
                self.start_attempt(id, version, by);
            } else {
                self.release_task(id, &by).await?;
            }
        }
        Ok(())
    }

    /// Returns how long a task that has failed in this process is left to other workers. The program may be missing on
    /// this machine only, and the job would fail if this worker used up all tries.
    fn same_worker_retry_delay(&self) -> Duration {
        match self.others_seen_at {
            _ if self.workers.alone => Duration::ZERO,
            Some(seen) if self.time_since_start() < seen + self.record.worker_heartbeat_timeout() => {
                Duration::MAX
            }
            Some(_) | None => OWN_FAILURE_RETRY_DELAY,
        }
    }

    /// Starts an attempt on a blocking thread. `number` is the attempt's number, and `by` is the name under which the
    /// task was claimed.
    fn start_attempt(&mut self, task: TaskId, number: u64, by: String) {
        let control = Arc::new(TaskAttemptControl::default());
        let now = self.time_since_start();
        let attempt = TaskAttempt {
            task,
            number,
            parts: self.parts.clone(),
            maps: self.attempts.clone(),
            program: self.program.clone(),
            paths: self.paths.clone(),
            reducers: self.record.parameters.reducers,
            limits: self.limits,
            control: control.clone(),
        };

        with_pool_signal_mask(|| self.threads.spawn_blocking(move || (number, attempt.run())));
        self.local.push(LocalTaskAttempt {
            task,
            number,
            by,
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
        result: Result<(), TaskAttemptFailure>,
    ) -> Result<(), Error> {
        let Some(at) = self.local.iter().position(|local| local.number == number) else { return Ok(()) };
        let local = self.local.swap_remove(at);
        let id = local.task;
        let by = local.by.clone();
        let round = self.record.round;

        let concluded = match result {
            Ok(()) => {
                let state = TaskState::Done { by: by.clone(), attempt: number };
                let done = |task: &TaskRecord| TaskRecord {
                    state: state.clone(),
                    error_output: String::new(),
                    ..task.clone()
                };
                let counts = self.update_task(id, done).await?;
                let paths = self.paths.clone();
                let reducers = self.record.parameters.reducers;
                run_blocking(move || {
                    if counts {
                        return paths.rename_committed_files(id, number, reducers);
                    }
                    paths.remove_attempt_files(number);
                    Ok(())
                })
                .await
            }
            Err(TaskAttemptFailure::Program(error_output)) => self
                .update_task(id, |task| task.after_failure(&by, round, error_output.clone()))
                .await
                .map(|_| ()),
            Err(TaskAttemptFailure::Local(error)) => Err(error),
            Err(TaskAttemptFailure::Stopped) => Ok(()),
        };

        self.release_task(id, &by).await.and(concluded)
    }

    /// Makes a task wait again if it is still claimed under the name `worker`, so that other workers need not wait for
    /// the task timeout.
    async fn release_task(&mut self, id: TaskId, worker: &str) -> Result<(), Error> {
        loop {
            let known = self.tasks_of_kind(id.kind).get(id.number);
            if !known.task.is_running_on(worker) {
                return Ok(());
            }

            let task = known.task.released_by(worker);
            if let Some(version) =
                self.store.compare_and_swap(&self.key_of_task(id), known.version, &task).await?
            {
                self.record_task_state(id, version, task);
            } else if !self.refresh_task_record(id).await? {
                // The job is done, and its keys are gone.
                return Ok(());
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
                    if !self.refresh_task_record(id).await? {
                        return Ok(false);
                    }
                }
            }
        }
    }

    /// Sends the heartbeats that are due, except for attempts that have made no progress for too long.
    async fn send_heartbeats(&mut self) -> Result<(), Error> {
        let now = self.time_since_start();
        let timeout = self.record.worker_heartbeat_timeout();

        let mut due = Vec::new();
        for local in self.local.iter_mut().filter(|local| now >= local.last_heartbeat + timeout / 3) {
            let progress = local.control.progress();
            if progress != local.progress {
                local.progress = progress;
                local.last_progress = now;
            }
            if now < local.last_progress + timeout * STALLED_TASK_KEEPALIVE_TIMEOUTS_MAX {
                local.last_heartbeat = now;
                due.push((local.task, local.by.clone()));
            }
        }

        for (id, by) in due {
            let known = self.tasks_of_kind(id.kind).get(id.number);
            let TaskState::Running { by: holder, beat } = &known.task.state else { continue };
            if *holder != by {
                continue;
            }

            let task = TaskRecord {
                state: TaskState::Running { by, beat: beat.wrapping_add(1) },
                ..known.task.clone()
            };
            match self.store.compare_and_swap(&self.key_of_task(id), known.version, &task).await? {
                Some(version) => self.record_task_state(id, version, task),
                None => {
                    self.refresh_task_record(id).await?;
                }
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

    /// Once all tasks are done, renames the results to their final names and marks the job as done.
    async fn finish_job(&mut self) -> Result<(), Error> {
        // A worker may have crashed after it committed a reduce task and before it renamed the result.
        let paths = self.paths.clone();
        let reduces = self.reduces.committed_attempts();
        run_blocking(move || {
            for (number, attempt) in (0..).zip(reduces) {
                paths.rename_committed_files(TaskId { kind: TaskKind::Reduce, number }, attempt, 0)?;
            }
            super::layout::sync_folder(&paths.out)
        })
        .await?;

        // The task keys are about to be deleted, so the job's record keeps their statistics.
        let failed = self.maps.failure_count() + self.reduces.failure_count();
        let given_again = [&self.maps, &self.reduces].map(|tasks| tasks.counts_by_state().given_again);
        self.set_final_job_state(JobState::Done { failed, given_again }).await
    }

    /// Tries to change the job's state from running to `state`, and then reads the job's record again. Another worker
    /// may have ended the job first, in which case its state stands.
    async fn set_final_job_state(&mut self, state: JobState) -> Result<(), Error> {
        let Some(found) = submit::find_job(&self.store, &self.name).await? else {
            return Err(Error::NoJob(self.name.clone()));
        };

        if found.value.run == self.record.run && found.value.state == JobState::Running {
            let record = JobRecord { state, ..found.value };
            self.store.compare_and_swap(&super::record::job_key(&self.name), found.version, &record).await?;
        }

        self.refresh_job_record().await
    }

    /// Stops the attempts that still run in this process, and releases their tasks. If `silent` is set, the replicated
    /// map has failed, and the tasks are left to time out instead.
    async fn stop_attempts_and_release(&mut self, silent: bool) {
        for local in self.local.iter() {
            local.control.stop();
        }
        let ended = async { while self.threads.join_next().await.is_some() {} };
        let _cut_off = tokio::time::timeout(TASK_STOP_GRACE_PERIOD, ended).await;

        if silent {
            return;
        }

        for local in std::mem::take(&mut self.local) {
            let _later = self.release_task(local.task, &local.by).await;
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

/// Deletes a finished job's intermediate files and task keys, ignoring errors. Every worker that sees the job done
/// calls this, because the worker that finished the job may have been killed before it cleaned up.
pub(super) async fn clean_up_done_job(store: &RetryingClient, name: &str, record: &JobRecord) {
    let paths = JobPaths::for_job(name, record);
    let clean = move || {
        paths.remove_work_folder();
        Ok(())
    };
    let _left = run_blocking(clean).await;

    let _left = store.delete_matching(&job_run_key_prefix(name, &record.run), |_| true, u64::MAX).await;
}

/// Runs file I/O on a blocking thread, to keep the runtime's few threads free.
async fn run_blocking<T: Send + 'static>(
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
