//! Loopback addresses that stay a test's own while its node is down.

use std::collections::BTreeMap;
use std::net::{Ipv4Addr, SocketAddr, TcpListener, UdpSocket};
use std::ops::Range;
use std::sync::Mutex;

/// The tests' ports: above a node's default port, and below the ephemeral ports and those of `raftmap torture` and
/// `local_cluster`.
const PORTS: Range<u16> = 7_296..11_968;
/// The size of a block of ports, which a process reserves by listening on the block's first port.
const PORTS_PER_BLOCK: usize = 64;

struct ReservedPorts {
    blocks: Vec<TcpListener>,
    unused: Range<u16>,
}

static RESERVED: Mutex<ReservedPorts> = Mutex::new(ReservedPorts { blocks: Vec::new(), unused: 0..0 });

/// An address that no other test gets, in this process or in another.
pub fn free_address() -> SocketAddr {
    let mut reserved = RESERVED.lock().unwrap();
    if reserved.unused.is_empty() {
        let (listener, unused) =
            PORTS.step_by(PORTS_PER_BLOCK).find_map(reserve_port_block).expect("all test ports are taken");
        reserved.blocks.push(listener);
        reserved.unused = unused;
    }
    (Ipv4Addr::LOCALHOST, reserved.unused.next().unwrap()).into()
}

/// Reserves the block that begins at `first`, unless another program uses one of its ports.
fn reserve_port_block(first: u16) -> Option<(TcpListener, Range<u16>)> {
    let (listener, ports) =
        (TcpListener::bind((Ipv4Addr::LOCALHOST, first)).ok()?, first + 1..first + PORTS_PER_BLOCK as u16);
    ports
        .clone()
        .all(|port| UdpSocket::bind((Ipv4Addr::LOCALHOST, port)).is_ok())
        .then_some((listener, ports))
}

/// Node ids from 1, each with a [`free_address`].
pub fn free_addresses(nodes: u64) -> BTreeMap<u64, SocketAddr> {
    (1..=nodes).map(|id| (id, free_address())).collect()
}
