//! Watch requests, and reads on any member. The numbers refer to bug reports of other projects.

use super::*;
use crate::kv::{Keys, MirrorLoadProgress, WatchRequest, WatchResponse};

pub(super) fn watch_request(prefix: &str, after: u64) -> RequestBody {
    let watch = WatchRequest {
        keys: Keys::prefix(prefix),
        after,
        through: MirrorLoadProgress::All,
        wait_ms: 5_000,
        awaits_job: false,
    };
    RequestBody::ReadAt { at_least: Index(after), query: Query::WatchRequest(watch.into()) }
}

#[track_caller]
fn watch_response_of(response: Option<Result<ResponseBody, Refusal>>) -> WatchResponse {
    let Some(Ok(ResponseBody::WatchResponse(watch_response))) = response else { panic!("{response:?}") };
    *watch_response
}

/// consul#3890: woken by changes of other keys. cn-infra#265: keys that stay unchanged for longer than the history reaches.
#[test]
fn a_watch_request_is_woken_only_by_its_own_keys_and_outlasts_the_change_history() {
    let mut cluster = TestCluster::of_three();
    let leader = cluster.leader();
    let session = cluster.open_session(leader);
    let (near, far) = (
        cluster.send_request(leader, watch_request("k", session.0)),
        cluster.send_request(leader, watch_request("other", session.0)),
    );
    cluster.run_until_idle();
    assert_eq!(cluster.take_response(leader, near), None);
    (1..=200).for_each(|number| _ = cluster.call(leader, append_request(session, number, "a")));
    assert_eq!(watch_response_of(cluster.take_response(leader, near)).changes[0].index, session.0 + 1);
    assert_eq!(cluster.take_response(leader, far), None);
    cluster.run_ticks(500);
    assert_eq!(
        watch_response_of(cluster.take_response(leader, far)),
        WatchResponse::without_changes(session.0..session.0 + 200)
    );
    // cilium#3011, etcd#9386: a watch from before the history learns of the gap, and continues.
    let late = watch_response_of(Some(cluster.call(leader, watch_request("k", session.0))));
    assert!(
        late.after > session.0
            && late.changes.iter().map(|change| change.index).eq(late.after + 1..=session.0 + 200)
    );
}

/// etcd#7593, etcd#8980.
#[test]
fn a_partitioned_member_refuses_watch_requests() {
    let mut cluster = TestCluster::of_three();
    let follower = (cluster.leader() + 1) % 3;
    let id = cluster.send_request(follower, watch_request("k", 1));
    cluster.partitioned = vec![follower];
    cluster.run_ticks(100);
    assert!(matches!(cluster.take_response(follower, id), Some(Err(Refusal::NotLeader { .. }))));
    assert!(matches!(cluster.call(follower, watch_request("k", 1)), Err(Refusal::NotLeader { .. })));
}

#[test]
fn a_follower_with_a_full_disk_redirects_watch_requests_to_the_leader() {
    let mut cluster = TestCluster::of_three();
    let (leader, follower) = (cluster.leader(), (cluster.leader() + 1) % 3);
    let after = cluster.open_session(leader).0;
    cluster.run_ticks(10);
    cluster.step(follower, ReplicaInput::NoSpace(true));
    let id = cluster.send_request(follower, watch_request("k", after));
    cluster.run_until_idle();
    assert!(matches!(cluster.take_response(follower, id), Some(Err(Refusal::NotLeader { leader: Some(_) }))));
}

/// etcd#16839, openobserve#13676: parked requests are bounded, and time out.
#[test]
fn parked_watch_requests_are_bounded_in_bytes() {
    let mut cluster = TestCluster::of_three();
    let (leader, long) = (cluster.leader(), "x".repeat(60_000));
    for _ in 0..2 {
        let is_refused = |_: &u32| {
            let id = cluster.send_request(leader, watch_request(&long, 1));
            cluster.take_response(leader, id) == Some(Err(Refusal::Busy))
        };
        assert_eq!((0..1_000).find(is_refused), Some(371));
        cluster.run_ticks(510);
    }
}

#[test]
fn a_follower_behind_the_clients_minimum_index_redirects_the_read_to_the_leader() {
    let mut cluster = TestCluster::of_three();
    let (leader, follower) = (cluster.leader(), (cluster.leader() + 1) % 3);
    let session = cluster.open_session(leader);
    cluster.call(leader, append_request(session, 1, "a")).expect("written");
    let own = |at_least| RequestBody::ReadAt { at_least: Index(at_least), query: get_query() };
    assert!(matches!(
        cluster.call(follower, own(session.0 + 1)),
        Err(Refusal::NotLeader { leader: Some(_) })
    ));
    cluster.run_ticks(5);
    assert_eq!(value_of(cluster.call(follower, own(session.0 + 1))), "a");
    // etcd#16028: an index of another log does not make the read wait.
    assert_eq!(value_of(cluster.call(leader, own(u64::MAX))), "a");
    assert_eq!(
        watch_response_of(Some(cluster.call(leader, watch_request("k", u64::MAX)))).after,
        session.0 + 1
    );
}

#[test]
fn only_a_minority_of_followers_may_block_on_an_inline_sync() {
    for (voters, silent) in [(1, 0), (2, 0), (3, 1), (4, 1), (5, 2)] {
        let cluster = TestCluster::new(voters, Limits::default(), None);
        let may = |at: &usize| cluster.nodes[*at].0.raft().is_spare_follower();
        assert_eq!(((0..cluster.nodes.len()).filter(may).count(), may(&cluster.leader())), (silent, false));
    }
}
