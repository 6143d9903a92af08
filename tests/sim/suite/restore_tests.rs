//! Restores on every machine, and trial restores beside a production cluster, each in a world without other faults. The ledger of
//! the operator's world checks safety meanwhile; these tests check how each case ends.

use std::time::Duration;

use raftmap::cluster::ClusterUuid;
use raftmap::storage::model::PowerCutEffect;
use raftmap_sim::lifecycle::Crash;
use raftmap_sim::net::LinkEnd;
use raftmap_sim::operator::{BootstrapLayout, RestoreSource};
use raftmap_sim::rng::SimRng;
use raftmap_sim::setup::{EnabledFaults, Setup, node_address};
use raftmap_sim::world::{Event, World};

const QUARANTINED_MARK: &str = "a restored copy was set aside for init";
const ALL_NODES: [usize; 3] = [0, 1, 2];

fn seconds(count: u64) -> Duration {
    Duration::from_secs(count)
}

/// Three members that have served their clients for a while.
fn running_cluster(seed: u64, layout: BootstrapLayout) -> World {
    running_cluster_of(3, seed, layout)
}

/// So many members that have served their clients for a while.
pub(crate) fn running_cluster_of(nodes: usize, seed: u64, layout: BootstrapLayout) -> World {
    let mut world = World::new(setup_without_faults(nodes, seed, layout));
    run_until_one_cluster(&mut world, &Vec::from_iter(0..nodes));
    run_for(&mut world, seconds(1));
    world
}

fn setup_without_faults(nodes: usize, seed: u64, layout: BootstrapLayout) -> Setup {
    let mut setup = Setup::with_operator(seed);
    (setup.nodes, setup.faults, setup.fault_duration) = (nodes, EnabledFaults::none(), seconds(1_000));
    (setup.net.loss, setup.net.late, setup.net.broken) = (0, 0, 0);
    (setup.clock_rates, setup.sync_durations) = (vec![1_000; nodes], vec![setup.sync_durations[0]; nodes]);
    setup.clock_offsets = vec![Duration::ZERO; nodes];
    setup.operator.iter_mut().for_each(|operator| (operator.layout, operator.late_from) = (layout, nodes));
    setup.max_raft_state = None;
    setup
}

pub(crate) fn run_for(world: &mut World, time: Duration) {
    let until = world.now + time;
    while world.step_until(until) {}
}

