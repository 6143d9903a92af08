//! The node side of the transport: one UDP port for peers and clients, and one connection to each peer.
//!
//! [`PeerTransport`] is the node's handle for sending. In the other direction, the transport calls the node's
//! [`PeerHandler`], the *handler*. These terms are used throughout:
//!
//! - A *peer*, or *member*, is another node that the transport was told to stay connected to.
//! - A *link* is the state and the task for one other node. It outlives that node's successive connections.
//! - A *hello* is the message with which each side introduces itself on a new connection.
//! - A *process* is one running instance of a node. Two processes may claim the same node id, as after a machine was
//!   cloned. The handler *doubts* a connection if it suspects that the wrong one is connected.
//! - An *identity* is a certificate with its key and the CAs to trust. To *renew* it is to replace it while running.
//! - *Credit* is a number of bytes that received data may occupy, held as permits of a semaphore.
//! - To *seek* or *discover* is to dial an address without knowing which node is there.
//!
//! # Connecting
//!
//! 1. `dial` opens a connection, or `accept` receives one, and checks the other side's certificate.
//! 2. `greet` exchanges the hellos, and the handler on each side may refuse the other.
//! 3. `links` passes the connection to the node's link, and `link` serves it until it closes or is replaced.
//!
//! Of two nodes, the node with the smaller id dials. The other node also dials after a second or more without a
//! connection, because it may have moved to an address that the first does not know. A node that [seeks
//! peers](PeerHandler::seeks_peers) dials every new address immediately.
//!
//! If both nodes dial at once, both keep the connection that the smaller id dialled. If that node dials again, its new
//! connection replaces the old connection immediately, because the dialler no longer uses the old one.
//!
//! Nodes of this cluster that are not peers are admitted too, since they may know a newer configuration. A node id has
//! only one connection, so a wrong process with that id can keep out the right process. Dialling therefore goes on
//! while the handler doubts a connection.
//!
//! # Sending and receiving
//!
//! On a connection, [`TrafficClass::Urgent`] frames have the stream with the highest priority, [`TrafficClass::Log`]
//! frames have a second stream, and each snapshot has its own stream with the lowest priority.
//!
//! Sending never blocks. A frame for a peer that is disconnected, or whose queue is full, is dropped and counted, since
//! Raft tolerates message loss. Receiving applies backpressure through [`ReceiveCredit`](crate::ReceiveCredit): a
//! stream is read only while its unprocessed frames fit its limit.

mod accept;
pub(crate) mod backoff;
mod dial;
mod failures;
mod greet;
mod handler;
mod link;
mod links;
mod rivals;
mod snapshot;
mod throttle;
mod traffic;

use std::collections::{BTreeMap, BTreeSet};
use std::io::ErrorKind;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use quinn::Endpoint;
use raftmap_process::error::{apply, debug_with_message};
use tokio::runtime::Handle;
use tokio::sync::Semaphore;

use crate::endpoint::{self, BoundSocket};
use crate::identity::{CertificateRole, Fingerprint, Identity, MemberCertificate};
use crate::limits::{TransportLimits, TransportLimitsError};
use crate::queue::EnqueueError;
use crate::server::ClientService;
use crate::stats::{Counters, TransportStats};
use crate::stream::{self, CloseCode};
use crate::supervise::{OnDead, TransportTaskSupervisor, lock};
use crate::tls::{self, TlsError};
use crate::trust::{self, CertificateTrust};
use crate::{frame, is_loopback};
use failures::FailedHandshakes;
use link::LinkToPeer;
use links::PeerLinks;

pub use handler::{PeerHandler, PeerProcess, TrafficClass, TransportEvent};
pub use snapshot::{
    SnapshotAccept, SnapshotBody, SnapshotOffer, SnapshotReport, SnapshotSendError, SnapshotWriter,
};

/// A node's identity, listen address and peer addresses.
#[derive(Clone, Debug)]
pub struct PeerConfig {
    /// The UDP address for peers and clients. Port 0 takes any free one; see [`PeerTransport::local_addr`].
    pub listen: SocketAddr,
    /// This node's identity: its role must be a node.
    pub identity: Identity,
    /// The other nodes by id. This node's own entry may be among them and is ignored.
    pub peers: BTreeMap<u64, SocketAddr>,
    /// Size limits and timeouts.
    pub limits: TransportLimits,
}

