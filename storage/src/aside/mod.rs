//! Quarantines a damaged log: moves its files into the subdirectory `damaged/`, so that a new log can be created in
//! their place.
//!
//! A member whose log is damaged is rebuilt from the other members, and the old files are kept for inspection. The move
//! must be atomic across crashes, because a directory with only some of its files could pass for a shorter log. It
//! therefore takes these steps, each of which may be interrupted and repeated:
//!
//! 1. Hard-link every file into the staging directory `damaged.part/`.
//! 2. Publish the marker `ASIDE`. This is the commit point: before it the log is unchanged, and after it every open
//!    completes the remaining steps.
//! 3. Unlink the original names.
//! 4. Empty `damaged/`, and link the files into it.
//! 5. Remove `ASIDE`, and then `damaged.part/`.
//!
//! The files of a log are those whose names a node uses in its data directory: the log itself, snapshots, tables and
//! small state files. In public names, setting them *aside* means the same as quarantining them.

use std::io;
use std::path::Path;

use crate::error::OpenError;
use crate::fs::{DirectoryLockMode, File, Fs};
use crate::names;
use crate::recover::take_lock;

/// The subdirectory of the data directory that holds quarantined files.
pub const DAMAGED: &str = "damaged";
/// The staging directory of a quarantine in progress.
pub(crate) const QUARANTINE_STAGING_DIR: &str = "damaged.part";
/// The file that marks a quarantine in progress. While it exists, the other files must not be opened as a log.
pub(crate) const QUARANTINE_IN_PROGRESS_MARKER_FILE: &str = "ASIDE";

/// The empty file in `damaged/` that marks its files as the possible last copy of some writes.
const KEEP_MARKER_FILE: &str = "KEEP";

/// Quarantines a log that does not open: moves its files into `damaged/`, where [`crate::verify()`] and [`crate::dump`] can
/// inspect them. An earlier quarantine is deleted once all the new files are staged. Files that are not part of a log stay.
///
/// # Errors
/// [`OpenError::InUse`] if the directory is open; otherwise see [`OpenError`]. The call may be retried.
pub fn quarantine_log<F: Fs>(fs: &F, dir: &Path) -> Result<(), OpenError> {
    let _lock = take_lock(fs, dir, DirectoryLockMode::Write)?;
    resume_quarantine(fs, dir)?;

    let names = list_node_data_files(fs, dir)?;
    if names.is_empty() {
        return Ok(());
    }

    // Stage the files, and commit the quarantine by publishing the marker.
    hard_link_files(fs, dir, &dir.join(QUARANTINE_STAGING_DIR), &names)?;
    publish_marker(fs, dir, QUARANTINE_IN_PROGRESS_MARKER_FILE)?;

    // The remaining steps are the same as after a crash at this point.
    resume_quarantine(fs, dir)
}

/// Deletes the quarantined files. The directory may be in use.
///
/// # Errors
/// A file system call failed. The call may be retried.
pub fn clear_aside<F: Fs>(fs: &F, dir: &Path) -> Result<(), OpenError> {
    let damaged = dir.join(DAMAGED);
    if is_aside_kept(fs, dir)? {
        remove_files(fs, &damaged, &[KEEP_MARKER_FILE.to_owned()])?;
    }
    remove_node_dir(fs, &damaged)
}

/// Durably marks the quarantined files as needed, so that a node does not replace them. The directory may be in use.
///
/// # Errors
/// A file system call failed. The call may be retried.
pub fn keep_aside<F: Fs>(fs: &F, dir: &Path) -> Result<(), OpenError> {
    let damaged = dir.join(DAMAGED);
    if list_node_data_files(fs, &damaged)?.is_empty() || is_aside_kept(fs, dir)? {
        return Ok(());
    }
    publish_marker(fs, &damaged, KEEP_MARKER_FILE)
}

/// Returns whether there are quarantined files that [`keep_aside`] has marked.
///
/// # Errors
/// The files cannot be listed.
pub fn is_aside_kept<F: Fs>(fs: &F, dir: &Path) -> Result<bool, OpenError> {
    let damaged = dir.join(DAMAGED);
    Ok(!list_node_data_files(fs, &damaged)?.is_empty()
        && list_directory(fs, &damaged)?.iter().any(|name| name == KEEP_MARKER_FILE))
}

