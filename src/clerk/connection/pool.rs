//! The connection pool, which lets the clients in one process share QUIC connections.
//!
//! A packet costs both ends as much as several requests do. Clients that share a [`SharedConnection`] can send their
//! concurrent requests in one packet, while their sessions stay separate.
//!
//! Each client has a numbered *slot* on the connection, which it holds through a [`PooledConnectionHandle`]. The handle
//! puts the slot number into the high bits of each request id. The server echoes the id, so [`ResponseRouter`] can
//! strip the number from a response and pass the response to the right client. For example, request 5 of the client in
//! slot 2 travels with the id `0x0002_0000_0000_0005`.
//!
//! A connection begins with the client's *hello* and the server's *welcome*, which names the server's node and cluster.
//! If the cluster id or the leaderships change later, the server sends a *notice* with the same fields.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::time::Duration;

use bytes::Bytes;
use raftmap_net::{ClientConnection, ClientEndpoint, NodeConnectError, ReplyHandler, SendError};

use super::link::{ConnectionListener, SendOutcome};
use super::redials::Redials;
use crate::clerk::machine::ServerClusterInfo;
use crate::clerk::machine::servers::{ConnectFailure, ConnectFailureKind};
use crate::wire::client::{
    ClientHello, Request, Response, ServerHistory, ServerWelcome, decode_response, encode_request,
};
use crate::wire::protocol::OTHER_PROTOCOL;
use crate::wire::{WireError, earlier, pack};

/// The maximum number of clients on one connection. With more, they would wait long for each other's large values.
const CLIENTS_PER_CONNECTION_MAX: usize = 8;

/// The number of slots that one connection ever assigns. No slot is reused, so a late response cannot reach another
/// client.
const SLOT_NUMBERS_MAX: u64 = 1 << 16;

/// The position of the slot number in a request id. The bits below it hold the client's own id for the request.
const REQUEST_ID_CLIENT_SLOT_SHIFT: u32 = 48;

/// The bits of a request id that hold the client's own id.
const REQUEST_ID_CLIENT_MASK: u64 = (1 << REQUEST_ID_CLIENT_SLOT_SHIFT) - 1;

// The transport must not pack more bytes of requests into a frame than the protocol allows.
const _: () = assert!(raftmap_net::PACK_BYTES_MAX <= pack::PACKED_FRAME_BYTES_MAX);

/// The lock of a group of up to `CLIENTS_PER_CONNECTION_MAX` clients that wait for a connection. The holder dials, and
/// the others then share its connection. If each of thousands of clients ran its own handshake, all would time out.
type DialGroup = tokio::sync::Mutex<()>;

/// The connections of one endpoint. The pool holds only weak references, so a connection closes with its last client.
#[derive(Debug, Default)]
pub(in crate::clerk) struct ConnectionPool {
    /// The open connections, by server address.
    open: Mutex<BTreeMap<SocketAddr, Vec<Weak<SharedConnection>>>>,
    /// For each address, the latest group that waits for a connection.
    dial_groups: Mutex<BTreeMap<SocketAddr, Weak<DialGroup>>>,
    redials: Mutex<Redials>,
    has_logged_other_protocol: AtomicBool,
}

impl ConnectionPool {
    /// Takes a free slot on an open connection to `address`, or on a new connection. The slot's events go to
    /// `listener`.
    pub(in crate::clerk) async fn connect(
        &self,
        endpoint: &ClientEndpoint,
        address: SocketAddr,
        timeout: Duration,
        listener: &Arc<dyn ConnectionListener>,
    ) -> Result<PooledConnectionHandle, ConnectFailure> {
        if let Some(slot) = self.join_open_connection(address, listener) {
            return Ok(slot);
        }

        let not_before = lock(&self.redials).not_before(address);
        if let Some(not_before) = not_before {
            tokio::time::sleep_until(not_before).await;
        }

        // Wait for the clients that are ahead in the group. One of them may open a connection with a free slot.
        let group = self.dial_group_for(address);
        let locked = tokio::time::timeout(timeout, group.lock()).await;
        if let Some(slot) = self.join_open_connection(address, listener) {
            return Ok(slot);
        }

        // Dial, holding the group's lock.
        let _dial_guard = locked.map_err(|_| NodeConnectError::Timeout { addr: address, timeout })?;
        let dialled = SharedConnection::dial(endpoint, address, timeout).await;
        let shared = Arc::new(dialled.inspect_err(|failure| self.record_failure(address, failure))?);
        lock(&self.redials).record_success(address);

        // Take a slot before publishing the connection, or other clients could take them all.
        let slot = shared.take_slot(listener);
        lock(&self.open).entry(address).or_default().push(Arc::downgrade(&shared));
        slot.ok_or_else(|| ConnectFailure {
            why: format!("{address} closed the connection"),
            cause: ConnectFailureKind::Refusal,
        })
    }

