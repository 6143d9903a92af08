//! The client side of the transport. The `server` module is its counterpart in a node.
//!
//! A [`ClientEndpoint`] holds a client's identity and its UDP sockets, one per address family. Each connection to a
//! node has a single QUIC stream, and goes through these steps:
//!
//! 1. [`ClientEndpoint::connect`] performs the TLS handshake, and checks that the server is a node of this cluster.
//! 2. The client sends its *hello*, an opaque first message. The node answers the hello, or closes the connection.
//! 3. Two tasks then serve the connection. One writes the requests that [`ClientConnection::send`] has queued, and the
//!    other passes each reply to the caller's [`ReplyHandler`].
//! 4. However the connection ends, [`ReplyHandler::closed`] is called once.
//!
//! A socket is replaced after a few failed attempts to connect. A NAT forwards all packets from one port to where it sent
//! the first, even if the container there has been replaced, and each retry renews that entry. From a new port, the NAT
//! decides anew. Open connections keep their socket, which closes with the last of them.
//!
//! Payloads are opaque here. Matching replies to requests, and retrying, are left to the caller.

use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use quinn::{ClientConfig, ConnectionError, Endpoint, SendStream};
use raftmap_process::error::{apply, debug_with_message};
use raftmap_process::held::share_with_callers;
use tokio::runtime::Handle;
use tokio::sync::watch;
use tokio::task::JoinHandle;

use crate::endpoint::{self, BoundSocket};
use crate::frame::{Frame, HELLO, REPLY, REQUEST};
use crate::identity::{Identity, LoopbackOnlyIdentityError, SERVER_NAME};
use crate::is_loopback;
use crate::limits::TransportLimits;
use crate::queue::{EnqueueError, SendQueue, SendQueueLimits};
use crate::server::CLIENT_HELLO_BYTES_MAX;
use crate::stream::{self, CloseCode, FrameReader, StreamError, write_frame};
use crate::supervise::{TransportTaskSupervisor, lock};
use crate::tls::{self, AdmitError, Alpn, TlsError};
use crate::trust::{CA_DROPPED_CLOSE_REASON, EXPIRED_CLOSE_REASON, REVOKED_CLOSE_REASON};

/// The number of failed attempts to connect, to any nodes, after which a socket is replaced.
const FAILURES_PER_SOCKET_MAX: u32 = 2;

/// Receives the replies of one connection. Runs on a transport task, so its methods must not block.
pub trait ReplyHandler: Send + 'static {
    /// Handles one reply. `payload` is a slice of a larger buffer: copy it if it is kept for long.
    fn reply(&mut self, payload: Bytes);

    /// Reports that the connection has closed, and that everything in flight is lost. Called exactly once, as the last
    /// call.
    fn closed(&mut self, reason: String);
}

/// Why a connection to a node failed.
#[apply(debug_with_message)]
#[derive(thiserror::Error)]
pub enum NodeConnectError {
    /// The node did not respond in time. Retry, or try another node.
    #[error(
        "no answer from {addr} within {timeout:?}: is a node up there, and does UDP pass, in packets of 1,200 bytes?"
    )]
    Timeout {
        /// The address that was dialled.
        addr: SocketAddr,
        /// The timeout that elapsed.
        timeout: Duration,
    },
    /// The node refused or closed the connection. If either side does not trust the other's certificate, the reason says so.
    #[error("{addr} refused: {reason}")]
    Refused {
        /// The address that was dialled.
        addr: SocketAddr,
        /// The reason, as text.
        reason: String,
    },
    /// The server is not a node of this client's cluster. Check the addresses and the identity.
    #[error("{addr} is not a node of this cluster: {refusal}{}", advice_for_foreign_cluster(.refusal))]
    Stranger {
        /// The address that was dialled.
        addr: SocketAddr,
        /// Why the server was rejected.
        refusal: AdmitError,
    },
    /// The development identity, which is used when no identity is configured, is valid only for loopback addresses.
    #[error(transparent)]
    OutOfReach(#[from] LoopbackOnlyIdentityError),
    /// No socket could be opened.
    #[error("cannot open a socket towards {addr}")]
    Socket {
        /// The address that was to be dialled.
        addr: SocketAddr,
        /// The operating system's error.
        source: std::io::Error,
    },
    /// The transport panicked and takes no more connections. Make a new [`ClientEndpoint`].
    #[error("the client's network task panicked and opens no more connections: create a new client")]
    Dead,
}

