//! The command as people use it: real processes, real disks, real QUIC. What is asked of it here: its words
//! and exit codes, and that nothing acknowledged is lost whatever is done to its processes and files.
//!
//! These tests end within seconds. The longer ones are in `tests/slow`.

#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    clippy::print_stdout,
    reason = "a test that cannot go on has failed"
)]

mod alone;
mod check;
mod cluster_id;
mod crash;
mod examples;
mod init;
mod large;
mod mapreduce;
mod sources;
