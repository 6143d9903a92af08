//! Files start small and grow, and disk space comes back after deletes: by itself, and by a call.

use std::path::Path;
use std::time::Duration;

use raftmap::blocking::Map;
use raftmap::{ConnectOptions, Error, Keys, Node, NodeConfig, OpenOptions, Transaction};
use raftmap_storage::model::ModelFs;
use support::{DEADLINE, Nodes, eventually, within_deadline};

const SMALL_DIRECTORY_BYTES: u64 = 64 << 10;

fn directory_bytes(dir: &Path) -> u64 {
    std::fs::read_dir(dir)
        .unwrap()
        .flatten()
        .filter_map(|file| file.metadata().ok())
        .map(|file| file.len())
        .sum()
}

fn rows(count: usize) -> impl Iterator<Item = (String, Vec<u8>)> {
    (0..count).map(|number| (format!("key/{number}"), vec![b'x'; 100_000]))
}

async fn counter(node: &Node, name: &str) -> u64 {
    node.metrics().await.unwrap().counters[name]
}

#[cfg(target_os = "linux")]
#[test]
fn many_runs_with_one_write_each_keep_the_directory_small() {
    let written = || {
        let io = std::fs::read_to_string("/proc/self/io").unwrap();
        io.lines().find_map(|line| line.strip_prefix("wchar: ")?.parse::<u64>().ok()).unwrap()
    };
    crate::child::run_in_own_process(|dir| {
        for run in 0..120 {
            let before = written();
            let map = Map::open(dir).unwrap();
            map.put("key", [run; 256]).unwrap();
            map.close().unwrap();
            let (wrote, has) = (written() - before, directory_bytes(dir));
            assert!(
                wrote <= 256 << 10 && has <= SMALL_DIRECTORY_BYTES,
                "run {run} wrote {wrote} bytes, and left {has}"
            );
        }
        assert_eq!(Map::open(dir).unwrap().get("key").unwrap().unwrap().value, [119; 256][..]);
    });
}

#[tokio::test]
async fn runs_that_never_close_the_map_keep_the_directory_small() {
    let dir = tempfile::tempdir().unwrap();
    for run in 0..30 {
        let node = Node::open(dir.path()).await.unwrap();
        // Two segments and a snapshot, and perhaps a spare that is being created.
        let has = directory_bytes(dir.path());
        assert!(has <= 3 * SMALL_DIRECTORY_BYTES, "run {run}: {has} bytes");
        node.put("key", [run; 10_000]).await.unwrap();
        node.crash();
    }
}

#[tokio::test]
async fn a_directory_with_full_size_segments_shrinks_on_reopen() {
    let dir = tempfile::tempdir().unwrap();
    let node = Node::start(NodeConfig::new(1, dir.path(), ([127, 0, 0, 1], 0).into())).await.unwrap();
    node.init_cluster(DEADLINE).await.unwrap();
    node.with_deadline(DEADLINE).put("key", "value").await.unwrap();
    node.shutdown().await.unwrap();
    assert!(directory_bytes(dir.path()) >= 16 << 20);
    let node = Node::open(dir.path()).await.unwrap();
    assert!(directory_bytes(dir.path()) <= SMALL_DIRECTORY_BYTES, "{} bytes", directory_bytes(dir.path()));
    assert_eq!(node.get("key").await.unwrap().unwrap().value, "value");
}

#[test]
fn a_close_right_after_the_deletes_leaves_a_small_directory() {
    for count in [5, 200] {
        let dir = tempfile::tempdir().unwrap();
        let map = Map::open(dir.path()).unwrap();
        map.put_many(rows(count)).unwrap();
        map.delete_all(Keys::all()).unwrap();
        map.close().unwrap();
        assert!(
            directory_bytes(dir.path()) <= SMALL_DIRECTORY_BYTES,
            "{} bytes after {count} pairs",
            directory_bytes(dir.path())
        );
        assert_eq!(Map::open(dir.path()).unwrap().len().unwrap(), 0);
    }
}

#[tokio::test]
async fn an_open_map_gives_back_the_space_of_expired_pairs() {
    let dir = tempfile::tempdir().unwrap();
    let node = Node::open(dir.path()).await.unwrap();
    node.put_many(rows(200)).await.unwrap();
    assert!(directory_bytes(dir.path()) >= 20_000_000);
    // In one write, so that the pairs expire together. A map that shrinks slowly is compacted each time that it halves.
    let soon = Duration::from_millis(100);
    node.apply(rows(200).fold(Transaction::new(), |all, (key, _)| all.touch(key, soon))).await.unwrap();
    let is_small = async || {
        (directory_bytes(dir.path()) < 5 << 20)
            .then_some(())
            .ok_or(format!("{}", directory_bytes(dir.path())))
    };
    eventually("a small directory", is_small).await;
    assert!(counter(&node, "node_snapshots_written").await <= 3);
}

#[tokio::test]
async fn overwrites_and_small_deletes_cause_no_snapshot() {
    let dir = tempfile::tempdir().unwrap();
    let node = Node::open(dir.path()).await.unwrap();
    for _ in 0..10 {
        node.put_many(rows(10)).await.unwrap();
        node.delete_all(Keys::all()).await.unwrap();
    }
    assert_eq!(counter(&node, "node_snapshots_written").await, 0);
}

