//! The *link* to one peer: its send queues, and the task that keeps it connected.
//!
//! A link lasts as long as the other node is a peer or is connected, and has at most one connection at a time. Its
//! task, [`run_peer_link`], repeats these steps:
//!
//! 1. Wait for a connection. The task dials the peer, and also watches its *inbox*, a channel through which other tasks
//!    pass it established connections, such as those that the peer has dialled.
//! 2. Open the send queues, tell the *handler* (the node's [`PeerHandler`](super::PeerHandler)), and start a task for
//!    each direction of each stream (see the `traffic` module).
//! 3. Serve the connection until it closes, a stream fails, a newer connection replaces it, the peer is removed, or the
//!    peer's certificate is no longer trusted.
//! 4. Close the queues, stop the streams' tasks, and tell the handler.
//!
//! The other node is a *peer* if this node has listed it, and a *guest* if it has dialled in without being listed. A
//! *process* is one running instance of that node. `shared` is the state of this node's transport.
//!
//! # Replaced connections
//!
//! A second connection with the same node id normally replaces the first. There are three causes:
//!
//! - The peer has restarted or redialled. The newer connection is simply served next.
//! - Both nodes have dialled at once. Both keep the connection that the node with the smaller id has dialled.
//! - Two processes claim one node id, for example after a machine was cloned. These *rivals* keep replacing each
//!   other's connections. The node in the middle reports them to its handler, and each rival slows its dialling.

use std::net::{IpAddr, SocketAddr};
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use quinn::Connection;
use tokio::sync::{mpsc, watch};

use super::backoff::DialBackoff;
use super::greet::EstablishedPeerConnection;
use super::rivals::DuplicateNodeDetector;
use super::throttle::RateLimit;
use super::traffic::{first_error, spawn_streams};
use super::{PeerProcess, PeerTransportState, TrafficClass, TransportEvent, dial};
use crate::identity::MemberCertificate;
use crate::limits::TransportLimits;
use crate::queue::{SendQueue, SendQueueLimits};
use crate::stream::{self, CloseCode, StreamError};
use crate::supervise::lock;
use crate::tls;

/// Connections shorter than this may be flapping, so not every one is logged.
const SHORT_CONNECTION_DURATION: Duration = Duration::from_secs(1);
/// The close reason after a certificate renewal.
pub(super) const RENEWAL_CLOSE_REASON: &str = "reconnecting with a new certificate";
/// How long the certificate of a disconnected member is still reported. Members reconnect after each renewal of a
/// certificate, and a node that checks just then must not conclude that they are down.
const RECONNECT_GRACE: Duration = Duration::from_secs(5);
/// Limit on the distinct connection errors that are remembered to avoid logging them repeatedly.
const LOGGED_ERRORS_MAX: usize = 8;

/// A link's inbox: the established connections that wait for the link's task.
pub(super) type PeerConnectionReceiver = mpsc::Receiver<EstablishedPeerConnection>;
/// The capacity of a link's inbox. The inbox fills up only if a peer redials faster than the task takes the
/// connections.
const PENDING_CONNECTIONS_MAX: usize = 4;

/// The desired state of a link.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum DesiredLinkState {
    /// A peer, to be dialled at any of these addresses.
    Peer(Arc<[Arc<str>]>),
    /// A node that dialled in but is not a configured peer.
    Guest,
    /// No longer a peer: its connection must be closed.
    Gone,
}

/// The state of one link, which its task shares with the rest of the transport.
#[derive(Debug)]
pub(crate) struct LinkToPeer {
    /// The other node's id.
    pub(crate) peer: u64,
    /// Whether the other node is wanted as a peer, and at which addresses. The link's task watches for changes.
    pub(super) target: watch::Sender<DesiredLinkState>,

    /// The queue of outgoing urgent frames, which is open only while there is a connection.
    urgent: SendQueue,
    /// The queue of outgoing log frames, which is open only while there is a connection.
    log: SendQueue,

    /// The connection that is being served, and the process at its other end.
    current: Mutex<Option<(Connection, PeerProcess)>>,
    /// The peer's certificate on the latest connection, paired with the time at which that connection ended. The time
    /// is `None` while the connection lasts.
    latest_certificate: Mutex<Option<(MemberCertificate, Option<Instant>)>>,

    /// The sending end of the link's inbox. It takes every established connection that the link's task has not dialled
    /// in step 1.
    pub(super) accepted: mpsc::Sender<EstablishedPeerConnection>,

