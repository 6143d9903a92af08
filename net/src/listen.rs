//! Listen addresses as people type them, such as `:7001` or `db-1:7001`, and sockets that serve both address families.

use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr, ToSocketAddrs, UdpSocket};
use std::str::FromStr;

use raftmap_process::runtime::order_for_dialling;
use raftmap_process::without_forks;
use tokio::net::{TcpListener, TcpSocket};

use crate::is_loopback;

/// The connections that may wait for a TCP listener to accept them.
const TCP_BACKLOG: u32 = 1_024;

/// A parsed listen address. `:PORT` means every interface. A host name is resolved at once, and must have exactly one
/// address, where an IPv4 address hides those of IPv6.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct ListenAddress {
    /// The address to bind.
    pub socket: SocketAddr,
    /// The `host:port` as typed, if this machine resolves the host to loopback although it is not `localhost`. Debian
    /// does that with the machine's own name, by which other machines mean another address.
    pub name_on_loopback: Option<String>,
}

impl FromStr for ListenAddress {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let trimmed = text.trim();
        if let Some(port) = trimmed.strip_prefix(':').and_then(|port| port.parse().ok()) {
            return Ok(all_interfaces(port).into());
        }
        if let Ok(socket) = trimmed.parse::<SocketAddr>() {
            return Ok(socket.into());
        }

        let mut found = trimmed.to_socket_addrs().map(order_for_dialling).unwrap_or_default();
        let has_ipv4 = found.iter().any(SocketAddr::is_ipv4);
        found.retain(|address| address.is_ipv4() == has_ipv4);
        let socket = match found[..] {
            [socket] => socket,
            [] => {
                return Err(format!("`{text}` is not an address: write IP:PORT, for example 127.0.0.1:7001"));
            }
            _ => {
                return Err(format!(
                    "`{text}` has several addresses: write the IP:PORT of one, or :PORT for every interface"
                ));
            }
        };

        let means_loopback = trimmed.to_ascii_lowercase().contains("localhost");
        let name_on_loopback = (is_loopback(socket) && !means_loopback).then(|| trimmed.to_owned());
        Ok(Self { socket, name_on_loopback })
    }
}

impl From<SocketAddr> for ListenAddress {
    fn from(socket: SocketAddr) -> Self {
        Self { socket, name_on_loopback: None }
    }
}

impl ListenAddress {
    /// Returns the address to bind, and logs a warning if a name has unexpectedly led to loopback.
    pub fn into_socket(self) -> SocketAddr {
        if let Some(name) = self.name_on_loopback {
            tracing::warn!(
                "{name} is the loopback address {} on this machine (see /etc/hosts), which other machines cannot reach: listen \
                 on :{} for every interface",
                self.socket,
                self.socket.port()
            );
        }
        self.socket
    }
}

/// Returns the address of `port` on every interface. A socket on all IPv6 interfaces also serves IPv4, but not every
/// machine has IPv6.
pub fn all_interfaces(port: u16) -> SocketAddr {
    let has_ipv6 = without_forks(|| UdpSocket::bind((Ipv6Addr::LOCALHOST, 0)).is_ok());
    if has_ipv6 { (Ipv6Addr::UNSPECIFIED, port).into() } else { (Ipv4Addr::UNSPECIFIED, port).into() }
}

/// Returns the address at which a machine reaches its own socket that is bound to `listen`.
pub fn from_own_machine(listen: SocketAddr) -> SocketAddr {
    // A socket on all IPv6 interfaces also serves IPv4.
    if listen.ip().is_unspecified() { (Ipv4Addr::LOCALHOST, listen.port()).into() } else { listen }
}

/// Returns `address` with an IPv4 address in place of its mapping into IPv6, as a socket of both families reports it.
pub fn unmapped(address: SocketAddr) -> SocketAddr {
    match address.ip().to_canonical() {
        ip if ip.is_ipv4() => SocketAddr::new(ip, address.port()),
        _ => address,
    }
}

/// Listens for TCP connections. On `[::]` that includes IPv4, whatever the system's default is.
///
/// # Errors
/// The address is in use, or is none of this machine's.
pub async fn listen_tcp(address: SocketAddr) -> std::io::Result<TcpListener> {
    let socket = if address.is_ipv6() { TcpSocket::new_v6()? } else { TcpSocket::new_v4()? };
    if address.is_ipv6() {
        socket2::SockRef::from(&socket).set_only_v6(false)?;
    }
    socket.set_reuseaddr(true)?;
    socket.bind(address)?;
    socket.listen(TCP_BACKLOG)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_bare_port_means_every_interface_and_localhost_is_no_surprise() {
        let parse = |text: &str| text.parse::<ListenAddress>();
        assert_eq!(parse(":7001"), Ok(all_interfaces(7001).into()));
        assert_eq!(parse("localhost:7001"), Ok(SocketAddr::from(([127, 0, 0, 1], 7001)).into()));
        assert_eq!(parse(" [::1]:7001").unwrap().socket.to_string(), "[::1]:7001");
        assert!(parse("7001").unwrap_err().contains("is not an address"));
        assert_eq!(unmapped("[::ffff:10.0.0.1]:1".parse().unwrap()).to_string(), "10.0.0.1:1");
    }
}
