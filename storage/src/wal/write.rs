//! The write path of the log: how [`Wal::sync`] turns queued frames into durable bytes.
//!
//! The log is a sequence of *frames* (checksummed records) in preallocated files called *segments*. Frames are appended
//! to the *active* segment. When that is full, it is *sealed*, and the log *rotates* to a *spare*, an empty segment
//! that a background job has prepared. The caller queues numbered *batches* of frames.
//!
//! One call of `sync` takes these steps:
//!
//! 1. [`Wal::fill_buffer`] encodes as many queued frames as fit. If the active segment should end there, it adds a SEAL
//!    frame that names the next segment.
//! 2. The buffer is appended to the active segment, and the file is synced. The frames are now durable.
//! 3. A *witness* is written, but not synced: a frame that proves to recovery that the earlier bytes were synced. It is
//!    a SYNCED frame, or after a SEAL the OPEN frame of the next segment, which then becomes the active segment.
//!
//! For example, batch 7 holds one entry, whose frame has 144 bytes, and the active segment is filled up to offset 5000.
//! The call writes the frame there and syncs, so the log is durable up to offset 5144. It then writes a SYNCED frame at
//! 5144, and reports `through: Some(7)`. The SYNCED frame becomes durable with the next sync.
//!
//! # Resuming after a full disk
//!
//! On a copy-on-write file system, even a write inside a preallocated segment can find the disk full. The
//! [`PendingWalWrite`] is then kept in `Wal::unfinished`, and the next call resumes at the step that failed. The log
//! has a single buffer, whose content depends on that step:
//!
//! | failed step | the pending write's `durable` | the buffer holds | the next call |
//! |---|---|---|---|
//! | 2 | `false` | the frames | does steps 2 and 3 |
//! | 3 | `true` | the witness | does only step 3 |
//!
//! A full disk is not an error. The private functions here report it as `Ok(false)` or `Ok(None)`.
//!
//! A call with no frame to write may *probe* the disk instead: it writes a few zeros and syncs, so that the caller can
//! tell a disk that responds from one that hangs.
//!
//! # The fields of `Wal` that a write advances
//!
//! - `written` is the log's state (last entry, vote and snapshot) after the last encoded frame. Step 1 advances it.
//! - `durable` is the place in the log before which every byte is synced. Step 2 advances it.
//! - `settled` catches up with `written` after step 3. Old files are deleted (*purged*) only on the basis of this
//!   state.
//!
//! Any I/O error but a full disk is recorded in `latch`, which then fails every later call.

use std::path::Path;
use std::sync::Arc;

use super::queue::QueuedWalOp;
use super::reclaim::SpaceReclaimState;
use super::{ActiveSegment, FailureLatch, LiveSegment, SpareSegment, Wal, WalSyncOutcome};
use crate::error::{StoreError, is_no_space};
use crate::fs::{File, Fs, write_all_at};
use crate::record::{self, ChecksumSeed, SegmentOpenRecord, WalRecord};
use crate::segment::sealed::{EntryOffsetTable, SealedSegment};
use crate::segment::{self, SEGMENT_HEADER_LEN, SegmentHeader};
use crate::state::LogState;
use crate::types::FRAME_ALIGN;

/// The size in bytes of a page, the page cache's unit of I/O. A segment's length is a multiple of it.
const PAGE_BYTES: u64 = SEGMENT_HEADER_LEN;

/// The next frame is expected to take at most the segment's size divided by this number. The limit bounds the space
/// that an early rotation wastes after one very large frame.
const LIKELY_FRAME_DIVISOR: u64 = 8;

/// What [`Wal::fill_buffer`] put into the buffer, and how far the write has progressed.
#[derive(Default)]
pub(super) struct PendingWalWrite {
    /// The number of the last batch that this write completes, if any.
    through: Option<u64>,
    /// Whether the queue's next frame does not fit into the active segment, and so must wait for a rotation.
    blocked: bool,
    /// Whether the write ends with SEAL, so that the log continues in the next spare. A blocked write seals only if a
    /// spare is ready, and a write that is not blocked may seal early.
    seals: bool,
    /// Whether the write's frames are synced. If so, the buffer holds their witness instead, which remains to be
    /// written.
    durable: bool,
    /// The segment that the write has sealed. It is `None` until the rotation is complete.
    sealed: Option<Arc<SealedSegment>>,
}

