//! Rolling upgrades from each release to this build, with the releases' own binaries. These tests fail without them:
//!
//! ```text
//! tests/released/build && cargo test --test upgrades
//! ```
//!
//! | file       | its job                                          |
//! |------------|--------------------------------------------------|
//! | `rolling`  | members and clients of two builds in one cluster |
//! | `client`   | the workloads of those clients                   |
//! | `fixtures` | the data directories that the clusters start on  |
//! | `cluster`  | nodes of any build, as processes                 |

#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    reason = "a test that cannot go on has failed"
)]

mod client;
mod cluster;
#[allow(dead_code, reason = "the suite `released` uses the rest")]
mod fixtures;
mod rolling;

/// The making of 0.2.0's fixture, which is too slow for the suite `released`.
mod stored {
    mod asker;
    mod steps;
    mod v0_2 {
        mod make;
    }

    use super::{cluster, fixtures};
}

/// The part of 0.2.0's program that is too slow for the suite `released`.
mod face {
    mod v0_2 {
        mod json;
        mod torture;

        use super::super::cluster;
    }
}
