//! Makes a data directory safe to use after a writer on another mount, whose [token](super) this process has taken.

use std::io;
use std::path::Path;

use rustix::fs::{Mode, OFlags};

use super::Tenure;
use crate::fs::{File, read_exact_at, write_all_at};
use crate::names::{self, temporary};
use crate::os::base::BaseDir;
use crate::os::{OsFile, owner};
use crate::segment::{self, SEGMENT_HEADER_LEN};

/// The bytes that are copied at a time.
const COPY_CHUNK_BYTES: u64 = 1 << 20;

/// Asks this mount to forget what it has cached of the files in `dir`. Changes nothing.
pub(super) fn forget_cached_files(base: &BaseDir, dir: &Path) -> io::Result<()> {
    for name in base.list(dir)?.iter().filter(|name| names::is_data_dir_file_name(name)) {
        let _left_to_recovery = open_uncached(base, &dir.join(name));
    }
    Ok(())
}

/// Opens a file for reading, and asks this mount to forget what it has cached of that file.
pub(super) fn open_uncached(base: &BaseDir, path: &Path) -> io::Result<OsFile> {
    // The kernel looks up the target of a link anew, with its attributes, before it refuses the link.
    let _always_refused = base.link(path, base, path);

    let file = base.open(path, false)?;
    file.evict_from_page_cache(0..file.len()?);
    Ok(file)
}

/// Takes away every file that the last writer could still change. That writer may be paused between the check of its
/// token and a call. Its rename will then find no temporary file, and its write will go to a file without a name.
pub(super) fn cut_off_predecessor(base: &BaseDir, dir: &Path, tenure: &Tenure) -> io::Result<()> {
    for name in base.list(dir)?.iter().filter(|name| temporary::is_temporary(name)) {
        tenure.confirm()?;
        let _left_to_recovery = base.remove(&dir.join(name));
    }

    let listed = base.list(dir)?;
    let mut written_in_place = writable_segments(base, dir, &listed);
    written_in_place
        .extend(listed.iter().filter(|name| names::OVERWRITTEN_STATE_FILE_NAMES.contains(&name.as_str())));

    for name in written_in_place {
        // A full disk must not prevent a start, and recovery must get to judge a file that cannot be read.
        if let Err(error) = replace_by_copy(base, dir, &dir.join(name), tenure) {
            tracing::warn!(
                name,
                %error,
                "cannot copy this file away from its last writer: end that process if it is only paused"
            );
        }
    }
    base.sync_dir(dir)
}

/// Returns a hash that changes whenever any process writes to the log in `dir`.
pub(super) fn log_digest(base: &BaseDir, dir: &Path) -> io::Result<blake3::Hash> {
    forget_cached_files(base, dir)?;

    let mut hasher = blake3::Hasher::new();
    for name in writable_segments(base, dir, &base.list(dir)?) {
        hasher.update(name.as_bytes());
        hasher.update_reader(base.open(&dir.join(name), false)?.0.get()?)?;
    }
    Ok(hasher.finalize())
}

/// Returns the segments among the `listed` files into which the log may write: its newest segment with a frame, and the
/// spares after that.
fn writable_segments<'a>(base: &BaseDir, dir: &Path, listed: &'a [String]) -> Vec<&'a String> {
    let mut segments = Vec::new();
    for name in listed.iter().rev().filter(|name| segment::parse_file_name(name).is_some()) {
        segments.push(name);
        if has_frame(base, &dir.join(name)) {
            break;
        }
    }
    segments
}

/// Returns whether the segment at `path` is known to have a frame. No frame begins with a zero.
fn has_frame(base: &BaseDir, path: &Path) -> bool {
    let mut kind = [0];
    let read = base.open(path, false).and_then(|file| read_exact_at(&file, &mut kind, SEGMENT_HEADER_LEN));
    read.is_ok() && kind != [0]
}

fn replace_by_copy(base: &BaseDir, dir: &Path, path: &Path, tenure: &Tenure) -> io::Result<()> {
    let original = OsFile(base.open_with(path, OFlags::RDONLY | OFlags::NOFOLLOW, Mode::empty())?);
    let length = original.len()?;
    let copy = base.temp(dir)?;
    copy.exempt_from_copy_on_write();
    owner::copy_ownership(&original.0, &copy.file.0);

    for offset in (0..length).step_by(COPY_CHUNK_BYTES as usize) {
        let mut chunk = vec![0; (length - offset).min(COPY_CHUNK_BYTES) as usize];
        read_exact_at(&original, &mut chunk, offset)?;
        write_all_at(&copy, &chunk, offset)?;
    }

    // FUSE and NFS keep a replaced file under a hidden name while it is open.
    drop(original);
    copy.sync_data()?;
    tenure.confirm()?;
    base.persist(copy, path).map(drop)
}
