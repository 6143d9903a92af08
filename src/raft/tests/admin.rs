//! An operator's requests: quotas, leadership transfers, revoked keys, removals and other changes of the configuration.

use raftmap_storage::types::NodeId;

use super::harness::steady::{
    LEADER, UNRESPONSIVE_TICKS, commit, configuration, incarnation, led_cluster, node, request,
    request_twice, run_ticks, settle,
};
use super::members::request_change;
use crate::raft::membership::configuration::BAN_LIST_MAX;
use crate::raft::membership::request::{AdminError, AdminRequest, JoinRequest, JoinerWantedRole};
use crate::raft::{ChangeError, entry};

fn under_way(waits_for: &str) -> Result<(), AdminError> {
    Err(AdminError::UnderWay { waits_for: waits_for.into() })
}

#[track_caller]
fn assert_refused(response: Result<(), AdminError>, reason: &str) {
    assert!(matches!(&response, Err(AdminError::Refused(text)) if text.contains(reason)), "{response:?}");
}

#[test]
fn a_request_to_keep_the_leader_is_not_granted_during_a_leadership_transfer() {
    let (mut cluster, stay) = (led_cluster(3), AdminRequest::Lead(Some(LEADER)));
    let leader = node(&mut cluster, 1);
    assert_eq!(leader.admin_request(&stay), Ok(()));
    assert!(!leader.is_transferring_leadership());
    let transfer = under_way("the leadership transfer");
    assert_eq!(leader.admin_request(&AdminRequest::Lead(Some(NodeId(3)))), transfer);
    assert!(leader.is_transferring_leadership());
    assert_eq!(leader.admin_request(&stay), transfer);
    settle(&mut cluster);
    assert_eq!(cluster.leader(), Some(NodeId(3)));
    assert!(!node(&mut cluster, 1).is_transferring_leadership());
}

#[test]
fn a_leadership_transfer_to_an_unresponsive_voter_does_not_start() {
    let mut cluster = led_cluster(3);
    cluster.crash(NodeId(3), 0);
    run_ticks(&mut cluster, UNRESPONSIVE_TICKS);
    assert_eq!(request(&mut cluster, &AdminRequest::Lead(Some(NodeId(3)))), under_way("node 3 to answer"));
    assert!(!node(&mut cluster, 1).is_transferring_leadership());
}

#[test]
fn a_sole_member_refuses_a_leadership_transfer() {
    let mut cluster = led_cluster(1);
    assert_refused(request(&mut cluster, &AdminRequest::Lead(None)), "no other node");
    assert!(!node(&mut cluster, 1).is_transferring_leadership());
}

#[test]
fn the_limit_on_revoked_keys_refuses_only_new_keys() {
    let mut cluster = led_cluster(3);
    let mut next = configuration(&mut cluster);
    next.revoked = (1..BAN_LIST_MAX).map(|byte| [u8::try_from(byte).unwrap(); 32]).collect();
    commit(&mut cluster, next);
    assert_eq!(request_twice(&mut cluster, &AdminRequest::Revoke([0; 32])), Ok(()));
    let full = configuration(&mut cluster);
    assert_eq!(full.revoked.len(), BAN_LIST_MAX);
    let mut new_key = [0; 32];
    new_key[0] = 1;
    assert_refused(request(&mut cluster, &AdminRequest::Revoke(new_key)), "rotate the CA");
    assert_eq!(request(&mut cluster, &AdminRequest::Revoke([7; 32])), Ok(()));
    assert_eq!(configuration(&mut cluster), full);
}

#[test]
fn the_limit_on_removed_nodes_refuses_only_new_removals() {
    let (mut cluster, remove) = (led_cluster(3), |id| AdminRequest::Remove(NodeId(id)));
    let mut full = configuration(&mut cluster);
    full.closed = (100..).take(BAN_LIST_MAX).map(NodeId).collect();
    commit(&mut cluster, full.clone());
    assert_refused(request(&mut cluster, &remove(9)), "removed nodes are recorded");
    assert_eq!(request(&mut cluster, &remove(100)), Ok(()));
    assert_eq!(configuration(&mut cluster), full);
    assert_eq!(request_twice(&mut cluster, &AdminRequest::Allow(NodeId(100))), Ok(()));
    assert_eq!(request_twice(&mut cluster, &remove(9)), Ok(()));
    assert!(configuration(&mut cluster).closed.contains(&NodeId(9)));
}

