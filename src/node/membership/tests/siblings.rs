//! Which of two restored clusters goes on, and the bytes by which they tell.

use super::*;
use crate::kv::{LogTime, Owner, Proposal, Request, SessionId};
use crate::node::membership::files::tests::{DISK, check as check_file};
use crate::raft::entry::{command, span_of};
use crate::wire::restored::{Account, Progress};

/// Node `id`, just restored from entry `index` of cluster `A`, and started with `--join` and the addresses of nodes 1 to 3.
fn restored(id: u64, index: u64) -> Plan {
    let cluster = ClusterUuid::from_bytes([id as u8; 16]);
    let first =
        Configuration { era: 1, origin: cluster.origin(Some(A)), ..named(cluster, &[(id, id as u8)]) };
    let snapshot = Position::new(index, 1);
    let found = Found { lineage: Some(Lineage::restored(&first, snapshot)), ..Found::default() };
    Plan { committed: first, snapshot, found, ..Plan::joiner(id) }
}

fn changed(mut plan: Plan, change: impl FnOnce(&mut Lineage)) -> Plan {
    plan.found.lineage.as_mut().map(change);
    plan
}

fn written(plan: Plan) -> Plan {
    changed(plan, |lineage| lineage.unwritten_through = None)
}

/// The node leads, and has applied its log.
fn leading(plan: &Plan) -> Node {
    let mut node = plan.start();
    (0..2 * ELECTION).for_each(|_| node.raft.tick());
    while node.raft.has_ready() {
        let ready = node.raft.ready(&mut Evicted::new(Vec::new())).unwrap();
        ready.batch.into_iter().for_each(|(number, _)| node.raft.on_durable(number));
        if let Some(last) = ready.committed.last() {
            node.raft.applied(last.position.index);
            node.membership.applied(last, last.position.term);
        }
    }
    node.tick(1);
    assert!(node.admission().log.has_leader);
    node
}

#[derive(Debug, PartialEq, Eq)]
enum Outcome {
    Serves,
    Waits,
    GivesWay,
    IsFenced,
}
use Outcome::{GivesWay, IsFenced, Serves, Waits};

fn outcome(node: &Node) -> Outcome {
    match (node.membership.fault(), node.membership.not_serving(&node.raft)) {
        (Some(StopReason::GaveWay(_)), _) => {
            assert!(matches!(node.host.files.last(), Some(StateFile::Lineage(it)) if it.gives_way));
            GivesWay
        }
        _ if node.is_fenced() => IsFenced,
        (_, Some(NotServing::Restored)) => {
            assert!(node.membership.waits_for(&node.raft).unwrap().contains("was restored"));
            Waits
        }
        _ => Serves,
    }
}

/// What becomes of a node, all of whose addresses answer, if the other one calls it, if it dials that one, and if both happen.
#[track_caller]
fn check(ours: &Plan, theirs: &Plan, expected: [Outcome; 3]) {
    let after = |(is_called, dials)| {
        let (mut node, other) = (leading(ours), leading(theirs));
        if is_called {
            assert_eq!(node.meet(&other), Some(Cause::OtherCluster));
        }
        if dials {
            assert_eq!(node.dial(&other), Some(Cause::OtherCluster));
        }
        (1..=3).for_each(|id| node.event(PeerEvent::Answered(address(id))));
        outcome(&node)
    };
    assert_eq!([(true, false), (false, true), (true, true)].map(after), expected);
}

#[test]
fn a_restored_node_serves_once_all_have_answered_or_its_wait_is_over() {
    let mut node = leading(&written(restored(1, 5)));
    (1..=2).for_each(|id| node.event(PeerEvent::Answered(address(id))));
    assert_eq!(outcome(&node), Waits);
    assert!(node.membership.waits_for(&node.raft).unwrap().contains("an answer from 127.0.0.1:7003,"));
    node.event(PeerEvent::Answered(address(3)));
    assert_eq!(outcome(&node), Serves);

    let mut node = leading(&Plan { joins: false, ..restored(1, 5) }.listing(1..=3));
    node.tick(u64::from(2 * ELECTION) - 2);
    assert_eq!(outcome(&node), Waits);
    node.tick(1);
    assert_eq!(outcome(&node), Serves);
    assert_eq!(outcome(&leading(&Plan { joins: false, ..restored(1, 5) })), Serves);
}

