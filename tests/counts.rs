//! What a put costs where many are under way: counted, not timed, so that a busy machine does not matter. Each bound
//! is some way above what is usual; the usual is in the message of whoever breaks it.

#![allow(clippy::expect_used, reason = "a test that cannot go on ends there")]

use std::alloc::System;
use std::collections::BTreeMap;
use std::error::Error;

use raftmap::{Clerk, Node};
use stats_alloc::{INSTRUMENTED_SYSTEM, Region, StatsAlloc};

#[global_allocator]
static ALLOCATOR: &StatsAlloc<System> = &INSTRUMENTED_SYSTEM;

const CLIENTS: u64 = 128;
const PUTS: u64 = 100 * CLIENTS;
const KEY_BYTES: u64 = 16;
const VALUE_BYTES: u64 = 256;

/// Each client puts its share, one after the other, over keys that are there after the first time.
async fn put_all(clerk: &Clerk) -> Result<(), Box<dyn Error>> {
    let clients = (0..CLIENTS).map(|client| {
        let clerk = clerk.clone();
        tokio::spawn(async move {
            for number in 0..PUTS / CLIENTS {
                let key = format!("{:016}", number * CLIENTS + client);
                clerk.put(key, [b'x'; VALUE_BYTES as usize]).await?;
            }
            Ok::<(), raftmap::Error>(())
        })
    });
    for client in clients.collect::<Vec<_>>() {
        client.await??;
    }
    Ok(())
}

/// The counters of all members together.
async fn counted(nodes: &[Node]) -> Result<BTreeMap<String, u64>, Box<dyn Error>> {
    let mut all = BTreeMap::new();
    for node in nodes {
        for (name, count) in node.metrics().await?.counters {
            *all.entry(name).or_default() += count;
        }
    }
    Ok(all)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_put_among_many_costs_little() -> Result<(), Box<dyn Error>> {
    let dir = tempfile::tempdir()?;
    let nodes = raftmap::local_cluster(3, dir.path()).await?;
    let leader = nodes.iter().find(|node| node.leader().is_some()).expect("there is one");
    let leads = leader.leader().and_then(|id| nodes.get(id as usize - 1)).expect("one of them");
    put_all(&leads.clerk()).await?;
    let (before, heap) = (counted(&nodes).await?, Region::new(ALLOCATOR));
    put_all(&leads.clerk()).await?;
    let allocations = heap.change().allocations as f64 / PUTS as f64;
    let after = counted(&nodes).await?;
    let grown = |name: &str| (after[name] - before[name]) as f64;
    let datagrams = grown("net_datagrams_sent") / PUTS as f64;
    let syncs = grown("log_syncs") / PUTS as f64;
    let written = grown("log_bytes") / (3 * PUTS * (KEY_BYTES + VALUE_BYTES)) as f64;
    let costs = format!(
        "a put took {syncs:.2} fdatasyncs, {datagrams:.2} datagrams and {allocations:.1} allocations on three members \
         together, and on each {written:.2} bytes for each of its own"
    );
    let batches = grown("node_write_batches");
    assert!((1.0..PUTS as f64 / 2.0).contains(&batches), "{batches} write batches for {PUTS} puts");
    assert_eq!(grown("log_syncs"), grown("log_batches"), "one fdatasync makes a batch durable");
    assert!(syncs < 0.3 && datagrams < 0.6 && allocations < 25.0 && written < 1.5, "{costs}");
    println!("{costs}");
    for node in nodes {
        node.shutdown().await?;
    }
    Ok(())
}