impl NodeConnectError {
    /// Returns whether the error is an identity mismatch, which no retry can fix: the server is not a node of this
    /// identity's cluster, one side no longer trusts the other's certificate, or the identity may not be used with that
    /// address.
    pub fn is_about_identity(&self) -> bool {
        match self {
            Self::Stranger { .. } | Self::OutOfReach(_) => true,
            Self::Refused { reason, .. } => {
                reason.contains(REVOKED_CLOSE_REASON)
                    || reason.contains(CA_DROPPED_CLOSE_REASON)
                    || reason.contains(EXPIRED_CLOSE_REASON)
                    || reason.contains(tls::FOREIGN_CLUSTER_ERROR_PREFIX)
            }
            Self::Timeout { .. } | Self::Socket { .. } | Self::Dead => false,
        }
    }

    /// Returns whether the node has refused this identity's key as revoked. Every node of its cluster will do the same.
    pub fn is_revoked(&self) -> bool {
        matches!(self, Self::Refused { reason, .. } if reason.contains(REVOKED_CLOSE_REASON))
    }
}

/// Returns advice to append to the error message if the node belongs to another cluster, and otherwise an empty string.
fn advice_for_foreign_cluster(refusal: &AdmitError) -> &'static str {
    match refusal {
        AdmitError::Cluster { .. } => {
            "; name the secret of its cluster, or a certificate from it, with `ConnectOptions::identity`, and where it runs on a \
             development identity, run as the same user, or with that user's RAFTMAP_DEV_DIR"
        }
        AdmitError::Role { .. } | AdmitError::Name(_) | AdmitError::Protocol => "",
    }
}

/// Why a request or reply was not queued. In either case it was not sent.
#[apply(debug_with_message)]
#[derive(Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum SendError {
    /// The connection is gone. Connect again.
    #[error("the message was not sent, because the connection is closed: connect again")]
    Closed,
    /// The send queue is full, or the message exceeds the frame size limit. Send less, or retry later.
    #[error(
        "the send queue is full, or the message is too large: nothing was sent, send less or try again later"
    )]
    Busy,
}

impl From<EnqueueError> for SendError {
    fn from(rejected: EnqueueError) -> Self {
        match rejected {
            EnqueueError::Closed => Self::Closed,
            EnqueueError::Full => Self::Busy,
        }
    }
}

/// The QUIC endpoint that connects a client process to nodes. Cheap to clone; dropping the last clone closes its connections.
#[derive(Clone, Debug)]
pub struct ClientEndpoint(Arc<ClientEndpointState>);

/// The state that the clones of a [`ClientEndpoint`] share.
#[derive(Debug)]
struct ClientEndpointState {
    /// The initial identity. A renewed identity has the same name and is valid for the same addresses.
    identity: Identity,
    limits: TransportLimits,
    /// The settings for new connections, which a renewal of the identity replaces.
    configs: Mutex<QuicClientConfigs>,
    /// A signal that closes every connection that was begun before the signal was sent. Dropping the sender closes all.
    closing: watch::Sender<()>,
    tasks: TransportTaskSupervisor,
    /// Whether a task of this endpoint has panicked.
    dead: Arc<AtomicBool>,
    /// The socket for new connections to IPv4 addresses, opened on first use.
    v4: Mutex<Option<ClientSocket>>,
    /// The socket for new connections to IPv6 addresses, opened on first use.
    v6: Mutex<Option<ClientSocket>>,
}

/// A UDP socket, with the QUIC endpoint that runs on it.
#[derive(Debug)]
struct ClientSocket {
    endpoint: Endpoint,
    /// The attempts to connect that have failed since the socket was opened. A success with one node says nothing about
    /// the way to another, and so does not reset the count.
    failures: u32,
}

