//! The writer of the write-ahead log, which makes Raft's term, vote and entries durable.
//!
//! The log is a sequence of checksummed *frames* ([`crate::record`]) in preallocated files called *segments*
//! ([`crate::segment`]). A position in the log is an [`Lsn`]. Recovery creates the writer, a [`Wal`], and a single
//! thread owns it. A batch takes these steps:
//!
//! 1. [`Wal::push`] validates the batch and queues its frames.
//! 2. [`Wal::sync`] appends as many queued frames as fit to the *active* segment, with one write and one fdatasync
//!    (group commit).
//! 3. `sync` then writes a *witness*, a frame that records how far the log is synced, and reports the batch as durable.
//!    With the witness, recovery can tell damage to synced bytes from a write that a crash has torn.
//! 4. When the active segment is full, the write ends with a SEAL frame. The log *rotates* to a *spare*, a preallocated
//!    empty segment, which it begins with an OPEN frame.
//! 5. Once a snapshot covers all entries of a sealed segment, a *purge* removes that segment.
//!
//! Creating spares and purging are [`WalMaintenanceJob`]s that any thread may run, so a rotation costs the writer no
//! more than any other batch.
//!
//! The writer tracks three stages of the log's state (its last entry, vote and snapshot). For example, the queue may
//! end at entry 12, while a write has taken the entries up to 10 from it, and the previous write has completed the
//! entries up to 7. Then the queue's *planned* state ends at 12, the *written* state at 10, and the *settled* state
//! at 7. Purges rely only on the settled state.
//!
//! This file has the writer's state, [`Wal::push`], the queries about disk space, and [`DirGuard`], which lends the
//! directory's lock to other code. The rest is in the submodules:
//!
//! | module | job |
//! |---|---|
//! | `queue`, `write` | queue the frames, and write and sync them |
//! | `maintenance`, `pace` | plan and run the jobs that create spares and purge |
//! | `growth` | lets a log start with a small segment, and double the size of each new one |
//! | `recycle` | keeps the files of purged segments, to reuse them as spares |
//! | `reclaim` | shrinks the log's files on request |
//! | `upkeep` | writes again the files that another program has deleted, and closes the log |
//! | `latch`, `stats` | record the first failure, and the counters |
//!
//! # Disk space
//!
//! Each query answers a different question:
//!
//! | method | question |
//! |---|---|
//! | [`Wal::no_space`] | Is the disk full now? |
//! | [`Wal::room`] | How many bytes still fit into the active segment? |
//! | [`Wal::preallocated_bytes_if_nearly_full`] | How many bytes are sure to fit if no further segment can be made? |
//! | [`Wal::expects_spare`] | Can an entry that does not fit count on a next segment? |
//! | [`Wal::free_bytes`] | How many bytes were free on the disk when it was last measured? |
//!
//! # Directory formats
//!
//! The directory's identity file, NODE, records a format version, and a release refuses a version that it does not
//! know. Two kinds of entries need a later version: cluster configurations, and entries that *span* several log
//! indexes. The log treats payloads as opaque, so its owner supplies functions that recognize these entries.
//! [`Wal::push`] then raises the version before such an entry is written.
//!
//! # Invariants
//!
//! 1. [`Wal::durable`] advances in one place, after a successful fdatasync, and only over the bytes that the sync
//!    covered.
//! 2. A witness is written, though not synced, before a batch is reported durable. The witness is a SYNCED frame, or
//!    the next segment's OPEN. So a killed process leaves no acknowledged byte without a witness.
//! 3. The end of each segment is reserved, so that SYNCED and SEAL always fit.
//! 4. The first failed write or sync is fatal. The exception is a write inside a segment that finds no space, as it can
//!    on a copy-on-write file system. Its bytes were neither synced nor acknowledged, and the retry writes the same
//!    bytes at the same offset. So whatever part of them a crash leaves is an ordinary torn write.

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
pub(crate) use write::PostponedRepair;

