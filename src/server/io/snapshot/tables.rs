//! Snapshots of a map with [tables](crate::replica::tables), and conversions between the two forms of a snapshot.
//!
//! Such a map keeps its latest changes in a tree in memory. For a snapshot, that tree is *frozen* and then *flushed*:
//! written as one more table. The snapshot file itself is then *without pairs*, and holds the client sessions.
//!
//! A table holds each TTL twice: sorted by key, and in the *expiry queue*, sorted by expiry time.
//!
//! A map in memory has a snapshot file *with all pairs* instead. This module converts in
//! both directions:
//!
//! - `TableConverter` builds a table from a file with all pairs, for a map that does not fit in memory.
//! - [`snapshot_with_all_pairs`] builds such a file from tables, for a member that is not sent a
//!   [stream](super::stream).

use std::path::Path;

use raftmap_storage::fs::Fs;
use raftmap_storage::snapshot::{SnapshotError, SnapshotFileReader, SnapshotFileWriter as SnapshotWriter};
use raftmap_storage::table::{KeySorter, Table, TableDir, TableName, TablePart, TableRecord, TableWriter};
use raftmap_storage::types::Position;

use super::load::{SnapshotLoadError, complete_loaded_map};
use crate::kv::{FrozenTree, SnapshotDecoder, StateMachine, queue_key_of};
use crate::migrate;
use crate::replica::disk::budget::with_margin;

/// Writes a frozen tree as a table, and publishes the table. An empty tree is written too, because the tables must
/// cover every log index.
pub(super) fn flush_frozen_memtable<F: Fs>(
    dir: &TableDir<F>,
    frozen: &FrozenTree,
) -> Result<Table, SnapshotError> {
    // The horizon is the log index above which the table records every removal of a key. The floor is a lower bound on
    // the keys in the map's expiry queue.
    let mut writer = dir.create(frozen.name(), frozen.tombstone_horizon_index())?;
    writer.set_expiry_floor(frozen.expiry_floor());
    frozen.records().try_for_each(|record| writer.add(record))?;
    writer.publish()
}

/// Writes the live records of a frozen tree and of the `tables` below it as one table, and publishes that table.
pub(super) fn flush_and_merge<F: Fs>(
    dir: &TableDir<F>,
    frozen: &FrozenTree,
    tables: &[Table],
) -> Result<Table, SnapshotError> {
    let through = frozen.name().through;
    let mut writer = dir.create(TableName { after: 0, through }, through)?;
    writer.set_expiry_floor(frozen.expiry_floor());
    frozen.for_each_live_record(tables, |record| Ok(writer.add(record)?))?;
    writer.publish()
}

/// Returns the disk space needed to convert a snapshot file of `length` bytes to a table. `start` is the beginning of
/// the file's content.
///
/// TTLs need extra space. A TTL has one record in the file, but two in the table and one
/// more in a temporary sort. The overhead that the map's quota counts for TTLs serves as the estimate for those
/// records.
pub(crate) fn bytes_needed_to_convert_snapshot(start: &[u8], length: u64) -> u64 {
    let ttl_bytes = SnapshotDecoder::estimate_footprint(start, length).ttl_bytes;
    with_margin(length.saturating_add(ttl_bytes))
}

/// Returns whether a snapshot file is without pairs, and so needs tables to make a map.
///
/// # Errors
/// The file's first chunk cannot be read.
pub fn snapshot_needs_tables(reader: &SnapshotFileReader) -> Result<bool, SnapshotError> {
    let Some(first_chunk) = reader.content().next() else { return Ok(false) };
    Ok(SnapshotDecoder::needs_tables(&first_chunk?))
}

/// Loads the map of a snapshot file whose pairs are in `tables`, which are ordered oldest first.
///
/// # Errors
/// See [`SnapshotLoadError`].
pub fn load_map_with_tables(
    reader: &SnapshotFileReader,
    tables: Vec<Table>,
) -> Result<StateMachine, SnapshotLoadError> {
    let decoder = decode_content(migrate::ttls::decoder_above(&tables), reader)?;
    complete_loaded_map(decoder.finish_on_tables(tables)?, reader)
}

/// Loads the map of a snapshot file whose tables were deleted. A placeholder stands in for the tables, so that reading
/// any pair fails.
pub(crate) fn load_map_without_tables<F: Fs>(
    reader: &SnapshotFileReader,
    dir: &TableDir<F>,
) -> Result<StateMachine, SnapshotLoadError> {
    let decoder = decode_content(SnapshotDecoder::without_keeping_ttls(), reader)?;

    // The placeholder covers all log indexes up to the snapshot, and claims the least size that the tables could have
    // had.
    let name = TableName { after: 0, through: reader.id().position.index.0 };
    let placeholder = dir.placeholder(name, decoder.record_bytes_min());
    complete_loaded_map(decoder.finish_on_tables(vec![placeholder])?, reader)
}

