//! Logs that are told apart by the hello alone, and what a node remembers of its peers' data directories.

use super::*;

impl TestNode {
    /// A member of version 0.2.0 calls: it sends no extension.
    fn accept_release_0_2(&mut self, peer: &NodeSetup) -> Result<(), HandshakeRefusal> {
        self.check_and_report(self.inbound_handshake(Handshake { extension: None, ..peer.handshake() }))
    }

    /// The disk id of a peer in this node's hello.
    fn known_disk_of(&self, peer: u64) -> Option<DiskIdPrefix> {
        self.admission().hello_for(NodeId(peer)).receiver_disk()
    }

    /// The latest content of `PEERS`.
    fn stored_peers(&self) -> PeerStartRecords {
        let peers = |file: &StateFileWrite| {
            if let StateFileWrite::Peers(peers) = file { Some(peers.clone()) } else { None }
        };
        self.effects.files.iter().rev().find_map(peers).unwrap_or_default()
    }
}

#[track_caller]
fn check_admitted(ours: &NodeSetup, theirs: &NodeSetup) {
    assert_eq!(ours.start().accept_release_0_2(theirs), Ok(()));
}

#[track_caller]
fn check_refused(ours: &NodeSetup, theirs: &NodeSetup, cause: HandshakeRefusalCause, text: &[&str]) {
    let mut node = ours.start();
    let refusal = node.accept_release_0_2(theirs).expect_err("the hello differs");
    assert!(refusal.cause == cause && text.iter().all(|word| refusal.message.contains(word)), "{refusal:?}");
    assert_eq!(
        node.membership.stop_reason().is_some(),
        matches!(cause, HandshakeRefusalCause::Indistinguishable | HandshakeRefusalCause::Fenced)
    );
}

/// A member that is held at protocol 1.
fn protocol_1_member(id: u64) -> NodeSetup {
    NodeSetup::at_version_1(id).with_max_protocol(1)
}

#[test]
fn initial_members_must_have_equal_bootstrap_settings_and_joining_members_need_not() {
    let differing = |setup| NodeSetup { bootstrap_hash_byte: 4, ..setup };
    for ours in [NodeSetup::empty(1), NodeSetup::at_version_1(1)] {
        check_refused(
            &ours,
            &differing(NodeSetup::empty(2)),
            HandshakeRefusalCause::Incompatible,
            &["ours terms 0;", "2's terms 4"],
        );
        check_admitted(&ours, &differing(NodeSetup::joiner(2)));
    }
    check_admitted(
        &NodeSetup::at_version_2(1, configuration_with_disks(CLUSTER_A, THREE_VOTERS)),
        &differing(NodeSetup::empty(2)),
    );
    check_admitted(
        &NodeSetup::empty(1),
        &differing(NodeSetup::at_version_2(2, configuration_with_disks(CLUSTER_A, THREE_VOTERS))),
    );
    check_admitted(
        &NodeSetup::at_version_2(1, configuration_with_disks(CLUSTER_A, THREE_VOTERS)),
        &differing(NodeSetup::at_version_2(2, configuration_with_disks(CLUSTER_A, THREE_VOTERS))),
    );
}

#[test]
fn a_peer_whose_log_has_another_origin_is_refused() {
    let ours = NodeSetup::at_version_2(1, configuration_with_disks(CLUSTER_A, THREE_VOTERS));
    check_refused(
        &ours,
        &NodeSetup::at_version_2(2, configuration_with_disks(CLUSTER_B, THREE_VOTERS)),
        HandshakeRefusalCause::OtherCluster,
        &["log of another cluster"],
    );
    check_refused(
        &ours,
        &protocol_1_member(2),
        HandshakeRefusalCause::Incompatible,
        &["upgrade the older one"],
    );
}

/// Release 0.2.0 announces protocol 3 if its log has that cluster version, and cannot read a span.
#[test]
fn a_member_of_release_0_2_is_refused_at_cluster_version_3_despite_its_claimed_protocol() {
    let third = |id| {
        NodeSetup::at_version_2(
            id,
            Configuration {
                cluster_version: Version::V3,
                ..configuration_with_disks(CLUSTER_A, THREE_VOTERS)
            },
        )
    };
    check_refused(
        &third(1),
        &third(2),
        HandshakeRefusalCause::Incompatible,
        &["cluster version 3", "node 2 is too old"],
    );
    check_refused(
        &third(1),
        &NodeSetup::at_version_2(2, configuration_with_disks(CLUSTER_A, THREE_VOTERS)),
        HandshakeRefusalCause::Incompatible,
        &["upgrade the older one"],
    );
}

