//! Each handshake that fences a node, beside the strangers that are only refused.

use super::*;

const FENCED: Option<Cause> = Some(Cause::Fenced);
const REFUSED: Option<Cause> = Some(Cause::OtherCluster);
const ADMITTED: Option<Cause> = None;

#[track_caller]
fn check(ours: &Plan, theirs: &Plan, expected: Option<Cause>) {
    let mut node = ours.start();
    assert_eq!(node.dial(&theirs.start()), expected);
    assert_eq!(node.is_fenced(), matches!(expected, Some(Cause::Fenced | Cause::Successor)));
}

#[test]
fn a_missing_initial_member_with_another_clusters_writes_fences() {
    let ours = Plan::level_1(1).of_cluster(A).knowing(2, 2);
    let unused = Plan::level_2(3, named(B, &[(1, 7), (2, 8), (3, 3)])).listing([3]);
    let sound = unused.clone().with_writes();
    check(&ours, &sound, FENCED);
    check(&ours, &unused, REFUSED);
    check(&ours.clone().knowing(3, 9), &sound, REFUSED);
    let with = |third: &[(u64, u8)]| Plan::level_2(1, named(A, &[&[(1, 1), (2, 2)], third].concat()));
    check(&with(&[(3, LOST_DISK.0[0])]), &sound, FENCED);
    check(&with(&[(3, 9)]), &sound, REFUSED);
    check(&with(&[]), &sound, REFUSED);
}

#[test]
fn a_stray_node_under_a_missing_members_id_fences_only_whom_it_lists() {
    let ours = Plan::level_1(1).of_cluster(A);
    let stray = |id| Plan::level_2(id, named(B, &[(id, id as u8)])).with_writes();
    check(&ours, &stray(3).listing([3]), REFUSED);
    check(&ours, &stray(3).listing(1..=3), FENCED);
    check(&ours, &stray(4).listing(1..=4), REFUSED);
}

#[test]
fn a_node_that_has_just_bootstrapped_alone_is_fenced_by_a_cluster_that_has_its_id() {
    let restarted = |voters| Plan::level_2(1, named(A, voters));
    let new =
        |voters| Plan { found: Found { bootstrapped_alone: true, ..Found::default() }, ..restarted(voters) };
    let member = Plan::level_2(2, named(B, &[(1, 7), (2, 2)]));
    check(&new(&[(1, 1)]), &member, FENCED);
    check(&restarted(&[(1, 1)]), &member, REFUSED);
    check(&new(&[(1, 1), (3, 3)]), &member, REFUSED);
    check(&new(&[(1, 1)]), &Plan::level_2(2, named(B, &[(2, 2)])), REFUSED);
    check(&new(&[(1, 1)]), &Plan::level_2(2, named(A, &[(1, 7), (2, 2)])), ADMITTED);
}

#[test]
fn the_only_voter_is_fenced_by_a_later_configuration_that_has_it_at_its_address() {
    let at = |index, term, plan| Plan { snapshot: Position::new(index, term), ..plan };
    let (alone, grown) = (at(5, 2, Plan::level_2(1, named(A, &[(1, 1)]))), Plan::level_2(2, named(A, THREE)));
    check(&alone, &at(6, 2, grown.clone()), FENCED);
    check(&alone, &at(4, 3, grown.clone()), FENCED);
    check(&alone, &at(4, 2, grown.clone()), ADMITTED); // it was removed since
    check(&alone, &at(9, 1, grown.clone()), ADMITTED);
    check(&Plan::level_2(1, named(A, &[(1, 1), (3, 3)])), &at(6, 2, grown.clone()), ADMITTED);
    check(&alone, &at(6, 2, Plan::level_2(2, named(B, THREE))), REFUSED);
    let mut of_a_copy = at(6, 2, grown);
    of_a_copy.committed.members.get_mut(&NodeId(1)).unwrap().address = Some(elsewhere(1));
    check(&alone, &of_a_copy, ADMITTED);
}

/// Node 2 of a cluster that was restored from `parent`.
fn restored(parent: ClusterUuid) -> Plan {
    Plan::level_2(2, Configuration { era: 1, origin: B.origin(Some(parent)), ..named(B, &[(2, 8)]) }).on(8)
}

#[test]
fn a_member_without_a_leader_is_fenced_by_its_clusters_successor_at_a_voters_address() {
    let ours = Plan::level_2(1, named(A, THREE));
    check(&ours, &restored(A), Some(Cause::Successor));
    check(&ours, &restored(ClusterUuid::from_bytes([0xCC; 16])), REFUSED);
    let trial = restored(A).copied();
    // The voter's address may be a name, which the successor does not advertise.
    let mut node = ours.start();
    let dialled =
        |node: &Node, address| Contact { dialled: Some(address), ..node.contact(trial.handshake()) };
    assert!(
        node.judge(dialled(&node, address(4))).is_err() && !node.is_fenced(),
        "--join names a former member"
    );
    assert!(node.judge(dialled(&node, address(3))).is_err() && node.is_fenced());
}

#[test]
fn a_member_is_fenced_only_by_a_successor_that_it_dials_while_it_has_no_leader() {
    let mut node = Plan::level_2(1, named(A, THREE)).start();
    node.follow(3);
    assert_eq!(node.dial(&restored(A).start()), Some(Cause::Successor));
    assert!(!node.is_fenced() && node.logged(2).is_some());
    node.lose_leader();
    assert!(!node.is_fenced(), "it may have been a trial that has ended");
    assert_eq!(node.dial(&restored(A).start()), Some(Cause::Successor));
    assert!(node.is_fenced());
}

#[test]
fn no_caller_stands_in_a_voters_place() {
    let founder = Plan::level_2(3, named(B, &[(1, 7), (2, 8), (3, 3)])).with_writes();
    for (ours, theirs) in
        [(Plan::level_2(1, named(A, THREE)), restored(A)), (Plan::level_1(1).of_cluster(A), founder)]
    {
        let mut node = ours.start();
        // With all that a caller of version 0.3.0 says.
        assert!(node.judge(node.contact(theirs.handshake())).is_err() && !node.is_fenced());
    }
    let mut node = Plan::level_2(1, named(A, &[(1, 1), (2, 2)])).start();
    let stranger = Plan::level_2(2, named(B, &[(2, 8)])).on(8).start();
    for dials in [false, true] {
        assert!(node.membership.fault().is_none());
        for _ in 0..10 {
            assert!(node.meet(&stranger).is_some() && (!dials || node.dial(&stranger).is_some()));
            node.tick(100);
        }
    }
    assert!(matches!(node.membership.fault(), Some(StopReason::WrongCluster(_))));
}

#[test]
fn a_node_stops_also_where_fenced_cannot_be_written() {
    let mut node = Plan::level_2(1, named(A, THREE)).start();
    node.host.fails = Some(NotStored::NoSpace);
    node.membership.fence("why", &mut node.host);
    let fault = node.membership.fault().unwrap().to_string();
    assert!(fault.contains("do not start it again"), "{fault}");
}
