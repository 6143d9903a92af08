//! Reuses the files of purged segments, so that a log in steady state writes no zeros.
//!
//! The log is stored in files called *segments*. A full segment is *sealed*, and readers then map it into memory as a
//! [`SealedSegment`]. The log continues in a *spare*, an empty segment that was prepared in advance. A new spare must
//! be filled with zeros, which doubles the bytes that the log writes. A recycled file needs only a new header.
//!
//! The *pool*, a [`SegmentRecyclePool`], follows each file through these steps:
//!
//! 1. The writer seals a full segment, and the pool notes it as a [`SealedRecycleCandidate`].
//! 2. A snapshot covers the segment. The *purge* that would unlink it renames it to a temporary name instead, and the
//!    pool *keeps* it as a [`RecyclableSegment`].
//! 3. When the log needs a spare and no reader maps the file any more, the file gets a new header and a new name.
//!
//! This module only keeps track of the files, and maintenance jobs do all the I/O. A kept file is a temporary file, so
//! dropping it unlinks it, as does the next open after a crash.
//!
//! Only segments that this writer sealed are kept. A segment that recovery found sealed may still be mapped by a
//! [`SealedSegment`] of an earlier open, which this writer cannot see.

use std::collections::VecDeque;
use std::sync::Weak;
use std::sync::atomic::{Ordering, fence};

use super::{AMPLE_SPACE_SEGMENTS, Wal};
use crate::fs::Fs;
use crate::lsn::SegmentId;
use crate::segment::SegmentHeader;
use crate::segment::sealed::SealedSegment;

/// The largest number of kept files, because each holds a file descriptor. Further purged segments are unlinked.
const RECYCLABLE_SEGMENTS_MAX: u64 = 64;

/// Segments are kept only if the disk has space for a snapshot of this many times the current snapshot's size.
const SNAPSHOT_RESERVE_FACTOR: u64 = 2;

/// A segment that this writer sealed, and whose file may therefore be recycled.
#[derive(Clone)]
pub(super) struct SealedRecycleCandidate {
    /// The file's header, which gives the segment's id and the file's size (`capacity`).
    pub(super) header: SegmentHeader,
    /// A reference that dies when the segment's [`SealedSegment`] is dropped.
    mapping: Weak<()>,
}

impl SealedRecycleCandidate {
    /// Returns whether the last reader has unmapped the file, so that it may be overwritten.
    fn is_unmapped(&self) -> bool {
        let unmapped = self.mapping.strong_count() == 0;
        // Order the last reader's accesses before the writes that will follow.
        fence(Ordering::Acquire);
        unmapped
    }
}

/// A purged segment that is kept for reuse. Its old name is durably gone.
pub(super) struct RecyclableSegment<F: Fs> {
    /// The segment that the file last held.
    pub(super) used: SealedRecycleCandidate,
    /// The file, under its temporary name. Dropping it unlinks the file.
    pub(super) file: F::Temp,
}

/// Where the file of the next spare comes from.
pub(super) enum SpareSegmentSource<F: Fs> {
    /// A new file, filled with zeros.
    New,
    /// A kept file that no reader maps.
    Recycled(RecyclableSegment<F>),
    /// A new file that replaces an unusable kept file. The kept file is unlinked first, so that keeping files never
    /// increases their number.
    Replacing(RecyclableSegment<F>),
}

/// The segments that a purge should keep for reuse.
pub(super) struct RecyclePlan {
    pub(super) segments: Vec<SealedRecycleCandidate>,
    /// The purge keeps nothing if the disk has fewer free bytes than this.
    pub(super) free_min: u64,
}

/// The segments that are kept for reuse, and the candidates for that.
pub(super) struct SegmentRecyclePool<F: Fs> {
    /// The limit on the total size of the kept files, in bytes. A limit of 0 turns recycling off.
    bytes_max: u64,
    /// The segments that are sealed but not purged yet, oldest first.
    sealed: Vec<SealedRecycleCandidate>,
    /// The purged segments that are kept, oldest first.
    kept: VecDeque<RecyclableSegment<F>>,
    /// Whether all kept files should be unlinked, because their space is needed.
    releasing: bool,
}

impl<F: Fs> SegmentRecyclePool<F> {
    pub(super) fn new() -> Self {
        Self { bytes_max: 0, sealed: Vec::new(), kept: VecDeque::new(), releasing: false }
    }

