//! Finds a member of the right cluster, and has it hold a point-in-time image of the map for one backup.

use std::cmp::Reverse;
use std::net::SocketAddr;
use std::time::Duration;

use bytes::Bytes;
use raftmap_net::ClientEndpoint;
use raftmap_process::runtime::lookup_host;
use raftmap_storage::snapshot::SnapshotFileHeader;
use raftmap_storage::types::Index;

use crate::admin::AdminConnection;
use crate::clerk::Clerk;
use crate::clerk::connection::direct::LocalNodeConnection;
use crate::clerk::deadline::DeadlineCountdown;
use crate::clerk::error::Error;
use crate::raft::membership::configuration::{ClusterUuid, Configuration};
use crate::wire::client::{RequestBody, ResponseBody};

/// Between two requests to a member that lags, or has too many backups in progress.
const BACKUP_MEMBER_BUSY_RETRY_DELAY: Duration = Duration::from_millis(50);
/// Attempts to find a member while the cluster id changes, which it does once on reaching cluster version 2.
const BACKUP_MEMBER_SEARCH_ATTEMPTS_MAX: usize = 3;
/// How long a server may take to report its status, at most: one that is down must not hold up a call without a deadline.
const BACKUP_MEMBER_STATUS_TIMEOUT_MAX: Duration = Duration::from_secs(60);

/// The cluster that a client talks to, as its leader describes it.
#[derive(Default)]
struct SourceCluster {
    /// `None`: the cluster version is 1, and the leader runs version 0.2.0 or earlier or knows no id.
    id: Option<ClusterUuid>,
    /// The index of its newest configuration.
    configured_at: u64,
    /// The addresses of its members, as far as they are known.
    members: Vec<SocketAddr>,
    leader: Option<SocketAddr>,
}

impl SourceCluster {
    async fn discover(clerk: &Clerk) -> Result<Self, Error> {
        let members = match clerk.members().await {
            // Version 0.1.0 cannot list the members.
            Err(Error::Unsupported(_)) => return Ok(Self::default()),
            members => members?,
        };
        let id = match members.cluster_version().has_dynamic_membership() {
            true => Some(ClusterUuid::from_origin(&members.origin)),
            false => clerk.reported_cluster_id().await?,
        };
        let address = |id| members.get(id)?.address.as_ref()?.socket();
        let addresses = members.members.iter().filter_map(|member| address(member.id)).collect();
        Ok(Self { id, configured_at: members.index, members: addresses, leader: address(members.node) })
    }

    /// The servers to ask, in order.
    fn order_servers(&self, mut servers: Vec<SocketAddr>) -> Vec<SocketAddr> {
        if self.id.is_some() {
            // At cluster version 1 a follower on 0.2.0 or earlier cannot report the id, and it may be the only listed server.
            let leader = self.leader.filter(|leader| !servers.contains(leader));
            servers.extend(leader);
        } else if servers.iter().any(|server| self.members.contains(server)) {
            // Without an id, only its address shows that a server is a member.
            servers.retain(|server| self.members.contains(server));
        }
        servers
    }

    /// Whether a snapshot with `configuration`, from a node that reported the cluster id `reported`, belongs to this cluster.
    fn is_origin_of_snapshot(&self, configuration: &[u8], reported: Option<ClusterUuid>) -> bool {
        match cluster_id_in(configuration) {
            Some(id) => self.id == Some(id),
            None => self.id.is_none() || self.id == reported,
        }
    }
}

pub(super) fn cluster_id_in(configuration: &[u8]) -> Option<ClusterUuid> {
    Configuration::decode(configuration).ok()?.cluster_id()
}

/// A point-in-time image of the map that a member keeps for this backup.
pub(super) struct BackupImageHandle {
    pub(super) member: BackupMemberConnection,
    /// The image's number on that member.
    pub(super) image: u64,
    pub(super) header: SnapshotFileHeader,
    pub(super) configuration: Bytes,
}

/// A connection to the member that provides the image.
pub(super) enum BackupMemberConnection {
    Remote(AdminConnection),
    InProcess(LocalNodeConnection),
}

