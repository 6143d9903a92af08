//! The map embedded in this process: three nodes over real QUIC and real logs, and one node alone.

use std::error::Error;
use std::fs;
use std::net::UdpSocket;
use std::time::Duration;

use raftmap::errors::StartError;
use raftmap::results::{Command, Compared, Scan};
use raftmap::{Clerk, ConnectOptions, Node, NodeConfig};
use support::{Member, Nodes, eventually, free_address, within_deadline};

/// A node that listens on port 0 advertises the port that it was given.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_single_node_can_listen_on_an_ephemeral_port() -> Result<(), Box<dyn Error>> {
    let dir = tempfile::tempdir()?;
    for start in 1..=2 {
        let node = Member::start(NodeConfig::new(1, dir.path(), "127.0.0.1:0".parse()?)).await;
        let members = node.members().await?;
        let address = members.get(1).and_then(|member| member.address.clone()).expect("it is a member");
        assert!(!address.as_str().ends_with(":0"), "{address}");
        assert_eq!(node.append("starts", ".").await?.min(1), 1);
        assert_eq!(node.get("starts").await?.expect("it was acknowledged").value.len(), start);
        node.node.shutdown().await?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_value_survives_the_crash_of_the_leader() -> Result<(), Box<dyn Error>> {
    let mut nodes = Nodes::start(3).await;
    nodes[1].put("greeting", "hello").await?;
    let leader = nodes.leader().await;
    nodes.crash(leader);
    let found = nodes[leader % 3 + 1].get("greeting").await?.expect("it was acknowledged");
    assert_eq!(found.value, "hello");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_call_works_on_every_node() -> Result<(), Box<dyn Error>> {
    let nodes = Nodes::start(3).await;
    for (at, node) in nodes.running.values().enumerate() {
        let key = format!("key-{at}");
        assert_eq!(node.get(&key).await?, None);
        let first = node.put(&key, "a").await?;
        let second = node.append(&key, "b").await?;
        assert!(second > first, "versions rise: {first} {second}");
        let found = node.get(&key).await?.expect("present");
        assert_eq!((found.value.as_ref(), found.version), (b"ab".as_slice(), second));
        let mismatch = node.compare_and_put(&key, first, "c").await?;
        assert_eq!(mismatch, Compared::Mismatch { current: second });
        assert!(matches!(node.compare_and_put(&key, second, "c").await?, Compared::Swapped { .. }));
        assert!(node.append(format!("new-{at}"), "made").await? > second);
    }
    let scan = Scan { limit: 2, ..Scan::prefix("key-") };
    let page = nodes[1].scan(scan.clone()).await?;
    assert_eq!((page.pairs.len(), page.more), (2, true));
    let scan = scan.next(&page).expect("there is more");
    let rest = nodes[2].scan(scan.clone()).await?;
    assert_eq!((rest.pairs.len(), rest.pairs[0].key.as_ref()), (1, b"key-2".as_slice()));
    assert_eq!(scan.next(&rest), None);
    assert_eq!(nodes[3].len().await?, 6);
    assert!(nodes[3].delete("key-0").await?);
    assert!(!nodes[1].delete("key-0").await?);
    assert_eq!(nodes[2].len().await?, 5);
    Ok(())
}

/// A client belongs to the runtime in which it was created. Calls made after that runtime has ended fail immediately.
#[test]
fn calls_on_a_client_whose_runtime_has_ended_do_not_hang() -> Result<(), Box<dyn Error>> {
    check_calls_after_runtime_ended(tokio::runtime::Runtime::new()?)?;
    // This one has not begun any of its tasks when it ends.
    check_calls_after_runtime_ended(tokio::runtime::Builder::new_current_thread().enable_all().build()?)
}

fn check_calls_after_runtime_ended(first: tokio::runtime::Runtime) -> Result<(), Box<dyn Error>> {
    let nobody = free_address();
    let second = tokio::runtime::Runtime::new()?;
    let clerk = first.block_on(async { Clerk::connect(&[nobody], &ConnectOptions::default()) })?;
    let clerk = clerk.with_deadline(Duration::from_secs(3_600));
    let begun_before = second.spawn({
        let clerk = clerk.clone();
        async move { clerk.get("key").await }
    });
    drop(first);
    second.block_on(async {
        assert!(within_deadline(begun_before).await?.is_err());
        assert!(within_deadline(clerk.get("key")).await.is_err());
        let written = within_deadline(clerk.put("key", "value")).await;
        assert!(matches!(written, Err(raftmap::Error::Unknown(_))), "{written:?}");
        Ok(())
    })
}

/// Fault N18: the other nodes work, and the address is redialled with backoff until a node listens there.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_client_redials_an_unreachable_address_until_a_node_listens_there() -> Result<(), Box<dyn Error>> {
    let mut nodes = Nodes::start(3).await;
    nodes.shutdown(3).await;
    nodes[1].put("before", "v").await?;
    // The third is the only one that the second dials.
    let dials = || nodes[2].node.net_stats().expect("it runs").dials_failed;
    let before = dials();
    eventually("further dials", async || dials() >= before + 3).await;
    nodes[1].put("meanwhile", "v").await?;
    nodes.spawn(3).await;
    nodes[3].wait_ready().await;
    assert_eq!(nodes[3].node.node_status().await?.pairs, 2);
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_largest_value_goes_through_every_node_and_a_larger_one_is_refused_at_once()
-> Result<(), Box<dyn Error>> {
    let nodes = Nodes::start(3).await;
    let (largest, larger) = (vec![7; 1 << 20], vec![7; 3 << 20]);
    for node in nodes.running.values() {
        node.put("large", &largest).await?;
        assert_eq!(node.get("large").await?.expect("present").value.len(), largest.len());
        assert!(matches!(node.put("large", &larger).await, Err(raftmap::Error::TooLarge(_))));
        assert!(matches!(node.get(&larger).await, Err(raftmap::Error::TooLarge(_))));
    }
    // No cluster accepts this size, so the client refuses it without a server.
    let nobody = [free_address()];
    let clerk = raftmap::Clerk::connect(&nobody, &raftmap::ConnectOptions::default())?;
    assert!(matches!(clerk.put("large", &larger).await, Err(raftmap::Error::TooLarge(_))));
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_client_of_a_stopped_node_reports_the_stop_and_no_unknown_outcome() -> Result<(), Box<dyn Error>> {
    let dir = tempfile::tempdir()?;
    let node = Member::start(NodeConfig::new(1, dir.path(), free_address())).await;
    let clerk = Clerk::clone(&node);
    clerk.put("k", "v").await?;
    node.node.shutdown().await?;
    assert!(matches!(clerk.put("k", "w").await, Err(raftmap::Error::Stopped)));
    assert!(matches!(clerk.get("k").await, Err(raftmap::Error::Stopped)));
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_generic_write_reports_no_success_when_it_stored_nothing() -> Result<(), Box<dyn Error>> {
    let dir = tempfile::tempdir()?;
    let node = Member::start(NodeConfig::new(1, dir.path(), free_address())).await;
    // A deadline that no clock reaches is one, too.
    let clerk = node.with_deadline(Duration::MAX);
    let version = clerk.put("large", vec![7; 1 << 20]).await?;
    let append = Command::Append { key: "large".into(), value: "x".into() };
    assert!(matches!(clerk.write(append).await, Err(raftmap::Error::TooLarge(_))));
    let compare = |version| Command::CompareAndPut { key: "large".into(), version, value: "x".into() };
    assert_eq!(clerk.write(compare(version + 1)).await?.version(), None);
    let written = clerk.write(compare(version)).await?;
    assert_eq!(written.version(), Some(written.index));
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_request_window_too_small_for_a_client_is_refused_at_node_start() -> Result<(), Box<dyn Error>> {
    let dir = tempfile::tempdir()?;
    let mut config = NodeConfig::new(1, dir.path(), free_address());
    config.limits.window = 4;
    let refused = Node::start(config).await.expect_err("a clerk has 1,024 writes under way");
    assert!(refused.to_string().contains("choose one from 1024 to 16384"), "{refused}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_cluster_with_a_member_beyond_loopback_requires_a_certificate() -> Result<(), Box<dyn Error>> {
    let dir = tempfile::tempdir()?;
    let mut config = NodeConfig::new(1, dir.path(), free_address());
    config.peers = [(1, config.listen), (2, "192.0.2.1:7001".parse()?)].into();
    let refused = Node::start(config).await.expect_err("the development identity stays on this machine");
    assert!(refused.to_string().contains("192.0.2.1:7001 is not a loopback address"), "{refused}");
    Ok(())
}

#[test]
fn a_node_whose_runtime_has_ended_has_stopped() -> Result<(), Box<dyn Error>> {
    let (dir, first, second) =
        (tempfile::tempdir()?, tokio::runtime::Runtime::new()?, tokio::runtime::Runtime::new()?);
    let config = NodeConfig::new(1, dir.path(), free_address());
    let node = first.block_on(Node::start(config))?;
    drop(first);
    let fault = second.block_on(within_deadline(node.stopped())).expect("it did not stop as it was asked to");
    assert!(fault.to_string().contains("runtime"), "{fault}");
    Ok(())
}

/// The task that still holds the port can only release it while the next start waits.
#[tokio::test]
async fn a_node_can_be_restarted_immediately_on_a_single_threaded_runtime() -> Result<(), Box<dyn Error>> {
    let dir = tempfile::tempdir()?;
    let config = NodeConfig::new(1, dir.path(), free_address());
    for life in 0..4 {
        let member = Member::start(config.clone()).await;
        assert_eq!(member.add("lives", 1).await?, life + 1);
        match life {
            0 => member.node.crash(),
            1 => drop(member),
            _ => member.node.shutdown().await?,
        }
    }
    Ok(())
}

/// The bind fails before the directory is touched, even if the lock file was removed.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_second_start_on_a_directory_in_use_leaves_that_directory_unchanged() -> Result<(), Box<dyn Error>>
{
    let dir = tempfile::tempdir()?;
    let config = NodeConfig::new(1, dir.path(), free_address());
    let node = Member::start(config.clone()).await;
    node.put("before", "v").await?;
    fs::remove_file(dir.path().join("LOCK"))?;
    let refused = Node::start(config.clone()).await.expect_err("the first one runs");
    assert!(refused.to_string().contains("in use by"), "{refused}");
    node.put("after", "v").await?;
    node.node.crash();
    let node = Member::start(config).await;
    for key in ["before", "after"] {
        assert!(node.get(key).await?.is_some(), "{key}");
    }
    Ok(())
}

/// Otherwise a failed start would create a directory, or count as a start in an existing one.
#[tokio::test]
async fn a_node_binds_its_address_before_it_touches_its_directory() -> Result<(), Box<dyn Error>> {
    let dir = tempfile::tempdir()?;
    let taken = UdpSocket::bind("127.0.0.1:0")?;
    let config = NodeConfig::new(1, dir.path().join("new"), taken.local_addr()?);
    Node::start(config).await.expect_err("the address is never given back");
    assert!(!dir.path().join("new").exists(), "the directory was made");
    Ok(())
}

#[test]
fn unroutable_peer_addresses_are_refused_at_start_with_a_message() -> Result<(), Box<dyn Error>> {
    let dir = tempfile::tempdir()?;
    let runtime = tokio::runtime::Runtime::new()?;
    let mut config = NodeConfig::new(1, dir.path().join("1"), free_address());
    config.peers = [(1, config.listen), (2, "[::1]:7001".parse()?)].into();
    let refused = runtime.block_on(Node::start(config.clone())).expect_err("IPv4 does not reach IPv6");
    assert!(
        refused.to_string().contains("node 2 at [::1]:7001 cannot be reached from 127.0.0.1"),
        "{refused}"
    );
    config.peers.insert(2, "0.0.0.0:7002".parse()?);
    let refused =
        runtime.block_on(Node::start(config.clone())).expect_err("the unspecified address is not routable");
    assert!(refused.to_string().contains("node 2 at 0.0.0.0:7002 cannot be reached"), "{refused}");
    config.peers.clear();
    // Without a runtime around it, on whatever executor there is.
    let mut start = std::pin::pin!(Node::start(config));
    let polled = start.as_mut().poll(&mut std::task::Context::from_waker(std::task::Waker::noop()));
    assert!(matches!(polled, std::task::Poll::Ready(Err(StartError::NoRuntime))), "{polled:?}");
    assert!(!dir.path().join("1").exists(), "the directory was touched");
    Ok(())
}
