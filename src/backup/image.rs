//! Finds a member of the right cluster, and has that member hold an image of the map for one backup.
//!
//! An *image* is a point-in-time view of the map, which the member keeps while the backup downloads it. The image must
//! contain every acknowledged write. The leader therefore confirms a *read index*, a log index that covers all those
//! writes, and the member waits until it has applied the log that far.
//!
//! A client with a node in its own process simply asks that node ([`hold_local_image`]). Any other client has a list of
//! servers, which may name nodes of two clusters, for instance after a restore. A read index means nothing in another
//! cluster, so [`hold_cluster_image`] takes these steps:
//!
//! 1. It asks the leader for the cluster's id, then for a read index, then for the id again. If the id has changed, it
//!    starts over.
//! 2. It ranks the servers, with followers before the leader.
//! 3. It asks one server after another for an image, and accepts the first image that belongs to the cluster.
//!
//! An image belongs to the cluster if its Raft configuration has the cluster's id. A cluster that has started on stored
//! data of *cluster version* 1, and has not risen yet, has no id there. Its server reports the id on request instead.
//!
//! A [`Clerk`] is the ordinary client, which sends its requests to the leader. An [`AdminConnection`] talks to one
//! particular server.

use std::cmp::Reverse;
use std::net::SocketAddr;
use std::time::Duration;

use bytes::Bytes;
use raftmap_net::ClientEndpoint;
use raftmap_storage::snapshot::SnapshotFileHeader;
use raftmap_storage::types::Index;

use super::AttemptError;
use super::files::RebuiltImage;
use crate::admin::AdminConnection;
use crate::clerk::Clerk;
use crate::clerk::connection::direct::LocalNodeConnection;
use crate::clerk::deadline::DeadlineCountdown;
use crate::clerk::error::Error;
use crate::raft::membership::configuration::{ClusterUuid, Configuration};
use crate::wire::client::{RequestBody, ResponseBody};

/// The pause before a request is repeated to a member that lags or has too many backups in progress.
const BACKUP_MEMBER_BUSY_RETRY_DELAY: Duration = Duration::from_millis(50);

/// The number of times that the search for a member may start, if the cluster id changes during the search. The id
/// changes once when a cluster reaches cluster version 2.
const BACKUP_MEMBER_SEARCH_ATTEMPTS_MAX: usize = 3;

/// The longest time that a server may take to report its status. A server that is down must not hold up a call without
/// a deadline.
const BACKUP_MEMBER_STATUS_TIMEOUT_MAX: Duration = Duration::from_secs(60);

/// The cluster that a client talks to, as its leader describes it.
#[derive(Default)]
struct SourceCluster {
    /// The cluster id. `None` if the cluster version is 1 and the leader knows no id.
    id: Option<ClusterUuid>,
    /// The log index of the cluster's newest configuration.
    configured_at: u64,
    /// The leader's address, if it is known.
    leader: Option<SocketAddr>,
}

impl SourceCluster {
    /// Asks the leader of `clerk` to describe its cluster.
    async fn discover(clerk: &Clerk) -> Result<Self, Error> {
        let members = clerk.members().await?;

        // From cluster version 2 on, the id is part of the configuration, as the start of its `origin`. Before that,
        // the leader may report it.
        let id = if members.has_disk_ids() {
            Some(ClusterUuid::from_origin(&members.origin))
        } else {
            clerk.reported_cluster_id().await?
        };

        // The leader has answered, so `members.node` is its id.
        let leader = members.get(members.node).and_then(|leader| leader.address.as_ref()?.socket());
        Ok(Self { id, configured_at: members.index, leader })
    }

    /// Returns the servers to ask for an image, in order, given the ranked `servers` that have responded.
    fn order_servers(&self, mut servers: Vec<SocketAddr>) -> Vec<SocketAddr> {
        // Add the leader as a last resort, because the only listed server may lag.
        if let Some(leader) = self.leader
            && !servers.contains(&leader)
        {
            servers.push(leader);
        }
        servers
    }

