//! The transfer of a snapshot to a peer.
//!
//! Each snapshot has its own stream, with the lowest priority on the connection, so that it delays no heartbeat or log
//! entry. The transport treats a snapshot as two opaque things: a short *announcement*, by which the receiver decides
//! whether it wants the snapshot, and the *body*. A receiver that has kept part of the body from an interrupted
//! transfer asks only for the rest.
//!
//! ```text
//! sender                                        receiver
//! OFFER    length of the body (u64), announcement ->
//!                                               <- ACCEPT  resume offset (u64), or REFUSE  reason
//! the body from that offset, unframed           ->
//! end of the stream                             ->
//!                                               <- DONE, or REFUSE  reason
//! ```
//!
//! Numbers are little-endian. The unframed body needs no checksum here: the receiver verifies the file's digest.
//!
//! Both sides keep disk I/O off the runtime. The sender, [`start_sending_snapshot`], reads the [`SnapshotBody`] on a
//! blocking thread, one *piece* ahead of the network. The receiver, [`receive_snapshots`], passes the body in *chunks*
//! to a blocking thread that runs the node's [`SnapshotWriter`].
//!
//! The receiver's last frame, `DONE` or `REFUSE`, is its *verdict*. Two timeouts from the transport's limits apply.
//! `snapshot_stall`, 10 s by default and passed around as `stall`, bounds each step that only moves bytes. The much
//! longer `snapshot_verdict` bounds the steps in which the receiving node decides on the offer, or loads the snapshot.
//!
//! `shared` is the state of this node's transport, and `link` is its state for the one peer. The receiver uses
//! [`SnapshotSendError`] for its own failures too.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use bytes::{BufMut, Bytes, BytesMut};
use quinn::{Connection, RecvStream, SendStream, WriteError};
use raftmap_process::error::{apply, debug_with_message};
use raftmap_process::runtime::spawn_pooled;
use tokio::sync::{mpsc, oneshot};

use super::PeerTransportState;
use super::link::LinkToPeer;
use super::throttle::{BYTES_BETWEEN_PAUSES, SnapshotThrottle};
use crate::frame::{Frame, FrameError, SNAPSHOT_ACCEPT, SNAPSHOT_DONE, SNAPSHOT_OFFER, SNAPSHOT_REFUSE};
use crate::stream::{FrameReader, StreamError, write_frame};
use crate::supervise::lock;

/// The QUIC priority of a snapshot's stream, which is below that of every other stream.
const SNAPSHOT_STREAM_PRIORITY: i32 = -1;
/// The size of the pieces in which the sender reads the body, in bytes.
const SNAPSHOT_SEND_READ_CHUNK_BYTES: u64 = 1024 * 1024;
/// The size of the chunks in which the receiver passes the body to its writer, in bytes.
const SNAPSHOT_RECEIVE_CHUNK_BYTES: usize = 256 * 1024;
/// The number of chunks that may wait for the writer. They keep the network busy while the writer waits for a sync.
const QUEUED_CHUNKS_MAX: usize = 16;
/// Largest announcement or reason, in bytes.
const SNAPSHOT_CONTROL_FRAME_BYTES_MAX: usize = 64 * 1024;
/// The size of a length or an offset in a frame, which is a `u64`.
const NUMBER_BYTES: usize = size_of::<u64>();
/// The sender pauses for at most the stall timeout divided by this number, so that the receiver does not give up.
const STALL_TIMEOUT_TO_PAUSE_RATIO: u32 = 4;
/// A snapshot that follows another within this time, on the same connection, is sent at full speed. The log has
/// evidently grown faster than the rate-limited snapshot could be sent.
const UNTHROTTLED_SNAPSHOT_RESEND_WINDOW: Duration = Duration::from_secs(60);

/// A snapshot that a peer would like to send.
#[derive(Clone, Debug)]
pub struct SnapshotOffer {
    /// The sender's node id.
    pub peer: u64,
    /// The sender's description of the snapshot; at most 64 KiB.
    pub announcement: Bytes,
    /// Length of the whole body in bytes, as the sender claims.
    pub length: u64,
}

