//! The tables of one data directory. With these rules a crash at any point leaves a cover of the snapshot that the log records:
//!
//! 1. A table is synced and renamed, and the directory is synced, before a snapshot that needs it is written.
//! 2. A merge takes only tables up to the *recorded* snapshot: the one whose record in the log is durable. Its result would
//!    otherwise replace tables that the recorded snapshot needs by one that ends too late for it.
//! 3. A table is unlinked only after a directory sync that followed the renaming of what replaces it.
//! 4. A start ignores the tables above the recorded snapshot, and unlinks them once it has opened the others.
//! 5. After a failed directory sync a name may be visible and never reach the disk, whatever later syncs report. So nothing is
//!    unlinked or published from then on, and a start prefers the inputs of a merge to its result while all of them are there.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};

use super::TABLE_BLOCK_BYTES;
use super::cache::BlockCache;
use super::merge::{MergedTableView, TombstonePolicy};
use super::name::{TableName, tables_covering_index, without_merge_results};
use super::parts::TableFormat;
use super::read::Table;
use super::removed::ScanSkipHints;
use super::write::TableWriter;
use crate::fs::{File, Fs};
use crate::node_file::DataDirFormat;
use crate::segment::IoFailure;
use crate::snapshot::{OPEN_OPERATION_TEXT, READ_OPERATION_TEXT, SnapshotError};
use crate::types::DiskId;
use crate::wal::DirGuard;

/// Opens, creates, merges and unlinks tables. Clones may work on different threads.
#[derive(Clone)]
pub struct TableDir<F: Fs> {
    pub(super) fs: F,
    pub(super) path: PathBuf,
    pub(super) disk: DiskId,
    pub(super) cache: BlockCache,
    pub(super) hints: ScanSkipHints,
    pub(super) block_bytes: usize,
    guard: Option<DirGuard<F>>,
    /// The bytes of all tables that are open or being written.
    used: Arc<AtomicU64>,
    /// Locked during each directory sync, so that none succeeds beside one that fails.
    has_sync_failed: Arc<Mutex<bool>>,
}

impl<F: Fs> TableDir<F> {
    /// The tables in `path`, a directory whose id is `disk`. Touches nothing.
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

    /// Changes the directory only while it is the one that `guard` has locked, and keeps older releases out of it.
    #[must_use]
    pub fn guarded(self, guard: DirGuard<F>) -> Self {
        Self { guard: Some(guard), ..self }
    }

    /// Writes blocks of another size than [`TABLE_BLOCK_BYTES`]. Small ones give a few keys a deep index.
    #[must_use]
    pub fn with_block_bytes(self, bytes: usize) -> Self {
        Self { block_bytes: bytes.clamp(16, 16 * TABLE_BLOCK_BYTES), ..self }
    }

    /// The cache of the tables that it opens.
    pub fn cache(&self) -> &BlockCache {
        &self.cache
    }

    /// The bytes that tables can have here: what is free, and what they take now. `None`: not known.
    pub fn capacity_bytes_for_tables(&self) -> Option<u64> {
        let before = self.used.load(Ordering::Relaxed);
        let free = self.fs.available_space(&self.path).ok()?;
        Some(free.saturating_add(before.max(self.used.load(Ordering::Relaxed))))
    }

    /// See [`disk_capacity`](crate::disk_capacity).
    pub fn capacity_bytes(&self) -> Option<u64> {
        crate::disk_capacity(&self.fs, &self.path)
    }

    /// The names of all tables.
    ///
    /// # Errors
    /// The directory cannot be listed.
    pub fn list(&self) -> Result<Vec<TableName>, SnapshotError> {
        Ok(self.with_held_tables(self.list_files()?))
    }

    fn list_files(&self) -> Result<Vec<String>, SnapshotError> {
        self.fs.list(&self.path).map_err(|error| SnapshotError::io(READ_OPERATION_TEXT, &self.path, error))
    }

