//! A single node as a process, and processes whose output a test waits for.

use std::io::{BufRead, BufReader, Read};
use std::process::{Child, Command, Stdio};
use std::sync::mpsc::{Receiver, channel};

use tempfile::TempDir;

use crate::{DEADLINE, Ended, TIMEOUT, free_address, raftmap, run};

/// A process whose lines are waited for. It ends with this.
pub struct Running(Child, Receiver<String>);

impl Running {
    pub fn start(command: &mut Command) -> Self {
        let mut child = command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
        let outputs: [Box<dyn Read + Send>; 2] =
            [Box::new(child.stdout.take().unwrap()), Box::new(child.stderr.take().unwrap())];
        let (sender, lines) = channel();
        for (output, sender) in outputs.into_iter().zip([sender.clone(), sender]) {
            std::thread::spawn(move || {
                BufReader::new(output).lines().map_while(Result::ok).try_for_each(|line| sender.send(line))
            });
        }
        Self(child, lines)
    }

    /// What stands behind these words in the next line that has them.
    #[track_caller]
    pub fn says(&self, words: &str) -> String {
        let mut others = Vec::new();
        while let Ok(line) = self.1.recv_timeout(DEADLINE) {
            match line.split_once(words) {
                Some((_, rest)) => return rest.into(),
                None => others.push(line),
            }
        }
        panic!("no {words:?} in {others:#?}")
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        let _ended = self.0.kill().and_then(|()| self.0.wait());
    }
}

/// A node alone.
pub struct Alone {
    pub node: Running,
    pub address: String,
    pub dir: TempDir,
}

impl Alone {
    pub fn start(more: &[&str]) -> Self {
        let (dir, address) = (tempfile::tempdir().unwrap(), free_address().to_string());
        let mut serve = raftmap(&["serve", "--id", "1", "--listen", &address]);
        let node = Running::start(serve.arg("--dir").arg(dir.path().join("data")).args(more));
        Self { node, address, dir }
    }

    pub fn call(&self, args: &[&str]) -> Ended {
        run(&[args, &["--servers", &self.address, "--timeout", TIMEOUT]].concat())
    }
}
