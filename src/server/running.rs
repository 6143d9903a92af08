//! [`RunningNode`], the owner of a node's threads, runtime and connections, and [`NodeLink`], a way to ask that node.
//!
//! `start` creates a running node. It belongs either to the application's handle, or to the task that hosts a shared map or a
//! shared member.

use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use raftmap_net::{ClientEndpoint, IdentityError, PeerTransport, TransportStats};
use raftmap_process::runtime::boxed;
use tokio::sync::watch;

use super::io::inbox::InboxLane;
use super::io::local::LocalGateway;
use super::io::node_state::{SharedNodeState, lock};
use super::io::renewal::IdentityReloader;
use super::io::runtime::{NodeRuntime, SHUTDOWN_FLUSH_DELAY};
use super::io::signals::NodeSignals;
use super::options::NodeOptions;
use crate::clerk::Clerk;
use crate::clerk::error::{Error, Result};
use crate::raft::SoftState;
use crate::replica::machine::{CompactCondition, ReplicaInput};
use crate::replica::stop::StopReason;
use crate::wire::client::{RequestBody, ResponseBody};

/// The pause before a request is repeated because the node's inbox was full.
const BUSY_RETRY_DELAY: Duration = Duration::from_millis(20);

/// A node that runs in this process: a member of a cluster, or a private map.
///
/// Dropping a member stops it abruptly. Dropping a private map stops it gracefully, in the background.
#[derive(Debug)]
pub(crate) struct RunningNode {
    /// The node's own client.
    pub(crate) clerk: Clerk,
    pub(crate) link: NodeLink,
    /// `None` for a private map.
    pub(crate) network: Option<MemberNetwork>,
    /// The node's current Raft role, and the leader that it knows.
    pub(crate) soft_state: watch::Receiver<SoftState>,
    /// The options that the node runs with, including the port that it has bound.
    pub(crate) options: Box<NodeOptions>,
    /// The runtime of the node's tasks. It is the last field, so that it is dropped last.
    pub(crate) runtime: NodeRuntime,
}

/// The parts that only a member of a cluster has.
#[derive(Clone, Debug)]
pub(crate) struct MemberNetwork {
    /// The connections to the other members. `None` once the node stops.
    pub(crate) peers: Arc<Mutex<Option<Arc<PeerTransport>>>>,
    /// Reloads the node's certificate.
    pub(crate) identity_reloader: Arc<IdentityReloader>,
    /// The endpoint for asking other members under this node's identity.
    pub(crate) endpoint: ClientEndpoint,
}

/// Sends requests to a node in this process. It is cheap to clone, and does not keep the node running.
#[derive(Clone, Debug)]
pub(crate) struct NodeLink {
    pub(crate) gateway: LocalGateway,
    /// The state that the node's threads share, with the replica's inbox.
    pub(crate) shared: Arc<SharedNodeState>,
    pub(crate) signals: NodeSignals,
    /// Whether a request is repeated while the inbox is full. A private map does so, as with its other calls.
    pub(crate) retries_when_busy: bool,
}

impl NodeLink {
    /// Sends a request to the node, and waits for the response or for the node to stop.
    pub(crate) async fn request(&self, body: RequestBody) -> Result<ResponseBody> {
        let attempts = async {
            loop {
                match self.gateway.request(body.clone()).await {
                    Err(Error::Busy(_)) if self.retries_when_busy => {
                        tokio::time::sleep(BUSY_RETRY_DELAY).await
                    }
                    response => return response,
                }
            }
        };
        self.signals.await_unless_stopped(attempts).await
    }

    /// Asks the replica to compact if `condition` holds, and waits until it has finished.
    pub(crate) async fn compact(&self, condition: CompactCondition) -> Result<()> {
        let compacted =
            self.gateway.request_by_input(|requester| ReplicaInput::Compact { requester, condition });
        self.signals.await_unless_stopped(compacted).await.map(drop)
    }

    /// Gives the replica an input that has no response. Does nothing if the node has stopped.
    pub(crate) fn tell(&self, input: ReplicaInput) {
        let _ended_already = self.shared.inbox.push(InboxLane::Internal, input);
    }
}

impl MemberNetwork {
    /// Reloads the node's identity, and returns whether its files have changed. A node that stops reloads nothing.
    pub(crate) async fn reload_identity(&self) -> Result<bool, IdentityError> {
        let Some(peers) = lock(&self.peers).as_ref().map(Arc::downgrade) else { return Ok(false) };
        self.identity_reloader.reload(peers).await
    }

