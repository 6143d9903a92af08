//! The sockets on which QUIC runs.
//!
//! quinn does its I/O through the trait [`AsyncUdpSocket`], which this module implements twice:
//!
//! - [`CountingSocket`] is the real UDP socket. It replaces quinn's own, because raftmap is embedded in other programs:
//!   a forked child must not keep the port open, and the runtime may lack Tokio's I/O driver.
//! - [`NoSocket`] does nothing, for a transport without a network.
//!
//! The real socket is built from two types of `raftmap_process`. `ParentOnly` holds a descriptor that no forked child
//! keeps. `AsyncSocket` waits until that descriptor is readable or writable, and reports `NotConnected` once it has
//! been closed.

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

/// A UDP socket that no forked child keeps, and that also works on a runtime without Tokio's I/O driver.
///
/// The socket counts the packets that it sends, because the cost at both ends depends more on the number of packets
/// than on their bytes.
#[derive(Debug)]
pub(crate) struct CountingSocket {
    socket: AsyncSocket<UdpSocket>,
    /// Which of the kernel's offloads the socket uses.
    state: UdpSocketState,
    /// The local address to which the socket is bound.
    address: SocketAddr,
    /// The number of sent packets, shared with the transport's other sockets.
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
            // The application has closed its raftmap node, and with it this socket. Drop the packet quietly: QUIC would
            // log an error, although its tasks are about to end.
            Err(error) if error.kind() == io::ErrorKind::NotConnected => return Ok(()),
            sent => sent?,
        }

        // With segmentation offload, one call sends several packets of `segment_size` bytes.
        let packet_bytes = transmit.segment_size.unwrap_or(usize::MAX).max(1);
        let packets = transmit.contents.len().div_ceil(packet_bytes);
        self.sent.fetch_add(packets as u64, Ordering::Relaxed);
        Ok(())
    }

    fn poll_recv(
        &self,
        cx: &mut Context<'_>,
        bufs: &mut [IoSliceMut<'_>],
        meta: &mut [RecvMeta],
    ) -> Poll<io::Result<usize>> {
        loop {
            // An error from `recv` concerns a single packet, such as an earlier packet that has bounced, and must not
            // end the endpoint. It becomes `Ok(None)`, and the loop reads again.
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

/// Waits until a socket's send buffer has free space, on behalf of one connection.
struct RoomPoller {
    socket: Arc<CountingSocket>,
    /// The wait that an earlier poll has begun, if it is still pending.
    wait: Option<Pin<Box<dyn Future<Output = io::Result<()>> + Send + Sync>>>,
}

impl UdpPoller for RoomPoller {
    fn poll_writable(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let Self { socket, wait } = self.get_mut();

        // QUIC asks before every send, and the socket is nearly always writable. Allocate only for a real wait.
        if wait.is_none()
            && let ready @ Poll::Ready(_) = pin!(socket.socket.writable()).poll(cx)
        {
            return ready;
        }

        // Keep the wait across polls, so that its waker stays registered.
        let pending = wait.get_or_insert_with(|| {
            let socket = socket.clone();
            Box::pin(async move { socket.socket.writable().await })
        });
        let result = ready!(pending.as_mut().poll(cx));
        *wait = None;
        Poll::Ready(result)
    }
}

impl std::fmt::Debug for RoomPoller {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("RoomPoller").finish_non_exhaustive()
    }
}

/// A socket that receives nothing and drops whatever is sent. It uses no resource of the operating system.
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
