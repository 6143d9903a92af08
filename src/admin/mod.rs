//! Administration: queries to a single server, and [`init()`], which bootstraps a cluster.
//!
//! A [`Clerk`] finds the leader and retries. The queries here instead ask exactly the server that is named, whether it
//! leads or not, for its status, its metrics or the digest of its map. Each query opens a connection of its own, and
//! fails if the server does not respond within its timeout.

// | module           | job                                                             |
// |------------------|-----------------------------------------------------------------|
// | `conversation`   | holds a connection to one server, for a series of requests      |
// | `init`           | bootstraps a cluster on nodes with empty data directories       |
// | `init_plan`      | decides the next step of `init`                                 |
// | `init_routes`    | reaches each listed node                                        |
// | `init_addresses` | checks who answers at the addresses that the nodes were given   |
// | `cluster_status` | combines the reports of several servers into a cluster's status |
// | `printable`      | escapes text so that it is safe to display                      |
#[cfg(feature = "json")]
#[doc(hidden)]
pub mod cluster_status;
mod conversation;
mod init;
#[doc(hidden)]
pub mod init_addresses;
#[doc(hidden)]
pub mod init_plan;
#[doc(hidden)]
pub mod init_restored;
mod init_routes;
#[doc(hidden)]
pub mod printable;

use std::net::SocketAddr;
use std::time::Duration;

use raftmap_net::ClientEndpoint;

pub(crate) use self::conversation::AdminConnection;
pub(crate) use self::init::check_member_list;
#[doc(hidden)]
pub use self::init::init_beside;
pub use self::init::{InitError, Initialized, init, init_with_progress};
use crate::clerk::connection::names;
use crate::clerk::error::{Error, Result};
use crate::clerk::{Clerk, ConnectOptions};
use crate::wire::client::{Metrics, NodeStatus, RequestBody, ResponseBody};
use crate::wire::cluster::ClusterInfo;
use crate::wire::members::{Address, Members, NodeInfo};
use crate::wire::report::{NodeReport, Readiness};

/// Returns the status of the node at `server`.
///
/// # Errors
/// [`Error::NoAnswer`] if the node does not respond within `timeout`. Other errors if it refuses, or there is no usable identity.
pub async fn status(server: SocketAddr, options: &ConnectOptions, timeout: Duration) -> Result<NodeStatus> {
    match request_once(server, options, timeout, RequestBody::Status).await? {
        ResponseBody::Status(status) => Ok(*status),
        other => Err(Error::Protocol(format!("unexpected response to a status request: {other:?}"))),
    }
}

/// Returns the metrics of the node at `server`, counted since it started.
///
/// # Errors
/// As [`status`].
pub async fn metrics(server: SocketAddr, options: &ConnectOptions, timeout: Duration) -> Result<Metrics> {
    match request_once(server, options, timeout, RequestBody::Metrics).await? {
        ResponseBody::Metrics(metrics) => Ok(metrics),
        other => Err(Error::Protocol(format!("unexpected response to a metrics request: {other:?}"))),
    }
}

/// Returns the members, as the node at `server` knows them. [`Clerk::members`](crate::Clerk::members) asks the leader,
/// which knows more.
///
/// # Errors
/// As [`status`].
pub async fn members(server: SocketAddr, options: &ConnectOptions, timeout: Duration) -> Result<Members> {
    match request_once(server, options, timeout, RequestBody::Members).await? {
        ResponseBody::Members(members) => Ok(*members),
        other => Err(Error::Protocol(format!("unexpected response to a members request: {other:?}"))),
    }
}

/// Returns what the node at `server` is waiting for, why it is being rebuilt, and which peers it refuses.
///
/// # Errors
/// As [`status`].
pub async fn node_info(server: SocketAddr, options: &ConnectOptions, timeout: Duration) -> Result<NodeInfo> {
    match request_once(server, options, timeout, RequestBody::NodeInfo).await? {
        ResponseBody::NodeInfo(node_info) => Ok(*node_info),
        other => Err(Error::Protocol(format!("unexpected response to a node info request: {other:?}"))),
    }
}

/// Returns which cluster the node at `server` belongs to.
///
/// # Errors
/// As [`status`].
pub async fn cluster_info(
    server: SocketAddr,
    options: &ConnectOptions,
    timeout: Duration,
) -> Result<ClusterInfo> {
    match request_once(server, options, timeout, RequestBody::ClusterInfo).await? {
        ResponseBody::ClusterInfo(info) => Ok(info),
        other => Err(Error::Protocol(format!("unexpected response to a cluster info request: {other:?}"))),
    }
}

/// Returns all that the node at `server` reports about itself, over one connection and within one `timeout`. If the
/// members do not arrive in time, they are left out.
///
/// # Errors
/// As [`status`].
pub async fn report(server: SocketAddr, options: &ConnectOptions, timeout: Duration) -> Result<NodeReport> {
    report_via_endpoint(options.new_endpoint(&[server.into()])?, server, timeout).await
}

/// Returns the report from whichever address of `name` answers, or else a text that describes the failure.
#[cfg(feature = "http")]
pub(crate) async fn report_by_name(
    endpoint: &ClientEndpoint,
    name: &Address,
    timeout: Duration,
) -> Result<NodeReport, String> {
    let report = names::reach_by_name(name, |server| report_via_endpoint(endpoint.clone(), server, timeout));
    report.await.map_err(|unreached| unreached.describe(&format!("{name} does not respond")))
}

/// Returns one address for each server that `name` stands for, or else a text that describes the failure.
///
/// A machine with an IPv4 and an IPv6 address must not count twice, so all addresses are of one family: the one in
/// which a server answers within `timeout`, and otherwise IPv4.
#[doc(hidden)]
pub async fn servers_named(
    name: &Address,
    options: &ConnectOptions,
    timeout: Duration,
) -> Result<Vec<SocketAddr>, String> {
    servers_named_via(name, |server| options.new_endpoint(&[server.into()]).ok(), timeout).await
}

