//! What the driver can ask a core: about its log, its leader, its next tick and its pending work.

use std::sync::Arc;

use raftmap_storage::types::{Batch, Entry, Index, NodeId, Position, SnapshotId};

use super::harness::cluster::{Cluster, config};
use super::harness::steady::{LEADER, commit, configuration, led_cluster, node, run_ticks, settle};
use super::units::{NoStore, drain_messages, follower_of_two, from_leader};
use crate::raft::membership::configuration::Configuration;
use crate::raft::{
    Append, BatchNumber, EntryLookup, FollowerLogRegression, MessageBody, Ready, SoftState, entry,
};

fn snapshot() -> SnapshotId {
    SnapshotId { position: Position::new(5, 2), length: 1, digest: [0; 32] }
}

fn two_voters() -> Arc<Configuration> {
    Arc::new(Configuration::from_bootstrap_voters(&[NodeId(1), NodeId(2)].into()))
}

#[test]
fn a_log_lookup_distinguishes_compacted_entries_from_absent_entries() {
    let mut raft = follower_of_two(&[1], 1000);
    from_leader(
        &mut raft,
        3,
        MessageBody::InstallSnapshot { snapshot: snapshot(), configuration: two_voters() },
    );
    drain_messages(&mut raft);
    let entry = Entry::new(Position::new(6, 3), entry::command_payload(b"x"));
    let append =
        Append { number: 1, prev: snapshot().position, commit: Index(5), entries: vec![entry.clone()] };
    from_leader(&mut raft, 3, MessageBody::Append(append));
    let look_up = |index, term| raft.look_up_entry(Position::new(index, term), &mut NoStore).unwrap();
    assert_eq!(look_up(4, 1), EntryLookup::Compacted);
    assert_eq!(look_up(4, 3), EntryLookup::Absent, "no term below the snapshot is above the snapshot's");
    assert_eq!(look_up(5, 2), EntryLookup::Compacted);
    assert_eq!(look_up(5, 1), EntryLookup::Absent, "the term of the snapshot's last entry is known");
    assert_eq!(look_up(6, 3), EntryLookup::Entry(entry.payload_crc));
    assert_eq!(look_up(6, 2), EntryLookup::Absent);
    assert_eq!(look_up(7, 3), EntryLookup::Absent);
}

#[test]
fn a_wait_for_commits_is_futile_only_without_a_leader() {
    let mut cluster = led_cluster(3);
    assert!(!node(&mut cluster, 1).cannot_catch_up());
    assert!(!node(&mut cluster, 2).cannot_catch_up());
    cluster.cut.insert((LEADER, NodeId(2)));
    run_ticks(&mut cluster, config(LEADER).election_ticks.1.into());
    assert!(node(&mut cluster, 2).cannot_catch_up());
    cluster.cut.clear();
    run_ticks(&mut cluster, 3);
    assert!(!node(&mut cluster, 2).cannot_catch_up());
}

#[test]
fn the_followers_with_the_lowest_ids_count_as_spare_to_the_quorum() {
    let spared = |cluster: &mut Cluster| -> Vec<u64> {
        (1..=5).filter(|id| node(cluster, *id).is_spare_follower()).collect()
    };
    assert!(spared(&mut Cluster::new(5, config)).is_empty(), "there is no leader");
    let mut cluster = led_cluster(5);
    assert_eq!(spared(&mut cluster), [2, 3]);
    let mut next = configuration(&mut cluster);
    next.members.remove(&NodeId(4));
    commit(&mut cluster, next);
    assert!(spared(&mut cluster).is_empty(), "the configuration is joint");
    run_ticks(&mut cluster, 1);
    assert_eq!(spared(&mut cluster), [2]);
}

#[test]
fn an_idle_leader_needs_no_tick_before_its_next_heartbeat() {
    let mut cluster = led_cluster(3);
    for _ in 0..2 {
        for _ in 0..node(&mut cluster, 1).ticks_until_due() {
            assert!(cluster.network.is_empty());
            cluster.tick(LEADER);
        }
        assert_eq!(cluster.network.len(), 2, "one heartbeat for each follower");
        settle(&mut cluster);
        assert_eq!(node(&mut cluster, 1).ticks_until_due(), config(LEADER).heartbeat_ticks);
    }
}