/// The receiver's acceptance of a [`SnapshotOffer`].
pub struct SnapshotAccept {
    /// The resume offset: the receiver already has this many bytes, which the sender skips. At most the body's length.
    pub offset: u64,
    /// Receives the rest of the body.
    pub writer: Box<dyn SnapshotWriter>,
}

/// The body of an outgoing snapshot. It is read in order, on a thread that may block on disk I/O.
pub trait SnapshotBody: Send + Sync + 'static {
    /// Returns the length in bytes, which must not change.
    fn length(&self) -> u64;

    /// Reads `length` bytes at `offset`. The range is always within the body.
    ///
    /// # Errors
    /// Returns why the transfer cannot go on, as text.
    fn read(&self, offset: u64, length: usize) -> Result<Bytes, String>;
}

impl SnapshotBody for Bytes {
    fn length(&self) -> u64 {
        self.len() as u64
    }

    fn read(&self, offset: u64, length: usize) -> Result<Bytes, String> {
        let offset = usize::try_from(offset).map_err(|error| error.to_string())?;
        Ok(self.slice(offset..offset + length))
    }
}

/// Receives the body of a snapshot. Its methods are called sequentially on a dedicated thread, and may block. If it is dropped
/// without [`finish`](Self::finish), the transfer was interrupted, and the snapshot may be offered again.
pub trait SnapshotWriter: Send {
    /// Takes the next bytes of the body.
    ///
    /// # Errors
    /// Returns why the transfer is aborted, as text for the sender.
    fn chunk(&mut self, bytes: Bytes) -> Result<(), String>;

    /// Checks and keeps the snapshot, once the body is complete.
    ///
    /// # Errors
    /// Returns why the snapshot is rejected, as text for the sender.
    fn finish(self: Box<Self>) -> Result<(), String>;

    /// Returns whether the sender may need long to produce the next bytes. If so, the sender's silence ends the
    /// transfer only when the connection closes, or after
    /// [`TransportLimits::snapshot_verdict`](crate::TransportLimits::snapshot_verdict).
    fn expects_pauses(&self) -> bool {
        false
    }
}

/// The progress or result of a transfer, reported to its sender.
#[derive(Debug)]
pub enum SnapshotReport {
    /// This many bytes of the body have been sent, or were already at the receiver.
    Progress {
        /// The number of bytes, counted from the start of the body.
        sent: u64,
    },
    /// The transfer is over, and no further report follows. `Ok` means that the receiver has stored the whole snapshot.
    Ended(Result<(), SnapshotSendError>),
}

/// Why a snapshot was not transferred.
#[apply(debug_with_message)]
#[derive(thiserror::Error, PartialEq, Eq)]
pub enum SnapshotSendError {
    /// The node is not connected. Retry once it is.
    #[error("the snapshot was not sent, because the receiving node is not connected: try again once it is")]
    NotConnected,
    /// Another transfer to the same node is under way. Wait for its end.
    #[error("another snapshot transfer to the same node is under way: wait for its end")]
    Busy,
    /// The receiver refused the snapshot, or could not store it.
    #[error("the snapshot was refused by the receiver: {0}")]
    Refused(String),
    /// The transfer made no progress for too long. Retry.
    #[error("the snapshot transfer made no progress for {0:?}: try again")]
    Stalled(Duration),
    /// The connection was lost. Retry after it is reestablished.
    #[error("snapshot transfer interrupted: {0}")]
    Lost(String),
}

impl From<StreamError> for SnapshotSendError {
    fn from(error: StreamError) -> Self {
        SnapshotSendError::Lost(error.to_string())
    }
}

/// The sender's callback for the progress and the result of a transfer.
type Report = Box<dyn FnMut(SnapshotReport) + Send>;

