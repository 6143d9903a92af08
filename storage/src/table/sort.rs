//! An external merge sort of keys, whose runs are temporary tables.

use super::directory::TableDir;
use super::merge::{MergedTableView, TombstonePolicy};
use super::name::TableName;
use super::parts::{TableFormat, TablePart};
use super::read::Table;
use super::write::TableWriter;
use super::{TableError, TableRecord};
use crate::fs::Fs;
use crate::snapshot::SnapshotError;

/// So many runs of one level become one of the next. Each holds a descriptor.
const RUNS_PER_MERGE: usize = 8;
/// The memory of a key besides its bytes.
const KEY_OVERHEAD_BYTES: usize = 32;

/// Takes the keys of one part in any order, and adds them to a table of the whole map, without values.
pub struct KeySorter<F: Fs> {
    dir: TableDir<F>,
    name: TableName,
    part: TablePart,
    keys: Vec<Box<[u8]>>,
    key_bytes: usize,
    /// Each with the number of merges that it has been through.
    runs: Vec<(usize, Table)>,
}

impl<F: Fs> KeySorter<F> {
    /// For the table of the map at `index`, which becomes the version of all records.
    pub fn new(dir: &TableDir<F>, index: u64, part: TablePart) -> Self {
        let name = TableName { after: 0, through: index };
        Self { dir: dir.clone(), name, part, keys: Vec::new(), key_bytes: 0, runs: Vec::new() }
    }

    /// Takes a key that it has not had.
    ///
    /// # Errors
    /// A run cannot be written or read.
    pub fn add(&mut self, key: Box<[u8]>) -> Result<(), SnapshotError> {
        self.key_bytes += key.len() + KEY_OVERHEAD_BYTES;
        self.keys.push(key);
        // 4 MiB with blocks of the usual size.
        if self.key_bytes >= self.dir.block_bytes.pow(2) / 4 { self.write_run() } else { Ok(()) }
    }

    /// Adds all keys to `writer`.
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

    fn write_run(&mut self) -> Result<(), SnapshotError> {
        let mut writer = self.create_run()?;
        self.write_keys(&mut writer)?;
        self.runs.push((0, writer.finish_unnamed()?));
        while let Some(from) = self.runs.len().checked_sub(RUNS_PER_MERGE)
            && let [(level, _), .., (last_level, _)] = self.runs[from..]
            && level == last_level
        {
            sometimes!("sorted runs were merged");
            let mut writer = self.create_run()?;
            self.merge_runs(from, &mut writer)?;
            self.runs.push((level + 1, writer.finish_unnamed()?));
        }
        Ok(())
    }

    fn create_run(&self) -> Result<TableWriter<F>, SnapshotError> {
        let mut writer = self.dir.create(self.name, 0)?;
        writer.set_format(TableFormat::Second);
        Ok(writer)
    }

    fn write_keys(&mut self, writer: &mut TableWriter<F>) -> Result<(), SnapshotError> {
        self.keys.sort_unstable();
        self.key_bytes = 0;
        let part = self.part;
        let version = self.name.through;
        self.keys
            .drain(..)
            .try_for_each(|key| writer.add(TableRecord { part, key: &key, value: &[], version }))
    }

    fn merge_runs(&mut self, from: usize, writer: &mut TableWriter<F>) -> Result<(), SnapshotError> {
        let runs: Vec<Table> = self.runs.drain(from..).map(|(_, run)| run).collect();
        let Some(merged) = MergedTableView::merged(&runs, TombstonePolicy::DropAll) else { return Ok(()) };
        merged.for_each(|| false, |record| writer.add(record).map_err(TableError::from))?;
        Ok(())
    }
}