impl BackupMemberConnection {
    async fn ask(&mut self, ask: RequestBody) -> Result<ResponseBody, Error> {
        match self {
            Self::Remote(member) => member.request(ask).await,
            Self::InProcess(node) => node.request(ask).await,
        }
    }

    async fn request_image(mut self, at_least: Index, timeout: Duration) -> Result<BackupImageHandle, Error> {
        match request_retrying_while_busy(&mut self, RequestBody::Image { at_least }, timeout).await? {
            ResponseBody::Image { image, position, cluster, membership, configuration } => {
                Ok(BackupImageHandle {
                    member: self,
                    image,
                    header: SnapshotFileHeader { position, cluster, membership },
                    configuration,
                })
            }
            other => Err(unexpected_response(&other)),
        }
    }
}

/// Gives the endpoint with which to connect to a server.
type EndpointFactory<'a> = &'a (dyn Fn(SocketAddr) -> Result<ClientEndpoint, Error> + Sync);

/// Gets an image from the node of `clerk`, once that has applied all acknowledged writes.
pub(super) async fn hold_local_image(
    clerk: &Clerk,
    node: LocalNodeConnection,
) -> Result<BackupImageHandle, Error> {
    let at_least = Index(clerk.read_index().await?);
    let held = BackupMemberConnection::InProcess(node).request_image(at_least, clerk.call_timeout()).await?;
    match cluster_id_in(&held.configuration).zip(clerk.cluster_id()) {
        Some((own, used)) if own != used => Err(Error::ClusterChanged),
        Some(_) | None => Ok(held),
    }
}

/// Gets an image from one of the servers that `clerk` knows.
pub(super) async fn hold_backup_image_remotely(clerk: &Clerk) -> Result<BackupImageHandle, Error> {
    // Tells why no server can be reached, which the lookups would hide.
    clerk.read_index().await?;
    let (names, endpoint) = clerk.remote_servers();
    let mut servers = Vec::new();
    let endpoint = endpoint.ok_or(Error::Stopped)?;
    for name in names {
        servers.extend(lookup_host(name.as_str()).await.into_iter().flatten());
    }
    Ok(hold_cluster_image(clerk, &servers, &|_| Ok(endpoint.clone()), clerk.call_timeout()).await?.0)
}

/// Gets an image with all acknowledged writes of the cluster that `clerk` talks to, and that cluster's id.
pub(super) async fn hold_cluster_image(
    clerk: &Clerk,
    servers: &[SocketAddr],
    endpoints: EndpointFactory<'_>,
    timeout: Duration,
) -> Result<(BackupImageHandle, Option<ClusterUuid>), Error> {
    for _ in 0..BACKUP_MEMBER_SEARCH_ATTEMPTS_MAX {
        let target = SourceCluster::discover(clerk).await?;
        let at_least = Index(clerk.read_index().await?.max(target.configured_at));
        // A read index is valid only in the cluster that returned it.
        if SourceCluster::discover(clerk).await?.id != target.id {
            continue;
        }
        match hold_member_image(&target, servers, endpoints, timeout, at_least).await {
            Err(_) if SourceCluster::discover(clerk).await.is_ok_and(|now| now.id != target.id) => {}
            held => return Ok((held?, target.id)),
        }
    }
    Err(Error::Protocol("the cluster id keeps changing: name the servers of one cluster".into()))
}

/// The servers that respond: followers first, the one with the highest applied index at the front.
async fn rank_servers_followers_first(
    servers: &[SocketAddr],
    endpoints: EndpointFactory<'_>,
    timeout: Duration,
) -> Result<Vec<SocketAddr>, Error> {
    let mut found = Vec::new();
    let mut failed = None;
    for server in servers {
        let status = async {
            AdminConnection::connect(
                *server,
                endpoints(*server)?,
                timeout.min(BACKUP_MEMBER_STATUS_TIMEOUT_MAX),
            )
            .await?
            .request(RequestBody::Status)
            .await
        };
        match status.await {
            Ok(ResponseBody::Status(status)) => {
                found.push((status.role != "follower", Reverse(status.applied), *server))
            }
            Ok(other) => failed = Some(unexpected_response(&other)),
            Err(error) => failed = Some(error),
        }
    }
    found.sort();
    match failed {
        Some(error) if found.is_empty() => Err(error),
        _ => Ok(found.into_iter().map(|(_, _, server)| server).collect()),
    }
}

