//! The simulator in seconds: two random worlds, its parts (`parts`), each of its invariant checks (`checker`),
//! and the time of a failover (`failover`). `tests/sim/suite/main.rs` has the long runs.

#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    clippy::print_stdout,
    reason = "a test that cannot go on has failed"
)]

mod checker;
mod failover;
mod parts;

use raftmap_sim::seeds::{random_setup, run_seeds};

/// The first worlds of `random_worlds` in `tests/sim/suite/random_tests.rs`, so a failure is replayed by that name.
#[test]
fn a_sample_of_random_simulations_keeps_all_invariants() {
    run_seeds("random_worlds", 2, random_setup).print();
}
