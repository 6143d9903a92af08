//! Each check of the watcher that needs no running node, made to fail once. Those of running nodes are seen
//! red in worlds that are broken on purpose: by `PlantedBug`, and by the bugs of `tests/reintroduced`.

use std::collections::BTreeMap;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::time::Duration;

use raftmap::raft::membership::configuration::{Configuration, WILDCARD_DISK_ID};
use raftmap::raft::{AppendOutcome, Incarnation, Message, MessageBody, Outbound, RoleKind, SoftState};
use raftmap::storage::model::ModelFs;
use raftmap::storage::types::{Batch, Entry, HardState, Index, NodeId, Position, SnapshotId, Term};
use raftmap::wire::client::{Response, ResponseBody};

use raftmap_sim::atlas::{DiskDamage, RecoveryOutcome, check_one_copy_left, is_damage_survivable};
use raftmap_sim::checker::InvariantChecker;
use raftmap_sim::entries::{WrittenEntries, check_leader_completeness};
use raftmap_sim::node::SimNode;
use raftmap_sim::reads::{ReadChecker, ReadEvidence};
use raftmap_sim::setup::Setup;
use raftmap_sim::shadow::{EntryFingerprint, ModelLog};

fn three_nodes() -> Vec<SimNode> {
    let setup = Setup { nodes: 3, ..Setup::draw_with_static_members(0) };
    let node = |at| {
        SimNode::new(setup.node_config(at), setup.sizes, ModelFs::new(0), 1_000, Duration::from_millis(1))
    };
    (0..3).map(node).collect()
}

/// They vote, on whatever disks.
fn voters(nodes: u64) -> Arc<Configuration> {
    Arc::new(Configuration::from_bootstrap_voters(&(1..=nodes).map(NodeId).collect()))
}

fn three_voters() -> Arc<Configuration> {
    voters(3)
}

fn incarnation(id: u64) -> Incarnation {
    Incarnation { id: NodeId(id), disk: WILDCARD_DISK_ID }
}

fn entry(index: u64, term: u64, text: &'static str) -> Entry {
    Entry::new(Position::new(index, term), text.into())
}

fn fingerprint(index: u64, term: u64, text: &'static str) -> EntryFingerprint {
    (Term(term), entry(index, term, text).payload_crc)
}

fn hard_state_of(term: u64, vote: Option<u64>) -> HardState {
    HardState { term: Term(term), vote: vote.map(NodeId) }
}

/// The node writes this, and its disk takes it.
fn write_durably(node: &mut SimNode, hard_state: HardState, entries: Vec<Entry>) {
    let batch = Batch { hard_state: Some(hard_state), entries, ..Batch::default() };
    assert_eq!(node.shadow.submit(1, &batch), Ok(()));
    assert_eq!(node.shadow.mark_durable_through(1), Ok(()));
}

fn outbound(to: u64, term: u64, body: MessageBody) -> Outbound {
    Outbound { to: NodeId(to), message: Message { term: Term(term), body } }
}

#[test]
fn the_checker_rejects_two_leaders_in_a_term() {
    let (nodes, mut checker) = (three_nodes(), InvariantChecker::default());
    let leads = |node: &SimNode| SoftState { term: Term(2), leader: Some(node.id()), role: RoleKind::Leader };
    assert_eq!(checker.check_soft_state(Duration::ZERO, &nodes[0], leads(&nodes[0])), Ok(()));
    assert_eq!(checker.check_soft_state(Duration::ZERO, &nodes[0], leads(&nodes[0])), Ok(()));
    assert!(checker.check_soft_state(Duration::ZERO, &nodes[1], leads(&nodes[1])).is_err());
}

#[test]
fn the_checker_rejects_logs_that_violate_log_matching() {
    let (mut entries, log) = (WrittenEntries::default(), ModelLog::default());
    let behind = |index: u64, term: u64| ModelLog { base: Position::new(index, term), ..ModelLog::default() };
    let id = NodeId(1);
    assert_eq!(entries.check_log_matching(id, &log, &[entry(1, 1, "a")]), Ok(()));
    assert_eq!(entries.check_log_matching(id, &log, &[entry(1, 1, "a"), entry(1, 2, "b")]), Ok(()));
    assert!(entries.check_log_matching(id, &log, &[entry(1, 1, "b")]).is_err(), "other bytes");
    assert_eq!(entries.check_log_matching(id, &behind(1, 1), &[entry(2, 2, "c")]), Ok(()));
    assert!(
        entries.check_log_matching(id, &behind(1, 2), &[entry(2, 2, "c")]).is_err(),
        "behind another entry"
    );
}