use crate::error::OpenError;
use crate::error::StoreError;
use crate::fs::Fs;
use crate::held::HeldFiles;
use crate::lsn::{Lsn, SegmentId};
use crate::node_file::{self, NodeFile};
use crate::options::{ENTRY_PAYLOAD_BYTES_MAX, WalOptions};
use crate::record::ChecksumSeed;
use crate::segment::sealed::{EntryOffsetTable, SealedSegment};
use crate::segment::{self, IoFailure, SEGMENT_HEADER_LEN, SegmentHeader};
use crate::state::LogState;
use crate::types::{Batch, ClusterId, DiskId, Index, Position};
use growth::SegmentSizeDoubling;
use queue::WalWriteQueue;
use reclaim::SpaceReclaimState;
use recycle::SegmentRecyclePool;
use upkeep::Upkeep;
use write::PendingWalWrite;

/// A disk counts as nearly full if it lacks the space for this many more segments. No node accepts more entries than
/// that before it writes them.
const AMPLE_SPACE_SEGMENTS: u64 = 8;
/// The bytes that stay reserved for hard states (term and vote) and for a new leader's empty entry, once the log
/// accepts no other entries. They suffice for a few dozen elections.
const VOTE_RESERVE_BYTES: u64 = 4096;
/// A log reserves one part in this many of what its smallest segment has beyond the largest entry, if that is more. With
/// 16 MiB that suffices for a thousand elections.
const VOTE_RESERVE_DIVISOR: u64 = 64;

/// A write-ahead log, open for writing. Dropping it releases the directory at once and without flushing, as a kill would. For a
/// clean shutdown, call [`Wal::close`] first.
pub struct Wal<F: Fs> {
    // The directory and the log's settings.
    fs: F,
    dir: PathBuf,
    options: WalOptions,
    /// The state of a log whose segments grow, or `None` if all new segments have the same size.
    growth: Option<SegmentSizeDoubling>,
    /// The progress of the step that [`Wal::begin_space_reclaim`] has requested, if any.
    reclaiming: Option<SpaceReclaimState>,
    /// The id of the data directory.
    disk: DiskId,
    /// The content of the directory's identity file, NODE, as recovery read it or a migration wrote it.
    node: NodeFile,
    /// The files that are kept readable, so that they can be written again if another program deletes them.
    held: HeldFiles,
    /// The state for writing deleted files again, or `None` until [`Wal::hold_files`] enables that.
    upkeep: Option<Upkeep>,
    /// Records the first I/O failure, after which the log accepts no more writes.
    latch: FailureLatch,

    // The segment files.
    /// The segment to which frames are appended.
    active: ActiveSegment<F>,
    /// The segments that recovery would replay, oldest first. The last is the active segment.
    live: VecDeque<LiveSegment>,
    /// Preallocated segments, with consecutive ids that follow the active segment's.
    spares: VecDeque<SpareSegment<F>>,
    /// The files of spares that the log will not use. Each is unlinked, or replaced by a new spare.
    stale_spares: Vec<StaleSpare>,
    /// Purged segments that are kept for reuse.
    pool: SegmentRecyclePool<F>,

    // The write path, which `queue` and `write` drive.
    /// The frames of the batches that were pushed, and that no write has taken yet.
    queue: WalWriteQueue,
    /// The log's state after the last frame that has left the queue. That frame may not be on the disk yet.
    written: LogState,
    /// The log's state after the last frame that is durable and has its witness. Purges are based on this state.
    settled: LogState,
    /// A write that found the disk full. The next [`Wal::sync`] resumes it before taking anything from the queue.
    unfinished: Option<PendingWalWrite>,
    /// Every frame before this LSN is durable.
    durable: Lsn,
    /// Whether the witness after `durable` has yet to be synced.
    unsynced_witness: bool,
    /// The encoded frames of the current write. While a write is `unfinished`, the buffer holds the bytes to retry.
    buffer: Vec<u8>,

