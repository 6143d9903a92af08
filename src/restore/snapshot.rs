//! Loads the snapshot of one *source* of a restore (a backup or a data directory) as a map.
//!
//! A restore must work for a map that is larger than memory, so the pairs can be in three places:
//!
//! - A small snapshot is loaded into memory.
//! - A large snapshot is copied to a temporary [table](crate::replica::tables) when its map is first needed.
//! - A node whose map already had tables keeps them beside the snapshot file. Those tables are verified, and then read
//!   where they lie.
//!
//! Unlike the map of a running node, the resulting map blocks on disk reads.
//!
//! # Errors
//!
//! A damaged snapshot need not end the restore, which may have another snapshot to go on with. The steps report
//! failures as follows:
//!
//! | step | damage | I/O error |
//! |---|---|---|
//! | `in_directory`, `from_backup` | `Err(RestoreError::Snapshot)` | the same |
//! | `outline`, `load_state_machine` | `Ok(None)` | `Err(RestoreError::Snapshot)` |
//! | writing the temporary table | | `Err(RestoreError::Source)` |
//!
//! Two lower error types occur. A `SnapshotError` concerns a file, and its variant `Io` is the I/O error. A
//! `SnapshotLoadError` wraps such an error as `File`, or else rejects the file's content.

use std::path::{Path, PathBuf};

use raftmap_storage::fs::Fs;
use raftmap_storage::os::UnnamedFileFs;
use raftmap_storage::snapshot::{SnapshotError, SnapshotFileReader};
use raftmap_storage::table::{BlockCache, Table, TableDir, TableError};
use raftmap_storage::types::{DiskId, Position};

use super::RestoreError;
use crate::kv::{SnapshotDecoder, SnapshotWithoutPairs, StateMachine};
use crate::replica::tables::sizes::TableSizeLimits;
use crate::restore::input::SourceError;
use crate::restore::progress::{ProgressReporter, Step};
use crate::server::io::memory;
use crate::server::io::snapshot::load::{self, SnapshotLoadError};
use crate::server::io::snapshot::tables::{self, TableConverter};

/// The size of each source's block cache, which serves the lookups of a replay.
const RESTORE_BLOCK_CACHE_BYTES: u64 = 8 << 20;

/// The size of the largest snapshot that is loaded into memory, however much memory there is. A larger snapshot is
/// loaded only if no temporary table can be written.
const IN_MEMORY_SNAPSHOT_BYTES_MAX: u64 = 16 << 20;

/// The size up to which a snapshot is assumed to fit in the memory of any process.
const SMALL_SNAPSHOT_BYTES: u64 = 1 << 20;

/// The bytes of tables that are verified between two progress reports.
const BYTES_PER_PROGRESS_REPORT: usize = 64 << 10;

/// The id that stands in for that of a data directory, if the real id is lost or the table is only temporary.
const UNKNOWN_DISK_ID: DiskId = DiskId([0; 16]);

/// How the sources are read.
#[derive(Clone)]
pub(super) struct SourceReadOptions {
    /// The policy that decides, from a snapshot's size in bytes, whether to load it into memory. Tests replace this
    /// function.
    pub(super) is_loaded: fn(u64) -> bool,
    /// Receives the progress of reading and verifying.
    pub(super) progress: ProgressReporter,
}

impl SourceReadOptions {
    /// Returns the options for this process.
    pub(super) fn new(progress: ProgressReporter) -> Self {
        let is_loaded = |bytes| bytes <= IN_MEMORY_SNAPSHOT_BYTES_MAX && fits_in_memory(bytes);
        Self { is_loaded, progress }
    }
}

/// Returns whether a node in this process would keep a map of this size in memory. This is the hard limit. Below it, a
/// table is still preferred for a snapshot above `IN_MEMORY_SNAPSHOT_BYTES_MAX`.
pub(super) fn fits_in_memory(bytes: u64) -> bool {
    bytes <= SMALL_SNAPSHOT_BYTES || bytes <= map_bytes_in_memory_max(None)
}

/// Returns the size above which a node in this process, with the option `memory`, would move a map to tables.
pub(super) fn map_bytes_in_memory_max(memory: Option<u64>) -> u64 {
    TableSizeLimits::for_memory(memory::usable_memory(memory)).map_bytes
}

/// An intact snapshot file, with intact tables if it needs any.
#[derive(Clone)]
pub(super) struct SourceSnapshot {
    pub(super) reader: SnapshotFileReader,
    /// The path of the source that the snapshot belongs to, for error messages.
    pub(super) source: PathBuf,
    pairs: SnapshotPairStorage,
    progress: ProgressReporter,
}

