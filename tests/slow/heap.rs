//! What a whole cluster holds of the heap when a load is over.

use std::time::{Duration, Instant};

use raftmap::{Node, NodeConfig};

use crate::counted::{HEAP, ran_in_own_process};

const MIB: usize = 1 << 20;

/// Writes to the same few keys, many at a time, while a member is away for half of them; then all are alike
/// again.
async fn burst(nodes: &mut Vec<Node>, config: &NodeConfig) -> Result<(), Box<dyn std::error::Error>> {
    for half in 0..2 {
        if half == 1 {
            nodes.remove(2).crash();
        }
        let write = |client: u64| {
            let clerk = nodes[0].clerk().with_deadline(Duration::from_secs(60));
            async move {
                for value in 0..50 {
                    clerk.put(format!("key-{client}"), format!("{value:0>500}")).await?;
                }
                Ok::<(), raftmap::Error>(())
            }
        };
        let clients: Vec<_> = (0..64).map(|client| tokio::spawn(write(client))).collect();
        for client in clients {
            client.await??;
        }
    }
    nodes.push(Node::start(config.clone()).await?);
    let until = Instant::now() + Duration::from_secs(60);
    loop {
        let mut digests = Vec::new();
        for node in nodes.iter() {
            digests.push(node.digest().await?);
        }
        if digests.iter().all(|digest| *digest == digests[0]) {
            return Ok(());
        }
        assert!(Instant::now() < until, "they never came to the same state: {digests:?}");
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

/// What a load needed is given back when it is over: queues, windows, the log's end and what waited for
/// somebody.
#[test]
fn the_heap_of_a_cluster_is_back_at_its_base_after_a_load() {
    if ran_in_own_process() {
        return;
    }
    let dir = tempfile::tempdir().expect("a directory");
    let peers = raftmap::free_addresses(3).expect("ports");
    let configs: Vec<NodeConfig> = peers
        .iter()
        .map(|(&id, &listen)| {
            let mut config = NodeConfig::new(id, dir.path().join(id.to_string()), listen);
            (config.peers, config.max_raft_state) = (peers.clone(), Some(16 << 10));
            config
        })
        .collect();
    let heap = tokio::runtime::Runtime::new().expect("a runtime").block_on(async {
        let mut nodes = Vec::new();
        for config in &configs {
            nodes.push(Node::start(config.clone()).await?);
        }
        nodes[0].wait_ready(Duration::from_secs(60)).await?;
        let mut heap: Vec<usize> = Vec::new();
        // The first two fill the history of changes.
        for loads in [2, 3] {
            for _ in 0..loads {
                burst(&mut nodes, &configs[2]).await?;
            }
            // What is left of connections to the one that went ends with their idle time, and later on a busy machine.
            let (until, base) = (Instant::now() + Duration::from_secs(30), heap.first().copied());
            tokio::time::sleep(Duration::from_millis(1_600)).await;
            while base.is_some_and(|base| HEAP.current_usage() > base + MIB) && Instant::now() < until {
                tokio::time::sleep(Duration::from_millis(100)).await;
            }
            heap.push(HEAP.current_usage());
        }
        Ok::<_, Box<dyn std::error::Error>>(heap)
    });
    let heap = heap.expect("calls and restarts succeed");
    println!("{heap:?} bytes after two loads and after five");
    assert!(heap[1] <= heap[0] + MIB, "it grows with each load: {heap:?}");
}
