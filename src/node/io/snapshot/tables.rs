//! The snapshots of a map with tables. Such a snapshot is a table of the frozen tree, and a small file with the sessions, and
//! before cluster version 5 the TTLs. A member without tables is sent the whole map in the form that every release reads, and others a
//! [stream](super::stream).

use std::path::Path;

use raftmap_storage::fs::Fs;
use raftmap_storage::snapshot::{SnapshotError, SnapshotFileReader, SnapshotFileWriter as SnapshotWriter};
use raftmap_storage::table::{
    KeySorter, Table, TableDir, TableFormat, TableName, TablePart, TableRecord, TableWriter,
};

use super::load::{SnapshotLoadError, complete_loaded_map};
use crate::kv::{FrozenTree, SnapshotDecoder, StateMachine, queue_key_of};
use crate::node::core::tables::budget::with_margin;
use crate::raft::Version;

/// Writes a frozen tree, even an empty one: the tables must cover every index.
pub(super) fn flush_frozen_memtable<F: Fs>(
    dir: &TableDir<F>,
    frozen: &FrozenTree,
) -> Result<Table, SnapshotError> {
    let mut writer = dir.create(frozen.name(), frozen.tombstone_horizon_index())?;
    writer.set_format(frozen.table_format());
    writer.set_expiry_floor(frozen.expiry_floor());
    frozen.records().try_for_each(|record| writer.add(record))?;
    writer.publish()
}

/// The disk space that it takes to copy a snapshot of `length` bytes, whose content begins with `start`, to a table. A TTL has one
/// record in the file, two in the table and one in the sort, for which its overhead in the quota stands.
pub(in crate::node) fn room_to_convert_snapshot(start: &[u8], length: u64, format: TableFormat) -> u64 {
    let ttl_bytes = match format {
        TableFormat::First => 0,
        TableFormat::Second => SnapshotDecoder::estimate_footprint(start, length).ttl_bytes,
    };
    with_margin(length.saturating_add(ttl_bytes))
}

/// The format of a table that is built from a snapshot of this cluster version.
pub(in crate::node) fn table_format_at(version: Version) -> TableFormat {
    if version.allows_ttls_in_tables() { TableFormat::Second } else { TableFormat::First }
}

/// Whether a snapshot leaves its pairs to tables.
///
/// # Errors
/// Its first chunk cannot be read.
pub fn snapshot_needs_tables(reader: &SnapshotFileReader) -> Result<bool, SnapshotError> {
    Ok(reader.content().next().transpose()?.is_some_and(|start| SnapshotDecoder::needs_tables(&start)))
}

/// The map of a snapshot whose pairs are in `tables`, oldest first.
///
/// # Errors
/// See [`SnapshotLoadError`].
pub fn load_map_with_tables(
    reader: &SnapshotFileReader,
    tables: Vec<Table>,
) -> Result<StateMachine, SnapshotLoadError> {
    complete_loaded_map(decode_without_pairs(reader)?.finish_on_tables(tables)?, reader)
}

/// The map of a snapshot whose tables were dropped. None of its pairs can be read.
pub(in crate::node) fn load_map_without_tables<F: Fs>(
    reader: &SnapshotFileReader,
    dir: &TableDir<F>,
) -> Result<StateMachine, SnapshotLoadError> {
    let decoder = decode_without_pairs(reader)?;
    let name = TableName { after: 0, through: reader.id().position.index.0 };
    let placeholder = dir.placeholder(name, decoder.record_bytes_min());
    complete_loaded_map(decoder.finish_on_tables(vec![placeholder])?, reader)
}

fn decode_without_pairs(reader: &SnapshotFileReader) -> Result<SnapshotDecoder, SnapshotLoadError> {
    let mut decoder = SnapshotDecoder::without_keeping_pairs();
    for chunk in reader.content() {
        decoder.feed(&chunk?)?;
    }
    Ok(decoder)
}

/// Builds one table from a snapshot that holds all pairs, as its content is read.
pub(crate) struct TableConverter<F: Fs> {
    restore: SnapshotDecoder,
    /// The first error, once there is one.
    writer: Result<TableWriter<F>, SnapshotError>,
    /// A snapshot has its TTLs by key alone.
    expiry_queue: KeySorter<F>,
}

impl<F: Fs> TableConverter<F> {
    /// A table of the second format also takes the TTLs.
    pub(crate) fn new(dir: &TableDir<F>, index: u64, format: TableFormat) -> Self {
        sometimes!("a snapshot was loaded into a table");
        let mut writer = dir.create_writer_for_received_table(TableName { after: 0, through: index }, 0);
        for writer in writer.iter_mut() {
            writer.set_format(format);
        }
        let restore = match format {
            TableFormat::First => SnapshotDecoder::without_keeping_pairs(),
            TableFormat::Second => SnapshotDecoder::without_keeping_ttls(),
        };
        Self { restore, writer, expiry_queue: KeySorter::new(dir, index, TablePart::ExpiryQueue) }
    }

    /// Takes the next chunk. [`TableConverter::finish`] reports any error.
    pub(crate) fn feed(&mut self, content: &[u8]) {
        let Self { restore, writer, expiry_queue } = self;
        let mut add = |writer: &mut TableWriter<F>, record: TableRecord<'_>| {
            if record.part == TablePart::Expiries {
                sometimes!("a TTL of a snapshot was loaded into a table");
                expiry_queue.add(queue_key_of(record))?;
            }
            writer.add(record)
        };
        let _reported_at_the_end = restore.feed_and_pass_pairs(content, |record| {
            if let Ok(Err(error)) = writer.as_mut().map(|writer| add(writer, record)) {
                *writer = Err(error);
            }
        });
    }

    /// Publishes the table, if the content is that of the whole map at `index`.
    pub(crate) fn finish(self, reader: &SnapshotFileReader) -> Result<StateMachine, SnapshotLoadError> {
        let mut writer = self.writer?;
        let position = self.restore.check_complete_with_pairs()?;
        if position != reader.id().position {
            return Err(SnapshotLoadError::OtherPosition { name: reader.id().position, found: position });
        }
        self.expiry_queue.finish(&mut writer)?;
        Ok(self.restore.finish_on_tables(vec![writer.publish()?])?)
    }
}

/// The snapshot to send to a member: `reader` itself, or a temporary file with all pairs if those are in `tables`.
///
/// # Errors
/// See [`SnapshotLoadError`]. `None`: `is_cancelled` has become true.
pub fn snapshot_with_all_pairs<F: Fs>(
    (fs, dir): (&F, &Path),
    reader: SnapshotFileReader,
    tables: Vec<Table>,
    is_cancelled: impl Fn() -> bool,
) -> Result<Option<SnapshotFileReader>, SnapshotLoadError> {
    if !snapshot_needs_tables(&reader)? {
        return Ok(Some(reader));
    }
    sometimes!("a snapshot for a member was written from tables");
    let map = load_map_with_tables(&reader, tables)?;
    // A file that cannot fit would fill the disk for the log.
    if fs.available_space(dir).is_ok_and(|free| free < map.table_record_bytes() + reader.id().length) {
        return Err(SnapshotError::NoSpace {
            path: dir.into(),
            source: std::io::ErrorKind::StorageFull.into(),
        }
        .into());
    }
    let image = map.snapshot_image();
    let mut writer = SnapshotWriter::with_roster(fs.clone(), dir, reader.header().clone(), reader.roster())?;
    for chunk in image.into_chunks() {
        if is_cancelled() {
            return Ok(None);
        }
        writer.write(&chunk.map_err(SnapshotError::from)?)?;
    }
    Ok(Some(writer.into_unpublished_reader()?))
}