/// Durably creates the empty file `name` in `dir`.
fn publish_marker<F: Fs>(fs: &F, dir: &Path, name: &str) -> Result<(), OpenError> {
    let mark = dir.join(name);
    let temp = fs.temp(dir).map_err(OpenError::io("make", &mark))?;
    temp.sync_data().map_err(OpenError::io("sync", &mark))?;
    fs.persist(temp, &mark).map_err(OpenError::io("name", &mark))?;
    fs.sync_dir(dir).map_err(OpenError::io("sync", dir))
}

/// Completes a quarantine that has been committed, and removes the staged files of any quarantine. The caller must hold
/// the directory's lock.
pub(crate) fn resume_quarantine<F: Fs>(fs: &F, dir: &Path) -> Result<(), OpenError> {
    let staging = dir.join(QUARANTINE_STAGING_DIR);
    let damaged = dir.join(DAMAGED);

    // Without staged files there is nothing to resume, and a marker would be another program's file.
    if list_node_data_files(fs, &staging)?.is_empty() {
        return Ok(());
    }

    let is_committed = list_directory(fs, dir)?.iter().any(|name| name == QUARANTINE_IN_PROGRESS_MARKER_FILE);
    if is_committed {
        // Steps 3 to 5. The staging directory keeps a link to every file throughout.
        remove_files(fs, dir, &list_node_data_files(fs, dir)?)?;
        remove_node_dir(fs, &damaged)?;
        hard_link_files(fs, &staging, &damaged, &list_node_data_files(fs, &staging)?)?;
        remove_files(fs, dir, &[QUARANTINE_IN_PROGRESS_MARKER_FILE.to_owned()])?;
        tracing::warn!(
            to = %damaged.display(),
            "quarantined the files of the log"
        );
    }

    // This ends step 5, or discards the links of a quarantine that was never committed.
    remove_node_dir(fs, &staging)
}

/// Durably hard-links the files `names` of the directory `from` into the directory `to`, which is created if necessary.
fn hard_link_files<F: Fs>(fs: &F, from: &Path, to: &Path, names: &[String]) -> Result<(), OpenError> {
    fs.create_dir_all(to).map_err(OpenError::io("make", to))?;
    for name in names {
        let path = to.join(name);
        fs.link(&from.join(name), &path).map_err(OpenError::io("link a quarantined file to", &path))?;
    }
    fs.sync_dir(to).map_err(OpenError::io("sync", to))
}

/// Durably unlinks the files `names` of `dir`.
fn remove_files<F: Fs>(fs: &F, dir: &Path, names: &[String]) -> Result<(), OpenError> {
    for name in names {
        let path = dir.join(name);
        fs.remove(&path).map_err(OpenError::io("unlink", &path))?;
    }
    fs.sync_dir(dir).map_err(OpenError::io("sync", dir))
}

/// Removes a log's files from `dir`, and then removes `dir` unless it holds other files. Does nothing if `dir` has no
/// files of a log.
fn remove_node_dir<F: Fs>(fs: &F, dir: &Path) -> Result<(), OpenError> {
    let names = list_node_data_files(fs, dir)?;
    if names.is_empty() {
        return Ok(());
    }

    remove_files(fs, dir, &names)?;
    fs.remove_dir(dir).map_err(OpenError::io("remove", dir))
}

fn list_directory<F: Fs>(fs: &F, dir: &Path) -> Result<Vec<String>, OpenError> {
    fs.list(dir).map_err(OpenError::io("list", dir))
}

/// Returns the names of the log's files in `dir`, including the state files that a node keeps beside the log. A missing
/// directory has no files.
fn list_node_data_files<F: Fs>(fs: &F, dir: &Path) -> Result<Vec<String>, OpenError> {
    match fs.list(dir) {
        Ok(listed) => Ok(listed.into_iter().filter(|name| names::is_data_dir_file_name(name)).collect()),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Vec::new()),
        Err(error) => Err(OpenError::io("list", dir)(error)),
    }
}

#[cfg(test)]
mod tests;
