//! Steers the [workers](crate::client::worker) of either build.

use std::io::{BufRead, BufReader, Write};
use std::path::Path;
use std::process::{Child, ChildStdout, Command, Stdio};

use support::{Cluster, Program};

use crate::client::worker::Worker;
use crate::release;

/// The library that a worker runs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Build {
    /// The last release.
    Released,
    Current,
}

impl Build {
    /// The command `raftmap` of this build.
    pub(crate) fn command(self) -> Program {
        match self {
            Self::Released => release::server(),
            Self::Current => Program::current(),
        }
    }
}

/// A worker of the current build runs in the test's process, and any other is a process of its own.
pub(crate) enum RunningWorker {
    Process(WorkerProcess),
    Current(Box<Worker>),
}

/// A worker's process, which is killed on drop.
pub(crate) struct WorkerProcess {
    child: Child,
    answers: BufReader<ChildStdout>,
}

impl RunningWorker {
    /// Starts a worker, and waits until it has opened the map in `role`.
    #[track_caller]
    pub(crate) fn open(build: Build, role: &str, dir: &Path) -> Self {
        Self::start(build, &[role, dir.to_str().unwrap()])
    }

    /// Starts a worker as a client of all nodes.
    #[track_caller]
    pub(crate) fn connect(build: Build, cluster: &Cluster) -> Self {
        let mut args = vec!["client".to_owned(), cluster.options().identity.unwrap().display().to_string()];
        args.extend(cluster.addresses.values().map(ToString::to_string));
        Self::start(build, &Vec::from_iter(args.iter().map(String::as_str)))
    }

    /// Starts a worker with the arguments of its program, and waits until it has opened what they name.
    #[track_caller]
    fn start(build: Build, args: &[&str]) -> Self {
        match build {
            Build::Released => {
                Self::Process(WorkerProcess::start(release::program("worker").command().args(args)))
            }
            Build::Current => Self::Current(Box::new(Worker::open(args).unwrap())),
        }
    }

    /// Gives the worker an order, and returns its answer.
    #[track_caller]
    pub(crate) fn ask(&mut self, order: &str) -> String {
        match self {
            Self::Process(process) => {
                writeln!(process.child.stdin.as_mut().unwrap(), "{order}").unwrap();
                process.read_answer()
            }
            Self::Current(worker) => worker.obey(order).unwrap(),
        }
    }

    /// Ends a process with SIGKILL, and a worker in the test's process with the crash that imitates that signal.
    pub(crate) fn kill(self) {
        match self {
            Self::Process(process) => drop(process),
            Self::Current(worker) => worker.map.clone().crash(),
        }
    }
}

impl WorkerProcess {
    #[track_caller]
    fn start(command: &mut Command) -> Self {
        let mut child = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
        let answers = BufReader::new(child.stdout.take().unwrap());

        let mut process = Self { child, answers };
        assert_eq!(process.read_answer(), "open");
        process
    }

    #[track_caller]
    fn read_answer(&mut self) -> String {
        let mut line = String::new();
        self.answers.read_line(&mut line).unwrap();
        line.strip_suffix('\n').expect("the worker has ended, and has printed why").to_owned()
    }
}

impl Drop for WorkerProcess {
    fn drop(&mut self) {
        drop(self.child.kill());
        drop(self.child.wait());
    }
}
