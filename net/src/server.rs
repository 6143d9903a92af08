//! The node side of client connections. The `client` module is its counterpart.
//!
//! A client's connection has one QUIC stream, which carries all its requests and replies. After the TLS handshake,
//! `peers::accept` takes the connection through two steps:
//!
//! 1. [`greet_client`] reads the client's *hello*, its first message, and asks the node's [`ClientService`] whether to
//!    admit the client.
//! 2. [`serve_client`] passes each request to the client's [`ClientSession`], and writes the replies that the node
//!    queues through a [`ReplySender`].
//!
//! No client may exhaust the node's memory. A request therefore holds *credit*, permits of a semaphore, until the node
//! has processed it, and a connection is not read while its credit is used up. A client that reads its replies too
//! slowly, or stalls within a request, is disconnected.
//!
//! `shared` is the state of the node's transport. It has the limits, the node's [`ClientService`] as `shared.clients`,
//! and the semaphores that all clients share.

use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use quinn::{Connection, SendStream};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use crate::client::SendError;
use crate::frame::{Frame, HEADER_LEN, HELLO, REPLY, REQUEST};
use crate::identity::{CertifiedPeer, Expiry};
use crate::peers::PeerTransportState;
use crate::queue::{EnqueueError, SendQueue, SendQueueLimits};
use crate::quic;
use crate::stats::Counters;
use crate::stream::{
    self, CloseCode, FrameReader, MinimumRate, ReceiveCredit, StreamError, write_frame, write_queue,
};
use crate::tls;
use crate::trust::TrustError;
use crate::window::ReceiveWindow;

/// How often a connection with an expired certificate is checked for whether a member still uses that certificate.
const EXPIRED_RECHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Size limit in bytes of a client's hello and of the response to it.
pub(crate) const CLIENT_HELLO_BYTES_MAX: usize = 16 * 1024;

/// The largest request, in bytes, that arrives without credit from
/// [`TransportLimits::large_requests`](crate::TransportLimits::large_requests). A connection has only one partial
/// request at a time, so the limit on connections bounds the memory of small requests.
const SMALL_REQUEST_BYTES: usize = 64 * 1024;

/// The capacity of a reply queue, divided by this number, is reserved for the replies that must not be dropped.
const REPLY_RESERVE_DIVISOR: usize = 4;

/// The callback that a node implements to accept clients.
pub trait ClientService: Send + Sync + 'static {
    /// Admits a new client, whose certificate is verified. `hello` is its first message, at most 16 KiB. Must not block. Returns
    /// the response to the hello (at most 16 KiB) and the session that handles this connection's requests.
    ///
    /// # Errors
    /// Why the client is refused, as text for the client.
    fn connected(
        &self,
        client: CertifiedPeer,
        hello: Bytes,
        replies: ReplySender,
    ) -> Result<(Bytes, Box<dyn ClientSession>), String>;
}

/// Handles the requests of one client connection, in arrival order. Dropped when the connection closes.
pub trait ClientSession: Send {
    /// Handles one request. Runs on a transport task: it must not block, and a panic stops the transport. `payload` is a slice of
    /// a larger buffer. Drop `credit`, its flow-control credit, once the request is processed.
    fn request(&mut self, payload: Bytes, credit: ReceiveCredit);
}

/// Sends replies to one client, in any order and from any thread. Cheap to clone.
#[derive(Clone, Debug)]
pub struct ReplySender(Arc<ReplyQueue>);

/// The state that the clones of a [`ReplySender`] share.
#[derive(Debug)]
struct ReplyQueue {
    queue: SendQueue,
    connection: Connection,
    /// The transport's state, for its counters. The reference is weak, because the node may keep a sender after the
    /// transport has stopped.
    shared: std::sync::Weak<PeerTransportState>,
}

impl ReplySender {
    /// Queues one reply, whose payload is the concatenation of `parts`. Never blocks. Returns whether the reply was queued; it is
    /// still lost if the connection fails.
    ///
    /// A client whose unread replies exceed the queue limit is disconnected, and must retry elsewhere or later.
    pub fn send(&self, parts: &[Bytes]) -> bool {
        match self.0.queue.push(REPLY, parts) {
            Ok(()) => true,
            Err(EnqueueError::Closed) => false,
            Err(EnqueueError::Full) => {
                self.disconnect_slow_reader();
                false
            }
        }
    }

    /// Discards the queued replies and closes the connection, because the queue has overflowed.
    fn disconnect_slow_reader(&self) {
        self.0.queue.close();

        let should_log = match self.0.shared.upgrade() {
            Some(shared) => shared.counters.slow_readers.increment_and_should_log(),
            None => false,
        };
        if should_log {
            let addr = self.0.connection.remote_address();
            tracing::info!(%addr, "client reads its replies too slowly");
        }

        stream::close(&self.0.connection, CloseCode::SlowReader, "replies are read too slowly");
    }

