//! The raise of a stored log to the oldest version that takes writes, and of a running cluster to a later version.

use raftmap_storage::types::{Index, NodeId};

use super::harness::cluster::{Cluster, config, configuration_of_voters};
use super::harness::steady::{
    LEADER, UNRESPONSIVE_TICKS, configuration, elect, incarnation, led_cluster, newcomer, node, request,
    request_twice, run_ticks, settle, stored_cluster,
};
use super::members::{CLUSTER_ID, member};
use crate::raft::membership::configuration::{Configuration, LOST_MEMBER_PLACEHOLDER_DISK_ID, Role};
use crate::raft::membership::request::{AdminError, AdminRequest, JoinRequest};
use crate::raft::{ProposeError, RaftConfig, Version, entry};

const WITH_DISK_IDS: [Version; 4] = [Version::V2, Version::V3, Version::V4, Version::V5];
const LATER: Version = Version(Version::NEWEST.0 + 1);

fn version(cluster: &mut Cluster) -> Version {
    configuration(cluster).cluster_version
}

fn under_way(waits_for: &str) -> Result<(), AdminError> {
    Err(AdminError::UnderWay { waits_for: waits_for.into() })
}

fn replacement_wait() -> u64 {
    config(LEADER).member_replacement_wait_ticks()
}

/// Ticks node 1 alone until it leads, and delivers all messages. No tick follows its election.
fn elect_without_a_further_tick(cluster: &mut Cluster) {
    while cluster.leader() != Some(LEADER) {
        cluster.tick(LEADER);
        settle(cluster);
    }
}

/// Three voters of a stored log, whose leader has a disk that takes no entry.
fn with_exhausted_leader(stored: Version) -> Cluster {
    let mut cluster = Cluster::stored(stored, 3, config);
    node(&mut cluster, 1).set_preallocated_bytes(Some(0), false);
    elect(&mut cluster);
    cluster
}

/// The version and the number of voters of each configuration in the leader's log, and whether it is joint.
fn steps(cluster: &mut Cluster) -> Vec<(u32, usize, bool)> {
    let all = node(cluster, 1).core.configurations.iter();
    all.map(|(_, step)| (step.cluster_version.0, step.voters().count(), step.is_joint())).collect()
}

#[test]
fn a_stored_log_takes_reads_but_no_proposals_until_it_is_raised() {
    for stored in [Version::V1].into_iter().chain(WITH_DISK_IDS) {
        let mut cluster = with_exhausted_leader(stored);
        assert!(cluster.read(LEADER).unwrap().is_ok());
        settle(&mut cluster);
        assert!(cluster.member(LEADER).reads.is_empty());

        let leader = node(&mut cluster, 1);
        leader.set_preallocated_bytes(None, false);
        assert_eq!(leader.free_span_bytes(), 0);
        for payload in [entry::command_payload(b"x"), entry::multi_write_span_payload(2, b"")] {
            assert_eq!(leader.propose(payload.clone()), Err(ProposeError::Outdated));
            assert_eq!(leader.propose_ignoring_log_bound(payload), Err(ProposeError::Outdated));
        }

        leader.tick();
        assert!(leader.free_span_bytes() > 0);
        assert!(leader.propose(entry::multi_write_span_payload(2, b"")).is_ok());
    }
}

#[test]
fn a_quorum_raises_a_log_with_disk_ids_in_one_entry_after_the_no_op() {
    for stored in WITH_DISK_IDS {
        let mut cluster = Cluster::stored(stored, 3, config);
        let before = configuration(&mut cluster);
        cluster.crash(NodeId(3), 0);
        elect_without_a_further_tick(&mut cluster);

        assert_eq!(configuration(&mut cluster), Configuration { cluster_version: Version::V6, ..before });
        assert_eq!(node(&mut cluster, 1).commit_index(), Index(3));
    }
}

#[test]
fn a_member_whose_raise_is_truncated_returns_to_the_stored_version() {
    for stored in [Version::V1, Version::V3] {
        let mut cluster = with_exhausted_leader(stored);
        node(&mut cluster, 1).set_preallocated_bytes(None, false);
        cluster.tick(LEADER);
        cluster.network.clear();
        cluster.crash(LEADER, 0);

        // The next leader cannot raise the log, so only its no-op replaces the raise.
        [2, 3].into_iter().for_each(|id| node(&mut cluster, id).set_preallocated_bytes(Some(0), false));
        run_ticks(&mut cluster, 100);
        cluster.start_unchecked(LEADER);
        assert_eq!(version(&mut cluster), Version::V6);
        run_ticks(&mut cluster, 10);
        assert_eq!(version(&mut cluster), stored);
    }
}

