//! Encodes and decodes a *stream*: the transfer of a snapshot whose pairs are in *tables*, the sorted files of a map
//! that is larger than memory.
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
//! - A value length of 2^32 - 1 marks a *tombstone*, the record of a removed key.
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

#[cfg(test)]
mod tests;

use std::collections::VecDeque;
use std::path::Path;
use std::sync::atomic::Ordering;

use bytes::{BufMut, Bytes};
use raftmap_storage::fs::Fs;
use raftmap_storage::snapshot::{SnapshotError, SnapshotFileReader, SnapshotFileReceiver};
use raftmap_storage::table::{
    KeySpace, MergedTableView, TABLE_KEY_BYTES_MAX, TableDir, TableFormat, TableName, TableRecord,
    TableWriter,
};

use super::load::{SnapshotLoadError, complete_loaded_map};
use super::receive::SnapshotReceiveError;
use super::tables::{load_map_with_tables, snapshot_needs_tables};
use crate::kv::{EXPIRY_TIME_BYTES, Limits, SnapshotDecoder, StateMachine, map_key_length};
use crate::node::core::transfers::stream::{OutgoingSnapshotStream, SnapshotStreamEncoder};
use crate::node::io::node_state::lock;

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

// The struct is defined in `core`, because the replica keeps it from one attempt to the next. Its fields are:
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
        let pair_bytes = map.data_bytes() + map.len() as u64 * STREAM_RECORD_HEADER_BYTES as u64;
        if !map.allows_ttls_in_tables() {
            return Ok(pair_bytes);
        }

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
            // From here on, offsets count from the first record.
            let wanted = offset.saturating_sub(file_end)..end - file_end;
            let mut kept = lock(&self.encoder);

            // The encoder is taken out and put back only on success, because it must not be used after an error.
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

// This struct is defined in `core` too. Its offsets count from the first record, and not from the start of the stream.
// Its fields are:
//
// - `records`: a cursor over the records that have not been encoded yet.
// - `end`: the checkpoint after the last encoded record, with its offset, its key and the CRC so far.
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

        // Copy the wanted part of the records.
        let from = (wanted.start.min(records_length) - self.buffer_offset()) as usize;
        let to = (encode_to - self.buffer_offset()) as usize;
        out.extend_from_slice(&self.buffer[from..to]);
        self.buffer.drain(..to);

        // Copy the wanted part of the CRC, which is complete once all records have been encoded.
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

/// The receiver's side of a stream, which checks each record and writes it to a table. Dropping it unfinished deletes
/// its files.
pub(super) struct IncomingSnapshotStream<F: Fs> {
    /// Stores the snapshot file, with which the stream begins.
    snapshot: SnapshotFileReceiver<F>,
    /// Stores the records.
    table: TableWriter<F>,
    /// The log indexes that the table covers: those after the base, up to the snapshot's index.
    name: TableName,
    /// The length of the whole stream in bytes.
    length: u64,
    /// The number of bytes that have arrived.
    offset: u64,
    /// The received bytes that do not make a whole record yet. At the end of the stream, these are the CRC.
    pending: Vec<u8>,
    /// The CRC-32 of the record bytes that have arrived.
    crc: u32,
    /// The key space and the key of the previous record, for checking the order.
    last_key: (KeySpace, Vec<u8>),
    /// For each key space, the number of records and the bytes of their keys and values, without tombstones.
    totals: [(u64, u64); KeySpace::ALL.len()],
    /// The length of the longest key so far, to be checked against the map's limits.
    longest_key: usize,
    /// The length of the longest value so far, to be checked against the map's limits.
    longest_value: usize,
    /// Whether the first chunk of the snapshot file has arrived and been read.
    has_read_start: bool,
    /// The size of the sender's map, from that first chunk, until [`Self::take_live_bytes`] takes it.
    live_bytes: Option<u64>,
}