    /// Returns whether an image belongs to this cluster. `configuration` is the image's encoded configuration, and
    /// `reported` is the cluster id that the image's node has reported.
    fn is_source_of_image(&self, configuration: &[u8], reported: Option<ClusterUuid>) -> bool {
        match cluster_id_in(configuration) {
            Some(id) => self.id == Some(id),
            // At cluster version 1 the image has no id, so rely on the node's report.
            None => self.id.is_none() || self.id == reported,
        }
    }
}

/// Returns the cluster id in an encoded Raft configuration, or `None` if it has no id or cannot be decoded.
pub(super) fn cluster_id_in(configuration: &[u8]) -> Option<ClusterUuid> {
    Configuration::decode(configuration).ok()?.cluster_id()
}

/// A point-in-time image of the map that is kept for this backup.
pub(super) struct BackupImageHandle {
    pub(super) content: ImageContent,
    /// The header for the backup file, which has the image's log position.
    pub(super) header: SnapshotFileHeader,
    /// The encoded Raft configuration at the image's log position.
    pub(super) configuration: Bytes,
    /// The header's further fields, encoded.
    pub(super) fields: Bytes,
}

impl BackupImageHandle {
    /// Lets go of the image if the host of a shared map holds it, and rebuilds the same image from the map's files.
    pub(super) async fn detach_from_host(self, timeout: Duration) -> Result<Self, AttemptError> {
        let ImageContent::Held { member: BackupMemberConnection::InProcess(node), .. } = &self.content else {
            return Ok(self);
        };
        let Some(files) = node.shared_files() else { return Ok(self) };

        drop(self.content);
        let rebuilt = tokio::time::timeout(timeout, RebuiltImage::open(files, self.header.position)).await;
        let image = rebuilt.map_err(|_| Error::NoAnswer { deadline: timeout })??;
        Ok(Self { content: ImageContent::Rebuilt(image), ..self })
    }
}

/// Where the content of an image comes from.
pub(super) enum ImageContent {
    /// A member holds the image, and knows it by the number `image`.
    Held { member: BackupMemberConnection, image: u64 },
    /// This process reads the files of a shared map.
    Rebuilt(RebuiltImage),
}

impl ImageContent {
    /// Returns the next part, which begins at `offset`, and the rest of the content unless that part is the last.
    pub(super) async fn next_part(
        self,
        offset: u64,
        timeout: Duration,
    ) -> Result<(Bytes, Option<Self>), AttemptError> {
        match self {
            Self::Held { mut member, image } => {
                let request = RequestBody::Part { image, offset };
                match request_retrying_while_busy(&mut member, request, timeout).await? {
                    ResponseBody::Part { bytes, last } => {
                        Ok((bytes, (!last).then_some(Self::Held { member, image })))
                    }
                    other => Err(unexpected_response(&other).into()),
                }
            }
            Self::Rebuilt(image) => {
                let part = tokio::time::timeout(timeout, image.next_part()).await;
                let (bytes, rest) = part.map_err(|_| Error::NoAnswer { deadline: timeout })??;
                Ok((bytes, rest.map(Self::Rebuilt)))
            }
        }
    }
}

/// A connection to the member that provides the image.
pub(super) enum BackupMemberConnection {
    Remote(AdminConnection),
    InProcess(LocalNodeConnection),
}

impl BackupMemberConnection {
    /// Sends one request, and waits for its response.
    async fn request(&mut self, body: RequestBody) -> Result<ResponseBody, Error> {
        match self {
            Self::Remote(member) => member.request(body).await,
            Self::InProcess(node) => node.request(body).await,
        }
    }

