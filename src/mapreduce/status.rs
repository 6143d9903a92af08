//! The progress of MapReduce jobs, as it is reported to the caller.
//!
//! A process that works on a job builds a [`Progress`] from its own view of the tasks. [`status`] builds one from the
//! replicated map alone, so any client can watch a job without taking part in it.

use super::error::Error;
use super::layout::job_restart_instructions;
use super::record::{
    JOB_KEY_PREFIX, JobRecord, JobState, TaskId, TaskKind, TaskRecord, TaskState, job_name_in_key,
    task_number_in_key, tasks_key_prefix,
};
use super::store::{RetryingClient, parse_json};
use super::submit::{check_job_record_format, find_job};
use super::tasks::{PhaseTaskTable, Tally};
use crate::Clerk;
use crate::results::Scan;

/// The progress of a job.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Progress {
    /// The job's name.
    pub name: String,
    /// Whether the job is running, has failed or is done.
    pub stage: Stage,
    /// The absolute path of the folder for the job's results.
    pub out: String,
    /// The counts of the job's map tasks.
    pub maps: Tally,
    /// The counts of the job's reduce tasks.
    pub reduces: Tally,
    /// How often the map or the reduce program has failed.
    pub failed: u32,
    /// Whether the job was already done before the call that returned this value.
    pub before: bool,
    /// Always `false`: a job whose input has changed is refused.
    pub changed: bool,
    /// The running tasks and their workers, as recorded in the replicated map. Only [`status`] fills this in.
    pub hands: Vec<TaskAssignment>,
}

/// The state of a job.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub enum Stage {
    /// The job is running, or will run once a worker joins.
    #[default]
    Running,
    /// A program failed too often. Holds the reason and its error output.
    Failed(String),
    /// All results are written.
    Done,
}

/// The assignment of a task to a worker.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct TaskAssignment {
    /// The task, as in `map 3`.
    pub task: String,
    /// The worker: its machine's name, its process, and a number that counts the worker's claims.
    pub by: String,
}

impl Progress {
    /// Returns the progress of the job `name`, given its record and the counts of its map and reduce tasks.
    pub(super) fn new(name: &str, record: &JobRecord, maps: Tally, reduces: Tally) -> Self {
        let stage = match &record.state {
            JobState::Running => Stage::Running,
            JobState::Failed { reason, error_output } => Stage::Failed(format!("{reason}: {error_output}")),
            JobState::Done { .. } => Stage::Done,
        };
        let name = name.into();
        let out = record.parameters.out.clone();
        Self { name, stage, out, maps, reduces, ..Self::default() }
    }

    /// Returns instructions for the user on how to run the same job again from scratch.
    pub fn anew(&self) -> String {
        job_restart_instructions(&self.name, self.out.as_ref())
    }

    /// Returns the progress of a finished job. Its task keys are deleted, so all counts come from its record.
    pub(super) fn for_done_job(name: &str, record: &JobRecord) -> Self {
        let JobState::Done { failed, given_again: [maps, reduces], .. } = record.state else {
            return Self::default();
        };

        let done = |kind, given_again| {
            let all = record.task_count(kind);
            Tally { all, done: all, under_way: 0, given_again }
        };
        Self { failed, ..Self::new(name, record, done(TaskKind::Map, maps), done(TaskKind::Reduce, reduces)) }
    }
}

/// Returns the progress of the job `name`, or of all jobs if `name` is `None`.
///
/// # Errors
/// [`Error::NoJob`] if there is no job of this name, or an error of the replicated map.
pub async fn status(clerk: &Clerk, name: Option<&str>) -> Result<Vec<Progress>, Error> {
    let store = RetryingClient::new(clerk);
    let Some(name) = name else { return read_progress_of_all_jobs(&store).await };

    let record = find_job(&store, name).await?.ok_or_else(|| Error::NoJob(name.into()))?.value;
    Ok(vec![read_progress(&store, name, &record).await?])
}

/// Returns the progress of every job in the replicated map, ordered by name.
async fn read_progress_of_all_jobs(store: &RetryingClient) -> Result<Vec<Progress>, Error> {
    let mut all = Vec::new();
    for pair in store.scan_all(Scan::prefix(JOB_KEY_PREFIX)).await? {
        let Some(name) = job_name_in_key(&pair.key) else { continue };
        let record = parse_json(name, &pair.value)?;
        check_job_record_format(name, &record)?;

        let record: JobRecord =
            serde_json::from_value(record).map_err(|error| Error::Damaged(error.to_string()))?;
        all.push(read_progress(store, name, &record).await?);
    }
    Ok(all)
}

/// Returns the progress of the job `name`, for which it reads the keys of all tasks unless the job is done.
async fn read_progress(store: &RetryingClient, name: &str, record: &JobRecord) -> Result<Progress, Error> {
    if record.is_done() {
        return Ok(Progress::for_done_job(name, record));
    }

    let mut assignments = Vec::new();
    let maps = read_tasks(store, name, record, TaskKind::Map, &mut assignments).await?;
    let reduces = read_tasks(store, name, record, TaskKind::Reduce, &mut assignments).await?;

    let failed = maps.failure_count() + reduces.failure_count();
    let progress = Progress::new(name, record, maps.counts_by_state(), reduces.counts_by_state());
    Ok(Progress { hands: assignments, failed, ..progress })
}

/// Reads the state of a job's tasks of one kind, and appends the running tasks with their workers to `assignments`.
async fn read_tasks(
    store: &RetryingClient,
    name: &str,
    record: &JobRecord,
    kind: TaskKind,
    assignments: &mut Vec<TaskAssignment>,
) -> Result<PhaseTaskTable, Error> {
    let mut tasks = PhaseTaskTable::new(record.task_count(kind));
    for pair in store.scan_all(Scan::prefix(tasks_key_prefix(name, &record.run, kind))).await? {
        let Some(number) = task_number_in_key(&pair.key) else { continue };
        let task: TaskRecord = parse_json(&String::from_utf8_lossy(&pair.key), &pair.value)?;

        if let TaskState::Running { by, .. } = &task.state {
            assignments.push(TaskAssignment { task: TaskId { kind, number }.to_string(), by: by.clone() });
        }
        tasks.record_state(number, pair.version, task);
    }
    Ok(tasks)
}
