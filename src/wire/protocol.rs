//! The protocol number, and the layout that every hello and every welcome shares.
//!
//! Members, clients and the guests of a shared map all speak one protocol, and only to programs with the same number.
//! Releases with the same number work together without knowing of each other, because they skip what they do not know: see
//! "A change of format" in `docs/internals/adding.md`.
//!
//! ```text
//! the protocol (varint)    these two never change, so that any later release can name the sender in its refusal
//! the release (text)
//! tagged fields            read only by a program with the same protocol
//! ```

use bytes::Bytes;

use super::{WireError, earlier, tagged};
use crate::codec::ZeroCopyDecoder;
use crate::codec::fields::{self, Tagged};

/// The protocol that this build speaks.
pub const PROTOCOL: u32 = 8;
/// The release of this build.
pub const RELEASE: &str = env!("CARGO_PKG_VERSION");
/// The words by which a refusal for the protocol is known.
pub const OTHER_PROTOCOL: &str = "which speaks another protocol";
/// The first protocol whose hellos have this layout.
const PROTOCOL_OF_THIS_LAYOUT: u64 = 8;
/// The longest name of a release, in bytes. A refusal has two, and must fit into the reason for closing a connection.
const RELEASE_BYTES_MAX: usize = 32;

/// A program with another protocol than this build's.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct OtherRelease {
    /// Its release, such as `0.9.0` or `0.7.0 or earlier`.
    pub release: String,
    /// Whether its protocol is later than this build's.
    pub is_later: bool,
}

impl OtherRelease {
    /// Returns the refusal that both sides show. `they` names the other program, and `we` this one.
    pub fn refusal(&self, they: &str, we: &str) -> String {
        self.describe(they, we, "members and clients")
    }

    /// As [`refusal`](Self::refusal), between the processes that share a map.
    pub fn refusal_to_share(&self, they: &str, we: &str) -> String {
        self.describe(they, we, "processes that use the map")
    }

    fn describe(&self, they: &str, we: &str, programs: &str) -> String {
        let theirs = &self.release;
        let later = if self.is_later { theirs } else { RELEASE };
        format!(
            "{they} runs raftmap {theirs}, and {we} runs raftmap {RELEASE}, {OTHER_PROTOCOL}: restart all {programs} \
             with raftmap {later}"
        )
    }
}

/// Encodes a hello or a welcome in at most `limit` bytes. `what` names the message in an error.
pub(super) fn encode_hello<T: Tagged>(
    what: &'static str,
    hello: &T,
    limit: usize,
) -> Result<Bytes, WireError> {
    let fields = tagged::fields_of(hello).map_err(|error| WireError::Unencodable { what, error })?;
    super::encode(what, &(PROTOCOL, RELEASE, fields), limit)
}

/// Decodes a hello or a welcome. Fails with [`WireError::OtherProtocol`] if its sender has another protocol.
pub(super) fn decode_hello<T: Tagged>(
    what: &'static str,
    bytes: &[u8],
    limit: usize,
) -> Result<T, WireError> {
    if let Some(other) = earlier::sender_of_hello(bytes) {
        return Err(WireError::OtherProtocol(other));
    }

    let malformed = || WireError::Malformed { what, length: bytes.len() };
    let mut rest = ZeroCopyDecoder(bytes);
    let protocol =
        rest.read_varint().filter(|protocol| *protocol >= PROTOCOL_OF_THIS_LAYOUT).ok_or_else(malformed)?;
    let release = rest.read_length_prefixed().and_then(printable_release).ok_or_else(malformed)?;

    if protocol != u64::from(PROTOCOL) {
        let is_later = protocol > u64::from(PROTOCOL);
        return Err(WireError::OtherProtocol(OtherRelease { release: release.into(), is_later }));
    }
    fields::decode(rest.0, limit).map_err(|_| malformed())
}

/// Returns `bytes` as the name of a release, or `None` if they are not fit for a message.
fn printable_release(bytes: &[u8]) -> Option<&str> {
    let is_fit = (1..=RELEASE_BYTES_MAX).contains(&bytes.len()) && bytes.iter().all(u8::is_ascii_graphic);
    if is_fit { str::from_utf8(bytes).ok() } else { None }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::wire::client::ClientHello;

    #[test]
    fn a_hello_of_another_release_is_read_if_it_has_the_same_protocol() {
        assert_eq!(ClientHello::decode(b"\x08\x060.99.1\x01\x2a\x03new"), Ok(ClientHello {}));
    }

    #[test]
    fn a_later_protocol_is_refused_with_both_releases_whatever_follows() {
        let Err(WireError::OtherProtocol(other)) = ClientHello::decode(b"\x09\x051.2.3\xff\xff") else {
            panic!("protocol 9 is not recognized");
        };
        assert_eq!(
            other.refusal("the client", "node 1"),
            format!(
                "the client runs raftmap 1.2.3, and node 1 runs raftmap {RELEASE}, which speaks another protocol: restart \
                 all members and clients with raftmap 1.2.3"
            )
        );
    }

    #[test]
    fn a_release_that_is_unfit_for_a_message_makes_the_hello_malformed() {
        let too_long = [&[9, 33][..], &[b'1'; 33]].concat();
        for bytes in
            [&b""[..], b"\x09", b"\x09\x00", b"\x09\x02\x1b[", b"\x09\x05ab", b"\x00\x011\x00", &too_long]
        {
            assert_eq!(
                ClientHello::decode(bytes),
                Err(WireError::Malformed { what: "hello", length: bytes.len() })
            );
        }
    }
}
