//! Reads a file's [`Birth`], by which a node notices that its data directory is a copy.

use std::fs::File;
use std::time::UNIX_EPOCH;

use crate::fs::Birth;

pub(super) fn birth(file: &File) -> Option<Birth> {
    let created = file.metadata().ok()?.created().ok()?.duration_since(UNIX_EPOCH).ok()?;
    Some([created.as_nanos() as u64, subvolume(file)])
}

/// A snapshot of btrfs keeps the times of its files, and has an id of its own. The id of another file system may follow its
/// device number, which a reboot can change.
fn subvolume(file: &File) -> u64 {
    #[cfg(target_os = "linux")]
    if super::in_place::is_btrfs(file) {
        return rustix::fs::fstatvfs(file).map_or(0, |found| found.f_fsid);
    }
    let _elsewhere_unused = file;
    0
}
