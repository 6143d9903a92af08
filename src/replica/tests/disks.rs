//! Disks that are full, and disks that hang.

use raftmap_storage::snapshot::SnapshotError;
use raftmap_storage::types::SnapshotId;

use super::members::{bootstrapped_cluster, cluster_with_log_bound};
use super::*;
use crate::replica::machine::stall::{HANGING_LOG_MESSAGE, STALL_TICKS};

impl TestCluster {
    /// Cuts off a follower, so that the leader has no quorum to which it could hand over. Returns the leader.
    fn leader_without_successor(&mut self) -> usize {
        let leader = self.leader();
        self.partitioned.push((leader + 1) % 3);
        self.run_ticks(110);
        leader
    }
}

/// The refusal of a value by a `leader` whose log is full.
fn full_refusal(leader: usize) -> Result<ResponseBody, Refusal> {
    Err(Refusal::ShortOfSpace { members: [leader as u64 + 1, 0, 0], space: 0, needed: 0, is_full: true })
}

#[test]
fn on_a_full_disk_writes_are_refused_and_reads_are_served() {
    let mut cluster = TestCluster::of_three();
    let leader = cluster.leader_without_successor();
    let session = cluster.open_session(leader);
    cluster.call(leader, append_request(session, 1, "a")).expect("there is space");
    cluster.step(leader, ReplicaInput::NoSpace(true));
    assert_eq!(cluster.call(leader, append_request(session, 2, "b")), full_refusal(leader));
    assert_eq!(value_of(cluster.call(leader, RequestBody::Read(get_query()))), "a");
    cluster.step(leader, ReplicaInput::NoSpace(false));
    cluster.call(leader, append_request(session, 2, "b")).expect("space is back");
    assert_eq!(value_of(cluster.call(leader, RequestBody::Read(get_query()))), "ab");
}

fn cancellation_request(session: SessionId, sequence: u64) -> RequestBody {
    RequestBody::Cancel(RequestId { session, sequence, acked_below: 1 })
}

fn is_cancelled(response: &Result<ResponseBody, Refusal>) -> bool {
    matches!(response, Ok(ResponseBody::Cancelled { .. }))
}

#[test]
fn a_leader_with_a_full_disk_answers_retries_from_the_session_and_accepts_write_cancellations() {
    let mut cluster = bootstrapped_cluster();
    let leader = cluster.leader_without_successor();
    let session = cluster.open_session(leader);
    cluster.run_ticks(300);
    let first = cluster.call(leader, append_request(session, 1, "a"));
    cluster.step(leader, ReplicaInput::NoSpace(true));
    let (log_time, last) = (cluster.nodes[leader].0.map().log_time(), cluster.nodes[leader].0.status().last);
    assert_eq!(cluster.call(leader, cancellation_request(session, 1)), first, "the write came first");
    assert_eq!(cluster.call(leader, append_request(session, 1, "a")), first);
    assert_eq!(cluster.nodes[leader].0.status().last, last);

    cluster.run_ticks(100);
    assert_eq!(cluster.call(leader, append_request(session, 2, "b")), full_refusal(leader));
    assert!(is_cancelled(&cluster.call(leader, cancellation_request(session, 2))));
    assert_eq!(cluster.nodes[leader].0.map().log_time(), log_time);
    cluster.step(leader, ReplicaInput::NoSpace(false));
    assert!(
        is_cancelled(&cluster.call(leader, append_request(session, 2, "b"))),
        "an attempt that comes late"
    );
    assert_eq!(value_of(cluster.call(leader, RequestBody::Read(get_query()))), "a");
}

