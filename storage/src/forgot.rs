//! The `FORGOT` marker, which records that a data directory has been rolled back.
//!
//! A directory may be an outdated (*stale*) copy, or its disk may have lost data without leaving local evidence. The
//! log then looks intact, but peers remember votes or entries that it lacks. A node that learns this from a peer writes
//! the marker, with the reason as its text. While the marker exists, the directory counts as damaged and does not open.

use std::io;
use std::path::Path;

use crate::error::OpenError;
use crate::fs::{File, Fs, read_exact_at, write_all_at};

/// The marker's file name.
pub(crate) const NAME: &str = "FORGOT";
/// The limit on the bytes of the reason that are read back.
const STALE_REASON_BYTES_MAX: u64 = 1_024;

/// Writes the marker with `reason` as its text. Call this while the directory is open.
///
/// The directory is not synced. If a crash loses the marker, peers will report the rollback again.
///
/// # Errors
/// Any I/O error.
pub fn write_stale_marker<F: Fs>(fs: &F, dir: &Path, reason: &str) -> io::Result<()> {
    let temp = fs.temp(dir)?;
    write_all_at(&temp, reason.as_bytes(), 0)?;
    temp.sync_data()?;
    fs.persist(temp, &dir.join(NAME)).map(|_| ())
}

/// Returns the reason that is recorded in the marker, or `None` if there is no marker.
///
/// # Errors
/// Any I/O error.
pub fn read_stale_marker_reason<F: Fs>(fs: &F, dir: &Path) -> io::Result<Option<String>> {
    let file = match fs.open(&dir.join(NAME), false) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        file => file?,
    };

    let mut reason = vec![0; file.len()?.min(STALE_REASON_BYTES_MAX) as usize];
    read_exact_at(&file, &mut reason, 0)?;
    Ok(Some(String::from_utf8_lossy(&reason).into_owned()))
}

/// Returns [`OpenError::Damaged`], with the recorded reason, if the directory has the marker.
pub(crate) fn refuse_if_marked_stale<F: Fs>(fs: &F, dir: &Path) -> Result<(), OpenError> {
    let path = dir.join(NAME);
    match read_stale_marker_reason(fs, dir).map_err(OpenError::io("read", &path))? {
        Some(reason) => Err(OpenError::damaged(&path, 0, reason)),
        None => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::ModelFs;
    use crate::types::{ClusterId, NodeId};
    use crate::{DataDirIdentity, WalOptions};

    #[test]
    fn a_directory_marked_as_stale_refuses_to_open_until_it_is_quarantined() {
        let fs = ModelFs::new(1);
        let dir = Path::new("/data");
        let identity = DataDirIdentity { cluster: ClusterId([1; 16]), node: NodeId(1) };
        let open = || crate::open(fs.clone(), dir, identity, WalOptions::new(Some(1), 100));
        let (wal, before) = open().unwrap();
        write_stale_marker(&fs, dir, "it had acknowledged entry 9").unwrap();
        drop(wal);
        let refusal = open().map(|_| ()).unwrap_err().to_string();
        assert!(refusal.contains("/data/FORGOT: offset 0: it had acknowledged entry 9;"), "{refusal}");
        assert_eq!(crate::verify(fs.clone(), dir, drop).unwrap_err().to_string(), refusal);
        crate::quarantine_log(&fs, dir).unwrap();
        assert_eq!(read_stale_marker_reason(&fs, dir).unwrap(), None);
        assert_ne!(open().unwrap().1.disk_id, before.disk_id);
    }
}
