//! What crosses the network, in bytes: messages between members, requests of clients, the hello that opens a
//! connection between members. Frames (magic, version, length, checksum) are `raftmap_net`'s; this module
//! fills them.
//!
//! Golden bytes in `golden.rs` hold every format, so that a change in a type cannot change the bytes
//! unnoticed.

pub mod client;
pub mod cluster;
pub mod handshake;
pub mod hello;
pub mod members;
pub mod peer;
pub mod quota;

#[cfg(test)]
mod golden;

use bytes::Bytes;
use serde::Serialize;

use crate::codec::{self, CodecError};

/// Frame kind of a message between members ([`peer`]).
pub const KIND_RAFT: u8 = 16;
/// Frame kind of a call or a greeting, which have the same format: version 0.1.0 ignores it.
pub const KIND_GREETING: u8 = 17;
/// Frame kind of a [`handshake::Note`]. It goes only to members whose handshake had an extension.
pub const KIND_NOTE: u8 = 18;

/// Why bytes from the network were refused. The connection they came on is closed.
#[derive(Debug, thiserror::Error, PartialEq, Eq)]
pub enum WireError {
    /// Not what this version writes.
    #[error(
        "malformed {what} of {length} bytes from the network: the sender speaks another version or is broken"
    )]
    Malformed {
        /// The thing that was expected.
        what: &'static str,
        /// Bytes that came.
        length: usize,
    },
    /// Over its limit: nothing was sent.
    #[error("cannot send a {what}: {error}")]
    Unencodable {
        /// The thing that was to be sent.
        what: &'static str,
        /// Why not.
        error: CodecError,
    },
    /// An entry's payload does not match the checksum its leader made.
    #[error("entry {index} arrived damaged: its checksum does not match")]
    DamagedEntry {
        /// Its place in the log.
        index: u64,
    },
}

/// The bytes of `value`, at most `limit`.
fn encode<T: Serialize>(what: &'static str, value: &T, limit: usize) -> Result<Bytes, WireError> {
    codec::encode(value, limit).map(Bytes::from).map_err(|error| WireError::Unencodable { what, error })
}

/// The same in `room`, which the caller has made about large enough.
fn encode_in<T: Serialize>(
    mut room: Vec<u8>,
    what: &'static str,
    value: &T,
    limit: usize,
) -> Result<Bytes, WireError> {
    codec::encode_into(value, &mut room, limit).map_err(|error| WireError::Unencodable { what, error })?;
    Ok(room.into())
}
