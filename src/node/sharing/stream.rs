//! A connection between a guest and its host, as frames. Any thread sends without waiting, and one task receives.

use std::io;
use std::os::fd::AsFd;
use std::os::unix::net::UnixStream;
use std::sync::Mutex;

use bytes::{Buf, BytesMut};
use raftmap_process::socket::AsyncSocket;
use raftmap_storage::os::socket;
use tokio::sync::Notify;

use crate::node::io::node_state::lock;
use crate::wire::sharing::{FRAME_HEADER_BYTES, frame_length};

/// The receive buffer of a connection without long frames.
const RECEIVE_BUFFER_BYTES: usize = 16 << 10;

#[derive(Debug)]
pub(super) struct FrameStream {
    pub(super) socket: AsyncSocket<UnixStream>,
    /// What the socket has not taken yet. The senders bound it.
    unsent: Mutex<BytesMut>,
    has_unsent: Notify,
    /// Notified when fewer bytes are unsent.
    pub(super) progress: Notify,
}

impl FrameStream {
    pub(super) fn new(socket: AsyncSocket<UnixStream>) -> Self {
        Self { socket, unsent: Mutex::default(), has_unsent: Notify::new(), progress: Notify::new() }
    }

    /// Sends whole frames. They are lost if the connection has ended.
    pub(super) fn send(&self, frames: &[u8]) {
        let mut unsent = lock(&self.unsent);
        // After an error, `send_backlog` meets it again.
        let send = |socket: &UnixStream| socket::send(socket.as_fd(), frames);
        let sent = if unsent.is_empty() { self.socket.with(send).unwrap_or(0) } else { 0 };
        if sent < frames.len() {
            unsent.extend_from_slice(&frames[sent..]);
            self.has_unsent.notify_one();
        }
    }

    pub(super) fn unsent_bytes(&self) -> usize {
        lock(&self.unsent).len()
    }

    /// Sends what did not fit the socket at once, until the connection fails.
    pub(super) async fn send_backlog(&self) -> io::Error {
        loop {
            self.has_unsent.notified().await;
            while self.unsent_bytes() > 0 {
                if let Err(error) = self.socket.write(|socket| self.send_part(socket)).await {
                    return error;
                }
                self.progress.notify_one();
            }
        }
    }

    fn send_part(&self, socket: &UnixStream) -> io::Result<()> {
        let mut unsent = lock(&self.unsent);
        let sent = socket::send(socket.as_fd(), &unsent)?;
        unsent.advance(sent);
        if unsent.is_empty() {
            *unsent = BytesMut::new();
        }
        Ok(())
    }

    /// Ends the connection for the other side too, whoever else has this descriptor.
    pub(super) fn shut_down(&self) {
        let _ended_already = self.socket.with(|socket| socket.shutdown(std::net::Shutdown::Both));
    }
}

/// The received bytes of a connection. The buffer grows with the bytes that arrive, not with the length that a frame claims.
#[derive(Default)]
pub(super) struct FrameReader {
    buffer: Vec<u8>,
    /// `start <= end <= buffer.len()`: between them lie the bytes that no frame has taken.
    start: usize,
    end: usize,
}

impl FrameReader {
    /// The body of the next frame, if all of it has arrived.
    pub(super) fn next_frame(&mut self) -> io::Result<Option<&[u8]>> {
        let Some(length) = self.whole_frame_length()? else { return Ok(None) };
        let frame = &self.buffer[self.start..self.start + length];
        self.start += length;
        Ok(Some(&frame[FRAME_HEADER_BYTES..]))
    }

    fn whole_frame_length(&self) -> io::Result<Option<usize>> {
        let received = &self.buffer[self.start..self.end];
        let length = frame_length(received).map_err(io::Error::other)?;
        Ok(length.filter(|length| *length <= received.len()))
    }

    /// Waits until a whole frame has arrived. Cancel safe.
    pub(super) async fn wait_for_frame(&mut self, stream: &FrameStream) -> io::Result<()> {
        while self.whole_frame_length()?.is_none() {
            self.make_room();
            let room = &mut self.buffer[self.end..];
            match stream.socket.read(|socket| Ok(rustix::io::read(socket, &mut *room)?)).await? {
                0 => return Err(io::ErrorKind::UnexpectedEof.into()),
                length => self.end += length,
            }
        }
        Ok(())
    }

    fn make_room(&mut self) {
        if self.start > 0 {
            self.buffer.copy_within(self.start..self.end, 0);
            self.end -= self.start;
            self.start = 0;
        }
        if self.end == 0 && self.buffer.len() != RECEIVE_BUFFER_BYTES {
            self.buffer = vec![0; RECEIVE_BUFFER_BYTES];
        } else if self.end == self.buffer.len() {
            self.buffer.resize(2 * self.end, 0);
        }
    }
}
