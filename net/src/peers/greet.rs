//! The hello exchange that opens a peer connection: each side introduces itself, and learns whether the other accepts
//! it.
//!
//! A *hello* is an opaque message, which the node's [`PeerHandler`](super::PeerHandler), the *handler*, makes and
//! checks. The exchange follows the TLS handshake, on the connection's first stream. `dial` calls [`greet_as_dialler`],
//! and `accept` calls [`greet_as_acceptor`].
//!
//! | frame | from the side that | content                              |
//! |-------|--------------------|--------------------------------------|
//! | 1     | dials              | its hello                            |
//! | 2     | accepts            | its hello                            |
//! | 3     | accepts            | why it refuses; empty if it does not |
//! | 4     | dials              | empty, unless either side refuses    |
//!
//! A side that refuses closes the connection with its reason. Each side has the other's hello by then, and can work out
//! what the refusal means for itself. Only a hello of another protocol is refused at once, because its sender
//! could read nothing but the reason for the close.
//!
//! Frame 3 is called the *verdict*, and frame 4 the *confirmation*. A refusal is reported in the verdict or by closing
//! the connection, and no confirmation follows it. After the confirmation, the same stream carries *urgent* frames,
//! which are Raft's votes and heartbeats.
//!
//! Throughout, `shared` is the state of this node's transport, and a *process* is one running instance of a node. Two
//! processes may claim the same node id, and only the handler can tell them apart.

use std::time::Duration;

use bytes::Bytes;
use quinn::{Connection, SendStream};
use rustls::pki_types::CertificateDer;

use super::{PeerProcess, PeerTransportState};
use crate::frame::{self, FIRST_USER_KIND, Frame, HELLO};
use crate::stream::{self, CloseCode, FrameReader, StreamError, write_frame};

/// Largest hello in bytes.
const PEER_HELLO_BYTES_MAX: usize = 64 * 1024;
const _: () = assert!(
    frame::HEADER_LEN + PEER_HELLO_BYTES_MAX <= 1024 * 1024,
    "a hello fits the first stream's window"
);

/// A connection on which both hellos were accepted.
#[derive(Debug)]
pub(super) struct EstablishedPeerConnection {
    pub(super) connection: Connection,
    /// The sending half of the first stream, which goes on to carry urgent frames.
    pub(super) send: SendStream,
    /// The receiving half of the first stream.
    pub(super) frames: FrameReader,
    /// The hello of the other side.
    pub(super) hello: Bytes,
    /// Whether the node with the smaller id dialled. If both nodes dial at once, both keep the connection for which
    /// this is true.
    pub(super) dialled_by_smaller_id: bool,
    /// This node's certificate at the start of the handshake. If the certificate has been renewed since, the peer may
    /// have seen the old one, so the connection must be made again.
    pub(super) presented: CertificateDer<'static>,
}

impl EstablishedPeerConnection {
    /// Returns the address and the hello of the process at the other end.
    pub(super) fn process(&self) -> PeerProcess {
        PeerProcess { addr: self.connection.remote_address(), hello: self.hello.clone() }
    }
}

