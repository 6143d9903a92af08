//! Calls on the map, in-process and remote, and their results.

use std::collections::BTreeMap;
use std::future::Future;
use std::net::SocketAddr;
use std::path::Path;
use std::time::Duration;

use raftmap::storage::types::{Index, NodeId, Term};
use raftmap::{
    Clerk, Command, Compared, ConnectOptions, Error, Fault, Keys, Node, NodeConfig, NodeStatus, Page, Pair,
    Pending, Reply, Scan, StartError, Versioned, Written,
};
use support::{DEADLINE, Nodes, eventually};

/// Only compiled: these nodes have the default election timeouts, which a busy machine exceeds.
#[allow(dead_code, reason = "it is only compiled")]
async fn start_nodes_compile_only(dir: &Path) -> Result<Vec<Node>, StartError> {
    let addresses: BTreeMap<u64, SocketAddr> = raftmap::free_addresses(3).unwrap();
    let mut config = NodeConfig::new(1, dir, addresses[&1]);
    config.peers = addresses;
    Node::start(config).await?;
    raftmap::local_cluster(3, dir).await
}

/// A task of its own may make each call.
fn require_send<F: Future + Send>(future: F) -> F {
    future
}

fn require_shareable<T: Clone + Send + Sync + std::fmt::Debug + 'static>(_: &T) {}

#[tokio::test(flavor = "multi_thread")]
async fn every_released_call_works_on_a_node_and_from_a_remote_client() {
    let started = Nodes::start(3).await;
    let mut nodes: Vec<Node> = started.running.into_values().map(|member| member.node).collect();
    // A node dereferences to its client.
    let own: &Clerk = &nodes[0];
    check_write_calls(&own.with_deadline(DEADLINE)).await;
    check_read_calls(&nodes[1]).await;
    check_status_calls(&nodes[2]).await;

    let clerk: Clerk = nodes[2].clerk();
    require_shareable(&clerk);
    let crashed = nodes.remove(0);
    crashed.crash();
    assert_eq!(clerk.with_deadline(DEADLINE).get("color").await.unwrap().unwrap().value, "blue");
    for node in nodes {
        let ended: Result<(), Fault> = require_send(node.shutdown()).await;
        ended.unwrap();
    }
}

async fn check_write_calls(node: &Clerk) {
    // Keys and values are whatever is bytes.
    let version: u64 = require_send(node.put("color", b"green")).await.unwrap();
    let appended: u64 =
        require_send(node.append(String::from("color"), vec![b'i', b's', b'h'])).await.unwrap();
    assert!(appended > version);
    let compared: Compared = require_send(node.compare_and_put("color", appended, "blue")).await.unwrap();
    match compared {
        Compared::Swapped { version } => assert!(version > appended),
        Compared::Mismatch { current } => panic!("{current}"),
    }
    assert!(
        matches!(node.compare_and_put("color", 1, "red").await, Ok(Compared::Mismatch { current }) if current > 1)
    );
    node.put("gone", "").await.unwrap();
    let existed: bool = require_send(node.delete("gone")).await.unwrap();
    assert!(existed && !node.delete("gone").await.unwrap());

    let (key, value) = (bytes::Bytes::from_static(b"general"), bytes::Bytes::from_static(b"form"));
    for command in [
        Command::Put { key: key.clone(), value: value.clone() },
        Command::Append { key: key.clone(), value: value.clone() },
        Command::CompareAndPut { key: key.clone(), version: 0, value: value.clone() },
        Command::Delete { key: key.clone() },
    ] {
        let kind = match &command {
            Command::Put { .. } => 0,
            Command::Append { .. } => 1,
            Command::CompareAndPut { .. } => 2,
            Command::Delete { .. } => 3,
        };
        assert_eq!((command.key(), command.value_len()), (&key, if kind == 3 { 0 } else { 4 }));
        let Written { index, reply } = require_send(node.write(command)).await.unwrap();
        let written = Written { index, reply };
        let version = written.version();
        match reply {
            Reply::Put { version: found } => assert_eq!(written.put().unwrap(), found),
            Reply::Append { version: found, length } => {
                assert_eq!((written.clone().append().unwrap(), length), (found, 8));
                assert!(matches!(written.put(), Err(Error::Protocol(_))), "another kind of write");
            }
            Reply::Mismatch { current } => {
                assert_eq!(written.compared().unwrap(), Compared::Mismatch { current })
            }
            Reply::Swapped { version } => panic!("{version}"),
            Reply::Delete { existed } => assert_eq!(written.delete().unwrap(), existed),
            Reply::OutsideLimits(limit) => panic!("{limit}"),
        }
        assert_eq!(version, if kind < 2 { Some(index) } else { None });
    }
    require_send(node.close_session()).await.unwrap();
}

