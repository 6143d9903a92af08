//! Cluster ids in handshakes, two processes of one member, and where members are dialled.

use super::*;

fn voter(id: u64) -> NodeSetup {
    NodeSetup::with_snapshot(id, configuration_with_disks(CLUSTER_A, THREE_VOTERS))
}

#[test]
fn nodes_with_different_cluster_ids_refuse_each_others_handshakes() {
    let check = |ours: NodeSetup, theirs: NodeSetup, expected| {
        let (mut one, mut other) = (ours.start(), theirs.start());
        assert_eq!([one.accept(&other), other.accept(&one)], [expected; 2]);
    };
    let refused = Some(HandshakeRefusalCause::OtherCluster);
    check(voter(1), voter(2), None);
    check(voter(1), NodeSetup::with_snapshot(2, configuration_with_disks(CLUSTER_B, THREE_VOTERS)), refused);
    check(
        NodeSetup::at_version_1(1).with_cluster_id(CLUSTER_A),
        NodeSetup::at_version_1(2).with_cluster_id(CLUSTER_B),
        refused,
    );
    check(NodeSetup::at_version_1(1).with_cluster_id(CLUSTER_A), voter(2), None);
    check(NodeSetup::at_version_1(1).with_cluster_id(CLUSTER_B), voter(2), refused);
    // The bits of the id that the hello carries are equal.
    let near = ClusterUuid::from_bytes(std::array::from_fn(|at| if at < 15 { 0xAA } else { 0 }));
    check(voter(1), NodeSetup::with_snapshot(2, configuration_with_disks(near, THREE_VOTERS)), refused);
    // A leader of version 0.2.0 has drawn another id: it holds for the data directories that its configuration names.
    let replaced = || {
        NodeSetup::with_snapshot(
            2,
            Configuration {
                origin: CLUSTER_B.concat_with_parent_id(Some(CLUSTER_B)),
                ..configuration_with_disks(CLUSTER_B, THREE_VOTERS)
            },
        )
    };
    check(NodeSetup::at_version_1(1).with_cluster_id(CLUSTER_A), replaced(), None);
    check(NodeSetup::at_version_1(1).with_cluster_id(CLUSTER_A).on_disk(7), replaced(), refused);
}

#[test]
fn a_peer_is_disconnected_when_its_updated_handshake_shows_another_cluster_id() {
    let mut node = NodeSetup::at_version_1(1).with_cluster_id(CLUSTER_A).start();
    assert_eq!(node.accept(&NodeSetup::at_version_1(2).start()), None);
    let later = NodeSetup::at_version_1(2).with_cluster_id(CLUSTER_B).handshake();
    node.deliver_event(PeerEvent::Note(NodeId(2), PeerNote::Handshake(Box::new(later))));
    assert_eq!(node.effects.disconnected, [NodeId(2)]);
    assert_eq!(
        node.membership.filter_message(incarnation(2), heartbeat(Term(1)), &mut node.effects),
        None,
        "it was queued"
    );
}

/// Whether the newer process takes the standing one's place at `ours`; `None`: it is refused.
fn replaces_connection(ours: &NodeSetup, existing: &NodeSetup, newer: &NodeSetup) -> Option<bool> {
    let node = ours.start();
    let contact = |setup: &NodeSetup| node.inbound_handshake(setup.handshake());
    node.admission().replaces_connection(&contact(existing), &contact(newer)).ok()
}

#[test]
fn a_connected_peer_is_replaced_by_its_restart_but_not_by_a_copy_at_another_address() {
    let (ours, first) = (voter(1), voter(2));
    let restarted = NodeSetup { process: 99, ..voter(2).with_boot_count(2) };
    let check = |newer: &NodeSetup| replaces_connection(&ours, &first, newer);
    assert_eq!(check(&first), Some(false));
    assert_eq!(check(&restarted), Some(true), "from the same socket address");
    assert_eq!(check(&restarted.copied_elsewhere()), None);
    assert_eq!(check(&voter(2).copied_elsewhere()), None, "with the same boot counter");
    assert_eq!(
        check(&NodeSetup { address: moved_address(2), ..voter(2) }),
        Some(false),
        "one process behind a NAT"
    );
}

#[test]
fn a_connected_peer_is_replaced_only_by_the_data_directory_that_the_configuration_names() {
    let both_ways = |ours: NodeSetup| {
        let (three, four) = (NodeSetup::at_version_1(2).on_disk(3), NodeSetup::at_version_1(2).on_disk(4));
        [replaces_connection(&ours, &three, &four), replaces_connection(&ours, &four, &three)]
    };
    assert_eq!(both_ways(NodeSetup::at_version_1(1)), [None, None]);
    assert_eq!(
        both_ways(NodeSetup::with_snapshot(1, configuration_with_disks(CLUSTER_A, &[(1, 1), (2, 4)]))),
        [Some(true), None]
    );
}

/// A node that is connected to this process of node 1.
fn node_connected_to(setup: NodeSetup, process: &NodeSetup) -> TestNode {
    let mut node = setup.start();
    assert_eq!(node.accept(&process.start()), None);
    node
}

