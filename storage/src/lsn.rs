//! Log sequence numbers (LSNs), which locate a byte in the write-ahead log.
//!
//! The log is stored in numbered files called *segments*. An LSN packs a segment's id and an offset in that file into
//! one `u64`. Segments are written in the order of their ids, so of two LSNs the greater one lies later in the log.

use std::fmt;

/// The number of a segment file. Ids count from 1 in write order, and stay below [`crate::segment::SEGMENT_ID_LIMIT`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct SegmentId(pub(crate) u64);

impl SegmentId {
    /// The id of a new log's first segment.
    pub(crate) const FIRST: Self = Self(1);

    /// Returns the id of the segment that comes `count` segments after this segment.
    pub(crate) const fn plus(self, count: u64) -> Self {
        Self(self.0 + count)
    }

    /// Returns the LSN of `offset` in this segment. [`crate::segment`] ensures that id and offset are both below 2^32.
    pub(crate) const fn at(self, offset: u64) -> Lsn {
        Lsn((self.0 << 32) | (offset & 0xFFFF_FFFF))
    }
}

impl fmt::Display for SegmentId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// A log sequence number, which locates a byte in the log. The upper 32 bits hold the id of a segment file, and the
/// lower 32 bits an offset in that file.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Lsn(pub u64);

impl Lsn {
    pub(crate) const fn segment_id(self) -> SegmentId {
        SegmentId(self.0 >> 32)
    }

    /// Returns the segment id.
    pub const fn segment(self) -> u64 {
        self.segment_id().0
    }

    /// Returns the byte offset in the segment file.
    pub const fn offset(self) -> u64 {
        self.0 & 0xFFFF_FFFF
    }
}

/// Formats the LSN as `segment:offset`.
impl fmt::Display for Lsn {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{}", self.segment(), self.offset())
    }
}