/// Why a node's transport does not start.
#[apply(debug_with_message)]
#[derive(thiserror::Error)]
pub enum TransportStartError {
    /// The limits contradict each other.
    #[error("the configured network limits contradict each other")]
    Limits(#[from] TransportLimitsError),
    /// The identity is a client's. Use a node's.
    #[error("identity is {0}, but a node identity is needed; make one with `identity::issue_node`")]
    NotANode(CertificateRole),
    /// The identity's certificate, key and CAs do not match.
    #[error("this node's identity (certificate, key and CA) cannot be used for TLS")]
    Identity(#[from] TlsError),
    /// The address cannot be listened on. Free it or choose another.
    #[error("cannot listen on {addr}{}", bind_error_advice(.source))]
    Bind {
        /// The address.
        addr: SocketAddr,
        /// The operating system's error.
        source: std::io::Error,
    },
}

/// Why a renewed identity cannot be used, or can be used only in part for now.
///
/// The cluster's *secret*, which the messages mention, is the directory of its CA. Nodes issue their certificates from
/// it.
#[apply(debug_with_message)]
#[derive(thiserror::Error)]
#[non_exhaustive]
pub enum RenewError {
    /// These connected members would no longer be trusted. Give them the new secret, or new certificates.
    #[error(
        "{} connected with a certificate from a CA that the new ca.pem lacks, so that CA is still trusted: {LAGGING_MEMBER_ADVICE}",
        describe_nodes(.0)
    )]
    Strangers(Vec<u64>),
    /// These connected members refuse the new certificate, or are too slow to accept it. Give them the new secret, or the new `ca.pem`.
    #[error(
        "{} not accepting the new certificate, so the old one is still presented: {LAGGING_MEMBER_ADVICE}",
        describe_nodes(.0)
    )]
    Refused(Vec<u64>),
    /// The identity's certificate, key and CAs do not match.
    #[error(transparent)]
    Identity(#[from] TlsError),
}

/// The advice for members that lack the new files.
const LAGGING_MEMBER_ADVICE: &str =
    "give every member the new secret, or a new certificate with the new ca.pem";

/// Returns the start of a sentence about the given nodes: "node 1 is" or "nodes 1, 2 are".
fn describe_nodes(ids: &[u64]) -> String {
    let ids: Vec<String> = ids.iter().map(u64::to_string).collect();
    if ids.len() == 1 { format!("node {} is", ids.join("")) } else { format!("nodes {} are", ids.join(", ")) }
}

/// Returns the likely cause of a bind error as text to append to its message, or an empty string.
fn bind_error_advice(error: &std::io::Error) -> &'static str {
    match error.kind() {
        ErrorKind::AddrInUse => "; is another node running there?",
        ErrorKind::AddrNotAvailable => {
            ", which is not an address of this machine; behind a NAT, or in a container, listen on every interface \
             with `NodeOptions::listen`, and keep that address as the one that others call"
        }
        ErrorKind::PermissionDenied => "; ports below 1024 need a privilege",
        _ => "",
    }
}

/// A bound port that is not served yet. Binding early lets a second process detect the conflict before it changes anything.
#[derive(Debug)]
pub struct BoundPort {
    /// The socket, or `None` for an [offline](BoundPort::offline) port.
    bound: Option<BoundSocket>,
}

impl BoundPort {
    /// Binds `listen`, and waits up to `timeout` if another process or transport still holds the address.
    ///
    /// # Errors
    /// Returns [`TransportStartError::Bind`] if the address cannot be bound.
    ///
    /// # Panics
    /// Panics outside a Tokio runtime with time and I/O enabled. That is better than a later panic, when the node
    /// depends on them.
    pub async fn bind(
        listen: SocketAddr,
        limits: &TransportLimits,
        timeout: Duration,
    ) -> Result<Self, TransportStartError> {
        let bound = BoundSocket::bind_with_retries(listen, limits.socket_buffer, timeout)
            .await
            .and_then(BoundSocket::check_runtime_drivers)
            .map_err(|source| TransportStartError::Bind { addr: listen, source })?;
        Ok(Self { bound: Some(bound) })
    }

    /// Returns a placeholder for no port at all. A transport that is started on it opens no socket, and has neither
    /// peers nor clients.
    pub fn offline() -> Self {
        Self { bound: None }
    }

