//! Clusters in a steady state with node 1 as the leader, for tests that look at one step from there.

use raftmap_storage::types::NodeId;

use super::cluster::{Cluster, Voters, address, config, disk_id};
use crate::raft::membership::configuration::Configuration;
use crate::raft::membership::request::{AdminError, AdminRequest, JoinRequest, JoinerWantedRole};
use crate::raft::tests::members::request_change;
use crate::raft::{Incarnation, Raft, RoleKind};

pub(in crate::raft::tests) const LEADER: NodeId = NodeId(1);
/// Ticks after which a leader no longer counts a silent follower as heard: three quorum checks.
pub(in crate::raft::tests) const UNRESPONSIVE_TICKS: u64 = 30;

pub(in crate::raft::tests) fn node(cluster: &mut Cluster, id: u64) -> &mut Raft {
    cluster.raft(NodeId(id)).unwrap()
}

/// A node on its first disk.
pub(in crate::raft::tests) fn incarnation(id: u64) -> Incarnation {
    Incarnation { id: NodeId(id), disk: disk_id(NodeId(id), 1) }
}

/// Delivers messages until none is left. No time passes.
pub(in crate::raft::tests) fn settle(cluster: &mut Cluster) {
    cluster.ids().into_iter().for_each(|id| cluster.process_ready(id));
    while let Some(envelope) = cluster.network.pop_front() {
        if cluster.members.contains_key(&envelope.to) && !cluster.is_cut(envelope.from.id, envelope.to) {
            cluster.deliver(envelope);
        }
    }
    cluster.check_logs_and_maps();
}

/// Lets time pass on all nodes, and delivers all messages after each tick.
pub(in crate::raft::tests) fn run_ticks(cluster: &mut Cluster, ticks: u64) {
    for _ in 0..ticks {
        cluster.ids().into_iter().for_each(|id| cluster.tick(id));
        settle(cluster);
    }
}

/// Makes node 1 the leader. Afterwards the followers know that its no-op is committed.
pub(in crate::raft::tests) fn elect(cluster: &mut Cluster) {
    while node(cluster, 1).soft_state().role == RoleKind::Follower {
        cluster.tick(LEADER);
    }
    settle(cluster);
    run_ticks(cluster, 3);
    assert_eq!(cluster.leader(), Some(LEADER));
}

/// A cluster whose leader takes writes.
pub(in crate::raft::tests) fn led_cluster(size: u64) -> Cluster {
    let mut cluster = Cluster::new(size, config);
    elect(&mut cluster);
    cluster
}

/// A cluster with a leader, on a stored log. The voters in `down` have not started.
pub(in crate::raft::tests) fn stored_cluster(naming: Voters, size: u64, down: &[u64]) -> Cluster {
    let mut cluster = Cluster::stored(naming, size, config);
    down.iter().for_each(|id| cluster.crash(NodeId(*id), 0));
    elect(&mut cluster);
    cluster
}

/// The leader's newest configuration.
pub(in crate::raft::tests) fn configuration(cluster: &mut Cluster) -> Configuration {
    (**node(cluster, 1).configuration()).clone()
}

/// Appends a configuration and commits it. A joint configuration stays in effect until the next tick.
pub(in crate::raft::tests) fn commit(cluster: &mut Cluster, next: Configuration) {
    let position = request_change(cluster, LEADER, next).unwrap();
    settle(cluster);
    assert_eq!(node(cluster, 1).commit_index(), position.index);
}

/// The leader's response to an admin request. The messages that it causes are delivered afterwards.
pub(in crate::raft::tests) fn request(
    cluster: &mut Cluster,
    admin_request: &AdminRequest,
) -> Result<(), AdminError> {
    let response = node(cluster, 1).admin_request(admin_request);
    settle(cluster);
    response
}

/// Makes a request that takes one round trip, and returns the response to its repetition.
#[track_caller]
pub(in crate::raft::tests) fn request_twice(
    cluster: &mut Cluster,
    admin_request: &AdminRequest,
) -> Result<(), AdminError> {
    let first = request(cluster, admin_request);
    assert!(matches!(first, Err(AdminError::UnderWay { .. })), "{first:?}");
    request(cluster, admin_request)
}

/// A node with an empty log that wants to become a voter.
pub(in crate::raft::tests) fn newcomer(id: u64) -> JoinRequest {
    JoinRequest {
        incarnation: incarnation(id),
        address: address(NodeId(id)),
        wanted_role: JoinerWantedRole::Vote { replacing: None },
        origin: None,
    }
}