    /// Whether a snapshot is being sent to the peer. Only one transfer may run at a time.
    pub(super) sending_snapshot: AtomicBool,
    /// The latest snapshot that was delivered to the peer, as a pair: the `stable_id` of the connection that carried
    /// it, and the time at which the transfer finished. A snapshot that follows soon after is sent without a rate
    /// limit.
    pub(super) delivered: Mutex<Option<(usize, Instant)>>,
    /// The rate limit for log frames while the peer catches up after a snapshot, if one is in force.
    pub(super) log_pace: Mutex<Option<RateLimit>>,

    /// The connection errors logged since the last established connection.
    failures: Mutex<Vec<String>>,
    /// How many connections in a row have ended within [`SHORT_CONNECTION_DURATION`]. This only thins out the log.
    short_connections: AtomicU32,
}

impl LinkToPeer {
    /// Creates a link without a connection. Returns the link, and the inbox for its task.
    pub(super) fn new(
        peer: u64,
        target: DesiredLinkState,
        limits: &TransportLimits,
    ) -> (Arc<Self>, PeerConnectionReceiver) {
        let (accepted, inbox) = mpsc::channel(PENDING_CONNECTIONS_MAX);
        let link = LinkToPeer {
            peer,
            target: watch::Sender::new(target),
            urgent: SendQueue::new(SendQueueLimits {
                queue: limits.urgent_queue,
                frame: limits.urgent_frame,
            }),
            log: SendQueue::new(SendQueueLimits { queue: limits.log_queue, frame: limits.log_frame }),
            current: Mutex::new(None),
            latest_certificate: Mutex::new(None),
            accepted,
            sending_snapshot: AtomicBool::new(false),
            delivered: Mutex::default(),
            log_pace: Mutex::default(),
            failures: Mutex::default(),
            short_connections: AtomicU32::new(0),
        };

        (Arc::new(link), inbox)
    }

    /// Returns whether the other node is a configured peer, rather than a guest or a former peer.
    pub(super) fn is_peer(&self) -> bool {
        matches!(*self.target.borrow(), DesiredLinkState::Peer(_))
    }

    /// Returns the send queue for frames of `class`.
    pub(super) fn queue(&self, class: TrafficClass) -> &SendQueue {
        match class {
            TrafficClass::Urgent => &self.urgent,
            TrafficClass::Log => &self.log,
        }
    }

    /// Returns the connection that is being served, if any. It may have closed a moment ago.
    pub(super) fn connection(&self) -> Option<Connection> {
        lock(&self.current).as_ref().map(|(connection, _)| connection.clone())
    }

    /// Returns the process at the other end of the connection, or `None` if no connection is open.
    pub(super) fn connected_process(&self) -> Option<PeerProcess> {
        let current = lock(&self.current);
        let (connection, process) = current.as_ref()?;
        if connection.close_reason().is_some() {
            return None;
        }
        Some(process.clone())
    }

    /// Returns the certificate of the other node if that node is a peer, and is connected or may be reconnecting. The
    /// renewal of this node's identity uses it to find out which CAs are still needed.
    pub(super) fn member_certificate(&self) -> Option<MemberCertificate> {
        if self.is_peer() { self.running_certificate() } else { None }
    }

    /// Returns the certificate of the other node, peer or guest, if that node is connected or may be reconnecting.
    pub(super) fn running_certificate(&self) -> Option<MemberCertificate> {
        let (certificate, ended) = lock(&self.latest_certificate).clone()?;
        match ended {
            Some(ended) if ended.elapsed() >= RECONNECT_GRACE => None,
            Some(_) | None => Some(certificate),
        }
    }

    /// Returns the peer's addresses as they were configured. A node that is not a peer has none.
    pub(super) fn addresses(&self) -> Arc<[Arc<str>]> {
        match &*self.target.borrow() {
            DesiredLinkState::Peer(addresses) => addresses.clone(),
            DesiredLinkState::Guest | DesiredLinkState::Gone => Arc::default(),
        }
    }

    /// Logs a connection error. Each distinct error is logged once until a connection is established.
    pub(super) fn log_connection_error(&self, failure: String) {
        let mut failures = lock(&self.failures);
        if failures.contains(&failure) {
            return;
        }

        tracing::warn!(
            peer = self.peer,
            addr = %self.addresses().join(", "),
            trouble = failure,
            "no connection to peer"
        );

        // Remember the error, in place of the oldest if the list is full.
        if failures.len() == LOGGED_ERRORS_MAX {
            failures.remove(0);
        }
        failures.push(failure);
    }