#[test]
fn a_full_log_accepts_a_write_cancellation_if_the_disk_has_no_space_for_a_snapshot() {
    let mut cluster = cluster_with_log_bound(Some(2_000));
    let leader = cluster.leader_without_successor();
    let session = cluster.open_session(leader);
    let is_refused = |sequence| {
        (0..3).filter(|at| *at != leader).for_each(|at| cluster.run_snapshot_jobs(at));
        cluster.run_ticks(10);
        cluster.call(leader, append_request(session, sequence, "0123456789")).is_err()
    };
    assert!((1..100).any(is_refused));
    assert_eq!(
        cluster.call(leader, cancellation_request(session, 100)),
        Err(Refusal::Busy),
        "the snapshot is being written"
    );
    cluster.step(leader, ReplicaInput::SnapshotWritten(Err(no_space_error())));
    assert_eq!(cluster.call(leader, append_request(session, 100, "x")), full_refusal(leader));
    assert!(is_cancelled(&cluster.call(leader, cancellation_request(session, 100))));
}

#[test]
fn a_stopping_sole_node_waits_until_its_pending_writes_are_durable() {
    let mut cluster = TestCluster::new(1, Limits::default(), None);
    let session = cluster.open_session(0);
    cluster.stalled_disks = vec![0];
    let request = Request { id: 900, body: append_request(session, 1, "a") };
    cluster.step(0, ReplicaInput::Client { client: ClientId(1), owner: OWNER, request });
    cluster.step(0, ReplicaInput::BeginShutdown);
    cluster.run_ticks(200);
    assert!(!cluster.nodes[0].0.is_ready_to_stop());
    assert_eq!(cluster.call(0, append_request(session, 2, "b")), Err(Refusal::Stopping));
    cluster.stalled_disks.clear();
    while cluster.complete_sync(0) {}
    assert!(cluster.nodes[0].0.is_ready_to_stop());
    assert_eq!(cluster.nodes[0].0.map().len(), 1);
}

#[test]
fn a_follower_without_space_takes_no_entries_and_still_votes() {
    let mut cluster = TestCluster::of_three();
    let first = cluster.leader();
    let full = (first + 1) % 3;
    let session = cluster.open_session(first);
    cluster.run_ticks(10);
    cluster.step(full, ReplicaInput::NoSpace(true));
    let before = cluster.nodes[full].0.status().last;
    for sequence in 1..=5 {
        cluster.call(first, append_request(session, sequence, "x")).expect("the other two have space");
        cluster.run_ticks(10);
    }
    assert_eq!(cluster.nodes[full].0.status().last, before);
    // A leader that has everything is elected with its vote.
    cluster.partitioned = vec![first];
    cluster.run_ticks(200);
    assert_ne!(cluster.leader(), first);
    cluster.partitioned.clear();
    cluster.step(full, ReplicaInput::NoSpace(false));
    cluster.run_ticks(200);
    assert_eq!(
        cluster.nodes[full].0.map().digest().unwrap(),
        cluster.nodes[cluster.leader()].0.map().digest().unwrap()
    );
}

/// No client can use a session on a full disk.
#[test]
fn sessions_do_not_expire_while_the_leaders_disk_is_full() {
    let limits = Limits { session_ttl_ms: 5_000, ..Limits::default() };
    let mut cluster = TestCluster::new(3, limits, None);
    let leader = cluster.leader_without_successor();
    let session = cluster.open_session(leader);
    cluster.step(leader, ReplicaInput::NoSpace(true));
    cluster.run_ticks(700);
    cluster.step(leader, ReplicaInput::NoSpace(false));
    assert!(cluster.call(leader, append_request(session, 1, "x")).is_ok(), "after 7 s");
}

#[test]
fn a_full_disk_triggers_an_early_snapshot_to_free_a_segment() {
    let mut cluster = TestCluster::new(1, Limits::default(), Some(4_000));
    let session = cluster.open_session(0);
    for sequence in 1..=10 {
        cluster.call(0, append_request(session, sequence, "0123456789")).expect("there is room");
    }
    assert!((1_000..3_000).contains(&cluster.nodes[0].0.raft().raft_state_bytes()));
    assert!(cluster.nodes[0].1.jobs.is_empty());
    cluster.step(0, ReplicaInput::NoSpace(true));
    assert!(matches!(cluster.nodes[0].1.jobs.as_slice(), [BackgroundJob::WriteSnapshot { .. }]));
}

