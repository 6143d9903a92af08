//! When an empty log begins: by the command line, and by `init`.

use super::*;
use crate::node::membership::bootstrap::{Verdict, verdict};
use crate::node::membership::peers::Connection;
use crate::wire::cluster::{BootstrapState, Init, InitialMember};

const EARLY: bool = false;
const LATE: bool = true;

/// Node 1 is empty, lists so many voters, and has had these handshakes.
#[track_caller]
fn check(voters: u64, said: &[Handshake], is_late: bool, expected: Verdict) {
    let mut node = Plan::empty(1).listing(1..=voters).start();
    for handshake in said {
        let contact = node.contact(handshake.clone());
        let peer = node.membership.row(contact.id);
        (peer.contact, peer.connection) = (Some(contact), Connection::Up);
    }
    assert_eq!(verdict(node.admission(), &node.membership.bootstrap, is_late), expected, "{said:?}");
}

fn without(ids: &[u64]) -> Verdict {
    Verdict::Bootstrap { without: ids.iter().copied().map(NodeId).collect() }
}

fn await_upgrade(ids: &[u64]) -> Verdict {
    Verdict::AwaitUpgrade { older: ids.iter().copied().map(NodeId).collect() }
}

fn empty(id: u64) -> Handshake {
    Plan::empty(id).handshake()
}

/// A member of a cluster whose configuration names data directories, though not that of node 1.
fn member(id: u64) -> Plan {
    Plan::level_2(id, named(A, &[(id, id as u8)]))
}

/// An empty node that has heard of a cluster.
fn marked(id: u64) -> Plan {
    Plan { found: Found { record: Some(ClusterRecord::default()), ..Found::default() }, ..Plan::empty(id) }
}

#[test]
fn initial_members_bootstrap_when_all_have_said_hello() {
    check(3, &[], LATE, Verdict::Wait);
    check(3, &[empty(2)], EARLY, Verdict::Wait);
    check(3, &[empty(2), empty(2), empty(7)], EARLY, Verdict::Wait);
    check(3, &[empty(2), empty(3)], EARLY, without(&[]));
}

/// Or each of two could wait for the other to take it in, after a third began.
#[test]
fn that_others_have_begun_is_no_reason_to_wait() {
    check(3, &[empty(2), Plan::level_1(3).handshake()], EARLY, without(&[]));
    check(3, &[empty(2), Plan::level_1(3).knowing(1, 1).handshake()], EARLY, without(&[]));
}

#[test]
fn after_a_while_a_majority_is_enough() {
    check(3, &[empty(2)], LATE, without(&[3]));
    check(4, &[empty(2)], LATE, Verdict::Wait);
    check(5, &[empty(2), empty(4)], LATE, without(&[3, 5]));
}

#[test]
fn a_data_directory_in_place_of_another_joins() {
    check(3, &[Plan::empty(2).knowing(1, 7).handshake()], EARLY, Verdict::Join);
    check(3, &[empty(2), member(3).handshake()], LATE, Verdict::Join);
}

#[test]
fn emptied_initial_members_do_not_bootstrap_beside_members_that_came_later() {
    check(3, &[empty(2), member(5).handshake()], LATE, Verdict::Join);
}

#[test]
fn the_only_initial_member_listens_first() {
    check(1, &[], EARLY, Verdict::Wait);
    check(1, &[Plan::joiner(2).handshake()], LATE, without(&[]));
    check(1, &[member(2).handshake()], EARLY, Verdict::Join);
}

/// A second machine under an initial member's id does not speak for it.
#[test]
fn a_node_that_only_joins_is_not_counted() {
    check(3, &[empty(2), Plan::joiner(3).handshake()], EARLY, Verdict::Wait);
}

#[test]
fn nobody_bootstraps_beside_an_empty_node_that_has_heard_of_a_cluster() {
    check(3, &[empty(2), marked(3).handshake()], LATE, Verdict::Wait);
    // Version 0.2.0 reads no extension, and must not count that node either.
    check(3, &[Handshake { extension: None, ..marked(3).handshake() }], LATE, Verdict::Wait);
}

#[test]
fn members_that_remember_no_data_directories_do_not_say_that_the_cluster_is_new() {
    let released = |id| {
        let hello = Hello { features: 0, ..Plan::level_1(id).speaking(1).handshake().hello };
        Handshake { hello, extension: None }
    };
    check(3, &[released(2), released(3)], EARLY, await_upgrade(&[2, 3]));
    check(3, &[released(2)], EARLY, Verdict::Wait);
    check(3, &[released(2)], LATE, await_upgrade(&[2]));
    check(3, &[released(2), empty(3)], EARLY, without(&[]));
    check(5, &[released(2), released(3), released(4), empty(5)], EARLY, await_upgrade(&[2, 3, 4]));
}

/// Whoever says hello first may be the one who knows least.
#[test]
fn beside_a_member_of_protocol_1_the_others_are_asked_too() {
    let older = || Plan::level_1(2).speaking(1).handshake();
    check(3, &[older()], EARLY, Verdict::Wait);
    check(3, &[older(), empty(3)], EARLY, without(&[]));
    check(3, &[older()], LATE, without(&[3]));
    check(3, &[older(), Plan::empty(3).knowing(1, 7).handshake()], EARLY, Verdict::Join);
}