/// Gets an image from the first member of `target` that provides one.
async fn hold_member_image(
    target: &SourceCluster,
    servers: &[SocketAddr],
    endpoints: EndpointFactory<'_>,
    timeout: Duration,
    at_least: Index,
) -> Result<BackupImageHandle, Error> {
    let mut failed = Error::NoAnswer { deadline: timeout };
    for server in target.order_servers(rank_servers_followers_first(servers, endpoints, timeout).await?) {
        let begin = || async move { AdminConnection::connect(server, endpoints(server)?, timeout).await };
        let foreign = || Error::Protocol(format!("{server} does not report the id of this cluster"));
        let held = async {
            let mut member = begin().await?;
            let reported = match member.request(RequestBody::ClusterInfo).await {
                Ok(ResponseBody::ClusterInfo(info)) => info.cluster_id,
                Ok(other) => return Err(unexpected_response(&other)),
                // Versions up to 0.2.0 may close the connection after a request that they cannot decode.
                Err(Error::Unsupported(_)) => {
                    member = begin().await?;
                    None
                }
                Err(error) => return Err(error),
            };
            // A node of another cluster may never reach `at_least`, so this does not wait for its image.
            if target.id.zip(reported).is_some_and(|(ours, theirs)| ours != theirs) {
                return Err(foreign());
            }
            let held = BackupMemberConnection::Remote(member).request_image(at_least, timeout).await?;
            if target.is_origin_of_snapshot(&held.configuration, reported) {
                Ok(held)
            } else {
                Err(foreign())
            }
        };
        match held.await {
            Ok(held) => return Ok(held),
            // This member may run an old version, or lag: try the next one.
            Err(error) => failed = error,
        }
    }
    Err(failed)
}

/// Retries the request while the member is busy or lags.
pub(super) async fn request_retrying_while_busy(
    member: &mut BackupMemberConnection,
    ask: RequestBody,
    timeout: Duration,
) -> Result<ResponseBody, Error> {
    let end = DeadlineCountdown::start(timeout);
    loop {
        match member.ask(ask.clone()).await {
            Err(Error::Busy(_)) if !end.remaining().is_zero() => {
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

pub(super) fn unexpected_response(answer: &ResponseBody) -> Error {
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
        let start =
            |name, address| crate::Node::start(crate::NodeConfig::new(1, dir.path().join(name), address));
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
                cluster_version: crate::raft::Version::V2,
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
            known.is_origin_of_snapshot(&configuration(ours), None)
                && !known.is_origin_of_snapshot(&configuration(theirs), None)
        );
        assert!(
            known.is_origin_of_snapshot(&[], Some(ours))
                && !known.is_origin_of_snapshot(&[], Some(theirs))
                && !known.is_origin_of_snapshot(&[], None)
        );
        assert!(
            unknown.is_origin_of_snapshot(&[], None)
                && !unknown.is_origin_of_snapshot(&configuration(theirs), None)
        );
    }

    #[test]
    fn without_a_cluster_id_a_backup_asks_only_servers_listed_as_members() {
        let [leader, follower, stranger] = [1, 2, 3].map(|port| SocketAddr::from(([127, 0, 0, 1], port)));
        let target = SourceCluster {
            members: vec![leader, follower],
            leader: Some(leader),
            ..SourceCluster::default()
        };
        assert_eq!(target.order_servers(vec![stranger, follower]), [follower]);
        assert_eq!(target.order_servers(vec![stranger]), [stranger], "a forwarded port");
        let target = SourceCluster { id: Some(ClusterUuid::from_bytes([1; 16])), ..target };
        assert_eq!(target.order_servers(vec![stranger, follower]), [stranger, follower, leader]);
    }
}
