//! Creates clients of remote servers.
//!
//! Creating a client sends nothing: it only loads the *identity*, the certificate with which the client authenticates
//! itself, and the first call connects. Without a configured identity, the client uses the built-in *development
//! identity*, which is only allowed on loopback addresses.

use std::net::{Ipv4Addr, SocketAddr};
use std::path::PathBuf;

use raftmap_net::{CertificateRole, ClientEndpoint, Identity, IdentityError, TlsError, is_loopback};
use raftmap_process::error::{apply, debug_with_message};
use tokio::runtime::Handle;

use super::link::Connector;
use crate::clerk::Clerk;
use crate::clerk::machine::ServerAddress;
use crate::wire::cluster::ClusterUuid;
use crate::wire::members::Address;

/// How a client authenticates itself.
#[derive(Clone, Debug, Default)]
pub struct ConnectOptions {
    /// A directory with `ca.pem`, `cert.pem` and `key.pem`, or the cluster's secret, which makes this client an operator.
    /// `None` uses the development identity, on loopback addresses only.
    ///
    /// A client that a server refuses reads the directory again, so a rotation needs no restart.
    pub identity: Option<PathBuf>,
}

/// Why a client could not be created.
#[apply(debug_with_message)]
#[derive(thiserror::Error)]
#[non_exhaustive]
pub enum ConnectError {
    /// The list of servers is empty.
    #[error("no servers: name at least one address")]
    NoServers,
    /// There is no identity, or it cannot be used.
    #[error(transparent)]
    Identity(#[from] IdentityError),
    /// The identity's certificates and key do not match.
    #[error(transparent)]
    Tls(#[from] TlsError),
    /// The background thread of a [blocking](crate::blocking) client could not be started.
    #[error("cannot start the client's thread: raise the limits on threads and open files")]
    Runtime(#[source] std::io::Error),
}

impl ConnectOptions {
    /// Creates a QUIC endpoint for `servers`, whose connections are not shared with other clients.
    pub(crate) fn new_endpoint(&self, servers: &[Address]) -> Result<ClientEndpoint, ConnectError> {
        let identity = self.identity_for(servers)?;
        Ok(ClientEndpoint::new(identity, raftmap_net::TransportLimits::default(), &Handle::current())?)
    }

    /// Loads the identity with which to connect to `servers`.
    fn identity_for(&self, servers: &[Address]) -> Result<Identity, ConnectError> {
        if servers.is_empty() {
            return Err(ConnectError::NoServers);
        }

        // A single server that is not on loopback rules out the development identity. Host names are not resolved yet,
        // so they are checked later, when the client connects.
        let non_loopback = servers.iter().filter_map(Address::socket).find(|server| !is_loopback(*server));
        let address = non_loopback.unwrap_or((Ipv4Addr::LOCALHOST, 0).into());

        // With the development identity, every client has an operator's rights.
        let role = CertificateRole::Client(format!("operator-{}", std::process::id()));
        Ok(Identity::resolve(self.identity.as_deref(), address, &role)?)
    }
}

/// # Connecting to a cluster
impl Clerk {
    /// Creates a client of the cluster that `servers` belong to. One server is enough, but it is better to list all.
    /// The first call connects.
    ///
    /// The client is tied to the current tokio runtime. After that runtime shuts down, calls fail at once: reads with
    /// [`Error::RuntimeEnded`](crate::Error::RuntimeEnded), and writes with [`Error::Unknown`](crate::Error::Unknown).
    ///
    /// ```
    /// # #[tokio::main] async fn main() -> Result<(), Box<dyn std::error::Error>> { let dir = tempfile::tempdir()?;
    /// # use raftmap::{Node, NodeConfig};
    /// use raftmap::{Clerk, ConnectOptions};
    ///
    /// # let server = raftmap::free_addresses(1)?[&1];
    /// # let node = Node::start(NodeConfig::new(1, dir.path(), server)).await?;
    /// # node.init_cluster(std::time::Duration::from_secs(60)).await?;
    /// let clerk = Clerk::connect(&[server], &ConnectOptions::default())?;
    /// clerk.put("color", "green").await?;
    /// # Ok(()) }
    /// ```
    ///
    /// A node allows 2 s for a client's handshake, which is enough for a round trip of about a second. While many
    /// clients connect at once, it allows only 500 ms.
    ///
    /// # Errors
    /// The list of servers is empty, or the identity cannot be used: see [`ConnectError`]. Nothing was sent.
    ///
    /// # Panics
    /// Panics outside of a tokio runtime that has its time and I/O drivers enabled.
    pub fn connect(servers: &[SocketAddr], options: &ConnectOptions) -> Result<Self, ConnectError> {
        let servers: Vec<Address> = servers.iter().copied().map(Address::from).collect();
        Self::connect_by_name(&servers, options)
    }

    /// Creates a client like [`connect`](Self::connect), but also accepts host names. A name is resolved before each
    /// connection, so a server may move to another address.
    ///
    /// A name stands for all of its addresses, so one name can cover several servers. The same holds for `--servers` of the
    /// `raftmap` command.
    ///
    /// Prefer names if your servers may move. A client that knows only IP addresses, and is idle while all members move,
    /// cannot find the cluster again.
    ///
    /// ```
    /// # #[tokio::main] async fn main() -> Result<(), Box<dyn std::error::Error>> { let dir = tempfile::tempdir()?;
    /// # use raftmap::{Node, NodeConfig};
    /// use raftmap::{Clerk, ConnectOptions};
    ///
    /// # let server = raftmap::free_addresses(1)?[&1];
    /// # let port = server.port();
    /// # let node = Node::start(NodeConfig::new(1, dir.path(), server)).await?;
    /// # node.init_cluster(std::time::Duration::from_secs(60)).await?;
    /// let clerk = Clerk::connect_by_name(&[format!("localhost:{port}").parse()?], &ConnectOptions::default())?;
    /// clerk.put("color", "green").await?;
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// As [`connect`](Self::connect).
    ///
    /// # Panics
    /// As [`connect`](Self::connect).
    pub fn connect_by_name(servers: &[Address], options: &ConnectOptions) -> Result<Self, ConnectError> {
        // The files are read again after a rotation, by when the program may have another current directory.
        let dir =
            options.identity.as_ref().map(|dir| std::path::absolute(dir).unwrap_or_else(|_| dir.clone()));
        let connector = Connector::shared_for_identity(options.identity_for(servers)?, dir.as_deref())?;
        let servers = servers.iter().cloned().map(ServerAddress::Remote).collect();
        Ok(Self::new(servers, connector))
    }

    /// Creates a client like [`connect_by_name`](Self::connect_by_name) that only ever uses the cluster `cluster_id`.
    ///
    /// The client sends no request to a server until that server has reported this id. Servers without an id are
    /// refused too. If every server is refused, calls fail with
    /// [`Error::NotConnected`](crate::Error::NotConnected), which gives the reason.
    ///
    /// ```
    /// # #[tokio::main] async fn main() -> Result<(), Box<dyn std::error::Error>> { let dir = tempfile::tempdir()?;
    /// # use raftmap::{Node, NodeConfig};
    /// use raftmap::{Clerk, ConnectOptions};
    ///
    /// # let server = raftmap::free_addresses(1)?[&1];
    /// # let node = Node::start(NodeConfig::new(1, dir.path(), server)).await?;
    /// # node.init_cluster(std::time::Duration::from_secs(60)).await?;
    /// # node.put("color", "green").await?;
    /// let another = "000102030405060708090a0b0c0d0e0f".parse()?;
    /// let clerk = Clerk::connect_pinned(&[server.into()], &ConnectOptions::default(), another)?;
    /// assert!(clerk.put("color", "red").await.is_err());
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// As [`connect`](Self::connect).
    ///
    /// # Panics
    /// As [`connect`](Self::connect).
    pub fn connect_pinned(
        servers: &[Address],
        options: &ConnectOptions,
        cluster_id: ClusterUuid,
    ) -> Result<Self, ConnectError> {
        let clerk = Self::connect_by_name(servers, options)?;
        clerk.shared.apply_input(|state, _| state.machine.pin_cluster(cluster_id));
        Ok(clerk)
    }
}
