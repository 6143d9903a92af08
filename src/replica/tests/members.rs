//! Three members with their own disk ids, one of which comes back on another disk.

use raftmap_storage::types::SnapshotId;

use super::*;
use crate::kv::{
    ConditionalSelect, SelectResult, SelectTarget, SelectedKey, SnapshotDecoder, SnapshotImage, Transact,
    Transacted, Transaction,
};
use crate::raft::membership::request::{AdminError, AdminRequest, JoinRequest, JoinerWantedRole};
use crate::replica::machine::ReceivedSnapshot;

fn three_voters() -> StaticMembership {
    StaticMembership { voters: (1..=3).map(NodeId).collect() }
}

/// A node of a cluster of three whose log is empty.
pub(super) fn empty_node(id: u64, disk: u8) -> (Replica, RecordingEffects) {
    node_with_log((id, disk), PersistedRaftState::default(), replica_config(&three_voters(), None))
}

fn node_with_log(
    (id, disk): (u64, u8),
    log: PersistedRaftState,
    config: ReplicaConfig,
) -> (Replica, RecordingEffects) {
    let (setup, disk) = (NodeSetup::empty(id).on_disk(disk), DiskId([disk; 16]));
    let addresses = config.addresses.iter().map(|(id, address)| (*id, (*address).into())).collect();
    let raft = Raft::new(RaftConfig { disk, addresses, ..raft_config(id, config.max_raft_state) }, log)
        .expect("valid");
    let replica = replica_from_setup(&setup, raft, Limits::default(), config);
    (replica, RecordingEffects { disk, ..RecordingEffects::default() })
}

impl TestCluster {
    pub(super) fn incarnation(&self, at: usize) -> Incarnation {
        Incarnation { disk: self.nodes[at].1.disk, ..member_at(at) }
    }

    /// One node connects to all others.
    pub(super) fn connect_to_all(&mut self, at: usize) {
        for other in (0..3).filter(|other| *other != at) {
            let (theirs, ours) = (self.handshake_input(other, at), self.handshake_input(at, other));
            self.step(at, theirs);
            self.step(other, ours);
        }
    }

    /// Does the jobs of snapshots as a node's threads do.
    pub(super) fn run_snapshot_jobs(&mut self, at: usize) {
        for job in std::mem::take(&mut self.nodes[at].1.jobs) {
            match job {
                BackgroundJob::WriteSnapshot { image, configuration } => {
                    let snapshot = SnapshotId { position: image.applied(), length: 1, digest: [0; 32] };
                    self.nodes[at].1.last_snapshot = Some((image, configuration));
                    self.step(at, ReplicaInput::SnapshotWritten(Ok(snapshot)));
                }
                BackgroundJob::SendSnapshot { peer, term, snapshot, .. } => {
                    let (image, configuration) =
                        self.nodes[at].1.last_snapshot.as_ref().expect("it was written");
                    let (map, configuration) = (map_from_image(image), configuration.clone());
                    let arrived = ReceivedSnapshot {
                        from: member_at(at).id,
                        term,
                        snapshot,
                        configuration,
                        map,
                        streamed_bytes: None,
                    };
                    self.step(at, ReplicaInput::SnapshotSent { peer, result: Ok(snapshot) });
                    self.step(peer.id.0 as usize - 1, ReplicaInput::SnapshotArrived(Box::new(arrived)));
                }
                other => panic!("{other:?}"),
            }
        }
    }
}

fn map_from_image(image: &SnapshotImage) -> StateMachine {
    let mut restore = SnapshotDecoder::new();
    image.chunks().map(Result::unwrap).for_each(|chunk| restore.feed(&chunk).expect("sound"));
    restore.finish().expect("whole")
}

pub(super) fn bootstrapped_cluster() -> TestCluster {
    cluster_with_log_bound(None)
}

/// With this bound on each node's log.
pub(super) fn cluster_with_log_bound(max_raft_state: Option<u64>) -> TestCluster {
    cluster_with_config(max_raft_state, |config| config)
}

/// With other settings for each replica too.
pub(super) fn cluster_with_config(
    max_raft_state: Option<u64>,
    adjust: fn(ReplicaConfig) -> ReplicaConfig,
) -> TestCluster {
    let configuration = configuration_of(&three_voters());
    cluster_of(
        vec![(Index(0), Arc::new(configuration))],
        adjust(replica_config(&three_voters(), max_raft_state)),
        &[],
    )
}

