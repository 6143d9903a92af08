//! The behaviour of the calls that 0.3.0 added, on a node in this process.

use std::time::Duration;

use raftmap::blocking::Map;
use raftmap::cluster::{BootstrapState, ClusterUuid, Readiness};
use raftmap::net::identity::{Rights, issue_restricted_client};
use raftmap::results::Event;
use raftmap::{
    Address, Clerk, Condition, ConnectOptions, Error, Keys, Node, NodeConfig, NodeOptions, Transaction,
    admin, http, net, storage,
};
use support::{DEADLINE, eventually, free_address, node_config, within_deadline};

const HOUR: Duration = Duration::from_secs(3_600);

#[test]
fn the_released_blocking_api_of_a_private_map_behaves_as_before() {
    let dir = tempfile::tempdir().unwrap();
    let map = Map::open(dir.path()).unwrap().with_deadline(DEADLINE);
    assert!(map.is_empty().unwrap());
    check_ranges(&map.within("ranges/"));
    check_transactions(&map.within("transactions/"));
    check_locks(&map.within("locks/"));

    let typed = map.typed::<u32, String>("typed");
    let version = typed.put(&7, &"seven".into()).unwrap();
    assert_eq!(typed.get_versioned(&7).unwrap(), Some(("seven".into(), version)));
    assert_eq!(typed.snapshot().unwrap().count(..).unwrap(), 1);
    map.set_quota(Some(1)).unwrap();
    assert!(matches!(map.put("over", "quota"), Err(Error::QuotaExceeded { quota: 1, .. })));
    assert_eq!(map.quota().unwrap().set, Some(1));
    map.close().unwrap();
}

fn check_ranges(map: &Map) {
    let versions = map.put_many([("a", "1"), ("b", "2"), ("c", "3")]).unwrap();
    let snapshot = map.snapshot().unwrap();
    assert!(versions.len() == 3 && versions.iter().all(|version| *version <= snapshot.index()));
    assert_eq!(map.delete_all(Keys::range("b"..)).unwrap(), 2);
    assert_eq!((map.count(Keys::all()).unwrap(), snapshot.count(Keys::all()).unwrap()), (1, 3));
    assert!(snapshot.range_back(Keys::range(.."c")).map(|pair| pair.unwrap().key).eq(["b", "a"]));
    assert!(map.pairs(Keys::all()).map(|pair| pair.unwrap().value).eq(["1"]));
    let event = map.watch(Keys::all(), Some(snapshot.index())).unwrap().next().unwrap().unwrap();
    assert!(matches!(event, Event::Changes { changes, .. } if changes.len() == 2));
    assert!(map.read_index().unwrap() > snapshot.index());
}

fn check_transactions(map: &Map) {
    let first = map.insert("log/", "first").unwrap();
    let second = map.transact(|attempt| {
        attempt.when(Condition::present(&first));
        attempt.put_for("page", "cached", HOUR);
        attempt.add("sum", 2);
        Ok::<_, Error>(attempt.insert("log/", "second"))
    });
    assert!(second.unwrap().get().unwrap() > first);
    assert!(map.get_with_ttl(["page"]).unwrap()[0].as_ref().unwrap().left.is_some());
    let once = Transaction::new().when(Condition::absent("order")).put("order", "tea");
    let version = map.resolving(DEADLINE).apply(once.clone()).unwrap();
    assert!(matches!(map.apply(once), Err(Error::Unmet { condition: 0, current, .. }) if current == version));
}

fn check_locks(map: &Map) {
    let lease = map.lease(HOUR).unwrap();
    let claim = lease.claim("name", "mine").unwrap().unwrap();
    assert!(claim.is_held() && claim.valid_for() > HOUR / 2);
    assert_eq!(map.get("name").unwrap().unwrap().value, "mine");
    assert!(map.lease(HOUR).unwrap().claim("name", "other").unwrap().is_none());
    let _leads = lease.campaign("leader", "one").unwrap();
    assert_eq!(map.observe("leader").unwrap().holder().unwrap().value, "one");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_cluster_is_bootstrapped_monitored_and_restricted() {
    let dir = tempfile::tempdir().unwrap();
    let path = |name: &str| dir.path().join(name);
    net::new_cluster(&path("ca")).unwrap();
    net::issue_node(&path("ca"), 1, &path("node")).unwrap();
    let rights = Rights::new(vec![b"read/".into()], vec![b"write/".into()]).unwrap();
    issue_restricted_client(&path("ca"), "app", &rights, &path("app")).unwrap();
    let (listen, operator) = (free_address(), ConnectOptions { identity: Some(path("node")) });
    let servers = [Address::from(listen)];
    let config = NodeConfig { identity: Some(path("node")), ..node_config(1, path("data"), listen) };
    let node = Node::start(NodeOptions::of(config).join(servers.clone()).memory(1 << 30)).await.unwrap();
    let monitor = node.monitor();
    assert!(matches!(monitor.readiness().await.unwrap(), Readiness::NotAMember { .. }));

    let done = admin::init(&[(1, servers[0].clone())], &operator, DEADLINE).await.unwrap();
    let info = admin::cluster_info(listen, &operator, DEADLINE).await.unwrap();
    assert_eq!(
        (done.created, info.cluster_id, info.state),
        (true, Some(done.cluster_id), BootstrapState::HasLog)
    );
    assert_eq!(done.cluster_id.to_string().parse(), Ok(done.cluster_id));
    assert!(admin::readiness(listen, &operator, DEADLINE).await.unwrap().is_ready());
    assert_eq!(admin::report(listen, &operator, DEADLINE).await.unwrap().status.id.0, 1);
    assert_eq!(within_deadline(monitor.changes().next()).await.unwrap().leader, Some(1));
    assert!(monitor.metrics_text().await.unwrap().contains("raftmap_has_leader 1"));
    http::listen(([127, 0, 0, 1], 0).into()).await.unwrap().show(Some(monitor.clone()));

    let app = ConnectOptions { identity: Some(path("app")) };
    let pinned = |id| Clerk::connect_pinned(&servers, &app, id).unwrap().with_deadline(DEADLINE);
    let clerk = pinned(done.cluster_id);
    clerk.put("write/a", "").await.unwrap();
    assert_eq!(clerk.get("read/a").await.unwrap(), None);
    assert!(matches!(clerk.put("read/a", "").await, Err(Error::PermissionDenied { is_write: true, .. })));
    pinned(ClusterUuid::from_bytes([7; 16]))
        .with_deadline(Duration::from_secs(1))
        .get("read/a")
        .await
        .unwrap_err();

    node.shutdown().await.unwrap();
    eventually("the monitor to see the stop", async || monitor.has_stopped()).await;
}

#[test]
fn released_constants_keep_their_values() {
    use storage::names::{CLUSTER, COMMIT, FENCED, PEERS};
    assert_eq!([CLUSTER, COMMIT, FENCED, PEERS], ["CLUSTER", "COMMIT", "FENCED", "PEERS"]);
    assert_eq!(storage::types::SPAN_MAX, 256);
}
