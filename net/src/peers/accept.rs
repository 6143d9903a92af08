//! Accepts the connections of peers and clients, which arrive on the same port.
//!
//! One task runs for the lifetime of the transport, and takes each new connection through these steps:
//!
//! 1. [`admit_handshake`] limits the number of concurrent handshakes, which anyone can begin. Each holds a *slot*, the
//!    permit of a semaphore, until its side has been admitted or refused.
//! 2. A task of the connection's own completes the TLS handshake, and checks the cluster and the trust of the
//!    certificate.
//! 3. The protocol that ALPN has negotiated decides the rest. A client is served by the `server` module. With a peer,
//!    [`admit_peer`] exchanges *hellos*, the messages in which nodes introduce themselves, and passes the connection to
//!    the *link*, the task that serves this peer.
//!
//! A *peer* is another node, and a *client* is a program that uses the map. `shared` is the state of this node's
//! transport: `shared.node` is its id, `shared.trust` holds its current certificate, CAs and revoked keys, and
//! `shared.handler` has the callbacks by which the node judges its peers.
//!
//! Every other node of the cluster may connect as a peer, because it may know a newer configuration.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Instant;

use quinn::{Connection, ConnectionError, Endpoint, Incoming};
use rustls::pki_types::CertificateDer;
use tokio::sync::OwnedSemaphorePermit;

use super::PeerTransportState;
use super::greet::{self, PeerHelloError};
use super::link::LinkToPeer;
use crate::identity::CertifiedPeer;
use crate::quic;
use crate::server;
use crate::stream::{self, CloseCode, StreamError};
use crate::supervise::{TransportTaskSupervisor, lock};
use crate::tls::{self, Alpn};

/// A node is under load when fewer than this many quarters of its slots for handshakes are free. With 64 slots, that is
/// when more than 16 are taken.
const CALM_FREE_SLOTS_QUARTERS: usize = 3;

/// Returns the task that accepts connections until the transport stops. If the endpoint or the runtime ends earlier,
/// the task reports the transport as dead.
pub(super) fn accept_task(shared: Arc<PeerTransportState>) -> impl Future<Output = ()> + Send {
    // Created outside the task, because the runtime may shut down before it first polls the task.
    let watch = RuntimeShutdownDetector(shared.tasks.clone());
    async move {
        let _watch = watch;
        accept_connections(&shared, &shared.endpoint).await;
        if !shared.tasks.is_stopping() {
            shared.tasks.report_transport_failure("the transport's socket is dead".into());
        }
    }
}

/// Starts a task for each admitted handshake, until `endpoint` closes.
pub(super) async fn accept_connections(shared: &Arc<PeerTransportState>, endpoint: &Endpoint) {
    while let Some(incoming) = endpoint.accept().await {
        let Some((incoming, slot)) = admit_handshake(shared, incoming) else { continue };
        shared.tasks.spawn("handshake", accept_handshake_and_admit(shared.clone(), incoming, slot));
    }
}

/// A guard that reports the transport as dead if it is dropped before the transport was stopped. That happens when the
/// runtime shuts down and drops all its tasks.
struct RuntimeShutdownDetector(TransportTaskSupervisor);

impl Drop for RuntimeShutdownDetector {
    fn drop(&mut self) {
        if !self.0.is_stopping() {
            self.0.report_transport_failure("the tokio runtime on which it was started has ended".into());
        }
    }
}

/// Decides whether to begin a handshake, and returns the attempt with its slot if so. Returns `None` if the attempt was
/// ignored because all slots are taken, or was answered with a QUIC retry.
fn admit_handshake(
    shared: &PeerTransportState,
    incoming: Incoming,
) -> Option<(Incoming, OwnedSemaphorePermit)> {
    let Ok(slot) = shared.handshake_slots.clone().try_acquire_owned() else {
        shared.counters.handshakes_turned_away.increment();
        incoming.ignore();
        return None;
    };

    // Under load, the sender must first prove its address, so that forged addresses cannot occupy the slots.
    if is_under_load(shared) && !incoming.remote_address_validated() && incoming.may_retry() {
        // Fails only if a retry is not allowed, which was just checked.
        let _ = incoming.retry();
        return None;
    }

    Some((incoming, slot))
}

/// Returns whether more than a quarter of the slots for handshakes are taken.
fn is_under_load(shared: &PeerTransportState) -> bool {
    shared.handshake_slots.available_permits() < shared.limits.handshakes * CALM_FREE_SLOTS_QUARTERS / 4
}

/// Completes the TLS handshake, and admits the other side as a peer or a client. For a client, this task goes on to
/// serve the connection.
async fn accept_handshake_and_admit(
    shared: Arc<PeerTransportState>,
    incoming: Incoming,
    slot: OwnedSemaphorePermit,
) {
    // Note which certificate the handshake presents, so that the link notices a concurrent renewal.
    let presented = shared.trust.own_certificate();

    let Some(connection) = complete_handshake(&shared, incoming).await else { return };

    match check_certificate(&shared, &connection) {
        Ok((Alpn::Peer, certified)) => {
            admit_peer(&shared, connection, &certified, presented).await;
        }
        Ok((Alpn::Client, certified)) => {
            let greeted = server::greet_client(&shared, connection, certified).await;

            // The connection may last for long, and no longer counts as a handshake.
            drop(slot);
            if let Some(greeted) = greeted {
                server::serve_client(&shared, greeted).await;
            }
        }
        Err(refusal) => refuse_connection(&shared, &connection, &refusal),
    }
}

