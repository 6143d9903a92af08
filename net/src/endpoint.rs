//! Binds a UDP socket, and opens a QUIC endpoint on it.
//!
//! These are two steps, because a node binds its port before it opens its data directory, but serves the port only
//! after recovery. A second process with the same address thus fails before it has changed anything. In between, the
//! port is held as a [`BoundSocket`].

use std::io::{self, ErrorKind};
use std::net::{SocketAddr, UdpSocket};
use std::sync::Arc;
use std::time::{Duration, Instant};

use quinn::{Endpoint, ServerConfig};
use raftmap_process::ParentOnly;
use raftmap_process::socket::check_runtime_can_watch;

use crate::identity::Identity;
use crate::limits::TransportLimits;
use crate::quic;
use crate::socket::{CountingSocket, NoSocket};
use crate::supervise::{SupervisedRuntime, TransportTaskSupervisor};

/// How long to wait for an address that a stopping transport of this process may still hold.
const BIND_TIMEOUT: Duration = Duration::from_millis(1000);
/// The pause between two attempts to bind an address that is in use.
const BIND_RETRY_INTERVAL: Duration = Duration::from_millis(10);
/// The most packets that [`BoundSocket::drop_stale_packets`] drops. This is more than a socket buffer holds, and ends
/// the loop if packets keep arriving.
const STALE_PACKETS_MAX: usize = 65_536;

/// A UDP socket that is bound but not yet used by QUIC.
#[derive(Debug)]
pub(crate) struct BoundSocket {
    /// The socket, which no forked child keeps.
    socket: ParentOnly<UdpSocket>,
    /// The actual size of the socket's buffers in bytes, if it is smaller than requested.
    short: Option<usize>,
}

impl BoundSocket {
    /// Makes one attempt to bind `addr`, and requests socket buffers of `buffer` bytes.
    fn new(addr: SocketAddr, buffer: usize) -> io::Result<Self> {
        quic::bind_udp_socket(addr, buffer).map(|(socket, short)| Self { socket, short })
    }

    /// Binds `addr`, blocking the thread for up to a second while the address is in use.
    pub(crate) fn bind_blocking(addr: SocketAddr, buffer: usize) -> io::Result<Self> {
        let deadline = Instant::now() + BIND_TIMEOUT;
        loop {
            match Self::new(addr, buffer) {
                Err(error) if error.kind() == ErrorKind::AddrInUse && Instant::now() < deadline => {
                    std::thread::sleep(BIND_RETRY_INTERVAL);
                }
                bound => return bound,
            }
        }
    }

    /// Binds `addr`, waiting up to `timeout` while the address is in use. Does not block the runtime, which the current
    /// holder of the address may need in order to shut down.
    pub(crate) async fn bind_with_retries(
        addr: SocketAddr,
        buffer: usize,
        timeout: Duration,
    ) -> io::Result<Self> {
        let begun = Instant::now();
        loop {
            match Self::new(addr, buffer) {
                Err(error) if error.kind() == ErrorKind::AddrInUse && begun.elapsed() < timeout => {
                    tokio::time::sleep(BIND_RETRY_INTERVAL).await;
                }
                bound => return bound,
            }
        }
    }

    /// Checks that the current runtime has a timer and can register the socket.
    pub(crate) fn check_runtime_drivers(self) -> io::Result<Self> {
        // Creating a timer panics if the runtime has no time driver.
        drop(tokio::time::sleep(Duration::ZERO));
        check_runtime_can_watch(&*self.socket)?;
        Ok(self)
    }

    /// Drops packets that arrived before the endpoint listened: their senders have given up, and they would delay new ones.
    pub(crate) fn drop_stale_packets(&self) -> io::Result<()> {
        self.socket.set_nonblocking(true)?;

        // One byte of buffer suffices: the rest of each packet is discarded.
        let mut byte = [0; 1];
        for _ in 0..STALE_PACKETS_MAX {
            // An error means an empty buffer, or that an earlier packet bounced. A broken socket fails again later.
            let received = self.socket.recv_from(&mut byte);
            if received.is_err() {
                break;
            }
        }
        Ok(())
    }

    pub(crate) fn local_addr(&self) -> io::Result<SocketAddr> {
        self.socket.local_addr()
    }
}

/// Opens a QUIC endpoint on the socket. With a `server` configuration, the endpoint also accepts connections.
pub(crate) fn open_quic_endpoint(
    bound: BoundSocket,
    identity: &Identity,
    server: Option<ServerConfig>,
    limits: &TransportLimits,
    tasks: &TransportTaskSupervisor,
) -> io::Result<Endpoint> {
    // Only a node warns about small buffers, not a client.
    if server.is_some()
        && let Some(got) = bound.short
    {
        let wanted = limits.socket_buffer;
        tracing::warn!(
            wanted,
            got,
            "small socket buffer, bursts may be lost; raise net.core.rmem_max and wmem_max"
        );
    }

    // The socket registers itself with the current runtime.
    let _context = tasks.handle().enter();
    Endpoint::new_with_abstract_socket(
        quic::endpoint_config(identity),
        server,
        Arc::new(CountingSocket::new(bound.socket, tasks.datagram_counter())?),
        Arc::new(SupervisedRuntime(tasks.clone())),
    )
}

/// Opens an endpoint that has no socket, and so never has a connection.
pub(crate) fn open_offline_endpoint(
    identity: &Identity,
    tasks: &TransportTaskSupervisor,
) -> io::Result<Endpoint> {
    let _context = tasks.handle().enter();
    let runtime = Arc::new(SupervisedRuntime(tasks.clone()));
    Endpoint::new_with_abstract_socket(quic::endpoint_config(identity), None, Arc::new(NoSocket), runtime)
}