    /// Returns whether to log that the peer has connected or disconnected. In a series of short-lived connections, this
    /// is true only after the 1st, 2nd, 4th, 8th ... of them.
    fn should_log_change(&self) -> bool {
        let short_connections = self.short_connections.load(Ordering::Relaxed);
        short_connections == 0 || short_connections.is_power_of_two()
    }

    /// Records that a connection has ended after `time`. A long-lived connection ends a series of short-lived
    /// connections.
    fn track_short_lived_connections(&self, time: Duration) {
        let short_connections = if time < SHORT_CONNECTION_DURATION {
            self.short_connections.load(Ordering::Relaxed).saturating_add(1)
        } else {
            0
        };
        self.short_connections.store(short_connections, Ordering::Relaxed);
    }

    /// Records that `bytes` of log frames were sent, and returns how long to pause. Returns `None` if the log has no
    /// rate limit, or its limit has expired.
    pub(super) fn pause_after_log_bytes(&self, bytes: u64) -> Option<Duration> {
        let mut pace = lock(&self.log_pace);
        pace.take_if(|pace| pace.is_over(Instant::now()));
        pace.as_mut().map(|pace| pace.pause_after_sending(Instant::now(), bytes))
    }

    /// Makes `connection` the link's current connection, and opens the send queues for it.
    fn attach_connection(&self, connection: &Connection, process: PeerProcess) {
        self.urgent.open();
        self.log.open();

        let certificate = tls::peer_chain(connection).map(|chain| MemberCertificate {
            id: self.peer,
            address: process.addr,
            is_reconnecting: false,
            chain,
        });
        *lock(&self.latest_certificate) = certificate.map(|certificate| (certificate, None));

        *lock(&self.current) = Some((connection.clone(), process));
        lock(&self.failures).clear();
    }

    /// Forgets the current connection, and discards the frames that were queued for it.
    fn detach_connection(&self) {
        *lock(&self.current) = None;

        if let Some((certificate, ended)) = &mut *lock(&self.latest_certificate) {
            certificate.is_reconnecting = true;
            *ended = Some(Instant::now());
        }

        *lock(&self.log_pace) = None;
        self.urgent.close();
        self.log.close();
    }
}

/// Keeps one peer connected, reconnecting as needed, until the transport stops or the link is no longer wanted.
pub(super) async fn run_peer_link(
    shared: Arc<PeerTransportState>,
    link: Arc<LinkToPeer>,
    mut inbox: PeerConnectionReceiver,
) {
    // The connection that has replaced the previous connection, and is served next.
    let mut replacement = None;
    let mut rivals = DuplicateNodeDetector::default();
    // The unlisted IP address from which the peer last connected, so that it is logged only once.
    let mut last_unlisted_ip = None;
    let mut pauses = DialBackoff::new(&shared, link.peer);

    while !shared.tasks.is_stopping() {
        let established = match replacement.take() {
            Some(established) => Some(established),
            None => wait_for_peer_connection(&shared, &link, &mut inbox, &mut pauses).await,
        };

        // Without a connection, the task ends unless the link is wanted again.
        let Some(established) = established else {
            let is_removed = shared.remove_if_unused(&link, &inbox);
            if is_removed {
                return;
            }
            continue;
        };

        let connection = established.connection.clone();
        let process = established.process();
        log_unlisted_address(&link, process.addr, &mut last_unlisted_ip);
        replacement = serve_connection(&shared, &link, established, &mut inbox).await;

        // Normally the next dial starts with the shortest pause again. But if the peer has closed this connection as
        // replaced, a rival of this process may have connected to the peer. Let the pauses keep growing then, so that
        // the two do not displace each other at full speed.
        if !stream::was_replaced(&connection) {
            pauses.reset();
        }

        // The peer may have a rival too. Tell the detector whether this connection has closed or was replaced. It
        // returns the two processes once they should be reported.
        let Some(newer) = &replacement else {
            rivals.on_closed();
            continue;
        };
        let both = rivals.on_replaced(process, &newer.process(), Instant::now());
        if let Some(both) = both {
            shared.counters.rivals.increment();
            shared.handler.rivals(link.peer, both);
        }
    }
}

