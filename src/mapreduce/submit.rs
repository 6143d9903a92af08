//! Creates a MapReduce job in the replicated map, or finds it there and resumes it.
//!
//! Several processes may submit the same job at once, and any of them may crash midway. A job therefore comes into
//! being, or changes, by a single compare-and-swap on its key. A process that loses such a race reads the key again and
//! starts over.
//!
//! - To **create** a job, a process makes the job's *work folder* for intermediate files, stores the list of input
//!   files in *pages* of one key each, and writes the job's key last. The folder and the pages carry a random *run* id
//!   in their names, so the preparations of different processes do not collide.
//! - To **resume** a job, the caller must ask for that, because nobody can tell what a program depends on. The
//!   parameters must match the stored ones, with two exceptions. The task timeout may always change.
//!   The map or the reduce command may change while no task of that kind is done, so that the user can fix a
//!   broken command. A failed job resumes in a new *round*, in which the earlier failures of its tasks no longer count.
//!
//! Replacing the command of a running job takes two passes. The first resets the tasks and marks the job as failed,
//! which makes the workers with the old command leave. The second finds a failed job, and resumes it with the new
//! command.

use std::fs;
use std::path::Path;

use super::error::Error;
use super::input::{InputFile, digest_of_input, inspect_input_files};
use super::job::{Job, canonical_or_same, random_id};
use super::layout::{JobPaths, remove_stale_work_folders};
use super::program::Program;
use super::record::{
    InputPage, JOB_RECORD_FORMAT_VERSION, JobParameters, JobRecord, JobState, TaskKind, TaskRecord,
    input_list_page_key, job_key, job_run_key_prefix, job_runs_key_prefix, split_into_pages,
    tasks_key_prefix,
};
use super::store::{RetryingClient, VersionedValue, parse_json};
use super::worker::run_blocking;
use crate::results::Scan;

/// The maximum number of map tasks in a job. Every worker keeps the state of all tasks in memory.
const MAP_TASKS_MAX: u64 = 1_000_000;

/// Creates the job, or resumes it if it exists and the caller asks for that, and returns its record. The job is then either running or done.
pub(super) async fn create_or_resume_job(
    store: &RetryingClient,
    job: &Job,
    program: &Program,
) -> Result<JobRecord, Error> {
    let (asked, program) = (job.clone(), program.clone());
    let parameters = run_blocking(move || asked.to_parameters(&program)).await?;
    let key = job_key(&job.name);
    loop {
        let found = find_job(store, &job.name).await?;
        let submitted = match found {
            Some(found) => resume_job(store, job, &key, &parameters, found).await?,
            None => create_job(store, job, &key, &parameters).await?,
        };
        // `None` means that another process won the race: retry.
        if let Some(record) = submitted {
            return Ok(record);
        }
    }
}

/// Reads the record of the job `name`. Returns `None` if there is no such job, and fails if the record has another
/// format version.
pub(super) async fn find_job(
    store: &RetryingClient,
    name: &str,
) -> Result<Option<VersionedValue<JobRecord>>, Error> {
    let found: Option<VersionedValue<serde_json::Value>> = store.get(&job_key(name)).await?;
    let Some(found) = found else { return Ok(None) };
    check_job_record_format(name, &found.value)?;

    let damaged = |what: String| Error::Damaged(format!("the map's `{}`: {what}", job_key(name)));
    let value: JobRecord = serde_json::from_value(found.value).map_err(|error| damaged(error.to_string()))?;
    // The run id becomes part of the path of a folder that workers remove.
    if !value.run.bytes().all(|byte| byte.is_ascii_hexdigit()) {
        return Err(damaged("its run id is no number".into()));
    }
    Ok(Some(VersionedValue { version: found.version, value }))
}

/// Fails if the job has no digests, without which nobody can tell whether its finished work is right.
pub(super) fn check_has_digests(name: &str, record: &JobRecord) -> Result<(), Error> {
    if record.format == JOB_RECORD_FORMAT_VERSION {
        return Ok(());
    }
    Err(Error::Refused(format!(
        "an earlier release created the job `{name}`, and did not record the content of its files: finish it with that \
         release, or, {}",
        JobPaths::for_job(name, record).restart_instructions()
    )))
}

/// Reads the input files of `job`, whose relative names start at `dir`.
pub(super) async fn read_input(job: &Job, dir: &str) -> Result<Vec<InputFile>, Error> {
    let (dir, names, split) = (dir.to_owned(), job.input_names()?, job.split);
    run_blocking(move || inspect_input_files(Path::new(&dir), &names, split)).await
}

/// Fails unless a job's record has a format that this program knows. Call it before the record is parsed, because
/// another format may have other fields.
pub(super) fn check_job_record_format(name: &str, record: &serde_json::Value) -> Result<(), Error> {
    let format = record.get("format").and_then(serde_json::Value::as_u64);
    if format.is_some_and(|format| (1..=JOB_RECORD_FORMAT_VERSION.into()).contains(&format)) {
        return Ok(());
    }

    let format = format.map_or("none".into(), |format| format.to_string());
    Err(Error::Refused(format!(
        "the job `{name}` has format {format}, this program supports {JOB_RECORD_FORMAT_VERSION}: use the version that created it"
    )))
}

