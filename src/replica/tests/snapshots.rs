//! When a replica takes a snapshot, and which received snapshots it installs.

use std::sync::Arc;

use raftmap_storage::types::SnapshotId;

use super::*;
use crate::raft::{Append, RaftStatus};
use crate::replica::machine::ReceivedSnapshot;

#[test]
fn a_snapshot_starts_near_the_log_bound_and_writes_are_refused_until_it_compacts_the_log() {
    let mut cluster = TestCluster::new(1, Limits::default(), Some(1_000));
    let session = cluster.open_session(0);
    let mut sequence = 0;
    let refused = loop {
        sequence += 1;
        if let Err(refusal) = cluster.call(0, append_request(session, sequence, "0123456789")) {
            break refusal;
        }
        assert!(sequence < 100, "the bound holds");
    };
    assert_eq!(refused, Refusal::Busy);
    let status = cluster.nodes[0].0.status();
    assert!((1_700..2_300).contains(&status.raft_state_bytes), "{status:?}");
    let jobs = std::mem::take(&mut cluster.nodes[0].1.jobs);
    let [BackgroundJob::WriteSnapshot { image, .. }] = jobs.as_slice() else { panic!("{jobs:?}") };
    let snapshot = SnapshotId { position: image.applied(), length: 1, digest: [0; 32] };
    cluster.step(0, ReplicaInput::SnapshotWritten(Ok(snapshot)));
    cluster.run_until_idle();
    let status = cluster.nodes[0].0.status();
    assert_eq!(status.snapshot, snapshot.position.index);
    assert!(status.raft_state_bytes < 1_900, "the log below the snapshot is gone: {status:?}");
    cluster.call(0, append_request(session, sequence, "0123456789")).expect("there is room again");
}

#[test]
fn a_snapshot_pauses_for_writes_only_while_the_log_is_below_its_bound() {
    let mut cluster = TestCluster::new(1, Limits::default(), Some(1_000));
    let (session, mut paused_at) = (cluster.open_session(0), Vec::new());
    for sequence in 1.. {
        if cluster.call(0, append_request(session, sequence, "0123456789")).is_err() {
            break;
        }
        if std::mem::take(&mut cluster.nodes[0].1.pauses) > 0 {
            paused_at.push(cluster.nodes[0].0.raft().raft_state_bytes());
        }
    }
    assert!(
        paused_at.len() > 1 && paused_at.iter().all(|bytes| (750..1_000).contains(bytes)),
        "{paused_at:?}"
    );
}

#[test]
fn members_begin_their_first_large_snapshots_a_third_of_a_cycle_apart() {
    const VALUE_BYTES: usize = 32 << 10;
    let mut cluster = TestCluster::new(3, Limits::default(), Some(128 * VALUE_BYTES as u64));
    let leader = cluster.leader();
    let (session, mut begun) = (cluster.open_session(leader), [None; 3]);
    for sequence in 1..100 {
        let command = Command::Put { key: "k".into(), value: vec![0; VALUE_BYTES].into() };
        let write = Write { id: RequestId { session, sequence, acked_below: sequence }, command };
        cluster.call(leader, RequestBody::Write(write)).expect("there is room");
        for ((_, effects), begun) in cluster.nodes.iter().zip(&mut begun) {
            *begun = begun.or(effects.jobs.first().map(|_| sequence));
        }
    }
    assert_eq!(begun, [Some(96), Some(64), Some(32)]);
}