/// Starts a task that sends a snapshot to the peer of `link`. Fails if the peer is not connected, or if another
/// transfer to it is under way.
pub(super) fn start_sending_snapshot(
    shared: &Arc<PeerTransportState>,
    link: &Arc<LinkToPeer>,
    announcement: Bytes,
    body: Arc<dyn SnapshotBody>,
    mut report: Report,
) -> Result<(), SnapshotSendError> {
    let connection = link.connection().ok_or(SnapshotSendError::NotConnected)?;
    let was_sending = link.sending_snapshot.swap(true, Ordering::SeqCst);
    if was_sending {
        return Err(SnapshotSendError::Busy);
    }

    let shared = shared.clone();
    let link = link.clone();
    shared.clone().tasks.spawn("snapshot sender", async move {
        // Limit the rate, unless a snapshot that has just been delivered did not let the peer catch up.
        let is_repeat = has_just_delivered_snapshot(&link, &connection);
        let mut throttle = if is_repeat { None } else { Some(SnapshotThrottle::new()) };

        let sent =
            offer_and_send(&shared, &connection, announcement, body, throttle.as_mut(), &mut report).await;

        // Remember the delivery for `has_just_delivered_snapshot`. The log entries with which the peer now catches up
        // inherit the snapshot's rate limit.
        if sent.is_ok() {
            let now = Instant::now();
            *lock(&link.delivered) = Some((connection.stable_id(), now));
            *lock(&link.log_pace) = throttle.and_then(|throttle| throttle.rate_after_snapshot(now));
            shared.counters.snapshots_sent.increment();
        }

        // Clear the flag first, so that the `report` callback can start the next transfer.
        link.sending_snapshot.store(false, Ordering::SeqCst);
        report(SnapshotReport::Ended(sent));
    });
    Ok(())
}

/// Returns whether a snapshot was delivered on `connection` within [`UNTHROTTLED_SNAPSHOT_RESEND_WINDOW`].
fn has_just_delivered_snapshot(link: &LinkToPeer, connection: &Connection) -> bool {
    let Some((connection_id, delivered_at)) = *lock(&link.delivered) else { return false };
    connection_id == connection.stable_id() && delivered_at.elapsed() < UNTHROTTLED_SNAPSHOT_RESEND_WINDOW
}

/// Runs the sender's side of the protocol, from the offer to the receiver's verdict. Without a `throttle`, the body is
/// sent at full speed.
async fn offer_and_send(
    shared: &PeerTransportState,
    connection: &Connection,
    announcement: Bytes,
    body: Arc<dyn SnapshotBody>,
    throttle: Option<&mut SnapshotThrottle>,
    report: &mut Report,
) -> Result<(), SnapshotSendError> {
    let stall = shared.limits.snapshot_stall;
    let opened = with_stall_timeout(stall, connection.open_bi()).await?;
    let (mut send, recv) = opened.map_err(|error| SnapshotSendError::Lost(error.to_string()))?;

    // Fails only on a closed stream, which the first write then reports.
    let _ = send.set_priority(SNAPSHOT_STREAM_PRIORITY);

    let mut responses =
        FrameReader::new(recv, SNAPSHOT_ACCEPT..=SNAPSHOT_DONE, SNAPSHOT_CONTROL_FRAME_BYTES_MAX);

    // Offer the snapshot, and learn from which offset the receiver needs it.
    let mut offer = BytesMut::with_capacity(NUMBER_BYTES + announcement.len());
    offer.put_u64_le(body.length());
    offer.extend_from_slice(&announcement);
    with_stall_timeout(stall, write_frame(&mut send, SNAPSHOT_OFFER, offer.freeze())).await??;
    let response = with_stall_timeout(shared.limits.snapshot_verdict, responses.next()).await??;
    let offset = accepted_offset(response, body.length())?;

    send_body(stall, &mut send, &mut responses, body, offset, throttle, report).await?;

    // Wait until the receiver has checked and stored the snapshot.
    match with_stall_timeout(shared.limits.snapshot_verdict, responses.next()).await?? {
        Frame { kind: SNAPSHOT_DONE, .. } => Ok(()),
        other => Err(refusal_error(&other)),
    }
}

/// Returns the offset at which the receiver wants a body of `length` bytes to resume. Fails if its `response` to the
/// offer is a refusal, or is malformed.
fn accepted_offset(response: Frame, length: u64) -> Result<u64, SnapshotSendError> {
    if response.kind != SNAPSHOT_ACCEPT {
        return Err(refusal_error(&response));
    }

    let encoded = <[u8; NUMBER_BYTES]>::try_from(&response.payload[..]);
    match encoded.map(u64::from_le_bytes) {
        Ok(offset) if offset <= length => Ok(offset),
        _ => Err(SnapshotSendError::Lost("the receiver asks for an offset past the end".into())),
    }
}

