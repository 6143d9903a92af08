//! The log that a replica has recovered at its start: when reads see it, and how evicted entries are read back.

use raftmap_storage::types::SnapshotId;

use super::*;
use crate::raft::{Append, EvictedReadError};
use crate::replica::log::evicted::SegmentJob;

fn stale_read_input(id: u64) -> ReplicaInput {
    let request = Request { id, body: RequestBody::Stale(Query::Len) };
    ReplicaInput::Client { client: CLIENT, owner: OWNER, request }
}

/// Only a leader can say which entries on the disk are committed. Without them some writes are missing.
#[test]
fn a_stale_read_after_a_restart_waits_until_the_recovered_log_is_applied() {
    let now = Duration::ZERO;
    for (shown, end) in [(Position::new(5, 1), 5), (Position::new(3, 1), 4)] {
        let (mut replica, mut effects, from_leader) = restarted_follower();
        replica.step(now, stale_read_input(1), &mut effects);
        let _wholly = replica.advance(now, &mut effects).expect("no disk");
        assert_eq!(effects.replies, []);
        // The leader has the whole log, or has never had its end.
        let entries =
            (shown.index.0 + 1..=end).map(|index| Entry::new(Position::new(index, 2), no_op_payload()));
        let commit = Index(end);
        replica.step(
            now,
            from_leader(MessageBody::Append(Append {
                number: 1,
                prev: shown,
                commit,
                entries: entries.collect(),
            })),
            &mut effects,
        );
        let _wholly = replica.advance(now, &mut effects).expect("no disk");
        assert_eq!(
            effects.replies,
            [Response { id: 1, body: Ok(ResponseBody::Len { index: commit, pairs: 0 }) }]
        );
    }
}

#[test]
fn a_stale_read_after_a_restart_is_refused_if_no_leader_appears() {
    let (mut replica, mut effects, _) = restarted_follower();
    let mut now = Duration::ZERO;
    replica.step(now, stale_read_input(1), &mut effects);
    while replica.soft_state().role == RoleKind::Follower {
        assert_eq!(effects.replies, []);
        now += TICK;
        replica.step(now, ReplicaInput::Tick, &mut effects);
        let _wholly = replica.advance(now, &mut effects).expect("no disk");
    }
    replica.step(now, stale_read_input(2), &mut effects);
    let refused = |id| Response { id, body: Err(Refusal::NotLeader { leader: None }) };
    assert_eq!(effects.replies, [refused(1), refused(2)]);
    assert_eq!(replica.held_counts().pending_requests, 0);
}

/// It cannot campaign, so its role never shows that there is no leader.
#[test]
fn a_stale_read_after_a_restart_is_refused_if_a_hanging_disk_prevents_an_election() {
    let (mut replica, mut effects, from_leader) = restarted_follower();
    let now = Duration::ZERO;
    replica.step(
        now,
        from_leader(MessageBody::Vote { last: Position::new(5, 1), transfer: false }),
        &mut effects,
    );
    let _wholly = replica.advance(now, &mut effects).expect("no disk");
    replica.step(now, stale_read_input(1), &mut effects);
    for _ in 0..100 {
        replica.step(now, ReplicaInput::Tick, &mut effects);
        let _wholly = replica.advance(now, &mut effects).expect("no disk");
    }
    replica.step(now, stale_read_input(2), &mut effects);
    assert_eq!(replica.soft_state().role, RoleKind::Follower);
    let refused = |id| Response { id, body: Err(Refusal::NotLeader { leader: None }) };
    assert_eq!(effects.replies, [refused(1), refused(2)]);
}

/// Three nodes of which the first leads, the second has nothing of the first's log, and the third is cut off.
/// The first must read the beginning of its log back, for the second.
fn leader_of_a_sealed_log() -> TestCluster {
    let membership = StaticMembership { voters: (1..=3).map(NodeId).collect() };
    let found = [(5, 4), (1, 0), (1, 0)].into_iter().zip(1..);
    let nodes = found.map(|(found, id)| {
        with_effects(replica_with_log(found, id, &membership, Limits::default(), Some(1 << 30)))
    });
    let mut cluster = TestCluster { partitioned: vec![2], ..TestCluster::unstarted(nodes.collect()) };
    while cluster.nodes[0].0.soft_state().role != RoleKind::Leader {
        cluster.run_ticks(1);
    }
    cluster
}

/// The first node's disk answers the one read that it was asked for.
#[track_caller]
fn finish_evicted_read(
    cluster: &mut TestCluster,
    entries: Result<std::ops::RangeInclusive<u64>, EvictedReadError>,
) {
    let jobs = std::mem::take(&mut cluster.nodes[0].1.jobs);
    assert!(matches!(jobs.as_slice(), [BackgroundJob::ReadEvicted(SegmentJob::Read(_))]), "{jobs:?}");
    let entry = |index| Entry::new(Position::new(index, 1), no_op_payload());
    cluster.step(0, ReplicaInput::EvictedRead(entries.map(|indexes| indexes.map(entry).collect())));
    cluster.run_until_idle();
}

#[test]
fn a_follower_that_needs_an_unreadable_old_entry_is_sent_the_snapshot() {
    let mut cluster = leader_of_a_sealed_log();
    finish_evicted_read(&mut cluster, Ok(2..=4)); // for the second node
    finish_evicted_read(&mut cluster, Ok(1..=4)); // for the map
    let position = cluster.nodes[0].0.map().applied();
    assert_eq!(position.index, Index(6));
    let snapshot = SnapshotId { position, length: 1 << 20, digest: [0; 32] };
    cluster.step(0, ReplicaInput::SnapshotWritten(Ok(snapshot)));
    cluster.run_until_idle();
    cluster.partitioned.clear();
    cluster.run_ticks(10);
    finish_evicted_read(&mut cluster, Err(EvictedReadError::from_store_error("a bad sector")));
    let jobs = cluster.nodes[0].1.jobs.as_slice();
    assert!(
        matches!(jobs, [BackgroundJob::SendSnapshot { peer: Incarnation { id: NodeId(3), .. }, .. }]),
        "{jobs:?}"
    );
}

#[test]
fn an_unreadable_entry_that_no_snapshot_covers_stops_the_node() {
    let mut cluster = leader_of_a_sealed_log();
    let (replica, effects) = &mut cluster.nodes[0];
    replica.step(
        cluster.now,
        ReplicaInput::EvictedRead(Err(EvictedReadError::from_store_error("a bad sector"))),
        effects,
    );
    let fault = replica.advance(cluster.now, effects).expect_err("it has no other copy");
    assert!(fault.to_string().contains("a bad sector"), "{fault}");
}

/// Two of three directories were emptied, and their nodes elect each other.
#[test]
fn a_node_is_fenced_if_a_leader_contradicts_its_committed_entries() {
    let (mut replica, mut effects, from_leader) = restarted_follower();
    let entry = |index, term| Entry::new(Position::new(index, term), no_op_payload());
    let append = |prev, entries| MessageBody::Append(Append { number: 1, prev, commit: Index(5), entries });
    replica.step(Duration::ZERO, from_leader(append(Position::new(5, 1), vec![])), &mut effects);
    let _wholly = replica.advance(Duration::ZERO, &mut effects).expect("the same log");
    replica.step(Duration::ZERO, from_leader(append(Position::new(1, 1), vec![entry(2, 2)])), &mut effects);
    let fault = replica.advance(Duration::ZERO, &mut effects).expect_err("another log").to_string();
    assert!(
        fault.contains("node 2, elected by the others, has 2@2") && fault.contains("is fenced"),
        "{fault}"
    );
}
