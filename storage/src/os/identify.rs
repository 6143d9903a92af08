//! Finds the [`PathKind`] of a path on the operating system's file system. Changes nothing, and opens no pipe.

use std::fs;
use std::io;
use std::os::fd::AsFd;
use std::path::{Path, PathBuf};

use super::base::{BaseDir, parent_directory};
use super::{OsFile, OsTemp, absolute_path_if_accessible, owner};
use crate::fs::LOCK;
use crate::kind::PathKind;
use crate::table::TableName;
use crate::{aside, node_file, segment, snapshot};

/// The name of standard input.
pub const STDIN_PATH: &str = "/dev/stdin";
/// Entries of a directory that are looked at.
const INSPECTED_DIR_ENTRIES_MAX: usize = 4096;
/// Data directories that are named.
const REPORTED_DATA_DIRS_MAX: usize = 8;

/// `None` if there is nothing at `path`.
pub(super) fn identify_path_by_content(path: &Path) -> io::Result<Option<PathKind>> {
    if path == Path::new(STDIN_PATH) {
        return Ok(Some(PathKind::Stream));
    }
    let found = match path.metadata() {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(dangling_link(path)),
        found => found.map_err(|error| owner::explain_permission_error(rustix::fs::CWD, path, error))?,
    };
    Ok(Some(if found.is_dir() {
        identify_directory(path)
    } else if found.is_file() {
        identify_file(path)?
    } else {
        PathKind::Stream
    }))
}

fn dangling_link(path: &Path) -> Option<PathKind> {
    // A trailing slash would follow the link.
    let path: PathBuf = path.components().collect();
    path.ancestors()
        .take_while(|path| !path.exists())
        .find_map(|path| path.read_link().ok())
        .map(PathKind::DanglingLink)
}

fn identify_file(path: &Path) -> io::Result<PathKind> {
    let name = path.file_name().and_then(|name| name.to_str()).unwrap_or_default();
    Ok(match PathKind::of_file(&BaseDir::CURRENT.open(path, false)?)? {
        PathKind::Backup if snapshot::parse_file_name(name).is_some() && has_log(parent_directory(path)) => {
            PathKind::Snapshot
        }
        kind @ (PathKind::Backup | PathKind::Table) => kind,
        _ if TableName::parse(name).is_some() && has_log(parent_directory(path)) => PathKind::Table,
        _ if (name == LOCK || crate::names::is_data_dir_file_name(name))
            && has_log(parent_directory(path)) =>
        {
            PathKind::PartOfDirectory
        }
        kind => kind,
    })
}

fn identify_directory(dir: &Path) -> PathKind {
    let has = |name: &str| dir.join(name).exists();
    if has(node_file::NODE_FILE_NAME) || has(LOCK) {
        return PathKind::DataDirectory;
    }
    let names = sorted_entry_names(dir);
    if names.iter().any(|name| crate::names::is_data_dir_file_name(name)) {
        return PathKind::DataDirectory;
    }
    let is_quarantine =
        |name: &String| [aside::DAMAGED, aside::QUARANTINE_STAGING_DIR].contains(&name.as_str());
    let below = names.into_iter().filter(|name| !is_quarantine(name) && has_log(&dir.join(name)));
    let below: Vec<String> = below.take(REPORTED_DATA_DIRS_MAX).collect();
    if !below.is_empty() {
        PathKind::DataDirectories(below)
    } else if has("ca.pem") && (has("cert.pem") || has("ca-key.pem")) || has("ca.crt") && has("tls.crt") {
        PathKind::Certificates
    } else if has("member/snap") {
        PathKind::EtcdDirectory
    } else {
        PathKind::Directory
    }
}

fn has_log(dir: &Path) -> bool {
    dir.join(node_file::NODE_FILE_NAME).is_file()
        && sorted_entry_names(dir).iter().any(|name| segment::parse_file_name(name).is_some())
}

/// The names of files and subdirectories, sorted.
fn sorted_entry_names(dir: &Path) -> Vec<String> {
    let entries = fs::read_dir(dir).into_iter().flatten().take(INSPECTED_DIR_ENTRIES_MAX).flatten();
    let mut names: Vec<String> = entries.filter_map(|entry| entry.file_name().into_string().ok()).collect();
    names.sort();
    names
}

/// Opens a file or a pipe to be read in order. Standard input is not opened anew, which fails for a socket or another user's pipe.
pub fn open_file_pipe_or_stdin(path: &Path) -> io::Result<fs::File> {
    match path == Path::new(STDIN_PATH) {
        true => Ok(io::stdin().as_fd().try_clone_to_owned()?.into()),
        false => Ok(BaseDir::CURRENT.open(path, false)?.0),
    }
}

/// A new file in `dir` that has no name, so that not even a killed process leaves it behind.
pub fn unnamed_file(dir: &Path) -> io::Result<OsFile> {
    let OsTemp { file, name } = BaseDir::CURRENT.temp(&absolute_path_if_accessible(dir))?;
    drop(name);
    Ok(file)
}
