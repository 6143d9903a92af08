//! Creates a job in the replicated map, or finds it there and resumes it.

use std::fs;
use std::path::Path;

use super::error::Error;
use super::input::look;
use super::job::{Job, folder, fresh};
use super::layout::{JobPaths, clear_others};
use super::program::Program;
use super::record::{
    FORMAT, JobParameters, JobRecord, JobState, Task, TaskKind, all_runs, job_key, one_run, page_key, pages,
    tasks_of,
};
use super::store::{RetryingClient, VersionedValue, parse};
use crate::Scan;

/// Limit on the map tasks of one job.
const MAPS_MAX: u64 = 1_000_000;

/// Finds or creates the job. A failed job is resumed.
pub(super) async fn begin(store: &RetryingClient, job: &Job, program: &Program) -> Result<JobRecord, Error> {
    let (parameters, key) = (job.words(program)?, job_key(&job.name));
    loop {
        let found = find(store, &job.name).await?;
        let begun = match found {
            Some(found) => go_on(store, job, &key, &parameters, found).await?,
            None => make(store, job, &key, &parameters).await?,
        };
        // `None` means that another process won the race: retry.
        if let Some(record) = begun {
            return Ok(record);
        }
    }
}

pub(super) async fn find(
    store: &RetryingClient,
    name: &str,
) -> Result<Option<VersionedValue<JobRecord>>, Error> {
    let found: Option<VersionedValue<serde_json::Value>> = store.get(&job_key(name)).await?;
    let Some(found) = found else { return Ok(None) };
    check_format(name, &found.value)?;
    let value = serde_json::from_value(found.value);
    let value = value.map_err(|error| Error::Damaged(format!("the map's `{}`: {error}", job_key(name))))?;
    Ok(Some(VersionedValue { version: found.version, value }))
}

/// Checks the format number before the record is parsed, because another format may have other fields.
pub(super) fn check_format(name: &str, record: &serde_json::Value) -> Result<(), Error> {
    let format = record.get("format").and_then(serde_json::Value::as_u64);
    if format == Some(FORMAT.into()) {
        return Ok(());
    }
    let format = format.map_or("none".into(), |format| format.to_string());
    Err(Error::Refused(format!(
        "the job `{name}` has format {format}, this program supports {FORMAT}: use the version that created it"
    )))
}

async fn go_on(
    store: &RetryingClient,
    job: &Job,
    key: &str,
    parameters: &JobParameters,
    found: VersionedValue<JobRecord>,
) -> Result<Option<JobRecord>, Error> {
    let (paths, version, record) = (JobPaths::of(&job.name, &found.value), found.version, found.value);
    let refuse = |difference: String| {
        Err(Error::Refused(format!(
            "there is a job `{}` with different parameters: {difference}. Use the same parameters to resume it, or name \
             another one; {}",
            job.name,
            paths.anew()
        )))
    };
    if let Some(difference) = difference(&record.parameters, parameters) {
        return refuse(difference);
    }
    if !record.is_done() {
        paths.check()?;
    }
    if let Some((kind, difference)) = other_command(&record.parameters, parameters) {
        if record.is_done() || !begin_again(store, &job.name, &record, kind).await? {
            return refuse(format!("{difference}, and some of the work is done"));
        }
        if record.state == JobState::Running {
            // Fail the job first, so that workers running the old command leave.
            let state = JobState::Failed {
                reason: "another process runs this job with a different command".into(),
                error_output: difference,
            };
            store.swap(key, version, &JobRecord { state, ..record }).await?;
            return Ok(None);
        }
    }
    let timeout_ms = job.patience.as_millis().try_into().unwrap_or(u64::MAX);
    let next = match record.state {
        JobState::Done { .. } => return Ok(Some(record)),
        JobState::Running if record.timeout_ms == timeout_ms => return Ok(Some(record)),
        JobState::Running => JobRecord { timeout_ms, ..record },
        JobState::Failed { .. } => {
            let (map, reduce) = (parameters.map.clone(), parameters.reduce.clone());
            let parameters = JobParameters { map, reduce, ..record.parameters };
            let round = record.round.saturating_add(1);
            JobRecord { state: JobState::Running, round, timeout_ms, parameters, ..record }
        }
    };
    Ok(store.swap(key, version, &next).await?.map(|_| next))
}