    // The maintenance jobs, which `maintenance` drives.
    /// The kind of the maintenance job that has been handed out and not finished yet, if any.
    running_maintenance_job: Option<maintenance::WalMaintenanceKind>,
    /// The state that is shared with a running maintenance job.
    progress: Arc<WalMaintenanceProgress>,
    /// The number of maintenance job steps that [`Wal::has_maintenance_progressed`] has reported.
    steps_reported: u64,
    /// Whether the last attempt to create a spare found the disk full, and if so, whether another attempt may start.
    /// This is only one of the three causes that the method [`Wal::no_space`] reports.
    no_space: NoSpaceState,
    /// The free bytes on the disk after the last spare was created. Segments that are kept for reuse count as free. The
    /// value is 0 before the first spare, and after an attempt that found the disk full.
    free: u64,
    /// Whether the last purge lacked the space to unlink. The next purge then waits for [`Wal::retry_maintenance`].
    unlink_lacked_space: bool,
    /// Whether a maintenance job met a transient shortage of resources. All jobs then wait for
    /// [`Wal::retry_maintenance`].
    is_maintenance_deferred: bool,
    /// Snapshot files below this position have been unlinked.
    snapshots_purged_below: Position,

    counters: WalCounters,
    /// The directory's lock. It is shared with maintenance jobs, so that the directory stays locked until a running job
    /// has finished.
    lock: Arc<Mutex<F::Lock>>,
}

/// The segment being written.
pub(crate) struct ActiveSegment<F: Fs> {
    pub(crate) header: SegmentHeader,
    pub(crate) path: PathBuf,
    pub(crate) file: F::File,
    /// The state with which the checksums of this segment's frame headers begin.
    pub(crate) seed: ChecksumSeed,
    /// The offset of the next frame.
    pub(crate) offset: u64,
    /// The offsets of the entries in this segment, for reading them back once it is sealed.
    pub(crate) table: EntryOffsetTable,
    /// The size in bytes of the largest frame written since the segment became active. The writer uses it to predict
    /// whether the next frame will fit.
    pub(crate) largest: u64,
    /// Whether the segment has a SNAPSHOT frame. If so, an early rotation allows the compacted segments to be purged.
    pub(crate) holds_snapshot: bool,
    /// The offset from which the segment may still hold frames that recovery has dropped, because recovery stopped
    /// zeroing there. The writer must zero the rest before the log gets there. It is `None` if nothing is left to zero.
    pub(crate) unrepaired_from: Option<u64>,
}

/// A segment that recovery would replay, with the facts that decide when it can be purged.
#[derive(Clone, Copy, Debug)]
pub(crate) struct LiveSegment {
    pub(crate) id: SegmentId,
    /// The size of the file in bytes.
    pub(crate) bytes: u64,
    /// The log's last index at the start of the segment. Once a snapshot covers this index, recovery needs no older
    /// segment.
    pub(crate) before: Index,
}

impl LiveSegment {
    /// Returns the LSN of the segment's first frame, its OPEN.
    fn open_record_lsn(&self) -> Lsn {
        self.id.at(SEGMENT_HEADER_LEN)
    }
}

/// An empty, preallocated segment that is durable under its final name.
pub(crate) struct SpareSegment<F: Fs> {
    header: SegmentHeader,
    file: F::File,
}

/// The file of a spare that an earlier run left behind, or that this run has given up.
pub(crate) struct StaleSpare {
    pub(crate) id: SegmentId,
    /// The size of the file in bytes.
    pub(crate) bytes: u64,
}

/// Whether the last attempt to create a spare found disk space.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum NoSpaceState {
    /// The attempt succeeded, or there has been no attempt yet.
    Fine,
    /// The disk was full. The next attempt waits for [`Wal::retry_maintenance`] or a purge.
    Wait,
    /// The disk was full, but another attempt is allowed now.
    Retry,
}

/// A shared handle that keeps a data directory locked, for code that writes other files than the log. See
/// [`Wal::guard`].
pub struct DirGuard<F: Fs> {
    fs: F,
    dir: PathBuf,
    disk: DiskId,
    /// The log's set of files that are written again if another program deletes them.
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

