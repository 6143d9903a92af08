//! A client's connections to its servers: over QUIC, or by direct calls into the in-process node.

use std::net::SocketAddr;
use std::sync::{Arc, LazyLock, Mutex, PoisonError, Weak};
use std::time::Duration;

use raftmap_net::{ClientEndpoint, Identity, TlsError, TransportLimits};
use raftmap_process::runtime::lookup_host;
use tokio::runtime::{self, Handle};
use tokio::sync::mpsc::UnboundedSender;

use super::pool::{ConnectionPool, PooledConnectionHandle};
use crate::clerk::fork::ForkDetector;
use crate::clerk::machine::ServerClusterInfo;
use crate::clerk::machine::servers::{ConnectFailure, ConnectFailureKind};
use crate::wire::WireError;
use crate::wire::client::{Request, Response};
use crate::wire::members::Address;

/// The most addresses that are tried for one host name.
const ADDRESSES_PER_HOST_MAX: usize = 4;

/// How long a DNS lookup may take. The resolver waits 5 s for each name server that is down, and tries up to three, twice each.
const DNS_LOOKUP_TIMEOUT: Duration = Duration::from_secs(60);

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
    /// The server's cluster id has changed: [`ServerLink::cluster_info`] has the new one.
    fn on_cluster_info_changed(&self) {}
    fn on_closed(&self);
}

/// The in-process node.
pub(crate) trait LocalServer: Send + Sync {
    fn send(&self, request: Request) -> SendOutcome;

    /// The node's current cluster id and restore epoch.
    fn cluster_info(&self) -> ServerClusterInfo {
        ServerClusterInfo::default()
    }

    /// Opens another connection to the node, whose responses go to `responses`.
    fn connect(&self, _responses: UnboundedSender<Response>) -> Option<Arc<dyn LocalServer>> {
        None
    }
}

/// An established connection.
#[derive(Clone)]
pub(crate) enum ServerLink {
    Local(Arc<dyn LocalServer>),
    Remote(Arc<PooledConnectionHandle>),
}

impl ServerLink {
    pub(crate) fn send(&self, request: Request) -> SendOutcome {
        match self {
            Self::Local(node) => node.send(request),
            Self::Remote(slot) => slot.send(request),
        }
    }

    /// What the server last reported about its cluster.
    pub(crate) fn cluster_info(&self) -> ServerClusterInfo {
        match self {
            Self::Local(node) => node.cluster_info(),
            Self::Remote(slot) => slot.cluster_info(),
        }
    }

    /// Makes the next connection to this server a new one, with a new welcome: a server that was empty may have caught up since.
    pub(crate) fn prevent_reuse(&self) {
        if let Self::Remote(slot) = self {
            slot.prevent_reuse();
        }
    }
}

/// Opens connections, all under one certificate. Clones share them.
#[derive(Clone, Debug)]
pub(crate) struct Connector(Arc<ConnectorInner>);

#[derive(Debug)]
struct ConnectorInner {
    /// `None` for the client of a private map.
    endpoint: Option<ClientEndpoint>,
    pool: ConnectionPool,
}

/// The connectors of remote clients, by runtime and identity, for reuse by later clients.
static SHARED_CONNECTORS: Mutex<Vec<(runtime::Id, Identity, Weak<ConnectorInner>)>> = Mutex::new(Vec::new());
/// The process that first used [`SHARED_CONNECTORS`].
static SHARED_CONNECTORS_ORIGIN: LazyLock<ForkDetector> = LazyLock::new(ForkDetector::current_process);

impl Connector {
    pub(crate) fn new(endpoint: ClientEndpoint) -> Self {
        Self(Arc::new(ConnectorInner { endpoint: Some(endpoint), pool: ConnectionPool::default() }))
    }

    /// A connector that reaches nobody.
    pub(crate) fn offline() -> Self {
        Self(Arc::new(ConnectorInner { endpoint: None, pool: ConnectionPool::default() }))
    }

    pub(crate) fn endpoint(&self) -> Option<ClientEndpoint> {
        self.0.endpoint.clone()
    }

    /// The connector for `identity` on the current runtime, shared by all clients that exist at the same time.
    pub(crate) fn shared_for_identity(identity: Identity) -> Result<Self, TlsError> {
        let runtime = Handle::current();
        let may_be_orphaned = SHARED_CONNECTORS_ORIGIN.is_forked();
        let mut shared = match SHARED_CONNECTORS.try_lock() {
            Ok(shared) => shared,
            // The holder may be a thread of the parent, which never unlocks here.
            Err(_) if may_be_orphaned => {
                return Ok(Self::new(ClientEndpoint::new(identity, TransportLimits::default(), &runtime)?));
            }
            Err(_) => SHARED_CONNECTORS.lock().unwrap_or_else(PoisonError::into_inner),
        };
        shared.retain(|(_, _, inner)| inner.strong_count() > 0);
        let same = shared.iter().filter(|(at, shown, _)| *at == runtime.id() && shown.passes_for(&identity));
        if let Some(found) = same
            .filter_map(|(_, _, inner)| inner.upgrade())
            .find(|one| one.endpoint.as_ref().is_some_and(ClientEndpoint::is_sound))
        {
            return Ok(Self(found));
        }
        let made = Self::new(ClientEndpoint::new(identity.clone(), TransportLimits::default(), &runtime)?);
        shared.push((runtime.id(), identity, Arc::downgrade(&made.0)));
        Ok(made)
    }

    /// As [`connect`](Self::connect), after resolving `name`; also returns the address. A name's addresses share `timeout`.
    pub(crate) async fn connect_by_name(
        &self,
        name: &Address,
        timeout: Duration,
        listener: impl ConnectionListener + Clone,
    ) -> Result<(ServerLink, SocketAddr), ConnectFailure> {
        let found = tokio::time::timeout(DNS_LOOKUP_TIMEOUT, lookup_host(name.as_str())).await;
        let unknown = |why: &str| ConnectFailure {
            why: format!("{name} cannot be resolved: {why}"),
            cause: ConnectFailureKind::Silence,
        };
        let found = found.map_err(|_| unknown("no answer from the name service"))?;
        let found: Vec<SocketAddr> =
            found.map_err(|error| unknown(&error.to_string()))?.take(ADDRESSES_PER_HOST_MAX).collect();
        let part = timeout / u32::try_from(found.len().max(1)).unwrap_or(1);
        let mut failed = unknown("it has no address");
        for address in found {
            match self.connect(address, part, listener.clone()).await {
                Ok(link) => return Ok((link, address)),
                Err(failure) => failed = failure,
            }
        }
        Err(failed)
    }

    /// Connects to `address` within `timeout`, after waiting at most as long for another client's dial that it can share. The
    /// connection's events go to `listener`.
    pub(crate) async fn connect(
        &self,
        address: SocketAddr,
        timeout: Duration,
        listener: impl ConnectionListener,
    ) -> Result<ServerLink, ConnectFailure> {
        let ConnectorInner { endpoint: Some(endpoint), pool } = &*self.0 else {
            return Err(ConnectFailure {
                why: "a private map has no network".into(),
                cause: ConnectFailureKind::Silence,
            });
        };
        let slot = pool.connect(endpoint, address, timeout, listener).await?;
        Ok(ServerLink::Remote(Arc::new(slot)))
    }
}
