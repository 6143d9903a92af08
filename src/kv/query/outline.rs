//! Outlines of pairs: what a cache must know to choose its victims, without the transfer of their values.
//!
//! Outlines travel as a [`Page`] in which each value is replaced by these bytes:
//!
//! | bytes  | field                                         |
//! |--------|-----------------------------------------------|
//! | 8      | the pair's footprint, little-endian           |
//! | 0 or 1 | the first byte of its value, if it has one    |

use bytes::Bytes;

use super::scan::{Page, Pair, Scan};
use crate::kv::layers::ReadResult;
use crate::kv::machine::StateMachine;
use crate::kv::store::footprint::pair_footprint;

/// A pair without the rest of its value.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Outline {
    /// The key.
    pub key: Bytes,
    /// The log index of the value's write.
    pub version: u64,
    /// The bytes that the quota counts for the pair and its TTL.
    pub footprint: u64,
    /// The first byte of the value, or `None` if the value is empty.
    pub first_byte: Option<u8>,
}

impl Outline {
    /// Decodes a pair of a page of outlines. Returns `None` if it is too short.
    pub(crate) fn decode(Pair { key, value, version }: Pair) -> Option<Self> {
        let (footprint, rest) = value.split_first_chunk()?;
        Some(Self {
            key,
            version,
            footprint: u64::from_le_bytes(*footprint),
            first_byte: rest.first().copied(),
        })
    }
}

impl StateMachine {
    /// Returns the next page of `scan` as outlines.
    pub(super) fn scan_outlines(&self, scan: &Scan) -> ReadResult<Page> {
        let mut page = self.scan(scan)?;
        for pair in &mut page.pairs {
            let has_ttl = self.pairs.expiry(&pair.key)?.is_some();
            let footprint = pair_footprint(&pair.key, &pair.value, has_ttl).to_le_bytes();
            pair.value = footprint.iter().chain(pair.value.first()).copied().collect();
        }
        Ok(page)
    }
}
