//! Clusters whose map is larger than their members' memory, with default settings otherwise.

use raftmap::cluster::QuotaSource;
use support::{Nodes, eventually, noise};

/// A map of more than 3 MiB moves to tables.
const SMALL_MEMORY: u64 = 16 << 20;
const VALUE_BYTES: usize = 32 << 10;
const KEYS: usize = 240;

async fn spawn_with_memory(nodes: &mut Nodes, id: u64, memory: u64) {
    nodes.spawn_with(id, |options| options.memory(memory)).await;
}

async fn start(memory: [u64; 3]) -> Nodes {
    let mut nodes = Nodes::prepare(3);
    for (id, memory) in (1..).zip(memory) {
        spawn_with_memory(&mut nodes, id, memory).await;
    }
    nodes.init().await;
    for id in 1..=3 {
        let follows_disk =
            async || matches!(nodes[id].quota().await.unwrap().set_by, Some(QuotaSource::Disk { .. }));
        eventually("a quota by the disks", follows_disk).await;
    }
    nodes
}

async fn put_keys(nodes: &Nodes, keys: impl Iterator<Item = usize>, byte: u8) {
    let leader = &nodes[nodes.leader().await];
    for key in keys {
        leader
            .put(format!("key {key:04}"), noise(key as u64 * 256 + u64::from(byte), VALUE_BYTES))
            .await
            .unwrap();
    }
}

async fn counter(nodes: &Nodes, id: u64, name: &str) -> u64 {
    nodes[id].node.metrics().await.unwrap().counters[name]
}

#[tokio::test(flavor = "multi_thread")]
async fn a_lagging_member_is_sent_only_the_changes_and_an_empty_member_the_whole_map() {
    let mut nodes = start([SMALL_MEMORY; 3]).await;
    put_keys(&nodes, 0..KEYS, 1).await;
    nodes.wait_all_applied().await;
    let away = nodes.leader().await % 3 + 1;
    nodes.crash(away);
    // Each change is made many times, so that the leader keeps none of the log.
    for round in 0..12 {
        put_keys(&nodes, (0..KEYS).step_by(10), round).await;
    }
    nodes[nodes.leader().await].delete("key 0001").await.unwrap();
    for id in Vec::from_iter(nodes.running.keys().copied()) {
        nodes.shutdown(id).await;
        spawn_with_memory(&mut nodes, id, SMALL_MEMORY).await;
    }
    nodes.wait_all_applied().await;
    spawn_with_memory(&mut nodes, away, SMALL_MEMORY).await;
    nodes.wait_equal_digests().await;
    assert_eq!(counter(&nodes, away, "node_snapshots_received_whole").await, 0);
    let received = counter(&nodes, away, "node_snapshots_received_bytes").await as usize;
    assert!((KEYS / 10 * VALUE_BYTES..KEYS / 2 * VALUE_BYTES).contains(&received), "{received}");

    nodes.crash(away);
    spawn_with_memory(&mut nodes, away, SMALL_MEMORY).await;
    nodes.wait_equal_digests().await;

    nodes.crash(away);
    std::fs::remove_dir_all(&nodes.configs[&away].dir).unwrap();
    spawn_with_memory(&mut nodes, away, SMALL_MEMORY).await;
    nodes.wait_equal_digests().await;
    assert_eq!(counter(&nodes, away, "node_snapshots_received_whole").await, 1);
    assert!(counter(&nodes, away, "map_tables_now").await > 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_member_with_enough_memory_keeps_no_tables_and_a_down_voter_still_limits_the_quota() {
    let mut nodes = start([SMALL_MEMORY, SMALL_MEMORY, 1 << 30]).await;
    put_keys(&nodes, 0..KEYS / 2, 1).await;
    nodes.wait_equal_digests().await;
    assert_eq!(counter(&nodes, 3, "map_tables_now").await, 0);
    for id in 1..=3 {
        nodes.shutdown(id).await;
    }
    spawn_with_memory(&mut nodes, 2, SMALL_MEMORY).await;
    spawn_with_memory(&mut nodes, 3, 1 << 30).await;
    put_keys(&nodes, KEYS / 2..KEYS, 1).await;
    spawn_with_memory(&mut nodes, 1, SMALL_MEMORY).await;
    nodes.wait_equal_digests().await;
    assert!(counter(&nodes, 1, "map_tables_now").await > 0);
}
