//! The map's heap usage, counted by the allocator. Sessions and whole clusters are in `tests/slow`.

#![allow(
    clippy::expect_used,
    clippy::panic,
    clippy::print_stdout,
    reason = "a test that cannot go on has failed"
)]

mod backup;
mod counted;
mod map;