    /// Asks the member for an image that covers the log up to `at_least`. Retries for up to `timeout` while the member
    /// lags or is busy.
    async fn request_image(mut self, at_least: Index, timeout: Duration) -> Result<BackupImageHandle, Error> {
        match request_retrying_while_busy(&mut self, RequestBody::Image { at_least }, timeout).await? {
            ResponseBody::Image { image, position, cluster, membership, configuration, fields } => {
                Ok(BackupImageHandle {
                    content: ImageContent::Held { member: self, image },
                    header: SnapshotFileHeader { position, cluster, membership },
                    configuration,
                    fields,
                })
            }
            other => Err(unexpected_response(&other)),
        }
    }
}

/// A function that returns the local QUIC endpoint from which to connect to a given server.
type EndpointFactory<'a> = &'a (dyn Fn(SocketAddr) -> Result<ClientEndpoint, Error> + Sync);

/// Gets an image from `node`, the local node of `clerk`, once that node has applied all acknowledged writes.
pub(super) async fn hold_local_image(
    clerk: &Clerk,
    node: LocalNodeConnection,
) -> Result<BackupImageHandle, Error> {
    let at_least = Index(clerk.read_index().await?);
    let held = BackupMemberConnection::InProcess(node).request_image(at_least, clerk.call_timeout()).await?;

    // The image must come from the cluster that the client has been using.
    match (cluster_id_in(&held.configuration), clerk.cluster_id()) {
        (Some(of_image), Some(of_client)) if of_image != of_client => Err(Error::ClusterChanged),
        _ => Ok(held),
    }
}

/// Gets an image from one of the servers that `clerk` knows.
pub(super) async fn hold_backup_image_remotely(clerk: &Clerk) -> Result<BackupImageHandle, Error> {
    // Make a read first. If no server can be reached, its error says why, whereas the name lookups below ignore their
    // errors.
    clerk.read_index().await?;

    // Resolve the names of the servers. A client without an endpoint has no network.
    let (names, endpoint) = clerk.remote_servers();
    let mut servers = Vec::new();
    let endpoint = endpoint.ok_or(Error::Stopped)?;
    for name in names {
        let named = crate::admin::servers_named_via(&name, |_| Some(endpoint.clone()), clerk.call_timeout());
        servers.extend(named.await.unwrap_or_default());
    }

    let (held, _cluster_id) =
        hold_cluster_image(clerk, &servers, &|_| Ok(endpoint.clone()), clerk.call_timeout()).await?;
    Ok(held)
}

/// Gets an image with all acknowledged writes of the cluster that `clerk` talks to. Also returns that cluster's id, if
/// it is known.
pub(super) async fn hold_cluster_image(
    clerk: &Clerk,
    servers: &[SocketAddr],
    endpoints: EndpointFactory<'_>,
    timeout: Duration,
) -> Result<(BackupImageHandle, Option<ClusterUuid>), Error> {
    for _ in 0..BACKUP_MEMBER_SEARCH_ATTEMPTS_MAX {
        let cluster = SourceCluster::discover(clerk).await?;
        // The image must also cover the configuration from which the id was taken.
        let at_least = Index(clerk.read_index().await?.max(cluster.configured_at));

        // A read index is valid only in the cluster that returned it.
        if SourceCluster::discover(clerk).await?.id != cluster.id {
            continue;
        }

        let held = hold_member_image(&cluster, servers, endpoints, timeout, at_least).await;

        // If the id has changed meanwhile, the members were compared with an outdated id. Start over.
        if held.is_err() && SourceCluster::discover(clerk).await.is_ok_and(|now| now.id != cluster.id) {
            continue;
        }
        return Ok((held?, cluster.id));
    }

    Err(Error::Protocol("the cluster id keeps changing: name the servers of one cluster".into()))
}