#[test]
fn neither_a_tick_nor_a_request_raises_a_log_on_an_exhausted_disk() {
    for stored in [Version::V1, Version::V5] {
        let mut cluster = with_exhausted_leader(stored);
        run_ticks(&mut cluster, 30);
        for admin_request in [AdminRequest::Quota(Some(4096)), AdminRequest::Join(newcomer(4))] {
            let response = request(&mut cluster, &admin_request);
            assert_eq!(version(&mut cluster), stored);
            assert_eq!(response, under_way("free space on the disk of node 1"));
        }

        // The log's next file is about to be made.
        node(&mut cluster, 1).set_preallocated_bytes(Some(0), true);
        run_ticks(&mut cluster, 1);
        assert_eq!(version(&mut cluster), Version::V6);
    }
}

#[test]
fn an_admin_request_raises_the_log_first() {
    let join = AdminRequest::Join(newcomer(4));
    for admin_request in [AdminRequest::Quota(Some(4096)), AdminRequest::Revoke([1; 32]), join] {
        for stored in [Version::V1, Version::V4] {
            let mut cluster = with_exhausted_leader(stored);
            node(&mut cluster, 1).set_preallocated_bytes(None, false);
            assert_eq!(request(&mut cluster, &admin_request), under_way("a quorum to commit entry 3"));

            let raised = configuration(&mut cluster);
            let unchanged = configuration_of_voters(Version::V6, &cluster.ids().into_iter().collect());
            assert_eq!(raised, Configuration { origin: raised.origin, ..unchanged });
            assert_eq!(request_twice(&mut cluster, &admin_request), Ok(()));
            assert_ne!(configuration(&mut cluster), raised);
        }
    }
}

#[test]
fn a_stored_joint_configuration_ends_before_the_raise() {
    let mut cluster = Cluster::stored(Version::V3, 3, config);
    let mut joint = configuration(&mut cluster);
    joint.outgoing = joint.incoming_voters();
    joint.members.remove(&NodeId(3));
    cluster.store_on_all(&joint);

    elect_without_a_further_tick(&mut cluster);
    assert_eq!(steps(&mut cluster), [(3, 3, false), (3, 2, true), (3, 2, false), (6, 2, false)]);
}

#[test]
fn a_stored_joiner_is_promoted_only_after_the_raise() {
    let mut cluster = Cluster::stored(Version::V3, 2, config);
    let mut with_joiner = configuration(&mut cluster);
    with_joiner.members.insert(NodeId(3), member(incarnation(3), Role::Joining { replacing: None }));
    cluster.store_on_all(&with_joiner);

    // The joiner catches up while the raise is held back.
    node(&mut cluster, 1).set_preallocated_bytes(Some(0), false);
    elect(&mut cluster);
    cluster.join(NodeId(3), Some(LEADER));
    cluster.snapshot(LEADER);
    run_ticks(&mut cluster, 30);
    assert!(node(&mut cluster, 1).is_changing_members());

    node(&mut cluster, 1).set_preallocated_bytes(None, false);
    run_ticks(&mut cluster, 30);
    assert_eq!(steps(&mut cluster), [(3, 2, false), (6, 2, false), (6, 3, true), (6, 3, false)]);
}

#[test]
fn version_1_waits_for_every_voter_and_names_the_missing_one() {
    let mut cluster = stored_cluster(Version::V1, 3, &[3]);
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
    assert_eq!((raised.cluster_version, raised.cluster_id()), (Version::V6, Some(CLUSTER_ID)));
    assert_eq!(Vec::from_iter(raised.voters()), [1, 2, 3].map(incarnation));
    assert_eq!(node(&mut cluster, 1).missing_static_voters(), []);
}

