//! A UDP relay that injects network faults without needing privileges: partitions, loss, delay, duplication and reordering,
//! separately for each direction. A direction's fault settings are its [`Weather`]. For tests of raftmap and of applications.
//!
//! ```text
//! source ──> [listen | one socket for each source] ──> target
//!              there: its weather, seed and counts
//!        <──   back:  its weather, seed and counts   <──
//! ```
//!
//! A source reaches the target by sending to the relay's address. The target sees each source under one relay address, which is
//! stable while the source is active, as QUIC requires. The faults depend on the seed and on the order in which datagrams arrive.
//!
//! One relay in front of each server is enough to partition a cluster, because faults can be set per source.

mod queue;
mod road;
mod way;

use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Instant;

use tokio::net::UdpSocket;
use tokio::task::{JoinHandle, JoinSet};

use queue::Queue;
use road::Roads;
use way::Way;

pub use way::{Counts, Weather};

/// Limit on concurrent sources, each with its own socket. A further source evicts the least recently active one.
pub const SOURCES_MAX: usize = 512;
/// Larger than any datagram.
const DATAGRAM_MAX: usize = 64 * 1024;
/// Requested size of each socket buffer. A smaller buffer would drop bursts, adding unintended loss.
const SOCKET_BUFFER: usize = 1 << 20;

/// A running relay. Dropping it stops the relay and discards delayed datagrams.
#[derive(Debug)]
pub struct Relay {
    address: SocketAddr,
    target: SocketAddr,
    roads: Arc<Roads>,
    task: JoinHandle<()>,
}

impl Relay {
    /// Starts a relay from `listen` (port 0: any free port) to `target`, without faults. Runs on the current tokio runtime.
    ///
    /// # Errors
    /// The address cannot be listened on.
    pub async fn bind(listen: SocketAddr, target: SocketAddr, seed: u64) -> io::Result<Self> {
        let front = Arc::new(socket(listen).await?);
        let address = front.local_addr()?;
        let roads = Arc::new(Roads::new(seed));
        let crossing = Crossing {
            front,
            target,
            roads: roads.clone(),
            queue: Queue::new(),
            sources: BTreeMap::new(),
            tasks: JoinSet::new(),
        };
        let task = tokio::spawn(crossing.run());
        Ok(Self { address, target, roads, task })
    }

    /// The address that the relay listens on.
    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// The address that the relay forwards to.
    pub fn target(&self) -> SocketAddr {
        self.target
    }

    /// Sets the faults towards the target. Datagrams in flight still arrive.
    pub fn set_there(&self, weather: Weather) {
        self.roads.usual().there.set(weather);
    }

    /// Sets the faults from the target back to the sources.
    pub fn set_back(&self, weather: Weather) {
        self.roads.usual().back.set(weather);
    }

    /// Sets the faults of one source, towards the target and back. The default settings no longer apply to that source.
    pub fn set_apart(&self, source: SocketAddr, there: Weather, back: Weather) {
        let road = self.roads.apart(source);
        road.there.set(there);
        road.back.set(back);
    }

    /// The default fault settings, towards the target and back.
    pub fn weather(&self) -> (Weather, Weather) {
        self.roads.usual().weather()
    }

    /// The fault settings in effect for one source, towards the target and back.
    pub fn weather_of(&self, source: SocketAddr) -> (Weather, Weather) {
        self.roads.of(source).weather()
    }

    /// The datagram counters over all sources, towards the target and back.
    pub fn counts(&self) -> (Counts, Counts) {
        self.roads.counts()
    }
}

impl Drop for Relay {
    fn drop(&mut self) {
        self.task.abort();
    }
}

async fn socket(address: SocketAddr) -> io::Result<UdpSocket> {
    let socket = std::net::UdpSocket::bind(address)?;
    let buffers = socket2::SockRef::from(&socket);
    // The system may grant smaller buffers, which still work.
    let _smaller = buffers.set_recv_buffer_size(SOCKET_BUFFER);
    let _smaller = buffers.set_send_buffer_size(SOCKET_BUFFER);
    socket.set_nonblocking(true)?;
    let socket = UdpSocket::from_std(socket)?;
    // `try_send_to` only succeeds once the socket has been seen writable.
    socket.writable().await?;
    Ok(socket)
}

