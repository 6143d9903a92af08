//! Opens connections to other nodes.
//!
//! A node dials for three reasons, each with its own loop:
//!
//! - [`dial_until_connected`]: a known peer has no connection. The `backoff` module chooses the pauses.
//! - [`discover_peer_at`]: the node was given an address, but not the id of the node there. This is *discovery*.
//! - [`dial_while_in_doubt`]: a peer is connected, but may be the wrong one of two processes with the same node id.
//!
//! Each loop repeats [`dial_any`], which calls [`dial`] for one socket address after another. That function performs
//! the TLS handshake, checks who has answered, and exchanges hellos.
//!
//! # Terms
//!
//! - An *address* (`address`) is text as it was configured, such as `host:7001`. It may resolve to several *socket
//!   addresses* (`addr`).
//! - A *round* is one pass over all addresses, which ends at the first established connection.
//! - A *hello* is the message with which a node introduces itself after the handshake. The other side may refuse it.
//! - A *link* is the state and the task that serve the connections with one node. It gets each established connection.
//! - The *handler* is the node's [`PeerHandler`](super::PeerHandler), which judges hellos. It also steers the dialling:
//!   - `seeks_peers`: this node urgently needs peers, so discovery goes on even while a peer is connected.
//!   - `doubts_connection`: the process that is connected under a node id may be keeping out the right process.
//!   - `checks_all_discovery_addresses`: the handler wants the hello of every node that discovery finds.
//! - `shared` is the state of this node's transport, and `shared.node` is this node's id.
//! - A parameter `peer: Option<u64>` is the node that is expected to answer. It is `None` in discovery, which accepts
//!   any other node.
//!
//! # The source port
//!
//! A node dials from its listening socket, because the other node takes a connection's source for the node's address.
//! But a NAT forwards all packets from one port to where it sent the first, even if the container there has been
//! replaced, and each retry renews that entry. So every few rounds, a silent address is also dialled from a new port.
//! That port gets the connection only if the address answers there, and is still silent towards the listening port.
//! It then also accepts connections, because the other node may redirect clients to it.
//!
//! # Hellos on unwanted connections
//!
//! A hello also tells the handler about the other node's cluster. So in two cases the nodes exchange hellos although
//! the connection is closed right afterwards: when discovery finds a node that is connected already, and when another
//! node answers at a peer's address. If that node has the dialler's own id, only the dialler sends its hello.

use std::convert::Infallible;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use quinn::{Connection, Endpoint};
use raftmap_process::runtime::lookup_host;

use super::PeerTransportState;
use super::backoff::{DialBackoff, longest_pause};
use super::greet::{self, EstablishedPeerConnection, PeerHelloError};
use super::link::LinkToPeer;
use crate::endpoint::{self, BoundSocket};
use crate::identity::{LoopbackOnlyIdentityError, SERVER_NAME};
use crate::quic;
use crate::stream::{self, CloseCode};
use crate::supervise::lock;
use crate::tls::{self, AdmitError};
use crate::trust::{self, TrustError};