    /// Returns the total size of the kept files, in bytes.
    pub(super) fn bytes(&self) -> u64 {
        self.kept.iter().map(|kept| kept.used.header.capacity).sum()
    }

    /// Notes a segment that the writer has just sealed as a candidate for reuse.
    pub(super) fn on_sealed(&mut self, header: SegmentHeader, segment: &SealedSegment) {
        self.sealed.push(SealedRecycleCandidate { header, mapping: segment.weak_mapping_token() });
    }

    /// Records a purge that left no segment before `start`, and adds the files that it has kept.
    pub(super) fn on_purged(&mut self, start: SegmentId, kept: Vec<RecyclableSegment<F>>) {
        self.sealed.retain(|used| used.header.id >= start);
        self.kept.extend(kept);
    }

    /// Chooses the source for a spare of `capacity` bytes, and takes the kept file for it, if any, out of the pool.
    pub(super) fn take_spare_source(&mut self, capacity: u64) -> SpareSegmentSource<F> {
        let usable =
            |kept: &RecyclableSegment<F>| kept.used.header.capacity == capacity && kept.used.is_unmapped();
        let position = self.kept.iter().position(usable);
        let recycled = position.and_then(|at| self.kept.remove(at));
        if let Some(kept) = recycled {
            return SpareSegmentSource::Recycled(kept);
        }

        match self.kept.pop_front() {
            Some(unusable) => SpareSegmentSource::Replacing(unusable),
            None => SpareSegmentSource::New,
        }
    }

    /// Takes all kept files out of the pool, if their release was requested or if they exceed the limit. The caller
    /// unlinks them.
    pub(super) fn take_surplus(&mut self) -> Option<VecDeque<RecyclableSegment<F>>> {
        let should_release = self.releasing || self.bytes() > self.bytes_max;
        self.releasing = false;
        if !should_release || self.kept.is_empty() {
            return None;
        }
        Some(std::mem::take(&mut self.kept))
    }
}

impl<F: Fs> Wal<F> {
    /// Keeps up to `bytes_max` bytes of purged segments, and reuses them as spares instead of filling new files with
    /// zeros. That halves the bytes that the log writes. The default is 0, which keeps nothing.
    ///
    /// No segment file is added while a file is kept, so there are never more files than the log has needed at once. A
    /// file is reused only after its [`SealedSegment`] is dropped. Nothing is kept on a nearly full disk, or on a file
    /// system without [`Fs::retire`].
    pub fn recycle_segments(&mut self, bytes_max: u64) {
        self.pool.bytes_max = bytes_max;
    }

    /// Requests a maintenance job that unlinks the segments which are kept for reuse. Call this when another file, such
    /// as a snapshot, finds no space. Later purges keep segments again if the disk has enough free space.
    pub fn release_kept_segments(&mut self) {
        self.pool.releasing = true;
    }

    /// Returns the free disk space, in bytes, below which no segment is kept. It allows for plenty of new segments, and
    /// for a snapshot of twice the current size.
    pub(super) fn recycle_reserve(&self) -> u64 {
        let snapshot = self.written.snapshot.map_or(0, |snapshot| snapshot.length);
        let for_segments = AMPLE_SPACE_SEGMENTS * self.options.segment_bytes;
        for_segments.saturating_add(snapshot.saturating_mul(SNAPSHOT_RESERVE_FACTOR))
    }

    /// Chooses which segments a purge should keep, among those that it removes: the segments before `start`. Only files
    /// of the current segment size qualify, and only as many as the pool's limits allow.
    pub(super) fn plan_segment_recycling(&self, start: SegmentId) -> RecyclePlan {
        let SegmentRecyclePool { bytes_max, sealed, kept, .. } = &self.pool;
        let capacity = self.options.segment_bytes;
        let files_max = (bytes_max / capacity).min(RECYCLABLE_SEGMENTS_MAX);
        let free_slots = files_max.saturating_sub(kept.len() as u64);

        let reusable =
            sealed.iter().filter(|used| used.header.id < start && used.header.capacity == capacity);
        let segments = reusable.take(free_slots as usize).cloned().collect();
        RecyclePlan { segments, free_min: self.recycle_reserve() }
    }
}