/// Starts three connected members whose logs have these configurations. The messages of the `absent` ones are lost.
fn cluster_of(
    configurations: Vec<(Index, Arc<Configuration>)>,
    config: ReplicaConfig,
    absent: &[usize],
) -> TestCluster {
    let log = || PersistedRaftState {
        configurations: configurations.clone(),
        ..recovered_log((1, 0), &three_voters(), Limits::default())
    };
    let mut cluster = TestCluster::unstarted(
        (1..=3).map(|id| node_with_log((id, id as u8), log(), config.clone())).collect(),
    );
    cluster.partitioned = absent.to_vec();
    (0..3).for_each(|at| cluster.connect_to_all(at));
    cluster.run_ticks(200);
    cluster
}

/// A configuration names each voter's data directory, which the leader knows only from the voter itself.
#[test]
fn a_log_of_cluster_version_1_takes_writes_only_once_all_voters_have_answered_and_it_is_raised() {
    let mut cluster = cluster_of(Vec::new(), replica_config(&three_voters(), None), &[2]);
    let leader = cluster.leader();
    assert_eq!(value_of(cluster.call(leader, RequestBody::Read(get_query()))), "");
    let refusal = cluster.call(leader, RequestBody::Open);
    assert!(format!("{refusal:?}").contains("no answer from node 3"), "{refusal:?}");
    assert!(cluster.nodes[leader].0.raft().configuration().is_static());

    cluster.partitioned.clear();
    cluster.run_ticks(100);
    cluster.open_session(cluster.leader());
    let incarnations = Vec::from_iter((0..3).map(|at| cluster.incarnation(at)));
    for (replica, _) in &cluster.nodes {
        let configuration = replica.raft().configuration();
        assert!(configuration.voters().eq(incarnations.iter().copied()));
    }
}

/// Its cluster may allow more than the defaults that it has until then.
#[test]
fn a_node_with_an_empty_log_asks_for_init_instead_of_calling_a_write_too_large() {
    let mut cluster = TestCluster::unstarted(vec![empty_node(1, 1)]);
    let (session, key, value) = (SessionId(1), Bytes::from(vec![b'k'; 5_000]), Bytes::new());
    let transaction = Transaction::new().put(key.clone(), "");
    for request in [
        RequestBody::Write(Write {
            id: RequestId { session, sequence: 1, acked_below: 1 },
            command: Command::Put { key, value },
        }),
        RequestBody::Transact(Transact {
            id: RequestId { session, sequence: 1, acked_below: 1 },
            transaction,
        }),
    ] {
        let refusal = cluster.call(0, request);
        assert!(
            matches!(&refusal, Err(Refusal::NotServing { why, .. }) if why.contains("`admin::init`")),
            "{refusal:?}"
        );
    }
}

#[test]
fn a_transaction_is_executed_once_on_all_members() {
    let mut cluster = bootstrapped_cluster();
    let leader = cluster.leader();
    let session = cluster.open_session(leader);
    let transaction = Transaction::new().append("k", "a").add("n", 3);
    let request = RequestBody::Transact(Transact {
        id: RequestId { session, sequence: 1, acked_below: 1 },
        transaction,
    });
    let done = cluster.call(leader, request.clone());
    assert!(
        matches!(done, Ok(ResponseBody::Transacted { result: Ok(Transacted::Done { number: 3, .. }), .. })),
        "{done:?}"
    );
    assert_eq!(cluster.call(leader, request), done);
    cluster.run_ticks(10);
    let digests =
        cluster.nodes.iter().map(|(replica, _)| replica.map().digest().unwrap()).collect::<Vec<_>>();
    assert!(digests.iter().all(|digest| *digest == digests[0]));
    let wanted = SelectTarget::Keys(["n", "k"].map(|key| SelectedKey(Bytes::from(key))).into());
    match cluster
        .call(leader, RequestBody::Read(Query::Select(ConditionalSelect { conditions: Vec::new(), wanted })))
    {
        Ok(ResponseBody::Selected { selected: SelectResult::Values(values), .. }) => {
            assert_eq!(values.into_iter().flatten().map(|found| found.value).collect::<Vec<_>>(), ["3", "a"]);
        }
        other => panic!("{other:?}"),
    }
}

