//! MapReduce on top of the replicated map: input files, a map and a reduce program, and a sorted shuffle in between.
//!
//! A *job* consists of *tasks*: one map task for each part of an input file, and one reduce task for each result file.
//! A *worker* is a process that runs tasks, and an *attempt* is one execution of a task by a worker.
//!
//! There is no coordinator. The state of every task (waiting, running or done) is stored in the replicated map, where
//! each worker finds its next task. So any process may crash at any time: the others continue, and finished tasks are
//! not repeated. The data itself passes through files, which all workers must be able to see. Only users who may write
//! to the job's temporary folder can read the intermediate files in it.
//!
//! ```
//! use raftmap::mapreduce::{self, Job, MapReduce, Values, Workers};
//!
//! struct WordCount;
//!
//! impl MapReduce for WordCount {
//!     fn map(&self, _file: &str, content: &[u8], emit: &mut dyn FnMut(&[u8], &[u8])) {
//!         for word in content.split(|byte| !byte.is_ascii_alphabetic()).filter(|word| !word.is_empty()) {
//!             emit(word, b"1");
//!         }
//!     }
//!
//!     fn reduce(&self, _word: &[u8], values: Values<'_>) -> Vec<u8> {
//!         values.count().to_string().into_bytes()
//!     }
//! }
//!
//! # #[tokio::main]
//! # async fn main() -> Result<(), Box<dyn std::error::Error>> {
//! # let dir = tempfile::tempdir()?;
//! let node = raftmap::local_cluster(1, dir.path()).await?.remove(0); // or a `Clerk` (client) of any cluster
//! let (text, results) = (dir.path().join("text"), dir.path().join("results"));
//! std::fs::write(&text, "to be or not to be")?;
//!
//! let mut job = Job::new([text], &results);
//! job.reducers = 1;
//! mapreduce::run(&node, &job, WordCount, &Workers::default()).await?;
//! assert_eq!(std::fs::read_to_string(results.join("mr-out-0"))?, "be\t2\nnot\t1\nor\t1\nto\t2\n");
//! # Ok(())
//! # }
//! ```
//!
//! Other processes that see the same files add workers with [`join`]. `docs/tools/mapreduce.md` has the rules and
//! limits, and the command `raftmap mapreduce` does the same with programs in any language.
//!
//! # How it works
//!
//! A job has the key `mapreduce/job/NAME`, and each of its tasks has a key under `mapreduce/task/NAME/`.
//!
//! - **Claiming.** A worker claims a task with a `compare_and_put` on the task's key. It takes the waiting tasks first,
//!   in order. All map tasks finish before any reduce task starts.
//! - **Timeouts.** A worker sends a *heartbeat*, an update of its task's key, three times per task timeout
//!   ([`Job::patience`]). Another worker may take the task over once it has seen the key unchanged for a whole timeout.
//!   Each worker measures that time on its own clock, so machines never compare clocks. The heartbeats also stop if a
//!   command neither reads nor prints for six timeouts, and an idle worker then starts a second attempt.
//! - **Committing.** An attempt writes and syncs files whose names contain the attempt's number. One `compare_and_put`
//!   records the first attempt to finish, and only then are its files renamed to `mr-X-Y` (the output of map task X for
//!   reduce task Y) or `mr-out-Y` (a result). A worker may crash between these two steps, so readers try both names,
//!   and the worker that finishes the job renames the remaining results. A slower attempt's files are removed.
//! - **Lost files.** If a map task's output is missing or corrupt, the reduce task that needs it maps that input again.
//! - **Sorting.** A map task sorts its output in memory, spills sorted lists to disk, and merges them at the end. Equal
//!   lines are stored once with a count, and repeated for the reduce command. A reduce task merges the map outputs, at
//!   most 128 at a time. Lines are sorted bytewise by key and then by value, so a reduce task's input is deterministic.
//! - **Changed files.** A job records digests of its input files and its results. If one of them changes, the job
//!   stops, or is refused, until the original is put back.
//!
//! A Rust program gets a whole file in memory, unless [`Job::split`] is set. A file with a NUL byte in its first 64 KiB
//! is not plain text and is never split.

mod attempt;
mod commands;
mod control;
mod digest;
mod error;
mod input;
mod job;
mod layout;
mod library;
mod merge;
mod program;
mod record;
mod shell;
mod sorted;
mod sorter;
mod status;
mod store;
mod submit;
mod tasks;
mod worker;

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use rustix::process::{Resource, getrlimit};
use tokio::sync::watch::Sender;

