//! A single node as a process, and processes whose output a test waits for.

use std::io::{BufRead, BufReader, Read};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::sync::mpsc::{Receiver, RecvTimeoutError, channel};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use tempfile::TempDir;

use crate::{
    CommandOutput, DEADLINE, TIMEOUT, eventually_blocking, free_address, pause_blocking, raftmap_command, run,
};

/// The time limit for a whole process, which may make many calls.
const RUN_DEADLINE: Duration = DEADLINE.saturating_mul(5);

/// A process whose output is recorded, so that a test can wait for a line. The process is killed on drop.
pub struct RunningProcess {
    child: Child,
    lines: Receiver<String>,
    /// Standard output and standard error so far.
    outputs: [Arc<Mutex<Vec<u8>>>; 2],
}

impl RunningProcess {
    pub fn start(command: &mut Command) -> Self {
        let mut child = command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
        let pipes: [Box<dyn Read + Send>; 2] =
            [Box::new(child.stdout.take().unwrap()), Box::new(child.stderr.take().unwrap())];
        let (sender, lines) = channel();
        let outputs = pipes.map(|pipe| {
            let output = Arc::<Mutex<Vec<u8>>>::default();
            let (recorded, sender) = (output.clone(), sender.clone());
            std::thread::spawn(move || {
                let (mut pipe, mut line) = (BufReader::new(pipe), Vec::new());
                while pipe.read_until(b'\n', &mut line).is_ok_and(|length| length > 0) {
                    let text = String::from_utf8_lossy(&line).trim_end_matches(['\r', '\n']).to_owned();
                    recorded.lock().unwrap().append(&mut line);
                    let _dropped = sender.send(text);
                }
            });
            output
        });
        Self { child, lines, outputs }
    }

    pub fn pid(&self) -> u32 {
        self.child.id()
    }

    /// Sends a signal by name.
    pub fn signal(&self, name: &str) {
        let status = Command::new("kill").args([format!("-{name}"), self.pid().to_string()]).status();
        assert!(status.unwrap().success());
    }

    /// Sends SIGKILL, and waits for the exit.
    pub fn kill(&mut self) {
        let _ended = self.child.kill().and_then(|()| self.child.wait());
    }

    pub fn has_ended(&mut self) -> bool {
        self.child.try_wait().unwrap().is_some()
    }

    /// How the process has ended, if it has. [`stderr`](Self::stderr) is then complete, and no line is left to wait for.
    pub fn try_exit(&mut self) -> Option<ExitStatus> {
        let status = self.child.try_wait().unwrap()?;
        while self.lines.recv_timeout(DEADLINE).is_ok() {}
        Some(status)
    }

    /// As [`try_exit`](Self::try_exit), but waits up to `timeout` for the exit.
    pub fn wait_exit(&mut self, timeout: Duration) -> Option<ExitStatus> {
        let end = Instant::now() + timeout;
        while !self.has_ended() && Instant::now() < end {
            pause_blocking(Duration::from_millis(5));
        }
        self.try_exit()
    }

    /// The process's standard error so far.
    pub fn stderr(&self) -> String {
        String::from_utf8_lossy(&self.outputs[1].lock().unwrap()).into_owned()
    }

    /// Waits until the process has ended, and all descendants that share its output.
    #[track_caller]
    pub fn wait_output(mut self) -> CommandOutput {
        let end = Instant::now() + RUN_DEADLINE;
        let next = || self.lines.recv_timeout(end.saturating_duration_since(Instant::now()));
        let last = std::iter::repeat_with(next).find_map(Result::err);
        assert_eq!(last, Some(RecvTimeoutError::Disconnected), "no end: {}", self.stderr());
        let status = eventually_blocking("its exit", || self.child.try_wait().unwrap());
        let stdout = std::mem::take(&mut *self.outputs[0].lock().unwrap());
        CommandOutput { code: status.code(), stdout, stderr: self.stderr() }
    }

    /// Waits for the next line that contains `message`, and returns the rest of that line.
    #[track_caller]
    pub fn wait_for_line(&self, message: &str) -> String {
        let (mut others, end) = (Vec::new(), Instant::now() + DEADLINE);
        while let Ok(line) = self.lines.recv_timeout(end.saturating_duration_since(Instant::now())) {
            match line.split_once(message) {
                Some((_, rest)) => return rest.into(),
                None => others.push(line),
            }
        }
        panic!("no {message:?} in {others:#?}")
    }
}

impl Drop for RunningProcess {
    fn drop(&mut self) {
        self.kill();
    }
}

/// A standalone `raftmap serve` process, in a temporary directory.
pub struct SingleNode {
    pub node: RunningProcess,
    pub address: String,
    pub dir: TempDir,
}

impl SingleNode {
    pub fn start(more: &[&str]) -> Self {
        let (dir, address) = (tempfile::tempdir().unwrap(), free_address().to_string());
        let mut serve = raftmap_command(&["serve", "--listen", &address]);
        let node = RunningProcess::start(serve.arg("--dir").arg(dir.path().join("data")).args(more));
        Self { node, address, dir }
    }

    /// The arguments that connect a client command to this node, with [`TIMEOUT`].
    pub fn connection_args(&self) -> [&str; 4] {
        ["--servers", &self.address, "--timeout", TIMEOUT]
    }

    pub fn call(&self, args: &[&str]) -> CommandOutput {
        run(&[args, &self.connection_args()].concat())
    }
}
