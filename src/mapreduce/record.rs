//! The keys and records by which a MapReduce job is stored in the replicated map.
//!
//! Each value is JSON, so that the output of `raftmap scan mapreduce/` is readable. Later releases must read these
//! records, which is why some fields have other names in JSON.
//!
//! | key                                | value                                                              |
//! |------------------------------------|--------------------------------------------------------------------|
//! | `mapreduce/job/NAME`               | [`JobRecord`]: the job's parameters and state                      |
//! | `mapreduce/task/NAME/RUN/input/N`  | [`InputPage`] N of the list of input files; written once           |
//! | `mapreduce/task/NAME/RUN/map/N`    | [`TaskRecord`] of map task N; absent until the task's first claim  |
//! | `mapreduce/task/NAME/RUN/reduce/N` | [`TaskRecord`] of reduce task N; likewise                          |
//!
//! A job exists exactly while its job key does: the key is written after all input pages, and removed with one
//! `delete`. When a job is done, only its job key remains.
//!
//! The records use these terms:
//!
//! - A *claim* is a worker's reservation of a task. Its name is the worker's name and a sequence number.
//! - An *attempt* is one execution of a task under a claim. Its number is the version that the claim gave the task's
//!   key.
//! - The *run* id (`RUN`) is drawn at random when a job is created. Keys that an earlier job with the same name has
//!   left behind have another run id, and so are never mistaken for this job's.
//! - A new *round* of the same run begins whenever a failed job is resumed. Only the failures of the current round
//!   count toward a task's limit of tries.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::input::InputFile;

/// The format version of all records here. A job of format 1 has no digests, so it is shown but not run. A job of a
/// later format is left untouched.
pub(super) const JOB_RECORD_FORMAT_VERSION: u32 = 2;
/// The size in bytes at which the list of input files is cut into pages. A page is one value, so it is kept small
/// enough for any reasonable limit that a cluster has on values.
const INPUT_LIST_PAGE_BYTES: usize = 32 * 1024;
/// The bytes that are counted for a file's entry in a page, in addition to its name: its other fields and JSON's punctuation.
const INPUT_ENTRY_OVERHEAD_BYTES: usize = 170;

/// The prefix of the keys that hold job records.
pub(super) const JOB_KEY_PREFIX: &str = "mapreduce/job/";
/// The prefix of the keys that hold input pages and task records.
const TASK_KEY_PREFIX: &str = "mapreduce/task/";

/// The parameters that define a job. A call resumes an existing job only if its parameters match, except that a command
/// may change while no task has finished with the old command.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct JobParameters {
    /// The map command for `sh -ec`, or `None` for a Rust program.
    pub(super) map: Option<String>,
    /// The reduce command for `sh -ec`, or `None` for a Rust program.
    pub(super) reduce: Option<String>,
    /// The number of reduce tasks.
    pub(super) reducers: u32,
    /// The working directory of commands, and the base of relative paths.
    pub(super) dir: String,
    /// The absolute path of the output folder.
    pub(super) out: String,
    /// The size in bytes above which an input file is split into several map tasks.
    pub(super) split: u64,
    /// The number of input files.
    pub(super) files: u32,
    /// A digest of the files' names, in their order.
    pub(super) names: String,
    /// The type of a Rust program. The jobs of 0.9.0 lack it.
    #[serde(default)]
    pub(super) rust_type: Option<String>,
}

/// The value of a job's key.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct JobRecord {
    /// The format version, at most [`JOB_RECORD_FORMAT_VERSION`].
    pub(super) format: u32,
    pub(super) state: JobState,
    /// The job's random run id, which is part of its task keys and of the name of its work folder.
    pub(super) run: String,
    /// The current round: how often the job has been resumed after failing.
    pub(super) round: u32,
    /// The task timeout in milliseconds. A running task whose key stays unchanged for this long may be taken over.
    #[serde(rename = "patience_ms")]
    pub(super) timeout_ms: u64,
    /// The total size of the input files in bytes.
    pub(super) bytes: u64,
    /// The digest of the content of all input files.
    #[serde(default)]
    pub(super) input: String,
    /// The number of map tasks.
    pub(super) maps: u32,
    /// The number of pages in the list of input files.
    pub(super) pages: u32,
    #[serde(flatten)]
    pub(super) parameters: JobParameters,
}

