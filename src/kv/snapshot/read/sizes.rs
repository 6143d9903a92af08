//! Computes the size of a snapshot's map without loading its pairs.
//!
//! A node wants to know whether a snapshot will fit in memory or on disk before it loads or receives all of it. It can
//! tell from the first bytes of the snapshot's *content*, the serialized map.
//!
//! # Inputs
//!
//! The pairs are either in the content, or *omitted* from it because they are in LSM table files beside it. The same
//! holds for the TTLs. A [`SnapshotDecoder`] that has read the first bytes has these fields:
//!
//! | field                     | meaning                                                                   |
//! |---------------------------|---------------------------------------------------------------------------|
//! | `head.pairs`, `head.ttls` | the numbers of pairs and TTLs, from the first record, the *head*          |
//! | `data_bytes`              | the length of all keys and values; `None` unless the pairs are omitted    |
//! | `omits_ttls`              | whether the TTLs are in tables, where they take disk space but no memory  |
//! | `ttls.key_bytes`          | the length of all keys that have a TTL                                    |
//!
//! # Results
//!
//! - The *footprint* is the size in memory: all keys and values, plus `PAIR_FOOTPRINT_BYTES` for each pair and
//!   `TTL_FOOTPRINT_BYTES` for each TTL.
//! - *Record bytes* are the size in tables: all keys and values, plus `RECORD_OVERHEAD_BYTES` for each record. *Live
//!   bytes* are the record bytes without any overwritten or removed pairs.

use raftmap_storage::table::RECORD_OVERHEAD_BYTES;
use raftmap_storage::types::Position;

use super::{SnapshotDecodeError, SnapshotDecoder};
use crate::kv::limits::Limits;
use crate::kv::snapshot::format::{
    PAIR_RECORD_FIXED_BYTES, SNAPSHOT_RECORD_HEADER_BYTES, SnapshotHeadRecord,
};
use crate::kv::store::footprint::{PAIR_FOOTPRINT_BYTES, TTL_FOOTPRINT_BYTES};
use crate::kv::store::ttl::{EXPIRY_TIME_BYTES, ttl_table_bytes};

/// The head record always lies within this many bytes from the start of the content.
const HEAD_SEARCH_BYTES: usize = 256;

/// An estimate of the memory that a snapshot's map takes once it is loaded.
#[derive(Clone, Copy, Debug)]
pub(crate) struct FootprintEstimate {
    /// The bytes needed with all pairs in memory.
    pub(crate) bytes: u64,
    /// The part of `bytes` that is due to the TTLs.
    pub(crate) ttl_bytes: u64,
}

/// The `(record count, bytes of keys and values)` of each of the three sorted collections in a table. In order, these
/// are the pairs, the TTLs by key, and the TTLs by expiry time.
type RecordTotals = [(u64, u64); 3];

impl SnapshotDecoder {
    /// Estimates the memory of a snapshot's map. `start` holds the first bytes of the content, and `length` is the
    /// length of the whole content in bytes.
    pub(crate) fn estimate_footprint(start: &[u8], length: u64) -> FootprintEstimate {
        // Decode only the head. An error is ignored, because loading the snapshot will report it.
        let mut decoder = Self::without_keeping_ttls();
        let _found_again_by_the_load = decoder.feed(&start[..start.len().min(HEAD_SEARCH_BYTES)]);

        // Damaged counts could be huge. Cap them at the number of records that fit into the content, given that no
        // record is shorter than its header.
        let records_max = length / SNAPSHOT_RECORD_HEADER_BYTES as u64;
        let pairs = decoder.head.pairs.min(records_max);
        let ttls = decoder.head.ttls.min(records_max);

        // `length` already counts each pair's key and value, and the header and fixed fields of its record. Add only
        // the rest of a pair's overhead in memory.
        let pair_overhead =
            PAIR_FOOTPRINT_BYTES - (SNAPSHOT_RECORD_HEADER_BYTES + PAIR_RECORD_FIXED_BYTES) as u64;

        // TTLs that are in tables take no memory.
        let ttl_bytes = if decoder.omits_ttls { 0 } else { ttls * TTL_FOOTPRINT_BYTES };
        FootprintEstimate { bytes: length + pairs * pair_overhead + ttl_bytes, ttl_bytes }
    }

    /// Returns the live bytes of a snapshot whose pairs are in tables: the size of those tables if they were merged
    /// into one. `start` holds the first bytes of the content.
    ///
    /// Returns `None` if those bytes are invalid or too few, or if the pairs are in the content.
    pub(crate) fn live_bytes_of(start: &[u8]) -> Option<u64> {
        let mut decoder = Self::without_keeping_ttls();
        decoder.feed(start).ok()?;

        // `data_bytes` is `None` if the pairs are in the content, or if `start` ends before their size is stated.
        let pair_bytes =
            decoder.data_bytes?.saturating_add(decoder.head.pairs.saturating_mul(RECORD_OVERHEAD_BYTES));
        Some(pair_bytes.saturating_add(decoder.ttl_record_bytes()))
    }

    /// Returns a lower bound of the record bytes in any tables that hold this snapshot's pairs.
    pub fn record_bytes_min(&self) -> u64 {
        // Each pair takes at least one byte beyond its key and value, so the number of pairs is added as a number of
        // bytes.
        self.head.pairs.saturating_add(self.data_bytes.unwrap_or(0)).saturating_add(self.ttl_record_bytes())
    }

    /// Returns the record bytes of the TTLs. This is 0 unless the TTLs are in tables.
    pub(super) fn ttl_record_bytes(&self) -> u64 {
        if self.passes_ttls { ttl_table_bytes(self.head.ttls, self.ttls.key_bytes) } else { 0 }
    }

    /// Describes a snapshot whose pairs are in tables. Fails unless its whole content has been decoded.
    ///
    /// Returns the log position of the snapshot's last entry, the map's limits, and the totals of the records that the
    /// tables must hold.
    pub(crate) fn summary(&self) -> Result<(Position, Limits, RecordTotals), SnapshotDecodeError> {
        self.check_complete()?;

        let SnapshotHeadRecord { applied, limits, pairs, ttls, .. } = self.head;
        let pair_totals = (pairs, self.data_bytes.unwrap_or(0));

        // Tables hold each TTL twice, once by key and once by expiry time. Both records consist of the key and the
        // time, so both collections have the same totals.
        let time_bytes = ttls.saturating_mul(EXPIRY_TIME_BYTES as u64);
        let ttl_totals = (ttls, self.ttls.key_bytes.saturating_add(time_bytes));

        Ok((applied, limits, [pair_totals, ttl_totals, ttl_totals]))
    }
}
