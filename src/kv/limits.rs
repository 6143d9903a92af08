//! Limits on the length of keys and values, and on client sessions.
//!
//! The limits decide whether a request succeeds, so all members must apply the same limits or their maps would diverge.
//! They are therefore replicated: the log's first entry fixes them, and every snapshot repeats them.
//!
//! The maximum sizes of encoded proposals and scan pages follow from the limits, and are computed here too. Decoders
//! use these sizes to reject oversized input.

use raftmap_process::error::{apply, debug_with_message};
use serde::{Deserialize, Serialize};
use thiserror::Error;

use super::query::scan::{SCAN_PAGE_BYTES_MAX, SCAN_PAGE_PAIRS_MAX};
use crate::codec::{self, CodecError};

/// The longest key that any cluster may allow: 64 KiB.
pub const KEY_BYTES_MAX: u32 = 64 * 1024;
/// The longest value that any cluster may allow: 1 MiB. An entry is sent to followers in one frame, and a request must complete
/// before the client considers the server dead; a larger value would need a larger frame and a longer timeout.
pub const VALUE_BYTES_MAX: u32 = 1024 * 1024;

/// The smallest [`Limits::window`] that any cluster may have. A client may keep this many writes in flight without
/// knowing the cluster's window.
pub const SESSION_WINDOW_MIN: u32 = 1_024;
/// The largest [`Limits::window`] that any cluster may have.
const SESSION_WINDOW_MAX: u64 = 16 * 1024;
/// The largest [`Limits::sessions`] that any cluster may have.
const SESSIONS_MAX: u64 = 1024 * 1024;

/// The maximum number of bytes that encoding adds to the key and value of a [`Proposal`](super::Proposal).
const PROPOSAL_OVERHEAD_BYTES: usize = 96;
/// The maximum number of bytes that a proposal adds to its transaction: the log time, two tags, the session's owner,
/// and the three numbers of the request id.
const TRANSACTION_PROPOSAL_OVERHEAD_BYTES: usize = 54;
/// The maximum number of bytes that encoding adds to a key and value in a scan page: two lengths and a version.
const SCAN_PAIR_OVERHEAD_BYTES: usize = 19;
/// The maximum length of encoded [`Limits`] in bytes.
const ENCODED_LIMITS_BYTES_MAX: usize = 64;

/// The replicated limits, equal on every member for the life of the cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Limits {
    /// The maximum key length in bytes, 1 to 64 KiB. Default 4 KiB.
    pub key_bytes: u32,
    /// The maximum value length in bytes, 1 to 1 MiB, which also limits the result of appends. Default 1 MiB.
    pub value_bytes: u32,
    /// The maximum number of open sessions, 1 to 1,048,576. Further sessions are refused until one is closed or expires. An idle
    /// session costs each member less than 200 bytes of memory. Default 131,072.
    pub sessions: u32,
    /// Milliseconds of log time after which a session that was not used expires, at least 1. Default one hour.
    pub session_ttl_ms: u64,
    /// Requests in flight per session, 1,024 (as many as a client may have) to 16,384: a sequence number must be below
    /// `acked_below + window`. Each unacknowledged reply costs 48 to 96 bytes of memory; `sessions * window` bounds their number.
    /// Default 1,024.
    pub window: u32,
}

impl Default for Limits {
    fn default() -> Self {
        Self::DEFAULT
    }
}

impl Limits {
    const DEFAULT: Self = Self {
        key_bytes: 4 * 1024,
        value_bytes: 1024 * 1024,
        sessions: 131_072,
        session_ttl_ms: 3_600_000,
        window: 1_024,
    };

    /// The longest keys and values that any cluster may allow. A client refuses longer ones before sending them.
    pub const WIDEST: Self = Self { key_bytes: KEY_BYTES_MAX, value_bytes: VALUE_BYTES_MAX, ..Self::DEFAULT };

    /// Checks that every limit is in its allowed range.
    ///
    /// # Errors
    /// [`LimitsError`] names the first limit that is out of range, and the range.
    pub fn validate(&self) -> Result<(), LimitsError> {
        self.check_ranges(SESSION_WINDOW_MIN)
    }

    /// Checks limits that were read from a snapshot. Unlike [`validate`](Self::validate), this accepts a window below
    /// [`SESSION_WINDOW_MIN`], which only clients depend on.
    ///
    /// # Errors
    /// [`LimitsError`] names the first limit that is out of range.
    pub(super) fn check_stored_ranges(&self) -> Result<(), LimitsError> {
        self.check_ranges(1)
    }

    fn check_ranges(&self, window_min: u32) -> Result<(), LimitsError> {
        // Each row holds a limit's name, value, minimum and maximum.
        let ranges = [
            ("key_bytes", u64::from(self.key_bytes), 1, u64::from(KEY_BYTES_MAX)),
            ("value_bytes", u64::from(self.value_bytes), 1, u64::from(VALUE_BYTES_MAX)),
            ("sessions", u64::from(self.sessions), 1, SESSIONS_MAX),
            ("session_ttl_ms", self.session_ttl_ms, 1, u64::MAX),
            ("window", u64::from(self.window), u64::from(window_min), SESSION_WINDOW_MAX),
        ];

        for (limit, found, min, max) in ranges {
            if found < min || found > max {
                return Err(LimitsError { limit, found, min, max });
            }
        }
        Ok(())
    }

