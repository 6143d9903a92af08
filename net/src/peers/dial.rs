//! Opens connections to other nodes.
//!
//! A node dials for three reasons, each with its own loop:
//!
//! - [`dial_until_connected`]: a known peer has no connection. The pauses between attempts grow exponentially.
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
//! - The *handler* is the node's [`PeerHandler`](super::PeerHandler), which judges hellos and says whether the node
//!   urgently needs peers.
//! - `shared` is the state of this node's transport, and `shared.node` is this node's id.
//! - A parameter `peer: Option<u64>` is the node that is expected to answer. It is `None` in discovery, which accepts
//!   any other node.

use std::convert::Infallible;
use std::hash::{BuildHasher, RandomState};
use std::net::SocketAddr;
use std::ops::RangeInclusive;
use std::sync::Arc;
use std::time::{Duration, Instant};

use quinn::Connection;
use raftmap_process::runtime::lookup_host;

use super::PeerTransportState;
use super::greet::{self, EstablishedPeerConnection, PeerHelloError, RemotePeer};
use super::link::LinkToPeer;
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
        matches!(self, Self::Greet(PeerHelloError::Refused(_) | PeerHelloError::RefusedByPeer(_)))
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
/// The range of the backoff when this node has a larger id than its peer. Jitter at most halves a pause, so the peer
/// has at least a second to dial first. Handshakes are expensive for both sides, so these extra dials are kept rare.
const LARGER_NODE_ID_DIAL_BACKOFF: RangeInclusive<Duration> =
    Duration::from_secs(2)..=Duration::from_secs(16);
/// The number of nodes, with the next larger ids after a peer's, that dial this peer eagerly: after one second, and
/// then as often as smaller ids do.
///
/// A node with an empty data directory and no known peers listens for three seconds, and then bootstraps a log of its
/// own. If it has the smallest id, only an eager dial tells it in time that a cluster exists.
const EAGERLY_DIALLING_LARGER_IDS: usize = 2;
/// The most socket addresses that are tried for one host name.
const RESOLVED_ADDRESSES_MAX: usize = 8;
/// The number of equal steps into which jitter divides the upper half of a pause.
const JITTER_STEPS: u32 = 1000;

