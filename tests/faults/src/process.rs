//! The `raftmap` command of this build, and what the kernel reports about a member's process.

use std::path::PathBuf;
use std::process::ExitStatus;

use support::RunningProcess;

use crate::error::{Result, ScriptError, SetupContext};

/// The environment variable that names another `raftmap` command than that of this build.
const PROGRAM_VARIABLE: &str = "RAFTMAP_FAULTS_PROGRAM";

pub(crate) fn raftmap_program() -> Result<PathBuf> {
    if let Some(program) = std::env::var_os(PROGRAM_VARIABLE) {
        return std::fs::canonicalize(program).or_broken(&format!("finding {PROGRAM_VARIABLE}"));
    }

    let own = std::env::current_exe().or_broken("finding this program")?;
    // This program is built as an example, and Cargo puts `examples/` beside the binaries.
    let program = own.parent().unwrap_or(&own).with_file_name("raftmap");
    match program.is_file() {
        true => Ok(program),
        false => Err(ScriptError::Skipped(format!(
            "needs {}: `cargo build --bin raftmap`, with --release where this was built so",
            program.display()
        ))),
    }
}

/// Whether the command has ended with its exit code for a storage failure.
pub(crate) fn is_storage_exit(status: ExitStatus) -> bool {
    status.code() == Some(5)
}

/// How a process has ended, for a message.
pub(crate) fn describe_exit(status: Option<ExitStatus>) -> String {
    status.map_or("no exit".into(), |status| status.to_string())
}

/// Whether a signal has ended the process.
pub(crate) fn is_killed(status: ExitStatus) -> bool {
    status.code().is_none()
}

/// The process's resident anonymous memory (`RssAnon`), in MiB.
pub(crate) fn anonymous_rss_mib(process: &RunningProcess) -> Result<u64> {
    let status = std::fs::read_to_string(format!("/proc/{}/status", process.pid()))
        .or_broken("reading a member's memory")?;
    let kib = status
        .lines()
        .find_map(|line| line.strip_prefix("RssAnon:")?.split_whitespace().next()?.parse::<u64>().ok());
    kib.map(|kib| kib >> 10).ok_or(ScriptError::CheckFailed("a member has ended".into()))
}

/// The id of the process's thread that is called `name`.
pub(crate) fn thread_id(process: &RunningProcess, name: &str) -> Option<u32> {
    let tasks = std::fs::read_dir(format!("/proc/{}/task", process.pid())).ok()?;
    tasks.flatten().find_map(|task| {
        let comm = std::fs::read_to_string(task.path().join("comm")).ok()?;
        (comm.trim() == name).then(|| task.file_name().to_string_lossy().parse().ok())?
    })
}