    /// Returns the bound address.
    ///
    /// # Errors
    /// Fails if the socket is broken, or if the port is offline.
    pub fn local_addr(&self) -> std::io::Result<SocketAddr> {
        self.bound.as_ref().ok_or(std::io::ErrorKind::NotConnected)?.local_addr()
    }

    /// Opens a QUIC endpoint that serves this port. The endpoint of an offline port has no socket.
    fn open_endpoint(
        self,
        config: &PeerConfig,
        server_config: quinn::ServerConfig,
        tasks: &TransportTaskSupervisor,
    ) -> std::io::Result<Endpoint> {
        let Some(bound) = self.bound else {
            return endpoint::open_offline_endpoint(&config.identity, tasks);
        };

        bound.drop_stale_packets()?;
        endpoint::open_quic_endpoint(bound, &config.identity, Some(server_config), &config.limits, tasks)
    }
}

/// How long [`PeerTransport::shutdown`] waits for the tasks to end and the connections to close.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(1);

/// A node's running transport. Dropping it closes every connection without waiting.
#[derive(Debug)]
pub struct PeerTransport {
    shared: Arc<PeerTransportState>,
}

/// The state shared by the tasks of one transport.
pub(crate) struct PeerTransportState {
    /// This node's id.
    node: u64,
    /// The initial identity. A renewed identity has the same name and is valid for the same addresses.
    pub(crate) identity: Identity,
    pub(crate) limits: TransportLimits,
    endpoint: Endpoint,
    /// Whether the endpoint listens on a loopback address.
    local: bool,
    /// The settings for dialling a peer, which a renewal of the identity replaces.
    dial_config: Mutex<quinn::ClientConfig>,
    /// The settings for accepting a connection on any of this node's ports, which a renewal replaces too.
    accept_config: Mutex<Arc<quinn::ServerConfig>>,
    /// One permit for each incoming handshake that may still begin.
    handshake_slots: Arc<Semaphore>,
    /// The current identity with its trusted CAs, and the revoked keys.
    pub(crate) trust: CertificateTrust,
    /// The link to each peer, and to each other node that is connected.
    links: PeerLinks,
    /// The recent failures of handshakes, for the node's reports.
    failed_handshakes: FailedHandshakes,
    /// The node's callbacks for peers.
    handler: Arc<dyn PeerHandler>,
    /// The node's callback for clients.
    pub(crate) clients: Arc<dyn ClientService>,
    /// One permit for each client that may still connect.
    pub(crate) client_slots: Arc<Semaphore>,
    /// The credit, in bytes, for the unprocessed requests and the widened receive windows of all clients.
    pub(crate) requests_credit: Arc<Semaphore>,
    /// The credit, in bytes, for large requests that are still arriving.
    pub(crate) large_requests: Arc<Semaphore>,
    /// The part of `requests_credit` that the receive windows of clients may still take, in bytes. A window takes from
    /// both semaphores, so that windows cannot use up the credit that requests need.
    pub(crate) windows_share: Arc<Semaphore>,
    pub(crate) counters: Counters,
    pub(crate) tasks: TransportTaskSupervisor,
}

impl std::fmt::Debug for PeerTransportState {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Shared").field("node", &self.node).field("links", &self.links).finish_non_exhaustive()
    }
}

impl PeerTransport {
    /// Listens, starts dialling, and from then on calls `handler` and `clients`. `on_dead` is called once if a panic or a broken
    /// socket stops the transport. The node must then stop, because it no longer receives anything.
    ///
    /// `runtime` must have I/O and time enabled. Dropping it ends the transport like a kill, without notifying peers, and calls
    /// `on_dead`. Blocks for up to a second if a stopping transport still holds the address.
    ///
    /// # Errors
    /// Returns a [`TransportStartError`] if the configuration or the address is unusable. Nothing was started then.
    pub fn start(
        config: PeerConfig,
        handler: Arc<dyn PeerHandler>,
        clients: Arc<dyn ClientService>,
        on_dead: OnDead,
        runtime: &Handle,
    ) -> Result<Self, TransportStartError> {
        config.limits.validate()?;
        let bound = BoundSocket::bind_blocking(config.listen, config.limits.socket_buffer)
            .map_err(|source| TransportStartError::Bind { addr: config.listen, source })?;
        Self::start_on(BoundPort { bound: Some(bound) }, config, handler, clients, on_dead, runtime)
    }

