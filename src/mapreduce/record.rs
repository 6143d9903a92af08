//! A job's keys in the replicated map. Each value is JSON, so that the output of `raftmap scan mapreduce/` is readable.
//!
//! | key                               | value                                                                       |
//! |-----------------------------------|-----------------------------------------------------------------------------|
//! | `mapreduce/job/NAME`              | [`JobRecord`]: its parameters, and whether it is running, failed or done        |
//! | `mapreduce/task/NAME/RUN/input/N` | [`InputPage`] N of the names and sizes of its files; written once                 |
//! | `mapreduce/task/NAME/RUN/map/N`   | [`TaskRecord`] N; absent until it is first claimed                           |
//! | `mapreduce/task/NAME/RUN/reduce/N`| as for `map/N`                                                              |
//!
//! A job exists exactly while its job key does: the key is written after all pages, and removed with one `delete`. `RUN` is a
//! random id per job, so leftovers of an earlier job with the same name are never mistaken for this job's. When a job is done,
//! only its job key remains.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::input::InputFile;

/// The format version of all records here. A job with another format is left untouched.
pub(super) const JOB_RECORD_FORMAT_VERSION: u32 = 1;
/// Limit on the bytes of file names in a page, small enough for any reasonable cluster limits.
const INPUT_LIST_PAGE_BYTES: usize = 32 * 1024;

/// The key prefix of all jobs.
pub(super) const JOB_KEY_PREFIX: &str = "mapreduce/job/";
const TASK_KEY_PREFIX: &str = "mapreduce/task/";

/// A job's parameters, which must match to resume it. A command may change while no task has finished with the old command.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct JobParameters {
    /// Commands for `sh -c`; `None` for a Rust program.
    pub(super) map: Option<String>,
    pub(super) reduce: Option<String>,
    pub(super) reducers: u32,
    /// The working directory of commands, and the base of relative paths.
    pub(super) dir: String,
    pub(super) out: String,
    pub(super) split: u64,
    pub(super) files: u32,
    /// A digest of the files' names, in their order.
    pub(super) names: String,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct JobRecord {
    pub(super) format: u32,
    pub(super) state: JobState,
    /// The job's random id, used in its task keys and in the name of its work folder.
    pub(super) run: String,
    /// How often the job was resumed after failing. Failures from earlier rounds no longer count.
    pub(super) round: u32,
    #[serde(rename = "patience_ms")]
    pub(super) timeout_ms: u64,
    /// The total size of the input files.
    pub(super) bytes: u64,
    pub(super) maps: u32,
    pub(super) pages: u32,
    #[serde(flatten)]
    pub(super) parameters: JobParameters,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum JobState {
    Running,
    /// Why the job stopped, such as a task's final failure, and the program's error output.
    Failed {
        #[serde(rename = "what")]
        reason: String,
        #[serde(rename = "said")]
        error_output: String,
    },
    /// All results have their final names. Records the number of program failures, and of reassigned map and reduce tasks.
    Done {
        failed: u32,
        given_again: [u32; 2],
    },
}

/// One of a job's tasks. Shown as `map 3`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct TaskId {
    pub(super) kind: TaskKind,
    pub(super) number: u32,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum TaskKind {
    Map,
    Reduce,
}

/// The stored state of a task. Each change is one `compare_and_put`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct TaskRecord {
    #[serde(flatten)]
    pub(super) state: TaskState,
    /// How often the task was assigned to a worker.
    #[serde(rename = "given")]
    pub(super) assignments: u32,
    /// How often its program failed, and in which of the job's rounds.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub(super) failed: u32,
    #[serde(default, skip_serializing_if = "is_zero")]
    pub(super) round: u32,
    /// The worker on which the task last failed, and the program's error output there.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub(super) failed_by: String,
    #[serde(rename = "said", default, skip_serializing_if = "String::is_empty")]
    pub(super) error_output: String,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "state", rename_all = "lowercase")]
pub(super) enum TaskState {
    #[default]
    Waiting,
    /// The worker renews its lease on the task by incrementing `beat`, which creates a new version of the key.
    Running { by: String, beat: u32 },
    /// Final. `attempt` is the committed attempt: the version of the key when it claimed the task.
    Done { by: String, attempt: u64 },
}

