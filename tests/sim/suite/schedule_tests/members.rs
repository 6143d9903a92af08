//! Members that join, leave or are replaced.

use super::*;

/// The changes happen amid crashes and partitions. At the end all members hold the same map, and all but the learner vote.
#[test]
fn a_learner_joins_and_a_removed_member_comes_back_once_it_is_allowed() {
    for seed in 0..4 {
        let mut setup = Setup { fault_duration: Duration::from_secs(60), ..three_nodes_without_faults(seed) };
        let every = Some(millis(1_500));
        setup.faults = EnabledFaults {
            interval_max: every,
            kill: true,
            power_cut: true,
            partition: true,
            pause: true,
            ..EnabledFaults::none()
        };
        let mut world = World::new(setup);
        let wait = |world: &mut World, comes: &dyn Fn(&World) -> bool| {
            while !comes(world) {
                assert!(world.step_until(LONGER_THAN_ANY_TEST), "seed {seed}: it does not come to that");
            }
        };
        let (third, empty) = (NodeId(3), || ModelFs::new(seed));
        world.create_and_start_machine(NodeId(4), empty(), JoinerWantedRole::Copy);
        world.queue_admin_request(AdminRequest::Remove(third));
        wait(&mut world, &|world| world.admin_requests.are_all_finished());
        world.retire_node(2);
        let refused =
            world.create_and_start_machine(third, empty(), JoinerWantedRole::Vote { replacing: None });
        wait(&mut world, &|world| world.nodes[refused].is_retired);
        world.queue_admin_request(AdminRequest::Allow(third));
        wait(&mut world, &|world| world.admin_requests.are_all_finished());
        world.run_event_loop();
        let configuration = world.checker.committed_configuration().expect("a configuration");
        let voters: Vec<u64> = configuration.voters().map(|incarnation| incarnation.id.0).collect();
        assert_eq!((voters, configuration.members.len()), (vec![1, 2, 3], 4), "seed {seed}");
        world.run_to_end();
    }
}

/// First a learner joins, to which the sole voter announces commits, and the voter crashes repeatedly. With three voters, the
/// first one is paused while it leads.
#[test]
fn a_sole_voter_serves_local_reads_until_the_cluster_has_grown_to_three() {
    for seed in 0..4 {
        let mut world =
            World::new(Setup { fault_duration: LONGER_THAN_ANY_TEST, ..setup_without_faults(seed, 1) });
        let lends = |world: &World| {
            world.nodes[0].process.as_ref().is_some_and(|process| process.lent_linearizable_index.is_some())
        };
        step_until(&mut world, lends);
        world.create_and_start_machine(NodeId(4), ModelFs::new(seed), JoinerWantedRole::Copy);
        step_until(&mut world, |world| {
            world.checker.committed_configuration().is_some_and(|all| all.members.len() == 2)
        });
        for _ in 0..3 {
            run_for(&mut world, Duration::from_secs(1));
            step_until(&mut world, lends);
            world.crash_and_restart(0);
            step_until(&mut world, lends);
        }
        for id in [2, 3] {
            world.create_and_start_machine(
                NodeId(id),
                ModelFs::new(seed + id),
                JoinerWantedRole::Vote { replacing: None },
            );
        }
        let has_grown = |all: &Configuration| all.voters().count() == 3 && !all.is_joint();
        step_until(&mut world, |world| {
            world.checker.committed_configuration().is_some_and(|all| has_grown(all))
        });
        assert!(!lends(&world), "seed {seed}");
        let (process_number, done) = (world.nodes[0].process_number, world.answered_calls);
        world.nodes[0].process.as_mut().expect("it runs").paused = Some(Vec::new());
        world.schedule_after(Duration::from_secs(4), Event::Resume(0, process_number));
        run_for(&mut world, Duration::from_secs(6));
        assert!(world.leader() != Some(0) && world.answered_calls > done + 20, "seed {seed}");
    }
}