/// The end of a log that recovery had no space to write again.
pub(crate) struct PostponedRepair {
    /// The offset of `frames` in the active segment.
    pub(crate) offset: u64,
    /// The log's last frames, which no witness follows.
    pub(crate) frames: Vec<u8>,
    /// Whether `frames` is itself a witness, and so needs none.
    pub(crate) is_witness: bool,
}

impl<F: Fs> Wal<F> {
    /// Takes over the repair of a log that was just opened, as a write that has found the disk full.
    pub(crate) fn resume_repair(&mut self, repair: PostponedRepair) {
        self.active.unrepaired_from = Some(self.active.offset);
        self.active.offset = repair.offset;
        self.buffer = repair.frames;
        self.unfinished = Some(PendingWalWrite { durable: repair.is_witness, ..PendingWalWrite::default() });
    }

    /// Makes as much of the queue durable as fits into one write, in order, with one positioned write and one
    /// fdatasync. A batch may be split between two calls.
    ///
    /// With an empty queue this does nothing. An empty batch does cause a sync, which takes no space and probes whether
    /// the disk still responds.
    ///
    /// # Errors
    /// [`StoreError::Io`], and [`StoreError::Failed`] on every later call: what reached the disk is unknown.
    pub fn sync(&mut self) -> Result<WalSyncOutcome, StoreError> {
        self.latch.check()?;
        // Resume a write that found the disk full, whose bytes are still in the buffer. Otherwise start a new one.
        let write = match self.unfinished.take() {
            Some(write) => write,
            None => self.fill_buffer(),
        };

        // A background job that is creating a spare hurries while the writer waits for it.
        let outcome =
            if self.buffer.is_empty() { self.sync_without_frames(&write)? } else { self.sync_buffer(write)? };
        self.progress.set_awaited(outcome.waiting_for_spare);
        Ok(outcome)
    }

    /// Completes a [`Wal::sync`] that has no frame to write.
    fn sync_without_frames(&mut self, write: &PendingWalWrite) -> Result<WalSyncOutcome, StoreError> {
        // A completed batch without frames is an empty batch, which asks for a probe. And on a full disk nothing can be
        // written, so only a probe shows whether the disk still responds.
        let should_probe = write.through.is_some() || (write.blocked && self.no_space());
        if should_probe {
            self.probe_disk()?;
        }

        Ok(WalSyncOutcome {
            through: write.through,
            sealed: None,
            answered: should_probe,
            waiting_for_spare: write.blocked,
        })
    }

    /// Completes a [`Wal::sync`] whose bytes are in the buffer. On a full disk, keeps `write` for the next call.
    #[inline]
    fn sync_buffer(&mut self, mut write: PendingWalWrite) -> Result<WalSyncOutcome, StoreError> {
        let is_complete = self.perform_write(&mut write)?;
        if !is_complete {
            // The disk is full. Give up the old segment files that are kept for reuse, which may free the space. The
            // outcome says `waiting_for_spare` although no spare is missing, because the caller must react in the same
            // way: run maintenance, and call again.
            self.counters.writes_without_room += 1;
            self.release_kept_segments();
            self.unfinished = Some(write);
            return Ok(WalSyncOutcome {
                through: None,
                sealed: None,
                answered: true,
                waiting_for_spare: true,
            });
        }

        // A spare may have become ready while this write was waiting for space.
        let waiting_for_spare = write.blocked && write.sealed.is_none() && self.spares.is_empty();
        Ok(WalSyncOutcome { through: write.through, sealed: write.sealed, answered: true, waiting_for_spare })
    }

    /// Syncs the last *witness*, the frame that [`Wal::sync`] writes after each sync to record it. Call this after
    /// about 50 ms without a batch, and at a clean shutdown.
    ///
    /// Does nothing while a write is waiting for space, because that write brings its own witness.
    ///
    /// # Errors
    /// The errors of [`Wal::sync`].
    pub fn sync_last_witness(&mut self) -> Result<(), StoreError> {
        self.latch.check()?;
        if !self.unsynced_witness || self.unfinished.is_some() {
            return Ok(());
        }

        self.sync_active()?;
        self.unsynced_witness = false;
        self.counters.idle_syncs += 1;
        Ok(())
    }

