//! A damaged directory set aside: its files move into `damaged/` in it, so that a new log can begin in their place.
//!
//! Each step may be cut off and repeated:
//!
//! 1. every file gets a second name in `damaged.part/`;
//! 2. `ASIDE` is published: until here the directory is what it was, from here on each open goes on with what follows;
//! 3. the first names go;
//! 4. what was in `damaged/` before makes way, and the files get their names there;
//! 5. `ASIDE` goes, and then `damaged.part/`.

use std::io;
use std::path::Path;

use crate::error::OpenError;
use crate::fs::{Claim, File, Fs};
use crate::recover::take_lock;
use crate::{boots, forgot, names, node_file, segment, snapshot};

/// Where the files of a damaged directory are kept, in it.
pub const DAMAGED: &str = "damaged";
/// Where they are while they move.
const PART: &str = "damaged.part";
/// While it is there, the other files are no log, but on their way.
pub(crate) const MARK: &str = "ASIDE";

/// Moves every file of a log that does not open into `damaged/`, where [`crate::verify()`] and [`crate::dump`] can look at it.
/// What was set aside there before goes once the newer files are all there. Files that are no part of a log stay.
///
/// # Errors
/// [`OpenError::InUse`] where somebody has the directory open; the others as they say. It may be called again.
pub fn set_aside<F: Fs>(fs: &F, dir: &Path) -> Result<(), OpenError> {
    let _lock = take_lock(fs, dir, Claim::Write)?;
    go_on(fs, dir)?;
    let names = ours(fs, dir)?;
    if names.is_empty() {
        return Ok(());
    }
    link_all(fs, dir, &dir.join(PART), &names)?;
    let mark = dir.join(MARK);
    let temp = fs.temp(dir).map_err(OpenError::io("make", &mark))?;
    temp.sync_data().map_err(OpenError::io("sync", &mark))?;
    fs.persist(temp, &mark).map_err(OpenError::io("name", &mark))?;
    fs.sync_dir(dir).map_err(OpenError::io("sync", dir))?;
    go_on(fs, dir)
}

/// Removes what was set aside. The directory may be in use.
///
/// # Errors
/// The system refuses; it may be called again.
pub fn clear_aside<F: Fs>(fs: &F, dir: &Path) -> Result<(), OpenError> {
    clear(fs, &dir.join(DAMAGED))
}

/// Ends what was begun before, in a directory that is locked.
pub(crate) fn go_on<F: Fs>(fs: &F, dir: &Path) -> Result<(), OpenError> {
    let (part, damaged) = (dir.join(PART), dir.join(DAMAGED));
    if list(fs, dir)?.iter().any(|name| name == MARK) {
        remove_all(fs, dir, &ours(fs, dir)?)?;
        clear(fs, &damaged)?;
        link_all(fs, &part, &damaged, &list(fs, &part)?)?;
        remove_all(fs, dir, &[MARK.to_owned()])?;
        tracing::warn!(to = %damaged.display(), "the files of a damaged log were set aside");
    }
    clear(fs, &part)
}

/// Gives files second names in `to`, durably.
fn link_all<F: Fs>(fs: &F, from: &Path, to: &Path, names: &[String]) -> Result<(), OpenError> {
    fs.create_dir_all(to).map_err(OpenError::io("make", to))?;
    for name in names {
        let path = to.join(name);
        fs.link(&from.join(name), &path).map_err(OpenError::io("give a damaged file the name", &path))?;
    }
    fs.sync_dir(to).map_err(OpenError::io("sync", to))
}

fn remove_all<F: Fs>(fs: &F, dir: &Path, names: &[String]) -> Result<(), OpenError> {
    for name in names {
        let path = dir.join(name);
        fs.remove(&path).map_err(OpenError::io("unlink", &path))?;
    }
    fs.sync_dir(dir).map_err(OpenError::io("sync", dir))
}

/// Removes a directory of ours, if it is there.
fn clear<F: Fs>(fs: &F, dir: &Path) -> Result<(), OpenError> {
    match fs.list(dir) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        names => {
            remove_all(fs, dir, &names.map_err(OpenError::io("list", dir))?)?;
            fs.remove_dir(dir).map_err(OpenError::io("remove", dir))
        }
    }
}

fn list<F: Fs>(fs: &F, dir: &Path) -> Result<Vec<String>, OpenError> {
    fs.list(dir).map_err(OpenError::io("list", dir))
}

/// What is there of a log, and of what a node keeps beside it.
fn ours<F: Fs>(fs: &F, dir: &Path) -> Result<Vec<String>, OpenError> {
    let is_ours = |name: &String| {
        [node_file::NAME, boots::FILE_NAME, forgot::NAME].contains(&name.as_str())
            || names::ALL.contains(&name.as_str())
            || segment::parse_file_name(name).is_some()
            || snapshot::parse_file_name(name).is_some()
    };
    Ok(list(fs, dir)?.into_iter().filter(is_ours).collect())
}

#[cfg(test)]
mod tests;
