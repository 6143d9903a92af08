//! Reads the free space of a file system despite two habits that hide some of it.
//!
//! - xfs allocates ahead of a growing file, up to the file's own size, and keeps those blocks while the file is open.
//! - The space of a deleted file shows late: on xfs after a background job, on btrfs after a commit, up to 30 s later.
//!
//! Writes can use the hidden space in both cases.

use std::fs;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::time::Duration;

use rustix::fs::{AtFlags, statat};

use super::base::BaseDir;

/// The unit of `st_blocks`, in bytes.
const STAT_BLOCK_BYTES: u64 = 512;
/// Up to this many bytes beyond a file's length may be rounding, or the file system's own records.
const OVERHEAD_BYTES_MAX: u64 = 64 << 10;

impl BaseDir {
    /// See [`Fs::unused_space`](crate::fs::Fs::unused_space).
    pub(super) fn unused_space(&self, dir: &Path, growing: &[&str]) -> io::Result<u64> {
        let ahead = || -> u64 {
            let found =
                growing.iter().filter_map(|name| statat(self.fd(), dir.join(name), AtFlags::empty()).ok());
            found.map(|found| bytes_ahead(found.st_blocks as u64, found.st_size as u64)).sum()
        };

        // Blocks that are allocated or given back meanwhile must not count twice.
        let before = ahead();
        let free = self.available_space(dir)?;
        Ok(free.saturating_add(before.min(ahead())))
    }

    /// See [`Fs::settle_space`](crate::fs::Fs::settle_space).
    pub(super) fn settle_space(&self, dir: &Path, patience: Duration) {
        std::thread::sleep(patience);
        if let Ok(dir) = self.open_dir(dir) {
            commit_if_btrfs(&dir);
        }
    }
}

/// Gives back the blocks beyond the end of a file that has stopped growing.
pub(super) fn trim(file: &fs::File) {
    if let Ok(found) = file.metadata()
        && bytes_ahead(found.blocks(), found.len()) > OVERHEAD_BYTES_MAX
    {
        let _only_hides_space_if_it_fails = file.set_len(found.len());
    }
}

/// Returns the bytes that a file of `blocks` and `length` has beyond its end.
fn bytes_ahead(blocks: u64, length: u64) -> u64 {
    blocks.saturating_mul(STAT_BLOCK_BYTES).saturating_sub(length)
}

/// Makes btrfs commit its transaction. A write error that this meets is still reported to the sync of its file.
#[cfg(target_os = "linux")]
fn commit_if_btrfs(dir: &fs::File) {
    const BTRFS_MAGIC: u32 = 0x9123_683e;
    if rustix::fs::fstatfs(dir).is_ok_and(|found| found.f_type as u32 == BTRFS_MAGIC) {
        let _only_hides_space_if_it_fails = rustix::fs::syncfs(dir);
    }
}

#[cfg(not(target_os = "linux"))]
fn commit_if_btrfs(_dir: &fs::File) {}