    /// Records that a dial of `address` has failed.
    fn record_failure(&self, address: SocketAddr, ConnectFailure { why, cause }: &ConnectFailure) {
        // A client whose identity is refused gives up, or tries new files at once.
        if matches!(cause, ConnectFailureKind::Silence | ConnectFailureKind::Refusal) {
            lock(&self.redials).record_failure(tokio::time::Instant::now(), address);
        }

        // A watch or a wait for a lock may retry without end, and report nothing.
        if why.contains(OTHER_PROTOCOL) && !self.has_logged_other_protocol.swap(true, Ordering::Relaxed) {
            tracing::warn!(why, "no connection to a node");
        }
    }

    /// Joins the latest group that waits for a connection to `address`, or starts a new group.
    fn dial_group_for(&self, address: SocketAddr) -> Arc<DialGroup> {
        let mut dial_groups = lock(&self.dial_groups);

        // Each client in a group holds one reference. Forget the groups that are empty or full.
        dial_groups.retain(|_, group| (1..CLIENTS_PER_CONNECTION_MAX).contains(&group.strong_count()));

        let group = dial_groups.get(&address).and_then(Weak::upgrade).unwrap_or_default();
        dial_groups.insert(address, Arc::downgrade(&group));
        group
    }

    /// Takes a free slot on an open connection to `address`, if there is one.
    fn join_open_connection(
        &self,
        address: SocketAddr,
        listener: &Arc<dyn ConnectionListener>,
    ) -> Option<PooledConnectionHandle> {
        let mut all = lock(&self.open);
        let connections = all.get_mut(&address)?;
        let slot = take_first_free_slot(connections, listener);
        if connections.is_empty() {
            all.remove(&address);
        }
        slot
    }
}

impl From<NodeConnectError> for ConnectFailure {
    fn from(error: NodeConnectError) -> Self {
        let cause = match error {
            _ if error.is_revoked() => ConnectFailureKind::Revoked,
            _ if error.is_about_identity() => ConnectFailureKind::Stranger,
            NodeConnectError::Refused { .. } => ConnectFailureKind::Refusal,
            _ => ConnectFailureKind::Silence,
        };
        Self { why: crate::clerk::error::chain(&error), cause }
    }
}

/// Removes the connections that have been dropped, and takes a slot on the first connection that has one free.
fn take_first_free_slot(
    connections: &mut Vec<Weak<SharedConnection>>,
    listener: &Arc<dyn ConnectionListener>,
) -> Option<PooledConnectionHandle> {
    connections.retain(|shared| shared.strong_count() > 0);
    connections.iter().filter_map(Weak::upgrade).find_map(|shared| shared.take_slot(listener))
}

/// A QUIC connection to a server, with the slots of its clients.
#[derive(Debug)]
struct SharedConnection {
    connection: ClientConnection,
    slots: Arc<Mutex<SlotTable>>,
    /// The server's first message, with its node id, cluster and timing.
    welcome: ServerWelcome,
}

impl SharedConnection {
    /// Connects to `address`, and exchanges the first messages.
    async fn dial(
        endpoint: &ClientEndpoint,
        address: SocketAddr,
        timeout: Duration,
    ) -> Result<Self, ConnectFailure> {
        let malformed =
            |error: WireError| ConnectFailure { why: error.to_string(), cause: ConnectFailureKind::Refusal };
        let hello = ClientHello::CURRENT.encode().map_err(malformed)?;

        let slots = Arc::new(Mutex::new(SlotTable::default()));
        let replies = ResponseRouter(slots.clone());
        let connection = endpoint.connect(address, hello, replies, timeout).await.map_err(|error| {
            let failure = ConnectFailure::from(error);
            match earlier::sender_of_refusal(&failure.why) {
                Some(other) => {
                    ConnectFailure { why: other.refusal(&address.to_string(), "this client"), ..failure }
                }
                None => failure,
            }
        })?;

        let welcome = ServerWelcome::decode(connection.hello()).map_err(malformed)?;
        Ok(Self { connection, slots, welcome })
    }

    /// Assigns a slot to `listener`. Returns `None` if the connection is full, closed, or must not be reused.
    fn take_slot(self: &Arc<Self>, listener: &Arc<dyn ConnectionListener>) -> Option<PooledConnectionHandle> {
        let number = lock(&self.slots).assign_slot(listener)?;
        Some(PooledConnectionHandle { shared: self.clone(), number })
    }
}

