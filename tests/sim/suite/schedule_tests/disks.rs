//! Disks that are slow or hang.

use super::*;

/// The follower's replica waits for a sync while its network still responds. Once its inbox is full, every request is refused
/// as busy.
#[test]
fn clients_fail_over_from_a_follower_whose_disk_hangs() {
    for seed in SEEDS {
        let mut setup = Setup {
            fault_duration: LONGER_THAN_ANY_TEST,
            coalesces_ticks: true,
            sync_durations: vec![millis(1) / 5; 3],
            ..three_nodes_without_faults(seed)
        };
        (setup.inbox.clients, setup.load.clients, setup.load.filler_bytes_max) = (1, 12, 0);
        // A broken connection, or the opening of a session, would lead a client away from the follower by itself.
        (setup.net.broken, setup.runs_recipes) = (0, false);
        let mut world = World::new(setup);
        run_until(&mut world, Duration::from_secs(5));
        // Only one of the followers syncs on its replica's thread.
        let waiting = |world: &World| {
            world
                .nodes
                .iter()
                .position(|node| node.process.as_ref().is_some_and(|process| process.waits_for_disk))
        };
        step_until(&mut world, |world| waiting(world).is_some());
        let follower = waiting(&world).unwrap();
        world.nodes[follower].disk_slowdown = 1_000_000;
        step_until(&mut world, |world| waiting(world).is_none());
        step_until(&mut world, |world| waiting(world) == Some(follower));
        world.setup.load.reads_per_mille = 1_000;
        // A restarted client begins at a random server. Few may choose that follower, so the clients restart twice.
        for _ in 0..2 {
            (0..30).for_each(|_| world.restart_random_client());
            let late = world.now + Duration::from_secs(3);
            run_until(&mut world, late + Duration::from_secs(4));
            assert!(
                world.latest_answers.call_starts.iter().all(|done| *done > late),
                "seed {seed}: {:?}",
                world.latest_answers.call_starts
            );
        }
        assert!(world.trace.marks.contains_key("a clerk left a server that stayed busy"), "seed {seed}");
    }
}

/// The number of calls answered in ten seconds, while one follower's disk is slowed down by the factor `slowness`.
fn count_calls_with_faulty_follower(seed: u64, slowness: u32) -> u64 {
    let mut setup = three_nodes_without_faults(seed);
    setup.fault_duration = LONGER_THAN_ANY_TEST;
    (setup.max_raft_state, setup.load.filler_bytes_max) = (None, 0);
    let mut world = World::new(setup);
    run_until(&mut world, Duration::from_secs(3));
    let leads = |node: &raftmap_sim::node::SimNode| {
        node.process.as_ref().is_some_and(|process| process.replica.soft_state().role == RoleKind::Leader)
    };
    let leader = world.nodes.iter().position(leads).expect("a leader");
    world.nodes[(leader + 1) % 3].disk_slowdown = slowness;
    let done = world.answered_calls;
    run_until(&mut world, Duration::from_secs(13));
    assert!(leads(&world.nodes[leader]), "seed {seed}: it leads no more");
    world.answered_calls - done
}

/// Case D33. The leader and the other follower are a majority, so no commit waits for the slow follower.
#[test]
fn a_follower_with_a_slow_disk_does_not_slow_commits() {
    for seed in SEEDS {
        let (quick, slow) =
            (count_calls_with_faulty_follower(seed, 1), count_calls_with_faulty_follower(seed, 1_000));
        assert!(quick >= 300 && slow >= quick * 9 / 10, "seed {seed}: {slow} calls, {quick} without it");
    }
}

/// No member has a block cache, so every read of a key in a table is a cold one.
#[test]
fn a_leader_whose_cold_read_hangs_keeps_its_term_and_answers_other_calls() {
    let mut setup = Setup { ..three_nodes_without_faults(0) };
    (setup.tables, setup.max_raft_state) = (Some(TableFaultRates::default()), Some(16_000));
    (setup.fault_duration, setup.load.keys, setup.load.reads_per_mille) = (Duration::from_secs(12), 16, 500);
    let (map_bytes, tree_bytes, cache_bytes, block_bytes) = (300, 1_000, 0, 64);
    setup.sizes.tables =
        TableSizeLimits { map_bytes, tree_bytes, cache_bytes, block_bytes, ..setup.sizes.tables };
    let mut world = World::new(setup);
    world.nodes.iter_mut().for_each(|node| node.table_rng = None);
    run_until(&mut world, Duration::from_secs(3));
    let leader = world.leader().expect("a leader");
    world.nodes[leader].process.as_mut().expect("it runs").table_jobs.reads_to_hang = 1;
    let hanging = |world: &World| {
        world.nodes[leader].process.as_ref().expect("it runs").table_jobs.hanging_read_count()
    };
    step_until(&mut world, |world| hanging(world) == 1);
    let cold_reads = |world: &World| world.trace.marks["a cold read started on a reader thread"];
    let (term, done, reads) = (world.checker.max_term, world.answered_calls, cold_reads(&world));
    // The read hangs for longer than a leader tolerates a hung disk.
    run_for(&mut world, Duration::from_secs(6));
    assert_eq!((world.leader(), world.checker.max_term, hanging(&world)), (Some(leader), term, 1));
    let (done, reads) = (world.answered_calls - done, cold_reads(&world) - reads);
    assert!(done > 200 && reads > 20, "{done} calls, {reads} cold reads");
    world.release_hanging_reads(leader);
    world.run_to_end();
}

/// A member reports its disk in two notes, and seems to have failed between them. Beside a full member no quorum then seems to be
/// left, which must not refuse a write at once. A short crash stands for the gap between the notes.
#[test]
fn a_write_waits_for_the_second_note_of_a_member_that_has_room_again() {
    let mut setup = Setup { fault_duration: LONGER_THAN_ANY_TEST, ..three_nodes_without_faults(0) };
    setup.max_raft_state = Some(16_000);
    setup.sizes.log.segment_bytes = 32_768;
    setup.load.filler_bytes_max = 2_000;
    setup.load.reads_per_mille = 0;
    let mut world = World::new(setup);
    run_for(&mut world, Duration::from_secs(2));
    let leader = world.leader().expect("a leader");
    let (full, other) = ((leader + 1) % 3, (leader + 2) % 3);

    world.allow_disk_failures(full);
    world.nodes[full].was_full = true;
    world.nodes[full].disk.set_quota(Some(0));
    run_for(&mut world, Duration::from_secs(5));
    world.crash(other, Crash::Kill);
    world.disconnect_peer(leader, world.nodes[other].id());
    step_until(&mut world, |world| {
        world
            .trace
            .marks
            .contains_key("a write waited while a member beside a full one seemed to have failed")
    });

    world.end_faults();
    world.run_to_end();
}
