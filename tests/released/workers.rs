//! Steers the [workers](crate::client::worker_v0_5) that share a private map, whichever build they run.

use std::io::{BufRead, BufReader, Write};
use std::path::Path;
use std::process::{Child, ChildStdout, Stdio};

use support::Program;

use crate::client::worker_v0_5::Worker;
use crate::release::V0_5;

/// The library that a worker runs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Build {
    /// Release 0.5.0.
    Released,
    Current,
}

impl Build {
    pub(crate) const BOTH: [Self; 2] = [Self::Released, Self::Current];

    pub(crate) fn other(self) -> Self {
        match self {
            Self::Released => Self::Current,
            Self::Current => Self::Released,
        }
    }

    /// The command `raftmap` of this build.
    pub(crate) fn command(self) -> Program {
        match self {
            Self::Released => V0_5.server(),
            Self::Current => Program::current(),
        }
    }
}

/// A worker of the release is a process of its own, and a worker of the current build runs in the test's process.
pub(crate) enum RunningWorker {
    Released(WorkerProcess),
    Current(Box<Worker>),
}

/// The release's program, which is killed on drop.
pub(crate) struct WorkerProcess {
    child: Child,
    answers: BufReader<ChildStdout>,
}

impl RunningWorker {
    /// Starts a worker, and waits until it has opened the map in `role`.
    #[track_caller]
    pub(crate) fn open(build: Build, role: &str, dir: &Path) -> Self {
        let dir = dir.to_str().unwrap();
        match build {
            Build::Released => Self::Released(WorkerProcess::start(role, dir)),
            Build::Current => Self::Current(Box::new(Worker::open(role, dir).unwrap())),
        }
    }

    pub(crate) fn pid(&self) -> u32 {
        match self {
            Self::Released(process) => process.child.id(),
            Self::Current(_) => std::process::id(),
        }
    }

    /// Gives the worker an order, and returns its answer.
    #[track_caller]
    pub(crate) fn ask(&mut self, order: &str) -> String {
        match self {
            Self::Released(process) => {
                writeln!(process.child.stdin.as_mut().unwrap(), "{order}").unwrap();
                process.read_answer()
            }
            Self::Current(worker) => worker.obey(order).unwrap(),
        }
    }

    /// Ends a process with SIGKILL, and a worker in the test's process with the crash that imitates that signal.
    pub(crate) fn kill(self) {
        match self {
            Self::Released(process) => drop(process),
            Self::Current(worker) => worker.map.clone().crash(),
        }
    }
}

impl WorkerProcess {
    #[track_caller]
    fn start(role: &str, dir: &str) -> Self {
        let mut command = V0_5.program("worker_v0_5").command();
        let mut child =
            command.args([role, dir]).stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
        let answers = BufReader::new(child.stdout.take().unwrap());

        let mut process = Self { child, answers };
        assert_eq!(process.read_answer(), "open");
        process
    }

    #[track_caller]
    fn read_answer(&mut self) -> String {
        let mut line = String::new();
        self.answers.read_line(&mut line).unwrap();
        line.strip_suffix('\n').expect("the release's worker has ended, and has printed why").to_owned()
    }
}

impl Drop for WorkerProcess {
    fn drop(&mut self) {
        drop(self.child.kill());
        drop(self.child.wait());
    }
}