    /// Returns the bytes of the queue that a reply which may be dropped must leave free.
    #[inline]
    fn reserved_bytes(&self) -> usize {
        self.0.queue.capacity_bytes() / REPLY_RESERVE_DIVISOR
    }

    /// Queues a reply that may be dropped, such as a large one that the client can request again. A quarter of the queue stays
    /// reserved for [`send`](Self::send). Never blocks, and never closes the connection.
    ///
    /// # Errors
    /// [`SendError::Busy`] if the reply does not fit at the moment, [`SendError::Closed`] if the connection is closed.
    pub fn try_send(&self, parts: &[Bytes]) -> Result<(), SendError> {
        Ok(self.0.queue.push_if_headroom_remains(self.reserved_bytes(), REPLY, parts)?)
    }

    /// Queues a small message that may share one reply with other messages, as
    /// [`ClientConnection::send_packed`](crate::ClientConnection::send_packed) does for requests. Like
    /// [`try_send`](Self::try_send), this leaves a quarter of the queue free and never closes the connection.
    ///
    /// # Errors
    /// Fails in the same cases as [`try_send`](Self::try_send).
    pub fn try_send_packed(&self, start: &[u8], message: &[u8]) -> Result<(), SendError> {
        Ok(self.0.queue.push_into_shared_frame(self.reserved_bytes(), REPLY, start, message)?)
    }

    /// Returns whether the connection is still open.
    pub fn is_open(&self) -> bool {
        self.0.connection.close_reason().is_none()
    }
}

/// A client whose hello was accepted and answered.
pub(crate) struct GreetedClientConnection {
    connection: Connection,
    /// The sending half of the connection's stream.
    send: SendStream,
    /// The receiving half of the connection's stream.
    frames: FrameReader,
    session: Box<dyn ClientSession>,
    replies: ReplySender,
    /// This connection's place within the limit on concurrent clients.
    _slot: OwnedSemaphorePermit,
}

/// Exchanges hellos with a new client. Returns `None` if the client is refused, after closing its connection with the
/// reason.
pub(crate) async fn greet_client(
    shared: &Arc<PeerTransportState>,
    connection: Connection,
    client: CertifiedPeer,
) -> Option<GreetedClientConnection> {
    let Ok(slot) = shared.client_slots.clone().try_acquire_owned() else {
        shared.counters.clients_turned_away.increment();
        stream::close(&connection, CloseCode::Refused, "too many clients; try another node");
        return None;
    };

    let exchange = exchange_hello(shared, &connection, client, slot);
    let refused = match tokio::time::timeout(shared.limits.handshake, exchange).await {
        Ok(Ok(greeted)) => {
            shared.counters.client_connections.increment();
            return Some(greeted);
        }
        Ok(Err(reason)) => reason,
        Err(_) => "no hello in time".into(),
    };

    shared.counters.refused.increment();
    tracing::debug!(
        addr = %connection.remote_address(),
        reason = refused,
        "client refused"
    );
    stream::close(&connection, CloseCode::Refused, &refused);
    None
}

/// Reads the client's hello, lets the [`ClientService`] admit the client, and sends the response. The error is the
/// reason for a refusal, as text for the client.
async fn exchange_hello(
    shared: &Arc<PeerTransportState>,
    connection: &Connection,
    client: CertifiedPeer,
    slot: OwnedSemaphorePermit,
) -> Result<GreetedClientConnection, String> {
    check_expiry(shared, connection).map_err(|expired| expired.to_string())?;

    let (mut send, recv) = connection.accept_bi().await.map_err(|error| error.to_string())?;
    let mut frames = FrameReader::new(recv, HELLO..=HELLO, CLIENT_HELLO_BYTES_MAX);
    let Frame { payload: hello, .. } = frames.next().await.map_err(|error| error.to_string())?;

    let queue = SendQueue::new(SendQueueLimits {
        queue: shared.limits.reply_queue,
        frame: shared.limits.reply_frame,
    });
    let replies = ReplySender(Arc::new(ReplyQueue {
        queue,
        connection: connection.clone(),
        shared: Arc::downgrade(shared),
    }));

    // Open the queue first, so that replies sent from within `connected` are not lost. They follow the hello response.
    replies.0.queue.open();
    let (hello_response, session) = shared.clients.connected(client, hello, replies.clone())?;

    write_frame(&mut send, HELLO, hello_response).await.map_err(|error| error.to_string())?;
    frames.accept(REQUEST..=REQUEST, shared.limits.request_frame);

    Ok(GreetedClientConnection {
        connection: connection.clone(),
        send,
        frames,
        session,
        replies,
        _slot: slot,
    })
}