/// The QUIC settings for loopback addresses and for remote addresses, which differ in their largest packet size.
#[derive(Debug)]
struct QuicClientConfigs {
    /// The identity from which the settings were made.
    identity: Identity,
    local: ClientConfig,
    remote: ClientConfig,
}

impl QuicClientConfigs {
    fn new(identity: &Identity, limits: &TransportLimits) -> Result<Self, TlsError> {
        let config = |local| tls::client_config(identity, Alpn::Client, limits, local);
        Ok(Self { identity: identity.clone(), local: config(true)?, remote: config(false)? })
    }

    fn config_for(&self, addr: SocketAddr) -> ClientConfig {
        if is_loopback(addr) { self.local.clone() } else { self.remote.clone() }
    }
}

impl ClientEndpoint {
    /// Creates an endpoint that presents `identity`, which is a client's or a node's. Sockets are opened on first use. `runtime`
    /// must have I/O and time enabled.
    ///
    /// # Errors
    /// Returns a [`TlsError`] if the identity's certificate, key and CAs do not match.
    pub fn new(identity: Identity, limits: TransportLimits, runtime: &Handle) -> Result<Self, TlsError> {
        let dead = Arc::new(AtomicBool::new(false));
        let on_dead = {
            let dead = dead.clone();
            Box::new(move |_| dead.store(true, Ordering::SeqCst))
        };

        Ok(ClientEndpoint(Arc::new(ClientEndpointState {
            configs: Mutex::new(QuicClientConfigs::new(&identity, &limits)?),
            closing: watch::Sender::new(()),
            identity,
            limits,
            tasks: TransportTaskSupervisor::new(runtime.clone(), on_dead),
            dead,
            v4: Mutex::new(None),
            v6: Mutex::new(None),
        })))
    }

    /// Returns whether the endpoint can still connect, which it cannot once one of its tasks has panicked.
    pub fn is_sound(&self) -> bool {
        !self.0.dead.load(Ordering::SeqCst)
    }

    /// Presents `identity` and trusts its CAs in all later handshakes. Open connections are kept. `identity` must come from
    /// [`Identity::renewed`], called on the identity in use.
    ///
    /// # Errors
    /// Returns a [`TlsError`], and changes nothing, if the identity's certificate, key and CAs do not match.
    pub fn renew(&self, identity: &Identity) -> Result<(), TlsError> {
        *lock(&self.0.configs) = QuicClientConfigs::new(identity, &self.0.limits)?;
        Ok(())
    }

    /// Returns the identity of the next handshake.
    #[doc(hidden)]
    pub fn identity(&self) -> Identity {
        lock(&self.0.configs).identity.clone()
    }

    /// Closes all connections, also those still in their handshake, so that none keeps a certificate from before a
    /// [renewal](Self::renew). The endpoint stays usable.
    pub fn close_connections(&self) {
        self.0.closing.send_replace(());
    }

    /// Connects to the node at `addr`, sends `hello` (at most 16 KiB) and waits for the response, all within `timeout`. After a
    /// slow TLS handshake, the response may still take twice as long as that handshake took. `handler` then receives the
    /// replies; it is never called if connecting fails. Can be awaited on any executor.
    ///
    /// # Errors
    /// Returns a [`NodeConnectError`] if the node cannot be reached, refuses this client, or is not a node of this
    /// cluster.
    pub async fn connect<H: ReplyHandler>(
        &self,
        addr: SocketAddr,
        hello: Bytes,
        handler: H,
        timeout: Duration,
    ) -> Result<ClientConnection, NodeConnectError> {
        let this = self.clone();
        // Subscribe before the handshake, so that `close_connections` also affects this attempt.
        let closing = self.0.closing.subscribe();
        let connecting = async move {
            let attempt = this.connect_and_exchange_hellos(addr, hello, timeout);
            let greeted = attempt.await.inspect_err(|_| this.0.count_failure(addr))?;
            Ok(this.0.spawn_connection(greeted, Box::new(handler), closing))
        };

        // Connect on the endpoint's own runtime, because the caller's executor may not be Tokio.
        let tasks = &self.0.tasks;
        let task = tasks.handle().spawn(tasks.with_panic_reporting("connect", connecting));

        // A join error means that the task panicked or the runtime has shut down.
        task.await.unwrap_or(Err(NodeConnectError::Dead))
    }

