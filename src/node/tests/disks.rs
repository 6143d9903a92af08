//! Disks that are full, and disks that hang.

use raftmap_storage::snapshot::SnapshotError;

use super::members::{founded, founded_within};
use super::*;

#[test]
fn without_space_writes_are_refused_and_reads_go_on() {
    let mut world = World::three();
    let leader = world.leader();
    let session = world.open(leader);
    world.call(leader, append(session, 1, "a")).expect("there is space");
    world.step(leader, Input::NoSpace(true));
    assert_eq!(world.call(leader, append(session, 2, "b")), Err(Refusal::NoSpace));
    assert_eq!(value(world.call(leader, Ask::Read(get()))), "a");
    world.step(leader, Input::NoSpace(false));
    world.call(leader, append(session, 2, "b")).expect("space is back");
    assert_eq!(value(world.call(leader, Ask::Read(get()))), "ab");
}

fn void(session: SessionId, sequence: u64) -> Ask {
    let id = RequestId { session, sequence, acked_below: 1 };
    Ask::Transact(crate::kv::Transact { id, transaction: crate::kv::Transaction::void_for_key(b"k") })
}

fn is_unmet(answer: &Result<Answer, Refusal>) -> bool {
    matches!(answer, Ok(Answer::Transacted { result: Ok(crate::kv::Transacted::Unmet { .. }), .. }))
}

#[test]
fn a_full_disk_tells_what_was_executed_and_takes_a_void_for_what_was_not() {
    let mut world = founded();
    let leader = world.leader();
    let session = world.open(leader);
    world.run(300);
    let first = world.call(leader, append(session, 1, "a"));
    world.step(leader, Input::NoSpace(true));
    let (log_time, last) = (world.nodes[leader].0.map().log_time(), world.nodes[leader].0.status().last);
    assert_eq!(world.call(leader, void(session, 1)), Err(Refusal::SessionExpired), "the number is taken");
    assert_eq!(world.call(leader, append(session, 1, "a")), first);
    assert_eq!(world.nodes[leader].0.status().last, last);

    world.run(100);
    assert_eq!(world.call(leader, append(session, 2, "b")), Err(Refusal::NoSpace));
    assert!(is_unmet(&world.call(leader, void(session, 2))));
    assert_eq!(world.nodes[leader].0.map().log_time(), log_time);
    world.step(leader, Input::NoSpace(false));
    assert!(world.call(leader, append(session, 2, "b")).is_err(), "an attempt that comes late");
    assert_eq!(value(world.call(leader, Ask::Read(get()))), "a");
}

#[test]
fn a_log_at_its_bound_takes_a_void_if_no_snapshot_fits() {
    let mut world = founded_within(Some(2_000));
    let leader = world.leader();
    let session = world.open(leader);
    let is_refused = |sequence| {
        (0..3).filter(|at| *at != leader).for_each(|at| world.carry_snapshots(at));
        world.run(10);
        world.call(leader, append(session, sequence, "0123456789")).is_err()
    };
    assert!((1..100).any(is_refused));
    assert_eq!(world.call(leader, void(session, 100)), Err(Refusal::Busy), "the snapshot is being written");
    world.step(leader, Input::SnapshotWritten(Err(no_room())));
    assert_eq!(world.call(leader, append(session, 100, "x")), Err(Refusal::NoSpace));
    assert!(is_unmet(&world.call(leader, void(session, 100))));
}

#[test]
fn a_sole_node_that_stops_waits_for_its_disk_to_answer_the_writes_in_its_log() {
    let mut world = World::new(1, Limits::default(), None);
    let session = world.open(0);
    world.stuck = vec![0];
    let request = Request { id: 900, body: append(session, 1, "a") };
    world.step(0, Input::Client { client: ClientId(1), owner: OWNER, request });
    world.step(0, Input::Leave);
    world.run(200);
    assert!(!world.nodes[0].0.may_leave());
    assert_eq!(world.call(0, append(session, 2, "b")), Err(Refusal::Stopping));
    world.stuck.clear();
    while world.sync(0) {}
    assert!(world.nodes[0].0.may_leave());
    assert_eq!(world.nodes[0].0.map().len(), 1);
}

#[test]
fn a_follower_without_space_takes_no_entries_and_still_votes() {
    let mut world = World::three();
    let first = world.leader();
    let full = (first + 1) % 3;
    let session = world.open(first);
    world.run(10);
    world.step(full, Input::NoSpace(true));
    let before = world.nodes[full].0.status().last;
    for sequence in 1..=5 {
        world.call(first, append(session, sequence, "x")).expect("the other two have space");
        world.run(10);
    }
    assert_eq!(world.nodes[full].0.status().last, before);
    // A leader that has everything is elected with its vote.
    world.cut = vec![first];
    world.run(200);
    assert_ne!(world.leader(), first);
    world.cut.clear();
    world.step(full, Input::NoSpace(false));
    world.run(200);
    assert_eq!(
        world.nodes[full].0.map().digest().unwrap(),
        world.nodes[world.leader()].0.map().digest().unwrap()
    );
}