/// Names and sizes of some of the files.
pub(super) type InputPage = Vec<InputFile>;

#[expect(clippy::trivially_copy_pass_by_ref, reason = "serde hands out references")]
fn is_zero(number: &u32) -> bool {
    *number == 0
}

impl JobRecord {
    pub(super) fn worker_heartbeat_timeout(&self) -> Duration {
        Duration::from_millis(self.timeout_ms)
    }

    pub(super) fn task_count(&self, kind: TaskKind) -> u32 {
        match kind {
            TaskKind::Map => self.maps,
            TaskKind::Reduce => self.parameters.reducers,
        }
    }

    pub(super) fn is_done(&self) -> bool {
        matches!(self.state, JobState::Done { .. })
    }
}

impl TaskRecord {
    /// The number of failures in `round`.
    pub(super) fn failures_in_round(&self, round: u32) -> u32 {
        if self.round == round { self.failed } else { 0 }
    }

    /// The state after worker `by` claims the task.
    pub(super) fn claimed_by(&self, by: &str) -> Self {
        Self {
            state: TaskState::Running { by: by.into(), beat: 0 },
            assignments: self.assignments.saturating_add(1),
            ..self.clone()
        }
    }

    /// The state after the program failed on worker `by`: waiting again, unless another worker has claimed the task since.
    pub(super) fn after_failure(&self, by: &str, round: u32, error_output: String) -> Self {
        Self {
            failed: self.failures_in_round(round) + 1,
            round,
            failed_by: by.into(),
            error_output,
            ..self.released_by(by)
        }
    }

    /// The state after worker `by` releases the task.
    pub(super) fn released_by(&self, by: &str) -> Self {
        let state = if self.is_running_on(by) { TaskState::Waiting } else { self.state.clone() };
        Self { state, ..self.clone() }
    }

    pub(super) fn is_running_on(&self, who: &str) -> bool {
        matches!(&self.state, TaskState::Running { by, .. } if by == who)
    }

    pub(super) fn is_done(&self) -> bool {
        matches!(self.state, TaskState::Done { .. })
    }
}

impl TaskKind {
    pub(super) fn name(self) -> &'static str {
        match self {
            Self::Map => "map",
            Self::Reduce => "reduce",
        }
    }
}

impl std::fmt::Display for TaskId {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{} {}", self.kind.name(), self.number)
    }
}

pub(super) fn job_key(name: &str) -> String {
    format!("{JOB_KEY_PREFIX}{name}")
}

/// The name of the job with this key.
pub(super) fn job_name_in_key(key: &[u8]) -> Option<&str> {
    std::str::from_utf8(key).ok()?.strip_prefix(JOB_KEY_PREFIX)
}

/// The key prefix of the tasks of this job and of earlier jobs with its name.
pub(super) fn job_runs_key_prefix(name: &str) -> String {
    format!("{TASK_KEY_PREFIX}{name}/")
}

/// The key prefix of one job's pages and tasks.
pub(super) fn job_run_key_prefix(name: &str, run: &str) -> String {
    format!("{TASK_KEY_PREFIX}{name}/{run}/")
}

pub(super) fn input_list_page_key(name: &str, run: &str, page: u32) -> String {
    format!("{}input/{page:06}", job_run_key_prefix(name, run))
}

/// The key prefix of the tasks of one kind.
pub(super) fn tasks_key_prefix(name: &str, run: &str, kind: TaskKind) -> String {
    format!("{}{}/", job_run_key_prefix(name, run), kind.name())
}

/// Task numbers are zero-padded, so that keys sort numerically.
pub(super) fn task_key(name: &str, run: &str, task: TaskId) -> String {
    format!("{}{:010}", tasks_key_prefix(name, run, task.kind), task.number)
}

pub(super) fn task_number_in_key(key: &[u8]) -> Option<u32> {
    std::str::from_utf8(key).ok()?.rsplit('/').next()?.parse().ok()
}

