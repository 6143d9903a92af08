//! Finds out what a path given by a user really is.
//!
//! A user may pass a backup where a data directory is expected, or the parent of several data directories, or a
//! directory of certificates. [`identify_path_by_content`] determines the [`PathKind`], so that the error message can
//! say what was found. It changes nothing, and never opens a pipe, whose content can be read only once.
//!
//! The module also has two helpers for the commands that read such paths: [`open_file_pipe_or_stdin`] and
//! [`unnamed_file`].

use std::fs;
use std::io;
use std::os::fd::AsFd;
use std::os::unix::fs::FileTypeExt;
use std::path::{Path, PathBuf};

use raftmap_process::{ParentOnly, without_forks};

use super::base::{BaseDir, parent_directory};
use super::{OsFile, OsTemp, absolute_path_if_accessible, owner};
use crate::fs::LOCK;
use crate::kind::PathKind;
use crate::table::TableName;
use crate::{aside, node_file, segment, snapshot};

/// The path that stands for standard input.
pub const STDIN_PATH: &str = "/dev/stdin";
/// The most entries of a directory that are examined, which bounds the time spent on a huge directory.
const INSPECTED_DIR_ENTRIES_MAX: usize = 4096;
/// The most subdirectories that [`PathKind::DataDirectories`] names.
const REPORTED_DATA_DIRS_MAX: usize = 8;

/// Returns the kind of the file or directory at `path`, or `None` if nothing exists there.
pub(super) fn identify_path_by_content(path: &Path) -> io::Result<Option<PathKind>> {
    if path == Path::new(STDIN_PATH) {
        return Ok(Some(PathKind::Stream));
    }

    let found = match path.metadata() {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(dangling_link(path)),
        found => found.map_err(|error| owner::explain_permission_error(rustix::fs::CWD, path, error))?,
    };

    let kind = if found.is_dir() {
        identify_directory(path)
    } else if found.is_file() {
        identify_file(path)?
    } else {
        PathKind::Stream
    };
    Ok(Some(kind))
}

/// Looks for a symbolic link without a target along `path`, which does not exist. Returns `None` if the path is simply
/// missing.
fn dangling_link(path: &Path) -> Option<PathKind> {
    // Remove any trailing slash, which would make the system follow the link.
    let path: PathBuf = path.components().collect();

    path.ancestors()
        .take_while(|path| !path.exists())
        .find_map(|path| path.read_link().ok())
        .map(PathKind::DanglingLink)
}

/// Identifies a regular file by its content. Beside a log, the file's name counts too.
fn identify_file(path: &Path) -> io::Result<PathKind> {
    let name = path.file_name().and_then(|name| name.to_str()).unwrap_or_default();
    let by_content = PathKind::of_file(&BaseDir::CURRENT.open(path, false)?)?;

    let by_name = match by_content {
        // A snapshot has the same format as a backup.
        PathKind::Backup if snapshot::parse_file_name(name).is_some() => PathKind::Snapshot,
        PathKind::Backup | PathKind::Table => return Ok(by_content),
        // The content of a file may be damaged, or may not reveal what the file is.
        _ if TableName::parse(name).is_some() => PathKind::Table,
        _ if name == LOCK || crate::names::is_data_dir_file_name(name) => PathKind::PartOfDirectory,
        _ => return Ok(by_content),
    };

    Ok(if has_log(parent_directory(path)) { by_name } else { by_content })
}

/// Identifies a directory by the names in it.
fn identify_directory(dir: &Path) -> PathKind {
    let has = |name: &str| dir.join(name).exists();

    if has(node_file::NODE_FILE_NAME) || has(LOCK) {
        return PathKind::DataDirectory;
    }
    let names = sorted_entry_names(dir);
    if names.iter().any(|name| crate::names::is_data_dir_file_name(name)) {
        return PathKind::DataDirectory;
    }

    // The user may have named the parent of the data directories, so look one level down.
    let data_dirs: Vec<String> = names
        .into_iter()
        .filter(|name| !is_quarantine(name) && has_log(&dir.join(name)))
        .take(REPORTED_DATA_DIRS_MAX)
        .collect();
    if !data_dirs.is_empty() {
        return PathKind::DataDirectories(data_dirs);
    }

    // Certificates have either raftmap's own file names, or those of a Kubernetes TLS secret.
    let has_pem_files = has("ca.pem") && (has("cert.pem") || has("ca-key.pem"));
    if has_pem_files || (has("ca.crt") && has("tls.crt")) {
        return PathKind::Certificates;
    }

    if has("member/snap") { PathKind::EtcdDirectory } else { PathKind::Directory }
}

/// Returns whether `name` is a subdirectory into which the files of a damaged log are moved.
fn is_quarantine(name: &str) -> bool {
    name == aside::DAMAGED || name == aside::QUARANTINE_STAGING_DIR
}

/// Returns whether `dir` has a `NODE` file, which marks a data directory, and at least one log segment.
fn has_log(dir: &Path) -> bool {
    dir.join(node_file::NODE_FILE_NAME).is_file()
        && sorted_entry_names(dir).iter().any(|name| segment::parse_file_name(name).is_some())
}

/// Returns the sorted names of the files and subdirectories in `dir`. Unreadable entries and names that are not UTF-8
/// are skipped.
fn sorted_entry_names(dir: &Path) -> Vec<String> {
    let mut names: Vec<String> = without_forks(|| {
        let entries = fs::read_dir(dir).into_iter().flatten().take(INSPECTED_DIR_ENTRIES_MAX).flatten();
        entries.filter_map(|entry| entry.file_name().into_string().ok()).collect()
    });
    names.sort();
    names
}

