//! What the map holds of a job: its keys, and under each one JSON object, so that `raftmap scan mapreduce/`
//! can be read.
//!
//! | key                               | value                                                                       |
//! |-----------------------------------|-----------------------------------------------------------------------------|
//! | `mapreduce/job/NAME`              | [`Record`]: how it was asked for, and whether it runs, has failed or is done    |
//! | `mapreduce/task/NAME/RUN/input/N` | [`Page`] N of the names and sizes of its files; written once                 |
//! | `mapreduce/task/NAME/RUN/map/N`   | [`Task`] N; absent where nobody has had it yet                               |
//! | `mapreduce/task/NAME/RUN/reduce/N`| the same                                                                    |
//!
//! The job's key makes the job: it is written once all pages are there, and taken away with one `delete`.
//! `RUN` is drawn anew for each job, so nothing that an older one of this name left behind is taken for this
//! one's. When a job is done, its key alone remains.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::input::Input;

/// Of everything here. A job of another format is left alone.
pub(super) const FORMAT: u32 = 1;
/// Bytes of names in a page: fits wherever the limits of a cluster are sane.
const PAGE_BYTES: usize = 32 * 1024;

const JOBS: &str = "mapreduce/job/";
const TASKS: &str = "mapreduce/task/";

/// What a job is asked for with, and must be asked for with again to go on. Other commands are possible while
/// nothing is done by the old ones.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Words {
    /// Commands for `sh -c`; `None`: a Rust program's.
    pub(super) map: Option<String>,
    pub(super) reduce: Option<String>,
    pub(super) reducers: u32,
    /// The folder in which the commands run, and from which relative names go.
    pub(super) dir: String,
    pub(super) out: String,
    pub(super) split: u64,
    pub(super) files: u32,
    /// A digest of the files' names, in their order.
    pub(super) names: String,
}

/// A job.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Record {
    pub(super) format: u32,
    pub(super) state: State,
    /// In the keys of its tasks, and the name of the folder for its files.
    pub(super) run: String,
    /// How often it was taken up again after it had failed. What failed in an earlier round counts no more.
    pub(super) round: u32,
    pub(super) patience_ms: u64,
    /// Of all files.
    pub(super) bytes: u64,
    pub(super) maps: u32,
    pub(super) pages: u32,
    #[serde(flatten)]
    pub(super) words: Words,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum State {
    Running,
    /// What stopped it, such as a task that failed for the last time, and its program's last words.
    Failed {
        what: String,
        said: String,
    },
    /// All results are in their place. On the way programs failed so often, and maps and reduces were given
    /// to somebody again.
    Done {
        failed: u32,
        given_again: [u32; 2],
    },
}

/// One of a job's tasks. Shown as `map 3`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct TaskId {
    pub(super) kind: Kind,
    pub(super) number: u32,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Kind {
    Map,
    Reduce,
}

/// What is known of a task. Each change of it is one `compare_and_put`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Task {
    #[serde(flatten)]
    pub(super) is: Is,
    /// How often it was given to somebody.
    pub(super) given: u32,
    /// How often its program failed, and in which of the job's rounds.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub(super) failed: u32,
    #[serde(default, skip_serializing_if = "is_zero")]
    pub(super) round: u32,
    /// With whom it failed last, and the program's last words there.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub(super) failed_by: String,
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub(super) said: String,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "state", rename_all = "lowercase")]
pub(super) enum Is {
    #[default]
    Waiting,
    /// Each `beat` is a new version, by which whoever has it asks for more time.
    Running { by: String, beat: u32 },
    /// Final. The files that count are those of this attempt: the version by which the task was taken.
    Done { by: String, attempt: u64 },
}

/// Names and sizes of some of the files.
pub(super) type Page = Vec<Input>;

#[expect(clippy::trivially_copy_pass_by_ref, reason = "serde hands out references")]
fn is_zero(number: &u32) -> bool {
    *number == 0
}

impl Record {
    pub(super) fn patience(&self) -> Duration {
        Duration::from_millis(self.patience_ms)
    }

    pub(super) fn count(&self, kind: Kind) -> u32 {
        match kind {
            Kind::Map => self.maps,
            Kind::Reduce => self.words.reducers,
        }
    }

    pub(super) fn is_done(&self) -> bool {
        matches!(self.state, State::Done { .. })
    }
}

impl Task {
    /// Failures that count.
    pub(super) fn failures(&self, round: u32) -> u32 {
        if self.round == round { self.failed } else { 0 }
    }

    /// As it is when `by` has taken it.
    pub(super) fn taken(&self, by: &str) -> Self {
        Self {
            is: Is::Running { by: by.into(), beat: 0 },
            given: self.given.saturating_add(1),
            ..self.clone()
        }
    }

    /// As it is when its program has failed for whoever is `by`: free again, unless somebody else has it by
    /// now.
    pub(super) fn failed(&self, by: &str, round: u32, said: String) -> Self {
        Self { failed: self.failures(round) + 1, round, failed_by: by.into(), said, ..self.freed(by) }
    }

    /// As it is when `by` gives it back.
    pub(super) fn freed(&self, by: &str) -> Self {
        let is = if self.is_with(by) { Is::Waiting } else { self.is.clone() };
        Self { is, ..self.clone() }
    }

