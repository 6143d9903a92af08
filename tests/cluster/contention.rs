//! Transactions that meet on one key.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};

use raftmap::{Attempt, Clerk, Error, Keys};
use support::Nodes;
use tokio::task::JoinSet;

async fn counter_sum(nodes: &Nodes, name: &str) -> u64 {
    let mut sum = 0;
    for id in 1..=3 {
        sum += nodes[id].node.metrics().await.unwrap().counters[name];
    }
    sum
}

/// Counts the runs of its body in `attempts`.
async fn increment_in_transaction(map: &Clerk, attempts: &AtomicU64, scans: bool) {
    let body = |t: Attempt| async move {
        attempts.fetch_add(1, Relaxed);
        let value = match scans {
            true => t.range(Keys::prefix("n")).await?.pop().map(|pair| pair.value),
            false => t.get("n").await?.map(|found| found.value),
        };
        let sum: u64 = value.map_or(0, |value| String::from_utf8_lossy(&value).parse().unwrap());
        t.put("n", (sum + 1).to_string());
        Ok::<_, Error>(())
    };
    map.transact(body).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn transactions_that_contend_with_plain_writes_take_turns_and_lose_no_update() {
    let (nodes, attempts, is_over) =
        (Nodes::start(3).await, Arc::new(AtomicU64::new(0)), Arc::new(AtomicBool::new(false)));
    let (mut writers, mut transactions) = (JoinSet::new(), JoinSet::new());
    for _ in 0..4 {
        let (map, is_over) = (nodes.clerk(), is_over.clone());
        writers.spawn(async move {
            let mut added = 0;
            while !is_over.load(Relaxed) {
                added += map.add("n", 1).await.map(|_| 1).unwrap();
            }
            added
        });
    }
    for task in 0..24 {
        let (map, attempts) = (nodes[task % 3 + 1].with_deadline(support::DEADLINE), attempts.clone());
        transactions.spawn(async move {
            for _ in 0..5 {
                increment_in_transaction(&map, &attempts, task % 4 == 0).await;
            }
        });
    }
    transactions.join_all().await;
    is_over.store(true, Relaxed);
    let added: u64 = writers.join_all().await.into_iter().sum();
    assert_eq!(nodes.clerk().get("n").await.unwrap().unwrap().value, (added + 120).to_string());
    // Two each, and more where a busy machine lets a turn run out.
    assert!(attempts.load(Relaxed) <= 4 * 120, "{attempts:?} attempts");
    assert!(counter_sum(&nodes, "node_turn_commits").await > 0);
}

/// Its reads ask no quorum, so a deposed leader could have answered them.
#[tokio::test(flavor = "multi_thread")]
async fn a_transaction_that_writes_nothing_has_its_reads_confirmed() {
    let nodes = Nodes::start(3).await;
    let (map, runs) = (&nodes.clerk(), &AtomicU64::new(0));
    let body = |t: Attempt| async move {
        let found = t.get("key").await?;
        if runs.fetch_add(1, Relaxed) == 0 {
            support::in_other_task(map, async |map| map.put("key", "new").await).await?;
        }
        found.ok_or(Error::NotSent)
    };
    assert_eq!(map.transact(body).await.unwrap().value, "new");
    assert_eq!(runs.load(Relaxed), 2);
}