/// Sends the body from `offset` on, and ends the stream. Fails if a write makes no progress for the time `stall`, or if
/// the receiver refuses the snapshot in the meantime.
async fn send_body(
    stall: Duration,
    send: &mut SendStream,
    responses: &mut FrameReader,
    body: Arc<dyn SnapshotBody>,
    offset: u64,
    mut throttle: Option<&mut SnapshotThrottle>,
    report: &mut Report,
) -> Result<(), SnapshotSendError> {
    let mut sent = offset;
    let mut piece = Bytes::new();
    let mut next_read = PieceRead::start(&body, offset);

    while sent < body.length() {
        // When a piece is used up, take the next piece and begin to read the one after it.
        let due_read = if piece.is_empty() { next_read.take() } else { None };
        if let Some(read) = due_read {
            piece = read.finish().await?;
            next_read = PieceRead::start(&body, sent + piece.len() as u64);
        }

        let chunk = piece.split_to(piece.len().min(BYTES_BETWEEN_PAUSES));
        let length = chunk.len() as u64;
        sent += length;
        write_body_chunk(stall, send, responses, chunk).await?;
        report(SnapshotReport::Progress { sent });

        // Pause to leave bandwidth for other traffic, but never for so long that the receiver sees a stall.
        if let Some(throttle) = &mut throttle {
            let pause = throttle.pause_after_sending(Instant::now(), length);
            if !pause.is_zero() {
                tokio::time::sleep(pause.min(stall / STALL_TIMEOUT_TO_PAUSE_RATIO)).await;
            }
        }
    }

    send.finish().map_err(|error| SnapshotSendError::Lost(error.to_string()))
}

/// Writes one chunk of the body, and watches for an early refusal in the meantime.
async fn write_body_chunk(
    stall: Duration,
    send: &mut SendStream,
    responses: &mut FrameReader,
    chunk: Bytes,
) -> Result<(), SnapshotSendError> {
    let written = tokio::select! {
        biased;
        // Any response before the end of the body is a refusal: the rest need not be sent.
        response = responses.next() => return Err(refusal_error(&response?)),
        written = with_stall_timeout(stall, send.write_chunk(chunk)) => written?,
    };

    match written {
        Ok(()) => Ok(()),
        // A receiver that refuses stops the stream first, so its reason may still be on the way.
        Err(WriteError::Stopped(_)) => {
            let response = with_stall_timeout(stall, responses.next()).await??;
            Err(refusal_error(&response))
        }
        Err(error) => Err(SnapshotSendError::from(StreamError::from(error))),
    }
}

/// The read of one piece of the body. It runs on a blocking thread while the piece before it is sent.
struct PieceRead {
    offset: u64,
    length: usize,
    thread: tokio::task::JoinHandle<Result<Bytes, String>>,
}

impl PieceRead {
    /// Starts reading the piece at `offset`. Returns `None` at the end of the body.
    fn start(body: &Arc<dyn SnapshotBody>, offset: u64) -> Option<Self> {
        let length = SNAPSHOT_SEND_READ_CHUNK_BYTES.min(body.length().saturating_sub(offset)) as usize;
        if length == 0 {
            return None;
        }

        let body = body.clone();
        let thread = spawn_pooled(move || body.read(offset, length));
        Some(Self { offset, length, thread })
    }

    /// Waits for the piece. Fails if the read failed, or returned another length than was asked for.
    async fn finish(self) -> Result<Bytes, SnapshotSendError> {
        let Self { offset, length, thread } = self;
        match thread.await.unwrap_or_else(|error| Err(error.to_string())) {
            Ok(piece) if piece.len() == length => Ok(piece),
            Ok(piece) => Err(SnapshotSendError::Lost(format!(
                "{} bytes were read at {offset}, not {length}",
                piece.len()
            ))),
            Err(text) => Err(SnapshotSendError::Lost(text)),
        }
    }
}

