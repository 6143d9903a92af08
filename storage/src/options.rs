//! The size settings of the write-ahead log, and their limits.
//!
//! The log is stored in preallocated files called *segments*. Compaction frees only whole segments, so a segment must
//! be small compared with the log's size bound. An entry is never split between files, so a segment must also fit the
//! largest entry.

use crate::error::OpenError;
use crate::segment;

/// The smallest segment size, in bytes, that [`segment_bytes`] chooses.
const SEGMENT_BYTES_MIN: u64 = 64 * 1024;
/// The largest segment size, in bytes, that [`segment_bytes`] chooses unless a single entry needs more.
const SEGMENT_BYTES_MAX: u64 = 16 * 1024 * 1024;
/// The number of segments into which the log's size bound is divided, so that compaction can free the log in parts.
const SEGMENTS_PER_LOG_BOUND: u64 = 4;
/// The default of [`WalOptions::batch_bytes`].
const DEFAULT_BATCH_BYTES: usize = 4 * 1024 * 1024;
/// The upper limit of [`WalOptions::spares`].
const SPARE_SEGMENTS_MAX: usize = 8;
/// The upper limit of [`WalOptions::payload_max`], in bytes.
pub(crate) const ENTRY_PAYLOAD_BYTES_MAX: u32 = 256 * 1024 * 1024;

/// Returns the segment size for a log that is bounded at `max_raft_state` bytes, or unbounded if that is `None`.
///
/// The size is a quarter of the bound, between 64 KiB and 16 MiB, but always enough for one entry of `payload_max`
/// bytes.
pub fn segment_bytes(max_raft_state: Option<u64>, payload_max: u32) -> u64 {
    let preferred = match max_raft_state {
        Some(bound) => (bound / SEGMENTS_PER_LOG_BOUND).clamp(SEGMENT_BYTES_MIN, SEGMENT_BYTES_MAX),
        None => SEGMENT_BYTES_MAX,
    };
    let needed = segment::segment_capacity_for(payload_max);
    preferred.max(needed).next_multiple_of(segment::SEGMENT_HEADER_LEN)
}

/// The settings of a log. They may differ between members, and between restarts on the same directory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct WalOptions {
    /// The size in bytes of a new segment file, see [`segment_bytes`]. Existing segments keep their size.
    pub segment_bytes: u64,
    /// The size in bytes of the largest payload that the log accepts, at most 256 MiB.
    pub payload_max: u32,
    /// The number of spares (preallocated empty segments), from 1 to 8. Each spare takes `segment_bytes` of disk space.
    /// More spares avoid a stall when a burst of writes fills segments faster than they are created.
    pub spares: usize,
    /// The size limit of one write, in bytes. The rest of the queue waits for the next write. A frame that exceeds the
    /// limit is written alone.
    pub batch_bytes: usize,
}

impl WalOptions {
    /// Returns the default settings for a log that is bounded at `max_raft_state` bytes, with payloads of at most
    /// `payload_max` bytes.
    pub fn new(max_raft_state: Option<u64>, payload_max: u32) -> Self {
        let segment_bytes = segment_bytes(max_raft_state, payload_max);
        Self { segment_bytes, payload_max, spares: 1, batch_bytes: DEFAULT_BATCH_BYTES }
    }

    /// Returns these settings with segments of about `segment_bytes`, for opening a log that starts small. The payload
    /// limit is 0 until [`enable_segment_growth_up_to`](crate::Wal::enable_segment_growth_up_to) installs the full
    /// settings.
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

    /// Checks that the settings are within their limits.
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
        let is_valid_size = (min..=max).contains(&self.segment_bytes)
            && self.segment_bytes.is_multiple_of(segment::SEGMENT_HEADER_LEN);
        if !is_valid_size {
            let given = self.segment_bytes;
            return refuse(format!("segment_bytes is {given}, use a multiple of 4096 from {min} to {max}"));
        }

        if self.spares == 0 || self.spares > SPARE_SEGMENTS_MAX {
            return refuse(format!("spares is {}, use 1 to {SPARE_SEGMENTS_MAX}", self.spares));
        }

        Ok(())
    }
}
