//! The tests that judge time: how long something takes, or that no election happens. A busy machine fails them, so
//! `.ci/full` runs them alone and one at a time:
//!
//! ```text
//! cargo slow --test timed -- --test-threads 1
//! ```

#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    clippy::print_stdout,
    reason = "a test that cannot go on has failed"
)]

#[path = "../wire/bare.rs"]
#[allow(dead_code, reason = "the suite `wire` uses the rest")]
mod bare;
#[path = "../wire/endpoints.rs"]
#[allow(dead_code, reason = "the suite `wire` uses the rest")]
mod endpoints;

mod commands;
mod embedded;
mod hostile;
mod members;
mod nodes;
mod serve;
mod transport;