/// Whether a job is running, has failed or is done.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum JobState {
    /// Workers may claim the job's tasks.
    Running,
    /// The job has stopped, and all workers leave. It can be resumed.
    Failed {
        /// Why the job stopped, such as the task that failed too often.
        #[serde(rename = "what")]
        reason: String,
        /// The program's last error output.
        #[serde(rename = "said")]
        error_output: String,
    },
    /// All results have their final names. The task keys are then deleted, so their statistics are kept here.
    Done {
        /// The number of program failures.
        failed: u32,
        /// The number of reassignments of map tasks, followed by that of reduce tasks.
        given_again: [u32; 2],
        /// The digest of the content of all results.
        #[serde(default)]
        results: String,
    },
}

/// Identifies one of a job's tasks. It is displayed as in `map 3`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct TaskId {
    pub(super) kind: TaskKind,
    /// The task's number among the tasks of its kind, counted from 0.
    pub(super) number: u32,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum TaskKind {
    Map,
    Reduce,
}

/// The value of a task's key. Each change is one `compare_and_put`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct TaskRecord {
    #[serde(flatten)]
    pub(super) state: TaskState,
    /// How often the task was assigned to a worker.
    #[serde(rename = "given")]
    pub(super) assignments: u32,
    /// How often the task's program has failed in the round `round`.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub(super) failed: u32,
    /// The round of the job to which `failed` refers.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub(super) round: u32,
    /// The name of the claim under which the program last failed. Empty if it has not failed.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub(super) failed_by: String,
    /// The error output of the program's last failure.
    #[serde(rename = "said", default, skip_serializing_if = "String::is_empty")]
    pub(super) error_output: String,
    /// The digest of the result of a reduce task that is done.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub(super) digest: String,
}

/// Whether a task is waiting, running or done. The field `by` is the name of a claim.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "state", rename_all = "lowercase")]
pub(super) enum TaskState {
    /// Any worker may claim the task.
    #[default]
    Waiting,
    /// A worker has claimed the task. It renews the claim by incrementing `beat`, which gives the key a new version.
    Running { by: String, beat: u32 },
    /// The task is finished, and its record never changes again. `attempt` is the number of the attempt whose output
    /// counts.
    Done { by: String, attempt: u64 },
}

/// A consecutive part of a job's list of input files, stored under one key.
pub(super) type InputPage = Vec<InputFile>;

#[expect(clippy::trivially_copy_pass_by_ref, reason = "serde hands out references")]
fn is_zero(number: &u32) -> bool {
    *number == 0
}

