//! Lets an application observe its node: the node's report, its readiness, its metrics, and changes of the cluster.
//!
//! A [`Monitor`] gets most answers by sending ordinary requests to the node in its own process. A *shared map* and
//! a *shared member* are the exceptions. Several processes have them open, and only one runs the node, so their monitors
//! send the requests to that process.

mod changes;
pub(super) mod member_access;
#[cfg(feature = "metrics")]
mod prometheus_text;
mod ready;

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;

pub use self::changes::ClusterChanges;
use self::member_access::MemberAccess;
use super::Node;
use super::io::local::LocalGateway;
use crate::clerk::Clerk;
use crate::clerk::error::{Error, Result};
use crate::node::core::cluster_view::ClusterView;
use crate::node::core::replica::stall::HANGING_LOG_MESSAGE;
use crate::node::core::stop::StopReason;
use crate::node::io::node_state::SharedNodeState;
use crate::wire::client::{NodeStatus, RequestBody, ResponseBody};
use crate::wire::members::Address;
use crate::wire::report::{NodeReport, Readiness};

/// How long a readiness check waits for a quorum to confirm the leader, and for this node to catch up.
const READINESS_TIMEOUT: Duration = Duration::from_secs(1);
/// The pause before a request is repeated because the node's inbox was full.
const MONITOR_BUSY_RETRY_DELAY: Duration = Duration::from_millis(20);

/// Observes a [`Node`](crate::Node), for an application's own health checks and metrics. It is cheap to clone, and does not keep
/// the node running.
///
/// ```
/// # #[tokio::main] async fn main() -> Result<(), Box<dyn std::error::Error>> { let dir = tempfile::tempdir()?;
/// # let node = raftmap::local_cluster(1, dir.path()).await?.remove(0);
/// let monitor = node.monitor();
/// println!("{}", monitor.readiness().await?);
/// assert_eq!(monitor.changes().next().await.ok_or("stopped")?.leader, Some(1));
/// # Ok(()) }
/// ```
#[derive(Clone, Debug)]
pub struct Monitor {
    /// The node's own client, which makes the read for a readiness check.
    pub(super) clerk: Clerk,
    pub(super) access: NodeAccess,
    pub(super) shared: Arc<SharedNodeState>,
    /// Becomes `true` when the node has stopped.
    pub(super) stopped: watch::Receiver<bool>,
    /// The leader and the members, as the replica has last published them.
    pub(super) views: watch::Receiver<ClusterView>,
    /// The endpoint for asking other members under this node's identity. `None` for a map without a network.
    #[cfg_attr(not(feature = "http"), expect(dead_code))]
    pub(crate) endpoint: Option<raftmap_net::ClientEndpoint>,
    /// The address on which the node listens.
    #[cfg_attr(not(feature = "http"), expect(dead_code))]
    pub(crate) listen: Address,
    /// Whether the node's options name another node.
    #[cfg_attr(not(feature = "metrics"), expect(dead_code))]
    pub(super) expects_peers: bool,
}

/// How a monitor's requests reach the node.
#[derive(Clone, Debug)]
pub(super) enum NodeAccess {
    /// Directly, because the node is in this process.
    Own(LocalGateway),
    /// Through the client, whose server is the host of a shared map.
    Host,
    /// In whichever process runs a shared member.
    SharedMember(Arc<MemberAccess>),
}

impl Monitor {
    /// Creates the monitor of a shared map.
    pub(super) fn of_shared_map(
        clerk: Clerk,
        shared: Arc<SharedNodeState>,
        stopped: watch::Receiver<bool>,
        views: watch::Receiver<ClusterView>,
        listen: Address,
    ) -> Self {
        Self {
            clerk,
            access: NodeAccess::Host,
            shared,
            stopped,
            views,
            endpoint: None,
            listen,
            expects_peers: false,
        }
    }

    /// Returns all that this node reports about itself.
    ///
    /// # Errors
    /// The node has stopped, or [`Error::Busy`]: too many requests are queued.
    pub async fn report(&self) -> Result<NodeReport> {
        let mut report = NodeReport::new(self.status().await?);
        for request_body in NodeReport::OPTIONAL_REQUESTS {
            report.add_response(self.request(request_body).await?);
        }
        if let Some(request_body) = report.follow_up_request() {
            report.add_response(self.request(request_body).await?);
        }
        Ok(report)
    }

    /// Checks whether this node is ready to serve. The check costs one linearizable read, and takes about a second if
    /// the node is not ready.
    ///
    /// # Errors
    /// As [`report`](Self::report).
    pub async fn readiness(&self) -> Result<Readiness> {
        let check = self.clerk.check_readiness(|| self.report(), READINESS_TIMEOUT);
        let verdict = self.await_unless_replica_hangs(check).await?;
        Ok(verdict.unwrap_or_else(|| Readiness::NotAMember { waits_for: Some(HANGING_LOG_MESSAGE.into()) }))
    }

    /// Returns this node's metrics in the Prometheus text format 0.0.4, which an application can append to its own
    /// metrics. Needs the feature `metrics`. The histograms of a shared member come only from the process that runs it.
    /// If a hanging disk keeps the node from responding, the text has only `raftmap_apply_stalled`.
    ///
    /// # Errors
    /// As [`report`](Self::report).
    #[cfg(feature = "metrics")]
    pub async fn metrics_text(&self) -> Result<String> {
        let text = match self.await_unless_replica_hangs(self.report()).await? {
            Some(report) => prometheus_text::encode_prometheus_text(
                &report,
                self.node_state().as_deref(),
                self.expects_peers,
            ),
            None => prometheus_text::encode_hanging_disk(),
        };
        text.map_err(|error| Error::Protocol(format!("the metrics cannot be encoded: {error}")))
    }

