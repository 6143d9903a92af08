//! A folder with files to map, a node that many jobs share, and processes that work on them.

use std::fs;
use std::io::{BufRead, BufReader, Read};
use std::ops::{Deref, DerefMut};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::OnceLock;
use std::time::{Duration, Instant};

use serde_json::Value;
use tempfile::TempDir;

use super::sequential;

/// For anything that should happen soon, on a busy machine.
pub(crate) const PATIENCE: Duration = Duration::from_secs(120);

/// Whether there is time for the course's own numbers.
pub(crate) fn at_length() -> bool {
    std::env::var_os("RAFTMAP_EXHAUSTIVE").is_some()
}

/// A command that `sh` can sleep for: the course's time, or a tenth of it.
pub(crate) fn sleep(seconds: f32) -> String {
    format!("sleep {}", if at_length() { seconds } else { seconds / 10.0 })
}

/// For `sh`: waits for a word of the test, which is a file, and no longer than there is a test and its
/// folder.
pub(crate) fn until(file: &str) -> String {
    let test = std::process::id();
    format!(
        "turns=0; until [ -e {file} ]; do [ $turns -lt 4000 ] && [ -e pg-0.txt ] && kill -0 {test} || exit 1; \
         turns=$((turns+1)); sleep 0.03; done"
    )
}

/// A process that a test has started. It ends with the test, however that ends.
pub(crate) struct Process(Child);

impl Process {
    pub(crate) fn start(mut command: Command) -> Self {
        Self(command.spawn().unwrap())
    }

    /// It is not over yet; otherwise it says why.
    #[track_caller]
    pub(crate) fn check(&mut self) {
        if let Some(status) = self.try_wait().unwrap() {
            panic!("{status}: {}", text_in(self.stderr.take()));
        }
    }

    /// SIGKILL.
    pub(crate) fn end(&mut self) {
        self.kill().unwrap();
        self.wait().unwrap();
    }
}

impl Deref for Process {
    type Target = Child;

    fn deref(&self) -> &Child {
        &self.0
    }
}

impl DerefMut for Process {
    fn deref_mut(&mut self) -> &mut Child {
        &mut self.0
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        let _over = self.0.kill();
        let _reaped = self.0.wait();
    }
}

/// All that comes out of a pipe.
fn text_in(pipe: Option<impl Read>) -> String {
    let mut text = String::new();
    pipe.map(|mut pipe| pipe.read_to_string(&mut text).unwrap());
    text
}

/// The command, on its own: no environment of the caller's in it.
pub(crate) fn raftmap(dir: &Path) -> Command {
    let mut command = Command::new(support::Program::current().path());
    command.env_remove("RAFTMAP_SERVERS").env_remove("RAFTMAP_IDENTITY").env_remove("RAFTMAP_LOG");
    command.env("RAFTMAP_DEV_DIR", concat!(env!("CARGO_TARGET_TMPDIR"), "/development"));
    command.current_dir(dir).stdin(Stdio::null());
    command
}

/// How a command ended, and what it said.
#[derive(Debug)]
pub(crate) struct Ended {
    pub(crate) code: Option<i32>,
    pub(crate) stdout: String,
    pub(crate) stderr: String,
}

pub(crate) fn end(mut command: Command) -> Ended {
    command.stdout(Stdio::piped()).stderr(Stdio::piped());
    ended(Process::start(command))
}

pub(crate) fn ended(mut process: Process) -> Ended {
    let (stdout, stderr) = (process.stdout.take(), process.stderr.take());
    let stderr = std::thread::spawn(|| text_in(stderr));
    let stdout = text_in(stdout);
    Ended { code: process.wait().unwrap().code(), stdout, stderr: stderr.join().unwrap() }
}

/// A node of its own process. It ends with the test.
pub(crate) struct Server {
    pub(crate) address: String,
    dir: PathBuf,
    process: Process,
}

impl Server {
    pub(crate) fn start(dir: &Path) -> Self {
        Self::at(dir, raftmap::free_addresses(1).unwrap()[&1].to_string())
    }

    fn at(dir: &Path, address: String) -> Self {
        let mut serve = raftmap(dir);
        serve.args(["serve", "--exit-with-stdin", "--id", "1", "--dir", "node", "--listen", &address]);
        serve.stdin(Stdio::piped()).stderr(Stdio::piped());
        let mut process = Process::start(serve);
        let mut lines = BufReader::new(process.stderr.take().unwrap()).lines();
        assert!(lines.any(|line| line.unwrap().contains("is ready")), "the node does not start");
        // It must be able to say more.
        std::thread::spawn(move || lines.for_each(drop));
        Self { address, dir: dir.into(), process }
    }

