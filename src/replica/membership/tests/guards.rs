//! Each guard by itself: a view goes in and a decision comes out, without Raft or a `Membership`.

use super::siblings::{restored_node, with_own_writes};
use super::*;
use crate::replica::membership::admission::AdmissionLogSummary;
use crate::replica::membership::peers::{ConnectionState, PeerTable};
use crate::replica::membership::siblings::SiblingStop;
use crate::wire::addresses::AddressFault;

const STARTUP_WAIT_TICKS: u64 = 100;

/// Returns the view of a node that has a leader and no connection.
fn view_of(setup: &NodeSetup) -> SharedAdmission {
    let configuration = Arc::new(setup.committed.clone());
    let log = AdmissionLogSummary {
        cluster_id: configuration.cluster_id(),
        leader: configuration.members.keys().next().copied(),
        newest: configuration.clone(),
        committed: configuration,
        configuration_positions: [setup.snapshot; 2],
        awaits_leader: false,
        bootstrapped_alone: false,
        is_in_startup_check: false,
    };
    let lineage = setup.recovered.lineage;
    SharedAdmission::new(PeerAdmission::new(setup.local_handshake(), log, PeerTable::default(), lineage))
}

fn member(id: u64) -> NodeSetup {
    NodeSetup::with_snapshot(id, configuration_with_disks(CLUSTER_A, THREE_VOTERS))
}

/// Returns the handshake with which `peer` dials node 1.
fn call_from(peer: &NodeSetup) -> PeerHandshake {
    let handshake = Arc::new(view_of(peer).handshake_for(NodeId(1), address(1).socket().unwrap()));
    PeerHandshake {
        id: NodeId(peer.id),
        socket: address(peer.id).socket().unwrap(),
        dialled_address: None,
        handshake,
    }
}

/// Returns the handshake with which `peer` answers a dial of node 1.
fn answer_from(peer: &NodeSetup) -> PeerHandshake {
    PeerHandshake { dialled_address: Some(address(peer.id)), ..call_from(peer) }
}

/// Returns the view of member 1 while `peers` are connected.
fn connected_to(peers: &[NodeSetup]) -> SharedAdmission {
    let mut view = view_of(&member(1));
    for setup in peers {
        let peer = view.peer_mut(NodeId(setup.id));
        peer.contact = Some(call_from(setup));
        peer.connection = ConnectionState::Up;
    }
    view
}

#[test]
fn an_absent_member_is_first_probed_after_ten_seconds_and_then_every_ten() {
    let view = connected_to(&[member(2)]);
    let mut addresses = AddressProbeTracker::new(address(1).socket());
    assert!(addresses.check(&view, 900).is_empty());
    assert_eq!(addresses.check(&view, 1_000), [address(3)]);
    assert!(addresses.check(&view, 1_900).is_empty());
    assert_eq!(addresses.check(&view, 2_000), [address(3)]);
    assert!(AddressProbeTracker::new(None).check(&view, 2_000).is_empty());
}

#[test]
fn clients_get_an_advertised_address_only_while_its_member_is_found_there() {
    let view = connected_to(&[member(2).copied_elsewhere()]);
    let for_clients = |addresses: &AddressProbeTracker| {
        addresses.evidence(&view).address_for_clients(incarnation(2), Some(&address(2)), None)
    };
    let mut addresses = AddressProbeTracker::new(address(1).socket());
    assert_eq!(addresses.check(&view, 0), [moved_address(2)]);
    assert_eq!(for_clients(&addresses), Some(address(2)));

    let found = AddressProbeResult::Node { incarnation: incarnation(2), cluster_id: Some(CLUSTER_A) };
    addresses.record_probe(moved_address(2), found, 1);
    assert_eq!(for_clients(&addresses), Some(moved_address(2)));

    addresses.on_connected(NodeId(2), &view, 2);
    assert_eq!(for_clients(&addresses), Some(address(2)));
    assert_eq!(addresses.check(&view, 2), [moved_address(2)]);
}

#[test]
fn a_connected_members_address_is_wrong_after_two_unanswered_probes() {
    let view = connected_to(&[member(2).copied_elsewhere()]);
    let mut addresses = AddressProbeTracker::new(address(1).socket());
    for fault in [None, Some(AddressFault::NoAnswer)] {
        addresses.record_probe(moved_address(2), AddressProbeResult::Unreachable("timed out".into()), 0);
        addresses.check(&view, 0);
        assert_eq!(addresses.wrong().first().map(|wrong| wrong.fault), fault);
    }
}

