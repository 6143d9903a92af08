//! Links that are slow, flap, or are cut between some nodes or in one direction.

use super::*;

/// Case N4. Messages are slow and reordered, and their base delay changes every second.
#[test]
fn delays_below_the_election_timeout_do_not_depose_the_leader() {
    for seed in SEEDS {
        let mut setup = three_nodes_without_faults(seed);
        (setup.net.delay, setup.net.jitter) = (millis(20), millis(60));
        setup.fault_duration = LONGER_THAN_ANY_TEST;
        let mut net = setup.net.clone();
        let mut world = World::new(setup);
        run_until(&mut world, Duration::from_secs(5));
        let (first, done) = (world.checker.max_term, world.answered_calls);
        for second in 6..36 {
            net.delay = millis(20 + 30 * (second % 4));
            world.links.set_conditions(net.clone());
            run_until(&mut world, Duration::from_secs(second));
        }
        assert_eq!(world.checker.max_term, first, "seed {seed}: an election happened");
        assert!(world.answered_calls >= done + 50, "seed {seed}: {} calls", world.answered_calls - done);
    }
}

/// Case N9. Each partition begins before or just after the previous one has healed. The world checks that terms stay within a
/// bound per partition, and that every client is served at the end.
#[test]
fn a_flapping_partition_causes_a_bounded_number_of_terms_and_heals() {
    let flapping = |seed| {
        let mut setup = three_nodes_without_faults(seed);
        setup.faults =
            EnabledFaults { interval_max: Some(millis(400)), partition: true, ..EnabledFaults::none() };
        setup.load.deadline = Duration::from_secs(2);
        setup.fault_duration = Duration::from_secs(20);
        setup
    };
    let tally = run_seeds("a_flapping_partition_causes_a_bounded_number_of_terms_and_heals", 6, flapping);
    tally.print();
    assert!(tally.marks["the network was partitioned"] >= 50 * tally.worlds, "{:?}", tally.marks);
}

/// Case N9, for one follower: with pre-vote, a returning follower raises no term, however long it was away.
#[test]
fn a_flapping_follower_does_not_depose_the_leader() {
    for seed in SEEDS {
        let mut world = open_ended_world(seed);
        run_until(&mut world, Duration::from_secs(3));
        let leader = world.leader().expect("a leader");
        let away = (leader + 1) % 3;
        let (first, done) = (world.checker.max_term, world.answered_calls);
        for round in 0..16 {
            world
                .links
                .set_cut_links((0..3).filter(|at| *at != away).flat_map(|at| BOTH_WAYS(at, away)).collect());
            run_for(&mut world, millis([100, 400, 1_000, 4_000][round % 4]));
            world.links.heal_partitions();
            run_for(&mut world, millis([50, 300, 1_000][round % 3]));
        }
        assert_eq!(world.checker.max_term, first, "seed {seed}: the leader was disturbed");
        assert!(world.answered_calls >= done + 150, "seed {seed}: {} calls", world.answered_calls - done);
    }
}

/// Case N7. The leader and a follower are cut off from each other, and the third node reaches both. There is no election, and
/// calls continue.
#[test]
fn a_follower_cut_off_only_from_the_leader_does_not_depose_the_leader() {
    for seed in SEEDS {
        let mut world = open_ended_world(seed);
        run_until(&mut world, Duration::from_secs(3));
        let leader = world.leader().expect("a leader");
        world.links.set_cut_links(BOTH_WAYS(leader, (leader + 1) % 3).into());
        let (first, done) = (world.checker.max_term, world.answered_calls);
        run_until(&mut world, Duration::from_secs(23));
        assert_eq!(world.checker.max_term, first, "seed {seed}: the leader was disturbed");
        assert!(world.answered_calls >= done + 300, "seed {seed}: {} calls", world.answered_calls - done);
    }
}

/// Case N6. A leader can send but receives nothing from members. It steps down, and takes no part in further elections, either
/// while it is deaf or afterwards.
#[test]
fn a_leader_that_receives_no_messages_steps_down_without_an_election_storm() {
    for seed in SEEDS {
        let mut world = open_ended_world(seed);
        let soon = world.setup.timing.election_max * 4;
        run_until(&mut world, Duration::from_secs(3));
        let leader = world.leader().expect("a leader");
        let first = world.checker.max_term;
        let others = [1, 2].map(|steps| (leader + steps) % 3);
        world.links.set_cut_links(others.map(|at| (LinkEnd::Node(at), LinkEnd::Node(leader))).into());
        run_until(&mut world, Duration::from_secs(3) + soon);
        assert_ne!(
            raft_status(&world, leader).role,
            RoleKind::Leader,
            "seed {seed}: the deaf node still leads"
        );
        let next = world.leader();
        assert!(next.is_some(), "seed {seed}: no other node leads");
        let (second, done) = (world.checker.max_term, world.answered_calls);
        assert!(second.0 <= first.0 + 2, "seed {seed}: term {second} after {first}");
        run_until(&mut world, Duration::from_secs(23));
        assert!(world.answered_calls >= done + 300, "seed {seed}: {} calls", world.answered_calls - done);
        world.links.heal_partitions();
        run_until(&mut world, Duration::from_secs(28));
        assert_eq!((world.checker.max_term, world.leader()), (second, next), "seed {seed}: it was disturbed");
        assert_eq!(raft_status(&world, leader).term, second, "seed {seed}: it does not follow");
    }
}