#[test]
fn the_checker_rejects_a_leader_that_lacks_a_committed_entry() {
    let mut node = three_nodes().remove(0);
    write_durably(&mut node, hard_state_of(1, None), vec![entry(1, 1, "a")]);
    let committed = [fingerprint(1, 1, "a"), fingerprint(2, 1, "b")];
    let check = |term, upto: usize| {
        check_leader_completeness(
            NodeId(1),
            Term(term),
            &node.shadow.log,
            &committed[..upto],
            &[Term(1), Term(3)][..upto],
        )
    };
    assert_eq!(check(3, 1), Ok(()));
    assert_eq!(check(3, 2), Ok(()), "committed in its own term or later: not its business");
    assert!(check(4, 2).is_err());
}

#[test]
fn the_checker_rejects_a_decreasing_term_and_a_changed_vote() {
    let mut node = three_nodes().remove(0);
    write_durably(&mut node, hard_state_of(3, Some(2)), vec![]);
    for wrong in [hard_state_of(2, None), hard_state_of(3, Some(1)), hard_state_of(3, None)] {
        let batch = Batch { hard_state: Some(wrong), ..Batch::default() };
        assert!(node.shadow.submit(2, &batch).is_err(), "{wrong:?}");
    }
    assert!(node.shadow.check_vote_is_durable(Term(3), NodeId(1)).is_err(), "across restarts");
}

#[test]
fn the_checker_rejects_a_message_about_state_that_is_not_yet_durable() {
    let (mut nodes, checker) = (three_nodes(), InvariantChecker::default());
    write_durably(&mut nodes[0], hard_state_of(3, Some(1)), vec![entry(1, 1, "a")]);
    let mut sent =
        |body, term| checker.check_outbound_message(&mut nodes, 0, Some(1), &outbound(2, term, body));
    let accepted =
        |matched| MessageBody::AppendReply(AppendOutcome::Accepted { matched: Index(matched), full: false });
    assert_eq!(sent(accepted(1), 3), Ok(()));
    assert!(sent(accepted(2), 3).is_err(), "an entry");
    assert!(sent(accepted(1), 4).is_err(), "a term");
    let last = Position::new(1, 1);
    assert_eq!(sent(MessageBody::Vote { last, transfer: false }, 3), Ok(()));
    assert!(sent(MessageBody::Vote { last, transfer: false }, 4).is_err(), "a vote for itself");
    assert!(sent(MessageBody::VoteReply { granted: true }, 3).is_err(), "a second vote");
    assert_eq!(sent(MessageBody::PreVote { last }, 4), Ok(()), "which promises nothing");
    assert!(
        sent(MessageBody::HeartbeatReply { round: 1, stuck: false }, 4).is_err(),
        "that it follows in a term"
    );
    assert!(
        sent(MessageBody::Heartbeat { commit: Index(1), round: 1 }, 3).is_err(),
        "a commit that was not one"
    );
}

/// An entry that was durable and then truncated by the next leader may still be acknowledged to the previous leader.
#[test]
fn the_checker_accepts_an_acknowledgement_of_a_durable_entry_that_was_truncated_later() {
    let mut nodes = three_nodes();
    let checker = InvariantChecker::default();
    write_durably(&mut nodes[0], hard_state_of(3, None), vec![entry(1, 1, "a"), entry(2, 3, "b")]);
    let truncate = Some(Position::new(1, 1));
    let batch = Batch { hard_state: Some(hard_state_of(4, None)), truncate, ..Batch::default() };
    assert_eq!(nodes[0].shadow.submit(2, &batch), Ok(()));
    assert_eq!(nodes[0].shadow.mark_durable_through(2), Ok(()));
    let mut acknowledges = |matched, term| {
        let body = MessageBody::AppendReply(AppendOutcome::Accepted { matched: Index(matched), full: false });
        checker.check_outbound_message(&mut nodes, 0, Some(1), &outbound(2, term, body))
    };
    assert_eq!(acknowledges(2, 3), Ok(()));
    assert!(acknowledges(3, 3).is_err(), "it never had that");
    assert!(acknowledges(2, 4).is_err(), "in term 4 it does not have it");
    assert!(acknowledges(2, 2).is_err(), "in term 2 it did not have it");
}