#[test]
fn a_new_caller_delays_changes_of_members_and_is_later_forgotten() {
    let view = view_of(&restored_node(1, 5));
    let mut siblings = Siblings::new(&view, STARTUP_WAIT_TICKS);
    siblings.on_handshake(&call_from(&restored_node(2, 5)), &view, 50);
    (1..=3).for_each(|id| siblings.on_seed_answered(&address(id)));
    assert_eq!(siblings.update_wait(&view, 249), SiblingWait::Nothing);
    assert!(siblings.delays_change(&view, 249));
    assert!(!siblings.delays_change(&view, 250));

    siblings.expire(&view, 549);
    assert!(siblings.has_caller());
    siblings.expire(&view, 550);
    assert!(!siblings.has_caller());
}

#[test]
fn a_seed_with_the_own_id_is_probed_once_and_only_a_twin_outlasts_the_startup_wait() {
    for (cluster, wait) in [(CLUSTER_A, SiblingWait::Nothing), (CLUSTER_B, SiblingWait::Sibling)] {
        let mut view = view_of(&restored_node(1, 5));
        view.set_sibling_wait(SiblingWait::Answers);
        let mut siblings = Siblings::new(&view, STARTUP_WAIT_TICKS);
        assert!(!siblings.begin_same_id_probe(&address(9)));
        assert!(siblings.begin_same_id_probe(&address(2)));
        assert!(!siblings.begin_same_id_probe(&address(2)));

        siblings.on_seed_answered(&address(3));
        let found = AddressProbeResult::Node { incarnation: incarnation(1), cluster_id: Some(cluster) };
        siblings.on_same_id_probe(&address(2), &found, &view);
        assert_eq!(siblings.update_wait(&view, STARTUP_WAIT_TICKS), wait);
    }
}

#[test]
fn an_outranked_node_stops_once_it_is_dialled_and_gives_way_only_if_nothing_is_lost() {
    let decide = |ours: NodeSetup, quarantine: Option<&QuarantinedFiles>| {
        let view = view_of(&ours);
        let theirs = with_own_writes(restored_node(2, 6));
        let mut siblings = Siblings::new(&view, STARTUP_WAIT_TICKS);
        siblings.on_handshake(&answer_from(&theirs), &view, 0);
        assert!(siblings.decide_stop(&view, Index(9), quarantine).is_none());
        siblings.on_handshake(&call_from(&theirs), &view, 0);
        siblings.decide_stop(&view, Index(9), quarantine).unwrap()
    };

    let stop = decide(restored_node(1, 5), None);
    let SiblingStop::GiveWay { lineage, .. } = stop else { panic!("{stop:?}") };
    assert!(lineage.has_yielded);
    assert_eq!(lineage.no_writes_through, Some(Index(9)));

    let quarantine = QuarantinedFiles { cluster_id: None, lineage: None, committed: None };
    for (stop, why) in [
        (decide(restored_node(1, 5), Some(&quarantine)), "`damaged`"),
        (decide(restored_node(1, 7), None), "newer source"),
        (decide(with_own_writes(restored_node(1, 5)), None), "writes of its own"),
    ] {
        assert!(matches!(&stop, SiblingStop::Fence { message } if message.contains(why)), "{stop:?}");
    }
}

#[test]
fn commit_marks_advance_although_the_disk_always_lags() {
    let mut marks = CommitMarkTracker::new(None);
    for (applied, durable, due) in
        [(100, 95, None), (110, 99, None), (120, 115, Some(100)), (120, 120, Some(120)), (120, 120, None)]
    {
        marks.on_applied(&Entry::new(Position::new(applied, 1), no_op_payload()), Term(1));
        assert_eq!(marks.take_due(false, Index(durable)).map(|mark| mark.position.index.0), due);
    }
    assert!(marks.is_latest_mark_stored());
    assert!(marks.take_due(true, Index(120)).is_some());
}

#[test]
fn a_commit_mark_binds_only_leaders_from_its_term_on() {
    let view = connected_to(&[member(2)]);
    let mark = CommittedEntryFingerprint::of(&Entry::new(Position::new(9, 3), no_op_payload()));
    let marks = CommitMarkTracker::new(Some(mark));
    for (term, is_bound) in [(Term(2), false), (Term(3), true)] {
        assert_eq!(marks.must_hold(NodeId(2), &heartbeat(term), &view), is_bound);
        assert_eq!(marks.reason_to_fence(NodeId(2), term, mark, &view).is_some(), is_bound);
    }
}
