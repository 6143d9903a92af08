//! Nodes that crash, pause, restart or stop gracefully.

use super::*;

/// Case P2. The time is measured from the leader's crash to the election of the next leader.
#[test]
fn a_dead_leader_is_replaced_within_two_election_timeouts() {
    for seed in 0..20 {
        let mut world = open_ended_world(seed);
        run_until(&mut world, Duration::from_secs(2));
        let leader = world.leader().expect("a leader");
        world.crash(leader, Crash::Kill);
        let died = world.now;
        while world.leader().is_none() {
            assert!(world.step_until(died + Duration::from_secs(10)), "seed {seed}: there is no leader");
        }
        let (took, most) = (world.now - died, world.setup.timing.election_max * 2);
        assert!(took <= most, "seed {seed}: {took:?}, two election timeouts are {most:?}");
    }
}

/// Case P10. Two of three nodes are paused. One resumes and forms a majority with the third. Then the other resumes, and may
/// still consider itself the leader.
#[test]
fn pausing_a_majority_of_nodes_in_turn_keeps_all_invariants() {
    for seed in SEEDS {
        let mut setup = three_nodes_without_faults(seed);
        setup.fault_duration = Duration::from_secs(40);
        let turn = setup.timing.election_max * 2;
        let mut world = World::new(setup);
        run_until(&mut world, turn);
        for pair in 0..12 {
            for (nth, at) in [(1, pair % 3), (2, (pair + 1) % 3)] {
                let process_number = world.nodes[at].process_number;
                let process = world.nodes[at].process.as_mut().expect("it runs");
                assert!(process.paused.replace(Vec::new()).is_none(), "seed {seed}: it stands still already");
                world.schedule_after(turn * nth, Event::Resume(at, process_number));
            }
            run_for(&mut world, turn * 2 + turn / 4);
        }
        let (elections, done) = (world.checker.elections, world.answered_calls);
        assert!(elections >= 5 && done >= 50, "seed {seed}: {elections} elections, {done} calls");
        world.run_to_end();
    }
}

/// Case P16. Each restarted node returns before the next one stops.
#[test]
fn a_rolling_restart_fails_no_call() {
    for seed in SEEDS {
        let mut world = open_ended_world(seed);
        run_until(&mut world, Duration::from_secs(2));
        for round in 0..12 {
            let (at, done) = (round % 3, world.answered_calls);
            world.crash(at, Crash::Kill);
            world.schedule_after(millis(100), Event::Start(at));
            let most = world.now + Duration::from_secs(10);
            while world.answered_calls < done + 20 && world.now < most {
                run_for(&mut world, millis(100));
            }
            assert!(
                world.answered_calls >= done + 20,
                "seed {seed}, round {round}: {} calls since",
                world.answered_calls - done
            );
            run_for(&mut world, millis(1_000));
        }
        let failed = world.history.iter().filter(|call| call.outcome == RecordedOutcome::NotDone).count();
        assert_eq!(failed, 0, "seed {seed}: calls that failed for good");
        assert_eq!(world.trace.marks.get("a call ended as unknown"), None, "seed {seed}");
        assert_eq!(world.trace.marks["a node was killed"], 12);
    }
}

/// Each round stops the leader gracefully. The leader transfers leadership first, so no client waits for an election timeout.
#[test]
fn a_graceful_stop_of_the_leader_costs_no_election_timeout() {
    for seed in SEEDS {
        let mut setup = Setup { fault_duration: LONGER_THAN_ANY_TEST, ..three_nodes_without_faults(seed) };
        (setup.net.uneven, setup.net.broken) = (false, 0);
        let mut world = World::new(setup);
        run_until(&mut world, Duration::from_secs(2));
        let begun = world.now;
        for round in 0..12 {
            let (leader, term) = (world.leader().expect("a leader"), world.checker.max_term);
            let asked = world.now;
            world.push_input(leader, ReplicaInput::BeginShutdown);
            step_until(&mut world, |world| world.leader().is_some_and(|next| next != leader));
            let took = world.now - asked;
            assert!(took < millis(50), "seed {seed}, round {round}: {took:?} without a leader");
            run_for(&mut world, millis(1_500));
            assert_eq!(world.checker.max_term, term.next(), "seed {seed}, round {round}: one election");
        }
        let calls = world.history.iter().filter(|call| call.invoked >= begun);
        let longest = calls.filter_map(|call| Some(call.returned? - call.invoked)).max();
        assert!(longest < Some(millis(150)), "seed {seed}: a call took {longest:?}");
        assert_eq!(world.trace.marks["a leader asked a follower to take over"], 12, "seed {seed}");
    }
}

/// Case P15. A follower crashes repeatedly, just after its start or when it could have requested votes.
#[test]
fn a_crash_looping_follower_does_not_depose_the_leader() {
    const CRASHES: u64 = 50;
    for seed in SEEDS {
        let mut world = open_ended_world(seed);
        run_until(&mut world, Duration::from_secs(3));
        let leader = world.leader().expect("a leader");
        let (follower, victim) = ((leader + 1) % 3, (leader + 2) % 3);
        let terms = |world: &World| [leader, follower].map(|at| raft_status(world, at).term);
        let (begin, first) = (world.answered_calls, terms(&world));
        let down = millis(50);
        let processes = (0..CRASHES).map(|death| millis(1 + 100 * (death % 8)));
        let span: Duration = processes.clone().map(|process| down + process).sum();
        run_for(&mut world, span);
        let before = world.answered_calls - begin;
        for process in processes {
            let crash = world.draw_crash();
            world.crash(victim, crash);
            world.schedule_after(down, Event::Start(victim));
            run_for(&mut world, down + process);
            assert!(world.nodes[victim].process.is_some(), "seed {seed}: it has not started");
            assert_eq!(terms(&world), first, "seed {seed}: another term");
        }
        let during = world.answered_calls - begin - before;
        assert_eq!(world.nodes[victim].process_number, CRASHES + 1, "seed {seed}: starts");
        assert_eq!(world.leader(), Some(leader), "seed {seed}: it leads no more");
        assert!(
            before >= 300 && during >= before * 9 / 10,
            "seed {seed}: {during} calls, {before} before it"
        );
    }
}