    /// Starts the transport like [`start`](Self::start), but on a port that is already bound to `config.listen`. Does
    /// not block.
    ///
    /// # Errors
    /// Returns a [`TransportStartError`] if the configuration or the socket is unusable. Nothing was started then.
    pub fn start_on(
        port: BoundPort,
        config: PeerConfig,
        handler: Arc<dyn PeerHandler>,
        clients: Arc<dyn ClientService>,
        on_dead: OnDead,
        runtime: &Handle,
    ) -> Result<Self, TransportStartError> {
        config.limits.validate()?;
        let CertificateRole::Node(node) = *config.identity.role() else {
            return Err(TransportStartError::NotANode(config.identity.role().clone()));
        };

        let tasks = TransportTaskSupervisor::new(runtime.clone(), on_dead);
        let local = is_loopback(config.listen);
        let server_config = tls::server_config(&config.identity, &config.limits, local)?;
        let dial_config = tls::client_config(&config.identity, tls::Alpn::Peer, &config.limits, local)?;

        // Open the endpoint, which both accepts and dials.
        let endpoint = port
            .open_endpoint(&config, server_config.clone(), &tasks)
            .map_err(|source| TransportStartError::Bind { addr: config.listen, source })?;

        let limits = config.limits;
        let shared = Arc::new(PeerTransportState {
            node,
            trust: CertificateTrust::new(config.identity.clone()),
            identity: config.identity,
            endpoint,
            local,
            dial_config: Mutex::new(dial_config),
            accept_config: Mutex::new(Arc::new(server_config)),
            handshake_slots: Arc::new(Semaphore::new(limits.handshakes)),
            links: PeerLinks::default(),
            failed_handshakes: FailedHandshakes::default(),
            handler,
            clients,
            client_slots: Arc::new(Semaphore::new(limits.clients)),
            requests_credit: Arc::new(Semaphore::new(limits.all_requests_credit)),
            large_requests: Arc::new(Semaphore::new(limits.large_requests)),
            windows_share: Arc::new(Semaphore::new(crate::window::window_budget(&limits))),
            counters: Counters::default(),
            tasks,
            limits,
        });

        // Start accepting, and start a link that dials each peer.
        shared.tasks.spawn("accept", accept::accept_task(shared.clone()));
        let addresses = config.peers.into_iter().map(|(peer, addr)| (peer, vec![addr.to_string().into()]));
        shared.set_peer_addresses(addresses.collect());

        Ok(PeerTransport { shared })
    }

    /// Presents `identity` and trusts its CAs from now on; connections that are no longer trusted are closed. If the certificate
    /// changed, peers are reconnected within a few milliseconds so that they see it. `identity` must come from
    /// [`Identity::renewed`], called on the identity in use.
    ///
    /// # Errors
    /// Returns a [`RenewError`], and changes nothing, if the identity is unusable or does not trust a connected member.
    pub fn renew(&self, identity: &Identity) -> Result<(), RenewError> {
        let PeerTransportState { limits, local, endpoint, dial_config, trust, links, .. } = &*self.shared;
        let links = links.all();

        // The renewal must not cut off a member. Any other node that is no longer trusted is simply disconnected.
        let strangers = members_not_trusted_by(identity, &links);
        if !strangers.is_empty() {
            return Err(RenewError::Strangers(strangers));
        }

        // Build both configurations before changing either, so that an error changes nothing.
        let server_config = tls::server_config(identity, limits, *local)?;
        let client_config = tls::client_config(identity, tls::Alpn::Peer, limits, *local)?;
        endpoint.set_server_config(Some(server_config.clone()));
        *lock(&self.shared.accept_config) = Arc::new(server_config);
        *lock(dial_config) = client_config;

        // A peer sees a new certificate only in a new handshake.
        let has_new_certificate = trust.renew(identity);
        if has_new_certificate {
            for connection in links.iter().filter_map(|link| link.connection()) {
                stream::close(&connection, CloseCode::Done, link::RENEWAL_CLOSE_REASON);
            }
        }

        Ok(())
    }

    /// Returns the certificates of the members that are connected, or were connected a moment ago.
    #[doc(hidden)]
    pub fn member_certificates(&self) -> Vec<MemberCertificate> {
        self.shared.links.read().values().filter_map(|link| link.member_certificate()).collect()
    }

