//! The sizes of a snapshot's map, as far as they follow from the start of its content.
//!
//! A node wants to know whether a snapshot will fit in memory or on disk before it loads or receives all of it. The
//! *content*, the map's serialized state, begins with a *head* record that has the numbers of pairs and TTLs. A content
//! that *omits* its pairs, because they are in LSM tables beside it, also states their total length.
//!
//! There are two measures. The *footprint* is the memory of the loaded map. *Record bytes* are the size of the map in
//! tables: all keys and values, plus a fixed overhead for each record.

use raftmap_storage::table::RECORD_OVERHEAD_BYTES;
use raftmap_storage::types::Position;

use super::{SnapshotDecodeError, SnapshotDecoder};
use crate::kv::limits::Limits;
use crate::kv::snapshot::format::{
    PAIR_RECORD_FIXED_BYTES, SNAPSHOT_RECORD_HEADER_BYTES, SnapshotHeadRecord,
};
use crate::kv::store::footprint::{PAIR_FOOTPRINT_BYTES, TTL_FOOTPRINT_BYTES};
use crate::kv::store::ttl::{EXPIRY_TIME_BYTES, ttl_table_bytes};

/// The number of bytes from the start of a content that is sure to include the head record.
const HEAD_SEARCH_BYTES: usize = 256;

/// An estimate of the memory that a snapshot's map takes once it is loaded.
#[derive(Clone, Copy, Debug)]
pub(crate) struct FootprintEstimate {
    /// The bytes needed with all pairs in memory.
    pub(crate) bytes: u64,
    /// The bytes needed with the pairs in tables, which leaves only the TTLs in memory.
    pub(crate) ttl_bytes: u64,
}

/// For each key space of a table, the number of its records and the total length of their keys and values. The key
/// spaces are the pairs, the TTLs by key, and the TTLs by expiry time.
type RecordTotals = [(u64, u64); 3];

impl SnapshotDecoder {
    /// Estimates the memory of the map in a content of `length` bytes, from the content's first bytes `start`.
    pub(crate) fn estimate_footprint(start: &[u8], length: u64) -> FootprintEstimate {
        // Decode only the head. An error is ignored, because loading the snapshot will report it.
        let mut decoder = Self::without_keeping_pairs();
        let _found_again_by_the_load = decoder.feed(&start[..start.len().min(HEAD_SEARCH_BYTES)]);

        // The counts are untrusted, but no record is shorter than its header.
        let records_max = length / SNAPSHOT_RECORD_HEADER_BYTES as u64;
        let pairs = decoder.head.pairs.min(records_max);
        let ttls = decoder.head.ttls.min(records_max);

        // A pair's overhead in memory includes the fixed fields of its record, which `length` has already counted.
        let pair_overhead =
            PAIR_FOOTPRINT_BYTES - (SNAPSHOT_RECORD_HEADER_BYTES + PAIR_RECORD_FIXED_BYTES) as u64;
        let ttl_bytes = if decoder.omits_ttls { 0 } else { ttls * TTL_FOOTPRINT_BYTES };
        FootprintEstimate { bytes: length + pairs * pair_overhead + ttl_bytes, ttl_bytes }
    }

    /// Returns the size that the map's tables would have if they were merged into one
    /// (`StateMachine::bytes_after_full_merge`). `start` holds the first bytes of a content without pairs. Returns
    /// `None` if those bytes are invalid or too few, or if the content has pairs.
    pub(crate) fn live_bytes_of(start: &[u8]) -> Option<u64> {
        let mut decoder = Self::without_keeping_pairs();
        decoder.feed(start).ok()?;

        let pair_bytes =
            decoder.data_bytes?.saturating_add(decoder.head.pairs.saturating_mul(RECORD_OVERHEAD_BYTES));
        Some(pair_bytes.saturating_add(decoder.ttl_record_bytes()))
    }

    /// Returns a lower bound of the record bytes in any tables that hold this snapshot's pairs.
    pub fn record_bytes_min(&self) -> u64 {
        self.head.pairs.saturating_add(self.data_bytes.unwrap_or(0)).saturating_add(self.ttl_record_bytes())
    }

    /// Returns the bytes that the content's TTLs take as records in tables, or 0 if the content holds the TTLs itself.
    pub(super) fn ttl_record_bytes(&self) -> u64 {
        if self.omits_ttls { ttl_table_bytes(self.head.ttls, self.ttls.key_bytes) } else { 0 }
    }

    /// Checks that a content without pairs is complete. Returns its position, its limits, and the totals of the records
    /// that its tables must hold.
    pub(crate) fn summary(&self) -> Result<(Position, Limits, RecordTotals), SnapshotDecodeError> {
        self.check_complete()?;

        let SnapshotHeadRecord { applied, limits, pairs, ttls, .. } = self.head;
        let pair_totals = (pairs, self.data_bytes.unwrap_or(0));

        // Each of the two key spaces of TTLs holds every key and every expiry time once.
        let time_bytes = ttls.saturating_mul(EXPIRY_TIME_BYTES as u64);
        let ttl_totals =
            if self.omits_ttls { (ttls, self.ttls.key_bytes.saturating_add(time_bytes)) } else { (0, 0) };

        Ok((applied, limits, [pair_totals, ttl_totals, ttl_totals]))
    }
}