#[test]
fn siblings_rank_by_writes_then_source_then_service_then_id() {
    let served = |plan| changed(plan, |lineage| lineage.has_served = true);
    let (one, two) = (restored(1, 5), restored(2, 5));
    let outranks = |winner: &Plan, loser: &Plan| {
        check(loser, winner, [Serves, Waits, GivesWay]);
        check(winner, loser, [Serves, Waits, Waits]);
    };
    outranks(&one, &two);
    outranks(&served(two.clone()), &one);
    outranks(&restored(2, 6), &served(one.clone()));
    outranks(&changed(two.clone(), |lineage| lineage.base = Position::new(4, 2)), &one);
    check(&one, &written(two.clone()), [Serves, Waits, GivesWay]);
    check(&written(two.clone()), &one, [Serves, Serves, Serves]);
    check(&written(one.clone()), &written(two.clone()), [Serves, Serves, Serves]);
    check(&written(two), &written(one), [Serves, Waits, IsFenced]);
}

#[test]
fn a_copy_is_set_aside_only_if_nothing_is_lost_with_it() {
    let (one, two) = (written(restored(1, 5)), restored(2, 5));
    check(&restored(2, 6), &one, [Serves, Waits, IsFenced]);
    let with = |found| Plan { found, ..two.clone() };
    let quarantine = Some(Quarantine { cluster_id: None, lineage: None });
    check(&with(Found { quarantine, ..two.found.clone() }), &one, [Serves, Waits, IsFenced]);
    let mut revoked = two.clone();
    revoked.committed.revoked.insert([7; 32]);
    check(&revoked, &one, [Serves, Waits, IsFenced]);
    check(&two, &Plan { found: Found::default(), ..one.clone() }, [Serves, Waits, Waits]);

    let (mut node, other) = (leading(&two), leading(&one));
    node.raft.propose(command(b"a write that is not applied yet")).unwrap();
    assert!(node.meet(&other).is_some() && node.dial(&other).is_some());
    assert_eq!(outcome(&node), Waits);
}

#[test]
fn a_sibling_of_version_0_3_is_waited_for_also_while_it_is_down() {
    let mut node = leading(&restored(1, 5));
    let mut said = leading(&restored(2, 5)).admission().handshake(NodeId(1), address(1).socket().unwrap());
    said.hello.bootstrap = [0; 32];
    node.tick(200);
    for dialled in [None, Some(address(2))] {
        node.judge(Contact { dialled, ..node.contact(said.clone()) }).unwrap_err();
    }
    node.tick(1_000);
    assert_eq!(outcome(&node), Waits);
}

#[test]
fn a_sibling_that_has_served_and_lists_nobody_is_waited_for_also_while_it_is_down() {
    let served = |plan| changed(plan, |lineage| lineage.has_served = true);
    let (serving, newer) = (served(written(restored(1, 5))), served(written(restored(2, 6))));
    // The last one has called, and is expected to be fenced.
    for (ours, calls, expected) in
        [(&restored(2, 5), false, Waits), (&newer, false, Waits), (&newer, true, Serves)]
    {
        let (mut node, other) = (leading(ours), leading(&serving));
        assert!(node.dial(&other).is_some() && (!calls || node.meet(&other).is_some()));
        node.tick(1_000);
        assert_eq!(outcome(&node), expected);
    }
    let mut node = leading(&restored(2, 5));
    assert!(node.dial(&leading(&restored(1, 5))).is_some());
    node.tick(1_000);
    assert_eq!(outcome(&node), Serves, "one that has never served is forgotten");
}

#[test]
fn other_restored_clusters_stop_no_node_with_writes() {
    let of = |parent, era| {
        let mut plan = written(restored(1, 5));
        (plan.committed.origin, plan.committed.era) = (ClusterUuid::from_bytes([1; 16]).origin(parent), era);
        plan
    };
    check(&restored(2, 5), &of(Some(B), 1), [Serves, Serves, Waits]);
    check(&written(restored(2, 5)), &of(Some(B), 1), [Serves, Serves, Serves]);
    // What is left of the cluster that this one was restored from.
    let parent = Plan::level_2(1, Configuration { era: 1, origin: A.origin(Some(B)), ..named(A, &[(1, 1)]) });
    check(&restored(2, 5), &parent, [Serves, Serves, Serves]);
    // Sources without a cluster id.
    let mut two = restored(2, 5);
    two.committed.origin = ClusterUuid::from_bytes([2; 16]).origin(None);
    check(&two, &of(None, 1), [Serves, Waits, GivesWay]);
}

