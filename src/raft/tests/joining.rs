//! Join requests: which nodes a leader admits, and what it waits for before it promotes them.

use raftmap_storage::types::NodeId;

use super::harness::cluster::{Cluster, Voters, config, disk_id};
use super::harness::steady::{
    LEADER, UNRESPONSIVE_TICKS, commit, configuration, incarnation, led_cluster, newcomer, node, request,
    request_twice, run_ticks, stored_cluster,
};
use super::members::member;
use crate::raft::Incarnation;
use crate::raft::membership::configuration::{LOST_MEMBER_PLACEHOLDER_DISK_ID, MEMBERS_MAX, Role};
use crate::raft::membership::request::{AdminError, AdminRequest, JoinRequest, JoinerWantedRole};

fn with_log(id: u64, origin: [u8; 32]) -> AdminRequest {
    AdminRequest::Join(JoinRequest { origin: Some(origin), ..newcomer(id) })
}

fn replacing(id: u64, other: u64) -> AdminRequest {
    let wanted_role = JoinerWantedRole::Vote { replacing: Some(NodeId(other)) };
    AdminRequest::Join(JoinRequest { wanted_role, ..newcomer(id) })
}

#[track_caller]
fn admit(cluster: &mut Cluster, id: u64) {
    assert_eq!(request_twice(cluster, &AdminRequest::Join(newcomer(id))), Ok(()));
}

fn role(cluster: &mut Cluster, id: u64) -> Role {
    configuration(cluster).members[&NodeId(id)].role
}

fn waits_for(cluster: &mut Cluster) -> Option<String> {
    node(cluster, 1).describe_membership_change_wait()
}

#[test]
fn a_joiner_with_a_log_must_be_an_initial_member_among_static_voters() {
    let mut cluster = stored_cluster(Voters::Static, 3, &[3]);
    assert_eq!(request(&mut cluster, &with_log(2, [0; 32])), Ok(()));
    assert_eq!(request_twice(&mut cluster, &with_log(4, [0; 32])), Err(AdminError::Foreign));
    assert!(configuration(&mut cluster).is_static());
}

#[test]
fn a_joiner_with_a_log_is_refused_as_foreign_or_retired_by_its_origin() {
    let mut cluster = led_cluster(3);
    let before = configuration(&mut cluster);
    assert_eq!(request_twice(&mut cluster, &with_log(4, [9; 32])), Err(AdminError::Foreign));
    // A static configuration has no origin yet.
    for (origin, is_vacant) in [(before.origin, true), ([0; 32], false)] {
        let retired = AdminError::Retired { disk: incarnation(4).disk, is_vacant };
        assert_eq!(request_twice(&mut cluster, &with_log(4, origin)), Err(retired));
    }
    assert_eq!(configuration(&mut cluster), before);
}

#[test]
fn a_new_disk_cannot_take_the_id_of_a_live_member() {
    for (version, id) in
        [(Voters::Static, 1), (Voters::Static, 2), (Voters::WithDiskIds, 1), (Voters::WithDiskIds, 2)]
    {
        let mut cluster = stored_cluster(version, 3, &[3]);
        let incarnation = Incarnation { id: NodeId(id), disk: disk_id(NodeId(id), 2) };
        let response =
            request(&mut cluster, &AdminRequest::Join(JoinRequest { incarnation, ..newcomer(id) }));
        assert_eq!(response, Err(AdminError::Taken { address: format!("n{id}:1"), heard_ms: 0 }));
    }
}

#[test]
fn an_initial_member_that_asks_to_join_is_marked_lost_only_after_a_long_silence() {
    // Node 5 keeps the voters static, until the joiner names it.
    let (mut cluster, join) = (stored_cluster(Voters::Static, 5, &[5]), replacing(3, 5));
    assert!(matches!(request(&mut cluster, &join), Err(AdminError::Taken { .. })));
    cluster.crash(NodeId(3), 0);
    run_ticks(&mut cluster, config(LEADER).member_replacement_wait_ticks());
    assert!(matches!(request(&mut cluster, &join), Err(AdminError::UnderWay { .. })));
    assert_eq!(configuration(&mut cluster).disk_of(NodeId(3)), Some(LOST_MEMBER_PLACEHOLDER_DISK_ID));
}