/// Release 0.3.0 does the same at cluster version 4, and cannot read a transaction in a span.
#[test]
fn a_member_that_only_claims_protocol_4_is_refused_at_cluster_version_4() {
    let fourth = |id| {
        NodeSetup::at_version_2(
            id,
            Configuration {
                cluster_version: Version::V4,
                ..configuration_with_disks(CLUSTER_A, THREE_VOTERS)
            },
        )
    };
    let mut handshake = fourth(2).handshake();
    let admit = |handshake| {
        let mut node = fourth(1).start();
        node.check_and_report(node.inbound_handshake(handshake))
    };
    assert_eq!(admit(handshake.clone()), Ok(()));
    handshake.hello.settings_text = handshake.hello.readable_settings().into();
    assert!(
        admit(handshake)
            .is_err_and(|refusal| refusal.message.contains("version 4, for which node 2 is too old"))
    );
}

#[test]
fn a_restored_cluster_refuses_a_peer_with_a_log_of_cluster_version_1() {
    let ours = NodeSetup::at_version_2(
        1,
        Configuration { era: 1, ..configuration_with_disks(CLUSTER_A, THREE_VOTERS) },
    );
    check_refused(&ours, &NodeSetup::at_version_1(2), HandshakeRefusalCause::OtherCluster, &["was restored"]);
    check_admitted(&ours, &NodeSetup::empty(2));
}

/// Two of three were started without their volumes, and the third comes later: its log is the only one left.
#[test]
fn a_member_whose_configuration_has_disk_ids_refuses_a_peer_that_bootstrapped_again() {
    // As after a start: the configuration is not known to be committed.
    let ours = NodeSetup {
        uncommitted: Some(configuration_with_disks(CLUSTER_A, THREE_VOTERS)),
        ..NodeSetup::at_version_1(1)
    };
    let replaced =
        |cluster| NodeSetup::at_version_2(2, configuration_with_disks(cluster, &[(1, 1), (2, 4)])).on_disk(4);
    check_admitted(&ours, &NodeSetup::at_version_1(2)); // it lags
    check_admitted(&ours, &NodeSetup::empty(2).on_disk(4)); // it is about to get a snapshot
    check_admitted(&ours, &replaced(CLUSTER_A));
    check_refused(
        &ours,
        &NodeSetup::at_version_1(2).on_disk(4),
        HandshakeRefusalCause::OtherCluster,
        &["bootstrapped another"],
    );
    check_refused(
        &ours,
        &replaced(CLUSTER_B),
        HandshakeRefusalCause::OtherCluster,
        &["bootstrapped another"],
    );
}

#[test]
fn an_initial_member_that_returns_with_a_log_in_a_new_data_directory_is_refused() {
    let (ours, rebootstrapped) =
        (NodeSetup::at_version_1(1).with_known_peer(3, 3), NodeSetup::at_version_1(3).on_disk(4));
    check_admitted(&NodeSetup::at_version_1(1), &rebootstrapped); // it comes late
    check_admitted(&ours, &protocol_1_member(3).on_disk(4)); // version 0.1.0 begins without asking
    check_refused(
        &ours,
        &rebootstrapped,
        HandshakeRefusalCause::Indistinguishable,
        &["bootstrapped another"],
    );
    check_refused(
        &ours.with_cluster_id(CLUSTER_A),
        &rebootstrapped,
        HandshakeRefusalCause::OtherCluster,
        &["bootstrapped another"],
    );
}

#[test]
fn the_last_member_is_not_fenced_by_a_removed_member_of_its_own_cluster() {
    let recovered = RecoveredMembership { bootstrapped_alone: true, ..RecoveredMembership::default() };
    let ours =
        NodeSetup { recovered, ..NodeSetup::at_version_2(1, configuration_with_disks(CLUSTER_A, &[(1, 1)])) };
    let member = |cluster| NodeSetup::at_version_2(2, configuration_with_disks(cluster, &[(1, 7), (2, 2)]));
    check_admitted(&ours, &member(CLUSTER_A));
    check_refused(&ours, &member(CLUSTER_B), HandshakeRefusalCause::Fenced, &["began a new log alone"]);
}

#[test]
fn a_peer_with_a_stale_wiped_or_earlier_data_directory_is_logged_as_an_error() {
    let check = |ours: NodeSetup, theirs: NodeSetup, text: Option<&str>| {
        let mut node = ours.start();
        assert_eq!(node.accept_release_0_2(&theirs), Ok(()));
        let logged = node.last_error_about(3).map(|(logged, _)| logged);
        assert_eq!(logged.is_some(), text.is_some(), "{logged:?}");
        assert!(logged.iter().zip(text).all(|(logged, text)| logged.contains(text)), "{logged:?}");
    };
    let knowing = |on| protocol_1_member(1).with_known_peer(3, on);
    let (later, earlier) =
        (|| protocol_1_member(3).with_boot_count(5), "boot counter is 2, and was 4 before");
    check(protocol_1_member(1), protocol_1_member(3), None);
    check(protocol_1_member(1), later().with_known_peer(1, 8), None);
    check(knowing(3), later().with_known_peer(1, 1), None);
    check(knowing(3), later().with_known_peer(1, 8), None); // this side was replaced, and the other one says so
    check(knowing(3), protocol_1_member(3).with_boot_count(2).with_known_peer(1, 1), Some(earlier));
    check(knowing(3), protocol_1_member(3).on_disk(4), Some("restarted with an empty data directory"));
    check(knowing(4), later().with_known_peer(1, 1), Some("went back from disk 04040404"));
    // A configuration says which data directory counts. An older copy is one all the same.
    let voter = |id| NodeSetup::at_version_2(id, configuration_with_disks(CLUSTER_A, THREE_VOTERS));
    check(voter(1).with_known_peer(3, 3), voter(3).on_disk(4), None);
    check(voter(1).with_known_peer(3, 3), voter(3).with_boot_count(2), Some(earlier));
    // An empty node meets a restored one before and after that has given way to a third.
    check(NodeSetup::joiner(1).with_known_peer(3, 3), voter(3).on_disk(4), None);
}

