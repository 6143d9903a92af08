//! The hello exchange that opens a peer connection: each side introduces itself and learns whether the other accepts it.
//!
//! | frame | from the side that | `raftmap-peer/2`                     | `raftmap-peer/1`                 |
//! |-------|--------------------|--------------------------------------|----------------------------------|
//! | 1     | dials              | its extended hello                   | its hello                        |
//! | 2     | accepts            | its extended hello                   | its hello, unless it refuses     |
//! | 3     | accepts            | why it refuses; empty if it does not | none                             |
//! | 4     | dials              | empty, unless either side refuses    | empty, unless it refuses         |
//!
//! A side that refuses closes the connection with its reason. In `raftmap-peer/2` each side has the other's hello by then, and
//! can work out what the refusal means for itself.

use std::time::Duration;

use bytes::Bytes;
use quinn::{Connection, SendStream};
use rustls::pki_types::CertificateDer;

use super::{PeerProcess, PeerTransportState};
use crate::frame::{self, FIRST_USER_KIND, Frame, HELLO};
use crate::stream::{self, CloseCode, FrameReader, StreamError, write_frame};
use crate::tls::Alpn;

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
    pub(super) send: SendStream,
    pub(super) frames: FrameReader,
    pub(super) hello: Bytes,
    /// Whether the node with the smaller id dialled.
    pub(super) dialled_by_smaller_id: bool,
    /// The certificate that this side presented, or its predecessor if a renewal raced with the handshake.
    pub(super) presented: CertificateDer<'static>,
}

impl EstablishedPeerConnection {
    pub(super) fn process(&self) -> PeerProcess {
        PeerProcess { addr: self.connection.remote_address(), hello: self.hello.clone() }
    }
}

