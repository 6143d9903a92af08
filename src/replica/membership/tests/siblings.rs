//! Which of two restored clusters goes on, and the encoding of what they compare.

use super::*;
use crate::kv::{LogTime, Proposal, Request, SessionId, SessionOwner};
use crate::raft::entry::{command_payload, multi_write_span_payload};
use crate::replica::membership::files::tests::{SAMPLE_DISK_ID, check_golden_file};
use crate::wire::restored::{RestoredClusterInfo, RestoredClusterStage};

/// Node `id`, just restored from entry `index` of cluster `A`, and started with `--join` and the addresses of nodes 1 to 3.
pub(super) fn restored_node(id: u64, index: u64) -> NodeSetup {
    let cluster = ClusterUuid::from_bytes([id as u8; 16]);
    let first = Configuration {
        era: 1,
        origin: cluster.concat_with_parent_id(Some(CLUSTER_A)),
        ..configuration_with_disks(cluster, &[(id, id as u8)])
    };
    let snapshot = Position::new(index, 1);
    let recovered = RecoveredMembership {
        lineage: Some(RestoreLineage::for_restore(&first, snapshot)),
        ..RecoveredMembership::default()
    };
    NodeSetup { committed: first, snapshot, recovered, ..NodeSetup::joiner(id) }
}

fn with_lineage(mut setup: NodeSetup, change: impl FnOnce(&mut RestoreLineage)) -> NodeSetup {
    setup.recovered.lineage.as_mut().map(change);
    setup
}

pub(super) fn with_own_writes(setup: NodeSetup) -> NodeSetup {
    with_lineage(setup, |lineage| lineage.no_writes_through = None)
}

/// The node leads, and has applied its log.
fn start_as_leader(setup: &NodeSetup) -> TestNode {
    let mut node = setup.start();
    (0..2 * ELECTION_TICKS).for_each(|_| node.raft.tick());
    while node.raft.has_ready() {
        let ready = node.raft.ready(&mut EvictedLogReader::new(Vec::new())).unwrap();
        ready.batch.into_iter().for_each(|(number, _)| node.raft.on_durable(number));
        if let Some(last) = ready.committed.last() {
            node.raft.on_applied(last.position.index);
            node.membership.advance_commit_mark(last, last.position.term);
        }
    }
    node.tick(1);
    assert!(node.admission().log.has_leader());
    node
}

#[derive(Debug, PartialEq, Eq)]
enum SiblingOutcome {
    Serves,
    Waits,
    Yields,
    IsFenced,
}
use SiblingOutcome::{IsFenced, Serves, Waits, Yields};

fn outcome(node: &TestNode) -> SiblingOutcome {
    match (node.membership.stop_reason(), node.membership.why_not_serving(&node.raft)) {
        (Some(StopReason::GaveWay(_)), _) => {
            assert!(matches!(node.effects.files.last(), Some(StateFileWrite::Lineage(it)) if it.has_yielded));
            Yields
        }
        _ if node.is_fenced() => IsFenced,
        (_, Some(NotServing::Restored)) => {
            assert!(node.membership.reason_not_in_cluster(&node.raft).unwrap().contains("was restored"));
            Waits
        }
        _ => Serves,
    }
}

/// What becomes of a node, all of whose addresses answer, if the other one calls it, if it dials that one, and if both happen.
#[track_caller]
fn check_outcomes(ours: &NodeSetup, theirs: &NodeSetup, expected: [SiblingOutcome; 3]) {
    let after = |(is_called, dials)| {
        let (mut node, other) = (start_as_leader(ours), start_as_leader(theirs));
        if is_called {
            assert_eq!(node.accept(&other), Some(HandshakeRefusalCause::OtherCluster));
        }
        if dials {
            assert_eq!(node.dial(&other), Some(HandshakeRefusalCause::OtherCluster));
        }
        (1..=3).for_each(|id| node.deliver_event(PeerEvent::SeedAnswered(address(id))));
        outcome(&node)
    };
    assert_eq!([(true, false), (false, true), (true, true)].map(after), expected);
}

/// The startup code reads the wait before the first tick, to decide whether to dial the seeds without delay.
#[test]
fn a_restored_sole_voter_waits_for_answers_before_its_first_tick() {
    let node = restored_node(1, 5).start();
    assert_eq!(node.admission().sibling_wait(), SiblingWait::Answers);
}