/// Each snapshot writes the whole map, so their frequency determines the disk's load.
#[test]
fn a_log_bound_that_grows_with_the_map_makes_snapshots_less_frequent() {
    const BOUND: u64 = 1_000;
    const MAP: u64 = 20 * BOUND;
    let (limits, membership) = (Limits::default(), StaticMembership { voters: [NodeId(1)].into() });
    let snapshots_in_ten_maps_of_log = |log_growth, free| {
        let raft = raft_with_log((1, 0), 1, &membership, limits, Some(BOUND));
        let config = ReplicaConfig { log_growth, ..replica_config(&membership, Some(BOUND)) };
        let mut cluster = TestCluster::from_replicas(vec![replica_from_setup(
            &NodeSetup::empty(1).on_disk(1),
            raft,
            limits,
            config,
        )]);
        let disk = raftmap_storage::table::DiskUsage { size: free, free, ..Default::default() };
        cluster.nodes[0].0.set_initial_table_state(Some(disk), false);
        let (session, mut logged, mut snapshots) = (cluster.open_session(0), 0, 0);
        for sequence in 1.. {
            let before = cluster.nodes[0].0.raft().raft_state_bytes();
            let command = Command::Put { key: "k".into(), value: "0123456789".into() };
            let write = Write { id: RequestId { session, sequence, acked_below: sequence }, command };
            cluster.call(0, RequestBody::Write(write)).expect("there is room");
            logged += cluster.nodes[0].0.raft().raft_state_bytes() - before;
            for job in std::mem::take(&mut cluster.nodes[0].1.jobs) {
                let BackgroundJob::WriteSnapshot { image, .. } = job else { continue };
                let snapshot = SnapshotId { position: image.applied(), length: MAP, digest: [0; 32] };
                cluster.step(0, ReplicaInput::SnapshotWritten(Ok(snapshot)));
                cluster.run_until_idle();
                snapshots += 1;
            }
            if logged >= 10 * MAP {
                break;
            }
        }
        snapshots
    };
    let kept_to_the_letter = snapshots_in_ten_maps_of_log(LogGrowthPolicy::Fixed, u64::MAX);
    assert!(kept_to_the_letter > 200, "{kept_to_the_letter}");
    assert_eq!(
        snapshots_in_ten_maps_of_log(LogGrowthPolicy::WithinMap, u64::MAX),
        27,
        "one at the bound, then one for 3/8 of the map"
    );
    let long = snapshots_in_ten_maps_of_log(LogGrowthPolicy::Long, u64::MAX);
    assert_eq!(long, 2, "one at the bound, then one for six times a map as small as this");
    let on_small_disk = snapshots_in_ten_maps_of_log(LogGrowthPolicy::Long, 9 * MAP);
    assert_eq!(on_small_disk, 10, "the bound is under a quarter of what two snapshots leave");
}

#[test]
fn log_growth_without_new_entries_also_triggers_a_snapshot() {
    let mut cluster = TestCluster::new(1, Limits::default(), Some(1 << 20));
    cluster.open_session(0);
    let grown = LogSyncReport { log_bytes: 1 << 20, ..LogSyncReport::default() };
    cluster.step(0, ReplicaInput::Durable(grown));
    assert!(matches!(cluster.nodes[0].1.jobs.as_slice(), [BackgroundJob::WriteSnapshot { .. }]));
}

/// Entries that the followers' disks have committed are applied before this disk has them. Under load it may never have
/// all applied entries.
#[test]
fn a_snapshot_is_taken_at_once_and_written_once_its_entries_are_durable_locally() {
    let mut cluster = TestCluster::new(3, Limits::default(), Some(4_000));
    let leader = cluster.leader();
    let session = cluster.open_session(leader);
    cluster.stalled_disks = vec![leader];
    let mut sequence = 1;
    while cluster.nodes[leader].0.raft().raft_state_bytes() < 3_000 {
        cluster.call(leader, append_request(session, sequence, "0123456789")).expect("the others have it");
        sequence += 1;
    }
    let taken = cluster.nodes[leader].0.map().applied().index;
    assert!(cluster.nodes[leader].1.jobs.is_empty(), "its disk is behind");
    cluster.stalled_disks.clear();
    while cluster.nodes[leader].1.jobs.is_empty() {
        cluster.call(leader, append_request(session, sequence, "more")).expect("all have it");
        sequence += 1;
    }
    let [BackgroundJob::WriteSnapshot { image, .. }] = cluster.nodes[leader].1.jobs.as_slice() else {
        panic!("one job")
    };
    assert!(image.applied().index <= taken, "{} was taken when the disk had caught up", image.applied());
}

/// Under load there may always be more to apply.
#[test]
fn a_snapshot_begins_while_there_is_still_more_to_apply() {
    let mut cluster = TestCluster::new(3, Limits::default(), Some(200_000));
    let leader = cluster.leader();
    let follower = (leader + 1) % 3;
    let RaftStatus { term, last, committed, .. } = cluster.nodes[follower].0.raft().status();
    let entry = |index| Entry::new(Position { index: Index(index), term }, no_op_payload());
    let from_leader = |body| ReplicaInput::Peer { from: member_at(leader), message: Message { term, body } };
    for (number, first) in (1..).zip([last.index.0 + 1, last.index.0 + 3_001]) {
        let prev = Position { index: Index(first - 1), term };
        let entries = (first..first + 3_000).map(entry).collect();
        cluster.step(
            follower,
            from_leader(MessageBody::Append(Append { number, prev, commit: committed, entries })),
        );
    }
    cluster.run_until_idle();
    let (now, (replica, effects)) = (cluster.now, &mut cluster.nodes[follower]);
    replica.step(
        now,
        from_leader(MessageBody::Heartbeat { commit: Index(last.index.0 + 6_000), round: 0 }),
        effects,
    );
    assert_eq!(replica.advance(now, effects).expect("no disk"), ReplicaAdvanceOutcome::MoreWork);
    assert!(matches!(effects.jobs.as_slice(), [BackgroundJob::WriteSnapshot { .. }]), "{:?}", effects.jobs);
    while replica.advance(now, effects).expect("no disk") == ReplicaAdvanceOutcome::MoreWork {}
    assert_eq!(replica.map().applied().index.0, last.index.0 + 6_000);
}

