//! Formats the progress and the results of MapReduce jobs, as text and as JSON.
//!
//! `raftmap mapreduce run` and `work` show each update and then a summary, and `status` shows a table of jobs.
//!
//! The library describes a job by a [`Progress`], with these fields among others:
//!
//! - `maps`, `reduces`: a [`Tally`] for each kind of task. It counts `all` tasks, those that are `done` or `under_way`,
//!   and how often a task was reassigned to another worker (`given_again`).
//! - `hands`: the running tasks, each with the worker that runs it (`by`).
//! - `before`: whether the job was already done when this command started.

use std::convert::Infallible;
use std::time::{Duration, Instant};

use raftmap::mapreduce::{Progress, Stage, Tally};
use serde_json::{Value, json};
use tokio::sync::watch::Receiver;

use crate::cli::terminal::output;
use crate::cli::terminal::progress::StatusLine;

/// Minimum interval between progress lines when stderr is not a terminal.
const JOB_PROGRESS_LINE_INTERVAL: Duration = Duration::from_secs(1);

/// Shows each update of a job's progress: as a bar on a terminal, and otherwise as an occasional line. Never returns,
/// so the caller drops the future when the job ends.
pub(super) async fn show_progress(mut updates: Receiver<Progress>, status_line: StatusLine) -> Infallible {
    // The last line that was printed, and when. Without a terminal, a line is printed only if it differs.
    let mut printed = String::new();
    let mut printed_at = None::<Instant>;

    while updates.changed().await.is_ok() {
        let progress = updates.borrow_and_update().clone();
        let text = progress_text(&progress);

        if status_line.is_enabled {
            let maps = &progress.maps;
            let reduces = &progress.reduces;
            status_line.show_with_bar(
                (maps.done + reduces.done).into(),
                (maps.all + reduces.all).into(),
                &text,
            );
        } else if text != printed && printed_at.is_none_or(|at| at.elapsed() >= JOB_PROGRESS_LINE_INTERVAL) {
            output::print_note(&format!("raftmap: {text}"));
            printed = text;
            printed_at = Some(Instant::now());
        }
    }

    std::future::pending().await
}

/// Formats a job's progress, as in `map 8/8; reduce 3/10, 4 under way; 1 reassigned`.
fn progress_text(progress: &Progress) -> String {
    let part = |name: &str, tally: &Tally| match tally.under_way {
        0 => format!("{name} {}/{}", tally.done, tally.all),
        some => format!("{name} {}/{}, {some} under way", tally.done, tally.all),
    };
    let again = reassignments(progress);
    let again = if again == 0 { String::new() } else { format!("; {again} reassigned") };
    format!("{}; {}{again}", part("map", &progress.maps), part("reduce", &progress.reduces))
}

/// Formats the summary of a finished job: where its results are, and how long this run `took`.
pub(super) fn summary_text(progress: &Progress, took: Duration) -> String {
    let results = match progress.reduces.all {
        1 => format!("{}/mr-out-0", progress.out),
        all => format!("{}/mr-out-0 … mr-out-{}", progress.out, all - 1),
    };

    if progress.before {
        return format!("the job `{}` is done already: {results}", progress.name);
    }

    format!("{results}\n{} in {:.1} s", progress_text(progress), took.as_secs_f64())
}

/// Returns the summary of a finished job as JSON, with the time rounded to milliseconds.
pub(super) fn summary_json(progress: &Progress, took: Duration) -> Value {
    let mut object = job_json(progress);
    object["before"] = progress.before.into();
    object["changed"] = progress.changed.into();
    object["seconds"] = ((took.as_secs_f64() * 1_000.0).round() / 1_000.0).into();
    object
}

/// Formats a table with one row per job. For a single job, it also lists the worker of each running task, and the error
/// of a failed job.
pub(super) fn jobs_table(jobs: &[Progress]) -> String {
    let heading = ["job", "state", "map", "reduce", "under way", "reassigned"];
    let rows: Vec<Vec<String>> = jobs.iter().map(job_row_cells).collect();
    let mut text = output::format_text_table(&heading, &rows, 2);

    if let [job] = jobs {
        for assignment in &job.hands {
            text.push_str(&format!("\n{}: {}", assignment.task, assignment.by));
        }
        if let Stage::Failed(error) = &job.stage {
            text.push_str(&format!("\n{error}"));
        }
    }
    text
}

/// Returns the cells of a job's row in [`jobs_table`].
fn job_row_cells(job: &Progress) -> Vec<String> {
    let done_of_all = |tally: &Tally| format!("{}/{}", tally.done, tally.all);
    vec![
        job.name.clone(),
        stage_name(job).into(),
        done_of_all(&job.maps),
        done_of_all(&job.reduces),
        (job.maps.under_way + job.reduces.under_way).to_string(),
        reassignments(job).to_string(),
    ]
}

/// Returns how often a task of the job was given to another worker, after a timeout or a failure.
fn reassignments(job: &Progress) -> u32 {
    job.maps.given_again + job.reduces.given_again
}

pub(super) fn jobs_json(jobs: &[Progress]) -> Value {
    json!({ "jobs": jobs.iter().map(job_json).collect::<Vec<_>>() })
}

fn stage_name(job: &Progress) -> &'static str {
    match job.stage {
        Stage::Running => "running",
        Stage::Failed(_) => "failed",
        Stage::Done => "done",
        _ => "unknown",
    }
}

fn job_json(job: &Progress) -> Value {
    let tally = |tally: &Tally| json!({ "all": tally.all, "done": tally.done, "under_way": tally.under_way });
    let workers = job.hands.iter().map(|assignment| json!({ "task": assignment.task, "by": assignment.by }));
    let error = if let Stage::Failed(error) = &job.stage { error.clone().into() } else { Value::Null };

    json!({
        "job": job.name,
        "state": stage_name(job),
        "said": error,
        "out": job.out,
        "map": tally(&job.maps),
        "reduce": tally(&job.reduces),
        "given_again": reassignments(job),
        "failed": job.failed,
        "workers": workers.collect::<Vec<_>>(),
    })
}