/// Returns the error for a response that ends the transfer early: a refusal, or a frame that is out of place.
fn refusal_error(response: &Frame) -> SnapshotSendError {
    match response.kind {
        SNAPSHOT_REFUSE => {
            SnapshotSendError::Refused(String::from_utf8_lossy(&response.payload).escape_debug().to_string())
        }
        kind => SnapshotSendError::Lost(format!("unexpected response of kind {kind}")),
    }
}

/// Awaits `future`, and fails with [`SnapshotSendError::Stalled`] if that takes longer than `limit`.
///
/// If the future itself returns a `Result`, callers write `??`: once for the timeout, and once for the future.
async fn with_stall_timeout<T>(
    limit: Duration,
    future: impl Future<Output = T>,
) -> Result<T, SnapshotSendError> {
    tokio::time::timeout(limit, future).await.map_err(|_| SnapshotSendError::Stalled(limit))
}

/// Receives the snapshots that `peer` sends, one after the other. Ends only with an error: when the connection closes,
/// or when an offer violates the protocol.
pub(super) async fn receive_snapshots(
    shared: Arc<PeerTransportState>,
    peer: u64,
    connection: Connection,
) -> Result<(), StreamError> {
    loop {
        let (mut send, recv) = connection.accept_bi().await.map_err(|_| StreamError::Ended)?;

        // The outer error is a timeout, and the inner error a failure of the stream.
        let offered = with_stall_timeout(shared.limits.snapshot_stall, read_offer(peer, recv)).await;
        let (offer, body) = match offered {
            Ok(Ok(offered)) => offered,
            Ok(Err(error)) if is_snapshot_offer_malformed(&error) => return Err(error),

            // An offer that breaks off or stalls does no harm to the connection.
            Ok(Err(error)) => {
                count_incomplete_offer(&shared, peer, &error);
                continue;
            }
            Err(stalled) => {
                count_incomplete_offer(&shared, peer, &stalled);
                continue;
            }
        };

        match receive_snapshot(&shared, offer, &mut send, body).await {
            Ok(()) => shared.counters.snapshots_received.increment(),
            Err(SnapshotSendError::Refused(reason)) => send_refusal(&shared, peer, &mut send, reason).await,
            Err(error) => tracing::info!(
                peer,
                %error,
                "snapshot not received"
            ),
        }
    }
}

/// Counts a refused snapshot, and sends the `reason` to `peer`.
async fn send_refusal(shared: &PeerTransportState, peer: u64, send: &mut SendStream, reason: String) {
    if shared.counters.snapshots_refused.increment_and_should_log() {
        tracing::warn!(peer, reason, "snapshot refused");
    }

    let mut text = Bytes::from(reason);
    text.truncate(SNAPSHOT_CONTROL_FRAME_BYTES_MAX);

    // The sender may be gone already, in which case it needs no response.
    let _ = write_frame(send, SNAPSHOT_REFUSE, text).await;
}

/// Returns whether the offer violates the protocol. A truncated offer does not: its sender gave up.
fn is_snapshot_offer_malformed(error: &StreamError) -> bool {
    match error {
        StreamError::Frame(error) => !matches!(error, FrameError::Truncated(_)),
        StreamError::Content(_) => true,
        StreamError::Slow(_)
        | StreamError::SlowHeader
        | StreamError::Ended
        | StreamError::Read(_)
        | StreamError::Write(_) => false,
    }
}

/// Counts an incomplete offer: the sender gave up or other traffic starved it, and it will offer again. This can repeat
/// indefinitely, so logging is rate limited.
fn count_incomplete_offer(shared: &PeerTransportState, peer: u64, error: &dyn std::fmt::Display) {
    if shared.counters.snapshots_refused.increment_and_should_log() {
        tracing::info!(peer, %error, "snapshot offer interrupted");
    }
}

/// Reads a peer's offer. Also returns the stream that will carry the body.
async fn read_offer(peer: u64, recv: RecvStream) -> Result<(SnapshotOffer, RecvStream), StreamError> {
    let mut frames = FrameReader::new(
        recv,
        SNAPSHOT_OFFER..=SNAPSHOT_OFFER,
        NUMBER_BYTES + SNAPSHOT_CONTROL_FRAME_BYTES_MAX,
    );
    let payload = frames.next().await?.payload;
    let body = frames.into_stream()?;

    // The payload is the body's length, followed by the announcement.
    let Some(length) = payload.first_chunk::<NUMBER_BYTES>() else {
        return Err(StreamError::Content("offer without a length".into()));
    };
    let length = u64::from_le_bytes(*length);
    let announcement = payload.slice(NUMBER_BYTES..);

    Ok((SnapshotOffer { peer, announcement, length }, body))
}

