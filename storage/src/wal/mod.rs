//! The writer of the write-ahead log. It queues batches, group-commits as many as fit with one write and one fdatasync, and
//! reports what is durable.
//!
//! One thread owns the log. Preallocating segments (*spares*) and deleting compacted ones (a *purge*) are [`WalMaintenanceJob`]s that any
//! thread may run, so a segment rotation costs the writer no more than any other batch. Invariants:
//!
//! 1. `durable` advances in one place, after a successful fdatasync, and only over the bytes that it covered.
//! 2. Before a batch is reported durable, a *witness* is written (not synced) after it: a frame that records the sync, SYNCED or
//!    the next segment's OPEN. So a killed process leaves no acknowledged byte without a witness.
//! 3. After every frame there is room for SYNCED and SEAL.
//! 4. The first failed write or sync is fatal, except for an in-place write that finds no space, as it can on a copy-on-write
//!    file system. Those bytes were neither synced nor acknowledged, and the retry writes the same bytes at the same offset. So
//!    any part of them that a crash leaves is an ordinary torn tail.

mod growth;
mod latch;
mod maintenance;
mod pace;
mod queue;
mod reclaim;
mod recycle;
mod stats;
mod upkeep;
mod write;

use std::collections::VecDeque;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};

pub(crate) use latch::FailureLatch;
pub use maintenance::{WalMaintenanceJob, WalMaintenanceOutcome};
pub(crate) use pace::WalMaintenanceProgress;
pub use reclaim::{SpaceReclaimOutcome, SpaceReclaimStep};
pub use stats::{Stats, WalCounters};

use crate::error::StoreError;
use crate::fs::Fs;
use crate::held::HeldFiles;
use crate::lsn::{Lsn, SegmentId};
use crate::node_file::{DataDirFormat, NodeFile};
use crate::options::{ENTRY_PAYLOAD_BYTES_MAX, WalOptions};
use crate::record::ChecksumSeed;
use crate::segment::sealed::{EntryOffsetTable, SealedSegment};
use crate::segment::{self, IoFailure, SEGMENT_HEADER_LEN, SegmentHeader};
use crate::snapshot::SnapshotError;
use crate::state::LogState;
use crate::types::{Batch, ClusterId, DiskId, Entry, Index, Position};
use growth::SegmentSizeDoubling;
use queue::WalWriteQueue;
use reclaim::SpaceReclaimState;
use recycle::SegmentRecyclePool;
use upkeep::Upkeep;
use write::PendingWalWrite;

/// A disk with room for this many more segments is not nearly full: no node accepts more than that before it writes.
const AMPLE_SPACE_SEGMENTS: u64 = 8;
/// Bytes reserved for hard states and no-ops once the log accepts no other entries: enough for a few dozen elections.
const VOTE_RESERVE_BYTES: u64 = 4096;

/// A write-ahead log, open for writing. Dropping it releases the directory at once and without flushing, as a kill would. For a
/// clean shutdown, call [`Wal::close`] first.
pub struct Wal<F: Fs> {
    fs: F,
    dir: PathBuf,
    options: WalOptions,
    /// `None`: all new segments have one size.
    growth: Option<SegmentSizeDoubling>,
    reclaiming: Option<SpaceReclaimState>,
    /// The first payload byte of entries that require [`DataDirFormat::Configurations`].
    keep: Option<u8>,
    /// The format that one of those entries announces.
    announced_by: fn(&[u8]) -> DataDirFormat,
    /// The newest format that an entry has required in this segment. Each segment checks NODE again, in case an upgrade failed.
    format: DataDirFormat,
    disk: DiskId,
    node_at_open: NodeFile,
    held: HeldFiles,
    /// `None`: files that are deleted stay so.
    upkeep: Option<Upkeep>,
    latch: FailureLatch,
    active: ActiveSegment<F>,
    /// The segments that recovery would replay, oldest first, the active one last.
    live: VecDeque<LiveSegment>,
    /// Preallocated segments, with consecutive ids that follow the active segment's.
    spares: VecDeque<SpareSegment<F>>,
    /// Spares that an earlier run left or this one gave up, with their sizes. Each is unlinked, or recreated before it is used.
    stale: Vec<(SegmentId, u64)>,
    /// Purged segments that are kept for reuse.
    pool: SegmentRecyclePool<F>,
    queue: WalWriteQueue,
    /// The state after the last frame that left the queue.
    written: LogState,
    /// The state after the last frame that is durable and has its witness. Purges are based on it.
    settled: LogState,
    /// A write that found no space and must be retried.
    unfinished: Option<PendingWalWrite>,
    /// Every frame before this LSN is durable.
    durable: Lsn,
    /// The witness after `durable` is not synced yet.
    unsynced_witness: bool,
    /// Reused for every write. Belongs to the unfinished one, if there is one.
    buffer: Vec<u8>,
    running_maintenance_job: Option<maintenance::WalMaintenanceKind>,
    progress: Arc<WalMaintenanceProgress>,
    /// The number of maintenance job steps that [`Wal::has_maintenance_progressed`] has reported.
    steps_reported: u64,
    no_space: NoSpaceState,
    /// Free bytes on the disk after the last spare was created, kept segments counted as free; 0 before the first.
    free: u64,
    /// The last purge found no space to unlink; the next one waits for [`Wal::retry_maintenance`].
    purge_waits: bool,
    /// A maintenance job met a transient resource shortage; all maintenance jobs wait for [`Wal::retry_maintenance`].
    is_maintenance_deferred: bool,
    /// Snapshot files below this position have been unlinked.
    swept: Position,
    counters: WalCounters,
    /// Shared with maintenance jobs, so that the directory stays locked until a running maintenance job has finished.
    lock: Arc<Mutex<F::Lock>>,
}