/// The files' names and sizes, cut into pages.
pub(super) fn split_into_pages(files: &[InputFile]) -> Vec<InputPage> {
    let mut pages = Vec::new();
    let mut bytes = usize::MAX;
    for file in files {
        let more = file.0.len() + 24;
        if bytes.saturating_add(more) > INPUT_LIST_PAGE_BYTES {
            pages.push(InputPage::new());
            bytes = 0;
        }
        bytes += more;
        if let Some(page) = pages.last_mut() {
            page.push(file.clone());
        }
    }
    pages
}

#[cfg(test)]
mod tests {
    use super::*;

    #[track_caller]
    fn assert_json(task: &TaskRecord, json: &str) {
        assert_eq!(serde_json::to_string(task).unwrap(), json);
        assert_eq!(&serde_json::from_str::<TaskRecord>(json).unwrap(), task, "{json}");
    }

    /// Later releases must read these records.
    #[test]
    fn task_records_match_their_golden_json() {
        let task = TaskRecord::default().claimed_by("here");
        assert_json(&task, r#"{"state":"running","by":"here","beat":0,"given":1}"#);
        assert_json(
            &task.after_failure("here", 2, "no".into()),
            r#"{"state":"waiting","given":1,"failed":1,"round":2,"failed_by":"here","said":"no"}"#,
        );
        let state = TaskState::Done { by: "here".into(), attempt: 7 };
        assert_json(&TaskRecord { state, ..task }, r#"{"state":"done","by":"here","attempt":7,"given":1}"#);
        assert_eq!(
            task_key("wc", "ab", TaskId { kind: TaskKind::Reduce, number: 12 }),
            "mapreduce/task/wc/ab/reduce/0000000012"
        );
        assert_eq!(task_number_in_key(b"mapreduce/task/wc/ab/reduce/0000000012"), Some(12));
    }

    #[test]
    fn a_job_record_matches_its_golden_json() {
        let parameters = JobParameters {
            map: Some("cat".into()),
            reduce: Some("uniq -c".into()),
            reducers: 2,
            dir: "/d".into(),
            out: "/d/out".into(),
            split: 10,
            files: 1,
            names: "00".into(),
        };
        let state = JobState::Failed { reason: "map 3 (x) failed".into(), error_output: "no".into() };
        let job = JobRecord {
            format: 1,
            state,
            run: "ab".into(),
            round: 0,
            timeout_ms: 9,
            bytes: 40,
            maps: 4,
            pages: 1,
            parameters,
        };
        let json = r#"{"format":1,"state":{"failed":{"what":"map 3 (x) failed","said":"no"}},"run":"ab","round":0,"patience_ms":9,"bytes":40,"maps":4,"pages":1,"map":"cat","reduce":"uniq -c","reducers":2,"dir":"/d","out":"/d/out","split":10,"files":1,"names":"00"}"#;
        assert_eq!(serde_json::to_string(&job).unwrap(), json);
        assert_eq!(serde_json::from_str::<JobRecord>(json).unwrap(), job);
    }

    #[test]
    fn task_failures_count_only_until_the_job_is_resumed() {
        let twice = TaskRecord::default()
            .claimed_by("a")
            .after_failure("a", 0, "1".into())
            .claimed_by("b")
            .after_failure("b", 0, "2".into());
        assert_eq!((twice.failures_in_round(0), twice.failures_in_round(1)), (2, 0));
        assert_eq!(twice.after_failure("b", 1, "3".into()).failures_in_round(1), 1);
        let taken_over = twice.claimed_by("c").after_failure("b", 0, "late".into());
        assert!(taken_over.is_running_on("c"), "a late failure leaves the task with its new worker");
    }

    #[test]
    fn a_long_list_of_input_files_is_split_into_pages_within_the_size_limit() {
        let files: Vec<_> =
            (0..5_000).map(|number| InputFile(format!("file-{number}"), number, false)).collect();
        let pages = split_into_pages(&files);
        assert!(pages.len() > 3);
        assert!(pages.iter().all(|page| serde_json::to_vec(page).unwrap().len() <= INPUT_LIST_PAGE_BYTES));
        assert_eq!(pages.concat(), files);
    }
}
