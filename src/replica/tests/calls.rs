//! The responses to clients, and when they are sent.

use super::*;
use crate::kv::{KEY_BYTES_MAX, Keys, Reply, Scan};

#[test]
fn a_write_is_acknowledged_only_once_a_majority_has_synced_its_entry() {
    let mut cluster = TestCluster::of_three();
    let leader = cluster.leader();
    let session = cluster.open_session(leader);
    cluster.stalled_disks = vec![0, 1, 2];
    let id = cluster.send_request(leader, append_request(session, 1, "a"));
    cluster.run_until_idle();
    assert_eq!(cluster.take_response(leader, id), None, "no node has synced the entry");
    cluster.stalled_disks = (0..3).filter(|at| *at != leader).collect();
    cluster.run_until_idle();
    assert_eq!(cluster.take_response(leader, id), None, "one node of three has synced the entry");
    cluster.stalled_disks.pop();
    cluster.run_until_idle();
    assert!(matches!(cluster.take_response(leader, id), Some(Ok(ResponseBody::Written { .. }))));
}

#[test]
fn a_retried_write_is_executed_once_even_after_a_leader_change() {
    let mut cluster = TestCluster::of_three();
    let first = cluster.leader();
    let session = cluster.open_session(first);
    let done = cluster.call(first, append_request(session, 1, "a"));
    assert_eq!(cluster.call(first, append_request(session, 1, "a")), done);
    cluster.partitioned = vec![first];
    cluster.run_ticks(200);
    let second = cluster.leader();
    assert_ne!(first, second);
    assert_eq!(
        cluster.call(second, append_request(session, 1, "a")),
        done,
        "the stored reply, with its first index"
    );
    assert_eq!(value_of(cluster.call(second, RequestBody::Read(get_query()))), "a");
}

/// A process was cloned, and both copies use the same session.
#[test]
fn a_different_write_with_a_used_sequence_number_is_refused() {
    let mut cluster = TestCluster::of_three();
    let leader = cluster.leader();
    let session = cluster.open_session(leader);
    let ids = ["one", "other"].map(|value| cluster.send_request(leader, append_request(session, 1, value)));
    cluster.run_until_idle();
    let [one, other] = ids.map(|id| cluster.take_response(leader, id).expect("the request has a response"));
    assert!(matches!(one, Ok(ResponseBody::Written { .. })), "{one:?}");
    assert_eq!(other, Err(Refusal::SessionExpired));
}

#[test]
fn put_compare_and_put_and_delete_each_get_their_own_kind_of_reply() {
    let mut cluster = TestCluster::new(1, Limits::default(), None);
    let session = cluster.open_session(0);
    let key = Bytes::from_static(b"k");
    let mut sequence = 0;
    let mut write = |cluster: &mut TestCluster, command: Command| {
        sequence += 1;
        match cluster.call(
            0,
            RequestBody::Write(Write { id: RequestId { session, sequence, acked_below: 1 }, command }),
        ) {
            Ok(ResponseBody::Written { index, reply }) => (index.0, reply),
            other => panic!("{other:?}"),
        }
    };
    let value = Bytes::from_static(b"v");
    let (index, reply) = write(&mut cluster, Command::Put { key: key.clone(), value: value.clone() });
    assert_eq!(reply, Reply::Put { version: index });
    let compare = Command::CompareAndPut { key: key.clone(), version: index + 1, value };
    assert_eq!(write(&mut cluster, compare).1, Reply::Mismatch { current: index });
    assert_eq!(write(&mut cluster, Command::Delete { key }).1, Reply::Delete { existed: true });
    assert_eq!(cluster.nodes[0].0.map().applied().index, Index(index + 2));
}

#[test]
fn a_partitioned_leader_steps_down_and_reports_its_pending_write_as_lost() {
    let mut cluster = TestCluster::of_three();
    let first = cluster.leader();
    let session = cluster.open_session(first);
    cluster.partitioned = vec![first];
    let write = cluster.send_request(first, append_request(session, 1, "lost"));
    let read = cluster.send_request(first, RequestBody::Read(get_query()));
    cluster.run_until_idle();
    assert_eq!((cluster.take_response(first, write), cluster.take_response(first, read)), (None, None));
    cluster.run_ticks(200);
    assert_eq!(cluster.take_response(first, write), Some(Err(Refusal::Lost)));
    assert_eq!(cluster.take_response(first, read), Some(Err(Refusal::NotLeader { leader: None })));
    // Its entry is replaced by the others'; the retry under the same number counts once.
    let second = cluster.leader();
    assert!(cluster.call(second, append_request(session, 1, "lost")).is_ok());
    cluster.partitioned.clear();
    cluster.run_ticks(100);
    assert_eq!(value_of(cluster.call(second, RequestBody::Read(get_query()))), "lost");
    assert_eq!(value_of(cluster.call(first, RequestBody::Stale(get_query()))), "lost");
}

#[test]
fn a_follower_redirects_to_the_leader_and_serves_only_stale_reads() {
    let mut cluster = TestCluster::of_three();
    let leader = cluster.leader();
    let follower = (leader + 1) % 3;
    let hint = (NodeId(leader as u64 + 1), ([127, 0, 0, 1], 7001 + leader as u16).into());
    let expected = Err(Refusal::NotLeader { leader: Some(hint) });
    assert_eq!(cluster.call(follower, RequestBody::Open), expected);
    assert_eq!(cluster.call(follower, RequestBody::Read(get_query())), expected);
    assert_eq!(value_of(cluster.call(follower, RequestBody::Stale(get_query()))), "");
}

