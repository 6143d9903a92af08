//! Observing the node in this process: its report, its readiness, its metrics, and changes of the cluster.

mod changes;
#[cfg(feature = "metrics")]
mod prometheus_text;
pub mod timings;

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;

pub use self::changes::ClusterChanges;
use super::io::local::LocalGateway;
use crate::clerk::Clerk;
use crate::clerk::error::{Error, Result};
use crate::node::core::cluster_view::ClusterView;
use crate::node::core::stop::StopReason;
use crate::node::io::node_state::SharedNodeState;
use crate::wire::client::{NodeStatus, RequestBody, ResponseBody};
use crate::wire::members::Address;
use crate::wire::report::{NodeReport, Readiness};

/// The time for a quorum to confirm the leader and for this node to catch up, in one readiness check.
const READINESS_TIMEOUT: Duration = Duration::from_secs(1);
/// How long this node may take to say why it is not ready, once a deadline has passed.
const NOT_READY_REASON_QUERY_TIMEOUT: Duration = Duration::from_millis(200);
/// Between two tries at a full queue.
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
    pub(super) clerk: Clerk,
    /// `None` for a shared map, whose client asks the host.
    pub(super) clients: Option<LocalGateway>,
    pub(crate) shared: Arc<SharedNodeState>,
    pub(super) stopped: watch::Receiver<bool>,
    pub(super) views: watch::Receiver<ClusterView>,
    /// For asking other members under this node's identity. `None` for a private map.
    #[cfg_attr(not(feature = "http"), expect(dead_code))]
    pub(crate) endpoint: Option<raftmap_net::ClientEndpoint>,
    #[cfg_attr(not(feature = "http"), expect(dead_code))]
    pub(crate) listen: Address,
    /// Whether the node's options name another node.
    #[cfg_attr(not(feature = "metrics"), expect(dead_code))]
    pub(super) expects_peers: bool,
}

impl Monitor {
    pub(super) fn of_shared_map(
        clerk: Clerk,
        shared: Arc<SharedNodeState>,
        stopped: watch::Receiver<bool>,
        views: watch::Receiver<ClusterView>,
        listen: Address,
    ) -> Self {
        Self { clerk, clients: None, shared, stopped, views, endpoint: None, listen, expects_peers: false }
    }

    /// All that this node reports about itself.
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

    /// Whether this node is ready. Costs one linearizable read, and takes about a second if the node is not.
    ///
    /// # Errors
    /// As [`report`](Self::report).
    pub async fn readiness(&self) -> Result<Readiness> {
        self.clerk.check_readiness(|| self.report(), READINESS_TIMEOUT).await
    }

    /// This node's metrics in the Prometheus text format 0.0.4, which can be appended to an application's own. Needs the feature
    /// `metrics`.
    ///
    /// # Errors
    /// As [`report`](Self::report).
    #[cfg(feature = "metrics")]
    pub async fn metrics_text(&self) -> Result<String> {
        let text =
            prometheus_text::encode_prometheus_text(&self.report().await?, &self.shared, self.expects_peers);
        text.map_err(|error| Error::Protocol(format!("the metrics cannot be encoded: {error}")))
    }

    /// A stream of the leader and the members: as they are now, and after each change.
    pub fn changes(&self) -> ClusterChanges {
        if self.clerk.is_forked() {
            return ClusterChanges::ended();
        }
        ClusterChanges::new(self.views.clone())
    }

    /// Whether the node has stopped.
    pub fn has_stopped(&self) -> bool {
        self.clerk.is_forked() || *self.stopped.borrow() || self.stopped.has_changed().is_err()
    }

    /// Each member's id, and whether this node has a connection to it.
    #[cfg(feature = "http")]
    pub(crate) fn connections(&self) -> Vec<(u64, bool)> {
        let ids = Vec::from_iter(self.views.borrow().members.iter().map(|member| member.id));
        let is_connected = |id| self.shared.connected_peer(raftmap_storage::types::NodeId(id)).is_some();
        ids.into_iter().map(|id| (id, is_connected(id))).collect()
    }

    /// As [`Node::stop_reason`](crate::Node::stop_reason).
    pub(crate) async fn stop_reason(&self) -> Option<StopReason> {
        if self.clerk.is_forked() {
            return Some(StopReason::Forked);
        }
        let mut ended = self.stopped.clone();
        // The thread that sets the flag owns the sender, so a closed channel also means that the node has stopped.
        let _gone = ended.wait_for(|ended| *ended).await;
        self.shared.fault()
    }

    /// Why this node serves no read, if it can tell.
    pub(super) async fn not_ready_error(&self) -> Option<Error> {
        let report = tokio::time::timeout(NOT_READY_REASON_QUERY_TIMEOUT, self.report()).await.ok()?.ok()?;
        match report.readiness(None) {
            verdict @ Readiness::NotAMember { .. } => Some(Error::NotReady { why: verdict.to_string() }),
            _ => report.status.leader.is_none().then_some(Error::NoLeader),
        }
    }

    pub(crate) async fn status(&self) -> Result<NodeStatus> {
        match self.request(RequestBody::Status).await? {
            ResponseBody::Status(status) => Ok(*status),
            other => Err(Error::Protocol(format!("unexpected response to a status request: {other:?}"))),
        }
    }

    pub(super) async fn request(&self, body: RequestBody) -> Result<ResponseBody> {
        self.clerk.check_usable()?;
        self.await_unless_stopped(self.request_retrying_busy(body)).await
    }

    pub(super) async fn await_unless_stopped(
        &self,
        response: impl Future<Output = Result<ResponseBody>>,
    ) -> Result<ResponseBody> {
        let mut ended = self.stopped.clone();
        let response = tokio::select! {
            response = response => response,
            // The thread that sets the flag owns the sender, so a closed channel also means that the node has stopped.
            _ = ended.wait_for(|ended| *ended) => Err(Error::Stopped),
        };
        response.map_err(|error| self.shared.failure.explain(error))
    }

    /// A private map waits for room in a full queue, as its calls do.
    async fn request_retrying_busy(&self, body: RequestBody) -> Result<ResponseBody> {
        let Some(clients) = &self.clients else { return self.clerk.ask_host(body).await };
        loop {
            match clients.request(body.clone()).await {
                Err(Error::Busy(_)) if self.clerk.is_private() => {
                    tokio::time::sleep(MONITOR_BUSY_RETRY_DELAY).await
                }
                response => return response,
            }
        }
    }
}
