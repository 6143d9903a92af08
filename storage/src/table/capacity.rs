//! Measures how much of its disk a node can use: the free space, plus what the node's own files take.
//!
//! This *capacity* changes only when other programs take or free space. A measurement can still differ from the last,
//! because a file system may show the space of a deleted file late, and because files change while they are counted.
//! So a change is believed only after the file system has had time to [settle](Fs::settle_space). Space that a
//! deleted file never gives back, as when a snapshot of the volume holds it, is thus never counted on.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use super::directory::TableDir;
use super::name::TableName;
use crate::fs::{File, Fs};
use crate::names::is_data_dir_file_name;
use crate::names::temporary::is_temporary;

/// A capacity counts as unchanged if it differs by no more than one part in this many.
const TOLERANCE_DIVISOR: u64 = 64;
/// The pauses in milliseconds for which lost space is awaited. xfs usually needs the first, or longer on a busy machine.
const SETTLING_PAUSES_MS: [u64; 5] = [1, 4, 16, 64, 256];

/// The bytes that a disk has for a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct DiskCapacity {
    /// The free space, plus the tables that are open or being written.
    pub for_tables: u64,
    /// The same, plus the log and the snapshots.
    pub for_directory: u64,
}

impl DiskCapacity {
    /// Returns whether `measured` bytes are a real change from a capacity of `known` bytes.
    pub fn has_changed(known: u64, measured: u64) -> bool {
        known.abs_diff(measured) > known / TOLERANCE_DIVISOR
    }
}

impl<F: Fs> TableDir<F> {
    /// Returns the disk capacity for tables: the free bytes plus the bytes that tables occupy. Returns `None` if the
    /// free space cannot be measured. No file may be growing meanwhile.
    pub fn capacity_bytes_for_tables(&self) -> Option<u64> {
        let free = self.fs.unused_space(&self.path, &[]).ok()?;
        Some(free.saturating_add(self.used.all.load(Ordering::Relaxed)))
    }

    /// Returns the disk capacity for the whole data directory. See [`disk_capacity`](crate::disk_capacity).
    pub fn capacity_bytes(&self) -> Option<u64> {
        crate::disk_capacity(&self.fs, &self.path)
    }

    /// Measures the disk of a running node, whose directory had a capacity of `known` bytes. A loss takes a third of a
    /// second to confirm. With `must_settle`, even an unchanged result is confirmed.
    ///
    /// # Errors
    /// A file system call has failed.
    #[doc(hidden)]
    pub fn measure(&self, known: Option<u64>, must_settle: bool) -> io::Result<DiskCapacity> {
        if must_settle {
            self.fs.settle_space(&self.path, Duration::ZERO);
        }
        let mut measured = self.measure_once()?;
        let Some(known) = known else { return Ok(measured) };

        for pause in SETTLING_PAUSES_MS {
            if !DiskCapacity::has_changed(known, measured.for_directory) {
                return Ok(DiskCapacity { for_directory: known, ..measured });
            }

            let had_grown = measured.for_directory > known;
            self.fs.settle_space(&self.path, Duration::from_millis(pause));
            measured = self.measure_once()?;
            if had_grown
                && measured.for_directory > known
                && DiskCapacity::has_changed(known, measured.for_directory)
            {
                break;
            }
        }
        Ok(measured)
    }

    fn measure_once(&self) -> io::Result<DiskCapacity> {
        let mut names = self.fs.list(&self.path)?;
        names.retain(|name| is_data_dir_file_name(name) || is_temporary(name));
        let growing: Vec<&str> = names.iter().map(String::as_str).filter(|name| is_temporary(name)).collect();

        // A file that grows or goes meanwhile must not count both as used and as free.
        let before = self.occupied(&names)?;
        let free = self.fs.unused_space(&self.path, &growing)?;
        let after = self.occupied(&names)?;
        Ok(DiskCapacity {
            for_tables: free.saturating_add(before.for_tables.min(after.for_tables)),
            for_directory: free.saturating_add(before.for_directory.min(after.for_directory)),
        })
    }

    /// Returns the part of each capacity that is taken by the files in `names`, and by open tables.
    fn occupied(&self, names: &[String]) -> io::Result<DiskCapacity> {
        // A reader may hold a table that has been unlinked.
        let open_tables = self.used.finished.load(Ordering::Relaxed);
        let mut listed_tables = 0_u64;
        let mut others = 0_u64;

        for name in names {
            let length = match self.fs.open(&self.path.join(name), false).and_then(|file| file.len()) {
                Ok(length) => length,
                Err(error)
                    if matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::PermissionDenied) =>
                {
                    0
                }
                Err(error) => return Err(error),
            };
            let sum = if TableName::parse(name).is_some() { &mut listed_tables } else { &mut others };
            *sum = sum.saturating_add(length);
        }

        Ok(DiskCapacity {
            for_tables: self.used.all.load(Ordering::Relaxed),
            for_directory: others.saturating_add(listed_tables.max(open_tables)),
        })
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
