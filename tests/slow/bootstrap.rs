//! Empty data directories beside a cluster that exists. With `--join` and `init` no second cluster begins. With a
//! command line that bootstraps one may, and it is fenced as soon as the two sides meet.

use std::fs;

use raftmap::cluster::BootstrapState::{AwaitsInit, AwaitsLeader, AwaitsPeers, HasLog};
use support::{
    Cluster, LONGER_THAN_BOOTSTRAP_WAIT, SHORT_WAITS, THREE_IDS, TIMEOUT, eventually, read_data_files,
};

/// Three with `--peers` or `--join` hold `old`. All stop, and nodes 2 and 3 start without their volumes.
async fn start_two_without_volumes(cluster: &mut Cluster) {
    cluster.put(&THREE_IDS, "old");
    cluster.wait_equal_digests().await;
    cluster.stop_each(&THREE_IDS).await;
    [2, 3].into_iter().for_each(|id| cluster.unmount(id));
    cluster.spawn_each(&[2, 3]);
}

#[tokio::test(flavor = "multi_thread")]
async fn after_init_two_wiped_members_bootstrap_no_second_cluster() {
    let mut cluster = Cluster::start_with_init().await;
    let id = cluster.cluster_info(1).await.cluster_id;
    start_two_without_volumes(&mut cluster).await;
    cluster
        .assert_no_write_is_acknowledged(&[(2, AwaitsInit), (3, AwaitsInit)], LONGER_THAN_BOOTSTRAP_WAIT)
        .await;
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
async fn two_wiped_members_that_bootstrapped_again_are_fenced_by_the_third() {
    let mut cluster = Cluster::start_with_peers().await;
    start_two_without_volumes(&mut cluster).await;
    cluster.put(&[2, 3], "new");
    cluster.spawn(1);
    for id in [2, 3] {
        cluster.wait_fenced(id, "bootstrapped a cluster without node").await;
    }
    cluster.assert_no_write_is_acknowledged(&[(1, HasLog)], "1s").await;
    cluster.assert_running_and_unfenced(1);
    assert!(!cluster.log(1).contains("emptied"), "the only intact member is advised to wipe itself");
    assert_eq!(cluster.restored_keys(&cluster.node_dir(2)), ["new"]);

    cluster.stop_each(&[1]).await;
    [2, 3].into_iter().for_each(|id| cluster.unfence(id));
    cluster.spawn_each(&[2, 3]);
    assert_eq!(cluster.keys(&[2, 3]), ["new"]);

    cluster.kill_all();
    cluster.mount(2);
    cluster.spawn_each(&[1, 2]);
    assert_eq!(cluster.keys(&[1, 2]), ["old"]);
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
    cluster
        .assert_no_write_is_acknowledged(&[(2, AwaitsLeader), (3, AwaitsLeader)], LONGER_THAN_BOOTSTRAP_WAIT)
        .await;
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
    cluster
        .assert_no_write_is_acknowledged(&[(2, AwaitsPeers), (3, AwaitsLeader)], LONGER_THAN_BOOTSTRAP_WAIT)
        .await;
    assert!(read_data_files(&damaged) == before, "the quarantined files have changed");
    assert_eq!(cluster.restored_keys(&damaged), ["old"]);
}

/// Node 3 is on another host, which is never found.
#[tokio::test(flavor = "multi_thread")]
async fn status_advises_join_when_the_flags_could_bootstrap_and_a_member_is_on_another_host() {
    let advises = async |cluster: &Cluster, id| cluster.cluster_info(id).await.advises_join;
    let mut cluster = Cluster::prepare(2, &SHORT_WAITS);
    // Too long a label for any name server to be asked.
    let elsewhere = ["--peers", &format!("3={}.invalid:1", "x".repeat(64))];
    [1, 2].into_iter().for_each(|id| cluster.spawn_with(id, &elsewhere));
    cluster.put(&[1, 2], "old");
    assert!(advises(&cluster, 1).await && advises(&cluster, 2).await);
    let status =
        async || cluster.call_at(&[1], TIMEOUT, &["status"]).stdout_text().contains("start it with --join");
    eventually("the advice in `status`", status).await;
    cluster.wait_logged("add --join with the addresses of all members").await;
    cluster.stop_each(&[2]).await;
    let join = cluster.addresses[&1].to_string();
    cluster.spawn_with(2, &[&elsewhere[..], &["--join", &join]].concat());
    cluster.wait_state(2, HasLog).await;
    assert!(advises(&cluster, 1).await && !advises(&cluster, 2).await);

    // The same two with no member but on this host.
    cluster.kill_all();
    [1, 2].into_iter().for_each(|id| fs::remove_dir_all(cluster.node_dir(id)).unwrap());
    cluster.spawn_all().await;
    assert!(!advises(&cluster, 1).await && !advises(&cluster, 2).await);
}