/// Why dialling one socket address gave no connection.
#[derive(Debug, thiserror::Error)]
enum DialError {
    /// This node has the development identity, which may dial only loopback addresses.
    #[error(transparent)]
    OutOfReach(#[from] LoopbackOnlyIdentityError),
    /// QUIC could not begin a handshake with this address.
    #[error(transparent)]
    Connect(#[from] quinn::ConnectError),
    /// The handshake failed, or the other side refused this node's certificate just after it.
    #[error("{}", stream::describe_connection_error(.0))]
    Handshake(quinn::ConnectionError),
    /// The handshake did not finish within this time.
    #[error(
        "no answer within {0:?}: is the peer up, and does UDP pass between the two nodes, in packets of 1,200 bytes?"
    )]
    Timeout(Duration),
    /// This node refused the other side, which is not the expected node or belongs to another cluster.
    #[error("the wrong node responded: {}{}", .0, advice_for_refusal(.0))]
    Refused(AdmitError),
    /// The other side has this node's own id.
    #[error("the peer's address is this node's own address: check the list of peers")]
    Itself,
    /// Discovery found a node that is connected already.
    #[error("the node at the dialled address is connected already, so no second connection is needed")]
    Connected,
    /// The other side's key is revoked, or its CA is no longer trusted.
    #[error(transparent)]
    Distrusted(TrustError),
    /// The exchange of hellos failed.
    #[error(transparent)]
    Greet(#[from] PeerHelloError),
}

impl DialError {
    /// Returns whether the dial failed because of a certificate: one side does not trust the other's identity, or this
    /// node's identity may not be used with the address.
    fn is_about_identity(&self) -> bool {
        match self {
            Self::Handshake(error) => trust::is_certificate_refusal(error),
            Self::Refused(refusal) => !matches!(refusal, AdmitError::Role { .. }),
            Self::Distrusted(_) | Self::OutOfReach(_) => true,
            Self::Connect(_) | Self::Timeout(_) | Self::Itself | Self::Connected | Self::Greet(_) => false,
        }
    }

    /// Returns whether one side has refused the other's hello.
    fn is_about_hello(&self) -> bool {
        self.is_about_protocol()
            || matches!(self, Self::Greet(PeerHelloError::Refused(_) | PeerHelloError::RefusedByPeer(_)))
    }

    /// Returns whether the two sides have different protocols.
    fn is_about_protocol(&self) -> bool {
        matches!(self, Self::Greet(PeerHelloError::OtherProtocol(_)))
    }
}

/// Returns advice to append to the message about a wrong node, or an empty string.
fn advice_for_refusal(refusal: &AdmitError) -> &'static str {
    match refusal {
        AdmitError::Cluster { .. } => {
            "; all members need the same secret, or certificates from it (with development identities, the same \
             RAFTMAP_DEV_DIR): correct the address, or restart the node that has the wrong identity with the right one"
        }
        AdmitError::Role { .. } => "; check the members' addresses",
        AdmitError::Name(_) | AdmitError::Protocol => "",
    }
}

/// The pause between two rounds of discovery, and between two rounds for a peer whose connection is in doubt.
pub(super) const DISCOVERY_INTERVAL: Duration = Duration::from_secs(1);
/// The most socket addresses that are tried for one host name.
const RESOLVED_ADDRESSES_MAX: usize = 8;

/// How one round dials.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Round {
    /// From the listening port, with the usual timeout, which soon finds a node that has just started.
    Quick,
    /// With the longer timeout that an overloaded machine needs.
    Patient,
    /// As `Quick`, and from a new port for each socket address that is silent.
    WithNewPort,
}

/// Returns the rounds of one loop, without end. No NAT lies before a node that listens on loopback.
fn rounds(shared: &PeerTransportState) -> impl Iterator<Item = Round> + use<> {
    let second = if shared.local { Round::Quick } else { Round::WithNewPort };
    [Round::Quick, second, Round::Patient].into_iter().cycle()
}

/// Dials an address whose node id is unknown, until the transport stops. A round is skipped if a peer is connected and the
/// handler asks for no more peers.
pub(super) async fn discover_peer_at(shared: Arc<PeerTransportState>, address: Arc<str>) {
    let mut rounds = rounds(&shared);
    while !shared.tasks.is_stopping() {
        tokio::select! {
            () = tokio::time::sleep(DISCOVERY_INTERVAL) => {}
            () = shared.tasks.wait_for_stop_signal() => return,
        }

        let has_connection = shared.links.read().values().any(|link| link.connected_process().is_some());
        if has_connection && !shared.handler.seeks_peers() {
            continue;
        }

        let round = rounds.next().unwrap_or(Round::Quick);
        let dialled = dial_any(&shared, None, std::slice::from_ref(&address), round).await;
        if let Ok((node, established)) = dialled {
            shared.hand_to_link(node, established);
        }
    }
}