/// Two snapshots and the log between them may fill a small disk for a moment.
#[test]
fn a_write_waits_for_the_space_that_a_snapshot_returns() {
    let mut cluster = TestCluster::new(1, Limits::default(), Some(4_000));
    let session = cluster.open_session(0);
    for sequence in 1..=10 {
        cluster.call(0, append_request(session, sequence, "0123456789")).expect("there is room");
    }
    cluster.step(0, ReplicaInput::NoSpace(true));
    cluster.run_ticks(500);
    let write = append_request(session, 11, "0123456789");
    assert_eq!(cluster.call(0, write.clone()), Err(Refusal::Busy), "the snapshot is being written");

    let Some(BackgroundJob::WriteSnapshot { image, .. }) = cluster.nodes[0].1.jobs.pop() else { panic!() };
    let snapshot = SnapshotId { position: image.applied(), length: 200, digest: [0; 32] };
    cluster.step(0, ReplicaInput::SnapshotWritten(Ok(snapshot)));
    assert_eq!(cluster.call(0, write.clone()), Err(Refusal::Busy), "the old files are being unlinked");

    cluster.run_ticks(200);
    assert_eq!(cluster.call(0, write), Err(Refusal::NoSpace), "the disk has stayed full");
}

fn no_space_error() -> SnapshotError {
    SnapshotError::NoSpace { path: "snap".into(), source: std::io::ErrorKind::StorageFull.into() }
}

fn missing_file_error() -> SnapshotError {
    SnapshotError::Missing { path: "snap".into() }
}

#[test]
fn a_snapshot_that_fails_is_tried_again_after_a_pause() {
    let mut cluster = TestCluster::new(1, Limits::default(), Some(1_000));
    let session = cluster.open_session(0);
    for sequence in 1..=12 {
        let _full = cluster.call(0, append_request(session, sequence, "0123456789"));
    }
    assert_eq!(cluster.nodes[0].1.jobs.len(), 1);
    cluster.step(0, ReplicaInput::SnapshotWritten(Err(no_space_error())));
    assert_eq!(cluster.nodes[0].1.jobs.len(), 1, "not at once");
    cluster.run_ticks(110);
    assert_eq!(cluster.nodes[0].1.jobs.len(), 2);
}

/// The disk may have room for more log, but the log has reached its bound and cannot be compacted.
#[test]
fn a_disk_without_space_for_a_snapshot_is_reported_as_full() {
    let mut cluster = TestCluster::new(1, Limits::default(), Some(1_000));
    let session = cluster.open_session(0);
    let mut last = Ok(ResponseBody::Closed);
    for sequence in 1..=40 {
        last = cluster.call(0, append_request(session, sequence, "0123456789"));
        if last.is_err() {
            break;
        }
    }
    assert_eq!(last, Err(Refusal::Busy), "the snapshot is being written");
    for (written, refusal) in
        [(Err(no_space_error()), Refusal::NoSpace), (Err(missing_file_error()), Refusal::Busy)]
    {
        cluster.step(0, ReplicaInput::SnapshotWritten(written));
        assert_eq!(cluster.nodes[0].0.status().no_space, refusal == Refusal::NoSpace);
        assert_eq!(cluster.call(0, append_request(session, 41, "0123456789")), Err(refusal));
    }
}

#[test]
fn a_snapshot_that_found_no_space_is_retried_although_the_log_is_short() {
    let mut cluster = TestCluster::new(1, Limits::default(), Some(1_000));
    let session = cluster.open_session(0);
    cluster.step(0, ReplicaInput::NoSpace(true));
    for sequence in 1..=6 {
        let _refused = cluster.call(0, append_request(session, sequence, "0123456789"));
    }
    assert_eq!(cluster.nodes[0].1.jobs.len(), 1, "a full disk makes a snapshot due early");
    cluster.step(0, ReplicaInput::SnapshotWritten(Err(no_space_error())));
    cluster.step(0, ReplicaInput::NoSpace(false));
    assert!(cluster.nodes[0].0.status().no_space);
    cluster.run_ticks(110);
    assert_eq!(cluster.nodes[0].1.jobs.len(), 2, "though the log is far from its bound");
}