#[test]
fn a_linearizable_read_waits_for_a_heartbeat_round_that_began_after_its_arrival() {
    let mut cluster = TestCluster::of_three();
    let leader = cluster.leader();
    let others: Vec<usize> = (0..3).filter(|at| *at != leader).collect();
    cluster.partitioned = others;
    let id = cluster.send_request(leader, RequestBody::Read(get_query()));
    cluster.run_until_idle();
    assert_eq!(cluster.take_response(leader, id), None, "no follower has confirmed the leader");
    cluster.partitioned.clear();
    cluster.run_ticks(10);
    assert_eq!(value_of(cluster.take_response(leader, id).expect("confirmed by the next heartbeats")), "");
}

#[test]
fn a_read_of_an_oversized_key_is_refused_at_once() {
    let mut cluster = TestCluster::of_three();
    let leader = cluster.leader();
    let key = Bytes::from(vec![0; KEY_BYTES_MAX as usize + 1]);
    for request in
        [RequestBody::Read(Query::Get { key: key.clone() }), RequestBody::Stale(Query::Get { key })]
    {
        assert!(matches!(cluster.call(leader, request), Err(Refusal::TooLarge { .. })));
    }
}

#[test]
fn pending_writes_and_pending_reads_are_refused_as_busy_at_separate_limits() {
    let mut cluster = TestCluster::of_three();
    let leader = cluster.leader();
    let session = cluster.open_session(leader);
    cluster.stalled_disks = vec![0, 1, 2];
    for sequence in 1..=8 {
        cluster.send_request(leader, append_request(session, sequence, "x"));
    }
    assert_eq!(cluster.call(leader, append_request(session, 9, "x")), Err(Refusal::Busy));
    // Writes that cannot be committed keep no read waiting: reads have a bound of their own.
    assert!(cluster.call(leader, RequestBody::Read(get_query())).is_ok());
    cluster.partitioned = vec![0, 1, 2];
    for _ in 1..=8 {
        cluster.send_request(leader, RequestBody::Read(get_query()));
    }
    assert_eq!(cluster.call(leader, RequestBody::Read(get_query())), Err(Refusal::Busy));
}

#[test]
fn a_replica_answers_many_expensive_reads_in_several_bounded_steps() {
    let mut cluster = TestCluster::new(1, Limits::default(), None);
    let (now, (replica, effects)) = (cluster.now, &mut cluster.nodes[0]);
    let scan = Scan { keys: Keys::Prefix(Bytes::new()), after: None, limit: 0 };
    for id in 0..8 {
        let request = Request { id, body: RequestBody::Stale(Query::Scan(scan.clone())) };
        replica.step(now, ReplicaInput::Client { client: CLIENT, owner: OWNER, request }, effects);
    }
    assert_eq!(replica.advance(now, effects).expect("no disk"), ReplicaAdvanceOutcome::MoreWork);
    assert_eq!(effects.replies.len(), 4);
    assert_eq!(replica.advance(now, effects).expect("no disk"), ReplicaAdvanceOutcome::Done);
    assert_eq!(effects.replies.len(), 8);
}

#[test]
fn idle_sessions_expire_by_log_time_without_any_write() {
    let limits = Limits { session_ttl_ms: 5_000, ..Limits::default() };
    let mut cluster = TestCluster::new(3, limits, None);
    let leader = cluster.leader();
    let session = cluster.open_session(leader);
    cluster.run_ticks(400);
    assert_eq!(cluster.nodes[leader].0.map().sessions_len(), 1, "4 s have passed");
    cluster.run_ticks(300);
    assert_eq!(cluster.nodes[leader].0.map().sessions_len(), 0, "7 s have passed");
    assert_eq!(cluster.call(leader, append_request(session, 1, "x")), Err(Refusal::SessionExpired));
}

#[test]
fn a_leader_reports_the_members_with_their_health_and_a_follower_without() {
    let mut cluster = TestCluster::of_three();
    let leader = cluster.leader();
    let follower = (leader + 1) % 3;
    let members = |cluster: &mut TestCluster, at| match cluster.call(at, RequestBody::Members) {
        Ok(ResponseBody::Members(members)) => *members,
        other => panic!("{other:?}"),
    };
    let id = |at: usize| at as u64 + 1;
    let reported = members(&mut cluster, leader);
    assert_eq!((reported.node, reported.leader, reported.tolerates), (id(leader), Some(id(leader)), Some(1)));
    assert!(
        reported.voters() == 3 && reported.members.iter().all(|member| member.heard_ms < Some(1_000)),
        "{reported:?}"
    );

    cluster.partitioned = vec![follower];
    cluster.run_ticks(200);
    let reported = members(&mut cluster, leader);
    assert_eq!(reported.tolerates, Some(0));
    assert!(reported.get(id(follower)).is_some_and(|member| member.heard_ms > Some(1_000)), "{reported:?}");
    let reported = members(&mut cluster, follower);
    assert_eq!((reported.tolerates, reported.waits_for.is_none(), reported.voters()), (None, true, 3));
    assert!(reported.members.iter().all(|member| member.heard_ms.is_none()));
}
