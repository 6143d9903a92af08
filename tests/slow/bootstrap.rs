//! Empty data directories beside a cluster that exists: no second cluster begins. `tests/cli/founding.rs` has the quick cases.

use raftmap::cluster::BootstrapState::{AwaitsInit, AwaitsLeader, HasLog};
use support::{Cluster, THREE_IDS, read_data_files};

#[tokio::test(flavor = "multi_thread")]
async fn after_init_two_wiped_members_bootstrap_no_second_cluster() {
    let mut cluster = Cluster::start_with_init().await;
    let id = cluster.cluster_info(1).await.cluster_id;
    cluster.put(&THREE_IDS, "old");
    cluster.wait_equal_digests().await;
    cluster.stop_each(&THREE_IDS).await;
    [2, 3].into_iter().for_each(|id| cluster.unmount(id));
    cluster.spawn_each(&[2, 3]);
    cluster.assert_no_write_is_acknowledged(&[(2, AwaitsInit), (3, AwaitsInit)], "1s").await;
    // A forgotten job runs `init` again, before and after node 1 is back.
    let refused = cluster.init(&THREE_IDS, "3s").expect_code(4);
    assert!(refused.stderr.contains("no cluster was bootstrapped"), "{refused:?}");
    cluster.spawn(1);
    for id in [2, 3] {
        cluster.wait_state(id, AwaitsLeader).await;
    }
    assert!(matches!(cluster.init(&THREE_IDS, "1s").code, Some(3 | 4)));
    cluster.assert_no_write_is_acknowledged(&[(1, HasLog), (2, AwaitsLeader), (3, AwaitsLeader)], "1s").await;

    cluster.stop_each(&[2, 3]).await;
    [2, 3].into_iter().for_each(|id| cluster.mount(id));
    cluster.spawn_each(&[2, 3]);
    assert_eq!(cluster.keys(&THREE_IDS), ["old"]);
    assert_eq!(cluster.cluster_info(2).await.cluster_id, id);
    THREE_IDS.into_iter().for_each(|id| cluster.assert_running_and_unfenced(id));
}

#[tokio::test(flavor = "multi_thread")]
async fn empty_nodes_that_have_met_a_member_with_a_log_do_not_bootstrap_after_a_restart() {
    let mut cluster = Cluster::start_with_peers().await;
    cluster.kill_all();
    [2, 3].into_iter().for_each(|id| cluster.unmount(id));
    cluster.spawn(1);
    cluster.cluster_info(1).await;
    for id in [2, 3] {
        cluster.spawn(id);
        cluster.wait_state(id, AwaitsLeader).await;
    }
    cluster.kill_all();
    cluster.spawn_each(&[2, 3]);
    cluster.assert_no_write_is_acknowledged(&[(2, AwaitsLeader), (3, AwaitsLeader)], "1s").await;
}

/// All go down before node 3 is refilled. Node 2 comes back without its volume, and node 1 is late.
#[tokio::test(flavor = "multi_thread")]
async fn a_node_under_repair_does_not_bootstrap_and_keeps_its_quarantined_files() {
    let mut cluster = Cluster::start_with_peers().await;
    cluster.put(&THREE_IDS, "old");
    cluster.wait_equal_digests().await;
    cluster.kill_all();
    raftmap::storage::quarantine_log(&raftmap::storage::os::OsFs, &cluster.node_dir(3)).unwrap();
    let damaged = cluster.node_dir(3).join("damaged");
    let before = read_data_files(&damaged);
    cluster.unmount(2);
    cluster.spawn_each(&[2, 3]);
    cluster.assert_no_write_is_acknowledged(&[(2, AwaitsInit), (3, AwaitsLeader)], "1s").await;
    assert!(read_data_files(&damaged) == before, "the quarantined files have changed");
    assert_eq!(cluster.restored_keys(&damaged), ["old"]);
}
