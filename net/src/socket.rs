//! The sockets under QUIC: one that counts sent packets, and a stand-in for a node without a network.

use std::io::{self, IoSliceMut};
use std::net::{Ipv4Addr, SocketAddr, UdpSocket};
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::{Context, Poll, ready};

use quinn::udp::{RecvMeta, Transmit, UdpSocketState};
use quinn::{AsyncUdpSocket, UdpPoller};
use raftmap_process::ParentOnly;
use raftmap_process::socket::AsyncSocket;

/// A UDP socket that no forked child keeps, and that also works on a runtime without tokio's I/O driver. It counts packets, because
/// their cost at both ends exceeds that of the bytes.
#[derive(Debug)]
pub(crate) struct CountingSocket {
    socket: AsyncSocket<UdpSocket>,
    /// Which of the kernel's offloads the socket uses.
    state: UdpSocketState,
    address: SocketAddr,
    sent: Arc<AtomicU64>,
}

impl CountingSocket {
    /// Registers `socket` with the current runtime.
    pub(crate) fn new(socket: ParentOnly<UdpSocket>, sent: Arc<AtomicU64>) -> io::Result<Self> {
        // This makes the socket non-blocking, and probes the kernel with short-lived sockets of its own.
        let state = raftmap_process::without_forks(|| UdpSocketState::new((&*socket).into()))?;
        Ok(Self { address: socket.local_addr()?, socket: AsyncSocket::new(socket)?, state, sent })
    }
}

impl AsyncUdpSocket for CountingSocket {
    fn create_io_poller(self: Arc<Self>) -> Pin<Box<dyn UdpPoller>> {
        Box::pin(RoomPoller { socket: self, wait: None })
    }

    fn try_send(&self, transmit: &Transmit<'_>) -> io::Result<()> {
        match self.socket.try_write(|socket| self.state.send(socket.into(), transmit)) {
            // The map's close has closed the socket. QUIC would log that as a failure, though its tasks are about to end.
            Err(error) if error.kind() == io::ErrorKind::NotConnected => return Ok(()),
            sent => sent?,
        }
        let each = transmit.segment_size.unwrap_or(usize::MAX).max(1);
        self.sent.fetch_add(transmit.contents.len().div_ceil(each) as u64, Ordering::Relaxed);
        Ok(())
    }

    fn poll_recv(
        &self,
        cx: &mut Context<'_>,
        bufs: &mut [IoSliceMut<'_>],
        meta: &mut [RecvMeta],
    ) -> Poll<io::Result<usize>> {
        loop {
            // An error of the call concerns one packet, such as an earlier one that has bounced, and must not end the endpoint.
            let received =
                self.socket.poll_read(cx, |socket| match self.state.recv(socket.into(), bufs, meta) {
                    Err(error) if error.kind() != io::ErrorKind::WouldBlock => Ok(None),
                    received => received.map(Some),
                });
            match ready!(received) {
                Ok(Some(count)) => return Poll::Ready(Ok(count)),
                Ok(None) => {}
                // A closed socket receives nothing.
                Err(error) if error.kind() == io::ErrorKind::NotConnected => return Poll::Pending,
                Err(error) => return Poll::Ready(Err(error)),
            }
        }
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        Ok(self.address)
    }

    fn max_transmit_segments(&self) -> usize {
        self.state.max_gso_segments()
    }

    fn max_receive_segments(&self) -> usize {
        self.state.gro_segments()
    }

    fn may_fragment(&self) -> bool {
        self.state.may_fragment()
    }
}

/// Waits for room in a socket, on behalf of one connection.
struct RoomPoller {
    socket: Arc<CountingSocket>,
    /// The wait that an earlier poll has begun.
    wait: Option<Pin<Box<dyn Future<Output = io::Result<()>> + Send + Sync>>>,
}

impl UdpPoller for RoomPoller {
    fn poll_writable(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let Self { socket, wait } = self.get_mut();

        // QUIC asks before every send, and there is nearly always room. Only a real wait is worth an allocation.
        if wait.is_none()
            && let ready @ Poll::Ready(_) = pin!(socket.socket.writable()).poll(cx)
        {
            return ready;
        }

        let begun = wait.get_or_insert_with(|| {
            let socket = socket.clone();
            Box::pin(async move { socket.socket.writable().await })
        });
        let ended = ready!(begun.as_mut().poll(cx));
        *wait = None;
        Poll::Ready(ended)
    }
}

impl std::fmt::Debug for RoomPoller {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("RoomPoller").finish_non_exhaustive()
    }
}

/// Receives nothing, and drops whatever is sent. The operating system knows nothing of it.
#[derive(Debug)]
pub(crate) struct NoSocket;

impl AsyncUdpSocket for NoSocket {
    fn create_io_poller(self: Arc<Self>) -> Pin<Box<dyn UdpPoller>> {
        Box::pin(Self)
    }

    fn try_send(&self, _: &Transmit<'_>) -> io::Result<()> {
        Ok(())
    }

    fn poll_recv(
        &self,
        _: &mut Context<'_>,
        _: &mut [IoSliceMut<'_>],
        _: &mut [RecvMeta],
    ) -> Poll<io::Result<usize>> {
        Poll::Pending
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        Ok((Ipv4Addr::LOCALHOST, 0).into())
    }
}

impl UdpPoller for NoSocket {
    fn poll_writable(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }
}
