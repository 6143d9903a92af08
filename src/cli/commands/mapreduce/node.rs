//! The in-process node of a job that runs without a cluster. Its data directory is inside the job's output directory.

use std::time::Duration;

use raftmap::mapreduce::{FOLDER, Job, NODE};
use raftmap::{Clerk, Node, NodeConfig, StartError, free_addresses};

use crate::cli::exit::{CliExitCode, CliFailure, chain};

/// How long to wait until the node is ready. A single node waits only for its disk.
const JOB_NODE_READY_TIMEOUT: Duration = Duration::from_secs(30);
/// The log size limit. A job's state is small.
const JOB_NODE_LOG_BYTES_MAX: u64 = 1 << 20;
/// Shutdown timeout. Acknowledged writes are already durable, so cutting the shutdown short is safe.
const JOB_NODE_SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(2);

pub(super) struct EmbeddedJobNode {
    node: Node,
    clerk: Clerk,
}

impl EmbeddedJobNode {
    /// Starts the job's node. A new data directory is created only if the job is valid.
    pub(super) async fn start(job: &Job) -> Result<Self, CliFailure> {
        let dir = job.out.join(FOLDER).join(NODE);
        if !dir.exists() {
            // Validate first, so that an invalid job leaves no files behind.
            job.check().map_err(super::to_failure)?;
        }
        let address = free_addresses(1).map_err(|error| CliFailure::not_done(chain(&error)))?;
        let address = address.get(&1).copied().ok_or_else(|| CliFailure::not_done("no address is free"))?;
        let mut config = NodeConfig::new(1, dir, address);
        config.max_raft_state = Some(JOB_NODE_LOG_BYTES_MAX);
        let node = Node::start(config).await.map_err(to_failure)?;
        node.wait_ready(JOB_NODE_READY_TIMEOUT).await?;
        tracing::info!(%address, "the job's node listens");
        Ok(Self { clerk: node.clerk(), node })
    }

    pub(super) fn clerk(&self) -> &Clerk {
        &self.clerk
    }

    /// Resolves when the node has stopped by itself.
    pub(super) async fn wait_for_failure(&self) -> CliFailure {
        let fault = self.node.stopped().await.map_or("without a reason".into(), |fault| fault.to_string());
        CliFailure::new(CliExitCode::Storage, format!("the job's node stopped: {fault}"))
    }

    pub(super) async fn stop(self) {
        let _cut_off = tokio::time::timeout(JOB_NODE_SHUTDOWN_TIMEOUT, self.node.shutdown()).await;
    }
}

fn to_failure(error: StartError) -> CliFailure {
    let exit = if error.is_storage() { CliExitCode::Storage } else { CliExitCode::NotDone };
    CliFailure::new(exit, format!("the job's node: {}", chain(&error)))
}
