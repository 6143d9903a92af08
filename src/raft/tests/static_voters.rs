//! The *raise* of a static configuration to one with disk ids.

use raftmap_storage::types::NodeId;

use super::harness::cluster::{Cluster, Voters, config, configuration_of_voters};
use super::harness::steady::{
    LEADER, configuration, elect, incarnation, newcomer, node, request, request_twice, run_ticks, settle,
    stored_cluster,
};
use super::members::CLUSTER_ID;
use crate::raft::membership::configuration::{Configuration, LOST_MEMBER_PLACEHOLDER_DISK_ID};
use crate::raft::membership::request::{AdminError, AdminRequest};
use crate::raft::{ProposeError, entry};

fn under_way(waits_for: &str) -> Result<(), AdminError> {
    Err(AdminError::UnderWay { waits_for: waits_for.into() })
}

fn replacement_wait() -> u64 {
    config(LEADER).member_replacement_wait_ticks()
}

/// Three voters of a stored log, whose leader has a disk that takes no entry.
fn with_exhausted_leader() -> Cluster {
    let mut cluster = Cluster::stored(Voters::Static, 3, config);
    node(&mut cluster, 1).set_preallocated_bytes(Some(0), false);
    elect(&mut cluster);
    cluster
}

#[test]
fn a_stored_log_takes_reads_but_no_proposals_until_it_is_raised() {
    let mut cluster = with_exhausted_leader();
    assert!(cluster.read(LEADER).unwrap().is_ok());
    settle(&mut cluster);
    assert!(cluster.member(LEADER).reads.is_empty());

    let leader = node(&mut cluster, 1);
    leader.set_preallocated_bytes(None, false);
    assert_eq!(leader.free_span_bytes(), 0);
    for payload in [entry::command_payload(b"x"), entry::multi_write_span_payload(2, b"")] {
        assert_eq!(leader.propose(payload.clone()), Err(ProposeError::StaticVoters));
        assert_eq!(leader.propose_ignoring_log_bound(payload), Err(ProposeError::StaticVoters));
    }

    leader.tick();
    assert!(leader.free_span_bytes() > 0);
    assert!(leader.propose(entry::multi_write_span_payload(2, b"")).is_ok());
}

#[test]
fn a_member_whose_raise_is_truncated_is_static_again() {
    let mut cluster = with_exhausted_leader();
    node(&mut cluster, 1).set_preallocated_bytes(None, false);
    cluster.tick(LEADER);
    cluster.network.clear();
    cluster.crash(LEADER, 0);

    // The next leader cannot raise the log, so only its no-op replaces the raise.
    [2, 3].into_iter().for_each(|id| node(&mut cluster, id).set_preallocated_bytes(Some(0), false));
    run_ticks(&mut cluster, 100);
    cluster.start_unchecked(LEADER);
    assert!(configuration(&mut cluster).has_disk_ids());
    run_ticks(&mut cluster, 10);
    assert!(configuration(&mut cluster).is_static());
}

#[test]
fn neither_a_tick_nor_a_request_raises_a_log_on_an_exhausted_disk() {
    let mut cluster = with_exhausted_leader();
    run_ticks(&mut cluster, 30);
    for admin_request in [AdminRequest::Quota(Some(4096)), AdminRequest::Join(newcomer(4))] {
        let response = request(&mut cluster, &admin_request);
        assert!(configuration(&mut cluster).is_static());
        assert_eq!(response, under_way("free space on the disk of node 1"));
    }

    // The log's next file is about to be made.
    node(&mut cluster, 1).set_preallocated_bytes(Some(0), true);
    run_ticks(&mut cluster, 1);
    assert!(configuration(&mut cluster).has_disk_ids());
}

