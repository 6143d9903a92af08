//! A folder with files to map, a node that many jobs share, and processes that work on them.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::{Mutex, OnceLock};

use serde_json::Value;
use tempfile::TempDir;

use super::sequential;
use support::{Ended, Running, eventually_blocking, free_address};

/// Whether there is time for the course's own numbers.
pub(crate) fn at_length() -> bool {
    std::env::var_os("RAFTMAP_EXHAUSTIVE").is_some()
}

/// A command that `sh` can sleep for: the course's time, or a tenth of it.
pub(crate) fn nap(seconds: f32) -> String {
    format!("sleep {}", if at_length() { seconds } else { seconds / 10.0 })
}

/// For `sh`: waits until the test has made this file.
pub(crate) fn until(file: &str) -> String {
    until_true(&format!("[ -e {file} ]"))
}

/// For `sh`: waits for a condition, and no longer than the test and its folder exist.
pub(crate) fn until_true(condition: &str) -> String {
    let test = std::process::id();
    format!("until {condition}; do [ -e pg-0.txt ] && kill -0 {test} || exit 1; sleep 0.05; done")
}

/// The command, in this folder.
pub(crate) fn raftmap(dir: &Path, args: &[&str]) -> Command {
    let mut command = support::raftmap(args);
    command.current_dir(dir);
    command
}

/// Runs a command to its end.
#[track_caller]
pub(crate) fn end(mut command: Command) -> Ended {
    Running::start(&mut command).ended()
}

/// A node of its own process. It ends with the test's process, even if it is never dropped.
pub(crate) struct Server {
    pub(crate) address: String,
    dir: PathBuf,
    process: Running,
}

impl Server {
    pub(crate) fn start(dir: &Path) -> Self {
        Self::at(dir, free_address().to_string())
    }

    fn at(dir: &Path, address: String) -> Self {
        let mut serve = raftmap(dir, &["serve", "--exit-with-stdin", "--id", "1", "--dir", "node"]);
        let process = Running::start(serve.args(["--listen", &address]).stdin(Stdio::piped()));
        process.says("is ready");
        Self { address, dir: dir.into(), process }
    }

    /// SIGKILL, and up again.
    pub(crate) fn restart(&mut self) {
        self.process.kill();
        *self = Self::at(&self.dir, self.address.clone());
    }
}

/// The address of one node for all jobs that do nothing to it.
pub(crate) fn shared() -> &'static str {
    static SHARED: OnceLock<(String, Mutex<Server>, TempDir)> = OnceLock::new();
    let start = || {
        let dir = tempfile::tempdir().unwrap();
        let server = Server::start(dir.path());
        (server.address.clone(), server.into(), dir)
    };
    &SHARED.get_or_init(start).0
}

/// A job in a cluster.
pub(crate) struct Job {
    pub(crate) dir: TempDir,
    pub(crate) name: &'static str,
    pub(crate) map: String,
    pub(crate) reduce: String,
    pub(crate) reducers: u32,
    /// By default it never runs out.
    pub(crate) task_timeout: &'static str,
    pub(crate) files: Vec<String>,
}

impl Job {
    /// With the course's eight files.
    pub(crate) fn new(name: &'static str, map: impl Into<String>, reduce: impl Into<String>) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let files: Vec<String> = (0..8).map(|number| format!("pg-{number}.txt")).collect();
        for (number, file) in files.iter().enumerate() {
            fs::write(dir.path().join(file), text(number)).unwrap();
        }
        let (map, reduce) = (map.into(), reduce.into());
        Self { dir, name, map, reduce, reducers: 10, task_timeout: "1h", files }
    }

    /// `mapreduce run`, without saying where.
    pub(crate) fn command(&self) -> Command {
        self.command_to(self.name)
    }

    /// The same with its folder typed like this.
    pub(crate) fn command_to(&self, out: &str) -> Command {
        let mut run = raftmap(self.dir.path(), &["mapreduce", "run", "--json"]);
        run.args(["--out", out, "--task-timeout", self.task_timeout]);
        run.args(["--map", &self.map, "--reduce", &self.reduce, "--reducers", &self.reducers.to_string()]);
        run.args(&self.files);
        run
    }

