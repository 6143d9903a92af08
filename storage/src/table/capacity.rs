//! Measures a node's disk: its size, its free space, and what the node's own files take.
//!
//! A file that is being written counts as the node's own from its first byte, so a running merge or snapshot does not
//! look like another program that fills the disk.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use super::directory::TableDir;
use crate::fs::{File, Fs};
use crate::names::temporary::is_temporary;
use crate::snapshot;

/// One measurement of a node's disk, in bytes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct DiskUsage {
    /// See [`Fs::disk_size`].
    pub size: u64,
    /// The free space. `u64::MAX` if the file system reports no limit.
    pub free: u64,
    /// The tables that are open or being written.
    pub tables: u64,
    /// The snapshot files, and the temporary files that are not tables.
    pub snapshots: u64,
    /// See [`Fs::is_out_of_inodes`].
    pub is_out_of_inodes: bool,
}

impl<F: Fs> TableDir<F> {
    /// Returns the disk capacity for tables: the free bytes plus the bytes that tables occupy. Returns `None` if the
    /// free space cannot be measured. No file may be growing meanwhile.
    pub fn capacity_bytes_for_tables(&self) -> Option<u64> {
        self.measure_quickly().map(|usage| usage.free.saturating_add(usage.tables))
    }

    /// Returns the disk capacity for the whole data directory. See [`disk_capacity`](crate::disk_capacity).
    pub fn capacity_bytes(&self) -> Option<u64> {
        crate::disk_capacity(&self.fs, &self.path)
    }

    /// Measures the disk without opening a file, and so leaves out the snapshots. Returns `None` on an error.
    #[doc(hidden)]
    pub fn measure_quickly(&self) -> Option<DiskUsage> {
        let tables = self.used.all.load(Ordering::Relaxed);
        Some(DiskUsage { tables, ..crate::measure_disk(&self.fs, &self.path)? })
    }

    /// Measures the disk of a running node. With a `patience`, the file system first [settles](Fs::settle_space).
    ///
    /// # Errors
    /// A file system call has failed.
    #[doc(hidden)]
    pub fn measure(&self, patience: Option<Duration>) -> io::Result<DiskUsage> {
        if let Some(patience) = patience {
            self.fs.settle_space(&self.path, patience);
        }

        let mut names = self.fs.list(&self.path)?;
        names.retain(|name| is_temporary(name) || snapshot::parse_file_name(name).is_some());
        let growing: Vec<&str> = names.iter().map(String::as_str).filter(|name| is_temporary(name)).collect();

        // A file that grows or goes meanwhile must not count both as used and as free.
        let before = self.own_files(&names);
        let free = self.fs.unused_space(&self.path, &growing)?;
        let after = self.own_files(&names);
        Ok(DiskUsage {
            size: self.fs.disk_size(&self.path)?,
            free,
            tables: before.tables.min(after.tables),
            snapshots: before.snapshots.min(after.snapshots),
            is_out_of_inodes: self.fs.is_out_of_inodes(&self.path),
        })
    }

    /// Returns what the tables take, and the other files among `names`. A file that cannot be opened counts as empty.
    fn own_files(&self, names: &[String]) -> DiskUsage {
        let length = |name| self.fs.open(&self.path.join(name), false).and_then(|file| file.len());
        let listed: u64 = names.iter().filter_map(|name| length(name).ok()).sum();

        let tables = self.used.all.load(Ordering::Relaxed);
        let unfinished_tables = tables.saturating_sub(self.used.finished.load(Ordering::Relaxed));
        DiskUsage { tables, snapshots: listed.saturating_sub(unfinished_tables), ..DiskUsage::default() }
    }
}

/// The bytes that the tables of one directory occupy.
#[derive(Default)]
pub(super) struct TableUsage {
    /// The tables that are open or being written.
    all: AtomicU64,
    /// The tables that are open.
    finished: AtomicU64,
}

/// Counts the size of one file towards the bytes that a directory's tables occupy, until this value is dropped.
pub(super) struct DiskShare {
    usage: Arc<TableUsage>,
    /// The bytes that this file has added to `usage`.
    bytes: u64,
    is_finished: bool,
}

impl DiskShare {
    pub(super) fn new(usage: Arc<TableUsage>) -> Self {
        Self { usage, bytes: 0, is_finished: false }
    }

    /// Returns the bytes of all tables of the directory that are open or being written.
    pub(super) fn total(&self) -> u64 {
        self.usage.all.load(Ordering::Relaxed)
    }

    /// Records that the file is now `bytes` long. A size below the recorded one is ignored.
    pub(super) fn grow_to(&mut self, bytes: u64) {
        let more = bytes.saturating_sub(self.bytes);
        self.usage.all.fetch_add(more, Ordering::Relaxed);
        self.bytes += more;
    }

    /// Records that the file is a whole table of `bytes`. This is the last call.
    pub(super) fn finish_at(&mut self, bytes: u64) {
        self.grow_to(bytes);
        self.usage.finished.fetch_add(self.bytes, Ordering::Relaxed);
        self.is_finished = true;
    }
}

impl Drop for DiskShare {
    fn drop(&mut self) {
        self.usage.all.fetch_sub(self.bytes, Ordering::Relaxed);
        if self.is_finished {
            self.usage.finished.fetch_sub(self.bytes, Ordering::Relaxed);
        }
    }
}