    /// Describes why handshakes with other nodes fail at present, and what to do about it. Returns `None` if none
    /// fails. A node that does not answer at all does not count. Never blocks.
    #[doc(hidden)]
    pub fn describe_failed_handshakes(&self) -> Option<String> {
        self.shared.failed_handshakes.describe(std::time::Instant::now())
    }

    /// Closes the connection to `peer`, if any, and sends it `reason`. The peer is dialled again, with backoff. Never blocks, may
    /// be called from any thread.
    pub fn disconnect(&self, peer: u64, reason: &str) {
        if let Some(connection) = self.shared.links.get(peer).and_then(|link| link.connection()) {
            stream::close(&connection, CloseCode::Refused, reason);
        }
    }

    /// Replaces the set of revoked keys, each given by its [fingerprint](crate::CertifiedPeer::fingerprint).
    /// Connections that use a revoked key are closed, and new ones are refused. Never blocks, may be called from any
    /// thread.
    pub fn revoke(&self, keys: &BTreeSet<[u8; 32]>) {
        self.shared.trust.revoke(keys);
    }

    /// Returns the fingerprint of this node's key.
    pub fn own_key(&self) -> Fingerprint {
        self.shared.trust.own_key()
    }

    /// Returns whether `key` is the key of a CA that this node trusts.
    pub fn is_authority_key(&self, key: Fingerprint) -> bool {
        self.shared.trust.is_authority_key(key)
    }

    /// Returns the key fingerprints of this node and of every connected node, by node id.
    pub fn keys(&self) -> BTreeMap<u64, Fingerprint> {
        let mut keys = BTreeMap::new();
        for link in self.shared.links.all() {
            if let Some(connection) = link.connection()
                && let Some(certified) = trust::peer_certificate_of(&connection)
            {
                keys.insert(link.peer, Fingerprint(certified.fingerprint));
            }
        }

        keys.insert(self.shared.node, self.own_key());
        keys
    }

    /// Replaces the set of peers. Each is dialled at the first of its addresses (`host:port` or `ip:port`) that works; names are
    /// resolved before each dial. Connections to remaining peers stay open, even if their addresses change, and connections to
    /// removed peers are closed. Never blocks, may be called from any thread.
    pub fn set(&self, peers: BTreeMap<u64, Vec<Arc<str>>>) {
        self.shared.set_peer_addresses(peers);
    }

    /// Dials these addresses to discover nodes, once a second while no peer is connected or [`PeerHandler::seeks_peers`] is true.
    /// A node that responds is admitted as if it had dialled in. Never blocks, may be called from any thread.
    pub fn seek(&self, addresses: Vec<Arc<str>>) {
        for address in addresses {
            self.shared.tasks.spawn("seek", dial::discover_peer_at(self.shared.clone(), address));
        }
    }

    /// Queues one frame for `to`, whose payload is the concatenation of `parts`. Never blocks, may be called from any thread.
    /// Returns whether the frame was queued; it is still lost if the connection fails.
    ///
    /// A frame is dropped and counted when `to` is unknown or not connected, when the queue of its class is full, or when it
    /// exceeds the frame size limit of its class. `kind` is at least [`frame::FIRST_USER_KIND`].
    pub fn send(&self, to: u64, class: TrafficClass, kind: u8, parts: &[Bytes]) -> bool {
        debug_assert!(kind >= frame::FIRST_USER_KIND, "kind {kind} is the transport's own");

        let counters = &self.shared.counters;
        let queued = match self.shared.links.read().get(&to) {
            Some(link) => link.queue(class).push(kind, parts),
            None => Err(EnqueueError::Closed),
        };

        match queued {
            Ok(()) => return true,
            Err(EnqueueError::Closed) => counters.dropped_unconnected.increment(),
            Err(EnqueueError::Full) => counters.dropped_full.increment(),
        }
        false
    }

    /// Starts sending a snapshot to `to`, on its own stream with the lowest priority. The receiver accepts or refuses it based on
    /// `announcement` (at most 64 KiB). `body` is the whole file, of which only the part that the receiver lacks is sent.
    /// `report` is called with the progress and finally, exactly once, with the result.
    ///
    /// # Errors
    /// Returns [`SnapshotSendError::NotConnected`], or [`SnapshotSendError::Busy`] during another transfer to `to`.
    /// `report` is not called then.
    pub fn send_snapshot(
        &self,
        to: u64,
        announcement: Bytes,
        body: Bytes,
        report: Box<dyn FnMut(SnapshotReport) + Send>,
    ) -> Result<(), SnapshotSendError> {
        self.send_streamed_snapshot(to, announcement, Arc::new(body), report)
    }

