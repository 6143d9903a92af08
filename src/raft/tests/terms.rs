//! Nodes that must not start another term, and a term that must not go back.

use raftmap_storage::types::{Index, NodeId, Term};

use super::harness::cluster::config;
use super::members::found;
use super::units::{NoStore, drain_messages, follower_of_two, from_leader, restored, started};
use crate::raft::message::TERM_MAX;
use crate::raft::{MessageBody, PersistedRaftState, Raft, RoleKind};

/// More ticks than the longest election timeout, with all its doublings.
const TIMEOUTS: u32 = 200;
const HEARTBEAT: MessageBody = MessageBody::Heartbeat { commit: Index(0), round: 0 };

fn role_and_term(raft: &Raft) -> (RoleKind, Term) {
    (raft.soft_state().role, raft.soft_state().term)
}

/// A node that has just won the pre-vote for `term`.
fn candidate(term: Term) -> Raft {
    let mut raft = started(restored(&[1], term.0 - 1));
    (0..TIMEOUTS).for_each(|_| raft.tick());
    from_leader(&mut raft, term.0, MessageBody::PreVoteReply { granted: true });
    assert_eq!(role_and_term(&raft), (RoleKind::Candidate, term));
    raft
}

#[test]
fn a_candidate_with_a_stuck_disk_stops_campaigning() {
    let mut raft = candidate(Term(2));
    let (number, _) = raft.ready(&mut NoStore).unwrap().batch.unwrap();
    (0..TIMEOUTS).for_each(|_| raft.tick());
    assert_eq!(role_and_term(&raft), (RoleKind::Follower, Term(2)));
    raft.on_durable(number);
    (0..TIMEOUTS).for_each(|_| raft.tick());
    assert_eq!(role_and_term(&raft), (RoleKind::PreCandidate, Term(2)));
}

#[test]
fn no_election_follows_the_highest_term() {
    let mut raft = candidate(TERM_MAX);
    drain_messages(&mut raft);
    (0..TIMEOUTS).for_each(|_| raft.tick());
    assert_eq!(role_and_term(&raft), (RoleKind::Follower, TERM_MAX));
    from_leader(&mut raft, TERM_MAX.0, HEARTBEAT);
    from_leader(&mut raft, TERM_MAX.0, MessageBody::TimeoutNow);
    assert_eq!(role_and_term(&raft), (RoleKind::Follower, TERM_MAX));
}

#[test]
fn a_follower_obeys_timeout_now_only_from_its_known_leader() {
    let mut raft = follower_of_two(&[1], 1000);
    from_leader(&mut raft, 1, MessageBody::TimeoutNow);
    assert_eq!(role_and_term(&raft), (RoleKind::Follower, Term(1)));
    from_leader(&mut raft, 1, HEARTBEAT);
    from_leader(&mut raft, 1, MessageBody::TimeoutNow);
    assert_eq!(role_and_term(&raft), (RoleKind::Candidate, Term(2)));
}

#[test]
fn bootstrapping_after_a_heartbeat_keeps_the_known_term() {
    let mut raft = Raft::new(config(NodeId(1)), PersistedRaftState::default()).unwrap();
    from_leader(&mut raft, 5, HEARTBEAT);
    drain_messages(&mut raft);
    found(&mut raft);
    let status = raft.status();
    assert_eq!((status.term, status.leader, status.last.index), (Term(5), None, Index(2)));
}