/// Where the pairs of a snapshot are.
#[derive(Clone)]
enum SnapshotPairStorage {
    /// The pairs are in the snapshot file, and each use loads them into memory.
    Small,
    /// The pairs are in the snapshot file, and the first use copies them to a temporary table.
    Large,
    /// The pairs are in these tables of the data directory, oldest first.
    InTables(Vec<Table>),
    /// The pairs were copied to a temporary table, which this map reads.
    Copied(Box<StateMachine>),
}

impl SourceSnapshot {
    /// Wraps a snapshot file that must hold all its pairs itself. Every backup does, and so does the snapshot of a data
    /// directory without tables. `source` is the path for error messages.
    pub(super) fn from_backup(
        reader: SnapshotFileReader,
        source: &Path,
        options: &SourceReadOptions,
    ) -> Result<Self, RestoreError> {
        if tables::snapshot_needs_tables(&reader).map_err(RestoreError::Snapshot)? {
            return Err(RestoreError::NeedsTables { path: source.into() });
        }

        let pairs = if (options.is_loaded)(reader.id().length) {
            SnapshotPairStorage::Small
        } else {
            SnapshotPairStorage::Large
        };
        Ok(Self { reader, source: source.into(), pairs, progress: options.progress.clone() })
    }

    /// Wraps a snapshot file in the data directory `dir`. `disk` is the directory's id, or `None` if damage has
    /// destroyed the id. If the snapshot has tables, every byte of them is verified.
    pub(super) fn in_directory<F: Fs>(
        reader: SnapshotFileReader,
        fs: &F,
        dir: &Path,
        disk: Option<DiskId>,
        options: &SourceReadOptions,
    ) -> Result<Self, RestoreError> {
        if !tables::snapshot_needs_tables(&reader).map_err(RestoreError::Snapshot)? {
            return Self::from_backup(reader, dir, options);
        }

        let tables = table_dir(fs, dir, disk).open_snapshot_tables(reader.id().position.index.0);
        let tables = tables.map_err(RestoreError::Snapshot)?;
        verify_source_tables(&tables, &options.progress).map_err(RestoreError::Snapshot)?;

        Ok(Self {
            reader,
            source: dir.into(),
            pairs: SnapshotPairStorage::InTables(tables),
            progress: options.progress.clone(),
        })
    }

    /// Returns whether [`Self::load_state_machine`] would copy the pairs to a temporary table.
    pub(super) fn needs_copy_to_table(&self) -> bool {
        matches!(self.pairs, SnapshotPairStorage::Large)
    }

    /// Reads the whole snapshot, and returns its map without the pairs. Returns `None` if the content is not a valid
    /// map.
    pub(super) fn outline(&self) -> Result<Option<SnapshotWithoutPairs>, RestoreError> {
        // The decoder remembers an invalid chunk, and reports it when it is finished.
        let mut decoder = SnapshotDecoder::without_keeping_ttls();
        match self.read(|chunk| _ = decoder.feed(chunk)) {
            Err(error @ SnapshotError::Io { .. }) => return Err(RestoreError::Snapshot(error)),
            Err(_) => return Ok(None),
            Ok(()) => {}
        }

        let Ok(outline) = decoder.finish_without_pairs() else { return Ok(None) };
        let has_right_position = outline.to_map().applied() == self.position();
        Ok(has_right_position.then_some(outline))
    }

    /// Passes the snapshot's content to `feed` in chunks, and reports the progress.
    fn read(&self, mut feed: impl FnMut(&[u8])) -> Result<(), SnapshotError> {
        let mut report = self.progress.byte_counter(Step::Reading, self.reader.content_len());
        for chunk in self.reader.content() {
            let chunk = chunk?;
            report(chunk.len());
            feed(&chunk);
        }
        Ok(())
    }

    /// Returns the position of the last log entry that the snapshot covers.
    pub(super) fn position(&self) -> Position {
        self.reader.id().position
    }