/// Why a hello exchange failed.
#[derive(Debug, thiserror::Error)]
pub(super) enum PeerHelloError {
    /// This node has refused the peer's hello, for this reason.
    #[error("the peer's hello message is refused: {0}")]
    Refused(String),
    /// The peer has refused this node's hello, for this reason.
    #[error("{0}")]
    RefusedByPeer(String),
    /// One side has refused the other's protocol, for this reason.
    #[error("{0}")]
    OtherProtocol(String),
    /// This node has dialled a process to which it is connected already.
    #[error("the two processes are connected already, so no second connection is needed")]
    Connected,
    /// The exchange did not finish within this time.
    #[error("the peer connected, but sent no hello within {0:?}")]
    Silent(Duration),
    #[error(transparent)]
    Connection(#[from] quinn::ConnectionError),
    #[error(transparent)]
    Stream(#[from] StreamError),
}

/// Runs the dialling side of the exchange. `address` is the dialled address as it was configured, and `presented` is
/// the certificate that this node showed in the handshake.
pub(super) async fn greet_as_dialler(
    shared: &PeerTransportState,
    peer: u64,
    address: &str,
    connection: Connection,
    presented: CertificateDer<'static>,
) -> Result<EstablishedPeerConnection, PeerHelloError> {
    let (mut send, mut frames, hello) = exchange_hellos(shared, peer, address, &connection).await?;

    // Read the acceptor's verdict (frame 3).
    let Frame { payload: refusal, .. } = frames.next().await?;
    if !refusal.is_empty() {
        return Err(PeerHelloError::RefusedByPeer(stream::format_close_reason(&refusal)));
    }

    // A process may have several addresses, so the process that has answered may be connected already: `is_another`
    // then returns `Ok(false)`. A second connection would replace the working one, and lose the frames in flight there.
    let answering = PeerProcess { addr: connection.remote_address(), hello: hello.clone() };
    if let Some(connected) = shared.links.connected_process(peer)
        && shared.handler.is_another(peer, &connected, &answering) == Ok(false)
    {
        return Err(PeerHelloError::Connected);
    }

    // Confirm the connection (frame 4). From here on, the stream carries urgent frames.
    write_frame(&mut send, HELLO, Bytes::new()).await?;
    frames.accept(FIRST_USER_KIND..=u8::MAX, shared.limits.urgent_frame);

    Ok(EstablishedPeerConnection {
        connection,
        send,
        frames,
        hello,
        dialled_by_smaller_id: shared.node < peer,
        presented,
    })
}

/// Sends this node's hello as the dialling side, reads the peer's hello, and has the handler check it (frames 1 and 2).
/// Returns the two halves of the stream, and the peer's hello.
pub(super) async fn exchange_hellos(
    shared: &PeerTransportState,
    peer: u64,
    address: &str,
    connection: &Connection,
) -> Result<(SendStream, FrameReader, Bytes), PeerHelloError> {
    let (mut send, recv) = connection.open_bi().await?;
    let ours = shared.handler.hello(peer, connection.remote_address());
    write_frame(&mut send, HELLO, ours).await?;

    let mut frames = FrameReader::new(recv, HELLO..=HELLO, PEER_HELLO_BYTES_MAX);
    let Frame { payload: hello, .. } = frames.next().await?;
    check_protocol(shared, peer, &hello, connection)?;
    check_hello(shared, peer, &hello, connection, Some(address))
        .map_err(|why| refuse_greeting(connection, why))?;

    Ok((send, frames, hello))
}

/// Runs the accepting side of the exchange. `presented` is the certificate that this node showed in the handshake. No
/// other frame is sent or received before both sides have accepted.
pub(super) async fn greet_as_acceptor(
    shared: &PeerTransportState,
    peer: u64,
    connection: Connection,
    presented: CertificateDer<'static>,
) -> Result<EstablishedPeerConnection, PeerHelloError> {
    // Read the dialler's hello (frame 1).
    let (mut send, recv) = connection.accept_bi().await?;
    let mut frames = FrameReader::new(recv, HELLO..=HELLO, PEER_HELLO_BYTES_MAX);
    let Frame { payload: hello, .. } = frames.next().await?;
    check_protocol(shared, peer, &hello, &connection)?;

    // Build our hello before the check: what the handler learns from the peer's hello must not change the one that we send.
    let ours = shared.handler.hello(peer, connection.remote_address());
    let refusal = check_hello(shared, peer, &hello, &connection, None).err();

    // Send this node's hello and its verdict (frames 2 and 3). An empty verdict means acceptance, so an empty reason is
    // padded to one space.
    let verdict = match &refusal {
        Some(why) => Bytes::from(format!("{why:1}")),
        None => Bytes::new(),
    };
    write_frame(&mut send, HELLO, ours).await?;
    write_frame(&mut send, HELLO, verdict).await?;

    // Wait for the dialler's confirmation (frame 4). Wait after a refusal too, until the dialler closes the connection:
    // closing it here would discard the frames in flight.
    let confirmation = frames.next().await;
    if let Some(why) = refusal {
        return Err(refuse_greeting(&connection, why));
    }
    confirmation?;

    // From here on, the stream carries urgent frames.
    frames.accept(FIRST_USER_KIND..=u8::MAX, shared.limits.urgent_frame);
    Ok(EstablishedPeerConnection {
        connection,
        send,
        frames,
        hello,
        dialled_by_smaller_id: peer < shared.node,
        presented,
    })
}

/// Sends this node's hello to a process with the same id, which has answered at the address of `expected`. Returns once
/// that process has closed the connection.
pub(super) async fn send_hello_to_namesake(
    shared: &PeerTransportState,
    expected: u64,
    connection: &Connection,
) -> Result<(), PeerHelloError> {
    let (mut send, _unanswered) = connection.open_bi().await?;
    write_frame(&mut send, HELLO, shared.handler.hello(expected, connection.remote_address())).await?;
    connection.closed().await;
    Ok(())
}

/// Passes the hello of a dialler with this node's id to the handler.
pub(super) async fn read_hello_of_namesake(
    shared: &PeerTransportState,
    connection: &Connection,
) -> Result<(), PeerHelloError> {
    let (_unused, recv) = connection.accept_bi().await?;
    let Frame { payload: hello, .. } =
        FrameReader::new(recv, HELLO..=HELLO, PEER_HELLO_BYTES_MAX).next().await?;
    shared.handler.dialled_with_own_id(&PeerProcess { addr: connection.remote_address(), hello });
    Ok(())
}

/// Closes the connection if the handler finds that the `hello` of `peer` is of another protocol.
fn check_protocol(
    shared: &PeerTransportState,
    peer: u64,
    hello: &[u8],
    connection: &Connection,
) -> Result<(), PeerHelloError> {
    shared.handler.check_protocol(peer, hello).map_err(|why| {
        shared.counters.refused.increment();
        stream::close(connection, CloseCode::OtherProtocol, &why);
        PeerHelloError::OtherProtocol(why)
    })
}

/// Asks the handler whether to accept the `hello` of `peer`, and counts a refusal. `dialled` is the address that this
/// node dialled, or `None` for an incoming connection. The error is the reason for the refusal.
fn check_hello(
    shared: &PeerTransportState,
    peer: u64,
    hello: &Bytes,
    connection: &Connection,
    dialled: Option<&str>,
) -> Result<(), String> {
    let current_process = shared.links.connected_process(peer);
    let newer = PeerProcess { addr: connection.remote_address(), hello: hello.clone() };

    let mut checked = shared.handler.check_peer(peer, &newer, dialled);

    // The handler may also refuse because it prefers the process that is connected already.
    if checked.is_ok()
        && let Some(current_process) = current_process
    {
        checked = shared.handler.is_another(peer, &current_process, &newer).map(|_| ());
    }

    if checked.is_err() {
        shared.counters.refused.increment();
    }
    checked
}

/// Closes the connection because this node refuses the peer's hello, and returns the matching error.
fn refuse_greeting(connection: &Connection, why: String) -> PeerHelloError {
    stream::close(connection, CloseCode::Refused, &why);
    PeerHelloError::Refused(why)
}

/// Awaits `greeting`, which is the future of [`greet_as_dialler`], [`greet_as_acceptor`] or [`exchange_hellos`], for at
/// most the time `limit`. Closes the connection if the exchange fails.
pub(super) async fn greet_peer<T>(
    limit: Duration,
    connection: Connection,
    greeting: impl Future<Output = Result<T, PeerHelloError>>,
) -> Result<T, PeerHelloError> {
    let result = match tokio::time::timeout(limit, greeting).await {
        Ok(result) => result,
        Err(_) => Err(PeerHelloError::Silent(limit)),
    };

    if let Some(why) = stream::refusal_of_protocol(&connection) {
        return Err(PeerHelloError::OtherProtocol(why));
    }

    if let Err(error) = &result {
        // If the hello was refused, the connection is already closed and keeps that reason.
        stream::close(&connection, CloseCode::Refused, &error.to_string());
    }
    result
}
