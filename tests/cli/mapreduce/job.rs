//! A folder with files to map, a node that many jobs share, and processes that work on them.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::{Mutex, OnceLock};

use serde_json::Value;
use tempfile::TempDir;

use super::sequential;
use support::{CommandOutput, RunningProcess, eventually_blocking, free_address};

/// Whether there is time for the course's own numbers.
pub(crate) fn is_exhaustive_run() -> bool {
    std::env::var_os("RAFTMAP_EXHAUSTIVE").is_some()
}

/// A command that `sh` can sleep for: the course's time, or a tenth of it.
pub(crate) fn sleep_command(seconds: f32) -> String {
    format!("sleep {}", if is_exhaustive_run() { seconds } else { seconds / 10.0 })
}

/// For `sh`: waits until the test has made this file.
pub(crate) fn wait_for_file_command(file: &str) -> String {
    wait_for_condition_command(&format!("[ -e {file} ]"))
}

/// For `sh`: waits for a condition, and no longer than the test and its folder exist.
pub(crate) fn wait_for_condition_command(condition: &str) -> String {
    let test = std::process::id();
    format!("until {condition}; do [ -e pg-0.txt ] && kill -0 {test} || exit 1; sleep 0.05; done")
}

/// The command, in this folder.
pub(crate) fn raftmap_command_in(dir: &Path, args: &[&str]) -> Command {
    let mut command = support::raftmap_command(args);
    command.current_dir(dir);
    command
}

/// Runs a command to its end.
#[track_caller]
pub(crate) fn run_to_end(mut command: Command) -> CommandOutput {
    RunningProcess::start(&mut command).wait_output()
}

/// A node of its own process. It ends with the test's process, even if it is never dropped.
pub(crate) struct Server {
    pub(crate) address: String,
    dir: PathBuf,
    process: RunningProcess,
}

impl Server {
    pub(crate) fn start(dir: &Path) -> Self {
        Self::start_at(dir, free_address().to_string())
    }

    fn start_at(dir: &Path, address: String) -> Self {
        let mut serve = raftmap_command_in(dir, &["serve", "--exit-with-stdin", "--dir", "node"]);
        let process = RunningProcess::start(serve.args(["--listen", &address]).stdin(Stdio::piped()));
        process.wait_for_line("is ready");
        Self { address, dir: dir.into(), process }
    }

    /// SIGKILL, and up again.
    pub(crate) fn restart(&mut self) {
        self.process.kill();
        *self = Self::start_at(&self.dir, self.address.clone());
    }
}

/// The address of one node for all jobs that do nothing to it.
pub(crate) fn shared_server_address() -> &'static str {
    static SHARED_SERVER: OnceLock<(String, Mutex<Server>, TempDir)> = OnceLock::new();
    let start = || {
        let dir = tempfile::tempdir().unwrap();
        let server = Server::start(dir.path());
        (server.address.clone(), server.into(), dir)
    };
    &SHARED_SERVER.get_or_init(start).0
}

/// A job in a cluster.
pub(crate) struct TestJob {
    pub(crate) dir: TempDir,
    pub(crate) name: &'static str,
    pub(crate) map: String,
    pub(crate) reduce: String,
    pub(crate) reducers: u32,
    /// By default it never runs out.
    pub(crate) task_timeout: &'static str,
    pub(crate) files: Vec<String>,
    /// Whether `run` gets `--resume`, as it does by default.
    pub(crate) resumes: bool,
}

impl TestJob {
    /// With the course's eight files.
    pub(crate) fn new(name: &'static str, map: impl Into<String>, reduce: impl Into<String>) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let files: Vec<String> = (0..8).map(|number| format!("pg-{number}.txt")).collect();
        for (number, file) in files.iter().enumerate() {
            fs::write(dir.path().join(file), sample_text(number)).unwrap();
        }
        let (map, reduce) = (map.into(), reduce.into());
        Self { dir, name, map, reduce, reducers: 10, task_timeout: "1h", files, resumes: true }
    }

    /// `mapreduce run`, without saying where.
    pub(crate) fn command(&self) -> Command {
        self.command_with_output(self.name)
    }

    /// The same with its folder typed like this.
    pub(crate) fn command_with_output(&self, out: &str) -> Command {
        let mut run = raftmap_command_in(self.dir.path(), &["mapreduce", "run", "--json"]);
        run.args(self.resumes.then_some("--resume"));
        run.args(["--out", out, "--task-timeout", self.task_timeout]);
        run.args(["--map", &self.map, "--reduce", &self.reduce, "--reducers", &self.reducers.to_string()]);
        run.args(&self.files);
        run
    }

    /// `mapreduce run` with one worker, in the cluster of this server.
    pub(crate) fn spawn_run(&self, server: &str) -> RunningProcess {
        RunningProcess::start(self.command().args(["--workers", "1", "--servers", server]))
    }

