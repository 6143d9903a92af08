//! The commit mark: when it is written, how a peer answers it, and what follows from the answer.

use super::*;
use crate::raft::Append;

fn entry(index: u64, term: u64) -> Entry {
    Entry::new(Position::new(index, term), no_op_payload())
}

fn mark(index: u64, term: u64) -> CommittedEntryFingerprint {
    CommittedEntryFingerprint::of(&entry(index, term))
}

/// A voter with a snapshot at 5 and entries 6 and 7, all of term 2.
fn voter(id: u64) -> NodeSetup {
    NodeSetup {
        snapshot: Position::new(5, 2),
        no_ops: 2,
        ..NodeSetup::with_snapshot(id, configuration_with_disks(CLUSTER_A, THREE_VOTERS))
    }
}

/// Node 1, which knew entry 7 to be committed, after this handshake of node 2.
fn restarted_with_mark(theirs: MemberHello) -> TestNode {
    let mut node = NodeSetup {
        recovered: RecoveredMembership { commit_mark: Some(mark(7, 2)), ..RecoveredMembership::default() },
        ..voter(1)
    }
    .start();
    assert_eq!(node.check_and_report(node.inbound_handshake(theirs)), Ok(()));
    node
}

impl TestNode {
    fn receive_note(&mut self, note: PeerNote) {
        self.deliver_event(PeerEvent::Note(NodeId(2), note));
    }

    /// Whether Raft gets a heartbeat of node 2.
    fn accepts_heartbeat(&mut self) -> bool {
        self.membership.filter_message(incarnation(2), heartbeat(Term(3)), &mut self.effects).is_some()
    }
}

#[test]
fn a_peer_responds_to_a_commit_mark_with_whether_its_log_lacks_the_entry() {
    let check = |mark, is_absent| {
        let mut node = voter(1).start();
        assert_eq!(node.accept(&voter(2).start()), None);
        node.receive_note(PeerNote::CompareMark(mark));
        assert_eq!(
            node.effects.notes.pop(),
            Some((NodeId(2), PeerNote::MarkCompared { mark, is_absent, leader_term: None }))
        );
    };
    check(mark(7, 2), false);
    check(mark(8, 2), true);
    check(mark(7, 3), true);
    check(CommittedEntryFingerprint { checksum: 1, ..mark(7, 2) }, true); // the term was used twice
    // A compacted entry can be compared only with the snapshot's term.
    check(mark(3, 1), false);
    check(mark(5, 2), false);
    check(mark(3, 3), true);
    check(mark(5, 1), true);
}

#[test]
fn a_node_is_fenced_only_by_a_current_leader_that_lacks_its_committed_entry() {
    let check = |mark, is_absent, leads: Option<u64>, expected: (bool, bool)| {
        let mut node = restarted_with_mark(voter(2).handshake());
        node.receive_note(PeerNote::MarkCompared { mark, is_absent, leader_term: leads.map(Term) });
        assert_eq!((node.accepts_heartbeat(), node.is_fenced()), expected, "{mark:?} {is_absent} {leads:?}");
    };
    let (follows, waits, fenced) = ((true, false), (false, false), (false, true));
    check(mark(7, 2), false, Some(3), follows);
    check(mark(7, 2), false, None, follows);
    check(mark(7, 2), true, Some(3), fenced);
    check(mark(7, 2), true, Some(2), fenced);
    check(mark(7, 2), true, Some(1), waits); // a deposed leader
    check(mark(7, 2), true, None, waits); // a follower that lags
    check(mark(6, 2), true, Some(3), waits); // another mark
    check(mark(6, 2), false, Some(3), waits);
}

#[test]
fn a_leader_without_a_cluster_id_that_lacks_the_committed_entry_is_ignored_without_fencing() {
    let mut node = restarted_with_mark(NodeSetup::at_version_1(2).handshake());
    node.receive_note(PeerNote::MarkCompared {
        mark: mark(7, 2),
        is_absent: true,
        leader_term: Some(Term(3)),
    });
    assert_eq!((node.accepts_heartbeat(), node.is_fenced()), (false, false));
}

#[test]
fn an_append_is_held_until_the_leader_confirms_the_commit_mark_and_a_vote_is_not() {
    let mut node = restarted_with_mark(voter(2).handshake());
    assert!(node.effects.notes.contains(&(NodeId(2), PeerNote::CompareMark(mark(7, 2)))));
    node.receive_greeting(2);
    let mut passes = |body| {
        node.membership
            .filter_message(incarnation(2), Message { term: Term(3), body }, &mut node.effects)
            .is_some()
    };
    assert!(passes(MessageBody::Vote { last: Position::new(7, 2), transfer: false }));
    let (prev, entries) = (Position::new(7, 2), vec![entry(8, 3)]);
    assert!(!passes(MessageBody::Append(Append { number: 1, prev, commit: Index(7), entries })));
    assert_eq!(node.raft.soft_state().leader, None);
    node.receive_note(PeerNote::MarkCompared {
        mark: mark(7, 2),
        is_absent: false,
        leader_term: Some(Term(3)),
    });
    assert_eq!(node.raft.soft_state().leader, Some(NodeId(2)), "Raft has the append");
    assert_eq!(node.accept(&voter(2).with_boot_count(2).start()), None);
    assert!(!node.accepts_heartbeat(), "a new connection may be of a rolled back directory");
}

#[test]
fn a_peer_need_not_confirm_the_commit_mark_once_the_entry_is_applied() {
    let mut node = restarted_with_mark(voter(2).handshake());
    node.membership.advance_commit_mark(&entry(6, 2), Term(3));
    assert!(!node.accepts_heartbeat());
    node.membership.advance_commit_mark(&entry(7, 2), Term(3));
    assert!(node.accepts_heartbeat());
}

#[test]
fn the_commit_mark_records_a_durable_entry_of_the_current_term_and_is_synced_at_shutdown() {
    let check = |setup: NodeSetup, applied: Entry, term, is_written: bool| {
        let mut node = setup.start();
        node.membership.advance_commit_mark(&applied, Term(term));
        node.tick(30);
        node.membership.sync_commit_mark(&mut node.raft, &mut node.effects);
        node.effects.files.retain(|file| matches!(file, StateFileWrite::Commit { .. }));
        let both = [false, true]
            .map(|sync| StateFileWrite::Commit { mark: CommittedEntryFingerprint::of(&applied), sync });
        assert_eq!(node.effects.files, if is_written { &both[..] } else { &[] });
    };
    check(voter(1), entry(7, 2), 2, true);
    check(voter(1), entry(7, 2), 3, false);
    check(voter(1), entry(8, 2), 2, false);
}

/// Release 0.8.0 has stored nothing else about a peer's starts.
#[test]
fn the_starts_in_the_peers_file_count_as_witnessed() {
    let configuration = configuration_with_disks(CLUSTER_A, THREE_VOTERS);
    let mut node = NodeSetup::with_snapshot(1, configuration).with_known_peer(2, 2).start();
    assert_eq!(node.raft.witnessed()[&incarnation(2)].run.count, 3);
}