    /// SIGKILL, and up again.
    pub(crate) fn restart(&mut self) {
        self.process.end();
        *self = Self::at(&self.dir, self.address.clone());
    }
}

/// One node for all jobs that do nothing to it.
pub(crate) fn shared() -> &'static str {
    static SHARED: OnceLock<(TempDir, Server)> = OnceLock::new();
    let start = || {
        let dir = tempfile::tempdir().unwrap();
        let server = Server::start(dir.path());
        (dir, server)
    };
    &SHARED.get_or_init(start).1.address
}

/// A job in a cluster.
pub(crate) struct Job {
    pub(crate) dir: TempDir,
    pub(crate) name: &'static str,
    pub(crate) map: String,
    pub(crate) reduce: String,
    pub(crate) reducers: u32,
    pub(crate) patience: &'static str,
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
        Self { dir, name, map, reduce, reducers: 10, patience: "10s", files }
    }

    /// `mapreduce run`, without saying where.
    pub(crate) fn command(&self) -> Command {
        self.command_to(self.name)
    }

    /// The same with its folder typed like this.
    pub(crate) fn command_to(&self, out: &str) -> Command {
        let mut run = raftmap(self.dir.path());
        run.args(["mapreduce", "run", "--json", "--out", out, "--task-timeout", self.patience]);
        run.args(["--map", &self.map, "--reduce", &self.reduce, "--reducers", &self.reducers.to_string()]);
        run.args(&self.files).stdout(Stdio::piped()).stderr(Stdio::piped());
        run
    }

    /// `mapreduce run` with one worker, in the cluster of this server.
    pub(crate) fn run(&self, server: &str) -> Process {
        let mut run = self.command();
        run.args(["--workers", "1", "--servers", server]);
        Process::start(run)
    }

    /// `mapreduce work` with one worker.
    pub(crate) fn work(&self, server: &str) -> Process {
        let mut work = raftmap(self.dir.path());
        work.args(["mapreduce", "work", "--json", "--job", self.name, "--workers", "1", "--servers", server]);
        work.stdout(Stdio::piped()).stderr(Stdio::piped());
        Process::start(work)
    }

    /// `run` and as many `work` as make so many workers.
    pub(crate) fn start(&self, server: &str, workers: usize) -> Vec<Process> {
        let mut all = vec![self.run(server)];
        self.wait(server, |_| true);
        all.extend((1..workers).map(|_| self.work(server)));
        all
    }

    /// Waits until the job is in the map and `done` of its status.
    pub(crate) fn wait(&self, server: &str, done: impl Fn(&Value) -> bool) -> Value {
        let end = Instant::now() + PATIENCE;
        loop {
            let mut status = raftmap(self.dir.path());
            status.args(["mapreduce", "status", "--json", "--job", self.name, "--servers", server]);
            let ended = self::end(status);
            let said: Value = serde_json::from_str(&ended.stdout).unwrap_or_default();
            if ended.code == Some(0) && done(&said["jobs"][0]) {
                return said["jobs"][0].clone();
            }
            assert!(Instant::now() < end, "{ended:?}");
            std::thread::sleep(Duration::from_millis(20));
        }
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
pub(crate) fn all_done(processes: Vec<Process>) {
    for process in processes {
        let ended = ended(process);
        assert_eq!(ended.code, Some(0), "{ended:?}");
        let said: Value = serde_json::from_str(&ended.stdout).unwrap();
        assert_eq!(said["state"], "done", "{said}");
        for kind in [&said["map"], &said["reduce"]] {
            assert!(kind["done"] == kind["all"] && kind["under_way"] == 0, "{said}");
        }
    }
}

pub(crate) fn signal(name: &str, process: u32) {
    let status = Command::new("kill").args([&format!("-{name}"), &process.to_string()]).status().unwrap();
    assert!(status.success());
}

/// Some thousand words, of which some are in every file and some in one.
fn text(number: usize) -> String {
    let common = ["the", "of", "Sherlock", "and", "tom", "whale", "a", "Alice's"];
    let word = |at: usize| match (at * 7 + number) % 5 {
        0 => format!("word{}", (b'a' + (at % 23) as u8) as char),
        1 => format!("only{}", (b'a' + number as u8) as char),
        _ => common[(at / 3 + number) % common.len()].to_owned(),
    };
    (0..4_000).map(|at| word(at) + if at % 11 == 10 { ".\n" } else { " " }).collect()
}