/// Feeds a snapshot file's whole content to `decoder`.
fn decode_content(
    mut decoder: SnapshotDecoder,
    reader: &SnapshotFileReader,
) -> Result<SnapshotDecoder, SnapshotLoadError> {
    for chunk in reader.content() {
        decoder.feed(&chunk?)?;
    }
    Ok(decoder)
}

/// Builds one table from a snapshot file with all pairs, while the file's content is read.
pub(crate) struct TableConverter<F: Fs> {
    /// Decodes the content, and keeps what does not go into the table.
    decoder: SnapshotDecoder,
    /// The table that is being written, or the first error in writing it.
    writer: Result<TableWriter<F>, SnapshotError>,
    /// Sorts the TTLs by expiry time. The table needs them in that order too, but the snapshot has them only by key.
    expiry_queue: KeySorter<F>,
}

impl<F: Fs> TableConverter<F> {
    /// Starts the table for a snapshot at the log index `index`.
    pub(crate) fn new(dir: &TableDir<F>, index: u64) -> Self {
        sometimes!("a snapshot was loaded into a table");

        // The table has the whole map, so it covers all log indexes after 0, and needs no earlier table.
        let writer = dir.create_writer_for_received_table(TableName { after: 0, through: index }, 0);
        let decoder = SnapshotDecoder::without_keeping_ttls();
        Self { decoder, writer, expiry_queue: KeySorter::new(dir, index, TablePart::ExpiryQueue) }
    }

    /// Takes the next chunk of the content. Any error is reported by [`TableConverter::finish`].
    pub(crate) fn feed(&mut self, content: &[u8]) {
        let Self { decoder, writer, expiry_queue } = self;
        let _reported_at_the_end = decoder.feed_and_pass_pairs(content, |record| {
            // After an error in writing, the remaining records are skipped.
            let Ok(table) = writer.as_mut() else { return };
            if let Err(error) = Self::add_record(table, expiry_queue, record) {
                *writer = Err(error);
            }
        });
    }

    /// Adds a record to the table. The record of a TTL also goes to the sort by expiry time.
    fn add_record(
        table: &mut TableWriter<F>,
        expiry_queue: &mut KeySorter<F>,
        record: TableRecord<'_>,
    ) -> Result<(), SnapshotError> {
        if record.part == TablePart::Expiries {
            sometimes!("a TTL of a snapshot was loaded into a table");
            expiry_queue.add(queue_key_of(record))?;
        }
        table.add(record)
    }

    /// Checks that the content was complete and ends at the position of the snapshot in `reader`. Then publishes the
    /// table, and returns the map.
    pub(crate) fn finish(self, reader: &SnapshotFileReader) -> Result<StateMachine, SnapshotLoadError> {
        self.finish_at(reader.id().position)
    }

    /// Like [`finish`](Self::finish), for a content that must end at the position `name`.
    pub(crate) fn finish_at(self, name: Position) -> Result<StateMachine, SnapshotLoadError> {
        let mut writer = self.writer?;
        let found = self.decoder.check_complete_with_pairs()?;
        if found != name {
            return Err(SnapshotLoadError::OtherPosition { name, found });
        }

        self.expiry_queue.finish(&mut writer)?;
        Ok(self.decoder.finish_on_tables(vec![writer.publish()?])?)
    }
}

/// Returns a snapshot file with all pairs, to send to a member. That is `reader` itself if it has the pairs, and
/// otherwise a temporary file in `dir` that is built from `reader` and `tables`.
///
/// Returns `None` if `is_cancelled` becomes true first.
///
/// # Errors
/// See [`SnapshotLoadError`].
pub fn snapshot_with_all_pairs<F: Fs>(
    fs: &F,
    dir: &Path,
    reader: SnapshotFileReader,
    tables: Vec<Table>,
    is_cancelled: impl Fn() -> bool,
) -> Result<Option<SnapshotFileReader>, SnapshotLoadError> {
    if !snapshot_needs_tables(&reader)? {
        return Ok(Some(reader));
    }

    sometimes!("a snapshot for a member was written from tables");
    let map = load_map_with_tables(&reader, tables)?;

    // Do not start a file that cannot fit. It would use up the space that the log needs.
    let needed = map.table_record_bytes() + reader.id().length;
    if raftmap_storage::free_space_for(fs, dir, needed).is_ok_and(|free| free < needed) {
        return Err(SnapshotError::NoSpace {
            path: dir.into(),
            source: std::io::ErrorKind::StorageFull.into(),
        }
        .into());
    }

    // Write the map's content under the header and the encoded configuration (`roster`) of the original file.
    let image = map.snapshot_image();
    let mut writer = SnapshotWriter::with_fields(
        fs.clone(),
        dir,
        reader.header().clone(),
        reader.roster(),
        reader.fields(),
    )?;
    for chunk in image.into_chunks() {
        if is_cancelled() {
            return Ok(None);
        }
        writer.write(&chunk.map_err(SnapshotError::from)?)?;
    }

    Ok(Some(writer.into_unpublished_reader()?))
}
