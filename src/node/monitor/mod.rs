//! Lets an application observe its node: the node's report, its readiness, its metrics, and changes of the cluster.
//!
//! A [`Monitor`] gets most answers by sending ordinary requests to the node in its own process. A
//! [shared map](crate::hosting::sharing) and a *shared member* are the exceptions. Several processes have them open,
//! and only one runs the node, so their monitors send the requests to that process.

mod changes;
#[cfg(feature = "metrics")]
mod prometheus_text;
mod ready;

use std::sync::Arc;
use std::time::Duration;

pub use self::changes::ClusterChanges;
use super::Backing;
use crate::clerk::Clerk;
use crate::clerk::error::{Error, Result};
use crate::hosting::member_access::MemberAccess;
use crate::replica::machine::stall::HANGING_LOG_MESSAGE;
use crate::replica::stop::StopReason;
use crate::server::io::node_state::SharedNodeState;
use crate::server::io::signals::NodeSignals;
use crate::server::running::NodeLink;
use crate::wire::client::{Metrics, NodeStatus, RequestBody, ResponseBody};
use crate::wire::members::{Address, MemberStatus};
use crate::wire::report::{NodeReport, Readiness};

/// How long a readiness check waits for a quorum to confirm the leader, and for this node to catch up.
const READINESS_TIMEOUT: Duration = Duration::from_secs(1);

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
    /// The node's own client, which makes the read for a readiness check, and has the deadline of all calls.
    clerk: Clerk,
    id: u64,
    access: NodeAccess,
    signals: NodeSignals,
    /// The endpoint for asking other members under this node's identity. `None` for a map without a network.
    #[cfg_attr(not(feature = "http"), expect(dead_code))]
    pub(crate) endpoint: Option<raftmap_net::ClientEndpoint>,
    /// The address on which the node listens.
    pub(crate) listen: Address,
    /// Whether the node's options name another node.
    #[cfg_attr(not(feature = "metrics"), expect(dead_code))]
    expects_peers: bool,
}

/// How a monitor's requests reach the node.
#[derive(Clone, Debug)]
enum NodeAccess {
    /// Directly, because the node is in this process.
    Own(NodeLink),
    /// Through the client, whose server is the host of a shared map.
    Host,
    /// In whichever process runs a shared member.
    SharedMember(Arc<MemberAccess>),
}

impl Monitor {
    pub(super) fn new(backing: &Backing) -> Self {
        let (clerk, signals, access, endpoint) = match backing {
            Backing::Owns(node) => {
                let endpoint = node.network.as_ref().map(|network| network.endpoint.clone());
                (&node.clerk, &node.link.signals, NodeAccess::Own(node.link.clone()), endpoint)
            }
            Backing::Follows(node) => {
                let endpoint = node.member.as_ref().and_then(|member| member.endpoint());
                let access = node.member.clone().map_or(NodeAccess::Host, NodeAccess::SharedMember);
                (&node.clerk, &node.signals, access, endpoint)
            }
        };

        let options = backing.options();
        Self {
            clerk: clerk.clone(),
            id: options.config.id,
            access,
            signals: signals.clone(),
            endpoint,
            listen: options.config.listen.into(),
            expects_peers: options.lists_other_nodes(),
        }
    }

    /// Returns the node's own client.
    pub(super) fn clerk(&self) -> &Clerk {
        &self.clerk
    }

    /// Returns a monitor whose calls fail after `deadline`. By default they have the deadline of the node's own calls.
    #[must_use]
    pub fn with_deadline(&self, deadline: Duration) -> Self {
        Self { clerk: self.clerk.with_deadline(deadline), ..self.clone() }
    }

    /// Returns all that this node reports about itself.
    ///
    /// # Errors
    /// The node has stopped, or has not answered within the [deadline](Self::with_deadline). [`Error::Busy`]: too many
    /// requests are queued.
    pub async fn report(&self) -> Result<NodeReport> {
        self.within_deadline(self.request_report()).await
    }

    async fn request_report(&self) -> Result<NodeReport> {
        let mut report = match self.request(RequestBody::Report).await? {
            ResponseBody::Report(report) => *report,
            other => {
                return Err(Error::Protocol(format!("unexpected response to a report request: {other:?}")));
            }
        };
        report.add_members(self.request(RequestBody::Members).await?);
        Ok(report)
    }

    /// Checks whether this node is ready to serve. The check costs one linearizable read, and takes about a second if
    /// the node is not ready.
    ///
    /// # Errors
    /// As [`report`](Self::report).
    pub async fn readiness(&self) -> Result<Readiness> {
        self.verdict_of(self.clerk.check_readiness(|| self.request_report(), self.readiness_timeout())).await
    }

    /// Checks whether this node is ready, and the next member of a rolling restart may stop: what
    /// [`Node::wait_ready`](crate::Node::wait_ready) waits for. The check fails on every member of three while one is
    /// down, so route requests by [`readiness`](Self::readiness) instead.
    ///
    /// # Errors
    /// As [`report`](Self::report).
    pub async fn cluster_readiness(&self) -> Result<Readiness> {
        self.verdict_of(
            self.clerk.check_cluster_readiness(|| self.request_report(), self.readiness_timeout()),
        )
        .await
    }

    /// Returns how long a check waits for the cluster. Half of a short deadline is left for finding the verdict.
    fn readiness_timeout(&self) -> Duration {
        READINESS_TIMEOUT.min(self.clerk.deadline() / 2)
    }

