//! Manages the tables of one data directory: opens, creates, merges and unlinks them in an order that survives crashes.
//!
//! The name of a [table](crate::table) is a range of log indexes, and the table holds the keys that changed after the
//! index `after`, up to the index `through`. These terms recur:
//!
//! - The *recorded* snapshot is the latest snapshot whose record in the write-ahead log is durable, and so the one from
//!   which the node would restart.
//! - A *cover* of a snapshot is a set of tables whose ranges reach from 0 to the snapshot's index without a gap.
//! - A table's *horizon* is the log index up to which it may lack [tombstones](crate::table).
//! - A *hint* names a range of a table whose records have all been removed, so that scans can skip it.
//!
//! There is no manifest. Instead, these rules ensure that a crash at any point leaves a cover of the recorded snapshot:
//!
//! 1. A table is synced and renamed, and the directory is synced, before a snapshot that needs the table is written.
//! 2. A merge takes only tables that end at or below the recorded snapshot. Otherwise its result would end too late to
//!    be part of that snapshot's cover, and could not replace its inputs.
//! 3. A table is unlinked only after its replacement has been renamed into place and the directory has been synced.
//! 4. A start ignores the tables above the recorded snapshot, and unlinks them once it has opened the cover.
//! 5. After a failed directory sync, a name may be visible and yet never reach the disk, whatever later syncs report.
//!    So nothing is unlinked or published from then on, and a start prefers the inputs of a merge to its result as long
//!    as all inputs exist.
//!
//! For example, the recorded snapshot is at 200, and the directory has `0-100`, `100-200` and `200-300`. A merge may
//! turn the first two into `0-200`, but must leave out the third (rule 2). If the node crashes before the inputs are
//! unlinked, its next start opens `0-100` and `100-200` (rule 5), and unlinks the other two tables (rule 4).
//!
//! A directory with a [`DirGuard`] also *holds* its tables: it keeps their files open, so that it can write a table
//! again if another program deletes it.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError};

use super::TABLE_BLOCK_BYTES;
use super::cache::BlockCache;
use super::capacity::{DiskShare, TableUsage};
use super::merge::{MergedTableView, TombstonePolicy};
use super::name::{TableName, tables_covering_index, without_merge_results};
use super::read::Table;
use super::removed::ScanSkipHints;
use super::write::TableWriter;
use crate::fs::{File, Fs, write_all_at};
use crate::snapshot::{CREATE_TEMP_OPERATION_TEXT, OPEN_OPERATION_TEXT, READ_OPERATION_TEXT, SnapshotError};
use crate::types::DiskId;
use crate::wal::DirGuard;

/// The smallest block size that [`TableDir::with_block_bytes`] sets.
const BLOCK_BYTES_MIN: usize = 16;
/// The largest block size that [`TableDir::with_block_bytes`] sets.
const BLOCK_BYTES_MAX: usize = 16 * TABLE_BLOCK_BYTES;

/// Opens, creates, merges and unlinks the tables of one data directory. Clones share their state, and may work on
/// different threads.
#[derive(Clone)]
pub struct TableDir<F: Fs> {
    pub(super) fs: F,
    pub(super) path: PathBuf,
    /// The id of the data directory. Every table stores it, so that a table from another directory is detected.
    pub(super) disk: DiskId,
    pub(super) cache: BlockCache,
    /// The key ranges of these tables that scans may skip, because their records were removed.
    pub(super) hints: ScanSkipHints,
    /// The target size of the blocks in new tables.
    pub(super) block_bytes: usize,
    /// The lock on the data directory, and its held files. `None` unless set by [`guarded`](Self::guarded).
    guard: Option<DirGuard<F>>,
    /// The size of the tables that are open or being written.
    pub(super) used: Arc<TableUsage>,
    /// Whether a directory sync has failed for good (rule 5). The mutex is held during each sync, so that no sync can
    /// report success while another one fails.
    has_sync_failed: Arc<Mutex<bool>>,
}

