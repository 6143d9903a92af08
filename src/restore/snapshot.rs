//! A source's snapshot and its map: in memory, on the tables of its data directory, or on a temporary table if it is large.
//! The map's reads wait for the disk.

use std::path::{Path, PathBuf};

use raftmap_storage::fs::Fs;
use raftmap_storage::os::UnnamedFileFs;
use raftmap_storage::snapshot::{SnapshotError, SnapshotFileReader};
use raftmap_storage::table::{BlockCache, Table, TableDir, TableError, TableFormat};
use raftmap_storage::types::{DiskId, Position};

use super::RestoreError;
use crate::kv::{SnapshotDecoder, SnapshotWithoutPairs, StateMachine};
use crate::node::core::tables::sizes::TableSizeLimits;
use crate::node::io::snapshot::load::{self, SnapshotLoadError};
use crate::node::io::snapshot::tables::{self, TableConverter};
use crate::node::start::memory;
use crate::progress::{ProgressReporter, Step};
use crate::source::SourceError;

/// The block cache of each source, for the lookups of a replay.
const RESTORE_BLOCK_CACHE_BYTES: u64 = 8 << 20;
/// No larger snapshot is loaded into memory, however much there is.
const IN_MEMORY_SNAPSHOT_BYTES_MAX: u64 = 16 << 20;
/// A snapshot of this size fits in the memory of any process.
const SMALL_SNAPSHOT_BYTES: u64 = 1 << 20;
/// The verification of tables is reported in pieces of this size.
const BYTES_PER_PROGRESS_REPORT: usize = 64 << 10;

/// How the sources are read.
#[derive(Clone)]
pub(super) struct SourceReadOptions {
    /// Whether a snapshot of this many bytes is loaded into memory.
    pub(super) is_loaded: fn(u64) -> bool,
    /// Whether tables are used without being verified: see [`past_damage`](super::past_damage).
    pub(super) passes_damage: bool,
    pub(super) progress: ProgressReporter,
}

impl SourceReadOptions {
    pub(super) fn new(progress: ProgressReporter) -> Self {
        let is_loaded = |bytes| bytes <= IN_MEMORY_SNAPSHOT_BYTES_MAX && fits_in_memory(bytes);
        Self { is_loaded, passes_damage: false, progress }
    }
}

/// The rule that a node in this process would follow.
fn fits_in_memory(bytes: u64) -> bool {
    bytes <= SMALL_SNAPSHOT_BYTES
        || bytes <= TableSizeLimits::for_memory(memory::usable_memory(None)).map_bytes
}

/// An intact snapshot file, with intact tables if it needs any.
#[derive(Clone)]
pub(super) struct SourceSnapshot {
    pub(super) reader: SnapshotFileReader,
    /// The source that it belongs to.
    source: PathBuf,
    pairs: SnapshotPairStorage,
    progress: ProgressReporter,
}

#[derive(Clone)]
enum SnapshotPairStorage {
    /// In the file, from which each use loads them.
    Small,
    /// In the file, until the first use copies them to a table.
    Large,
    /// Oldest first.
    InTables(Vec<Table>),
    /// They were copied, and this is the map.
    Copied(Box<StateMachine>),
}

impl SourceSnapshot {
    /// A file that was given as a backup.
    pub(super) fn from_backup(
        reader: SnapshotFileReader,
        source: &Path,
        reading: &SourceReadOptions,
    ) -> Result<Self, RestoreError> {
        if tables::snapshot_needs_tables(&reader).map_err(RestoreError::Snapshot)? {
            return Err(RestoreError::NeedsTables { path: source.into() });
        }
        let pairs = if (reading.is_loaded)(reader.id().length) {
            SnapshotPairStorage::Small
        } else {
            SnapshotPairStorage::Large
        };
        Ok(Self { reader, source: source.into(), pairs, progress: reading.progress.clone() })
    }

    /// A snapshot in the data directory `dir`, whose id is `disk` unless that is lost. Reads every byte of its tables.
    pub(super) fn in_directory<F: Fs>(
        reader: SnapshotFileReader,
        (fs, dir, disk): (&F, &Path, Option<DiskId>),
        reading: &SourceReadOptions,
    ) -> Result<Self, RestoreError> {
        if !tables::snapshot_needs_tables(&reader).map_err(RestoreError::Snapshot)? {
            return Self::from_backup(reader, dir, reading);
        }
        let table_dir = table_dir(fs, dir, disk);
        let index = reader.id().position.index.0;
        let tables = match reading.passes_damage {
            true => table_dir.open_tables_or_placeholders(index),
            false => table_dir
                .open_snapshot_tables(index)
                .and_then(|tables| verify_source_tables(&tables, &reading.progress).map(|()| tables)),
        };
        let tables = tables.map_err(RestoreError::Snapshot)?;
        Ok(Self {
            reader,
            source: dir.into(),
            pairs: SnapshotPairStorage::InTables(tables),
            progress: reading.progress.clone(),
        })
    }

