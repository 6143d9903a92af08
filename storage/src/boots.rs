//! The boot counter, which counts how often a node has started from this data directory.
//!
//! A node sends the count to its peers, so that they can tell its runs apart and notice a directory that was replaced
//! by an older copy. No acknowledged data depends on the counter. If it is lost, the node continues from [`LOST`].
//!
//! The file `BOOT` holds the count (8 bytes, little-endian), followed by the CRC-32 of those bytes (4 bytes). It is
//! replaced atomically at each increment.

use std::io;
use std::path::Path;

use crate::error::is_no_space;
use crate::fs::{File, Fs, read_exact_at, write_all_at};

/// The counter's file name.
pub const FILE_NAME: &str = "BOOT";

/// Increments the counter and returns the new count. An absent or unreadable counter starts over at 1.
///
/// On a full disk the file stays unchanged, because a full disk must not prevent a start.
///
/// # Errors
/// The new count could not be made durable.
pub fn increment_boot_count<F: Fs>(fs: &F, dir: &Path) -> io::Result<u64> {
    count_from(fs, dir, 1)
}

/// Returns the current count without incrementing it, or `None` if the counter cannot be read.
pub fn read_current_boot_count<F: Fs>(fs: &F, dir: &Path) -> Option<u64> {
    read_boot_count(fs, &dir.join(FILE_NAME))
}

/// The count for a start whose counter was lost. It is higher than any real count, so that peers do not mistake this
/// start for an earlier start.
pub const LOST: u64 = 1 << 32;

/// Increments the counter like [`increment_boot_count`], but an absent or unreadable counter starts over at `unknown`.
///
/// # Errors
/// The new count could not be made durable.
pub fn count_from<F: Fs>(fs: &F, dir: &Path, unknown: u64) -> io::Result<u64> {
    let path = dir.join(FILE_NAME);
    let boots = match read_boot_count(fs, &path) {
        Some(previous) => previous.saturating_add(1),
        None => unknown,
    };

    match write_boot_count(fs, dir, &path, boots) {
        Err(error) if is_no_space(&error) => tracing::warn!(
            target: "raftmap_storage::boots",
            boots,
            "no space to update the boot counter"
        ),
        written => written?,
    }
    Ok(boots)
}

/// Replaces the counter's file at `path`, atomically and durably.
fn write_boot_count<F: Fs>(fs: &F, dir: &Path, path: &Path, boots: u64) -> io::Result<()> {
    let count = boots.to_le_bytes();
    let temp = fs.temp(dir)?;
    write_all_at(&temp, &count, 0)?;
    write_all_at(&temp, &crc32fast::hash(&count).to_le_bytes(), count.len() as u64)?;

    temp.sync_data()?;
    fs.persist(temp, path)?;
    fs.sync_dir(dir)
}

/// Reads the counter's file at `path`. Returns `None` if the file is absent, unreadable or corrupt.
pub(crate) fn read_boot_count<F: Fs>(fs: &F, path: &Path) -> Option<u64> {
    let file = fs.open(path, false).ok()?;
    let mut count = [0; 8];
    let mut crc = [0; 4];
    read_exact_at(&file, &mut count, 0).ok()?;
    read_exact_at(&file, &mut crc, count.len() as u64).ok()?;

    if u32::from_le_bytes(crc) != crc32fast::hash(&count) {
        return None;
    }
    Some(u64::from_le_bytes(count))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::{FaultEffect, ModelFs};
    use crate::os::OsFs;

    #[test]
    fn a_full_disk_does_not_fail_the_boot_counter() {
        let fs = ModelFs::new(1);
        let dir = Path::new("/d");
        fs.create_dir_all(dir).unwrap();
        assert_eq!(increment_boot_count(&fs, dir).unwrap(), 1);
        fs.set_quota(Some(fs.used()));
        assert_eq!(
            (increment_boot_count(&fs, dir).unwrap(), increment_boot_count(&fs, dir).unwrap()),
            (2, 2)
        );
    }

    #[test]
    fn a_failed_write_of_the_boot_counter_is_an_error() {
        let fs = ModelFs::new(1);
        let dir = Path::new("/d");
        fs.create_dir_all(dir).unwrap();
        for call in 0..6 {
            let fs = fs.fork_after_process_kill();
            fs.fail_nth(call, FaultEffect::Eio);
            assert!(increment_boot_count(&fs, dir).is_err() || call == 0, "call {call}");
        }
    }

    #[test]
    fn the_boot_counter_increments_and_restarts_after_damage() {
        let dir = tempfile::tempdir().unwrap();
        let next = || increment_boot_count(&OsFs, dir.path()).unwrap();
        assert_eq!((next(), next(), next()), (1, 2, 3));
        std::fs::write(dir.path().join(FILE_NAME), [1, 2, 3]).unwrap();
        assert_eq!(count_from(&OsFs, dir.path(), LOST).unwrap(), LOST);
        assert_eq!(next(), LOST + 1);
        std::fs::write(dir.path().join(FILE_NAME), [1, 2, 3]).unwrap();
        assert_eq!((next(), next()), (1, 2));
    }
}
