//! What clients are told, and when.

use super::*;
use crate::kv::{KEY_BYTES_MAX, Keys, Reply, Scan, Transact, Transaction};
use crate::raft::membership::request::AdminError;

#[test]
fn a_write_is_answered_when_a_majority_has_it_and_not_before() {
    let mut world = World::three();
    let leader = world.leader();
    let session = world.open(leader);
    world.stuck = vec![0, 1, 2];
    let id = world.ask(leader, append(session, 1, "a"));
    world.settle();
    assert_eq!(world.answer(leader, id), None, "nobody has synced it");
    world.stuck = (0..3).filter(|at| *at != leader).collect();
    world.settle();
    assert_eq!(world.answer(leader, id), None, "one of three has synced it");
    world.stuck.pop();
    world.settle();
    assert!(matches!(world.answer(leader, id), Some(Ok(Answer::Written { .. }))));
}

#[test]
fn a_number_asked_twice_is_executed_once_also_under_the_next_leader() {
    let mut world = World::three();
    let first = world.leader();
    let session = world.open(first);
    let done = world.call(first, append(session, 1, "a"));
    assert_eq!(world.call(first, append(session, 1, "a")), done);
    world.cut = vec![first];
    world.run(200);
    let second = world.leader();
    assert_ne!(first, second);
    assert_eq!(world.call(second, append(session, 1, "a")), done, "the stored reply, with its first index");
    assert_eq!(value(world.call(second, Ask::Read(get()))), "a");
}

/// A program's memory was copied, and both go on in one session.
#[test]
fn two_writes_under_one_number_are_not_taken_for_one() {
    let mut world = World::three();
    let leader = world.leader();
    let session = world.open(leader);
    let ids = ["one", "other"].map(|value| world.ask(leader, append(session, 1, value)));
    world.settle();
    let [one, other] = ids.map(|id| world.answer(leader, id).expect("it is answered"));
    assert!(matches!(one, Ok(Answer::Written { .. })), "{one:?}");
    assert_eq!(other, Err(Refusal::SessionExpired));
}

/// Members of 0.1.0 could not read such an entry.
#[test]
fn a_transaction_is_refused_as_long_as_a_member_does_not_know_it() {
    let mut world = World::three();
    let leader = world.leader();
    let session = world.open(leader);
    let transaction = Transaction::new().add("k", 1);
    let before = world.nodes[leader].0.raft().status().last;
    let refused = world.call(
        leader,
        Ask::Transact(Transact { id: RequestId { session, sequence: 1, acked_below: 1 }, transaction }),
    );
    assert!(matches!(refused, Err(Refusal::AdminRequest(AdminError::Older { .. }))), "{refused:?}");
    assert_eq!(world.nodes[leader].0.raft().status().last, before, "nothing is written");
}

#[test]
fn replies_name_the_command_they_answer() {
    let mut world = World::new(1, Limits::default(), None);
    let session = world.open(0);
    let key = Bytes::from_static(b"k");
    let mut sequence = 0;
    let mut write = |world: &mut World, command: Command| {
        sequence += 1;
        match world
            .call(0, Ask::Write(Write { id: RequestId { session, sequence, acked_below: 1 }, command }))
        {
            Ok(Answer::Written { index, reply }) => (index.0, reply),
            other => panic!("{other:?}"),
        }
    };
    let value = Bytes::from_static(b"v");
    let (index, reply) = write(&mut world, Command::Put { key: key.clone(), value: value.clone() });
    assert_eq!(reply, Reply::Put { version: index });
    let compare = Command::CompareAndPut { key: key.clone(), version: index + 1, value };
    assert_eq!(write(&mut world, compare).1, Reply::Mismatch { current: index });
    assert_eq!(write(&mut world, Command::Delete { key }).1, Reply::Delete { existed: true });
    assert_eq!(world.nodes[0].0.map().applied().index, Index(index + 2));
}

#[test]
fn a_leader_that_is_cut_off_gives_up_and_says_that_it_does_not_know() {
    let mut world = World::three();
    let first = world.leader();
    let session = world.open(first);
    world.cut = vec![first];
    let write = world.ask(first, append(session, 1, "lost"));
    let read = world.ask(first, Ask::Read(get()));
    world.settle();
    assert_eq!((world.answer(first, write), world.answer(first, read)), (None, None));
    world.run(200);
    assert_eq!(world.answer(first, write), Some(Err(Refusal::Lost)));
    assert_eq!(world.answer(first, read), Some(Err(Refusal::NotLeader { leader: None })));
    // Its entry is replaced by the others'; the retry under the same number counts once.
    let second = world.leader();
    assert!(world.call(second, append(session, 1, "lost")).is_ok());
    world.cut.clear();
    world.run(100);
    assert_eq!(value(world.call(second, Ask::Read(get()))), "lost");
    assert_eq!(value(world.call(first, Ask::Stale(get()))), "lost");
}

