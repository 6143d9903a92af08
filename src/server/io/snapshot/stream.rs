//! Encodes a *stream*: the transfer of a snapshot whose pairs are in [tables](crate::replica::tables). The submodule
//! `incoming` decodes it.
//!
//! The sender encodes records straight from its tables, and the receiver writes them straight into one new table, so
//! neither side needs a temporary copy of the map.
//!
//! ```text
//! stream := snapshot file, record*, CRC-32 of the records (4)
//! record := version (8), key length (3), key space (1), value length (4), key, value
//! ```
//!
//! The numbers are sizes in bytes, and integers are little-endian.
//!
//! - The *snapshot file* is the sender's own. It has no pairs, and tells whether there are TTLs among the records.
//! - The *records* are the changes after the *base*, a log index that the
//!   [offer](crate::wire::peer::SnapshotTransferOffer) names. With a base of 0 they are the whole map. The sender reads
//!   them from a [`MergedTableView`].
//! - The *receiver* is a member whose tables reach the base, and the *sender* is its leader.
//! - A record's *version* is the log index at which its key was last changed.
//! - A *key space* is a set of keys that are sorted together: the pairs, the TTLs by key, or the TTLs by expiry time.
//!   The key spaces follow each other, and within each the keys rise.
//! - A value length of 2^32 - 1 marks a tombstone (see `kv::layers`).
//!
//! For example, a member has tables up to index 2,000, and the leader's snapshot is at index 9,000. The base is then
//! 2,000, and the stream has one record for each key that has changed since. The member writes these records to a table
//! for the indexes 2,001 to 9,000.
//!
//! # Resuming
//!
//! The transport reads the stream by byte offset, but tables can only be searched by key. So the encoder notes
//! *checkpoints*, each of which pairs an offset with the last key before it.
//!
//! Suppose that the connection breaks when the sender has encoded 10 MiB of records, of which the receiver has stored
//! 7.5. The next attempt reads at 7.5 MiB. The encoder goes back to its last checkpoint before that, say at 7 MiB,
//! continues after that checkpoint's key, and discards the first half mebibyte. Without such a checkpoint it starts
//! over at the first record.
//!
//! # Offsets
//!
//! ```text
//! | snapshot file | records                               | CRC |
//! ^ stream offset 0
//!                 ^ record offset 0
//!                             | the encoder's buffer |
//!                             ^ buffer_offset()      ^ end.offset
//! ```
//!
//! The transport uses *stream offsets*. [`OutgoingSnapshotStream::read`] converts them to *record offsets*, which the
//! encoder and its checkpoints use throughout.

pub(super) mod incoming;
#[cfg(test)]
mod tests;

use std::collections::VecDeque;
use std::sync::atomic::Ordering;

use bytes::{BufMut, Bytes};
use raftmap_storage::snapshot::{SnapshotError, SnapshotFileReader};
use raftmap_storage::table::{MergedTableView, TableRecord};

use super::load::SnapshotLoadError;
use super::tables::{load_map_with_tables, snapshot_needs_tables};
use crate::kv::EXPIRY_TIME_BYTES;
use crate::replica::transfers::stream::{OutgoingSnapshotStream, SnapshotStreamEncoder};
use crate::server::io::node_state::lock;

/// The length of a record's fields before its key.
const STREAM_RECORD_HEADER_BYTES: usize = 16;
/// The length of the checksum that ends a stream.
const STREAM_CRC_BYTES: u64 = 4;
/// The value length that marks a tombstone.
const TOMBSTONE_VALUE_LENGTH: u32 = u32::MAX;
/// The key length and the key space share 32 bits, of which the length has this many low bits.
const KEY_LENGTH_BITS: u32 = 24;
/// The length in bytes of the longest value that any map's limits allow.
const VALUE_BYTES_MAX: usize = 1 << 20;
/// A TTL has one record that is sorted by key, and one that is sorted by expiry time.
const RECORDS_PER_TTL: u64 = 2;
/// The bytes of records after which an encoder notes a checkpoint, even within one read.
const CHECKPOINT_INTERVAL_BYTES: u64 = VALUE_BYTES_MAX as u64;
/// The number of earlier checkpoints that an encoder keeps, and so the number of reads that can be repeated without
/// starting over. Fewer reads than this are ever on their way to the receiver's disk.
const STREAM_CHECKPOINTS_MAX: usize = 32;

