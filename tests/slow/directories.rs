//! A data directory of another cluster, and one whose identity was lost.

use std::collections::BTreeMap;
use std::error::Error;
use std::fs;
use std::net::SocketAddr;
use std::path::Path;
use std::time::Duration;

use raftmap::net::{issue_node, new_cluster};
use raftmap::{Fault, Node, NodeConfig, StartError};

/// Members in directories of `dir`, ready.
async fn members(dir: &Path, addresses: &BTreeMap<u64, SocketAddr>) -> Result<Vec<Node>, Box<dyn Error>> {
    let mut nodes = Vec::new();
    for id in addresses.keys() {
        nodes.push(member(*id, &dir.join(id.to_string()), addresses).await?);
    }
    for node in &nodes {
        node.wait_ready(Duration::from_secs(10)).await?;
    }
    Ok(nodes)
}

async fn member(id: u64, dir: &Path, addresses: &BTreeMap<u64, SocketAddr>) -> Result<Node, StartError> {
    let mut config = NodeConfig::new(id, dir, addresses[&id]);
    config.peers = addresses.clone();
    // A silent member is replaced after twenty of the longest election timeouts.
    config.timing.heartbeat = Duration::from_millis(30);
    (config.timing.election_min, config.timing.election_max) =
        (Duration::from_millis(150), Duration::from_millis(250));
    Node::start(config).await
}

async fn stop(nodes: Vec<Node>) -> Result<(), Fault> {
    for node in nodes {
        node.shutdown().await?;
    }
    Ok(())
}

/// Two clusters of one user have the same authority, ids and limits: nothing but their members' memory of
/// each other tells their directories apart.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_directory_of_another_cluster_is_not_taken_in() -> Result<(), Box<dyn Error>> {
    let (ours, theirs) = (tempfile::tempdir()?, tempfile::tempdir()?);
    let (here, there) = (raftmap::free_addresses(3)?, raftmap::free_addresses(3)?);
    for (dir, addresses, whose) in [(ours.path(), &here, "ours"), (theirs.path(), &there, "theirs")] {
        let nodes = members(dir, addresses).await?;
        nodes[0].put("whose", whose).await?;
        stop(nodes).await?;
    }
    let one = member(1, &ours.path().join("1"), &here).await?;
    let two = member(2, &ours.path().join("2"), &here).await?;
    let astray = member(3, &theirs.path().join("3"), &here).await?;
    one.wait_ready(Duration::from_secs(10)).await?;
    assert!(astray.wait_ready(Duration::from_secs(2)).await.is_err(), "it was taken in");
    let said = tokio::time::timeout(Duration::from_secs(60), astray.stopped()).await?;
    assert!(said.is_some_and(|fault| fault.to_string().contains("another cluster")));
    drop(astray);
    assert_eq!(two.get("whose").await?.expect("it was acknowledged").value, "ours");

    // A directory that was emptied is another matter: its member is filled by the others.
    fs::remove_dir_all(ours.path().join("3"))?;
    let anew = member(3, &ours.path().join("3"), &here).await?;
    anew.wait_ready(Duration::from_secs(60)).await?;
    assert_eq!(anew.get("whose").await?.expect("it was acknowledged").value, "ours");
    stop(vec![one, two, anew]).await?;

    let nodes = members(theirs.path(), &there).await?;
    assert_eq!(nodes[2].get("whose").await?.expect("it was acknowledged").value, "theirs");
    stop(nodes).await?;
    Ok(())
}

/// Without its certificate a log opens on this machine alone, for whoever may read its directory anyway.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_lost_identity_does_not_lock_the_data_away() -> Result<(), Box<dyn Error>> {
    let dir = tempfile::tempdir()?;
    let at = |name: &str| dir.path().join(name);
    for authority in ["first", "second"] {
        new_cluster(&at(authority))?;
        issue_node(&at(authority), 1, &at(authority).join("node-1"))?;
    }
    let config = |authority: Option<&str>| {
        let address = raftmap::free_addresses(1).expect("ports")[&1];
        let identity = authority.map(|authority| at(authority).join("node-1"));
        NodeConfig { identity, ..NodeConfig::new(1, at("data"), address) }
    };
    let node = Node::start(config(Some("first"))).await?;
    node.put("k", "v").await?;
    node.shutdown().await?;

    let refused = Node::start(config(Some("second"))).await.expect_err("it has another authority");
    assert!(matches!(refused, StartError::OtherCluster { .. }) && refused.is_storage(), "{refused:?}");
    for path in [at("second").join("node-1"), at("data")] {
        assert!(refused.to_string().contains(&path.display().to_string()), "{refused}");
    }
    for authority in [None, Some("first")] {
        let node = Node::start(config(authority)).await?;
        assert_eq!(node.get("k").await?.expect("it was acknowledged").value, "v");
        node.shutdown().await?;
    }
    Ok(())
}
