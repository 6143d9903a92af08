//! Binds a UDP socket and opens a QUIC endpoint on it.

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
const BIND_RETRY_INTERVAL: Duration = Duration::from_millis(10);
/// Limit on the stale packets to drop: more than a socket buffer holds.
const STALE_PACKETS_MAX: usize = 65_536;

/// A bound socket, with its actual buffer size if that is smaller than requested.
#[derive(Debug)]
pub(crate) struct BoundSocket {
    socket: ParentOnly<UdpSocket>,
    short: Option<usize>,
}

impl BoundSocket {
    fn new(addr: SocketAddr, buffer: usize) -> io::Result<Self> {
        quic::bind_udp_socket(addr, buffer).map(|(socket, short)| Self { socket, short })
    }

    /// Binds, blocking the thread for up to a second while the address is in use.
    pub(crate) fn bind_blocking(addr: SocketAddr, buffer: usize) -> io::Result<Self> {
        let until = Instant::now() + BIND_TIMEOUT;
        loop {
            match Self::new(addr, buffer) {
                Err(error) if error.kind() == ErrorKind::AddrInUse && Instant::now() < until => {
                    std::thread::sleep(BIND_RETRY_INTERVAL);
                }
                bound => return bound,
            }
        }
    }

    /// Binds, waiting up to `timeout` while the address is in use. Does not block the runtime, which the current holder of the
    /// address may need in order to shut down.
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
        drop(tokio::time::sleep(Duration::ZERO));
        check_runtime_can_watch(&*self.socket)?;
        Ok(self)
    }

    /// Drops packets that arrived before the endpoint listened: their senders have given up, and they would delay new ones.
    pub(crate) fn drop_stale_packets(&self) -> io::Result<()> {
        self.socket.set_nonblocking(true)?;
        let mut byte = [0; 1];
        // An error means an empty buffer, or that an earlier packet bounced. A broken socket fails again later.
        let _dropped =
            (0..STALE_PACKETS_MAX).take_while(|_| self.socket.recv_from(&mut byte).is_ok()).count();
        Ok(())
    }

    pub(crate) fn local_addr(&self) -> io::Result<SocketAddr> {
        self.socket.local_addr()
    }
}

/// Opens an endpoint; with a server configuration it also accepts.
pub(crate) fn open_quic_endpoint(
    bound: BoundSocket,
    identity: &Identity,
    server: Option<ServerConfig>,
    limits: &TransportLimits,
    tasks: &TransportTaskSupervisor,
) -> io::Result<Endpoint> {
    if let (Some(got), Some(_)) = (bound.short, &server) {
        let wanted = limits.socket_buffer;
        tracing::warn!(
            wanted,
            got,
            "small socket buffer, bursts may be lost; raise net.core.rmem_max and wmem_max"
        );
    }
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