/// The initial member leads until it is gone, so no redirect ever names the two members that joined later.
#[test]
fn clients_that_refresh_the_member_list_survive_the_loss_of_their_only_seed_server() {
    let calls_after_its_end = |keeps_up| {
        let mut setup = Setup { fault_duration: LONGER_THAN_ANY_TEST, ..setup_without_faults(0, 1) };
        setup.load.refreshes_members = keeps_up;
        let mut world = World::new(setup);
        run_for(&mut world, Duration::from_secs(2));
        (0..2).for_each(|_| world.add_member(JoinerWantedRole::Vote { replacing: None }));
        step_until(&mut world, |world| world.check_membership_converged().is_ok());
        run_for(&mut world, Duration::from_secs(6));
        world.retire_node(0);
        run_for(&mut world, Duration::from_secs(1));
        let done = world.answered_calls;
        run_for(&mut world, Duration::from_secs(3));
        world.answered_calls - done
    };
    assert_eq!(calls_after_its_end(false), 0);
    assert!(calls_after_its_end(true) >= 20);
}

/// The leader reads a long log back from a slow disk, one entry at a time. The world waits while the follower makes progress.
#[test]
fn a_membership_change_waits_for_a_member_that_catches_up_slowly() {
    let mut setup = Setup {
        fault_duration: Duration::from_secs(25),
        runs_recipes: false,
        varies_log_bound: false,
        ..three_nodes_without_faults(0)
    };
    (setup.max_raft_state, setup.sizes.tail_bytes, setup.read_slowdown) = (None, 0, 300);
    (setup.sizes.append_entries, setup.sizes.append_bytes) = (1, 200);
    (setup.sizes.log.segment_bytes, setup.load.filler_bytes_max, setup.load.reads_per_mille) =
        (32_768, 1_000, 0);
    let mut world = World::new(setup);
    run_until(&mut world, Duration::from_secs(3));
    isolate_a_follower(&mut world);
    let report = world.run_to_end();
    assert!(report.time > 22 * RECOVERY_TIMEOUT, "it had caught up after {:?} already", report.time);
}

/// The second machine then loses its disk as the faults end. No other machine has its id, so the world must not retire it.
#[test]
fn a_second_machine_with_a_members_id_joins_once_the_first_is_replaced() {
    let mut world =
        World::new(Setup { fault_duration: LONGER_THAN_ANY_TEST, ..three_nodes_without_faults(0) });
    let wait = |world: &mut World, comes: &dyn Fn(&World) -> bool| {
        while !comes(world) {
            assert!(
                world.step_until(Duration::from_secs(100)),
                "{:?}",
                world.checker.committed_configuration()
            );
        }
    };
    wait(&mut world, &|world| world.check_membership_converged().is_ok());
    let second = world.create_and_start_machine(
        NodeId(3),
        ModelFs::new(0),
        JoinerWantedRole::Vote { replacing: None },
    );
    world.nodes[second].has_duplicate_id = true;
    run_for(&mut world, Duration::from_secs(2));
    assert!(world.nodes[second].process.is_some() && raft_status(&world, second).applied.0 == 0, "it waits");
    world.add_member(JoinerWantedRole::Vote { replacing: Some(NodeId(3)) });
    wait(&mut world, &|world| {
        world.checker.committed_configuration().is_some_and(|found| found.closed.contains(&NodeId(3)))
    });
    world.queue_admin_request(AdminRequest::Allow(NodeId(3)));
    let votes = |world: &World| {
        let own = world.nodes[second].incarnation();
        let configuration = world.checker.committed_configuration().expect("a configuration");
        !configuration.is_joint() && configuration.voters().any(|voter| voter == own)
    };
    wait(&mut world, &votes);
    world.crash(second, Crash::Kill);
    world.wipe_disk(second);
    world.end_faults();
    world.run_event_loop();
    assert!(votes(&world));
    world.run_to_end();
}

/// A sole voter is replaced by a node without a limit on its memory, so only its own limit can bound the map while it leads.
#[test]
fn a_leader_that_is_leaving_keeps_to_the_quota() {
    let mut world = World::new(Setup { fault_duration: LONGER_THAN_ANY_TEST, ..setup_without_faults(0, 1) });
    let leader = 0;
    world.nodes[leader].memory = Some(1 << 30);
    run_for(&mut world, Duration::from_secs(1));

    // The quota is updated on ticks, so the change must last for several.
    world.nodes.iter_mut().for_each(|node| node.sync_duration = millis(40));
    world.add_member(JoinerWantedRole::Vote { replacing: Some(world.nodes[leader].id()) });
    step_until(&mut world, |world| {
        world.trace.marks.contains_key("a leader that was leaving knew no other voter's memory")
    });
    let replica = &world.nodes[leader].process.as_ref().expect("it runs").replica;
    assert!(replica.quota().limit.is_some());
}