#[test]
fn no_second_snapshot_begins_before_the_first_has_compacted_the_log() {
    let mut cluster = TestCluster::new(1, Limits::default(), Some(1_000));
    let session = cluster.open_session(0);
    let mut sequence = 1;
    while cluster.call(0, append_request(session, sequence, "0123456789")).is_ok() {
        sequence += 1;
    }
    let jobs = std::mem::take(&mut cluster.nodes[0].1.jobs);
    let [BackgroundJob::WriteSnapshot { image, .. }] = jobs.as_slice() else { panic!("{jobs:?}") };
    let snapshot = SnapshotId { position: image.applied(), length: 1, digest: [0; 32] };
    cluster.step(0, ReplicaInput::SnapshotWritten(Ok(snapshot)));
    assert!(cluster.nodes[0].1.jobs.is_empty(), "its mark is not durable yet");
}

#[test]
fn the_next_snapshot_is_postponed_during_a_transfer_while_the_log_has_room() {
    let mut cluster = TestCluster::new(3, Limits::default(), Some(8_000));
    let leader = cluster.leader();
    let away = (leader + 1) % 3;
    let session = cluster.open_session(leader);
    cluster.partitioned = vec![away];
    let mut sequence = 0;
    let mut write_up_to = |cluster: &mut TestCluster, bytes: u64| {
        while cluster.nodes[leader].0.raft().raft_state_bytes() < bytes {
            sequence += 1;
            cluster.call(leader, append_request(session, sequence, "0123456789")).expect("a majority has it");
            cluster.run_ticks(1);
        }
    };
    let publish = |cluster: &mut TestCluster, at: usize| {
        let jobs = std::mem::take(&mut cluster.nodes[at].1.jobs);
        let [BackgroundJob::WriteSnapshot { image, .. }] = jobs.as_slice() else { panic!("{jobs:?}") };
        let snapshot = SnapshotId { position: image.applied(), length: 1, digest: [0; 32] };
        cluster.step(at, ReplicaInput::SnapshotWritten(Ok(snapshot)));
        cluster.run_until_idle();
    };
    write_up_to(&mut cluster, 6_000);
    publish(&mut cluster, leader);
    publish(&mut cluster, 3 - leader - away);
    cluster.partitioned.clear();
    cluster.run_ticks(10);
    let jobs = std::mem::take(&mut cluster.nodes[leader].1.jobs);
    assert!(matches!(jobs.as_slice(), [BackgroundJob::SendSnapshot { .. }]), "{jobs:?}");
    cluster.partitioned = vec![away];
    write_up_to(&mut cluster, 11_000);
    assert!(cluster.nodes[leader].1.jobs.is_empty(), "the follower will go on behind the one that is sent");
    write_up_to(&mut cluster, 12_000);
    publish(&mut cluster, leader);
}

/// A follower that lags by more than a multiple of the log's bound gets a snapshot.
#[test]
fn the_in_memory_log_tail_is_bounded_in_proportion_to_the_log_bound() {
    let tail = |bound| crate::server::start::sizes::NodeSizeLimits::new(bound, 1_000).tail_bytes;
    assert_eq!(
        [Some(1_000), Some(1 << 30), Some(u64::MAX), None].map(tail),
        [64_000, 8 << 20, 8 << 20, 8 << 20]
    );
}

/// A leader's snapshot of everything up to `index`, which is of its own term, read into a map.
fn received_snapshot_input(from: usize, term: Term, index: u64, limits: Limits) -> ReplicaInput {
    let configuration = Configuration::from_bootstrap_voters(&(1..=3).map(NodeId).collect());
    snapshot_input_with(Arc::new(configuration), from, term, index, limits)
}

