//! Which of two data directories with one node id is connected, and when a node dials past a connection.

use super::*;

/// Ticks without a leader after which a node is stranded.
const STRANDING_TICKS: u64 = 500;
const THREE: NodeId = NodeId(3);

/// Node `id`, whose configuration is from log index `index`, and has node 3 on the data directory `third_disk`.
fn member(id: u64, third_disk: u8, index: u64) -> NodeSetup {
    let configuration = configuration_with_disks(CLUSTER_A, &[(1, 1), (2, 2), (3, third_disk)]);
    NodeSetup { snapshot: Position::new(index, 1), ..NodeSetup::with_snapshot(id, configuration) }
}

/// Node 3 on the data directory `on`, which was added at log index `index`.
fn third(on: u8, index: u64) -> NodeSetup {
    member(3, on, index).on_disk(on)
}

/// Whether `newer` takes the place of `connected` at `node`, which is node 1.
fn displaces(node: &TestNode, newer: &NodeSetup, connected: &NodeSetup) -> bool {
    let newer = node.inbound_handshake(newer.handshake());
    let connected = node.inbound_handshake(connected.handshake());
    node.admission().replaces_connection(&connected, &newer) == Ok(true)
}

#[track_caller]
fn check_prefers(node: &TestNode, better: &NodeSetup, worse: &NodeSetup) {
    assert!(displaces(node, better, worse), "the better one comes second");
    assert!(!displaces(node, worse, better), "the better one comes first");
}

#[test]
fn a_connection_is_doubted_if_the_configuration_names_another_data_directory() {
    let is_doubted = |connected: NodeSetup| {
        let mut node = member(1, 4, 10).start();
        assert_eq!(node.accept(&connected.start()), None);
        node.admission().doubts_connection(NodeId(connected.id))
    };
    assert!(is_doubted(third(3, 5)), "it was replaced");
    assert!(is_doubted(NodeSetup::joiner(3).on_disk(9)), "it is empty");
    assert!(!is_doubted(third(4, 10)), "it is the member");
    assert!(!is_doubted(third(4, 20)), "it is the member, with a later snapshot");
    assert!(!is_doubted(NodeSetup::joiner(4)), "no member has its id");
}

#[test]
fn a_stranded_node_doubts_its_connections_until_it_has_a_leader() {
    let mut node = member(1, 3, 5).start();
    assert_eq!(node.accept(&third(3, 5).start()), None);
    node.tick(STRANDING_TICKS - 1);
    assert!(!node.admission().doubts_connection(THREE));
    node.tick(1);
    assert!(node.admission().doubts_connection(THREE));

    node.follow_leader(3);
    node.tick(100);
    assert!(!node.admission().doubts_connection(THREE));
}

#[test]
fn a_node_that_has_missed_a_replacement_prefers_the_new_data_directory_only_once_it_is_stranded() {
    let mut node = member(1, 3, 5).start();
    check_prefers(&node, &third(3, 5), &third(4, 10));

    node.tick(STRANDING_TICKS);
    check_prefers(&node, &third(4, 10), &third(3, 5));
    check_prefers(&node, &third(5, 15), &third(4, 10));

    // The new directory stays as the leader, whose entries have yet to arrive.
    node.follow_leader(3);
    node.tick(100);
    assert!(!displaces(&node, &third(3, 5), &third(4, 10)));
    assert!(!displaces(&node, &third(4, 10), &third(3, 5)));
}

#[test]
fn a_stranded_node_prefers_its_member_to_a_replaced_data_directory_and_to_a_copy_of_the_cluster() {
    let mut node = member(1, 4, 10).start();
    node.tick(STRANDING_TICKS);
    check_prefers(&node, &third(4, 10), &third(3, 5));

    let mut in_copy = third(5, 15);
    in_copy.committed.members.get_mut(&NodeId(1)).unwrap().address = Some(moved_address(1));
    check_prefers(&node, &third(4, 10), &in_copy);
}

#[test]
fn an_empty_node_prefers_the_data_directory_that_has_added_it() {
    // The replaced node 3 knows an earlier data directory of node 1.
    let node = NodeSetup::joiner(1).on_disk(7).start();
    for voters in [&[(2, 2), (3, 4)][..], &[(3, 4)]] {
        let mut configuration = configuration_with_disks(CLUSTER_A, voters);
        let learner =
            Member { disk: disk(7), role: Role::Joining { replacing: None }, address: Some(address(1)) };
        configuration.members.insert(NodeId(1), learner);
        let leader = NodeSetup::with_snapshot(3, configuration).on_disk(4);
        check_prefers(&node, &leader, &third(3, 5));
        check_prefers(&node, &leader, &NodeSetup::joiner(3).on_disk(9));
    }
}
