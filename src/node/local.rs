//! Runs a whole cluster in one process, for experiments and tests.
//!
//! Nothing is simulated: the nodes talk QUIC on loopback, and each writes a real log in its own data directory. The
//! members of a new cluster must know each other's addresses before they start, so this module also finds free ports.

use std::collections::BTreeMap;
use std::hash::{BuildHasher, RandomState};
use std::io;
use std::net::{Ipv4Addr, SocketAddr, UdpSocket};
use std::ops::Range;
use std::path::Path;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicU16, Ordering};
use std::time::Duration;

use raftmap_process::without_forks;

use crate::admin::InitError;
use crate::admin::init_plan::{InitStep, next_init_step};
use crate::node::{Monitor, Node};
use crate::replica::stop::chain;
use crate::server::StartError;
use crate::server::config::NodeConfig;
use crate::wire::client::{RequestBody, ResponseBody};
use crate::wire::cluster::RestoredCopyRequest;

/// How long [`local_cluster`] waits for each node to serve.
pub(crate) const LOCAL_CLUSTER_READY_TIMEOUT: Duration = Duration::from_secs(60);

/// Starts `nodes` members on free loopback ports, in the directories `1`, `2`, … under `dir`, and waits until all serve.
///
/// # Errors
/// A node failed to start, or a node did not serve within a minute.
pub async fn local_cluster(nodes: u64, dir: impl AsRef<Path>) -> Result<Vec<Node>, StartError> {
    // Start all nodes before waiting for any, because none can serve without a quorum.
    let mut cluster = Vec::new();
    for config in local_configs(nodes, dir.as_ref())? {
        cluster.push(Node::start(config).await?);
    }

    init_in_process(cluster.iter().map(Node::monitor).collect()).await?;
    for node in &cluster {
        node.monitor().wait_node_ready(LOCAL_CLUSTER_READY_TIMEOUT).await.map_err(not_ready_error)?;
        if nodes > 2 {
            node.wait_ready(LOCAL_CLUSTER_READY_TIMEOUT).await.map_err(not_ready_error)?;
        }
    }
    Ok(cluster)
}

/// The error message for a local cluster in which more than one directory was restored.
const SEVERAL_RESTORED: &str =
    "several directories of this local cluster were restored: restore only one, and leave the others empty";

/// Founds a cluster of `nodes` if all of them are empty, or one was restored. This is `init` without the network, and so needs
/// no certificate.
pub(crate) async fn init_in_process(nodes: Vec<Monitor>) -> Result<(), StartError> {
    let mut inspected = BTreeMap::new();
    for node in &nodes {
        if let ResponseBody::ClusterInfo(info) =
            node.request(RequestBody::ClusterInfo).await.map_err(not_ready_error)?
        {
            inspected.insert(info.node, (node.listen.clone(), Ok(info)));
        }
    }

    // The nodes are in the order of their ids, from 1 on. They have new addresses, which no other cluster knows.
    let (id, request) = match next_init_step(&inspected).map_err(not_ready_error)? {
        InitStep::Bootstrap(init) => (1, RequestBody::Init(init)),
        InitStep::Restore(mut plan) => match plan.requests.pop() {
            Some((_, request @ RestoredCopyRequest::Found(_))) => {
                (plan.founder, RequestBody::InitRestored(request))
            }
            Some(_) | None => return Err(not_ready_error(InitError::Refused(SEVERAL_RESTORED.into()))),
        },
        InitStep::AwaitRead(..) | InitStep::AwaitCluster(_) | InitStep::AwaitNodes(_) => return Ok(()),
    };
    if let Some((_, node)) = (1..).zip(&nodes).find(|(own, _)| *own == id) {
        node.request(request).await.map_err(not_ready_error)?;
    }
    Ok(())
}

/// Returns the settings for each of the `nodes` members of a [`local_cluster`] under `dir`.
pub(crate) fn local_configs(nodes: u64, dir: &Path) -> Result<Vec<NodeConfig>, StartError> {
    let peers = free_addresses(nodes).map_err(|source| StartError::Io { path: dir.into(), source })?;
    let config = |(&id, &listen): (&u64, _)| NodeConfig {
        peers: peers.clone(),
        ..NodeConfig::new(id, dir.join(id.to_string()), listen)
    };
    Ok(peers.iter().map(config).collect())
}

/// Wraps the error of a failed wait for a node that has started.
pub(crate) fn not_ready_error(error: impl std::error::Error) -> StartError {
    StartError::NotReady(chain(&error))
}

/// Returns the node ids from 1 to `nodes`, each with a loopback address that was free a moment ago.
///
/// No two calls in a process return the same address. The ports lie outside the range from which the system assigns
/// ports, so only a socket that names such a port can take it. A child process that is starting may hold a port for a
/// moment longer, and a node waits for that.
///
/// # Errors
/// The system has no free port left.
pub fn free_addresses(nodes: u64) -> io::Result<BTreeMap<u64, SocketAddr>> {
    (1..=nodes).map(|id| Ok((id, free_address()?))).collect()
}

/// The ports for local nodes. They lie above the ports of most services, and below the range from which the system
/// assigns ports.
const LOOPBACK_NODE_PORTS: Range<u16> = 16_384..32_768;

/// Returns the next loopback address in [`LOOPBACK_NODE_PORTS`] that can be bound.
fn free_address() -> io::Result<SocketAddr> {
    static NEXT: OnceLock<AtomicU16> = OnceLock::new();
    let probe = |port| without_forks(|| UdpSocket::bind((Ipv4Addr::LOCALHOST, port))?.local_addr());

    // Begin at a random port, so that concurrent processes are unlikely to pick the same ports.
    let next = NEXT.get_or_init(|| AtomicU16::new(RandomState::new().hash_one(()) as u16));
    let port_count = LOOPBACK_NODE_PORTS.end - LOOPBACK_NODE_PORTS.start;
    for _ in 0..port_count {
        let offset = next.fetch_add(1, Ordering::Relaxed) % port_count;
        let port = LOOPBACK_NODE_PORTS.start + offset;
        if let Ok(address) = probe(port) {
            return Ok(address);
        }
    }

    // The whole range is taken, so let the system choose.
    probe(0)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[tokio::test]
    async fn every_component_of_a_node_reports_counters_under_its_prefix() {
        let dir = tempfile::tempdir().unwrap();
        let cluster = local_cluster(1, dir.path()).await.unwrap();
        let counters = cluster[0].metrics().await.unwrap().counters;
        let parts: BTreeSet<&str> = counters.keys().filter_map(|name| name.split('_').next()).collect();
        assert_eq!(parts, BTreeSet::from(["log", "map", "net", "node", "raft"]), "{counters:?}");
        assert!(counters["log_bytes"] > 0, "{counters:?}");
    }
}
