//! Measures how much of its disk a data directory occupies, and how much it could occupy.
//!
//! A starting node sizes its log's files by the disk's *capacity*: the free space plus the directory's own files. Unlike
//! the free space alone, the capacity does not shrink as the map grows.

use std::io;
use std::path::Path;
use std::time::Duration;

use crate::fs::{File, Fs};
use crate::names::is_data_dir_file_name;
use crate::names::temporary::is_temporary;
use crate::table::DiskUsage;

/// A directory of up to one part in this many of the free space is too small to be worth a second measurement.
const NEGLIGIBLE_DIVISOR: u64 = 10_000;

/// Returns the bytes that the disk has for `dir`: the free space, plus what the directory already occupies. The
/// directory need not exist yet. Returns `None` if the free space cannot be measured.
///
/// Temporary files, and files that appear or vanish during the call, cannot raise the result by more than a
/// negligible part.
#[doc(hidden)]
pub fn disk_capacity<F: Fs>(fs: &F, dir: &Path) -> Option<u64> {
    // Measure the directory before and after the free space, and take the lower value, so that a file which changes in
    // between is not counted twice.
    let before = stored_bytes(fs, dir);
    let free = dir.ancestors().find_map(|path| fs.available_space(path).ok())?;
    let after = if before > free / NEGLIGIBLE_DIVISOR { stored_bytes(fs, dir) } else { before };
    Some(free.saturating_add(before.min(after)))
}

/// Returns the size and the free space of the disk under `dir`, without looking at any file. Returns `None` on an error.
#[doc(hidden)]
pub fn measure_disk<F: Fs>(fs: &F, dir: &Path) -> Option<DiskUsage> {
    let free = fs.unused_space(dir, &[]).ok()?;
    Some(DiskUsage {
        size: fs.disk_size(dir).ok()?,
        free,
        is_out_of_inodes: fs.is_out_of_inodes(dir),
        ..DiskUsage::default()
    })
}

/// Returns the total size in bytes of the log, the snapshots, the tables and the state files in `dir`. Files that
/// cannot be opened count as empty.
#[doc(hidden)]
pub fn stored_bytes<F: Fs>(fs: &F, dir: &Path) -> u64 {
    let length = |name: &String| fs.open(&dir.join(name), false).and_then(|file| file.len()).unwrap_or(0);
    let names = fs.list(dir).unwrap_or_default();
    names.iter().filter(|name| is_data_dir_file_name(name)).map(length).sum()
}

/// Returns the free bytes in `dir`, for a caller that gives up unless it finds `needed` bytes. A shortage is confirmed
/// by a second look, which includes the space that the file system hides.
///
/// # Errors
/// The free space cannot be measured.
#[doc(hidden)]
pub fn free_space_for<F: Fs>(fs: &F, dir: &Path, needed: u64) -> io::Result<u64> {
    let free = fs.available_space(dir)?;
    if free >= needed {
        return Ok(free);
    }

    fs.settle_space(dir, Duration::from_millis(1));
    let names = fs.list(dir).unwrap_or_default();
    let growing: Vec<&str> = names.iter().map(String::as_str).filter(|name| is_temporary(name)).collect();
    fs.unused_space(dir, &growing)
}
