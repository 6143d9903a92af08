//! A node with an empty directory creates no cluster by itself: `init_cluster` does.

use std::net::SocketAddr;
use std::time::Duration;

use raftmap::admin::InitError;
use raftmap::cluster::BootstrapState;
use raftmap::settings::Timing;
use raftmap::{ConnectOptions, Error, Node, NodeConfig, NodeOptions, admin};
use support::{DEADLINE, Member, Nodes, THREE_IDS, WAIT_UNIT, eventually, free_address, node_config};

/// The time that a node gets to serve although it must not. A lone node that did would need a few milliseconds.
const WINDOW: Duration = Duration::from_millis(600);

/// Starts a node as a program does. `Member::start` would let a lone node create its cluster.
async fn start(config: NodeConfig) -> Member {
    Node::start(NodeOptions::of(config).wait_unit(WAIT_UNIT / 10).allow_ephemeral_storage())
        .await
        .unwrap()
        .into()
}

async fn assert_waits_for_init(member: &Member, address: SocketAddr) {
    let hasty = member.with_deadline(WINDOW);
    let (put, get, stale) = tokio::join!(hasty.put("early", "1"), hasty.get("key"), hasty.get_stale("key"));
    assert!(put.is_err() && get.is_err() && stale.is_err(), "{put:?} {get:?} {stale:?}");

    let info = admin::cluster_info(address, &ConnectOptions::default(), DEADLINE).await.unwrap();
    assert_eq!(info.state, BootstrapState::AwaitsInit);

    let names_init = async || match member.node.wait_ready(Duration::from_millis(50)).await {
        Err(Error::NotReady { why, .. }) if why.contains("init") => Ok(()),
        other => Err(other),
    };
    eventually("the advice to run init", names_init).await;
    let tells_caller = async || match member.with_deadline(Duration::from_millis(50)).get("key").await {
        Err(Error::NotReady { why, .. }) if why.contains("`admin::init`") => Ok(()),
        other => Err(other),
    };
    eventually("the same advice for a call", tells_caller).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_lone_node_serves_nothing_until_init_and_needs_no_second_init() {
    let dir = tempfile::tempdir().unwrap();
    let config = node_config(1, dir.path(), free_address());
    let node = start(config.clone()).await;
    assert_waits_for_init(&node, config.listen).await;

    assert!(node.node.init_cluster(DEADLINE).await.unwrap().created);
    node.put("key", "value").await.unwrap();
    node.node.crash();
    assert_eq!(start(config).await.get("key").await.unwrap().unwrap().value, "value");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn init_cluster_founds_a_lone_node_on_port_0_or_on_a_wildcard_address() {
    let dir = tempfile::tempdir().unwrap();
    let secret = dir.path().join("secret");
    raftmap::net::new_cluster(&secret).unwrap();
    let addresses = [([127, 0, 0, 1], 0), ([0; 4], 0), ([0; 4], free_address().port())];
    for (id, listen) in (1..).zip(addresses.map(SocketAddr::from)) {
        let config = node_config(id, dir.path().join(id.to_string()), listen);
        let node = start(NodeConfig { identity: Some(secret.clone()), ..config }).await;
        let founded = node.node.init_cluster(DEADLINE).await;
        assert!(matches!(founded, Ok(cluster) if cluster.created), "{listen}: {founded:?}");
        node.put("key", "value").await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_majority_of_peers_serves_nothing_and_init_cluster_founds_them_once_all_run() {
    let nodes = Nodes::prepare(3);
    let start_node = async |id| start(nodes.configs[&id].clone()).await;
    let (one, two) = (start_node(1).await, start_node(2).await);
    let early = two.node.init_cluster(WINDOW).await;
    assert!(matches!(early, Err(InitError::NotReady(_))), "{early:?}");
    tokio::join!(
        assert_waits_for_init(&one, nodes.address(1)),
        assert_waits_for_init(&two, nodes.address(2))
    );

    let three = start_node(3).await;
    assert!(two.node.init_cluster(DEADLINE).await.unwrap().created);
    three.put("key", "value").await.unwrap();
    assert_eq!((one.members().await.unwrap().voters(), one.len().await.unwrap()), (3, 1));
}

/// Its options still list no other node, and at first none runs that could tell it of its cluster.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_first_member_that_has_lost_its_directory_serves_no_empty_map_and_catches_up() {
    let mut nodes = Nodes::prepare(3);
    for config in nodes.configs.values_mut() {
        config.peers.clear();
        config.timing = Timing::default();
    }
    let (first, seed) = (nodes.configs[&1].clone(), nodes.address(1));
    let joining = |options: NodeOptions| options.join([seed.into()]).wait_unit(WAIT_UNIT / 10);
    nodes.running.insert(1, start(first.clone()).await);
    nodes.init().await;
    nodes[1].put("key", "value").await.unwrap();
    for id in [2, 3] {
        nodes.spawn_with(id, joining).await;
    }
    nodes.wait_all_applied().await;
    nodes[1].wait_voter(3, DEADLINE).await.unwrap();
    nodes.wait_equal_digests().await;
    THREE_IDS.into_iter().for_each(|id| nodes.crash(id));

    std::fs::remove_dir_all(&first.dir).unwrap();
    let emptied = start(first).await;
    assert_waits_for_init(&emptied, seed).await;

    for id in [2, 3] {
        nodes.spawn_with(id, joining).await;
    }
    assert_eq!(emptied.get("key").await.unwrap().unwrap().value, "value");
    emptied.wait_ready().await;
    assert_eq!(emptied.node.node_status().await.unwrap().pairs, 1);
}