impl<F: Fs> IncomingSnapshotStream<F> {
    /// Begins to receive a stream of `length` bytes with the changes after the log index `after`. Fails if this node's
    /// tables do not reach that index.
    pub(super) fn new(
        snapshot: SnapshotFileReceiver<F>,
        dir: &TableDir<F>,
        after: u64,
        length: u64,
    ) -> Result<Self, SnapshotReceiveError> {
        let name = TableName { after, through: snapshot.id().position.index.0 };
        // The snapshot must be later than the base, and the stream must hold at least the file and the CRC.
        ensure_stream_is_valid(
            after < name.through && length >= snapshot.id().length + STREAM_CRC_BYTES,
            "its announcement",
        )?;

        let table = dir.create_writer_for_received_table(name, dir.highest_index_covered_without_gap()?)?;
        Ok(Self {
            snapshot,
            table,
            name,
            length,
            offset: 0,
            pending: Vec::new(),
            crc: 0,
            last_key: Default::default(),
            totals: Default::default(),
            longest_key: 0,
            longest_value: 0,
            has_read_start: false,
            live_bytes: None,
        })
    }

    /// Returns the number of bytes that have arrived.
    pub(super) fn offset(&self) -> u64 {
        self.offset
    }

    /// Returns whether the stream has the whole map, and not only changes.
    fn is_whole_map(&self) -> bool {
        self.name.after == 0
    }

    /// Returns the size that the sender's map would have after a merge of all its tables. Returns `Some` only once, at
    /// the first call after the start of the snapshot file has arrived.
    pub(super) fn take_live_bytes(&mut self) -> Option<u64> {
        self.live_bytes.take()
    }

    /// Reads the map's size and the table's format from the first chunk of the snapshot file, if that chunk has
    /// arrived.
    fn read_start_of_snapshot(&mut self) -> Result<(), SnapshotReceiveError> {
        let Some(start) = self.snapshot.read_back()? else { return Ok(()) };
        self.has_read_start = true;
        self.live_bytes = SnapshotDecoder::live_bytes_of(start);
        // Only the second table format can hold TTLs.
        if SnapshotDecoder::has_ttls_in_tables(start) {
            self.table.set_format(TableFormat::Second);
        }
        Ok(())
    }

    /// Takes the next bytes of the stream, which may begin and end anywhere.
    pub(super) fn feed(&mut self, bytes: &[u8]) -> Result<(), SnapshotReceiveError> {
        ensure_stream_is_valid(bytes.len() as u64 <= self.length - self.offset, "its length")?;

        // Find where the snapshot file and the records end within `bytes`.
        let up_to = |end: u64| end.saturating_sub(self.offset).min(bytes.len() as u64) as usize;
        let file_end = up_to(self.snapshot.id().length);
        let records_end = up_to(self.length - STREAM_CRC_BYTES);
        self.offset += bytes.len() as u64;

        self.snapshot.write(&bytes[..file_end])?;
        if !self.has_read_start {
            self.read_start_of_snapshot()?;
        }

        // The trailing CRC is shorter than a record's header, so it stays in `pending`.
        self.crc = extend_crc(self.crc, &bytes[file_end..records_end]);
        let mut pending = std::mem::take(&mut self.pending);
        pending.extend_from_slice(&bytes[file_end..]);
        let mut rest = &pending[..];
        while let Some(record) = take_stream_record(&mut rest)? {
            self.add_record(record)?;
        }
        pending.drain(..pending.len() - rest.len());
        self.pending = pending;
        Ok(())
    }

    /// Checks a record, counts it, and adds it to the table.
    fn add_record(&mut self, record: TableRecord<'_>) -> Result<(), SnapshotReceiveError> {
        // A record's `part` combines its key space with whether the record is a tombstone.
        let TableRecord { part, key, value, version } = record;
        let space = part.space();
        ensure_stream_is_valid((space, key) > (self.last_key.0, &self.last_key.1), "the order of its keys")?;
        // The key of a TTL's record may contain more than the map's key, to which the limit applies.
        let Some(key_length) = map_key_length(record) else {
            return Err(invalid_stream("the form of a record"));
        };
        ensure_stream_is_valid(
            self.name.after < version && version <= self.name.through,
            "the version of a record",
        )?;
        if part.is_tombstones() && self.is_whole_map() {
            return Err(invalid_stream("a tombstone in a whole map"));
        }

        // Keep what the next record and the final checks need.
        self.last_key.0 = space;
        key.clone_into(&mut self.last_key.1);
        if !part.is_tombstones() {
            let (records, bytes) = &mut self.totals[space as usize];
            *records += 1;
            *bytes += (key.len() + value.len()) as u64;
        }
        self.longest_key = self.longest_key.max(key_length);
        if space == KeySpace::Pairs {
            self.longest_value = self.longest_value.max(value.len());
        }

        Ok(self.table.add(record)?)
    }

