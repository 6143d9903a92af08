//! Invalid configurations and greetings in messages are dropped and counted, and invalid restored state is refused.

use bytes::Bytes;
use raftmap_storage::types::{Entry, Index, NodeId, Position, SnapshotId, Term};

use super::harness::cluster::{Voters, config, configuration_of_voters};
use super::harness::steady::incarnation;
use super::units::{follower_of_two, from_leader, restored};
use crate::raft::membership::configuration::MEMBERS_MAX;
use crate::raft::message::INDEX_MAX;
use crate::raft::{Append, Greeting, MessageBody, NodeRunId, Raft, RaftConfigError, RememberedPeerProgress};

/// The encoded configuration of these voters.
fn encoded(voters: &[u64]) -> Bytes {
    let voters = voters.iter().copied().map(NodeId).collect();
    configuration_of_voters(Voters::WithDiskIds, &voters).encode().unwrap()
}

#[test]
fn an_append_with_an_invalid_configuration_is_dropped() {
    let last_and_dropped = |payload| {
        let mut raft = follower_of_two(&[1], 1000);
        let entries = vec![Entry::new(Position::new(2, 2), payload)];
        let append = Append { number: 1, prev: Position::new(1, 1), commit: Index(0), entries };
        from_leader(&mut raft, 2, MessageBody::Append(append));
        (raft.last_index(), raft.status().dropped)
    };
    assert_eq!(last_and_dropped(encoded(&[1, 2])), (Index(2), 0));
    assert_eq!(last_and_dropped(encoded(&[1, 2]).slice(..20)), (Index(1), 1), "it is cut short");
    assert_eq!(last_and_dropped(encoded(&[2])), (Index(1), 1), "a voter leaves without joint consensus");
}

#[test]
fn a_greeting_with_an_impossible_value_is_dropped() {
    let is_dropped = |greeting| {
        let mut raft = follower_of_two(&[1], 1000);
        from_leader(&mut raft, 2, MessageBody::Greeting(Box::new(greeting)));
        raft.status().dropped == 1
    };
    let voters = |count| (1..).take(count).map(incarnation).collect();
    let known = RememberedPeerProgress { followed: false, term: Term(2), voted: Term(2), held: INDEX_MAX };
    // Each value is at its limit.
    let valid = || Greeting {
        to: NodeRunId::default(),
        last: Position::new(1, 2),
        voters: voters(2 * MEMBERS_MAX),
        known: Some(known),
        testimony: None,
    };
    assert!(!is_dropped(valid()));
    assert!(is_dropped(Greeting { last: Position::new(1, 3), ..valid() }));
    assert!(is_dropped(Greeting { voters: voters(2 * MEMBERS_MAX + 1), ..valid() }));
    assert!(is_dropped(Greeting {
        known: Some(RememberedPeerProgress { held: INDEX_MAX.next(), ..known }),
        ..valid()
    }));
    assert!(is_dropped(Greeting {
        known: Some(RememberedPeerProgress { term: Term(1), ..known }),
        ..valid()
    }));
    assert!(is_dropped(Greeting {
        known: Some(RememberedPeerProgress { term: Term(3), ..known }),
        ..valid()
    }));
}

#[test]
fn a_restored_log_cannot_end_inside_a_span() {
    let mut restored = restored(&[1, 1], 1);
    restored.log[1].payload_len = 0;
    let expected = RaftConfigError::Restored { at: Position::new(2, 1), what: "the entry is empty" };
    assert_eq!(Raft::new(config(NodeId(1)), restored).err(), Some(expected));
}

#[test]
fn a_restored_snapshot_without_a_configuration_must_name_this_node() {
    let mut restored = restored(&[], 1);
    restored.snapshot = Some(SnapshotId { position: Position::new(5, 1), length: 1, digest: [0; 32] });
    restored.sealed_through = Index(5);
    restored.configurations.clear();
    assert!(Raft::new(config(NodeId(1)), restored.clone()).is_ok());
    let expected = RaftConfigError::NotAVoter { id: NodeId(3), voters: vec![NodeId(1), NodeId(2)] };
    assert_eq!(Raft::new(config(NodeId(3)), restored).err(), Some(expected));
}