/// Resumes the existing job, whose record `found` was read from `key`, with the `parameters` that the caller asks for.
/// Returns the job's new record, or `None` if the caller must read the key again and retry.
async fn resume_job(
    store: &RetryingClient,
    job: &Job,
    key: &str,
    parameters: &JobParameters,
    found: VersionedValue<JobRecord>,
) -> Result<Option<JobRecord>, Error> {
    let paths = JobPaths::for_job(&job.name, &found.value);
    let version = found.version;
    let record = found.value;
    check_has_digests(&job.name, &record)?;

    if !job.resume {
        return Err(Error::Refused(format!(
            "the job `{}` exists: `Job::resume` continues it and keeps the results of its finished tasks, so use that only \
             if the program would still give those; {}",
            job.name,
            paths.restart_instructions()
        )));
    }

    let refuse = |difference: String| {
        Err(Error::Refused(format!(
            "there is a job `{}` with different parameters: {difference}. Use the same parameters to resume it, or name \
             another one; {}",
            job.name,
            paths.restart_instructions()
        )))
    };
    if let Some(difference) = first_parameter_difference(&record.parameters, parameters) {
        return refuse(difference);
    }
    if !record.is_done() {
        paths.check_job_folders()?;
    }

    if let Some((kind, difference)) = first_command_difference(&record.parameters, parameters) {
        // The results must not mix the output of two commands.
        let may_replace_command =
            if record.is_done() { false } else { reset_tasks(store, &job.name, &record, kind).await? };
        if !may_replace_command {
            return refuse(format!("{difference}, and some of the work is done"));
        }

        if record.state == JobState::Running {
            // Fail the job first, so that the workers that run the old command leave. The caller's retry then finds
            // a failed job, and resumes it with the new command.
            let state = JobState::Failed {
                reason: "another process runs this job with a different command".into(),
                error_output: difference,
            };
            store.compare_and_swap(key, version, &JobRecord { state, ..record }).await?;
            return Ok(None);
        }
    }

    // A running job is joined as it is, unless the task timeout changes.
    let needs_update = match record.state {
        JobState::Done { .. } => false,
        JobState::Running => record.timeout_ms != job.task_timeout_ms(),
        JobState::Failed { .. } => true,
    };
    if !needs_update {
        return Ok(Some(record));
    }

    let next = resumed_record(record, parameters, job.task_timeout_ms());
    Ok(store.compare_and_swap(key, version, &next).await?.map(|_| next))
}

/// Returns the record of an unfinished job with the new task timeout. A failed job also begins a new round, with the
/// commands in `asked`.
fn resumed_record(record: JobRecord, asked: &JobParameters, timeout_ms: u64) -> JobRecord {
    if record.state == JobState::Running {
        return JobRecord { timeout_ms, ..record };
    }

    let JobParameters { map, reduce, rust_type, .. } = asked.clone();
    let parameters = JobParameters { map, reduce, rust_type, ..record.parameters };
    let round = record.round.saturating_add(1);
    JobRecord { state: JobState::Running, round, timeout_ms, parameters, ..record }
}

/// Resets every task of `kind` to waiting, before the command for that kind is replaced. Returns `false` if one of
/// those tasks is already done.
///
/// The reset gives each key a new version. A worker that still runs the old command then fails its next
/// compare-and-swap, and reads the job's record before it can commit.
async fn reset_tasks(
    store: &RetryingClient,
    name: &str,
    record: &JobRecord,
    kind: TaskKind,
) -> Result<bool, Error> {
    loop {
        let mut are_all_reset = true;
        for pair in store.scan_all(Scan::prefix(tasks_key_prefix(name, &record.run, kind))).await? {
            let key = String::from_utf8_lossy(&pair.key);
            let task: TaskRecord = parse_json(&key, &pair.value)?;
            if task.is_done() {
                return Ok(false);
            }

            // Keep only the count of assignments. The record names the next round, in which the job will resume.
            let next = TaskRecord {
                assignments: task.assignments,
                round: record.round.saturating_add(1),
                ..TaskRecord::default()
            };
            if next != task {
                let swapped = store.compare_and_swap(&key, pair.version, &next).await?;
                are_all_reset &= swapped.is_some();
            }
        }

        // Scan again if a worker has changed a key in the meantime.
        if are_all_reset {
            return Ok(true);
        }
    }
}

/// Describes the first difference among the parameters that cannot change once the job exists, or returns `None` if
/// they match. `stored` holds the existing parameters, and `asked` the caller's.
fn first_parameter_difference(stored: &JobParameters, asked: &JobParameters) -> Option<String> {
    // Two different paths may name the same output folder.
    let is_same_out = stored.out == asked.out
        || canonical_or_same(Path::new(&stored.out)) == canonical_or_same(Path::new(&asked.out));
    let out_difference = if is_same_out {
        None
    } else {
        describe_difference("the folder for results", &stored.out, &asked.out)
    };

    describe_difference("reducers", &stored.reducers, &asked.reducers)
        .or(out_difference)
        .or_else(|| describe_difference("the current directory", &stored.dir, &asked.dir))
        .or_else(|| describe_difference("split", &stored.split, &asked.split))
        .or_else(|| describe_difference("the number of files", &stored.files, &asked.files))
        .or_else(|| {
            (stored.names != asked.names).then(|| "the files have other names, or another order".into())
        })
}