#[test]
fn peers_that_know_each_other_by_other_disk_ids_are_refused_with_all_four_ids() {
    let (ours, theirs) =
        (protocol_1_member(1).with_known_peer(63, 3), protocol_1_member(63).on_disk(7).with_known_peer(1, 8));
    check_refused(
        &ours,
        &theirs,
        HandshakeRefusalCause::OtherCluster,
        &["01010101", "03030303", "07070707", "08080808"],
    );
}

#[test]
fn the_hello_to_a_wiped_peer_names_its_previous_disk_id_at_every_restart() {
    let mut node = NodeSetup::at_version_1(1).start();
    assert_eq!(node.accept(&NodeSetup::at_version_1(3).start()), None);
    for boot in 1..3 {
        assert_eq!(node.accept(&NodeSetup::empty(3).on_disk(4).with_boot_count(boot).start()), None);
        assert_eq!(node.known_disk_of(3), Some(DiskIdPrefix::of(disk(3))));
    }
    assert_eq!(node.last_error_about(3), None);
}

#[test]
fn a_peers_latest_disk_id_is_remembered_across_a_restart() {
    let mut node = protocol_1_member(1).start();
    assert_eq!(node.known_disk_of(3), None);
    for (on, boot, is_reported) in [(3, 4, false), (3, 5, false), (4, 1, true), (4, 2, true)] {
        assert_eq!(node.accept_release_0_2(&protocol_1_member(3).on_disk(on).with_boot_count(boot)), Ok(()));
        assert_eq!(node.last_error_about(3).is_some(), is_reported);
        assert_eq!(
            node.stored_peers(),
            [(NodeId(3), PeerStartRecord { disk: disk(on), boot, memory: None, disk_space: None })].into()
        );
    }
    let again = NodeSetup {
        recovered: RecoveredMembership { last_starts: node.stored_peers(), ..RecoveredMembership::default() },
        ..protocol_1_member(1)
    };
    assert_eq!(again.start().known_disk_of(3), Some(DiskIdPrefix::of(disk(4))));
    check_refused(
        &again,
        &protocol_1_member(3).on_disk(7).with_known_peer(1, 8),
        HandshakeRefusalCause::OtherCluster,
        &["two histories"],
    );
    check_admitted(&again, &protocol_1_member(3).on_disk(7));
    check_admitted(&again, &NodeSetup::empty(3).on_disk(7).with_known_peer(1, 8));
}

#[test]
fn a_log_of_release_0_1_treats_all_initial_members_as_previously_connected() {
    let inherited = |id| NodeSetup { no_ops: 1, ..NodeSetup::at_version_1(id) };
    let mut node = inherited(1).start();
    assert_eq!(node.accept_release_0_2(&inherited(2)), Ok(()));
    assert_eq!(node.last_error_about(2), None);
    let again = NodeSetup {
        recovered: RecoveredMembership { last_starts: node.stored_peers(), ..RecoveredMembership::default() },
        ..inherited(1)
    }
    .start();
    assert_eq!(
        [again.known_disk_of(2), again.known_disk_of(3)],
        [disk(2), LOST_MEMBER_PLACEHOLDER_DISK_ID].map(|disk| Some(DiskIdPrefix::of(disk)))
    );
    assert_eq!(
        inherited(1).with_cluster_id(CLUSTER_A).start().known_disk_of(3),
        None,
        "this version began it"
    );
}

#[test]
fn errors_about_two_alternating_processes_of_one_peer_are_logged_once_each() {
    let mut node = protocol_1_member(1).with_known_peer(3, 3).start();
    for _ in 0..3 {
        for on in [7, 3] {
            assert_eq!(node.accept_release_0_2(&protocol_1_member(3).on_disk(on)), Ok(()));
            assert_eq!(node.last_error_about(3).map(|(_, tick)| tick), Some(0));
        }
        node.tick(1);
    }
}

#[test]
fn the_memory_limit_of_an_offline_voter_is_remembered_across_a_restart() {
    let down = PeerStartRecord { disk: disk(3), boot: 4, memory: Some(300 << 20), disk_space: None };
    let recovered =
        RecoveredMembership { last_starts: [(NodeId(3), down)].into(), ..RecoveredMembership::default() };
    assert_eq!(
        NodeSetup { recovered, ..protocol_1_member(1) }.start().membership.voter_memory_limits().min(),
        Some((300 << 20, NodeId(3)))
    );
}