/// Why a stream cannot be sent.
#[derive(Debug, thiserror::Error)]
pub enum StreamSendError {
    /// The snapshot file or a table cannot be read.
    #[error(transparent)]
    Load(#[from] SnapshotLoadError),
    /// The node is stopping.
    #[error("the node stops")]
    Cancelled,
    /// The tables hold more or fewer records than were counted for the stream's length. This is a bug.
    #[error("the tables have other pairs than their snapshot has counted")]
    Miscounted,
}

// The struct is defined in `replica`, because the replica keeps it from one attempt to the next. Its fields are:
//
// - `changes`: the records to send, as a view of the tables.
// - `opened`: the snapshot file and the length of the stream, which `open` sets once.
// - `encoder`: the encoder as the previous read has left it.
// - `furthest_offset`: how far the stream has been read, which shows the replica that the transfer makes progress.
impl OutgoingSnapshotStream {
    /// Returns whether a snapshot file is without pairs, so that a stream can begin with it. An unreadable file counts
    /// as such, and fails when the stream is opened.
    ///
    /// Even a node with tables may have a file with all pairs, because an existing file is kept when the node writes a
    /// snapshot at the same position. That file is sent as it is.
    pub fn lacks_pairs(snapshot: &SnapshotFileReader) -> bool {
        snapshot_needs_tables(snapshot).unwrap_or(true)
    }

    /// Opens the stream with its snapshot file, which must be without pairs, and returns the stream's length in bytes.
    ///
    /// For the whole map, the length follows from the counts in the snapshot file. Changes must be read once to count
    /// them.
    ///
    /// # Errors
    /// See [`StreamSendError`].
    pub fn open(
        &self,
        snapshot: SnapshotFileReader,
        is_cancelled: impl Fn() -> bool,
    ) -> Result<u64, StreamSendError> {
        let record_bytes = if self.base_index() == 0 {
            self.whole_map_record_bytes(&snapshot)?
        } else {
            self.count_changed_record_bytes(is_cancelled)?
        };

        let length = snapshot.id().length + record_bytes + STREAM_CRC_BYTES;
        let (_, length) = self.opened.get_or_init(|| (snapshot, length));
        Ok(*length)
    }

    /// Returns the encoded size of all records of the map, from the counts in its snapshot file.
    fn whole_map_record_bytes(&self, snapshot: &SnapshotFileReader) -> Result<u64, StreamSendError> {
        let map = load_map_with_tables(snapshot, self.changes.tables().to_vec())?;
        let pair_bytes =
            map.data_bytes() + map.len_with_internal() as u64 * STREAM_RECORD_HEADER_BYTES as u64;

        // Each of a TTL's records has a header, the key and the expiry time.
        let bytes_beside_key = (STREAM_RECORD_HEADER_BYTES + EXPIRY_TIME_BYTES) as u64;
        let ttl_bytes = map.keys_with_ttl_bytes() + map.keys_with_ttl_count() as u64 * bytes_beside_key;
        Ok(pair_bytes + RECORDS_PER_TTL * ttl_bytes)
    }

    /// Reads all changed records, and returns their encoded size.
    fn count_changed_record_bytes(&self, is_cancelled: impl Fn() -> bool) -> Result<u64, StreamSendError> {
        let mut bytes = 0;
        let count = |record: TableRecord<'_>| {
            bytes += (STREAM_RECORD_HEADER_BYTES + record.key.len() + record.value.len()) as u64;
            Ok(())
        };

