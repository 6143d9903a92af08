//! A UDP relay that injects network faults, for tests of raftmap and of applications.
//!
//! A [`Relay`] stands in front of one server, its *target*. Each address that sends to the relay is a *source*. The
//! relay can partition, lose, delay, duplicate and reorder datagrams, and needs no privileges for that. The two
//! directions, *there* (to the target) and *back*, each have their own [`LinkFaults`].
//!
//! ```text
//! source ──> [listen | one socket for each source] ──> target
//!              there: its faults, seed and counts
//!        <──   back:  its faults, seed and counts   <──
//! ```
//!
//! A source reaches the target by sending to the relay's address. The target sees each source under one relay address, which is
//! stable while the source is active, as QUIC requires. The faults depend on the seed and on the order in which datagrams arrive.
//!
//! One relay in front of each server is enough to partition a cluster, because faults can be set per source.

mod link;
mod queue;
mod route;

use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Instant;

use raftmap_process::runtime::boxed;
use tokio::net::UdpSocket;
use tokio::task::{JoinHandle, JoinSet};

use link::FaultyLink;
use queue::DelayQueue;
use route::FaultyRoutes;

pub use link::{DatagramCounts, LinkFaults};

/// The limit on concurrent sources, each of which has its own socket. A further source evicts the least recently active
/// source.
pub const SOURCES_MAX: usize = 512;
/// The size of a receive buffer, which is larger than any UDP datagram.
const DATAGRAM_BYTES_MAX: usize = 64 * 1024;
/// Requested size of each socket buffer. A smaller buffer would drop bursts, adding unintended loss.
const SOCKET_BUFFER_BYTES: usize = 1 << 20;

/// A running relay. Dropping it stops the relay and discards delayed datagrams.
#[derive(Debug)]
pub struct Relay {
    address: SocketAddr,
    target: SocketAddr,
    /// The fault settings and counters, shared with the task.
    routes: Arc<FaultyRoutes>,
    /// The task that forwards the datagrams.
    task: JoinHandle<()>,
}

impl Relay {
    /// Starts a relay from `listen` (port 0: any free port) to `target`, without faults. Runs on the current tokio runtime.
    ///
    /// # Errors
    /// Fails if `listen` cannot be bound.
    pub async fn bind(listen: SocketAddr, target: SocketAddr, seed: u64) -> io::Result<Self> {
        let front = Arc::new(bind_relay_socket(listen).await?);
        let address = front.local_addr()?;
        let routes = Arc::new(FaultyRoutes::new(seed));

        let relay_task = RelayTask {
            front,
            target,
            routes: routes.clone(),
            queue: DelayQueue::new(),
            sources: BTreeMap::new(),
            tasks: JoinSet::new(),
        };
        let task = tokio::spawn(boxed(relay_task.run()));

        Ok(Self { address, target, routes, task })
    }

    /// Returns the address that the relay listens on.
    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// Returns the address that the relay forwards to.
    pub fn target(&self) -> SocketAddr {
        self.target
    }

    /// Sets the default faults towards the target. Datagrams in flight still arrive.
    pub fn set_faults_to_target(&self, faults: LinkFaults) {
        self.routes.default_route().there.set_faults(faults);
    }

    /// Sets the default faults from the target back to the sources.
    pub fn set_faults_from_target(&self, faults: LinkFaults) {
        self.routes.default_route().back.set_faults(faults);
    }

    /// Sets the faults of one source, towards the target and back. The default settings no longer apply to that source.
    pub fn set_faults_for_source(&self, source: SocketAddr, there: LinkFaults, back: LinkFaults) {
        let route = self.routes.own_route_for_source(source);
        route.there.set_faults(there);
        route.back.set_faults(back);
    }

    /// Returns the default fault settings: first towards the target, then back.
    pub fn default_faults(&self) -> (LinkFaults, LinkFaults) {
        self.routes.default_route().faults()
    }

    /// Returns the fault settings in effect for one source: first towards the target, then back.
    pub fn faults_for_source(&self, source: SocketAddr) -> (LinkFaults, LinkFaults) {
        self.routes.route_for_source(source).faults()
    }

    /// Returns the datagram counters over all sources: first towards the target, then back.
    pub fn counts(&self) -> (DatagramCounts, DatagramCounts) {
        self.routes.counts()
    }
}

impl Drop for Relay {
    fn drop(&mut self) {
        self.task.abort();
    }
}

/// Binds a socket with large buffers, and waits until it can send.
async fn bind_relay_socket(address: SocketAddr) -> io::Result<UdpSocket> {
    let socket = std::net::UdpSocket::bind(address)?;

    let buffers = socket2::SockRef::from(&socket);
    // The system may grant smaller buffers, which still work.
    let _smaller = buffers.set_recv_buffer_size(SOCKET_BUFFER_BYTES);
    let _smaller = buffers.set_send_buffer_size(SOCKET_BUFFER_BYTES);

    socket.set_nonblocking(true)?;
    let socket = UdpSocket::from_std(socket)?;

    // `try_send_to` only succeeds once the socket has been seen writable.
    socket.writable().await?;
    Ok(socket)
}

