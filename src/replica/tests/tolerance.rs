//! Requests for the members at a leader: which voters `tolerates` counts, and when the answer comes.

use super::*;

/// Ticks after which a leader answers at the latest.
const TIMEOUT_TICKS: u32 = 20;

/// Three voters at cluster version 1, the leader and one follower.
fn cluster_with_leader_and_follower() -> (TestCluster, usize, usize) {
    let cluster = TestCluster::of_three();
    let leader = cluster.leader();
    (cluster, leader, (leader + 1) % 3)
}

#[track_caller]
fn tolerates_of(response: Option<Result<ResponseBody, Refusal>>) -> Option<u32> {
    match response {
        Some(Ok(ResponseBody::Members(members))) => members.tolerates,
        other => panic!("{other:?}"),
    }
}

#[test]
fn a_voter_that_has_just_died_does_not_count_towards_fault_tolerance() {
    let (mut cluster, leader, follower) = cluster_with_leader_and_follower();
    assert_eq!(tolerates_of(Some(cluster.call(leader, RequestBody::Members))), Some(1), "no tick is needed");
    cluster.partitioned = vec![follower];
    let id = cluster.send_request(leader, RequestBody::Members);
    cluster.run_ticks(TIMEOUT_TICKS + 1);
    assert_eq!(tolerates_of(cluster.take_response(leader, id)), Some(0));
    cluster.run_ticks(50);
    assert_eq!(
        tolerates_of(Some(cluster.call(leader, RequestBody::Members))),
        Some(0),
        "a silent voter delays nothing"
    );
}

#[test]
fn a_member_list_request_does_not_reuse_a_voter_check_that_began_earlier() {
    let (mut cluster, leader, follower) = cluster_with_leader_and_follower();
    let other = (leader + 2) % 3;
    cluster.partitioned = vec![other];
    let before = cluster.send_request(leader, RequestBody::Members);
    cluster.run_until_idle();
    cluster.partitioned = vec![follower];
    let after = cluster.send_request(leader, RequestBody::Members);
    cluster.run_ticks(TIMEOUT_TICKS + 1);
    assert_eq!(tolerates_of(cluster.take_response(leader, before)), Some(1));
    assert_eq!(tolerates_of(cluster.take_response(leader, after)), Some(0));
}

#[test]
fn a_slow_voter_counts_towards_fault_tolerance_once_it_has_synced_all_earlier_commits() {
    for is_leaders in [false, true] {
        let (mut cluster, leader, follower) = cluster_with_leader_and_follower();
        let slow = if is_leaders { leader } else { follower };
        let session = cluster.open_session(leader);
        cluster.stalled_disks = vec![slow];
        cluster.call(leader, append_request(session, 1, "a")).expect("two disks are a quorum");
        let id = cluster.send_request(leader, RequestBody::Members);
        cluster.run_ticks(TIMEOUT_TICKS - 5);
        cluster.call(leader, append_request(session, 2, "b")).expect("two disks are a quorum");
        assert_eq!(cluster.take_response(leader, id), None);
        // One sync ends, and the disk is still behind the commit index.
        cluster.stalled_disks.clear();
        cluster.complete_sync(slow);
        cluster.stalled_disks = vec![slow];
        cluster.run_until_idle();
        assert_eq!(tolerates_of(cluster.take_response(leader, id)), Some(1));

        let id = cluster.send_request(leader, RequestBody::Members);
        cluster.run_ticks(TIMEOUT_TICKS + 1);
        assert_eq!(tolerates_of(cluster.take_response(leader, id)), Some(0), "it lacks the second write");
    }
}

/// A configuration of cluster version 1 names no disks, and an emptied member of 0.1.0 answers heartbeats from a new log.
#[test]
fn a_voter_that_reconnects_with_a_wiped_log_does_not_count_towards_fault_tolerance() {
    for is_emptied in [false, true] {
        let (mut cluster, leader, follower) = cluster_with_leader_and_follower();
        cluster.open_session(leader);
        let incarnation = member_at(follower);
        if is_emptied {
            let membership = StaticMembership { voters: (1..=3).map(NodeId).collect() };
            cluster.nodes[follower] =
                with_effects(replica(incarnation.id.0, &membership, Limits::default(), None));
            cluster.run_ticks(5); // its term is durable now
            cluster.stalled_disks = vec![follower];
        }
        cluster.step(leader, cluster.handshake_input(follower, leader));
        let id = cluster.send_request(leader, RequestBody::Members);
        cluster.run_ticks(TIMEOUT_TICKS + 1);
        assert_eq!(tolerates_of(cluster.take_response(leader, id)), Some(u32::from(!is_emptied)));
    }
}

#[test]
fn member_list_requests_share_one_heartbeat_round_and_are_bounded() {
    let (mut cluster, leader, _) = cluster_with_leader_and_follower();
    let ids: Vec<u64> = (0..9).map(|_| cluster.send_request(leader, RequestBody::Members)).collect();
    assert_eq!(cluster.nodes[leader].1.sent.len(), 2, "one heartbeat for each follower");
    assert_eq!(cluster.take_response(leader, ids[8]), Some(Err(Refusal::Busy)));
    assert_eq!(cluster.nodes[leader].0.ticks_until_next_action(), 1);
    cluster.run_ticks(1);
    ids[..8].iter().for_each(|id| assert_eq!(tolerates_of(cluster.take_response(leader, *id)), Some(1)));
    assert_eq!(cluster.nodes[leader].1.replies, []);
}

#[test]
fn each_member_list_request_gets_one_response_when_the_leader_steps_down_or_stops() {
    for stops in [false, true] {
        let (mut cluster, leader, follower) = cluster_with_leader_and_follower();
        let running_and_queued = [
            cluster.send_request(leader, RequestBody::Members),
            cluster.send_request(leader, RequestBody::Members),
        ];
        let body = MessageBody::Heartbeat { commit: Index(0), round: 0 };
        let deposed =
            ReplicaInput::Peer { from: member_at(follower), message: Message { term: Term(9), body } };
        cluster.step(leader, if stops { ReplicaInput::Stop } else { deposed });
        cluster.run_ticks(TIMEOUT_TICKS + 1);
        for id in running_and_queued {
            match stops {
                true => assert_eq!(cluster.take_response(leader, id), Some(Err(Refusal::Stopping))),
                false => assert_eq!(tolerates_of(cluster.take_response(leader, id)), None),
            }
        }
        assert_eq!(cluster.nodes[leader].1.replies, []);
    }
}
