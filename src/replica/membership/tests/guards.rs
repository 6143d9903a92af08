//! Each guard by itself: a view goes in and a decision comes out, without Raft or a `Membership`.

use super::*;
use crate::replica::membership::admission::AdmissionLogSummary;
use crate::replica::membership::peers::{ConnectionState, PeerTable};
use crate::wire::addresses::AddressFault;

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
        restored_copy: None,
    };
    SharedAdmission::new(PeerAdmission::new(setup.local_handshake(), log, PeerTable::default()))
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