    /// Lets [`Wal::close`] leave the last witness unsynced. After a power cut, damage to the last write may then be
    /// taken for a torn tail, so that write must hold nothing that matters. The writes before it keep their witnesses.
    #[doc(hidden)]
    pub fn waive_last_witness(&mut self) {
        self.unsynced_witness = false;
    }

    /// Encodes as much of the queue as fits into the buffer, followed by SEAL if the segment should end there.
    fn fill_buffer(&mut self) -> PendingWalWrite {
        self.buffer.clear();
        let mut filled = PendingWalWrite::default();

        while let Some(op) = self.queue.front() {
            let len = op.frame_len();

            // The segment is full. The space after `frames_end` is reserved for SYNCED and SEAL.
            if len > 0 && self.next_frame_offset() + len > self.active.header.frames_end() {
                sometimes!("a segment had no room for the next frame");
                filled.blocked = true;
                break;
            }

            // The write has reached its size limit. A single frame that exceeds the limit is written alone.
            if !self.buffer.is_empty() && self.buffer.len() as u64 + len > self.options.batch_bytes as u64 {
                sometimes!("the log's queue exceeded the size of one write");
                break;
            }

            self.active.largest = self.active.largest.max(len);
            self.encode_next_queued_op(&mut filled.through);
        }

        // Seal if the segment is full, if an early rotation pays, or if the owner has asked for a rotation to shrink
        // the log. SEAL names the next segment, so sealing needs a spare. Until there is one, a blocked frame waits.
        let should_seal = filled.blocked
            || self.wants_rotation()
            || (self.is_reclaim_rotation_ready() && self.queue.is_empty());
        if should_seal && let Some(spare) = self.spares.front() {
            let end = self.next_frame_offset();
            let seal = WalRecord::Seal { next: spare.header.id };
            record::encode_wal_frame(&seal, self.durable, &self.active.seed, end, &mut self.buffer);
            filled.seals = true;
        }

        filled
    }

    /// Returns the offset in the active segment of the frame that will follow those in the buffer.
    fn next_frame_offset(&self) -> u64 {
        self.active.offset + self.buffer.len() as u64
    }

    /// Moves the queue's first operation into the buffer. If that completes a batch, stores the batch's number in
    /// `through`.
    fn encode_next_queued_op(&mut self, through: &mut Option<u64>) {
        let Some((op, completed_batch)) = self.queue.pop_with_batch_number() else { return };
        let offset = self.next_frame_offset();
        let active = &mut self.active;
        if let Some(record) = op.record() {
            record::encode_wal_frame(&record, self.durable, &active.seed, offset, &mut self.buffer);
        }

        // Advance the log's state (last entry, vote and snapshot) over this frame.
        let followed = op.apply(&mut self.written);
        assert!(followed.is_ok(), "checked when it was queued: {followed:?}");

        // Keep track of where the segment's entries are, for reading them back later.
        match op {
            QueuedWalOp::Entry(entry, extra_indexes) => {
                active.table.push(record::indexes_of_entry(entry.position, extra_indexes), offset)
            }
            QueuedWalOp::Truncate(to) => active.table.truncate(to.index),
            QueuedWalOp::Snapshot(mark) => {
                active.holds_snapshot = true;
                if mark.reset {
                    active.table.clear();
                }
            }
            QueuedWalOp::HardState(_) | QueuedWalOp::Nothing => {}
        }

        *through = completed_batch.or(*through);
    }

    /// Returns whether the current write should seal the segment although no frame is blocked yet. There are two
    /// reasons:
    ///
    /// - The segment is nearly full: a frame like the largest so far would not fit. If only the next batch found that
    ///   out, SEAL would need a sync of its own.
    /// - The segment has a SNAPSHOT frame and is half full. Rotating allows the compacted segments to be purged.
    fn wants_rotation(&self) -> bool {
        let SegmentHeader { capacity, .. } = self.active.header;
        let likely_frame = self.active.largest.min(capacity / LIKELY_FRAME_DIVISOR);
        let likely_end = self.next_frame_offset() + record::SYNCED_FRAME_LEN + likely_frame;
        let nearly_full = likely_end > self.active.header.frames_end();

        let half_used = self.active.holds_snapshot && self.next_frame_offset() >= capacity / 2;
        !self.buffer.is_empty() && (nearly_full || half_used)
    }