#[test]
fn an_admin_request_raises_the_log_first() {
    let join = AdminRequest::Join(newcomer(4));
    for admin_request in [AdminRequest::Quota(Some(4096)), AdminRequest::Revoke([1; 32]), join] {
        let mut cluster = with_exhausted_leader();
        node(&mut cluster, 1).set_preallocated_bytes(None, false);
        assert_eq!(request(&mut cluster, &admin_request), under_way("a quorum to commit entry 3"));

        let raised = configuration(&mut cluster);
        let unchanged = configuration_of_voters(Voters::WithDiskIds, &cluster.ids().into_iter().collect());
        assert_eq!(raised, Configuration { origin: raised.origin, ..unchanged });
        assert_eq!(request_twice(&mut cluster, &admin_request), Ok(()));
        assert_ne!(configuration(&mut cluster), raised);
    }
}

#[test]
fn version_1_waits_for_every_voter_and_names_the_missing_one() {
    let mut cluster = stored_cluster(Voters::Static, 3, &[3]);
    node(&mut cluster, 1).set_cluster_id(Some(CLUSTER_ID));
    run_ticks(&mut cluster, 2 * replacement_wait());
    let leader = node(&mut cluster, 1);
    assert_eq!(leader.missing_static_voters(), [NodeId(3)]);
    assert_eq!(leader.describe_membership_change_wait().as_deref(), Some("node 3 to be connected"));
    for admin_request in [AdminRequest::Quota(Some(4096)), AdminRequest::Remove(NodeId(2))] {
        assert_eq!(request(&mut cluster, &admin_request), under_way("node 3 to be connected"));
    }

    cluster.start_unchecked(NodeId(3));
    run_ticks(&mut cluster, 10);
    let raised = configuration(&mut cluster);
    assert_eq!(raised.cluster_id(), Some(CLUSTER_ID));
    assert_eq!(Vec::from_iter(raised.voters()), [1, 2, 3].map(incarnation));
    assert_eq!(node(&mut cluster, 1).missing_static_voters(), []);
}

#[test]
fn an_empty_directory_stands_for_a_voter_of_version_1_only_after_the_replacement_wait() {
    let mut cluster = stored_cluster(Voters::Static, 3, &[3]);
    cluster.join(NodeId(3), None);
    cluster.connect(NodeId(3));
    run_ticks(&mut cluster, replacement_wait() - 10);
    assert_eq!(node(&mut cluster, 1).missing_static_voters(), [NodeId(3)]);
    assert!(configuration(&mut cluster).is_static());

    run_ticks(&mut cluster, 10);
    assert!(configuration(&mut cluster).voters().any(|voter| voter == cluster.incarnation(NodeId(3))));
}

#[test]
fn the_removal_of_one_missing_voter_of_version_1_gives_up_both() {
    let (mut cluster, remove) = (stored_cluster(Voters::Static, 5, &[4, 5]), AdminRequest::Remove(NodeId(5)));
    assert_eq!(request(&mut cluster, &remove), under_way("node 4 to be connected"), "it may be starting");

    run_ticks(&mut cluster, replacement_wait());
    assert_eq!(request(&mut cluster, &remove), under_way("a quorum to commit entry 3"));
    let raised = configuration(&mut cluster);
    assert_eq!([4, 5].map(|id| raised.disk_of(NodeId(id))), [Some(LOST_MEMBER_PLACEHOLDER_DISK_ID); 2]);

    for _ in 0..3 {
        let _under_way = request(&mut cluster, &remove);
        run_ticks(&mut cluster, 3);
    }
    assert_eq!(request(&mut cluster, &remove), Ok(()));
    assert_eq!(configuration(&mut cluster).voters().count(), 4);
}

#[test]
fn a_voter_of_version_1_is_given_up_although_its_address_is_unknown() {
    let mut cluster = stored_cluster(Voters::Static, 3, &[3]);
    node(&mut cluster, 1).core.config.addresses.retain(|id, _| *id == LEADER);
    cluster.connect(NodeId(2));
    run_ticks(&mut cluster, replacement_wait());

    let response = request(&mut cluster, &AdminRequest::Remove(NodeId(3)));
    assert_eq!(response, under_way("a quorum to commit entry 3"));
    let members = node(&mut cluster, 2).configuration().members.values();
    let addresses: Vec<_> = members.map(|member| member.address.as_ref().unwrap().as_str()).collect();
    assert_eq!(addresses, ["n1:1", "127.0.0.1:7000", "0.0.0.0:0"]);
}
