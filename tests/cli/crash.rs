//! Processes that are killed, lag, or get a signal under load.

use std::fs;
use std::process::Command;
use std::time::Duration;

use support::{AppendLoad, Cluster, eventually};

const RESTART_ORDERS: [[u64; 3]; 6] = [[1, 2, 3], [1, 3, 2], [2, 1, 3], [2, 3, 1], [3, 1, 2], [3, 2, 1]];

#[tokio::test(flavor = "multi_thread")]
async fn killing_all_nodes_and_restarting_them_in_any_order_loses_no_acknowledged_write() {
    let mut cluster = Cluster::start(&["--max-raft-state", "64KiB"]).await;
    let load = AppendLoad::start(&cluster.clerk(), 8);
    for [first, second, third] in RESTART_ORDERS {
        load.wait_for_more_writes(200).await;
        cluster.kill_all();
        cluster.spawn(first);
        assert_minority_does_not_serve(&cluster, first).await;
        cluster.spawn(second);
        cluster.status(second).await;
        cluster.spawn(third);
        cluster.wait_all_applied().await;
    }
    load.stop_and_check(&cluster.clerk()).await;
    cluster.wait_equal_digests().await;
}

/// The first node to start responds, but neither reads nor writes nor leads.
async fn assert_minority_does_not_serve(cluster: &Cluster, id: u64) {
    let status = cluster.status(id).await;
    assert_ne!(status.role, "leader", "node {id} alone");
    let alone = cluster.clerk_of(&[id]).with_deadline(Duration::from_millis(500));
    let (read, written) = tokio::join!(alone.get("alone"), alone.put("alone", "in the world"));
    assert!(read.is_err() && written.is_err(), "node {id} alone: {read:?} {written:?}");
    let status = cluster.status(id).await;
    assert_ne!(status.role, "leader", "node {id} alone");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_follower_behind_the_compacted_log_catches_up_by_snapshot() {
    let mut cluster = Cluster::start(&["--max-raft-state", "64KiB"]).await;
    let clerk = cluster.clerk();
    clerk.put("before", "the fall").await.unwrap();
    cluster.wait_all_applied().await;
    let leader = cluster.leader().await;
    let follower = (1..=3).find(|id| *id != leader).unwrap();
    let had = cluster.status(follower).await.last;
    cluster.kill(follower);

    let value = [b'v'; 1_024];
    for number in 0..200 {
        clerk.put(format!("key-{}", number % 50), value).await.unwrap();
    }
    let leads = cluster.status(cluster.leader().await).await;
    assert!(leads.snapshot > had, "the log the follower needs is gone: {leads:?}");
    assert!(leads.raft_state_bytes < 2 * 64 * 1_024 + 4_096, "{leads:?}");

    cluster.spawn(follower);
    cluster.wait_all_applied().await;
    let back = cluster.status(follower).await;
    assert!(back.snapshot > had, "it took a snapshot over: {back:?}");
    cluster.wait_equal_digests().await;
    // It counts again: with it and without the old leader there is a majority.
    cluster.kill(leader);
    clerk.put("after", "the fall").await.unwrap();
}

/// A FIFO without a writer, in place of a file, models a disk whose reads never return.
#[tokio::test(flavor = "multi_thread")]
async fn a_node_stops_on_a_signal_during_recovery() {
    let mut cluster = Cluster::prepare(1, &[]);
    let dir = cluster.node_dir(1);
    cluster.spawn_all().await;
    cluster.clerk().put("key", "value").await.unwrap();
    cluster.kill(1);
    fs::remove_file(dir.join("BOOT")).unwrap();
    assert!(Command::new("mkfifo").arg(dir.join("BOOT")).status().unwrap().success());
    cluster.spawn(1);
    let is_locked = async || raftmap::storage::os::lock_holder(&dir) == Some(cluster.pid(1));
    eventually("the node to read its directory", is_locked).await;
    assert_eq!(cluster.terminate(1).await.code(), Some(0));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_stops_on_a_signal_under_load_and_every_call_returns() {
    let mut cluster = Cluster::start(&[]).await;
    let clerk = cluster.clerk();
    let load = AppendLoad::start(&clerk, 16);
    for _ in 0..2 {
        load.wait_for_more_writes(200).await;
        let leader = cluster.leader().await;
        assert_eq!(cluster.terminate(leader).await.code(), Some(0));
        cluster.spawn(leader);
        cluster.wait_all_applied().await;
    }
    load.stop_and_check(&clerk).await;
    cluster.wait_equal_digests().await;
}
