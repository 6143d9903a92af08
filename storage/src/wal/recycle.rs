//! The pool of purged segments that are kept for reuse, so that a log in steady state writes no zeros.
//!
//! A kept file is a temporary file: dropping it unlinks it, and so does the next open after a crash. Maintenance do all the I/O.
//!
//! Only segments that this writer sealed are kept. One that recovery found sealed may still be mapped by a [`SealedSegment`] of
//! an earlier open, which nothing here can see.

use std::collections::VecDeque;
use std::sync::Weak;
use std::sync::atomic::{Ordering, fence};

use super::{AMPLE_SPACE_SEGMENTS, Wal};
use crate::fs::Fs;
use crate::lsn::SegmentId;
use crate::segment::SegmentHeader;
use crate::segment::sealed::SealedSegment;

/// Each kept file holds a descriptor. Purged segments beyond this number are unlinked.
const RECYCLABLE_SEGMENTS_MAX: u64 = 64;

/// A segment that this writer sealed.
#[derive(Clone)]
pub(super) struct SealedRecycleCandidate {
    pub(super) header: SegmentHeader,
    mapping: Weak<()>,
}

impl SealedRecycleCandidate {
    fn is_unmapped(&self) -> bool {
        let unmapped = self.mapping.strong_count() == 0;
        // The last reader's accesses come before the writes that follow.
        fence(Ordering::Acquire);
        unmapped
    }
}

/// A purged segment whose old name is durably gone.
pub(super) struct RecyclableSegment<F: Fs> {
    pub(super) used: SealedRecycleCandidate,
    pub(super) file: F::Temp,
}

/// Where the file of the next spare comes from.
pub(super) enum SpareSegmentSource<F: Fs> {
    /// A new file, filled with zeros.
    New,
    /// A kept file that nothing maps.
    Recycled(RecyclableSegment<F>),
    /// A new file, in place of a kept one that cannot be used. That one is unlinked first, so keeping never adds a file.
    Replacing(RecyclableSegment<F>),
}

/// The segments that a purge keeps, if the disk has `free_min` bytes free.
pub(super) struct RecyclePlan {
    pub(super) segments: Vec<SealedRecycleCandidate>,
    pub(super) free_min: u64,
}

pub(super) struct SegmentRecyclePool<F: Fs> {
    /// 0 turns recycling off.
    bytes_max: u64,
    /// Sealed and not purged yet, oldest first.
    sealed: Vec<SealedRecycleCandidate>,
    /// Oldest first.
    kept: VecDeque<RecyclableSegment<F>>,
    /// Space is short: all kept files are to be unlinked.
    releasing: bool,
}

impl<F: Fs> SegmentRecyclePool<F> {
    pub(super) fn new() -> Self {
        Self { bytes_max: 0, sealed: Vec::new(), kept: VecDeque::new(), releasing: false }
    }

    /// Bytes of the kept files.
    pub(super) fn bytes(&self) -> u64 {
        self.kept.iter().map(|kept| kept.used.header.capacity).sum()
    }

    pub(super) fn on_sealed(&mut self, header: SegmentHeader, segment: &SealedSegment) {
        self.sealed.push(SealedRecycleCandidate { header, mapping: segment.weak_mapping_token() });
    }

    /// Records a purge that left no segment before `start`.
    pub(super) fn on_purged(&mut self, start: SegmentId, kept: Vec<RecyclableSegment<F>>) {
        self.sealed.retain(|used| used.header.id >= start);
        self.kept.extend(kept);
    }

    /// Takes the source of a spare of `capacity` bytes.
    pub(super) fn take_spare_source(&mut self, capacity: u64) -> SpareSegmentSource<F> {
        let usable =
            |kept: &RecyclableSegment<F>| kept.used.header.capacity == capacity && kept.used.is_unmapped();
        match self.kept.iter().position(usable).and_then(|at| self.kept.remove(at)) {
            Some(kept) => SpareSegmentSource::Recycled(kept),
            None => self.kept.pop_front().map_or(SpareSegmentSource::New, SpareSegmentSource::Replacing),
        }
    }

    /// Takes the files that are to be unlinked now, if there are any.
    pub(super) fn take_surplus(&mut self) -> Option<VecDeque<RecyclableSegment<F>>> {
        let all = std::mem::take(&mut self.releasing) || self.bytes() > self.bytes_max;
        (all && !self.kept.is_empty()).then(|| std::mem::take(&mut self.kept))
    }
}

impl<F: Fs> Wal<F> {
    /// Keeps up to `bytes_max` bytes of purged segments, and makes spares of them instead of filling new files with zeros. That
    /// halves the bytes that the log writes. The default is 0, which keeps nothing.
    ///
    /// No segment file is added while one is kept, so there are never more of them than the log has needed at once. A file is
    /// reused only after its [`SealedSegment`] is dropped. A nearly full disk keeps nothing, nor does a file system without
    /// [`Fs::retire`].
    pub fn recycle_segments(&mut self, bytes_max: u64) {
        self.pool.bytes_max = bytes_max;
    }

    /// Has a maintenance job unlink the segments that are kept for reuse. Call it when another file, such as a snapshot, finds no space.
    /// Later purges keep segments again if the disk has room.
    pub fn release_kept_segments(&mut self) {
        self.pool.releasing = true;
    }

    /// Free bytes below which no segment is kept: plenty for the log, and room for a snapshot of twice the current size.
    pub(super) fn recycle_reserve(&self) -> u64 {
        let snapshot = self.written.snapshot.map_or(0, |snapshot| snapshot.length);
        (AMPLE_SPACE_SEGMENTS * self.options.segment_bytes).saturating_add(snapshot.saturating_mul(2))
    }

    /// What a purge of the segments before `start` keeps.
    pub(super) fn plan_segment_recycling(&self, start: SegmentId) -> RecyclePlan {
        let SegmentRecyclePool { bytes_max, sealed, kept, .. } = &self.pool;
        let capacity = self.options.segment_bytes;
        let room = (bytes_max / capacity).min(RECYCLABLE_SEGMENTS_MAX).saturating_sub(kept.len() as u64);
        let fit = sealed.iter().filter(|used| used.header.id < start && used.header.capacity == capacity);
        RecyclePlan { segments: fit.take(room as usize).cloned().collect(), free_min: self.recycle_reserve() }
    }
}
