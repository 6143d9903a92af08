//! What a core records of its peers' hellos.

use raftmap_storage::types::NodeId;

use super::harness::cluster::disk_id;
use super::harness::steady::incarnation;
use super::units::{drain_messages, follower_of_two};
use crate::raft::membership::configuration::{MEMBERS_MAX, WILDCARD_DISK_ID};
use crate::raft::{Incarnation, MessageBody, Raft};

fn hello(raft: &mut Raft, from: Incarnation) {
    raft.on_peer_connected(from, ([127, 0, 0, 1], 7000).into());
}

fn on_second_disk(id: u64) -> Incarnation {
    Incarnation { id: NodeId(id), disk: disk_id(NodeId(id), 2) }
}

fn called_peers(raft: &mut Raft) -> Vec<u64> {
    let calls = drain_messages(raft)
        .into_iter()
        .filter(|sent| matches!(sent.message.body, MessageBody::GreetingRequest { .. }));
    calls.map(|sent| sent.to.0).collect()
}

#[test]
fn a_hello_with_a_new_disk_id_marks_the_old_incarnation_as_displaced() {
    let mut raft = follower_of_two(&[1], 1000);
    assert!(!raft.is_superseded_incarnation(incarnation(2)));
    hello(&mut raft, on_second_disk(2));
    assert!(raft.is_superseded_incarnation(incarnation(2)));
    assert!(!raft.is_superseded_incarnation(on_second_disk(2)));
    assert!(!raft.is_superseded_incarnation(Incarnation { id: NodeId(2), disk: WILDCARD_DISK_ID }));
}

#[test]
fn a_full_table_of_peers_records_only_the_hellos_of_known_nodes() {
    let mut raft = follower_of_two(&[1], 1000);
    let known: Vec<u64> = (2..).take(MEMBERS_MAX).collect();
    known.iter().for_each(|id| hello(&mut raft, incarnation(*id)));
    assert_eq!(called_peers(&mut raft), known);
    hello(&mut raft, on_second_disk(100));
    hello(&mut raft, on_second_disk(2));
    assert_eq!(called_peers(&mut raft), [2]);
    assert!(!raft.is_superseded_incarnation(incarnation(100)));
    assert!(raft.is_superseded_incarnation(incarnation(2)));
}
