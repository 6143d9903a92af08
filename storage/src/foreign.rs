//! Detects *foreign* files: other programs' files under the names that a data directory needs.
//!
//! A user may point a node at a directory that already has, for example, a file named `COMMIT`. The node must refuse
//! such a directory, because it would overwrite the file, or move it away as part of a damaged log. On the other hand,
//! the files of a damaged log must not be taken for foreign. Two rules decide:
//!
//! - In a directory that shows no sign of a log, every file with a reserved name is foreign.
//! - In a directory with a log, a file that fails its checks counts as damaged. It is foreign only if it holds text
//!   where the node writes binary data.
//!
//! The reserved names are those of the log's files (*segments*), of snapshots and tables, and of a few small files:
//! `NODE` with the directory's identity, `LOCK`, the start counter `BOOT`, and the node's *state files* such as
//! `COMMIT`. A damaged log is *quarantined* by moving these files into a subdirectory.
//!
//! The signs of a log are `NODE` together with a segment, a lock file in a node's format, a quarantined log, or any
//! reserved file with a node's content. Most such files begin with a *magic*, a fixed string.

use std::io;
use std::path::{Path, PathBuf};

use crate::error::{OpenError, is_out_of_file_descriptors};
use crate::fs::{File, Fs, LOCK, read_exact_at};
use crate::lock_file::{self, LockFileContent};
use crate::{aside, boots, names, node_file, segment, stop_mark};

/// The bytes with which the files of a data directory begin. `BOOT`, `DROPPED`, `FORGOT`, `LOCK` and the stop mark
/// (`end-…`) have no such magic.
const OWN_FILE_MAGICS: [&str; 14] = [
    "RAFTNODE",
    "RAFTMAP\x01",
    "RAFTSNP\x01",
    "RAFTTBL\x01",
    "RAFTCLCK",
    "RAFTCLUS",
    "RAFTCOMM",
    "RAFTLEAD",
    "RAFTLEAS",
    "RAFTLINE",
    "RAFTPEER",
    "RAFTSCRB",
    "RAFTSEEN",
    "raftmap fenced",
];

/// Returns the path of another program's file in `dir` that a node would replace, if there is any. The files of a
/// damaged log do not count. Changes nothing.
///
/// # Errors
/// The directory exists but cannot be listed, or a suspect file cannot be opened for lack of permission or file
/// descriptors.
pub fn find_conflicting_foreign_file<F: Fs>(fs: &F, dir: &Path) -> Result<Option<PathBuf>, OpenError> {
    let listed = list_directory(fs, dir)?;
    if has_node_file(&listed) && has_segment(&listed) {
        return Ok(find_text_under_binary_name(fs, dir, &listed));
    }
    find_foreign_file_without_log(fs, dir, &listed)
}

/// Looks for a foreign file in a directory that has a log. The log may lack `BOOT` or a state file, or be older
/// than the release that reserved the file's name, so another program may have taken that name.
fn find_text_under_binary_name<F: Fs>(fs: &F, dir: &Path, listed: &[String]) -> Option<PathBuf> {
    for name in listed.iter().filter(|name| is_binary_state_file(name)) {
        let path = dir.join(name);
        if let Some(head) = read_first_bytes(fs, &path)
            && is_text(&head)
        {
            return Some(path);
        }
    }
    None
}

/// Returns whether `name` is a small file that a node writes in binary. That excludes `FENCED`, which holds as text the
/// reason why the node must not start.
fn is_binary_state_file(name: &str) -> bool {
    name == boots::FILE_NAME || (names::NODE_STATE_FILE_NAMES.contains(&name) && name != names::FENCED)
}