/// Waits for the next connection, dialled by either side. Returns `None` if the transport is stopping, or if the node
/// is not a peer and the inbox is empty.
async fn wait_for_peer_connection(
    shared: &Arc<PeerTransportState>,
    link: &LinkToPeer,
    inbox: &mut PeerConnectionReceiver,
    pauses: &mut DialBackoff,
) -> Option<EstablishedPeerConnection> {
    let mut target = link.target.subscribe();

    while !shared.tasks.is_stopping() {
        let DesiredLinkState::Peer(addresses) = target.borrow_and_update().clone() else {
            return inbox.try_recv().ok();
        };

        tokio::select! {
            // Poll the dial first: once it succeeds the other side considers itself connected, so it must not be dropped.
            biased;
            established = dial::dial_until_connected(shared, link, &addresses, pauses) => return Some(established),
            accepted = inbox.recv() => return accepted,
            _ = target.changed() => pauses.skip_next_backoff(),
            () = shared.tasks.wait_for_stop_signal() => {}
        }
    }
    None
}

/// Logs a peer that connects `from` an address that is not configured for it: the peer has moved, or is behind
/// something like a NAT. `last_ip` remembers the last such IP address.
fn log_unlisted_address(link: &LinkToPeer, from: SocketAddr, last_ip: &mut Option<IpAddr>) {
    let addresses = link.addresses();

    // A host name may resolve to any address, so compare only if every configured address is an IP address.
    let listed: Option<Vec<SocketAddr>> = addresses.iter().map(|address| address.parse().ok()).collect();
    let Some(listed) = listed else { return };

    let is_new_address = has_peer_address_changed(&listed, from, last_ip);
    if is_new_address && link.should_log_change() {
        let listed = addresses.join(", ");
        tracing::info!(
            peer = link.peer,
            %from,
            listed,
            "a member connects from an address other than its configured one"
        );
    }
}

/// Returns whether `from` is missing from the `listed` addresses, and has another IP address than `last_ip`, the last
/// unlisted address. Stores an unlisted IP address in `last_ip`.
fn has_peer_address_changed(listed: &[SocketAddr], from: SocketAddr, last_ip: &mut Option<IpAddr>) -> bool {
    // An IPv6 socket reports IPv4 addresses in their mapped form, so compare the canonical forms.
    let ip = from.ip().to_canonical();
    let is_listed = listed.iter().any(|addr| addr.ip().to_canonical() == ip && addr.port() == from.port());
    if listed.is_empty() || is_listed {
        return false;
    }

    let previous = last_ip.replace(ip);
    previous != Some(ip)
}

/// Serves one connection until it closes. Returns the newer connection that replaced it, if any.
async fn serve_connection(
    shared: &Arc<PeerTransportState>,
    link: &Arc<LinkToPeer>,
    established: EstablishedPeerConnection,
    inbox: &mut PeerConnectionReceiver,
) -> Option<EstablishedPeerConnection> {
    let peer = link.peer;
    let began = Instant::now();
    let process = established.process();
    let EstablishedPeerConnection { connection, send, frames, hello, dialled_by_smaller_id, presented } =
        established;

    shared.counters.peer_connections.increment();
    if link.should_log_change() {
        tracing::info!(peer, addr = %process.addr, "peer connected");
    }
    link.attach_connection(&connection, process.clone());
    shared.failed_handshakes.forget(process.addr);

    // When this node's certificate is renewed, all established connections are closed, so that peers see the new
    // certificate. If the renewal came during this connection's handshake, close the connection here.
    if shared.trust.own_certificate() != presented {
        stream::close(&connection, CloseCode::Done, RENEWAL_CLOSE_REASON);
    }

    shared.handler.connected(peer, process.addr, hello);

    // Serve the streams until the connection closes, a stream fails, a newer connection is accepted, the peer is
    // removed, or its certificate is no longer trusted. Only the third case yields a connection.
    let mut streams = spawn_streams(shared, link, &connection, send, frames);
    let mut target = link.target.subscribe();
    let mut dialling = std::pin::pin!(dial::dial_while_in_doubt(shared, link));
    let newer = loop {
        tokio::select! {
            // This arm never fires, and only keeps `dialling` running. If the handler suspects that the wrong process
            // is connected, that future dials the peer's other addresses, and puts what it finds into the inbox.
            never = &mut dialling => match never {},
            _ = connection.closed() => break None,
            error = first_error(&mut streams) => {
                close_after_error(shared, &connection, &error);
                break None;
            }
            Some(newer) = inbox.recv() => {
                match check_may_replace_connection(shared, peer, &process, dialled_by_smaller_id, &newer) {
                    Ok(()) => break Some(newer),
                    Err((code, reason)) => stream::close(&newer.connection, code, &reason),
                }
            }
            () = wait_until_removed(&mut target) => {
                stream::close(&connection, CloseCode::Done, &format!("no longer a peer of node {}", shared.node));
                break None;
            }
            distrust = shared.trust.wait_until_untrusted(&connection) => {
                stream::close(&connection, CloseCode::Refused, &distrust.to_string());
                break None;
            }
        }
    };

    // The connection has ended, or is being replaced. Tear it down, and tell the handler.
    if newer.is_some() {
        shared.counters.peer_replaced.increment();
        stream::close(&connection, CloseCode::Replaced, "replaced by a newer connection");
    }

    link.detach_connection();
    // Stop all readers before the next connection starts, so that no old frame is delivered after a new one.
    streams.shutdown().await;

    let reason =
        connection.close_reason().map(|error| stream::describe_connection_error(&error)).unwrap_or_default();
    if link.should_log_change() {
        tracing::info!(peer, reason, "peer disconnected");
    }
    link.track_short_lived_connections(began.elapsed());
    // The handler's result serves to refuse what the peer has sent. It means nothing for a disconnection.
    let _ignored = shared.handler.event(TransportEvent::Disconnected { peer });

    newer
}

