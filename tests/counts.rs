//! The cost of a put while many are in flight. The ratios depend on the scheduler and on elections, so the test that bounds
//! them has the prefix `timed_`, and runs alone on a quiet machine. It is here because it needs this allocator.

#![allow(clippy::unwrap_used, clippy::print_stdout, reason = "a test that cannot go on ends there")]

use std::alloc::System;
use std::collections::BTreeMap;

use raftmap::{Clerk, Node};
use raftmap_storage::model::{FsOperation, ModelFs, TracedFsCall};
use stats_alloc::{INSTRUMENTED_SYSTEM, Region, StatsAlloc};
use support::{Member, Nodes};
use tokio::sync::Mutex;

#[global_allocator]
static ALLOCATOR: &StatsAlloc<System> = &INSTRUMENTED_SYSTEM;
/// The allocator counts for the whole process, so the tests take turns.
static TEST_LOCK: Mutex<()> = Mutex::const_new(());

const CLIENTS: u64 = 128;
const KEY_BYTES: u64 = 16;
const VALUE_BYTES: u64 = 256;

/// Each client puts its share, one after the other. A second call overwrites the same keys.
async fn put_all(clerk: &Clerk, puts: u64) {
    let clients = (0..CLIENTS).map(|client| {
        let clerk = clerk.clone();
        tokio::spawn(async move {
            for number in 0..puts / CLIENTS {
                let key = format!("{:016}", number * CLIENTS + client);
                clerk.put(key, [b'x'; VALUE_BYTES as usize]).await.unwrap();
            }
        })
    });
    for client in clients.collect::<Vec<_>>() {
        client.await.unwrap();
    }
}

/// The counters of all members together.
async fn summed_counters(nodes: &Nodes) -> BTreeMap<String, u64> {
    let mut all = BTreeMap::new();
    for member in nodes.running.values() {
        for (name, count) in member.node.metrics().await.unwrap().counters {
            // A model disk has all the free space that a gauge can show.
            let sum: &mut u64 = all.entry(name).or_default();
            *sum = sum.saturating_add(count);
        }
    }
    all
}

/// The disk counts the syncs, and the log the batches.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn one_fdatasync_makes_a_batch_durable() {
    const ROUNDS: u64 = 20;
    let _turn = TEST_LOCK.lock().await;
    let (mut nodes, disk) = (Nodes::prepare(3), ModelFs::new(1));
    for (id, config) in &nodes.configs {
        nodes.running.insert(*id, Member::from(Node::start_on(disk.clone(), config.clone()).await.unwrap()));
    }
    nodes.init().await;
    nodes.wait_all_applied().await;
    let before = summed_counters(&nodes).await;
    disk.keep_trace();
    put_all(&nodes[nodes.leader().await], ROUNDS * CLIENTS).await;
    let syncs_a_segment = |step: &&TracedFsCall| {
        step.op == FsOperation::SyncData && step.path.extension().is_some_and(|ending| ending == "wal")
    };
    let syncs = disk.trace().iter().filter(syncs_a_segment).count() as u64;
    assert!(syncs >= 2 * ROUNDS, "{syncs} syncs: a quorum syncs each of a client's puts");
    // A log publishes its counters after the sync.
    let all_are_counted = async || {
        let after = summed_counters(&nodes).await;
        let [batches, idle] = ["log_batches", "log_idle_syncs"].map(|name| after[name] - before[name]);
        (syncs <= batches + idle)
            .then_some(())
            .ok_or(format!("{syncs} syncs, {batches} batches, {idle} idle syncs"))
    };
    support::eventually("a batch for each sync", all_are_counted).await;
}

/// Each bound is some way above the usual figure, which the test prints.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn timed_concurrent_puts_stay_within_bounds_on_syncs_datagrams_and_allocations() {
    const PUTS: u64 = 100 * CLIENTS;
    let _turn = TEST_LOCK.lock().await;
    raftmap_process::heap::use_global_allocator();
    let nodes = Nodes::start(3).await;
    let leader = &nodes[nodes.leader().await];
    put_all(leader, PUTS).await;
    let (before, heap) = (summed_counters(&nodes).await, Region::new(ALLOCATOR));
    put_all(leader, PUTS).await;
    let allocations = heap.change().allocations as f64 / PUTS as f64;
    let after = summed_counters(&nodes).await;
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
    assert!(syncs < 0.3 && datagrams < 0.6 && allocations < 25.0 && written < 1.5, "{costs}");
    println!("{costs}");
}

/// A release wakes most waiters, which is cheap unless each of them reads the queue.
#[tokio::test]
async fn a_handover_of_a_semaphore_allocates_little_for_each_waiter() {
    const PERMITS: u32 = 200;
    const HANDOVERS: u32 = 10;
    let _turn = TEST_LOCK.lock().await;
    let node = Node::open_on(ModelFs::new(1), "/map".into(), raftmap::OpenOptions::new()).await.unwrap();
    let lease = std::sync::Arc::new(node.lease(std::time::Duration::from_secs(3_600)).await.unwrap());

    let mut contenders = tokio::task::JoinSet::new();
    for _ in 0..2 * PERMITS {
        let lease = lease.clone();
        contenders.spawn(async move { lease.permit("uploads", PERMITS).await.unwrap() });
    }
    let mut held = Vec::new();
    while held.len() < PERMITS as usize {
        held.push(contenders.join_next().await.unwrap().unwrap());
    }

    // The lease also watches 64 of its held keys.
    let are_waiting = async |waiters: usize| {
        let watches = async || node.metrics().await.unwrap().counters["map_followers_now"];
        support::eventually("the waiters' watches", async || watches().await >= waiters as u64 + 64).await;
    };
    are_waiting(contenders.len()).await;
    let heap = Region::new(ALLOCATOR);
    for _ in 0..HANDOVERS {
        held.pop().unwrap().release().await.unwrap();
        held.push(contenders.join_next().await.unwrap().unwrap());
        are_waiting(contenders.len()).await;
    }

    let bytes = heap.change().bytes_allocated / (HANDOVERS * PERMITS) as usize;
    assert!(bytes < 10_000, "{bytes} bytes for each waiter");
    println!("a handover allocated {bytes} bytes for each waiter");
    node.shutdown().await.unwrap();
}