/// Looks for a foreign file in a directory that lacks `NODE` or segments. Such a directory may still be a node's,
/// with a log that is damaged or was never completed.
fn find_foreign_file_without_log<F: Fs>(
    fs: &F,
    dir: &Path,
    listed: &[String],
) -> Result<Option<PathBuf>, OpenError> {
    // Collect the reserved names that exist in the directory.
    let mut taken: Vec<&str> =
        listed.iter().map(String::as_str).filter(|name| names::is_reserved_name(name)).collect();

    // Also try to open the fixed names. The listing omits subdirectories, and on a file system that ignores case,
    // `node` is `NODE`.
    let fixed = names::LOG_METADATA_FILE_NAMES
        .into_iter()
        .chain(names::NODE_STATE_FILE_NAMES)
        .chain([LOCK, aside::QUARANTINE_IN_PROGRESS_MARKER_FILE]);
    taken.extend(fixed.filter(|name| fs.open(&dir.join(name), false).is_ok()));

    // Only a node pads the process id in its lock file, so that settles the question. A blank lock file proves nothing
    // either way, because a crash can leave a node's lock file blank.
    match read_first_bytes(fs, &dir.join(LOCK)).as_deref().map(LockFileContent::of) {
        Some(LockFileContent::Padded(_)) => return Ok(None),
        Some(LockFileContent::Blank) => taken.retain(|name| *name != LOCK),
        Some(LockFileContent::Plain(_) | LockFileContent::Other) | None => {}
    }
    let Some(first) = taken.first() else { return Ok(None) };

    // A single file with a node's content, or a quarantined log, shows that this is a data directory.
    let is_data_directory = taken.iter().any(|name| has_raftmap_file_content(fs, &dir.join(name)))
        || has_quarantined_log(fs, &dir.join(aside::DAMAGED))
        || has_quarantined_log(fs, &dir.join(aside::QUARANTINE_STAGING_DIR));
    if is_data_directory {
        return Ok(None);
    }

    // Nothing shows a node, so the first of these files is foreign.
    let path = dir.join(first);
    match fs.open(&path, false) {
        // A file that could not be examined may be a node's own.
        Err(error)
            if error.kind() == io::ErrorKind::PermissionDenied || is_out_of_file_descriptors(&error) =>
        {
            Err(OpenError::io("open", &path)(error))
        }
        Ok(_) | Err(_) => Ok(Some(path)),
    }
}

/// Returns whether the subdirectory `dir` holds files of a damaged log that was moved there.
fn has_quarantined_log<F: Fs>(fs: &F, dir: &Path) -> bool {
    fs.list(dir).is_ok_and(|names| has_node_file(&names) || has_segment(&names))
}

/// Returns whether `dir` has a log, or a part of a log. Changes nothing.
///
/// # Errors
/// The directory exists, and cannot be listed.
pub fn has_log<F: Fs>(fs: &F, dir: &Path) -> Result<bool, OpenError> {
    list_directory(fs, dir).map(|listed| listed.iter().any(|name| names::is_data_dir_file_name(name)))
}

/// Lists the files in `dir`. A path that is missing or is not a directory has no files.
fn list_directory<F: Fs>(fs: &F, dir: &Path) -> Result<Vec<String>, OpenError> {
    match fs.list(dir) {
        Err(error) if matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::NotADirectory) => {
            Ok(Vec::new())
        }
        names => names.map_err(OpenError::io("list", dir)),
    }
}

fn has_node_file(names: &[String]) -> bool {
    names.iter().any(|name| name == node_file::NODE_FILE_NAME)
}

fn has_segment(names: &[String]) -> bool {
    names.iter().any(|name| segment::parse_file_name(name).is_some())
}

/// Returns whether the file at `path` was recognizably written by a node.
fn has_raftmap_file_content<F: Fs>(fs: &F, path: &Path) -> bool {
    match path.file_name().and_then(|name| name.to_str()).unwrap_or_default() {
        boots::FILE_NAME => boots::read_boot_count(fs, path).is_some(),
        // The mark of an orderly stop is an empty file, but its long name is proof enough.
        name if stop_mark::parse_file_name(name).is_some() => true,
        _ => read_first_bytes(fs, path).is_some_and(|head| has_own_magic(&head)),
    }
}

/// Returns whether `head` begins with the magic of a file of a data directory.
pub(crate) fn has_own_magic(head: &[u8]) -> bool {
    OWN_FILE_MAGICS.iter().any(|magic| head.starts_with(magic.as_bytes()))
}

/// Returns whether the first bytes of a file are ASCII text, and so cannot belong to a node's binary file.
///
/// Each binary file of a node has zeros among its first bytes. A file that was cut short before those zeros is still
/// the beginning of a magic, and does not count as text.
fn is_text(head: &[u8]) -> bool {
    let is_cut_short = OWN_FILE_MAGICS.iter().any(|magic| magic.as_bytes().starts_with(head));
    head.len() > 1
        && !is_cut_short
        && head.iter().all(|byte| byte.is_ascii_graphic() || byte.is_ascii_whitespace())
}

/// Reads enough of a file's start to recognize a magic or a lock file. Returns `None` if the file cannot be read.
fn read_first_bytes<F: Fs>(fs: &F, path: &Path) -> Option<Vec<u8>> {
    let file = fs.open(path, false).ok()?;
    let length = file.len().ok()?.min(lock_file::LOCK_FILE_LEN as u64 + 1);
    let mut bytes = vec![0; length as usize];
    read_exact_at(&file, &mut bytes, 0).ok()?;
    Some(bytes)
}
