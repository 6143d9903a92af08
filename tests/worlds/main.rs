//! The simulator in seconds: its parts (`parts`) and each check of its watcher (`watch`). `tests/sim.rs` has
//! the long runs.

#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    clippy::print_stdout,
    reason = "a test that cannot go on has failed"
)]

mod parts;
mod watch;
