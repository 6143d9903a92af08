//! Compatibility with the releases 0.1.0 (commit 095f30b), 0.2.0 (f761a9e), 0.3.0 (c817ea6e), 0.4.0 (aaeb39ba), 0.5.0
//! (da24bd95), 0.6.0 (9ca3f3ab) and 0.7.0 (7f654520): their files open with all data, and programs written against them keep
//! compiling and working. The rolling upgrades are a test target of their own, `upgrades.rs`, and pytest runs the tests in `python`
//! and `frameworks`.
//!
//! | file       | its job                                                   |
//! |------------|-----------------------------------------------------------|
//! | `stored`   | what each release stored, opened by this build            |
//! | `fixtures` | the files that the releases wrote                         |
//! | `operate`  | steps on a cluster of any build                           |

#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    reason = "a test that cannot go on has failed"
)]

#[allow(dead_code, reason = "the suite `upgrades` uses the rest")]
mod fixtures;
mod operate;
mod stored;