pub use self::error::Error;
pub use self::job::Job;
pub use self::layout::{FOLDER, NODE};
pub use self::program::{MapReduce, Program, Values};
pub use self::status::{Progress, Stage, TaskAssignment, status};
pub use self::tasks::Tally;

use self::attempt::TaskAttemptLimits;
use self::digest::digest_of_list;
use self::input::digest_of_input;
use self::job::canonical_or_same;
use self::layout::JobPaths;
use self::record::{JobRecord, JobState};
use self::store::RetryingClient;
use self::worker::MapReduceWorker;
use crate::Clerk;

/// A job stops once its program has failed this many times at one task.
pub const TRIES: u32 = 3;
/// The lower and upper limit on the number of files that one attempt merges at once. Within this range, the number
/// follows from the process's limit on open files.
const MERGE_OPEN_FILES_RANGE: std::ops::RangeInclusive<usize> = 8..=128;

/// The resources that this process contributes to a job.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Workers {
    /// The number of concurrent tasks. Default: one per processor.
    pub count: usize,
    /// Sort memory per task, in bytes; more data spills to files. Default 64 MiB.
    pub memory: usize,
    /// Whether to assume that all earlier workers of the job are dead, and to take over their tasks without waiting for
    /// the task timeout. Set this only if no other process can reach the replicated map.
    pub alone: bool,
    /// The channel that receives the job's progress while this process works on the job.
    pub progress: Option<Sender<Progress>>,
    /// Whether `stop` has been called. All clones share this flag.
    stopped: Arc<AtomicBool>,
}

impl Default for Workers {
    fn default() -> Self {
        let count = std::thread::available_parallelism().map_or(1, usize::from);
        Self { count, memory: 64 << 20, alone: false, progress: None, stopped: Arc::default() }
    }
}

impl Workers {
    /// Gracefully stops every call that uses this value or a clone of it, with [`Error::Stopped`]. Running tasks are released, so
    /// other workers need not wait for the task timeout.
    pub fn stop(&self) {
        self.stopped.store(true, Ordering::Relaxed);
    }

    fn is_stopped(&self) -> bool {
        self.stopped.load(Ordering::Relaxed)
    }

    /// Returns the memory and the number of open files that each attempt in this process may use.
    fn attempt_limits(&self) -> TaskAttemptLimits {
        // Leave half of the file descriptors to the rest of this process, and share the other half among the tasks.
        let descriptors = getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX);
        let per_task = descriptors / 2 / self.count.max(1) as u64;

        let open_files = usize::try_from(per_task)
            .unwrap_or(usize::MAX)
            .clamp(*MERGE_OPEN_FILES_RANGE.start(), *MERGE_OPEN_FILES_RANGE.end());
        TaskAttemptLimits { memory: self.memory, open_files }
    }

    /// Sends the job's progress to the caller's channel. Calls `progress` only if there is a channel.
    fn report_progress(&self, progress: impl FnOnce() -> Progress) {
        if let Some(sender) = &self.progress {
            sender.send_replace(progress());
        }
    }
}

/// Creates a job and works on it until it is done. A job that exists is refused, unless [`Job::resume`] is set.
///
/// On success, all results are durable under their final names, and are those of the input files as they are now. A
/// finished job whose input or results have changed is refused.
///
/// Needs a tokio runtime. Dropping the future also stops
/// this process's work, but only [`Workers::stop`] releases its tasks to other workers.
///
/// # Errors
/// See [`Error`]. Finished tasks are kept for a call that resumes the job.
pub async fn run(
    clerk: &Clerk,
    job: &Job,
    program: impl Into<Program>,
    workers: &Workers,
) -> Result<Progress, Error> {
    let store = RetryingClient::new(clerk);
    let program = program.into();
    let record = submit::create_or_resume_job(&store, job, &program).await?;

    let before = record.is_done();
    if before {
        check_results(&job.name, &record).await?;
        if digest_of_input(&submit::read_input(job, &record.parameters.dir).await?) != record.input {
            return Err(Error::Refused(format!(
                "the job `{}` is done, and its input files have changed since: {}",
                job.name,
                JobPaths::for_job(&job.name, &record).restart_instructions()
            )));
        }
    }

    Ok(Progress { before, ..work_until_done(store, &job.name, record, program, workers).await? })
}