#[derive(Debug, thiserror::Error)]
pub(super) enum PeerHelloError {
    #[error("the peer's hello message is refused: {0}")]
    Refused(String),
    #[error("{0}")]
    RefusedByPeer(String),
    #[error("the two processes are connected already, so no second connection is needed")]
    Connected,
    #[error("the peer connected, but sent no hello within {0:?}")]
    Silent(Duration),
    #[error(transparent)]
    Connection(#[from] quinn::ConnectionError),
    #[error(transparent)]
    Stream(#[from] StreamError),
}

/// The node at the other end of a connection, and the negotiated protocol.
#[derive(Clone, Copy, Debug)]
pub(super) struct RemotePeer {
    pub(super) node: u64,
    pub(super) alpn: Alpn,
}

impl RemotePeer {
    pub(super) fn supports_extended_hello(self) -> bool {
        self.alpn == Alpn::Peer
    }

    fn build_outgoing_hello(self, shared: &PeerTransportState, connection: &Connection) -> Bytes {
        if self.supports_extended_hello() {
            shared.handler.extended_hello(self.node, connection.remote_address())
        } else {
            shared.handler.hello(self.node)
        }
    }
}

/// The dialling side of the hello.
pub(super) async fn greet_as_dialler(
    shared: &PeerTransportState,
    remote: RemotePeer,
    address: &str,
    connection: Connection,
    presented: CertificateDer<'static>,
) -> Result<EstablishedPeerConnection, PeerHelloError> {
    let (mut send, mut frames, hello) = exchange_hellos(shared, remote, address, &connection).await?;
    if remote.supports_extended_hello() {
        let Frame { payload: refusal, .. } = frames.next().await?;
        if !refusal.is_empty() {
            return Err(PeerHelloError::RefusedByPeer(stream::format_close_reason(&refusal)));
        }
    }

    // A process may have several addresses. Its second connection would replace a working one, and lose the frames on that.
    let answering = PeerProcess { addr: connection.remote_address(), hello: hello.clone() };
    if let Some(connected) = shared.links.connected_process(remote.node)
        && shared.handler.is_another(remote.node, &connected, &answering) == Ok(false)
    {
        return Err(PeerHelloError::Connected);
    }

    write_frame(&mut send, HELLO, Bytes::new()).await?;
    frames.accept(FIRST_USER_KIND..=u8::MAX, shared.limits.urgent_frame);
    Ok(EstablishedPeerConnection {
        connection,
        send,
        frames,
        hello,
        dialled_by_smaller_id: shared.node < remote.node,
        presented,
    })
}

/// Exchanges hellos as the dialling side, and has the handler check the peer's hello.
pub(super) async fn exchange_hellos(
    shared: &PeerTransportState,
    remote: RemotePeer,
    address: &str,
    connection: &Connection,
) -> Result<(SendStream, FrameReader, Bytes), PeerHelloError> {
    let (mut send, recv) = connection.open_bi().await?;
    let ours = match remote.supports_extended_hello() {
        true => shared.handler.hello_when_dialling(remote.node, connection.remote_address()),
        false => remote.build_outgoing_hello(shared, connection),
    };
    write_frame(&mut send, HELLO, ours).await?;
    let mut frames = FrameReader::new(recv, HELLO..=HELLO, PEER_HELLO_BYTES_MAX);
    let Frame { payload: hello, .. } = frames.next().await?;
    check_hello(shared, remote.node, &hello, connection, Some(address))
        .map_err(|why| refuse_greeting(connection, why))?;
    Ok((send, frames, hello))
}

/// The accepting side of the hello. No other frame is sent or received before both sides have accepted.
pub(super) async fn greet_as_acceptor(
    shared: &PeerTransportState,
    remote: RemotePeer,
    connection: Connection,
    presented: CertificateDer<'static>,
) -> Result<EstablishedPeerConnection, PeerHelloError> {
    let (mut send, recv) = connection.accept_bi().await?;
    let mut frames = FrameReader::new(recv, HELLO..=HELLO, PEER_HELLO_BYTES_MAX);
    let Frame { payload: hello, .. } = frames.next().await?;
    // Build our hello before the check: what the handler learns from the peer's hello must not change the one that we send.
    let ours = remote.build_outgoing_hello(shared, &connection);
    let refusal = check_hello(shared, remote.node, &hello, &connection, None).err();
    if let Some(why) = refusal.clone()
        && !remote.supports_extended_hello()
    {
        return Err(refuse_greeting(&connection, why));
    }
    write_frame(&mut send, HELLO, ours).await?;
    if remote.supports_extended_hello() {
        // At least one byte, also where the handler gives no reason.
        let verdict = refusal.as_ref().map_or_else(Bytes::new, |why| format!("{why:1}").into());
        write_frame(&mut send, HELLO, verdict).await?;
    }
    // Closing would discard frames in flight, so wait for the dialling side to close a refused connection.
    let answer = frames.next().await;
    if let Some(why) = refusal {
        return Err(refuse_greeting(&connection, why));
    }
    answer?;
    frames.accept(FIRST_USER_KIND..=u8::MAX, shared.limits.urgent_frame);
    Ok(EstablishedPeerConnection {
        connection,
        send,
        frames,
        hello,
        dialled_by_smaller_id: remote.node < shared.node,
        presented,
    })
}

fn check_hello(
    shared: &PeerTransportState,
    peer: u64,
    hello: &Bytes,
    connection: &Connection,
    dialled: Option<&str>,
) -> Result<(), String> {
    let current_process = shared.links.connected_process(peer);
    let newer = PeerProcess { addr: connection.remote_address(), hello: hello.clone() };
    let checked = shared.handler.check_peer(peer, &newer, dialled).and_then(|()| match current_process {
        Some(current_process) => shared.handler.is_another(peer, &current_process, &newer).map(|_| ()),
        None => Ok(()),
    });
    checked.inspect_err(|_| shared.counters.refused.increment())
}

fn refuse_greeting(connection: &Connection, why: String) -> PeerHelloError {
    stream::close(connection, CloseCode::Refused, &why);
    PeerHelloError::Refused(why)
}

/// Runs a hello exchange with a timeout, and closes the connection if it fails.
pub(super) async fn greet_peer<T>(
    limit: Duration,
    connection: Connection,
    greeting: impl Future<Output = Result<T, PeerHelloError>>,
) -> Result<T, PeerHelloError> {
    let result = match tokio::time::timeout(limit, greeting).await {
        Ok(result) => result,
        Err(_) => Err(PeerHelloError::Silent(limit)),
    };
    if let Err(error) = &result {
        // If the hello was refused, the connection is already closed and keeps that reason.
        stream::close(&connection, CloseCode::Refused, &error.to_string());
    }
    result
}
