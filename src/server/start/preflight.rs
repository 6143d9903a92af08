//! Prepares the network side of a start, before the data directory is touched: checks that the peers can be dialled,
//! loads the node's identity, and binds its port.
//!
//! A node's *identity* is its certificate, its key and the authorities that it trusts. The certificate also carries the
//! *cluster name*, which must be the same on all members. A node without a configured identity uses the *development
//! identity*, which works only on loopback addresses. All such nodes on a machine share one authority, so their cluster
//! name comes from their log instead.

use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use raftmap_net::{BoundPort, CertificateRole, Identity, dev_identity_beside, is_loopback};
use raftmap_process::runtime::spawn_blocking;
use raftmap_storage::OpenError;
use raftmap_storage::fs::Fs;
use raftmap_storage::os::is_dir_held_by_running_node_in_process;
use raftmap_storage::types::NodeId;

use crate::raft::membership::configuration::Address;
use crate::server::StartError;
use crate::server::config::NodeConfig;
use crate::server::options::NodeOptions;

/// How long a node of this process that has just stopped may still hold its address.
const PORT_RELEASE_TIMEOUT_IN_PROCESS: Duration = Duration::from_millis(250);

/// How long to wait for a killed process to release the address. The process first frees its memory, which takes a
/// second for 4 GiB.
const PORT_RELEASE_TIMEOUT: Duration = Duration::from_secs(10);

/// Returns the first address that the node listens on or dials and that is not on loopback. A single such address rules
/// out the development identity. Returns the listen address if there is no such address.
fn first_non_loopback_address(options: &NodeOptions) -> SocketAddr {
    let listen = options.config.listen;
    let members = options.members();
    let others = members.values().chain(&options.join).filter_map(Address::socket);
    std::iter::once(listen).chain(others).find(|address| !is_loopback(*address)).unwrap_or(listen)
}

/// Loads the node's identity for mutual TLS. Without a configured identity, this succeeds only if all numeric addresses
/// in `options` are on loopback.
pub(crate) fn load_identity(options: &NodeOptions) -> Result<Identity, StartError> {
    let config = &options.config;
    let role = CertificateRole::Node(config.id);
    let address = first_non_loopback_address(options);

    if config.identity.is_none() && is_loopback(address) {
        return Ok(dev_identity_beside(&config.dir, &role)?);
    }
    Ok(Identity::resolve(config.identity.as_deref(), address, &role)?)
}

/// Binds the node's listen address. If the address is in use, waits for its release, because the holder is probably an
/// earlier run of this node that is still exiting.
pub(crate) async fn bind_port<F: Fs>(fs: &F, config: &NodeConfig) -> Result<BoundPort, StartError> {
    let limits = raftmap_net::TransportLimits::default();
    match BoundPort::bind(config.listen, &limits, PORT_RELEASE_TIMEOUT_IN_PROCESS).await {
        Err(raftmap_net::TransportStartError::Bind { source, .. })
            if source.kind() == io::ErrorKind::AddrInUse => {}
        bound => return Ok(bound?),
    }

    // The address is in use. Whoever holds the node's directory probably holds the address too.
    let by = match directory_in_use_error(fs, config).await {
        // A running node of this process is not about to release the address, so waiting would not help.
        Some(in_use) if is_dir_held_by_running_node_in_process(&config.dir) => return Err(in_use.into()),
        Some(in_use) => in_use.to_string(),
        None => String::from("unknown"),
    };
    tracing::warn!(
        listen = %config.listen,
        by,
        "the address is in use: waiting {PORT_RELEASE_TIMEOUT:?} for it to be released"
    );

    let bind_error = match BoundPort::bind(config.listen, &limits, PORT_RELEASE_TIMEOUT).await {
        Ok(port) => return Ok(port),
        Err(error) => error,
    };

    // The address has stayed in use. Prefer an error that names the process which holds the directory.
    match directory_in_use_error(fs, config).await {
        Some(in_use) => Err(StartError::Storage(in_use)),
        None => Err(bind_error.into()),
    }
}

/// Returns an error that names the process which holds the node's directory, or `None` if no process holds it.
async fn directory_in_use_error<F: Fs>(fs: &F, config: &NodeConfig) -> Option<OpenError> {
    let fs = fs.clone();
    let dir = config.dir.clone();
    spawn_blocking(move || raftmap_storage::in_use(&fs, &dir)).await.ok().flatten()
}

/// Checks that this node can dial every member with a higher id and a numeric address. Of two members, the one with the
/// lower id dials first, and it dials from its listening socket.
pub(crate) fn check_peers_reachable(options: &NodeOptions) -> Result<(), StartError> {
    let own_id = NodeId(options.config.id);
    let listen = options.config.listen;

    for (peer, address) in options.members() {
        if peer > own_id
            && let Some(address) = address.socket()
            && !can_dial(listen, address)
        {
            return Err(StartError::OutOfReach { listen, peer: peer.0, address });
        }
    }
    Ok(())
}

/// Returns whether a socket that is bound to `listen` can send to `peer`.
fn can_dial(listen: SocketAddr, peer: SocketAddr) -> bool {
    if peer.ip().is_unspecified() || peer.port() == 0 {
        return false;
    }

    // An IPv6 wildcard socket also covers IPv4. Any other IPv6 socket needs a peer of its own family, in which an IPv4
    // address that is mapped to IPv6 counts as IPv4.
    let is_ipv4 = |address: SocketAddr| address.ip().to_canonical().is_ipv4();
    match listen {
        SocketAddr::V4(_) => peer.is_ipv4(),
        SocketAddr::V6(own) => own.ip().is_unspecified() || is_ipv4(listen) == is_ipv4(peer),
    }
}
