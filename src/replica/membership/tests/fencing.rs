//! Each handshake that fences a node, beside the strangers that are only refused.

use super::*;

const FENCED: Option<HandshakeRefusalCause> = Some(HandshakeRefusalCause::Fenced);
const REFUSED: Option<HandshakeRefusalCause> = Some(HandshakeRefusalCause::OtherCluster);
const ADMITTED: Option<HandshakeRefusalCause> = None;

#[track_caller]
fn check_dial(ours: &NodeSetup, theirs: &NodeSetup, expected: Option<HandshakeRefusalCause>) {
    let mut node = ours.start();
    assert_eq!(node.dial(&theirs.start()), expected);
    assert_eq!(
        node.is_fenced(),
        matches!(expected, Some(HandshakeRefusalCause::Fenced | HandshakeRefusalCause::Successor))
    );
}

#[test]
fn a_node_that_has_just_bootstrapped_alone_is_fenced_by_a_cluster_that_has_its_id() {
    let member = |cluster, voters| NodeSetup::with_snapshot(2, configuration_with_disks(cluster, voters));
    let with_our_id = member(CLUSTER_B, &[(1, 7), (2, 2)]);
    check_dial(&NodeSetup::standalone(), &with_our_id, FENCED);
    check_dial(&NodeSetup::standalone(), &member(CLUSTER_B, &[(2, 2)]), REFUSED);

    let restarted = NodeSetup::with_snapshot(1, configuration_with_disks(CLUSTER_A, &[(1, 1)]));
    check_dial(&restarted, &with_our_id, REFUSED);

    // The node itself has removed that member.
    let mut last = restarted.start();
    last.membership.bootstrapped_alone = true;
    last.membership.refresh_from_raft(&last.raft, &mut last.effects);
    assert_eq!(last.dial(&member(CLUSTER_A, &[(1, 7), (2, 2)]).start()), ADMITTED);
    assert_eq!(last.dial(&with_our_id.start()), FENCED);
}

#[test]
fn a_sole_voter_is_fenced_by_a_later_configuration_that_lists_it_at_its_own_address() {
    let at = |index, term, setup| NodeSetup { snapshot: Position::new(index, term), ..setup };
    let (alone, grown) = (
        at(5, 2, NodeSetup::with_snapshot(1, configuration_with_disks(CLUSTER_A, &[(1, 1)]))),
        NodeSetup::with_snapshot(2, configuration_with_disks(CLUSTER_A, THREE_VOTERS)),
    );
    check_dial(&alone, &at(6, 2, grown.clone()), FENCED);
    check_dial(&alone, &at(4, 3, grown.clone()), FENCED);
    check_dial(&alone, &at(4, 2, grown.clone()), ADMITTED); // it was removed since
    check_dial(&alone, &at(9, 1, grown.clone()), ADMITTED);
    check_dial(
        &NodeSetup::with_snapshot(1, configuration_with_disks(CLUSTER_A, &[(1, 1), (3, 3)])),
        &at(6, 2, grown.clone()),
        ADMITTED,
    );
    check_dial(
        &alone,
        &at(6, 2, NodeSetup::with_snapshot(2, configuration_with_disks(CLUSTER_B, THREE_VOTERS))),
        REFUSED,
    );
    let mut of_a_copy = at(6, 2, grown);
    of_a_copy.committed.members.get_mut(&NodeId(1)).unwrap().address = Some(moved_address(1));
    check_dial(&alone, &of_a_copy, ADMITTED);
}

/// Node 2 of a cluster that was restored from `parent`.
fn restored_from(parent: ClusterUuid) -> NodeSetup {
    NodeSetup::with_snapshot(
        2,
        Configuration {
            era: 1,
            origin: CLUSTER_B.concat_with_parent_id(Some(parent)),
            ..configuration_with_disks(CLUSTER_B, &[(2, 8)])
        },
    )
    .on_disk(8)
}

#[test]
fn a_leaderless_member_is_fenced_by_a_restored_copy_of_its_cluster_at_a_voters_address() {
    let ours = NodeSetup::with_snapshot(1, configuration_with_disks(CLUSTER_A, THREE_VOTERS));
    check_dial(&ours, &restored_from(CLUSTER_A), Some(HandshakeRefusalCause::Successor));
    check_dial(&ours, &restored_from(ClusterUuid::from_bytes([0xCC; 16])), REFUSED);
    let trial = restored_from(CLUSTER_A).copied_elsewhere();
    // The voter's address may be a name, which the successor does not advertise.
    let mut node = ours.start();
    let dialled = |node: &TestNode, address| PeerHandshake {
        dialled_address: Some(address),
        ..node.inbound_handshake(trial.handshake())
    };
    assert!(
        node.check_and_report(dialled(&node, address(4))).is_err() && !node.is_fenced(),
        "--join names a former member"
    );
    assert!(node.check_and_report(dialled(&node, address(3))).is_err() && node.is_fenced());
}

#[test]
fn a_restored_copy_of_the_cluster_fences_a_member_only_while_the_member_has_no_leader() {
    let mut node = NodeSetup::with_snapshot(1, configuration_with_disks(CLUSTER_A, THREE_VOTERS)).start();
    node.follow_leader(3);
    assert_eq!(node.dial(&restored_from(CLUSTER_A).start()), Some(HandshakeRefusalCause::Successor));
    assert!(!node.is_fenced() && node.last_error_about(2).is_some());
    node.lose_leader();
    assert!(!node.is_fenced(), "it may have been a trial that has ended");
    assert_eq!(node.dial(&restored_from(CLUSTER_A).start()), Some(HandshakeRefusalCause::Successor));
    assert!(node.is_fenced());
}

#[test]
fn an_inbound_connection_from_another_cluster_neither_fences_nor_stops_a_member() {
    let initial_member =
        NodeSetup::with_snapshot(3, configuration_with_disks(CLUSTER_B, &[(1, 7), (2, 8), (3, 3)]));
    for (ours, theirs) in [
        (
            NodeSetup::with_snapshot(1, configuration_with_disks(CLUSTER_A, THREE_VOTERS)),
            restored_from(CLUSTER_A),
        ),
        (NodeSetup::at_version_1(1).with_cluster_id(CLUSTER_A), initial_member),
    ] {
        let mut node = ours.start();
        assert!(
            node.check_and_report(node.inbound_handshake(theirs.handshake())).is_err() && !node.is_fenced()
        );
    }
    let mut node =
        NodeSetup::with_snapshot(1, configuration_with_disks(CLUSTER_A, &[(1, 1), (2, 2)])).start();
    let stranger =
        NodeSetup::with_snapshot(2, configuration_with_disks(CLUSTER_B, &[(2, 8)])).on_disk(8).start();
    for dials in [false, true] {
        assert!(node.membership.stop_reason().is_none());
        for _ in 0..10 {
            assert!(node.accept(&stranger).is_some() && (!dials || node.dial(&stranger).is_some()));
            node.tick(100);
        }
    }
    assert!(matches!(node.membership.stop_reason(), Some(StopReason::WrongCluster(_))));
}

#[test]
fn a_fenced_node_stops_even_if_the_fenced_file_cannot_be_written() {
    let mut node = NodeSetup::with_snapshot(1, configuration_with_disks(CLUSTER_A, THREE_VOTERS)).start();
    node.effects.store_error = Some(StateFileError::NoSpace);
    node.membership.fence("why", &mut node.effects);
    let fault = node.membership.stop_reason().unwrap().to_string();
    assert!(fault.contains("do not start it again"), "{fault}");
}
