//! The wire formats: the messages that nodes, clients and the processes of a shared map send each other.
//!
//! `raftmap_net` carries frames, each with a magic number, a version, a length and a checksum. This module defines the
//! payloads of those frames, and does no I/O. Most payloads are serde types, which `codec` encodes with bincode.
//!
//! | between | modules |
//! |---|---|
//! | members | [`hello`] opens a connection; [`peer`], [`notes`] and [`table_report`] follow |
//! | a client and a node | `welcome` opens a connection; [`client`], [`pack`] and [`turn`] follow |
//! | the processes that share a map | [`sharing`] |
//!
//! `answers` computes the response to a read from a clone of the map. The remaining modules define what a node reports about
//! itself and its cluster.
//!
//! Every connection opens with the [`protocol`] number, which both sides must share. [`earlier`] recognizes the releases that
//! had none. Hellos and reports have *tagged* fields, and may gain more. In all other messages, bincode identifies fields and
//! variants by their position, so their order is part of the protocol. The tests in `golden.rs` pin the bytes of every
//! format, so that a change to a type cannot alter its encoding unnoticed.

pub mod addresses;
mod answers;
pub mod client;
pub mod cluster;
pub mod earlier;
pub mod footprint;
pub mod health;
pub mod hello;
pub mod members;
mod next_stop;
pub mod notes;
pub mod pack;
pub mod peer;
pub mod protocol;
pub mod quota;
pub mod report;
pub mod roster;
pub mod sharing;
pub mod software;
mod status;
pub mod table_report;
mod tagged;
pub mod turn;
mod welcome;

#[cfg(test)]
mod golden;

use bytes::Bytes;
use serde::Serialize;

use self::protocol::OtherRelease;
use crate::codec::{self, CodecError};

/// The frame kind of a Raft message between members ([`peer`]).
pub const FRAME_KIND_RAFT: u8 = 16;
/// The frame kind of a greeting and of the request for one, by which a starting member checks that its data directory
/// is not stale. They are encoded like other Raft messages.
pub const FRAME_KIND_GREETING: u8 = 17;
/// The frame kind of a [`notes::PeerNote`].
pub const FRAME_KIND_PEER_NOTE: u8 = 18;

/// Why a message could not be encoded or decoded. If received bytes are refused, their connection is closed.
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
    /// The sender of a hello or a welcome has another protocol.
    #[error("{}", .0.refusal("the other side", "this process"))]
    OtherProtocol(OtherRelease),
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
        /// The entry's log index.
        index: u64,
    },
}

/// Encodes `value` in at most `limit` bytes. `kind` names the message in an error.
fn encode<T: Serialize>(kind: &'static str, value: &T, limit: usize) -> Result<Bytes, WireError> {
    codec::encode(value, limit).map(Bytes::from).map_err(|error| WireError::Unencodable { what: kind, error })
}

/// Like [`encode`], but uses a buffer that the caller has preallocated.
fn encode_into<T: Serialize>(
    mut buffer: Vec<u8>,
    kind: &'static str,
    value: &T,
    limit: usize,
) -> Result<Bytes, WireError> {
    codec::encode_into(value, &mut buffer, limit)
        .map_err(|error| WireError::Unencodable { what: kind, error })?;
    Ok(buffer.into())
}
