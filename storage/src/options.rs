//! The log's size settings and their limits.

use crate::error::OpenError;
use crate::segment;

/// Smallest segment size for a bounded log.
const SEGMENT_BYTES_MIN: u64 = 64 * 1024;
/// Largest segment size, unless a single entry needs more.
const SEGMENT_BYTES_MAX: u64 = 16 * 1024 * 1024;
const SPARE_SEGMENTS_MAX: usize = 8;
/// Upper limit of `WalOptions::payload_max`.
pub(crate) const ENTRY_PAYLOAD_BYTES_MAX: u32 = 256 * 1024 * 1024;

/// The segment size for a log bounded at `max_raft_state` bytes (`None`: unbounded): a quarter of the bound, between 64 KiB and
/// 16 MiB, and always enough for one entry of `payload_max` bytes.
pub fn segment_bytes(max_raft_state: Option<u64>, payload_max: u32) -> u64 {
    let share = max_raft_state
        .map_or(SEGMENT_BYTES_MAX, |bound| (bound / 4).clamp(SEGMENT_BYTES_MIN, SEGMENT_BYTES_MAX));
    share.max(segment::segment_capacity_for(payload_max)).next_multiple_of(segment::SEGMENT_HEADER_LEN)
}

/// Log settings. They may differ between members, and between restarts on the same directory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct WalOptions {
    /// Size of a new segment in bytes, from [`segment_bytes`]. Existing segments keep their size.
    pub segment_bytes: u64,
    /// Largest accepted payload in bytes; at most 256 MiB.
    pub payload_max: u32,
    /// Number of spares (preallocated empty segments), 1 to 8. Each takes `segment_bytes` of disk, and avoids a stall when a
    /// burst fills segments faster than they are created.
    pub spares: usize,
    /// Size limit of one write in bytes; the rest of the queue waits for the next write. A single frame always fits.
    pub batch_bytes: usize,
}

impl WalOptions {
    /// Default settings for a log bounded at `max_raft_state` bytes with payloads of at most `payload_max` bytes.
    pub fn new(max_raft_state: Option<u64>, payload_max: u32) -> Self {
        let segment_bytes = segment_bytes(max_raft_state, payload_max);
        Self { segment_bytes, payload_max, spares: 1, batch_bytes: 4 * 1024 * 1024 }
    }

    /// These settings with segments of about `segment_bytes`, for opening a log that [grows](crate::Wal::enable_segment_growth_up_to) to them.
    #[must_use]
    pub fn with_initial_segment_bytes(self, segment_bytes: u64) -> Self {
        let least = segment::segment_capacity_for(0);
        let segment_bytes = segment_bytes.min(self.segment_bytes).max(least);
        Self {
            segment_bytes: segment_bytes - segment_bytes % segment::SEGMENT_HEADER_LEN,
            payload_max: 0,
            ..self
        }
    }

    pub(crate) fn validate(&self) -> Result<(), OpenError> {
        let refuse = |what: String| Err(OpenError::Options { what });
        if self.payload_max > ENTRY_PAYLOAD_BYTES_MAX {
            return refuse(format!(
                "payload_max is {}, the limit is {ENTRY_PAYLOAD_BYTES_MAX} bytes",
                self.payload_max
            ));
        }
        let min = segment::segment_capacity_for(self.payload_max);
        let max = segment::SEGMENT_CAPACITY_MAX;
        if !(min..=max).contains(&self.segment_bytes)
            || !self.segment_bytes.is_multiple_of(segment::SEGMENT_HEADER_LEN)
        {
            let given = self.segment_bytes;
            return refuse(format!("segment_bytes is {given}, use a multiple of 4096 from {min} to {max}"));
        }
        if self.spares == 0 || self.spares > SPARE_SEGMENTS_MAX {
            return refuse(format!("spares is {}, use 1 to {SPARE_SEGMENTS_MAX}", self.spares));
        }
        Ok(())
    }
}