    /// Does the check of [`Self::check`], and keeps the failed operation and its path in the error.
    pub(crate) fn check_same_directory(&self) -> Result<(), IoFailure> {
        self.held.check_same_directory(&self.fs, &self.dir, self.disk)
    }

    /// Remembers the `content` of the small file `name`, so that the file is written again if another program deletes
    /// it.
    #[doc(hidden)]
    pub fn hold_small_file(&self, name: &str, content: Vec<u8>) {
        self.held.hold(name.into(), Arc::new(bytes::Bytes::from(content)));
    }

    /// Runs `replace`, which must give the small file `name` this `content`, and then [holds](Self::hold_small_file)
    /// the new content. No deleted file is written again in between, so the old content cannot overwrite the new.
    ///
    /// # Errors
    /// The error that `replace` returns.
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

    /// Durably assigns the directory to another cluster. The log must have neither an entry nor a snapshot.
    ///
    /// Returns `false` if disk space or another resource, such as file descriptors, is short at the moment. Nothing has
    /// changed in that case.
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
    /// The number of the last batch that this call has made fully durable. All earlier batches are durable too. It is
    /// `None` if no batch was completed.
    pub through: Option<u64>,
    /// The segment that this call has sealed, if any. Its entries can now be read back from the file.
    pub sealed: Option<Arc<SealedSegment>>,
    /// Whether the disk responded: it completed a write and a sync (possibly of part of a batch), or reported that it
    /// is full.
    pub answered: bool,
    /// Whether the next queued frame does not fit and no spare segment is ready. If so, run the next maintenance job,
    /// and then call `sync` again. While [`Wal::no_space`] is true, the wait lasts until space is freed. Call `sync`
    /// periodically then, to probe whether the disk still responds.
    pub waiting_for_spare: bool,
}

/// The state that recovery passes to the writer. The fields initialize those of [`Wal`] that have the same name.
pub(crate) struct RecoveredWalState<F: Fs> {
    pub(crate) fs: F,
    pub(crate) dir: PathBuf,
    pub(crate) options: WalOptions,
    /// The content of the directory's identity file.
    pub(crate) node: NodeFile,
    pub(crate) active: ActiveSegment<F>,
    pub(crate) live: VecDeque<LiveSegment>,
    pub(crate) stale_spares: Vec<StaleSpare>,
    /// The log's state after its last frame.
    pub(crate) state: LogState,
    pub(crate) durable: Lsn,
    pub(crate) snapshots_purged_below: Position,
    pub(crate) lock: F::Lock,
}

impl<F: Fs> Wal<F> {
    /// Creates the writer, which continues the log where recovery has left it.
    pub(crate) fn resume(from: RecoveredWalState<F>) -> Self {
        Self {
            fs: from.fs,
            dir: from.dir,
            options: from.options,
            growth: None,
            reclaiming: None,
            disk: from.node.disk,
            node: from.node,
            held: HeldFiles::default(),
            upkeep: None,
            latch: FailureLatch::default(),
            active: from.active,
            live: from.live,
            spares: VecDeque::new(),
            stale_spares: from.stale_spares,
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
            unlink_lacked_space: false,
            is_maintenance_deferred: false,
            snapshots_purged_below: from.snapshots_purged_below,
            counters: WalCounters::default(),
            lock: Arc::new(Mutex::new(from.lock)),
        }
    }

    /// Queues a batch for [`Wal::sync`], which reports `number` in [`WalSyncOutcome::through`] once the batch is
    /// durable. The caller must bound the queue's length.
    ///
    /// # Errors
    /// [`StoreError::TooLarge`] and [`StoreError::OutOfOrder`] refuse the batch and change nothing. [`StoreError::Failed`]
    /// if the log has failed earlier.
    pub fn push(&mut self, number: u64, batch: Batch) -> Result<(), StoreError> {
        self.latch.check()?;
        self.queue.push(number, batch, self.options.payload_max)
    }

    /// Allows entries that span several log indexes. `span_of` returns the number of indexes for a payload, from 1 to
    /// [`SPAN_MAX`](crate::types::SPAN_MAX).
    pub fn allow_spans(&mut self, span_of: fn(&[u8]) -> u64) {
        self.queue.span_of = span_of;
    }