/// The segment being written.
pub(crate) struct ActiveSegment<F: Fs> {
    pub(crate) header: SegmentHeader,
    pub(crate) path: PathBuf,
    pub(crate) file: F::File,
    pub(crate) seed: ChecksumSeed,
    /// The offset of the next frame.
    pub(crate) offset: u64,
    pub(crate) table: EntryOffsetTable,
    /// Bytes of the largest frame written since the segment became active.
    pub(crate) largest: u64,
    /// The segment has a SNAPSHOT record, so rotating early lets the segments before it be purged.
    pub(crate) holds_snapshot: bool,
    /// The offset from which recovery has left the segment to be zeroed, before the log gets there.
    pub(crate) unrepaired_from: Option<u64>,
}

/// What purging needs to know of a segment.
#[derive(Clone, Copy, Debug)]
pub(crate) struct LiveSegment {
    pub(crate) id: SegmentId,
    pub(crate) bytes: u64,
    /// The log's last index at the start of the segment.
    pub(crate) before: Index,
}

impl LiveSegment {
    fn open_record_lsn(&self) -> Lsn {
        self.id.at(SEGMENT_HEADER_LEN)
    }
}

/// An empty segment, durable under its name.
pub(crate) struct SpareSegment<F: Fs> {
    header: SegmentHeader,
    file: F::File,
}

/// Whether the last attempt to create a spare found disk space.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum NoSpaceState {
    Fine,
    /// No space; the next attempt waits for [`Wal::retry_maintenance`] or a purge.
    Wait,
    /// No space; a retry is allowed now.
    Retry,
}

/// A shared handle on the directory's lock, see [`Wal::guard`].
pub struct DirGuard<F: Fs> {
    fs: F,
    dir: PathBuf,
    disk: DiskId,
    pub(crate) held: HeldFiles,
    _lock: Arc<Mutex<F::Lock>>,
}

impl<F: Fs> DirGuard<F> {
    /// Checks that the directory at the path is still the one that was locked. Call it before renaming a file into place.
    ///
    /// # Errors
    /// The directory was replaced, or its identity cannot be read.
    pub fn check(&self) -> io::Result<()> {
        self.check_same_directory().map_err(|failed| failed.source)
    }

    pub(crate) fn check_same_directory(&self) -> Result<(), IoFailure> {
        self.held.check_same_directory(&self.fs, &self.dir, self.disk)
    }

    /// Has the small file `name` written again with `content` if another program deletes it.
    #[doc(hidden)]
    pub fn hold_small_file(&self, name: &str, content: Vec<u8>) {
        self.held.hold(name.into(), Arc::new(bytes::Bytes::from(content)));
    }

    /// Runs `replace`, which gives the small file `name` this `content`, and then [holds](Self::hold_small_file) that.
    ///
    /// # Errors
    /// Those of `replace`.
    #[doc(hidden)]
    pub fn replace_small_file(
        &self,
        name: &str,
        content: &[u8],
        replace: impl FnOnce() -> io::Result<()>,
    ) -> io::Result<()> {
        let _naming = self.held.lock_naming();
        replace().inspect(|()| self.hold_small_file(name, content.into()))
    }

