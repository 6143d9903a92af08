//! Deterministic simulation of whole clusters, on one thread and a simulated clock. Replicas, logs, snapshots and clients are
//! the real ones, on model disks that crash. The seed determines the network, the timing and the faults.
//!
//! First the seed's faults are injected, and every safety invariant must hold. Then the faults stop, and the cluster must
//! converge within a bounded time. The clients' history is checked at the end.
//!
//! A failure prints the command that shows it again: `RAFTMAP_SEED=n cargo slow --test sim NAME`; with
//! `RAFTMAP_SHRINK=1` also the least of it that still fails. `RAFTMAP_SEEDS=n` runs more.
//!
//! The tests are in the modules, by subject. This file has only what several of them share.

#![allow(
    clippy::panic,
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::print_stdout,
    reason = "all of this is a test, also what stands outside of #[test] functions"
)]

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::panic::catch_unwind;
use std::sync::{Arc, Mutex, OnceLock};
use std::time::Duration;

use raftmap::check::run_linearizability_checkers;
use raftmap::lines;
use raftmap_sim::damage::DirectorySwap;
use raftmap_sim::features::{CROWDED_SEED_STEP, Feature, nth_seed};
use raftmap_sim::history::{self, RecordedCall, RecordedCallKind, RecordedOutcome, json_lines};
use raftmap_sim::hot_key::FaultFreePeriod;
use raftmap_sim::lifecycle::Crash;
use raftmap_sim::marks;
use raftmap_sim::net;
use raftmap_sim::reduction::Reduction;
use raftmap_sim::seeds::{random_setup, run_seeds};
use raftmap_sim::setup::{EnabledFaults, NetworkConditions, PlantedBug, Setup};
use raftmap_sim::shrink::Shrinker;
use raftmap_sim::world::{Event, World, WorldReport};
use raftmap_sim::{sharing, wall_clocks};

mod damage_tests;
mod lab;
mod operator_tests;
mod random_tests;
mod regression_tests;
mod repair_tests;
mod restore_tests;
mod rollback_tests;
mod schedule_tests;
mod shared_map_tests;
mod simulator_tests;
mod start_order_tests;
mod table_tests;

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// The nth world from the seed `first` on that has `feature`.
fn nth_world_with(feature: Feature, first: u64, nth: u64) -> Setup {
    Setup::draw(nth_seed(first, nth, |features| features.has(feature)))
}

/// As [`assert_reaches`], for a long world that several tests name. It runs only once.
#[track_caller]
fn assert_shared_world_reaches(seed: u64, mark: &str) {
    static REPORTS: Mutex<BTreeMap<u64, Arc<OnceLock<WorldReport>>>> = Mutex::new(BTreeMap::new());
    let report = REPORTS.lock().unwrap().entry(seed).or_default().clone();
    let marks = &report.get_or_init(|| World::run(Setup::draw(seed))).marks;
    assert!(marks.contains_key(mark), "seed {seed} makes another world by now: find one in which {mark}");
}

/// Runs the world of `setup`, which must pass, and must reach `mark`: the event for whose sake a test keeps that world.
#[track_caller]
fn assert_reaches(setup: Setup, mark: &str) {
    let seed = setup.seed;
    let report = World::new(setup.clone()).run_to_end();
    if !report.marks.contains_key(mark) && std::env::var_os("RAFTMAP_SEARCH").is_some() {
        // Seeds that differ by a multiple of 13,440 have the same features.
        let reaches =
            |seed: &u64| World::run(Setup { seed: *seed, ..setup.clone() }).marks.contains_key(mark);
        let found = (1..).map(|step| seed + step * 13_440).find(reaches);
        panic!("in the setup of seed {seed}, the events of {found:?} reach: {mark}");
    }
    assert!(
        report.marks.contains_key(mark),
        "seed {seed} makes another world by now: find one in which {mark}"
    );
}
