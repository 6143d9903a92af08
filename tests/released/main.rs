//! Compatibility with the releases 0.1.0 (commit 095f30b) and 0.2.0 (commit f761a9e): what they stored opens whole, and
//! programs written against them keep compiling and working. The rolling upgrades are a test target of their own, `upgrades.rs`.
//!
//! | file       | its job                                                   |
//! |------------|-----------------------------------------------------------|
//! | `stored`   | what each release stored, opened by this build            |
//! | `face`     | programs that use everything that each release had public |
//! | `fixtures` | the files that the releases wrote                         |
//! | `cluster`  | nodes of any build, as processes                          |

#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    reason = "a test that cannot go on has failed"
)]

mod cluster;
mod face;
mod fixtures;
mod stored;