/// Resets every task of `kind` to waiting, so that a worker still running one notices before it can commit. Returns `false` if
/// one of them is already done.
async fn begin_again(
    store: &RetryingClient,
    name: &str,
    record: &JobRecord,
    kind: TaskKind,
) -> Result<bool, Error> {
    loop {
        let mut all = true;
        for pair in store.scan(Scan::prefix(tasks_of(name, &record.run, kind))).await? {
            let key = String::from_utf8_lossy(&pair.key);
            let task: Task = parse(&key, &pair.value)?;
            if task.is_done() {
                return Ok(false);
            }
            let next = Task {
                assignments: task.assignments,
                round: record.round.saturating_add(1),
                ..Task::default()
            };
            all &= next == task || store.swap(&key, pair.version, &next).await?.is_some();
        }
        if all {
            return Ok(true);
        }
    }
}

/// Describes the first difference among the parameters that cannot change once the job exists.
fn difference(there: &JobParameters, asked: &JobParameters) -> Option<String> {
    let is_same = there.out == asked.out || folder(Path::new(&there.out)) == folder(Path::new(&asked.out));
    let out = if is_same { None } else { differs("the folder for results", &there.out, &asked.out) };
    differs("reducers", &there.reducers, &asked.reducers)
        .or(out)
        .or_else(|| differs("the current directory", &there.dir, &asked.dir))
        .or_else(|| differs("split", &there.split, &asked.split))
        .or_else(|| differs("the number of files", &there.files, &asked.files))
        .or_else(|| {
            (there.names != asked.names).then(|| "the files have other names, or another order".into())
        })
}

/// The first kind of task whose command differs, and the difference.
fn other_command(there: &JobParameters, asked: &JobParameters) -> Option<(TaskKind, String)> {
    let command = |parameters: &Option<String>| parameters.clone().unwrap_or_else(|| "a Rust program".into());
    let map = differs("map", &command(&there.map), &command(&asked.map));
    let map = map.map(|difference| (TaskKind::Map, difference));
    let reduce = || differs("reduce", &command(&there.reduce), &command(&asked.reduce));
    map.or_else(|| reduce().map(|difference| (TaskKind::Reduce, difference)))
}

fn differs<T: PartialEq + std::fmt::Debug>(what: &str, there: &T, asked: &T) -> Option<String> {
    (there != asked).then(|| format!("{what} is {there:?} there, and not {asked:?}"))
}

async fn make(
    store: &RetryingClient,
    job: &Job,
    key: &str,
    parameters: &JobParameters,
) -> Result<Option<JobRecord>, Error> {
    let files = look(Path::new(&parameters.dir), &job.names()?, job.split)?;
    let maps: u64 = files.iter().map(|file| file.parts(job.split)).sum();
    if maps > MAPS_MAX {
        return Err(Error::Refused(format!(
            "{maps} map tasks: the limit is {MAPS_MAX}, so choose a larger split"
        )));
    }
    job.check_out(Path::new(&parameters.out))?;
    let pages = pages(&files);
    let record = JobRecord {
        format: FORMAT,
        state: JobState::Running,
        run: format!("{:016x}", fresh()),
        round: 0,
        timeout_ms: job.patience.as_millis().try_into().unwrap_or(u64::MAX),
        bytes: files.iter().map(|file| file.1).sum(),
        maps: maps as u32,
        pages: pages.len() as u32,
        parameters: parameters.clone(),
    };
    let paths = JobPaths::of(&job.name, &record);
    let is_new = !paths.out.exists();
    let made = async {
        paths.make()?;
        // Check again: another job may have claimed the output folder concurrently.
        job.check_out(&paths.out)?;
        for (number, page) in (0..).zip(&pages) {
            store.swap(&page_key(&job.name, &record.run, number), 0, page).await?;
        }
        store.swap(key, 0, &record).await
    };
    let made = made.await;
    match made {
        Ok(Some(version)) => {
            // Remove the folders and pages left by crashed attempts to create this job, and tasks written late by workers of an
            // earlier job with this name.
            clear_others(&job.name, &paths);
            let (all, ours) = (all_runs(&job.name), one_run(&job.name, &record.run));
            store.clear(&all, |key| !key.starts_with(ours.as_bytes()), version).await?;
            Ok(Some(record))
        }
        // The write's outcome is unknown: the job may exist and need its folder.
        Err(Error::Map(error)) => Err(error.into()),
        Ok(None) | Err(_) => {
            paths.clean();
            if is_new {
                let _used = fs::remove_dir(&paths.out);
            }
            store.clear(&one_run(&job.name, &record.run), |_| true, u64::MAX).await?;
            made.map(|_| None)
        }
    }
}
