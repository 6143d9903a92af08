//! Logs that are told apart by the hello alone, and what a node remembers of its peers' data directories.

use super::*;
use crate::wire::table_report::MemberTableReport;

impl TestNode {
    /// A peer calls.
    fn accept_call(&mut self, peer: &NodeSetup) -> Result<(), HandshakeRefusal> {
        self.check_and_report(self.inbound_handshake(peer.handshake()))
    }

    /// The disk id of a peer in this node's hello.
    fn known_disk_of(&self, peer: u64) -> Option<DiskId> {
        self.admission().hello_for(NodeId(peer)).receiver.known_disk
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
    assert_eq!(ours.start().accept_call(theirs), Ok(()));
}

#[track_caller]
fn check_refused(ours: &NodeSetup, theirs: &NodeSetup, cause: HandshakeRefusalCause, text: &[&str]) {
    let mut node = ours.start();
    let refusal = node.accept_call(theirs).expect_err("the hello differs");
    assert!(refusal.cause == cause && text.iter().all(|word| refusal.message.contains(word)), "{refusal:?}");
    assert_eq!(
        node.membership.stop_reason().is_some(),
        matches!(cause, HandshakeRefusalCause::Indistinguishable | HandshakeRefusalCause::Fenced)
    );
}

#[test]
fn two_logs_of_cluster_version_1_must_have_equal_bootstrap_settings() {
    let differing = |setup| NodeSetup { bootstrap_hash_byte: 4, ..setup };
    let voter = |id| NodeSetup::with_snapshot(id, configuration_with_disks(CLUSTER_A, THREE_VOTERS));
    let ours = NodeSetup::at_version_1(1);
    check_refused(
        &ours,
        &differing(NodeSetup::at_version_1(2)),
        HandshakeRefusalCause::Incompatible,
        &["ours terms 0;", "2's terms 4"],
    );
    for ours in [ours, NodeSetup::empty(1), voter(1)] {
        check_admitted(&ours, &differing(NodeSetup::empty(2)));
        check_admitted(&ours, &differing(voter(2)));
    }
}

#[test]
fn a_peer_whose_log_has_another_origin_is_refused() {
    let voter = |id, cluster| NodeSetup::with_snapshot(id, configuration_with_disks(cluster, THREE_VOTERS));
    let mut node = voter(1, CLUSTER_A).start();
    let mut handshake = voter(2, CLUSTER_B).handshake();
    handshake.cluster_id = None;
    let refusal = node.check_and_report(node.inbound_handshake(handshake)).unwrap_err();
    assert!(refusal.message.contains("log of another cluster"), "{refusal:?}");
}

#[test]
fn a_restored_cluster_refuses_a_peer_with_a_log_of_cluster_version_1() {
    let ours = NodeSetup::with_snapshot(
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
    let replaced = |cluster| {
        NodeSetup::with_snapshot(2, configuration_with_disks(cluster, &[(1, 1), (2, 4)])).on_disk(4)
    };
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
fn a_peer_with_a_stale_wiped_or_earlier_data_directory_is_logged_as_an_error() {
    let check = |ours: NodeSetup, theirs: NodeSetup, text: Option<&str>| {
        let mut node = ours.start();
        assert_eq!(node.accept_call(&theirs), Ok(()));
        let logged = node.last_error_about(3).map(|(logged, _)| logged);
        assert_eq!(logged.is_some(), text.is_some(), "{logged:?}");
        assert!(logged.iter().zip(text).all(|(logged, text)| logged.contains(text)), "{logged:?}");
    };
    let knowing = |on| NodeSetup::at_version_1(1).with_known_peer(3, on);
    let (later, earlier) =
        (|| NodeSetup::at_version_1(3).with_boot_count(5), "boot counter is 2, and was 4 before");
    check(NodeSetup::at_version_1(1), NodeSetup::at_version_1(3), None);
    check(NodeSetup::at_version_1(1), later().with_known_peer(1, 8), None);
    check(knowing(3), later().with_known_peer(1, 1), None);
    check(knowing(3), later().with_known_peer(1, 8), None); // this side was replaced, and the other one says so
    check(knowing(3), NodeSetup::at_version_1(3).with_boot_count(2).with_known_peer(1, 1), Some(earlier));
    let wiped =
        NodeSetup::at_version_1(3).on_disk(4).with_known_peer(1, LOST_MEMBER_PLACEHOLDER_DISK_ID.0[0]);
    check(knowing(3), wiped, Some("restarted with an empty data directory"));
    check(knowing(4), later().with_known_peer(1, 1), Some("went back from disk 04040404"));
    // A configuration says which data directory counts. An older copy is one all the same.
    let voter = |id| NodeSetup::with_snapshot(id, configuration_with_disks(CLUSTER_A, THREE_VOTERS));
    check(voter(1).with_known_peer(3, 3), voter(3).on_disk(4), None);
    check(voter(1).with_known_peer(3, 3), voter(3).with_boot_count(2), Some(earlier));
    // An empty node meets a restored one before and after that has given way to a third.
    check(NodeSetup::joiner(1).with_known_peer(3, 3), voter(3).on_disk(4), None);
}

#[test]
fn peers_that_know_each_other_by_other_disk_ids_are_refused_with_all_four_ids() {
    let (ours, theirs) = (
        NodeSetup::at_version_1(1).with_known_peer(63, 3),
        NodeSetup::at_version_1(63).on_disk(7).with_known_peer(1, 8),
    );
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
        assert_eq!(node.known_disk_of(3), Some(disk(3)));
    }
    assert_eq!(node.last_error_about(3), None);
}

#[test]
fn a_peers_latest_disk_id_is_remembered_across_a_restart() {
    let mut node = NodeSetup::at_version_1(1).start();
    assert_eq!(node.known_disk_of(3), None);
    for (on, boot, is_reported) in [(3, 4, false), (3, 5, false), (4, 1, true), (4, 2, true)] {
        assert_eq!(
            node.accept_call(
                &NodeSetup::at_version_1(3).on_disk(on).with_boot_count(boot).with_known_peer(1, 1)
            ),
            Ok(())
        );
        assert_eq!(node.last_error_about(3).is_some(), is_reported);
        assert_eq!(
            node.stored_peers(),
            [(NodeId(3), PeerStartRecord { disk: disk(on), boot, memory: None, disk_space: None })].into()
        );
    }
    let again = NodeSetup {
        recovered: RecoveredMembership { last_starts: node.stored_peers(), ..RecoveredMembership::default() },
        ..NodeSetup::at_version_1(1)
    };
    assert_eq!(again.start().known_disk_of(3), Some(disk(4)));
    check_refused(
        &again,
        &NodeSetup::at_version_1(3).on_disk(7).with_known_peer(1, 8),
        HandshakeRefusalCause::OtherCluster,
        &["two histories"],
    );
    check_admitted(&again, &NodeSetup::at_version_1(3).on_disk(7).with_known_peer(1, 1));
    check_admitted(&again, &NodeSetup::empty(3).on_disk(7).with_known_peer(1, 8));
}

/// Release 0.2.0 stored it for a member that it had not met.
#[test]
fn a_stored_placeholder_for_a_peers_disk_id_admits_any_directory() {
    let mut node =
        NodeSetup::at_version_1(1).with_known_peer(2, LOST_MEMBER_PLACEHOLDER_DISK_ID.0[0]).start();
    assert_eq!(node.accept_call(&NodeSetup::at_version_1(2)), Ok(()));
    assert_eq!((node.last_error_about(2), node.known_disk_of(2)), (None, Some(disk(2))));
}

#[test]
fn errors_about_two_alternating_processes_of_one_peer_are_logged_once_each() {
    let mut node = NodeSetup::at_version_1(1).with_known_peer(3, 3).start();
    for _ in 0..3 {
        for on in [7, 3] {
            assert_eq!(
                node.accept_call(&NodeSetup::at_version_1(3).on_disk(on).with_known_peer(1, 1)),
                Ok(())
            );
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
        NodeSetup { recovered, ..NodeSetup::at_version_1(1) }.start().membership.voter_memory_limits().min(),
        Some((300 << 20, NodeId(3)))
    );
}

/// The members of a new cluster report their disks while they wait for `init`, and do not repeat that.
#[test]
fn the_disk_size_that_an_empty_peer_reports_counts_once_that_directory_has_a_log() {
    for (on, size) in [(3, Some(1 << 30)), (7, None)] {
        let mut node = NodeSetup::empty(1).start();
        assert_eq!(node.accept(&NodeSetup::empty(3).start()), None);
        let report =
            MemberTableReport { map_bytes: Some(0), disk_space: Some(1 << 30), ..Default::default() };
        node.deliver_event(PeerEvent::Note(NodeId(3), PeerNote::Tables(report)));
        node.deliver_event(PeerEvent::Disconnected(NodeId(3)));

        let founded = configuration_with_disks(CLUSTER_A, &[(1, 1), (3, on)]);
        assert_eq!(node.accept(&NodeSetup::with_snapshot(3, founded).on_disk(on).start()), None);
        assert_eq!(node.membership.peer_disk_size(NodeId(3)), size);
    }
}