/// Serves requests and replies until the connection closes.
pub(crate) async fn serve_client(shared: &Arc<PeerTransportState>, greeted: GreetedClientConnection) {
    let GreetedClientConnection { connection, mut send, mut frames, mut session, replies, _slot } = greeted;

    // The writer is a separate task, so that a burst of replies does not delay requests, nor the reverse.
    let writer = tokio::spawn(shared.tasks.with_panic_reporting("reply writer", {
        let replies = replies.clone();
        async move { write_queue(&mut send, &replies.0.queue).await }
    }));

    // Read until the connection ends, or until the client's certificate is no longer trusted.
    let error = tokio::select! {
        error = read_client_requests(shared, &connection, &mut frames, session.as_mut()) => error,
        _ = connection.closed() => StreamError::Ended,
        distrust = wait_until_refused(shared, &connection) => {
            tracing::info!(
                addr = %connection.remote_address(),
                %distrust,
                "client disconnected"
            );
            stream::close(&connection, CloseCode::Refused, &distrust.to_string());
            StreamError::Ended
        }
    };

    close_after_error(&shared.counters, &connection, &error);
    replies.0.queue.close();
    writer.abort();
}

/// Checks that the client's certificate has not expired, and returns when it does. A certificate with which a member runs
/// is exempt, because that member's own calls need it, and no date may stop a cluster.
fn check_expiry(shared: &PeerTransportState, connection: &Connection) -> Result<Expiry, TrustError> {
    let chain = tls::peer_chain(connection).ok_or(TrustError::Unnamed)?;
    let leaf = chain.first().ok_or(TrustError::Unnamed)?;
    let expiry = Expiry::of(&chain);
    if expiry.has_passed() && !shared.is_used_by_member(leaf) {
        return Err(TrustError::Expired(expiry));
    }
    Ok(expiry)
}

/// Waits until the client's certificate has expired or is no longer trusted, and returns the reason.
async fn wait_until_refused(shared: &PeerTransportState, connection: &Connection) -> TrustError {
    let expired = async {
        loop {
            match check_expiry(shared, connection) {
                Ok(expiry) if expiry.has_passed() => tokio::time::sleep(EXPIRED_RECHECK_INTERVAL).await,
                Ok(expiry) => expiry.wait().await,
                Err(error) => return error,
            }
        }
    };
    tokio::select! {
        distrust = shared.trust.wait_until_untrusted(connection) => distrust,
        error = expired => error,
    }
}

/// Passes each request to `session` until the stream fails, and returns the error.
async fn read_client_requests(
    shared: &PeerTransportState,
    connection: &Connection,
    frames: &mut FrameReader,
    session: &mut dyn ClientSession,
) -> StreamError {
    // This connection's own credit. Each request also takes from the credit of all clients.
    let own_credit = Arc::new(Semaphore::new(shared.limits.request_credit));

    // A request that has begun must keep arriving, because its bytes occupy memory.
    let limits = &shared.limits;
    let min_rate = MinimumRate {
        timeout: limits.request_patience,
        bytes_per_second: limits.request_pace,
        small: SMALL_REQUEST_BYTES,
    };

    // QUIC's receive window is how much the client may send ahead. It starts small, and grows while it holds credit.
    let mut window =
        ReceiveWindow::new(Instant::now(), shared.windows_share.clone(), shared.requests_credit.clone());

    loop {
        // Read the next request. For a large request, `widen` lets the client send all of it without waiting for the
        // window.
        let widen = |length| {
            quic::widen_window_for_request(connection, window.size(), window.extra_window_for_request(length))
        };
        let payload = match frames.next_with_min_rate(min_rate, &shared.large_requests, widen).await {
            Ok(Frame { payload, .. }) => payload,
            Err(error) => return error,
        };

        // Adapt the receive window to the client's throughput.
        let new_size =
            window.on_frame_read(HEADER_LEN + payload.len(), || (Instant::now(), connection.rtt()));
        if let Some(size) = new_size {
            quic::set_receive_window(connection, size);
        }

        // While this waits for credit, the stream is not read, which slows the client down.
        let credit = ReceiveCredit::take(&own_credit, Some(&shared.requests_credit), payload.len()).await;
        session.request(payload, credit);
    }
}

/// Closes a client's connection with the code that fits `error`. Errors that are the client's fault are counted and
/// logged.
fn close_after_error(counters: &Counters, connection: &Connection, error: &StreamError) {
    match error {
        fault @ (StreamError::Frame(_) | StreamError::Content(_)) => {
            if counters.malformed.increment_and_should_log() {
                tracing::warn!(
                    addr = %connection.remote_address(),
                    %fault,
                    "malformed frame from client"
                );
            }
            stream::close(connection, CloseCode::Malformed, &fault.to_string());
        }
        StreamError::Slow(_) | StreamError::SlowHeader => {
            if counters.slow_senders.increment_and_should_log() {
                tracing::info!(
                    addr = %connection.remote_address(),
                    %error,
                    "client sends too slowly"
                );
            }
            stream::close(connection, CloseCode::SlowSender, &error.to_string());
        }
        StreamError::Ended | StreamError::Read(_) | StreamError::Write(_) => {
            stream::close(connection, CloseCode::Done, &error.to_string());
        }
    }
}