#[test]
fn a_follower_points_to_the_leader_and_reads_stale_by_name() {
    let mut world = World::three();
    let leader = world.leader();
    let follower = (leader + 1) % 3;
    let hint = (NodeId(leader as u64 + 1), ([127, 0, 0, 1], 7001 + leader as u16).into());
    let expected = Err(Refusal::NotLeader { leader: Some(hint) });
    assert_eq!(world.call(follower, Ask::Open), expected);
    assert_eq!(world.call(follower, Ask::Read(get())), expected);
    assert_eq!(value(world.call(follower, Ask::Stale(get()))), "");
}

#[test]
fn a_read_waits_for_a_round_that_began_after_it() {
    let mut world = World::three();
    let leader = world.leader();
    let others: Vec<usize> = (0..3).filter(|at| *at != leader).collect();
    world.cut = others;
    let id = world.ask(leader, Ask::Read(get()));
    world.settle();
    assert_eq!(world.answer(leader, id), None, "nobody has confirmed the leader");
    world.cut.clear();
    world.run(10);
    assert_eq!(value(world.answer(leader, id).expect("confirmed by the next heartbeats")), "");
}

#[test]
fn a_read_of_a_key_that_nobody_can_have_does_not_wait() {
    let mut world = World::three();
    let leader = world.leader();
    let key = Bytes::from(vec![0; KEY_BYTES_MAX as usize + 1]);
    for ask in [Ask::Read(Query::Get { key: key.clone() }), Ask::Stale(Query::Get { key })] {
        assert!(matches!(world.call(leader, ask), Err(Refusal::TooLarge { .. })));
    }
}

#[test]
fn the_waiting_room_is_bounded() {
    let mut world = World::three();
    let leader = world.leader();
    let session = world.open(leader);
    world.stuck = vec![0, 1, 2];
    for sequence in 1..=8 {
        world.ask(leader, append(session, sequence, "x"));
    }
    assert_eq!(world.call(leader, append(session, 9, "x")), Err(Refusal::Busy));
    // Writes that cannot be committed keep no read waiting: reads have a bound of their own.
    assert!(world.call(leader, Ask::Read(get())).is_ok());
    world.cut = vec![0, 1, 2];
    for _ in 1..=8 {
        world.ask(leader, Ask::Read(get()));
    }
    assert_eq!(world.call(leader, Ask::Read(get())), Err(Refusal::Busy));
}

#[test]
fn a_replica_with_much_to_answer_or_to_apply_hears_and_ticks_in_between() {
    let mut world = World::new(1, Limits::default(), None);
    let (now, (replica, tray)) = (world.now, &mut world.nodes[0]);
    let scan = Scan { keys: Keys::Prefix(Bytes::new()), after: None, limit: 0 };
    for id in 0..8 {
        let request = Request { id, body: Ask::Stale(Query::Scan(scan.clone())) };
        replica.step(now, Input::Client { client: CLIENT, owner: OWNER, request }, tray);
    }
    assert_eq!(replica.advance(now, tray).expect("no disk"), Advanced::Partly);
    assert_eq!(tray.replies.len(), 4);
    assert_eq!(replica.advance(now, tray).expect("no disk"), Advanced::Wholly);
    assert_eq!(tray.replies.len(), 8);
}

#[test]
fn idle_sessions_expire_by_log_time_without_any_write() {
    let limits = Limits { session_ttl_ms: 5_000, ..Limits::default() };
    let mut world = World::new(3, limits, None);
    let leader = world.leader();
    let session = world.open(leader);
    world.run(400);
    assert_eq!(world.nodes[leader].0.map().sessions_len(), 1, "4 s have passed");
    world.run(300);
    assert_eq!(world.nodes[leader].0.map().sessions_len(), 0, "7 s have passed");
    assert_eq!(world.call(leader, append(session, 1, "x")), Err(Refusal::SessionExpired));
}

#[test]
fn a_leader_says_how_the_members_do_and_a_follower_who_they_are() {
    let mut world = World::three();
    let leader = world.leader();
    let follower = (leader + 1) % 3;
    let members = |world: &mut World, at| match world.call(at, Ask::Members) {
        Ok(Answer::Members(members)) => *members,
        other => panic!("{other:?}"),
    };
    let id = |at: usize| at as u64 + 1;
    let told = members(&mut world, leader);
    assert_eq!((told.node, told.leader, told.tolerates), (id(leader), Some(id(leader)), Some(1)));
    assert!(
        told.voters() == 3 && told.members.iter().all(|member| member.heard_ms < Some(1_000)),
        "{told:?}"
    );

    world.cut = vec![follower];
    world.run(200);
    let told = members(&mut world, leader);
    assert_eq!(told.tolerates, Some(0));
    assert!(told.get(id(follower)).is_some_and(|member| member.heard_ms > Some(1_000)), "{told:?}");
    let told = members(&mut world, follower);
    assert_eq!((told.tolerates, told.waits_for.is_none(), told.voters()), (None, true, 3));
    assert!(told.members.iter().all(|member| member.heard_ms.is_none()));
}