#[test]
fn a_second_membership_change_waits_until_joint_consensus_ends() {
    let mut cluster = led_cluster(3);
    let mut next = configuration(&mut cluster);
    next.members.remove(&NodeId(3));
    let joint = request_change(&mut cluster, LEADER, next.clone()).unwrap();
    next.quota = Some(4096);
    assert_eq!(node(&mut cluster, 1).propose_configuration(&next), Err(ChangeError::UnderWay));
    settle(&mut cluster);
    assert_eq!(node(&mut cluster, 1).commit_index(), joint.index);
    assert_eq!(node(&mut cluster, 1).propose_configuration(&next), Err(ChangeError::UnderWay));
    run_ticks(&mut cluster, 3);
    assert!(node(&mut cluster, 1).propose_configuration(&next).is_ok());
}

#[test]
fn a_change_of_voters_needs_a_live_majority_of_the_new_voters() {
    let mut cluster = led_cluster(3);
    cluster.crash(NodeId(3), 0);
    run_ticks(&mut cluster, UNRESPONSIVE_TICKS);
    let mut without = |id| {
        let mut next = configuration(&mut cluster);
        next.members.remove(&NodeId(id));
        request_change(&mut cluster, LEADER, next)
    };
    assert_eq!(without(2), Err(ChangeError::NoMajority));
    assert!(without(3).is_ok());
}

#[test]
fn a_no_lead_voter_is_the_last_choice_of_a_leadership_transfer() {
    for (no_lead, crashed, successor) in [(2, None, 3), (3, None, 2), (2, Some(3), 2)] {
        let mut cluster = led_cluster(3);
        node(&mut cluster, 1).on_peer_connected(incarnation(no_lead), ([127, 0, 0, 1], 7000).into());
        node(&mut cluster, 1).set_peer_declines_leadership(NodeId(no_lead), true);
        crashed.into_iter().for_each(|id| cluster.crash(NodeId(id), 0));
        assert!(node(&mut cluster, 1).transfer_leadership());
        settle(&mut cluster);
        if crashed.is_some() {
            assert_eq!(cluster.leader(), Some(LEADER), "the other voter has time to respond");
            run_ticks(&mut cluster, UNRESPONSIVE_TICKS);
        }
        assert_eq!(cluster.leader(), Some(NodeId(successor)));
    }
}

#[test]
fn a_leader_that_needs_a_snapshot_transfers_leadership_although_it_cannot_commit() {
    let mut cluster = led_cluster(5);
    (3..=5).for_each(|id| node(&mut cluster, id).set_disk_full(true));
    node(&mut cluster, 1).propose(entry::command_payload(b"stuck")).unwrap();
    settle(&mut cluster);
    let status = node(&mut cluster, 1).status();
    assert!(status.committed < status.last.index);
    node(&mut cluster, 1).set_needs_snapshot(true);
    assert!(node(&mut cluster, 1).transfer_leadership());
    settle(&mut cluster);
    assert_eq!(cluster.leader(), Some(NodeId(2)));
}

#[test]
fn a_leader_that_needs_a_snapshot_transfers_leadership_to_an_outgoing_voter() {
    let mut cluster = led_cluster(3);
    let mut next = configuration(&mut cluster);
    next.members.remove(&NodeId(3));
    commit(&mut cluster, next);
    node(&mut cluster, 2).set_disk_full(true);
    node(&mut cluster, 1).propose(entry::command_payload(b"stuck")).unwrap();
    settle(&mut cluster);
    assert!(node(&mut cluster, 3).configuration().is_joint());
    node(&mut cluster, 1).set_needs_snapshot(true);
    assert!(node(&mut cluster, 1).transfer_leadership());
    settle(&mut cluster);
    assert_eq!(cluster.leader(), Some(NodeId(3)));
}

/// Proposals would be refused for an election timeout.
#[test]
fn no_leadership_transfer_begins_if_the_only_other_member_is_a_learner() {
    let mut cluster = led_cluster(1);
    let leader = node(&mut cluster, 1);
    let _under_way = leader.admin_request(&AdminRequest::Join(JoinRequest {
        incarnation: incarnation(2),
        address: "a:2".parse().unwrap(),
        wanted_role: JoinerWantedRole::Copy,
        origin: None,
    }));
    assert_eq!(leader.configuration().members.len(), 2);
    assert!(!leader.transfer_leadership());
}