impl<F: Fs> TableDir<F> {
    /// Creates a handle for the tables in `path`, a data directory whose id is `disk`. Does not access the disk.
    pub fn new(fs: F, path: &Path, disk: DiskId, cache: BlockCache) -> Self {
        Self {
            fs,
            path: path.into(),
            disk,
            cache,
            hints: ScanSkipHints::default(),
            block_bytes: TABLE_BLOCK_BYTES,
            guard: None,
            used: Arc::default(),
            has_sync_failed: Arc::default(),
        }
    }

    /// Attaches the directory's lock. The directory is then changed only while it is still the one that `guard` has
    /// locked.
    #[must_use]
    pub fn guarded(self, guard: DirGuard<F>) -> Self {
        Self { guard: Some(guard), ..self }
    }

    /// Sets the target size of new blocks, instead of [`TABLE_BLOCK_BYTES`]. Small blocks give even a few keys a deep
    /// index, which is useful in tests.
    #[must_use]
    pub fn with_block_bytes(self, bytes: usize) -> Self {
        Self { block_bytes: bytes.clamp(BLOCK_BYTES_MIN, BLOCK_BYTES_MAX), ..self }
    }

    /// Returns the block cache that the tables of this directory share.
    pub fn cache(&self) -> &BlockCache {
        &self.cache
    }

    /// Returns the names of all tables, sorted.
    ///
    /// # Errors
    /// The directory cannot be listed.
    pub fn list(&self) -> Result<Vec<TableName>, SnapshotError> {
        Ok(self.with_held_tables(self.list_files()?))
    }

    fn list_files(&self) -> Result<Vec<String>, SnapshotError> {
        self.fs.list(&self.path).map_err(|error| SnapshotError::io(READ_OPERATION_TEXT, &self.path, error))
    }

    /// Returns the sorted names of the tables among the `listed` files, together with the held tables. A listing alone
    /// may skip a table while a merge replaces it.
    pub(crate) fn with_held_tables(&self, listed: Vec<String>) -> Vec<TableName> {
        let held = self.guard.iter().flat_map(|guard| guard.held.names());
        let names: BTreeSet<_> =
            listed.into_iter().chain(held).filter_map(|name| TableName::parse(&name)).collect();
        names.into_iter().collect()
    }

    /// Keeps the table's file open until this directory unlinks it, so that the file can be written again if another
    /// program deletes it.
    pub(super) fn hold(&self, table: &Table) {
        if let Some(guard) = &self.guard {
            guard.held.hold(table.name().to_string(), Arc::new(table.open_file()));
        }
    }

    /// Restores the held files that another program has deleted.
    fn rewrite_missing_files(&self) -> Result<(), SnapshotError> {
        let Some(guard) = &self.guard else { return Ok(()) };
        let lost = guard.held.lost_names(&self.fs, &self.path);
        if lost.is_empty() {
            return Ok(());
        }

        let rewritten =
            guard.check_same_directory().and_then(|()| guard.held.rewrite(&self.fs, &self.path, &lost));
        rewritten.map_err(|failed| {
            if failed.lacks_space() {
                SnapshotError::NoSpace { path: failed.path, source: failed.source }
            } else {
                SnapshotError::from_io_failure(failed)
            }
        })
    }

    /// Returns the highest log index up to which the tables reach from 0 without a gap.
    ///
    /// # Errors
    /// The directory cannot be listed.
    pub fn highest_index_covered_without_gap(&self) -> Result<u64, SnapshotError> {
        // Ask for a cover of every index, and see where its first gap begins.
        match tables_covering_index(&self.list()?, u64::MAX) {
            Ok(_) => Ok(u64::MAX),
            Err(gap) => Ok(gap.after),
        }
    }

    /// Opens the table with this name.
    ///
    /// # Errors
    /// The file is missing, holds another table, or belongs to another directory, or [`Table::open`] fails.
    pub fn open(&self, name: TableName) -> Result<Table, SnapshotError> {
        let file = self.open_file(name)?;
        self.open_table_checking_identity(file, name)
    }

    /// Opens the tables that cover the snapshot at `index`, oldest first. Changes nothing on the disk.
    ///
    /// # Errors
    /// [`SnapshotError::Missing`] names a gap between the tables. The other errors are those of [`open`](Self::open).
    pub fn open_snapshot_tables(&self, index: u64) -> Result<Vec<Table>, SnapshotError> {
        let cover = self.cover(&self.list()?, index)?;
        cover.into_iter().map(|name| self.open(name)).collect()
    }

