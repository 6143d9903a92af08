//! Worlds in which a script damages the tables of all voters but one, at a moment when that voter cannot simply take over.

use std::collections::BTreeSet;
use std::time::Duration;

use raftmap::replica::tables::sizes::TableSizeLimits;
use raftmap::storage::model::{FaultEffect, FsOperation, ScheduledFsFault};
use raftmap_sim::lifecycle::Crash;
use raftmap_sim::net::{LinkDegradation, LinkEnd};
use raftmap_sim::rng::SimRng;
use raftmap_sim::setup::Setup;
use raftmap_sim::tables::TableFaultRates;
use raftmap_sim::world::{Event, World};

use super::schedule_tests::{run_for, setup_without_faults};

const ELECTION_MAX: Duration = Duration::from_millis(1_500);

/// A cluster whose members have tables and scrub them quickly, under many writers. Returns it with the index of its leader.
fn cluster_with_tables(voters: usize, heartbeat: Duration) -> (World, usize) {
    let mut setup = Setup {
        tables: Some(TableFaultRates::default()),
        max_raft_state: Some(64_000),
        varies_log_bound: false,
        fault_duration: Duration::from_secs(1_000),
        ..setup_without_faults(1, voters)
    };
    setup.timing.heartbeat = heartbeat;
    setup.timing.election_min = Duration::from_millis(1_200);
    setup.timing.election_max = ELECTION_MAX;
    setup.load.clients = 8;
    setup.load.keys = 16;
    setup.load.reads_per_mille = 0;
    setup.load.filler_bytes_max = 2_000;
    setup.load.think_time_max = Duration::from_millis(600);
    setup.inbox = Default::default();
    setup.sizes = raftmap::server::start::sizes::NodeSizeLimits {
        log: setup.sizes.log,
        ..raftmap::server::start::sizes::NodeSizeLimits::new(
            setup.max_raft_state,
            setup.sizes.log.payload_max,
        )
    };
    setup.sizes.tables = TableSizeLimits { map_bytes: 300, tree_bytes: 10_000, ..setup.sizes.tables };

    let mut world = World::new(setup);
    for node in &mut world.nodes {
        node.table_rng = None;
        node.scrub_period = Some(Duration::from_millis(200));
        node.may_have_damaged_tables = true;
    }
    run_for(&mut world, Duration::from_secs(6));
    let leader = world.leader().expect("a leader");
    (world, leader)
}

/// A generator with which a node's next start draws a 64th of the cluster's log bound.
fn lowest_log_bound() -> SimRng {
    let seed = (0..).find(|seed| SimRng::new(*seed, "bound").index_below(3) == 2).expect("one seed in three");
    SimRng::new(seed, "bound")
}

/// Cuts the links from the leader, lets each client make `calls` more calls, and damages all members but one. The links heal once
/// the scrubs have found the damage, so the leader repairs no member before it knows of its own damage.
fn damage_all_but(world: &mut World, intact: usize, calls: usize) {
    let leader = world.leader().expect("a leader");
    let machines = 0..world.nodes.len();
    let cut: BTreeSet<_> = machines.clone().map(|at| (LinkEnd::Node(leader), LinkEnd::Node(at))).collect();
    world.links.set_cut_links(cut);
    for _ in 0..calls {
        for client in 0..world.clients.len() {
            world.issue_random_call(client);
        }
    }
    run_for(world, Duration::from_millis(200));

    for at in machines.filter(|at| *at != intact) {
        world.flip_table_bit(at);
        assert!(world.damaged_tables.affects(&world.nodes[at]), "machine {at} has no table");
    }
    run_for(world, Duration::from_millis(500));
    world.links.heal_partitions();
}

/// Checks that every member is repaired within ten election timeouts, and that the cluster then serves.
fn check_recovers(mut world: World) {
    let voters = world.nodes.len();
    let deadline = world.now + 10 * ELECTION_MAX;
    while let Some(why) = world.nodes.iter().find_map(|node| world.damaged_tables.check_repaired(node).err())
    {
        assert!(world.now < deadline, "{voters} voters: {why}");
        run_for(&mut world, Duration::from_millis(250));
    }
    assert!(
        world.trace.marks.contains_key("a damaged leader stepped down for an intact voter"),
        "{voters} voters"
    );
    world.end_faults();
    world.run_to_end();
}

/// The followers have a lower bound on their logs than the leader, and miss a burst of writes. The damaged ones cannot compact, so
/// the burst does not commit, and the intact one cannot take all of it.
#[test]
fn one_intact_voter_repairs_the_others_although_its_log_is_full_of_the_damaged_leaders_entries() {
    for voters in [4, 5] {
        let (mut world, leader) = cluster_with_tables(voters, Duration::from_millis(100));
        let followers: Vec<usize> = (0..voters).filter(|at| *at != leader).collect();
        for at in followers.iter().copied() {
            world.nodes[at].log_bound_rng = Some(lowest_log_bound());
            world.crash(at, Crash::Kill);
            world.schedule_after(Duration::from_millis(10), Event::Start(at));
            run_for(&mut world, Duration::from_secs(2));
        }
        assert_eq!(world.leader(), Some(leader));

        damage_all_but(&mut world, followers[0], 8);
        check_recovers(world);
    }
}

/// A transfer asks the first voter that responds, then one more in each heartbeat interval, lowest id first. It begins again after
/// an election timeout.
#[test]
fn one_intact_voter_repairs_the_others_although_each_transfer_ends_before_its_turn() {
    let (mut world, leader) = cluster_with_tables(7, Duration::from_millis(300));
    world.clients.iter_mut().for_each(|client| client.stopped = true);
    run_for(&mut world, Duration::from_secs(2));
    let intact = if leader == 6 { 5 } else { 6 };
    let slower = LinkDegradation { extra_delay: Duration::from_millis(20), ..LinkDegradation::default() };
    world.links.degrade_link(LinkEnd::Node(intact), LinkEnd::Node(leader), slower);
    damage_all_but(&mut world, intact, 0);
    check_recovers(world);
}

/// The scrub's period is short, and its reads keep failing with an error that shows no damage.
#[test]
fn a_scrub_pauses_during_a_lasting_error() {
    let (mut world, leader) = cluster_with_tables(3, Duration::from_millis(100));
    world.clients.iter_mut().for_each(|client| client.stopped = true);
    run_for(&mut world, Duration::from_secs(2));
    let follower = (leader + 1) % 3;
    world.allow_disk_failures(follower);
    let fault = ScheduledFsFault {
        on: Some(FsOperation::ReadAt),
        after: 0,
        effect: FaultEffect::Enospc,
        lasting: true,
    };
    world.nodes[follower].disk.schedule_fault(fault);
    run_for(&mut world, Duration::from_secs(10));
    assert!(world.trace.marks.contains_key("a scrub paused for a lasting error"));
}
