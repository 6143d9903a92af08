//! Which writes share a replication round.

use super::*;

/// A cluster whose disks hang, with one write in progress. Returns the leader, the session and that write's index.
fn in_a_round() -> (World, usize, SessionId, Index) {
    let membership = Membership { voters: (1..=3).map(NodeId).collect() };
    let replica = |id| {
        let raft = raft_that_found((1, 0), id, &membership, Limits::default(), None);
        let config = ReplicaConfig { waiting_max: 100, ..replica_config(&membership, None) };
        replica_of(&Plan::empty(id).on(0).speaking(1), raft, Limits::default(), config)
    };
    let mut world = World::of((1..=3).map(replica).collect());
    let leader = world.leader();
    let session = world.open(leader);
    let before = last(&world, leader);
    world.stuck = vec![0, 1, 2];
    world.ask(leader, append(session, 1, "a"));
    assert_eq!(last(&world, leader), before.next(), "a write that is alone does not wait");
    (world, leader, session, before.next())
}

fn last(world: &World, at: usize) -> Index {
    world.nodes[at].0.raft().status().last.index
}

#[test]
fn writes_that_arrive_during_a_round_share_the_next_and_keep_their_own_versions() {
    let (mut world, leader, session, first) = in_a_round();
    let ids = [2, 3, 4].map(|sequence| world.ask(leader, append(session, sequence, "b")));
    world.settle();
    assert_eq!(last(&world, leader), first);
    world.stuck.clear();
    world.settle();
    for (id, after) in ids.into_iter().zip(1..) {
        let answer = world.answer(leader, id).and_then(Result::ok);
        assert_eq!(answer.and_then(|answer| answer.index()), Some(Index(first.0 + after)));
    }
}

#[test]
fn a_round_that_hangs_does_not_delay_the_next_for_long() {
    let (mut world, leader, session, first) = in_a_round();
    world.ask(leader, append(session, 2, "b"));
    world.run(3);
    assert_eq!(last(&world, leader), first.next());
}

#[test]
fn a_full_round_does_not_wait() {
    let (mut world, leader, session, first) = in_a_round();
    world.ask(leader, append(session, 2, "b".repeat(512 << 10).leak()));
    assert!(last(&world, leader) > first);
}

#[test]
fn a_large_batch_does_not_wait_and_a_small_one_does() {
    for (writes, proposed) in [(15, 0), (16, 16)] {
        let (mut world, leader, session, first) = in_a_round();
        let commands = vec![Command::Delete { key: "k".into() }; writes];
        let batch = crate::kv::WriteBatch::from_commands(
            RequestId { session, sequence: 2, acked_below: 1 },
            &commands,
        );
        world.ask(leader, Ask::WriteBatch(batch.expect("not empty")));
        assert_eq!(last(&world, leader), Index(first.0 + proposed));
    }
}

#[test]
fn rounds_overlap_while_all_are_slow() {
    let (mut world, leader, session, _) = in_a_round();
    for sequence in 2..=20 {
        world.now += Duration::from_millis(6);
        world.stuck.clear();
        world.settle();
        world.stuck = vec![0, 1, 2];
        world.ask(leader, append(session, sequence, "b"));
    }
    let before = last(&world, leader);
    world.ask(leader, append(session, 21, "b"));
    assert_eq!(last(&world, leader), before.next());
}

#[test]
fn a_write_that_waits_for_its_round_is_refused_when_the_node_stops() {
    let (mut world, leader, session, _) = in_a_round();
    let id = world.ask(leader, append(session, 2, "b"));
    world.step(leader, Input::Stop);
    assert_eq!(world.answer(leader, id), Some(Err(Refusal::Stopping)));
}