async fn check_read_calls(member: &Node) {
    let node = member.with_deadline(DEADLINE);
    let Versioned { value, version } = require_send(node.get("color")).await.unwrap().unwrap();
    assert_eq!(Versioned { value: "blue".into(), version }, Versioned { value, version });
    let (index, found): (u64, Option<Versioned>) = require_send(node.get_with_index("color")).await.unwrap();
    assert!(index >= found.unwrap().version);
    member.wait_ready(DEADLINE).await.unwrap();
    let found: Option<Versioned> = require_send(node.get_stale("color")).await.unwrap();
    assert_eq!(found.unwrap().version, version);
    for letter in "abcde".chars() {
        node.put(format!("letters/{letter}"), letter.to_string()).await.unwrap();
    }
    let pairs: u64 = require_send(node.len()).await.unwrap();
    assert_eq!(pairs, 6);

    let (mut keys, mut rest) = (Vec::new(), Some(Scan { limit: 2, ..Scan::prefix("letters/") }));
    while let Some(scan) = rest {
        let page: Page = require_send(node.scan(scan.clone())).await.unwrap();
        rest = scan.next(&page);
        let Page { pairs, more } = page;
        assert_eq!(more, rest.is_some());
        keys.extend(
            pairs.into_iter().map(|Pair { key, value, version }| (key, value, version)).map(|pair| pair.0),
        );
    }
    assert_eq!(keys, ["letters/a", "letters/b", "letters/c", "letters/d", "letters/e"]);
    let range = Keys::Range { start: "letters/b".into(), end: Some("letters/e".into()) };
    match &range {
        Keys::Prefix(prefix) => panic!("{prefix:?}"),
        Keys::Range { start, end } => assert!(Some(start) < end.as_ref()),
    }
    let page = node.scan(Scan { keys: range, after: Some("letters/b".into()), limit: 10 }).await.unwrap();
    assert_eq!((page.pairs.len(), page.more, Page::default().pairs.len()), (2, false, 0));
}

async fn check_status_calls(node: &Node) {
    let leader: u64 = eventually("a leader", async || node.leader()).await;
    assert!((1..=3).contains(&leader));
    // A follower may not have applied the last write yet.
    node.wait_ready(DEADLINE).await.unwrap();
    let with_leader = async || {
        Some(require_send(node.node_status()).await.unwrap()).filter(|status| status.leader.is_some())
    };
    let status: NodeStatus = eventually("a status with a leader", with_leader).await;
    let NodeStatus {
        id: NodeId(3),
        role,
        term: Term(1..),
        leader: Some(NodeId(_)),
        last: Index(1..),
        committed: Index(1..),
        applied: Index(1..),
        durable: Index(1..),
        raft_state_bytes: 1..,
        max_raft_state: Some(_),
        disk_bytes: 1..,
        snapshot: Index(_),
        fsync_p50_us: _,
        fsync_p99_us: _,
        syncs: 1..,
        pairs: 6,
        sessions: _,
        no_space: false,
    } = status.clone()
    else {
        panic!("{status:?}")
    };
    assert!(["leader", "follower"].contains(&role.as_str()));
    let (applied, digest): (u64, [u8; 32]) = require_send(node.digest()).await.unwrap();
    assert!(applied > 0 && digest != [0; 32]);
}

/// From outside, with one member down, so that a write is left without an answer.
#[tokio::test(flavor = "multi_thread")]
async fn a_write_without_a_response_can_be_resolved_later() {
    let mut nodes = Nodes::start(3).await;
    nodes.shutdown(3).await;
    let addresses = nodes.configs[&1].peers.clone();
    let servers: Vec<SocketAddr> = addresses.values().copied().collect();
    let clerk = Clerk::connect(&servers, &ConnectOptions::default()).unwrap().with_deadline(DEADLINE);
    clerk.append("journal", "1").await.unwrap();
    let status = raftmap::admin::status(addresses[&1], &ConnectOptions::default(), DEADLINE).await.unwrap();
    assert_eq!(status.id, NodeId(1));
    let digest = raftmap::admin::digest(addresses[&1], &ConnectOptions::default(), DEADLINE).await.unwrap();
    assert!(digest.0 > 0);

    // The majority is gone in the middle of many writes: one of them was sent and hears nothing.
    let clerk = clerk.with_deadline(Duration::from_secs(1));
    let writes: Vec<_> = (0..50)
        .map(|_| clerk.clone())
        .map(|clerk| tokio::spawn(async move { clerk.append("journal", "2").await }))
        .collect();
    nodes.crash(2);
    let mut stored = 1;
    let mut pending: Vec<Pending> = Vec::new();
    for write in writes {
        match write.await.unwrap() {
            Ok(_) => stored += 1,
            Err(Error::Unknown(one)) => pending.push(one),
            Err(Error::SessionExpired) => panic!("the session is new"),
            // Any other error says that it was not done.
            Err(_) => {}
        }
    }
    nodes.spawn(2).await;
    for one in pending {
        let written: Written = require_send(one.resolve(DEADLINE)).await.unwrap();
        assert!(written.version().is_some());
        stored += 1;
    }
    assert_eq!(nodes[1].get("journal").await.unwrap().unwrap().value.len(), stored, "each once");
}
