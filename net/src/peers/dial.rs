//! Dials a peer at each of its addresses, with exponential backoff, until the expected node responds.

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

#[derive(Debug, thiserror::Error)]
enum DialError {
    #[error(transparent)]
    OutOfReach(#[from] LoopbackOnlyIdentityError),
    #[error(transparent)]
    Connect(#[from] quinn::ConnectError),
    #[error("{}", stream::describe_connection_error(.0))]
    Handshake(quinn::ConnectionError),
    #[error(
        "no answer within {0:?}: is the peer up, and does UDP pass between the two nodes, in packets of 1,200 bytes?"
    )]
    Timeout(Duration),
    #[error("the wrong node responded: {}{}", .0, advice_for_refusal(.0))]
    Refused(AdmitError),
    #[error("the peer's address is this node's own address: check the list of peers")]
    Itself,
    #[error("the node at the dialled address is connected already, so no second connection is needed")]
    Connected,
    #[error(transparent)]
    Distrusted(TrustError),
    #[error(transparent)]
    Greet(#[from] PeerHelloError),
}

impl DialError {
    /// Whether a node has answered, and one side does not trust the other's identity.
    fn is_about_identity(&self) -> bool {
        match self {
            Self::Handshake(error) => trust::is_certificate_refusal(error),
            Self::Refused(refusal) => !matches!(refusal, AdmitError::Role { .. }),
            Self::Distrusted(_) | Self::OutOfReach(_) => true,
            Self::Connect(_) | Self::Timeout(_) | Self::Itself | Self::Connected | Self::Greet(_) => false,
        }
    }

    /// Whether one side has refused the other's hello.
    fn is_about_hello(&self) -> bool {
        matches!(self, Self::Greet(PeerHelloError::Refused(_) | PeerHelloError::RefusedByPeer(_)))
    }
}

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

/// Interval between dials to an address whose node id is unknown.
pub(super) const DISCOVERY_INTERVAL: Duration = Duration::from_secs(1);
/// Backoff range of the node with the larger id. Jitter at most halves a wait, so the smaller id has at least a second to dial
/// first. Handshakes are expensive for both sides, so these extra dials are rare.
const LARGER_NODE_ID_DIAL_BACKOFF: RangeInclusive<Duration> =
    Duration::from_secs(2)..=Duration::from_secs(16);
/// How many of the next larger node ids dial after one second, and then as often as smaller ids do. The reason: a node with an
/// empty data directory and no known peers listens for three seconds, then bootstraps its own log.
const EAGERLY_DIALLING_LARGER_IDS: usize = 2;
/// Limit on the resolved addresses tried for one host name.
const RESOLVED_ADDRESSES_MAX: usize = 8;

/// Dials an address whose node id is unknown, while no peer is connected or the handler asks for more peers.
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

/// Dials the other addresses of a connected peer, while the handler doubts the connection. The link decides whether a process that
/// answers there replaces the connected one. The right process cannot be relied on to dial: it may not know where this node is.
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
    /// A node has answered at one.
    answer: bool,
    /// A node with this node's id has.
    own_id: bool,
    /// A node may be at one that has not answered, or was not tried.
    silence: bool,
}

impl RoundAnswers {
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

pub(super) async fn dial_until_connected(
    shared: &PeerTransportState,
    link: &LinkToPeer,
    addresses: &[Arc<str>],
    pauses: &mut DialBackoff,
) -> EstablishedPeerConnection {
    let mut has_failed = false;
    loop {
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

/// Tries each address once, expecting `peer` or, if that is `None`, any other node. The error lists each address's failure.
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

/// Keeps the cause of a failed handshake for the node's reports.
fn record_failure(shared: &PeerTransportState, peer: Option<u64>, addr: SocketAddr, error: &DialError) {
    if !error.is_about_identity() && !error.is_about_hello() {
        return shared.failed_handshakes.forget(addr);
    }

    // A link logs the failures of its own dials, and the handler logs refused hellos.
    let trouble = error.to_string();
    let is_news = shared.failed_handshakes.record(addr, &trouble, Instant::now());
    if is_news && peer.is_none() && error.is_about_identity() {
        tracing::warn!(%addr, trouble, "no connection to the node at this address");
    }
}

/// Dials `addr`, one of the socket addresses that `address` resolves to.
async fn dial(
    shared: &PeerTransportState,
    peer: Option<u64>,
    address: &str,
    addr: SocketAddr,
) -> Result<(u64, EstablishedPeerConnection), DialError> {
    shared.identity.check_address_allowed(addr)?;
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
    let refuse = |refusal: AdmitError| {
        shared.counters.refused.increment();
        stream::close(&connection, CloseCode::Refused, &refusal.to_string());
        DialError::Refused(refusal)
    };
    let (alpn, certified) = tls::check_peer_handshake(&connection, &shared.identity).map_err(refuse)?;
    let node = tls::require_node(&certified, None).map_err(refuse)?;
    let remote = RemotePeer { node, alpn };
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

/// The backoff before each dial of a link.
pub(super) struct DialBackoff {
    backoff: Backoff,
    dials_first: bool,
    hurry: bool,
}

impl DialBackoff {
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

    /// If both sides dial at once, one connection may replace the other. The larger id risks that only while it seeks peers.
    fn next(&mut self, seeks_peers: bool) -> Duration {
        let hurry = std::mem::take(&mut self.hurry) && (self.dials_first || seeks_peers);
        if hurry { Duration::ZERO } else { self.backoff.next() }
    }
}

/// Capped exponential backoff. Jitter picks from the upper half of each wait, so that nodes do not dial in lockstep.
struct Backoff {
    range: RangeInclusive<Duration>,
    next: Duration,
}

impl Backoff {
    fn new(range: RangeInclusive<Duration>) -> Self {
        Backoff { next: *range.start(), range }
    }

    fn reset(&mut self) {
        self.next = *self.range.start();
    }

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