#[test]
fn a_grown_sibling_without_a_leader_takes_no_node_in() {
    let mut grown = written(restored(1, 5));
    grown.committed.members = named(B, &[(1, 1), (3, 3)]).members;
    for (ours, expected) in [(restored(2, 5), Waits), (written(restored(2, 5)), Serves)] {
        let (mut node, mut other) = (leading(&ours), grown.start());
        node.tick(200);
        assert!(node.meet(&other).is_some() && node.dial(&other).is_some());
        assert_eq!(outcome(&node), expected);
        other.follow(3);
        assert!(!other.admission().seeks_peers() && other.meet(&node).is_some());
        assert!(other.admission().seeks_peers() && other.dial(&node).is_some());
        assert!(node.dial(&other).is_some() && other.membership.fault().is_none());
        assert_eq!(outcome(&node), if expected == Waits { GivesWay } else { IsFenced });
    }
}

#[test]
fn a_restored_sole_voter_names_its_parent_only_when_it_is_dialled() {
    let (admission, socket) = (restored(2, 5).admission(), address(1).socket().unwrap());
    let said = [admission.handshake(NodeId(1), socket), admission.calling_handshake(NodeId(1), socket)];
    assert_eq!(said.map(|said| said.extension.unwrap().parent_id), [Some(A), None]);
}

#[test]
fn an_empty_node_believes_its_own_dials_before_any_caller() {
    let (trial, stranger) =
        (restored(1, 5).copied().start(), Plan::level_2(1, named(B, &[(1, 7), (3, 7)])).on(7));
    let mut node = Plan::joiner(3).on(9).start();
    assert_eq!(node.meet(&trial), Some(Cause::Uninvited));
    assert!(node.host.files.is_empty());
    assert_eq!(node.meet(&stranger.start()), None);
    assert_eq!(node.dial(&Plan::level_2(2, named(A, THREE)).start()), None);
    assert_eq!(node.host.disconnected, [NodeId(1)]);
    assert_eq!(node.meet(&stranger.start()), Some(Cause::OtherCluster));
    assert_eq!(node.meet(&Plan::level_2(1, named(A, THREE)).start()), None);
}

#[test]
fn sessions_and_log_time_are_no_writes() {
    let limits = Limits::default();
    let is_write = |payload| lineage::is_write(&Entry::new(Position::new(9, 1), payload), &limits);
    let proposed = |request| {
        let mut body = Vec::new();
        Proposal { at: LogTime(5), request }.encode_into(&mut body, &limits).unwrap();
        command(&body)
    };
    let (owner, session) = (Owner::default(), SessionId(7));
    let others = [Request::Tick, Request::Open { owner }, Request::Close { owner, session }].map(proposed);
    assert!(!others.into_iter().chain([no_op()]).any(is_write));
    let id = crate::kv::RequestId { session, sequence: 1, acked_below: 1 };
    let write = crate::kv::Write { id, command: crate::kv::Command::Delete { key: "key".into() } };
    assert!(
        [proposed(Request::Write { owner, write }), span_of(2, &[0; 64]), command(b"?")]
            .into_iter()
            .all(is_write)
    );
}

#[test]
fn lineage_and_the_account_have_these_bytes() {
    let lineage = restored(1, 5).found.lineage.unwrap();
    let golden =
        format!("524146544c494e4501000000{}01{}05010105fc12d941ff0000", "d1".repeat(16), "aa".repeat(16));
    check_file(&lineage.encode(DISK), &golden, Lineage::decode, (DISK, lineage));

    let base = Some(Position::new(0x0605, 7));
    let account =
        Account { era: 4, progress: Progress::Written, base, has_served: true, speaks_for_cluster: false };
    let plain = Plan::level_1(2).handshake().hello;
    let hello = plain.clone().accounting(account);
    assert_eq!(&hello.bootstrap, b"RESTORE\x01\x04\0\0\0\x02\x01\0\0\x05\x06\0\0\0\0\0\0\x07\0\0\0\0\0\0\0");
    assert_eq!((hello.account(), plain.account()), (Some(account), None));
}
