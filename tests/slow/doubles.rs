//! Two machines that run as one member, each with a directory of its own.

use std::collections::BTreeMap;
use std::error::Error;
use std::net::SocketAddr;
use std::path::Path;
use std::time::{Duration, Instant};

use raftmap::{Members, Node, NodeConfig, NodeOptions};

const READY: Duration = Duration::from_secs(40);

async fn start(dir: &Path, id: u64, peers: &BTreeMap<u64, SocketAddr>) -> Result<Node, Box<dyn Error>> {
    let mut config = NodeConfig::new(id, dir, peers[&id]);
    config.peers = peers.clone();
    Ok(Node::start(config).await?)
}

/// The members, once they are as they should be.
async fn members(node: &Node, are_so: impl Fn(&Members) -> bool) -> Result<Members, Box<dyn Error>> {
    let began = Instant::now();
    loop {
        let members = node.members().await?;
        if are_so(&members) {
            return Ok(members);
        }
        assert!(began.elapsed() < READY, "{members:?}");
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
}

/// Whoever is there first stays undisturbed. When it is gone, the other one takes its place by itself.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_second_machine_under_one_id_waits_for_the_end_of_the_first() -> Result<(), Box<dyn Error>> {
    let (dir, peers) = (tempfile::tempdir()?, raftmap::free_addresses(3)?);
    let mut nodes = BTreeMap::new();
    for id in 1..=3 {
        nodes.insert(id, start(&dir.path().join(id.to_string()), id, &peers).await?);
    }
    nodes[&1].wait_ready(READY).await?;
    let disk = |members: &Members| members.get(3).and_then(|member| member.disk);
    let first = disk(&members(&nodes[&1], |members| members.level == 2).await?);

    let mut elsewhere = peers.clone();
    elsewhere.insert(3, raftmap::free_addresses(1)?[&1]);
    let second = start(&dir.path().join("second"), 3, &elsewhere).await?;
    let (began, term) = (Instant::now(), nodes[&1].node_status().await?.term);
    while began.elapsed() < Duration::from_secs(5) {
        nodes[&3].put("who", "the first").await?;
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    assert_eq!(nodes[&1].node_status().await?.term, term, "an election");
    assert_eq!(disk(&nodes[&1].members().await?), first);
    assert_eq!(second.node_status().await?.last.0, 0, "it holds nothing");

    nodes.remove(&3).ok_or("it runs")?.crash();
    members(&nodes[&1], |members| {
        disk(members).is_some_and(|disk| Some(disk) != first) && members.voters() == 3
    })
    .await?;
    second.wait_ready(READY).await?;
    assert_eq!(second.get("who").await?.ok_or("it was acknowledged")?.value, "the first");
    Ok(())
}

/// Its start line names nobody whom it could ask.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn who_began_alone_does_not_begin_again_beside_the_others() -> Result<(), Box<dyn Error>> {
    let (dir, addresses) = (tempfile::tempdir()?, raftmap::free_addresses(3)?);
    let config = |id: u64| NodeConfig::new(id, dir.path().join(id.to_string()), addresses[&id]);
    let mut nodes = BTreeMap::new();
    for id in 1..=3 {
        let options = NodeOptions::of(config(id));
        let options = if id == 1 { options } else { options.join([addresses[&1].into()]) };
        nodes.insert(id, Node::start(options).await?);
    }
    // Until the change is over nothing goes without the one who began.
    members(&nodes[&1], |members| members.voters() == 3 && members.waits_for.is_none()).await?;
    nodes[&1].put("who", "all").await?;

    nodes.remove(&1).ok_or("it runs")?.crash();
    std::fs::remove_dir_all(dir.path().join("1"))?;
    let anew = Node::start(config(1)).await?;
    let why = tokio::time::timeout(READY, anew.stopped()).await?.ok_or("it stopped in good order")?;
    assert!(why.to_string().contains("a new data directory and --join"), "{why}");
    assert!(dir.path().join("1/FENCED").exists(), "{why}");
    drop(anew);

    std::fs::remove_dir_all(dir.path().join("1"))?;
    let filled = Node::start(NodeOptions::of(config(1)).join([addresses[&2].into()])).await?;
    members(&nodes[&2], |members| members.voters() == 3 && members.waits_for.is_none()).await?;
    filled.wait_ready(READY).await?;
    assert_eq!(filled.get("who").await?.ok_or("it was acknowledged")?.value, "all");
    Ok(())
}
