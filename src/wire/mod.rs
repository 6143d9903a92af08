//! The wire formats: messages between members, client requests, and the hello that opens a connection between members.
//! `raftmap_net` provides the frames (magic, version, length, checksum); this module defines their payloads.
//!
//! Golden bytes in `golden.rs` pin every format, so that a change to a type cannot change the encoding unnoticed.

pub mod addresses;
pub mod client;
pub mod cluster;
pub mod footprint;
pub mod handshake;
pub mod hello;
pub mod members;
pub mod pack;
pub mod peer;
pub mod quota;
pub mod report;
pub mod restored;
pub mod sharing;
pub mod software;
mod status;
pub mod table_report;
pub mod turn;
mod welcome;

#[cfg(test)]
mod golden;

use bytes::Bytes;
use serde::Serialize;

use crate::codec::{self, CodecError};

/// Frame kind of a message between members ([`peer`]).
pub const FRAME_KIND_RAFT: u8 = 16;
/// Frame kind of a call or a greeting, which have the same format: version 0.1.0 ignores it.
pub const FRAME_KIND_GREETING: u8 = 17;
/// Frame kind of a [`handshake::PeerNote`]. It goes only to members whose handshake had an extension.
pub const FRAME_KIND_PEER_NOTE: u8 = 18;

/// Why bytes from the network were refused. The connection they came on is closed.
#[derive(Debug, thiserror::Error, PartialEq, Eq)]
pub enum WireError {
    /// The bytes are not in a format that this version knows.
    #[error(
        "malformed {what} of {length} bytes from the network: the sender runs another version or is faulty"
    )]
    Malformed {
        /// The kind of message that was expected.
        what: &'static str,
        /// The number of bytes received.
        length: usize,
    },
    /// The message exceeds its size limit. Nothing was sent.
    #[error("cannot send a {what}: {error}")]
    Unencodable {
        /// The kind of message.
        what: &'static str,
        /// The cause.
        error: CodecError,
    },
    /// An entry's payload does not match the checksum that its leader computed.
    #[error("entry {index} arrived damaged: its checksum does not match")]
    DamagedEntry {
        /// Its log index.
        index: u64,
    },
}

/// Encodes `value` in at most `limit` bytes.
fn encode<T: Serialize>(kind: &'static str, value: &T, limit: usize) -> Result<Bytes, WireError> {
    codec::encode(value, limit).map(Bytes::from).map_err(|error| WireError::Unencodable { what: kind, error })
}

/// Like `encode`, into a buffer that the caller has preallocated.
fn encode_into<T: Serialize>(
    mut room: Vec<u8>,
    kind: &'static str,
    value: &T,
    limit: usize,
) -> Result<Bytes, WireError> {
    codec::encode_into(value, &mut room, limit)
        .map_err(|error| WireError::Unencodable { what: kind, error })?;
    Ok(room.into())
}
