//! Messages that arrive after the process or the log entry that they refer to is gone.

use super::*;

/// Case N17. A leader that has sent a follower almost nothing in its term gets an acknowledgement of its whole log: a reply to
/// its previous process, which had another log. That must commit nothing, because the entries are on one disk.
#[test]
fn an_acknowledgement_of_unsent_entries_commits_nothing() {
    for seed in SEEDS {
        let mut setup = three_nodes_without_faults(seed);
        setup.fault_duration = Duration::from_secs(6);
        let mut world = World::new(setup);
        let away = 2;
        let apart: Vec<_> = (0..2).flat_map(|at| BOTH_WAYS(at, away)).collect();
        world.links.set_cut_links(apart.iter().copied().collect());
        run_until(&mut world, Duration::from_secs(3));
        let leader = world.leader().expect("a leader");
        world.links.set_cut_links(apart.into_iter().chain(BOTH_WAYS(0, 1)).collect());
        run_until(&mut world, Duration::from_secs(3) + millis(150));
        let RaftStatus { term, last, committed, .. } = raft_status(&world, leader);
        assert!(last.index > committed, "seed {seed}: nothing waits for a majority");
        let body = MessageBody::AppendReply(AppendOutcome::Accepted { matched: last.index, full: false });
        let bytes = peer::encode(&Message { term, body }).unwrap().unwrap();
        let disk = world.nodes[away].incarnation().disk;
        world.schedule_after(
            millis(1),
            Event::Peer { from: away, process_number: 0, disk, to: leader, bytes },
        );
        run_until(&mut world, Duration::from_secs(3) + millis(160));
        assert_eq!(
            raft_status(&world, leader).committed,
            committed,
            "seed {seed}: committed on one disk of three"
        );
        assert_eq!(raft_status(&world, leader).term, term, "seed {seed}: it was heard by another leader");
        world.links.heal_partitions();
        world.run_to_end();
    }
}

/// A follower syncs a leader's entry, and soon afterwards the next leader's replacement of it. The first leader is
/// paused, still considers itself leader, and only then gets the follower's acknowledgement. That was true when it was sent,
/// but commits nothing: the members that had the entry did not vote for the next leader.
#[test]
fn a_late_acknowledgement_of_a_replaced_entry_commits_nothing() {
    // In some other worlds, the next leader is elected before the entry reaches the follower.
    for seed in [1, 2] {
        let mut setup = setup_without_faults(seed, 5);
        (setup.fault_duration, setup.load.clients) = (Duration::from_secs(15), 2);
        // The first leader must resume before its connection to the follower times out.
        setup.timing.heartbeat = millis(20);
        setup.timing.election_min = millis(100);
        setup.timing.election_max = millis(200);
        let mut world = World::new(setup);
        run_until(&mut world, Duration::from_secs(3));
        world.clients.iter_mut().for_each(|client| client.stopped = true);
        run_for(&mut world, millis(500));
        let leader = world.leader().expect("a leader");
        let follower = (leader + 1) % 5;

        // The follower's disk is busy while the other nodes elect a new leader.
        world.nodes[follower].disk_slowdown = 400;
        world.issue_scripted_call(0, "busy", RecordedCallKind::Put { value: "v".into() });
        step_until(&mut world, |world| {
            world.nodes[follower].process.as_ref().is_some_and(|process| process.writer.is_syncing())
        });
        run_for(&mut world, millis(50));
        world.nodes[follower].disk_slowdown = 1;
        let others = (0..5).filter(|at| ![leader, follower].contains(at));
        world.links.set_cut_links(others.flat_map(|at| BOTH_WAYS(at, leader)).collect());
        world.issue_scripted_call(1, "replaced", RecordedCallKind::Put { value: "v".into() });
        let holds =
            |world: &World| world.nodes[follower].shadow.log.last() > raft_status(world, leader).committed;
        step_until(&mut world, holds);
        let RaftStatus { term, last, .. } = raft_status(&world, leader);
        let process_number = world.nodes[leader].process_number;
        world.nodes[leader].process.as_mut().expect("it runs").paused = Some(Vec::new());
        // The acknowledgement must arrive after the first leader has resumed.
        let slower = LinkDegradation { extra_delay: millis(40), ..LinkDegradation::default() };
        world.links.degrade_link(LinkEnd::Node(follower), LinkEnd::Node(leader), slower);

        let terms = |world: &World| {
            let shadow = &world.nodes[follower].shadow;
            [&shadow.log, &shadow.durable].map(|log| log.term_at(last.index))
        };
        assert_eq!(terms(&world), [Some(term), None], "seed {seed}: written, and not synced");
        step_until(&mut world, |world| terms(world)[1] > Some(term));
        world.schedule_after(millis(15), Event::Resume(leader, process_number));
        let acknowledged = |world: &World| {
            let RaftStatus { peers, .. } = raft_status(world, leader);
            peers.iter().any(|peer| peer.id.0 == follower as u64 + 1 && peer.matched >= last.index)
        };
        step_until(&mut world, acknowledged);
        assert!(
            raft_status(&world, leader).committed < last.index,
            "seed {seed}: committed on two disks of five"
        );
        world.links.heal_partitions();
        world.run_to_end();
    }
}

/// The simulator drops the dead process's `GreetingRequest`, as the real transport does. On a full disk two starts share one boot counter,
/// so the late message would seem to come from a copy.
#[test]
fn the_simulator_drops_a_late_greeting_request_from_a_dead_process() {
    let mut world =
        World::new(Setup { fault_duration: LONGER_THAN_ANY_TEST, ..three_nodes_without_faults(0) });
    run_until(&mut world, Duration::from_secs(2));
    let (dead, disk) = (world.nodes[1].process_number, world.nodes[1].incarnation().disk);
    world.crash(1, Crash::Kill);
    world.schedule_after(millis(100), Event::Start(1));
    step_until(&mut world, |world| world.is_connected_to_later_process(0, 1, dead));
    let (term, body) = (
        raft_status(&world, 0).term,
        MessageBody::GreetingRequest { start: NodeRunId { count: 1, mark: 0 } },
    );
    let call = peer::encode(&Message { term, body }).unwrap().unwrap();
    let inputs =
        |world: &World| world.nodes[0].process.as_ref().expect("it runs").inbox.drain().unwrap().len();
    inputs(&world);
    for (process_number, delivered) in [(dead, 0), (world.nodes[1].process_number, 1)] {
        world.deliver_peer_message(1, process_number, disk, 0, &call);
        assert_eq!(inputs(&world), delivered, "a call of process {process_number}");
    }
}
