//! The map without async and without a network, and its way into a cluster.

use std::time::Duration;

use raftmap::blocking::Map;
use raftmap::errors::StartError;
use raftmap::net::{Authority, CertificateRole, ClusterId};
use raftmap::results::Event;
use raftmap::{ConnectOptions, Error, Keys, Node, NodeConfig, NodeOptions};
use support::{
    DEADLINE, Member, contenders, eventually, eventually_blocking, free_address, free_addresses, node_config,
};

const HOUR: Duration = Duration::from_secs(3_600);

fn open(dir: impl Into<std::path::PathBuf>) -> Map {
    Map::open(dir).unwrap().with_deadline(DEADLINE)
}

#[test]
fn threads_share_a_map_that_is_closed_by_its_last_handle() {
    let dir = tempfile::tempdir().unwrap();
    let map = open(dir.path());
    let count = |t: &raftmap::blocking::Attempt| {
        let old = t.get("count")?.map_or(0, |found| found.value.len());
        t.put("count", vec![0; old + 1]);
        Ok::<_, Error>(())
    };
    std::thread::scope(|scope| {
        (0..4).for_each(|_| _ = scope.spawn(|| (0..10).for_each(|_| map.transact(count).unwrap())))
    });
    let lock = map.lease(HOUR).unwrap().lock("job").unwrap();
    let mut pairs = map.pairs(Keys::all());
    drop(map);
    assert_eq!(pairs.next().unwrap().unwrap().value.len(), 40);
    drop((pairs, lock));

    let map = open(dir.path());
    assert_eq!((map.len().unwrap(), map.holder("job").unwrap()), (1, None), "the lock is released");
    let clone = map.clone();
    map.close().unwrap();
    assert!(matches!(clone.get("count"), Err(Error::Stopped)));
    let node = clone.block_on(Node::open(dir.path())).unwrap();
    assert_eq!(clone.block_on(node.node_status()).unwrap().sessions, 0, "the session is closed");
}

#[test]
fn blocking_mirrors_and_watches_keep_receiving_changes_between_calls() {
    let dir = tempfile::tempdir().unwrap();
    let map = open(dir.path());
    let lease = map.lease(HOUR).unwrap();
    let (lock, mut watch) = (lease.lock("job").unwrap(), map.watch(Keys::prefix("w/"), None).unwrap());
    let mirror = map.mirror(Keys::prefix("w/")).unwrap();
    assert_eq!(watch.next_timeout(Duration::from_millis(10)).unwrap(), None);
    let version = map.put("w/a", "1").unwrap();
    eventually_blocking("the mirror to follow", || mirror.view().unwrap().len() == 1);
    assert_eq!(map.holder("job").unwrap().unwrap().version, lock.token());
    assert!(lease.lock_timeout("job", Duration::from_millis(50)).unwrap().is_none());
    eventually_blocking("the waiter to leave", || map.block_on(contenders(map.clerk())) == 1);
    assert!(matches!(watch.next(), Some(Ok(Event::Changes { index, .. })) if index == version));
}

/// More calls than a task's cooperative budget allows.
#[tokio::test]
async fn blocking_calls_work_within_an_async_task() {
    let dir = tempfile::tempdir().unwrap();
    let map = open(dir.path());
    (0..300).for_each(|_| assert!(map.get("key").unwrap().is_none()));
}