    /// Whether [`map`](Self::load_state_machine) would copy its pairs to a table.
    pub(super) fn needs_copy_to_table(&self) -> bool {
        matches!(self.pairs, SnapshotPairStorage::Large)
    }

    /// The map without its pairs. `None`: the content is no valid map.
    pub(super) fn outline(&self) -> Result<Option<SnapshotWithoutPairs>, RestoreError> {
        let mut restore = SnapshotDecoder::without_keeping_ttls();
        match self.read(|chunk| _ = restore.feed(chunk)) {
            Err(error @ SnapshotError::Io { .. }) => return Err(RestoreError::Snapshot(error)),
            Err(_) => return Ok(None),
            Ok(()) => {}
        }
        Ok(restore
            .finish_without_pairs()
            .ok()
            .filter(|outline| outline.to_map().applied() == self.position()))
    }

    fn read(&self, mut feed: impl FnMut(&[u8])) -> Result<(), SnapshotError> {
        let mut has_read = self.progress.byte_counter(Step::Reading, self.reader.content_len());
        self.reader.content().try_for_each(|chunk| chunk.inspect(|it| has_read(it.len())).map(|it| feed(&it)))
    }

    pub(super) fn position(&self) -> Position {
        self.reader.id().position
    }

    /// `None`: the content is no valid map.
    pub(super) fn load_state_machine(&mut self) -> Result<Option<StateMachine>, RestoreError> {
        let loaded = match &self.pairs {
            SnapshotPairStorage::Small => load::read_map_from_snapshot(&self.reader),
            SnapshotPairStorage::Large => match self.copy_to_table() {
                Err(RestoreError::Source(_)) if fits_in_memory(self.reader.id().length) => {
                    self.pairs = SnapshotPairStorage::Small;
                    load::read_map_from_snapshot(&self.reader)
                }
                copied => copied?.inspect(|map| self.pairs = SnapshotPairStorage::Copied(map.clone().into())),
            },
            SnapshotPairStorage::InTables(tables) => {
                tables::load_map_with_tables(&self.reader, tables.clone())
            }
            SnapshotPairStorage::Copied(map) => Ok((**map).clone()),
        };
        match loaded {
            Ok(map) => Ok(Some(map.clone_allowing_blocking_reads())),
            Err(SnapshotLoadError::File(error @ SnapshotError::Io { .. })) => {
                Err(RestoreError::Snapshot(error))
            }
            Err(_) => Ok(None),
        }
    }

    /// The outer error is that of the temporary file, which says nothing about the snapshot.
    fn copy_to_table(&self) -> Result<Result<StateMachine, SnapshotLoadError>, RestoreError> {
        let dir = std::env::temp_dir();
        let tables =
            TableDir::new(UnnamedFileFs, &dir, DiskId([0; 16]), BlockCache::new(RESTORE_BLOCK_CACHE_BYTES));
        let mut spilling = TableConverter::new(&tables, self.position().index.0, TableFormat::Second);
        if let Err(error) = self.read(|chunk| spilling.feed(chunk)) {
            return Ok(Err(error.into()));
        }
        match spilling.finish(&self.reader) {
            Err(SnapshotLoadError::File(
                SnapshotError::NoSpace { source, .. } | SnapshotError::Io { source, .. },
            )) => Err(RestoreError::Source(SourceError::Spool { path: self.source.clone(), dir, source })),
            Err(SnapshotLoadError::File(error)) => Err(RestoreError::Snapshot(error)),
            loaded => Ok(loaded),
        }
    }
}

fn table_dir<F: Fs>(fs: &F, dir: &Path, disk: Option<DiskId>) -> TableDir<F> {
    let cache = BlockCache::new(RESTORE_BLOCK_CACHE_BYTES);
    let of = |disk| TableDir::new(fs.clone(), dir, disk, cache.clone());
    // Without NODE and the segments, the tables can only agree with each other.
    let of_a_table = || {
        of(DiskId([0; 16])).list().ok()?.into_iter().find_map(|name| {
            let path = dir.join(name.to_string());
            Some(Table::open(fs.open(&path, false).ok()?, &path, &cache).ok()?.disk())
        })
    };
    of(disk.or_else(of_a_table).unwrap_or(DiskId([0; 16])))
}

fn verify_source_tables(tables: &[Table], progress: &ProgressReporter) -> Result<(), SnapshotError> {
    let mut report = progress.byte_counter(Step::Verifying, tables.iter().map(Table::record_bytes).sum());
    let mut unreported = 0;
    for table in tables {
        table.verify_with_progress(|bytes| {
            unreported += bytes;
            if unreported >= BYTES_PER_PROGRESS_REPORT {
                report(std::mem::take(&mut unreported));
            }
        })?;
    }
    report(unreported);
    Ok(())
}

/// A table that was intact a moment ago cannot be read.
pub(super) fn table_read_error(error: TableError) -> RestoreError {
    RestoreError::Snapshot(error.into())
}
