//! Nodes with empty logs: three that begin a cluster together, and one that comes back on another disk.

use raftmap_storage::types::SnapshotId;

use super::*;
use crate::kv::{
    Image, Select, Selected, SnapshotDecoder, Transact, Transacted, Transaction, Wanted, WantedKey,
};
use crate::node::replica::Arrived;
use crate::raft::membership::request::{AdminError, AdminRequest, Joiner, WantedRole};

/// A node whose log is empty, and which may begin a cluster of three.
pub(super) fn empty(id: u64, disk: u8) -> (Replica, Tray) {
    empty_within(None, Version::V2, (id, disk), |config| config)
}

fn empty_within(
    max_raft_state: Option<u64>,
    max_protocol: Version,
    (id, disk): (u64, u8),
    adjust: fn(ReplicaConfig) -> ReplicaConfig,
) -> (Replica, Tray) {
    let (mut plan, disk) = (Plan::empty(id).on(disk), DiskId([disk; 16]));
    plan.max_protocol = max_protocol;
    let membership = Membership { voters: (1..=3).map(NodeId).collect() };
    let addresses = membership.voters.iter().map(|id| (*id, address(*id).into())).collect();
    let raft = Config { disk, max_protocol, addresses, ..raft_config(id, max_raft_state) };
    let raft = Raft::new(raft, Restored::default()).expect("valid");
    let replica =
        replica_of(&plan, raft, Limits::default(), adjust(replica_config(&membership, max_raft_state)));
    (replica, Tray { disk, ..Tray::default() })
}

impl World {
    pub(super) fn incarnation(&self, at: usize) -> Incarnation {
        Incarnation { disk: self.nodes[at].1.disk, ..member(at) }
    }

    /// One node connects to all others.
    pub(super) fn connect(&mut self, at: usize) {
        for other in (0..3).filter(|other| *other != at) {
            let (theirs, ours) = (self.handshake(other, at), self.handshake(at, other));
            self.step(at, theirs);
            self.step(other, ours);
        }
    }

    /// Does the jobs of snapshots as a node's threads do.
    pub(super) fn carry_snapshots(&mut self, at: usize) {
        for job in std::mem::take(&mut self.nodes[at].1.jobs) {
            match job {
                Job::WriteSnapshot { image, configuration } => {
                    assert_eq!(configuration.cluster_version, Version::V2, "no other fills an empty log");
                    let snapshot = SnapshotId { position: image.applied(), length: 1, digest: [0; 32] };
                    self.nodes[at].1.written = Some((image, configuration));
                    self.step(at, Input::SnapshotWritten(Ok(snapshot)));
                }
                Job::SendSnapshot { peer, term, snapshot, .. } => {
                    let (image, configuration) = self.nodes[at].1.written.as_ref().expect("it was written");
                    let (map, configuration) = (map_of(image), configuration.clone());
                    let arrived = Arrived {
                        from: member(at).id,
                        term,
                        snapshot,
                        configuration,
                        map,
                        streamed_bytes: None,
                    };
                    self.step(at, Input::SnapshotSent { peer, result: Ok(snapshot) });
                    self.step(peer.id.0 as usize - 1, Input::SnapshotArrived(Box::new(arrived)));
                }
                other => panic!("{other:?}"),
            }
        }
    }
}

fn map_of(image: &Image) -> StateMachine {
    let mut restore = SnapshotDecoder::new();
    image.chunks().map(Result::unwrap).for_each(|chunk| restore.feed(&chunk).expect("sound"));
    restore.finish().expect("whole")
}

pub(super) fn founded() -> World {
    founded_within(None)
}

/// With this bound on each node's log.
pub(super) fn founded_within(max_raft_state: Option<u64>) -> World {
    founded_with(max_raft_state, [Version::V2; 3])
}

/// With each node's newest protocol too.
pub(super) fn founded_with(max_raft_state: Option<u64>, protocols: [Version; 3]) -> World {
    founded_as(max_raft_state, protocols, |config| config)
}