#[test]
fn the_responses_that_a_follower_queues_behind_a_hanging_sync_are_bounded() {
    let mut cluster = TestCluster::of_three();
    let leader = cluster.leader();
    let follower = (leader + 1) % 3;
    cluster.stalled_disks = vec![follower];
    let term = cluster.nodes[leader].0.soft_state().term.next();
    let heartbeat = |round| ReplicaInput::Peer {
        from: member_at(leader),
        message: Message { term, body: MessageBody::Heartbeat { commit: Index(0), round } },
    };
    (0..10_000).for_each(|round| cluster.step(follower, heartbeat(round)));
    cluster.nodes[follower].1.sent.clear();
    cluster.stalled_disks.clear();
    while cluster.complete_sync(follower) {}
    let sent = cluster.nodes[follower].1.sent.len();
    assert!((1..=4_100).contains(&sent), "{sent} answers were kept");
}

/// Lets the disk of the node `at` hang, and sends the leader one write.
fn hang_with_one_write(cluster: &mut TestCluster, at: usize) {
    let leader = cluster.leader();
    let session = cluster.open_session(leader);
    cluster.stalled_disks = vec![at];
    cluster.send_request(leader, append_request(session, 1, "a"));
    cluster.run_until_idle();
}

#[test]
fn a_node_whose_log_hangs_names_its_disk_after_five_seconds_and_until_the_disk_answers() {
    // A single node, a leader, and a follower.
    for (count, after_leader) in [(1, 0), (3, 0), (3, 1)] {
        let mut cluster = TestCluster::new(count, Limits::default(), None);
        let hanging = (cluster.leader() + after_leader) % cluster.nodes.len();
        hang_with_one_write(&mut cluster, hanging);

        cluster.run_ticks(STALL_TICKS - 10);
        assert_eq!(cluster.stall(hanging), (None, Vec::new()));
        cluster.run_ticks(20);
        assert_eq!(cluster.stall(hanging), (Some(HANGING_LOG_MESSAGE.into()), vec!["disk_now".into()]));

        for other in (0..cluster.nodes.len()).filter(|at| *at != hanging) {
            assert_eq!(cluster.stall(other), (None, Vec::new()));
            let leader = cluster.leader();
            let session = cluster.open_session(leader);
            cluster.call(leader, append_request(session, 1, "b")).expect("two members are a quorum");
        }

        cluster.stalled_disks.clear();
        cluster.run_ticks(100);
        assert_eq!(cluster.stall(hanging), (None, Vec::new()));
        let digest = |at: usize| cluster.nodes[at].0.map().digest().unwrap();
        assert_eq!(digest(hanging), digest(cluster.leader()));
    }
}

#[test]
fn a_disk_that_is_never_idle_but_finishes_its_syncs_does_not_count_as_hanging() {
    let mut cluster = TestCluster::new(1, Limits::default(), None);
    let session = cluster.open_session(0);
    cluster.send_request(0, append_request(session, 1, "a"));

    for sequence in 2..6 {
        cluster.stalled_disks = vec![0];
        cluster.send_request(0, append_request(session, sequence, "a"));
        cluster.run_ticks(STALL_TICKS - 10);
        assert_eq!(cluster.stall(0), (None, Vec::new()));

        cluster.stalled_disks.clear();
        assert!(cluster.complete_sync(0));
        assert!(!cluster.nodes[0].1.submitted.is_empty());
    }
}

#[test]
fn a_write_that_waits_for_space_does_not_count_as_hanging() {
    let mut cluster = TestCluster::new(1, Limits::default(), None);
    hang_with_one_write(&mut cluster, 0);
    cluster.step(0, ReplicaInput::NoSpace(true));
    cluster.run_ticks(STALL_TICKS + 10);
    assert_eq!(cluster.stall(0), (None, Vec::new()));
}
