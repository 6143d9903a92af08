//! A file system for scratch files that have no name.
//!
//! Verifying or restoring a backup can need a copy of the whole map on disk. The writers of snapshots and tables run on
//! any [`Fs`]. On this one their files are unlinked as soon as they are created, so not even a killed process leaves
//! the copy behind. Every operation that needs a file's name is unsupported.

use std::io;
use std::path::Path;

use super::{OsFile, OsFs, unnamed_file};
use crate::fs::{Fs, LockError};

/// A file system whose files have no name, and disappear when they are closed.
#[derive(Clone, Copy, Debug)]
pub struct UnnamedFileFs;

fn unsupported<T>() -> io::Result<T> {
    Err(io::ErrorKind::Unsupported.into())
}

impl Fs for UnnamedFileFs {
    type File = OsFile;
    type Temp = OsFile;
    type Lock = ();

    fn temp(&self, dir: &Path) -> io::Result<OsFile> {
        unnamed_file(dir)
    }

    /// Returns the file as it is, still without a name.
    fn persist(&self, temp: OsFile, _: &Path) -> io::Result<OsFile> {
        Ok(temp)
    }

    /// Does nothing, because there is no name to make durable.
    fn sync_dir(&self, _: &Path) -> io::Result<()> {
        Ok(())
    }

    fn available_space(&self, dir: &Path) -> io::Result<u64> {
        OsFs.available_space(dir)
    }

    fn entropy(&self) -> io::Result<[u8; 16]> {
        OsFs.entropy()
    }

    fn create_dir_all(&self, _: &Path) -> io::Result<()> {
        unsupported()
    }

    fn list(&self, _: &Path) -> io::Result<Vec<String>> {
        unsupported()
    }

    fn open(&self, _: &Path, _: bool) -> io::Result<OsFile> {
        unsupported()
    }

    fn remove(&self, _: &Path) -> io::Result<()> {
        unsupported()
    }

    fn lock(&self, _: &Path) -> Result<(), LockError> {
        unsupported().map_err(LockError::Io)
    }
}