#[test]
fn the_directory_of_a_private_map_becomes_the_first_member_of_a_cluster_with_certificates() {
    let dir = tempfile::tempdir().unwrap();
    let (path, addresses) = (|name: &str| dir.path().join(name), free_addresses(2));
    open(path("1")).put("color", "green").unwrap();
    let config = |authority: &Authority, id: u64, identity: &str| {
        authority.issue_to(&CertificateRole::Node(id), &path(identity)).unwrap();
        NodeConfig {
            identity: Some(path(identity)),
            ..node_config(id, path(&id.to_string()), addresses[&id])
        }
    };
    let refused = Map::start(config(&Authority::new().unwrap(), 1, "foreign")).unwrap_err();
    let StartError::OtherCluster { log, .. } = &refused else { panic!("{refused}") };
    assert!(refused.to_string().ends_with(&format!("authority_for`, with the name {log}")), "{refused}");

    let authority = Authority::named(ClusterId(log.0)).unwrap();
    let first = Map::start(config(&authority, 1, "node-1")).unwrap();
    let second = Map::start(NodeOptions::of(config(&authority, 2, "node-2")).join([addresses[&1].into()]))
        .unwrap()
        .with_deadline(DEADLINE);
    let client = Map::connect(&[addresses[&2].into()], &ConnectOptions { identity: Some(path("node-2")) })
        .unwrap()
        .with_deadline(DEADLINE);
    eventually_blocking("node 2 to lead", || client.transfer_leadership(Some(2)));
    assert_eq!(second.get("color").unwrap().unwrap().value, "green");
    eventually_blocking("node 1 to lead", || second.transfer_leadership(Some(1)));
    assert_eq!(client.get("color").unwrap().unwrap().value, "green");

    drop((client, first, second));
    for member in ["1", "2"] {
        assert!(matches!(Map::open(path(member)), Err(StartError::NotAlone { .. })));
    }
}

#[test]
fn typed_maps_share_a_snapshot_whatever_their_prefixes() {
    let dir = tempfile::tempdir().unwrap();
    let map = open(dir.path());
    let scores = map.within("game/").typed::<i32, String>("scores");
    [3, -1, 256].iter().for_each(|score| _ = scores.put(score, &score.to_string()).unwrap());
    let then = scores.at(&map.snapshot().unwrap());
    let clear = |t: &raftmap::blocking::TypedAttempt<_, _>| {
        t.clear(..);
        Ok::<_, Error>(())
    };
    scores.transact(clear).unwrap();
    assert_eq!(then.range_back(..=3).map(|pair| pair.unwrap().0).collect::<Vec<_>>(), [3, -1]);
    assert_eq!((then.count(0..).unwrap(), then.get(&256).unwrap()), (2, Some("256".into())));
    assert_eq!(scores.pairs(..).count(), 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn the_log_bound_of_a_node_without_a_network_grows_with_a_small_map() {
    // With less than a gibibyte free, the map stays in memory.
    let disk = raftmap_storage::model::ModelFs::new(1);
    disk.set_quota(Some(1_000 << 20));
    let map = raftmap::Node::open_on(disk, "/map".into(), raftmap::OpenOptions::new()).await.unwrap();
    let value = vec![7; 1 << 20];
    for number in 0..50 {
        map.put([b'a' + number % 16], &value).await.unwrap();
    }
    let bound = async || map.node_status().await.unwrap().max_raft_state.map(|bound| bound >> 20);
    eventually("a bound of eight times the snapshot of 16 MiB", async || bound().await == Some(128)).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_log_far_above_its_new_bound_is_compacted_and_writes_go_on() {
    const LOG_BOUND: u64 = 1 << 20;
    let dir = tempfile::tempdir().unwrap();
    let map = Member::open(dir.path()).await;
    for number in 0..20 {
        map.put("key", vec![number; 400_000]).await.unwrap();
    }
    assert!(map.node.node_status().await.unwrap().raft_state_bytes > 7 * LOG_BOUND);
    map.node.shutdown().await.unwrap();

    let config = node_config(1, dir.path(), free_address());
    let map = Member::start(NodeConfig { max_raft_state: Some(LOG_BOUND), ..config }).await;
    map.put("other", "value").await.unwrap();
    assert_eq!(map.get("key").await.unwrap().unwrap().value, vec![19; 400_000]);
    let log_bytes = async || map.node.node_status().await.unwrap().raft_state_bytes;
    eventually("a log within its bound", async || log_bytes().await < LOG_BOUND).await;
}
