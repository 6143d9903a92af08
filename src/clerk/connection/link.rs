//! A client's connections (*links*) to its servers, and the means to open them.
//!
//! A [`ServerLink`] is either a slot on a pooled QUIC connection or a handle to a [`LocalServer`], which is called
//! directly. Sending does not wait for the response, which arrives later through a [`ConnectionListener`].
//!
//! A [`Connector`] resolves host names and opens the QUIC connections. Clients that have the same certificate and run
//! on the same runtime get the same connector, and so share its pool of connections.
//!
//! A client outlives a rotation of the cluster's certificates. When a server refuses it, the connector reads the
//! identity's files again, and repeats the handshake if they have changed.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::{Arc, LazyLock, Mutex, OnceLock, PoisonError, Weak};
use std::time::Duration;

use raftmap_net::{ClientEndpoint, Identity, TlsError, TransportLimits};
use raftmap_process::fork::Origin;
use raftmap_process::runtime::spawn_blocking;
use raftmap_storage::os::SharedDir;
use raftmap_storage::types::NodeId;
use tokio::runtime::{self, Handle};
use tokio::sync::mpsc::UnboundedSender;

use super::names::{Unreached, reach_by_name};
use super::pool::{ConnectionPool, PooledConnectionHandle};
use crate::clerk::machine::ServerClusterInfo;
use crate::clerk::machine::servers::{ConnectFailure, ConnectFailureKind};
use crate::wire::WireError;
use crate::wire::client::{Request, Response, ServerHistory};
use crate::wire::members::Address;

/// The result of passing a request to a link.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum SendOutcome {
    /// Sent, but it may be lost with the connection.
    Sent,
    /// Not sent: the send queue is full. Retry later.
    Busy,
    /// Not sent: the connection or the node is gone.
    Gone,
}

/// Receives the events of a connection.
pub(crate) trait ConnectionListener: Send + Sync + 'static {
    /// A response arrived, or bytes that do not decode as one.
    fn on_response(&self, response: Result<Response, WireError>);

    /// Several responses arrived together.
    fn on_responses(&self, responses: Vec<Response>) {
        for response in responses {
            self.on_response(Ok(response));
        }
    }

    /// The server's cluster id or history has changed. [`ServerLink::latest_report`] returns both.
    fn on_cluster_info_changed(&self) {}

    /// The connection has ended.
    fn on_closed(&self);
}

/// A server that is reached without the network: the node in this process, or the process that runs a shared map.
pub(crate) trait LocalServer: Send + Sync {
    /// Passes a request to the server, without waiting for the response.
    fn send(&self, request: Request) -> SendOutcome;

    /// Returns the node's current cluster id and restore epoch.
    fn cluster_info(&self) -> ServerClusterInfo {
        ServerClusterInfo::default()
    }

    /// Opens another connection to the node, whose responses go to `responses`. Returns `None` if that is not possible.
    fn connect(&self, _responses: UnboundedSender<Response>) -> Option<Arc<dyn LocalServer>> {
        None
    }

    /// Returns the map's files, if the server is the host of a shared map and this client is its guest.
    fn shared_files(&self) -> Option<SharedFiles> {
        None
    }
}

/// The files of a shared map, as one of its guests reads them.
#[derive(Clone)]
pub(crate) struct SharedFiles {
    pub(crate) dir: SharedDir,
    /// The guest's option `memory`.
    pub(crate) memory: Option<u64>,
}

/// An established connection to a server.
#[derive(Clone)]
pub(crate) enum ServerLink {
    Local(Arc<dyn LocalServer>),
    Remote(Arc<PooledConnectionHandle>),
}

impl ServerLink {
    /// Passes a request to the connection, without waiting for the response.
    pub(crate) fn send(&self, request: Request) -> SendOutcome {
        match self {
            Self::Local(node) => node.send(request),
            Self::Remote(slot) => slot.send(request),
        }
    }

    /// Returns what the server last reported about its cluster and its history. A local server reports no history.
    pub(crate) fn latest_report(&self) -> (ServerClusterInfo, ServerHistory) {
        match self {
            Self::Local(node) => (node.cluster_info(), ServerHistory::default()),
            Self::Remote(slot) => slot.latest_report(),
        }
    }