    /// Prepares the directory when a node starts: opens the cover of the recorded snapshot at `index`, oldest table
    /// first, and then unlinks all other tables. An `index` of 0 means that the map has no tables.
    ///
    /// # Errors
    /// The errors of [`open_snapshot_tables`](Self::open_snapshot_tables), after which nothing was unlinked, or a
    /// failed file system call.
    pub fn recover(&self, index: u64) -> Result<Vec<Table>, SnapshotError> {
        // Prefer the inputs of a merge to its result, whose name may not be durable (rule 5).
        let names = self.list()?;
        let needed = self.cover(&without_merge_results(&names), index)?;

        let mut tables = Vec::new();
        for name in &needed {
            tables.push(self.sync_and_open(*name)?);
        }
        for table in &tables {
            self.hold(table);
        }

        // The whole cover is open, so all other tables can go (rule 4).
        self.hints.retain_tables(|name| needed.contains(&name));
        self.unlink(names.into_iter().filter(|name| !needed.contains(name)).collect())?;
        Ok(tables)
    }

    /// Opens the table `name` after syncing its file. The directory may be a fresh copy that is not durable yet.
    fn sync_and_open(&self, name: TableName) -> Result<Table, SnapshotError> {
        let file = self.open_file(name)?;
        file.sync_data().map_err(|error| SnapshotError::io("sync", &self.path_of(name), error))?;
        self.open_table_checking_identity(file, name)
    }

    /// Takes `bytes` of the disk until the result is dropped, so that a table that is written meanwhile leaves them free.
    ///
    /// # Errors
    /// [`SnapshotError::NoSpace`], [`SnapshotError::Io`].
    #[doc(hidden)]
    pub fn set_aside(&self, bytes: u64) -> Result<Option<F::Temp>, SnapshotError> {
        if bytes == 0 {
            return Ok(None);
        }

        let temp = self
            .fs
            .temp(&self.path)
            .map_err(|error| SnapshotError::io(CREATE_TEMP_OPERATION_TEXT, &self.path, error))?;
        let zeros = [0; TABLE_BLOCK_BYTES];
        for offset in (0..bytes).step_by(zeros.len()) {
            let length = (bytes - offset).min(zeros.len() as u64) as usize;
            write_all_at(&temp, &zeros[..length], offset)
                .map_err(|error| SnapshotError::io("write", &self.path, error))?;
        }
        Ok(Some(temp))
    }

    /// Starts a new table for changes that this node has applied. Tombstones up to the log index `horizon` may be left
    /// out: see [`Table::tombstone_horizon`].
    ///
    /// # Errors
    /// [`SnapshotError::NoSpace`], [`SnapshotError::Io`].
    pub fn create(&self, name: TableName, horizon: u64) -> Result<TableWriter<F>, SnapshotError> {
        TableWriter::create(self.clone(), name, horizon)
    }

    /// Starts a new table for records from elsewhere: the changes that another member sends, or a whole map. `recorded`
    /// is the index of the recorded snapshot, up to which this directory's own tables reach.
    ///
    /// # Errors
    /// [`SnapshotError::Mismatch`] if the table would leave a gap. The other errors are those of
    /// [`create`](Self::create).
    pub fn create_writer_for_received_table(
        &self,
        name: TableName,
        recorded: u64,
    ) -> Result<TableWriter<F>, SnapshotError> {
        if name.after > recorded {
            let what = "the changes begin above this node's tables";
            return Err(SnapshotError::Mismatch { path: self.path_of(name), what });
        }

        // A whole map arrives without tombstones, so its horizon is its end. A table of changes has them all.
        let horizon = if name.after == 0 { name.through } else { 0 };
        self.create(name, horizon)
    }