    /// Returns the earlier format version that the directory's files may have, or `None` if they need no migration.
    #[doc(hidden)]
    pub fn earlier_format(&self) -> Option<u32> {
        self.node.earlier_format()
    }

    /// Keeps earlier releases out of the directory from now on. Its [earlier format](Self::earlier_format) stays known.
    ///
    /// # Errors
    /// The disk is full, or has failed.
    #[doc(hidden)]
    pub fn begin_migration(&mut self) -> Result<(), OpenError> {
        self.replace_node_file(self.node.migrating())
    }

    /// Records that all files have the present format. Call this before [`Self::hold_files`].
    ///
    /// # Errors
    /// The disk is full, or has failed.
    #[doc(hidden)]
    pub fn finish_migration(&mut self) -> Result<(), OpenError> {
        self.replace_node_file(NodeFile::new(self.node.disk, self.node.identity))
    }

    fn replace_node_file(&mut self, node: NodeFile) -> Result<(), OpenError> {
        node_file::write_node_file(&self.fs, &self.dir, &node)?;
        self.node = node;
        Ok(())
    }

    /// Raises the payload limit to `payload_max` bytes, but not above 256 MiB. The limit is never lowered. New segments
    /// are large enough for such a payload.
    pub fn raise_payload_limit(&mut self, payload_max: u32) {
        let options = &mut self.options;
        options.payload_max = options.payload_max.max(payload_max.min(ENTRY_PAYLOAD_BYTES_MAX));
        options.segment_bytes = options.segment_bytes.max(segment::segment_capacity_for(options.payload_max));
    }

    /// Returns whether any work is waiting for [`Wal::sync`].
    pub fn queued(&self) -> bool {
        !self.queue.is_empty() || self.unfinished.is_some() || self.is_reclaim_rotation_ready()
    }

    /// Allows a maintenance job that found no space or was postponed to be tried again. Call this about twice a second
    /// after [`WalMaintenanceOutcome::no_space`]. A purge that frees space triggers a retry by itself.
    pub fn retry_maintenance(&mut self) {
        self.unlink_lacked_space = false;
        self.is_maintenance_deferred = false;
        if self.no_space == NoSpaceState::Wait {
            sometimes!("a spare segment was retried after a full disk");
            self.no_space = NoSpaceState::Retry;
        }
    }

    /// Returns whether the disk is full: no spare segment is left and none could be created, a write found no space, or
    /// a deleted file could not be written again.
    ///
    /// The caller should reject proposals then. Hard states still go into the rest of the active segment, see
    /// [`Wal::room`].
    pub fn no_space(&self) -> bool {
        let is_out_of_spares = self.no_space != NoSpaceState::Fine && self.spares.is_empty();
        is_out_of_spares || self.unfinished.is_some() || self.lacks_file()
    }

    /// Returns how many bytes of frames are sure to fit into the segments that already exist, if the disk is nearly
    /// full. Queued frames are not subtracted. Returns `None` if the disk has space for plenty more segments.
    ///
    /// The caller must accept no more entries than this. Frames are written in order, so an entry that waits for space
    /// would also hold up every later vote, and the node could not take part in an election.
    ///
    /// A [growing](Wal::enable_segment_growth_up_to) log always returns `Some`. It measures the disk too seldom to
    /// promise more.
    pub fn preallocated_bytes_if_nearly_full(&self) -> Option<u64> {
        let has_ample_space = self.free / self.options.segment_bytes >= AMPLE_SPACE_SEGMENTS;
        if has_ample_space && self.growth.is_none() {
            return None;
        }

        // Only the last segment counts. Any other segment may be sealed early, for a frame that does not fit or
        // after a snapshot.
        let free_in_last_segment = match self.spares.back() {
            Some(spare) => spare.header.capacity - segment::SEGMENT_CAPACITY_MIN,
            None => self.room(),
        };
        let beyond_largest_entry = self.capacity_min().saturating_sub(u64::from(self.options.payload_max));
        let reserve = VOTE_RESERVE_BYTES.max(beyond_largest_entry / VOTE_RESERVE_DIVISOR);
        Some(free_in_last_segment.saturating_sub(reserve))
    }