/// A client's slot on a shared connection. Dropping the last slot closes the connection.
#[derive(Debug)]
pub(crate) struct PooledConnectionHandle {
    shared: Arc<SharedConnection>,
    /// The number of the slot.
    number: u64,
}

impl PooledConnectionHandle {
    /// Returns what the server last reported about its cluster and its history.
    pub(in crate::clerk) fn latest_report(&self) -> (ServerClusterInfo, ServerHistory) {
        let slots = lock(&self.shared.slots);
        let ServerWelcome { era, cluster, history, .. } =
            slots.notice.as_ref().unwrap_or(&self.shared.welcome);
        (ServerClusterInfo { era: Some(*era), cluster: *cluster }, history.clone())
    }

    /// Returns the server's first message on this connection.
    pub(in crate::clerk) fn welcome(&self) -> &ServerWelcome {
        &self.shared.welcome
    }

    /// Stops the connection from assigning further slots, by using up its slot numbers.
    pub(in crate::clerk) fn prevent_reuse(&self) {
        lock(&self.shared.slots).next = SLOT_NUMBERS_MAX;
    }

    /// Tags a request with this client's slot, encodes it, and queues it on the connection.
    pub(in crate::clerk) fn send(&self, request: Request) -> SendOutcome {
        let request = Request { id: request.id | (self.number << REQUEST_ID_CLIENT_SLOT_SHIFT), ..request };
        let connection = &self.shared.connection;

        // A small request may be *packed* into one frame with others.
        let length = request.approximate_len();
        let may_pack = length <= pack::PACKED_MESSAGE_BYTES_MAX;
        let mut packed = Vec::with_capacity(if may_pack { length } else { 0 });
        let is_packed = may_pack && pack::try_encode_packed(&request, &mut packed);

        let sent = if is_packed {
            connection.send_packed(pack::PACKED_FRAME_PREFIX, &packed)
        } else {
            match encode_request(&request) {
                Ok(bytes) => connection.send(&[bytes]),
                Err(error) => {
                    // Calls are validated before they are sent. If an invalid one gets here, the connection is not at fault.
                    tracing::warn!(
                        %error,
                        "a request cannot be sent"
                    );
                    return SendOutcome::Busy;
                }
            }
        };

        match sent {
            Ok(()) => SendOutcome::Sent,
            Err(SendError::Busy) => SendOutcome::Busy,
            Err(SendError::Closed) => SendOutcome::Gone,
        }
    }
}

impl Drop for PooledConnectionHandle {
    fn drop(&mut self) {
        let listener = lock(&self.shared.slots).listeners.remove(&self.number);
        // Drop the listener outside the lock, because it may hold the last reference to other state.
        drop(listener);
    }
}

/// The slots of one connection.
#[derive(Default)]
struct SlotTable {
    /// The listener of each occupied slot, by slot number.
    listeners: BTreeMap<u64, Arc<dyn ConnectionListener>>,
    /// The number for the next slot.
    next: u64,
    is_closed: bool,
    /// The latest *notice*, by which the server announces a new cluster id or leadership. It supersedes the welcome.
    notice: Option<ServerWelcome>,
}

impl std::fmt::Debug for SlotTable {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Clerks").field("here", &self.listeners.len()).finish_non_exhaustive()
    }
}

impl SlotTable {
    /// Assigns the next slot to `listener` and returns its number, or returns `None` if no slot may be assigned.
    fn assign_slot(&mut self, listener: &Arc<dyn ConnectionListener>) -> Option<u64> {
        let is_full = self.listeners.len() >= CLIENTS_PER_CONNECTION_MAX;
        if self.is_closed || is_full || self.next >= SLOT_NUMBERS_MAX {
            return None;
        }

        let slot = self.next;
        self.next += 1;
        self.listeners.insert(slot, listener.clone());
        Some(slot)
    }
}

/// The response id that nodes use for a request whose own id they cannot decode.
const UNDECODABLE_REQUEST_ID: u64 = 0;

/// Receives the frames of a shared connection, and passes each response to the client that it belongs to.
struct ResponseRouter(Arc<Mutex<SlotTable>>);

impl ResponseRouter {
    /// Passes the responses to their clients, with a single call to each client.
    fn route_responses(&self, mut responses: Vec<Response>) {
        while let Some(first) = responses.first() {
            let slot = first.id >> REQUEST_ID_CLIENT_SLOT_SHIFT;
            let mut own: Vec<_> = responses
                .extract_if(.., |response| response.id >> REQUEST_ID_CLIENT_SLOT_SHIFT == slot)
                .collect();
            for response in own.iter_mut() {
                response.id &= REQUEST_ID_CLIENT_MASK;
            }

            // Call the listener outside the lock. A slot whose client is gone has no listener.
            let listener = lock(&self.0).listeners.get(&slot).cloned();
            if let Some(listener) = listener {
                listener.on_responses(own);
            }
        }
    }

