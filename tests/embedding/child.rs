//! Runs part of a test in its own process: for process-wide effects, and for a run that must be killed.

use std::path::{Path, PathBuf};
use std::process::Command;

const CHILD_DIR_VARIABLE: &str = "RAFTMAP_TEST_CHILD_DIR";

/// In a process that [`rerun_test_command`] started: the directory that it was given.
pub(crate) fn child_dir() -> Option<PathBuf> {
    std::env::var_os(CHILD_DIR_VARIABLE).map(PathBuf::from)
}

/// Runs the calling test again, alone in a new process.
pub(crate) fn rerun_test_command(dir: &Path) -> Command {
    let test = std::thread::current().name().expect("a test's thread has its name").to_owned();
    let mut command = Command::new(std::env::current_exe().unwrap());
    command.args([&test, "--exact", "--nocapture"]).env(CHILD_DIR_VARIABLE, dir);
    command
}

/// Runs `body` on a new directory, as the only test of a new process.
pub(crate) fn run_in_own_process(body: impl FnOnce(&Path)) {
    if let Some(dir) = child_dir() {
        return body(&dir);
    }
    let home = tempfile::tempdir().unwrap();
    let ended = rerun_test_command(home.path()).output().unwrap();
    let (stdout, stderr) = (String::from_utf8_lossy(&ended.stdout), String::from_utf8_lossy(&ended.stderr));
    assert!(ended.status.success() && stdout.contains("1 passed"), "{}\n{stdout}\n{stderr}", ended.status);
}