    /// Returns the transport's counters, or `None` once the node stops.
    pub(crate) fn stats(&self) -> Option<TransportStats> {
        lock(&self.peers).as_ref().map(|peers| peers.stats())
    }
}

impl RunningNode {
    /// Starts a task that reloads a member's identity periodically, for as long as the member runs.
    pub(crate) fn follow_identity_files(&self) {
        let Some(network) = &self.network else { return };
        let Some(peers) = lock(&network.peers).as_ref().map(Arc::downgrade) else { return };
        self.runtime.handle().spawn(boxed(network.identity_reloader.clone().follow_files(peers)));
    }

    /// Compacts a private map if its directory is much larger than its pairs, or slow to open. A failure is only logged.
    ///
    /// This runs at each open and close, so the directory stays small even if the program's runs are too short to fill
    /// the log.
    pub(crate) async fn compact_if_wasteful(&self) {
        if self.options.is_read_only() {
            return;
        }

        if let Err(error) = self.link.compact(CompactCondition::IfWasteful).await {
            tracing::debug!(%error, "the directory was not compacted");
        }
    }

    /// Waits until the node has stopped. Returns the reason if it has stopped by itself.
    pub(crate) async fn stop_reason(&self) -> Option<StopReason> {
        self.link.signals.stop_reason().await
    }

    /// Records that the node is about to stop. Another open of its directory in this process then waits for the lock,
    /// instead of failing at once.
    pub(crate) fn mark_stopping(&self) {
        self.link.shared.is_stopping.store(true, Ordering::Release);
    }

    /// Stops the node gracefully. Returns the reason if it had stopped by itself.
    pub(crate) async fn stop(&self) -> Option<StopReason> {
        self.mark_stopping();
        let peers = match &self.network {
            Some(network) => lock(&network.peers).take(),
            None => {
                self.clerk.release_jobs().await;
                // Sessions do not age while the map is closed, so the sessions of a short-lived program would pile up.
                let _expires_otherwise = self.clerk.close_session().await;
                self.compact_if_wasteful().await;
                None
            }
        };

        self.link.tell(ReplicaInput::BeginShutdown);
        let reason = self.stop_reason().await;

        if let Some(peers) = peers {
            // Closing a connection drops its send queue, so give the last responses time to leave.
            tokio::time::sleep(SHUTDOWN_FLUSH_DELAY).await;
            peers.shutdown().await;
        }
        reason
    }

    /// Makes the node stop without flushing anything or notifying anybody. Returns without waiting for its threads.
    pub(crate) fn stop_abruptly(&self) {
        // After a graceful shutdown there is nothing left to stop.
        if *self.link.signals.stopped.borrow() {
            return;
        }

        self.link.shared.crashed.store(true, Ordering::Release);
        if let Some(network) = &self.network {
            drop(lock(&network.peers).take());
        }
        self.link.shared.close();
    }

    /// Logs a warning unless the member was told to stop, or has stopped by itself. Its clerks keep working through the
    /// other members, so nothing else would show that the cluster has lost one.
    fn warn_if_dropped_while_running(&self) {
        let is_ending =
            self.link.shared.is_stopping.load(Ordering::Acquire) || self.link.shared.inbox.is_closed();
        if is_ending || *self.link.signals.stopped.borrow() || std::thread::panicking() {
            return;
        }

        tracing::warn!(
            node = self.options.config.id,
            "a running member was dropped, and stops abruptly, while its clients go on without it: keep the node for as \
             long as it is to run, and then shut it down"
        );
    }
}

impl Drop for RunningNode {
    fn drop(&mut self) {
        if self.clerk.is_forked() {
            // The sockets and threads belong to the parent process. Leak one reference to each, so that this child does
            // not end them.
            let Self { clerk, link, network, soft_state, runtime, options: _ } = self;
            return std::mem::forget((
                clerk.clone(),
                link.clone(),
                network.clone(),
                soft_state.clone(),
                runtime.clone(),
            ));
        }

        if self.network.is_some() {
            self.warn_if_dropped_while_running();

            // The client outlives the node, which has renewed its certificate so far.
            self.clerk.follow_identity_files(self.options.config.identity.as_deref());
            return self.stop_abruptly();
        }

        // Other handles of a private map may have writes in flight, and there is no other member that could tell them
        // the outcome.
        self.clerk.refuse_new_calls();
        self.link.tell(ReplicaInput::BeginShutdown);
    }
}
