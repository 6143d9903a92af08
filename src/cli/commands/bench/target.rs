//! The cluster under test: an external one, or a temporary one in this process.

use std::path::Path;
use std::time::Duration;

use raftmap::{Clerk, Node, admin, local_cluster};

use super::stages::NodeCounterSums;
use crate::cli::args::cluster::ClusterConnectionArgs;
use crate::cli::exit::{CliFailure, chain};
use crate::cli::torture::cluster::directory::TortureRunDirectory;

/// Timeout of a metrics request. Short, so that a node that is down does not delay the benchmark.
const METRICS_TIMEOUT: Duration = Duration::from_millis(500);

pub(super) enum BenchCluster {
    External(ClusterConnectionArgs),
    /// The leader first.
    Embedded(Vec<Node>, TortureRunDirectory),
}

impl BenchCluster {
    /// Starts a cluster, with its data below `dir` or in a temporary directory. A single node is opened as an application would.
    pub(super) async fn embedded(members: u8, dir: Option<&Path>) -> Result<Self, CliFailure> {
        let directory = TortureRunDirectory::new(dir, "raftmap-bench-")?;
        if members == 1 {
            let node = Node::open(directory.path().join("1"))
                .await
                .map_err(|error| CliFailure::not_done(chain(&error)))?;
            return Ok(Self::Embedded(vec![node], directory));
        }
        let nodes = local_cluster(members.into(), directory.path()).await;
        let mut nodes = nodes.map_err(|error| CliFailure::not_done(chain(&error)))?;
        let leader = nodes.first().and_then(Node::leader);
        // Ids begin at 1, in this order.
        let at = leader.and_then(|id| usize::try_from(id).ok()).unwrap_or(1).saturating_sub(1);
        nodes.rotate_left(at.min(usize::from(members) - 1));
        Ok(Self::Embedded(nodes, directory))
    }

    /// A new client, or for an embedded cluster the leader's own client, which all callers share.
    pub(super) fn clerk(&self) -> Result<Clerk, CliFailure> {
        match self {
            Self::External(cluster) => cluster.connect(),
            Self::Embedded(nodes, _) => {
                let leader = nodes.first().ok_or_else(|| CliFailure::not_done("no node runs"))?;
                Ok(leader.clerk())
            }
        }
    }

    /// The sum of the nodes' counters. A node that does not respond, or runs an old version, adds nothing.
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

    /// Shuts down the embedded cluster, if there is one.
    pub(super) async fn shut_down(self) -> Result<(), CliFailure> {
        let Self::Embedded(nodes, directory) = self else { return Ok(()) };
        // Followers first: the leader then has no target for a leadership transfer, and does not wait for one.
        for node in nodes.into_iter().rev() {
            node.shutdown().await.map_err(|fault| CliFailure::not_done(chain(&fault)))?;
        }
        directory.keep_or_delete(true);
        Ok(())
    }
}
