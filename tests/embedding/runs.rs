//! State that passes from one run to the next: an interrupted first start, sessions and locks.

use std::path::Path;
use std::time::Duration;

use raftmap::blocking::Map;
use raftmap::{Clerk, ConnectOptions, Node, NodeOptions, OpenOptions};
use raftmap_storage::model::ModelFs;
use support::{DEADLINE, Member, Nodes, contenders, eventually, free_address, node_config};

use crate::child;

const HOUR: Duration = Duration::from_secs(3_600);
const DAY: Duration = Duration::from_secs(86_400);

async fn open(dir: &Path, options: OpenOptions) -> Member {
    Node::open_with(dir, options).await.unwrap().into()
}

#[tokio::test]
async fn a_single_node_supports_transactions_after_a_kill_at_any_disk_call_of_its_first_start() {
    let dir = tempfile::tempdir().unwrap();
    let start = async |disk: &ModelFs| {
        let config = raftmap::NodeConfig {
            max_raft_state: Some(64 << 10),
            ..node_config(1, dir.path(), free_address())
        };
        Node::start_on(disk.clone(), NodeOptions::of(config).standalone()).await.unwrap()
    };
    let disk = ModelFs::new(1);
    disk.record_states();
    let first = start(&disk).await;
    first.wait_ready(DEADLINE).await.unwrap();
    first.crash();
    // The log's entries are the last to be written.
    for (call, photo) in disk.take_recorded_states().into_iter().rev().take(20) {
        let node = start(&photo.fork_after_process_kill()).await;
        let added = node.with_deadline(DEADLINE).add("runs", 1).await;
        assert!(matches!(added, Ok(1)), "after a kill at call {call}: {added:?}");
        node.crash();
    }
}

#[test]
fn processes_that_exit_without_closing_the_map_leave_no_sessions() {
    if let Some(dir) = child::child_dir() {
        let map = Map::open(dir).unwrap();
        map.add("runs", 1).unwrap();
        std::process::exit(0);
    }
    let dir = tempfile::tempdir().unwrap();
    for _ in 0..4 {
        assert!(child::rerun_test_command(dir.path()).output().unwrap().status.success());
    }
    tokio::runtime::Runtime::new().unwrap().block_on(async {
        let map = Member::open(dir.path()).await;
        assert_eq!(map.node.node_status().await.unwrap().sessions, 0);
        assert_eq!(map.add("runs", 0).await.unwrap(), 4);
    });
}

/// Takes one of each, and never gives them back. Returns the lock's fencing token.
async fn acquire_each_kind_of_lease(map: &Clerk) -> u64 {
    let lease = map.lease(DAY).await.unwrap();
    let lock = lease.try_lock("lock").await.unwrap().expect("it is free");
    let token = lock.token();
    let claim = lease.claim("claim", "").await.unwrap().expect("it is free");
    let queued = (lease.permit("permits", 2).await.unwrap(), lease.campaign("primary", "").await.unwrap());
    std::mem::forget((lock, claim, queued, map.within("web/").register("a", "", DAY).await.unwrap()));
    token
}