    /// Upgrades the directory to at least `format` now, as [`Wal::set_format_upgrade_callback`] does before an entry.
    ///
    /// # Errors
    /// The disk has failed, or the directory was replaced.
    pub fn upgrade_directory_format(&self, format: DataDirFormat) -> Result<(), SnapshotError> {
        self.held
            .raise_format(&self.fs, &self.dir, self.disk, format)
            .map_err(|IoFailure { op, path, source, .. }| SnapshotError::Io { op, path, source })
    }

    /// Gives the directory to another cluster, durably. The log must have neither an entry nor a snapshot. `false`: there is no
    /// space or no file descriptor for that now, and nothing has changed.
    ///
    /// # Errors
    /// The disk has failed, or the directory was replaced.
    #[doc(hidden)]
    pub fn set_cluster(&self, cluster: ClusterId) -> io::Result<bool> {
        match self.held.set_cluster(&self.fs, &self.dir, self.disk, cluster) {
            Ok(()) => Ok(true),
            Err(failed) if failed.directory_unknown => Err(failed.source),
            Err(failed) if failed.lacks_space() || maintenance::is_transient_shortage(&failed) => Ok(false),
            Err(failed) => Err(failed.source),
        }
    }

    /// As `check_same_directory`, and also upgrades NODE to format version 2. Call it before publishing a version 2 file.
    pub(crate) fn require_format_2(&self) -> Result<(), IoFailure> {
        self.held.raise_format(&self.fs, &self.dir, self.disk, DataDirFormat::Configurations)
    }
}

impl<F: Fs> Clone for DirGuard<F> {
    fn clone(&self) -> Self {
        let Self { fs, dir, disk, held, _lock } = self;
        Self { fs: fs.clone(), dir: dir.clone(), disk: *disk, held: held.clone(), _lock: _lock.clone() }
    }
}

/// The result of one [`Wal::sync`].
#[derive(Debug, Default)]
#[must_use]
pub struct WalSyncOutcome {
    /// The highest batch number that is now fully durable, with all before it; `None` if it did not advance.
    pub through: Option<u64>,
    /// A segment that was just sealed: its entries can be read back from it.
    pub sealed: Option<Arc<SealedSegment>>,
    /// The disk responded: it completed a write and a sync (possibly of part of a batch), or reported that it is full.
    pub answered: bool,
    /// The next queued frame does not fit and no spare is ready: run the next maintenance job, then call `sync` again. With
    /// [`Wal::no_space`] this lasts until space is freed; call `sync` periodically to probe whether the disk still responds.
    pub waiting_for_spare: bool,
}

/// The state that recovery passes to the writer.
pub(crate) struct RecoveredWalState<F: Fs> {
    pub(crate) fs: F,
    pub(crate) dir: PathBuf,
    pub(crate) options: WalOptions,
    pub(crate) keep: Option<u8>,
    pub(crate) node: NodeFile,
    pub(crate) active: ActiveSegment<F>,
    pub(crate) live: VecDeque<LiveSegment>,
    pub(crate) stale: Vec<(SegmentId, u64)>,
    pub(crate) state: LogState,
    pub(crate) durable: Lsn,
    pub(crate) swept: Position,
    pub(crate) lock: F::Lock,
}

impl<F: Fs> Wal<F> {
    pub(crate) fn resume(from: RecoveredWalState<F>) -> Self {
        Self {
            fs: from.fs,
            dir: from.dir,
            options: from.options,
            growth: None,
            reclaiming: None,
            keep: from.keep,
            announced_by: |_| DataDirFormat::First,
            format: DataDirFormat::First,
            disk: from.node.disk,
            node_at_open: from.node,
            held: HeldFiles::default(),
            upkeep: None,
            latch: FailureLatch::default(),
            active: from.active,
            live: from.live,
            spares: VecDeque::new(),
            stale: from.stale,
            pool: SegmentRecyclePool::new(),
            queue: WalWriteQueue::new(from.state),
            written: from.state,
            settled: from.state,
            unfinished: None,
            durable: from.durable,
            unsynced_witness: false,
            buffer: Vec::new(),
            running_maintenance_job: None,
            progress: Arc::default(),
            steps_reported: 0,
            no_space: NoSpaceState::Fine,
            free: 0,
            purge_waits: false,
            is_maintenance_deferred: false,
            swept: from.swept,
            counters: WalCounters::default(),
            lock: Arc::new(Mutex::new(from.lock)),
        }
    }

