//! When an empty log begins: by `init`, and at once on a standalone node.

use super::*;
use crate::wire::cluster::{BootstrapState, ClusterInitRequest, InitialMember};

/// A member of a cluster whose configuration names data directories, though not that of node 1.
fn member(id: u64) -> NodeSetup {
    NodeSetup::with_snapshot(id, configuration_with_disks(CLUSTER_A, &[(id, id as u8)]))
}

/// An empty node that has heard of a cluster.
fn empty_node_aware_of_cluster(id: u64) -> NodeSetup {
    NodeSetup {
        recovered: RecoveredMembership {
            cluster_record: Some(ClusterRecord::default()),
            ..RecoveredMembership::default()
        },
        ..NodeSetup::empty(id)
    }
}

/// Empty members cannot tell their first start from a start without their volumes.
#[test]
fn empty_nodes_never_bootstrap_by_their_list_of_peers() {
    for voters in [1, 3] {
        let mut node = NodeSetup::empty(1).with_peers(1..=voters).start();
        for peer in 2..=voters {
            assert_eq!(node.accept(&NodeSetup::empty(peer).start()), None);
        }
        node.tick(100_000);
        assert_eq!(node.membership.bootstrap_state(&node.raft), BootstrapState::AwaitsInit);
    }
}

#[test]
fn an_empty_node_that_dials_a_cluster_records_the_cluster_and_waits_for_a_leader() {
    for setup in [NodeSetup::empty(1), NodeSetup::joiner(1)] {
        let (mut node, other) = (setup.start(), member(2).start());
        assert_eq!(node.accept(&other), Some(HandshakeRefusalCause::Uninvited));
        assert_eq!(node.membership.bootstrap_state(&node.raft), BootstrapState::AwaitsInit);

        assert_eq!(node.dial(&other), None);
        assert!(node.effects.files.contains(&StateFileWrite::Cluster(ClusterRecord::default())));
        assert_eq!(node.membership.bootstrap_state(&node.raft), BootstrapState::AwaitsLeader);
    }
}

#[test]
fn a_standalone_node_bootstraps_at_once_unless_it_has_a_cluster_file_or_quarantined_files() {
    let quarantine = Some(QuarantinedFiles { cluster_id: None, duplicate_of: None, committed: None });
    for (recovered, bootstraps) in [
        (RecoveredMembership::default(), true),
        (empty_node_aware_of_cluster(1).recovered, false),
        (RecoveredMembership { quarantine, ..RecoveredMembership::default() }, false),
    ] {
        let setup = NodeSetup { recovered, ..NodeSetup::standalone() };
        let mut node = setup.start();
        assert_eq!(node.raft.is_bootstrapped(), bootstraps, "{:?}", setup.recovered);
        node.tick(1_000);
        assert_eq!(node.raft.is_bootstrapped(), bootstraps, "{:?}", setup.recovered);
    }
}

#[test]
fn quarantined_files_are_deleted_only_once_the_node_votes_in_the_same_cluster_again() {
    let check = |cluster_id, voters: &[(u64, u8)], committed: Option<u64>, is_deleted| {
        let committed = committed.map(|index| (Index(index), crate::raft::Leadership::UNNAMED));
        let recovered = RecoveredMembership {
            quarantine: Some(QuarantinedFiles { cluster_id, duplicate_of: None, committed }),
            ..RecoveredMembership::default()
        };
        let mut node = NodeSetup {
            recovered,
            ..NodeSetup::with_snapshot(1, configuration_with_disks(CLUSTER_A, voters))
        }
        .start();
        node.tick(200);
        assert_eq!(node.effects.has_deleted_quarantine, is_deleted, "{cluster_id:?} {voters:?}");
    };
    check(Some(CLUSTER_A), THREE_VOTERS, Some(1), true);
    check(Some(CLUSTER_A), THREE_VOTERS, Some(1_000), false);
    check(Some(CLUSTER_A), THREE_VOTERS, None, false);
    check(Some(CLUSTER_B), THREE_VOTERS, Some(1), false);
    check(None, THREE_VOTERS, Some(1), false);
    check(Some(CLUSTER_A), &[(1, 7), (2, 2), (3, 3)], Some(1), false);
}

