//! Frames on a QUIC stream, and the closing of connections.
//!
//! A *frame* is one message: a header with its kind, length and checksum, and then its payload (see the `frame`
//! module). Connections to other nodes and to clients share the tools in this module:
//!
//! - [`FrameReader`] reads frames from a stream. [`write_frame`] and [`write_queue`] write them.
//! - [`ReceiveCredit`] limits the received bytes that the application has yet to process. *Credit* is permits of a
//!   semaphore, one for each byte, which a frame holds until it has been processed.
//! - [`close`] ends a connection with a code and a reason. On the other side, [`describe_connection_error`] turns that
//!   reason into text for an operator.

use std::ops::RangeInclusive;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use quinn::{ConnectionError, ReadError, RecvStream, SendStream, VarInt, WriteError};
use rustls::AlertDescription;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::Instant;

use crate::frame::{self, Frame, FrameDecoder, FrameError};
use crate::queue::SendQueue;
use crate::tls::FOREIGN_CLUSTER_ERROR_PREFIX;

/// The QUIC application error code with which a connection is closed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum CloseCode {
    /// The node's transport is shutting down.
    Stopping = 1,
    /// Another connection between the same two nodes is used instead.
    Replaced = 2,
    /// The other side is not admitted, or is no longer trusted.
    Refused = 3,
    /// The other side sent an invalid frame.
    Malformed = 4,
    /// A client does not read its replies fast enough.
    SlowReader = 5,
    /// The connection is no longer needed, or one of its streams has ended.
    Done = 6,
    /// A client began a request, and does not send the rest fast enough.
    SlowSender = 7,
    /// A peer's hello is of another protocol.
    OtherProtocol = 8,
}

/// Byte limit of a close reason: enough for all of raftmap's reasons, and too small for a peer to flood the log.
const CLOSE_REASON_BYTES_MAX: usize = 300;

/// The most chunks that one read fetches from a stream. Each read takes the connection's lock.
const CHUNKS_PER_READ: usize = 16;

/// Closes a connection unless it is already closed, so that the first reason is the one reported.
pub(crate) fn close(connection: &quinn::Connection, code: CloseCode, reason: &str) {
    if connection.close_reason().is_some() {
        return;
    }

    // The receiver decodes lossily, so a cut inside a character is harmless.
    let length = reason.len().min(CLOSE_REASON_BYTES_MAX);
    connection.close(VarInt::from_u32(code as u32), &reason.as_bytes()[..length]);
}

/// Returns whether the other side closed the connection in favour of another connection with the same node id.
pub(crate) fn was_replaced(connection: &quinn::Connection) -> bool {
    let Some(ConnectionError::ApplicationClosed(close)) = connection.close_reason() else { return false };
    close.error_code == VarInt::from_u32(CloseCode::Replaced as u32)
}

/// Returns the other side's reason, if it has closed the connection because the two nodes have different protocols.
pub(crate) fn refusal_of_protocol(connection: &quinn::Connection) -> Option<String> {
    let ConnectionError::ApplicationClosed(close) = connection.close_reason()? else { return None };
    let is_refusal = close.error_code == VarInt::from_u32(CloseCode::OtherProtocol as u32);
    is_refusal.then(|| format_close_reason(&close.reason))
}

/// Formats a close reason received from the other side, escaped and truncated.
pub(crate) fn format_close_reason(reason: &[u8]) -> String {
    let text = String::from_utf8_lossy(reason);
    format!(
        "closed by the other side: {}",
        text.escape_debug().take(CLOSE_REASON_BYTES_MAX).collect::<String>()
    )
}

/// Describes a connection error as text that is safe to log.
pub(crate) fn describe_connection_error(error: &ConnectionError) -> String {
    match error {
        ConnectionError::ApplicationClosed(close) => format_close_reason(&close.reason),
        ConnectionError::TimedOut => "the connection timed out: is the node up, and does UDP pass?".into(),

        // The other side trusts no CA that has signed this side's certificate.
        ConnectionError::ConnectionClosed(close)
            if is_alert(close, &[AlertDescription::UnknownCA, AlertDescription::DecryptError]) =>
        {
            format!(
                "the CA of this side's certificate was dropped there, or is not in its ca.pem; copy the cluster's secret again, \
                 or issue a new certificate with `net::identity` ({close})"
            )
        }

        // The other side rejects this side's certificate for its content.
        ConnectionError::ConnectionClosed(close) if is_alert(close, UNUSABLE_CERTIFICATE_ALERTS) => {
            format!(
                "this side's certificate is not valid there; issue a new one with `net::identity` ({close})"
            )
        }

        // This side ended the handshake, perhaps because it trusts no CA of the other side's certificate.
        ConnectionError::TransportError(failure) => {
            let Some((_, name)) = failure.reason.split_once(FOREIGN_CLUSTER_ERROR_PREFIX) else {
                return error.to_string();
            };
            format!(
                "the certificate there is {FOREIGN_CLUSTER_ERROR_PREFIX}{name}; one side has missed a rotation: give both the \
                 current secret, or certificates from it with the current ca.pem"
            )
        }

        other => other.to_string(),
    }
}