    /// `mapreduce work` with one worker.
    pub(crate) fn spawn_worker(&self, server: &str) -> RunningProcess {
        let mut work =
            raftmap_command_in(self.dir.path(), &["mapreduce", "work", "--json", "--job", self.name]);
        work.args(["--map", &self.map, "--reduce", &self.reduce]);
        RunningProcess::start(work.args(["--workers", "1", "--servers", server]))
    }

    /// `run` and as many `work` as make so many workers.
    pub(crate) fn start(&self, server: &str, workers: usize) -> Vec<RunningProcess> {
        let mut all = vec![self.spawn_run(server)];
        self.wait_for_status(server, |_| true);
        all.extend((1..workers).map(|_| self.spawn_worker(server)));
        all
    }

    /// Waits until the job is in the map and `done` of its status.
    #[track_caller]
    pub(crate) fn wait_for_status(&self, server: &str, done: impl Fn(&Value) -> bool) -> Value {
        eventually_blocking("the job's status", || {
            let ended =
                support::run(&["mapreduce", "status", "--json", "--job", self.name, "--servers", server]);
            let job = (ended.code == Some(0)).then(|| ended.json()["jobs"][0].take());
            job.filter(&done).ok_or(ended)
        })
    }

    /// Waits until commands have written so many lines to a file, and fails if one of `workers` ends before.
    #[track_caller]
    pub(crate) fn wait_lines(&self, file: &str, lines: usize, workers: &mut [RunningProcess]) {
        eventually_blocking(&format!("{lines} lines in {file}"), || {
            workers.iter_mut().for_each(|worker| assert!(!worker.has_ended(), "{}", worker.stderr()));
            self.read_lines(file).len() >= lines
        });
    }

    /// All results, in order.
    pub(crate) fn results(&self) -> Vec<String> {
        let out = self.dir.path().join(self.name);
        (0..self.reducers)
            .map(|number| latin1_text(&fs::read(out.join(format!("mr-out-{number}"))).unwrap()))
            .collect()
    }

    /// The results are what the same commands make one after the other, and nothing else is left of the job.
    #[track_caller]
    pub(crate) fn assert_matches_sequential_run(&self) {
        self.assert_results_and_leftovers(&[]);
    }

    /// As [`assert_matches_sequential_run`](Self::assert_matches_sequential_run), of a job without a cluster: its node stays, to say that it is done.
    #[track_caller]
    pub(crate) fn assert_local_job_matches_sequential_run(&self) {
        self.assert_results_and_leftovers(&[".raftmap/node"]);
    }

    #[track_caller]
    fn assert_results_and_leftovers(&self, more: &[&str]) {
        let expected = sequential::run_sequentially(
            self.dir.path(),
            &self.files,
            &self.map,
            &self.reduce,
            self.reducers,
        );
        assert!(expected.iter().any(|result| !result.is_empty()));
        assert!(self.results() == expected, "{:?}\nand not\n{expected:?}", self.results());
        let out = self.dir.path().join(self.name);
        let names = |folder: &Path| {
            let entries = fs::read_dir(folder).into_iter().flatten();
            entries.map(|entry| entry.unwrap().file_name().into_string().unwrap()).collect::<Vec<_>>()
        };
        let hidden = names(&out.join(".raftmap")).into_iter().map(|name| format!(".raftmap/{name}"));
        assert_eq!(hidden.collect::<Vec<_>>(), more);
        let others =
            names(&out).into_iter().filter(|name| !name.starts_with("mr-out-") && name != ".raftmap");
        assert_eq!(others.collect::<Vec<_>>(), Vec::<String>::new());
        assert_eq!(out.join(".raftmap").exists(), !more.is_empty());
    }

    /// Lines of a file that commands have written to.
    pub(crate) fn read_lines(&self, file: &str) -> Vec<String> {
        let text = fs::read_to_string(self.dir.path().join(file)).unwrap_or_default();
        text.lines().map(str::to_owned).collect()
    }

    pub(crate) fn touch(&self, file: &str) {
        fs::write(self.dir.path().join(file), "").unwrap();
    }
}

/// Bytes as text, each as the character of its number.
pub(crate) fn latin1_text(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| char::from(*byte)).collect()
}

/// All of them end well.
#[track_caller]
pub(crate) fn assert_all_succeed(processes: Vec<RunningProcess>) {
    for process in processes {
        let output = process.wait_output().expect_code(0).json();
        assert_eq!(output["state"], "done", "{output}");
        for kind in [&output["map"], &output["reduce"]] {
            assert!(kind["done"] == kind["all"] && kind["under_way"] == 0, "{output}");
        }
    }
}

/// A few thousand words. Some occur in every file, and some in only one.
fn sample_text(number: usize) -> String {
    let common = ["the", "of", "Sherlock", "and", "tom", "whale", "a", "Alice's"];
    let word = |at: usize| match (at * 7 + number) % 5 {
        0 => format!("word{}", (b'a' + (at % 23) as u8) as char),
        1 => format!("only{}", (b'a' + number as u8) as char),
        _ => common[(at / 3 + number) % common.len()].to_owned(),
    };
    (0..4_000).map(|at| word(at) + if at % 11 == 10 { ".\n" } else { " " }).collect()
}
