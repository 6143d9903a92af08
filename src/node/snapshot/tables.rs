//! The snapshots of a map with tables. Such a snapshot is a table of the frozen tree, and a small file with the sessions and the
//! TTLs. A member without tables is sent the whole map in the form that every release reads, and others a
//! [stream](super::stream).

use std::path::Path;

use raftmap_storage::fs::Fs;
use raftmap_storage::snapshot::{SnapshotError, SnapshotFileReader, SnapshotFileWriter as SnapshotWriter};
use raftmap_storage::table::{Table, TableDir, TableName, TableWriter};

use super::load::{SnapshotLoadError, check_snapshot_position};
use crate::kv::{FrozenTree, SnapshotDecoder, StateMachine};

/// Writes a frozen tree, even an empty one: the tables must cover every index.
pub(super) fn flush_frozen_memtable<F: Fs>(
    dir: &TableDir<F>,
    frozen: &FrozenTree,
) -> Result<Table, SnapshotError> {
    let mut writer = dir.create(frozen.name(), frozen.tombstone_horizon_index())?;
    frozen.records().try_for_each(|record| writer.add(record))?;
    writer.publish()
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
pub fn load_table_backed_map_from_snapshot(
    reader: &SnapshotFileReader,
    tables: Vec<Table>,
) -> Result<StateMachine, SnapshotLoadError> {
    check_snapshot_position(decode_without_pairs(reader)?.finish_on_tables(tables)?, reader)
}

/// The map of a snapshot whose tables were dropped. None of its pairs can be read.
pub(in crate::node) fn load_map_without_tables<F: Fs>(
    reader: &SnapshotFileReader,
    dir: &TableDir<F>,
) -> Result<StateMachine, SnapshotLoadError> {
    let decoder = decode_without_pairs(reader)?;
    let name = TableName { after: 0, through: reader.id().position.index.0 };
    let placeholder = dir.placeholder(name, decoder.record_bytes_min());
    check_snapshot_position(decoder.finish_on_tables(vec![placeholder])?, reader)
}

fn decode_without_pairs(reader: &SnapshotFileReader) -> Result<SnapshotDecoder, SnapshotLoadError> {
    let mut decoder = SnapshotDecoder::without_keeping_pairs();
    for chunk in reader.content() {
        decoder.feed(&chunk?)?;
    }
    Ok(decoder)
}

/// Builds one table from a snapshot that holds all pairs, as its content is read.
pub(crate) struct SnapshotToTableConverter<F: Fs> {
    restore: SnapshotDecoder,
    /// The first error, once there is one.
    writer: Result<TableWriter<F>, SnapshotError>,
}

impl<F: Fs> SnapshotToTableConverter<F> {
    pub(crate) fn new(dir: &TableDir<F>, index: u64) -> Self {
        sometimes!("a snapshot was loaded into a table");
        Self {
            restore: SnapshotDecoder::without_keeping_pairs(),
            writer: dir.create_writer_for_received_table(TableName { after: 0, through: index }, 0),
        }
    }

    /// Takes the next chunk. [`SnapshotToTableConverter::finish`] reports any error.
    pub(crate) fn feed(&mut self, content: &[u8]) {
        let writer = &mut self.writer;
        let _reported_at_the_end = self.restore.feed_and_pass_pairs(content, |record| {
            if let Ok(Err(error)) = writer.as_mut().map(|writer| writer.add(record)) {
                *writer = Err(error);
            }
        });
    }

    /// Publishes the table, if the content is that of the whole map at `index`.
    pub(crate) fn finish(self, reader: &SnapshotFileReader) -> Result<StateMachine, SnapshotLoadError> {
        let (writer, position) = (self.writer?, self.restore.check_complete_with_pairs()?);
        if position != reader.id().position {
            return Err(SnapshotLoadError::OtherPosition { name: reader.id().position, found: position });
        }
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
    let map = load_table_backed_map_from_snapshot(&reader, tables)?;
    // A file that cannot fit would fill the disk for the log.
    if fs.available_space(dir).is_ok_and(|free| free < map.pair_records_bytes() + reader.id().length) {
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