        let is_complete = self.changes.for_each(is_cancelled, count).map_err(to_stream_send_error)?;
        if is_complete { Ok(bytes) } else { Err(StreamSendError::Cancelled) }
    }

    /// Reads `length` bytes at `offset` of the open stream. This blocks on the disk, possibly for long if many
    /// unchanged records must be skipped.
    ///
    /// # Errors
    /// See [`StreamSendError`].
    pub fn read(
        &self,
        offset: u64,
        length: usize,
        is_cancelled: impl Fn() -> bool,
    ) -> Result<Bytes, StreamSendError> {
        // A stream that has not been opened has no error of its own, and is reported as cancelled.
        let (snapshot, stream_length) = self.opened.get().ok_or(StreamSendError::Cancelled)?;
        let file_end = snapshot.id().length;
        let end = offset + length as u64;
        let mut out = Vec::with_capacity(length);

        // The range may cover a part of the snapshot file, a part of what follows the file, or both.
        if offset < file_end {
            let bytes = snapshot.read_checked(offset, (end.min(file_end) - offset) as usize);
            out.extend_from_slice(&bytes.map_err(SnapshotLoadError::File)?);
        }

        if end > file_end {
            // Convert the part after the file to record offsets. If the range began within the file, that part starts
            // at 0.
            let wanted = offset.saturating_sub(file_end)..end - file_end;
            let mut kept = lock(&self.encoder);

            // The encoder is taken out of the mutex, and put back only on success. An error may leave it halfway
            // through its work, so the next read then starts with a new encoder.
            let mut encoder = SnapshotStreamEncoder::resume_at(kept.take(), &self.changes, wanted.start)?;
            let records_length = stream_length - file_end - STREAM_CRC_BYTES;
            encoder.read(wanted, records_length, &mut out, is_cancelled)?;
            *kept = Some(encoder);
        }

        self.furthest_offset.fetch_max(end, Ordering::Relaxed);
        Ok(out.into())
    }
}

/// Wraps a failure to read a table.
fn to_stream_send_error(error: impl Into<SnapshotError>) -> StreamSendError {
    SnapshotLoadError::File(error.into()).into()
}

// This struct is defined in `replica` too. Its offsets count from the first record, and not from the start of the stream.
// Its fields are:
//
// - `records`: a cursor over the records that have not been encoded yet.
// - `end`: not a number, but the checkpoint after the last encoded record. It holds that point's `offset`, the record's
//   `space` and `key`, and the `crc` of all records so far.
// - `buffer`: the encoded bytes just before `end` that have not been read yet. A read may end within a record.
// - `checkpoints`: recent values of `end`, oldest first.
impl SnapshotStreamEncoder {
    /// Returns an encoder that can produce the bytes from `offset` on. That is `kept` unless it has passed `offset`.
    /// Otherwise it is a new encoder at the last checkpoint up to `offset`, or at the first record.
    fn resume_at(
        kept: Option<Self>,
        changes: &MergedTableView,
        offset: u64,
    ) -> Result<Self, StreamSendError> {
        let mut checkpoints = match kept {
            Some(kept) if kept.buffer_offset() <= offset => return Ok(kept),
            Some(kept) => kept.checkpoints,
            None => VecDeque::new(),
        };

        // Rewind. A checkpoint has all that is needed to continue: the cursor restarts after its key, and the CRC from
        // its value. The default checkpoint is the start of the records.
        checkpoints.retain(|checkpoint| checkpoint.offset <= offset);
        let end = checkpoints.back().cloned().unwrap_or_default();
        let records = changes.records_after(end.space, &end.key).map_err(to_stream_send_error)?;
        Ok(Self { records, end, buffer: Vec::new(), checkpoints })
    }

    /// Returns the offset of the buffer's first byte.
    fn buffer_offset(&self) -> u64 {
        self.end.offset - self.buffer.len() as u64
    }

