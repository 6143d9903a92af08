//! Tests on real processes that take minutes, or repeat what the simulator shows. `.ci/full` runs them; by hand:
//! `cargo slow --test stress -- --test-threads 1`.

#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    clippy::print_stdout,
    reason = "a test that cannot go on has failed"
)]

mod lab;
#[cfg(target_os = "linux")]
mod large;
mod large_cluster;
#[path = "../slow/process.rs"]
#[allow(dead_code, reason = "tests/slow uses the rest")]
mod process;
#[path = "../slow/runs.rs"]
#[allow(dead_code, reason = "tests/slow uses the rest")]
mod runs;
mod torture;