/// Dials an address whose node id is unknown, until the transport stops. The first round begins after `pause`. A round
/// is skipped if a peer is connected and the handler asks for no more peers.
pub(super) async fn discover_peer_at(
    shared: Arc<PeerTransportState>,
    address: Arc<str>,
    mut pause: Duration,
) {
    while !shared.tasks.is_stopping() {
        tokio::select! {
            () = tokio::time::sleep(pause) => {}
            () = shared.tasks.wait_for_stop_signal() => return,
        }
        pause = DISCOVERY_INTERVAL;

        let has_connection = shared.links.read().values().any(|link| link.connected_process().is_some());
        if has_connection && !shared.handler.seeks_peers() {
            continue;
        }

        let mut heard = RoundAnswers::default();
        let dialled = dial_any(&shared, None, std::slice::from_ref(&address), &mut heard).await;
        if let Ok((node, established)) = dialled {
            shared.hand_to_link(node, established);
        }

        // Report what is at the address only if the answer is complete: a silent socket address may hide another node.
        if heard.silence {
            continue;
        }
        if heard.own_id {
            shared.handler.on_discovery_found_own_node_id(&address);
        } else if heard.answer {
            shared.handler.on_discovery_address_answered(&address);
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
        match dial_any(shared, Some(link.peer), &addresses, &mut RoundAnswers::default()).await {
            Ok((node, established)) => shared.hand_to_link(node, established),
            Err(failure) => {
                tracing::debug!(peer = link.peer, failure, "no other process of the peer was found")
            }
        }
    }
}

/// What a round has learnt about the nodes at its socket addresses. Only discovery uses this, to tell the handler who
/// is at an address. The flags are independent, because a round may try several socket addresses.
#[derive(Default)]
struct RoundAnswers {
    /// Whether a node of this cluster has answered at a socket address, or is already connected from there.
    answer: bool,
    /// Whether a node with this node's own id has answered.
    own_id: bool,
    /// Whether a socket address gave no usable answer or was not tried, so that an unknown node may be there.
    silence: bool,
}

impl RoundAnswers {
    /// Records what a failed dial reveals about its socket address.
    fn record_error(&mut self, error: &DialError) {
        match error {
            DialError::Itself => self.own_id = true,
            DialError::Connected
            | DialError::Greet(
                PeerHelloError::Refused(_) | PeerHelloError::RefusedByPeer(_) | PeerHelloError::Connected,
            ) => self.answer = true,
            // This node cannot send to that address at all.
            DialError::OutOfReach(_) | DialError::Connect(_) => {}
            DialError::Handshake(_)
            | DialError::Timeout(_)
            | DialError::Refused(_)
            | DialError::Distrusted(_)
            | DialError::Greet(_) => self.silence = true,
        }
    }
}

/// Dials the peer of `link` at `addresses`, pausing before each round, until a connection is established.
pub(super) async fn dial_until_connected(
    shared: &PeerTransportState,
    link: &LinkToPeer,
    addresses: &[Arc<str>],
    pauses: &mut DialBackoff,
) -> EstablishedPeerConnection {
    let mut has_failed = false;
    loop {
        let longest = longest_pause(shared, link.peer, has_failed);
        let pause = pauses.next(shared.handler.seeks_peers()).min(longest);
        tokio::time::sleep(pause).await;

        match dial_any(shared, Some(link.peer), addresses, &mut RoundAnswers::default()).await {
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

/// Returns the cap on the pause before dialling `peer`. There is a cap only if this node is one of the
/// [`EAGERLY_DIALLING_LARGER_IDS`] after that peer. `has_failed` says whether an earlier round has failed.
fn longest_pause(shared: &PeerTransportState, peer: u64, has_failed: bool) -> Duration {
    if shared.node <= peer {
        return Duration::MAX;
    }

    // The range includes the peer, so the count is this node's position after it.
    let position = shared.links.read().range(peer..shared.node).count();
    if position > EAGERLY_DIALLING_LARGER_IDS {
        return Duration::MAX;
    }

    // The first pause leaves the peer the least time that it ever gets to dial first.
    if has_failed { shared.limits.backoff_max } else { *LARGER_NODE_ID_DIAL_BACKOFF.start() / 2 }
}

/// Runs one round: dials each socket address of `addresses` in turn, until a connection is established. Expects the
/// node `peer` or, if that is `None`, any other node. Records in `heard` what has answered.
///
/// Returns the id of the node and its connection. The error is a text that lists each failure.
async fn dial_any(
    shared: &PeerTransportState,
    peer: Option<u64>,
    addresses: &[Arc<str>],
    heard: &mut RoundAnswers,
) -> Result<(u64, EstablishedPeerConnection), String> {
    let mut tried = Vec::new();
    let mut failures = Vec::new();

    for address in addresses {
        // Resolve on every dial: the name may point to another machine by now.
        let found = match lookup_host(address).await {
            Ok(found) => found,
            Err(error) => {
                failures.push((address, format!("the name is not resolved: {error}")));
                continue;
            }
        };

        let mut found = found.take(RESOLVED_ADDRESSES_MAX).peekable();
        while let Some(addr) = found.next() {
            // Skip a socket address that is connected already, or to which an earlier address has resolved too.
            let is_connected = shared.links.is_connected_at(peer, addr);
            heard.answer |= is_connected;
            if is_connected || tried.contains(&addr) {
                continue;
            }
            tried.push(addr);

            match dial(shared, peer, address, addr).await {
                Ok(established) => {
                    // An unknown node may be at a socket address that is left untried.
                    heard.answer = true;
                    heard.silence |= found.peek().is_some();
                    return Ok(established);
                }
                Err(error) => {
                    heard.record_error(&error);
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

    // Log only a new problem with a certificate during discovery. A link logs the failures of its own dials, and the
    // handler logs refused hellos.
    let trouble = error.to_string();
    let is_news = shared.failed_handshakes.record(addr, &trouble, Instant::now());
    if is_news && peer.is_none() && error.is_about_identity() {
        tracing::warn!(%addr, trouble, "no connection to the node at this address");
    }
}

/// Dials `addr`, one of the socket addresses that `address` resolves to. Expects the node `peer` or, if that is `None`,
/// any other node. Returns the id of the node and its connection.
async fn dial(
    shared: &PeerTransportState,
    peer: Option<u64>,
    address: &str,
    addr: SocketAddr,
) -> Result<(u64, EstablishedPeerConnection), DialError> {
    shared.identity.check_address_allowed(addr)?;

    // Note the certificate before the handshake begins, so that the link notices a concurrent renewal.
    let presented = shared.trust.own_certificate();
    let connection = perform_handshake(shared, addr).await?;
    let remote = identify_node(shared, peer, address, &connection).await?;
    let limit = shared.limits.handshake;

    // Discovery needs no second connection to a node, but the handler may want to see that node's hello.
    let is_connected = shared.links.connected_process(remote.node).is_some();
    if peer.is_none() && is_connected && !shared.handler.doubts_connection(remote.node) {
        if remote.supports_extended_hello() && shared.handler.checks_all_discovery_addresses() {
            let exchange = greet::exchange_hellos(shared, remote, address, &connection);
            greet::greet_peer(limit, connection.clone(), exchange).await?;
        }
        stream::close(&connection, CloseCode::Done, "already connected");
        return Err(DialError::Connected);
    }

    // The connection is wanted. Give it the flow-control limits of a peer, and run the whole exchange of hellos.
    quic::widen_windows_for_peer(&connection);
    let greeting = greet::greet_as_dialler(shared, remote, address, connection.clone(), presented);
    let error = match greet::greet_peer(limit, connection.clone(), greeting).await {
        Ok(established) => return Ok((remote.node, established)),
        Err(error) => error,
    };

    // In TLS 1.3 the dialling side finishes first, so it learns only during the hellos that its certificate was
    // refused.
    match connection.close_reason() {
        Some(reason) if trust::is_certificate_refusal(&reason) => Err(DialError::Handshake(reason)),
        _ => Err(DialError::Greet(error)),
    }
}

/// Opens a QUIC connection to `addr`, and waits until its TLS handshake is complete.
async fn perform_handshake(shared: &PeerTransportState, addr: SocketAddr) -> Result<Connection, DialError> {
    let config = lock(&shared.dial_config).clone();
    let connecting = shared.endpoint.connect_with(config, addr, SERVER_NAME)?;

    let limit = shared.limits.handshake;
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
) -> Result<RemotePeer, DialError> {
    // The certificate must name this cluster, and a node rather than a client.
    let (alpn, certified) = tls::check_peer_handshake(connection, &shared.identity)
        .map_err(|refusal| refuse_node(shared, connection, refusal))?;
    let node =
        tls::require_node(&certified, None).map_err(|refusal| refuse_node(shared, connection, refusal))?;
    let remote = RemotePeer { node, alpn };

    // Another node has the expected peer's address. The handler still gets to see its hello, because the node may
    // belong to a cluster that was restored from a backup.
    if let Err(refusal) = tls::require_node(&certified, peer) {
        if remote.supports_extended_hello() && node != shared.node && shared.trust.check(connection).is_ok() {
            let exchange = greet::exchange_hellos(shared, remote, address, connection);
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

    Ok(remote)
}

/// Counts a refusal of the dialled node, closes the connection with it, and returns it as an error.
fn refuse_node(shared: &PeerTransportState, connection: &Connection, refusal: AdmitError) -> DialError {
    shared.counters.refused.increment();
    stream::close(connection, CloseCode::Refused, &refusal.to_string());
    DialError::Refused(refusal)
}

/// Chooses the pause before each round of dials to one peer.
pub(super) struct DialBackoff {
    backoff: Backoff,
    /// Whether this node has the smaller id, and so is the side that normally dials.
    dials_first: bool,
    /// Whether the next round is the first to its addresses, and so may skip its pause.
    is_first_round: bool,
}

impl DialBackoff {
    /// Creates the backoff for dialling `peer`. The pauses are much longer if this node has the larger id.
    pub(super) fn new(shared: &PeerTransportState, peer: u64) -> Self {
        let dials_first = shared.node < peer;
        let range = if dials_first {
            shared.limits.backoff_min..=shared.limits.backoff_max
        } else {
            LARGER_NODE_ID_DIAL_BACKOFF
        };
        Self { backoff: Backoff::new(range), dials_first, is_first_round: true }
    }

    /// Marks the next dial as the first to new addresses, which may skip the backoff.
    pub(super) fn skip_next_backoff(&mut self) {
        self.is_first_round = true;
    }

    /// Resets the backoff after a healthy connection.
    pub(super) fn reset(&mut self) {
        self.backoff.reset();
    }

    /// Returns the pause before the next round. `seeks_peers` says whether this node urgently needs peers.
    ///
    /// The first round to new addresses has no pause. If both sides dial at once, though, one connection may replace
    /// the other, so the node with the larger id risks that only while it seeks peers.
    fn next(&mut self, seeks_peers: bool) -> Duration {
        let is_first_round = std::mem::take(&mut self.is_first_round);
        if is_first_round && (self.dials_first || seeks_peers) {
            return Duration::ZERO;
        }
        self.backoff.next()
    }
}

/// Capped exponential backoff. Jitter picks from the upper half of each wait, so that nodes do not dial in lockstep.
struct Backoff {
    /// The first pause and the longest pause, before jitter.
    range: RangeInclusive<Duration>,
    /// The next pause, before jitter.
    next: Duration,
}

impl Backoff {
    fn new(range: RangeInclusive<Duration>) -> Self {
        Backoff { next: *range.start(), range }
    }

    fn reset(&mut self) {
        self.next = *self.range.start();
    }

    /// Returns the next pause, and doubles the pause that will follow it.
    fn next(&mut self) -> Duration {
        let full = self.next;
        self.next = full.saturating_mul(2).min(*self.range.end());

        // A new `RandomState` has new random keys: good enough for jitter.
        let step = RandomState::new().hash_one(()) % u64::from(JITTER_STEPS);
        let jitter = full / (2 * JITTER_STEPS) * u32::try_from(step).unwrap_or(0);
        full / 2 + jitter
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_dial_backoff_doubles_up_to_its_cap_and_can_be_reset() {
        let ms = Duration::from_millis;
        let mut backoff = Backoff::new(ms(50)..=ms(500));
        for full in [50, 100, 200, 400, 500, 500] {
            let wait = backoff.next();
            assert!(wait >= ms(full) / 2 && wait <= ms(full), "{wait:?} for {full}");
        }
        backoff.reset();
        assert!(backoff.next() <= ms(50));
    }
}