/// Returns the servers that answer a status request. Followers come first, and among them the follower that has applied
/// the most. Fails with the last error if no server answers.
async fn rank_servers_followers_first(
    servers: &[SocketAddr],
    endpoints: EndpointFactory<'_>,
    timeout: Duration,
) -> Result<Vec<SocketAddr>, Error> {
    let mut found = Vec::new();
    let mut failed = None;

    for server in servers {
        match request_status(*server, endpoints, timeout).await {
            Ok(ResponseBody::Status(status)) => {
                let rank = (status.role != "follower", Reverse(status.applied));
                found.push((rank, *server));
            }
            Ok(other) => failed = Some(unexpected_response(&other)),
            Err(error) => failed = Some(error),
        }
    }

    // Sort followers first (`false` is lower than `true`), then by descending applied index.
    found.sort();
    match failed {
        Some(error) if found.is_empty() => Err(error),
        _ => Ok(found.into_iter().map(|(_rank, server)| server).collect()),
    }
}

/// Asks `server` for its status, over a new connection.
async fn request_status(
    server: SocketAddr,
    endpoints: EndpointFactory<'_>,
    timeout: Duration,
) -> Result<ResponseBody, Error> {
    let timeout = timeout.min(BACKUP_MEMBER_STATUS_TIMEOUT_MAX);
    let mut connection = AdminConnection::connect(server, endpoints(server)?, timeout).await?;
    connection.request(RequestBody::Status).await
}

/// Gets an image that covers the log up to `at_least` from the first member of `cluster` that provides one. Fails with
/// the error of the last server that was asked.
async fn hold_member_image(
    cluster: &SourceCluster,
    servers: &[SocketAddr],
    endpoints: EndpointFactory<'_>,
    timeout: Duration,
    at_least: Index,
) -> Result<BackupImageHandle, Error> {
    let ranked = rank_servers_followers_first(servers, endpoints, timeout).await?;

    let mut failed = Error::NoAnswer { deadline: timeout };
    for server in cluster.order_servers(ranked) {
        match hold_image_on_server(cluster, server, endpoints, timeout, at_least).await {
            Ok(held) => return Ok(held),
            // This member may lag. Try the next member.
            Err(error) => failed = error,
        }
    }
    Err(failed)
}

/// Gets an image that covers the log up to `at_least` from `server`. Fails if `server` is no member of `cluster`.
async fn hold_image_on_server(
    cluster: &SourceCluster,
    server: SocketAddr,
    endpoints: EndpointFactory<'_>,
    timeout: Duration,
    at_least: Index,
) -> Result<BackupImageHandle, Error> {
    let mut member = AdminConnection::connect(server, endpoints(server)?, timeout).await?;

    // Ask for the server's cluster id, which an image at cluster version 1 lacks.
    let reported = match member.request(RequestBody::ClusterInfo).await? {
        ResponseBody::ClusterInfo(info) => info.cluster_id,
        other => return Err(unexpected_response(&other)),
    };

    // Refuse a node of another cluster before asking for its image, because it may never reach `at_least`.
    if let (Some(ours), Some(theirs)) = (cluster.id, reported)
        && ours != theirs
    {
        return Err(other_cluster_error(server));
    }

    let held = BackupMemberConnection::Remote(member).request_image(at_least, timeout).await?;
    if !cluster.is_source_of_image(&held.configuration, reported) {
        return Err(other_cluster_error(server));
    }
    Ok(held)
}

/// Returns the error for a server that cannot show that it belongs to the cluster that is being backed up.
fn other_cluster_error(server: SocketAddr) -> Error {
    Error::Protocol(format!("{server} does not report the id of this cluster"))
}

/// Sends a request to `member`, and repeats it for up to `timeout` while the member is busy or lags.
async fn request_retrying_while_busy(
    member: &mut BackupMemberConnection,
    body: RequestBody,
    timeout: Duration,
) -> Result<ResponseBody, Error> {
    let deadline = DeadlineCountdown::start(timeout);
    loop {
        match member.request(body.clone()).await {
            Err(Error::Busy(_)) if !deadline.remaining().is_zero() => {
                tokio::time::sleep(BACKUP_MEMBER_BUSY_RETRY_DELAY).await
            }
            Err(Error::Busy(_)) => {
                return Err(Error::Busy(
                    "other backups are running already, or the node is still catching up: try again",
                ));
            }
            answer => return answer,
        }
    }
}