/// Dials the other addresses of a connected peer, whenever the handler doubts that the right process is connected. Runs
/// until it is dropped.
///
/// The link decides whether a process that answers there replaces the connected process. The right process cannot be
/// relied on to dial, because it may not know where this node is.
pub(super) async fn dial_while_in_doubt(shared: &Arc<PeerTransportState>, link: &LinkToPeer) -> Infallible {
    loop {
        tokio::time::sleep(DISCOVERY_INTERVAL).await;
        if !shared.handler.doubts_connection(link.peer) {
            continue;
        }

        let addresses = link.addresses();
        match dial_any(shared, Some(link.peer), &addresses, Round::Quick).await {
            Ok((node, established)) => shared.hand_to_link(node, established),
            Err(failure) => {
                tracing::debug!(peer = link.peer, failure, "no other process of the peer was found")
            }
        }
    }
}

/// Dials the peer of `link` at `addresses`, pausing before each round, until a connection is established.
pub(super) async fn dial_until_connected(
    shared: &Arc<PeerTransportState>,
    link: &LinkToPeer,
    addresses: &[Arc<str>],
    pauses: &mut DialBackoff,
) -> EstablishedPeerConnection {
    let mut has_failed = false;
    let mut rounds = rounds(shared);
    loop {
        let longest = longest_pause(shared, link.peer, has_failed);
        let pause = pauses.next(shared.handler.seeks_peers()).min(longest);
        tokio::time::sleep(pause).await;

        let round = rounds.next().unwrap_or(Round::Quick);
        match dial_any(shared, Some(link.peer), addresses, round).await {
            Ok((_, established)) => return established,
            // The caller also waits for the shutdown, and drops this future.
            Err(_) if shared.tasks.is_stopping() => std::future::pending().await,
            Err(failure) => {
                shared.counters.dials_failed.increment();
                link.log_connection_error(failure);
            }
        }

        has_failed = true;
    }
}

/// Runs one round: dials each socket address of `addresses` in turn, until a connection is established. Expects the
/// node `peer` or, if that is `None`, any other node.
///
/// Returns the id of the node and its connection. The error is a text that lists each failure.
async fn dial_any(
    shared: &Arc<PeerTransportState>,
    peer: Option<u64>,
    addresses: &[Arc<str>],
    round: Round,
) -> Result<(u64, EstablishedPeerConnection), String> {
    let mut tried = Vec::new();
    let mut failures = Vec::new();

    for address in addresses {
        // Resolve on every dial: the name may point to another machine by now.
        let resolved = match lookup_host(address).await {
            Ok(resolved) => resolved,
            Err(error) => {
                failures.push((address, format!("the name is not resolved: {error}")));
                continue;
            }
        };

        for addr in resolved.take(RESOLVED_ADDRESSES_MAX) {
            // Skip a socket address that is connected already, or to which an earlier address has resolved too.
            if shared.links.is_connected_at(peer, addr) || tried.contains(&addr) {
                continue;
            }
            tried.push(addr);

            match dial(shared, peer, address, addr, round).await {
                Ok(established) => return Ok(established),
                Err(error) => {
                    record_failure(shared, peer, addr, &error);
                    failures.push((address, error.to_string()));
                }
            }
        }
    }

    Err(describe_failures(&failures))
}

/// Returns one message for all `failures` of a round, each of which is an address and what went wrong there.
fn describe_failures(failures: &[(&Arc<str>, String)]) -> String {
    match failures {
        [] => "no address is known".into(),
        [(_, failure)] => failure.clone(),
        several => {
            several.iter().map(|(at, failure)| format!("{at}: {failure}")).collect::<Vec<_>>().join("; ")
        }
    }
}