/// The same backup may have been restored at a silent address, and have taken writes there.
#[test]
fn a_restored_node_without_writes_serves_only_once_all_other_addresses_have_answered() {
    let with_peers = NodeSetup { joins: false, ..restored_node(1, 5) }.with_peers(1..=3);
    for setup in [restored_node(1, 5), with_peers] {
        let mut node = start_as_leader(&setup);
        node.deliver_event(PeerEvent::SeedAnswered(address(2)));
        node.tick(100_000);
        assert_eq!(outcome(&node), Waits);
        let reason = node.membership.reason_not_in_cluster(&node.raft).unwrap();
        assert!(reason.contains("until a node answers at 127.0.0.1:7003,"), "{reason}");

        node.deliver_event(PeerEvent::SeedAnswered(address(3)));
        assert_eq!(outcome(&node), Serves);
    }
    assert_eq!(outcome(&start_as_leader(&NodeSetup { joins: false, ..restored_node(1, 5) })), Serves);
}

#[test]
fn a_restored_node_with_writes_serves_once_all_its_addresses_have_answered_or_its_wait_is_over() {
    let mut node = start_as_leader(&with_own_writes(restored_node(1, 5)));
    (1..=2).for_each(|id| node.deliver_event(PeerEvent::SeedAnswered(address(id))));
    assert_eq!(outcome(&node), Waits);
    node.deliver_event(PeerEvent::SeedAnswered(address(3)));
    assert_eq!(outcome(&node), Serves);

    let mut node = start_as_leader(&with_own_writes(restored_node(1, 5)));
    node.tick(u64::from(2 * ELECTION_TICKS) - 2);
    assert_eq!(outcome(&node), Waits);
    node.tick(1);
    assert_eq!(outcome(&node), Serves);
}

#[test]
fn separately_restored_nodes_rank_by_writes_then_source_then_having_served_then_id() {
    let served = |setup| with_lineage(setup, |lineage| lineage.has_served = true);
    let (one, two) = (restored_node(1, 5), restored_node(2, 5));
    let outranks = |winner: &NodeSetup, loser: &NodeSetup| {
        check_outcomes(loser, winner, [Serves, Waits, Yields]);
        check_outcomes(winner, loser, [Serves, Waits, Waits]);
    };
    outranks(&one, &two);
    outranks(&served(two.clone()), &one);
    outranks(&restored_node(2, 6), &served(one.clone()));
    outranks(&with_lineage(two.clone(), |lineage| lineage.base = Position::new(4, 2)), &one);
    check_outcomes(&one, &with_own_writes(two.clone()), [Serves, Waits, Yields]);
    check_outcomes(&with_own_writes(two.clone()), &one, [Serves, Serves, Serves]);
    check_outcomes(&with_own_writes(one.clone()), &with_own_writes(two.clone()), [Serves, Serves, Serves]);
    check_outcomes(&with_own_writes(two), &with_own_writes(one), [Serves, Waits, IsFenced]);
}

/// Node 2 lists no address, so it dials node 1 only as its learner.
#[test]
fn a_sibling_at_an_unlisted_address_counts_only_while_it_dials_this_node_too() {
    let sibling = start_as_leader(&with_own_writes(restored_node(1, 5)));
    let mut node = start_as_leader(&NodeSetup { joins: false, ..restored_node(2, 5) });
    node.dial(&sibling);
    assert_eq!(outcome(&node), Serves);

    node.accept(&sibling);
    node.dial(&sibling);
    assert_eq!(outcome(&node), Yields);
}

/// The command line may have a host name, and the log an IP address, of one machine.
#[test]
fn a_sibling_at_a_listed_address_still_counts_after_it_was_dialled_under_another_name() {
    let sibling = start_as_leader(&with_own_writes(restored_node(1, 5)));
    let mut node = start_as_leader(&restored_node(2, 5));
    (1..=3).for_each(|id| node.deliver_event(PeerEvent::SeedAnswered(address(id))));
    node.dial(&sibling);

    let handshake = sibling.admission().handshake_for(NodeId(2), address(2).socket().unwrap());
    let dialled_address = Some("localhost:7001".parse().unwrap());
    let contact = PeerHandshake { dialled_address, ..node.inbound_handshake(handshake) };
    assert!(node.check_and_report(contact).is_err());
    assert_eq!(outcome(&node), Waits);
}

