//! The tasks that move frames over one established connection with a peer.
//!
//! A *frame* is one message. *Urgent* frames are Raft's votes and heartbeats, and *log* frames carry its entries. Each
//! class has its own stream, so that a heartbeat never waits behind entries.
//!
//! A writer task drains a send queue of the peer's *link*, the state that outlasts its connections. A reader task
//! passes each frame to the node's handler, which `shared`, the state of the transport, holds. The `link` module starts
//! these tasks for each connection, and closes the connection when one of them fails.
//!
//! A connection has these streams:
//!
//! | stream                          | opened by       | carries                                             |
//! |---------------------------------|-----------------|-----------------------------------------------------|
//! | the first, both ways            | the dialler     | the hellos (see `greet`), then urgent frames        |
//! | one each way                    | each side       | log frames                                          |
//! | one for each snapshot, both ways | its sender     | see `snapshot`                                      |

use std::sync::Arc;
use std::time::Duration;

use quinn::{Connection, RecvStream, SendStream};
use tokio::sync::Semaphore;
use tokio::task::JoinSet;

use super::link::LinkToPeer;
use super::throttle::BYTES_BETWEEN_PAUSES;
use super::{PeerTransportState, TrafficClass, TransportEvent, snapshot};
use crate::frame::{FIRST_USER_KIND, Frame};
use crate::quic::STREAM_WINDOW;
use crate::stream::{FrameReader, ReceiveCredit, StreamError, write_queue};

/// The QUIC priority of votes and heartbeats. Streams with a higher priority are sent first.
const URGENT_STREAM_PRIORITY: i32 = 2;
/// The QUIC priority of log entries: below urgent frames, and above snapshots.
const LOG_STREAM_PRIORITY: i32 = 1;

/// The tasks that read and write the streams of one connection.
pub(super) type Streams = JoinSet<Result<(), StreamError>>;

/// Waits until one of the stream tasks fails, and returns its error.
pub(super) async fn first_error(streams: &mut Streams) -> StreamError {
    loop {
        match streams.join_next().await {
            Some(Ok(Err(error))) => return error,
            // The stream tasks only end with an error. A panic has already been reported and stops the transport.
            Some(Ok(Ok(())) | Err(_)) => {}
            None => return StreamError::Ended,
        }
    }
}

/// Starts the tasks that read and write a connection's streams. `send` and `frames` are the halves of the first stream,
/// on which the hellos were exchanged.
pub(super) fn spawn_streams(
    shared: &Arc<PeerTransportState>,
    link: &Arc<LinkToPeer>,
    connection: &Connection,
    send: SendStream,
    frames: FrameReader,
) -> Streams {
    let mut streams = Streams::new();
    let tasks = &shared.tasks;

    let urgent_writer = write_urgent_stream(link.clone(), send);
    let urgent_reader = read_peer_frames(shared.clone(), link.peer, TrafficClass::Urgent, frames);
    streams.spawn(tasks.with_panic_reporting("urgent writer", urgent_writer));
    streams.spawn(tasks.with_panic_reporting("urgent reader", urgent_reader));

    let log_writer = write_log_stream(link.clone(), connection.clone());
    let log_reader = accept_log_stream(shared.clone(), link.peer, connection.clone());
    streams.spawn(tasks.with_panic_reporting("log writer", log_writer));
    streams.spawn(tasks.with_panic_reporting("log reader", log_reader));

    let snapshot_receiver = snapshot::receive_snapshots(shared.clone(), link.peer, connection.clone());
    streams.spawn(tasks.with_panic_reporting("snapshot", snapshot_receiver));

    streams
}

/// Writes the link's urgent frames to `send` until the stream fails.
async fn write_urgent_stream(link: Arc<LinkToPeer>, mut send: SendStream) -> Result<(), StreamError> {
    // Fails only on a closed stream, which the first write then reports.
    let _ = send.set_priority(URGENT_STREAM_PRIORITY);
    write_queue(&mut send, link.queue(TrafficClass::Urgent)).await
}

/// Opens the outgoing log stream, and writes the link's log frames to it until it fails.
async fn write_log_stream(link: Arc<LinkToPeer>, connection: Connection) -> Result<(), StreamError> {
    let mut send = connection.open_uni().await.map_err(|_| StreamError::Ended)?;
    let _ = send.set_priority(LOG_STREAM_PRIORITY);

    let mut pause: Option<Duration> = None;
    loop {
        // Under a rate limit, write small batches, so that the pauses are spread evenly.
        let most = if pause.is_some() { BYTES_BETWEEN_PAUSES } else { STREAM_WINDOW as usize };
        let mut chunks = link.queue(TrafficClass::Log).take_up_to(most).await;
        let bytes = chunks.iter().map(|chunk| chunk.len() as u64).sum();
        send.write_all_chunks(&mut chunks).await?;

        pause = link.pause_after_log_bytes(bytes);
        if let Some(pause) = pause
            && !pause.is_zero()
        {
            tokio::time::sleep(pause).await;
        }
    }
}

/// Waits for the peer's log stream, and reads its frames until it fails.
async fn accept_log_stream(
    shared: Arc<PeerTransportState>,
    peer: u64,
    connection: Connection,
) -> Result<(), StreamError> {
    let recv: RecvStream = connection.accept_uni().await.map_err(|_| StreamError::Ended)?;
    let frames = FrameReader::new(recv, FIRST_USER_KIND..=u8::MAX, shared.limits.log_frame);
    read_peer_frames(shared, peer, TrafficClass::Log, frames).await
}

/// Passes each frame of a stream to the handler, until the stream fails or the handler rejects a frame.
async fn read_peer_frames(
    shared: Arc<PeerTransportState>,
    peer: u64,
    class: TrafficClass,
    mut frames: FrameReader,
) -> Result<(), StreamError> {
    // A frame holds credit until the node has processed it. The stream is not read while the credit is used up.
    let credit_bytes = match class {
        TrafficClass::Urgent => shared.limits.urgent_queue,
        TrafficClass::Log => shared.limits.log_queue,
    };
    let free_credit = Arc::new(Semaphore::new(credit_bytes));

    loop {
        let Frame { kind, payload } = frames.next().await?;
        let credit = ReceiveCredit::take(&free_credit, None, payload.len()).await;
        let event = TransportEvent::Frame { peer, class, kind, payload, credit };
        shared.handler.event(event).map_err(StreamError::Content)?;
    }
}
