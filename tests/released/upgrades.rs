//! Rolling upgrades from each release to this build, with the releases' own binaries. These tests fail without them:
//!
//! ```text
//! tests/released/build && cargo test --test upgrades -- --test-threads 3
//! ```
//!
//! | file       | its job                                          |
//! |------------|--------------------------------------------------|
//! | `rolling`  | members and clients of two builds in one cluster |
//! | `sharing`  | processes of two builds on one directory         |
//! | `client`   | the workloads of the clients and the processes   |
//! | `workers`  | starts and steers those processes                |
//! | `fixtures` | the data directories that the clusters start on  |
//! | `operate`  | steps on a cluster of any build                  |
//! | `python`   | runs Python programs with any build's package    |
//! | `release`  | finds the releases' programs                     |

#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    reason = "a test that cannot go on has failed"
)]

mod client;
#[allow(dead_code, reason = "the suite `released` uses the rest")]
mod fixtures;
mod operate;
mod python;
mod release;
mod rolling;
mod sharing;
mod workers;

/// The making of the fixtures, which is too slow for the suite `released`.
mod stored {
    mod maps;
    mod raw_client;
    mod steps;
    mod writes;
    mod v0_7 {
        mod make;
    }

    use super::{fixtures, operate, release};
}