#[test]
fn a_duplicate_process_suspends_itself_if_it_has_a_new_address_or_has_just_started() {
    let check = |second: NodeSetup, peer: NodeSetup, first: NodeSetup, is_suspended: bool| {
        let mut node = second.start();
        assert_eq!(
            node.accept(&node_connected_to(peer, &first)),
            is_suspended.then_some(HandshakeRefusalCause::SecondProcess)
        );
        assert_eq!(node.admission().is_refused_duplicate(), is_suspended);
        assert_eq!(
            node.membership.is_held_at_startup(&node.raft),
            second.is_in_startup_check && is_suspended
        );
    };
    let starting = |setup| NodeSetup { is_in_startup_check: true, ..setup };
    check(voter(1).copied_elsewhere(), voter(2), voter(1), true);
    check(voter(1), voter(2), voter(1).copied_elsewhere(), false);
    check(starting(voter(1)), voter(2), voter(1).copied_elsewhere(), true);
    check(starting(NodeSetup { process: 99, ..voter(1) }), voter(2), voter(1), false); // a restart at its address
    check(voter(1).copied_elsewhere(), voter(2), voter(1).on_disk(7), false);
    check(voter(1).copied_elsewhere(), voter(4), voter(1), false); // only a voter's report counts
}

/// A cloned machine has the command line of its original.
#[test]
fn a_copied_node_that_advertises_the_originals_address_suspends_itself() {
    let mut copy = NodeSetup { process: 99, is_in_startup_check: true, ..voter(1) }.start();
    assert_eq!(
        copy.accept_seen_at(moved_address(1), &node_connected_to(voter(2), &voter(1))),
        Some(HandshakeRefusalCause::SecondProcess)
    );
    assert!(copy.membership.is_held_at_startup(&copy.raft));
}

#[test]
fn a_copied_node_never_redirects_clients_to_the_original_cluster() {
    let listed = |node: &TestNode, id: u8| {
        let incarnation = voter(id.into()).admission().incarnation();
        node.membership.address_for_clients(incarnation, Some(&address(id.into())), None)
    };
    let copy = node_connected_to(voter(1).copied_elsewhere(), &voter(2).copied_elsewhere());
    assert_eq!([1, 2, 3].map(|id| listed(&copy, id)), [Some(moved_address(1)), Some(moved_address(2)), None]);
    let original = node_connected_to(voter(1), &voter(2).copied_elsewhere());
    assert_eq!(
        [1, 2, 3].map(|id| listed(&original, id)),
        [address(1), moved_address(2), address(3)].map(Some)
    );
}

/// A socket on `[::]` reports its IPv4 peers in this form.
#[test]
fn a_member_that_restarts_at_its_address_is_no_copy_to_a_socket_of_both_families() {
    let node = node_connected_to(voter(2), &voter(1));
    let reports_other_process = |socket: &str| {
        let handshake = node.admission().handshake_for(NodeId(1), socket.parse().unwrap());
        handshake.receiver.connected.is_some()
    };
    assert!(!reports_other_process("[::ffff:127.0.0.1]:7001"));
    assert!(reports_other_process("[::ffff:127.0.0.2]:7001"));
}

/// Or an original that is cut off from one voter and its copy could both have a quorum.
#[test]
fn a_suspended_duplicate_process_disconnects_from_all_other_voters() {
    let (mut copy, free) = (voter(1).copied_elsewhere().start(), voter(3).start());
    let mut taken = node_connected_to(voter(2), &voter(1));
    assert_eq!(copy.accept(&free), None);
    assert_eq!(copy.accept(&taken), Some(HandshakeRefusalCause::SecondProcess));
    assert_eq!(copy.effects.disconnected, [NodeId(3)]);
    assert_eq!(copy.accept(&free), Some(HandshakeRefusalCause::Suspended));
    assert!(!copy.membership.accepts_messages_from(NodeId(2)));
    assert!(copy.membership.reason_not_in_cluster(&copy.raft).unwrap().contains("runs twice"));
    taken.deliver_event(PeerEvent::Disconnected(NodeId(1)));
    assert_eq!([copy.accept(&taken), copy.accept(&free)], [None; 2], "the original is gone");
    assert!(copy.membership.accepts_messages_from(NodeId(3)));
}

#[test]
fn a_duplicate_process_forgets_a_voters_refusal_only_on_the_word_of_that_voters_process() {
    let mut copy = voter(1).copied_elsewhere().start();
    let mut second = node_connected_to(voter(2).copied_elsewhere(), &voter(1));
    let mut third = node_connected_to(voter(3), &voter(1));
    assert_eq!(copy.accept(&second), Some(HandshakeRefusalCause::SecondProcess));
    assert_eq!(copy.accept(&third), Some(HandshakeRefusalCause::SecondProcess));

    // Another process of node 2 knows nothing of the original, and node 3 loses its connection to the original.
    assert_eq!(copy.accept(&voter(2).start()), Some(HandshakeRefusalCause::Suspended));
    third.deliver_event(PeerEvent::Disconnected(NodeId(1)));
    assert_eq!(copy.accept(&third), Some(HandshakeRefusalCause::Suspended));
    assert!(!copy.membership.accepts_messages_from(NodeId(3)));

    second.deliver_event(PeerEvent::Disconnected(NodeId(1)));
    assert_eq!([copy.accept(&second), copy.accept(&third)], [None; 2], "the original is gone");
}