#[test]
fn a_restored_node_yields_to_another_restore_only_if_no_data_is_lost() {
    let (one, two) = (with_own_writes(restored_node(1, 5)), restored_node(2, 5));
    check_outcomes(&restored_node(2, 6), &one, [Serves, Waits, IsFenced]);
    let with = |recovered| NodeSetup { recovered, ..two.clone() };
    let quarantine = Some(QuarantinedFiles { cluster_id: None, lineage: None, committed: None });
    check_outcomes(
        &with(RecoveredMembership { quarantine, ..two.recovered.clone() }),
        &one,
        [Serves, Waits, IsFenced],
    );
    let mut revoked = two.clone();
    revoked.committed.revoked.insert([7; 32]);
    check_outcomes(&revoked, &one, [Serves, Waits, IsFenced]);
    check_outcomes(
        &two,
        &NodeSetup { recovered: RecoveredMembership::default(), ..one.clone() },
        [Serves, Waits, Waits],
    );

    let (mut node, other) = (start_as_leader(&two), start_as_leader(&one));
    node.raft.propose(command_payload(b"a write that is not applied yet")).unwrap();
    assert!(node.accept(&other).is_some() && node.dial(&other).is_some());
    assert_eq!(outcome(&node), Waits);
}

#[test]
fn a_restored_node_keeps_waiting_for_a_sibling_that_has_fallen_silent() {
    let served = |setup| with_lineage(setup, |lineage| lineage.has_served = true);
    let (serving, newer) =
        (served(with_own_writes(restored_node(1, 5))), served(with_own_writes(restored_node(2, 6))));
    // The last one has called, and is expected to be fenced.
    for (ours, calls, expected) in
        [(&restored_node(2, 5), false, Waits), (&newer, false, Waits), (&newer, true, Serves)]
    {
        let (mut node, other) = (start_as_leader(ours), start_as_leader(&serving));
        (1..=3).for_each(|id| node.deliver_event(PeerEvent::SeedAnswered(address(id))));
        assert!(node.dial(&other).is_some() && (!calls || node.accept(&other).is_some()));
        node.tick(1_000);
        assert_eq!(outcome(&node), expected);
    }
    let mut node = start_as_leader(&restored_node(2, 5));
    (1..=3).for_each(|id| node.deliver_event(PeerEvent::SeedAnswered(address(id))));
    assert!(node.dial(&start_as_leader(&restored_node(1, 5))).is_some());
    node.tick(1_000);
    assert_eq!(outcome(&node), Waits, "one that has never served may begin to serve");
    node.deliver_event(PeerEvent::SeedAnswered(address(1)));
    assert_eq!(outcome(&node), Serves, "an empty node has taken its place");
}

#[test]
fn a_restored_node_without_writes_does_not_serve_while_an_unrelated_cluster_runs_at_its_addresses() {
    let of = |cluster| NodeSetup::with_snapshot(1, configuration_with_disks(cluster, &[(1, 1)]));
    check_outcomes(&restored_node(2, 5), &of(CLUSTER_B), [Serves, Waits, Waits]);
    check_outcomes(&with_own_writes(restored_node(2, 5)), &of(CLUSTER_B), [Serves, Serves, Serves]);
    check_outcomes(&restored_node(2, 5), &of(CLUSTER_A), [Serves, Serves, Serves]);
}