#[tokio::test]
async fn a_reopen_removes_the_keys_of_leases_and_keeps_other_keys_with_a_ttl() {
    for (closes, snapshots) in [(false, false), (false, true), (true, false), (true, true)] {
        let dir = tempfile::tempdir().unwrap();
        let options = OpenOptions::new().max_raft_state(64 << 10);
        let first = open(dir.path(), options.clone()).await;
        let token = acquire_each_kind_of_lease(&first).await;
        first.put_for("cached", "", DAY).await.unwrap();
        // An item of a queue looks just like the key of a lock.
        let _done = first.commit(raftmap::Transaction::new().push_for("queue/", "", DAY)).await.unwrap();
        let held_at = first.put("filler", "").await.unwrap();
        while snapshots && first.node.node_status().await.unwrap().snapshot.0 < held_at {
            first.put("filler", [0; 10_000]).await.unwrap();
        }
        first.set_quota(Some(1)).await.unwrap();
        if closes {
            first.node.shutdown().await.unwrap()
        } else {
            first.node.crash()
        }

        let reader = open(dir.path(), options.clone().read_only()).await;
        assert_eq!((reader.len().await.unwrap(), contenders(&reader).await), (3, 0));
        reader.node.shutdown().await.unwrap();
        let second = open(dir.path(), options).await;
        let left = (second.len().await.unwrap(), contenders(&second).await);
        assert_eq!(left, (3, 0), "closes: {closes}, snapshots: {snapshots}");
        assert!(second.get_with_ttl(["cached"]).await.unwrap()[0].as_ref().unwrap().left > Some(HOUR));
        second.set_quota(None).await.unwrap();
        assert!(acquire_each_kind_of_lease(&second).await > token);
    }
}

/// That client may still be running, and relies on its lock until the lease ends.
#[tokio::test]
async fn a_private_reopen_drops_the_session_of_a_remote_client_and_keeps_its_lock() {
    let (dir, address) = (tempfile::tempdir().unwrap(), free_address());
    let served = Member::start(node_config(1, dir.path(), address)).await;
    let client = Clerk::connect(&[address], &ConnectOptions::default()).unwrap().with_deadline(DEADLINE);
    let lock = client.lease(DAY).await.unwrap().lock("lock").await.unwrap();
    served.node.crash();

    let private = Member::open(dir.path()).await;
    assert_eq!(private.node.node_status().await.unwrap().sessions, 0);
    assert_eq!(private.holder("lock").await.unwrap().map(|holder| holder.version), Some(lock.token()));
}

#[tokio::test]
async fn a_full_disk_defers_the_cleanup_and_fails_no_open() {
    let open = async |disk: &ModelFs| -> Member {
        let options = OpenOptions::new().max_raft_state(64 << 10);
        support::within_deadline(Node::open_on(disk.clone(), "/map".into(), options)).await.unwrap().into()
    };
    let disk = ModelFs::new(1);
    let first = open(&disk).await;
    acquire_each_kind_of_lease(&first).await;
    disk.set_quota(Some(disk.used()));
    // This write must succeed, so it does not get the short deadline.
    first.put("0", [0; 1_000]).await.unwrap();
    for number in 1.. {
        if first.with_deadline(Duration::from_secs(2)).put(format!("{number}"), [0; 1_000]).await.is_err() {
            break;
        }
    }
    first.node.crash();

    let disk = disk.fork_after_process_kill();
    let second = open(&disk).await;
    assert!(second.get("0").await.unwrap().is_some());
    disk.set_quota(None);
    eventually("room for writes", async || second.put("key", "value").await).await;
    acquire_each_kind_of_lease(&second).await;
}

#[tokio::test]
async fn two_of_three_voters_serve_when_the_first_stops_as_soon_as_it_reports_three_voters() {
    for _ in 0..2 {
        let mut nodes = Nodes::prepare(3);
        let all = [1, 2, 3].map(|id| nodes.address(id).into());
        nodes.configs.values_mut().for_each(|config| config.peers.clear());
        nodes.spawn(1).await;
        nodes[1].put("key", "value").await.unwrap();
        for id in [2, 3] {
            nodes.spawn_with(id, |options| options.join(all.clone())).await;
        }
        // Without a pause, which would miss the joint consensus.
        let mut members = nodes[1].members().await.unwrap();
        let promoted = support::finishes_within_deadline(async {
            while members.voters() < 3 {
                members = nodes[1].members().await.unwrap();
            }
        });
        if !promoted.await {
            panic!("the joiners have no vote: {members:#?}\n{}", nodes.describe().await);
        }
        nodes.shutdown(1).await;
        assert!(nodes[2].get("key").await.unwrap().is_some());
    }
}
