//! Gives a data directory its own copy of each file that will be written in place, if that file has another name.
//!
//! A copy that consists of links, as `cp -al` makes it, shares its files with the original directory. A write to a
//! shared file would change both directories, and leave the other directory with a log that does not match its
//! remaining files. Recovery therefore *detaches* such files before its first write.
//!
//! Only the log's last segment files and a few state files are written in place. All other files are only ever replaced
//! or unlinked, which does not affect their other names.

use std::io;
use std::path::Path;

use bytes::Bytes;

use super::walk::WalkedLog;
use crate::error::{OpenError, is_no_space};
use crate::fs::{File, Fs};
use crate::{held, names};

/// The limit on the bytes that are copied of a state file. Each is far shorter, unless it is damaged.
const STATE_FILE_BYTES_MAX: u64 = 1 << 20;

/// Durably replaces each linked file that will be written in place by a copy. A crash leaves the old or the new file
/// under the name, and both have the same content.
pub(super) fn detach_linked_files<F: Fs>(fs: &F, dir: &Path, walked: &WalkedLog) -> Result<(), OpenError> {
    // Copy a segment from the bytes that recovery has verified, not from a second read.
    for segment in walked.before_tail.iter().chain([&walked.tail]) {
        if fs.has_other_name(&segment.path) {
            replace(fs, dir, &segment.path, &segment.bytes)?;
        }
    }

    let state_files = names::OVERWRITTEN_STATE_FILE_NAMES.map(|name| dir.join(name));
    for path in state_files.iter().filter(|path| fs.has_other_name(path)) {
        // The node can do without these files, so an unreadable file is replaced by an empty file.
        let content = read_state_file(fs, path).unwrap_or_default();
        replace(fs, dir, path, &content)?;
    }
    Ok(())
}

/// Replaces the last segment by a copy whose zeros really hold space, if an earlier release or a copying tool has made
/// it copy-on-write, and the disk has space for that.
pub(super) fn exempt_tail_from_copy_on_write<F: Fs>(
    fs: &F,
    dir: &Path,
    walked: &WalkedLog,
) -> Result<(), OpenError> {
    let tail = &walked.tail;
    if !fs.is_copied_on_write(&tail.path) {
        return Ok(());
    }

    let Ok(temp) = fs.temp(dir) else { return Ok(()) };
    let is_exempt = temp.exempt_from_copy_on_write();
    if !is_exempt {
        return Ok(());
    }

    let copied = crate::fs::write_all_at(&temp, &tail.bytes, 0).and_then(|()| temp.sync_data());
    match copied.and_then(|()| fs.persist(temp, &tail.path)) {
        Err(error) if is_no_space(&error) => Ok(()),
        named => named.and_then(|_| fs.sync_dir(dir)).map_err(OpenError::io("copy", &tail.path)),
    }
}

fn read_state_file<F: Fs>(fs: &F, path: &Path) -> io::Result<Bytes> {
    let file = fs.open(path, false)?;
    let length = file.len()?.min(STATE_FILE_BYTES_MAX);
    held::read_bytes(&file, 0, length as usize)
}

/// Replaces the file at `path` by a new file with `content`, atomically and durably.
fn replace<F: Fs>(fs: &F, dir: &Path, path: &Path, content: &[u8]) -> Result<(), OpenError> {
    let copy = || {
        let temp = fs.temp(dir)?;
        temp.exempt_from_copy_on_write();
        crate::fs::write_all_at(&temp, content, 0)?;
        temp.sync_data()?;
        fs.persist(temp, path)?;
        fs.sync_dir(dir)
    };
    copy().map_err(OpenError::io("copy the linked file", path))
}