/// The TLS alerts for a certificate that is refused for its own content, such as its dates or its key usages.
const UNUSABLE_CERTIFICATE_ALERTS: &[AlertDescription] = &[
    AlertDescription::BadCertificate,
    AlertDescription::CertificateExpired,
    AlertDescription::CertificateUnknown,
    AlertDescription::UnsupportedCertificate,
];

/// Returns whether the other side closed the connection with one of the given TLS `alerts`.
fn is_alert(close: &quinn::ConnectionClose, alerts: &[AlertDescription]) -> bool {
    alerts.iter().any(|alert| close.error_code == quinn::TransportErrorCode::crypto((*alert).into()))
}

/// Why no more frames come out of a stream.
#[derive(Debug, thiserror::Error)]
pub(crate) enum StreamError {
    /// A frame is malformed.
    #[error(transparent)]
    Frame(#[from] FrameError),
    /// A well-formed frame whose content the receiver rejected.
    #[error("{0}")]
    Content(String),
    /// A partly received frame with this many payload bytes stalled, or arrived below the minimum rate.
    #[error("a frame of {0} bytes came too slowly")]
    Slow(usize),
    /// A partly received header stalled.
    #[error("a frame's header came too slowly")]
    SlowHeader,
    #[error("the stream or its connection has ended")]
    Ended,
    #[error(transparent)]
    Read(#[from] ReadError),
    #[error(transparent)]
    Write(#[from] WriteError),
}

/// The timeout and minimum rate for a partly received frame.
///
/// With a timeout of 2 s and a rate of 256 KiB/s, a frame of 1 MiB must be complete after 2 + 4 = 6 s, and its sender
/// must never pause for 2 s.
#[derive(Clone, Copy, Debug)]
pub(crate) struct MinimumRate {
    /// The longest allowed pause within a frame. This is also the base of the time allowed for the whole frame.
    pub(crate) timeout: Duration,
    /// The minimum rate. The time allowed for a frame grows by its length divided by this rate.
    pub(crate) bytes_per_second: usize,
    /// Frames with at most this many payload bytes need no credit while they arrive.
    pub(crate) small: usize,
}

/// Reads frames from a QUIC stream. Cancelling a read loses no bytes.
#[derive(Debug)]
pub(crate) struct FrameReader {
    stream: RecvStream,
    decoder: FrameDecoder,
}

impl FrameReader {
    /// Creates a reader that accepts frames of the given `kinds` with at most `limit` payload bytes.
    pub(crate) fn new(stream: RecvStream, kinds: RangeInclusive<u8>, limit: usize) -> Self {
        FrameReader { stream, decoder: FrameDecoder::new(kinds, limit) }
    }

    /// Changes the accepted kinds and size limit, from the next frame on.
    pub(crate) fn accept(&mut self, kinds: RangeInclusive<u8>, limit: usize) {
        self.decoder.accept(kinds, limit);
    }

    /// Waits for the next frame, without a timeout.
    pub(crate) async fn next(&mut self) -> Result<Frame, StreamError> {
        loop {
            if let Some(frame) = self.decoder.next()? {
                return Ok(frame);
            }
            self.read_more().await?;
        }
    }

    /// Waits for the next frame from a sender that cannot be trusted to finish it. The sender may be idle between
    /// frames, but once a frame has begun, it must arrive at `min_rate`.
    ///
    /// A large frame first waits for credit from `large`. Then `widen` is called with its length, to enlarge the
    /// receive window for it.
    pub(crate) async fn next_with_min_rate(
        &mut self,
        min_rate: MinimumRate,
        large: &Arc<Semaphore>,
        widen: impl Fn(usize),
    ) -> Result<Frame, StreamError> {
        loop {
            if let Some(frame) = self.decoder.next()? {
                return Ok(frame);
            }

            match self.decoder.partial_frame_payload_len()? {
                // The buffer is empty, so no frame has begun, and the sender may take any time.
                None if self.decoder.finish().is_ok() => self.read_more().await?,

                // A part of a header has arrived.
                None => match tokio::time::timeout(min_rate.timeout, self.read_more()).await {
                    Ok(read) => read?,
                    Err(_) => return Err(StreamError::SlowHeader),
                },

                Some(length) if length <= min_rate.small => {
                    return self.read_rest_of_frame(length, min_rate).await;
                }

                // A large frame holds credit while it arrives, which bounds the memory of all partial frames.
                Some(length) => {
                    // Until credit is available, the connection's receive window bounds the incoming bytes.
                    let _credit = ReceiveCredit::take(large, None, length).await;
                    widen(length);
                    return self.read_rest_of_frame(length, min_rate).await;
                }
            }
        }
    }

    /// Reads the rest of a frame whose header has announced `length` payload bytes. Fails if the sender pauses for too
    /// long, or if the whole frame takes longer than `min_rate` allows.
    async fn read_rest_of_frame(
        &mut self,
        length: usize,
        min_rate: MinimumRate,
    ) -> Result<Frame, StreamError> {
        let seconds = length.div_ceil(min_rate.bytes_per_second) as u64;
        let frame_deadline = Instant::now() + min_rate.timeout + Duration::from_secs(seconds);

        loop {
            if let Some(frame) = self.decoder.next()? {
                return Ok(frame);
            }

            let pause_deadline = Instant::now() + min_rate.timeout;
            match tokio::time::timeout_at(frame_deadline.min(pause_deadline), self.read_more()).await {
                Ok(read) => read?,
                Err(_) => return Err(StreamError::Slow(length)),
            }
        }
    }

    /// Waits for more bytes and adds them to the decoder. The end of the stream is an error.
    async fn read_more(&mut self) -> Result<(), StreamError> {
        const EMPTY: Bytes = Bytes::new();
        let mut chunks = [EMPTY; CHUNKS_PER_READ];
        let Some(count) = self.stream.read_chunks(&mut chunks).await? else {
            self.decoder.finish()?;
            return Err(StreamError::Ended);
        };

        self.decoder.reserve(chunks.iter().take(count).map(Bytes::len).sum());
        for chunk in chunks.iter().take(count) {
            self.decoder.extend(chunk);
        }
        Ok(())
    }

    /// Returns the underlying stream, to read the raw bytes after the frames.
    ///
    /// # Errors
    /// Fails if bytes beyond the last frame are already buffered, because they would be lost.
    pub(crate) fn into_stream(self) -> Result<RecvStream, StreamError> {
        self.decoder.finish()?;
        Ok(self.stream)
    }
}

/// Writes one frame directly to the stream, without a queue.
pub(crate) async fn write_frame(
    stream: &mut SendStream,
    kind: u8,
    payload: Bytes,
) -> Result<(), StreamError> {
    let too_long = FrameError::Length { kind, length: u32::MAX, limit: payload.len() };
    let mut parts = [payload];
    let header = frame::header(kind, &parts).ok_or(too_long)?;

    stream.write_all(&header).await?;
    stream.write_all_chunks(&mut parts).await?;
    Ok(())
}

/// Drains the queue into the stream until the stream fails.
pub(crate) async fn write_queue(stream: &mut SendStream, queue: &SendQueue) -> Result<(), StreamError> {
    loop {
        stream.write_all_chunks(&mut queue.take().await).await?;
    }
}

/// The flow-control credit of a received frame, released on drop. A stream is not read while too much credit is held.
///
/// Keep it with the frame, and drop it once the frame is processed.
#[derive(Debug, Default)]
pub struct ReceiveCredit {
    /// The permits of the stream's own semaphore and, if there is one, of the semaphore that all clients share.
    _room: Option<(OwnedSemaphorePermit, Option<OwnedSemaphorePermit>)>,
}

impl ReceiveCredit {
    /// Waits for credit for a frame with `bytes` of payload: first from the stream's `own` semaphore, then from the
    /// `shared` semaphore of all clients.
    pub(crate) async fn take(own: &Arc<Semaphore>, shared: Option<&Arc<Semaphore>>, bytes: usize) -> Self {
        // `TransportLimits::validate` ensures that the credit fits a `u32`, and that every frame fits its credit.
        let bytes = u32::try_from(bytes + frame::HEADER_LEN).unwrap_or(u32::MAX);

        let Ok(own) = own.clone().acquire_many_owned(bytes).await else { return ReceiveCredit::default() };
        let shared = match shared {
            Some(shared) => shared.clone().acquire_many_owned(bytes).await.ok(),
            None => None,
        };
        ReceiveCredit { _room: Some((own, shared)) }
    }

    /// Takes credit for `bytes` from both `own` and `shared`. Returns `None` if either has too little.
    pub(crate) fn try_take(own: &Arc<Semaphore>, shared: &Arc<Semaphore>, bytes: usize) -> Option<Self> {
        let bytes = u32::try_from(bytes).ok()?;
        let own = own.clone().try_acquire_many_owned(bytes).ok()?;
        let shared = shared.clone().try_acquire_many_owned(bytes).ok()?;
        Some(ReceiveCredit { _room: Some((own, Some(shared))) })
    }
}