#[test]
fn the_checker_rejects_a_response_before_a_majority_has_the_entry() {
    let (mut nodes, mut checker) = (three_nodes(), InvariantChecker::default());
    let reply = raftmap::kv::Reply::Delete { existed: true };
    let response = Response { id: 1, body: Ok(ResponseBody::Written { index: Index(1), reply }) };
    assert!(
        checker.check_write_response(&nodes, &[&three_voters()], &response).is_err(),
        "never seen committed"
    );
    let committed = fingerprint(1, 1, "a");
    for node in &mut nodes[..2] {
        write_durably(node, hard_state_of(1, None), vec![entry(1, 1, "a")]);
    }
    assert_eq!(
        checker.check_committed_entry(&nodes, &[&three_voters()], Index(1), committed, Term(1)),
        Ok(())
    );
    assert_eq!(checker.check_write_response(&nodes, &[&three_voters()], &response), Ok(()));
    nodes[1].shadow.roll_back_to(ModelLog::default());
    assert!(checker.check_write_response(&nodes, &[&three_voters()], &response).is_err(), "one disk has it");
}

#[test]
fn the_checker_rejects_a_commit_without_a_durable_quorum() {
    let (mut nodes, mut checker) = (three_nodes(), InvariantChecker::default());
    write_durably(&mut nodes[0], hard_state_of(1, None), vec![entry(1, 1, "a")]);
    assert!(
        checker
            .check_committed_entry(&nodes, &[&three_voters()], Index(1), fingerprint(1, 1, "a"), Term(1))
            .is_err(),
        "one disk has it"
    );
    write_durably(&mut nodes[1], hard_state_of(1, None), vec![entry(1, 1, "a")]);
    let mut checker = InvariantChecker::default();
    assert_eq!(
        checker.check_committed_entry(&nodes, &[&three_voters()], Index(1), fingerprint(1, 1, "a"), Term(1)),
        Ok(())
    );
    assert_eq!(checker.check_committed_entries_on_quorum(&nodes, &three_voters()), Ok(()));
    assert!(
        checker
            .check_committed_entry(&nodes, &[&three_voters()], Index(1), fingerprint(1, 2, "a"), Term(2))
            .is_err(),
        "another entry in its place"
    );
    assert!(
        checker
            .check_committed_entry(&nodes, &[&three_voters()], Index(3), fingerprint(3, 2, "c"), Term(2))
            .is_err(),
        "the one before it never was"
    );
    nodes[1].damage = DiskDamage::Unopenable(ModelFs::new(0));
    assert!(
        checker.check_committed_entries_on_quorum(&nodes, &three_voters()).is_err(),
        "one sound disk has it"
    );
}

#[test]
fn the_checker_rejects_diverging_snapshots_and_an_oversized_log() {
    let (mut nodes, mut checker) = (three_nodes(), InvariantChecker::default());
    let snapshot = |digest| SnapshotId { position: Position::new(5, 1), length: 9, digest: [digest; 32] };
    assert_eq!(checker.check_snapshot_id(NodeId(1), snapshot(1), false), Ok(()));
    assert_eq!(checker.check_snapshot_id(NodeId(2), snapshot(1), false), Ok(()));
    assert!(checker.check_snapshot_id(NodeId(3), snapshot(2), false).is_err());
    assert_eq!(checker.check_snapshot_id(NodeId(4), snapshot(3), true), Ok(()), "its pairs are in tables");
    assert!(checker.check_snapshot_id(NodeId(5), snapshot(4), true).is_err());
    nodes[0].config.max_raft_state = Some(1_000);
    assert_eq!(checker.check_log_size(&nodes[0], 2_000), Ok(()));
    assert!(checker.check_log_size(&nodes[0], 3_000).is_err());
    // A crash loop adds a no-op for each start to a log that is already full.
    write_durably(
        &mut nodes[0],
        hard_state_of(30, None),
        (1..=30).map(|term| entry(term, term, "no-op")).collect(),
    );
    assert_eq!(checker.check_log_size(&nodes[0], 2_000 + 30 * 48), Ok(()));
    assert!(checker.check_log_size(&nodes[0], 2_000 + 31 * 48).is_err());
}