    /// `mapreduce run` with one worker, in the cluster of this server.
    pub(crate) fn run(&self, server: &str) -> Running {
        Running::start(self.command().args(["--workers", "1", "--servers", server]))
    }

    /// `mapreduce work` with one worker.
    pub(crate) fn work(&self, server: &str) -> Running {
        let mut work = raftmap(self.dir.path(), &["mapreduce", "work", "--json", "--job", self.name]);
        Running::start(work.args(["--workers", "1", "--servers", server]))
    }

    /// `run` and as many `work` as make so many workers.
    pub(crate) fn start(&self, server: &str, workers: usize) -> Vec<Running> {
        let mut all = vec![self.run(server)];
        self.wait(server, |_| true);
        all.extend((1..workers).map(|_| self.work(server)));
        all
    }

    /// Waits until the job is in the map and `done` of its status.
    #[track_caller]
    pub(crate) fn wait(&self, server: &str, done: impl Fn(&Value) -> bool) -> Value {
        eventually_blocking("the job's status", || {
            let ended =
                support::run(&["mapreduce", "status", "--json", "--job", self.name, "--servers", server]);
            let job = (ended.code == Some(0)).then(|| ended.json()["jobs"][0].take());
            job.filter(&done).ok_or(ended)
        })
    }

    /// Waits until commands have written so many lines to a file, and fails if one of `workers` ends before.
    #[track_caller]
    pub(crate) fn wait_lines(&self, file: &str, lines: usize, workers: &mut [Running]) {
        eventually_blocking(&format!("{lines} lines in {file}"), || {
            workers.iter_mut().for_each(|worker| assert!(!worker.has_ended(), "{}", worker.stderr()));
            self.lines(file).len() >= lines
        });
    }

    /// All results, in order.
    pub(crate) fn results(&self) -> Vec<String> {
        let out = self.dir.path().join(self.name);
        (0..self.reducers)
            .map(|number| text_of(&fs::read(out.join(format!("mr-out-{number}"))).unwrap()))
            .collect()
    }

    /// The results are what the same commands make one after the other, and nothing else is left of the job.
    #[track_caller]
    pub(crate) fn check(&self) {
        self.check_with(&[]);
    }

    /// As [`check`](Self::check), of a job without a cluster: its node stays, to say that it is done.
    #[track_caller]
    pub(crate) fn check_alone(&self) {
        self.check_with(&[".raftmap/node"]);
    }

    #[track_caller]
    fn check_with(&self, more: &[&str]) {
        let expected = sequential::run(self.dir.path(), &self.files, &self.map, &self.reduce, self.reducers);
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
    pub(crate) fn lines(&self, file: &str) -> Vec<String> {
        let text = fs::read_to_string(self.dir.path().join(file)).unwrap_or_default();
        text.lines().map(str::to_owned).collect()
    }

    pub(crate) fn touch(&self, file: &str) {
        fs::write(self.dir.path().join(file), "").unwrap();
    }
}

/// Bytes as text, each as the character of its number.
pub(crate) fn text_of(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| char::from(*byte)).collect()
}

/// All of them end well.
#[track_caller]
pub(crate) fn all_done(processes: Vec<Running>) {
    for process in processes {
        let said = process.ended().code(0).json();
        assert_eq!(said["state"], "done", "{said}");
        for kind in [&said["map"], &said["reduce"]] {
            assert!(kind["done"] == kind["all"] && kind["under_way"] == 0, "{said}");
        }
    }
}

/// A few thousand words. Some occur in every file, and some in only one.
fn text(number: usize) -> String {
    let common = ["the", "of", "Sherlock", "and", "tom", "whale", "a", "Alice's"];
    let word = |at: usize| match (at * 7 + number) % 5 {
        0 => format!("word{}", (b'a' + (at % 23) as u8) as char),
        1 => format!("only{}", (b'a' + number as u8) as char),
        _ => common[(at / 3 + number) % common.len()].to_owned(),
    };
    (0..4_000).map(|at| word(at) + if at % 11 == 10 { ".\n" } else { " " }).collect()
}
