//! Disks that are full, and moments in which a system is short of something: nodes go on. That slow disks depose no leader is
//! tested in the suite `timed`.

use std::sync::atomic::Ordering;
use std::time::Duration;

use raftmap::Transaction;
use raftmap::storage::fs::Fs;
use raftmap::storage::os::OsFs;
use raftmap::storage::quota::QuotaFs;
use support::{Nodes, TIMING, assert_stays_pending, eventually, pause};
use tokio::task::JoinSet;

use crate::slow_fs::{SlowFs, put_all, start_nodes_on};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_survives_a_brief_lack_of_file_descriptors() {
    let fs = SlowFs::default();
    let nodes = start_nodes_on(&fs, 1, 8 << 20, TIMING).await;
    for first in 0..12 {
        // One call is the first that fails: a look at the directory, the making of a file there, or a sync of
        // its name.
        fs.opens_left.store(first, Ordering::SeqCst);
        fs.opens_to_fail.store(2, Ordering::SeqCst);
        eventually("both failures to strike", async || {
            assert_eq!(put_all(&nodes[1], 12, 100_000).await, 12, "after {first} calls");
            assert_stays_pending(Duration::from_millis(100), nodes[1].node.stopped()).await;
            fs.opens_to_fail.load(Ordering::SeqCst) == 0
        })
        .await;
    }
}

/// Nodes of which more was asked at once than their disks take. Their leader holds no entry that has no place on its disk.
async fn start_nodes_with_full_disks(fs: impl Fs, count: u64) -> Nodes {
    // Every file of a segment is a little more than a value may have, so the disk holds two.
    const DISK_BYTES: u64 = 3 << 20;
    let nodes = start_nodes_on(&QuotaFs::new(fs, DISK_BYTES), count, 4 << 20, TIMING).await;
    nodes[1].put("key", "value").await.unwrap();

    // Once the log has both files, another program takes the space that a snapshot would need.
    for (id, config) in &nodes.configs {
        eventually("a spare segment", async || {
            // The size is reported with each sync.
            nodes[1].delete("absent").await.unwrap();
            nodes[*id].node.node_status().await.unwrap().disk_bytes > 2 << 20
        })
        .await;
        std::fs::File::create(config.dir.join("other")).unwrap().set_len(DISK_BYTES).unwrap();
    }

    // Values are refused long before the logs are full, but deletes are not.
    let leader = async || &nodes[nodes.leader().await];
    let long_deletes = (0..15).fold(Transaction::new(), |all, key| all.delete(format!("{key:04000}")));
    eventually("a full disk", async || {
        let mut deletes = JoinSet::new();
        for _ in 0..300 {
            let (clerk, transaction) =
                (leader().await.with_deadline(Duration::from_secs(2)), long_deletes.clone());
            deletes.spawn(async move { clerk.commit(transaction).await.is_ok() });
        }
        assert!(deletes.join_all().await.contains(&false), "the disk took all of it");
        leader().await.node.node_status().await.unwrap().no_space
    })
    .await;
    // A write that was accepted just before its deadline may still be on its way to the disk.
    eventually("all entries to be durable", async || {
        let status = leader().await.node.node_status().await.unwrap();
        if status.durable == status.last { Ok(()) } else { Err(status) }
    })
    .await;
    nodes
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn reads_continue_when_all_disks_are_full() {
    let mut nodes = start_nodes_with_full_disks(OsFs, 3).await;
    let leader = nodes.leader().await;
    for _ in 0..5 {
        assert_eq!(nodes[leader].get("key").await.unwrap().unwrap().value, "value");
        pause(Duration::from_millis(200)).await;
    }
    // Votes and the next leader's first entry need their place, too: a leader answers only once that entry is committed.
    nodes.crash(leader);
    for member in nodes.running.values() {
        assert_eq!(member.get("key").await.unwrap().unwrap().value, "value");
    }
}

/// Each segment is full before the attempt to create the next one has ended.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_entry_waits_for_a_spare_segment_that_the_disk_has_no_space_for() {
    let nodes = start_nodes_with_full_disks(
        SlowFs { free_space_delay: Duration::from_millis(200), ..SlowFs::default() },
        1,
    )
    .await;
    assert_eq!(nodes[1].get("key").await.unwrap().unwrap().value, "value");
}
