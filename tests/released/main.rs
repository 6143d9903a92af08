//! What was released stays: commit 095f30b's data directories open whole, its members and clients work beside new ones,
//! and programs written for it keep compiling and keep their meaning.
//!
//! | file       | its job                                                   |
//! |------------|-----------------------------------------------------------|
//! | `stored`   | what each release stored, opened by this build            |
//! | `face`     | programs that use everything that each release had public |
//! | `rolling`  | members and clients of two builds in one cluster          |
//! | `client`   | such a client                                             |
//! | `fixtures` | the files that the releases wrote                         |
//! | `cluster`  | nodes of any build, as processes                          |

#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    clippy::print_stdout,
    reason = "a test that cannot go on has failed"
)]

mod client;
mod cluster;
mod face;
mod fixtures;
mod rolling;
mod stored;