#[test]
fn a_majority_waits_ten_election_timeouts_and_a_lone_node_three_seconds() {
    for (voters, ticks) in [(3, 10 * u64::from(ELECTION)), (1, 300)] {
        let mut node = Plan::empty(1).listing(1..=voters).start();
        assert_eq!(node.meet(&Plan::empty(2).start()), None);
        node.tick(ticks - 1);
        assert!(!node.raft.has_begun(), "{voters} voters");
        node.tick(1);
        assert_eq!(node.raft.configuration().voters().count() as u64, voters);
        assert_eq!(node.admission().log.bootstrapped_alone, voters == 1);
    }
}

#[test]
fn an_empty_node_records_that_it_has_heard_of_a_cluster() {
    for (plan, dials) in [(Plan::empty(1), false), (Plan::empty(1), true), (Plan::joiner(1), true)] {
        let (mut node, other) = (plan.start(), member(2).start());
        match dials {
            true => assert_eq!(node.dial(&other), None),
            false => assert_eq!(node.meet(&other), Some(Cause::Uninvited)),
        }
        assert!(node.host.files.contains(&StateFile::Cluster(ClusterRecord::default())));
        assert_eq!(node.membership.state(&node.raft), BootstrapState::AwaitsLeader);
    }
}

#[test]
fn no_node_bootstraps_with_join_a_record_or_a_quarantine() {
    let quarantine = Some(Quarantine { cluster_id: None, lineage: None });
    let repaired = Plan { found: Found { quarantine, ..Found::default() }, ..Plan::empty(1) };
    for (plan, bootstraps) in
        [(Plan::empty(1), true), (Plan::joiner(1), false), (marked(1), false), (repaired, false)]
    {
        let mut node = plan.start();
        for peer in [2, 3] {
            assert_eq!(node.meet(&Plan::empty(peer).start()), None);
        }
        node.tick(1_000);
        assert_eq!(node.raft.has_begun(), bootstraps, "{:?}", plan.found);
    }
}

#[test]
fn a_quarantine_is_deleted_only_once_the_same_cluster_has_filled_the_node() {
    let check = |cluster_id, voters: &[(u64, u8)], is_deleted| {
        let found = Found { quarantine: Some(Quarantine { cluster_id, lineage: None }), ..Found::default() };
        let mut node = Plan { found, ..Plan::level_2(1, named(A, voters)) }.start();
        node.tick(200);
        assert_eq!(node.host.has_deleted_quarantine, is_deleted, "{cluster_id:?} {voters:?}");
    };
    check(Some(A), THREE, true);
    check(Some(B), THREE, false);
    check(None, THREE, false);
    check(Some(A), &[(1, 7), (2, 2), (3, 3)], false);
}

fn init(members: &[(u64, u8)]) -> Init {
    let member = |&(id, on): &(u64, u8)| InitialMember {
        incarnation: Incarnation { id: NodeId(id), disk: disk(on) },
        address: address(id),
    };
    Init { members: members.iter().map(member).collect() }
}

impl Node {
    fn init(&mut self, members: &[(u64, u8)]) -> Result<(), String> {
        self.membership.request_init(init(members), &mut self.raft, &mut self.host)
    }
}

#[test]
fn a_refused_init_changes_nothing() {
    let check = |plan: Plan, members: &[(u64, u8)], words: &str| {
        let mut node = plan.start();
        let before = node.membership.state(&node.raft);
        let refusal = node.init(members).expect_err(words);
        assert!(refusal.contains(words), "{refusal}");
        assert_eq!((node.membership.state(&node.raft), node.host.files), (before, Vec::new()));
    };
    check(Plan::empty(1), THREE, "does not wait for init");
    check(Plan { joins: true, ..Plan::level_1(1) }, THREE, "does not wait for init");
    check(Plan { joins: true, ..marked(1) }, THREE, "does not wait for init");
    check(Plan::joiner(1).on(7), THREE, "is not the first");
    check(Plan::joiner(2), THREE, "is not the first");
    check(Plan::joiner(2), &[(2, 2), (1, 1)], "ascending order");
    check(Plan::joiner(1), &[(1, 1), (2, 2), (2, 3)], "ascending order");
    check(Plan::joiner(1), &[], "is not the first");
}

#[test]
fn init_begins_no_log_unless_its_list_is_durable() {
    for (fails, words, stops) in
        [(NotStored::NoSpace, "is full", false), (NotStored::Failed("bad disk".into()), "bad disk", true)]
    {
        let mut node = Plan::joiner(1).start();
        node.host.fails = Some(fails);
        assert!(node.init(THREE).expect_err(words).contains(words));
        node.tick(1);
        assert_eq!((node.raft.has_begun(), node.membership.fault().is_some()), (false, stops));
    }
}

#[test]
fn init_begins_one_log_that_serves_nobody_yet_also_after_a_crash() {
    let record = ClusterRecord { init: Some(init(THREE)), ..ClusterRecord::default() };
    let mut asked = Plan::joiner(1).start();
    assert_eq!(asked.init(THREE), Ok(()));
    assert_eq!(asked.host.files, [StateFile::Cluster(record.clone())]);
    let mut restarted =
        Plan { found: Found { record: Some(record), ..Found::default() }, ..Plan::joiner(1) }.start();
    restarted.tick(1);
    for mut node in [asked, restarted] {
        assert_eq!(node.raft.configuration().membership().voters, [NodeId(1)].into());
        assert_eq!(node.membership.not_serving(&node.raft), Some(NotServing::Initializing));
        assert!(node.init(&[(1, 1), (4, 4)]).is_err());
    }
}