    /// The tables among these files, and those that are held: a listing may skip a table while a merge replaces it.
    pub(crate) fn with_held_tables(&self, listed: Vec<String>) -> Vec<TableName> {
        let held = self.guard.iter().flat_map(|guard| guard.held.names());
        let names: BTreeSet<_> =
            listed.into_iter().chain(held).filter_map(|name| TableName::parse(&name)).collect();
        names.into_iter().collect()
    }

    /// Keeps the table's file open until this directory unlinks it, so that it can be written again if another program does.
    pub(super) fn hold(&self, table: &Table) {
        if let Some(guard) = &self.guard {
            guard.held.hold(table.name().to_string(), Arc::new(table.open_file()));
        }
    }

    /// Writes the held files again that another program has deleted.
    fn rewrite_missing_files(&self) -> Result<(), SnapshotError> {
        let Some(guard) = &self.guard else { return Ok(()) };
        let lost = guard.held.lost_names(&self.fs, &self.path);
        if lost.is_empty() {
            return Ok(());
        }
        let rewritten =
            guard.check_same_directory().and_then(|()| guard.held.rewrite(&self.fs, &self.path, &lost));
        rewritten.map_err(|failed| match failed.lacks_space() {
            true => SnapshotError::NoSpace { path: failed.path, source: failed.source },
            false => SnapshotError::Io { op: failed.op, path: failed.path, source: failed.source },
        })
    }

    /// The index up to which the tables leave no gap.
    ///
    /// # Errors
    /// The directory cannot be listed.
    pub fn highest_index_covered_without_gap(&self) -> Result<u64, SnapshotError> {
        Ok(tables_covering_index(&self.list()?, u64::MAX).map_or_else(|gap| gap.after, |_| u64::MAX))
    }

    /// Opens one table.
    ///
    /// # Errors
    /// It is missing, of another name or directory, or [`Table::open`] fails.
    pub fn open(&self, name: TableName) -> Result<Table, SnapshotError> {
        self.open_file(name).and_then(|file| self.open_table_checking_identity(file, name))
    }

    /// Opens the tables of the snapshot at `index`, oldest first. Changes nothing.
    ///
    /// # Errors
    /// [`SnapshotError::Missing`] names a gap between them. Otherwise as [`open`](Self::open).
    pub fn open_snapshot_tables(&self, index: u64) -> Result<Vec<Table>, SnapshotError> {
        self.cover(&self.list()?, index)?.into_iter().map(|name| self.open(name)).collect()
    }

    /// As [`open_snapshot_tables`](Self::open_snapshot_tables), with a [placeholder](Self::placeholder) for each gap, and for each
    /// table that is too damaged to be opened.
    ///
    /// # Errors
    /// A call has failed, or a table is of a later format.
    pub fn open_tables_or_placeholders(&self, index: u64) -> Result<Vec<Table>, SnapshotError> {
        /// More than any table has.
        const RECORD_BYTES: u64 = 1 << 50;
        let mut names = self.list()?;
        let cover = loop {
            match tables_covering_index(&names, index) {
                Ok(cover) => break cover,
                Err(gap) => names.push(gap),
            }
        };
        let open = |name| match self.open(name) {
            Err(
                SnapshotError::Missing { .. }
                | SnapshotError::Damaged { .. }
                | SnapshotError::Unreadable { .. },
            ) => Ok(self.placeholder(name, RECORD_BYTES)),
            opened => opened,
        };
        cover.into_iter().map(open).collect()
    }

    /// For a start: opens the tables of the recorded snapshot at `index`, and then unlinks all others. With `index` 0 the map has
    /// no tables.
    ///
    /// # Errors
    /// As [`open_snapshot_tables`](Self::open_snapshot_tables), and then nothing was unlinked. Or a call has failed.
    pub fn recover(&self, index: u64) -> Result<Vec<Table>, SnapshotError> {
        let names = self.list()?;
        let needed = self.cover(&without_merge_results(&names), index)?;
        let open = |name: &TableName| {
            let file = self.open_file(*name)?;
            // A copy of the directory may not be durable yet.
            file.sync_data().map_err(|error| SnapshotError::io("sync", &self.path_of(*name), error))?;
            self.open_table_checking_identity(file, *name)
        };
        let tables: Vec<Table> = needed.iter().map(open).collect::<Result<_, _>>()?;
        for table in tables.iter() {
            self.hold(table);
        }
        self.hints.retain_tables(|name| needed.contains(&name));
        self.unlink(names.into_iter().filter(|name| !needed.contains(name)).collect())?;
        Ok(tables)
    }

