//! A source's snapshot and its map: in memory, on the tables of its data directory, or on a temporary table if it holds more pairs
//! than fit in memory. The map's reads wait for the disk.

use std::path::{Path, PathBuf};

use raftmap_storage::fs::Fs;
use raftmap_storage::snapshot::{Reader, SnapshotError};
use raftmap_storage::table::{BlockCache, Table, TableDir, TableError};
use raftmap_storage::types::{DiskId, Position};

use super::RestoreError;
use super::unnamed::Unnamed;
use crate::kv::StateMachine;
use crate::node::snapshot::jobs::{self, LoadError};
use crate::node::snapshot::tables::{self, Spilling};
use crate::node::start::memory;
use crate::node::tables::sizes::TableSizes;
use crate::source::SourceError;

/// The block cache of each source, for the lookups of a replay.
const CACHE_BYTES: u64 = 8 << 20;
/// A snapshot of this size fits in the memory of any process.
const SMALL_BYTES: u64 = 1 << 20;

/// Whether a snapshot of this many bytes is loaded into memory.
pub(super) type Fits = fn(u64) -> bool;

/// The rule that a node in this process would follow.
pub(super) fn fits_in_memory(bytes: u64) -> bool {
    bytes <= SMALL_BYTES || bytes <= TableSizes::for_memory(memory::usable(None)).map_bytes
}

/// An intact snapshot file, with intact tables if it needs any.
pub(super) struct Snapshot {
    pub(super) reader: Reader,
    /// The source that it belongs to.
    source: PathBuf,
    pairs: Pairs,
}

enum Pairs {
    /// In the file, from which each use loads them.
    Small,
    /// In the file, until the first use copies them to a table.
    Large,
    /// Oldest first.
    InTables(Vec<Table>),
    /// They were copied, and this is the map.
    Copied(Box<StateMachine>),
}

impl Snapshot {
    /// A file that was given as a backup.
    pub(super) fn alone(reader: Reader, source: &Path, fits: Fits) -> Result<Self, RestoreError> {
        if tables::needs_tables(&reader).map_err(RestoreError::Snapshot)? {
            return Err(RestoreError::NeedsTables { path: source.into() });
        }
        let pairs = if fits(reader.id().length) { Pairs::Small } else { Pairs::Large };
        Ok(Self { reader, source: source.into(), pairs })
    }

    /// A snapshot in the data directory `dir`, whose id is `disk` unless that is lost. Reads every byte of its tables.
    pub(super) fn in_directory<F: Fs>(
        reader: Reader,
        (fs, dir, disk): (&F, &Path, Option<DiskId>),
        fits: Fits,
    ) -> Result<Self, RestoreError> {
        if !tables::needs_tables(&reader).map_err(RestoreError::Snapshot)? {
            return Self::alone(reader, dir, fits);
        }
        let tables = verified_tables(fs, dir, disk, reader.id().position).map_err(RestoreError::Snapshot)?;
        Ok(Self { reader, source: dir.into(), pairs: Pairs::InTables(tables) })
    }

    pub(super) fn position(&self) -> Position {
        self.reader.id().position
    }

    /// `None`: the content is no valid map.
    pub(super) fn map(&mut self) -> Result<Option<StateMachine>, RestoreError> {
        let loaded = match &self.pairs {
            Pairs::Small => jobs::map_of(&self.reader),
            Pairs::Large => {
                self.copy_to_table()?.inspect(|map| self.pairs = Pairs::Copied(map.clone().into()))
            }
            Pairs::InTables(tables) => tables::map_on(&self.reader, tables.clone()),
            Pairs::Copied(map) => Ok((**map).clone()),
        };
        match loaded {
            Ok(map) => Ok(Some(map.blocking())),
            Err(LoadError::File(error @ SnapshotError::Io { .. })) => Err(RestoreError::Snapshot(error)),
            Err(_) => Ok(None),
        }
    }

    /// The outer error is that of the temporary file, which says nothing about the snapshot.
    fn copy_to_table(&self) -> Result<Result<StateMachine, LoadError>, RestoreError> {
        let dir = std::env::temp_dir();
        let tables = TableDir::new(Unnamed, &dir, DiskId([0; 16]), BlockCache::new(CACHE_BYTES));
        let mut spilling = Spilling::new(&tables, self.position().index.0);
        if let Err(error) = self.reader.content().try_for_each(|chunk| chunk.map(|it| spilling.feed(&it))) {
            return Ok(Err(error.into()));
        }
        match spilling.finish(&self.reader) {
            Err(LoadError::File(
                SnapshotError::NoSpace { source, .. } | SnapshotError::Io { source, .. },
            )) => Err(RestoreError::Source(SourceError::Spool { path: self.source.clone(), dir, source })),
            Err(LoadError::File(error)) => Err(RestoreError::Snapshot(error)),
            loaded => Ok(loaded),
        }
    }
}

fn verified_tables<F: Fs>(
    fs: &F,
    dir: &Path,
    disk: Option<DiskId>,
    snapshot: Position,
) -> Result<Vec<Table>, SnapshotError> {
    let cache = BlockCache::new(CACHE_BYTES);
    let of = |disk| TableDir::new(fs.clone(), dir, disk, cache.clone());
    // Without NODE and the segments, the tables can only agree with each other.
    let of_a_table = || {
        of(DiskId([0; 16])).list().ok()?.into_iter().find_map(|name| {
            let path = dir.join(name.to_string());
            Some(Table::open(fs.open(&path, false).ok()?, &path, &cache).ok()?.disk())
        })
    };
    let tables = of(disk.or_else(of_a_table).unwrap_or(DiskId([0; 16]))).open_cover(snapshot.index.0)?;
    tables.iter().try_for_each(Table::verify).map(|()| tables)
}

/// A table that was intact a moment ago cannot be read.
pub(super) fn unread(error: TableError) -> RestoreError {
    RestoreError::Snapshot(error.into())
}
