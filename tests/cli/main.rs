//! The command on real processes, disks and QUIC. These tests check its output and exit codes, and that no fault of its
//! processes or files loses an acknowledged write.
//!
//! These tests end within seconds. The longer ones are in `tests/slow`.

#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    clippy::print_stdout,
    reason = "a test that cannot go on has failed"
)]

mod advice;
mod check;
mod cluster_id;
mod crash;
mod dir;
mod examples;
mod founding;
mod giving_way;
mod import;
mod init;
mod interrupted;
mod keys;
mod large;
mod mapreduce;
mod old_copies;
mod salvage;
mod single_node;
mod small_disk;
mod sources;
mod ttls;
mod tutorial;
