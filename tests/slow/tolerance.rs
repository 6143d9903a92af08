//! A script replaces one disk after another under writes, and waits for nothing but `tolerates`.

use std::fs;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use raftmap::Clerk;

use support::{Cluster, DEADLINE};

const FLAGS: [&str; 8] =
    ["--max-protocol", "2", "--heartbeat", "30ms", "--election-min", "150ms", "--election-max", "200ms"];

/// Asks without a pause until one voter may fail at level 2, and returns the leader.
async fn until_one_may_fail(cluster: &Cluster, clerk: &Clerk) -> u64 {
    let begun = Instant::now();
    loop {
        let members = clerk.members().await.unwrap();
        if members.level == 2 && members.tolerates == Some(1) {
            return members.node;
        }
        assert!(begun.elapsed() < DEADLINE, "{members:?}\n{}", cluster.logs());
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn disks_are_replaced_as_fast_as_tolerates_allows_and_no_write_is_lost() {
    let mut cluster = Cluster::start(&FLAGS).await;
    let (clerk, writes, stop) = (cluster.clerk(), cluster.clerk(), Arc::new(AtomicBool::new(false)));
    let stopped = stop.clone();
    let writer = tokio::spawn(async move {
        let mut acknowledged = String::new();
        while !stopped.load(Ordering::Relaxed) {
            let token = format!("{};", acknowledged.len());
            writes.append("log", &token).await.unwrap();
            acknowledged += &token;
            tokio::time::sleep(Duration::from_millis(2)).await;
        }
        acknowledged
    });

    // The followers go first: the leader that has just heard them answers the next request.
    let leader = until_one_may_fail(&cluster, &clerk).await;
    for victim in [leader % 3 + 1, (leader + 1) % 3 + 1, leader] {
        cluster.kill(victim);
        let members = clerk.members().await.unwrap();
        assert_eq!(members.tolerates, Some(0), "node {victim} is dead: {members:?}");
        fs::remove_dir_all(cluster.node_dir(victim)).unwrap();
        cluster.spawn(victim);
        until_one_may_fail(&cluster, &clerk).await;
    }

    stop.store(true, Ordering::Relaxed);
    let acknowledged = writer.await.unwrap();
    let found = clerk.get("log").await.unwrap().unwrap();
    assert!(found.value == acknowledged, "a write is lost or doubled");
    cluster.wait_equal().await;
}
