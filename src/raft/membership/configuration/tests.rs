use super::*;

fn disk(number: u8) -> DiskId {
    DiskId([number; 16])
}

fn member(number: u8, role: Role) -> (NodeId, Member) {
    let address = Some(format!("n{number}:1").parse().unwrap());
    (NodeId(u64::from(number)), Member { disk: disk(number), role, address })
}

/// Each node's disk id is made of its node id.
fn configuration(voters: &[u8], outgoing: &[u8], learners: &[u8]) -> Configuration {
    let voters = voters.iter().map(|voter| member(*voter, Role::Voter));
    let learners = learners.iter().map(|learner| member(*learner, Role::Learner));
    Configuration {
        era: 0,
        origin: [7; 32],
        members: voters.chain(learners).collect(),
        outgoing: outgoing.iter().map(|voter| member(*voter, Role::Voter)).collect(),
        closed: BTreeSet::new(),
        revoked: BTreeSet::new(),
        leaderships: None,
        quota: None,
    }
}

#[test]
fn the_quorum_value_needs_a_majority_of_old_and_of_new_voters() {
    let check = |voters: &[u8], outgoing: &[u8], expected| {
        let reached = configuration(voters, outgoing, &[9]).quorum_value(|incarnation| incarnation.id.0 * 10);
        assert_eq!(reached, expected, "{voters:?} beside {outgoing:?}");
    };
    check(&[1], &[], 10);
    check(&[1, 2, 3], &[], 20);
    check(&[3, 4, 5], &[1, 2, 3], 20);
    check(&[1, 2, 3], &[3, 4, 5], 20);
    check(&[1, 2, 3, 4], &[], 20);
}

#[test]
fn a_joint_election_is_won_by_both_majorities_and_lost_by_either() {
    let check = |outgoing: &[u8], yes: &[u64], no: &[u64], expected| {
        let vote_of = |incarnation: Incarnation| match incarnation.id.0 {
            id if yes.contains(&id) => Some(true),
            id if no.contains(&id) => Some(false),
            _ => None,
        };
        let tally = configuration(&[1, 2, 3], outgoing, &[9]).tally(vote_of);
        assert_eq!(tally, expected, "{yes:?} against {no:?}, outgoing {outgoing:?}");
    };
    check(&[], &[1], &[], VoteTally::Open);
    check(&[], &[1, 9], &[3], VoteTally::Open);
    check(&[], &[1, 2], &[3], VoteTally::Won);
    check(&[], &[1], &[2, 3], VoteTally::Lost);
    check(&[3, 4, 5], &[1, 2], &[], VoteTally::Open);
    check(&[3, 4, 5], &[1, 2, 4], &[], VoteTally::Open);
    check(&[3, 4, 5], &[1, 3, 4], &[2, 5], VoteTally::Won);
    check(&[3, 4, 5], &[1, 2], &[4, 5], VoteTally::Lost);
    check(&[1, 2, 4, 5], &[1, 2], &[4, 5], VoteTally::Lost);
}

#[test]
fn membership_requires_both_the_node_id_and_the_disk_id_to_match() {
    let joint = configuration(&[1, 2], &[2, 3], &[4]);
    let check = |id, number, named, votes| {
        let incarnation = Incarnation { id: NodeId(id), disk: disk(number) };
        assert_eq!(
            (joint.contains_incarnation(incarnation), joint.has_vote(incarnation)),
            (named, votes),
            "node {id} on disk {number}"
        );
    };
    check(1, 1, true, true);
    check(3, 3, true, true);
    check(4, 4, true, false);
    check(1, 9, false, false);
    check(3, 9, false, false);
    check(9, 9, false, false);
    let first = Configuration::from_bootstrap_voters(&[NodeId(1)].into());
    assert!(
        first.has_vote(Incarnation { id: NodeId(1), disk: disk(9) }),
        "the bootstrap configuration has no disk ids"
    );
}

#[test]
fn voters_may_change_only_through_a_joint_configuration() {
    let check = |before: &Configuration, after: &Configuration, expected| {
        assert_eq!(after.check_valid_successor_of(before), expected, "{after:?}")
    };
    let plain = configuration(&[1, 2, 3], &[], &[4]);
    check(&plain, &configuration(&[1, 2, 3], &[], &[4, 5]), Ok(()));
    check(&plain, &configuration(&[1, 2, 3], &[], &[]), Ok(()));
    let joint = configuration(&[1, 2, 4], &[1, 2, 3], &[]);
    check(&plain, &joint, Ok(()));
    check(&joint, &configuration(&[1, 2, 4], &[], &[]), Ok(()));
    let leave_first = Err("the outgoing voters must leave first, and nothing else change");
    check(&joint, &configuration(&[1, 2, 4], &[], &[5]), leave_first);
    check(&joint, &configuration(&[1, 2, 3], &[], &[4]), leave_first);
    check(&joint, &joint, leave_first);
    let beside = Err("voters change only by joint consensus");
    check(&plain, &configuration(&[1, 2, 4], &[], &[]), beside);
    check(&plain, &configuration(&[1, 2, 4], &[1, 2], &[]), beside);
    check(&plain, &configuration(&[1, 2, 4], &[1, 2, 3, 4], &[]), beside);
    check(&plain, &configuration(&[1, 2, 3], &[1, 2, 3], &[4]), Err("joint, but no voter changes"));
    check(
        &plain,
        &configuration(&[1, 2], &[1, 2, 3], &[3, 4]),
        Err("a voter is removed, not made a learner"),
    );
    check(&plain, &configuration(&[1, 2, 3, 5], &[1, 2, 3], &[4]), Err("a voter must have been a learner"));
    check(&configuration(&[1], &[], &[]), &configuration(&[], &[1], &[]), Err("the last voter cannot leave"));
}

#[test]
fn a_member_must_be_removed_before_its_disk_id_changes() {
    let plain = configuration(&[1, 2, 3], &[], &[4]);
    for id in [3, 4] {
        let mut other = plain.clone();
        other.members.get_mut(&NodeId(id)).unwrap().disk = disk(9);
        assert_eq!(
            other.check_valid_successor_of(&plain),
            Err("a node must be removed before its disk id changes")
        );
    }
}

#[test]
fn the_origin_is_set_once_with_the_disk_ids() {
    let first = Configuration::from_bootstrap_voters(&[NodeId(1), NodeId(2)].into());
    let named = configuration(&[1, 2], &[], &[]);
    assert_eq!(named.check_valid_successor_of(&first), Ok(()));
    assert_eq!(first.check_valid_successor_of(&named), Err("another cluster's configuration"));
    let other = Configuration { origin: [8; 32], ..named.clone() };
    assert_eq!(other.check_valid_successor_of(&first), Ok(()));
    assert_eq!(other.check_valid_successor_of(&named), Err("another cluster's configuration"));
    let later = Configuration { era: 1, ..named.clone() };
    assert_eq!(later.check_valid_successor_of(&named), Err("another cluster's configuration"));
    let more = Configuration {
        outgoing: configuration(&[], &[1, 2], &[]).outgoing,
        ..configuration(&[1], &[], &[])
    };
    assert_eq!(
        more.check_valid_successor_of(&first),
        Err("the voters need their disk ids before they can change")
    );
}

#[test]
fn outgoing_voters_alone_cannot_win_an_election() {
    let joint = configuration(&[1, 2, 3], &[3, 4, 5], &[]);
    assert_eq!(joint.tally(|incarnation| (incarnation.id.0 >= 3).then_some(true)), VoteTally::Open);
    assert_eq!(joint.tally(|incarnation| Some(incarnation.id.0 >= 3)), VoteTally::Lost);
}
