//! Restores on every machine, and trials beside production, each in a world in which nothing else goes wrong. The operator's ledger
//! checks safety meanwhile; these tests say how each case must end.

use std::time::Duration;

use raftmap::ClusterUuid;
use raftmap_sim::life::Crash;
use raftmap_sim::operator::{Layout, Source};
use raftmap_sim::setup::{Faults, Setup};
use raftmap_sim::world::{Event, World};

const SET_ASIDE: &str = "a restored copy was set aside for a sibling";
const ALL: [usize; 3] = [0, 1, 2];

fn seconds(count: u64) -> Duration {
    Duration::from_secs(count)
}

/// Three members that have served their clients for a while.
fn production(seed: u64, layout: Layout) -> World {
    let mut setup = Setup::with_operator(seed);
    (setup.nodes, setup.faults, setup.safety) = (3, Faults::none(), seconds(1_000));
    (setup.net.loss, setup.net.late, setup.net.broken) = (0, 0, 0);
    (setup.clocks, setup.syncs) = (vec![1_000; 3], vec![setup.syncs[0]; 3]);
    setup.offsets = vec![Duration::ZERO; 3];
    setup.operator.iter_mut().for_each(|operator| (operator.layout, operator.late_from) = (layout, 3));
    // A snapshot would count as a write, and hide whether the entries do.
    setup.max_raft_state = None;
    let mut world = World::new(setup);
    until_one_cluster(&mut world, &ALL);
    pass(&mut world, seconds(1));
    world
}

fn pass(world: &mut World, time: Duration) {
    let until = world.now + time;
    while world.step(until) {}
}

/// Waits until these machines follow one leader and are its voters. Returns their cluster.
#[track_caller]
fn until_one_cluster(world: &mut World, machines: &[usize]) -> ClusterUuid {
    for _ in 0..150 {
        pass(world, Duration::from_millis(200));
        let cluster_of = |at: &usize| {
            let replica = &world.nodes[*at].life.as_ref()?.replica;
            let configuration = replica.raft().settled_configuration();
            let has_all = machines.iter().all(|at| configuration.has_vote(world.nodes[*at].incarnation()));
            let is_led = replica.soft_state().leader.is_some() && !configuration.is_joint();
            replica.membership().cluster_id().filter(|_| has_all && is_led)
        };
        if let Some(clusters) = machines.iter().map(cluster_of).collect::<Option<Vec<_>>>() {
            return clusters[0];
        }
    }
    panic!("machines {machines:?} do not become one cluster");
}

fn stop_clients(world: &mut World) {
    world.clients.iter_mut().for_each(|client| client.stopped = true);
    pass(world, seconds(2));
}

/// The clients write for a while, and then no more.
fn serve_clients(world: &mut World) {
    for client in 0..world.clients.len() {
        if std::mem::take(&mut world.clients[client].stopped) {
            world.after(Duration::ZERO, Event::Issue(client));
        }
    }
    pass(world, seconds(6));
    stop_clients(world);
}

/// Restores one backup on all machines, and starts none.
fn restore_everywhere(world: &mut World) -> Source {
    let backup = world.backup_of(0).unwrap();
    ALL.into_iter().for_each(|at| world.restore_on(at, &backup));
    backup
}

/// Starts a machine, and returns its cluster.
fn start(world: &mut World, at: usize) -> ClusterUuid {
    world.start(at);
    world.nodes[at].volume.cluster.unwrap()
}

fn count(world: &World, mark: &str) -> u64 {
    world.trace.marks.get(mark).copied().unwrap_or(0)
}

fn is_fenced(world: &World, at: usize) -> bool {
    world.nodes[at].disk.peek(&world.nodes[at].dir().join("FENCED")).is_some()
}

/// A fenced machine is left as it is.
fn send_operator_home(world: &mut World) {
    world.calm = Some(world.now);
}

