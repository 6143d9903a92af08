//! Loopback addresses that stay a test's own while its node is down.

use std::collections::BTreeMap;
use std::net::{Ipv4Addr, SocketAddr, TcpListener, UdpSocket};
use std::ops::Range;
use std::sync::Mutex;

/// Below the ephemeral ports, and below those that `raftmap torture` and `local_cluster` take.
const PORTS: Range<u16> = 6_400..16_384;
/// A process reserves a block of so many ports by listening on the first.
const BLOCK: usize = 64;

struct Reserved {
    blocks: Vec<TcpListener>,
    unused: Range<u16>,
}

static RESERVED: Mutex<Reserved> = Mutex::new(Reserved { blocks: Vec::new(), unused: 0..0 });

/// An address that no other test gets, in this process or in another.
pub fn free_address() -> SocketAddr {
    let mut reserved = RESERVED.lock().unwrap();
    loop {
        let Some(port) = reserved.unused.next() else {
            let listen = |first| Some((first, TcpListener::bind((Ipv4Addr::LOCALHOST, first)).ok()?));
            let (first, block) = PORTS.step_by(BLOCK).find_map(listen).expect("all test ports are reserved");
            reserved.blocks.push(block);
            reserved.unused = first + 1..first + BLOCK as u16;
            continue;
        };
        if let Ok(socket) = UdpSocket::bind((Ipv4Addr::LOCALHOST, port)) {
            return socket.local_addr().unwrap();
        }
    }
}

/// Node ids from 1, each with a [`free_address`].
pub fn free_addresses(nodes: u64) -> BTreeMap<u64, SocketAddr> {
    (1..=nodes).map(|id| (id, free_address())).collect()
}