#[test]
fn compact_returns_only_after_the_disk_space_is_freed() {
    let dir = tempfile::tempdir().unwrap();
    let map = Map::open(dir.path()).unwrap();
    for _ in 0..3 {
        map.put_many(rows(20)).unwrap();
    }
    assert!(directory_bytes(dir.path()) >= 6_000_000);
    for _ in 0..2 {
        map.compact().unwrap();
        assert!(
            directory_bytes(dir.path()) <= 2_000_000 + SMALL_DIRECTORY_BYTES,
            "{} bytes",
            directory_bytes(dir.path())
        );
    }
    let other = map.clone();
    map.close().unwrap();
    assert!(matches!(other.compact(), Err(Error::Stopped)));
    let map = Map::open_with(dir.path(), OpenOptions::new().read_only()).unwrap();
    assert!(matches!(map.compact(), Err(Error::ReadOnly)));
    assert_eq!(map.len().unwrap(), 20);
}

#[test]
fn writes_continue_during_compactions() {
    let dir = tempfile::tempdir().unwrap();
    let map = Map::open(dir.path()).unwrap();
    std::thread::scope(|scope| {
        let writer =
            scope.spawn(|| (0..200).for_each(|n| _ = map.put(format!("{n}"), vec![1; n * 300]).unwrap()));
        scope.spawn(|| map.compact().unwrap());
        while !writer.is_finished() {
            map.compact().unwrap();
        }
    });
    drop(map);
    assert_eq!(Map::open(dir.path()).unwrap().len().unwrap(), 200);
}

#[test]
fn compact_on_a_remote_client_is_refused() {
    let own = std::net::UdpSocket::bind("127.0.0.1:0").unwrap();
    let map = Map::connect(&[own.local_addr().unwrap().into()], &ConnectOptions::default()).unwrap();
    let refused = map.compact().unwrap_err().to_string();
    assert!(refused.contains("not from `connect`"), "{refused}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn each_member_compacts_its_own_directory() {
    let nodes = Nodes::start(3).await;
    let leader = &nodes[nodes.leader().await];
    leader.with_deadline(DEADLINE).put_many(rows(5)).await.unwrap();
    nodes.wait_all_applied().await;
    for member in nodes.running.values() {
        member.node.compact().await.unwrap();
        let status = member.node.node_status().await.unwrap();
        assert!(status.raft_state_bytes < 10_000 && status.pairs == 5, "{status:?}");
    }
}

#[tokio::test]
async fn a_log_without_a_bound_is_compacted_on_request() {
    let dir = tempfile::tempdir().unwrap();
    let mut config = NodeConfig::new(1, dir.path(), ([127, 0, 0, 1], 0).into());
    config.max_raft_state = None;
    let node = Node::start(config).await.unwrap();
    node.init_cluster(DEADLINE).await.unwrap();
    node.with_deadline(DEADLINE).put_many(rows(5)).await.unwrap();
    node.compact().await.unwrap();
    assert!(node.node_status().await.unwrap().raft_state_bytes < 10_000);
}

#[tokio::test]
async fn a_disk_without_room_for_the_next_segment_refuses_a_write_and_a_compaction() {
    let disk = ModelFs::new(1);
    let node = Node::open_on(disk.clone(), "/map".into(), OpenOptions::new()).await.unwrap();
    node.compact().await.unwrap();
    disk.set_quota(Some(disk.used() + 100_000));
    assert!(matches!(within_deadline(node.put("large", vec![0; 500_000])).await, Err(Error::NoSpace)));
    node.put("small", "fits").await.unwrap();

    disk.set_quota(None);
    node.put_many(rows(5)).await.unwrap();
    node.compact().await.unwrap();
    disk.set_quota(Some(disk.used() + 100_000));
    assert!(matches!(within_deadline(node.compact()).await, Err(Error::NoSpace)));
    node.delete("small").await.unwrap();

    // Far less than one segment of the full size.
    disk.set_quota(Some(disk.used() + 6_000_000));
    node.put("large", vec![0; 500_000]).await.unwrap();
    node.put_many(rows(5)).await.unwrap();
    node.compact().await.unwrap();
    node.shutdown().await.unwrap();
}

/// Each open appends an election to the log, whose files are small. A copy-on-write disk takes no write at all.
#[tokio::test]
async fn a_map_on_a_full_disk_opens_again_and_again_and_takes_writes_once_there_is_space() {
    use raftmap_storage::model::{FaultEffect, FsOperation, ScheduledFsFault};

    let disk = ModelFs::new(1);
    let open = || within_deadline(Node::open_on(disk.clone(), "/map".into(), OpenOptions::new()));
    let node = open().await.unwrap();
    disk.set_quota(Some(disk.used()));
    while within_deadline(node.put("key", vec![7; 1_000])).await.is_ok() {}
    node.shutdown().await.unwrap();

    for runs in [100, 2] {
        for _ in 0..runs {
            let node = open().await.unwrap();
            assert!(node.get("key").await.unwrap().is_some());
            node.shutdown().await.unwrap();
        }
        let node = open().await.unwrap();
        assert!(matches!(within_deadline(node.put("new", "v")).await, Err(Error::NoSpace)));
        disk.set_quota(None);
        disk.heal();
        within_deadline(async {
            while node.put("new", "v").await.is_err() {
                tokio::task::yield_now().await;
            }
        })
        .await;
        node.shutdown().await.unwrap();

        let on = Some(FsOperation::WriteAt);
        disk.schedule_fault(ScheduledFsFault { on, after: 0, effect: FaultEffect::Enospc, lasting: true });
    }
    assert!(open().await.unwrap().get("new").await.unwrap().is_some());
}