    /// Returns the id of the node at the other end of a connection over the network.
    pub(crate) fn remote_node(&self) -> Option<NodeId> {
        match self {
            Self::Local(_) => None,
            Self::Remote(slot) => Some(slot.welcome().node),
        }
    }

    /// Keeps later attempts to connect to this server from sharing this connection. A new connection makes the server
    /// report its cluster again, and a server that was empty may have caught up since.
    pub(crate) fn prevent_reuse(&self) {
        if let Self::Remote(slot) = self {
            slot.prevent_reuse();
        }
    }
}

/// Opens connections, all with one certificate. Clones share the same pool of connections.
#[derive(Clone, Debug)]
pub(crate) struct Connector(Arc<ConnectorInner>);

#[derive(Debug)]
struct ConnectorInner {
    /// The QUIC endpoint. `None` for the client of a private map, which has no network.
    endpoint: Option<ClientEndpoint>,
    pool: ConnectionPool,
    /// The directory from which the identity is read again after a refusal, if there is one.
    identity_dir: OnceLock<PathBuf>,
}

/// A connector that later clients with the same runtime and identity may reuse.
struct SharedConnector {
    runtime: runtime::Id,
    identity: Identity,
    inner: Weak<ConnectorInner>,
}

impl SharedConnector {
    /// Returns the connector if it suits `runtime` and the `identity` in `dir`, is still in use, and its endpoint has
    /// not broken.
    fn reuse_for(&self, runtime: runtime::Id, identity: &Identity, dir: Option<&Path>) -> Option<Connector> {
        if self.runtime != runtime || !self.identity.passes_for(identity) {
            return None;
        }

        let inner = self.inner.upgrade()?;
        let is_sound = inner.endpoint.as_ref().is_some_and(ClientEndpoint::is_sound);
        let has_same_files = inner.identity_dir.get().map(PathBuf::as_path) == dir;
        if is_sound && has_same_files { Some(Connector(inner)) } else { None }
    }
}

/// The connectors of this process's remote clients.
static SHARED_CONNECTORS: Mutex<Vec<SharedConnector>> = Mutex::new(Vec::new());

/// Tells whether this process is a fork of the process that first used [`SHARED_CONNECTORS`].
static SHARED_CONNECTORS_ORIGIN: LazyLock<Origin> = LazyLock::new(Origin::current);

impl Connector {
    /// Creates a connector with a pool of its own.
    pub(crate) fn new(endpoint: ClientEndpoint) -> Self {
        Self::with_endpoint(Some(endpoint))
    }

    /// Creates a connector without a network, whose connection attempts all fail.
    pub(crate) fn offline() -> Self {
        Self::with_endpoint(None)
    }

    fn with_endpoint(endpoint: Option<ClientEndpoint>) -> Self {
        Self(Arc::new(ConnectorInner {
            endpoint,
            pool: ConnectionPool::default(),
            identity_dir: OnceLock::new(),
        }))
    }

    /// Creates a connector with a pool of its own, on the current runtime. `dir` is where `identity` was loaded from.
    pub(crate) fn for_identity(identity: Identity, dir: Option<&Path>) -> Result<Self, TlsError> {
        let connector =
            Self::new(ClientEndpoint::new(identity, TransportLimits::default(), &Handle::current())?);
        connector.follow_identity_files(dir);
        Ok(connector)
    }

    /// Reads the identity from `dir` again whenever a server refuses it. Only the first directory counts.
    pub(crate) fn follow_identity_files(&self, dir: Option<&Path>) {
        if let Some(dir) = dir {
            self.0.identity_dir.get_or_init(|| dir.into());
        }
    }

    /// Returns a connector with the same endpoint and identity, which shares no connection with this one.
    pub(crate) fn with_new_pool(&self) -> Self {
        let connector = Self::with_endpoint(self.endpoint());
        connector.follow_identity_files(self.0.identity_dir.get().map(PathBuf::as_path));
        connector
    }

    /// Returns a connector with the same identity on the current runtime, or `None` without a network.
    pub(crate) fn on_current_runtime(&self) -> Option<Self> {
        let dir = self.0.identity_dir.get().map(PathBuf::as_path);
        Self::for_identity(self.0.endpoint.as_ref()?.identity(), dir).ok()
    }

