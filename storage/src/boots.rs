//! The boot counter, which counts how often a node has started from this data directory.
//!
//! A node sends the count to its peers, so that they can tell its runs apart and notice a directory that was replaced
//! by an older copy. No acknowledged data depends on the counter. If it is lost, the node continues from [`LOST`].
//!
//! The file `BOOT` is replaced at each increment, and records its own [birth](crate::fs::Birth). So a copy of the file
//! is recognised, and so is old content that was written over a later file. The directory is then *suspect*, and stays
//! so until the node clears it. FORMAT.md has the layout.

use std::io;
use std::path::Path;

use crate::error::is_no_space;
use crate::fs::{Birth, File, Fs, read_exact_at, write_all_at};

/// The counter's file name.
pub const FILE_NAME: &str = "BOOT";

/// The bytes of the count and its checksum, which are the whole file in its first format.
const COUNT_BYTES: usize = 12;
const FILE_BYTES: usize = 34;
const FORMAT_VERSION: u8 = 2;

// What the file knows of its directory.
const WITHOUT_BIRTH: u8 = 0;
const WITH_BIRTH: u8 = 1;
const SUSPECT: u8 = 2;

/// One start of a node, as its data directory has counted it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[doc(hidden)]
pub struct Boot {
    /// The number of this start.
    pub count: u64,
    /// Whether the count is on the disk. Otherwise the next start gets the same count.
    pub is_stored: bool,
    /// Whether the directory is a copy, or was marked as suspect.
    pub is_suspect: bool,
}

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
    count_boot(fs, dir, unknown).map(|boot| boot.count)
}

/// Counts a start like [`count_from`], and also tells whether the directory is suspect.
///
/// # Errors
/// The new count could not be made durable.
#[doc(hidden)]
pub fn count_boot<F: Fs>(fs: &F, dir: &Path, unknown: u64) -> io::Result<Boot> {
    let path = dir.join(FILE_NAME);
    let (previous, is_suspect) = match fs.open(&path, false) {
        Ok(file) => (read_count(&file), is_suspect(&file)),
        // A file that cannot be read may be marked.
        Err(error) => (None, error.kind() != io::ErrorKind::NotFound),
    };
    let count = previous.map_or(unknown, |previous| previous.saturating_add(1));

    let written = fs.temp(dir).and_then(|temp| {
        write_all_at(&temp, &encode(count, is_suspect, temp.birth()), 0)?;
        temp.sync_data()?;
        fs.persist(temp, &path)?;
        fs.sync_dir(dir)
    });

    let is_stored = written.is_ok();
    match written {
        Err(error) if is_no_space(&error) => {
            tracing::warn!(boots = count, "no space to update the boot counter")
        }
        written => written?,
    }
    Ok(Boot { count, is_stored, is_suspect })
}

/// Returns the content for a new counter's file that has the given `birth`.
#[doc(hidden)]
pub fn encode(count: u64, is_suspect: bool, birth: Option<Birth>) -> Vec<u8> {
    let state = match (is_suspect, birth) {
        (true, _) => SUSPECT,
        (false, Some(_)) => WITH_BIRTH,
        (false, None) => WITHOUT_BIRTH,
    };

    let mut bytes = count.to_le_bytes().to_vec();
    bytes.extend(crc32fast::hash(&bytes).to_le_bytes());
    bytes.extend([FORMAT_VERSION, state]);
    bytes.extend(birth.unwrap_or_default().into_iter().flat_map(u64::to_le_bytes));
    bytes.extend(crc32fast::hash(&bytes[COUNT_BYTES..]).to_le_bytes());
    bytes
}

/// Returns whether the counter's `file` is marked as suspect, or is not the file for which its content was written.
fn is_suspect(file: &impl File) -> bool {
    let mut bytes = [0; FILE_BYTES];
    if read_exact_at(file, &mut bytes, 0).is_err() {
        // Only a file of the first format has nothing to tell.
        return file.len().ok() != Some(COUNT_BYTES as u64);
    }

    let is_written_for = |birth| bytes[COUNT_BYTES..] == encode(0, false, birth)[COUNT_BYTES..];
    !is_written_for(file.birth()) && !is_written_for(None)
}

/// Reads the counter's file at `path`. Returns `None` if the file is absent, unreadable or corrupt.
pub(crate) fn read_boot_count<F: Fs>(fs: &F, path: &Path) -> Option<u64> {
    read_count(&fs.open(path, false).ok()?)
}

fn read_count(file: &impl File) -> Option<u64> {
    let mut count = [0; 8];
    let mut crc = [0; 4];
    read_exact_at(file, &mut count, 0).ok()?;
    read_exact_at(file, &mut crc, count.len() as u64).ok()?;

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
    fn the_file_matches_its_golden_bytes() {
        let hex = |bytes: Vec<u8>| bytes.iter().map(|byte| format!("{byte:02x}")).collect::<String>();
        assert_eq!(
            hex(encode(7, false, Some([0x0102, 3]))),
            "070000000000000070d6e76f020102010000000000000300000000000000e596bd55"
        );
        assert_eq!(
            hex(encode(7, true, None)),
            "070000000000000070d6e76f0202000000000000000000000000000000000934f3b6"
        );
    }

    #[test]
    fn a_copy_is_suspect_until_it_is_cleared_and_a_moved_directory_is_not() {
        let (fs, dir) = (ModelFs::new(1), Path::new("/d"));
        let path = dir.join(FILE_NAME);
        let is_suspect = |fs: &ModelFs| count_boot(fs, dir, 1).unwrap().is_suspect;
        fs.create_dir_all(dir).unwrap();
        assert!(!is_suspect(&fs) && !is_suspect(&fs) && !is_suspect(&fs.fork_after_process_kill()));

        let old = fs.peek(&path).unwrap();
        let copy = ModelFs::new(2);
        copy.put(&path, old.clone());
        assert!(is_suspect(&copy) && is_suspect(&copy), "a second start clears nothing");

        assert!(!is_suspect(&fs));
        write_all_at(&fs.open(&path, true).unwrap(), &old, 0).unwrap();
        assert!(is_suspect(&fs), "old content over the file of a later start");

        for unknown in [encode(7, false, None), old[..COUNT_BYTES].to_vec()] {
            copy.put(&path, unknown);
            assert!(!is_suspect(&copy));
        }
    }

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
        for call in 0..5 {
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
