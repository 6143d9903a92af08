//! Skips a test that needs a program which some systems lack, as Alpine lacks bash and git.
//!
//! `tests/tidy` cannot depend on this crate and includes this file, which therefore uses only the standard library.

use std::io::Write;

/// Returns `true` if `program` is not on the `PATH`, and then reports the calling test as skipped. The test must return.
#[must_use]
pub fn skips_without(program: &str) -> bool {
    let path = std::env::var_os("PATH").unwrap_or_default();
    if std::env::split_paths(&path).any(|dir| dir.join(program).is_file()) {
        return false;
    }

    report_skipped(std::thread::current().name().unwrap_or("a test"), &format!("`{program}`"));
    true
}

/// Returns `true` if no tmpfs is mounted at `path`, and then reports the calling test as skipped. The test must return.
#[must_use]
pub fn skips_without_tmpfs(path: &str) -> bool {
    let mounts = std::fs::read_to_string("/proc/mounts").unwrap_or_default();
    if mounts.contains(&format!(" {path} tmpfs ")) {
        return false;
    }

    report_skipped(std::thread::current().name().unwrap_or("a test"), &format!("a tmpfs at {path}"));
    true
}

/// Returns `true` if this process is not root's, and then reports the calling test as skipped. The test must return.
pub fn skips_without_root() -> bool {
    let user = std::process::Command::new("id").arg("-u").output().expect("`id` runs");
    let is_skipped = user.stdout.trim_ascii() != b"0";
    if is_skipped {
        report_skipped(std::thread::current().name().unwrap_or("a test"), "root");
    }
    is_skipped
}

/// Prints the line by which the scripts know that `test` has not run, because it lacks `need`.
pub(crate) fn report_skipped(test: &str, need: &str) {
    // The test harness would capture `eprintln!`, and hide it for a test that passes.
    let line = format!("SKIPPED: {test} needs {need}\n");
    std::io::stderr().write_all(line.as_bytes()).expect("standard error");
}