    /// Returns whether the log can count on a next segment, so that an entry which does not fit may wait for it. That
    /// is so if a spare is ready, or if the disk is not known to lack the space for a spare.
    pub fn expects_spare(&self) -> bool {
        if !self.spares.is_empty() {
            return true;
        }
        if self.no_space() {
            return false;
        }

        // The disk is not full, so a `free` of 0 means that it has not been measured yet. `capacity_min` is the size of
        // the smallest segment that this log creates.
        let is_free_space_unknown = self.free == 0;
        is_free_space_unknown || self.free >= self.capacity_min()
    }

    /// Returns the free bytes on the disk after the last segment was created, or 0 before the first. Segments that are
    /// kept for reuse count as free.
    pub fn free_bytes(&self) -> u64 {
        self.free
    }

    /// Returns whether the running maintenance job has made progress since the last call. While the log waits for a
    /// spare, progress shows that the disk still works.
    pub fn has_maintenance_progressed(&mut self) -> bool {
        let steps = self.progress.steps();
        let has_progressed = steps != self.steps_reported;
        self.steps_reported = steps;
        has_progressed
    }

    // The next four methods only forward to their successors.
    /// Returns how many bytes of frames still fit into the active segment. Queued frames are not subtracted.
    pub fn room(&self) -> u64 {
        self.active.header.frames_end().saturating_sub(self.active.offset)
    }

    /// Returns the bytes that the log occupies on disk: the segments in use, the spares, the segments kept for reuse,
    /// and the current snapshot.
    pub fn disk_bytes(&self) -> u64 {
        let live: u64 = self.live.iter().map(|segment| segment.bytes).sum();
        let spares: u64 = self.spares.iter().map(|spare| spare.header.capacity).sum();
        let stale: u64 = self.stale_spares.iter().map(|spare| spare.bytes).sum();
        let snapshot = self.written.snapshot.map_or(0, |snapshot| snapshot.length);
        live + spares + stale + self.pool.bytes() + snapshot
    }

    /// Returns the total size in bytes of the purged segments that are kept for reuse.
    pub fn kept_bytes(&self) -> u64 {
        self.pool.bytes()
    }

    /// Returns the bytes of frames that recovery would replay, which is what compaction could free. Hard states and
    /// truncations count too, so the result also shows a log that grows by those alone.
    pub fn log_bytes(&self) -> u64 {
        // The last live segment is the active segment, which counts only as far as it is filled.
        let sealed_segments = self.live.iter().rev().skip(1);
        let sealed: u64 =
            sealed_segments.map(|segment| segment.bytes.saturating_sub(SEGMENT_HEADER_LEN)).sum();
        sealed + (self.active.offset - SEGMENT_HEADER_LEN)
    }

    /// Returns a guard that keeps the directory locked while it exists, even after the log is dropped. Other code that
    /// writes to the directory should hold a guard.
    pub fn guard(&self) -> DirGuard<F> {
        let fs = self.fs.clone();
        let dir = self.dir.clone();
        DirGuard { fs, dir, disk: self.disk, held: self.held.clone(), _lock: self.lock.clone() }
    }

    /// Returns the id of the data directory.
    pub fn disk_id(&self) -> DiskId {
        self.disk
    }

    /// Returns the path of the data directory.
    pub fn dir(&self) -> &Path {
        &self.dir
    }

    /// Returns the LSN before which everything is durable.
    pub fn durable(&self) -> Lsn {
        self.durable
    }

    /// Returns the main counters since the log was opened.
    pub fn stats(&self) -> Stats {
        self.counters.stats()
    }

    /// Returns all counters since the log was opened. [`WalCounters::named`] lists them.
    pub fn counters(&self) -> WalCounters {
        self.counters
    }
}