/// With other settings for each replica too.
pub(super) fn founded_as(
    max_raft_state: Option<u64>,
    protocols: [Version; 3],
    adjust: fn(ReplicaConfig) -> ReplicaConfig,
) -> World {
    let nodes = (1..=3)
        .zip(protocols)
        .map(|(id, protocol)| empty_within(max_raft_state, protocol, (id, id as u8), adjust))
        .collect();
    let mut world = World::still(nodes);
    world.run(100);
    assert!(world.nodes.iter().all(|(replica, _)| !replica.raft().has_begun()), "nobody has said hello");
    (0..3).for_each(|at| world.connect(at));
    world.run(200);
    world
}

#[test]
fn founders_that_have_met_begin_and_name_their_disks() {
    let world = founded();
    let incarnations: Vec<Incarnation> = (0..3).map(|at| world.incarnation(at)).collect();
    for (replica, tray) in &world.nodes {
        assert!(replica.raft().configuration().voters().eq(incarnations.iter().copied()));
        assert_eq!(tray.reconnects, 1, "others met an empty disk, which nobody remembers");
    }
}

/// Its cluster may allow more than the defaults that it has until then.
#[test]
fn an_empty_node_calls_no_write_too_large() {
    let mut world = World::still(vec![empty(1, 1)]);
    let (session, key, value) = (SessionId(1), Bytes::from(vec![b'k'; 5_000]), Bytes::new());
    let transaction = Transaction::new().put(key.clone(), "");
    for ask in [
        Ask::Write(Write {
            id: RequestId { session, sequence: 1, acked_below: 1 },
            command: Command::Put { key, value },
        }),
        Ask::Transact(Transact { id: RequestId { session, sequence: 1, acked_below: 1 }, transaction }),
    ] {
        assert_eq!(world.call(0, ask), Err(Refusal::NotLeader { leader: None }));
    }
}

#[test]
fn members_that_all_know_of_transactions_carry_them_out() {
    let mut world = founded();
    let leader = world.leader();
    let session = world.open(leader);
    let transaction = Transaction::new().append("k", "a").add("n", 3);
    let ask = Ask::Transact(Transact { id: RequestId { session, sequence: 1, acked_below: 1 }, transaction });
    let done = world.call(leader, ask.clone());
    assert!(
        matches!(done, Ok(Answer::Transacted { result: Ok(Transacted::Done { number: 3, .. }), .. })),
        "{done:?}"
    );
    assert_eq!(world.call(leader, ask), done);
    world.run(10);
    let digests = world.nodes.iter().map(|(replica, _)| replica.map().digest().unwrap()).collect::<Vec<_>>();
    assert!(digests.iter().all(|digest| *digest == digests[0]));
    let wanted = Wanted::Keys(["n", "k"].map(|key| WantedKey(Bytes::from(key))).into());
    match world.call(leader, Ask::Read(Query::Select(Select { conditions: Vec::new(), wanted }))) {
        Ok(Answer::Selected { selected: Selected::Values(values), .. }) => {
            assert_eq!(values.into_iter().flatten().map(|found| found.value).collect::<Vec<_>>(), ["3", "a"]);
        }
        other => panic!("{other:?}"),
    }
}

