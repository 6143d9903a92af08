//! What members tell those who follow, and reads on any member. Numbers are those of others' bug reports.

use super::*;
use crate::kv::{Keys, LoadedThrough, WatchRequest, WatchResponse};

pub(super) fn watch(prefix: &str, after: u64) -> Ask {
    let watch =
        WatchRequest { keys: Keys::prefix(prefix), after, through: LoadedThrough::All, wait_ms: 5_000 };
    Ask::ReadAt { at_least: Index(after), query: Query::WatchRequest(watch.into()) }
}

#[track_caller]
fn followed(answer: Option<Result<Answer, Refusal>>) -> WatchResponse {
    let Some(Ok(Answer::WatchResponse(followed))) = answer else { panic!("{answer:?}") };
    *followed
}

/// consul#3890: woken by others' changes. cn-infra#265: keys that rest for longer than history goes back.
#[test]
fn a_question_is_woken_by_its_own_keys_alone_and_outlasts_history() {
    let mut world = World::three();
    let leader = world.leader();
    let session = world.open(leader);
    let (near, far) =
        (world.ask(leader, watch("k", session.0)), world.ask(leader, watch("other", session.0)));
    world.settle();
    assert_eq!(world.answer(leader, near), None);
    (1..=200).for_each(|number| _ = world.call(leader, append(session, number, "a")));
    assert_eq!(followed(world.answer(leader, near)).changes[0].index, session.0 + 1);
    assert_eq!(world.answer(leader, far), None);
    world.run(500);
    assert_eq!(
        followed(world.answer(leader, far)),
        WatchResponse::without_changes(session.0..session.0 + 200)
    );
    // cilium#3011, etcd#9386: who comes too late is told so, and goes on.
    let late = followed(Some(world.call(leader, watch("k", session.0))));
    assert!(
        late.after > session.0
            && late.changes.iter().map(|change| change.index).eq(late.after + 1..=session.0 + 200)
    );
}

/// etcd#7593, etcd#8980.
#[test]
fn nobody_waits_at_a_member_that_is_cut_off() {
    let mut world = World::three();
    let follower = (world.leader() + 1) % 3;
    let id = world.ask(follower, watch("k", 1));
    world.cut = vec![follower];
    world.run(100);
    assert!(matches!(world.answer(follower, id), Some(Err(Refusal::NotLeader { .. }))));
    assert!(matches!(world.call(follower, watch("k", 1)), Err(Refusal::NotLeader { .. })));
}

#[test]
fn nobody_waits_at_a_follower_whose_disk_is_full() {
    let mut world = World::three();
    let (leader, follower) = (world.leader(), (world.leader() + 1) % 3);
    let after = world.open(leader).0;
    world.run(10);
    world.step(follower, Input::NoSpace(true));
    let id = world.ask(follower, watch("k", after));
    world.settle();
    assert!(matches!(world.answer(follower, id), Some(Err(Refusal::NotLeader { leader: Some(_) }))));
}

/// etcd#16839, openobserve#13676: what waits is bounded, and goes by itself.
#[test]
fn questions_that_wait_are_bounded_in_bytes() {
    let mut world = World::three();
    let (leader, long) = (world.leader(), "x".repeat(60_000));
    for _ in 0..2 {
        let is_refused = |_: &u32| {
            let id = world.ask(leader, watch(&long, 1));
            world.answer(leader, id) == Some(Err(Refusal::Busy))
        };
        assert_eq!((0..1_000).find(is_refused), Some(371));
        world.run(510);
    }
}

#[test]
fn a_member_that_is_behind_a_client_points_to_the_leader() {
    let mut world = World::three();
    let (leader, follower) = (world.leader(), (world.leader() + 1) % 3);
    let session = world.open(leader);
    world.call(leader, append(session, 1, "a")).expect("written");
    let own = |at_least| Ask::ReadAt { at_least: Index(at_least), query: get() };
    assert!(matches!(world.call(follower, own(session.0 + 1)), Err(Refusal::NotLeader { leader: Some(_) })));
    world.run(5);
    assert_eq!(value(world.call(follower, own(session.0 + 1))), "a");
    // etcd#16028: an index of another log keeps nobody waiting.
    assert_eq!(value(world.call(leader, own(u64::MAX))), "a");
    assert_eq!(followed(Some(world.call(leader, watch("k", u64::MAX)))).after, session.0 + 1);
}

#[test]
fn a_minority_of_followers_may_wait_for_their_disks() {
    for (voters, silent) in [(1, 0), (2, 0), (3, 1), (4, 1), (5, 2)] {
        let world = World::new(voters, Limits::default(), None);
        let may = |at: &usize| world.nodes[*at].0.raft().is_spare_follower();
        assert_eq!(((0..world.nodes.len()).filter(may).count(), may(&world.leader())), (silent, false));
    }
}
