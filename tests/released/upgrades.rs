//! The upgrade from the last release to this build, with that release's own binaries. These tests fail without them:
//!
//! ```text
//! tests/released/build && cargo test --test upgrades -- --test-threads 3
//! ```
//!
//! | file       | its job                                          |
//! |------------|--------------------------------------------------|
//! | `upgrade`  | restarts under load, and the refusals            |
//! | `client`   | what a process does with either build's library  |
//! | `workers`  | starts and steers those processes                |
//! | `fixtures` | the data directories that the clusters start on  |
//! | `operate`  | steps on a cluster of any build                  |
//! | `python`   | runs Python programs with any build's package    |
//! | `release`  | finds the release's programs                     |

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
mod upgrade;
mod workers;

/// The making of the fixtures, which is too slow for the suite `released`.
mod stored {
    mod maps;
    mod raw_client;
    mod steps;
    mod writes;
    mod v0_9 {
        mod make;
    }

    use super::{fixtures, operate};
}

/// All openings of the clusters whose members' logs differ. The suite `released` has only a few.
#[path = "stored/diverged"]
mod diverged {
    mod opening;

    use self::opening::{Majority, open_each};
    use crate::fixtures::diverged::Diverged;

    #[test]
    fn all_members_serve_everything() {
        open_all(Majority::All);
    }

    #[test]
    fn the_old_leader_and_the_lagging_member_serve_everything() {
        open_all(Majority::LeaderAndLagging);
    }

    #[test]
    fn the_follower_and_the_lagging_member_serve_everything() {
        open_all(Majority::FollowerAndLagging);
    }

    fn open_all(majority: Majority) {
        for version in 1..=7 {
            open_each(&Diverged::all_at(version), majority);
        }
    }
}

/// The part of the release's programs that is too slow for the suite `released`.
mod face {
    mod json;
    mod v0_9 {
        mod torture;

        use super::json;
    }
}
