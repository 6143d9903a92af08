//! A node starts on a data directory that shows a sign of being an old copy, or on one that does not.

use raftmap_storage::types::{Index, NodeId, Position, Term};

use super::harness::cluster::{Voters, config, configuration_of_voters};
use super::harness::steady::incarnation;
use super::units::{NoStore, drain_messages, restored};
use crate::raft::membership::configuration::{Configuration, Role};
use crate::raft::{
    DetectedDataLoss, Greeting, Message, MessageBody, NodeRunId, PersistedRaftState, Raft, RaftConfig,
    RoleKind, SuspectWait, Suspicion, Testimony, Witnessed, entry,
};

const TERM: u64 = 3;
const RUN: NodeRunId = NodeRunId { count: 5, mark: 1 };
/// The last entry of the node's log.
const LAST: Position = Position { index: Index(3), term: Term(TERM) };
const LATER: Position = Position { index: Index(9), term: Term(TERM) };

/// Starts node 1 of `voters` voters.
fn start(voters: u64, is_marked: bool) -> Raft {
    start_with(configuration_of_voters(Voters::WithDiskIds, &(1..=voters).map(NodeId).collect()), is_marked)
}

fn start_with(configuration: Configuration, is_marked: bool) -> Raft {
    let restored = PersistedRaftState {
        membership: configuration.membership(),
        configurations: vec![(Index(0), configuration.into())],
        ..restored(&[1, 2, TERM], TERM)
    };
    let mut raft = Raft::new(RaftConfig { start: RUN, ..config(NodeId(1)) }, restored).unwrap();
    raft.set_start_record(is_marked, true);
    raft
}

fn step(raft: &mut Raft, from: u64, term: u64, body: MessageBody) {
    raft.step(incarnation(from), Message { term: Term(term), body });
    raft.check_invariants();
}

fn greet_with_voters(raft: &mut Raft, from: u64, last: Position, voters: &[u64], testimony: Testimony) {
    raft.on_peer_connected(incarnation(from), ([127, 0, 0, 1], 2).into());
    let voters = voters.iter().copied().map(incarnation).collect();
    let greeting = Greeting { to: RUN, last, voters, known: None, testimony: Some(testimony) };
    step(raft, from, last.term.0, MessageBody::Greeting(greeting.into()));
}

fn greet(raft: &mut Raft, from: u64, last: Position, testimony: Testimony) {
    let voters: Vec<u64> = raft.configuration().voters().map(|voter| voter.id.0).collect();
    greet_with_voters(raft, from, last, &voters, testimony);
}

fn intact() -> Testimony {
    Testimony { is_intact: true, ..Testimony::default() }
}

fn seen(run: NodeRunId, held: Position) -> Testimony {
    Testimony { seen: Witnessed { run, held }, ..intact() }
}

/// Outlasts every timeout of the startup check, and returns whether the node then supports node 2 with a log up to `last`.
fn supports(raft: &mut Raft, last: Position) -> bool {
    for _ in 0..500 {
        raft.tick();
        drain_messages(raft);
    }
    step(raft, 2, TERM + 1, MessageBody::PreVote { last });
    drain_messages(raft).iter().any(|sent| sent.message.body == MessageBody::PreVoteReply { granted: true })
}

#[test]
fn only_a_sign_of_an_old_copy_makes_a_node_wait_for_a_silent_voter() {
    let by = NodeId(2);
    for (is_marked, testimony, expected) in [
        (false, seen(NodeRunId { count: 4, mark: 9 }, LAST), None),
        (false, seen(RUN, LAST), None),
        (false, seen(NodeRunId { count: u64::MAX, mark: 0 }, LATER), None),
        (true, intact(), Some(Suspicion::Marked)),
        (false, seen(NodeRunId { count: 6, ..RUN }, LAST), Some(Suspicion::Start { by })),
        (false, seen(NodeRunId { mark: 2, ..RUN }, LAST), Some(Suspicion::Start { by })),
        (false, seen(RUN, LATER), Some(Suspicion::Entry { by, held: LATER })),
    ] {
        let mut raft = start(3, is_marked);
        greet(&mut raft, 2, LAST, testimony);
        assert_eq!((supports(&mut raft, LATER), raft.suspicion()), (expected.is_none(), expected));
        assert_eq!(raft.suspect_wait(), expected.map(|_| SuspectWait::Greetings(vec![NodeId(3)])));
    }
}

#[test]
fn a_node_that_has_given_up_its_wait_begins_again_when_a_witness_arrives() {
    let mut raft = start(3, false);
    assert!(supports(&mut raft, LAST));

    let witness = seen(NodeRunId { count: 8, mark: 0 }, LAST);
    greet(&mut raft, 2, LAST, witness);
    assert!(!supports(&mut raft, LAST));

    greet(&mut raft, 3, LAST, Testimony::default());
    assert!(supports(&mut raft, LAST));
    greet(&mut raft, 2, LAST, witness);
    assert_eq!((raft.suspicion(), raft.highest_boot_count()), (None, 8));
}