    /// Takes the two steps of [`connect`](Self::connect), each within its time.
    async fn connect_and_exchange_hellos(
        &self,
        addr: SocketAddr,
        hello: Bytes,
        timeout: Duration,
    ) -> Result<GreetedNodeConnection, NodeConnectError> {
        let timed_out = |_| NodeConnectError::Timeout { addr, timeout };
        let began = tokio::time::Instant::now();
        let connection =
            tokio::time::timeout(timeout, self.perform_handshake(addr)).await.map_err(timed_out)??;

        // The node is there, and the hellos take another round trip. A new attempt would take two.
        let took = began.elapsed();
        let left = timeout.saturating_sub(took).max(2 * took);
        tokio::time::timeout(left, self.exchange_hellos(addr, connection, hello)).await.map_err(timed_out)?
    }

    /// Checks the certificate of the node at `addr`, sends `hello` and reads the response.
    async fn exchange_hellos(
        &self,
        addr: SocketAddr,
        connection: quinn::Connection,
        hello: Bytes,
    ) -> Result<GreetedNodeConnection, NodeConnectError> {
        // The guard closes the connection on every early return, and when this future is cancelled.
        let guard = CloseGuard(Some(connection.clone()));

        // TLS has verified the chain. The name in the certificate must also be that of a node in this cluster.
        let node = tls::check_peer_handshake(&connection, &self.0.identity)
            .and_then(|(_, certified)| tls::require_node(&certified, None))
            .map_err(|refusal| NodeConnectError::Stranger { addr, refusal })?;

        // Exchange hellos on the stream that will carry the requests and replies.
        let (mut send, recv) = connection.open_bi().await.map_err(|error| refusal_error(addr, &error))?;
        write_frame(&mut send, HELLO, hello).await.map_err(|error| hello_error(addr, &connection, &error))?;
        let mut frames = FrameReader::new(recv, HELLO..=HELLO, CLIENT_HELLO_BYTES_MAX);
        let Frame { payload: hello_response, .. } =
            frames.next().await.map_err(|error| hello_error(addr, &connection, &error))?;

        frames.accept(REPLY..=REPLY, self.0.limits.reply_frame);
        guard.disarm();
        Ok(GreetedNodeConnection { connection, send, frames, node, hello_response })
    }

    /// Opens a QUIC connection to `addr`, and waits until its TLS handshake is complete.
    async fn perform_handshake(&self, addr: SocketAddr) -> Result<quinn::Connection, NodeConnectError> {
        self.0.identity.check_address_allowed(addr)?;
        let endpoint = self.0.endpoint_for(addr)?;
        let config = lock(&self.0.configs).config_for(addr);

        let connecting = endpoint
            .connect_with(config, addr, SERVER_NAME)
            .map_err(|error| NodeConnectError::Refused { addr, reason: error.to_string() })?;

        connecting.await.map_err(|error| match tls::foreign_cluster_error(&error, &self.0.identity) {
            Some(refusal) => NodeConnectError::Stranger { addr, refusal },
            None if error == ConnectionError::TimedOut => {
                NodeConnectError::Timeout { addr, timeout: self.0.limits.idle }
            }
            None => refusal_error(addr, &error),
        })
    }
}

/// Returns the error for a connection to `addr` that has ended with `error` before it could be used.
fn refusal_error(addr: SocketAddr, error: &ConnectionError) -> NodeConnectError {
    NodeConnectError::Refused { addr, reason: stream::describe_connection_error(error) }
}

/// Returns the error for a stream that failed during the exchange of hellos. If the connection was closed, the reason
/// for that says more than the stream's `error`.
fn hello_error(addr: SocketAddr, connection: &quinn::Connection, error: &StreamError) -> NodeConnectError {
    match connection.close_reason() {
        Some(reason) => refusal_error(addr, &reason),
        None => NodeConnectError::Refused { addr, reason: error.to_string() },
    }
}