#[test]
fn a_joiner_cannot_name_itself_or_a_non_member_to_replace() {
    let mut cluster = led_cluster(3);
    for (id, other, expected) in [(4, 4, None), (5, 9, None), (6, 3, Some(NodeId(3)))] {
        assert_eq!(request_twice(&mut cluster, &replacing(id, other)), Ok(()));
        assert_eq!(role(&mut cluster, id), Role::Joining { replacing: expected });
    }
}

#[test]
fn a_repeated_join_request_cannot_name_a_live_member_to_replace() {
    let mut cluster = led_cluster(3);
    admit(&mut cluster, 4);
    for other in [1, 2] {
        assert_eq!(request(&mut cluster, &replacing(4, other)), Ok(()));
        assert_eq!(role(&mut cluster, 4), Role::Joining { replacing: None });
    }
}

#[test]
fn a_full_configuration_refuses_a_joiner() {
    let (mut cluster, max) = (led_cluster(3), MEMBERS_MAX as u64);
    let mut next = configuration(&mut cluster);
    next.members.extend((4..max).map(|id| (NodeId(id), member(incarnation(id), Role::Learner))));
    commit(&mut cluster, next);
    admit(&mut cluster, max);
    let refused = AdminError::Refused(format!("the limit is {max} members: remove one first"));
    assert_eq!(request(&mut cluster, &AdminRequest::Join(newcomer(max + 1))), Err(refused));
}

#[test]
fn the_leader_reports_a_joiner_that_needs_a_snapshot() {
    let mut cluster = led_cluster(3);
    cluster.join(NodeId(4), None);
    admit(&mut cluster, 4);
    run_ticks(&mut cluster, 6);
    assert_eq!(waits_for(&mut cluster).as_deref(), Some("node 4 to install a snapshot"));
    assert!(node(&mut cluster, 1).sends_snapshot());
    let follower = node(&mut cluster, 2);
    assert_eq!((follower.describe_membership_change_wait(), follower.sends_snapshot()), (None, false));
}

#[test]
fn the_leader_reports_a_joiner_that_lags_and_then_one_that_is_silent() {
    let mut cluster = led_cluster(3);
    admit(&mut cluster, 4);
    assert_eq!(waits_for(&mut cluster).as_deref(), Some("node 4 to catch up"));
    run_ticks(&mut cluster, UNRESPONSIVE_TICKS);
    assert_eq!(waits_for(&mut cluster).as_deref(), Some("node 4 to answer"));
}

#[test]
fn a_joiner_that_has_caught_up_waits_only_for_a_quorum() {
    let mut cluster = led_cluster(3);
    cluster.join(NodeId(4), Some(LEADER));
    admit(&mut cluster, 4);
    assert_eq!(waits_for(&mut cluster).as_deref(), Some("a quorum to respond before node 4 is promoted"));
    run_ticks(&mut cluster, 10);
    assert_eq!((role(&mut cluster, 4), waits_for(&mut cluster)), (Role::Voter, None));
}

#[test]
fn the_initial_voters_are_promoted_together() {
    let mut cluster = led_cluster(1);
    node(&mut cluster, 1).defer_promotions(vec![incarnation(2), incarnation(3)]);
    for (id, voters) in [(2, 1), (3, 3)] {
        cluster.join(NodeId(id), Some(LEADER));
        assert!(request(&mut cluster, &AdminRequest::Join(newcomer(id))).is_err());
        run_ticks(&mut cluster, 30);
        assert_eq!(node(&mut cluster, id).configuration().voters().count(), voters);
        assert!(node(&mut cluster, id).is_in_configuration());
    }
}