fn snapshot_input_with(
    configuration: Arc<Configuration>,
    from: usize,
    term: Term,
    index: u64,
    limits: Limits,
) -> ReplicaInput {
    let mut map = StateMachine::new(limits);
    (1..=index).for_each(|at| map.skip_entry(Position::new(at, term.0)));
    ReplicaInput::SnapshotArrived(Box::new(ReceivedSnapshot {
        streamed_bytes: None,
        from: NodeId(from as u64 + 1),
        term,
        snapshot: SnapshotId { position: map.applied(), length: 1, digest: [0; 32] },
        configuration,
        map,
    }))
}

impl TestCluster {
    /// The snapshot that the node `from` would have, if its log went on to `index`.
    fn snapshot_input(&self, from: usize, term: Term, index: u64, limits: Limits) -> ReplicaInput {
        let raft = self.nodes[from].0.raft();
        snapshot_input_with(
            raft.with_leaderships(raft.configuration(), raft.commit_index()),
            from,
            term,
            index,
            limits,
        )
    }
}

#[test]
fn of_two_snapshots_received_together_the_newer_is_installed() {
    let mut cluster = TestCluster::of_three();
    let leader = cluster.leader();
    let follower = (leader + 1) % 3;
    let term = cluster.nodes[leader].0.soft_state().term;
    let now = cluster.now;
    let snapshots = [120, 100].map(|index| cluster.snapshot_input(leader, term, index, Limits::default()));
    let (replica, effects) = &mut cluster.nodes[follower];
    snapshots.into_iter().for_each(|snapshot| replica.step(now, snapshot, effects));
    assert_eq!(
        replica.advance(now, effects).expect("the older snapshot is discarded"),
        ReplicaAdvanceOutcome::Done
    );
    assert_eq!(replica.map().applied().index, Index(120));
    // Dropping a large map is slow, so a job does it.
    assert!(
        matches!(effects.jobs.as_slice(), [BackgroundJob::DropMap { .. }, BackgroundJob::DropMap { .. }]),
        "{:?}",
        effects.jobs
    );
}

/// The job that writes a snapshot cannot be stopped. Its result may name an entry that the log no longer has.
#[test]
fn an_own_snapshot_that_is_written_after_a_newer_one_was_installed_is_ignored() {
    const INSTALLED: Index = Index(1_000);
    let mut cluster = TestCluster::new(3, Limits::default(), Some(8_000));
    let leader = cluster.leader();
    let follower = (leader + 1) % 3;
    let term = cluster.nodes[leader].0.soft_state().term;
    let session = cluster.open_session(leader);

    // The follower's log grows until a job begins to write a snapshot.
    let mut sequence = 0;
    while cluster.nodes[follower].1.jobs.is_empty() {
        sequence += 1;
        cluster.call(leader, append_request(session, sequence, "0123456789")).expect("all have it");
        cluster.run_ticks(1);
    }
    let jobs = std::mem::take(&mut cluster.nodes[follower].1.jobs);
    let [BackgroundJob::WriteSnapshot { image, .. }] = jobs.as_slice() else { panic!("{jobs:?}") };
    let own = SnapshotId { position: image.applied(), length: 1, digest: [0; 32] };
    assert!(own.position.index < INSTALLED, "{own:?}");

    // A newer snapshot replaces the follower's log. The leader lacks those entries, so it must not hear of them.
    cluster.partitioned = vec![follower];
    cluster.step(follower, cluster.snapshot_input(leader, term, INSTALLED.0, Limits::default()));
    cluster.run_until_idle();
    assert_eq!(cluster.nodes[follower].0.status().snapshot, INSTALLED);

    // The job ends only now.
    cluster.step(follower, ReplicaInput::SnapshotWritten(Ok(own)));
    let (replica, effects) = &cluster.nodes[follower];
    assert!(effects.submitted.is_empty(), "the older snapshot is not recorded in the log");
    assert_eq!(replica.status().snapshot, INSTALLED);
    assert_eq!(replica.map().applied().index, INSTALLED);
}

/// A snapshot holds only committed entries, which no election undoes. A large one is costly to send again.
#[test]
fn a_snapshot_from_the_previous_terms_leader_is_installed_after_an_election() {
    let (mut replica, mut effects, from_leader) = restarted_follower();
    for input in [
        from_leader(MessageBody::Heartbeat { commit: Index(0), round: 0 }),
        received_snapshot_input(2, Term(1), 120, Limits::default()),
    ] {
        replica.step(Duration::ZERO, input, &mut effects);
        let _wholly = replica.advance(Duration::ZERO, &mut effects).expect("no disk");
    }
    assert_eq!((replica.soft_state().term, replica.map().applied().index), (Term(2), Index(120)));
}