/// What the relay's task owns.
struct Crossing {
    front: Arc<UdpSocket>,
    target: SocketAddr,
    roads: Arc<Roads>,
    queue: Queue,
    sources: BTreeMap<SocketAddr, Source>,
    /// The return-path tasks and the delay queue's task, aborted on drop.
    tasks: JoinSet<()>,
}

struct Source {
    /// The socket from which this source's datagrams are sent to the target.
    behind: Arc<UdpSocket>,
    heard: Instant,
    returning: tokio::task::AbortHandle,
}

impl Crossing {
    async fn run(mut self) {
        self.tasks.spawn(self.queue.clone().run());
        let mut buffer = vec![0; DATAGRAM_MAX];
        loop {
            // An error here concerns an earlier datagram, which simply counts as lost.
            let Ok((length, from)) = self.front.recv_from(&mut buffer).await else { continue };
            let Some(datagram) = buffer.get(..length) else { continue };
            let Ok(behind) = self.behind(from).await else { continue };
            pass(&self.roads.of(from).there, &self.queue, &behind, self.target, datagram);
        }
    }

    /// The target-facing socket of a source, created on first use.
    async fn behind(&mut self, from: SocketAddr) -> io::Result<Arc<UdpSocket>> {
        if let Some(source) = self.sources.get_mut(&from) {
            source.heard = Instant::now();
            return Ok(source.behind.clone());
        }
        self.make_room();
        let any = match self.target.ip() {
            IpAddr::V4(_) => SocketAddr::from(([0; 4], 0)),
            IpAddr::V6(_) => SocketAddr::from(([0u16; 8], 0)),
        };
        let behind = Arc::new(socket(any).await?);
        let back = Returning {
            behind: behind.clone(),
            front: self.front.clone(),
            target: self.target,
            source: from,
            roads: self.roads.clone(),
            queue: self.queue.clone(),
        };
        let returning = self.tasks.spawn(back.run());
        self.sources.insert(from, Source { behind: behind.clone(), heard: Instant::now(), returning });
        Ok(behind)
    }

    fn make_room(&mut self) {
        // Reap finished tasks.
        while self.tasks.try_join_next().is_some() {}
        if self.sources.len() < SOURCES_MAX {
            return;
        }
        let silent = self.sources.iter().min_by_key(|(_, source)| source.heard).map(|(from, _)| *from);
        if let Some(source) = silent.and_then(|from| self.sources.remove(&from)) {
            source.returning.abort();
        }
    }
}

/// The return path to one source.
struct Returning {
    behind: Arc<UdpSocket>,
    front: Arc<UdpSocket>,
    target: SocketAddr,
    source: SocketAddr,
    roads: Arc<Roads>,
    queue: Queue,
}

impl Returning {
    async fn run(self) {
        let mut buffer = vec![0; DATAGRAM_MAX];
        loop {
            let Ok((length, from)) = self.behind.recv_from(&mut buffer).await else { continue };
            if from == self.target
                && let Some(datagram) = buffer.get(..length)
            {
                pass(&self.roads.of(self.source).back, &self.queue, &self.front, self.source, datagram);
            }
        }
    }
}

/// Forwards, delays, duplicates or drops a datagram, as drawn by `way`.
fn pass(way: &Arc<Way>, queue: &Queue, through: &Arc<UdpSocket>, to: SocketAddr, datagram: &[u8]) {
    let fate = way.fate();
    for after in [fate.first, fate.copy].into_iter().flatten() {
        if after.is_zero() {
            way.sent(through.try_send_to(datagram, to).is_ok());
        } else if !queue.push(after, way, through, to, datagram) {
            way.sent(false);
        }
    }
}