/// Runs the TLS handshake of an incoming connection. Returns `None` if it fails or times out. Anyone can attempt a
/// handshake, so most failures are logged only at debug level.
async fn complete_handshake(shared: &PeerTransportState, incoming: Incoming) -> Option<Connection> {
    let addr = incoming.remote_address();

    let mut config = lock(&shared.accept_config).clone();
    if quic::is_announced_client(&incoming) {
        config = Arc::new(tls::server_config_for_client(&config, &shared.limits, shared.local));
    }

    // `accept_with` itself can fail, on an invalid first packet.
    let handshake = async { incoming.accept_with(config)?.await };

    // A flood can hold only a quarter of the slots for the longer time.
    let limit =
        if is_under_load(shared) { shared.limits.handshake } else { shared.limits.patient_handshake() };
    match tokio::time::timeout(limit, handshake).await {
        Ok(Ok(connection)) => Some(connection),
        Ok(Err(error)) => {
            shared.counters.refused.increment();
            log_certificate_rejection(shared, addr, &error);
            tracing::debug!(%addr, %error, "handshake failed");
            None
        }
        // The timeout has elapsed.
        Err(_) => {
            shared.counters.refused.increment();
            tracing::debug!(%addr, "handshake took too long");
            None
        }
    }
}

/// Checks what TLS does not: that the other side's certificate names this cluster, and is still trusted. Returns the
/// negotiated protocol and who the other side is, or the reason for refusing it.
fn check_certificate(
    shared: &PeerTransportState,
    connection: &Connection,
) -> Result<(Alpn, CertifiedPeer), String> {
    let (alpn, certified) =
        tls::check_peer_handshake(connection, &shared.identity).map_err(|refusal| refusal.to_string())?;
    shared.trust.check(connection).map_err(|distrust| distrust.to_string())?;
    Ok((alpn, certified))
}

/// Logs a failed handshake with `addr` if one side has rejected the other's certificate. Otherwise only the dialling
/// side would log the problem.
fn log_certificate_rejection(shared: &PeerTransportState, addr: SocketAddr, error: &ConnectionError) {
    if !tls::is_tls_alert(error) {
        return;
    }

    let trouble = "it dials in, but one side rejects the other's certificate: both need the same secret, or certificates from it";

    // The handshake has proved no node id, so only the address can show that a peer has dialled.
    let has_this_address =
        |link: &&Arc<LinkToPeer>| link.addresses().iter().any(|address| address.parse() == Ok(addr));
    let link = shared.links.read().values().find(has_this_address).cloned();
    match link {
        Some(link) => link.log_connection_error(trouble.into()),
        None => {
            let should_log = shared.failed_handshakes.should_log_stranger(Instant::now());
            if should_log {
                tracing::warn!(
                    %addr,
                    trouble,
                    "no connection to a client or a new node"
                );
            }
        }
    }
}

/// Exchanges hellos with a node that has dialled in, and passes the connection to its link. `presented` is the
/// certificate that this node showed in the handshake.
async fn admit_peer(
    shared: &Arc<PeerTransportState>,
    connection: Connection,
    certified: &CertifiedPeer,
    presented: CertificateDer<'static>,
) {
    let node = match tls::require_node(certified, None) {
        Ok(node) => node,
        Err(refusal) => return refuse_connection(shared, &connection, &refusal.to_string()),
    };
    if node == shared.node {
        let hello = greet::read_hello_of_namesake(shared, &connection);
        let _refused_anyway = tokio::time::timeout(shared.limits.handshake, hello).await;
        return refuse_connection(shared, &connection, &format!("node {node} must not dial node {node}"));
    }

    quic::widen_windows_for_peer(&connection);
    let greeting = greet::greet_as_acceptor(shared, node, connection.clone(), presented);
    match greet::greet_peer(shared.limits.patient_handshake(), connection.clone(), greeting).await {
        Ok(established) => shared.hand_to_link(node, established),
        Err(error) => {
            count_greet_error(shared, &error);

            // A connected peer breaks off its dial when it finds this process again at another address. That is no
            // failure worth logging.
            let is_broken_off = matches!(error, PeerHelloError::Connection(_) | PeerHelloError::Stream(_));
            let is_second_dial = is_broken_off && shared.links.connected_process(node).is_some();
            if !is_second_dial && let Some(link) = shared.links.get(node) {
                link.log_connection_error(error.to_string());
            }
        }
    }
}

/// Counts a failed hello exchange. Refused hellos were already counted when they were checked.
fn count_greet_error(shared: &PeerTransportState, error: &PeerHelloError) {
    match error {
        PeerHelloError::Silent(_) => shared.counters.refused.increment(),
        PeerHelloError::Stream(StreamError::Frame(_)) => shared.counters.malformed.increment(),
        PeerHelloError::Refused(_)
        | PeerHelloError::RefusedByPeer(_)
        | PeerHelloError::OtherProtocol(_)
        | PeerHelloError::Connected
        | PeerHelloError::Connection(_)
        | PeerHelloError::Stream(_) => {}
    }
}

/// Counts a refusal, and closes the connection with `reason`.
fn refuse_connection(shared: &PeerTransportState, connection: &Connection, reason: &str) {
    shared.counters.refused.increment();
    tracing::debug!(
        addr = %connection.remote_address(),
        reason,
        "connection refused"
    );
    stream::close(connection, CloseCode::Refused, reason);
}
