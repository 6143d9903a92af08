//! Leaders and followers whose disk is full, or whose log size limit changes.

use raftmap_storage::types::{DiskId, Entry, Index, NodeId, Position};

use super::harness::steady::{led_cluster, node, run_ticks, settle};
use super::units::{drain_messages, follower_of_two, from_leader};
use crate::raft::membership::configuration::{Configuration, Member, Role};
use crate::raft::{Append, AppendOutcome, MessageBody, ProposeError, Raft, entry};

/// An append of commands of these terms, from index 2 on.
fn append(terms: &[u64]) -> MessageBody {
    let command =
        |(term, index): (&u64, u64)| Entry::new(Position::new(index, *term), entry::command_payload(b"x"));
    let entries = terms.iter().zip(2..).map(command).collect();
    MessageBody::Append(Append { number: 1, prev: Position::new(1, 1), commit: Index(0), entries })
}

fn responses(raft: &mut Raft) -> Vec<MessageBody> {
    drain_messages(raft).into_iter().map(|sent| sent.message.body).collect()
}

fn accepted(matched: u64, full: bool) -> MessageBody {
    MessageBody::AppendReply(AppendOutcome::Accepted { matched: Index(matched), full })
}

#[test]
fn a_leader_refuses_a_proposal_that_does_not_fit_on_its_disk() {
    let mut cluster = led_cluster(3);
    let leader = node(&mut cluster, 1);
    let last = leader.last_index();
    leader.set_preallocated_bytes(Some(0), false);
    assert!(matches!(leader.propose(entry::command_payload(b"x")), Err(ProposeError::Busy { .. })));
    leader.set_preallocated_bytes(Some(4096), false);
    assert_eq!(leader.propose(entry::command_payload(b"x")).unwrap().index, last.next());
}

#[test]
fn a_sole_member_adds_no_member_while_its_disk_takes_no_entry() {
    let mut cluster = led_cluster(1);
    let leader = node(&mut cluster, 1);
    let mut next = Configuration::clone(leader.configuration());
    let address = Some("host:7002".parse().unwrap());
    next.members.insert(NodeId(2), Member { disk: DiskId([2; 16]), role: Role::Learner, address });

    leader.set_preallocated_bytes(Some(0), false);
    assert!(leader.propose_configuration(&next).is_err());
    leader.set_preallocated_bytes(Some(4096), false);
    leader.propose_configuration(&next).unwrap();
}

#[test]
fn a_new_log_limit_applies_to_the_next_proposal() {
    let mut cluster = led_cluster(3);
    let leader = node(&mut cluster, 1);
    let bytes = leader.raft_state_bytes();
    leader.set_log_bound(Some(bytes));
    assert_eq!(
        leader.propose(entry::command_payload(b"x")),
        Err(ProposeError::LogFull { bytes, max: bytes })
    );
    // An eighth of the limit is held in reserve for a span.
    leader.set_log_bound(Some(bytes + bytes / 7 + 1));
    assert!(leader.propose(entry::command_payload(b"x")).is_ok());
}

#[test]
fn a_follower_reports_room_when_its_log_limit_is_lifted() {
    let mut raft = follower_of_two(&[1], 1000);
    raft.set_log_bound(Some(1));
    from_leader(&mut raft, 2, append(&[2]));
    assert_eq!(responses(&mut raft), [accepted(1, true)]);
    raft.set_log_bound(None);
    assert_eq!(responses(&mut raft), [accepted(1, false)]);
}

/// The leader can send a repair only once it has committed more than the follower has applied.
#[test]
fn a_full_and_damaged_follower_accepts_one_entry_above_its_applied_index() {
    let check = |needs_snapshot, fill: fn(&mut Raft), matched| {
        let mut raft = follower_of_two(&[1], 1000);
        from_leader(&mut raft, 2, MessageBody::Heartbeat { commit: Index(0), round: 0 });
        let commit = Append { number: 1, prev: Position::new(1, 1), commit: Index(1), entries: Vec::new() };
        from_leader(&mut raft, 2, MessageBody::Append(commit));
        drain_messages(&mut raft);
        raft.on_applied(Index(1));
        raft.set_needs_snapshot(needs_snapshot);
        fill(&mut raft);
        from_leader(&mut raft, 2, append(&[2, 2]));
        assert_eq!(responses(&mut raft), [accepted(matched, true)]);
    };
    let fill_log = |raft: &mut Raft| raft.set_log_bound(Some(1));
    let fill_disk = |raft: &mut Raft| {
        raft.set_disk_full(true);
        raft.set_preallocated_bytes(Some(4096), false);
    };
    check(true, fill_log, 2);
    check(true, fill_disk, 2);
    check(true, |raft| raft.set_disk_full(true), 1);
    check(false, fill_log, 1);
}

#[test]
fn a_follower_with_a_full_disk_accepts_only_older_term_entries_that_fit_its_segments() {
    for (places, matched) in [(Some(4096), 2), (None, 1)] {
        let mut raft = follower_of_two(&[1], 1000);
        raft.set_disk_full(true);
        raft.set_preallocated_bytes(places, false);
        from_leader(&mut raft, 3, append(&[2, 3]));
        assert_eq!(responses(&mut raft), [accepted(matched, true)]);
    }
}

#[test]
fn beside_a_full_follower_a_new_leader_serves_reads_only_if_it_knows_its_log_to_be_committed() {
    for knows_commit in [true, false] {
        let mut cluster = led_cluster(3);
        node(&mut cluster, 3).set_disk_full(true);
        node(&mut cluster, 1).propose(entry::command_payload(b"x")).unwrap();
        run_ticks(&mut cluster, 10);
        cluster.crash(NodeId(1), 0);
        if !knows_commit {
            cluster.crash(NodeId(2), 0);
            cluster.start_unchecked(NodeId(2));
            cluster.connect(NodeId(2));
        }
        run_ticks(&mut cluster, 1_000);

        let leader = node(&mut cluster, 2);
        assert!(leader.commit_index() < leader.last_index());
        assert_eq!(cluster.leader(), Some(NodeId(2)));
        assert_eq!(cluster.read(NodeId(2)).unwrap().is_ok(), knows_commit);
        settle(&mut cluster);
        assert!(cluster.member(NodeId(2)).reads.is_empty());
    }
}