    /// Checks that `key` is neither empty nor too long.
    ///
    /// # Errors
    /// [`LimitError::KeyEmpty`], [`LimitError::KeyTooLong`].
    pub fn check_key(&self, key: &[u8]) -> Result<(), LimitError> {
        match key.len() as u64 {
            0 => Err(LimitError::KeyEmpty),
            length if length > u64::from(self.key_bytes) => {
                Err(LimitError::KeyTooLong { length, limit: self.key_bytes })
            }
            _ => Ok(()),
        }
    }

    /// Checks that a value of `length` bytes is not too long.
    ///
    /// # Errors
    /// [`LimitError::ValueTooLong`].
    pub fn check_value(&self, length: u64) -> Result<(), LimitError> {
        if length > u64::from(self.value_bytes) {
            return Err(LimitError::ValueTooLong { length, limit: self.value_bytes });
        }
        Ok(())
    }

    /// Returns the maximum length in bytes of an encoded [`Proposal`](super::Proposal).
    pub const fn proposal_bytes(&self) -> usize {
        self.pair_bytes_max() + PROPOSAL_OVERHEAD_BYTES
    }

    /// Returns the maximum length in bytes of an encoded [`Transaction`](super::Transaction).
    pub(super) const fn transaction_bytes_max(&self) -> usize {
        self.proposal_bytes() - TRANSACTION_PROPOSAL_OVERHEAD_BYTES
    }

    /// Returns the maximum total length in bytes of the values that one transaction stores.
    pub(super) const fn transaction_stored_bytes_max(&self) -> u64 {
        self.value_bytes as u64 + KEY_BYTES_MAX as u64
    }

    /// Returns the length in bytes of the longest key and the longest value together.
    const fn pair_bytes_max(&self) -> usize {
        self.key_bytes as usize + self.value_bytes as usize
    }

    /// Returns the maximum length in bytes of an encoded [`Page`](super::Page).
    pub const fn page_bytes(&self) -> usize {
        // A page always includes its first pair, even if that pair alone exceeds the page size.
        let pair = self.pair_bytes_max();
        let data = if pair > SCAN_PAGE_BYTES_MAX as usize { pair } else { SCAN_PAGE_BYTES_MAX as usize };
        data + (SCAN_PAGE_PAIRS_MAX as usize + 1) * SCAN_PAIR_OVERHEAD_BYTES
    }

    /// Encodes the limits; equal limits give equal bytes.
    ///
    /// # Errors
    /// None in practice; the codec's are passed on.
    pub fn encode(&self) -> Result<Vec<u8>, CodecError> {
        codec::encode(self, ENCODED_LIMITS_BYTES_MAX)
    }

    /// Decodes limits. Call [`Limits::validate`] before use.
    ///
    /// # Errors
    /// [`CodecError`] if `bytes` are not exactly one encoded set of limits.
    pub fn decode(bytes: &[u8]) -> Result<Self, CodecError> {
        codec::decode(bytes, ENCODED_LIMITS_BYTES_MAX)
    }
}

/// A configured limit is outside its allowed range.
#[apply(debug_with_message)]
#[derive(Clone, Copy, PartialEq, Eq, Error)]
#[error("limit {limit} is {found}, choose one from {min} to {max}")]
pub struct LimitsError {
    /// The field's name.
    pub limit: &'static str,
    /// The configured value.
    pub found: u64,
    /// The minimum.
    pub min: u64,
    /// The maximum.
    pub max: u64,
}

/// A key or value that the limits do not allow. Such a command changes nothing.
#[apply(debug_with_message)]
#[derive(Clone, Copy, PartialEq, Eq, Hash, Error, Serialize, Deserialize)]
pub enum LimitError {
    /// The key is empty. Values may be empty, but the empty key marks the start of a scan.
    #[error("{}, give it at least one byte", Self::KEY_EMPTY_MESSAGE)]
    KeyEmpty,
    /// The key is longer than [`Limits::key_bytes`].
    #[error("{} {length} bytes is over the map's limit of {limit}", Self::KEY_TOO_LONG_MESSAGE_PREFIX)]
    KeyTooLong {
        /// The length of the key in bytes.
        length: u64,
        /// The maximum length in bytes.
        limit: u32,
    },
    /// The value, or the result of an append, is longer than [`Limits::value_bytes`].
    #[error("{} {length} bytes is over the map's limit of {limit}", Self::VALUE_TOO_LONG_MESSAGE_PREFIX)]
    ValueTooLong {
        /// The length of the value in bytes.
        length: u64,
        /// The maximum length in bytes.
        limit: u32,
    },
}

/// A server sends a refusal for a limit as text, and clients of every release identify the limit by these prefixes. They are
/// part of the protocol; the text after them may be reworded.
impl LimitError {
    pub(crate) const KEY_EMPTY_MESSAGE: &str = "key is empty";
    pub(crate) const KEY_TOO_LONG_MESSAGE_PREFIX: &str = "key of";
    pub(crate) const VALUE_TOO_LONG_MESSAGE_PREFIX: &str = "value of";
}
