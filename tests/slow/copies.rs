//! Copies of data directories: put back in place of their originals, or restored while old members live.

use std::fs;

use support::{Cluster, THREE_IDS, TIMEOUT};

/// Two machines are believed gone, and boot after the third was restored at its address. They boot in turn, because a member
/// that has a leader is not fenced.
#[tokio::test(flavor = "multi_thread")]
async fn old_members_that_come_back_after_a_restore_are_fenced() {
    let mut cluster = Cluster::start_with_peers().await;
    cluster.put(&THREE_IDS, "old");
    cluster.wait_equal_digests().await;
    cluster.kill_all();
    let left = cluster.dir.path().join("left");
    fs::rename(cluster.node_dir(1), &left).unwrap();
    cluster.restore(&left, &cluster.node_dir(1), cluster.addresses[&1]);
    // `init` would wait for the addresses of the two others.
    cluster.initial_members = vec![1];
    cluster.spawn(1);
    cluster.init(&[1], TIMEOUT).expect_code(0);
    cluster.put(&[1], "restored");
    cluster.initial_members = THREE_IDS.into();
    for id in [2, 3] {
        cluster.spawn(id);
        cluster.wait_fenced(id, "was restored").await;
    }
    cluster.put(&[2, 3, 1], "later");
    assert_eq!(cluster.keys(&[1]), ["later", "old", "restored"]);
    assert_eq!(cluster.restored_keys(&cluster.node_dir(2)), ["old"]);

    // The restore was a mistake, and the old cluster goes on.
    cluster.kill(1);
    [2, 3].into_iter().for_each(|id| fs::remove_file(cluster.node_dir(id).join("FENCED")).unwrap());
    cluster.spawn_each(&[2, 3]);
    assert_eq!(cluster.keys(&[2, 3]), ["old"]);
}

/// Node 2 is down. Nodes 1 and 3 take a write; then node 3 is set back without a trace, and serves with node 2 before node 1 has booted.
#[tokio::test(flavor = "multi_thread")]
async fn a_late_member_keeps_a_write_that_a_rolled_back_member_and_a_lagging_member_lack() {
    let mut cluster = Cluster::start_with_peers().await;
    cluster.stop_each(&[2, 3]).await;
    cluster.snapshot_volume(3);
    cluster.spawn(3);
    cluster.put(&[1, 3], "acknowledged");
    cluster.wait_equal_digests().await;
    cluster.stop_each(&[1, 3]).await;
    let term = raftmap::storage::verify(raftmap::storage::os::OsFs, &cluster.node_dir(1), |_| ())
        .unwrap()
        .hard_state
        .term;
    cluster.mount(3);
    cluster.spawn_each(&[2, 3]);
    cluster.put(&[2, 3], "meanwhile");
    // After a split vote or a leadership transfer, node 1 has the later term: it would be elected, and the other two fenced.
    while cluster.status(2).await.term < term {
        cluster.stop_each(&[2, 3]).await;
        cluster.spawn_each(&[2, 3]);
        cluster.put(&[2, 3], "meanwhile");
    }
    // One more than node 1 has, so that both logs have an entry at the index of its write.
    cluster.put(&[2, 3], "more");
    cluster.spawn(1);
    cluster.wait_fenced(1, "may hold the last copy of acknowledged writes").await;
    assert_eq!(cluster.restored_keys(&cluster.node_dir(1)), ["acknowledged"]);
}