#[test]
fn a_duplicate_process_resumes_once_a_voters_refusal_has_expired() {
    let mut copy = voter(1).copied_elsewhere().start();
    assert_eq!(
        copy.accept(&node_connected_to(voter(2), &voter(1))),
        Some(HandshakeRefusalCause::SecondProcess)
    );
    copy.tick(1_999);
    assert!(!copy.membership.accepts_messages_from(NodeId(3)));
    copy.tick(1);
    assert!(copy.membership.accepts_messages_from(NodeId(3)));
}

/// The addresses at which node 2 is dialled.
fn dial_order_for_node_2(setup: NodeSetup) -> Option<Vec<Address>> {
    Some(setup.admission().addresses_to_dial().remove(&NodeId(2))?.into_iter().cloned().collect())
}

#[test]
fn a_node_with_a_new_address_dials_command_line_addresses_before_logged_addresses() {
    let configured = |setup| NodeSetup { peers: [(NodeId(2), moved_address(2))].into(), ..setup };
    assert_eq!(dial_order_for_node_2(voter(1)), Some(vec![address(2)]));
    assert_eq!(dial_order_for_node_2(configured(voter(1))), Some(vec![address(2), moved_address(2)]));
    assert_eq!(
        dial_order_for_node_2(configured(voter(1).copied_elsewhere())),
        Some(vec![moved_address(2), address(2)])
    );
    assert_eq!(dial_order_for_node_2(voter(1).copied_elsewhere().with_peers([1])), Some(vec![address(2)]));
    assert_eq!(dial_order_for_node_2(configured(NodeSetup::empty(1))), Some(vec![moved_address(2)]));
    let unspecified = NodeSetup { address: "0.0.0.0:7001".parse().unwrap(), ..voter(1) };
    assert_eq!(
        dial_order_for_node_2(configured(unspecified)),
        Some(vec![address(2), moved_address(2)]),
        "it has not moved"
    );
}

/// Its vote may be needed, and it cannot call a member that has moved.
#[test]
fn an_outgoing_voter_is_dialled_until_joint_consensus_ends() {
    let joint = Configuration {
        outgoing: configuration_with_disks(CLUSTER_A, THREE_VOTERS).incoming_voters(),
        ..configuration_with_disks(CLUSTER_A, &[(1, 1), (3, 3)])
    };
    assert_eq!(
        dial_order_for_node_2(NodeSetup::with_snapshot(1, joint.clone()).with_peers([1])),
        Some(vec![address(2)])
    );
    assert_eq!(dial_order_for_node_2(NodeSetup::with_snapshot(1, joint.without_outgoing_voters())), None);
}

#[test]
fn every_join_address_is_dialled_while_the_node_knows_no_leader() {
    let mut node = node_connected_to(voter(2), &voter(1));
    assert!(node.admission().dials_all_seed_addresses());
    node.follow_leader(1);
    assert!(!node.admission().dials_all_seed_addresses());
}

#[test]
fn a_peers_no_lead_flag_follows_its_latest_hello() {
    let mut node = voter(1).start();
    for no_lead in [true, false] {
        let mut handshake = voter(2).handshake();
        handshake.declines_leadership = no_lead;
        assert_eq!(node.check_and_report(node.inbound_handshake(handshake)), Ok(()));
        assert_eq!(node.raft.declines_leadership(NodeId(2)), no_lead);
    }
}

#[test]
fn an_empty_node_prefers_the_cluster_that_it_dialled_to_any_inbound_peer() {
    let (trial, stranger) = (
        NodeSetup::with_snapshot(1, configuration_with_disks(CLUSTER_B, &[(1, 8)]))
            .on_disk(8)
            .copied_elsewhere()
            .start(),
        NodeSetup::with_snapshot(1, configuration_with_disks(CLUSTER_B, &[(1, 7), (3, 7)])).on_disk(7),
    );
    let mut node = NodeSetup::joiner(3).on_disk(9).start();
    assert_eq!(node.accept(&trial), Some(HandshakeRefusalCause::Uninvited));
    assert!(node.effects.files.is_empty());
    assert_eq!(node.accept(&stranger.start()), None);
    assert_eq!(
        node.dial(&NodeSetup::with_snapshot(2, configuration_with_disks(CLUSTER_A, THREE_VOTERS)).start()),
        None
    );
    assert_eq!(node.effects.disconnected, [NodeId(1)]);
    assert_eq!(node.accept(&stranger.start()), Some(HandshakeRefusalCause::OtherCluster));
    assert_eq!(
        node.accept(&NodeSetup::with_snapshot(1, configuration_with_disks(CLUSTER_A, THREE_VOTERS)).start()),
        None
    );
}