/// The task that receives datagrams from all sources, and forwards them to the target.
struct RelayTask {
    /// The socket that the sources send to, and from which they get their replies.
    front: Arc<UdpSocket>,
    target: SocketAddr,
    routes: Arc<FaultyRoutes>,
    queue: DelayQueue,
    /// The known sources, by their address.
    sources: BTreeMap<SocketAddr, RelaySourceState>,
    /// The return-path tasks and the delay queue's task, aborted on drop.
    tasks: JoinSet<()>,
}

/// What the relay keeps for one source.
struct RelaySourceState {
    /// The socket from which this source's datagrams are sent to the target.
    upstream: Arc<UdpSocket>,
    /// When the source last sent a datagram.
    heard: Instant,
    /// The task that forwards the target's replies to this source.
    returning: tokio::task::AbortHandle,
}

impl RelayTask {
    /// Forwards datagrams to the target until the task is aborted.
    async fn run(mut self) {
        self.tasks.spawn(boxed(self.queue.clone().run()));

        let mut buffer = vec![0; DATAGRAM_BYTES_MAX];
        loop {
            // An error here concerns an earlier datagram, which simply counts as lost.
            let Ok((length, from)) = self.front.recv_from(&mut buffer).await else { continue };
            let Some(datagram) = buffer.get(..length) else { continue };
            let Ok(upstream) = self.upstream_socket(from).await else { continue };

            let route = self.routes.route_for_source(from);
            forward_datagram(&route.there, &self.queue, &upstream, self.target, datagram);
        }
    }

    /// Returns the socket through which the source `from` reaches the target. For a new source, opens that socket and
    /// starts the task of its return path.
    async fn upstream_socket(&mut self, from: SocketAddr) -> io::Result<Arc<UdpSocket>> {
        if let Some(source) = self.sources.get_mut(&from) {
            source.heard = Instant::now();
            return Ok(source.upstream.clone());
        }

        self.evict_idle_source();
        let any_port = match self.target.ip() {
            IpAddr::V4(_) => SocketAddr::from(([0; 4], 0)),
            IpAddr::V6(_) => SocketAddr::from(([0u16; 8], 0)),
        };
        let upstream = Arc::new(bind_relay_socket(any_port).await?);

        let return_path = RelayReturnPath {
            upstream: upstream.clone(),
            front: self.front.clone(),
            target: self.target,
            source: from,
            routes: self.routes.clone(),
            queue: self.queue.clone(),
        };
        let returning = self.tasks.spawn(boxed(return_path.run()));

        self.sources
            .insert(from, RelaySourceState { upstream: upstream.clone(), heard: Instant::now(), returning });
        Ok(upstream)
    }

    /// Makes way for a new source: at the limit, forgets the source that has been silent for the longest time.
    fn evict_idle_source(&mut self) {
        // Reap finished tasks.
        while self.tasks.try_join_next().is_some() {}

        if self.sources.len() < SOURCES_MAX {
            return;
        }

        let longest_silent = self.sources.iter().min_by_key(|(_, source)| source.heard);
        let Some((&address, _)) = longest_silent else { return };
        if let Some(source) = self.sources.remove(&address) {
            source.returning.abort();
        }
    }
}

/// The task that forwards the target's datagrams back to one source.
struct RelayReturnPath {
    /// The source's own socket, at which the target's datagrams arrive.
    upstream: Arc<UdpSocket>,
    /// The relay's listening socket, from which the source expects replies.
    front: Arc<UdpSocket>,
    target: SocketAddr,
    source: SocketAddr,
    routes: Arc<FaultyRoutes>,
    queue: DelayQueue,
}

impl RelayReturnPath {
    /// Forwards datagrams to the source until the task is aborted. Ignores datagrams that are not from the target.
    async fn run(self) {
        let mut buffer = vec![0; DATAGRAM_BYTES_MAX];
        loop {
            let Ok((length, from)) = self.upstream.recv_from(&mut buffer).await else { continue };
            if from == self.target
                && let Some(datagram) = buffer.get(..length)
            {
                let route = self.routes.route_for_source(self.source);
                forward_datagram(&route.back, &self.queue, &self.front, self.source, datagram);
            }
        }
    }
}

/// Forwards, delays, duplicates or drops a datagram, as `link` decides. The datagram leaves by the socket `through`,
/// for the address `to`.
fn forward_datagram(
    link: &Arc<FaultyLink>,
    queue: &DelayQueue,
    through: &Arc<UdpSocket>,
    to: SocketAddr,
    datagram: &[u8],
) {
    let delivery = link.draw_delivery();
    for delay in [delivery.first, delivery.copy].into_iter().flatten() {
        if delay.is_zero() {
            let is_sent = through.try_send_to(datagram, to).is_ok();
            link.count_send_result(is_sent);
            continue;
        }

        // A queued datagram is counted when it is sent.
        let is_queued = queue.push(delay, link, through, to, datagram);
        if !is_queued {
            link.count_send_result(false);
        }
    }
}