#[test]
fn a_restored_node_with_writes_keeps_serving_beside_an_unrelated_restored_cluster() {
    let of = |parent, era| {
        let mut setup = with_own_writes(restored_node(1, 5));
        (setup.committed.origin, setup.committed.era) =
            (ClusterUuid::from_bytes([1; 16]).concat_with_parent_id(parent), era);
        setup
    };
    check_outcomes(&restored_node(2, 5), &of(Some(CLUSTER_B), 1), [Serves, Waits, Waits]);
    check_outcomes(&with_own_writes(restored_node(2, 5)), &of(Some(CLUSTER_B), 1), [Serves, Serves, Serves]);
    // What is left of the cluster that this one was restored from.
    let parent = NodeSetup::with_snapshot(
        1,
        Configuration {
            era: 1,
            origin: CLUSTER_A.concat_with_parent_id(Some(CLUSTER_B)),
            ..configuration_with_disks(CLUSTER_A, &[(1, 1)])
        },
    );
    check_outcomes(&restored_node(2, 5), &parent, [Serves, Serves, Serves]);
    // Sources without a cluster id.
    let mut two = restored_node(2, 5);
    two.committed.origin = ClusterUuid::from_bytes([2; 16]).concat_with_parent_id(None);
    check_outcomes(&two, &of(None, 1), [Serves, Waits, Yields]);
}

#[test]
fn a_restored_node_yields_to_a_larger_restored_cluster_only_once_that_has_a_leader() {
    let mut grown = with_own_writes(restored_node(1, 5));
    grown.committed.members = configuration_with_disks(CLUSTER_B, &[(1, 1), (3, 3)]).members;
    for (ours, expected) in [(restored_node(2, 5), Waits), (with_own_writes(restored_node(2, 5)), Serves)] {
        let (mut node, mut other) = (start_as_leader(&ours), grown.start());
        node.tick(200);
        assert!(node.accept(&other).is_some() && node.dial(&other).is_some());
        assert_eq!(outcome(&node), expected);
        other.follow_leader(3);
        assert!(!other.admission().dials_all_seed_addresses() && other.accept(&node).is_some());
        assert!(other.admission().dials_all_seed_addresses() && other.dial(&node).is_some());
        assert!(node.dial(&other).is_some() && other.membership.stop_reason().is_none());
        assert_eq!(outcome(&node), if expected == Waits { Yields } else { IsFenced });
    }
}

#[test]
fn an_empty_node_prefers_the_cluster_that_it_dialled_to_any_inbound_peer() {
    let (trial, stranger) = (
        restored_node(1, 5).copied_elsewhere().start(),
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

#[test]
fn session_and_log_time_entries_do_not_count_as_writes_of_a_restored_cluster() {
    let limits = Limits::default();
    let is_write = |payload| lineage::is_client_write(&Entry::new(Position::new(9, 1), payload), &limits);
    let proposed = |request| {
        let mut body = Vec::new();
        Proposal { at: LogTime(5), request }.encode_into(&mut body, &limits).unwrap();
        command_payload(&body)
    };
    let (owner, session) = (SessionOwner::default(), SessionId(7));
    let others = [Request::Tick, Request::Open { owner }, Request::Close { owner, session }].map(proposed);
    assert!(!others.into_iter().chain([no_op_payload()]).any(is_write));
    let id = crate::kv::RequestId { session, sequence: 1, acked_below: 1 };
    let write = crate::kv::Write { id, command: crate::kv::Command::Delete { key: "key".into() } };
    assert!(
        [
            proposed(Request::Write { owner, write }),
            multi_write_span_payload(2, &[0; 64]),
            command_payload(b"?")
        ]
        .into_iter()
        .all(is_write)
    );
}

#[test]
fn the_lineage_file_and_the_restore_info_in_a_hello_have_their_golden_bytes() {
    let lineage = restored_node(1, 5).recovered.lineage.unwrap();
    let golden =
        format!("524146544c494e4501000000{}01{}05010105fc12d941ff0000", "d1".repeat(16), "aa".repeat(16));
    check_golden_file(
        &lineage.encode(SAMPLE_DISK_ID),
        &golden,
        RestoreLineage::decode,
        (SAMPLE_DISK_ID, lineage),
    );

    let base = Some(Position::new(0x0605, 7));
    let account = RestoredClusterInfo {
        era: 4,
        stage: RestoredClusterStage::Written,
        base,
        has_served: true,
        represents_cluster: false,
    };
    let plain = NodeSetup::at_version_1(2).handshake().hello;
    let hello = plain.clone().with_restored_info(account);
    assert_eq!(&hello.bootstrap, b"RESTORE\x01\x04\0\0\0\x02\x01\0\0\x05\x06\0\0\0\0\0\0\x07\0\0\0\0\0\0\0");
    assert_eq!((hello.restored_info(), plain.restored_info()), (Some(account), None));
}