/// Works on the existing job `name` until it ends. `program` must be the program that the job was created with, and the
/// job's files must have the same paths on this machine. Commands run only if the current directory is the job's.
///
/// # Errors
/// As [`run`]; [`Error::NoJob`] if the job does not exist.
pub async fn join(
    clerk: &Clerk,
    name: &str,
    program: impl Into<Program>,
    workers: &Workers,
) -> Result<Progress, Error> {
    let store = RetryingClient::new(clerk);
    let record = submit::find_job(&store, name).await?.ok_or_else(|| Error::NoJob(name.into()))?.value;
    let before = record.is_done();

    submit::check_has_digests(name, &record)?;

    let program = program.into();
    check_program(name, &record, &program)?;
    if before {
        check_results(name, &record).await?;
    }

    Ok(Progress { before, ..work_until_done(store, name, record, program, workers).await? })
}

/// Runs a worker until the job is done, and then deletes the job's intermediate files and task keys. A job that is
/// already done is only cleaned up.
async fn work_until_done(
    store: RetryingClient,
    name: &str,
    record: JobRecord,
    program: Program,
    workers: &Workers,
) -> Result<Progress, Error> {
    let run = record.run.clone();
    let outcome = if record.is_done() {
        Ok(record)
    } else {
        match MapReduceWorker::new(store.clone(), name, record, program, workers.clone()).await {
            Ok(worker) => worker.run().await,
            Err(error) => Err(error),
        }
    };

    let record = match outcome {
        Err(error @ (Error::Map(_) | Error::Stopped)) => return Err(error),
        // The worker that finishes a job deletes its files and keys, which causes errors in workers that are still
        // running. Such an error is harmless if this same job is done.
        Err(error) => match submit::find_job(&store, name).await {
            Ok(Some(found)) if found.value.run == run && found.value.is_done() => found.value,
            _ => return Err(error),
        },
        Ok(record) => record,
    };

    worker::clean_up_done_job(&store, name, &record).await;
    Ok(Progress::for_done_job(name, &record))
}

/// Fails unless the job runs `program`. Anybody who can write to the replicated map may have made its record.
fn check_program(name: &str, record: &JobRecord, program: &Program) -> Result<(), Error> {
    let stored = &record.parameters;
    let is_same = program.shell_commands() == (stored.map.clone(), stored.reduce.clone())
        && (stored.rust_type.is_none() || stored.rust_type == program.rust_type());
    if !is_same {
        return Err(Error::Refused(format!(
            "the job `{name}` runs another program: give a worker the map and the reduce that the job was started with"
        )));
    }

    // The directory decides what a command such as `./map.py` runs.
    let is_here = canonical_or_same(Path::new(".")) == canonical_or_same(Path::new(&stored.dir));
    if stored.map.is_some() && !is_here {
        let dir = &stored.dir;
        return Err(Error::Refused(format!(
            "the job `{name}` runs its commands in {dir}: start the worker there"
        )));
    }
    Ok(())
}

