//! A follower meets a leader, or a snapshot, whose history has used the same terms as its own.

use std::sync::Arc;

use raftmap_storage::types::{Index, NodeId, Position, SnapshotId};

use super::harness::cluster::{Voters, config, configuration_of_voters};
use super::harness::steady::{incarnation, led_cluster, node};
use super::units::{NoStore, drain_messages, from_leader, restored};
use crate::raft::membership::configuration::Configuration;
use crate::raft::{
    Append, Greeting, LEADERSHIPS_MAX, Leadership, Leaderships, MessageBody, PersistedRaftState, Raft,
    SNAPSHOT_LEADERSHIPS_MAX,
};

const LEADER: NodeId = NodeId(2);
const TERM: u64 = 3;
/// The first index and the id of each leadership in the follower's log, which ends at 7.
const OURS: &[(u64, u64)] = &[(2, 20), (5, 30)];
const TWIN: &[(u64, u64)] = &[(2, 20), (5, 31)];

fn leaderships(list: &[(u64, u64)]) -> Leaderships {
    Leaderships::new(list.iter().map(|&(first, id)| Leadership { first: Index(first), id }).collect())
        .unwrap()
}

fn follower(earlier_commit: u64) -> Raft {
    let leaderships = leaderships(OURS).as_slice().to_vec();
    let restored = PersistedRaftState { leaderships, ..restored(&[1, 2, 2, 2, 3, 3, 3], TERM) };
    let mut raft = Raft::new(config(NodeId(1)), restored).unwrap();
    raft.set_earlier_commit(Index(earlier_commit));
    connect(&mut raft);
    raft
}

fn connect(raft: &mut Raft) {
    raft.on_peer_connected(incarnation(LEADER.0), ([127, 0, 0, 1], 2).into());
    let greeting = Greeting {
        to: config(NodeId(1)).start,
        last: Position::ZERO,
        voters: Vec::new(),
        known: None,
        testimony: None,
    };
    from_leader(raft, TERM, MessageBody::Greeting(greeting.into()));
    drain_messages(raft);
}

fn probe(raft: &mut Raft, commit: u64) {
    let append =
        Append { number: 1, prev: Position::new(7, TERM), commit: Index(commit), entries: Vec::new() };
    from_leader(raft, TERM, MessageBody::Append(append));
}

/// Answers as a leader with the leaderships `theirs`. Returns the follower's last index, or the index of another history.
fn answer(raft: &mut Raft, theirs: &[(u64, u64)]) -> Result<u64, u64> {
    while raft.has_ready() {
        let ready = raft.ready(&mut NoStore).unwrap();
        if let Some(other) = ready.other_history {
            return Err(other.index.0);
        }
        for sent in ready.messages {
            if let MessageBody::CompareLog { nonce, index, .. } = sent.message.body {
                let leadership = leaderships(theirs).at(index);
                from_leader(raft, TERM, MessageBody::LogCompared { nonce, leadership });
            }
        }
    }
    Ok(raft.last_index().0)
}

fn snapshot_configuration(list: &[(u64, u64)]) -> Arc<Configuration> {
    let voters = configuration_of_voters(Voters::WithDiskIds, &[NodeId(1), LEADER].into());
    Configuration { leaderships: Some(leaderships(list)), ..voters }.into()
}

#[test]
fn a_follower_keeps_only_the_leaders_history_unless_it_has_committed_another() {
    let check = |committed, theirs, expected: Result<u64, u64>| {
        let mut raft = follower(committed);
        probe(&mut raft, 0);
        assert_eq!(answer(&mut raft, theirs), expected, "{committed}, {theirs:?}");
        assert_eq!(raft.last_index().0, expected.unwrap_or(7));
    };
    check(7, OURS, Ok(7));
    check(4, TWIN, Ok(4));
    check(5, TWIN, Err(5));
    check(3, &[(2, 20), (4, 31)], Ok(3));
    check(4, &[(2, 20), (4, 31)], Err(4));
    check(2, &[(0, 0)], Err(2));
    // The leader has forgotten who wrote these indexes.
    check(6, &[(900, 40)], Err(6));
}

