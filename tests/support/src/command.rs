//! One run of the `raftmap` command, and how it ended.

use std::fmt;
use std::path::Path;
use std::process::{Command, Output};

use serde_json::Value;

use crate::{Program, RunningProcess};

/// This build's command with these arguments, not yet running.
pub fn raftmap_command(args: &[&str]) -> Command {
    let mut command = Program::current().command();
    command.args(args);
    command
}

/// Runs this build's command with `args`, and waits for its exit.
pub fn run(args: &[&str]) -> CommandOutput {
    Program::current().run(args)
}

/// The exit code and the output of a finished command.
pub struct CommandOutput {
    pub code: Option<i32>,
    pub stdout: Vec<u8>,
    pub stderr: String,
}

impl CommandOutput {
    /// Runs the command to its end, and fails the test if it hangs.
    #[track_caller]
    pub fn run(command: &mut Command) -> Self {
        RunningProcess::start(command).wait_output()
    }

    pub fn from_output(output: Output) -> Self {
        let stderr = String::from_utf8_lossy(&output.stderr).into_owned();
        Self { code: output.status.code(), stdout: output.stdout, stderr }
    }

    /// Fails the test, with the whole output, unless the command exited with this code.
    #[track_caller]
    pub fn expect_code(self, code: i32) -> Self {
        assert_eq!(self.code, Some(code), "{self:?}");
        self
    }

    /// Gives the command line that this command's error advises to a shell in `dir`, and waits for its exit.
    #[track_caller]
    pub fn follow_advice(&self, dir: &Path) -> Self {
        let Some((_, line)) = self.stderr.split_once("run: ") else { panic!("no advice in {self:?}") };
        Self::run(with_environment_of("sh", &raftmap_command(&[])).current_dir(dir).args(["-c", line]))
    }

    pub fn stdout_text(&self) -> &str {
        std::str::from_utf8(&self.stdout).unwrap()
    }

    /// Parses the output of `--json`, which must be exactly one line.
    #[track_caller]
    pub fn json(&self) -> Value {
        let text = self.stdout_text();
        assert!(text.ends_with('\n') && text.lines().count() == 1, "{text}");
        serde_json::from_str(text).unwrap()
    }
}

impl fmt::Debug for CommandOutput {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let stdout = String::from_utf8_lossy(&self.stdout);
        write!(f, "code {:?}\nstdout: {stdout}\nstderr: {}", self.code, self.stderr)
    }
}

/// Another program with the variables and the directory of `command`.
pub fn with_environment_of(program: &str, command: &Command) -> Command {
    let mut other = Command::new(program);
    for (name, value) in command.get_envs() {
        match value {
            Some(value) => other.env(name, value),
            None => other.env_remove(name),
        };
    }
    other.current_dir(command.get_current_dir().unwrap_or(".".as_ref())).stdin(std::process::Stdio::null());
    other
}
