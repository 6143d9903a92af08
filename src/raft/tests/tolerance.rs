//! The count of the voters that may fail: who may start it, and which voters count.

use raftmap_storage::types::{Index, NodeId};

use super::harness::cluster::{Cluster, config};
use super::harness::steady::{
    LEADER, UNRESPONSIVE_TICKS, elect, incarnation, led_cluster, node, run_ticks, settle,
};
use crate::raft::log::EntryBatchLimits;
use crate::raft::membership::request::{AdminError, AdminRequest};
use crate::raft::role::progress::FollowerProgress;
use crate::raft::{MessageBody, ToleratedVoterFailures, entry};

#[test]
fn a_fault_tolerance_check_is_valid_only_for_its_leader_and_term() {
    let mut cluster = led_cluster(3);
    assert_eq!(node(&mut cluster, 2).start_voter_liveness_check(), None);
    let check = node(&mut cluster, 1).start_voter_liveness_check().unwrap();
    settle(&mut cluster);
    assert_eq!(node(&mut cluster, 1).tolerance(&check), ToleratedVoterFailures::Voters(1));
    for (from, to) in [(1, NodeId(2)), (2, LEADER)] {
        let response = node(&mut cluster, from).admin_request(&AdminRequest::Lead(Some(to)));
        assert!(matches!(response, Err(AdminError::UnderWay { .. })));
        settle(&mut cluster);
        assert_eq!(cluster.leader(), Some(to));
        assert_eq!(node(&mut cluster, 1).tolerance(&check), ToleratedVoterFailures::NotLeader);
    }
}

#[test]
fn a_voter_that_never_responded_adds_no_fault_tolerance() {
    let mut cluster = Cluster::new(3, config);
    cluster.crash(NodeId(3), 0);
    elect(&mut cluster);
    run_ticks(&mut cluster, UNRESPONSIVE_TICKS);
    let check = node(&mut cluster, 1).start_voter_liveness_check().unwrap();
    settle(&mut cluster);
    assert_eq!(node(&mut cluster, 1).tolerance(&check), ToleratedVoterFailures::Voters(0));
}

#[test]
fn a_reconnected_voter_adds_fault_tolerance_only_after_it_accepts_a_probe() {
    let mut cluster = led_cluster(3);
    node(&mut cluster, 1).on_peer_connected(incarnation(3), ([127, 0, 0, 1], 7000).into());
    let check = node(&mut cluster, 1).start_voter_liveness_check().unwrap();
    cluster.process_ready(LEADER);
    let at = cluster.network.iter().position(|sent| matches!(sent.message.body, MessageBody::Append(_)));
    let probe = cluster.network.remove(at.unwrap()).unwrap();
    assert_eq!(probe.to, NodeId(3));
    settle(&mut cluster);
    assert_eq!(node(&mut cluster, 1).tolerance(&check), ToleratedVoterFailures::Pending);
    cluster.deliver(probe);
    settle(&mut cluster);
    assert_eq!(node(&mut cluster, 1).tolerance(&check), ToleratedVoterFailures::Voters(1));
}

#[test]
fn a_follower_confirms_a_voter_check_only_with_the_round_the_entries_and_a_working_disk() {
    let mut peer = FollowerProgress::new(Index(9), EntryBatchLimits { count_max: 8, bytes_max: 1000 }, 0);
    assert!(peer.on_accepted(Index(9), false, Index(0), Index(9)));
    peer.round = 2;
    assert!(peer.has_confirmed(2, Index(9)));
    assert!(!peer.has_confirmed(3, Index(9)));
    assert!(!peer.has_confirmed(2, Index(10)));
    peer.stuck = true;
    assert!(!peer.has_confirmed(2, Index(9)));
}

#[test]
fn a_leader_adds_fault_tolerance_only_after_its_sync_of_the_committed_entries() {
    let mut cluster = led_cluster(3);
    cluster.member(LEADER).held = true;
    node(&mut cluster, 1).propose(entry::command_payload(b"x")).unwrap();
    settle(&mut cluster);
    let check = node(&mut cluster, 1).start_voter_liveness_check().unwrap();
    settle(&mut cluster);
    assert_eq!(node(&mut cluster, 1).tolerance(&check), ToleratedVoterFailures::Pending);
    cluster.sync(LEADER);
    assert_eq!(node(&mut cluster, 1).tolerance(&check), ToleratedVoterFailures::Voters(1));
}