#[test]
fn one_backup_on_every_machine_becomes_one_cluster() {
    let delays = [[0, 0, 0], [600, 300, 0], [0, 3_000, 6_000], [6_000, 3_000, 0], [3_000, 0, 0]];
    for (seed, delays) in (0..).zip(delays) {
        let mut world = production(seed, if seed % 2 == 0 { Layout::Init } else { Layout::Peers });
        restore_everywhere(&mut world);
        ALL.into_iter().for_each(|at| world.after(Duration::from_millis(delays[at]), Event::Start(at)));
        until_one_cluster(&mut world, &ALL);
        let before = world.done;
        pass(&mut world, seconds(3));
        assert!(world.done > before, "seed {seed}: no client is served");
        assert_eq!((count(&world, SET_ASIDE), count(&world, "a node was fenced by a handshake")), (2, 0));
    }
}

#[test]
fn restored_siblings_that_each_ran_alone_without_writes_merge_into_one_cluster() {
    let mut world = production(5, Layout::Init);
    stop_clients(&mut world);
    restore_everywhere(&mut world);
    let mut clusters = Vec::new();
    for at in ALL {
        clusters.push(start(&mut world, at));
        pass(&mut world, seconds(3));
        world.crash(at, Crash::Kill);
    }
    ALL.into_iter().for_each(|at| world.start(at));
    assert_eq!(until_one_cluster(&mut world, &ALL), clusters[0], "the lowest id goes on");
}

#[test]
fn one_of_two_restored_siblings_with_writes_is_fenced() {
    let mut world = production(6, Layout::Init);
    restore_everywhere(&mut world);
    send_operator_home(&mut world);
    for at in [1, 0] {
        start(&mut world, at);
        serve_clients(&mut world);
        world.crash(at, Crash::Kill);
    }
    [0, 1].into_iter().for_each(|at| world.start(at));
    pass(&mut world, seconds(8));
    assert_eq!((is_fenced(&world, 0), is_fenced(&world, 1), count(&world, SET_ASIDE)), (false, true, 0));
    world.start(2);
    until_one_cluster(&mut world, &[0, 2]);
}

/// As when release 0.3.0, which does not know `LINEAGE`, has run in between.
#[test]
fn a_restored_copy_written_to_after_yielding_to_a_sibling_is_not_quarantined() {
    let mut world = production(14, Layout::Init);
    stop_clients(&mut world);
    restore_everywhere(&mut world);
    [0, 1].into_iter().for_each(|at| world.start(at));
    let until = world.now + seconds(10);
    while !world.nodes[1].volume.has_given_way {
        assert!(world.step(until), "node 2 does not give way");
    }
    world.crash(0, Crash::Kill);
    let path = world.nodes[1].dir().join("LINEAGE");
    let (lineage, join) =
        (world.nodes[1].disk.peek(&path).unwrap(), std::mem::take(&mut world.nodes[1].join));
    let cluster = start(&mut world, 1);
    serve_clients(&mut world);
    world.crash(1, Crash::Kill);
    world.nodes[1].disk.put(&path, lineage);
    world.nodes[1].join = join;
    [0, 1].into_iter().for_each(|at| world.start(at));
    assert_eq!(until_one_cluster(&mut world, &[0, 1]), cluster);
}

#[test]
fn a_node_restored_from_a_newer_backup_wins_if_early_and_is_fenced_if_late() {
    for is_late in [false, true] {
        let mut world = production(7, Layout::Init);
        let older = world.backup_of(0).unwrap();
        pass(&mut world, seconds(2));
        stop_clients(&mut world);
        let newer = world.backup_of(0).unwrap();
        ALL.into_iter().zip([&older, &older, &newer]).for_each(|(at, backup)| world.restore_on(at, backup));
        send_operator_home(&mut world);
        [0, 1].into_iter().for_each(|at| world.start(at));
        if is_late {
            until_one_cluster(&mut world, &[0, 1]);
            world.start(2);
            pass(&mut world, seconds(6));
            assert!(is_fenced(&world, 2));
        } else {
            let newest = start(&mut world, 2);
            assert_eq!(until_one_cluster(&mut world, &ALL), newest);
        }
    }
}

