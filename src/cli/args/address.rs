//! Parses the flags that name an address to listen on.

use std::net::SocketAddr;

use raftmap::net::listen::ListenAddress;

/// Parses a listen address as [`ListenAddress`] does, for a caller that needs only its socket.
pub(crate) fn parse_listen_address(text: &str) -> Result<SocketAddr, String> {
    text.parse().map(|address: ListenAddress| address.socket)
}
