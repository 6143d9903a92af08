//! Membership changes under the faults of `random`: new nodes, disks that are replaced under their old ids, removed voters, and
//! leadership transfers.

use std::collections::BTreeSet;

use bytes::Bytes;
use raftmap_storage::random::Lcg;
use raftmap_storage::types::{ClusterId, NodeId, Position};

use super::harness::cluster::{Cluster, address};
use crate::raft::membership::configuration::{ClusterUuid, Configuration, Member, Role};
use crate::raft::membership::request::{AdminError, AdminRequest, JoinRequest, JoinerWantedRole};
use crate::raft::{ChangeError, Incarnation, Raft};

/// A member of a configuration.
pub(super) fn member(incarnation: Incarnation, role: Role) -> Member {
    Member { disk: incarnation.disk, role, address: Some(address(incarnation.id)) }
}

/// A node's join request.
pub(super) fn joiner(cluster: &Cluster, id: NodeId, wanted_role: JoinerWantedRole) -> JoinRequest {
    let configuration = cluster.members[&id].raft.as_ref().unwrap().configuration();
    let origin = (!configuration.members.is_empty()).then_some(configuration.origin);
    JoinRequest { incarnation: cluster.incarnation(id), address: address(id), wanted_role, origin }
}

/// The id of a cluster that a test founds.
pub(super) const CLUSTER_ID: ClusterUuid = ClusterUuid::from_bytes([8; 16]);

/// Founds a cluster in a core's empty log.
pub(super) fn found(raft: &mut Raft) {
    raft.bootstrap(ClusterId::default(), Bytes::new(), CLUSTER_ID).unwrap();
}

/// Requests a change to these members, as a joint configuration if the voters change.
pub(super) fn request_change(
    cluster: &mut Cluster,
    leader: NodeId,
    mut next: Configuration,
) -> Result<Position, ChangeError> {
    let raft = cluster.raft(leader).unwrap();
    let before = raft.configuration().clone();
    if before.has_disk_ids() && !next.voters().eq(before.voters()) {
        next.outgoing = before.incoming_voters();
    }
    raft.propose_configuration(&next)
}

/// One random membership event.
pub(super) fn random_membership_event(cluster: &mut Cluster, rng: &mut Lcg) {
    let id = NodeId(rng.below(cluster.members.len()) as u64 + 1);
    if rng.per_mille(3) && cluster.members.len() < 7 {
        cluster.join(NodeId(cluster.members.len() as u64 + 1), None);
    }
    if rng.per_mille(3) && can_lose_disk(cluster, id) {
        cluster.join(id, None);
    }
    let Some(leader) = cluster.leader() else { return };
    if rng.per_mille(20) && can_lose_disk(cluster, id) {
        let _under_way = cluster.raft(leader).unwrap().admin_request(&AdminRequest::Remove(id));
    }
    if rng.per_mille(5) {
        cluster.raft(leader).unwrap().transfer_leadership();
    }
    if rng.per_mille(200) && cluster.members[&id].raft.is_some() {
        request_join(cluster, leader, id);
    }
    cluster.process_ready(leader);
}

/// Whether the committed entries and any change in progress survive the loss of this node's disk.
fn can_lose_disk(cluster: &Cluster, id: NodeId) -> bool {
    let last = cluster.committed_entries.last().map_or(Position::ZERO, |entry| entry.position);
    let has_begun = |id: NodeId| cluster.members[&id].disk.last() != Position::ZERO;
    let remains = |incarnation: Incarnation| {
        incarnation.id != id && cluster.is_on_disk(incarnation, last) && has_begun(incarnation.id)
    };
    let does_without = |configuration: &Configuration| configuration.is_quorum(remains);
    let in_use = cluster
        .members
        .values()
        .filter_map(|member| member.raft.as_ref())
        .map(|raft| raft.configuration().clone());
    let on_disks = cluster.ids().into_iter().map(|other| cluster.newest_on_disk(other));
    in_use.chain(on_disks).all(|configuration| {
        does_without(&configuration) && does_without(&with_joiners_promoted(&configuration))
    })
}

/// The configuration with all joiners promoted, which may be appended at any moment.
fn with_joiners_promoted(configuration: &Configuration) -> Configuration {
    let mut entered = configuration.clone();
    let joining = entered.members.values_mut().filter(|member| matches!(member.role, Role::Joining { .. }));
    joining.for_each(|member| member.role = Role::Voter);
    entered
}

/// Sends a node's join request, and acts on the response as an operator would.
pub(super) fn request_join(cluster: &mut Cluster, leader: NodeId, id: NodeId) {
    let joiner = AdminRequest::Join(joiner(cluster, id, JoinerWantedRole::Vote { replacing: None }));
    let incarnation = cluster.incarnation(id);
    let incarnations: Vec<Incarnation> =
        cluster.ids().into_iter().map(|id| cluster.incarnation(id)).collect();
    let raft = cluster.raft(leader).unwrap();
    if raft.configuration().is_static() {
        let others = incarnations.into_iter().filter(|incarnation| incarnation.id != leader);
        others.for_each(|incarnation| raft.on_peer_connected(incarnation, ([127, 0, 0, 1], 7000).into()));
        let _under_way = raft.admin_request(&AdminRequest::Revoke([1; 32]));
        return;
    }
    // The node's previous disk is lost. Remove it without waiting for its timeout.
    if raft.configuration().disk_of(id).is_some_and(|disk| disk != incarnation.disk) {
        let _under_way = raft.admin_request(&AdminRequest::Remove(id));
        return;
    }
    match raft.admin_request(&joiner) {
        Ok(()) | Err(AdminError::UnderWay { .. } | AdminError::NoMajority { .. }) => {}
        Err(AdminError::Closed { .. }) => _ = raft.admin_request(&AdminRequest::Allow(id)),
        Err(AdminError::Retired { .. }) => cluster.join(id, None),
        Err(error) => panic!("n{leader} answers n{id}: {error}"),
    }
}

/// Whether a node with an empty log accepts this member's snapshot: it must have disk ids once the cluster has them.
pub(super) fn has_snapshot_for_joiners(cluster: &Cluster, id: NodeId) -> bool {
    let is_static = cluster.members[&id].raft.as_ref().is_none_or(|raft| raft.configuration().is_static());
    cluster.snapshot_configuration(id).has_disk_ids() || is_static
}

/// Whether all nodes are voters, and no configuration is joint.
pub(super) fn are_all_voters(cluster: &Cluster) -> bool {
    let configurations =
        cluster.members.values().filter_map(|member| member.raft.as_ref()).map(|raft| raft.configuration());
    let votes = |configuration: &Configuration| {
        let voters: BTreeSet<Incarnation> = configuration.voters().collect();
        !configuration.is_joint()
            && cluster.ids().into_iter().all(|id| voters.contains(&cluster.incarnation(id)))
    };
    configurations.into_iter().all(|configuration| votes(configuration))
}