/// Returns the first kind of task whose command differs between the stored parameters (`stored`) and the caller's
/// (`asked`), with a description of the difference.
fn first_command_difference(stored: &JobParameters, asked: &JobParameters) -> Option<(TaskKind, String)> {
    let shown = |command: &Option<String>| command.clone().unwrap_or_else(|| "a Rust program".into());
    let commands =
        [(TaskKind::Map, &stored.map, &asked.map), (TaskKind::Reduce, &stored.reduce, &asked.reduce)];
    if let (Some(stored), Some(asked)) = (&stored.rust_type, &asked.rust_type) {
        return Some((TaskKind::Map, describe_difference("the program", stored, asked)?));
    }

    commands.into_iter().find_map(|(kind, stored, asked)| {
        Some((kind, describe_difference(kind.name(), &shown(stored), &shown(asked))?))
    })
}

/// Describes how the parameter `what` differs between the stored job (`stored`) and the request (`asked`). Returns
/// `None` if the values are equal.
fn describe_difference<T: PartialEq + std::fmt::Debug>(what: &str, stored: &T, asked: &T) -> Option<String> {
    (stored != asked).then(|| format!("{what} is {stored:?} there, and not {asked:?}"))
}

/// Creates the job under `key`, and returns its record. Returns `None` if another process has created the job first.
async fn create_job(
    store: &RetryingClient,
    job: &Job,
    key: &str,
    parameters: &JobParameters,
) -> Result<Option<JobRecord>, Error> {
    let files = read_input(job, &parameters.dir).await?;
    let maps: u64 = files.iter().map(|file| file.split_count(job.split)).sum();
    if maps > MAP_TASKS_MAX {
        return Err(Error::Refused(format!(
            "{maps} map tasks: the limit is {MAP_TASKS_MAX}, so choose a larger split"
        )));
    }
    // Another process may have created the job, and written results, while this one read the input.
    if find_job(store, &job.name).await?.is_some() {
        return Ok(None);
    }
    job.check_output_folder(Path::new(&parameters.out))?;

    let pages = split_into_pages(&files);
    let record = JobRecord {
        format: JOB_RECORD_FORMAT_VERSION,
        state: JobState::Running,
        run: format!("{:016x}", random_id()),
        round: 0,
        timeout_ms: job.task_timeout_ms(),
        bytes: files.iter().map(|file| file.size).sum(),
        input: digest_of_input(&files),
        maps: maps as u32,
        pages: pages.len() as u32,
        parameters: parameters.clone(),
    };

    let paths = JobPaths::for_job(&job.name, &record);
    let is_out_new = !paths.out.exists();
    let written = write_new_job(store, job, key, &record, &pages, &paths).await;

    match written {
        Ok(Some(version)) => {
            // Remove the folders and pages of processes that crashed while creating this job, and any task keys that
            // workers of an earlier job with this name wrote late. Only keys that are older than the job's own
            // `version` are deleted.
            remove_stale_work_folders(&job.name, &paths);
            let all_runs = job_runs_key_prefix(&job.name);
            let this_run = job_run_key_prefix(&job.name, &record.run);
            store.delete_matching(&all_runs, |key| !key.starts_with(this_run.as_bytes()), version).await?;
            Ok(Some(record))
        }
        // The write's outcome is unknown: the job may exist and need its folder.
        Err(Error::Map(error)) => Err(error.into()),
        // The job was not created, so undo the preparations.
        Ok(None) | Err(_) => {
            paths.remove_work_folder();
            if is_out_new {
                let _ignored = fs::remove_dir(&paths.out);
            }
            store.delete_matching(&job_run_key_prefix(&job.name, &record.run), |_| true, u64::MAX).await?;
            written.map(|_| None)
        }
    }
}

/// Creates a new job's work folder, stores the `pages` of its input list, and finally stores its `record` under `key`.
/// Returns the version of that key, or `None` if the key already exists.
async fn write_new_job(
    store: &RetryingClient,
    job: &Job,
    key: &str,
    record: &JobRecord,
    pages: &[InputPage],
    paths: &JobPaths,
) -> Result<Option<u64>, Error> {
    paths.create_work_folder(&pages.concat())?;

    // Check the output folder again, because another job may have taken it at the same time.
    job.check_output_folder(&paths.out)?;

    // Version 0 stands for an absent key.
    for (number, page) in (0..).zip(pages) {
        store.compare_and_swap(&input_list_page_key(&job.name, &record.run, number), 0, page).await?;
    }
    store.compare_and_swap(key, 0, record).await
}