/// Checks whether `newer` may replace the current connection. `current_process` is at the other end of the current
/// connection, and `dialled_by_smaller_id` says which side opened it. The error is the code and reason with which to
/// close `newer`.
fn check_may_replace_connection(
    shared: &PeerTransportState,
    peer: u64,
    current_process: &PeerProcess,
    dialled_by_smaller_id: bool,
    newer: &EstablishedPeerConnection,
) -> Result<(), (CloseCode, String)> {
    // The handler answers `Ok(true)` for a different process, `Ok(false)` for the same process, and `Err` if it refuses
    // the newer process.
    match shared.handler.is_another(peer, current_process, &newer.process()) {
        // The handler prefers the current process.
        Err(reason) => Err((CloseCode::Refused, reason)),
        // Both nodes have dialled at once. They may see the two connections in different orders, and must keep the same
        // connection.
        Ok(false) if dialled_by_smaller_id && !newer.dialled_by_smaller_id => {
            Err((CloseCode::Replaced, "both nodes dialled at once, and the other connection is kept".into()))
        }
        // A different process has connected, or the same process has redialled.
        Ok(_) => Ok(()),
    }
}

/// Waits until the other node is removed from the peers.
async fn wait_until_removed(target: &mut watch::Receiver<DesiredLinkState>) {
    // Cannot fail: the link owns the sender.
    let _ = target.wait_for(|target| *target == DesiredLinkState::Gone).await;
}

/// Closes the connection after a stream error. Only a malformed frame is logged.
fn close_after_error(shared: &PeerTransportState, connection: &Connection, error: &StreamError) {
    match error {
        fault @ (StreamError::Frame(_) | StreamError::Content(_)) => {
            if shared.counters.malformed.increment_and_should_log() {
                tracing::warn!(
                    addr = %connection.remote_address(),
                    %fault,
                    "malformed frame from peer"
                );
            }
            stream::close(connection, CloseCode::Malformed, &fault.to_string());
        }
        StreamError::Slow(_)
        | StreamError::SlowHeader
        | StreamError::Ended
        | StreamError::Read(_)
        | StreamError::Write(_) => {
            stream::close(connection, CloseCode::Done, &error.to_string());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_peer_on_an_unlisted_address_is_logged_once_per_ip() {
        let listed = ["10.0.0.1:7001".parse().unwrap(), "10.0.0.2:7001".parse().unwrap()];
        let mut elsewhere = None;
        for (from, news) in [
            ("10.0.0.1:7001", false),
            ("10.0.0.2:7001", false),
            ("[::ffff:10.0.0.1]:7001", false),
            ("10.0.0.9:7001", true),
            // Behind a NAT each connection may have another port.
            ("10.0.0.9:50001", false),
            ("10.0.0.8:7001", true),
            ("10.0.0.1:7001", false),
            ("10.0.0.8:7001", false),
            ("10.0.0.1:7002", true),
        ] {
            assert_eq!(
                has_peer_address_changed(&listed, from.parse().unwrap(), &mut elsewhere),
                news,
                "{from}"
            );
        }
    }
}