/// A connection on which the node has answered the client's hello.
struct GreetedNodeConnection {
    connection: quinn::Connection,
    /// The sending half of the connection's stream.
    send: SendStream,
    /// The receiving half of the connection's stream.
    frames: FrameReader,
    /// The node's id, from its certificate.
    node: u64,
    hello_response: Bytes,
}

/// Closes a connection when dropped, unless it has been disarmed.
struct CloseGuard(Option<quinn::Connection>);

impl CloseGuard {
    /// Drops the guard and leaves the connection open.
    fn disarm(mut self) {
        self.0 = None;
    }
}

impl Drop for CloseGuard {
    fn drop(&mut self) {
        if let Some(connection) = &self.0 {
            stream::close(connection, CloseCode::Done, "given up");
        }
    }
}

impl ClientEndpointState {
    /// Returns the place of the socket for the address family of `addr`.
    fn socket_for(&self, addr: SocketAddr) -> &Mutex<Option<ClientSocket>> {
        if addr.is_ipv4() { &self.v4 } else { &self.v6 }
    }

    /// Records that an attempt to connect to `addr` has failed.
    fn count_failure(&self, addr: SocketAddr) {
        if let Some(socket) = &mut *lock(self.socket_for(addr)) {
            socket.failures = socket.failures.saturating_add(1);
        }
    }

    /// Returns the QUIC endpoint for a new connection to `addr`. Opens a socket on first use, and after repeated failures.
    fn endpoint_for(&self, addr: SocketAddr) -> Result<Endpoint, NodeConnectError> {
        if self.dead.load(Ordering::SeqCst) {
            return Err(NodeConnectError::Dead);
        }

        let mut slot = lock(self.socket_for(addr));
        if let Some(socket) = &*slot
            && socket.failures < FAILURES_PER_SOCKET_MAX
        {
            return Ok(socket.endpoint.clone());
        }

        let any_port = match addr {
            SocketAddr::V4(_) => SocketAddr::from((Ipv4Addr::UNSPECIFIED, 0)),
            SocketAddr::V6(_) => SocketAddr::from((Ipv6Addr::UNSPECIFIED, 0)),
        };
        let opened = BoundSocket::bind_blocking(any_port, self.limits.socket_buffer).and_then(|bound| {
            endpoint::open_quic_endpoint(bound, &self.identity, None, &self.limits, &self.tasks)
        });

        match (opened, &*slot) {
            (Ok(endpoint), _) => Ok(slot.insert(ClientSocket { endpoint, failures: 0 }).endpoint.clone()),
            // A process that is out of descriptors goes on with the socket that it has.
            (Err(_), Some(socket)) => Ok(socket.endpoint.clone()),
            (Err(source), None) => Err(NodeConnectError::Socket { addr, source }),
        }
    }

    /// Starts a task that a blocking caller may run in the runtime's place.
    fn spawn_shared(
        &self,
        name: &'static str,
        task: impl Future<Output = ()> + Send + 'static,
    ) -> JoinHandle<()> {
        self.tasks.handle().spawn(share_with_callers(self.tasks.with_panic_reporting(name, task)))
    }

    /// Starts the tasks that write a connection's requests and read its replies. The connection is closed when
    /// `closing` is signalled, or its sender is dropped.
    fn spawn_connection(
        &self,
        greeted: GreetedNodeConnection,
        handler: Box<dyn ReplyHandler>,
        mut closing: watch::Receiver<()>,
    ) -> ClientConnection {
        let GreetedNodeConnection { connection, mut send, mut frames, node, hello_response } = greeted;
        let queue = Arc::new(SendQueue::new(SendQueueLimits {
            queue: self.limits.request_queue,
            frame: self.limits.request_frame,
        }));
        queue.open();

        let writer = {
            let queue = queue.clone();
            async move {
                // The reader task reports the closed connection; here an error only stops the writer.
                while send.write_all_chunks(&mut queue.take_batch().await).await.is_ok() {}
            }
        };
        let writer = self.spawn_shared("request writer", writer);

        // The reader owns the guard, so its end closes the connection and notifies the handler.
        let mut guard = ReplyGuard { handler, connection: connection.clone(), queue: queue.clone() };
        self.spawn_shared("reply reader", async move {
            let connection = guard.connection.clone();
            tokio::select! {
                error = read_replies(&mut frames, guard.handler.as_mut()) => guard.close_after_error(&error),
                _ = connection.closed() => {}
                _ = closing.changed() => {}
            }
            writer.abort();
        });

        ClientConnection(Arc::new(ClientConnectionState { connection, queue, node, hello_response }))
    }
}