    /// Begins a table of what this node has applied. See [`Table::tombstone_horizon`].
    ///
    /// # Errors
    /// [`SnapshotError::NoSpace`], [`SnapshotError::Io`].
    pub fn create(&self, name: TableName, horizon: u64) -> Result<TableWriter<F>, SnapshotError> {
        TableWriter::create(self.clone(), name, horizon)
    }

    /// Begins a table of another member's [`MergedTableView`], or of a whole map. This directory's own tables reach up to
    /// `recorded`.
    ///
    /// # Errors
    /// [`SnapshotError::Mismatch`] if the table would leave a gap. Otherwise as [`create`](Self::create).
    pub fn create_writer_for_received_table(
        &self,
        name: TableName,
        recorded: u64,
    ) -> Result<TableWriter<F>, SnapshotError> {
        if name.after > recorded {
            let what = "the changes begin above this node's tables";
            return Err(SnapshotError::Mismatch { path: self.path_of(name), what });
        }
        self.create(name, if name.after == 0 { name.through } else { 0 })
    }

    /// Merges those of these consecutive tables that end at or below `recorded`, the index of the recorded snapshot. The inputs
    /// stay until [`unlink_obsolete`](Self::unlink_obsolete). `None`: there is none, or the merge was cancelled.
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
        let mut writer = self.create(changes.name(), changes.tombstone_horizon())?;
        writer.set_format(inputs.iter().map(Table::format).max().unwrap_or_default());
        writer.set_expiry_floor(inputs.last().and_then(Table::expiry_floor).cloned());
        let is_complete = changes.for_each(is_cancelled, |record| Ok(writer.add(record)?))?;
        is_complete.then(|| writer.publish()).transpose()
    }

    /// Unlinks the tables that end at or below `recorded`, the index of the recorded snapshot, and that it does not need. A
    /// snapshot that holds all pairs itself needs none. `false`: some are left, for lack of space.
    ///
    /// # Errors
    /// [`SnapshotError::Missing`] if a needed table is gone, and then nothing was unlinked. Or a call has failed.
    pub fn unlink_obsolete(&self, recorded: u64, needs_tables: bool) -> Result<bool, SnapshotError> {
        let listed = self.list_files()?;
        self.rewrite_missing_files()?;
        let names = self.with_held_tables(listed);
        let needed = if needs_tables { self.cover(&names, recorded)? } else { Vec::new() };
        self.remove_dropped_marker();
        self.unlink_all_but(&needed, names, recorded)
    }

    /// Unlinks those of `names` that end at or below `recorded`, and are not `needed`. Returns whether they are gone.
    pub(super) fn unlink_all_but(
        &self,
        needed: &[TableName],
        names: Vec<TableName>,
        recorded: u64,
    ) -> Result<bool, SnapshotError> {
        let obsolete: Vec<_> =
            names.into_iter().filter(|name| name.through <= recorded && !needed.contains(name)).collect();
        self.unlink(obsolete.clone())?;
        Ok(obsolete.is_empty() || self.list()?.iter().all(|name| !obsolete.contains(name)))
    }

    /// The names must have been listed before this call: another thread may have renamed a table, and not synced that yet.
    fn unlink(&self, names: Vec<TableName>) -> Result<(), SnapshotError> {
        if names.is_empty() {
            return Ok(());
        }
        if let Some(guard) = &self.guard {
            guard.check_same_directory().map_err(|IoFailure { op, path, source, .. }| SnapshotError::Io {
                op,
                path,
                source,
            })?;
        }
        self.sync()?;
        if let Some(guard) = &self.guard {
            guard.held.release(|held| TableName::parse(held).is_some_and(|held| names.contains(&held)));
        }
        self.hints.retain_tables(|name| !names.contains(&name));
        for path in names.into_iter().map(|name| self.path_of(name)) {
            sometimes!("a table was unlinked");
            match self.fs.remove(&path).map_err(|error| SnapshotError::io("unlink", &path, error)) {
                // Some file systems need space to unlink. A later call tries again.
                Ok(()) | Err(SnapshotError::NoSpace { .. }) => {}
                Err(SnapshotError::Io { source, .. }) if source.kind() == std::io::ErrorKind::NotFound => {}
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }

    /// Gives a synced file its name, durably.
    pub(super) fn persist(
        &self,
        temp: F::Temp,
        path: &Path,
        format: TableFormat,
    ) -> Result<F::File, SnapshotError> {
        let format = match format {
            TableFormat::First => DataDirFormat::Fourth,
            TableFormat::Second => DataDirFormat::Fifth,
        };
        self.guard.as_ref().map_or(Ok(()), |guard| guard.upgrade_directory_format(format))?;
        let renamed = self.fs.persist(temp, path);
        let file = renamed.map_err(|error| SnapshotError::io("rename a temporary file to", path, error))?;
        self.sync().map(|()| file)
    }

    /// Makes the names of all tables durable.
    ///
    /// # Errors
    /// [`SnapshotError::Io`]. If that is final, so is the result of every later call.
    pub fn sync(&self) -> Result<(), SnapshotError> {
        let failed = |source| SnapshotError::Io { op: "sync directory", path: self.path.clone(), source };
        let mut has_failed = self.has_sync_failed.lock().unwrap_or_else(PoisonError::into_inner);
        if *has_failed {
            return Err(failed(std::io::Error::other("an earlier sync of it has failed")));
        }
        self.fs.sync_dir(&self.path).map_err(failed).inspect_err(|error| *has_failed = error.is_final())
    }

    fn cover(&self, names: &[TableName], index: u64) -> Result<Vec<TableName>, SnapshotError> {
        tables_covering_index(names, index).map_err(|gap| SnapshotError::Missing { path: self.path_of(gap) })
    }

    fn open_file(&self, name: TableName) -> Result<F::File, SnapshotError> {
        let path = self.path_of(name);
        self.fs.open(&path, false).map_err(|error| match error.kind() {
            std::io::ErrorKind::NotFound => SnapshotError::Missing { path },
            _ => SnapshotError::io(OPEN_OPERATION_TEXT, &path, error),
        })
    }

    fn open_table_checking_identity(&self, file: F::File, name: TableName) -> Result<Table, SnapshotError> {
        let path = self.path_of(name);
        match Table::open_in_dir(file, &path, &self.cache, &self.hints, Some(self.new_disk_usage_tracker()))?
        {
            table if table.name() != name => {
                Err(SnapshotError::damaged(&path, 0, "it is another table, renamed"))
            }
            table if table.disk() != self.disk => {
                Err(SnapshotError::damaged(&path, 0, "it was written for another data directory"))
            }
            table => Ok(table),
        }
    }

    pub(super) fn path_of(&self, name: TableName) -> PathBuf {
        self.path.join(name.to_string())
    }

    pub(super) fn new_disk_usage_tracker(&self) -> DiskShare {
        DiskShare { total: self.used.clone(), bytes: 0 }
    }
}

/// One file's share of the bytes that a directory's tables take, until it is dropped.
pub(super) struct DiskShare {
    total: Arc<AtomicU64>,
    bytes: u64,
}

impl DiskShare {
    pub(super) fn total(&self) -> u64 {
        self.total.load(Ordering::Relaxed)
    }

    pub(super) fn grow_to(&mut self, bytes: u64) {
        let more = bytes.saturating_sub(self.bytes);
        self.total.fetch_add(more, Ordering::Relaxed);
        self.bytes += more;
    }
}

impl Drop for DiskShare {
    fn drop(&mut self) {
        self.total.fetch_sub(self.bytes, Ordering::Relaxed);
    }
}