#[test]
fn a_majority_clears_a_suspect_node_only_if_it_is_intact() {
    for is_intact in [false, true] {
        let mut raft = start(5, true);
        greet(&mut raft, 2, LAST, intact());
        greet(&mut raft, 3, LAST, Testimony { is_intact, ..Testimony::default() });
        greet(&mut raft, 4, LAST, intact());
        assert_eq!(supports(&mut raft, LAST), is_intact);

        greet(&mut raft, 5, LAST, Testimony { is_intact, ..Testimony::default() });
        assert!(supports(&mut raft, LAST) && raft.suspicion().is_none());
    }
}

#[test]
fn two_intact_voters_of_four_clear_a_suspect_node() {
    let mut raft = start(4, true);
    greet(&mut raft, 2, LAST, intact());
    assert!(!supports(&mut raft, LAST));
    greet(&mut raft, 3, LAST, intact());
    assert!(supports(&mut raft, LAST));
}

#[test]
fn the_only_voter_on_a_copy_leads_only_once_its_learner_has_shown_no_later_entry() {
    for (last, leads) in [(LAST, true), (LATER, false)] {
        let mut configuration = configuration_of_voters(Voters::WithDiskIds, &[NodeId(1), NodeId(2)].into());
        configuration.members.get_mut(&NodeId(2)).unwrap().role = Role::Learner;
        let mut raft = start_with(configuration, true);
        supports(&mut raft, LAST);
        assert_eq!(raft.suspect_wait(), Some(SuspectWait::Greetings(vec![NodeId(2)])));

        greet(&mut raft, 2, last, Testimony::default());
        supports(&mut raft, LAST);
        assert_eq!(raft.soft_state().role == RoleKind::Leader, leads);
    }
}

#[test]
fn a_suspect_node_waits_for_the_voters_of_the_newest_log() {
    for (voters, waits) in [(&[1, 2, 4][..], false), (&[1, 2, 4, 1, 2, 3], true)] {
        let mut raft = start(3, true);
        greet_with_voters(&mut raft, 2, LATER, voters, intact());
        greet_with_voters(&mut raft, 4, LATER, voters, intact());
        assert_eq!(supports(&mut raft, LATER), !waits, "{voters:?}");
    }
}

#[test]
fn a_node_is_intact_only_once_it_has_known_a_leader_and_is_then_asked_again() {
    let is_intact = |raft: &mut Raft| {
        step(raft, 2, TERM, MessageBody::GreetingRequest { start: RUN });
        drain_messages(raft).into_iter().find_map(|sent| match sent.message.body {
            MessageBody::Greeting(greeting) => Some(greeting.testimony?.is_intact),
            _ => None,
        })
    };
    let mut raft = start(5, false);
    greet(&mut raft, 2, LAST, intact());
    assert!(supports(&mut raft, LAST) && is_intact(&mut raft) == Some(false));
    step(&mut raft, 2, TERM, MessageBody::Heartbeat { commit: Index(0), round: 0 });
    raft.tick();
    assert_eq!(is_intact(&mut raft), Some(true));

    let mut raft = start(5, true);
    greet(&mut raft, 2, LAST, intact());
    greet(&mut raft, 3, LAST, Testimony::default());
    assert!(!supports(&mut raft, LAST));
    assert_eq!([2, 3].map(|id| raft.awaits_greeting_from(NodeId(id))), [false, true]);
}

#[test]
fn a_suspect_node_never_supports_a_log_that_lacks_an_entry_which_it_may_have_lost() {
    for (last, testimony) in [(LATER, Testimony::default()), (LAST, seen(RUN, LATER))] {
        let mut raft = start(3, true);
        greet(&mut raft, 2, LAST, Testimony::default());
        greet(&mut raft, 3, last, testimony);
        assert!(!supports(&mut raft, LAST) && supports(&mut raft, LATER));
        assert_eq!(raft.suspect_wait(), Some(SuspectWait::Entry(LATER)));
    }
}

/// Its process was resumed from a snapshot of its memory, and the follower has what it wrote afterwards.
#[test]
fn a_leader_stops_if_a_follower_has_an_entry_of_its_own_that_it_lacks() {
    for (beyond, other_checksum, is_ours, stops) in
        [(0, 0, true, false), (1, 0, true, true), (0, 1, true, true), (1, 0, false, false)]
    {
        let mut raft = start(3, false);
        supports(&mut raft, LAST);
        step(&mut raft, 2, TERM + 1, MessageBody::PreVoteReply { granted: true });
        drain_messages(&mut raft);
        step(&mut raft, 2, TERM + 1, MessageBody::VoteReply { granted: true });
        assert_eq!(raft.soft_state().role, RoleKind::Leader);
        let own = raft.propose(entry::command_payload(b"x")).unwrap();
        drain_messages(&mut raft);

        let last = Position { index: Index(own.index.0 + beyond), ..own };
        let testimony = Testimony {
            last_leadership: raft.core.leaderships.at(own.index).filter(|_| is_ours),
            last_checksum: raft.core.log.checksum_in_memory(own.index).map(|sum| sum ^ other_checksum),
            ..Testimony::default()
        };
        greet(&mut raft, 3, last, testimony);
        let loss = raft.ready(&mut NoStore).unwrap().forgot.map(|report| report.loss);
        assert_eq!(loss, stops.then_some(DetectedDataLoss::OwnEntry { entry: last }));
    }
}
