//! Worlds in which a script injects one fault, often repeatedly. Random worlds produce these situations too seldom to check their
//! rules. The case numbers refer to `tests/FAULTS.md`.
//!
//! The tests are in the modules, by the kind of fault. This file has the setups and the steps that they share.

mod catching_up;
mod disks;
mod late_messages;
mod members;
mod network;
mod processes;

use std::time::Duration;

use raftmap::cluster::StopReason;
use raftmap::raft::membership::configuration::Configuration;
use raftmap::raft::membership::request::{AdminRequest, JoinerWantedRole};
use raftmap::raft::{AppendOutcome, Message, MessageBody, NodeRunId, RaftStatus, RoleKind};
use raftmap::replica::machine::ReplicaInput;
use raftmap::replica::tables::sizes::TableSizeLimits;
use raftmap::storage::model::ModelFs;
use raftmap::storage::types::NodeId;
use raftmap::wire::peer;
use raftmap_sim::final_checks::RECOVERY_TIMEOUT;
use raftmap_sim::history::{RecordedCallKind, RecordedOutcome};
use raftmap_sim::lifecycle::Crash;
use raftmap_sim::net::{LinkDegradation, LinkEnd};
use raftmap_sim::seeds::run_seeds;
use raftmap_sim::setup::{EnabledFaults, Setup, WAKE_DELAY_MAX};
use raftmap_sim::tables::TableFaultRates;
use raftmap_sim::world::{Event, World};

const SEEDS: std::ops::Range<u64> = 0..2;
/// A fault phase that outlasts every test here.
const LONGER_THAN_ANY_TEST: Duration = Duration::from_secs(1_000);

const fn millis(millis: u64) -> Duration {
    Duration::from_millis(millis)
}

fn three_nodes_without_faults(seed: u64) -> Setup {
    setup_without_faults(seed, 3)
}

/// No faults other than those that the test injects, and clients with long deadlines.
pub(crate) fn setup_without_faults(seed: u64, nodes: usize) -> Setup {
    let mut setup = Setup::draw_with_static_members(seed);
    (setup.nodes, setup.faults) = (nodes, EnabledFaults::none());
    (setup.clock_rates, setup.clock_offsets) = (vec![1_000; nodes], vec![millis(0); nodes]);
    (setup.sync_durations, setup.read_slowdown, setup.maintenance_slowdown) = (vec![millis(2); nodes], 1, 1);
    (setup.net.delay, setup.net.jitter) = (millis(1), millis(2));
    (setup.net.loss, setup.net.duplicated, setup.net.late) = (0, 0, 0);
    setup.timing.heartbeat = millis(50);
    (setup.timing.election_min, setup.timing.election_max) = (millis(300), millis(600));
    (setup.load.deadline, setup.load.window, setup.load.abandon_per_mille) =
        (Duration::from_secs(60), 1_024, 0);
    (setup.load.clients, setup.load.pipeline) = (3, 1);
    (setup.load.think_time_max, setup.load.slow_client_factor) = (millis(40), 1);
    (setup.limits.sessions, setup.limits.session_ttl_ms) = (1_024, 3_600_000);
    setup.wake_delay_max = WAKE_DELAY_MAX;
    setup.sizes.writes_before_batching =
        raftmap::server::start::sizes::NodeSizeLimits::new(None, 0).writes_before_batching;
    setup
}

/// A world of three nodes without faults, which runs until its test ends.
fn open_ended_world(seed: u64) -> World {
    World::new(Setup { fault_duration: LONGER_THAN_ANY_TEST, ..three_nodes_without_faults(seed) })
}

fn run_until(world: &mut World, until: Duration) {
    while world.step_until(until) {}
}

pub(crate) fn run_for(world: &mut World, span: Duration) {
    run_until(world, world.now + span);
}

#[track_caller]
fn step_until(world: &mut World, comes: impl Fn(&World) -> bool) {
    let most = world.now + Duration::from_secs(10);
    while !comes(world) {
        assert!(world.step_until(most), "seed {}: it does not come to that", world.setup.seed);
    }
}

const BOTH_WAYS: fn(usize, usize) -> [(LinkEnd, LinkEnd); 2] =
    |a, b| [(LinkEnd::Node(a), LinkEnd::Node(b)), (LinkEnd::Node(b), LinkEnd::Node(a))];

fn raft_status(world: &World, node_index: usize) -> RaftStatus {
    world.nodes[node_index].process.as_ref().expect("it runs").replica.raft().status()
}

/// Cuts a follower off, and returns the leader and that follower.
fn isolate_a_follower(world: &mut World) -> (usize, usize) {
    let leader = world.leader().expect("a leader");
    let away = (leader + 1) % 3;
    world.links.set_cut_links((0..3).filter(|at| *at != away).flat_map(|at| BOTH_WAYS(at, away)).collect());
    (leader, away)
}