    /// Checks the complete stream, and publishes the snapshot file and then the table. `admit` may refuse the file
    /// before the table is published.
    ///
    /// Returns the result of `admit`, and the map. If the stream had only changes, the map has just the new table, and
    /// must be [stacked](StateMachine::stack_on_tables_of) on the receiver's tables.
    pub(super) fn finish<T>(
        self,
        fs: &F,
        dir: &Path,
        admit: impl FnOnce(&SnapshotFileReader) -> Result<T, SnapshotReceiveError>,
    ) -> Result<(T, StateMachine), SnapshotReceiveError> {
        // After the last record, only the sender's CRC may be left.
        ensure_stream_is_valid(
            self.offset == self.length && self.pending == self.crc.to_le_bytes(),
            "its checksum",
        )?;

        let is_whole_map = self.is_whole_map();
        let id = *self.snapshot.id();
        self.snapshot.publish()?;
        let reader = SnapshotFileReader::open_verified(fs, dir, &id)?;
        let admitted = admit(&reader)?;
        ensure_stream_is_valid(snapshot_needs_tables(&reader)?, "its snapshot file")?;

        // Decode the snapshot file, which has the map's position, its limits and its counts of records.
        let mut decoder = SnapshotDecoder::without_keeping_pairs();
        for chunk in reader.content() {
            decoder.feed(&chunk?).map_err(SnapshotLoadError::from)?;
        }
        let (position, Limits { key_bytes, value_bytes, .. }, totals) =
            decoder.summary().map_err(SnapshotLoadError::from)?;

        // The records must agree with the snapshot file. Its counts are of the whole map, so they say nothing about
        // changes.
        ensure_stream_is_valid(position == id.position, "its position")?;
        ensure_stream_is_valid(
            self.longest_key <= key_bytes as usize && self.longest_value <= value_bytes as usize,
            "its limits",
        )?;
        if is_whole_map {
            ensure_stream_is_valid(self.totals == totals, "the count of its pairs")?;
        }

        let map = decoder.finish_on_tables(vec![self.table.publish()?]).map_err(SnapshotLoadError::from)?;
        Ok((admitted, complete_loaded_map(map, &reader)?))
    }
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

/// Decodes the first record of `bytes`, and advances `bytes` past it. Returns `None`, and leaves `bytes` alone, if the
/// record is incomplete.
fn take_stream_record<'a>(bytes: &mut &'a [u8]) -> Result<Option<TableRecord<'a>>, SnapshotReceiveError> {
    let Some((header, rest)) = bytes.split_first_chunk::<STREAM_RECORD_HEADER_BYTES>() else {
        return Ok(None);
    };

    // Read the header as one number, whose low bits are the first field.
    let header = u128::from_le_bytes(*header);
    let version = header as u64;
    let key_length_and_space = (header >> 64) as u32;
    let value_length = (header >> 96) as u32;

    let Some(space) = KeySpace::from_number((key_length_and_space >> KEY_LENGTH_BITS).into()) else {
        return Err(invalid_stream("the length of a record"));
    };
    let key_length = (key_length_and_space % (1 << KEY_LENGTH_BITS)) as usize;
    let (part, value_length) = match value_length {
        TOMBSTONE_VALUE_LENGTH => (space.tombstones(), 0),
        length => (space.records(), length as usize),
    };
    ensure_stream_is_valid(
        key_length <= TABLE_KEY_BYTES_MAX && value_length <= VALUE_BYTES_MAX,
        "the length of a record",
    )?;

    let Some((key_and_value, rest)) = rest.split_at_checked(key_length + value_length) else {
        return Ok(None);
    };
    let (key, value) = key_and_value.split_at(key_length);
    *bytes = rest;
    Ok(Some(TableRecord { part, key, value, version }))
}

/// Refuses the stream unless the condition `holds`. `what` names the part that is invalid.
fn ensure_stream_is_valid(holds: bool, what: &str) -> Result<(), SnapshotReceiveError> {
    if holds { Ok(()) } else { Err(invalid_stream(what)) }
}

fn invalid_stream(what: &str) -> SnapshotReceiveError {
    format!("the stream of the snapshot is invalid: {what}").into()
}
