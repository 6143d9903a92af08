//! Cluster ids in handshakes, two processes of one member, and where members are dialled.

use super::*;

fn voter(id: u64) -> Plan {
    Plan::level_2(id, named(A, THREE))
}

#[test]
fn different_cluster_ids_never_talk() {
    let check = |ours: Plan, theirs: Plan, expected| {
        let (mut one, mut other) = (ours.start(), theirs.start());
        assert_eq!([one.meet(&other), other.meet(&one)], [expected; 2]);
    };
    let refused = Some(Cause::OtherCluster);
    check(voter(1), voter(2), None);
    check(voter(1), Plan::level_2(2, named(B, THREE)), refused);
    check(Plan::level_1(1).of_cluster(A), Plan::level_1(2).of_cluster(B), refused);
    check(Plan::level_1(1).of_cluster(A), voter(2), None);
    check(Plan::level_1(1).of_cluster(B), voter(2), refused);
    // The hello's part of the id is the same.
    let near = ClusterUuid::from_bytes(std::array::from_fn(|at| if at < 15 { 0xAA } else { 0 }));
    check(voter(1), Plan::level_2(2, named(near, THREE)), refused);
    // A leader of version 0.2.0 has drawn another id: it holds for the data directories that its configuration names.
    let replaced = || Plan::level_2(2, Configuration { origin: B.origin(Some(B)), ..named(B, THREE) });
    check(Plan::level_1(1).of_cluster(A), replaced(), None);
    check(Plan::level_1(1).of_cluster(A).on(7), replaced(), refused);
}

#[test]
fn a_connection_ends_when_a_note_shows_another_cluster_id() {
    let mut node = Plan::level_1(1).of_cluster(A).start();
    assert_eq!(node.meet(&Plan::level_1(2).start()), None);
    let later = Plan::level_1(2).of_cluster(B).handshake();
    node.event(PeerEvent::Note(NodeId(2), Note::Handshake(Box::new(later))));
    assert_eq!(node.host.disconnected, [NodeId(2)]);
    assert_eq!(
        node.membership.screen(incarnation(2), heartbeat(Term(1)), &mut node.host),
        None,
        "it was queued"
    );
}

#[test]
fn a_node_held_at_protocol_1_sends_and_reads_no_extension() {
    let node = Plan::level_1(1).speaking(1).start();
    assert_eq!(node.admission().handshake(NodeId(2), address(2).socket().unwrap()).extension, None);
    assert_eq!(node.contact(Plan::level_1(2).handshake()).extension(), None);
}

/// Whether the newer process takes the standing one's place at `ours`; `None`: it is refused.
fn displaces(ours: &Plan, standing: &Plan, newer: &Plan, is_extended: bool) -> Option<bool> {
    let node = ours.start();
    let contact = |plan: &Plan| {
        let mut contact = node.contact(plan.handshake());
        Arc::make_mut(&mut contact.handshake).extension.take_if(|_| !is_extended);
        contact
    };
    node.admission().displaces(&contact(standing), &contact(newer)).ok()
}

#[test]
fn the_process_that_is_connected_keeps_its_place() {
    let (ours, first) = (voter(1), voter(2));
    let restarted = Plan { process: 99, ..voter(2).at_boot(2) };
    for is_extended in [true, false] {
        let check = |newer: &Plan| displaces(&ours, &first, newer, is_extended);
        assert_eq!(check(&first), Some(false));
        assert_eq!(check(&restarted), Some(true), "from the same socket address");
        assert_eq!(check(&restarted.clone().copied()), None);
    }
    assert_eq!(displaces(&ours, &first, &voter(2).copied(), true), None, "with the same boot counter");
    let rebound = Plan { address: elsewhere(2), ..voter(2) };
    assert_eq!(displaces(&ours, &first, &rebound, true), Some(false), "one process behind a NAT");
}

#[test]
fn of_two_data_directories_of_one_member_the_named_one_is_connected_or_else_the_first() {
    let both_ways = |ours: Plan| {
        let (three, four) = (Plan::level_1(2).on(3), Plan::level_1(2).on(4));
        [displaces(&ours, &three, &four, true), displaces(&ours, &four, &three, true)]
    };
    assert_eq!(both_ways(Plan::level_1(1)), [None, None]);
    assert_eq!(both_ways(Plan::level_2(1, named(A, &[(1, 1), (2, 4)]))), [Some(true), None]);
    assert_eq!(both_ways(Plan::level_1(1).speaking(1)), [Some(true); 2], "protocol 1 goes by ids");
}

/// A node that is connected to this process of node 1.
fn connected_to(plan: Plan, process: &Plan) -> Node {
    let mut node = plan.start();
    assert_eq!(node.meet(&process.start()), None);
    node
}

#[test]
fn a_second_process_stands_back_if_it_has_moved_or_has_only_just_started() {
    let check = |second: Plan, peer: Plan, first: Plan, stands_back: bool| {
        let mut node = second.start();
        assert_eq!(node.meet(&connected_to(peer, &first)), stands_back.then_some(Cause::SecondProcess));
        assert_eq!(node.admission().stands_back(), stands_back);
        assert_eq!(node.membership.is_held(&node.raft), second.is_in_startup_check && stands_back);
    };
    let starting = |plan| Plan { is_in_startup_check: true, ..plan };
    check(voter(1).copied(), voter(2), voter(1), true);
    check(voter(1), voter(2), voter(1).copied(), false);
    check(starting(voter(1)), voter(2), voter(1).copied(), true);
    check(starting(Plan { process: 99, ..voter(1) }), voter(2), voter(1), false); // a restart at its address
    check(voter(1).copied(), voter(2), voter(1).on(7), false);
    check(voter(1).copied(), voter(4), voter(1), false); // only a voter's word counts
}