/// Passes each reply to `handler` until the stream fails, and returns the error.
async fn read_replies(frames: &mut FrameReader, handler: &mut dyn ReplyHandler) -> StreamError {
    loop {
        match frames.next().await {
            Ok(Frame { payload, .. }) => handler.reply(payload),
            Err(error) => return error,
        }
    }
}

/// Closes the connection and calls [`ReplyHandler::closed`] on drop, however the reader task ends.
struct ReplyGuard {
    handler: Box<dyn ReplyHandler>,
    connection: quinn::Connection,
    queue: Arc<SendQueue>,
}

impl ReplyGuard {
    /// Closes the connection, with the stream's `error` as the reason.
    fn close_after_error(&self, error: &StreamError) {
        let code = match error {
            StreamError::Frame(_) | StreamError::Content(_) => CloseCode::Malformed,
            StreamError::Slow(_)
            | StreamError::SlowHeader
            | StreamError::Ended
            | StreamError::Read(_)
            | StreamError::Write(_) => CloseCode::Done,
        };
        stream::close(&self.connection, code, &error.to_string());
    }
}

impl Drop for ReplyGuard {
    fn drop(&mut self) {
        self.queue.close();
        stream::close(&self.connection, CloseCode::Done, "done");

        let reason = self
            .connection
            .close_reason()
            .map(|error| stream::describe_connection_error(&error))
            .unwrap_or_default();
        self.handler.closed(reason);
    }
}

/// A connection to one node. Cheap to clone; the last clone dropped closes it.
#[derive(Clone, Debug)]
pub struct ClientConnection(Arc<ClientConnectionState>);

/// The state that the clones of a [`ClientConnection`] share.
#[derive(Debug)]
struct ClientConnectionState {
    connection: quinn::Connection,
    /// The requests that wait for the writer task.
    queue: Arc<SendQueue>,
    /// The node's id, from its certificate.
    node: u64,
    hello_response: Bytes,
}

impl ClientConnection {
    /// Queues one request, whose payload is the concatenation of `parts`. Never blocks, and may be called from any thread. A
    /// queued request is still lost if the connection fails.
    ///
    /// # Errors
    /// Returns a [`SendError`] if the request was not queued.
    pub fn send(&self, parts: &[Bytes]) -> Result<(), SendError> {
        Ok(self.0.queue.push(REQUEST, parts)?)
    }

    /// Queues a small message, which may share one request with the messages queued just before and after it. Never
    /// blocks.
    ///
    /// The payload of that request is `start` followed by the messages, at most
    /// [`PACK_BYTES_MAX`](crate::PACK_BYTES_MAX) bytes in all.
    ///
    /// # Errors
    /// Returns a [`SendError`] if the message was not queued.
    pub fn send_packed(&self, start: &[u8], message: &[u8]) -> Result<(), SendError> {
        Ok(self.0.queue.push_into_shared_frame(0, REQUEST, start, message)?)
    }

    /// Returns the id of the connected node, from its certificate.
    pub fn node(&self) -> u64 {
        self.0.node
    }

    /// Returns the node's response to this client's hello.
    pub fn hello(&self) -> &Bytes {
        &self.0.hello_response
    }

    /// Returns whether the connection is still open, as far as this side knows.
    pub fn is_open(&self) -> bool {
        self.0.connection.close_reason().is_none()
    }

    /// Closes the connection immediately and notifies its handler.
    pub fn close(&self) {
        stream::close(&self.0.connection, CloseCode::Done, "done");
    }
}

impl Drop for ClientConnectionState {
    fn drop(&mut self) {
        stream::close(&self.connection, CloseCode::Done, "done");
    }
}