    /// Returns the snapshot's map, or `None` if the content is not a valid map.
    ///
    /// The first call for a `Large` snapshot changes its state: to `Copied`, or to `Small` if the copy cannot be
    /// written and the map fits in memory.
    pub(super) fn load_state_machine(&mut self) -> Result<Option<StateMachine>, RestoreError> {
        let loaded = match &self.pairs {
            SnapshotPairStorage::Small => load::read_map_from_snapshot(&self.reader),
            SnapshotPairStorage::Large => match self.copy_to_table() {
                // `Source` means that the temporary table could not be written, so fall back on memory.
                Err(RestoreError::Source(_)) if fits_in_memory(self.reader.id().length) => {
                    self.pairs = SnapshotPairStorage::Small;
                    load::read_map_from_snapshot(&self.reader)
                }
                // `?` passes on the outer error, which ends the restore. If the copy has succeeded, keep it, so that
                // later calls need not copy again.
                copied => copied?.inspect(|map| self.pairs = SnapshotPairStorage::Copied(map.clone().into())),
            },
            SnapshotPairStorage::InTables(tables) => {
                tables::load_map_with_tables(&self.reader, tables.clone())
            }
            SnapshotPairStorage::Copied(map) => Ok((**map).clone()),
        };

        // Damage only makes this snapshot unusable, but an I/O error ends the restore.
        match loaded {
            Ok(map) => Ok(Some(map.clone_allowing_blocking_reads())),
            Err(SnapshotLoadError::File(error @ SnapshotError::Io { .. })) => {
                Err(RestoreError::Snapshot(error))
            }
            Err(_) => Ok(None),
        }
    }

    /// Copies the pairs to a temporary table. The result is one of:
    ///
    /// - `Ok(Ok(map))`: the map reads the new table.
    /// - `Ok(Err(_))`: the snapshot could not be read, or is not a valid map.
    /// - `Err(RestoreError::Source(_))`: the temporary file could not be written. The snapshot may well be intact.
    /// - `Err(RestoreError::Snapshot(_))`: finishing the table has met any other error of a file.
    fn copy_to_table(&self) -> Result<Result<StateMachine, SnapshotLoadError>, RestoreError> {
        let mut converter = TableConverter::new(&scratch_tables(), self.position().index.0);
        if let Err(error) = self.read(|chunk| converter.feed(chunk)) {
            return Ok(Err(error.into()));
        }

        // `read` has just read the snapshot, so a failure of the disk here concerns the temporary file.
        match converter.finish(&self.reader) {
            Err(SnapshotLoadError::File(error)) => Err(scratch_error(&self.source, error)),
            loaded => Ok(loaded),
        }
    }
}

/// Returns a place for temporary tables. They have no file names, and so disappear with the process.
pub(super) fn scratch_tables() -> TableDir<UnnamedFileFs> {
    TableDir::new(
        UnnamedFileFs,
        &std::env::temp_dir(),
        UNKNOWN_DISK_ID,
        BlockCache::new(RESTORE_BLOCK_CACHE_BYTES),
    )
}

/// Converts the failure to write a temporary table for the source at `path` into an error of the restore.
pub(super) fn scratch_error(path: &Path, error: SnapshotError) -> RestoreError {
    match error {
        SnapshotError::NoSpace { source, .. } | SnapshotError::Io { source, .. } => {
            RestoreError::Source(SourceError::Spool { path: path.into(), dir: std::env::temp_dir(), source })
        }
        error => RestoreError::Snapshot(error),
    }
}

/// Opens the tables' directory of a source. Tables carry the id of their data directory, and `disk` is that id if it is
/// known.
pub(super) fn table_dir<F: Fs>(fs: &F, dir: &Path, disk: Option<DiskId>) -> TableDir<F> {
    let cache = BlockCache::new(RESTORE_BLOCK_CACHE_BYTES);

    // If damage has destroyed the directory's id, the tables can only be checked against each other.
    let disk = disk.or_else(|| disk_id_of_first_table(fs, dir, &cache)).unwrap_or(UNKNOWN_DISK_ID);
    TableDir::new(fs.clone(), dir, disk, cache)
}

/// Returns the id of the data directory that the first readable table in `dir` was written for.
fn disk_id_of_first_table<F: Fs>(fs: &F, dir: &Path, cache: &BlockCache) -> Option<DiskId> {
    let names = TableDir::new(fs.clone(), dir, UNKNOWN_DISK_ID, cache.clone()).list().ok()?;
    names.into_iter().find_map(|name| {
        let path = dir.join(name.to_string());
        let file = fs.open(&path, false).ok()?;
        Some(Table::open(file, &path, cache).ok()?.disk())
    })
}

/// Reads all `tables` to check them for damage, and reports the progress.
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

/// Converts the failure to read a table, which was intact when it was verified, into an error of the restore.
pub(super) fn table_read_error(error: TableError) -> RestoreError {
    RestoreError::Snapshot(error.into())
}