#[test]
fn a_snapshot_that_has_forgotten_the_committed_entries_is_installed_only_after_a_comparison() {
    let recent = &[(900, 40)];
    let install = |raft: &mut Raft| {
        let snapshot = SnapshotId { position: Position::new(950, TERM), length: 1, digest: [0; 32] };
        let configuration = snapshot_configuration(recent);
        from_leader(raft, TERM, MessageBody::InstallSnapshot { snapshot, configuration });
    };

    let mut raft = follower(7);
    install(&mut raft);
    assert_eq!((answer(&mut raft, recent), raft.last_index()), (Err(7), Index(7)));

    // This leader remembers more than its snapshot keeps.
    let (mut raft, remembered) = (follower(7), &[OURS, recent].concat());
    install(&mut raft);
    assert_eq!(answer(&mut raft, remembered), Ok(7));
    install(&mut raft);
    assert_eq!(answer(&mut raft, remembered), Ok(950));
}

#[test]
fn only_a_list_of_the_same_history_extends_the_leaderships_of_a_snapshot() {
    let extended = |stored: &[(u64, u64)]| {
        let mut list = leaderships(&[(5, 30), (9, 50)]);
        list.extend_backwards(leaderships(stored).as_slice());
        list
    };
    assert_eq!(extended(&[(2, 20), (5, 30), (8, 77)]), leaderships(&[(2, 20), (5, 30), (9, 50)]));
    assert_eq!(extended(TWIN), leaderships(&[(5, 30), (9, 50)]));
}

#[test]
fn a_new_connection_is_compared_again_and_a_late_answer_does_not_count() {
    let mut raft = follower(0);
    probe(&mut raft, 6);
    assert_eq!(answer(&mut raft, OURS), Ok(7));

    connect(&mut raft);
    probe(&mut raft, 7);
    let leadership = leaderships(OURS).at(Index(7));
    from_leader(&mut raft, TERM, MessageBody::LogCompared { nonce: 0, leadership });
    assert_eq!(answer(&mut raft, TWIN), Err(5));
}

#[test]
fn a_snapshot_keeps_no_entries_that_match_it_only_by_index_and_term() {
    for (theirs, last) in [(OURS, 7), (TWIN, 6)] {
        let mut raft = follower(2);
        let snapshot = SnapshotId { position: Position::new(6, TERM), length: 1, digest: [0; 32] };
        let configuration = snapshot_configuration(theirs);
        from_leader(&mut raft, TERM, MessageBody::InstallSnapshot { snapshot, configuration });
        assert_eq!(answer(&mut raft, theirs), Ok(last));
    }
}

#[test]
fn a_snapshot_that_has_arrived_must_agree_with_every_commit_and_every_other_snapshot() {
    let with_twin = |committed| {
        let mut raft = follower(committed);
        raft.on_snapshot_arrived(LEADER, Index(9), &snapshot_configuration(TWIN));
        raft
    };
    assert_eq!(answer(&mut with_twin(5), OURS), Err(5));

    let mut raft = with_twin(4);
    raft.on_snapshot_arrived(LEADER, Index(3), &snapshot_configuration(&OURS[..1]));
    assert_eq!(answer(&mut raft, OURS), Ok(7));
    probe(&mut raft, 6);
    assert_eq!(answer(&mut raft, OURS), Err(6));

    let mut raft = with_twin(4);
    raft.on_snapshot_arrived(LEADER, Index(8), &snapshot_configuration(OURS));
    assert_eq!(answer(&mut raft, OURS), Err(8));
}

#[test]
fn a_compaction_keeps_more_leaderships_than_a_snapshot() {
    let mut all = leaderships(&Vec::from_iter((0..3_000).map(|nth| (nth, nth))));
    assert_eq!(all.for_snapshot(Index(0)), None);

    let kept = all.for_snapshot(Index(2_500)).unwrap();
    assert_eq!(kept.as_slice().len(), SNAPSHOT_LEADERSHIPS_MAX);
    all.compact(Index(2_500));
    let oldest = Index(2_501 - LEADERSHIPS_MAX as u64);
    assert_eq!((all.at(oldest.prev()), all.at(oldest).is_some()), (None, true));
    assert_eq!(all.for_snapshot(Index(2_500)), Some(kept));
}

#[test]
fn no_changes_are_sent_onto_a_base_whose_leadership_has_no_id() {
    let mut cluster = led_cluster(3);
    let leader = node(&mut cluster, 1);
    let committed = leader.commit_index();
    assert_eq!(leader.shared_history_with(incarnation(2), committed), committed);
    assert_eq!(leader.shared_history_with(incarnation(2), Index(1)), Index(0));
}
