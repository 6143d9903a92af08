//! Requests for the members at a leader: which voters `tolerates` counts, and when the answer comes.

use super::*;

/// Ticks after which a leader answers at the latest.
const TIMEOUT: u32 = 20;

/// Three voters at level 1, the leader and one follower.
fn cluster() -> (World, usize, usize) {
    let world = World::three();
    let leader = world.leader();
    (world, leader, (leader + 1) % 3)
}

#[track_caller]
fn tolerates(answer: Option<Result<Answer, Refusal>>) -> Option<u32> {
    match answer {
        Some(Ok(Answer::Members(members))) => members.tolerates,
        other => panic!("{other:?}"),
    }
}

#[test]
fn a_voter_that_has_just_died_is_not_counted() {
    let (mut world, leader, follower) = cluster();
    assert_eq!(tolerates(Some(world.call(leader, Ask::Members))), Some(1), "no tick is needed");
    world.cut = vec![follower];
    let id = world.ask(leader, Ask::Members);
    world.run(TIMEOUT + 1);
    assert_eq!(tolerates(world.answer(leader, id)), Some(0));
    world.run(50);
    assert_eq!(tolerates(Some(world.call(leader, Ask::Members))), Some(0), "a silent voter delays nothing");
}

#[test]
fn a_request_does_not_join_a_check_that_began_before_it() {
    let (mut world, leader, follower) = cluster();
    let other = (leader + 2) % 3;
    world.cut = vec![other];
    let before = world.ask(leader, Ask::Members);
    world.settle();
    world.cut = vec![follower];
    let after = world.ask(leader, Ask::Members);
    world.run(TIMEOUT + 1);
    assert_eq!(tolerates(world.answer(leader, before)), Some(1));
    assert_eq!(tolerates(world.answer(leader, after)), Some(0));
}

#[test]
fn a_slow_disk_counts_once_it_holds_what_was_committed_at_the_request() {
    for is_leaders in [false, true] {
        let (mut world, leader, follower) = cluster();
        let slow = if is_leaders { leader } else { follower };
        let session = world.open(leader);
        world.stuck = vec![slow];
        world.call(leader, append(session, 1, "a")).expect("two disks are a quorum");
        let id = world.ask(leader, Ask::Members);
        world.run(TIMEOUT - 5);
        world.call(leader, append(session, 2, "b")).expect("two disks are a quorum");
        assert_eq!(world.answer(leader, id), None);
        // One sync ends, and the disk is still behind the commit index.
        world.stuck.clear();
        world.sync(slow);
        world.stuck = vec![slow];
        world.settle();
        assert_eq!(tolerates(world.answer(leader, id)), Some(1));

        let id = world.ask(leader, Ask::Members);
        world.run(TIMEOUT + 1);
        assert_eq!(tolerates(world.answer(leader, id)), Some(0), "it lacks the second write");
    }
}

/// A level 1 configuration names no disks, and an emptied member of 0.1.0 answers heartbeats from a new log.
#[test]
fn a_voter_that_reconnects_is_counted_only_with_its_log() {
    for is_emptied in [false, true] {
        let (mut world, leader, follower) = cluster();
        world.open(leader);
        let incarnation = member(follower);
        if is_emptied {
            let membership = Membership { voters: (1..=3).map(NodeId).collect() };
            world.nodes[follower] =
                (replica(incarnation.id.0, &membership, Limits::default(), None), Tray::default());
            world.run(5); // its term is durable now
            world.stuck = vec![follower];
        }
        world.step(leader, world.handshake(follower, leader));
        let id = world.ask(leader, Ask::Members);
        world.run(TIMEOUT + 1);
        assert_eq!(tolerates(world.answer(leader, id)), Some(u32::from(!is_emptied)));
    }
}

#[test]
fn requests_share_a_round_and_are_bounded() {
    let (mut world, leader, _) = cluster();
    let ids: Vec<u64> = (0..9).map(|_| world.ask(leader, Ask::Members)).collect();
    assert_eq!(world.nodes[leader].1.sent.len(), 2, "one heartbeat for each follower");
    assert_eq!(world.answer(leader, ids[8]), Some(Err(Refusal::Busy)));
    assert_eq!(world.nodes[leader].0.acts_in(), 1);
    world.run(1);
    ids[..8].iter().for_each(|id| assert_eq!(tolerates(world.answer(leader, *id)), Some(1)));
    assert_eq!(world.nodes[leader].1.replies, []);
}

#[test]
fn each_request_gets_one_answer_when_the_leader_steps_down_or_stops() {
    for stops in [false, true] {
        let (mut world, leader, follower) = cluster();
        let running_and_queued = [world.ask(leader, Ask::Members), world.ask(leader, Ask::Members)];
        let body = Body::Heartbeat { commit: Index(0), round: 0 };
        let deposed = Input::Peer { from: member(follower), message: Message { term: Term(9), body } };
        world.step(leader, if stops { Input::Stop } else { deposed });
        world.run(TIMEOUT + 1);
        for id in running_and_queued {
            match stops {
                true => assert_eq!(world.answer(leader, id), Some(Err(Refusal::Stopping))),
                false => assert_eq!(tolerates(world.answer(leader, id)), None),
            }
        }
        assert_eq!(world.nodes[leader].1.replies, []);
    }
}
