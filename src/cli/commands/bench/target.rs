//! The cluster that `raftmap bench` measures.
//!
//! Usually the cluster is already running, and is reached over the network. With `--embedded` the benchmark starts the
//! nodes in its own process and calls the leader directly, as an application that embeds the leader would.

use std::path::Path;
use std::time::Duration;

use raftmap::{Clerk, Node, admin, local_cluster};

use super::stages::NodeCounterSums;
use crate::cli::args::cluster::ClusterConnectionArgs;
use crate::cli::exit::{CliFailure, chain};
use crate::cli::torture::cluster::directory::TortureRunDirectory;

/// Timeout of a metrics request. Short, so that a node that is down does not delay the benchmark.
const METRICS_TIMEOUT: Duration = Duration::from_millis(500);

/// The cluster under test.
pub(super) enum BenchCluster {
    /// A running cluster, given by the flags for connecting to it.
    External(ClusterConnectionArgs),
    /// The nodes that run in this process, with the leader first, and the directory that holds their data. The
    /// directory's type is shared with `raftmap torture`.
    Embedded(Vec<Node>, TortureRunDirectory),
}

impl BenchCluster {
    /// Starts a cluster of `members` nodes, with its data below `dir` or in a temporary directory.
    pub(super) async fn embedded(members: u8, dir: Option<&Path>) -> Result<Self, CliFailure> {
        let directory = TortureRunDirectory::new(dir, "raftmap-bench-")?;

        // A single node is opened as an application opens a private map, which has no network.
        if members == 1 {
            let node = Node::open(directory.path().join("1"))
                .await
                .map_err(|error| CliFailure::not_done(chain(&error)))?;
            return Ok(Self::Embedded(vec![node], directory));
        }

        let nodes = local_cluster(members.into(), directory.path()).await;
        let mut nodes = nodes.map_err(|error| CliFailure::not_done(chain(&error)))?;

        // Move the leader to the front. The nodes are ordered by their ids, which begin at 1, so the node with id 2 is
        // at position 1. If no leader is known, the order stays.
        let leader = nodes.first().and_then(Node::leader);
        let leader_position = leader.and_then(|id| usize::try_from(id).ok()).unwrap_or(1).saturating_sub(1);
        nodes.rotate_left(leader_position.min(usize::from(members) - 1));
        Ok(Self::Embedded(nodes, directory))
    }

    /// Returns a new client of an external cluster, or the embedded leader's own client, which all callers share.
    pub(super) fn clerk(&self) -> Result<Clerk, CliFailure> {
        match self {
            // A client that is bound to one cluster sends each get alone, unlike a program's client.
            Self::External(cluster) => cluster.connect_allowing_cluster_change(),
            Self::Embedded(nodes, _) => {
                let leader = nodes.first().ok_or_else(|| CliFailure::not_done("no node runs"))?;
                Ok(leader.clerk())
            }
        }
    }

    /// Returns the sums of the nodes' counters. A node that does not respond, or runs an old release, adds nothing.
    pub(super) async fn counter_sums(&self) -> NodeCounterSums {
        let mut counter_sums = NodeCounterSums::default();
        match self {
            Self::External(cluster) => {
                for address in cluster.addresses().await.unwrap_or_default() {
                    let metrics = admin::metrics(address, &cluster.options(), METRICS_TIMEOUT).await;
                    for metrics in metrics.iter() {
                        counter_sums.add(&metrics.counters);
                    }
                }
            }
            Self::Embedded(nodes, _) => {
                for node in nodes {
                    for metrics in node.metrics().await.iter() {
                        counter_sums.add(&metrics.counters);
                    }
                }
            }
        }
        counter_sums
    }

    /// Shuts down an embedded cluster, and deletes its directory if that is temporary. An external cluster keeps
    /// running.
    pub(super) async fn shut_down(self) -> Result<(), CliFailure> {
        let Self::Embedded(nodes, directory) = self else { return Ok(()) };

        // Stop the followers first. The leader then has no target for a leadership transfer, and does not wait for one.
        for node in nodes.into_iter().rev() {
            node.shutdown().await.map_err(|fault| CliFailure::not_done(chain(&fault)))?;
        }

        // `true` allows a temporary directory to be deleted. A directory that the user named is kept.
        directory.keep_or_delete(true);
        Ok(())
    }
}
