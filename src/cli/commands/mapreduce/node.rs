//! The node that `raftmap mapreduce run` starts in its own process when it is given no cluster.
//!
//! A job keeps the state of its tasks in a map. This node holds that map in a data directory inside the job's output
//! directory, where a later `run --resume` finds it.

use std::time::Duration;

use raftmap::errors::StartError;
use raftmap::mapreduce::{FOLDER, Job, NODE};
use raftmap::{Clerk, Node, NodeConfig, NodeOptions, free_addresses};

use crate::cli::exit::{CliExitCode, CliFailure, chain};

/// How long to wait until the node is ready. A single node waits only for its disk.
const JOB_NODE_READY_TIMEOUT: Duration = Duration::from_secs(30);
/// The size limit of the node's Raft log, in bytes. It can be low because a job's state is small.
const JOB_NODE_LOG_BYTES_MAX: u64 = 1 << 20;
/// How long to wait for the node to shut down. Acknowledged writes are already durable, so cutting the shutdown short
/// is safe.
const JOB_NODE_SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(2);

/// A running single-node cluster that holds the state of one job, and a client of it.
pub(super) struct EmbeddedJobNode {
    node: Node,
    clerk: Clerk,
}

impl EmbeddedJobNode {
    /// Starts the job's node, and waits until it is ready. A new data directory is created only if the job is valid.
    pub(super) async fn start(job: &Job) -> Result<Self, CliFailure> {
        let dir = job.out.join(FOLDER).join(NODE);
        if !dir.exists() {
            // Validate first, so that an invalid job leaves no files behind.
            job.check().map_err(super::to_failure)?;
        }

        // `free_addresses` returns its addresses by node id, and the only node has the id 1.
        let address = free_addresses(1).map_err(|error| CliFailure::not_done(chain(&error)))?;
        let address = address.get(&1).copied().ok_or_else(|| CliFailure::not_done("no address is free"))?;
        let mut config = NodeConfig::new(1, dir, address);
        config.max_raft_state = Some(JOB_NODE_LOG_BYTES_MAX);

        let node = Node::start(NodeOptions::of(config).standalone()).await.map_err(to_failure)?;
        node.monitor().wait_node_ready(JOB_NODE_READY_TIMEOUT).await?;
        tracing::info!(%address, "the job's node listens");
        Ok(Self { clerk: node.clerk(), node })
    }

    pub(super) fn clerk(&self) -> &Clerk {
        &self.clerk
    }

    /// Waits until the node stops by itself, and returns the failure to report.
    pub(super) async fn wait_for_failure(&self) -> CliFailure {
        let fault = self.node.stopped().await.map_or("without a reason".into(), |fault| fault.to_string());
        CliFailure::new(CliExitCode::Storage, format!("the job's node stopped: {fault}"))
    }

    /// Shuts the node down, but waits no longer than [`JOB_NODE_SHUTDOWN_TIMEOUT`].
    pub(super) async fn stop(self) {
        let _cut_off = tokio::time::timeout(JOB_NODE_SHUTDOWN_TIMEOUT, self.node.shutdown()).await;
    }
}

/// Gives a failed start of the node its exit code.
fn to_failure(error: StartError) -> CliFailure {
    let exit = if error.is_storage() { CliExitCode::Storage } else { CliExitCode::NotDone };
    CliFailure::new(exit, format!("the job's node: {}", chain(&error)))
}
