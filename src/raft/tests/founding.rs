//! The first entries of a new cluster's log.

use raftmap_storage::types::NodeId;

use super::harness::cluster::{Cluster, address, config};
use super::harness::steady::{LEADER, configuration, node, run_ticks};
use super::members::{CLUSTER_ID, found};
use crate::raft::entry;

/// A node that has founded a cluster in an empty directory, and has not synced yet.
fn founder() -> Cluster {
    let mut cluster = Cluster::new(1, config);
    cluster.join(LEADER, None);
    cluster.member(LEADER).held = true;
    found(node(&mut cluster, 1));
    cluster.process_ready(LEADER);
    cluster
}

#[test]
fn a_new_log_has_the_cluster_id_and_the_founders_disk() {
    let mut cluster = founder();
    let first = configuration(&mut cluster);
    assert_eq!(first.cluster_id(), Some(CLUSTER_ID));
    assert_eq!(Vec::from_iter(first.voters()), [cluster.incarnation(LEADER)]);
    assert_eq!(first.members[&LEADER].address, Some(address(NodeId(1))));
}

/// The frames are the term, the bootstrap entry and the configuration.
#[test]
fn a_founder_that_crashes_in_its_first_batch_has_no_log_or_one_that_takes_writes() {
    for (frames_kept, has_log) in [(0, false), (1, false), (2, true), (3, true)] {
        let mut cluster = founder();
        cluster.crash(LEADER, frames_kept);
        cluster.member(LEADER).held = false;
        cluster.start(LEADER);
        run_ticks(&mut cluster, 1);

        let raft = node(&mut cluster, 1);
        assert_eq!(raft.is_bootstrapped(), has_log, "{frames_kept}");
        assert_eq!(raft.propose(entry::command_payload(b"x")).is_ok(), has_log, "{frames_kept}");
    }
}
