//! Other programs' files under the names that a data directory needs.
//!
//! Once a directory holds a log, those names are the log's, and a file that fails its checks is damage. Before, such a file is
//! somebody else's, and the log must not be created: it would replace the file, or quarantine it.

use std::io;
use std::path::{Path, PathBuf};

use crate::error::OpenError;
use crate::fs::{File, Fs, LOCK, read_exact_at};
use crate::lock_file::{self, Content};
use crate::{aside, boots, names, node_file, segment};

/// How the files of a data directory begin, but for `BOOT`, `FORGOT` and `LOCK`.
const MAGICS: [&str; 7] =
    ["RAFTNODE", "RAFTMAP\x01", "RAFTSNP\x01", "RAFTCLUS", "RAFTCOMM", "RAFTPEER", "raftmap fenced"];

/// A file that is in the way of a new log in `dir`. `None` if there is none, or if `dir` is a data directory already, however
/// damaged. Changes nothing.
///
/// # Errors
/// The directory exists, and cannot be listed.
pub fn foreign_file<F: Fs>(fs: &F, dir: &Path) -> Result<Option<PathBuf>, OpenError> {
    let listed = list(fs, dir)?;
    if has_node(&listed) && has_segment(&listed) {
        return Ok(None);
    }
    let mut taken: Vec<&str> = listed.iter().map(String::as_str).filter(|name| is_needed(name)).collect();
    // The list has no directories, and on some file systems `node` is `NODE`.
    let fixed = names::OF_LOG.into_iter().chain(names::ALL).chain([LOCK, aside::MARK]);
    taken.extend(fixed.filter(|name| fs.open(&dir.join(name), false).is_ok()));
    match head(fs, &dir.join(LOCK)).as_deref().map(Content::of) {
        Some(Content::Padded(_)) => return Ok(None),
        Some(Content::Blank) => taken.retain(|name| *name != LOCK),
        Some(Content::Plain(_) | Content::Other) | None => {}
    }
    let Some(first) = taken.first() else { return Ok(None) };
    let is_quarantine =
        |name| fs.list(&dir.join(name)).is_ok_and(|names| has_node(&names) || has_segment(&names));
    let is_ours = taken.iter().any(|name| is_recognized(fs, &dir.join(name)))
        || [aside::DAMAGED, aside::PART].into_iter().any(is_quarantine);
    Ok((!is_ours).then(|| dir.join(first)))
}

/// Whether `dir` has a log, or a part of one. Changes nothing.
///
/// # Errors
/// The directory exists, and cannot be listed.
pub fn has_log<F: Fs>(fs: &F, dir: &Path) -> Result<bool, OpenError> {
    list(fs, dir).map(|names| has_node(&names) || has_segment(&names))
}

fn list<F: Fs>(fs: &F, dir: &Path) -> Result<Vec<String>, OpenError> {
    match fs.list(dir) {
        Err(error) if matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::NotADirectory) => {
            Ok(Vec::new())
        }
        names => names.map_err(OpenError::io("list", dir)),
    }
}

fn has_node(names: &[String]) -> bool {
    names.iter().any(|name| name == node_file::NAME)
}

fn has_segment(names: &[String]) -> bool {
    names.iter().any(|name| segment::parse_file_name(name).is_some())
}

fn is_needed(name: &str) -> bool {
    names::is_of_node(name) || [LOCK, aside::MARK, aside::DAMAGED, aside::PART].contains(&name)
}

fn is_recognized<F: Fs>(fs: &F, path: &Path) -> bool {
    match path.ends_with(boots::FILE_NAME) {
        true => boots::read(fs, path).is_some(),
        false => {
            head(fs, path).is_some_and(|head| MAGICS.iter().any(|magic| head.starts_with(magic.as_bytes())))
        }
    }
}

fn head<F: Fs>(fs: &F, path: &Path) -> Option<Vec<u8>> {
    let file = fs.open(path, false).ok()?;
    let mut bytes = vec![0; file.len().ok()?.min(lock_file::LEN as u64 + 1) as usize];
    read_exact_at(&file, &mut bytes, 0).ok().map(|()| bytes)
}
