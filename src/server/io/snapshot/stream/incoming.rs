//! Receives a [stream](super): a leader's snapshot, whose pairs arrive as records and are written to one new
//! [table](crate::replica::tables).
//!
//! The bytes arrive in pieces of any length, and have three parts:
//!
//! 1. The leader's *snapshot file*, which has no pairs. It is stored as it is.
//! 2. The *records*, one for each key that has changed after the *base*, a log index that this node's tables reach.
//!    With a base of 0 they are the whole map. Each record is checked, and added to the table.
//! 3. A CRC-32 of the records.
//!
//! A record belongs to a [key space](crate::kv::layers), and may be a tombstone. Its *version* is the log index at
//! which its key was last changed.
//!
//! Both files have temporary names until they are *published*. The table is published last, once the records have been
//! found to agree with the snapshot file.

use std::path::Path;

use raftmap_storage::fs::Fs;
use raftmap_storage::snapshot::{SnapshotFileReader, SnapshotFileReceiver};
use raftmap_storage::table::{KeySpace, TABLE_KEY_BYTES_MAX, TableDir, TableName, TableRecord, TableWriter};

use super::{
    KEY_LENGTH_BITS, STREAM_CRC_BYTES, STREAM_RECORD_HEADER_BYTES, TOMBSTONE_VALUE_LENGTH, VALUE_BYTES_MAX,
    extend_crc,
};
use crate::kv::{Limits, SnapshotDecoder, StateMachine, map_key_length};
use crate::server::io::snapshot::load::{SnapshotLoadError, SnapshotReceiveError, complete_loaded_map};
use crate::server::io::snapshot::tables::snapshot_needs_tables;

/// The receiver's side of a stream, which checks each record and writes it to a table. Dropping it unfinished deletes
/// its files.
pub(in crate::server::io::snapshot) struct IncomingSnapshotStream<F: Fs> {
    /// Stores the snapshot file, with which the stream begins.
    snapshot: SnapshotFileReceiver<F>,
    /// Stores the records.
    table: TableWriter<F>,
    /// The log indexes that the table covers: those after the base, up to the snapshot's index.
    indexes: TableName,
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
    pub(in crate::server::io::snapshot) fn new(
        snapshot: SnapshotFileReceiver<F>,
        dir: &TableDir<F>,
        after: u64,
        length: u64,
    ) -> Result<Self, SnapshotReceiveError> {
        let indexes = TableName { after, through: snapshot.id().position.index.0 };
        // The snapshot must be later than the base, and the stream must hold at least the file and the CRC.
        ensure_stream_is_valid(
            after < indexes.through && length >= snapshot.id().length + STREAM_CRC_BYTES,
            "its announcement",
        )?;

        let table =
            dir.create_writer_for_received_table(indexes, dir.highest_index_covered_without_gap()?)?;
        Ok(Self {
            snapshot,
            table,
            indexes,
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
    pub(in crate::server::io::snapshot) fn offset(&self) -> u64 {
        self.offset
    }

    /// Returns whether the stream has the whole map, and not only changes.
    fn is_whole_map(&self) -> bool {
        self.indexes.after == 0
    }

    /// Returns the size that the sender's map would have after a merge of all its tables. Returns `Some` only once, at
    /// the first call after the start of the snapshot file has arrived.
    pub(in crate::server::io::snapshot) fn take_live_bytes(&mut self) -> Option<u64> {
        self.live_bytes.take()
    }

    /// Reads the map's size from the first chunk of the snapshot file, if that chunk has
    /// arrived.
    fn read_start_of_snapshot(&mut self) -> Result<(), SnapshotReceiveError> {
        let Some(start) = self.snapshot.read_back()? else { return Ok(()) };
        self.has_read_start = true;
        self.live_bytes = SnapshotDecoder::live_bytes_of(start);
        Ok(())
    }

    /// Takes the next bytes of the stream, which may begin and end anywhere.
    pub(in crate::server::io::snapshot) fn feed(&mut self, bytes: &[u8]) -> Result<(), SnapshotReceiveError> {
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
            self.indexes.after < version && version <= self.indexes.through,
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
    pub(in crate::server::io::snapshot) fn finish<T>(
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
        let mut decoder = SnapshotDecoder::without_keeping_ttls();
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