/// Implements [`servers_named`]. `endpoint` returns the endpoint from which an address is dialled, if there is one.
pub(crate) async fn servers_named_via(
    name: &Address,
    endpoint: impl Fn(SocketAddr) -> Option<ClientEndpoint>,
    timeout: Duration,
) -> Result<Vec<SocketAddr>, String> {
    let mut addresses = names::resolve(name).await?;
    let mut uses_ipv4 = addresses.iter().any(SocketAddr::is_ipv4);

    if uses_ipv4 && addresses.iter().any(SocketAddr::is_ipv6) {
        let connect = |server| {
            let endpoint = endpoint(server);
            async move { AdminConnection::connect(server, endpoint.ok_or(())?, timeout).await.map_err(drop) }
        };
        if let Ok(connection) = names::reach_any(&addresses, connect).await {
            uses_ipv4 = connection.server().is_ipv4();
        }
    }

    addresses.retain(|address| address.is_ipv4() == uses_ipv4);
    addresses.sort_unstable();
    Ok(addresses)
}

/// Requests a report like [`report`], through an existing `endpoint`.
async fn report_via_endpoint(
    endpoint: ClientEndpoint,
    server: SocketAddr,
    timeout: Duration,
) -> Result<NodeReport> {
    let PartialReport { report, error } = request_report_parts(endpoint, server, timeout).await;
    report.ok_or_else(|| error.unwrap_or(Error::NoAnswer { deadline: timeout }))
}

/// The result of requesting the parts of a report, which may have ended early.
struct PartialReport {
    /// The report with the parts that have arrived. `None` if nothing has arrived.
    report: Option<NodeReport>,
    /// The error that has ended the requests early, if any.
    error: Option<Error>,
}

/// Requests a report, and then its members.
async fn request_report_parts(
    endpoint: ClientEndpoint,
    server: SocketAddr,
    timeout: Duration,
) -> PartialReport {
    // The report lives outside the future, so that its parts survive a timeout.
    let mut report = None;
    let result = with_timeout(timeout, async {
        let mut connection = AdminConnection::connect(server, endpoint, timeout).await?;
        let report = match connection.request(RequestBody::Report).await? {
            ResponseBody::Report(arrived) => report.insert(*arrived),
            other => {
                return Err(Error::Protocol(format!("unexpected response to a report request: {other:?}")));
            }
        };
        report.add_members(connection.request(RequestBody::Members).await?);
        Ok(())
    })
    .await;

    PartialReport { report, error: result.err() }
}

/// Returns whether the node at `server` is ready to serve. Within `timeout`, a quorum must confirm the leader, and the
/// node must catch up. The caller must be able to reach the leader too.
///
/// # Errors
/// As [`status`].
pub async fn readiness(server: SocketAddr, options: &ConnectOptions, timeout: Duration) -> Result<Readiness> {
    let report = || whole_report(server, options, timeout);
    Clerk::connect(&[server], options)?.check_readiness(report, timeout).await
}

/// Returns whether the node at `server` is [ready](readiness), and the next member of a rolling restart may stop. This is
/// the check of `raftmap status --ready`.
///
/// # Errors
/// As [`status`].
pub async fn cluster_readiness(
    server: SocketAddr,
    options: &ConnectOptions,
    timeout: Duration,
) -> Result<Readiness> {
    let report = || whole_report(server, options, timeout);
    Clerk::connect(&[server], options)?.check_cluster_readiness(report, timeout).await
}

/// Returns the report of the node at `server`, and fails if any part of it does not arrive.
async fn whole_report(server: SocketAddr, options: &ConnectOptions, timeout: Duration) -> Result<NodeReport> {
    match request_report_parts(options.new_endpoint(&[server.into()])?, server, timeout).await {
        PartialReport { report: Some(report), error: None } => Ok(report),
        PartialReport { error, .. } => Err(error.unwrap_or(Error::NoAnswer { deadline: timeout })),
    }
}

/// Returns the applied index of the node at `server`, and the BLAKE3 digest of its map and sessions at that index. The
/// digest is equal on all nodes that have applied the same entries.
///
/// # Errors
/// As [`status`].
pub async fn digest(
    server: SocketAddr,
    options: &ConnectOptions,
    timeout: Duration,
) -> Result<(u64, [u8; 32])> {
    match request_once(server, options, timeout, RequestBody::Digest).await? {
        ResponseBody::Digest { applied, digest } => Ok((applied.0, digest)),
        other => Err(Error::Protocol(format!("unexpected response to a digest request: {other:?}"))),
    }
}

/// Connects to `server`, sends one request, and returns the response, all within `timeout`.
async fn request_once(
    server: SocketAddr,
    options: &ConnectOptions,
    timeout: Duration,
    body: RequestBody,
) -> Result<ResponseBody> {
    let endpoint = options.new_endpoint(&[server.into()])?;
    with_timeout(timeout, async {
        AdminConnection::connect(server, endpoint, timeout).await?.request(body).await
    })
    .await
}

/// Runs `conversation`, and fails with [`Error::NoAnswer`] if it takes longer than `timeout`.
async fn with_timeout<T>(timeout: Duration, conversation: impl Future<Output = Result<T>>) -> Result<T> {
    tokio::select! {
        // Check the timer first. The handshake times out at the same moment, but with a different error.
        biased;
        () = tokio::time::sleep(timeout) => Err(Error::NoAnswer { deadline: timeout }),
        answer = conversation => answer,
    }
}
