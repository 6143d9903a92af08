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

    // The test harness would capture `eprintln!`, and hide it for a test that passes.
    let thread = std::thread::current();
    let line = format!("SKIPPED: {} needs `{program}`\n", thread.name().unwrap_or("a test"));
    std::io::stderr().write_all(line.as_bytes()).expect("standard error");
    true
}