    /// Writes the buffer, syncs it, and writes the witness. Returns `false` if the file system has no space. Another
    /// call with the same `write` then resumes at the step that failed.
    fn perform_write(&mut self, write: &mut PendingWalWrite) -> Result<bool, StoreError> {
        // A write that is retried after a full disk may be durable already and lack only its witness.
        if !write.durable {
            let is_written = self.write_active()?;
            if !is_written {
                return Ok(false);
            }
            self.sync_active()?;
            self.counters.batches += 1;
            self.counters.syncs += 1;
            write.durable = true;
            self.encode_witness(write.seals);
        }

        // After a SEAL, the next segment's OPEN is the witness.
        let is_witness_written = if write.seals {
            write.sealed = self.rotate()?;
            write.sealed.is_some()
        } else {
            self.write_active()?
        };
        if !is_witness_written {
            return Ok(false);
        }

        // The frames are durable and have their witness. Purges may rely on the state after them, so that state's
        // snapshot must stay readable even if another program deletes its file.
        self.unsynced_witness = true;
        self.settled = self.written;
        self.hold_snapshot();
        Ok(true)
    }

    /// Probes whether the disk responds, by writing zeros after the log's end and syncing. A report of a full disk also
    /// counts as a response.
    fn probe_disk(&mut self) -> Result<(), StoreError> {
        self.buffer.resize(FRAME_ALIGN as usize, 0);
        let ActiveSegment { file, path, offset, .. } = &self.active;
        let is_written = write_unless_full(file, path, &mut self.buffer, *offset, &self.latch)?;
        if is_written {
            self.sync_active()?;
            self.unsynced_witness = false;
            self.counters.batches += 1;
            self.counters.syncs += 1;
        }
        Ok(())
    }

    /// Appends the buffer to the active segment. Returns `false` if there is no space.
    fn write_active(&mut self) -> Result<bool, StoreError> {
        let is_repaired = self.finish_repair_before(self.next_frame_offset())?;
        if !is_repaired {
            return Ok(false);
        }

        let ActiveSegment { file, path, offset, .. } = &mut self.active;
        let is_written = write_unless_full(file, path, &mut self.buffer, *offset, &self.latch)?;
        if is_written {
            *offset += self.buffer.len() as u64;
            self.counters.bytes += self.buffer.len() as u64;
        }
        Ok(is_written)
    }

    /// Zeroes the rest of the active segment, if recovery has left that to the writer and a write that ends at `end`
    /// comes within a page of it. Returns `false` if there is no space.
    ///
    /// Recovery zeroes what follows the log's end, because a frame that it has dropped could otherwise reappear after
    /// new frames. To start quickly, it may stop early, at the offset `unrepaired_from`.
    fn finish_repair_before(&mut self, end: u64) -> Result<bool, StoreError> {
        let ActiveSegment { file, path, header, unrepaired_from, .. } = &mut self.active;
        let Some(from) = *unrepaired_from else { return Ok(true) };
        if end + PAGE_BYTES <= from {
            return Ok(true);
        }
        sometimes!("a write finished the repair of its segment");

        match segment::fill_zeros(file, from..header.capacity, None) {
            Err(error) if is_no_space(&error) => return Ok(false),
            filled => filled.map_err(|source| self.latch.fail("write", path, from, source))?,
        }
        file.sync_data().map_err(|source| self.latch.fail("sync", path, from, source))?;

        *unrepaired_from = None;
        Ok(true)
    }

    /// Syncs the active segment. This is the only place where `durable` advances.
    fn sync_active(&mut self) -> Result<(), StoreError> {
        let ActiveSegment { path, file, offset, .. } = &self.active;
        file.sync_data().map_err(|source| self.latch.fail("sync", path, *offset, source))?;
        self.durable = self.active.header.id.at(*offset);
        Ok(())
    }