/// Runs the receiver's side of the protocol for one offer. If the error is [`SnapshotSendError::Refused`], the caller
/// sends its reason to the peer.
async fn receive_snapshot(
    shared: &Arc<PeerTransportState>,
    offer: SnapshotOffer,
    send: &mut SendStream,
    mut recv: RecvStream,
) -> Result<(), SnapshotSendError> {
    // Ask the node whether it wants the snapshot, and from which offset.
    let length = offer.length;
    let mut writing = SnapshotWriterHandle::start(shared, offer);
    let AcceptedOffer { offset, expects_pauses } =
        with_stall_timeout(shared.limits.snapshot_verdict, writing.wait_for_writer()).await??;
    let stall = if expects_pauses { shared.limits.snapshot_verdict } else { shared.limits.snapshot_stall };
    if offset > length {
        return Err(SnapshotSendError::Refused(format!("offset {offset} of {length} bytes")));
    }

    write_frame(send, SNAPSHOT_ACCEPT, offset.to_le_bytes().to_vec().into()).await?;
    copy_snapshot_body(stall, &mut recv, length - offset, &mut writing).await?;

    // Confirm the snapshot only once the writer has stored it.
    with_stall_timeout(shared.limits.snapshot_verdict, writing.finish()).await??;
    write_frame(send, SNAPSHOT_DONE, Bytes::new()).await?;
    // QUIC retransmits the response until the sender has it; an error means that the sender is gone.
    let _ = send.finish();
    Ok(())
}

/// Copies exactly `left` bytes to the writer, and then expects the end of the stream. Fails if the stream or the writer
/// makes no progress for the time `stall`.
async fn copy_snapshot_body(
    stall: Duration,
    recv: &mut RecvStream,
    mut left: u64,
    writing: &mut SnapshotWriterHandle,
) -> Result<(), SnapshotSendError> {
    let mut chunk = BytesMut::with_capacity(SNAPSHOT_RECEIVE_CHUNK_BYTES);
    loop {
        let part =
            with_stall_timeout(stall, recv.read_chunk(SNAPSHOT_RECEIVE_CHUNK_BYTES - chunk.len(), true))
                .await?
                .map_err(StreamError::from)?;
        let Some(part) = part else { break };

        left = left
            .checked_sub(part.bytes.len() as u64)
            .ok_or_else(|| SnapshotSendError::Refused("more bytes than were announced".into()))?;

        // QUIC delivers small parts. Collect them, so that the writer gets few large chunks.
        chunk.extend_from_slice(&part.bytes);
        if chunk.len() >= SNAPSHOT_RECEIVE_CHUNK_BYTES {
            with_stall_timeout(stall, writing.chunk(chunk.split().freeze())).await??;
            chunk.reserve(SNAPSHOT_RECEIVE_CHUNK_BYTES);
        }
    }

    if left > 0 {
        return Err(SnapshotSendError::Refused(format!("{left} bytes fewer than were announced")));
    }
    if !chunk.is_empty() {
        with_stall_timeout(stall, writing.chunk(chunk.freeze())).await??;
    }
    Ok(())
}

/// What the writer's thread reports when the node has accepted an offer.
struct AcceptedOffer {
    /// The number of bytes of the body that the node has already.
    offset: u64,
    /// The answer of [`SnapshotWriter::expects_pauses`].
    expects_pauses: bool,
}

/// A message to the writer's thread.
enum WriterInput {
    /// The next bytes of the body.
    Chunk(Bytes),
    /// The body is complete.
    End,
}

