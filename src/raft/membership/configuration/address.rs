//! The address at which a member can be reached, as the cluster configuration stores it.
//!
//! An address stays in text form, because it may contain a host name. Parsing checks only the syntax, and never
//! resolves the name.

use std::fmt;
use std::net::SocketAddr;
use std::str::FromStr;

use raftmap_process::error::{apply, debug_with_message};
use serde::{Deserialize, Deserializer, Serialize};

/// The maximum length of an address, in bytes. A configuration encodes the length in a single byte.
const ADDRESS_BYTES_MAX: usize = 255;

/// A network address of the form `host:port` or `ip:port`. A host name is resolved before each connection attempt,
/// because the name may move to another machine.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(transparent)]
pub struct Address(String);

/// Why a text is not an [`Address`].
#[apply(debug_with_message)]
#[derive(Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum AddressError {
    /// The text is too long. Holds its length in bytes.
    #[error("an address of {0} bytes: at most {ADDRESS_BYTES_MAX} are supported")]
    Long(usize),
    /// The host is missing or invalid.
    #[error("no host before the port: write the address as host:port, an IPv6 address in brackets")]
    Host,
    /// The port is missing or invalid.
    #[error("no port from 1 to 65535 after the last colon: write the address as host:port")]
    Port,
}

impl Address {
    /// Returns the address as it was written.
    pub fn as_str(&self) -> &str {
        &self.0
    }

    /// Parses an address that a member has stored or sent. Unlike `from_str`, this also accepts listen addresses that
    /// cannot be dialed, such as those with port 0.
    pub(crate) fn parse_stored(text: &str) -> Result<Self, AddressError> {
        match text.parse::<SocketAddr>() {
            Ok(_) => Ok(Self(text.into())),
            Err(_) => text.parse(),
        }
    }

    /// Returns the socket address, or `None` if the host is a name.
    pub fn socket(&self) -> Option<SocketAddr> {
        self.0.parse().ok()
    }

    /// Returns the port, which parsing has already validated.
    pub(crate) fn port(&self) -> u16 {
        self.0.rsplit_once(':').and_then(|(_, port)| port.parse().ok()).unwrap_or_default()
    }

    /// Returns whether the host is a loopback address or `localhost`, which other machines cannot use to reach the
    /// node.
    pub(crate) fn is_loopback(&self) -> bool {
        match self.socket() {
            Some(socket) => socket.ip().to_canonical().is_loopback(),
            None => self.0.rsplit_once(':').is_some_and(|(host, _)| host == "localhost"),
        }
    }
}

/// Port 0 and unspecified addresses are accepted unchanged, although they cannot be dialed.
impl From<SocketAddr> for Address {
    fn from(address: SocketAddr) -> Self {
        Self(address.to_string())
    }
}

impl FromStr for Address {
    type Err = AddressError;

    fn from_str(text: &str) -> Result<Self, AddressError> {
        if text.len() > ADDRESS_BYTES_MAX {
            return Err(AddressError::Long(text.len()));
        }
        let (host, port) = text.rsplit_once(':').ok_or(AddressError::Port)?;

        // A host that contains a colon must be an IPv6 address in brackets.
        let is_host =
            if host.contains(':') { text.parse::<SocketAddr>().is_ok() } else { is_host_name(host) };
        if !is_host {
            return Err(AddressError::Host);
        }

        // Check the digits separately, because `parse` also accepts a leading plus sign.
        let is_port =
            port.bytes().all(|byte| byte.is_ascii_digit()) && port.parse::<u16>().is_ok_and(|port| port > 0);
        if is_port { Ok(Self(text.into())) } else { Err(AddressError::Port) }
    }
}

/// Returns whether `host` has the syntax of a host name or an IPv4 address.
fn is_host_name(host: &str) -> bool {
    !host.is_empty() && host.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-._".contains(&byte))
}

impl<'de> Deserialize<'de> for Address {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_str(AddressVisitor)
    }
}

/// Reads an address from a string of any lifetime. A `String` would be allocated before its length is checked.
struct AddressVisitor;

impl serde::de::Visitor<'_> for AddressVisitor {
    type Value = Address;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a host and a port")
    }

    fn visit_str<E: serde::de::Error>(self, text: &str) -> Result<Address, E> {
        Address::parse_stored(text).map_err(E::custom)
    }
}

impl fmt::Display for Address {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

#[cfg(test)]
mod tests {
    use serde::de::value::{BorrowedStrDeserializer, Error};

    use super::*;

    #[test]
    fn a_stored_address_decodes_even_with_port_zero() {
        let read = |text| Address::deserialize(BorrowedStrDeserializer::<Error>::new(text));
        assert_eq!(read("a:1"), Ok(Address("a:1".into())));
        for listens in ["127.0.0.1:0", "[::]:0", "0.0.0.0:7001"] {
            let address = Address::from(listens.parse::<SocketAddr>().unwrap());
            assert_eq!(read(listens), Ok(address));
        }
        assert!(read("a").is_err_and(|error| error.to_string().contains("port")));
    }

    #[test]
    fn an_address_parses_only_with_a_valid_host_and_port() {
        let check = |text: &str, expected: Result<(), AddressError>| {
            let read = text.parse::<Address>();
            assert_eq!(read.as_ref().map(|_| ()).map_err(|error| *error), expected, "{text}");
            assert!(read.is_ok_and(|address| address.as_str() == text) || expected.is_err());
        };
        check("10.0.0.1:7001", Ok(()));
        check("node-3.map_a.svc:65535", Ok(()));
        check("[::1]:7001", Ok(()));
        check("::1:7001", Err(AddressError::Host));
        check("[10.0.0.1]:7001", Err(AddressError::Host));
        check(":7001", Err(AddressError::Host));
        check("a b:7001", Err(AddressError::Host));
        check("a\n:7001", Err(AddressError::Host));
        check("node-3", Err(AddressError::Port));
        check("node-3:", Err(AddressError::Port));
        check("node-3:0", Err(AddressError::Port));
        check("[::1]:0", Err(AddressError::Port));
        check("node-3:+80", Err(AddressError::Port));
        check("node-3:65536", Err(AddressError::Port));
        check(&format!("{}:7001", "a".repeat(251)), Err(AddressError::Long(256)));
    }
}