    pub(crate) fn endpoint(&self) -> Option<ClientEndpoint> {
        self.0.endpoint.clone()
    }

    /// Returns the connector for the `identity` in `dir` on the current runtime. It is shared by all such clients that
    /// exist at the same time.
    pub(crate) fn shared_for_identity(identity: Identity, dir: Option<&Path>) -> Result<Self, TlsError> {
        let runtime = Handle::current();
        let is_forked = SHARED_CONNECTORS_ORIGIN.is_ancestor();
        let mut shared = match SHARED_CONNECTORS.try_lock() {
            Ok(shared) => shared,
            // In a forked child, the lock may be held by a thread of the parent and never be released. Do without
            // sharing.
            Err(_) if is_forked => return Self::for_identity(identity, dir),
            Err(_) => SHARED_CONNECTORS.lock().unwrap_or_else(PoisonError::into_inner),
        };

        shared.retain(|entry| entry.inner.strong_count() > 0);
        if let Some(connector) = shared.iter().find_map(|entry| entry.reuse_for(runtime.id(), &identity, dir))
        {
            return Ok(connector);
        }

        let connector = Self::for_identity(identity.clone(), dir)?;
        shared.push(SharedConnector { runtime: runtime.id(), identity, inner: Arc::downgrade(&connector.0) });
        Ok(connector)
    }

    /// Connects to whichever address of `name` answers. Returns the connection and its address, or the most permanent
    /// failure.
    pub(crate) async fn connect_by_name(
        &self,
        name: &Address,
        timeout: Duration,
        listener: impl ConnectionListener + Clone,
    ) -> Result<(ServerLink, SocketAddr), ConnectFailure> {
        let attempt = |address| {
            let listener = listener.clone();
            async move { Ok((self.connect(address, timeout, listener).await?, address)) }
        };

        reach_by_name(name, attempt).await.map_err(|unreached: Unreached<ConnectFailure>| match unreached {
            // A name that cannot be resolved counts as temporary, like a server that is silent.
            Unreached::Unresolved(why) => why.as_str().into(),
            Unreached::Failed(failures) => {
                let worst = failures.into_iter().rev().max_by_key(|failure| failure.cause);
                worst.unwrap_or_else(|| "no address was tried".into())
            }
        })
    }

    /// Connects to `address`, and sends the connection's events to `listener`.
    ///
    /// The handshake may take `timeout`. Before that, this may wait equally long for another client's handshake, whose
    /// connection it could share.
    pub(crate) async fn connect(
        &self,
        address: SocketAddr,
        timeout: Duration,
        listener: impl ConnectionListener,
    ) -> Result<ServerLink, ConnectFailure> {
        let ConnectorInner { endpoint: Some(endpoint), pool, identity_dir } = &*self.0 else {
            return Err(ConnectFailure {
                why: "a private map has no network".into(),
                cause: ConnectFailureKind::Silence,
            });
        };

        let listener: Arc<dyn ConnectionListener> = Arc::new(listener);
        let presented = endpoint.identity();
        let mut connected = pool.connect(endpoint, address, timeout, &listener).await;

        let is_refused =
            connected.as_ref().is_err_and(|failure| failure.cause != ConnectFailureKind::Silence);
        if is_refused && let Some(dir) = identity_dir.get() {
            reload_identity(endpoint.clone(), dir.clone()).await;

            // Another attempt may have loaded the new identity first.
            if !endpoint.identity().passes_for(&presented) {
                connected = pool.connect(endpoint, address, timeout, &listener).await;
            }
        }
        Ok(ServerLink::Remote(Arc::new(connected?)))
    }
}

/// Gives `endpoint` the identity in `dir`. Files that cannot be used are ignored, and read again at the next refusal.
async fn reload_identity(endpoint: ClientEndpoint, dir: PathBuf) {
    let reload = move || -> std::result::Result<(), Box<dyn std::error::Error + Send + Sync>> {
        if let Some(identity) = endpoint.identity().renewed_for_client(&dir)? {
            endpoint.renew(&identity)?;
        }
        Ok(())
    };
    if let Ok(Err(error)) = spawn_blocking(reload).await {
        tracing::debug!(
            %error,
            "cannot read the client's identity again"
        );
    }
}