/// A handle to the writer's thread, fed through a bounded queue. Dropping it early makes the thread drop the writer.
struct SnapshotWriterHandle {
    /// The queue to the thread, or `None` after a failure.
    chunks: Option<mpsc::Sender<WriterInput>>,
    /// Delivers the acceptance of the offer, and is closed after a refusal. Can be taken once.
    accepted: Option<oneshot::Receiver<AcceptedOffer>>,
    /// Delivers the thread's final result, whose error is the reason for a refusal. Can be taken once.
    verdict: Option<oneshot::Receiver<Result<(), String>>>,
}

impl SnapshotWriterHandle {
    /// Starts a blocking thread that puts `offer` to the node, and then writes the body.
    fn start(shared: &Arc<PeerTransportState>, offer: SnapshotOffer) -> Self {
        let (chunks, inbox) = mpsc::channel(QUEUED_CHUNKS_MAX);
        let (accept, accepted) = oneshot::channel();
        let (send_verdict, verdict) = oneshot::channel();

        let reporter = shared.tasks.panic_reporter("snapshot writer");
        let shared = shared.clone();
        spawn_pooled(move || {
            let _reporter = reporter;
            let verdict = write_received_snapshot(&shared, offer, accept, inbox);
            // The receiving task may be gone.
            let _ = send_verdict.send(verdict);
        });

        SnapshotWriterHandle { chunks: Some(chunks), accepted: Some(accepted), verdict: Some(verdict) }
    }

    /// Waits until the node has accepted the offer. Fails with the reason if the node has refused it.
    async fn wait_for_writer(&mut self) -> Result<AcceptedOffer, SnapshotSendError> {
        if let Some(receiver) = self.accepted.take()
            && let Ok(accepted) = receiver.await
        {
            return Ok(accepted);
        }
        Err(self.failure_reason().await)
    }

    /// Queues the next bytes of the body, and waits if the queue is full.
    async fn chunk(&mut self, bytes: Bytes) -> Result<(), SnapshotSendError> {
        self.send_input(WriterInput::Chunk(bytes)).await
    }

    /// Marks the end of the body, and waits until the writer has stored or rejected the snapshot.
    async fn finish(&mut self) -> Result<(), SnapshotSendError> {
        self.send_input(WriterInput::End).await?;

        if let Some(receiver) = self.verdict.take()
            && let Ok(verdict) = receiver.await
        {
            return verdict.map_err(SnapshotSendError::Refused);
        }
        Err(SnapshotSendError::Refused("the receiver failed".into()))
    }

    /// Queues `input` for the thread. Fails with the thread's reason if the thread has ended.
    async fn send_input(&mut self, input: WriterInput) -> Result<(), SnapshotSendError> {
        let is_queued = match &self.chunks {
            Some(chunks) => chunks.send(input).await.is_ok(),
            None => false,
        };
        if is_queued { Ok(()) } else { Err(self.failure_reason().await) }
    }

    /// Closes the queue, and returns the reason why the writer's thread has ended early.
    async fn failure_reason(&mut self) -> SnapshotSendError {
        self.chunks = None;

        if let Some(receiver) = self.verdict.take()
            && let Ok(Err(reason)) = receiver.await
        {
            return SnapshotSendError::Refused(reason);
        }
        SnapshotSendError::Refused("the receiver failed".into())
    }
}

/// Runs on the blocking thread: asks the handler about the offer, writes every chunk, and finishes when the body is complete.
fn write_received_snapshot(
    shared: &PeerTransportState,
    offer: SnapshotOffer,
    accept: oneshot::Sender<AcceptedOffer>,
    mut inbox: mpsc::Receiver<WriterInput>,
) -> Result<(), String> {
    let SnapshotAccept { offset, mut writer } = shared.handler.snapshot(offer)?;
    let accepted = AcceptedOffer { offset, expects_pauses: writer.expects_pauses() };
    let is_received = accept.send(accepted).is_ok();
    if !is_received {
        return Err("the transfer was interrupted".into());
    }

    while let Some(input) = inbox.blocking_recv() {
        // The handle is gone, so the transfer was interrupted. Skip the queued chunks.
        if inbox.is_closed() {
            break;
        }

        match input {
            WriterInput::Chunk(chunk) => writer.chunk(chunk)?,
            WriterInput::End => return writer.finish(),
        }
    }

    Err("the transfer was interrupted".into())
}