    /// Passes a frame to every client. A notice concerns all of them, and an undecodable request or response cannot be
    /// attributed to one.
    fn broadcast(&self, payload: &Bytes) {
        let notice = ServerWelcome::decode_notice(payload);
        let is_notice = notice.is_some();
        let listeners: Vec<_> = {
            let mut slots = lock(&self.0);
            slots.notice = notice.or(slots.notice.take());
            slots.listeners.values().cloned().collect()
        };

        for listener in &listeners {
            if is_notice {
                listener.on_cluster_info_changed();
            } else {
                listener.on_response(decode_response(payload));
            }
        }
    }
}

impl ReplyHandler for ResponseRouter {
    fn reply(&mut self, payload: Bytes) {
        // A packed frame has several responses. Skip any that cannot be decoded.
        if let Some(messages) = pack::split_packed_client_frame(&payload) {
            let log_error = |error: &WireError| {
                tracing::warn!(
                    %error,
                    "cannot decode a response"
                )
            };
            let responses =
                messages.filter_map(|message| message.and_then(decode_response).inspect_err(log_error).ok());
            return self.route_responses(responses.collect());
        }

        match decode_response(&payload) {
            Ok(response) if response.id != UNDECODABLE_REQUEST_ID => self.route_responses(vec![response]),
            _ => self.broadcast(&payload),
        }
    }

    fn closed(&mut self, reason: String) {
        tracing::debug!(reason, "connection closed");
        let listeners = {
            let mut slots = lock(&self.0);
            slots.is_closed = true;
            std::mem::take(&mut slots.listeners)
        };

        for listener in listeners.into_values() {
            listener.on_closed();
        }
    }
}

/// Locks `mutex`, ignoring poisoning. Each change under these locks is a single step, so a panic leaves the data
/// consistent.
fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::wire::client::{Refusal, encode_response};

    #[derive(Default)]
    struct RecordingListener(Mutex<Vec<String>>);

    impl ConnectionListener for RecordingListener {
        fn on_response(&self, response: Result<Response, WireError>) {
            lock(&self.0).push(response.map_or("noise".into(), |response| response.id.to_string()));
        }

        fn on_closed(&self) {
            lock(&self.0).push("end".into());
        }
    }

    fn encoded_response(slot: u64, id: u64) -> Bytes {
        encode_response(&Response { id: slot << REQUEST_ID_CLIENT_SLOT_SHIFT | id, body: Err(Refusal::Busy) })
            .unwrap()
    }

    #[test]
    fn a_shared_connection_routes_responses_by_slot_and_reports_its_close_to_all_clients() {
        let slots = Arc::new(Mutex::new(SlotTable::default()));
        let heard = [(); 3].map(|()| Arc::new(RecordingListener::default()));
        let join = |one: &Arc<RecordingListener>| {
            let listener: Arc<dyn ConnectionListener> = one.clone();
            lock(&slots).assign_slot(&listener)
        };
        assert_eq!([join(&heard[0]), join(&heard[1])], [Some(0), Some(1)]);
        let mut replies = ResponseRouter(slots.clone());
        replies.reply(encoded_response(1, 5));
        replies.reply(encoded_response(0, 5));
        lock(&slots).listeners.remove(&0);
        // Slot 0 is never reused, so its late response reaches no client.
        assert_eq!(join(&heard[2]), Some(2));
        replies.reply(encoded_response(0, 6));
        replies.reply(Bytes::from_static(b"\xff"));
        replies.closed("done".into());
        assert_eq!(join(&heard[0]), None, "a closed connection assigns no slot");
        let events = heard.map(|one| lock(&one.0).join(" "));
        assert_eq!(events, ["5", "5 noise end", "noise end"]);
    }

    #[test]
    fn a_shared_connection_assigns_no_slot_when_full_or_out_of_slot_numbers() {
        let mut slots = SlotTable::default();
        let listener: Arc<dyn ConnectionListener> = Arc::new(RecordingListener::default());
        let taken =
            (0..=CLIENTS_PER_CONNECTION_MAX as u64).map(|_| slots.assign_slot(&listener)).collect::<Vec<_>>();
        assert_eq!(taken.iter().flatten().count(), CLIENTS_PER_CONNECTION_MAX);
        slots.listeners.clear();
        slots.next = SLOT_NUMBERS_MAX;
        assert_eq!(slots.assign_slot(&listener), None);
    }
}