/// Terms never decrease along one log, so such a snapshot is of another history.
#[test]
fn a_snapshot_beyond_the_commit_index_and_of_an_earlier_term_stops_the_node() {
    let mut cluster = TestCluster::of_three();
    let before = cluster.leader();
    let term = cluster.nodes[before].0.soft_state().term;
    cluster.partitioned = vec![before];
    cluster.run_ticks(200);
    let after = (0..3).find(|at| *at != before && cluster.nodes[*at].0.soft_state().role == RoleKind::Leader);
    let follower = 3 - before - after.expect("another leader");
    let now = cluster.now;
    let (replica, effects) = &mut cluster.nodes[follower];
    replica.step(now, received_snapshot_input(before, term, 120, Limits::default()), effects);
    let fault = replica.advance(now, effects).expect_err("two histories");
    assert!(fault.to_string().contains("which is committed"), "{fault}");
    assert!(replica.map().applied().index < Index(120));
}

#[test]
fn a_snapshot_received_without_a_leader_is_installed_under_the_next_leader() {
    let (mut replica, mut effects, from_leader) = restarted_follower();
    let mut hear = |input| {
        replica.step(Duration::ZERO, input, &mut effects);
        let _wholly = replica.advance(Duration::ZERO, &mut effects).expect("no disk");
        (replica.map().applied().index, replica.held_counts().received_snapshots)
    };
    hear(from_leader(MessageBody::Vote { last: Position::new(200, 1), transfer: false }));
    assert_eq!(hear(received_snapshot_input(2, Term(1), 120, Limits::default())), (Index(0), 1));
    assert_eq!(
        hear(received_snapshot_input(2, Term(1), 110, Limits::default())),
        (Index(0), 1),
        "one at a time"
    );
    assert_eq!(hear(from_leader(MessageBody::Heartbeat { commit: Index(0), round: 0 })), (Index(120), 0));
}

#[test]
fn a_received_snapshot_with_other_limits_is_not_installed() {
    let mut cluster = TestCluster::of_three();
    let leader = cluster.leader();
    let follower = (leader + 1) % 3;
    let term = cluster.nodes[leader].0.soft_state().term;
    let limits = Limits { key_bytes: 1, ..Limits::default() };
    cluster.step(follower, cluster.snapshot_input(leader, term, 120, limits));
    assert!(cluster.nodes[follower].0.map().applied().index < Index(120));
    let jobs = &cluster.nodes[follower].1.jobs;
    assert!(jobs.iter().any(|job| matches!(job, BackgroundJob::DropMap { .. })), "{jobs:?}");
}

/// Where nothing commits without the follower that waits, no later snapshot could ever be taken.
#[test]
fn a_damaged_snapshot_file_is_rewritten_even_without_new_entries() {
    let mut cluster = TestCluster::new(3, Limits::default(), Some(8_000));
    let leader = cluster.leader();
    let session = cluster.open_session(leader);
    cluster.partitioned = vec![(leader + 1) % 3];
    let mut sequence = 0;
    while cluster.nodes[leader].1.jobs.is_empty() {
        sequence += 1;
        cluster.call(leader, append_request(session, sequence, "0123456789")).expect("a majority has it");
        cluster.run_ticks(1);
    }
    let mut written = Vec::new();
    for _ in 0..3 {
        let jobs = std::mem::take(&mut cluster.nodes[leader].1.jobs);
        let [BackgroundJob::WriteSnapshot { image, .. }] = jobs.as_slice() else { panic!("{jobs:?}") };
        let snapshot = SnapshotId { position: image.applied(), length: 1, digest: [0; 32] };
        written.push(snapshot);
        cluster.step(leader, ReplicaInput::SnapshotWritten(Ok(snapshot)));
        cluster.run_until_idle();
        cluster.partitioned.clear();
        cluster.run_ticks(10);
        let jobs = std::mem::take(&mut cluster.nodes[leader].1.jobs);
        let [BackgroundJob::SendSnapshot { peer, .. }] = jobs[..] else { panic!("{jobs:?}") };
        cluster.step(leader, ReplicaInput::SnapshotDamaged(snapshot));
        cluster.step(leader, ReplicaInput::SnapshotSent { peer, result: Err(()) });
        cluster.run_ticks(100);
    }
    assert_eq!(written[1], written[2]);
}