/// Keeps the cause of a failed dial for the node's reports, if a certificate or a hello was refused. After any other
/// failure, the cause that was recorded for `addr` is out of date, and is forgotten.
fn record_failure(shared: &PeerTransportState, peer: Option<u64>, addr: SocketAddr, error: &DialError) {
    let is_refusal = error.is_about_identity() || error.is_about_hello();
    if !is_refusal {
        shared.failed_handshakes.forget(addr);
        return;
    }

    // Log only a new problem with a certificate or the protocol during discovery. A link logs the failures of its own dials, and the
    // handler logs refused hellos.
    let trouble = error.to_string();
    let is_news = shared.failed_handshakes.record(addr, &trouble, Instant::now());
    if is_news && peer.is_none() && (error.is_about_identity() || error.is_about_protocol()) {
        tracing::warn!(
            %addr,
            trouble,
            "no connection to the node at this address"
        );
    }
}

/// Dials `addr`, one of the socket addresses that `address` resolves to. Expects the node `peer` or, if that is `None`,
/// any other node. Returns the id of the node and its connection.
async fn dial(
    shared: &Arc<PeerTransportState>,
    peer: Option<u64>,
    address: &str,
    addr: SocketAddr,
    round: Round,
) -> Result<(u64, EstablishedPeerConnection), DialError> {
    shared.identity.check_address_allowed(addr)?;

    // Note the certificate before the handshake begins, so that the link notices a concurrent renewal.
    let presented = shared.trust.own_certificate();
    let connection = match perform_handshake(shared, &shared.endpoint, addr, round).await {
        Err(silence @ DialError::Timeout(_)) if round == Round::WithNewPort => {
            let Some(new_port) = find_answered_port(shared, addr).await else { return Err(silence) };
            perform_handshake_from_either_port(shared, new_port, addr).await?
        }
        connected => connected?,
    };
    let node = identify_node(shared, peer, address, &connection).await?;
    let limit = shared.limits.patient_handshake();

    // Discovery needs no second connection to a node. If the handler wants to see that node's hello, exchange hellos
    // for that purpose alone, and then close the connection.
    let is_connected = shared.links.connected_process(node).is_some();
    let is_discovery = peer.is_none();
    if is_discovery && is_connected && !shared.handler.doubts_connection(node) {
        if shared.handler.checks_all_discovery_addresses() {
            let exchange = greet::exchange_hellos(shared, node, address, &connection);
            greet::greet_peer(limit, connection.clone(), exchange).await?;
        }
        stream::close(&connection, CloseCode::Done, "already connected");
        return Err(DialError::Connected);
    }

    // The connection is wanted. Give it the flow-control limits of a peer, and run the whole exchange of hellos.
    quic::widen_windows_for_peer(&connection);
    let greeting = greet::greet_as_dialler(shared, node, address, connection.clone(), presented);
    let error = match greet::greet_peer(limit, connection.clone(), greeting).await {
        Ok(established) => return Ok((node, established)),
        Err(error) => error,
    };

    // In TLS 1.3 the dialling side finishes first, so it learns only during the hellos that its certificate was
    // refused.
    match connection.close_reason() {
        Some(reason) if trust::is_certificate_refusal(&reason) => Err(DialError::Handshake(reason)),
        _ => Err(DialError::Greet(error)),
    }
}

/// Opens a new port, and returns its endpoint if `addr` completes a handshake with it.
async fn find_answered_port(shared: &PeerTransportState, addr: SocketAddr) -> Option<Endpoint> {
    let mut any_port = shared.endpoint.local_addr().ok()?;
    any_port.set_port(0);
    let bound = BoundSocket::bind_blocking(any_port, shared.limits.socket_buffer).ok()?;
    let new_port =
        endpoint::open_quic_endpoint(bound, &shared.identity, None, &shared.limits, &shared.tasks).ok()?;

    let connection = perform_handshake(shared, &new_port, addr, Round::Quick).await.ok()?;
    stream::close(&connection, CloseCode::Done, "only a test of the way");
    Some(new_port)
}

