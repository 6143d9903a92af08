//! Compatibility with the releases. The files of each release open with all data, and programs that follow the user docs of the last
//! one keep compiling and working. The upgrades of running clusters are a test target of their own, `upgrades.rs`, and pytest runs the tests in
//! `python` and `frameworks`.
//!
//! | file       | its job                                                   |
//! |------------|-----------------------------------------------------------|
//! | `stored`   | what each release stored, opened by this build            |
//! | `face`     | programs that follow the user docs of the last release    |
//! | `fixtures` | the files that the releases wrote                         |
//! | `operate`  | steps on a cluster of any build                           |

#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    reason = "a test that cannot go on has failed"
)]

mod face;
#[allow(dead_code, reason = "the suite `upgrades` uses the rest")]
mod fixtures;
mod operate;
mod stored;