#[test]
fn a_node_on_another_disk_is_filled_and_votes_again() {
    let mut world = founded();
    let leader = world.leader();
    let session = world.open(leader);
    world.call(leader, append(session, 1, "a")).expect("it leads");
    let lost = (leader + 1) % 3;
    world.nodes[lost] = empty(lost as u64 + 1, 77);
    world.connect(lost);
    let joiner = Joiner {
        incarnation: world.incarnation(lost),
        max_protocol: Version::V2,
        address: address(member(lost).id).into(),
        wanted_role: WantedRole::Vote { replacing: None },
        origin: None,
    };
    let join = Ask::AdminRequest(AdminRequest::Join(joiner));
    let refusal = world.call(leader, join.clone());
    assert!(matches!(refusal, Err(Refusal::AdminRequest(AdminError::Taken { .. }))), "{refusal:?}");
    world.run(1_000);
    let refusal = world.call(lost, Ask::Stale(get()));
    assert!(matches!(refusal, Err(Refusal::NotLeader { .. })), "it knows of nothing yet: {refusal:?}");
    let mut rounds = 0;
    while !world.nodes[leader].0.raft().configuration().has_vote(world.incarnation(lost)) {
        let _under_way = world.call(leader, join.clone());
        world.run(10);
        world.carry_snapshots(leader);
        rounds += 1;
        assert!(rounds < 100, "{:?}", world.nodes[leader].0.raft().waits_for());
    }
    world.run(10);
    assert_eq!(value(world.call(lost, Ask::Stale(get()))), "a");
    let watch = world.ask(lost, super::following::watch("k", session.0));
    let answer = world.answer(lost, watch);
    assert!(
        matches!(answer, Some(Err(Refusal::NotLeader { .. }))),
        "a snapshot tells no changes: {answer:?}"
    );
    assert_eq!(
        world.nodes[leader].0.raft().snapshot_index(),
        Index(0),
        "without a bound its log stays whole"
    );
}

#[test]
fn an_image_has_no_configuration_that_may_still_be_cut() {
    let mut world = founded();
    let leader = world.leader();
    world.stuck = vec![0, 1, 2];
    world.ask(leader, Ask::AdminRequest(AdminRequest::Revoke([1; 32])));
    world.ask(leader, Ask::Image { at_least: Index(0) });
    let (replica, tray) = &world.nodes[leader];
    let Some(Job::HoldImage { configuration, .. }) = tray.jobs.last() else { panic!("{:?}", tray.jobs) };
    assert_eq!((replica.raft().configuration().revoked.len(), configuration.revoked.len()), (1, 0));
}

/// etcd#15247, etcd#12528: renewals that a leader keeps to itself. redis#187: replicas that expire by themselves.
#[test]
fn a_life_is_renewed_and_ended_by_entries_alone() {
    let mut world = founded();
    let (leader, life) = (world.leader(), Duration::from_secs(1));
    let session = world.open(leader);
    let ask = |sequence, transaction| {
        Ask::Transact(Transact { id: RequestId { session, sequence, acked_below: 1 }, transaction })
    };
    let copies = |world: &World| {
        world.nodes.iter().filter(|(replica, _)| replica.map().get(b"k").unwrap().is_some()).count()
    };
    world.call(leader, ask(1, Transaction::new().put_for("k", "", life))).expect("done");
    world.stuck = vec![0, 1, 2];
    let renewal = world.ask(leader, ask(2, Transaction::new().touch("k", life)));
    world.run(5);
    assert_eq!(world.answer(leader, renewal), None, "no disk has it");
    (world.stuck, world.cut) = (Vec::new(), vec![0, 1, 2]);
    world.run(1_000);
    assert_eq!(copies(&world), 3, "an outage ends nothing");
    world.cut.clear();
    world.run(80);
    assert_eq!(copies(&world), 3, "as much is left as before");
    world.run(150);
    assert_eq!(copies(&world), 0);
}

#[test]
fn a_key_expires_though_no_leader_lasts_for_its_ttl() {
    let mut world = founded();
    let leader = world.leader();
    let (session, transaction) =
        (world.open(leader), Transaction::new().put_for("k", "", Duration::from_secs(7)));
    world
        .call(
            leader,
            Ask::Transact(Transact { id: RequestId { session, sequence: 1, acked_below: 1 }, transaction }),
        )
        .expect("done");
    for _ in 0..8 {
        world.run(300);
        world.cut = vec![world.leader()];
        world.run(100);
        world.cut.clear();
    }
    world.run(50);
    assert!(world.nodes.iter().all(|(replica, _)| replica.map().get(b"k").unwrap().is_none()));
}
