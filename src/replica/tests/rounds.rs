//! Which writes share a replication round.

use super::*;

/// A cluster whose disks hang, with one write in progress. Returns the leader, the session and that write's index.
fn cluster_with_round_in_progress() -> (TestCluster, usize, SessionId, Index) {
    let membership = StaticMembership { voters: (1..=3).map(NodeId).collect() };
    let replica = |id| {
        let raft = raft_with_log((1, 0), id, &membership, Limits::default(), None);
        let config = ReplicaConfig { pending_max: 100, ..replica_config(&membership, None) };
        replica_from_setup(&NodeSetup::empty(id).on_disk(id as u8), raft, Limits::default(), config)
    };
    let mut cluster = TestCluster::from_replicas((1..=3).map(replica).collect());
    let leader = cluster.leader();
    let session = cluster.open_session(leader);
    let before = last_index(&cluster, leader);
    cluster.stalled_disks = vec![0, 1, 2];
    cluster.send_request(leader, append_request(session, 1, "a"));
    assert_eq!(last_index(&cluster, leader), before.next(), "a write that is alone does not wait");
    (cluster, leader, session, before.next())
}

fn last_index(cluster: &TestCluster, at: usize) -> Index {
    cluster.nodes[at].0.raft().status().last.index
}

#[test]
fn writes_that_arrive_during_a_replication_round_share_the_next_round_and_keep_own_versions() {
    let (mut cluster, leader, session, first) = cluster_with_round_in_progress();
    let ids = [2, 3, 4].map(|sequence| cluster.send_request(leader, append_request(session, sequence, "b")));
    cluster.run_until_idle();
    assert_eq!(last_index(&cluster, leader), first);
    cluster.stalled_disks.clear();
    cluster.run_until_idle();
    for (id, after) in ids.into_iter().zip(1..) {
        let response = cluster.take_response(leader, id).and_then(Result::ok);
        assert_eq!(response.and_then(|response| response.index()), Some(Index(first.0 + after)));
    }
}

#[test]
fn a_hanging_replication_round_delays_the_next_round_only_briefly() {
    let (mut cluster, leader, session, first) = cluster_with_round_in_progress();
    cluster.send_request(leader, append_request(session, 2, "b"));
    cluster.run_ticks(3);
    assert_eq!(last_index(&cluster, leader), first.next());
}

#[test]
fn a_full_replication_round_is_proposed_without_waiting_for_the_previous_round() {
    let (mut cluster, leader, session, first) = cluster_with_round_in_progress();
    cluster.send_request(leader, append_request(session, 2, "b".repeat(512 << 10).leak()));
    assert!(last_index(&cluster, leader) > first);
}

#[test]
fn only_a_large_write_batch_is_proposed_without_waiting_for_the_running_round() {
    for (writes, proposed) in [(15, 0), (16, 16)] {
        let (mut cluster, leader, session, first) = cluster_with_round_in_progress();
        let commands = vec![Command::Delete { key: "k".into() }; writes];
        let batch = crate::kv::WriteBatch::from_commands_that_fit(
            RequestId { session, sequence: 2, acked_below: 1 },
            &commands,
        );
        cluster.send_request(leader, RequestBody::WriteBatch(batch.expect("not empty")));
        assert_eq!(last_index(&cluster, leader), Index(first.0 + proposed));
    }
}

#[test]
fn replication_rounds_overlap_while_all_rounds_are_slow() {
    let (mut cluster, leader, session, _) = cluster_with_round_in_progress();
    for sequence in 2..=20 {
        cluster.now += Duration::from_millis(6);
        cluster.stalled_disks.clear();
        cluster.run_until_idle();
        cluster.stalled_disks = vec![0, 1, 2];
        cluster.send_request(leader, append_request(session, sequence, "b"));
    }
    let before = last_index(&cluster, leader);
    cluster.send_request(leader, append_request(session, 21, "b"));
    assert_eq!(last_index(&cluster, leader), before.next());
}

#[test]
fn a_write_that_waits_for_its_round_is_refused_when_the_node_stops() {
    let (mut cluster, leader, session, _) = cluster_with_round_in_progress();
    let id = cluster.send_request(leader, append_request(session, 2, "b"));
    cluster.step(leader, ReplicaInput::Stop);
    assert_eq!(cluster.take_response(leader, id), Some(Err(Refusal::Stopping)));
}
