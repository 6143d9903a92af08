//! Members whose addresses change: all at once, or one of which the others are not told.

use std::collections::BTreeMap;
use std::error::Error;
use std::net::SocketAddr;
use std::path::Path;
use std::time::{Duration, Instant};

use raftmap::{Node, NodeConfig, NodeOptions};

type Addresses = BTreeMap<u64, SocketAddr>;

const READY: Duration = Duration::from_secs(30);

/// Node `id` at `listen`, told by name where the others are.
async fn start(
    protocol: u32,
    id: u64,
    dir: &Path,
    listen: SocketAddr,
    told: &Addresses,
) -> Result<Node, Box<dyn Error>> {
    let mut named = BTreeMap::new();
    for (id, address) in told {
        named.insert(*id, format!("localhost:{}", address.port()).parse()?);
    }
    let config = NodeConfig::new(id, dir.join(id.to_string()), listen);
    Ok(Node::start(NodeOptions::of(config).peers(named).max_protocol(protocol)).await?)
}

async fn start_all(
    protocol: u32,
    dir: &Path,
    addresses: &Addresses,
) -> Result<BTreeMap<u64, Node>, Box<dyn Error>> {
    let mut nodes = BTreeMap::new();
    for (id, address) in addresses {
        nodes.insert(*id, start(protocol, *id, dir, *address, addresses).await?);
    }
    Ok(nodes)
}

/// A cluster that was packed up and unpacked elsewhere, or whose machines all got new addresses from the network.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn all_members_come_back_elsewhere_and_find_each_other() -> Result<(), Box<dyn Error>> {
    for protocol in [1, 2] {
        let dir = tempfile::tempdir()?;
        for time in 0..3_u32 {
            let nodes = start_all(protocol, dir.path(), &raftmap::free_addresses(3)?).await?;
            for node in nodes.values() {
                node.wait_ready(READY).await?;
                let found = node.get("times").await?.map(|found| found.value);
                assert_eq!(found, (time > 0).then(|| time.to_string().into()));
            }
            nodes[&1].put("times", (time + 1).to_string()).await?;
            for node in nodes.into_values() {
                node.shutdown().await?;
            }
        }
    }
    Ok(())
}

/// Whoever has moved knows where the others are, and they know it by its certificate.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_member_that_has_moved_finds_the_others() -> Result<(), Box<dyn Error>> {
    // The smaller id dials, and by protocol 2 the larger one, too, if it must.
    for (protocol, moves, dies) in [(1, 1, 2), (2, 3, 1)] {
        let (dir, mut addresses) = (tempfile::tempdir()?, raftmap::free_addresses(3)?);
        let mut nodes = start_all(protocol, dir.path(), &addresses).await?;
        nodes[&2].wait_ready(READY).await?;
        nodes.remove(&moves).ok_or("it runs")?.shutdown().await?;
        nodes[&2].put("moved", moves.to_string()).await?;
        addresses.insert(moves, raftmap::free_addresses(1)?[&1]);
        nodes.insert(moves, start(protocol, moves, dir.path(), addresses[&moves], &addresses).await?);
        nodes[&moves].wait_ready(READY).await?;
        // From here on the cluster depends on it.
        nodes.remove(&dies).ok_or("it runs")?.crash();
        for node in nodes.values() {
            node.wait_ready(READY).await?;
            assert_eq!(node.get("moved").await?.ok_or("it was acknowledged")?.value, moves.to_string());
        }
    }
    Ok(())
}

/// As [`start`], where only the first node's address is told to the others.
async fn join(id: u64, dir: &Path, addresses: &Addresses) -> Result<Node, Box<dyn Error>> {
    let config = NodeConfig::new(id, dir.join(id.to_string()), addresses[&id]);
    let known = (id > 1).then(|| addresses[&1].into());
    Ok(Node::start(NodeOptions::of(config).max_protocol(2).join(known)).await?)
}

/// Then that address is all that they have: those in the log are of nobody.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn members_that_know_one_address_find_each_other_elsewhere() -> Result<(), Box<dyn Error>> {
    let dir = tempfile::tempdir()?;
    for time in 0..2_u32 {
        let addresses = raftmap::free_addresses(3)?;
        let mut nodes = BTreeMap::new();
        for id in 1..=3 {
            nodes.insert(id, join(id, dir.path(), &addresses).await?);
        }
        nodes[&1].wait_ready(READY).await?;
        let began = Instant::now();
        loop {
            let members = nodes[&1].members().await?;
            let is_there = |(id, address): (&u64, &SocketAddr)| {
                members.get(*id).is_some_and(|member| member.address == Some((*address).into()))
            };
            if members.tolerates == Some(1) && members.waits_for.is_none() && addresses.iter().all(is_there) {
                break;
            }
            assert!(began.elapsed() < READY, "{members:?}");
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
        nodes[&1].put("times", time.to_string()).await?;
        // The others know each other by now.
        nodes.remove(&1).ok_or("it runs")?.crash();
        for node in nodes.values() {
            node.wait_ready(READY).await?;
            assert_eq!(node.get("times").await?.ok_or("it was acknowledged")?.value, time.to_string());
        }
    }
    Ok(())
}