#[test]
fn an_empty_directory_stands_for_a_voter_of_version_1_only_after_the_replacement_wait() {
    let mut cluster = stored_cluster(Version::V1, 3, &[3]);
    cluster.join(NodeId(3), None);
    cluster.connect(NodeId(3));
    run_ticks(&mut cluster, replacement_wait() - 10);
    assert_eq!(node(&mut cluster, 1).missing_static_voters(), [NodeId(3)]);
    assert_eq!(version(&mut cluster), Version::V1);

    run_ticks(&mut cluster, 10);
    assert!(configuration(&mut cluster).voters().any(|voter| voter == cluster.incarnation(NodeId(3))));
}

#[test]
fn the_removal_of_one_missing_voter_of_version_1_gives_up_both() {
    let (mut cluster, remove) = (stored_cluster(Version::V1, 5, &[4, 5]), AdminRequest::Remove(NodeId(5)));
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
    let mut cluster = stored_cluster(Version::V1, 3, &[3]);
    node(&mut cluster, 1).core.config.addresses.retain(|id, _| *id == LEADER);
    cluster.connect(NodeId(2));
    run_ticks(&mut cluster, replacement_wait());

    let response = request(&mut cluster, &AdminRequest::Remove(NodeId(3)));
    assert_eq!(response, under_way("a quorum to commit entry 3"));
    let members = node(&mut cluster, 2).configuration().members.values();
    let addresses: Vec<_> = members.map(|member| member.address.as_ref().unwrap().as_str()).collect();
    assert_eq!(addresses, ["n1:1", "127.0.0.1:7000", "0.0.0.0:0"]);
}

/// Three connected voters that support `LATER`, except that node 3 supports `third`. None leads yet.
fn upgraded_voters(third: Version) -> Cluster {
    let max_protocol = |id| if id == NodeId(3) { third } else { LATER };
    let mut cluster = Cluster::new(3, |id| RaftConfig { max_protocol: max_protocol(id), ..config(id) });
    cluster.ids().into_iter().for_each(|id| cluster.connect(id));
    settle(&mut cluster);
    cluster
}

fn restart_upgraded(cluster: &mut Cluster, id: NodeId) {
    cluster.crash(id, usize::MAX);
    cluster.member(id).config.max_protocol = LATER;
    cluster.start(id);
    cluster.connect(id);
}

#[test]
fn a_later_version_waits_until_every_member_announces_it() {
    let mut cluster = upgraded_voters(Version::NEWEST);
    elect(&mut cluster);
    run_ticks(&mut cluster, 100);
    assert_eq!(version(&mut cluster), Version::NEWEST);

    restart_upgraded(&mut cluster, NodeId(3));
    run_ticks(&mut cluster, 10);
    assert_eq!(version(&mut cluster), LATER);
}

#[test]
fn a_later_version_waits_for_a_member_that_announced_it_but_never_responded_to_this_leader() {
    let mut cluster = upgraded_voters(LATER);
    cluster.crash(NodeId(3), usize::MAX);
    elect(&mut cluster);
    run_ticks(&mut cluster, 100);
    assert_eq!(version(&mut cluster), Version::OLDEST_RUNNING);

    restart_upgraded(&mut cluster, NodeId(3));
    run_ticks(&mut cluster, 10);
    assert_eq!(version(&mut cluster), LATER);
}

#[test]
fn a_later_version_waits_for_free_space_and_for_a_member_that_has_fallen_silent() {
    let mut cluster = upgraded_voters(LATER);
    node(&mut cluster, 1).set_preallocated_bytes(Some(0), false);
    elect(&mut cluster);
    cluster.crash(NodeId(3), usize::MAX);
    run_ticks(&mut cluster, UNRESPONSIVE_TICKS);
    node(&mut cluster, 1).set_preallocated_bytes(None, false);
    run_ticks(&mut cluster, 10);
    assert_eq!(version(&mut cluster), Version::OLDEST_RUNNING);
}

#[test]
fn a_joiner_must_support_the_clusters_version_and_the_oldest_that_runs() {
    let mut later = upgraded_voters(LATER);
    elect(&mut later);
    let stored = with_exhausted_leader(Version::V4);
    for (mut cluster, max_protocol) in
        [(later, Version::NEWEST), (led_cluster(3), Version::V5), (stored, Version::V5)]
    {
        let join = AdminRequest::Join(JoinRequest { max_protocol, ..newcomer(4) });
        assert_eq!(request(&mut cluster, &join), Err(AdminError::Older { ids: vec![NodeId(4)] }));
    }
}
