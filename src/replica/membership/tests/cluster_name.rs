//! When an empty node takes the cluster name of a peer.

use super::*;

const OTHER_NAME: ClusterId = ClusterId([1; 16]);

/// A node of a cluster with this name and id.
fn member_of(id: u64, name: ClusterId, cluster: ClusterUuid) -> TestNode {
    NodeSetup { name, ..NodeSetup::with_snapshot(id, configuration_with_disks(cluster, THREE_VOTERS)) }
        .start()
}

#[test]
fn an_empty_node_takes_the_name_of_the_cluster_at_its_addresses_and_is_then_admitted() {
    for setup in [NodeSetup::joiner(2), NodeSetup::empty(2)] {
        let mut node = setup.start();
        assert_eq!(node.accept(&NodeSetup::joiner(3).start()), None);

        let mut first = member_of(1, OTHER_NAME, CLUSTER_A);
        assert_eq!(node.dial(&first), Some(HandshakeRefusalCause::Incompatible));
        assert_eq!(node.effects.names, [OTHER_NAME]);
        assert_eq!(node.effects.disconnected, [NodeId(3)], "that peer has the earlier name");
        assert_eq!(node.dial(&first), None);
        assert_eq!(first.accept(&node), None);
    }
}

#[test]
fn no_name_is_taken_from_a_caller_an_empty_peer_or_an_unlisted_address_or_by_a_node_with_a_log() {
    let first = member_of(1, OTHER_NAME, CLUSTER_A);
    let mut joiner = NodeSetup::joiner(2).start();
    joiner.accept(&first);
    joiner.dial(&NodeSetup { name: OTHER_NAME, ..NodeSetup::joiner(1) }.start());
    joiner.dial(&member_of(4, OTHER_NAME, CLUSTER_A));
    assert_eq!(joiner.effects.names, []);

    let mut member = member_of(2, DEVELOPMENT_NAME, CLUSTER_B);
    member.dial(&first);
    assert_eq!(member.effects.names, []);
}

#[test]
fn an_empty_node_keeps_the_name_of_the_first_cluster_that_it_has_dialled() {
    for (name, expected) in [(DEVELOPMENT_NAME, &[][..]), (OTHER_NAME, &[OTHER_NAME])] {
        let mut node = NodeSetup::joiner(2).start();
        node.dial(&member_of(1, name, CLUSTER_A));
        node.dial(&member_of(3, ClusterId([2; 16]), CLUSTER_B));
        assert_eq!(node.effects.names, expected);
    }
}

#[test]
fn a_name_that_cannot_be_stored_is_not_taken() {
    let first = member_of(1, OTHER_NAME, CLUSTER_A);
    let mut node = NodeSetup::joiner(2).start();
    node.effects.store_error = Some(StateFileError::NoSpace);
    node.dial(&first);
    assert_eq!(node.dial(&first), Some(HandshakeRefusalCause::Incompatible));
    assert!(node.membership.stop_reason().is_none());

    node.effects.store_error = Some(StateFileError::Failed("broken".into()));
    node.dial(&first);
    assert!(matches!(node.membership.stop_reason(), Some(StopReason::Storage(_))));
}