/// A cloned machine has the command line of its original.
#[test]
fn a_copy_that_advertises_the_address_of_its_original_stands_back() {
    let mut copy = Plan { process: 99, is_in_startup_check: true, ..voter(1) }.start();
    assert_eq!(copy.meet_from(elsewhere(1), &connected_to(voter(2), &voter(1))), Some(Cause::SecondProcess));
    assert!(copy.membership.is_held(&copy.raft));
}

#[test]
fn a_copy_never_sends_its_clients_to_the_originals() {
    let listed = |node: &Node, id: u8| {
        let incarnation = voter(id.into()).admission().incarnation();
        node.membership.address_for_clients(incarnation, Some(&address(id.into())), None)
    };
    let copy = connected_to(voter(1).copied(), &voter(2).copied());
    assert_eq!([1, 2, 3].map(|id| listed(&copy, id)), [Some(elsewhere(1)), Some(elsewhere(2)), None]);
    let original = connected_to(voter(1), &voter(2).copied());
    assert_eq!([1, 2, 3].map(|id| listed(&original, id)), [address(1), elsewhere(2), address(3)].map(Some));
}

/// Or an original that is cut off from one voter and its copy could both have a quorum.
#[test]
fn a_process_that_stands_back_keeps_no_other_voter() {
    let (mut copy, free) = (voter(1).copied().start(), voter(3).start());
    let mut taken = connected_to(voter(2), &voter(1));
    assert_eq!(copy.meet(&free), None);
    assert_eq!(copy.meet(&taken), Some(Cause::SecondProcess));
    assert_eq!(copy.host.disconnected, [NodeId(3)]);
    assert_eq!(copy.meet(&free), Some(Cause::StandsBack));
    assert!(!copy.membership.hears(NodeId(2)));
    assert!(copy.membership.waits_for(&copy.raft).unwrap().contains("runs twice"));
    taken.event(PeerEvent::Disconnected(NodeId(1)));
    assert_eq!([copy.meet(&taken), copy.meet(&free)], [None; 2], "the original is gone");
    assert!(copy.membership.hears(NodeId(3)));
}

#[test]
fn a_process_stands_back_only_while_the_voter_keeps_refusing_it() {
    let mut copy = voter(1).copied().start();
    assert_eq!(copy.meet(&connected_to(voter(2), &voter(1))), Some(Cause::SecondProcess));
    copy.tick(1_999);
    assert!(!copy.membership.hears(NodeId(3)));
    copy.tick(1);
    assert!(copy.membership.hears(NodeId(3)));
}

/// The addresses at which node 2 is dialled.
fn dials(plan: Plan) -> Option<Vec<Address>> {
    Some(plan.admission().addresses_to_dial().remove(&NodeId(2))?.into_iter().cloned().collect())
}

#[test]
fn a_node_that_has_moved_dials_its_command_line_before_its_log() {
    let told = |plan| Plan { peers: [(NodeId(2), elsewhere(2))].into(), ..plan };
    assert_eq!(dials(voter(1)), Some(vec![address(2)]));
    assert_eq!(dials(told(voter(1))), Some(vec![address(2), elsewhere(2)]));
    assert_eq!(dials(told(voter(1).copied())), Some(vec![elsewhere(2), address(2)]));
    assert_eq!(dials(voter(1).copied().listing([1])), Some(vec![address(2)]));
    assert_eq!(dials(told(Plan::empty(1))), Some(vec![elsewhere(2)]));
    let unspecified = Plan { address: "0.0.0.0:7001".parse().unwrap(), ..voter(1) };
    assert_eq!(dials(told(unspecified)), Some(vec![address(2), elsewhere(2)]), "it has not moved");
}

/// Its vote may be needed, and it cannot call a member that has moved.
#[test]
fn a_voter_that_leaves_is_dialled_where_it_was() {
    let joint = Configuration { outgoing: named(A, THREE).incoming_voters(), ..named(A, &[(1, 1), (3, 3)]) };
    assert_eq!(dials(Plan::level_2(1, joint.clone()).listing([1])), Some(vec![address(2)]));
    assert_eq!(dials(Plan::level_2(1, joint.left())), None);
}

#[test]
fn every_join_address_is_dialled_while_no_leader_is_heard() {
    let mut node = connected_to(voter(2), &voter(1));
    assert!(node.admission().seeks_peers());
    node.follow(1);
    assert!(!node.admission().seeks_peers());
}

#[test]
fn a_peer_keeps_no_leadership_as_its_latest_hello_says() {
    let mut node = voter(1).start();
    for no_lead in [true, false] {
        let mut handshake = voter(2).handshake();
        handshake.hello = handshake.hello.with_no_lead(no_lead);
        assert_eq!(node.judge(node.contact(handshake)), Ok(()));
        assert_eq!(node.raft.has_no_lead(NodeId(2)), no_lead);
    }
}

#[test]
fn a_peer_of_protocol_2_is_disconnected_once_cluster_version_3_is_known_to_be_committed() {
    let raised = Configuration { cluster_version: Version::V3, ..named(A, THREE) };
    let mut node = Plan { uncommitted: Some(raised), ..voter(1).speaking(3) }.start();
    assert_eq!(node.meet(&voter(2).speaking(2).start()), None);
    node.greeted_by(3);
    let status = node.raft.status();
    let body = Body::Heartbeat { commit: status.last.index, round: 1 };
    node.raft.step(incarnation(3), Message { term: status.term, body });
    node.membership.look_at_raft(&node.raft, &mut node.host);
    assert_eq!(node.host.disconnected, [NodeId(2)]);
}