    /// Merges consecutive `tables`, given oldest first, into a new table. Tables that end above `recorded`, the index
    /// of the recorded snapshot, are left out. The inputs stay on the disk until
    /// [`unlink_obsolete`](Self::unlink_obsolete) removes them.
    ///
    /// Returns `None` if there is no table to merge, or if the merge was cancelled.
    ///
    /// # Errors
    /// An input cannot be read, or the result cannot be written.
    pub fn merge(
        &self,
        tables: &[Table],
        recorded: u64,
        tombstones: TombstonePolicy,
        is_cancelled: impl Fn() -> bool,
    ) -> Result<Option<Table>, SnapshotError> {
        let inputs = &tables[..tables.partition_point(|table| table.name().through <= recorded)];
        let Some(changes) = MergedTableView::merged(inputs, tombstones) else { return Ok(None) };

        // The first format tells that a snapshot's TTLs are in its file, so a merge of such tables keeps it. The result
        // takes the lower bound on the map's expiry times from the newest input, because both end at the same index.
        let mut writer = self.create(changes.name(), changes.tombstone_horizon())?;
        if inputs.iter().all(|input| input.format() == super::TableFormat::First) {
            writer.set_format(super::TableFormat::First);
        }
        writer.set_expiry_floor(inputs.last().and_then(Table::expiry_floor).cloned());

        let is_complete = changes.for_each(is_cancelled, |record| Ok(writer.add(record)?))?;
        if !is_complete {
            return Ok(None);
        }
        writer.publish().map(Some)
    }

    /// Unlinks the tables that end at or below `recorded`, the index of the recorded snapshot, and that are not part of
    /// its cover. `needs_tables` is `false` if the snapshot holds all pairs in its own file, and so has no cover.
    ///
    /// Returns `false` if lack of space has left some of these tables for a later call.
    ///
    /// # Errors
    /// [`SnapshotError::Missing`] if a needed table is gone, after which nothing was unlinked, or a failed file system
    /// call.
    pub fn unlink_obsolete(&self, recorded: u64, needs_tables: bool) -> Result<bool, SnapshotError> {
        let listed = self.list_files()?;
        self.rewrite_missing_files()?;
        let names = self.with_held_tables(listed);

        // A member with a full disk may have dropped its tables on purpose, and left a marker file. If the snapshot has
        // all its tables again, that marker is out of date.
        let needed = if needs_tables { self.cover(&names, recorded)? } else { Vec::new() };
        self.remove_dropped_marker();
        self.unlink_all_but(&needed, names, recorded)
    }

    /// Unlinks the snapshot files below `recorded`, the index of the recorded snapshot. The log deletes those that exist
    /// when it records a snapshot. One that was still arriving or being written would stay until the next snapshot, for
    /// which it may leave no space.
    ///
    /// # Errors
    /// A file system call has failed.
    #[doc(hidden)]
    pub fn unlink_replaced_snapshots(&self, recorded: u64) -> std::io::Result<()> {
        let mut names = self.fs.list(&self.path)?;
        names.retain(|name| crate::snapshot::parse_file_name(name).is_some_and(|at| at.index.0 < recorded));

        for name in names {
            if let Some(guard) = &self.guard {
                guard.check_same_directory().map_err(|failed| failed.source)?;
            }
            sometimes!("a sweep unlinked a replaced snapshot");
            match self.fs.remove(&self.path.join(name)) {
                Err(error) if error.kind() != std::io::ErrorKind::NotFound => return Err(error),
                Ok(()) | Err(_) => {}
            }
        }
        Ok(())
    }

    /// Unlinks the tables in `names` that end at or below `recorded` and are not `needed`. Returns whether all of them
    /// are gone.
    pub(super) fn unlink_all_but(
        &self,
        needed: &[TableName],
        names: Vec<TableName>,
        recorded: u64,
    ) -> Result<bool, SnapshotError> {
        let obsolete: Vec<_> =
            names.into_iter().filter(|name| name.through <= recorded && !needed.contains(name)).collect();
        if obsolete.is_empty() {
            return Ok(true);
        }

        self.unlink(obsolete.clone())?;
        let remaining = self.list()?;
        Ok(remaining.iter().all(|name| !obsolete.contains(name)))
    }