/// Opens a file or a pipe for sequential reading. Standard input is duplicated, because opening it by its path fails if
/// it is a socket or another user's pipe.
pub fn open_file_pipe_or_stdin(path: &Path) -> io::Result<ParentOnly<fs::File>> {
    if path == Path::new(STDIN_PATH) {
        return ParentOnly::open(|| Ok(io::stdin().as_fd().try_clone_to_owned()?.into()));
    }

    // Opening a named pipe waits for its writer. `ParentOnly::open` would block every fork for that long.
    if path.metadata().is_ok_and(|found| found.file_type().is_fifo()) {
        return Ok(ParentOnly::adopt(fs::File::open(path)?));
    }

    Ok(BaseDir::CURRENT.open(path, false)?.0)
}

/// Creates a file in `dir` and unlinks it at once, so that not even a killed process leaves it behind.
pub fn unnamed_file(dir: &Path) -> io::Result<OsFile> {
    let OsTemp { file, name } = BaseDir::CURRENT.temp(&absolute_path_if_accessible(dir))?;
    drop(name);
    Ok(file)
}

#[cfg(test)]
mod tests {
    use super::*;

    const SEGMENT: &str = "seg-0000000000000001.wal";
    const SNAPSHOT: &str = "snap-0000000000000001-0000000000000001.snap";
    const TABLE: &str = "table-0000000000000000-0000000000000001";

    fn directory_with(files: &[&str]) -> tempfile::TempDir {
        let dir = tempfile::tempdir().unwrap();
        for path in files.iter().map(|file| dir.path().join(file)) {
            fs::create_dir_all(parent_directory(&path)).unwrap();
            fs::write(path, "").unwrap();
        }
        dir
    }

    fn kind_of(path: &Path) -> Option<PathKind> {
        identify_path_by_content(path).unwrap()
    }

    #[test]
    fn standard_input_and_a_socket_are_streams() {
        let dir = directory_with(&[]);
        let socket = dir.path().join("socket");
        let _listener = std::os::unix::net::UnixListener::bind(&socket).unwrap();
        assert_eq!(kind_of(&socket), Some(PathKind::Stream));
        assert_eq!(kind_of(Path::new(STDIN_PATH)), Some(PathKind::Stream));
    }

    #[test]
    fn a_missing_path_is_told_from_a_dangling_link_and_from_a_path_through_a_file() {
        let dir = directory_with(&["file"]);
        std::os::unix::fs::symlink("volume", dir.path().join("link")).unwrap();
        assert_eq!(kind_of(&dir.path().join("missing")), None);
        for path in ["link", "link/", "link/log"] {
            assert_eq!(
                kind_of(&dir.path().join(path)),
                Some(PathKind::DanglingLink("volume".into())),
                "{path}"
            );
        }
        let error = identify_path_by_content(&dir.path().join("file/log")).unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::NotADirectory);
    }

    #[test]
    fn the_name_of_a_file_counts_only_beside_a_log() {
        use PathKind::{Backup, PartOfDirectory, Snapshot, Table, Text};
        let magic = snapshot::SNAPSHOT_MAGIC;
        let backup = magic.as_slice();
        let text = b"some words".as_slice();
        for (name, content, beside_a_log, elsewhere) in [
            (SNAPSHOT, backup, Snapshot, Backup),
            ("nightly", backup, Backup, Backup),
            (TABLE, text, Table, Text),
            (LOCK, text, PartOfDirectory, Text),
            (SNAPSHOT, text, PartOfDirectory, Text),
            ("notes", text, Text, Text),
        ] {
            let kind_beside = |others: &[&str]| {
                let dir = directory_with(others);
                fs::write(dir.path().join(name), content).unwrap();
                kind_of(&dir.path().join(name)).unwrap()
            };
            assert_eq!(kind_beside(&[node_file::NODE_FILE_NAME, SEGMENT]), beside_a_log, "{name}");
            assert_eq!(kind_beside(&[node_file::NODE_FILE_NAME]), elsewhere, "{name}");
            assert_eq!(kind_beside(&[SEGMENT]), elsewhere, "{name}");
        }
    }

    #[test]
    fn the_kind_of_a_directory_follows_from_the_names_in_it() {
        use PathKind::{Certificates, DataDirectory, Directory, EtcdDirectory};
        let check =
            |files: &[&str], kind| assert_eq!(kind_of(directory_with(files).path()), Some(kind), "{files:?}");
        check(&[node_file::NODE_FILE_NAME], DataDirectory);
        check(&[LOCK], DataDirectory);
        check(&[SEGMENT], DataDirectory);
        check(&["ca.pem", "cert.pem"], Certificates);
        check(&["ca.pem", "ca-key.pem"], Certificates);
        check(&["ca.crt", "tls.crt"], Certificates);
        check(&["ca.pem"], Directory);
        check(&["ca.crt"], Directory);
        check(&["member/snap/db"], EtcdDirectory);
        check(&[], Directory);
    }

    #[test]
    fn a_parent_of_data_directories_names_them_without_the_quarantines() {
        let dir = directory_with(&["other/notes"]);
        for name in ["b", "a", aside::DAMAGED, aside::QUARANTINE_STAGING_DIR] {
            fs::create_dir(dir.path().join(name)).unwrap();
            for file in [node_file::NODE_FILE_NAME, SEGMENT] {
                fs::write(dir.path().join(name).join(file), "").unwrap();
            }
        }
        assert_eq!(kind_of(dir.path()), Some(PathKind::DataDirectories(vec!["a".into(), "b".into()])));
    }
}
