//! What a node needs before its data directory is touched: reachable members, an identity, and its listen address.

use std::fs::File;
use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use raftmap_net::identity::{record_dev_cluster_id_at_port, recorded_dev_cluster_id_at_port};
use raftmap_net::{BoundPort, CertificateRole, Identity, dev_identity_beside, is_loopback};
use raftmap_process::ParentOnly;
use raftmap_process::runtime::spawn_blocking;
use raftmap_storage::OpenError;
use raftmap_storage::fs::Fs;
use raftmap_storage::os::is_dir_held_by_running_node_in_process;
use raftmap_storage::types::{ClusterId, NodeId};
use tokio::sync::watch;

use crate::config::NodeConfig;
use crate::node::StartError;
use crate::node::options::NodeOptions;
use crate::raft::SoftState;
use crate::raft::membership::configuration::Address;

/// How long a node of this process that has just stopped may still hold its address.
const PORT_RELEASE_TIMEOUT_IN_PROCESS: Duration = Duration::from_millis(250);
/// How long a killed process may hold the address: it first frees its memory, which takes a second for 4 GiB.
const PORT_RELEASE_TIMEOUT: Duration = Duration::from_secs(10);
/// The three seconds for which a single node listens before it bootstraps, plus an election.
const SOLE_LEADER_TIMEOUT: Duration = Duration::from_secs(5);

/// A non-loopback address among those that the node listens on or dials, if any. One is enough to require a real identity.
fn first_non_loopback_address(options: &NodeOptions) -> SocketAddr {
    let listen = options.config.listen;
    let members = options.members();
    let others = members.values().chain(&options.join).filter_map(Address::socket);
    std::iter::once(listen).chain(others).find(|address| !is_loopback(*address)).unwrap_or(listen)
}

/// The node's mTLS identity.
pub(in crate::node) fn load_identity(options: &NodeOptions) -> Result<Identity, StartError> {
    let config = &options.config;
    let role = CertificateRole::Node(config.id);
    let farthest = first_non_loopback_address(options);
    Ok(match &config.identity {
        None if is_loopback(farthest) => dev_identity_beside(&config.dir, &role)?,
        dir => Identity::resolve(dir.as_deref(), farthest, &role)?,
    })
}

/// The cluster name for a new log: the certificate's, unless the node joins one that has another under the development identity.
/// If that cluster is not running yet, the node takes its name later, from a handshake.
pub(in crate::node) fn cluster_name(options: &NodeOptions, identity: &Identity) -> ClusterId {
    if options.config.identity.is_some() {
        return ClusterId(identity.cluster().0);
    }
    let mut ports =
        options.join.iter().filter_map(|address| address.as_str().rsplit_once(':')?.1.parse().ok());
    ClusterId(ports.find_map(recorded_dev_cluster_id_at_port).unwrap_or(identity.cluster()).0)
}

/// The record from which other nodes of the development identity take this node's cluster name when they start. It saves them a
/// refused handshake, and releases up to 0.5.0 have no other source. It counts until this value is dropped.
pub(in crate::node) struct DevNameRecord {
    port: u16,
    /// The name that needs no record.
    identity_name: ClusterId,
    /// `None`: the name needs no record, or that could not be written.
    _lock: Option<ParentOnly<File>>,
}

impl DevNameRecord {
    /// Publishes `name`. `None`: the node has certificates of its own, which carry the name.
    pub(in crate::node) fn new(options: &NodeOptions, identity: &Identity, name: ClusterId) -> Option<Self> {
        if options.config.identity.is_some() {
            return None;
        }
        let identity_name = ClusterId(identity.cluster().0);
        let mut record = Self { port: options.config.listen.port(), identity_name, _lock: None };
        record.publish(name);
        Some(record)
    }

    /// Replaces the published name.
    pub(in crate::node) fn publish(&mut self, name: ClusterId) {
        let other_name = (name != self.identity_name).then_some(raftmap_net::ClusterId(name.0));
        self._lock = record_dev_cluster_id_at_port(self.port, other_name);
    }
}

/// Binds the node's address before its directory is touched. A process that holds the address is this node, running or exiting.
pub(in crate::node) async fn bind_port<F: Fs>(fs: &F, config: &NodeConfig) -> Result<BoundPort, StartError> {
    let limits = raftmap_net::TransportLimits::default();
    let in_use = match BoundPort::bind(config.listen, &limits, PORT_RELEASE_TIMEOUT_IN_PROCESS).await {
        Err(raftmap_net::TransportStartError::Bind { source, .. })
            if source.kind() == io::ErrorKind::AddrInUse =>
        {
            directory_in_use_error(fs, config).await
        }
        bound => return Ok(bound?),
    };
    let in_use = match in_use {
        Some(in_use) if is_dir_held_by_running_node_in_process(&config.dir) => return Err(in_use.into()),
        in_use => in_use,
    };
    let by = in_use.map_or_else(|| "unknown".into(), |in_use| in_use.to_string());
    tracing::warn!(listen = %config.listen, by, "the address is in use: waiting {PORT_RELEASE_TIMEOUT:?} for it to be released");
    match BoundPort::bind(config.listen, &limits, PORT_RELEASE_TIMEOUT).await {
        Err(error) => Err(directory_in_use_error(fs, config).await.map_or(error.into(), StartError::Storage)),
        Ok(port) => Ok(port),
    }
}

/// Waits while the only initial member listens for peers: callers expect a single node to serve once it has started.
pub(in crate::node) async fn wait_for_leader(mut soft: watch::Receiver<SoftState>) {
    let _is_filled_instead =
        tokio::time::timeout(SOLE_LEADER_TIMEOUT, soft.wait_for(|soft| soft.leader.is_some())).await;
}

/// The error that names the process holding the node's directory, if there is one.
async fn directory_in_use_error<F: Fs>(fs: &F, config: &NodeConfig) -> Option<OpenError> {
    let fs = fs.clone();
    let dir = config.dir.clone();
    spawn_blocking(move || raftmap_storage::in_use(&fs, &dir)).await.ok().flatten()
}

/// Checks that this node can reach the members with higher ids: the smaller id dials first, from its listening socket.
pub(in crate::node) fn check_peers_reachable(options: &NodeOptions) -> Result<(), StartError> {
    let id = NodeId(options.config.id);
    let listen = options.config.listen;
    let family = |address: SocketAddr| address.ip().to_canonical().is_ipv4();
    // An IPv6 wildcard socket also covers IPv4.
    let reaches = |address: SocketAddr| match listen {
        _ if address.ip().is_unspecified() || address.port() == 0 => false,
        SocketAddr::V4(_) => address.is_ipv4(),
        SocketAddr::V6(own) => own.ip().is_unspecified() || family(listen) == family(address),
    };
    let members = options.members().into_iter().filter(|(peer, _)| *peer > id);
    let mut numeric = members.filter_map(|(peer, address)| Some((peer.0, address.socket()?)));
    match numeric.find(|(_, address)| !reaches(*address)) {
        Some((peer, address)) => Err(StartError::OutOfReach { listen, peer, address }),
        None => Ok(()),
    }
}