    /// Queues a batch. The caller must bound the queue's length. [`WalSyncOutcome::through`] reports `number` once the batch is durable.
    ///
    /// # Errors
    /// [`StoreError::TooLarge`] and [`StoreError::OutOfOrder`] refuse the batch and change nothing;
    /// [`StoreError::Failed`] after a failure.
    pub fn push(&mut self, number: u64, batch: Batch) -> Result<(), StoreError> {
        self.latch.check()?;
        let format =
            batch.entries.iter().map(|entry| self.format_of(entry)).fold(self.format, DataDirFormat::max);
        self.queue.push(number, batch, self.options.payload_max)?;
        if format > self.format {
            self.format = format;
            self.held
                .raise_format(&self.fs, &self.dir, self.disk, format)
                .map_err(|IoFailure { op, path, source, .. }| self.latch.fail(op, &path, 0, source))?;
        }
        Ok(())
    }

    /// The oldest format whose readers know this entry.
    fn format_of(&self, Entry { payload, .. }: &Entry) -> DataDirFormat {
        if (self.queue.span_of)(payload) > 1 {
            DataDirFormat::Spans
        } else if self.keep.is_some_and(|keep| payload.first() == Some(&keep)) {
            (self.announced_by)(payload).max(DataDirFormat::Configurations)
        } else {
            DataDirFormat::First
        }
    }

    /// Accepts entries that span several indexes. `span_of` gives a payload's number of indexes, from 1 to
    /// [`SPAN_MAX`](crate::types::SPAN_MAX). The first such entry upgrades the directory to format version 3.
    pub fn allow_spans(&mut self, span_of: fn(&[u8]) -> u64) {
        self.queue.span_of = span_of;
    }

    /// Before a kept entry (see [`open_keeping`](crate::open_keeping)) is written, upgrades the directory to the format that
    /// `announced_by` gives for it, so that no earlier reader runs on a log that is about to get entries of that format.
    pub fn set_format_upgrade_callback(&mut self, announced_by: fn(&[u8]) -> DataDirFormat) {
        self.announced_by = announced_by;
    }

    /// Raises the payload limit to `payload_max` bytes, at most 256 MiB; never lowers it. New segments fit such a payload.
    pub fn raise_payload_limit(&mut self, payload_max: u32) {
        let WalOptions { payload_max: before, segment_bytes, .. } = &mut self.options;
        *before = payload_max.min(ENTRY_PAYLOAD_BYTES_MAX).max(*before);
        *segment_bytes = segment::segment_capacity_for(*before).max(*segment_bytes);
    }

    /// The released name of [`Self::raise_payload_limit`].
    #[doc(hidden)]
    pub fn allow(&mut self, payload_max: u32) {
        self.raise_payload_limit(payload_max);
    }

    /// Whether anything waits for [`Wal::sync`].
    pub fn queued(&self) -> bool {
        !self.queue.is_empty() || self.unfinished.is_some() || self.is_reclaim_rotation_ready()
    }

    /// Allows a job that found no space to be retried. Call it about twice a second after [`WalMaintenanceOutcome::no_space`]. A purge that
    /// frees space triggers a retry at once.
    pub fn retry_maintenance(&mut self) {
        self.purge_waits = false;
        self.is_maintenance_deferred = false;
        if self.no_space == NoSpaceState::Wait {
            sometimes!("a spare segment was retried after a full disk");
            self.no_space = NoSpaceState::Retry;
        }
    }

    /// Whether the disk is full: no spare is left and none could be created, or a write found no space. Reject proposals then;
    /// hard states still go into the rest of the active segment (see [`Wal::room`]).
    pub fn no_space(&self) -> bool {
        self.no_space != NoSpaceState::Fine && self.spares.is_empty()
            || self.unfinished.is_some()
            || self.lacks_file()
    }

    /// On a nearly full disk, the frame bytes that are sure to fit into the allocated segments, not counting the queue. `None` if
    /// the disk has room for plenty more segments. Accept no more than this: a vote cannot overtake entries that wait for space.
    ///
    /// A [growing](Wal::enable_segment_growth_up_to) log always gives these bytes. It looks at the disk too seldom to promise more.
    pub fn preallocated_bytes_if_nearly_full(&self) -> Option<u64> {
        // Only the last segment counts. Any other may be sealed early, for a frame that does not fit or after a snapshot.
        let last = self.spares.back().map(|spare| spare.header.capacity - segment::SEGMENT_CAPACITY_MIN);
        let is_nearly_full = self.free / self.options.segment_bytes < AMPLE_SPACE_SEGMENTS;
        (is_nearly_full || self.growth.is_some())
            .then(|| last.unwrap_or(self.room()).saturating_sub(VOTE_RESERVE_BYTES))
    }