#[test]
fn the_checker_rejects_diverging_state_digests_and_excessive_terms() {
    let mut checker = InvariantChecker::default();
    assert_eq!(checker.check_map_digest(NodeId(1), Index(5), [1; 32]), Ok(()));
    assert_eq!(checker.check_map_digest(NodeId(2), Index(5), [1; 32]), Ok(()));
    assert!(checker.check_map_digest(NodeId(3), Index(5), [2; 32]).is_err());
    checker.max_term = Term(9);
    assert!(checker.check_term_at_most(8).is_err() && checker.check_term_at_most(9).is_ok());
}

/// Node 1 holds entries 1 and 2 and voted for itself in term 3.
fn nodes_with_durable_states(others: [(HardState, usize); 2]) -> Vec<SimNode> {
    let mut nodes = three_nodes();
    let all = || vec![entry(1, 1, "a"), entry(2, 3, "b")];
    write_durably(&mut nodes[0], hard_state_of(3, Some(1)), all());
    for (node, (hard_state, count)) in nodes[1..].iter_mut().zip(others) {
        write_durably(node, hard_state, all().into_iter().take(count).collect());
    }
    nodes
}

fn may_first_node_be_wiped(others: [(HardState, usize); 2]) -> bool {
    let committed = [fingerprint(1, 1, "a"), fingerprint(2, 3, "b")];
    is_damage_survivable(
        &nodes_with_durable_states(others),
        0,
        &committed,
        &RecoveryOutcome::SilentLoss(ModelLog::default()),
    )
}

#[test]
fn a_disk_is_not_wiped_if_the_cluster_needs_its_vote_or_entries() {
    let voted = hard_state_of(3, Some(1));
    assert!(may_first_node_be_wiped([(voted, 2), (voted, 2)]));
    assert!(!may_first_node_be_wiped([(voted, 2), (voted, 1)]), "an entry would have one copy left");
    assert!(
        !may_first_node_be_wiped([(voted, 2), (hard_state_of(2, None), 2)]),
        "a leader of term 2 could find a majority"
    );
    assert!(
        !may_first_node_be_wiped([(voted, 2), (hard_state_of(3, None), 2)]),
        "another could be elected in term 3"
    );
    assert!(
        may_first_node_be_wiped([(hard_state_of(4, None), 2), (hard_state_of(4, None), 2)]),
        "term 3 is over on the others"
    );
    let mut nodes = nodes_with_durable_states([(voted, 1), (voted, 1)]);
    let emptied = RecoveryOutcome::SilentLoss(ModelLog::default());
    assert!(
        is_damage_survivable(&nodes, 0, &[fingerprint(1, 1, "a")], &emptied),
        "no other node has entry 2"
    );
    let on_its_way = Batch { entries: vec![entry(2, 3, "b")], ..Batch::default() };
    assert_eq!(nodes[1].shadow.submit(2, &on_its_way), Ok(()));
    assert!(
        !is_damage_survivable(&nodes, 0, &[fingerprint(1, 1, "a")], &emptied),
        "another counts on entry 2"
    );
}

/// A node that detects its damage halts, and loses nothing if its files are restored.
#[test]
fn disk_damage_always_leaves_one_good_copy_of_each_committed_entry() {
    let voted = hard_state_of(3, Some(1));
    let committed = [fingerprint(1, 1, "a"), fingerprint(2, 3, "b")];
    let may_be_damaged = |nodes: &[SimNode]| {
        is_damage_survivable(nodes, 0, &committed, &RecoveryOutcome::Refused("damaged".into()))
    };
    let mut nodes = nodes_with_durable_states([(voted, 2), (voted, 1)]);
    assert!(may_be_damaged(&nodes), "node 2 has a copy");
    nodes[2].damage = DiskDamage::Unopenable(ModelFs::new(0));
    assert!(may_be_damaged(&nodes), "it still has");
    nodes[2].damage = DiskDamage::None;
    nodes[1].damage = DiskDamage::Unopenable(ModelFs::new(0));
    assert!(!may_be_damaged(&nodes), "node 3 lacks entry 2");
    assert!(check_one_copy_left(&nodes, &committed).is_err(), "by the disks, which are empty here");
    nodes[2].damage = DiskDamage::Unopenable(ModelFs::new(0));
    assert!(
        !is_damage_survivable(&nodes, 0, &[], &RecoveryOutcome::Refused("damaged".into())),
        "no good copy would be left"
    );
}