    /// Returns the verdict of `check`, or names the disk if a hanging write keeps the node from answering.
    async fn verdict_of(&self, check: impl Future<Output = Result<Readiness>>) -> Result<Readiness> {
        let verdict = self.await_unless_replica_hangs(self.within_deadline(check)).await?;
        Ok(verdict.unwrap_or_else(|| Readiness::NotAMember { waits_for: Some(HANGING_LOG_MESSAGE.into()) }))
    }

    /// Returns this node's metrics in the Prometheus text format 0.0.4, which an application can append to its own
    /// metrics. Needs the feature `metrics`. The histograms of a shared member come only from the process that runs it,
    /// and a shared map has none.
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
        ClusterChanges::new(self.signals.views.clone())
    }

    /// Returns whether the node has stopped. In a forked child, the parent's node counts as stopped.
    pub fn has_stopped(&self) -> bool {
        self.clerk.is_forked() || self.signals.has_stopped()
    }

    /// Returns whether this process runs the member at the moment. See [`Node::runs_member`](crate::Node::runs_member).
    pub fn runs_member(&self) -> bool {
        match &self.access {
            _ if self.has_stopped() => false,
            NodeAccess::Own(_) => !self.clerk.is_private(),
            NodeAccess::Host => false,
            NodeAccess::SharedMember(access) => access.node_in_this_process().is_some(),
        }
    }

    /// Returns the state of the node's threads, or `None` for a shared map and if another process runs the member.
    pub(crate) fn node_state(&self) -> Option<Arc<SharedNodeState>> {
        match &self.access {
            NodeAccess::Own(link) => Some(link.shared.clone()),
            NodeAccess::Host => None,
            NodeAccess::SharedMember(access) => Some(access.node_in_this_process()?.link.shared.clone()),
        }
    }

    /// Returns the members as the node has last published them, without a request.
    pub(crate) fn published_members(&self) -> Vec<MemberStatus> {
        self.signals.views.borrow().members.clone()
    }

    /// Returns each member's id, and whether this node has a connection to that member.
    #[cfg(feature = "http")]
    pub(crate) fn connections(&self) -> Vec<(u64, bool)> {
        let Some(state) = self.node_state() else { return Vec::new() };
        let ids = Vec::from_iter(self.signals.views.borrow().members.iter().map(|member| member.id));
        let is_connected = |id| state.connected_peer(raftmap_storage::types::NodeId(id)).is_some();
        ids.into_iter().map(|id| (id, is_connected(id))).collect()
    }

    /// Waits until the node has stopped, and returns why. See [`Node::stop_reason`](crate::Node::stop_reason).
    pub async fn stop_reason(&self) -> Option<StopReason> {
        if self.clerk.is_forked() {
            return Some(StopReason::Forked);
        }

        self.signals.stop_reason().await
    }

    pub(crate) async fn status(&self) -> Result<NodeStatus> {
        match self.within_deadline(self.request(RequestBody::Status)).await? {
            ResponseBody::Status(status) => Ok(*status),
            other => Err(Error::Protocol(format!("unexpected response to a status request: {other:?}"))),
        }
    }

    pub(crate) async fn metrics(&self) -> Result<Metrics> {
        match self.within_deadline(self.request(RequestBody::Metrics)).await? {
            ResponseBody::Metrics(metrics) => Ok(metrics),
            other => Err(Error::Protocol(format!("unexpected response to a metrics request: {other:?}"))),
        }
    }

    /// Waits for `call`, but no longer than the deadline.
    async fn within_deadline<T>(&self, call: impl Future<Output = Result<T>>) -> Result<T> {
        self.clerk.check_usable()?;
        if !self.clerk.has_deadline() {
            return call.await;
        }

        let deadline = self.clerk.deadline();
        tokio::time::timeout(deadline, call).await.unwrap_or_else(|_| match &self.access {
            NodeAccess::SharedMember(access) => Err(access.silence_error()),
            NodeAccess::Own(_) | NodeAccess::Host => Err(Error::NoAnswer { deadline }),
        })
    }

    /// Sends a request to the node, and waits for the response or for the node to stop.
    pub(crate) async fn request(&self, body: RequestBody) -> Result<ResponseBody> {
        self.clerk.check_usable()?;
        match &self.access {
            NodeAccess::Own(link) => link.request(body).await,
            NodeAccess::Host => self.signals.await_unless_stopped(self.clerk.ask_host(body)).await,
            NodeAccess::SharedMember(access) => self.signals.await_unless_stopped(access.request(body)).await,
        }
    }

    /// Waits for `response`. Returns `None` instead if the replica, which would have to respond, runs in this process
    /// and hangs in a write to the log.
    async fn await_unless_replica_hangs<T>(
        &self,
        response: impl Future<Output = Result<T>>,
    ) -> Result<Option<T>> {
        self.clerk.check_usable()?;
        let Some(mut hangs) = self.node_state().map(|state| state.is_inline_write_hanging.subscribe()) else {
            return response.await.map(Some);
        };

        // The hang goes first, because the replica's inbox may be full by now, and refuse the request at once.
        tokio::select! {
            biased;
            true = async { hangs.wait_for(|hangs| *hangs).await.is_ok() } => Ok(None),
            response = response => response.map(Some),
        }
    }
}