    /// Appends the bytes in the range `wanted` to `out`. The range refers to the records, which have `records_length`
    /// bytes, and to the CRC that follows them.
    fn read(
        &mut self,
        wanted: std::ops::Range<u64>,
        records_length: u64,
        out: &mut Vec<u8>,
        is_cancelled: impl Fn() -> bool,
    ) -> Result<(), StreamSendError> {
        // Encode up to the end of the wanted range, with a checkpoint after each interval.
        let encode_to = wanted.end.min(records_length);
        while self.end.offset < encode_to {
            // Discard what lies entirely before the wanted range.
            if self.end.offset <= wanted.start {
                self.buffer.clear();
            }
            let next_checkpoint = encode_to.min(self.end.offset + CHECKPOINT_INTERVAL_BYTES);
            self.encode_until(next_checkpoint, &is_cancelled)?;
        }
        if self.end.offset > records_length {
            return Err(StreamSendError::Miscounted);
        }

        // Copy the wanted part of the records. `from` and `to` are positions in the buffer, and are equal if only CRC
        // bytes are wanted.
        let from = (wanted.start.min(records_length) - self.buffer_offset()) as usize;
        let to = (encode_to - self.buffer_offset()) as usize;
        out.extend_from_slice(&self.buffer[from..to]);
        self.buffer.drain(..to);

        // Copy the wanted part of the CRC, which is complete once all records have been encoded. With 100 bytes of
        // records, the range 90..102 takes the CRC's bytes 0..2, and the range 80..90 takes none.
        let crc_from = wanted.start.saturating_sub(records_length).min(STREAM_CRC_BYTES) as usize;
        let crc_to = wanted.end.saturating_sub(records_length).min(STREAM_CRC_BYTES) as usize;
        out.extend_from_slice(&self.end.crc.to_le_bytes()[crc_from..crc_to]);
        Ok(())
    }

    /// Encodes whole records into the buffer until they reach or pass `offset`, and notes a checkpoint after the last
    /// of them.
    fn encode_until(&mut self, offset: u64, is_cancelled: impl Fn() -> bool) -> Result<(), StreamSendError> {
        let Self { records, end, buffer, checkpoints } = self;
        let old_length = buffer.len();

        while end.offset + ((buffer.len() - old_length) as u64) < offset {
            if is_cancelled() {
                return Err(StreamSendError::Cancelled);
            }

            let encode = |record: TableRecord<'_>| {
                put_stream_record(buffer, record);
                // A record's `part` combines its key space with whether the record is a tombstone.
                end.space = record.part.space();
                record.key.clone_into(&mut end.key);
                Ok(())
            };
            let has_advanced = records.step(encode).map_err(to_stream_send_error)?;
            if !has_advanced {
                return Err(StreamSendError::Miscounted);
            }
        }

        end.crc = extend_crc(end.crc, &buffer[old_length..]);
        end.offset += (buffer.len() - old_length) as u64;

        // Forget the oldest checkpoints, and note the new one.
        checkpoints.drain(..checkpoints.len().saturating_sub(STREAM_CHECKPOINTS_MAX));
        checkpoints.push_back(end.clone());
        Ok(())
    }
}

/// Returns the CRC-32 of some data followed by `bytes`, given the `crc` of that data.
fn extend_crc(crc: u32, bytes: &[u8]) -> u32 {
    let mut hasher = crc32fast::Hasher::new_with_initial(crc);
    hasher.update(bytes);
    hasher.finalize()
}

/// Appends the encoding of a record to `buffer`.
fn put_stream_record(buffer: &mut Vec<u8>, record: TableRecord<'_>) {
    let TableRecord { part, key, value, version } = record;
    let value_length = if part.is_tombstones() { TOMBSTONE_VALUE_LENGTH } else { value.len() as u32 };

    buffer.put_u64_le(version);
    buffer.put_u32_le(key.len() as u32 | (part.space() as u32) << KEY_LENGTH_BITS);
    buffer.put_u32_le(value_length);
    buffer.put_slice(key);
    buffer.put_slice(value);
}
