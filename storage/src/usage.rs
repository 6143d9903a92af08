//! How much of its disk a data directory takes, and can take.

use std::path::Path;

use crate::fs::{File, Fs};
use crate::names::is_data_dir_file_name;

/// The bytes that the disk has for `dir`, which may not exist yet: those that are free, and those that it takes. Temporary
/// files, and those that come or go meanwhile, can only make it less.
#[doc(hidden)]
pub fn disk_capacity<F: Fs>(fs: &F, dir: &Path) -> Option<u64> {
    let before = stored_bytes(fs, dir);
    let free = dir.ancestors().find_map(|path| fs.available_space(path).ok())?;
    Some(free.saturating_add(before.min(stored_bytes(fs, dir))))
}

/// The bytes of the log, the snapshots and the tables in `dir`.
#[doc(hidden)]
pub fn stored_bytes<F: Fs>(fs: &F, dir: &Path) -> u64 {
    let length = |name: &String| fs.open(&dir.join(name), false).and_then(|file| file.len()).unwrap_or(0);
    let names = fs.list(dir).unwrap_or_default();
    names.iter().filter(|name| is_data_dir_file_name(name)).map(length).sum()
}
