//! Socket addresses as people type them.

use std::net::{SocketAddr, ToSocketAddrs};

/// Reduces the addresses that a host name resolved to: drops duplicates, and drops the IPv6 ones if there is an IPv4 one.
/// Otherwise one machine would count twice, and few nodes listen on the IPv6 address of `localhost`.
pub(crate) fn dedup_addresses_preferring_ipv4(found: impl Iterator<Item = SocketAddr>) -> Vec<SocketAddr> {
    let mut addresses: Vec<SocketAddr> = found.collect();
    addresses.sort_unstable();
    addresses.dedup();
    let is_ipv4 = addresses.first().is_some_and(SocketAddr::is_ipv4);
    addresses.retain(|address| address.is_ipv4() == is_ipv4);
    addresses
}

/// Parses a listen address. `:7001` means every interface, and a host name is resolved immediately.
pub(crate) fn parse_listen_address(text: &str) -> Result<SocketAddr, String> {
    let whole =
        if text.trim().starts_with(':') { format!("0.0.0.0{}", text.trim()) } else { text.trim().into() };
    let found = whole.to_socket_addrs().map(dedup_addresses_preferring_ipv4).unwrap_or_default();
    match found[..] {
        [address] => Ok(address),
        [] => Err(format!("`{text}` is not an address: write IP:PORT, for example 127.0.0.1:7001")),
        _ => Err(format!(
            "`{text}` has several addresses: write the IP:PORT of one, or :PORT for every interface"
        )),
    }
}