    /// Syncs the directory, and then unlinks these tables (rule 3).
    ///
    /// The caller must have chosen `names` from a listing made before this call. Another thread may have renamed a
    /// replacement into place without syncing it yet, and only a sync after the listing is sure to cover that rename.
    fn unlink(&self, names: Vec<TableName>) -> Result<(), SnapshotError> {
        if names.is_empty() {
            return Ok(());
        }

        if let Some(guard) = &self.guard {
            guard.check_same_directory().map_err(SnapshotError::from_io_failure)?;
        }
        self.sync()?;

        // Release the files first, or they would be written again as if another program had deleted them.
        if let Some(guard) = &self.guard {
            guard.held.release(|held| TableName::parse(held).is_some_and(|held| names.contains(&held)));
        }
        self.hints.retain_tables(|name| !names.contains(&name));

        for path in names.into_iter().map(|name| self.path_of(name)) {
            sometimes!("a table was unlinked");
            match self.fs.remove(&path).map_err(|error| SnapshotError::io("unlink", &path, error)) {
                // Some file systems need free space to unlink a file. A later call tries again.
                Ok(()) | Err(SnapshotError::NoSpace { .. }) => {}
                Err(SnapshotError::Io { source, .. }) if source.kind() == std::io::ErrorKind::NotFound => {}
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }

    /// Renames the synced file `temp` to `path`, and syncs the directory.
    pub(super) fn persist(&self, temp: F::Temp, path: &Path) -> Result<F::File, SnapshotError> {
        if let Some(guard) = &self.guard {
            guard.check_same_directory().map_err(SnapshotError::from_io_failure)?;
        }

        let renamed = self.fs.persist(temp, path);
        let file = renamed.map_err(|error| SnapshotError::io("rename a temporary file to", path, error))?;
        self.sync()?;
        Ok(file)
    }

    /// Syncs the directory, which makes the names of all tables durable.
    ///
    /// # Errors
    /// [`SnapshotError::Io`]. If the error is [final](SnapshotError::is_final), every later call fails too.
    pub fn sync(&self) -> Result<(), SnapshotError> {
        let failed = |source| SnapshotError::Io { op: "sync directory", path: self.path.clone(), source };
        let mut has_failed = self.has_sync_failed.lock().unwrap_or_else(PoisonError::into_inner);
        if *has_failed {
            return Err(failed(std::io::Error::other("an earlier sync of it has failed")));
        }

        let result = self.fs.sync_dir(&self.path).map_err(failed);
        if let Err(error) = &result {
            *has_failed = error.is_final();
        }
        result
    }

    /// Selects the cover of the snapshot at `index` from `names`, oldest first. Reports a gap as a missing file.
    fn cover(&self, names: &[TableName], index: u64) -> Result<Vec<TableName>, SnapshotError> {
        tables_covering_index(names, index).map_err(|gap| SnapshotError::Missing { path: self.path_of(gap) })
    }

    pub(super) fn open_file(&self, name: TableName) -> Result<F::File, SnapshotError> {
        let path = self.path_of(name);
        self.fs.open(&path, false).map_err(|error| match error.kind() {
            std::io::ErrorKind::NotFound => SnapshotError::Missing { path },
            _ => SnapshotError::io(OPEN_OPERATION_TEXT, &path, error),
        })
    }

    /// Opens `file` as a table, and checks that its footer agrees with `name` and with this directory's id.
    fn open_table_checking_identity(&self, file: F::File, name: TableName) -> Result<Table, SnapshotError> {
        let path = self.path_of(name);
        let disk_use = self.new_disk_usage_tracker();
        let table = Table::open_in_dir(file, &path, &self.cache, &self.hints, Some(disk_use))?;

        if table.name() != name {
            return Err(SnapshotError::damaged(&path, 0, "it is another table, renamed"));
        }
        if table.disk() != self.disk {
            return Err(SnapshotError::damaged(&path, 0, "it was written for another data directory"));
        }
        Ok(table)
    }

    pub(super) fn path_of(&self, name: TableName) -> PathBuf {
        self.path.join(name.to_string())
    }

    /// Returns a tracker that counts one file, initially empty, towards the bytes that tables occupy.
    pub(super) fn new_disk_usage_tracker(&self) -> DiskShare {
        DiskShare::new(self.used.clone())
    }
}