    pub(super) fn is_with(&self, who: &str) -> bool {
        matches!(&self.is, Is::Running { by, .. } if by == who)
    }

    pub(super) fn is_done(&self) -> bool {
        matches!(self.is, Is::Done { .. })
    }
}

impl Kind {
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
    format!("{JOBS}{name}")
}

/// The name of the job with this key.
pub(super) fn job_name(key: &[u8]) -> Option<&str> {
    std::str::from_utf8(key).ok()?.strip_prefix(JOBS)
}

/// What the keys of all jobs begin with.
pub(super) fn all_jobs() -> &'static str {
    JOBS
}

/// What the keys of all tasks begin with, of this job and of older ones with its name.
pub(super) fn all_runs(name: &str) -> String {
    format!("{TASKS}{name}/")
}

/// What the keys of one job's pages and tasks begin with.
pub(super) fn one_run(name: &str, run: &str) -> String {
    format!("{TASKS}{name}/{run}/")
}

pub(super) fn page_key(name: &str, run: &str, page: u32) -> String {
    format!("{}input/{page:06}", one_run(name, run))
}

/// What the keys of one kind's tasks begin with.
pub(super) fn tasks_of(name: &str, run: &str, kind: Kind) -> String {
    format!("{}{}/", one_run(name, run), kind.name())
}

/// Numbers have as many digits as the largest, so that keys are in the order of numbers.
pub(super) fn task_key(name: &str, run: &str, task: TaskId) -> String {
    format!("{}{:010}", tasks_of(name, run, task.kind), task.number)
}

pub(super) fn task_number(key: &[u8]) -> Option<u32> {
    std::str::from_utf8(key).ok()?.rsplit('/').next()?.parse().ok()
}

/// The files' names and sizes, cut into pages.
pub(super) fn pages(files: &[Input]) -> Vec<Page> {
    let (mut pages, mut bytes) = (Vec::new(), usize::MAX);
    for file in files {
        let more = file.0.len() + 24;
        if bytes.saturating_add(more) > PAGE_BYTES {
            pages.push(Page::new());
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
    fn check(task: &Task, json: &str) {
        assert_eq!(serde_json::to_string(task).unwrap(), json);
        assert_eq!(&serde_json::from_str::<Task>(json).unwrap(), task, "{json}");
    }

    /// Jobs of this version are read by later ones.
    #[test]
    fn tasks_are_written_like_this() {
        let task = Task::default().taken("here");
        check(&task, r#"{"state":"running","by":"here","beat":0,"given":1}"#);
        check(
            &task.failed("here", 2, "no".into()),
            r#"{"state":"waiting","given":1,"failed":1,"round":2,"failed_by":"here","said":"no"}"#,
        );
        let is = Is::Done { by: "here".into(), attempt: 7 };
        check(&Task { is, ..task }, r#"{"state":"done","by":"here","attempt":7,"given":1}"#);
        assert_eq!(
            task_key("wc", "ab", TaskId { kind: Kind::Reduce, number: 12 }),
            "mapreduce/task/wc/ab/reduce/0000000012"
        );
        assert_eq!(task_number(b"mapreduce/task/wc/ab/reduce/0000000012"), Some(12));
    }

    #[test]
    fn a_job_is_written_like_this() {
        let words = Words {
            map: Some("cat".into()),
            reduce: Some("uniq -c".into()),
            reducers: 2,
            dir: "/d".into(),
            out: "/d/out".into(),
            split: 10,
            files: 1,
            names: "00".into(),
        };
        let state = State::Failed { what: "map 3 (x) failed".into(), said: "no".into() };
        let job = Record {
            format: 1,
            state,
            run: "ab".into(),
            round: 0,
            patience_ms: 9,
            bytes: 40,
            maps: 4,
            pages: 1,
            words,
        };
        let json = r#"{"format":1,"state":{"failed":{"what":"map 3 (x) failed","said":"no"}},"run":"ab","round":0,"patience_ms":9,"bytes":40,"maps":4,"pages":1,"map":"cat","reduce":"uniq -c","reducers":2,"dir":"/d","out":"/d/out","split":10,"files":1,"names":"00"}"#;
        assert_eq!(serde_json::to_string(&job).unwrap(), json);
        assert_eq!(serde_json::from_str::<Record>(json).unwrap(), job);
    }

    #[test]
    fn failures_count_in_their_round() {
        let twice =
            Task::default().taken("a").failed("a", 0, "1".into()).taken("b").failed("b", 0, "2".into());
        assert_eq!((twice.failures(0), twice.failures(1)), (2, 0));
        assert_eq!(twice.failed("b", 1, "3".into()).failures(1), 1);
        let taken_over = twice.taken("c").failed("b", 0, "late".into());
        assert!(taken_over.is_with("c"), "whose attempt fails late takes it from nobody");
    }

    #[test]
    fn names_fill_pages() {
        let files: Vec<_> = (0..5_000).map(|number| Input(format!("file-{number}"), number, false)).collect();
        let pages = pages(&files);
        assert!(pages.len() > 3);
        assert!(pages.iter().all(|page| serde_json::to_vec(page).unwrap().len() <= PAGE_BYTES));
        assert_eq!(pages.concat(), files);
    }
}