impl JobRecord {
    /// Returns the task timeout: how long a running task's key must stay unchanged before another worker may take the
    /// task over.
    pub(super) fn task_timeout(&self) -> Duration {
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
    /// Returns how often the task's program has failed in `round`.
    pub(super) fn failures_in_round(&self, round: u32) -> u32 {
        if self.round == round { self.failed } else { 0 }
    }

    /// Returns the record after a worker has claimed the task under the name `by`.
    pub(super) fn claimed_by(&self, by: &str) -> Self {
        Self {
            state: TaskState::Running { by: by.into(), beat: 0 },
            assignments: self.assignments.saturating_add(1),
            ..self.clone()
        }
    }

    /// Returns the record after the program has failed under the claim `by` in `round`. The task waits again, unless
    /// another worker has claimed it since.
    pub(super) fn after_failure(&self, by: &str, round: u32, error_output: String) -> Self {
        Self {
            failed: self.failures_in_round(round) + 1,
            round,
            failed_by: by.into(),
            error_output,
            ..self.released_by(by)
        }
    }

    /// Returns the record after the claim `by` is given up. The task waits again, unless another worker has claimed or
    /// finished it since.
    pub(super) fn released_by(&self, by: &str) -> Self {
        let state = if self.is_running_on(by) { TaskState::Waiting } else { self.state.clone() };
        Self { state, ..self.clone() }
    }

    /// Returns whether the task is running under the name `claim`.
    pub(super) fn is_running_on(&self, claim: &str) -> bool {
        matches!(&self.state, TaskState::Running { by, .. } if by == claim)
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

/// Returns the key of the record of the job `name`.
pub(super) fn job_key(name: &str) -> String {
    format!("{JOB_KEY_PREFIX}{name}")
}

/// Returns the name of the job whose record has this key, or `None` for any other key.
pub(super) fn job_name_in_key(key: &[u8]) -> Option<&str> {
    std::str::from_utf8(key).ok()?.strip_prefix(JOB_KEY_PREFIX)
}

/// Returns the key prefix of the pages and tasks of all runs of the job `name`, including earlier jobs with that name.
pub(super) fn job_runs_key_prefix(name: &str) -> String {
    format!("{TASK_KEY_PREFIX}{name}/")
}

/// Returns the key prefix of the pages and tasks of one run of the job `name`.
pub(super) fn job_run_key_prefix(name: &str, run: &str) -> String {
    format!("{TASK_KEY_PREFIX}{name}/{run}/")
}

/// Returns the key of one page of a job's list of input files.
pub(super) fn input_list_page_key(name: &str, run: &str, page: u32) -> String {
    format!("{}input/{page:06}", job_run_key_prefix(name, run))
}

/// Returns the key prefix of a job's tasks of one kind.
pub(super) fn tasks_key_prefix(name: &str, run: &str, kind: TaskKind) -> String {
    format!("{}{}/", job_run_key_prefix(name, run), kind.name())
}

/// Returns a task's key. The task's number is padded with zeros, so that the keys sort in numerical order.
pub(super) fn task_key(name: &str, run: &str, task: TaskId) -> String {
    format!("{}{:010}", tasks_key_prefix(name, run, task.kind), task.number)
}

/// Returns the task number with which a task's key ends, or `None` if the key is malformed.
pub(super) fn task_number_in_key(key: &[u8]) -> Option<u32> {
    std::str::from_utf8(key).ok()?.rsplit('/').next()?.parse().ok()
}

/// Cuts the list of input files into pages of about [`INPUT_LIST_PAGE_BYTES`] at most.
pub(super) fn split_into_pages(files: &[InputFile]) -> Vec<InputPage> {
    let mut pages = Vec::new();
    // Begin as if a page were full, so that the first file opens a page.
    let mut page_bytes = usize::MAX;
    for file in files {
        let entry_bytes = file.name.len() + INPUT_ENTRY_OVERHEAD_BYTES;
        if page_bytes.saturating_add(entry_bytes) > INPUT_LIST_PAGE_BYTES {
            pages.push(InputPage::new());
            page_bytes = 0;
        }

        page_bytes += entry_bytes;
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
        let done = TaskRecord { state, digest: "0f".into(), ..task };
        assert_json(&done, r#"{"state":"done","by":"here","attempt":7,"given":1,"digest":"0f"}"#);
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
            rust_type: None,
        };
        let state = JobState::Failed { reason: "map 3 (x) failed".into(), error_output: "no".into() };
        let job = JobRecord {
            format: 2,
            state,
            run: "ab".into(),
            round: 0,
            timeout_ms: 9,
            bytes: 40,
            input: "02".into(),
            maps: 4,
            pages: 1,
            parameters,
        };
        let json = r#"{"format":2,"state":{"failed":{"what":"map 3 (x) failed","said":"no"}},"run":"ab","round":0,"patience_ms":9,"bytes":40,"input":"02","maps":4,"pages":1,"map":"cat","reduce":"uniq -c","reducers":2,"dir":"/d","out":"/d/out","split":10,"files":1,"names":"00","rust_type":null}"#;
        let first_format = r#"{"format":1,"state":{"failed":{"what":"map 3 (x) failed","said":"no"}},"run":"ab","round":0,"patience_ms":9,"bytes":40,"maps":4,"pages":1,"map":"cat","reduce":"uniq -c","reducers":2,"dir":"/d","out":"/d/out","split":10,"files":1,"names":"00"}"#;
        assert_eq!(serde_json::to_string(&job).unwrap(), json);
        assert_eq!(serde_json::from_str::<JobRecord>(json).unwrap(), job);
        let with_scripts = json.replace(r#""rust_type":null"#, r#""programs":[{"map.py":"01"},{}]"#);
        assert_eq!(serde_json::from_str::<JobRecord>(&with_scripts).unwrap(), job);
        assert_eq!(serde_json::from_str::<JobRecord>(first_format).unwrap().state, job.state);

        let done = JobState::Done { failed: 1, given_again: [2, 3], results: "03".into() };
        let json = r#"{"done":{"failed":1,"given_again":[2,3],"results":"03"}}"#;
        assert_eq!(serde_json::to_string(&done).unwrap(), json);
        assert!(serde_json::from_str::<JobState>(r#"{"done":{"failed":1,"given_again":[2,3]}}"#).is_ok());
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
        let stamp = Some([4_000_000_000, 999_999_999, 4_000_000_000, 999_999_999]);
        let file = InputFile { size: u64::MAX, digest: "0".repeat(32), stamp, ..InputFile::default() };
        let files: Vec<_> =
            (0..5_000).map(|number| InputFile { name: format!("file-{number}"), ..file.clone() }).collect();
        let pages = split_into_pages(&files);
        assert!(pages.len() > 3);
        assert!(pages.iter().all(|page| serde_json::to_vec(page).unwrap().len() <= INPUT_LIST_PAGE_BYTES));
        assert_eq!(pages.concat(), files);
    }
}