fn init_request(members: &[(u64, u8)]) -> ClusterInitRequest {
    let member = |&(id, on): &(u64, u8)| InitialMember {
        incarnation: Incarnation { id: NodeId(id), disk: disk(on) },
        address: address(id),
    };
    ClusterInitRequest { members: members.iter().map(member).collect() }
}

impl TestNode {
    fn request_init(&mut self, members: &[(u64, u8)]) -> Result<(), String> {
        self.membership.handle_init_request(init_request(members), &mut self.raft, &mut self.effects)
    }
}

#[test]
fn a_refused_init_request_changes_no_state_and_writes_no_file() {
    let check = |setup: NodeSetup, members: &[(u64, u8)], text: &str| {
        let mut node = setup.start();
        let before = node.membership.bootstrap_state(&node.raft);
        let refusal = node.request_init(members).expect_err(text);
        assert!(refusal.contains(text), "{refusal}");
        assert_eq!((node.membership.bootstrap_state(&node.raft), node.effects.files), (before, Vec::new()));
    };
    check(NodeSetup::standalone(), &[(1, 1)], "does not wait for init");
    check(NodeSetup { joins: true, ..NodeSetup::at_version_1(1) }, THREE_VOTERS, "does not wait for init");
    check(
        NodeSetup { joins: true, ..empty_node_aware_of_cluster(1) },
        THREE_VOTERS,
        "does not wait for init",
    );
    check(NodeSetup::joiner(1).on_disk(7), THREE_VOTERS, "is not the first");
    check(NodeSetup::joiner(2), THREE_VOTERS, "is not the first");
    check(NodeSetup::joiner(2), &[(2, 2), (1, 1)], "ascending order");
    check(NodeSetup::joiner(1), &[(1, 1), (2, 2), (2, 3)], "ascending order");
    check(NodeSetup::joiner(1), &[], "is not the first");
}

#[test]
fn init_bootstraps_no_log_unless_its_member_list_is_durable() {
    for (fails, text, stops) in [
        (StateFileError::NoSpace, "is full", false),
        (StateFileError::Failed("bad disk".into()), "bad disk", true),
    ] {
        let mut node = NodeSetup::joiner(1).start();
        node.effects.store_error = Some(fails);
        assert!(node.request_init(THREE_VOTERS).expect_err(text).contains(text));
        node.tick(1);
        assert_eq!((node.raft.is_bootstrapped(), node.membership.stop_reason().is_some()), (false, stops));
    }
}

#[test]
fn init_bootstraps_a_sole_voter_that_serves_no_client_yet_even_after_a_crash() {
    let record = ClusterRecord { init: Some(init_request(THREE_VOTERS)), ..ClusterRecord::default() };
    let mut asked = NodeSetup::empty(1).start();
    assert_eq!(asked.request_init(THREE_VOTERS), Ok(()));
    assert_eq!(asked.effects.files, [StateFileWrite::Cluster(record.clone())]);
    let mut restarted = NodeSetup {
        recovered: RecoveredMembership { cluster_record: Some(record), ..RecoveredMembership::default() },
        ..NodeSetup::joiner(1)
    }
    .start();
    restarted.tick(1);
    for mut node in [asked, restarted] {
        assert_eq!(node.raft.configuration().membership().voters, [NodeId(1)].into());
        assert!(node.raft.configuration().has_disk_ids());
        assert_eq!(node.membership.why_not_serving(&node.raft), Some(NotServing::Initializing));
        assert!(node.request_init(&[(1, 1), (4, 4)]).is_err());
    }
}