/// Connects to `addr`, which has just answered `new_port`. The node there may merely have started a moment ago, so the
/// listening port gets another attempt first.
async fn perform_handshake_from_either_port(
    shared: &Arc<PeerTransportState>,
    new_port: Endpoint,
    addr: SocketAddr,
) -> Result<Connection, DialError> {
    let connection = match perform_handshake(shared, &shared.endpoint, addr, Round::Quick).await {
        Err(DialError::Timeout(_)) => perform_handshake(shared, &new_port, addr, Round::Quick).await?,
        answered => return answered,
    };
    tracing::info!(
        %addr,
        "the address does not answer the listening port, so the connection uses another"
    );

    // The port closes with its last connection, or with the transport.
    new_port.set_server_config(Some(quinn::ServerConfig::clone(&lock(&shared.accept_config))));
    let state = shared.clone();
    shared.tasks.spawn("new port", async move {
        tokio::select! {
            () = new_port.wait_idle() => {}
            () = super::accept::accept_connections(&state, &new_port) => {}
            () = state.tasks.wait_for_stop_signal() => super::close_for_stop(&new_port),
        }
        new_port.wait_idle().await;
    });
    Ok(connection)
}

/// Opens a QUIC connection from `source` to `addr`, and waits until its TLS handshake is complete.
async fn perform_handshake(
    shared: &PeerTransportState,
    source: &Endpoint,
    addr: SocketAddr,
    round: Round,
) -> Result<Connection, DialError> {
    let config = lock(&shared.dial_config).clone();
    let connecting = source.connect_with(config, addr, SERVER_NAME)?;

    let limit =
        if round == Round::Patient { shared.limits.patient_handshake() } else { shared.limits.handshake };
    let handshake = tokio::time::timeout(limit, connecting).await.map_err(|_| DialError::Timeout(limit))?;

    handshake.map_err(|error| match tls::foreign_cluster_error(&error, &shared.identity) {
        Some(refusal) => DialError::Refused(refusal),
        None => DialError::Handshake(error),
    })
}

/// Checks that the other side of `connection` is another node of this cluster, that it is trusted, and that it is
/// `peer` if a peer is expected. Closes the connection if it is not. `address` is the address that was dialled.
async fn identify_node(
    shared: &PeerTransportState,
    peer: Option<u64>,
    address: &str,
    connection: &Connection,
) -> Result<u64, DialError> {
    // The certificate must name this cluster, and a node rather than a client. With `None`, `require_node` accepts any
    // node and returns its id, which is needed below even if it is the wrong one.
    let (_, certified) = tls::check_peer_handshake(connection, &shared.identity)
        .map_err(|refusal| refuse_node(shared, connection, refusal))?;
    let node =
        tls::require_node(&certified, None).map_err(|refusal| refuse_node(shared, connection, refusal))?;

    // The second check compares that id with `peer`, and fails if another node has the expected peer's address. Before
    // refusing a trusted node, let the handler see its hello, because the node may belong to a cluster that was
    // restored from a backup. The refusal does not depend on that exchange.
    if let Err(refusal) = tls::require_node(&certified, peer) {
        if let (Some(expected), Ok(())) = (peer, shared.trust.check(connection)) {
            let exchange = async {
                if node == shared.node {
                    greet::send_hello_to_namesake(shared, expected, connection).await
                } else {
                    greet::exchange_hellos(shared, node, address, connection).await.map(drop)
                }
            };
            let _no_link = tokio::time::timeout(shared.limits.handshake, exchange).await;
        }
        return Err(refuse_node(shared, connection, refusal));
    }

    if node == shared.node {
        stream::close(connection, CloseCode::Done, "this is the node itself");
        return Err(DialError::Itself);
    }

    // The node's key must not be revoked, and its CA must still be trusted.
    if let Err(distrust) = shared.trust.check(connection) {
        stream::close(connection, CloseCode::Refused, &distrust.to_string());
        return Err(DialError::Distrusted(distrust));
    }

    Ok(node)
}

/// Counts a refusal of the dialled node, closes the connection with it, and returns it as an error.
fn refuse_node(shared: &PeerTransportState, connection: &Connection, refusal: AdmitError) -> DialError {
    shared.counters.refused.increment();
    stream::close(connection, CloseCode::Refused, &refusal.to_string());
    DialError::Refused(refusal)
}
