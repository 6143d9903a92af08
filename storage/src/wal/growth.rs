//! Decides how large the log's next segment file is, and when it is created.
//!
//! By default every segment has [`WalOptions::segment_bytes`], and the *spares* (preallocated empty segments) are
//! created at once. That is wasteful for a short run with few writes. A *growing* log therefore begins with a small
//! segment, doubles the size with each new segment, and creates a spare only when the active segment is about to fill
//! up. A short run then creates no file at all.
//!
//! For example, a log that is opened with segments of 64 KiB and may grow to 1 MiB continues in segments of 128, 256
//! and 512 KiB, and then stays at 1 MiB.
//!
//! The *active* segment is the one being written, and `Wal::room` returns its *free* bytes, which frames can fill. A
//! *frame* is one record of the log. A *reclaim rotation* is a move to a new, small segment that the log's owner has
//! requested in order to shrink the log ([`super::reclaim`]).

use std::ops::RangeInclusive;

use super::{NoSpaceState, VOTE_RESERVE_BYTES, Wal};
use crate::error::OpenError;
use crate::fs::Fs;
use crate::options::WalOptions;
use crate::segment::{SEGMENT_CAPACITY_MIN, SEGMENT_HEADER_LEN};

/// A growing log requests a spare at the latest when fewer than this many bytes are free in its active segment. That is
/// twice the reserve for votes, so the request comes before entries are refused.
const SPARE_TRIGGER_FREE_BYTES: u64 = 2 * VOTE_RESERVE_BYTES;

/// An upper bound on the bytes that an election writes: the term and vote, the leader's empty entry, and a
/// configuration of one member, each followed by the frame that records its sync.
const ELECTION_RESERVE_BYTES: u64 = 1_024;

/// A growing log expects to write this many times the bytes that it has recently written.
const EXPECTED_WRITES_FACTOR: u64 = 2;

/// A new spare takes at most the free disk space divided by this number, unless the queued frames need more,
/// or even the smallest size that a segment may have is larger.
const FREE_SPACE_DIVISOR: u64 = 4;

/// The state of a growing log.
#[derive(Clone, Copy, Debug)]
pub(super) struct SegmentSizeDoubling {
    /// The size of the smallest segment, in bytes.
    pub(super) smallest: u64,
    /// The size in bytes at which doubling ends. Only queued frames that need more get a larger segment.
    pub(super) doubled_max: u64,
    /// The log's count of written bytes when growth was enabled, or when space was last reclaimed. The bytes written
    /// since then predict how much more the log will write.
    pub(super) since: u64,
}

impl<F: Fs> Wal<F> {
    /// Lets each new segment double in size, from the size with which the log was opened up to the size in `options`.
    /// Queued frames that need a larger segment get one sooner. `options` replaces the log's settings.
    ///
    /// Open the log with [`WalOptions::with_initial_segment_bytes`] before calling this.
    ///
    /// # Errors
    /// [`OpenError::Options`] for invalid settings, or an I/O error if the free disk space cannot be measured.
    pub fn enable_segment_growth_up_to(&mut self, options: WalOptions) -> Result<(), OpenError> {
        options.validate()?;

        let smallest = self.options.segment_bytes.min(options.segment_bytes);
        let doubled_max = options.segment_bytes;
        self.growth = Some(SegmentSizeDoubling { smallest, doubled_max, since: self.counters.bytes });
        self.options = options;

        self.free =
            self.fs.available_space(&self.dir).map_err(OpenError::io("get the free space of", &self.dir))?;
        Ok(())
    }

    /// Ends the doubling of a growing log at about `bytes`. The full size must hold the largest entry, which may be too
    /// much for a small disk.
    #[doc(hidden)]
    pub fn limit_segment_doubling(&mut self, bytes: u64) {
        if let Some(growth) = &mut self.growth {
            growth.doubled_max = bytes;
        }
    }

    /// Returns whether the frames of an election fit into the log's existing files.
    pub fn has_room_for_election(&self) -> bool {
        self.room() >= ELECTION_RESERVE_BYTES || !self.spares.is_empty()
    }

    /// Returns whether the log needs its spares now. A log that does not grow always needs them.
    pub(super) fn wants_spare(&self) -> bool {
        let Some(SegmentSizeDoubling { since, .. }) = self.growth else { return true };

        // Predict the coming writes from the past ones, and add the frames that are queued already.
        let recently_written = self.counters.bytes - since;
        let expected =
            EXPECTED_WRITES_FACTOR * recently_written + self.queue.bytes() + SPARE_TRIGGER_FREE_BYTES;
        let is_about_to_fill = self.room() < expected;

        // Only the creation of a spare shows that a full disk has free space again.
        let was_disk_full = self.no_space != NoSpaceState::Fine;
        is_about_to_fill || was_disk_full || self.is_reclaim_rotation_requested()
    }

    /// Returns the range of sizes for the next spare. The spare gets the largest size, unless the disk is short of
    /// space.
    pub(super) fn next_capacity(&self) -> RangeInclusive<u64> {
        let largest = self.options.segment_bytes;
        let Some(SegmentSizeDoubling { smallest, doubled_max, .. }) = self.growth else {
            return largest..=largest;
        };

        // The segment must fit the queued frames, if the active segment cannot take them all. Every size is a whole
        // number of blocks, each as long as the segment's header.
        let waiting = if self.queue.bytes() > self.room() { self.queue.bytes() } else { 0 };
        let needed =
            (SEGMENT_CAPACITY_MIN + waiting).next_multiple_of(SEGMENT_HEADER_LEN).clamp(smallest, largest);

        // Double the size of the newest segment, unless the caller wants to shrink the log.
        let newest = match self.spares.back() {
            Some(spare) => spare.header.capacity,
            None => self.active.header.capacity,
        };
        let preferred = if self.is_reclaim_rotation_requested() {
            smallest
        } else {
            (2 * newest).min(doubled_max).next_multiple_of(SEGMENT_HEADER_LEN)
        };

        needed..=preferred.clamp(needed, largest)
    }

    /// Returns the size in bytes of the smallest segment that this log creates.
    pub(super) fn capacity_min(&self) -> u64 {
        self.growth.map_or(self.options.segment_bytes, |growth| growth.smallest)
    }
}

/// Picks one of `sizes` for a new spare on a disk with `free` bytes. The spare takes more than a quarter of the free
/// space only if it must, because a snapshot needs space too.
pub(super) fn capacity_within(sizes: &RangeInclusive<u64>, free: u64) -> u64 {
    let affordable_blocks = free / FREE_SPACE_DIVISOR / SEGMENT_HEADER_LEN;
    (affordable_blocks * SEGMENT_HEADER_LEN).clamp(*sizes.start(), *sizes.end())
}