    /// The released name of [`Self::preallocated_bytes_if_nearly_full`].
    #[doc(hidden)]
    pub fn places(&self) -> Option<u64> {
        self.preallocated_bytes_if_nearly_full()
    }

    /// Whether an entry may wait for the next segment: that is ready, or the disk is not known to lack the space for it.
    pub fn expects_spare(&self) -> bool {
        let lacks_space = self.no_space() || (1..self.capacity_min()).contains(&self.free);
        !self.spares.is_empty() || !lacks_space
    }

    /// Free bytes on the disk after the last segment was created; 0 before the first. Segments kept for reuse count as free.
    pub fn free_bytes(&self) -> u64 {
        self.free
    }

    /// Whether the running maintenance job has made progress since the last call. While the log waits for a spare to be created, this shows
    /// that the disk still works.
    pub fn has_maintenance_progressed(&mut self) -> bool {
        let steps = self.progress.steps();
        std::mem::replace(&mut self.steps_reported, steps) != steps
    }

    /// The released name of [`Self::next_maintenance_job`].
    #[doc(hidden)]
    pub fn next_chore(&mut self) -> Option<WalMaintenanceJob<F>> {
        self.next_maintenance_job()
    }

    /// The released name of [`Self::finish_maintenance_job`].
    #[doc(hidden)]
    pub fn chore_done(&mut self, done: WalMaintenanceOutcome<F>) -> Result<(), StoreError> {
        self.finish_maintenance_job(done)
    }

    /// The released name of [`Self::retry_maintenance`].
    #[doc(hidden)]
    pub fn retry_chores(&mut self) {
        self.retry_maintenance();
    }

    /// The released name of [`Self::has_maintenance_progressed`].
    #[doc(hidden)]
    pub fn chore_got_on(&mut self) -> bool {
        self.has_maintenance_progressed()
    }

    /// Bytes of frames that still fit into the active segment, the queue not subtracted.
    pub fn room(&self) -> u64 {
        self.active.header.frames_end().saturating_sub(self.active.offset)
    }

    /// The directory's disk usage in bytes: segments in use, spares, segments kept for reuse and the current snapshot.
    pub fn disk_bytes(&self) -> u64 {
        let live: u64 = self.live.iter().map(|segment| segment.bytes).sum();
        let spares: u64 = self.spares.iter().map(|spare| spare.header.capacity).sum();
        let stale: u64 = self.stale.iter().map(|&(_, bytes)| bytes).sum();
        let snapshot = self.written.snapshot.map_or(0, |snapshot| snapshot.length);
        live + spares + stale + self.pool.bytes() + snapshot
    }

    /// Bytes of the purged segments that are kept for reuse.
    pub fn kept_bytes(&self) -> u64 {
        self.pool.bytes()
    }

    /// Bytes of frames that recovery would replay, which is what compaction would free. Hard states and truncations count too, so
    /// a log that grows by them alone is seen to grow.
    pub fn log_bytes(&self) -> u64 {
        let sealed: u64 = self
            .live
            .iter()
            .rev()
            .skip(1)
            .map(|segment| segment.bytes.saturating_sub(SEGMENT_HEADER_LEN))
            .sum();
        sealed + (self.active.offset - SEGMENT_HEADER_LEN)
    }

    /// A guard that keeps the directory locked while it exists, even after the log is dropped. For other writers to the
    /// directory.
    pub fn guard(&self) -> DirGuard<F> {
        let fs = self.fs.clone();
        let dir = self.dir.clone();
        DirGuard { fs, dir, disk: self.disk, held: self.held.clone(), _lock: self.lock.clone() }
    }

    /// This directory's id.
    pub fn disk_id(&self) -> DiskId {
        self.disk
    }

    /// The directory.
    pub fn dir(&self) -> &Path {
        &self.dir
    }

    /// Everything before this LSN is durable.
    pub fn durable(&self) -> Lsn {
        self.durable
    }

    /// Counters since the log was opened.
    pub fn stats(&self) -> Stats {
        self.counters.stats()
    }

    /// All counters, to be read by name.
    pub fn counters(&self) -> WalCounters {
        self.counters
    }
}