/// Damage within the last sync may go undetected. Entries, terms and votes of earlier syncs have a later frame that proves
/// them.
#[test]
fn the_checker_rejects_undetected_damage_to_synced_data() {
    let mut node = three_nodes().remove(0);
    let unnoticed = |node: &SimNode, hard_state| {
        let found = ModelLog { hard_state, ..ModelLog::default() };
        catch_unwind(AssertUnwindSafe(|| node.assert_loss_is_undetectable(&found))).is_ok()
    };
    write_durably(&mut node, hard_state_of(5, Some(1)), vec![]);
    assert!(unnoticed(&node, hard_state_of(0, None)), "all that there is is the last sync's");
    write_durably(&mut node, hard_state_of(6, None), vec![]);
    assert!(unnoticed(&node, hard_state_of(5, Some(1))) && unnoticed(&node, hard_state_of(6, None)));
    assert!(!unnoticed(&node, hard_state_of(5, None)), "its vote in term 5 was synced before");
    assert!(!unnoticed(&node, hard_state_of(4, Some(1))), "so was the term");
    write_durably(&mut node, hard_state_of(6, None), vec![entry(1, 6, "a")]);
    assert!(unnoticed(&node, hard_state_of(6, None)));
    write_durably(&mut node, hard_state_of(6, None), vec![entry(2, 6, "b")]);
    assert!(!unnoticed(&node, hard_state_of(6, None)), "entry 1 was synced before");
}

/// Asked at 20 ms, when entry 5 was acknowledged; term 3 leads since 10 ms.
fn check_read_with_confirmations(term: u64, index: u64, confirmed: &[(u64, u64)]) -> Result<(), String> {
    let (mut reads, at) = (ReadChecker::default(), Duration::from_millis);
    reads.record_election(at(10), Term(3));
    reads.record_acknowledged_write(Index(5));
    reads.record_read_request(at(20), 1, 1);
    let confirmed =
        (2..).zip(confirmed).map(|(from, (term, time))| (incarnation(from), (Term(*term), at(*time))));
    let confirmed: BTreeMap<Incarnation, (Term, Duration)> = confirmed.collect();
    let (term, index) = (Term(term), Index(index));
    reads.check_read_response(
        1,
        1,
        ReadEvidence {
            incarnation: incarnation(1),
            term,
            index,
            confirmed: &confirmed,
            configurations: &[three_voters()],
        },
    )
}

#[test]
fn the_checker_rejects_a_read_without_a_heartbeat_round_after_its_request() {
    assert_eq!(check_read_with_confirmations(3, 5, &[(3, 20)]), Ok(()));
    assert!(check_read_with_confirmations(3, 4, &[(3, 25)]).is_err(), "older than an acknowledged write");
    assert!(check_read_with_confirmations(2, 5, &[(2, 25)]).is_err(), "deposed before it was asked");
    assert!(check_read_with_confirmations(3, 5, &[(3, 19)]).is_err(), "a round from before");
    assert!(check_read_with_confirmations(3, 5, &[(2, 25)]).is_err(), "a round of another term");
    assert!(check_read_with_confirmations(3, 5, &[]).is_err(), "no round");
}

/// A crash of a single node may lose its last terms. It then reads in an earlier term, which is safe because no other node ever
/// led.
#[test]
fn the_checker_lets_a_single_node_read_in_an_earlier_term_after_a_crash() {
    let read = |forgets: bool| {
        let (mut reads, at) = (ReadChecker::default(), Duration::from_millis);
        reads.record_election(at(10), Term(11));
        if forgets {
            reads.forget_terms_above(Term(9));
        }
        reads.record_election(at(15), Term(10));
        reads.record_read_request(at(20), 1, 1);
        let (confirmed, index) = (BTreeMap::new(), Index(5));
        reads.check_read_response(
            1,
            1,
            ReadEvidence {
                incarnation: incarnation(1),
                term: Term(10),
                index,
                confirmed: &confirmed,
                configurations: &[voters(1)],
            },
        )
    };
    assert_eq!(read(true), Ok(()));
    assert!(read(false).is_err());
}