/// Returns the error for a response of the wrong kind.
fn unexpected_response(answer: &ResponseBody) -> Error {
    Error::Protocol(format!("unexpected response to a backup request: {answer:?}"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::clerk::ConnectOptions;

    /// The other cluster has applied more, so its node is asked first.
    #[tokio::test(flavor = "multi_thread")]
    async fn a_backup_is_not_taken_from_a_node_of_another_cluster() {
        let dir = tempfile::tempdir().unwrap();
        let timeout = Duration::from_secs(60);
        let servers: Vec<SocketAddr> = crate::free_addresses(2).unwrap().into_values().collect();
        let start = |name, address| {
            let config = crate::NodeConfig::new(1, dir.path().join(name), address);
            crate::Node::start(crate::NodeOptions::of(config).standalone())
        };
        let (ours, theirs) =
            tokio::try_join!(start("ours", servers[0]), start("theirs", servers[1])).unwrap();
        ours.with_deadline(timeout).put("key", "ours").await.unwrap();
        for _ in 0..10 {
            theirs.with_deadline(timeout).put("key", "theirs").await.unwrap();
        }
        let options = ConnectOptions::default();
        let clerk = Clerk::connect(&servers[..1], &options).unwrap().with_deadline(timeout);
        let endpoint = |server: SocketAddr| Ok(options.new_endpoint(&[server.into()])?);
        let (held, id) = hold_cluster_image(&clerk, &servers, &endpoint, timeout).await.unwrap();
        let expected = crate::admin::cluster_info(servers[0], &options, timeout).await.unwrap().cluster_id;
        assert!(expected.is_some());
        assert_eq!((id, cluster_id_in(&held.configuration)), (expected, expected));
        tokio::try_join!(ours.shutdown(), theirs.shutdown()).unwrap();
    }

    #[test]
    fn a_backup_image_is_accepted_only_with_the_expected_cluster_id() {
        use raftmap_storage::types::{DiskId, NodeId};

        use crate::raft::membership::configuration::{Member, Role};
        let [ours, theirs] = [1, 2].map(|byte| ClusterUuid::from_bytes([byte; 16]));
        let configuration = |id: ClusterUuid| {
            let member = Member { disk: DiskId([1; 16]), role: Role::Voter, address: "a:1".parse().ok() };
            let members = [(NodeId(1), member)].into();
            Configuration {
                origin: id.concat_with_parent_id(None),
                members,
                ..Configuration::from_bootstrap_voters(&[].into())
            }
            .encode()
            .unwrap()
        };
        let known = SourceCluster { id: Some(ours), ..SourceCluster::default() };
        let unknown = SourceCluster::default();
        assert!(
            known.is_source_of_image(&configuration(ours), None)
                && !known.is_source_of_image(&configuration(theirs), None)
        );
        assert!(
            known.is_source_of_image(&[], Some(ours))
                && !known.is_source_of_image(&[], Some(theirs))
                && !known.is_source_of_image(&[], None)
        );
        assert!(
            unknown.is_source_of_image(&[], None)
                && !unknown.is_source_of_image(&configuration(theirs), None)
        );
    }

    #[test]
    fn a_backup_asks_an_unlisted_leader_last() {
        let [leader, follower] = [1, 2].map(|port| SocketAddr::from(([127, 0, 0, 1], port)));
        let cluster = SourceCluster { leader: Some(leader), ..SourceCluster::default() };
        assert_eq!(cluster.order_servers(vec![follower]), [follower, leader]);
        assert_eq!(cluster.order_servers(vec![follower, leader]), [follower, leader]);
    }
}
