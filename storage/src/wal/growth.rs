//! The size of the next segment, and when it is created.
//!
//! By default every segment has [`WalOptions::segment_bytes`], and the spares are created at once. A *growing* log begins with a
//! small segment, doubles the size with each new one, and creates a spare only when the active segment is about to fill up. So a
//! short run with few writes creates no file.

use std::ops::RangeInclusive;

use super::{NoSpaceState, VOTE_RESERVE_BYTES, Wal};
use crate::error::OpenError;
use crate::fs::Fs;
use crate::options::WalOptions;
use crate::segment::{SEGMENT_CAPACITY_MIN, SEGMENT_HEADER_LEN};

/// A growing log wants a spare at the latest when its active segment has this little room.
const SPARE_TRIGGER_ROOM_BYTES: u64 = 2 * VOTE_RESERVE_BYTES;

/// A hard state, a no-op and a configuration of one member, each with its witness, take less than this.
const ELECTION_RESERVE_BYTES: u64 = 1_024;

#[derive(Clone, Copy, Debug)]
pub(super) struct SegmentSizeDoubling {
    /// The size of the smallest segment.
    pub(super) least: u64,
    /// The bytes that the log had written when it last shrank. What it has written since predicts what it will write.
    pub(super) since: u64,
}

impl<F: Fs> Wal<F> {
    /// Lets the segments double in size, from that with which the log was opened up to that of `options`, which replace the
    /// log's. Queued frames that need a larger segment get one. Open the log with [`WalOptions::with_initial_segment_bytes`].
    ///
    /// # Errors
    /// [`OpenError::Options`], or the disk does not tell its free space.
    pub fn enable_segment_growth_up_to(&mut self, options: WalOptions) -> Result<(), OpenError> {
        options.validate()?;
        let least = self.options.segment_bytes.min(options.segment_bytes);
        self.growth = Some(SegmentSizeDoubling { least, since: self.counters.bytes });
        self.options = options;
        self.free =
            self.fs.available_space(&self.dir).map_err(OpenError::io("get the free space of", &self.dir))?;
        Ok(())
    }

    /// Whether the frames of an election fit the files that the log has now.
    pub fn has_room_for_election(&self) -> bool {
        self.room() >= ELECTION_RESERVE_BYTES || !self.spares.is_empty()
    }

    /// Whether the log is to have its spares now.
    pub(super) fn wants_spare(&self) -> bool {
        let Some(SegmentSizeDoubling { since, .. }) = self.growth else { return true };
        let expected = 2 * (self.counters.bytes - since) + self.queue.bytes() + SPARE_TRIGGER_ROOM_BYTES;
        // Only a new spare shows that a full disk has room again.
        self.room() < expected || self.no_space != NoSpaceState::Fine || self.is_reclaim_rotation_requested()
    }

    /// The sizes that the next spare may have: the end of the range, or less if the disk is short of space.
    pub(super) fn next_capacity(&self) -> RangeInclusive<u64> {
        let most = self.options.segment_bytes;
        let Some(SegmentSizeDoubling { least, .. }) = self.growth else { return most..=most };
        let waiting = if self.queue.bytes() > self.room() { self.queue.bytes() } else { 0 };
        let needed = (SEGMENT_CAPACITY_MIN + waiting).next_multiple_of(SEGMENT_HEADER_LEN).clamp(least, most);
        let last = self.spares.back().map_or(self.active.header.capacity, |spare| spare.header.capacity);
        let doubled = if self.is_reclaim_rotation_requested() {
            least
        } else {
            (2 * last).next_multiple_of(SEGMENT_HEADER_LEN)
        };
        needed..=doubled.clamp(needed, most)
    }

    /// The size of the smallest segment that this log creates.
    pub(super) fn capacity_min(&self) -> u64 {
        self.growth.map_or(self.options.segment_bytes, |growth| growth.least)
    }
}

/// The size of a new spare on a disk with `free` bytes. It takes more than a quarter of them only if it must: a snapshot needs
/// space too.
pub(super) fn capacity_within(sizes: &RangeInclusive<u64>, free: u64) -> u64 {
    (free / 4 / SEGMENT_HEADER_LEN * SEGMENT_HEADER_LEN).clamp(*sizes.start(), *sizes.end())
}
