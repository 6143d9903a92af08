//! Reads and replaces the small files beside the log.

use std::io;
use std::path::Path;

use raftmap_storage::fs::{File, Fs, read_exact_at, write_all_at};

use crate::replica::membership::files::STATE_FILE_BYTES_MAX;

/// Returns the content of the file `name`, or `None` if it is missing. An oversized file is cut off, and so fails its checksum.
pub(super) fn read(fs: &impl Fs, dir: &Path, name: &str) -> io::Result<Option<Vec<u8>>> {
    let file = match fs.open(&dir.join(name), false) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        file => file?,
    };

    let mut bytes = vec![0; file.len()?.min(STATE_FILE_BYTES_MAX as u64) as usize];
    read_exact_at(&file, &mut bytes, 0)?;
    Ok(Some(bytes))
}

/// Replaces the file `name` atomically. The caller must sync the directory.
pub(super) fn replace(fs: &impl Fs, dir: &Path, name: &str, bytes: &[u8]) -> io::Result<()> {
    let temp = fs.temp(dir)?;
    write_all_at(&temp, bytes, 0)?;
    temp.sync_data()?;
    fs.persist(temp, &dir.join(name)).map(drop)
}
