//! Gives a directory its own copy of each file that is about to be written in place, if that file has another name.
//!
//! A copy that is made of links, as by `cp -al`, shares these files with its original. Without this step, a write to one directory
//! would change the other, and leave it with a log that its other files do not match. All other files are only ever replaced or
//! unlinked, which the other name does not notice.

use std::path::{Path, PathBuf};

use super::walk::WalkedLog;
use crate::error::OpenError;
use crate::fs::{File, Fs};
use crate::{held, names};

/// Replaces each such file by a copy, durably. A crash leaves either file under the name, and both have the same content.
pub(super) fn detach_linked_files<F: Fs>(fs: &F, dir: &Path, walked: &WalkedLog) -> Result<(), OpenError> {
    // A segment is copied from the bytes that recovery has checked.
    for segment in walked.before_tail.iter().chain([&walked.tail]) {
        if fs.has_other_name(&segment.path) {
            replace(fs, dir, &segment.path, &segment.bytes)?;
        }
    }

    let state_files: [PathBuf; 3] = names::OVERWRITTEN_STATE_FILE_NAMES.map(|name| dir.join(name));
    for path in state_files.iter().filter(|path| fs.has_other_name(path)) {
        // None of these files is needed, and each is far below this length unless it is damaged.
        const STATE_FILE_BYTES_MAX: u64 = 1 << 20;
        let read = |file: F::File| held::read_bytes(&file, 0, file.len()?.min(STATE_FILE_BYTES_MAX) as usize);
        replace(fs, dir, path, &fs.open(path, false).and_then(read).unwrap_or_default())?;
    }
    Ok(())
}

fn replace<F: Fs>(fs: &F, dir: &Path, path: &Path, content: &[u8]) -> Result<(), OpenError> {
    let copy = || {
        let temp = fs.temp(dir)?;
        crate::fs::write_all_at(&temp, content, 0)?;
        temp.sync_data()?;
        fs.persist(temp, path)?;
        fs.sync_dir(dir)
    };
    copy().map_err(OpenError::io("copy the linked file", path))
}