    /// Starts sending a snapshot like [`send_snapshot`](Self::send_snapshot), but reads the body piece by piece.
    ///
    /// # Errors
    /// Fails in the same cases as [`send_snapshot`](Self::send_snapshot). An error from reading the body is reported
    /// later, as [`SnapshotSendError::Lost`].
    pub fn send_streamed_snapshot(
        &self,
        to: u64,
        announcement: Bytes,
        body: Arc<dyn SnapshotBody>,
        report: Box<dyn FnMut(SnapshotReport) + Send>,
    ) -> Result<(), SnapshotSendError> {
        let link = self.shared.links.get(to).ok_or(SnapshotSendError::NotConnected)?;
        snapshot::start_sending_snapshot(&self.shared, &link, announcement, body, report)
    }

    /// Returns whether `peer` is connected.
    pub fn is_connected(&self, peer: u64) -> bool {
        self.shared.links.get(peer).is_some_and(|link| link.connection().is_some())
    }

    /// Returns the remote address of `peer`, or `None` if it is not connected.
    pub fn address(&self, peer: u64) -> Option<SocketAddr> {
        self.shared.links.get(peer)?.connected_process().map(|process| process.addr)
    }

    /// Returns the address that the transport listens on.
    ///
    /// # Errors
    /// Fails if the socket is broken.
    pub fn local_addr(&self) -> std::io::Result<SocketAddr> {
        self.shared.endpoint.local_addr()
    }

    /// Returns the transport's counters since it started.
    pub fn stats(&self) -> TransportStats {
        self.shared.counters.read()
    }

    /// Returns the name and value of every counter, including the counters that [`TransportStats`] lacks.
    pub fn counters(&self) -> Vec<(&'static str, u64)> {
        let mut counters = self.shared.counters.named();
        counters.push(("net_datagrams_sent", self.shared.tasks.datagrams_sent()));
        counters
    }

    /// Returns the [`counters`](Self::counters) of a node that has no network: the same names, with the value 0.
    pub fn zeroed_counters() -> Vec<(&'static str, u64)> {
        let mut counters = Counters::default().named();
        counters.push(("net_datagrams_sent", 0));
        counters
    }

    /// Closes every connection, notifies the other sides, and waits up to a second for all tasks to end. Works on any executor.
    pub async fn shutdown(&self) {
        self.shared.stop();

        // Wait on the transport's own runtime, because the caller's executor may have no Tokio timer.
        let shared = self.shared.clone();
        let ended = async move {
            shared.tasks.wait_for_all_tasks().await;
            shared.endpoint.wait_idle().await;
        };
        let ends_in_time = async move { tokio::time::timeout(SHUTDOWN_TIMEOUT, ended).await.is_ok() };

        // An error means that the runtime is gone, and every task with it.
        if let Ok(false) = self.shared.tasks.handle().spawn(ends_in_time).await {
            tracing::warn!("the transport's tasks did not end within {SHUTDOWN_TIMEOUT:?}");
        }
    }
}

/// Returns the ids of the connected members among `links` whose certificates are from no CA that `identity` trusts.
fn members_not_trusted_by(identity: &Identity, links: &[Arc<LinkToPeer>]) -> Vec<u64> {
    let mut untrusted = Vec::new();
    for link in links.iter().filter(|link| link.is_peer()) {
        let Some(connection) = link.connection() else { continue };
        if trust::check_peer_is_trusted(identity, &connection).is_err() {
            untrusted.push(link.peer);
        }
    }
    untrusted
}

impl Drop for PeerTransport {
    fn drop(&mut self) {
        self.shared.stop();
    }
}

impl PeerTransportState {
    /// Signals all tasks to stop, and closes every connection.
    fn stop(&self) {
        self.tasks.stop();
        close_for_stop(&self.endpoint);
    }
}

/// Closes every connection of `endpoint`, and tells the other sides that this node is stopping.
fn close_for_stop(endpoint: &Endpoint) {
    endpoint.close(quinn::VarInt::from_u32(CloseCode::Stopping as u32), b"stopping");
}
