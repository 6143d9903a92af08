//! Opens connections to other nodes.
//!
//! A node dials for three reasons, each with its own loop:
//!
//! - [`dial_until_connected`]: a known peer has no connection. The pauses between attempts grow exponentially.
//! - [`discover_peer_at`]: the node was given an address, but not the id of the node there (*discovery*).
//! - [`dial_while_in_doubt`]: a peer is connected, but may be the wrong one of two processes with the same node id.
//!
//! Each loop runs *rounds* of [`dial_any`], which tries the addresses one after another. An *address* is text as it was
//! configured, such as `host:7001`, and may resolve to several *socket addresses*. For each of those, [`dial`] performs
//! the TLS handshake, checks who has answered, and exchanges the *hellos* with which the two nodes introduce
//! themselves.
//!
//! An established connection goes to the peer's *link*, the task that serves one node's connections. The *handler* is
//! the node's [`PeerHandler`](super::PeerHandler).

use std::convert::Infallible;
use std::hash::{BuildHasher, RandomState};
use std::net::SocketAddr;
use std::ops::RangeInclusive;
use std::sync::Arc;
use std::time::{Duration, Instant};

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

/// Dials an address whose node id is unknown, until the transport stops. The first round begins after `pause`. A round
/// is skipped if a peer is connected and the handler asks for no more peers.
pub(super) async fn discover_peer_at(
    shared: Arc<PeerTransportState>,
    address: Arc<str>,
    mut pause: Duration,
) {
    let addresses = [address];
    let is_connected = || shared.links.read().values().any(|link| link.connected_process().is_some());

    while !shared.tasks.is_stopping() {
        tokio::select! {
            () = tokio::time::sleep(std::mem::replace(&mut pause, DISCOVERY_INTERVAL)) => {}
            () = shared.tasks.wait_for_stop_signal() => return,
        }
        if is_connected() && !shared.handler.seeks_peers() {
            continue;
        }

        let mut heard = RoundAnswers::default();
        if let Ok((node, established)) = dial_any(&shared, None, &addresses, &mut heard).await {
            shared.hand_to_link(node, established);
        }

        // Report what is at the address only if the answer is complete: a silent socket address may hide another node.
        if heard.own_id && !heard.silence {
            for address in addresses.iter() {
                shared.handler.on_discovery_found_own_node_id(address);
            }
        } else if heard.answer && !heard.silence {
            for address in addresses.iter() {
                shared.handler.on_discovery_address_answered(address);
            }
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

/// What came back from the socket addresses of one round of dials.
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
        // If this node has one of the next larger ids after the peer's, it dials eagerly.
        let between = link.peer..shared.node;
        let is_neighbour =
            !between.is_empty() && shared.links.read().range(between).count() <= EAGERLY_DIALLING_LARGER_IDS;
        let longest = match (is_neighbour, has_failed) {
            (false, _) => Duration::MAX,
            (true, false) => *LARGER_NODE_ID_DIAL_BACKOFF.start() / 2,
            (true, true) => shared.limits.backoff_max,
        };
        tokio::time::sleep(pauses.next(shared.handler.seeks_peers()).min(longest)).await;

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
                    (heard.answer, heard.silence) = (true, heard.silence || found.peek().is_some());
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

    Err(match &failures[..] {
        [] => "no address is known".into(),
        [(_, failure)] => failure.clone(),
        several => {
            several.iter().map(|(at, failure)| format!("{at}: {failure}")).collect::<Vec<_>>().join("; ")
        }
    })
}

/// Keeps the cause of a failed dial for the node's reports, if a certificate or a hello was refused. After any other
/// failure, the cause that was recorded for `addr` is out of date, and is forgotten.
fn record_failure(shared: &PeerTransportState, peer: Option<u64>, addr: SocketAddr, error: &DialError) {
    if !error.is_about_identity() && !error.is_about_hello() {
        return shared.failed_handshakes.forget(addr);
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

    // Read the certificate before the settings, so that a concurrent renewal is noticed later.
    let limit = shared.limits.handshake;
    let presented = shared.trust.own_certificate();
    let config = lock(&shared.dial_config).clone();

    let connecting = shared.endpoint.connect_with(config, addr, SERVER_NAME)?;
    let connection = tokio::time::timeout(limit, connecting).await.map_err(|_| DialError::Timeout(limit))?;
    let connection =
        connection.map_err(|error| match tls::foreign_cluster_error(&error, &shared.identity) {
            Some(refusal) => DialError::Refused(refusal),
            None => DialError::Handshake(error),
        })?;

    // The certificate must be that of a node in this cluster.
    let refuse = |refusal: AdmitError| {
        shared.counters.refused.increment();
        stream::close(&connection, CloseCode::Refused, &refusal.to_string());
        DialError::Refused(refusal)
    };
    let (alpn, certified) = tls::check_peer_handshake(&connection, &shared.identity).map_err(refuse)?;
    let node = tls::require_node(&certified, None).map_err(refuse)?;
    let remote = RemotePeer { node, alpn };

    // If a particular peer is expected, the certificate must be that peer's.
    if let Err(refusal) = tls::require_node(&certified, peer) {
        // Still show the handler which node now has the peer's address: it may belong to a restored cluster.
        if remote.supports_extended_hello() && node != shared.node && shared.trust.check(&connection).is_ok()
        {
            let _no_link =
                tokio::time::timeout(limit, greet::exchange_hellos(shared, remote, address, &connection))
                    .await;
        }
        return Err(refuse(refusal));
    }

    if node == shared.node {
        stream::close(&connection, CloseCode::Done, "this is the node itself");
        return Err(DialError::Itself);
    }

    if let Err(distrust) = shared.trust.check(&connection) {
        stream::close(&connection, CloseCode::Refused, &distrust.to_string());
        return Err(DialError::Distrusted(distrust));
    }

    // Discovery needs no second connection to a node, but the handler may want to see that node's hello.
    let is_connected = shared.links.connected_process(node).is_some();
    if peer.is_none() && is_connected && !shared.handler.doubts_connection(node) {
        if remote.supports_extended_hello() && shared.handler.checks_all_discovery_addresses() {
            greet::greet_peer(
                limit,
                connection.clone(),
                greet::exchange_hellos(shared, remote, address, &connection),
            )
            .await?;
        }
        stream::close(&connection, CloseCode::Done, "already connected");
        return Err(DialError::Connected);
    }

    quic::widen_windows_for_peer(&connection);
    let greeting = greet::greet_as_dialler(shared, remote, address, connection.clone(), presented);
    let greeted = greet::greet_peer(limit, connection.clone(), greeting).await;

    // In TLS 1.3 the dialling side finishes first, so it learns only during the hellos that its certificate was refused.
    greeted.map(|established| (node, established)).map_err(|error| {
        connection
            .close_reason()
            .filter(trust::is_certificate_refusal)
            .map_or(error.into(), DialError::Handshake)
    })
}

/// Chooses the pause before each round of dials to one peer.
pub(super) struct DialBackoff {
    backoff: Backoff,
    /// Whether this node has the smaller id, and so is the side that normally dials.
    dials_first: bool,
    /// Whether the next round is the first to its addresses, and so may skip its pause.
    hurry: bool,
}

impl DialBackoff {
    /// Creates the backoff for dialling `peer`. The pauses are much longer if this node has the larger id.
    pub(super) fn new(shared: &PeerTransportState, peer: u64) -> Self {
        let dials_first = shared.node < peer;
        let first = shared.limits.backoff_min..=shared.limits.backoff_max;
        Self {
            backoff: Backoff::new(if dials_first { first } else { LARGER_NODE_ID_DIAL_BACKOFF }),
            dials_first,
            hurry: true,
        }
    }

    /// Marks the next dial as the first to new addresses, which may skip the backoff.
    pub(super) fn skip_next_backoff(&mut self) {
        self.hurry = true;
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
        let hurry = std::mem::take(&mut self.hurry) && (self.dials_first || seeks_peers);
        if hurry { Duration::ZERO } else { self.backoff.next() }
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
        let spread = RandomState::new().hash_one(()) % 1000;
        full / 2 + full / 2_000 * u32::try_from(spread).unwrap_or(0)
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