/// Waits until these machines follow one leader and are its voters. Returns their cluster.
#[track_caller]
pub(crate) fn run_until_one_cluster(world: &mut World, machines: &[usize]) -> ClusterUuid {
    for _ in 0..150 {
        run_for(world, Duration::from_millis(200));
        let cluster_of = |at: &usize| {
            let replica = &world.nodes[*at].process.as_ref()?.replica;
            let configuration = replica.raft().newest_irrevocable_configuration();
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
    run_for(world, seconds(2));
}

/// Lets the clients call for a while, and then stops them.
pub(crate) fn serve_clients(world: &mut World) {
    for client in 0..world.clients.len() {
        if std::mem::take(&mut world.clients[client].stopped) {
            world.schedule_after(Duration::ZERO, Event::IssueCall(client));
        }
    }
    run_for(world, seconds(6));
    stop_clients(world);
}

/// Restores one backup on all machines, and starts none.
fn restore_everywhere(world: &mut World) -> RestoreSource {
    let backup = world.backup_of(0).unwrap();
    ALL_NODES.into_iter().for_each(|at| world.restore_machine(at, &backup));
    world.expect_one_restored_cluster();
    backup
}

/// Starts a restored machine, and returns the cluster that would be founded on it.
fn start(world: &mut World, node_index: usize) -> ClusterUuid {
    world.start_node(node_index);
    world.nodes[node_index].process.as_ref().unwrap().replica.raft().configuration().cluster_id().unwrap()
}

/// Starts these restored machines without the addresses of the others, and founds a cluster on them.
fn found_without_others(world: &mut World, machines: &[usize]) -> ClusterUuid {
    let others = Vec::from_iter(ALL_NODES.into_iter().filter(|at| !machines.contains(at)).map(node_address));
    for at in machines {
        world.drop_addresses(*at, &others);
        world.start_node(*at);
    }
    world.run_init(machines.to_vec(), None);
    run_until_one_cluster(world, machines)
}

/// Runs `init` with these machines for a while, and returns whether it has changed nothing about the restored ones.
fn init_changes_nothing(world: &mut World, machines: &[usize]) -> bool {
    let copies =
        |world: &World| Vec::from_iter((0..world.nodes.len()).map(|at| world.holds_restored_copy(at)));
    let before = copies(world);
    world.run_init(machines.to_vec(), Some(world.now + seconds(4)));
    run_for(world, seconds(8));
    copies(world) == before
}

fn has_quarantine(world: &World, node_index: usize) -> bool {
    world.nodes[node_index].disk.peek(&world.nodes[node_index].dir().join("damaged/NODE")).is_some()
}

fn mark_count(world: &World, mark: &str) -> u64 {
    world.trace.marks.get(mark).copied().unwrap_or(0)
}

fn is_fenced(world: &World, node_index: usize) -> bool {
    world.nodes[node_index].disk.peek(&world.nodes[node_index].dir().join("FENCED")).is_some()
}

/// Keeps the simulated operator from replacing the volume of a fenced machine.
fn stop_operator_mistakes(world: &mut World) {
    world.fault_schedule.ended_at = Some(world.now);
}

#[test]
fn one_backup_on_every_machine_becomes_one_cluster() {
    let delays = [[0, 0, 0], [600, 300, 0], [0, 3_000, 6_000], [6_000, 3_000, 0], [3_000, 0, 0]];
    for (seed, delays) in (0..).zip(delays) {
        let mut world =
            running_cluster(seed, if seed % 2 == 0 { BootstrapLayout::Join } else { BootstrapLayout::Peers });
        restore_everywhere(&mut world);
        ALL_NODES
            .into_iter()
            .for_each(|at| world.schedule_after(Duration::from_millis(delays[at]), Event::Start(at)));
        world.run_init(ALL_NODES.into(), None);
        run_until_one_cluster(&mut world, &ALL_NODES);
        let before = world.answered_calls;
        run_for(&mut world, seconds(3));
        assert!(world.answered_calls > before, "seed {seed}: no client is served");
        assert_eq!(
            (mark_count(&world, QUARANTINED_MARK), mark_count(&world, "a node was fenced by a handshake")),
            (2, 0)
        );
        assert!(
            !ALL_NODES.into_iter().any(|at| has_quarantine(&world, at)),
            "seed {seed}: a duplicate stays"
        );
    }
}

#[test]
fn restored_nodes_serve_nobody_until_init_lists_them_all() {
    let mut world = running_cluster(5, BootstrapLayout::Join);
    restore_everywhere(&mut world);
    run_for(&mut world, seconds(2));
    let before = world.answered_calls;
    let first = start(&mut world, 0);
    start(&mut world, 1);
    assert!(init_changes_nothing(&mut world, &ALL_NODES), "a listed node is silent");
    assert!(init_changes_nothing(&mut world, &[0, 1]), "a join address is silent");
    start(&mut world, 2);
    assert!(init_changes_nothing(&mut world, &[0, 1]), "a copy is not listed");
    assert_eq!(world.answered_calls, before);

    world.run_init(ALL_NODES.into(), None);
    assert_eq!(run_until_one_cluster(&mut world, &ALL_NODES), first, "the lowest id goes on");
}

/// Clients call all the time. The world's ledger fails the test if a second cluster answers one of them.
#[test]
fn one_backup_on_every_machine_never_gives_two_serving_clusters_amid_partitions_and_restarts() {
    for seed in 0..12 {
        let mut world =
            running_cluster(seed, [BootstrapLayout::Join, BootstrapLayout::Peers][seed as usize % 2]);
        restore_everywhere(&mut world);
        let mut rng = SimRng::new(seed, "script");
        for _ in 0..12 {
            let pairs = [(0, 1), (0, 2), (1, 2)].into_iter().filter(|_| rng.below(2) == 0);
            let links = pairs.flat_map(|(one, other)| [(one, other), (other, one)]);
            world
                .links
                .set_cut_links(links.map(|(from, to)| (LinkEnd::Node(from), LinkEnd::Node(to))).collect());
            for at in ALL_NODES {
                if rng.below(4) == 0 {
                    world.crash(at, rng.pick(&[Crash::Kill, Crash::Power(PowerCutEffect::LoseAll)]));
                }
                if rng.below(2) == 0 {
                    world.start_node(at);
                }
            }
            let listed = rng.pick(&[&ALL_NODES[..], &ALL_NODES, &[0, 1], &[1, 2], &[2]]);
            world.run_init(listed.into(), Some(world.now + Duration::from_millis(rng.pick(&[150, 1_000]))));
            run_for(&mut world, Duration::from_millis(rng.pick(&[20, 300, 3_000])));
        }

        world.links.heal_partitions();
        ALL_NODES.into_iter().for_each(|at| world.start_node(at));
        world.run_init(ALL_NODES.into(), None);
        run_until_one_cluster(&mut world, &ALL_NODES);
        (0..world.clients.len()).for_each(|client| world.restart_client_at(client));
        run_for(&mut world, seconds(3));
        assert!(mark_count(&world, "a cluster served after a restore on every machine with full lists") > 0);
    }
}

#[test]
fn wiped_members_form_no_second_cluster_whatever_their_command_lines_list() {
    for (layout, lists_nobody) in
        [(BootstrapLayout::Join, false), (BootstrapLayout::Peers, false), (BootstrapLayout::Peers, true)]
    {
        let mut world = running_cluster(15, layout);
        ALL_NODES.into_iter().for_each(|at| world.crash(at, Crash::Kill));
        for at in [0, 1] {
            world.mount_empty(at);
            if lists_nobody {
                world.nodes[at].config.peers.clear();
            }
            world.start_node(at);
        }
        run_for(&mut world, seconds(20));
        assert!(!world.nodes[0].volume.has_log && !world.nodes[1].volume.has_log, "{layout:?}");
    }
}

#[test]
fn init_founds_the_cluster_on_the_newest_backup_and_the_older_copies_are_kept() {
    let mut world = running_cluster(7, BootstrapLayout::Join);
    let older = world.backup_of(0).unwrap();
    run_for(&mut world, seconds(2));
    let newer = world.backup_of(0).unwrap();
    for (at, backup) in ALL_NODES.into_iter().zip([&older, &newer, &newer]) {
        world.restore_machine(at, backup);
    }
    let clusters = ALL_NODES.map(|at| start(&mut world, at));

    world.run_init(ALL_NODES.into(), None);
    assert_eq!(run_until_one_cluster(&mut world, &ALL_NODES), clusters[1]);
    run_for(&mut world, seconds(3));
    assert_eq!(ALL_NODES.map(|at| has_quarantine(&world, at)), [true, false, false]);
}

#[test]
fn a_copy_that_starts_after_the_cluster_was_founded_keeps_its_files_and_serves_nobody() {
    let mut world = running_cluster(6, BootstrapLayout::Join);
    restore_everywhere(&mut world);
    let cluster = found_without_others(&mut world, &[0, 1]);
    start(&mut world, 2);
    assert!(init_changes_nothing(&mut world, &ALL_NODES) && init_changes_nothing(&mut world, &[2]));

    world.replace_with_empty(2);
    assert_eq!(run_until_one_cluster(&mut world, &ALL_NODES), cluster);
}

#[test]
fn a_founded_node_does_not_wait_for_init_again_whatever_it_lists() {
    let mut world = running_cluster(14, BootstrapLayout::Join);
    restore_everywhere(&mut world);
    let join = world.nodes[0].join.clone();
    let cluster = found_without_others(&mut world, &[0]);
    run_for(&mut world, seconds(1));
    world.crash(0, Crash::Power(PowerCutEffect::LoseAll));
    world.nodes[0].join = join;
    world.start_node(0);
    assert_eq!(run_until_one_cluster(&mut world, &[0]), cluster);
}

#[test]
fn old_members_that_return_after_init_has_founded_a_restored_cluster_are_fenced() {
    let mut world = running_cluster(8, BootstrapLayout::Join);
    let backup = world.backup_of(0).unwrap();
    stop_operator_mistakes(&mut world);
    ALL_NODES.into_iter().for_each(|at| world.crash(at, Crash::Kill));
    world.restore_machine(0, &backup);
    found_without_others(&mut world, &[0]);

    world.start_node(1);
    run_for(&mut world, seconds(5));
    assert!(is_fenced(&world, 1));
}

/// The ledger fails the test if the trial answers a client, or if a member stops.
#[test]
fn a_trial_at_a_stopped_members_address_takes_no_write_and_fences_nobody_even_after_init() {
    for (seed, lists_others) in [(16, false), (17, true)] {
        let mut world = running_cluster(seed, BootstrapLayout::Join);
        let cluster = run_until_one_cluster(&mut world, &ALL_NODES);
        let backup = world.backup_of(0).unwrap();
        let shelved = world.start_trial_in_place_of(0, &backup, lists_others);

        assert!(init_changes_nothing(&mut world, &[0]) && world.holds_restored_copy(0));
        (0..world.clients.len()).for_each(|client| world.restart_client_at(client));
        let before = world.answered_calls;
        run_for(&mut world, seconds(3));
        assert!(world.answered_calls > before, "seed {seed}: no client is served");

        // The last member has no leader, and finds the trial at a voter's address.
        world.crash(1, Crash::Kill);
        assert!(init_changes_nothing(&mut world, &[0]));
        world.start_node(1);
        world.remount(0, shelved);
        assert_eq!(run_until_one_cluster(&mut world, &ALL_NODES), cluster);
        assert_eq!(world.nodes[2].process_number, 1);
    }
}

/// The backup lists one member, so its copy would need no `init`.
#[test]
fn a_trial_of_a_backup_from_before_the_cluster_grew_takes_no_write_at_a_stopped_members_address() {
    let mut setup = setup_without_faults(3, 18, BootstrapLayout::Grown);
    setup
        .operator
        .iter_mut()
        .for_each(|operator| (operator.late_from, operator.start_skew) = (1, seconds(20)));
    let mut world = World::new(setup);
    run_until_one_cluster(&mut world, &[0]);
    let backup = world.backup_of(0).unwrap();
    assert_eq!(world.nodes[0].process.as_ref().unwrap().replica.raft().configuration().members.len(), 1);
    let cluster = run_until_one_cluster(&mut world, &ALL_NODES);

    let shelved = world.start_trial_in_place_of(0, &backup, false);
    (0..world.clients.len()).for_each(|client| world.restart_client_at(client));
    run_for(&mut world, seconds(30));
    assert!(world.holds_restored_copy(0) && init_changes_nothing(&mut world, &[0]));

    world.remount(0, shelved);
    assert_eq!(run_until_one_cluster(&mut world, &ALL_NODES), cluster);
}

#[test]
fn a_trial_restore_with_a_members_flags_fences_no_member_when_the_leader_stops() {
    for (seed, layout) in [(9, BootstrapLayout::Join), (10, BootstrapLayout::Peers)] {
        let mut world = running_cluster(seed, layout);
        let (leader, backup) = (world.leader().unwrap(), world.backup_of(0).unwrap());
        let others: Vec<usize> = ALL_NODES.into_iter().filter(|at| *at != leader).collect();
        for like in [leader, others[0]] {
            world.start_trial_restore(like, &backup, true, true).unwrap();
        }
        run_for(&mut world, seconds(3));
        world.crash(leader, Crash::Kill);
        run_for(&mut world, seconds(3));
        run_until_one_cluster(&mut world, &others);
        // The last voter now has no quorum, while trials run under the ids of both other voters.
        world.crash(others[0], Crash::Kill);
        run_for(&mut world, seconds(10));
        ALL_NODES.into_iter().for_each(|at| world.start_node(at));
        run_until_one_cluster(&mut world, &ALL_NODES);
        assert_eq!(world.nodes[others[1]].process_number, 1);
    }
}

#[test]
fn a_member_is_replaced_while_a_trial_restore_runs_with_the_leaders_flags() {
    for is_founded in [false, true] {
        let mut world = running_cluster(11, BootstrapLayout::Join);
        let (cluster, leader) = (run_until_one_cluster(&mut world, &ALL_NODES), world.leader().unwrap());
        let (backup, replaced) = (world.backup_of(0).unwrap(), (leader + 1) % 3);
        world.start_trial_restore(leader, &backup, true, is_founded).unwrap();
        world.replace_with_empty(replaced);
        // The trial is the first to reach the new member.
        let (one, other) = (LinkEnd::Node(leader), LinkEnd::Node(replaced));
        world.links.set_cut_links([(one, other), (other, one)].into());
        run_for(&mut world, seconds(4));
        world.links.heal_partitions();
        assert_eq!(run_until_one_cluster(&mut world, &ALL_NODES), cluster);
    }
}

#[test]
fn a_member_is_replaced_while_a_foreign_cluster_dials_its_address() {
    let mut world = running_cluster(12, BootstrapLayout::Join);
    let (cluster, leader) = (run_until_one_cluster(&mut world, &ALL_NODES), world.leader().unwrap());
    let replaced = (leader + 1) % 3;
    let stranger = world.create_machine_like(leader).unwrap();
    let join = std::mem::take(&mut world.nodes[stranger].join);
    world.nodes[stranger].is_standalone = true;
    world.start_node(stranger);
    run_for(&mut world, seconds(1));
    world.crash(stranger, Crash::Kill);
    world.nodes[stranger].join = join;
    world.start_node(stranger);
    world.replace_with_empty(replaced);
    let (one, other) = (LinkEnd::Node(leader), LinkEnd::Node(replaced));
    world.links.set_cut_links([(one, other), (other, one)].into());
    run_for(&mut world, seconds(4));
    world.links.heal_partitions();
    assert_eq!(run_until_one_cluster(&mut world, &ALL_NODES), cluster);
}

#[test]
fn a_trial_restore_of_a_newer_backup_does_not_disturb_a_restored_cluster() {
    let mut world = running_cluster(13, BootstrapLayout::Join);
    let older = world.backup_of(0).unwrap();
    run_for(&mut world, seconds(2));
    stop_clients(&mut world);
    let newer = world.backup_of(0).unwrap();
    ALL_NODES.into_iter().for_each(|at| world.restore_machine(at, &older));
    let trials = [(0, &newer), (2, &older)]
        .map(|(like, backup)| world.start_trial_restore(like, backup, false, false).unwrap());
    let restored = start(&mut world, 0);
    [1, 2].into_iter().for_each(|at| world.start_node(at));
    world.run_init(ALL_NODES.into(), None);
    assert_eq!(run_until_one_cluster(&mut world, &ALL_NODES), restored);
    assert!(trials.iter().all(|at| world.nodes[*at].volume.is_trial && world.nodes[*at].process_number == 1));
}