#[test]
fn a_restored_node_waits_only_for_addresses_that_do_not_answer() {
    let mut world = production(8, Layout::Init);
    let backup = world.backup_of(0).unwrap();
    world.restore_on(0, &backup);
    [1, 2].into_iter().for_each(|at| world.replace_with_empty(at));
    pass(&mut world, seconds(2));
    world.nodes[0].startup_wait = seconds(120);
    let restored = start(&mut world, 0);
    assert_eq!(until_one_cluster(&mut world, &ALL), restored);
}

#[test]
fn a_trial_restore_with_a_members_flags_fences_no_member_when_the_leader_stops() {
    for (seed, layout) in [(9, Layout::Init), (10, Layout::Peers)] {
        let mut world = production(seed, layout);
        let (leader, backup) = (world.leader().unwrap(), world.backup_of(0).unwrap());
        let others: Vec<usize> = ALL.into_iter().filter(|at| *at != leader).collect();
        for like in [leader, others[0]] {
            world.start_trial(like, &backup, true).unwrap();
        }
        pass(&mut world, seconds(3));
        world.crash(leader, Crash::Kill);
        pass(&mut world, seconds(3));
        until_one_cluster(&mut world, &others);
        // Without a quorum, and with trials under the ids of both other voters.
        world.crash(others[0], Crash::Kill);
        pass(&mut world, seconds(10));
        ALL.into_iter().for_each(|at| world.start(at));
        until_one_cluster(&mut world, &ALL);
        assert_eq!(world.nodes[others[1]].lives, 1);
    }
}

#[test]
fn a_member_is_replaced_while_a_trial_restore_runs_with_the_leaders_flags() {
    let mut world = production(11, Layout::Init);
    let (cluster, leader) = (until_one_cluster(&mut world, &ALL), world.leader().unwrap());
    let (backup, replaced) = (world.backup_of(0).unwrap(), (leader + 1) % 3);
    world.start_trial(leader, &backup, true).unwrap();
    world.replace_with_empty(replaced);
    // The trial is the first to reach the new member.
    let (one, other) = (raftmap_sim::net::End::Node(leader), raftmap_sim::net::End::Node(replaced));
    world.links.cut_only([(one, other), (other, one)].into());
    pass(&mut world, seconds(4));
    world.links.heal();
    assert_eq!(until_one_cluster(&mut world, &ALL), cluster);
}

#[test]
fn a_member_is_replaced_while_a_foreign_cluster_dials_its_address() {
    let mut world = production(12, Layout::Init);
    let (cluster, leader) = (until_one_cluster(&mut world, &ALL), world.leader().unwrap());
    let replaced = (leader + 1) % 3;
    let stranger = world.new_machine(leader).unwrap();
    let join = std::mem::take(&mut world.nodes[stranger].join);
    world.start(stranger);
    pass(&mut world, seconds(1));
    world.crash(stranger, Crash::Kill);
    world.nodes[stranger].join = join;
    world.start(stranger);
    world.replace_with_empty(replaced);
    let (one, other) = (raftmap_sim::net::End::Node(leader), raftmap_sim::net::End::Node(replaced));
    world.links.cut_only([(one, other), (other, one)].into());
    pass(&mut world, seconds(4));
    world.links.heal();
    assert_eq!(until_one_cluster(&mut world, &ALL), cluster);
}

#[test]
fn a_trial_restore_of_a_newer_backup_does_not_disturb_its_restored_sibling() {
    let mut world = production(13, Layout::Init);
    let older = world.backup_of(0).unwrap();
    pass(&mut world, seconds(2));
    stop_clients(&mut world);
    let newer = world.backup_of(0).unwrap();
    ALL.into_iter().for_each(|at| world.restore_on(at, &older));
    let trials =
        [(0, &newer), (2, &older)].map(|(like, backup)| world.start_trial(like, backup, false).unwrap());
    let restored = start(&mut world, 1);
    pass(&mut world, seconds(6));
    world.start(0);
    assert_eq!(until_one_cluster(&mut world, &[0, 1]), restored);
    assert!(trials.iter().all(|at| world.nodes[*at].volume.is_trial && world.nodes[*at].lives == 1));
}
