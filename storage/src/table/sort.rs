//! Sorts more keys than fit in memory, by an external merge sort.
//!
//! A node that builds a table from a snapshot file receives the TTLs in key order, but must also store them in the
//! order of their expiry times. A [`KeySorter`] collects such keys in memory. Whenever it has collected enough, it
//! writes them as a sorted *run*, a temporary table without a name. At the end, it merges all runs into the real table.
//!
//! To limit the number of open files, runs are merged along the way. A new run has level 0, and [`RUNS_PER_MERGE`] runs
//! of one level are merged into one run of the next level.
//!
//! For example, after 19 runs have been written, five are left: two of level 1, each merged from eight, and three of
//! level 0.

use super::directory::TableDir;
use super::merge::{MergedTableView, TombstonePolicy};
use super::name::TableName;
use super::parts::TablePart;
use super::read::Table;
use super::write::TableWriter;
use super::{TableError, TableRecord};
use crate::fs::Fs;
use crate::snapshot::SnapshotError;

/// The number of runs of one level that are merged into one run of the next. Each run holds a file descriptor.
const RUNS_PER_MERGE: usize = 8;

/// The estimated memory that a key needs besides its bytes.
const KEY_OVERHEAD_BYTES: usize = 32;

/// Accepts the keys of one table part in any order, and writes them in sorted order, with empty values, to a table that
/// holds a whole map.
pub struct KeySorter<F: Fs> {
    dir: TableDir<F>,
    /// The name of the table that the keys are for.
    name: TableName,
    /// The part of the table that the keys are for, such as its expiry queue.
    part: TablePart,
    /// The keys that are not in a run yet, unsorted.
    keys: Vec<Box<[u8]>>,
    /// The estimated memory of `keys`.
    key_bytes: usize,
    /// The runs, oldest first.
    runs: Vec<Run>,
}

/// A temporary table that holds some of the keys, sorted.
struct Run {
    /// The number of merges that the keys have been through.
    level: usize,
    table: Table,
}

impl<F: Fs> KeySorter<F> {
    /// Creates a sorter for `part` of the table that holds the map as of log index `index`. All records get `index` as
    /// their version.
    pub fn new(dir: &TableDir<F>, index: u64, part: TablePart) -> Self {
        let name = TableName { after: 0, through: index };
        Self { dir: dir.clone(), name, part, keys: Vec::new(), key_bytes: 0, runs: Vec::new() }
    }

    /// Adds a key, which must differ from all keys added before.
    ///
    /// # Errors
    /// A run cannot be written or read.
    pub fn add(&mut self, key: Box<[u8]>) -> Result<(), SnapshotError> {
        self.key_bytes += key.len() + KEY_OVERHEAD_BYTES;
        self.keys.push(key);

        if self.key_bytes >= self.key_bytes_max() {
            self.write_run()?;
        }
        Ok(())
    }

    /// Returns the memory at which the keys are written as a run. That is 4 MiB with blocks of the usual 4 KiB. The
    /// square makes it far less with the small blocks of tests, so that a few keys produce many runs.
    fn key_bytes_max(&self) -> usize {
        self.dir.block_bytes.pow(2) / 4
    }

    /// Writes all keys to `writer`, in sorted order.
    ///
    /// # Errors
    /// A run cannot be written or read, or `writer` has failed.
    pub fn finish(mut self, writer: &mut TableWriter<F>) -> Result<(), SnapshotError> {
        if self.runs.is_empty() {
            return self.write_keys(writer);
        }

        self.write_run()?;
        self.merge_runs(0, writer)
    }

    /// Writes the keys in memory as a new run, and then merges runs wherever a level is full.
    fn write_run(&mut self) -> Result<(), SnapshotError> {
        let mut writer = self.create_run()?;
        self.write_keys(&mut writer)?;
        self.runs.push(Run { level: 0, table: writer.finish_unnamed()? });

        while let Some(level) = self.full_level() {
            sometimes!("sorted runs were merged");
            let from = self.runs.len() - RUNS_PER_MERGE;
            let mut writer = self.create_run()?;
            self.merge_runs(from, &mut writer)?;
            self.runs.push(Run { level: level + 1, table: writer.finish_unnamed()? });
        }
        Ok(())
    }

    /// Returns the level of the newest [`RUNS_PER_MERGE`] runs, if there are that many and all have the same level.
    fn full_level(&self) -> Option<usize> {
        // Levels never rise along `runs`, so it suffices to compare the first and the last of these runs.
        let [first, .., last] = self.runs.last_chunk::<RUNS_PER_MERGE>()?;
        if first.level == last.level { Some(first.level) } else { None }
    }

    /// Starts the temporary table for a run. It uses the second table format, because the first has no parts for TTLs.
    fn create_run(&self) -> Result<TableWriter<F>, SnapshotError> {
        self.dir.create(self.name, 0)
    }

    /// Sorts the keys in memory, and moves them to `writer`.
    fn write_keys(&mut self, writer: &mut TableWriter<F>) -> Result<(), SnapshotError> {
        self.keys.sort_unstable();
        self.key_bytes = 0;

        let part = self.part;
        let version = self.name.through;
        for key in self.keys.drain(..) {
            writer.add(TableRecord { part, key: &key, value: &[], version })?;
        }
        Ok(())
    }

    /// Removes the runs from position `from` on, and merges their keys into `writer`.
    fn merge_runs(&mut self, from: usize, writer: &mut TableWriter<F>) -> Result<(), SnapshotError> {
        let runs: Vec<Table> = self.runs.drain(from..).map(|run| run.table).collect();
        let Some(merged) = MergedTableView::merged(&runs, TombstonePolicy::DropAll) else { return Ok(()) };

        let is_cancelled = || false;
        merged.for_each(is_cancelled, |record| writer.add(record).map_err(TableError::from))?;
        Ok(())
    }
}