/// Fails unless the output folder of a finished job holds the results that the job wrote.
async fn check_results(name: &str, record: &JobRecord) -> Result<(), Error> {
    let JobState::Done { results, .. } = &record.state else { return Ok(()) };
    let (paths, reducers) = (JobPaths::for_job(name, record), record.parameters.reducers);
    let changed = paths.with_remedy(&format!("a result in {} has changed", paths.out.display()));

    let refuse = |change| Err(Error::Refused(format!("the job `{name}` is done, and {change}")));
    match worker::run_blocking(move || paths.result_digests(reducers)).await {
        Ok(found) if digest_of_list(&found) == *results => Ok(()),
        Ok(_) => refuse(changed),
        Err(Error::Refused(change)) => refuse(change),
        Err(error) => Err(error),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Node, NodeConfig, free_addresses};

    /// The worker that finishes a job deletes its files and keys.
    #[tokio::test]
    async fn a_worker_that_starts_after_the_job_finished_reports_the_job_as_done() {
        let dir = tempfile::tempdir().unwrap();
        let address = free_addresses(1).unwrap()[&1];
        let options = crate::NodeOptions::of(NodeConfig::new(1, dir.path().join("node"), address));
        let node = Node::start(options.standalone()).await.unwrap();
        std::fs::write(dir.path().join("text"), "a\n").unwrap();
        let job = Job { resume: true, ..Job::new([dir.path().join("text")], dir.path().join("late")) };
        let program = Program::commands("cat", "uniq -c");
        let workers = Workers::default();
        let seen = submit::create_or_resume_job(&RetryingClient::new(&node), &job, &program).await.unwrap();
        run(&node, &job, program.clone(), &workers).await.unwrap();
        let late =
            work_until_done(RetryingClient::new(&node), "late", seen, program, &workers).await.unwrap();
        assert_eq!((late.stage, late.reduces.done, late.reduces.under_way), (Stage::Done, 10, 0));
    }

    struct Keys<const VALUE: u8>;

    impl<const VALUE: u8> MapReduce for Keys<VALUE> {
        fn map(&self, _file: &str, content: &[u8], emit: &mut dyn FnMut(&[u8], &[u8])) {
            emit(content, b"");
        }

        fn reduce(&self, _key: &[u8], _values: Values<'_>) -> Vec<u8> {
            vec![VALUE]
        }
    }

    #[tokio::test]
    async fn a_finished_job_is_refused_while_its_input_program_or_results_differ() {
        let (dir, node) = (tempfile::tempdir().unwrap(), Node::temporary().await.unwrap());
        let write = |name, text| std::fs::write(dir.path().join(name), text).unwrap();
        let job =
            Job { reducers: 1, resume: true, ..Job::new([dir.path().join("text")], dir.path().join("out")) };
        let workers = Workers::default();
        let again = async || run(&node, &job, Keys::<b'1'>, &workers).await;
        let assert_refused = |result: Result<Progress, Error>, words| {
            assert!(matches!(&result, Err(Error::Refused(why)) if why.contains(words)), "{result:?}");
        };
        write("text", "old");
        assert!(!again().await.unwrap().before);
        let unasked = Job { resume: false, ..job.clone() };
        assert_refused(run(&node, &unasked, Keys::<b'1'>, &workers).await, "`Job::resume`");

        write("text", "new");
        assert_refused(again().await, "input files have changed");
        write("text", "old");
        write("out/mr-out-0", "old\t2\n");
        assert_refused(again().await, "a result in");
        assert_refused(join(&node, "out", Keys::<b'1'>, &workers).await, "a result in");
        std::fs::rename(dir.path().join("out/mr-out-0"), dir.path().join("out/mr-out-1")).unwrap();
        assert_refused(again().await, "mr-out-1 is no result");
        std::fs::remove_file(dir.path().join("out/mr-out-1")).unwrap();
        assert_refused(again().await, "mr-out-0 is gone");
        write("out/mr-out-0", "old\t1\n");
        assert_refused(run(&node, &job, Keys::<b'2'>, &workers).await, "the program is");
        assert_refused(join(&node, "out", Keys::<b'2'>, &workers).await, "another program");
        assert!(again().await.unwrap().before);
    }

    #[tokio::test]
    async fn a_worker_takes_neither_its_directory_nor_its_files_from_whoever_writes_to_the_map() {
        let (dir, node) = (tempfile::tempdir().unwrap(), Node::temporary().await.unwrap());
        std::fs::write(dir.path().join("text"), "a\n").unwrap();
        let job = Job::new([dir.path().join("text")], dir.path().join("out"));
        let program = Program::commands("cat", "cat");
        let made = submit::create_or_resume_job(&RetryingClient::new(&node), &job, &program).await.unwrap();
        let (job_key, page_key) = (record::job_key("out"), record::input_list_page_key("out", &made.run, 0));

        for (key, old, new, words) in [
            (&job_key, r#""dir":""#, r#""dir":"/elsewhere"#, "start the worker there"),
            (&job_key, r#""run":""#, r#""run":"../"#, "run id"),
            (&job_key, r#""format":2"#, r#""format":1"#, "an earlier release"),
            (&page_key, "/text", "/secret", "other input files"),
        ] {
            let stored = node.get(key).await.unwrap().unwrap().value;
            node.put(key, String::from_utf8_lossy(&stored).replace(old, new)).await.unwrap();
            let error = join(&node, "out", program.clone(), &Workers::default()).await.unwrap_err();
            assert!(error.to_string().contains(words), "{error}");
            node.put(key, stored).await.unwrap();
        }
    }
}
