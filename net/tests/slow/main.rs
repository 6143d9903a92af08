//! Tests of the transport that take too long for `cargo test`, or need what not every machine grants.
//! `.ci/run` runs them.

#![expect(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    reason = "helpers of tests fail like tests"
)]

mod hosts;
mod snapshots;
#[path = "../wire/support.rs"]
#[allow(dead_code, reason = "the tests of `wire` use the rest")]
mod support;