/// Nobody can use a session then.
#[test]
fn a_full_disk_ages_no_session() {
    let limits = Limits { session_ttl_ms: 5_000, ..Limits::default() };
    let mut world = World::new(3, limits, None);
    let leader = world.leader();
    let session = world.open(leader);
    world.step(leader, Input::NoSpace(true));
    world.run(700);
    world.step(leader, Input::NoSpace(false));
    assert!(world.call(leader, append(session, 1, "x")).is_ok(), "after 7 s");
}

#[test]
fn a_full_disk_is_reason_enough_for_a_snapshot_that_frees_a_segment() {
    let mut world = World::new(1, Limits::default(), Some(4_000));
    let session = world.open(0);
    for sequence in 1..=10 {
        world.call(0, append(session, sequence, "0123456789")).expect("there is room");
    }
    assert!((1_000..3_000).contains(&world.nodes[0].0.raft().raft_state_bytes()));
    assert!(world.nodes[0].1.jobs.is_empty());
    world.step(0, Input::NoSpace(true));
    assert!(matches!(world.nodes[0].1.jobs.as_slice(), [Job::WriteSnapshot { .. }]));
}

fn no_room() -> SnapshotError {
    SnapshotError::NoSpace { path: "snap".into(), source: std::io::ErrorKind::StorageFull.into() }
}

fn other() -> SnapshotError {
    SnapshotError::Missing { path: "snap".into() }
}

#[test]
fn a_snapshot_that_fails_is_tried_again_after_a_pause() {
    let mut world = World::new(1, Limits::default(), Some(1_000));
    let session = world.open(0);
    for sequence in 1..=12 {
        let _full = world.call(0, append(session, sequence, "0123456789"));
    }
    assert_eq!(world.nodes[0].1.jobs.len(), 1);
    world.step(0, Input::SnapshotWritten(Err(no_room())));
    assert_eq!(world.nodes[0].1.jobs.len(), 1, "not at once");
    world.run(110);
    assert_eq!(world.nodes[0].1.jobs.len(), 2);
}

/// There may be room for more log all the same; but the log has reached its bound and cannot let anything go.
#[test]
fn a_disk_without_room_for_a_snapshot_is_a_full_disk() {
    let mut world = World::new(1, Limits::default(), Some(1_000));
    let session = world.open(0);
    let mut last = Ok(Answer::Closed);
    for sequence in 1..=40 {
        last = world.call(0, append(session, sequence, "0123456789"));
        if last.is_err() {
            break;
        }
    }
    assert_eq!(last, Err(Refusal::Busy), "the snapshot is being written");
    for (written, refusal) in [(Err(no_room()), Refusal::NoSpace), (Err(other()), Refusal::Busy)] {
        world.step(0, Input::SnapshotWritten(written));
        assert_eq!(world.nodes[0].0.status().no_space, refusal == Refusal::NoSpace);
        assert_eq!(world.call(0, append(session, 41, "0123456789")), Err(refusal));
    }
}

#[test]
fn a_disk_that_has_room_again_is_known_to_have_it() {
    let mut world = World::new(1, Limits::default(), Some(1_000));
    let session = world.open(0);
    world.step(0, Input::NoSpace(true));
    for sequence in 1..=6 {
        let _refused = world.call(0, append(session, sequence, "0123456789"));
    }
    assert_eq!(world.nodes[0].1.jobs.len(), 1, "it pays early on a full disk");
    world.step(0, Input::SnapshotWritten(Err(no_room())));
    world.step(0, Input::NoSpace(false));
    assert!(world.nodes[0].0.status().no_space);
    world.run(110);
    assert_eq!(world.nodes[0].1.jobs.len(), 2, "though the log is far from its bound");
}

#[test]
fn what_waits_for_a_hanging_disk_is_bounded() {
    let mut world = World::three();
    let leader = world.leader();
    let follower = (leader + 1) % 3;
    world.stuck = vec![follower];
    let term = world.nodes[leader].0.soft_state().term.next();
    let heartbeat = |round| Input::Peer {
        from: member(leader),
        message: Message { term, body: Body::Heartbeat { commit: Index(0), round } },
    };
    (0..10_000).for_each(|round| world.step(follower, heartbeat(round)));
    world.nodes[follower].1.sent.clear();
    world.stuck.clear();
    while world.sync(follower) {}
    let sent = world.nodes[follower].1.sent.len();
    assert!((1..=4_100).contains(&sent), "{sent} answers were kept");
}
