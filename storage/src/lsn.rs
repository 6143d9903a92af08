//! Log sequence numbers (LSNs): a segment id and a file offset, packed into one monotonically increasing number.

use std::fmt;

/// A segment's number: from 1, in write order, below [`crate::segment::SEGMENT_ID_LIMIT`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct SegmentId(pub(crate) u64);

impl SegmentId {
    pub(crate) const FIRST: Self = Self(1);

    pub(crate) const fn plus(self, count: u64) -> Self {
        Self(self.0 + count)
    }

    /// The LSN of `offset` in this segment. [`crate::segment`] ensures that id and offset are both below 2^32.
    pub(crate) const fn at(self, offset: u64) -> Lsn {
        Lsn((self.0 << 32) | (offset & 0xFFFF_FFFF))
    }
}

impl fmt::Display for SegmentId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// A log sequence number: the segment id in the upper 32 bits, the file offset in the lower 32.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Lsn(pub u64);

impl Lsn {
    pub(crate) const fn segment_id(self) -> SegmentId {
        SegmentId(self.0 >> 32)
    }

    /// The segment id.
    pub const fn segment(self) -> u64 {
        self.segment_id().0
    }

    /// The byte offset in the segment file.
    pub const fn offset(self) -> u64 {
        self.0 & 0xFFFF_FFFF
    }
}

/// `segment:offset`.
impl fmt::Display for Lsn {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{}", self.segment(), self.offset())
    }
}
