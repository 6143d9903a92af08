//! Turns addresses as people type them, such as `:7001` or `localhost:7001`, into socket addresses.

use std::net::{SocketAddr, ToSocketAddrs};

/// Returns the distinct addresses among those that a host name has resolved to, without the IPv6 addresses if there is
/// an IPv4 address.
///
/// Otherwise a machine with both kinds would count twice. IPv4 is preferred because few nodes listen on the IPv6
/// address of `localhost`.
pub(crate) fn dedup_addresses_preferring_ipv4(found: impl Iterator<Item = SocketAddr>) -> Vec<SocketAddr> {
    let mut addresses: Vec<SocketAddr> = found.collect();
    addresses.sort_unstable();
    addresses.dedup();

    // IPv4 addresses sort before IPv6 addresses.
    let has_ipv4 = addresses.first().is_some_and(SocketAddr::is_ipv4);
    addresses.retain(|address| address.is_ipv4() == has_ipv4);
    addresses
}

/// Parses a listen address. `:7001` means every interface. A host name is resolved immediately, and must have exactly
/// one address.
pub(crate) fn parse_listen_address(text: &str) -> Result<SocketAddr, String> {
    let trimmed = text.trim();
    let host_and_port = if trimmed.starts_with(':') { format!("0.0.0.0{trimmed}") } else { trimmed.into() };
    let found = host_and_port.to_socket_addrs().map(dedup_addresses_preferring_ipv4).unwrap_or_default();

    match found[..] {
        [address] => Ok(address),
        [] => Err(format!("`{text}` is not an address: write IP:PORT, for example 127.0.0.1:7001")),
        _ => Err(format!(
            "`{text}` has several addresses: write the IP:PORT of one, or :PORT for every interface"
        )),
    }
}
