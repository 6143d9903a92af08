//! Nodes over real disks and QUIC, stopped in order and started again while a client writes.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use raftmap::{Clerk, ConnectOptions, Node, NodeConfig, free_addresses};

/// Long enough to tell a leader that was elected by silence from one that was asked.
const SILENCE: Duration = Duration::from_millis(1_500);
const READY: Duration = Duration::from_secs(20);

async fn start(id: u64, dir: &Path, addresses: &BTreeMap<u64, SocketAddr>) -> Node {
    let mut config = NodeConfig::new(id, dir.join(id.to_string()), addresses[&id]);
    config.peers = addresses.clone();
    (config.timing.election_min, config.timing.election_max) = (SILENCE, SILENCE * 2);
    Node::start(config).await.unwrap()
}

/// Puts one after the other until told to stop. Returns how many, and how long the slowest took.
async fn put_on_and_on(clerk: Clerk, stop: Arc<AtomicBool>) -> (u64, Duration) {
    let (mut count, mut slowest) = (0u64, Duration::ZERO);
    while !stop.load(Ordering::Acquire) {
        let began = Instant::now();
        clerk.put("count", count.to_string()).await.unwrap();
        slowest = slowest.max(began.elapsed());
        count += 1;
    }
    (count, slowest)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_rolling_restart_costs_clients_no_election_timeout() {
    let (dir, addresses) = (tempfile::tempdir().unwrap(), free_addresses(3).unwrap());
    let mut nodes = BTreeMap::new();
    for id in addresses.keys() {
        nodes.insert(*id, start(*id, dir.path(), &addresses).await);
    }
    nodes[&1].wait_ready(READY).await.unwrap();
    let servers: Vec<SocketAddr> = addresses.values().copied().collect();
    let clerk = Clerk::connect(&servers, &ConnectOptions::default()).unwrap();
    clerk.put("count", "none").await.unwrap();
    let stop = Arc::new(AtomicBool::new(false));
    let client = tokio::spawn(put_on_and_on(clerk, stop.clone()));
    let (mut stopped_leaders, first_term) = (0, nodes[&1].node_status().await.unwrap().term.0);
    for id in [1, 2, 3, 1, 2, 3] {
        let node = nodes.remove(&id).unwrap();
        stopped_leaders += u64::from(node.leader() == Some(id));
        node.shutdown().await.unwrap();
        let node = start(id, dir.path(), &addresses).await;
        node.wait_ready(READY).await.unwrap();
        nodes.insert(id, node);
    }
    stop.store(true, Ordering::Release);
    let (count, slowest) = client.await.unwrap();
    println!("{count} puts while {stopped_leaders} leaders were stopped, the slowest took {slowest:?}");
    let last_term = nodes[&1].node_status().await.unwrap().term.0;
    assert_eq!(last_term - first_term, stopped_leaders, "elections beside those that a leader asked for");
    assert!(stopped_leaders > 0 && slowest < SILENCE, "{stopped_leaders} leaders stopped, {slowest:?}");
}