    /// Replaces the buffer's content by the witness for the last sync: the next segment's OPEN if the write has
    /// `sealed` the active segment, and SYNCED otherwise.
    fn encode_witness(&mut self, sealed: bool) {
        self.buffer.clear();
        let durable = self.durable;

        if sealed && let Some(spare) = self.spares.front() {
            let LogState { last, hard_state, snapshot } = self.written;
            let open = WalRecord::Open(SegmentOpenRecord { previous: durable, last, hard_state, snapshot });
            let seed = ChecksumSeed::new(&spare.header);
            record::encode_wal_frame(&open, durable, &seed, SEGMENT_HEADER_LEN, &mut self.buffer);
        } else {
            let ActiveSegment { seed, offset, .. } = &self.active;
            record::encode_wal_frame(&WalRecord::Synced, durable, seed, *offset, &mut self.buffer);
        }
    }

    /// Writes the OPEN frame in the buffer into the next spare, and makes that spare the active segment. Returns the
    /// segment that was sealed, or `None` if there is no space for the frame.
    fn rotate(&mut self) -> Result<Option<Arc<SealedSegment>>, StoreError> {
        let Some(SpareSegment { header, file }) = self.spares.front() else { return Ok(None) };
        let path = self.dir.join(segment::file_name(header.id));
        let is_written = write_unless_full(file, &path, &mut self.buffer, SEGMENT_HEADER_LEN, &self.latch)?;
        if !is_written {
            return Ok(None);
        }

        let Some(SpareSegment { header, file }) = self.spares.pop_front() else { return Ok(None) };
        self.counters.bytes += self.buffer.len() as u64;
        self.counters.rotations += 1;
        // If the owner has asked for this rotation in order to shrink the log, note that it is done.
        if self.is_reclaim_rotation_requested() {
            self.reclaiming = Some(SpaceReclaimState::Rotated);
        }

        // Add the spare to the segments that recovery would replay, and continue the log after its OPEN frame.
        self.live.push_back(LiveSegment {
            id: header.id,
            bytes: header.capacity,
            before: self.written.last.index,
        });
        let next = ActiveSegment {
            path,
            file,
            seed: ChecksumSeed::new(&header),
            header,
            offset: SEGMENT_HEADER_LEN + self.buffer.len() as u64,
            table: EntryOffsetTable::default(),
            largest: 0,
            holds_snapshot: false,
            unrepaired_from: None,
        };
        let full = std::mem::replace(&mut self.active, next);

        self.map_sealed_segment(full).map(Some)
    }

    /// Maps a segment that has just been sealed, so that its entries can be read back.
    fn map_sealed_segment(&mut self, full: ActiveSegment<F>) -> Result<Arc<SealedSegment>, StoreError> {
        let map = full.file.mapped().map_err(|source| self.latch.fail("map", &full.path, 0, source))?;
        let sealed = SealedSegment::new(full.path, full.header.id, full.seed, full.table, map);
        // The file may be reused as a spare once it is purged. Until then, it is written again if it is deleted.
        self.pool.on_sealed(full.header, &sealed);

        let sealed = Arc::new(sealed);
        self.hold_segment(&sealed);
        Ok(sealed)
    }
}

/// Writes all of `bytes` at `offset`. Returns `false` if there is no space, in which case the same bytes may be retried
/// at the same offset.
///
/// The write is padded with zeros to the end of its last page. To write only a part of an uncached page, the kernel
/// would first have to read the page, and wait behind other reads on this disk. The write's first page needs no such
/// care, because the previous write has left it in the cache.
fn write_unless_full(
    file: &impl File,
    path: &Path,
    bytes: &mut Vec<u8>,
    offset: u64,
    latch: &FailureLatch,
) -> Result<bool, StoreError> {
    let length = bytes.len();
    let end = offset + length as u64;
    let padding = (end.next_multiple_of(PAGE_BYTES) - end) as usize;

    // `resize` would be simpler, but an unoptimized build does that byte by byte.
    bytes.extend_from_slice(&[0; PAGE_BYTES as usize][..padding]);
    let written = write_all_at(file, bytes, offset);
    bytes.truncate(length);

    match written {
        Ok(()) => Ok(true),
        Err(error) if is_no_space(&error) => {
            sometimes!("a write inside a segment found the disk full");
            Ok(false)
        }
        Err(source) => Err(latch.fail("write", path, offset, source)),
    }
}
