//! Other programs' files under the names that a data directory needs.
//!
//! Until a directory holds a log, such a file is another program's, and the log must not be created: it would replace the file, or
//! quarantine it. From then on, a file that fails its checks counts as damaged, unless it is text where the node writes none.

use std::io;
use std::path::{Path, PathBuf};

use crate::error::{OpenError, is_out_of_file_descriptors};
use crate::fs::{File, Fs, LOCK, read_exact_at};
use crate::lock_file::{self, LockFileContent};
use crate::{aside, boots, names, node_file, segment, stop_mark};

/// How the files of a data directory begin, but for `BOOT`, `DROPPED`, `FORGOT`, `LOCK` and the stop mark.
const OWN_FILE_MAGICS: [&str; 12] = [
    "RAFTNODE",
    "RAFTMAP\x01",
    "RAFTSNP\x01",
    "RAFTTBL\x01",
    "RAFTCLCK",
    "RAFTCLUS",
    "RAFTCOMM",
    "RAFTLEAS",
    "RAFTLINE",
    "RAFTPEER",
    "RAFTSCRB",
    "raftmap fenced",
];

/// Another program's file in `dir` that a node would replace. The files of a damaged log are not foreign. Changes nothing.
///
/// # Errors
/// The directory exists, and cannot be listed.
pub fn find_conflicting_foreign_file<F: Fs>(fs: &F, dir: &Path) -> Result<Option<PathBuf>, OpenError> {
    let listed = list_directory(fs, dir)?;
    if has_node_file(&listed) && has_segment(&listed) {
        // A log may lack these, or be older than their names.
        let is_binary = |name: &str| {
            name == boots::FILE_NAME || names::NODE_STATE_FILE_NAMES.contains(&name) && name != names::FENCED
        };
        let mut replaced = listed.iter().filter(|name| is_binary(name)).map(|name| dir.join(name));
        return Ok(replaced.find(|path| read_first_bytes(fs, path).is_some_and(|head| is_text(&head))));
    }
    let mut taken: Vec<&str> =
        listed.iter().map(String::as_str).filter(|name| names::is_reserved_name(name)).collect();
    // The list has no directories, and on some file systems `node` is `NODE`.
    let fixed = names::LOG_METADATA_FILE_NAMES
        .into_iter()
        .chain(names::NODE_STATE_FILE_NAMES)
        .chain([LOCK, aside::QUARANTINE_IN_PROGRESS_MARKER_FILE]);
    taken.extend(fixed.filter(|name| fs.open(&dir.join(name), false).is_ok()));
    match read_first_bytes(fs, &dir.join(LOCK)).as_deref().map(LockFileContent::of) {
        Some(LockFileContent::Padded(_)) => return Ok(None),
        Some(LockFileContent::Blank) => taken.retain(|name| *name != LOCK),
        Some(LockFileContent::Plain(_) | LockFileContent::Other) | None => {}
    }
    let Some(first) = taken.first() else { return Ok(None) };
    let is_quarantine =
        |name| fs.list(&dir.join(name)).is_ok_and(|names| has_node_file(&names) || has_segment(&names));
    let is_ours = taken.iter().any(|name| has_raftmap_file_content(fs, &dir.join(name)))
        || [aside::DAMAGED, aside::QUARANTINE_STAGING_DIR].into_iter().any(is_quarantine);
    let path = dir.join(first);
    match (!is_ours).then(|| fs.open(&path, false)) {
        // A file that could not be looked at may be ours.
        Some(Err(error))
            if error.kind() == io::ErrorKind::PermissionDenied || is_out_of_file_descriptors(&error) =>
        {
            Err(OpenError::io("open", &path)(error))
        }
        opened => Ok(opened.map(|_| path)),
    }
}

/// Whether `dir` has a log, or a part of one. Changes nothing.
///
/// # Errors
/// The directory exists, and cannot be listed.
pub fn has_log<F: Fs>(fs: &F, dir: &Path) -> Result<bool, OpenError> {
    list_directory(fs, dir).map(|listed| listed.iter().any(|name| names::is_data_dir_file_name(name)))
}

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

fn has_raftmap_file_content<F: Fs>(fs: &F, path: &Path) -> bool {
    match path.file_name().and_then(|name| name.to_str()).unwrap_or_default() {
        boots::FILE_NAME => boots::read_boot_count(fs, path).is_some(),
        name if stop_mark::parse_file_name(name).is_some() => true,
        _ => read_first_bytes(fs, path).is_some_and(|head| has_own_magic(&head)),
    }
}

/// Whether `head` is how a file of a data directory begins.
pub(crate) fn has_own_magic(head: &[u8]) -> bool {
    OWN_FILE_MAGICS.iter().any(|magic| head.starts_with(magic.as_bytes()))
}

/// Each binary file of a node has zeros among its first bytes. One that was cut short before them still begins as a magic does.
fn is_text(head: &[u8]) -> bool {
    let is_cut_short = OWN_FILE_MAGICS.iter().any(|magic| magic.as_bytes().starts_with(head));
    head.len() > 1
        && !is_cut_short
        && head.iter().all(|byte| byte.is_ascii_graphic() || byte.is_ascii_whitespace())
}

fn read_first_bytes<F: Fs>(fs: &F, path: &Path) -> Option<Vec<u8>> {
    let file = fs.open(path, false).ok()?;
    let mut bytes = vec![0; file.len().ok()?.min(lock_file::LOCK_FILE_LEN as u64 + 1) as usize];
    read_exact_at(&file, &mut bytes, 0).ok().map(|()| bytes)
}