#[test]
fn a_leader_with_unfinished_work_needs_every_tick() {
    let idle = || {
        let mut cluster = led_cluster(3);
        assert!(node(&mut cluster, 1).ticks_until_due() > 1);
        cluster
    };
    let mut cluster = idle();
    node(&mut cluster, 1).propose(entry::command_payload(b"x")).unwrap();
    assert_eq!(node(&mut cluster, 1).ticks_until_due(), 1, "an entry is uncommitted");
    settle(&mut cluster);
    assert_eq!(node(&mut cluster, 1).ticks_until_due(), 1, "the followers do not know the commit index");

    let mut cluster = idle();
    cluster.crash(NodeId(3), 0);
    node(&mut cluster, 1).propose(entry::command_payload(b"x")).unwrap();
    run_ticks(&mut cluster, 6);
    assert_eq!(node(&mut cluster, 1).ticks_until_due(), 1, "a follower lags");

    let mut cluster = idle();
    assert!(node(&mut cluster, 1).transfer_leadership());
    assert_eq!(node(&mut cluster, 1).ticks_until_due(), 1, "a transfer is in progress");

    let mut cluster = idle();
    node(&mut cluster, 1).read_index().unwrap();
    assert_eq!(node(&mut cluster, 1).ticks_until_due(), 1, "a read may have to ask more followers");
}

#[test]
fn a_ready_with_any_field_set_is_not_empty() {
    assert!(Ready::default().is_empty());
    let regression = FollowerLogRegression { peer: NodeId(2), acknowledged: Index(2), shown: Index(1) };
    let readies = [
        Ready { batch: Some((BatchNumber(1), Batch::default())), ..Ready::default() },
        Ready { status: Some(SoftState::default()), ..Ready::default() },
        Ready { truncated_from: Some(Index(2)), ..Ready::default() },
        Ready { restore: Some(snapshot()), ..Ready::default() },
        Ready { configuration: Some(two_voters()), ..Ready::default() },
        Ready {
            committed: vec![Entry::new(Position::new(2, 2), entry::no_op_payload())],
            ..Ready::default()
        },
        Ready { regressions: vec![regression], ..Ready::default() },
    ];
    for ready in readies {
        assert!(!ready.is_empty(), "{ready:?}");
    }
}

fn nodes_changing_members(cluster: &mut Cluster) -> Vec<u64> {
    (1..=3).filter(|id| node(cluster, *id).is_changing_members()).collect()
}

#[test]
fn an_uncommitted_configuration_is_a_membership_change_on_the_nodes_that_hold_it() {
    let mut cluster = led_cluster(3);
    assert!(nodes_changing_members(&mut cluster).is_empty());
    let next = Configuration { quota: Some(4096), ..configuration(&mut cluster) };
    node(&mut cluster, 1).propose_configuration(&next).unwrap();
    cluster.process_ready(LEADER);
    assert_eq!(nodes_changing_members(&mut cluster), [1]);
    for envelope in std::mem::take(&mut cluster.network) {
        cluster.deliver(envelope);
    }
    assert_eq!(nodes_changing_members(&mut cluster), [1, 2, 3]);
    run_ticks(&mut cluster, 6);
    assert!(nodes_changing_members(&mut cluster).is_empty());
}

#[test]
fn joint_consensus_is_a_membership_change_until_a_follower_times_out() {
    let mut cluster = led_cluster(3);
    let mut next = configuration(&mut cluster);
    next.members.remove(&NodeId(3));
    commit(&mut cluster, next);
    assert_eq!(nodes_changing_members(&mut cluster), [1, 2, 3]);
    // Node 2 stays a follower at its first timeout.
    node(&mut cluster, 2).set_needs_snapshot(true);
    (0..node(&mut cluster, 2).ticks_until_due()).for_each(|_| cluster.tick(NodeId(2)));
    assert_eq!(nodes_changing_members(&mut cluster), [1, 3]);
}

#[test]
fn only_a_sole_leader_without_uncommitted_entries_is_idle() {
    let mut cluster = led_cluster(3);
    assert!((1..=3).all(|id| !node(&mut cluster, id).is_idle_sole_leader()));
    let mut cluster = led_cluster(1);
    assert!(node(&mut cluster, 1).is_idle_sole_leader());
    node(&mut cluster, 1).propose(entry::command_payload(b"x")).unwrap();
    assert!(!node(&mut cluster, 1).is_idle_sole_leader());
    settle(&mut cluster);
    assert!(node(&mut cluster, 1).is_idle_sole_leader());
}