    /// Returns a stream of the leader and the members: first as they are at present, and then after each change.
    pub fn changes(&self) -> ClusterChanges {
        // A forked child has none of the node's threads, so no view would ever come.
        if self.clerk.is_forked() {
            return ClusterChanges::ended();
        }
        ClusterChanges::new(self.views.clone())
    }

    /// Returns whether the node has stopped. In a forked child, the parent's node counts as stopped.
    pub fn has_stopped(&self) -> bool {
        self.clerk.is_forked() || *self.stopped.borrow() || self.stopped.has_changed().is_err()
    }

    /// Returns whether this process runs the member at the moment. See [`Node::runs_member`].
    pub fn runs_member(&self) -> bool {
        match &self.access {
            _ if self.has_stopped() => false,
            NodeAccess::Own(_) => !self.clerk.is_private(),
            NodeAccess::Host => false,
            NodeAccess::SharedMember(access) => access.node_in_this_process().is_some(),
        }
    }

    /// Returns the node behind a shared member, if this process runs it.
    pub(super) fn node_of_shared_member(&self) -> Option<Arc<Node>> {
        match &self.access {
            NodeAccess::SharedMember(access) => access.node_in_this_process(),
            NodeAccess::Own(_) | NodeAccess::Host => None,
        }
    }

    /// Returns the state that has the node's latencies and connections, or `None` if another process runs the member.
    #[cfg(feature = "metrics")]
    pub(crate) fn node_state(&self) -> Option<Arc<SharedNodeState>> {
        match &self.access {
            NodeAccess::SharedMember(access) => Some(access.node_in_this_process()?.shared.clone()),
            NodeAccess::Own(_) | NodeAccess::Host => Some(self.shared.clone()),
        }
    }

    /// Returns each member's id, and whether this node has a connection to that member.
    #[cfg(feature = "http")]
    pub(crate) fn connections(&self) -> Vec<(u64, bool)> {
        let Some(state) = self.node_state() else { return Vec::new() };
        let ids = Vec::from_iter(self.views.borrow().members.iter().map(|member| member.id));
        let is_connected = |id| state.connected_peer(raftmap_storage::types::NodeId(id)).is_some();
        ids.into_iter().map(|id| (id, is_connected(id))).collect()
    }

    /// Waits until the node has stopped, and returns why. See [`Node::stop_reason`](crate::Node::stop_reason).
    pub async fn stop_reason(&self) -> Option<StopReason> {
        if self.clerk.is_forked() {
            return Some(StopReason::Forked);
        }

        let mut stopped = self.stopped.clone();
        // The thread that sets the flag owns the sender, so a closed channel also means that the node has stopped.
        let _gone = stopped.wait_for(|has_stopped| *has_stopped).await;
        self.shared.fault()
    }

    pub(crate) async fn status(&self) -> Result<NodeStatus> {
        match self.request(RequestBody::Status).await? {
            ResponseBody::Status(status) => Ok(*status),
            other => Err(Error::Protocol(format!("unexpected response to a status request: {other:?}"))),
        }
    }

    /// Sends a request to the node, and waits for the response or for the node to stop.
    pub(super) async fn request(&self, body: RequestBody) -> Result<ResponseBody> {
        self.clerk.check_usable()?;
        match &self.access {
            NodeAccess::SharedMember(access) => self.await_unless_stopped(access.request(body)).await,
            NodeAccess::Own(_) | NodeAccess::Host => self.request_of_own_node(body).await,
        }
    }

    /// Sends a request like [`request`](Self::request), for any node but a shared member.
    pub(super) async fn request_of_own_node(&self, body: RequestBody) -> Result<ResponseBody> {
        self.await_unless_stopped(self.request_retrying_busy(body)).await
    }

    /// Waits for `response`, or fails if the node stops first. If the node has failed, the error names the cause.
    pub(super) async fn await_unless_stopped<T>(
        &self,
        response: impl Future<Output = Result<T>>,
    ) -> Result<T> {
        let mut stopped = self.stopped.clone();
        let response = tokio::select! {
            response = response => response,
            // The thread that sets the flag owns the sender, so a closed channel also means that the node has stopped.
            _ = stopped.wait_for(|has_stopped| *has_stopped) => Err(Error::Stopped),
        };
        response.map_err(|error| self.shared.failure.explain(error))
    }

    /// Waits for `response`. Returns `None` instead if the replica, which would have to respond, runs in this process
    /// and hangs in a write to the log.
    async fn await_unless_replica_hangs<T>(
        &self,
        response: impl Future<Output = Result<T>>,
    ) -> Result<Option<T>> {
        self.clerk.check_usable()?;
        let mut hangs = match self.node_of_shared_member() {
            Some(node) => node.shared.is_inline_write_hanging.subscribe(),
            None => self.shared.is_inline_write_hanging.subscribe(),
        };

        // The hang goes first, because the replica's inbox may be full by now, and refuse the request at once.
        tokio::select! {
            biased;
            true = async { hangs.wait_for(|hangs| *hangs).await.is_ok() } => Ok(None),
            response = response => response.map(Some),
        }
    }

    /// Sends a request to the node. On a map without a network, the request is repeated while the inbox is full, like
    /// the map's other calls.
    async fn request_retrying_busy(&self, body: RequestBody) -> Result<ResponseBody> {
        let NodeAccess::Own(gateway) = &self.access else { return self.clerk.ask_host(body).await };

        loop {
            match gateway.request(body.clone()).await {
                Err(Error::Busy(_)) if self.clerk.is_private() => {
                    tokio::time::sleep(MONITOR_BUSY_RETRY_DELAY).await
                }
                response => return response,
            }
        }
    }
}