#[test]
fn a_member_with_a_new_disk_gets_a_snapshot_and_votes_again() {
    let mut cluster = bootstrapped_cluster();
    let leader = cluster.leader();
    let session = cluster.open_session(leader);
    cluster.call(leader, append_request(session, 1, "a")).expect("it leads");
    let lost = (leader + 1) % 3;
    cluster.nodes[lost] = empty_node(lost as u64 + 1, 77);
    cluster.connect_to_all(lost);
    let joiner = JoinRequest {
        incarnation: cluster.incarnation(lost),
        address: address(member_at(lost).id).into(),
        wanted_role: JoinerWantedRole::Vote { replacing: None },
        origin: None,
    };
    let join = RequestBody::AdminRequest(AdminRequest::Join(joiner));
    let refusal = cluster.call(leader, join.clone());
    assert!(matches!(refusal, Err(Refusal::AdminRequest(AdminError::Taken { .. }))), "{refusal:?}");
    cluster.run_ticks(1_000);
    let refusal = cluster.call(lost, RequestBody::Stale(get_query()));
    assert!(
        matches!(refusal, Err(Refusal::NotLeader { .. } | Refusal::NotServing { .. })),
        "its log is still empty: {refusal:?}"
    );
    let mut rounds = 0;
    while !cluster.nodes[leader].0.raft().configuration().has_vote(cluster.incarnation(lost)) {
        let _under_way = cluster.call(leader, join.clone());
        cluster.run_ticks(10);
        cluster.run_snapshot_jobs(leader);
        rounds += 1;
        assert!(rounds < 100, "{:?}", cluster.nodes[leader].0.raft().describe_membership_change_wait());
    }
    cluster.run_ticks(10);
    assert_eq!(value_of(cluster.call(lost, RequestBody::Stale(get_query()))), "a");
    let watch = cluster.send_request(lost, super::following::watch_request("k", session.0));
    let response = cluster.take_response(lost, watch);
    assert!(
        matches!(response, Some(Err(Refusal::NotLeader { .. }))),
        "a snapshot has no history of changes: {response:?}"
    );
    assert_eq!(
        cluster.nodes[leader].0.raft().snapshot_index(),
        Index(0),
        "without a bound its log stays whole"
    );
}

#[test]
fn an_image_of_the_map_has_no_uncommitted_configuration() {
    let mut cluster = bootstrapped_cluster();
    let leader = cluster.leader();
    cluster.stalled_disks = vec![0, 1, 2];
    cluster.send_request(leader, RequestBody::AdminRequest(AdminRequest::Revoke([1; 32])));
    cluster.send_request(leader, RequestBody::Image { at_least: Index(0) });
    let (replica, effects) = &cluster.nodes[leader];
    let Some(BackgroundJob::HoldImage { configuration, .. }) = effects.jobs.last() else {
        panic!("{:?}", effects.jobs)
    };
    assert_eq!((replica.raft().configuration().revoked.len(), configuration.revoked.len()), (1, 0));
}

/// etcd#15247, etcd#12528: renewals that a leader keeps to itself. redis#187: replicas that expire by themselves.
#[test]
fn a_ttl_is_renewed_and_expired_only_by_committed_entries() {
    let mut cluster = bootstrapped_cluster();
    let (leader, ttl) = (cluster.leader(), Duration::from_secs(1));
    let session = cluster.open_session(leader);
    let request = |sequence, transaction| {
        RequestBody::Transact(Transact { id: RequestId { session, sequence, acked_below: 1 }, transaction })
    };
    let copies = |cluster: &TestCluster| {
        cluster.nodes.iter().filter(|(replica, _)| replica.map().get(b"k").unwrap().is_some()).count()
    };
    cluster.call(leader, request(1, Transaction::new().put_for("k", "", ttl))).expect("done");
    cluster.stalled_disks = vec![0, 1, 2];
    let renewal = cluster.send_request(leader, request(2, Transaction::new().touch("k", ttl)));
    cluster.run_ticks(5);
    assert_eq!(cluster.take_response(leader, renewal), None, "no disk has it");
    (cluster.stalled_disks, cluster.partitioned) = (Vec::new(), vec![0, 1, 2]);
    cluster.run_ticks(1_000);
    assert_eq!(copies(&cluster), 3, "no TTL expires during an outage");
    cluster.partitioned.clear();
    cluster.run_ticks(80);
    assert_eq!(copies(&cluster), 3, "the remaining TTL is unchanged");
    cluster.run_ticks(150);
    assert_eq!(copies(&cluster), 0);
}

#[test]
fn a_key_expires_though_no_leader_lasts_for_its_ttl() {
    let mut cluster = bootstrapped_cluster();
    let leader = cluster.leader();
    let (session, transaction) =
        (cluster.open_session(leader), Transaction::new().put_for("k", "", Duration::from_secs(7)));
    cluster
        .call(
            leader,
            RequestBody::Transact(Transact {
                id: RequestId { session, sequence: 1, acked_below: 1 },
                transaction,
            }),
        )
        .expect("done");
    for _ in 0..8 {
        cluster.run_ticks(300);
        cluster.partitioned = vec![cluster.leader()];
        cluster.run_ticks(100);
        cluster.partitioned.clear();
    }
    cluster.run_ticks(50);
    assert!(cluster.nodes.iter().all(|(replica, _)| replica.map().get(b"k").unwrap().is_none()));
}
